//! The table of links: how fast each node receives and sends, as far as this node has seen. This module does no I/O.
//!
//! The table learns from the copies that are made anyway. A copy proves that both its ends are at least that fast.
//! It shows a limit only if nothing else has held it back.

use std::collections::BTreeMap;
use std::time::Duration;

use support::NodeId;
use tokio::time::Instant;

/// The duration of a smaller copy mostly reflects the round-trip time.
pub(super) const MIN_SAMPLE_BYTES: u64 = 32 * 1024;

/// Rates and durations that differ by less than this factor count as equal.
pub(super) const TOLERANCE: f64 = 1.5;

/// The rate that is assumed until one is measured: 50 Mbit/s. It is low, because needless relaying costs a few
/// round trips, whereas a needless star costs the time of one copy per receiver.
const ASSUMED_BYTES_PER_S: f64 = 6.25e6;

/// The rate that is assumed where too high a guess would be costly, as for deadlines: 10 Mbit/s.
pub(super) const CAUTIOUS_BYTES_PER_S: f64 = 1.25e6;

/// A node with a slow uplink is not asked to relay, so it cannot show that it has recovered. It gets another
/// chance after this time.
const SEND_LIMIT_LIFETIME: Duration = Duration::from_secs(600);

/// A download is judged after this many bytes or this much time, because a rate limiter lets a burst through.
const DOWNLOAD_SAMPLE_BYTES: u64 = 2 * 1024 * 1024;
const DOWNLOAD_SAMPLE_TIME: Duration = Duration::from_secs(1);

/// QUIC's initial congestion window. It doubles with every round trip.
const INITIAL_WINDOW_BYTES: u64 = 12_000;

/// Returns how many round trips a new connection needs for `bytes`, however fast its link is.
pub(super) fn slow_start_round_trips(bytes: u64) -> u32 {
    (bytes / INITIAL_WINDOW_BYTES + 1).ilog2() + 1
}

/// The speed of a node in one direction.
#[derive(Debug, Clone, Copy, Default)]
struct Rate {
    /// Zero if unknown.
    bytes_per_s: f64,
    /// When the node was found to be no faster. `None` if the rate is only a lower bound.
    limited_at: Option<Instant>,
}

impl Rate {
    fn at_least(bytes_per_s: f64) -> Self {
        Self { bytes_per_s, limited_at: None }
    }

    fn known(self) -> Option<f64> {
        Some(self.bytes_per_s).filter(|rate| *rate > 0.0)
    }

    fn limit(self) -> Option<f64> {
        self.limited_at.and(self.known())
    }

    fn exceeds(self, bytes_per_s: f64) -> bool {
        self.bytes_per_s > TOLERANCE * bytes_per_s
    }

    fn raise(&mut self, bytes_per_s: f64) {
        if bytes_per_s > self.bytes_per_s {
            *self = Self::at_least(bytes_per_s);
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Link {
    round_trip: Duration,
    receive: Rate,
    send: Rate,
    /// Whether a copy from this node has taken longer than round trips alone could explain.
    has_filled_uplink: bool,
    /// Decides between nodes of equal speed, lowest first. It is lasting, because a connection that was used
    /// before has a large congestion window.
    place: u64,
    downloads: Downloads,
}

/// This node's own downloads from a peer.
#[derive(Debug, Clone, Copy, Default)]
struct Downloads {
    bytes: u64,
    took: Duration,
    /// The rate of the last sample, or zero before the first.
    bytes_per_s: u64,
}

/// What one finished copy has shown.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) bytes_per_s: f64,
    /// How many copies `from` was sending meanwhile, and how many of them it has finished. Both include this one.
    pub(super) concurrent: usize,
    pub(super) finished: usize,
    /// Whether the link may be faster, as when `to` got the bytes as fast as `from` did.
    pub(super) is_lower_bound: bool,
    /// Whether the copy took longer than a congestion window needs to open.
    pub(super) has_filled_link: bool,
}

/// One row for each node, including this one.
#[derive(Debug, Default)]
pub(crate) struct Links {
    rows: BTreeMap<NodeId, Link>,
    last_place: u64,
    /// Whether receivers have raced for a piece from this node.
    pub(super) has_raced: bool,
    /// The round-trip time of the medium without its queue, if all nodes share one.
    pub(super) medium_round_trip: Option<Duration>,
}

impl Links {
    /// Takes over the transport's current `round_trips`. New peers get their places in this order.
    pub(super) fn refresh(&mut self, round_trips: &[(NodeId, Duration)], now: Instant) {
        for &(node, round_trip) in round_trips {
            let link = self.row(node);
            // A sudden rise is usually a queue, which the next copy will not meet.
            let ceiling =
                if link.round_trip.is_zero() { round_trip } else { link.round_trip.mul_f64(TOLERANCE) };
            link.round_trip = round_trip.min(ceiling);
            link.send.limited_at.take_if(|at| now - *at > SEND_LIMIT_LIFETIME);
        }
    }

    fn row(&mut self, node: NodeId) -> &mut Link {
        self.rows.entry(node).or_insert_with(|| {
            self.last_place += 1;
            Link { place: self.last_place, ..Link::default() }
        })
    }

    pub(super) fn record(&mut self, sample: Sample, now: Instant) {
        let Sample { from, to, bytes_per_s, concurrent, finished, is_lower_bound, has_filled_link } = sample;
        let mut send = self.row(from).send;
        let mut receive = self.row(to).receive;
        let alone_bytes_per_s = bytes_per_s * concurrent as f64;
        let sent_bytes_per_s = bytes_per_s * finished as f64;
        let limit = |bytes_per_s| Rate { bytes_per_s, limited_at: Some(now) };
        send.raise(sent_bytes_per_s);
        receive.raise(bytes_per_s);

        // The bottleneck is the end that has never been faster.
        match (send.exceeds(alone_bytes_per_s), receive.exceeds(alone_bytes_per_s)) {
            _ if is_lower_bound => {}
            (false, false) => {}
            (true, false) => receive = limit(receive.bytes_per_s),
            (false, true) => send = limit(alone_bytes_per_s),
            // One of them has become slower. If it is the sender, its next copy will show that.
            (true, true) => {
                receive = limit(bytes_per_s);
                send = Rate::at_least(sent_bytes_per_s);
            }
        }
        self.row(from).send = send;
        self.row(from).has_filled_uplink |= has_filled_link;
        self.row(to).receive = receive;
    }

    /// Puts `node` behind all others of its speed.
    pub(super) fn demote(&mut self, node: NodeId) {
        self.last_place += 1;
        self.row(node).place = self.last_place;
    }

    /// Records that `node` has missed a deadline. Its copy may never finish, so no sample may follow.
    pub(super) fn record_late(&mut self, node: NodeId, now: Instant) {
        self.demote(node);
        if let Some(bytes_per_s) = self.speed(node) {
            self.row(node).receive = Rate { bytes_per_s: bytes_per_s / 2.0, limited_at: Some(now) };
        }
    }

    /// Records that this node has spent `took` on receiving `bytes` from `peer`.
    pub(super) fn record_download(&mut self, peer: NodeId, bytes: u64, took: Duration) {
        let downloads = &mut self.row(peer).downloads;
        downloads.bytes += bytes;
        downloads.took += took;
        if downloads.bytes >= DOWNLOAD_SAMPLE_BYTES || downloads.took >= DOWNLOAD_SAMPLE_TIME {
            let bytes_per_s = (downloads.bytes as f64 / downloads.took.as_secs_f64()) as u64;
            *downloads = Downloads { bytes_per_s, ..Downloads::default() };

            // This node's own link may have become slower, and needless compression costs little.
            for Link { downloads, .. } in self.rows.values_mut() {
                downloads.bytes_per_s = downloads.bytes_per_s.min(bytes_per_s);
            }
        }
    }

    /// Returns the rate of the recent downloads from `peer`, or zero if it is unknown.
    pub(super) fn download_bytes_per_s(&self, peer: NodeId) -> u64 {
        self.rows.get(&peer).map_or(0, |link| link.downloads.bytes_per_s)
    }

    /// Returns the round-trip time from this node to `node`, or zero if it is unknown.
    pub(super) fn round_trip(&self, node: NodeId) -> Duration {
        self.rows.get(&node).map_or(Duration::ZERO, |link| link.round_trip)
    }

    pub(super) fn median_round_trip(&self, nodes: impl IntoIterator<Item = NodeId>) -> Duration {
        let mut all: Vec<Duration> = nodes.into_iter().map(|node| self.round_trip(node)).collect();
        all.sort_unstable();
        all.get(all.len() / 2).copied().unwrap_or_default()
    }

    /// Returns the total rate at which `node` has been seen to send, in bytes per second.
    pub(super) fn uplink(&self, node: NodeId) -> Option<f64> {
        self.rows.get(&node)?.send.known()
    }

    /// Returns the best guess of the rate at which `node` can send, in bytes per second.
    pub(super) fn uplink_or_assumed(&self, node: NodeId) -> f64 {
        match self.rows.get(&node) {
            Some(link) if link.has_filled_uplink => link.send.bytes_per_s,
            _ => self.uplink(node).unwrap_or(0.0).max(ASSUMED_BYTES_PER_S),
        }
    }

    /// Estimates how long `bytes` occupy the uplink of `node`.
    pub(super) fn copy_time(&self, node: NodeId, bytes: u64) -> Duration {
        let bytes_per_s = self.uplink(node).map_or(CAUTIOUS_BYTES_PER_S, |_| self.uplink_or_assumed(node));
        Duration::from_secs_f64(bytes as f64 / bytes_per_s)
    }

    /// Returns the rate above which `node` is known not to receive, in bytes per second.
    pub(super) fn receive_limit(&self, node: NodeId) -> Option<f64> {
        self.rows.get(&node)?.receive.limit()
    }

    /// Returns the rate above which `node` is known to hold up a stream that it relays, in bytes per second.
    pub(super) fn limit(&self, node: NodeId) -> Option<f64> {
        let link = self.rows.get(&node)?;
        link.receive.limit().into_iter().chain(link.send.limit()).reduce(f64::min)
    }

    /// Returns the [`limit`](Self::limit) of `node`, or else the highest rate that it has reached.
    pub(super) fn speed(&self, node: NodeId) -> Option<f64> {
        let link = self.rows.get(&node)?;
        self.limit(node)
            .or_else(|| link.receive.known().into_iter().chain(link.send.known()).reduce(f64::max))
    }

    /// Sorts `nodes` by the time that a copy of `bytes` takes them. Unknown nodes count as fast. The slow ones lose
    /// their places, so that they do not upset a working tree when they recover.
    pub(super) fn rank(&mut self, nodes: &mut [NodeId], bytes: u64) {
        let speeds = nodes.iter().filter_map(|node| self.speed(*node));
        let best_bytes_per_s = speeds.reduce(f64::max).unwrap_or(ASSUMED_BYTES_PER_S);
        let copy_time =
            |node| Duration::from_secs_f64(bytes as f64 / self.speed(node).unwrap_or(best_bytes_per_s));
        let duration = |node| 2 * self.round_trip(node) + copy_time(node);

        let fast = nodes.iter().copied().map(duration).min().unwrap_or_default().mul_f64(TOLERANCE);
        let place = |node: &NodeId| self.rows.get(node).map_or(u64::MAX, |link| link.place);
        nodes.sort_by_cached_key(|node| (duration(*node) > fast, place(node)));

        let first_slow = nodes.partition_point(|node| duration(*node) <= fast);
        let slow = &mut nodes[first_slow..];
        if bytes < MIN_SAMPLE_BYTES {
            return slow.sort_by_cached_key(|node| duration(*node));
        }
        // A distant node that moves up needs a new connection, however fast a relay has served it.
        let slow_start = |node| (2 + slow_start_round_trips(bytes)) * self.round_trip(node);
        sort_with_tolerance(slow, |node| duration(node).max(slow_start(node)));
        slow.iter().for_each(|node| self.demote(*node));
    }
}

/// Sorts `nodes` by `duration`, except that a node keeps its place unless a later one is clearly faster.
fn sort_with_tolerance(nodes: &mut [NodeId], duration: impl Fn(NodeId) -> Duration) {
    let mut left: Vec<_> = nodes.iter().map(|node| (*node, duration(*node))).collect();
    for node in nodes {
        let limit = left.iter().map(|(_, duration)| *duration).min().unwrap_or_default().mul_f64(TOLERANCE);
        let at = left.iter().position(|(_, duration)| *duration <= limit).unwrap_or(0);
        (*node, _) = left.remove(at);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Records one copy that had the link to itself.
    pub(in super::super) fn copy(links: &mut Links, from: u64, to: u64, bytes_per_s: f64) {
        let [from, to] = [from, to].map(NodeId);
        let sample = Sample {
            from,
            to,
            bytes_per_s,
            concurrent: 1,
            finished: 1,
            is_lower_bound: false,
            has_filled_link: true,
        };
        links.record(sample, Instant::now());
    }

    #[test]
    fn a_slow_copy_is_blamed_on_the_end_that_has_never_been_faster() {
        let mut links = Links::default();
        copy(&mut links, 1, 2, 9e6);
        copy(&mut links, 1, 3, 1e6);
        copy(&mut links, 4, 2, 2e6);
        assert_eq!([1, 2, 3, 4].map(|node| links.limit(NodeId(node))), [None, None, Some(1e6), Some(2e6)]);

        links.refresh(&[(NodeId(4), Duration::ZERO)], Instant::now() + 2 * SEND_LIMIT_LIFETIME);
        assert_eq!(links.limit(NodeId(4)), None);
    }

    #[test]
    fn nodes_of_similar_speed_keep_their_order() {
        let mut links = Links::default();
        for (node, bytes_per_s) in [(2, 3e6), (3, 8e6), (4, 9e6), (5, 7e6)] {
            copy(&mut links, 1, node, bytes_per_s);
        }
        let mut nodes = [5, 4, 3, 2].map(NodeId);
        links.rank(&mut nodes, 1_000_000);
        assert_eq!(nodes, [3, 4, 5, 2].map(NodeId));
    }

    #[test]
    fn a_distant_node_does_not_lose_its_place_for_the_slow_start_of_its_connection() {
        let mut links = Links::default();
        let round_trips = [(2, 10), (3, 150), (4, 160), (5, 170)];
        links.refresh(
            &round_trips.map(|(node, ms)| (NodeId(node), Duration::from_millis(ms))),
            Instant::now(),
        );
        for (node, bytes_per_s) in [(2, 5e6), (3, 0.26e6), (4, 0.05e6), (5, 2e6)] {
            copy(&mut links, 1, node, bytes_per_s);
        }

        let mut nodes = [2, 3, 4, 5].map(NodeId);
        links.rank(&mut nodes, 248_000);
        assert_eq!(nodes, [2, 3, 5, 4].map(NodeId));
    }

    #[test]
    fn the_download_rate_follows_the_link_but_not_a_burst() {
        let mut links = Links::default();
        for (bytes, took_ms, expected) in
            [(500_000, 0, 0), (4_000_000, 125, 36_000_000), (500_000, 2000, 250_000)]
        {
            links.record_download(NodeId(2), bytes, Duration::from_millis(took_ms));
            assert_eq!(links.download_bytes_per_s(NodeId(2)), expected, "{bytes} B in {took_ms} ms");
        }
    }
}

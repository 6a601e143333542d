//! Timeouts that adapt to the network. The timeout for a reply grows with the measured round-trip time, and a
//! transfer times out only when it makes no progress.
//!
//! The election timeout also learns from false suspicions, like the eventually perfect failure detector of Chandra
//! and Toueg (1996). Unlike theirs, it is bounded and decays, so that one outage does not slow all later failovers.
//!
//! Heartbeats [slow down](super::pace) as the network fills, and the election timeout grows by the same factor.
//!
//! Progress is observed per connection, not per message. A transfer that is queued behind another one
//! therefore keeps waiting. This is intended: resending it would not make it faster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use support::NodeId;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use transport::{Class, Frame, Transport, TransportError};

use super::pace::Pace;

/// Every timeout lasts at least this many round trips. Five round trips leave a margin for an election, which
/// needs three: pre-vote, vote and first heartbeat.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 5;

/// How many times the progress of a transfer is checked during one timeout period.
const SAMPLES_PER_TIMEOUT: u32 = 8;

/// How long measured round-trip times are cached. They are cached because collecting them queries every
/// connection.
const ROUND_TRIPS_MAX_AGE: Duration = Duration::from_millis(100);
/// In a large cluster they are cached this long for each peer, so that the work per second does not grow.
const ROUND_TRIPS_AGE_PER_PEER: Duration = Duration::from_millis(5);

/// Outages lengthen the election timeout to at most this multiple of the configured one.
pub(crate) const MAX_GROWTH: u32 = 8;

/// The learned election timeout is this multiple of the longest outage. With three, two false suspicions suffice to
/// reach [`MAX_GROWTH`].
const OUTAGE_MARGIN: u32 = 3;

/// A remembered outage counts half as long after this time.
const OUTAGE_HALF_LIFE: Duration = Duration::from_secs(600);

/// The longest outage of the link to the leader, which decays with its age.
#[derive(Debug, Clone, Copy, Default)]
struct LongestOutage(Option<(Duration, Instant)>);

impl LongestOutage {
    fn at(self, now: Instant) -> Duration {
        let Some((outage, ended)) = self.0 else { return Duration::ZERO };
        outage.mul_f64(0.5f64.powf((now - ended).div_duration_f64(OUTAGE_HALF_LIFE)))
    }

    fn record(&mut self, outage: Duration, now: Instant) {
        if outage > self.at(now) {
            self.0 = Some((outage, now));
        }
    }
}

/// What a node has learned about outages, and the suspicion that it has yet to check.
#[derive(Debug, Default)]
struct Outages {
    longest: Mutex<LongestOutage>,
    suspicion: Mutex<Option<(NodeId, Duration)>>,
    suspected: Notify,
}

/// A reply did not arrive in time, or a transfer made no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct TimedOut;

/// The round trips to all connected peers, shortest first.
#[derive(Debug, Default)]
struct RoundTrips {
    measured_at: Option<Instant>,
    sorted: Vec<(NodeId, Duration)>,
}

/// The timeouts of one node. Clones share their measurements.
#[derive(Debug, Clone)]
pub struct Timers {
    transport: Arc<dyn Transport>,
    /// The transport on which the application sends checkpoint bytes itself, if any. Its traffic also counts
    /// as progress; see [`NodeConfig::carries_checkpoints`](crate::NodeConfig::carries_checkpoints).
    carrier: Option<Arc<dyn Transport>>,
    /// Whether the election timeout grows with round-trip times and outages; see
    /// [`CommonOptions::adaptive`](crate::config::CommonOptions::adaptive).
    adaptive: bool,
    /// `None` if the heartbeat interval is fixed.
    pace: Option<Arc<Mutex<Pace>>>,
    round_trips: Arc<Mutex<RoundTrips>>,
    outages: Arc<Outages>,
    remote_progress: Arc<AtomicU64>,
}

impl Timers {
    /// Creates the timeouts for requests over `transport`.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            carrier: None,
            adaptive: true,
            pace: None,
            round_trips: Arc::default(),
            outages: Arc::default(),
            remote_progress: Arc::default(),
        }
    }

    /// `paced_heartbeat` is the configured interval, if it may be stretched.
    pub(crate) fn of_store(
        transport: Arc<dyn Transport>,
        carrier: Option<Arc<dyn Transport>>,
        adaptive: bool,
        paced_heartbeat: Option<Duration>,
    ) -> Self {
        let pace = paced_heartbeat.map(|interval| Arc::new(Mutex::new(Pace::new(interval))));
        Self { carrier, adaptive, pace, ..Self::new(transport) }
    }

    /// Sends a heartbeat, or another small request that is answered at once, and notes how long the answer takes.
    ///
    /// # Errors
    /// As [`Transport::request`].
    pub async fn send_timed(
        &self,
        peer: NodeId,
        class: Class,
        frame: Frame,
    ) -> Result<Frame, TransportError> {
        let begun = Instant::now();
        let answer = self.transport.request(peer, class, frame).await?;
        if let Some(pace) = &self.pace {
            let now = Instant::now();
            pace.lock().record(peer, now - begun, || self.round_trip(peer), now);
        }
        Ok(answer)
    }

    /// Adapts the [`stretch`](Self::stretch) to the answers to [recent heartbeats](Self::send_timed). A node that
    /// sends heartbeats calls this once per interval.
    pub fn adapt_pace(&self) {
        if let Some(pace) = &self.pace {
            let peers = self.transport.connected().borrow().len();
            pace.lock().adapt(peers + 1, Instant::now());
        }
    }

    /// Adopts the heartbeat `interval` that the leader has announced.
    pub fn follow_pace(&self, interval: Duration) {
        if let Some(pace) = &self.pace {
            pace.lock().set(interval);
        }
    }

    /// Returns the factor (at least 1) by which a crowded network has lengthened the heartbeat interval.
    pub fn stretch(&self) -> f64 {
        self.pace.as_ref().map_or(1.0, |pace| pace.lock().stretch())
    }

    /// Returns a timeout of [`ROUND_TRIPS_PER_TIMEOUT`] round trips. `choose` picks the round-trip time from
    /// those of all connected peers, which it receives shortest first.
    fn allowance(&self, choose: impl FnOnce(&[(NodeId, Duration)]) -> Option<Duration>) -> Duration {
        let mut known = self.round_trips.lock();
        let max_age = ROUND_TRIPS_MAX_AGE.max(ROUND_TRIPS_AGE_PER_PEER * known.sorted.len() as u32);
        if known.sorted.is_empty() || known.measured_at.is_none_or(|at| at.elapsed() >= max_age) {
            *known = RoundTrips { measured_at: Some(Instant::now()), sorted: self.transport.round_trips() };
            known.sorted.sort_by_key(|(_, time)| *time);
        }
        choose(&known.sorted).unwrap_or_default() * ROUND_TRIPS_PER_TIMEOUT
    }

    /// Returns the round-trip time to `peer`, or zero if it is not connected.
    pub fn round_trip(&self, peer: NodeId) -> Duration {
        let of_peer = |sorted: &[(NodeId, Duration)]| {
            sorted.iter().find(|(node, _)| *node == peer).map(|(_, time)| *time)
        };
        self.allowance(of_peer) / ROUND_TRIPS_PER_TIMEOUT
    }

    /// Returns the median round-trip time to the connected peers.
    pub(crate) fn median_round_trip(&self) -> Duration {
        self.allowance(|sorted| sorted.get(sorted.len() / 2).map(|(_, time)| *time)) / ROUND_TRIPS_PER_TIMEOUT
    }

    /// Returns the factor (at least 1) by which to lengthen the election timeout, so that its lower bound,
    /// `configured`, covers [five round trips](Self::round_trip_scale) and the outages that have caused
    /// [false suspicions](Self::suspect).
    ///
    /// The factor differs between nodes, and can fall at any time. So a lease that its holder relies on must be
    /// computed from the configured timeout alone.
    pub fn election_scale(&self, configured: Duration, leader: Option<NodeId>) -> f64 {
        let learned = self.learned_timeout().min(configured * MAX_GROWTH);
        self.round_trip_scale(configured, leader).max(learned.div_duration_f64(configured))
    }

    /// Returns the factor (at least 1) by which to lengthen the timeout `configured`, so that it covers five round
    /// trips, and as many heartbeats as it was configured to.
    ///
    /// It considers only the round trips to `leader` and to the nearest two thirds of the peers, so that one
    /// distant follower does not delay every failover.
    pub fn round_trip_scale(&self, configured: Duration, leader: Option<NodeId>) -> f64 {
        if !self.adaptive {
            return 1.0;
        }
        let needed = self.allowance(|sorted| {
            let quorum = sorted.get(sorted.len().saturating_sub(1) * 2 / 3);
            let leader = sorted.iter().find(|(node, _)| Some(*node) == leader);
            quorum.into_iter().chain(leader).map(|(_, time)| *time).max()
        });
        needed.div_duration_f64(configured).max(self.stretch())
    }

    /// Reports that this node suspects `leader`, or supports a node that does, after `silence` without contact. The
    /// store then finds out whether only the link was down, and if so raises the
    /// [`election_scale`](Self::election_scale).
    pub fn suspect(&self, leader: NodeId, silence: Duration) {
        if self.adaptive {
            *self.outages.suspicion.lock() = Some((leader, silence));
            self.outages.suspected.notify_one();
        }
    }

    /// Waits for the next call of [`suspect`](Self::suspect), and returns its arguments.
    pub(crate) async fn next_suspicion(&self) -> (NodeId, Duration) {
        loop {
            if let Some(suspicion) = self.outages.suspicion.lock().take() {
                return suspicion;
            }
            self.outages.suspected.notified().await;
        }
    }

    /// Records that the link between the leader and a follower was down for `outage`.
    pub(crate) fn learn(&self, outage: Duration) {
        self.outages.longest.lock().record(outage, Instant::now());
    }

    /// Returns the election timeout that recent outages call for, without its upper bound.
    pub(crate) fn learned_timeout(&self) -> Duration {
        self.outages.longest.lock().at(Instant::now()) * OUTAGE_MARGIN
    }

    /// Returns the timeout for a reply: `least`, or five round trips to the most distant peer if that is
    /// longer. What a crowded network adds to the heartbeat interval counts as such a round trip.
    #[must_use]
    pub fn reply_timeout(&self, least: Duration) -> Duration {
        let excess = self.pace.as_ref().map(|pace| pace.lock().excess());
        least.max(self.allowance(|sorted| sorted.last().map(|(_, time)| *time).max(excess)))
    }

    /// Awaits the reply to a small message.
    ///
    /// # Errors
    /// [`TimedOut`] after [`reply_timeout(least)`](Self::reply_timeout).
    pub async fn reply<T>(&self, least: Duration, reply: impl Future<Output = T>) -> Result<T, TimedOut> {
        let overdue = async {
            sleep(least).await;
            let rest = self.reply_timeout(least) - least;
            if !rest.is_zero() {
                sleep(rest).await;
            }
        };
        tokio::select! {
            biased;
            reply = reply => Ok(reply),
            () = overdue => Err(TimedOut),
        }
    }

    /// Returns a counter that changes while bulk data moves to or from `peer`, or any peer if that is `None`.
    #[must_use]
    pub fn progress(&self, peer: Option<NodeId>) -> u64 {
        let carried = self.carrier.as_ref().map_or(0, |carrier| carrier.progress(peer));
        let remote = if peer.is_none() { self.remote_progress.load(Ordering::Relaxed) } else { 0 };
        self.transport.progress(peer) + carried + remote
    }

    /// Records that a transfer between two other nodes has advanced. This node cannot see that traffic, so
    /// without this call it would time out while it waits for the transfer.
    pub fn record_remote_progress(&self) {
        self.remote_progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until there has been no [progress](Self::progress) for
    /// [`reply_timeout(idle)`](Self::reply_timeout).
    pub async fn stalled(&self, peer: Option<NodeId>, idle: Duration) {
        let step = (idle / SAMPLES_PER_TIMEOUT).max(Duration::from_millis(1));
        let mut moved_at = Instant::now();
        // Sleep before reading the progress counter. Most transfers finish during this sleep, and so avoid
        // the cost of reading the counter.
        sleep(step).await;
        let mut seen = self.progress(peer);
        while moved_at.elapsed() < idle || moved_at.elapsed() < self.reply_timeout(idle) {
            sleep(step).await;
            let progress = self.progress(peer);
            if progress != seen {
                seen = progress;
                moved_at = Instant::now();
            }
        }
    }

    /// Awaits `work`, which depends on a transfer to or from `peer`, or any peer if that is `None`.
    ///
    /// # Errors
    /// [`TimedOut`] once transfers have [stalled](Self::stalled) for `idle`.
    pub async fn transfer<T>(
        &self,
        peer: Option<NodeId>,
        idle: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, TimedOut> {
        tokio::select! {
            biased;
            output = work => Ok(output),
            () = self.stalled(peer, idle) => Err(TimedOut),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_outage_is_remembered_and_decays() {
        let mut longest = LongestOutage::default();
        let now = Instant::now();
        let s = Duration::from_secs;
        longest.record(s(4), now);
        longest.record(s(1), now + OUTAGE_HALF_LIFE);
        assert_eq!(longest.at(now + OUTAGE_HALF_LIFE), s(2));
        longest.record(s(3), now + OUTAGE_HALF_LIFE);
        assert_eq!(longest.at(now + OUTAGE_HALF_LIFE * 3), s(3) / 4);
    }
}

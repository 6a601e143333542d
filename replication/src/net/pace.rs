//! Decides how far apart heartbeats are, so that they cannot fill a link. This module does no I/O.
//!
//! Heartbeats and their answers wait in the queues of the links that they load. So the interval is kept at a multiple
//! of that wait, which leaves them a small share of the slowest link, whatever its rate is. Distance does not count,
//! because the quickest answer of each peer is subtracted.

use std::collections::BTreeMap;
use std::time::Duration;

use support::NodeId;
use tokio::time::Instant;

/// The interval grows to at most this multiple of the configured one.
const MAX_STRETCH: u32 = 32;

/// The interval is at least this multiple of the queueing delay. In a burst of heartbeats, the median one waits for half
/// of the burst, so they get at most a quarter of the link.
const INTERVALS_PER_DELAY: f64 = 8.0;

/// The interval changes by at most these factors from one heartbeat to the next. An outage therefore costs little, and
/// a queue that has just drained is not filled again at once.
const MAX_GROWTH: f64 = 2.0;
const MAX_DECLINE: f64 = 0.75;

/// An answer counts for this many intervals.
const INTERVALS_REMEMBERED: u32 = 4;

#[derive(Debug, Clone, Copy)]
struct Answers {
    quickest: Duration,
    latest: Duration,
    latest_at: Instant,
}

impl Answers {
    fn delay(&self) -> Duration {
        self.latest - self.quickest
    }
}

/// The interval between the heartbeats of one node, or of the leader that it follows.
#[derive(Debug)]
pub(super) struct Pace {
    configured: Duration,
    interval: Duration,
    answers: BTreeMap<NodeId, Answers>,
}

impl Pace {
    pub(super) fn new(configured: Duration) -> Self {
        Self { configured, interval: configured, answers: BTreeMap::new() }
    }

    /// Returns the factor, at least 1, by which the interval exceeds the configured one.
    pub(super) fn stretch(&self) -> f64 {
        self.interval.div_duration_f64(self.configured)
    }

    /// Returns by how much the interval exceeds the configured one.
    pub(super) fn excess(&self) -> Duration {
        self.interval - self.configured
    }

    /// Records that `peer` has answered a heartbeat after `took`. The transport's `round_trip` stands in for the
    /// quickest answer of a peer that is rarely asked.
    pub(super) fn record(
        &mut self,
        peer: NodeId,
        took: Duration,
        round_trip: impl FnOnce() -> Duration,
        now: Instant,
    ) {
        let known = self.answers.get(&peer).map_or_else(round_trip, |answers| answers.quickest);
        self.answers.insert(peer, Answers { quickest: known.min(took), latest: took, latest_at: now });
    }

    /// Adapts the interval to the recent answers, in a cluster of `nodes`.
    pub(super) fn adapt(&mut self, nodes: usize, now: Instant) {
        let Some(delay) = self.queueing_delay(now) else { return };
        let Some(newest) = self.answers.values().max_by_key(|answers| answers.latest_at) else { return };

        // The heartbeats of a few nodes cannot be the cause of a long queue, and slowing them would only delay a failover.
        let factor = INTERVALS_PER_DELAY.min(nodes as f64 / 2.0);

        // Gossip asks one peer per interval, so the late answers of an outage stay the majority for several intervals.
        // They must not keep lengthening it once the answers are quick again.
        let longest = newest.delay().mul_f64(factor).clamp(self.interval, self.interval.mul_f64(MAX_GROWTH));
        self.set(delay.mul_f64(factor).clamp(self.interval.mul_f64(MAX_DECLINE), longest));
    }

    pub(super) fn set(&mut self, interval: Duration) {
        self.interval = interval.clamp(self.configured, self.configured * MAX_STRETCH);
    }

    /// Returns the median over the peers, so that a few bad links do not delay every failover.
    fn queueing_delay(&self, now: Instant) -> Option<Duration> {
        let memory = self.interval * INTERVALS_REMEMBERED;
        let recent = self.answers.values().filter(|answers| now - answers.latest_at <= memory);
        let mut delays: Vec<Duration> = recent.map(Answers::delay).collect();

        let middle = delays.len().checked_sub(1)? / 2;
        Some(*delays.select_nth_unstable(middle).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    /// Sends one heartbeat to each peer, 300 ms away, and returns the next interval in milliseconds.
    fn beat(pace: &mut Pace, now: &mut Instant, delays_ms: &[u64]) -> u128 {
        for (peer, delay_ms) in (1..).zip(delays_ms) {
            pace.record(NodeId(peer), ms(300 + delay_ms), || ms(300), *now);
        }
        *now += pace.interval;
        pace.adapt(delays_ms.len() + 1, *now);
        pace.interval.as_millis()
    }

    #[test]
    fn the_interval_follows_the_queue_step_by_step() {
        let (pace, now) = (&mut Pace::new(ms(400)), &mut Instant::now());
        assert_eq!(beat(pace, now, &[0; 20]), 400, "distance is no queue");
        assert_eq!([(); 4].map(|()| beat(pace, now, &[250; 20])), [800, 1600, 2000, 2000]);
        assert_eq!([(); 7].map(|()| beat(pace, now, &[0; 20])), [1500, 1125, 843, 632, 474, 400, 400]);
        assert_eq!([(); 7].map(|()| beat(pace, now, &[60_000; 20]))[6], 12_800);
    }

    #[test]
    fn neither_a_few_bad_links_nor_a_small_cluster_slow_the_heartbeats() {
        let now = &mut Instant::now();
        assert_eq!(beat(&mut Pace::new(ms(400)), now, &[0, 0, 0, 5000, 5000, 5000]), 400);
        assert_eq!(beat(&mut Pace::new(ms(400)), now, &[250, 250]), 400);
    }

    #[test]
    fn the_late_answers_of_an_outage_lengthen_the_interval_only_once() {
        let (pace, now) = (&mut Pace::new(ms(400)), &mut Instant::now());
        assert_eq!(beat(pace, now, &[5000; 8]), 800);
        let intervals_ms = [(); 7].map(|()| beat(pace, now, &[0]));
        assert_eq!(intervals_ms, [800, 800, 800, 600, 450, 400, 400]);
    }

    #[test]
    fn the_last_answer_of_a_dead_peer_is_forgotten() {
        let (pace, now) = (&mut Pace::new(ms(400)), &mut Instant::now());
        beat(pace, now, &[0, 500, 500, 500]);
        assert_eq!([(); 12].map(|()| beat(pace, now, &[0]))[11], 400);
    }
}

//! Failure detectors: two ways to suspect a node from the heartbeats that arrive.
//!
//! - [`Detector::Phi`] suspects a node once its silence is phi times the mean interval between its heartbeats (Hayashibara and
//!   others, "The phi accrual failure detector", 2004), with the smoothing of chitchat 0.11.
//! - [`Detector::EventuallyPerfect`] has a timeout per node, which grows with each false suspicion (Chandra
//!   and Toueg, "Unreliable failure detectors for reliable distributed systems", 1996; `Increasing timeout`
//!   in Cachin, Guerraoui and Rodrigues). If the delay of heartbeats has a bound, even an unknown one, then
//!   eventually no live node is suspected: eventual strong accuracy. The price is a later detection of real
//!   failures.
//!
//! Both are complete, because a crashed node stays silent. The state here is a pure function of heartbeats
//! and time. chitchat's own detector is not asked: whenever a value of any node has changed, it copies the state of all nodes, which is
//! most of the work of a node among hundreds.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::config::GossipConfig;
use crate::checkpoint::NodeId;

/// Timeouts grow up to this many times the initial one.
pub const MAX_TIMEOUT_GROWTH: u32 = 32;

/// The failure detector of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Detector {
    /// A phi accrual detector.
    #[default]
    Phi,
    /// A timeout per node, which grows with each false suspicion.
    EventuallyPerfect,
}

/// Prevents false suspicions after a pause of this process. After it, for example when the machine was
/// suspended, a node has heard nobody for as long as it lasted. It suspects nobody until its peers have had a
/// whole timeout to send heartbeats.
#[derive(Debug)]
pub(super) struct PauseGuard {
    timeout: Duration,
    /// A longer gap between two checks means that this process was paused.
    max_gap: Duration,
    last_check: Instant,
    suspects_from: Instant,
}

impl PauseGuard {
    /// For a node that suspects others after `timeout` and checks them about once per `interval`.
    pub(super) fn new(timeout: Duration, interval: Duration, now: Instant) -> Self {
        let max_gap = (timeout / 2).max(interval * 2);
        Self { timeout, max_gap, last_check: now, suspects_from: now }
    }

    /// Whether silent peers may be suspected `now`.
    pub(super) fn may_suspect(&mut self, now: Instant) -> bool {
        if now.duration_since(self.last_check) > self.max_gap {
            self.suspects_from = now + self.timeout;
        }
        self.last_check = now;
        now >= self.suspects_from
    }
}

#[derive(Debug, Clone, Copy)]
struct PeerState {
    /// Its life, and its heartbeat counter in that life.
    heartbeat: (u64, u64),
    heard_at: Instant,
    timeout: Duration,
    suspected: bool,
}

/// A node, the time of its last heartbeat, and its timeout.
pub(super) type Silence = (NodeId, (Instant, Duration));

/// Number of samples that the gossip interval counts as in the mean, beside the newest interval between heartbeats. So the timeout
/// stays near its documented value, however often heartbeats arrive through other nodes.
const PRIOR_WEIGHT: u32 = 5;
/// Longer than so many gossip intervals is no interval between heartbeats: the node was away.
const MAX_INTERVALS: u32 = 5;

/// A node whose heartbeats arrive.
#[derive(Debug, Clone, Copy)]
struct Beating {
    /// Its life, and its heartbeat counter in that life.
    heartbeat: (u64, u64),
    heard_at: Instant,
    /// The newest interval between two heartbeats; none while it is suspected. The first heartbeat that arrives may be old.
    interval: Option<Duration>,
}

/// The state of [`Detector::Phi`].
#[derive(Debug)]
pub(super) struct Phi {
    interval: Duration,
    threshold: f64,
    scale: f64,
    known: BTreeMap<NodeId, Beating>,
}

impl Phi {
    fn new(config: &GossipConfig) -> Self {
        let threshold = f64::from(config.phi_milli) / 1000.0;
        Self { interval: config.interval(), threshold, scale: 1.0, known: BTreeMap::new() }
    }

    fn on_heartbeat(&mut self, node: NodeId, heartbeat: (u64, u64), now: Instant) {
        let first = Beating { heartbeat, heard_at: now, interval: None };
        let known = self.known.entry(node).or_insert(first);
        if heartbeat <= known.heartbeat {
            return;
        }
        let interval = now.duration_since(known.heard_at);
        if heartbeat.0 == known.heartbeat.0 && interval <= self.interval.mul_f64(self.scale) * MAX_INTERVALS {
            known.interval = Some(interval);
        }
        (known.heartbeat, known.heard_at) = (heartbeat, now);
    }

    fn timeout(&self, known: &Beating) -> Duration {
        let newest = known.interval.unwrap_or(self.interval);
        ((newest + self.interval * PRIOR_WEIGHT) / (PRIOR_WEIGHT + 1)).mul_f64(self.threshold * self.scale)
    }

    fn live(&mut self, now: Instant) -> Vec<NodeId> {
        let silent = |known: &Beating| known.heard_at + self.timeout(known) < now;
        let silent: Vec<NodeId> =
            self.known.iter().filter(|(_, known)| silent(known)).map(|(node, _)| *node).collect();
        for node in silent {
            self.known.entry(node).and_modify(|known| known.interval = None);
        }
        self.known.iter().filter(|(_, known)| known.interval.is_some()).map(|(node, _)| *node).collect()
    }
}

/// The state of [`Detector::EventuallyPerfect`].
#[derive(Debug)]
pub(super) struct AdaptiveTimeouts {
    first_timeout: Duration,
    known: BTreeMap<NodeId, PeerState>,
}

impl AdaptiveTimeouts {
    /// The timeout of every node is `first_timeout` at first.
    pub(super) fn new(first_timeout: Duration) -> Self {
        Self { first_timeout, known: BTreeMap::new() }
    }

    fn on_heartbeat(&mut self, node: NodeId, heartbeat: (u64, u64), now: Instant) {
        let Some(known) = self.known.get_mut(&node) else {
            // The first heartbeat that arrives may be old.
            let known = PeerState { heartbeat, heard_at: now, timeout: self.first_timeout, suspected: true };
            self.known.insert(node, known);
            return;
        };
        if heartbeat <= known.heartbeat {
            return;
        }
        // A node that was restarted had really failed.
        let same_life = heartbeat.0 == known.heartbeat.0;
        if known.suspected && same_life && known.heard_at + known.timeout < now {
            known.timeout = (known.timeout + self.first_timeout).min(self.first_timeout * MAX_TIMEOUT_GROWTH);
        }
        (known.heartbeat, known.heard_at, known.suspected) = (heartbeat, now, false);
    }

    fn live(&mut self, now: Instant) -> Vec<NodeId> {
        for known in self.known.values_mut() {
            known.suspected |= known.heard_at + known.timeout < now;
        }
        self.known.iter().filter(|(_, known)| !known.suspected).map(|(node, _)| *node).collect()
    }
}

/// The failure detector in use.
#[derive(Debug)]
pub(super) enum Suspicions {
    Phi(Phi),
    EventuallyPerfect(AdaptiveTimeouts),
}

impl Suspicions {
    pub(super) fn new(config: &GossipConfig) -> Self {
        match config.detector {
            Detector::Phi => Self::Phi(Phi::new(config)),
            Detector::EventuallyPerfect => {
                Self::EventuallyPerfect(AdaptiveTimeouts::new(config.effective_timeout()))
            }
        }
    }

    /// Lengthens timeouts by the factor `scale`. Those of [`Detector::EventuallyPerfect`] adapt by themselves.
    pub(super) fn set_scale(&mut self, scale: f64) {
        if let Self::Phi(phi) = self {
            phi.scale = scale;
        }
    }

    /// A heartbeat of `node` has arrived: number `heartbeat` of its life `life`.
    pub(super) fn on_heartbeat(&mut self, node: NodeId, (life, heartbeat): (u64, u64), now: Instant) {
        match self {
            Self::Phi(phi) => phi.on_heartbeat(node, (life, heartbeat), now),
            Self::EventuallyPerfect(timeouts) => timeouts.on_heartbeat(node, (life, heartbeat), now),
        }
    }

    /// The nodes that are not suspected `now`.
    pub(super) fn live(&mut self, now: Instant) -> Vec<NodeId> {
        match self {
            Self::Phi(phi) => phi.live(now),
            Self::EventuallyPerfect(timeouts) => timeouts.live(now),
        }
    }

    /// The last heartbeat and the timeout of every node.
    pub(super) fn silences(&self) -> Vec<Silence> {
        match self {
            Self::Phi(phi) => {
                phi.known.iter().map(|(node, known)| (*node, (known.heard_at, phi.timeout(known)))).collect()
            }
            Self::EventuallyPerfect(timeouts) => {
                timeouts.known.iter().map(|(node, known)| (*node, (known.heard_at, known.timeout))).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(600);

    fn live(suspicions: &mut AdaptiveTimeouts, now: Instant) -> Vec<u64> {
        suspicions.live(now).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_timeout_grows_with_each_false_suspicion_until_there_is_none() {
        let mut suspicions = AdaptiveTimeouts::new(TIMEOUT);
        let begin = Instant::now();
        let ms = |ms| begin + Duration::from_millis(ms);
        suspicions.on_heartbeat(NodeId(1), (0, 1), ms(0));
        assert_eq!(live(&mut suspicions, ms(0)), [] as [u64; 0], "the first heartbeat may be old");
        suspicions.on_heartbeat(NodeId(1), (0, 2), ms(100));
        let (mut at, mut false_suspicions) = (100, 0);
        for heartbeat in 3..10 {
            // A silence of 2 s each time.
            false_suspicions += u32::from(live(&mut suspicions, ms(at + 1999)).is_empty());
            at += 2000;
            suspicions.on_heartbeat(NodeId(1), (0, heartbeat), ms(at));
            assert_eq!(live(&mut suspicions, ms(at)), [1]);
        }
        assert_eq!(false_suspicions, 3, "at 600, 1200 and 1800 ms");
        assert_eq!(live(&mut suspicions, ms(at + 2400)), [1]);
        assert_eq!(live(&mut suspicions, ms(at + 2401)), [] as [u64; 0], "the detector remains complete");
    }

    #[test]
    fn phi_is_taken_of_a_mean_near_the_gossip_interval() {
        let gossip =
            crate::gossip::Gossip { holders: 2, fan_out: 2, phi_milli: 6000, detector: Detector::Phi };
        let config = GossipConfig::example(gossip, 3);
        let mut phi = Suspicions::new(&config);
        let begin = Instant::now();
        let ms = |ms| begin + Duration::from_millis(ms);
        let known = |phi: &Suspicions| {
            let silences = phi.silences().into_iter();
            silences.map(|(node, (at, timeout))| (node.0, at, timeout.as_millis())).collect::<Vec<_>>()
        };
        phi.on_heartbeat(NodeId(2), (0, 1), ms(0));
        assert_eq!(known(&phi), [(2, ms(0), 600)]);
        assert!(phi.live(ms(0)).is_empty(), "the first heartbeat may be old");
        phi.on_heartbeat(NodeId(2), (0, 2), ms(220));
        phi.on_heartbeat(NodeId(2), (0, 2), ms(300));
        assert_eq!(
            known(&phi),
            [(2, ms(220), 720)],
            "(220 + 5 * 100) / 6 * 6; a repeated heartbeat does not count"
        );
        assert_eq!(phi.live(ms(940)), [NodeId(2)]);
        assert!(phi.live(ms(941)).is_empty(), "it was silent for more than 720 ms");
        phi.on_heartbeat(NodeId(2), (0, 3), ms(5000));
        assert!(phi.live(ms(5000)).is_empty(), "a gap does not count as an interval");
        phi.on_heartbeat(NodeId(2), (0, 4), ms(5100));
        assert_eq!((phi.live(ms(5100)), known(&phi)), (vec![NodeId(2)], vec![(2, ms(5100), 600)]));
    }

    #[test]
    fn after_its_own_pause_a_node_suspects_nobody_for_a_timeout() {
        let begin = Instant::now();
        let ms = |ms| begin + Duration::from_millis(ms);
        for interval_ms in [100, 300] {
            let mut guard = PauseGuard::new(TIMEOUT, Duration::from_millis(interval_ms), begin);
            assert!((0..10).all(|round| guard.may_suspect(ms(round * interval_ms * 11 / 10))));
            assert!([9000, 9300, 9599].iter().all(|at| !guard.may_suspect(ms(*at))), "it was paused for 6 s");
            assert!(guard.may_suspect(ms(9600)));
        }
    }

    #[test]
    fn a_restart_is_no_false_suspicion() {
        let mut suspicions = AdaptiveTimeouts::new(TIMEOUT);
        let begin = Instant::now();
        let ms = |ms| begin + Duration::from_millis(ms);
        suspicions.on_heartbeat(NodeId(1), (0, 1), ms(0));
        suspicions.on_heartbeat(NodeId(1), (0, 2), ms(100));
        assert_eq!(live(&mut suspicions, ms(900)), [] as [u64; 0]);
        suspicions.on_heartbeat(NodeId(1), (1, 1), ms(1000));
        suspicions.on_heartbeat(NodeId(1), (0, 9), ms(1050));
        assert_eq!(live(&mut suspicions, ms(1600)), [1]);
        assert_eq!(
            live(&mut suspicions, ms(1601)),
            [] as [u64; 0],
            "a heartbeat of an earlier life does not count"
        );
    }

    #[test]
    fn timeouts_are_bounded() {
        let mut suspicions = AdaptiveTimeouts::new(TIMEOUT);
        let begin = Instant::now();
        let mut now = begin;
        suspicions.on_heartbeat(NodeId(1), (0, 1), now);
        for heartbeat in 2..100 {
            now += TIMEOUT * (MAX_TIMEOUT_GROWTH + 1);
            suspicions.on_heartbeat(NodeId(1), (0, heartbeat), now);
            assert_eq!(
                live(&mut suspicions, now + TIMEOUT * MAX_TIMEOUT_GROWTH + Duration::from_millis(1)),
                [] as [u64; 0]
            );
        }
    }
}

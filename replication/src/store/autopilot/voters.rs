//! Decides when a dead voter loses its vote, so that a shrinking fleet keeps its quorum.
//!
//! The rules follow the autopilots of Consul and Vault. The leader demotes one voter at a time, after it has been
//! silent for a grace period, and only while a majority of the voters responds. A demoted node stays a member.
//! When it returns, it catches up and asks for its vote again.
//!
//! This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use support::NodeId;
use tokio::time::Instant;

use crate::status::Status;

/// How long a voter may be silent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// After this time, the voter no longer counts towards the majority that a change needs.
    pub(super) unresponsive: Duration,
    /// After this time, it loses its vote.
    pub(super) dead: Duration,
}

/// What one leader has seen of its voters during its epoch.
#[derive(Debug)]
pub(super) struct VoterMonitor {
    local: NodeId,
    /// When each voter last responded, or when it was first seen as a voter if that is later.
    last_contact: BTreeMap<NodeId, Instant>,
    /// Since when a majority has been responding. No grace period starts earlier, so that the voters have time to
    /// reconnect after an election or an outage.
    has_quorum_since: Instant,
}

impl VoterMonitor {
    pub(super) fn new(local: NodeId, now: Instant) -> Self {
        Self { local, last_contact: BTreeMap::new(), has_quorum_since: now }
    }

    /// Returns the dead voter that has been silent longest, if there is one and a majority responds.
    pub(super) fn dead_voter(&mut self, status: &Status, timeouts: Timeouts, now: Instant) -> Option<NodeId> {
        self.last_contact.retain(|node, _| status.voters.binary_search(node).is_ok());
        for voter in status.voters.iter().filter(|voter| **voter != self.local) {
            let known = self.last_contact.entry(*voter).or_insert(now);
            *known = status.last_contact.get(voter).map_or(*known, |reported| *reported.max(known));
        }
        let unresponsive = self.last_contact.values().filter(|at| now - **at > timeouts.unresponsive).count();
        if 2 * unresponsive >= status.voters.len() {
            self.has_quorum_since = now;
        }
        let (voter, at) = self.last_contact.iter().min_by_key(|(_, at)| **at)?;
        (now - self.has_quorum_since.max(*at) > timeouts.dead).then_some(*voter)
    }
}

/// A demoted node's uninterrupted series of requests for its vote.
#[derive(Debug, Clone, Copy)]
pub(super) struct Presence {
    since: Instant,
    last_request: Instant,
}

impl Presence {
    pub(super) fn new(now: Instant) -> Self {
        Self { since: now, last_request: now }
    }

    /// Records a request, and returns for how long requests have arrived at most `max_gap` apart.
    pub(super) fn record(&mut self, max_gap: Duration, now: Instant) -> Duration {
        if now - self.last_request > max_gap {
            self.since = now;
        }
        self.last_request = now;
        now - self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader, node 1, that checks its voters once per second. The grace period is 5 s.
    struct Leader {
        monitor: VoterMonitor,
        now: Instant,
    }

    impl Leader {
        fn new() -> Self {
            let now = Instant::now();
            Self { monitor: VoterMonitor::new(NodeId(1), now), now }
        }

        /// Lets `seconds` pass in which, of the voters 1 to `voters`, only `alive` respond. Returns the last decision.
        fn after(&mut self, seconds: u32, voters: u64, alive: &[u64]) -> Option<u64> {
            let timeouts = Timeouts { unresponsive: Duration::from_secs(1), dead: Duration::from_secs(5) };
            let mut dead = None;
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                let last_contact = alive.iter().map(|node| (NodeId(*node), self.now)).collect();
                let status =
                    Status { voters: (1..=voters).map(NodeId).collect(), last_contact, ..Status::default() };
                dead = self.monitor.dead_voter(&status, timeouts, self.now);
            }
            dead.map(|node| node.0)
        }
    }

    #[test]
    fn a_voter_is_dead_after_the_grace_period_and_not_before() {
        let mut leader = Leader::new();
        assert_eq!(leader.after(10, 3, &[2, 3]), None);
        assert_eq!(leader.after(5, 3, &[2]), None);
        assert_eq!(leader.after(1, 3, &[2]), Some(3));
        assert_eq!(leader.after(1, 3, &[2, 3]), None, "it responds again");
    }

    #[test]
    fn the_voter_that_has_been_silent_longest_goes_first() {
        let mut leader = Leader::new();
        leader.after(2, 5, &[2, 3, 4]);
        assert_eq!(leader.after(10, 5, &[2, 3]), Some(5));
        assert_eq!(leader.after(1, 4, &[2, 3]), Some(4));
    }

    #[test]
    fn no_voter_is_dead_without_a_majority() {
        assert_eq!(Leader::new().after(60, 3, &[]), None);
        assert_eq!(Leader::new().after(60, 4, &[2]), None, "half of the voters are not a majority");
    }

    #[test]
    fn the_grace_period_restarts_after_an_outage() {
        let mut leader = Leader::new();
        leader.after(60, 5, &[2]);
        assert_eq!(leader.after(5, 5, &[2, 3]), None);
        assert_eq!(leader.after(1, 5, &[2, 3]), Some(4));
    }

    #[test]
    fn a_new_voter_gets_the_whole_grace_period() {
        let mut leader = Leader::new();
        leader.after(60, 3, &[2, 3]);
        assert_eq!(leader.after(6, 4, &[2, 3]), None);
        assert_eq!(leader.after(1, 4, &[2, 3]), Some(4));
    }
}

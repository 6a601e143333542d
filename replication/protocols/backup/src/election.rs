//! Decides which epoch is current, and when this node starts a failover. The decisions depend only on events
//! and time, and involve no I/O.
//!
//! The successors of an aggregator are the other nodes in ascending order of their ids, starting after the
//! aggregator and wrapping around. There is no voting: every node accepts a higher epoch when it learns of
//! one. This module is independent of checkpoints and the network.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use replication::checkpoint::{Epoch, NodeId};
use replication::net::liveness::ELECTION_ATTEMPTS;
use replication::store::config::ElectionTimeout;
use tokio::time::Instant;

/// A node's next action, unless an event occurs first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Send heartbeats to the peers, as the aggregator.
    Lead,
    /// Wait for an event, at most until the given time.
    Wait(Option<Instant>),
    /// Start the first epoch: this node has the lowest id in a new cluster, and enough backups are connected.
    Bootstrap,
    /// Start a failover: the election timeout has expired.
    FailOver,
}

/// The result of [`Election::observe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Observed {
    /// The observed epoch has ended. The field is the current epoch.
    Stale(Epoch),
    /// The epoch is the current one.
    Known,
    /// The observed epoch is new and becomes current. The field is the previous epoch, if this node has seen
    /// one since its last restart.
    New(Option<Epoch>),
}

/// One node's view of the current epoch, and its election timer.
#[derive(Debug)]
pub(super) struct Election {
    nodes: BTreeSet<NodeId>,
    local: NodeId,
    backups: usize,
    election_timeout: ElectionTimeout,
    /// The factor by which the election timeout is multiplied, so that it is longer on a network with slow
    /// round trips.
    scale: f64,
    rng: ChaCha8Rng,
    /// The highest epoch that this node has seen, including before a restart.
    epoch: Option<Epoch>,
    /// Whether this node has seen or started `epoch` since its last restart.
    seen: bool,
    /// Whether nodes keep their state on disk. If so, the cluster can resume after all nodes were down.
    durable: bool,
    /// When the last message from the aggregator arrived, or the last failover attempt ended.
    last_contact: Instant,
    /// How long after `last_contact` the first successor suspects the aggregator.
    timeout: Duration,
    /// Set after the liveness connection reports that the aggregator has crashed. Successors then attempt a
    /// failover one after another at short intervals (turns), without waiting for the election timeout. Holds
    /// the length of a turn and the number of attempts left.
    crash_turns: Option<(Duration, u32)>,
}

impl Election {
    pub(super) fn new(
        nodes: BTreeSet<NodeId>,
        local: NodeId,
        backups: u32,
        election_timeout: ElectionTimeout,
        rng: ChaCha8Rng,
        now: Instant,
    ) -> Self {
        let backups = backups as usize;
        let (last_contact, timeout, crash_turns) = (now, Duration::ZERO, None);
        let (epoch, seen, durable) = (None, false, false);
        let mut new = Self {
            nodes,
            local,
            backups,
            election_timeout,
            scale: 1.0,
            rng,
            epoch,
            seen,
            durable,
            last_contact,
            timeout,
            crash_turns,
        };
        new.restart_timer(now);
        new
    }

    pub(super) fn set_scale(&mut self, scale: f64) {
        self.scale = scale;
    }

    pub(super) fn set_nodes(&mut self, nodes: BTreeSet<NodeId>) {
        self.nodes = nodes;
    }

    /// Restores the highest epoch that this node saw before it restarted.
    pub(super) fn restored(self, epoch: Option<Epoch>) -> Self {
        Self { epoch, durable: true, ..self }
    }

    /// Returns how many peers must respond before this node starts an epoch. Normally this is the number of
    /// backups. A restarted node that has not heard from an aggregator may need more, because the whole
    /// cluster may have been down. It must then ask enough peers to reach a replica of every acknowledged
    /// checkpoint.
    pub(super) fn needed(&self) -> usize {
        if self.durable && !self.seen {
            self.backups.max(self.nodes.len().saturating_sub(1 + self.backups))
        } else {
            self.backups
        }
    }

    /// The current epoch, as far as this node knows.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.epoch
    }

    pub(super) fn leads(&self) -> bool {
        self.seen && self.epoch.is_some_and(|epoch| epoch.node == self.local)
    }

    /// The epoch that this node would start.
    pub(super) fn next_epoch(&self) -> Epoch {
        Epoch { counter: self.epoch.map_or(0, |epoch| epoch.counter).saturating_add(1), node: self.local }
    }

    /// The successors of `node`, in order.
    pub(super) fn after(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        let beyond = self.nodes.range(node..);
        beyond.chain(self.nodes.range(..node)).copied().filter(move |other| *other != node)
    }

    /// Returns the connected nodes that can be this node's backups, in order of succession.
    pub(super) fn candidates(&self, connected: &[NodeId]) -> Vec<NodeId> {
        self.after(self.local).filter(|node| connected.contains(node)).collect()
    }

    /// Returns how many connected nodes precede this one in the order of succession.
    fn rank(&self, connected: &[NodeId]) -> u32 {
        let before_local = |node: &NodeId| *node != self.local;
        let ahead: Vec<NodeId> = match self.epoch {
            Some(epoch) => self.after(epoch.node).take_while(before_local).collect(),
            None => self.nodes.iter().copied().take_while(before_local).collect(),
        };
        ahead.iter().filter(|node| connected.contains(node)).count() as u32
    }

    /// Returns when this node starts a failover. So that successors do not compete, each one waits longer
    /// than the one before it, by the difference between the maximum and minimum election timeout.
    fn deadline(&self, connected: &[NodeId]) -> Instant {
        let width = Duration::from_millis(self.election_timeout.to_ms - self.election_timeout.from_ms);
        // After a reported crash, successors are separated by a short delay (`turn`) instead. Do not scale
        // that delay, because it already accounts for round-trip times.
        let (width, scale) = self.crash_turns.map_or((width, self.scale), |(turn, _)| (turn, 1.0));
        self.last_contact + (self.timeout + width * self.rank(connected)).mul_f64(scale)
    }

    pub(super) fn next_action(&self, now: Instant, connected: &[NodeId]) -> Action {
        if self.leads() {
            return Action::Lead;
        }
        if connected.len() < self.needed() || !self.nodes.contains(&self.local) {
            return Action::Wait(None);
        }
        if self.epoch.is_none() && self.nodes.first() == Some(&self.local) {
            return Action::Bootstrap;
        }
        let deadline = self.deadline(connected);
        if now < deadline { Action::Wait(Some(deadline)) } else { Action::FailOver }
    }

    /// Records that the liveness connection reported the aggregator's crash. The first successor attempts a
    /// failover at `now`, and each later successor one `turn` after the previous one.
    pub(super) fn report_crash(&mut self, now: Instant, turn: Duration) {
        (self.last_contact, self.timeout) = (now, Duration::ZERO);
        self.crash_turns = Some((turn, ELECTION_ATTEMPTS - 1));
    }

    /// Returns whether a crash was reported recently, so that this node still uses short failover delays.
    pub(super) fn has_reported_crash(&self) -> bool {
        self.crash_turns.is_some()
    }

    /// Restarts the election timer with a new random timeout, after a message from the aggregator or a
    /// failover attempt. For the first few calls after a reported crash, it uses the short delay in
    /// `crash_turns` instead, so that delayed messages from the crashed aggregator do not postpone the
    /// failover.
    pub(super) fn restart_timer(&mut self, now: Instant) {
        let ElectionTimeout { from_ms, to_ms } = self.election_timeout;
        self.last_contact = now;
        if let Some((turn, left)) = self.crash_turns.filter(|(_, left)| *left > 0) {
            (self.timeout, self.crash_turns) = (turn, Some((turn, left - 1)));
            return;
        }
        self.crash_turns = None;
        self.timeout = Duration::from_micros(self.rng.random_range(from_ms * 1000..to_ms * 1000));
    }

    /// Returns the time since the last message from the aggregator or the last failover attempt, in
    /// nanoseconds.
    pub(super) fn silence_ns(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.last_contact).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Whether this node considers the aggregator alive, or leads itself.
    pub(super) fn has_aggregator(&self, now: Instant) -> bool {
        let lease = Duration::from_millis(self.election_timeout.from_ms * 3 / 4).mul_f64(self.scale);
        self.leads() || (self.seen && !self.has_reported_crash() && now < self.last_contact + lease)
    }

    /// Records an epoch reported by a peer. The highest epoch is current.
    pub(super) fn observe(&mut self, epoch: Epoch, now: Instant) -> Observed {
        match self.epoch {
            Some(current) if epoch < current => return Observed::Stale(current),
            Some(current) if epoch == current && self.seen => return Observed::Known,
            _ => {}
        }
        if epoch.node == self.local {
            // This node started the epoch before it restarted, so the epoch no longer has an aggregator.
            (self.epoch, self.seen) = (Some(epoch), false);
            return Observed::Known;
        }
        Observed::New(self.follow(epoch, now))
    }

    /// Makes this node the aggregator of `epoch`. Returns the previous epoch, if one was seen since the last
    /// restart.
    pub(super) fn start(&mut self, epoch: Epoch, now: Instant) -> Option<Epoch> {
        self.follow(epoch, now)
    }

    fn follow(&mut self, epoch: Epoch, now: Instant) -> Option<Epoch> {
        let before = self.epoch.replace(epoch).filter(|_| self.seen);
        self.seen = true;
        self.crash_turns = None;
        self.restart_timer(now);
        before
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 300, to_ms: 600 };

    fn election(local: u64, backups: u32, now: Instant) -> Election {
        let nodes = (1..=5).map(NodeId).collect();
        Election::new(nodes, NodeId(local), backups, ELECTION_TIMEOUT, ChaCha8Rng::seed_from_u64(local), now)
    }

    fn epoch(counter: u64, node: u64) -> Epoch {
        Epoch { counter, node: NodeId(node) }
    }

    fn others(local: u64) -> Vec<NodeId> {
        (1..=5).map(NodeId).filter(|node| *node != NodeId(local)).collect()
    }

    #[test]
    fn after_a_reported_crash_successors_take_a_few_short_turns() {
        let (now, turn) = (Instant::now(), Duration::from_millis(10));
        let mut second = election(3, 2, now);
        second.observe(epoch(1, 1), now);
        assert!(second.has_aggregator(now));
        second.report_crash(now, turn);
        assert!(!second.has_aggregator(now));
        let connected = others(3);
        assert_eq!(second.next_action(now, &connected), Action::Wait(Some(now + turn)), "node 2 comes first");
        assert_eq!(second.next_action(now + turn, &connected), Action::FailOver);
        for _ in 1..ELECTION_ATTEMPTS {
            second.restart_timer(now);
            assert_eq!(second.next_action(now, &connected), Action::Wait(Some(now + 2 * turn)));
        }
        second.restart_timer(now);
        assert!(!second.has_reported_crash() && second.has_aggregator(now), "the normal timeout is back");
        second.report_crash(now, turn);
        second.observe(epoch(2, 2), now);
        assert!(!second.has_reported_crash(), "another node has taken over");
    }

    #[test]
    fn the_lowest_node_bootstraps_the_cluster_once_it_has_backups() {
        let now = Instant::now();
        let lowest = election(1, 2, now);
        assert_eq!(lowest.next_action(now, &[NodeId(4)]), Action::Wait(None));
        assert_eq!(lowest.next_action(now, &[NodeId(4), NodeId(5)]), Action::Bootstrap);
        assert!(matches!(election(2, 2, now).next_action(now, &others(2)), Action::Wait(Some(_))));
        assert_eq!(lowest.next_epoch(), epoch(1, 1));
    }

    #[test]
    fn successors_take_turns_in_ring_order() {
        let now = Instant::now();
        let at = |ms| now + Duration::from_millis(ms);
        for (local, rank) in [(5, 0), (1, 1), (2, 2), (3, 3)] {
            for _ in 0..100 {
                let mut successor = election(local, 2, now);
                successor.observe(epoch(7, 4), now);
                let turn = 300 * rank;
                assert!(matches!(
                    successor.next_action(at(turn + 299), &others(local)),
                    Action::Wait(Some(_))
                ));
                assert_eq!(successor.next_action(at(turn + 600), &others(local)), Action::FailOver);
            }
        }
        let mut third = election(2, 2, now);
        third.observe(epoch(7, 4), now);
        let without_5 = [1, 3, 4].map(NodeId);
        assert_eq!(
            third.next_action(at(900), &without_5),
            Action::FailOver,
            "a node that is not connected has no turn"
        );
    }

    #[test]
    fn a_higher_epoch_deposes_the_aggregator() {
        let now = Instant::now();
        let mut node = election(1, 2, now);
        assert_eq!(node.start(epoch(1, 1), now), None);
        assert_eq!(node.next_action(now, &[]), Action::Lead);
        assert_eq!(node.observe(epoch(2, 3), now), Observed::New(Some(epoch(1, 1))));
        assert_eq!(node.observe(epoch(1, 1), now), Observed::Stale(epoch(2, 3)));
        assert_eq!(
            node.observe(epoch(2, 4), now),
            Observed::New(Some(epoch(2, 3))),
            "with equal counters the higher node wins"
        );
        assert_eq!(node.next_epoch(), epoch(3, 1));
    }

    #[test]
    fn a_restarted_node_does_not_lead_and_asks_enough_peers_to_find_acknowledged_checkpoints() {
        let now = Instant::now();
        let back = |local, backups| election(local, backups, now).restored(Some(epoch(3, 1)));
        let mut aggregator = back(1, 1);
        assert!(!aggregator.leads() && !aggregator.has_aggregator(now));
        assert_eq!(aggregator.observe(epoch(3, 1), now), Observed::Known, "its own epoch, named by peers");
        assert!(!aggregator.leads() && aggregator.next_epoch() == epoch(4, 1));
        // A restarted node must reach a replica of every write, and enough backups of its own. Among five
        // nodes, it needs 3 peers with one backup, 2 peers with two backups, and 3 peers with three backups.
        assert_eq!((back(2, 1).needed(), back(2, 2).needed(), back(2, 3).needed()), (3, 2, 3));
        let late = now + Duration::from_secs(9);
        assert_eq!(back(2, 1).next_action(late, &[NodeId(4), NodeId(5)]), Action::Wait(None));
        assert_eq!(back(2, 1).next_action(late, &[3, 4, 5].map(NodeId)), Action::FailOver);
        let mut other = back(2, 1);
        assert_eq!(other.observe(epoch(3, 1), now), Observed::New(None), "its aggregator is alive");
        assert_eq!(other.needed(), 1);
        let mut first = election(1, 1, now).restored(None);
        assert_eq!(first.next_action(now, &[2, 3, 4].map(NodeId)), Action::Bootstrap);
        first.start(epoch(1, 1), now);
        assert_eq!(first.next_action(now, &[]), Action::Lead);
    }

    #[test]
    fn backups_are_the_next_connected_nodes() {
        let node = election(4, 2, Instant::now());
        assert_eq!(node.candidates(&[1, 2, 3].map(NodeId)), [1, 2, 3].map(NodeId));
        assert_eq!(node.candidates(&[5, 2].map(NodeId)), [5, 2].map(NodeId));
    }

    #[test]
    fn a_node_that_has_just_heard_from_the_aggregator_does_not_suspect_it() {
        let now = Instant::now();
        let mut node = election(2, 2, now);
        assert!(!node.has_aggregator(now), "there is no aggregator yet");
        node.observe(epoch(1, 1), now);
        assert!(node.has_aggregator(now + Duration::from_millis(224)));
        assert!(!node.has_aggregator(now + Duration::from_millis(225)));
    }
}

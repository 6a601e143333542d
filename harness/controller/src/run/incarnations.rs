//! What the controller expects of each node's current process: whether it has greeted, may exit, and starts again.
//! No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use replication::NodeId;
use tokio::time::Instant;

/// How long a process may outlive its output stream.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Incarnations {
    /// Nodes whose current process has sent `Hello`, the first message of the control protocol.
    introduced: BTreeSet<NodeId>,
    /// Nodes that were killed by a fault.
    killed: BTreeSet<NodeId>,
    /// Nodes whose stream has ended, with the deadline for their process to exit.
    reaping: BTreeMap<NodeId, Instant>,
    /// When killed nodes are started again.
    restarting: BTreeMap<NodeId, Instant>,
    /// Set once the nodes were asked to finish.
    is_finishing: bool,
}

impl Incarnations {
    /// Records a `Hello`, and returns whether it is the first one of this process.
    pub(super) fn introduce(&mut self, node: NodeId) -> bool {
        self.introduced.insert(node)
    }

    pub(super) fn is_introduced(&self, node: NodeId) -> bool {
        self.introduced.contains(&node)
    }

    pub(super) fn killed(&mut self, node: NodeId) {
        self.killed.insert(node);
    }

    pub(super) fn is_killed(&self, node: NodeId) -> bool {
        self.killed.contains(&node)
    }

    /// From now on, every exit is expected and final.
    pub(super) fn finish(&mut self) {
        self.is_finishing = true;
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.is_finishing
    }

    pub(super) fn expects_exit(&self, node: NodeId) -> bool {
        self.is_finishing || self.is_killed(node)
    }

    pub(super) fn stream_ended(&mut self, node: NodeId, now: Instant) {
        self.reaping.insert(node, now + REAP_TIMEOUT);
    }

    /// Returns the nodes whose stream has ended, each with the deadline for its process to exit.
    pub(super) fn reaping(&self) -> &BTreeMap<NodeId, Instant> {
        &self.reaping
    }

    pub(super) fn reaped(&mut self, node: NodeId) {
        self.reaping.remove(&node);
    }

    pub(super) fn restart_at(&mut self, node: NodeId, at: Instant) {
        self.restarting.insert(node, at);
    }

    /// Makes all pending restarts due at `now`.
    pub(super) fn expedite_restarts(&mut self, now: Instant) {
        self.restarting.values_mut().for_each(|at| *at = now.min(*at));
    }

    pub(super) fn will_restart(&self, node: NodeId) -> bool {
        self.restarting.contains_key(&node) && !self.is_finishing
    }

    pub(super) fn is_restart_due(&self, node: NodeId, now: Instant) -> bool {
        self.restarting.get(&node).is_some_and(|at| *at <= now)
    }

    /// Forgets the previous process of `node`.
    pub(super) fn restarted(&mut self, node: NodeId) {
        self.restarting.remove(&node);
        self.killed.remove(&node);
        self.introduced.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn a_restarted_node_greets_again_and_must_not_exit() {
        let now = Instant::now();
        let mut incarnations = Incarnations::default();
        assert!(incarnations.introduce(NODE) && !incarnations.introduce(NODE));

        incarnations.killed(NODE);
        incarnations.restart_at(NODE, now + Duration::from_secs(1));
        assert!(incarnations.expects_exit(NODE) && !incarnations.is_restart_due(NODE, now));
        incarnations.expedite_restarts(now);
        assert!(incarnations.is_restart_due(NODE, now));

        incarnations.restarted(NODE);
        assert!(!incarnations.expects_exit(NODE) && !incarnations.will_restart(NODE));
        assert!(incarnations.introduce(NODE));
    }

    #[test]
    fn at_the_end_of_a_run_every_exit_is_expected_and_final() {
        let mut incarnations = Incarnations::default();
        incarnations.restart_at(NODE, Instant::now());
        assert!(incarnations.will_restart(NODE));

        incarnations.finish();
        assert!(incarnations.expects_exit(NodeId(1)) && !incarnations.will_restart(NODE));
    }
}

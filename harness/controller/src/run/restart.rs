//! Restarts nodes that a fault killed. The new process has the same id, plan, credentials and store. If the
//! fault was `wipe`, the store is deleted first. After a `power-cycle`, it has only what was flushed.

use std::time::Duration;

use replication::NodeId;
use schema::fault::{Fault, Kind, When, Who};
use tokio::time::Instant;

use super::Controller;

/// A restart delay that is longer than any run, for nodes that stay down until they are explicitly restarted.
const NEVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The state of a node whose restart was still pending at the end of the run.
const NOT_RESTARTED: &str = "killed, not restarted";

impl Controller {
    /// Schedules the restart of a killed node. It keeps its id if its store is on disk, and is replaced by a
    /// new node otherwise.
    pub(super) fn schedule_restart(&mut self, node: NodeId, after: Duration) {
        let at = Instant::now() + after;
        if self.trial.plan.disk.is_some() {
            self.incarnations.restart_at(node, at);
        } else {
            self.roster.replace_at(node, at);
        }
    }

    /// Kills `node` and keeps it down until [`start_again`](Self::start_again) is called.
    pub(crate) fn kill_until_restarted(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.incarnations.restart_at(node, Instant::now() + NEVER);
        self.inject(
            Fault { kind: Kind::Kill, who: Who::Node(node), when: When::Time(0), lasts_ns: None },
            &[node],
        )
    }

    /// Makes all pending restarts due now.
    pub(crate) fn expedite_restarts(&mut self) {
        self.incarnations.expedite_restarts(Instant::now());
    }

    /// Restarts a killed node as soon as its old process has exited.
    pub(crate) fn start_again(&mut self, node: NodeId) {
        self.incarnations.restart_at(node, Instant::now());
    }

    /// Restarts the nodes whose downtime is over.
    pub(super) fn restart_due_nodes(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let due = |node: &NodeId| self.incarnations.is_restart_due(*node, now);
        // Restart only nodes whose old process has exited, because that process holds the sockets and the
        // lock on the store.
        let due: Vec<NodeId> = self.cluster.restarting().into_iter().filter(due).collect();
        for node in due {
            self.prepare_restart(node)?;
            self.incarnations.restarted(node);
            self.timeline.returned(node);
            let incarnation = self.cluster.returned(node);
            self.launch(node, incarnation)?;
            self.progress.detail(&format!("node {node} restarted"));
        }
        Ok(())
    }

    /// Restores the power of `node` or wipes its store, as its fault requires.
    fn prepare_restart(&mut self, node: NodeId) -> anyhow::Result<()> {
        let had_no_power = self.stores.restore_power(node)?;
        if had_no_power && self.trial.plan.system().is_some() {
            self.impair()?;
        }
        self.stores.wipe_if_due(node, &self.trial.plan, &mut *self.placement)
    }

    /// Cancels pending restarts at the end of the run.
    pub(super) fn cancel_restarts(&mut self) {
        for node in self.cluster.restarting() {
            self.cluster.gone(node, NOT_RESTARTED.into(), true);
        }
    }
}

//! Restarts nodes that a fault killed. The new process has the same id, plan, credentials and store. If the
//! fault was `wipe`, the store is deleted first. After a `power-cycle`, it has only what was flushed.

use std::time::Duration;

use replication::NodeId;
use schema::fault::{Fault, Kind, When, Who};
use schema::plan::Plan;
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
        let remembers = self.trial.plan.disk.is_some();
        let waiting = if remembers { &mut self.restarting } else { &mut self.replacing };
        waiting.insert(node, Instant::now() + after);
    }

    /// Kills `node` and keeps it down until [`start_again`](Self::start_again) is called.
    pub(crate) fn kill_until_restarted(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.restarting.insert(node, Instant::now() + NEVER);
        self.inject(
            Fault { kind: Kind::Kill, who: Who::Node(node), when: When::Time(0), lasts_ns: None },
            &[node],
        )
    }

    /// Makes all pending restarts due now.
    pub(crate) fn expedite_restarts(&mut self) {
        let now = Instant::now();
        self.restarting.values_mut().for_each(|at| *at = now.min(*at));
    }

    /// Restarts a killed node as soon as its old process has exited.
    pub(crate) fn start_again(&mut self, node: NodeId) {
        self.restarting.insert(node, Instant::now());
    }

    /// Restarts the nodes whose downtime is over.
    pub(super) fn restart_due_nodes(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let due = |node: &NodeId| self.restarting.get(node).is_some_and(|at| *at <= now);
        // Restart only nodes whose old process has exited, because that process holds the sockets and the
        // lock on the store.
        let due: Vec<NodeId> = self.cluster.restarting().into_iter().filter(due).collect();
        for node in due {
            self.prepare_restart(node)?;
            self.restarting.remove(&node);
            self.affected.remove(&node);
            self.introduced.remove(&node);
            self.timeline.returned(node);
            let incarnation = self.cluster.returned(node);
            self.launch(node, incarnation)?;
            self.progress.detail(&format!("node {node} restarted"));
        }
        Ok(())
    }

    /// Restores the power of `node` or wipes its store, as its fault requires.
    fn prepare_restart(&mut self, node: NodeId) -> anyhow::Result<()> {
        if self.unpowered.remove(&node) {
            self.volumes[&node].restore_power()?;
            if self.trial.plan.system().is_some() {
                self.impair()?;
            }
        }
        if self.to_wipe.remove(&node)
            && let Some(disk) = &self.trial.plan.disk
        {
            match self.volumes.get(&node) {
                Some(volume) => volume.wipe()?,
                None => self.placement.wipe(node, disk)?,
            }
        }
        Ok(())
    }

    /// Returns the plan to send to `node`. If the node has a volume, the plan puts its store's files there. An
    /// external system uses that folder anyway.
    pub(super) fn plan_for(&self, node: NodeId) -> Plan {
        let mut plan = self.trial.plan.clone();
        if self.volumes.contains_key(&node)
            && plan.system().is_none()
            && let Some(disk) = &mut plan.disk
        {
            disk.dir = disk.folder(node);
        }
        plan
    }

    /// Cancels pending restarts at the end of the run.
    pub(super) fn cancel_restarts(&mut self) {
        for node in self.cluster.restarting() {
            self.cluster.gone(node, NOT_RESTARTED.into(), true);
        }
    }
}

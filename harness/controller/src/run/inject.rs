//! Injects and ends faults when the timeline says that they are due, by signalling nodes or disturbing their
//! network links.

use std::time::Duration;

use node::clock;
use node::control::{Entry, ToNode};
use replication::NodeId;
use schema::fault::{Fault, Kind};
use schema::plan::PlacementKind;
use tokio::time::Instant;

use super::Controller;
use super::timeline::{Action, Planned};
use crate::cluster::list;
use crate::record::ControllerEvent;

/// The result of a command that cuts a host's power.
#[derive(Debug)]
pub(super) struct Cut {
    node: NodeId,
    took_ns: u64,
    done: anyhow::Result<()>,
}

impl Controller {
    /// Returns when to ask the nodes for their status before the fault at `due_ns`, unless they have been asked.
    pub(super) fn status_due_ns(&self, due_ns: u64) -> Option<u64> {
        self.requests.status_due_ns(due_ns).filter(|_| self.trial.plan.placement != PlacementKind::Simulated)
    }

    /// Returns whether a node has been killed, but has not exited yet.
    pub(crate) fn awaits_exits(&self) -> bool {
        self.cluster.running().iter().any(|node| self.incarnations.is_killed(*node))
    }

    /// Executes `actions`, which are due at the same time, in order.
    pub(super) fn carry_out(&mut self, actions: Vec<Action>) -> anyhow::Result<()> {
        let mut struck = Vec::new();
        for action in actions {
            if let Action::Inject { nodes, .. } = &action {
                struck.extend(nodes);
            }
            self.execute(action)?;
        }
        if !struck.is_empty() {
            self.check_quorum(&struck);
        }
        Ok(())
    }

    fn execute(&mut self, action: Action) -> anyhow::Result<()> {
        match action {
            Action::Inject { fault, nodes } => self.inject(fault, &nodes),
            Action::Repair { fault, nodes } => self.end_fault(fault, &nodes),
            Action::Join { node } => {
                self.progress.note(&format!("node {node} joins"));
                self.enter(node, Entry::Joins)
            }
            Action::Leave { node } => {
                self.progress.note(&format!("node {node} is asked to leave"));
                self.let_leave(node);
                self.recorder.controller_event(&ControllerEvent::NodeLeaving { target: node })
            }
            Action::Missed { planned } => {
                self.progress.warn(&format!("{planned}: its nodes are dead or affected already"));
                self.recorder.controller_event(&match planned {
                    Planned::Fault(fault) => ControllerEvent::FaultMissed { fault: fault.to_string() },
                    Planned::Change(change) => ControllerEvent::MemberMissed { member: change.to_string() },
                })
            }
        }
    }

    pub(crate) fn inject(&mut self, fault: Fault, nodes: &[NodeId]) -> anyhow::Result<()> {
        // Take the timestamp first, so that it precedes all effects of the fault.
        let at_ns = clock::monotonic_ns();
        self.faults_injected += 1;
        for node in nodes {
            self.inject_into_process(fault.kind, *node, at_ns)?;
        }
        // A simulated node has no volume, and loses its unflushed writes whenever it is killed.
        if fault.kind.cycles_power() && self.stores.has_volumes() {
            nodes.iter().try_for_each(|node| self.cut_power(*node))?;
        }
        if fault.kind.affects_links() {
            self.impair()?;
        }
        self.progress.detail(&format!("fault {fault}: {} {}", list(nodes), effect_of(fault.kind)));

        let mut survivors = self.timeline.healthy_nodes();
        // Remove the affected nodes explicitly. The timeline does not know about faults that a workload
        // injects itself, and would list those nodes as healthy.
        if fault.kind.ends_processes() || fault.kind == Kind::Stop {
            survivors.retain(|node| !nodes.contains(node));
        }
        self.failovers.injected(at_ns, fault.to_string(), nodes, survivors);
        let has_failover = self.trial.plan.backend.detection_ns() != (0, 0);
        if let Some(after_ns) = fault.kind.restart_after_ns().filter(|_| !has_failover) {
            self.failovers.awaits_restart(after_ns);
        }
        nodes.iter().try_for_each(|node| {
            let event = ControllerEvent::FaultInjected { fault: fault.to_string(), target: *node };
            self.recorder.controller_event_at(at_ns, &event)
        })
    }

    /// Kills, stops or powers off `node`. Does nothing for a fault of its links.
    fn inject_into_process(&mut self, kind: Kind, node: NodeId, at_ns: u64) -> anyhow::Result<()> {
        match kind {
            Kind::Kill | Kind::Restart { .. } | Kind::Wipe { .. } | Kind::PowerCycle { .. } => {
                self.incarnations.killed(node);
                if let Some(status) = self.cluster.status_mut(node) {
                    self.placement.update_traffic(node, status);
                }
                self.placement.kill(node)?;
                if kind.wipes() {
                    self.stores.wipe_before_restart(node);
                }
                if let Some(after_ns) = kind.restart_after_ns() {
                    self.schedule_restart(node, Duration::from_nanos(after_ns));
                }
                if let Some(epoch) = self.cluster.aggregator.filter(|epoch| epoch.node == node) {
                    self.leaderless.crashed(at_ns, epoch);
                }
            }
            Kind::PowerOff => {
                self.incarnations.killed(node);
                let cut = self.placement.power_off(node)?;
                self.power_cuts.spawn(async move {
                    let done = cut.await;
                    Cut { node, took_ns: clock::monotonic_ns().saturating_sub(at_ns), done }
                });
                if let Some(epoch) = self.cluster.aggregator.filter(|epoch| epoch.node == node) {
                    self.leaderless.crashed(at_ns, epoch);
                }
            }
            Kind::Stop => self.placement.stop(node)?,
            Kind::Partition
            | Kind::Cut(_)
            | Kind::Loss { .. }
            | Kind::OmitSend
            | Kind::OmitReceive
            | Kind::Corrupt { .. }
            | Kind::Byzantine { .. }
            | Kind::Delay { .. } => {}
        }
        Ok(())
    }

    /// Discards what the killed `node` has not sent or flushed.
    fn cut_power(&mut self, node: NodeId) -> anyhow::Result<()> {
        if self.trial.plan.system().is_some() {
            // The kernel would still deliver what its servers have written to their TCP sockets.
            self.placement.cut(node, &self.trial.plan.nodes())?;
        }
        self.stores.cut_power(node)
    }

    /// Records that the command to cut a host's power has finished. The power went off at some time while the
    /// command ran, so the command's duration is the uncertainty of the fault's time.
    pub(super) fn power_is_cut(&mut self, cut: Cut) -> anyhow::Result<()> {
        let Cut { node, took_ns, done } = cut;
        done?;
        self.placement.without_power(node);
        self.failovers.record_injection_time(took_ns, node);
        self.progress.note(&format!("the power of node {node} is cut"));
        Ok(())
    }

    pub(crate) fn has_injected(&self) -> bool {
        self.faults_injected > 0
    }

    /// Waits for pending power cuts, so that none is interrupted halfway.
    pub(super) async fn end_power_cuts(&mut self) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        while let Some(cut) = self.power_cuts.join_next().await {
            let cut = cut.map_err(anyhow::Error::from).and_then(|cut| self.power_is_cut(cut));
            outcome = outcome.and(cut);
        }
        outcome
    }

    pub(crate) fn end_fault(&mut self, fault: Fault, nodes: &[NodeId]) -> anyhow::Result<()> {
        let at_ns = clock::monotonic_ns();
        match fault.kind {
            Kind::Stop => nodes.iter().try_for_each(|node| self.placement.resume(*node))?,
            kind if kind.affects_links() => self.impair()?,
            _ => {}
        }
        self.progress.detail(&format!("fault {fault} is over"));
        nodes.iter().try_for_each(|node| {
            let event = ControllerEvent::FaultRepaired { fault: fault.to_string(), target: *node };
            self.recorder.controller_event_at(at_ns, &event)
        })
    }

    /// Ends all active faults, so that the cluster can recover.
    pub(crate) fn repair(&mut self) -> anyhow::Result<()> {
        let actions = self.timeline.repair();
        self.carry_out(actions)
    }

    /// Sends every live node the network faults that it must apply to its outgoing traffic. Members of an
    /// external system cannot do that, so their links are cut in the virtual network instead.
    pub(super) fn impair(&self) -> anyhow::Result<()> {
        let plan = &self.trial.plan;
        if plan.system().is_some() && !plan.placement.is_remote() {
            // Dead nodes too, because the network outlives them. For an external system, the plan allows only faults
            // that drop all traffic on a link.
            return plan.nodes().into_iter().try_for_each(|node| {
                if self.stores.is_unpowered(node) {
                    return self.placement.cut(node, &plan.nodes());
                }
                let lost: Vec<NodeId> =
                    self.timeline.impairment(node).losses.iter().map(|loss| loss.to).collect();
                self.placement.cut(node, &lost)
            });
        }

        // A node that is down gets its faults when it restarts.
        for node in self.cluster.alive().into_iter().filter(|node| !self.incarnations.is_killed(*node)) {
            if !self.links.send(node, ToNode::Impair(self.timeline.impairment(node))) {
                self.progress.warn(&format!("cannot update link faults: node {node} is not reading"));
            }
        }
        Ok(())
    }
}

/// Waits until `at_ns` on CLOCK_MONOTONIC_RAW, or forever if it is `None`.
pub(super) async fn until(at_ns: Option<u64>) {
    match at_ns {
        None => std::future::pending().await,
        Some(at_ns) => {
            let left = Duration::from_nanos(at_ns.saturating_sub(clock::monotonic_ns()));
            tokio::time::sleep_until(Instant::now() + left).await;
        }
    }
}

/// Describes what a fault does to a node, for the progress display.
fn effect_of(kind: Kind) -> &'static str {
    match kind {
        Kind::Kill | Kind::Restart { .. } => "killed",
        Kind::Wipe { .. } => "killed, to restart with an empty store",
        Kind::PowerCycle { .. } => "without power",
        Kind::PowerOff => "powering off",
        Kind::Stop => "stopped",
        Kind::Partition => "partitioned",
        Kind::Cut(_) => "affected by link failures",
        Kind::Loss { .. } => "affected by packet loss",
        Kind::OmitSend => "dropping outgoing messages",
        Kind::OmitReceive => "dropping incoming messages",
        Kind::Corrupt { .. } => "sending corrupted frames",
        Kind::Byzantine { .. } => "now Byzantine",
        Kind::Delay { .. } => "affected by added latency",
    }
}

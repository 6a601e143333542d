//! Handles what the nodes send to the controller.

use anyhow::bail;
use node::board::Board;
use node::clock;
use node::control::controller_end::Incoming;
use node::control::{Captured, FromNode, Impair, Lifecycle, NodeEvent, Signal, Start, ToNode, VERSION};
use replication::NodeId;
use replication::event::StoreEvent;
use tokio::time::Instant;

use super::{Controller, Step};
use crate::record::ControllerEvent;

impl Controller {
    pub(super) fn take(&mut self, node: NodeId, incoming: Incoming) -> anyhow::Result<Step> {
        match incoming {
            Incoming::Message(FromNode::Hello { version, pid }) => {
                tracing::debug!("node {node} is process {pid}");
                self.greet(node, version)?;
            }
            Incoming::Message(FromNode::Event { at_ns: node_ns, event }) => {
                let at_ns = self.on_controller_clock(node, node_ns);
                self.event(node, at_ns, node_ns, &event)?;
                return Ok(Step::Event { node, at_ns, event: Box::new(event) });
            }
            Incoming::Message(FromNode::Status(status)) => self.cluster.status(node, *status),
            Incoming::Message(FromNode::Clock { request_id, at_ns }) => {
                self.clock(node, request_id, at_ns)?
            }
            Incoming::Message(FromNode::Capture(mut captured)) => {
                let interval = &mut captured.interval;
                interval.from_ns = self.on_controller_clock(node, interval.from_ns);
                interval.until_ns = self.on_controller_clock(node, interval.until_ns);
                self.captured(node, &captured)?;
            }
            Incoming::Message(FromNode::Signalled { signal, at_ns }) => {
                let at_ns = self.on_controller_clock(node, at_ns);
                tracing::debug!("node {node} was sent {signal:?}");
                if signal != Signal::Continue {
                    self.failovers.reached(at_ns, node);
                }
                if signal == Signal::Kill {
                    self.leaderless.reached(at_ns, node);
                }
            }
            Incoming::Message(FromNode::Board { board, throttled }) => self.board(node, *board, throttled),
            // The placement has taken these out of the stream.
            Incoming::Message(FromNode::Exited { .. } | FromNode::Piece(_)) => {}
            Incoming::Unreadable(reason) => {
                self.progress.warn(&format!("node {node} sent an invalid message: {reason}"));
                self.recorder.controller_event(&ControllerEvent::UnreadableLine { target: node, reason })?;
            }
            Incoming::Gone => {
                self.links.close(node);
                self.incarnations.stream_ended(node, Instant::now());
                self.reap()?;
            }
        }
        Ok(Step::Nothing)
    }

    fn greet(&mut self, node: NodeId, version: u32) -> anyhow::Result<()> {
        if version != VERSION {
            bail!("node {node} speaks version {version} of the control protocol, not {VERSION}");
        }
        if !self.incarnations.introduce(node) {
            bail!("node {node} introduced itself twice");
        }
        if self.placement.shares_clock() {
            // Send the clock probe before the start command, because a starting node is too busy to respond
            // promptly.
            self.probe_clock(node);
            self.order_start(node)
        } else {
            self.compare_clock_first(node);
            Ok(())
        }
    }

    /// Sends the start command to a node that has sent `Hello`, followed by any network faults that are
    /// already active.
    pub(super) fn order_start(&mut self, node: NodeId) -> anyhow::Result<()> {
        let start = Start {
            version: VERSION,
            node,
            plan: self.stores.plan_for(node, &self.trial.plan),
            identity: self.identity(node)?,
            peers: self.peers(),
            entry: self.roster.entry(node),
            bootstrap: Default::default(),
            model: self.model.clone(),
            spool: self.spool.clone(),
            sends_test_examples: self.trial.plan.has_remote_data() && self.start_ns.is_none(),
            client_source: self.client_source.clone(),
        };
        self.links.send(node, ToNode::Start(Box::new(start)));

        let impair = self.timeline.impairment(node);
        // The simulated network remembers the faults of a node's last incarnation, which may have ended since.
        if impair != Impair::default() || self.has_injected() {
            self.links.send(node, ToNode::Impair(impair));
        }
        Ok(())
    }

    fn board(&mut self, node: NodeId, board: Board, throttled: bool) {
        if let Some(throttles) = self.manifest.board(node, board, throttled) {
            self.progress.warn(&throttles);
        }
    }

    pub(super) fn captured(&mut self, node: NodeId, captured: &Captured) -> anyhow::Result<()> {
        self.recorder.captured(node, captured)?;
        if let Some(failure) = &captured.interval.failure {
            self.progress.warn(&format!("the capture of node {node} ended: {failure}"));
        }
        self.captures.captured(node, captured);
        Ok(())
    }

    /// Records an event of `node`, updates the controller's view of the cluster, and injects any faults that
    /// the event triggers. `at_ns` is the event's time on the controller's clock, and `node_ns` its time on
    /// the reporting node's clock.
    fn event(&mut self, node: NodeId, at_ns: u64, node_ns: u64, event: &NodeEvent) -> anyhow::Result<()> {
        self.recorder.node_event(node, at_ns, node_ns, event)?;
        let aggregator = self.cluster.aggregator;
        self.cluster.observe(node, event);
        self.failovers.observe(at_ns, node, event);
        match event {
            NodeEvent::Federated(event) => self.leaderless.observe(at_ns, event),
            NodeEvent::Store(StoreEvent::TransferringLeadership { epoch, .. }) => {
                self.leaderless.transfers_leadership(at_ns, *epoch);
            }
            NodeEvent::Store(StoreEvent::LeadershipTransferFailed { epoch, .. }) => {
                self.leaderless.keeps_leadership(*epoch);
            }
            NodeEvent::Node(Lifecycle::Left) => self.left(node)?,
            NodeEvent::Node(Lifecycle::LeaveFailed { reason }) => self.stays(node, reason),
            _ => {}
        }

        self.note_if_ready()?;
        self.progress.event(node, event, &self.cluster, aggregator);
        // No faults are injected after the job is over.
        if !(self.cluster.completed || self.cluster.is_over()) {
            let actions = self.timeline.observe(clock::monotonic_ns(), node, event);
            self.carry_out(actions)?;
        }
        Ok(())
    }
}

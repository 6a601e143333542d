//! Membership changes during a run. A joining node is announced to the others and then started. A leaving
//! node is asked to leave. A node that lost its state is replaced by one with a new id.

use node::clock;
use node::control::{Entry, ToNode};
use replication::NodeId;
use tokio::time::Instant;

use super::Controller;

impl Controller {
    /// Starts `node` and adds it to the running cluster.
    pub(super) fn enter(&mut self, node: NodeId, entry: Entry) -> anyhow::Result<()> {
        self.cluster.joined(node);
        self.roster.entered(node, entry);
        self.stores.members_change()?;
        // Announce the node before it connects, so that its peers accept it.
        self.send_members(None);
        self.launch(node, 1)
    }

    /// Called when a client has asked `node` to add a node to the cluster. Starts a new node if the plan has
    /// an unused node left.
    pub(crate) fn admit(&mut self, node: NodeId) -> anyhow::Result<()> {
        let Some(newcomer) = self.roster.first_unused(self.trial.plan.newcomers()) else {
            // The plan has no unused node. Answer with the unchanged member list, which tells `node` that no
            // node was added.
            self.links.send(node, ToNode::Peers { nodes: self.peers(), asked_by: Some(node) });
            return Ok(());
        };
        self.progress.note(&format!("node {newcomer} joins"));
        self.timeline.joined(newcomer);
        self.cluster.joined(newcomer);
        self.roster.entered(newcomer, Entry::Joins);
        self.stores.members_change()?;
        self.send_members(Some(node));
        self.launch(newcomer, 1)
    }

    /// Asks `node` to leave.
    pub(super) fn let_leave(&mut self, node: NodeId) {
        if let Some(epoch) = self.cluster.aggregator.filter(|epoch| epoch.node == node) {
            // An aggregator that leaves transfers leadership, so this is not a failover.
            let at_ns = clock::monotonic_ns();
            self.leaderless.transfers_leadership(at_ns, epoch);
            self.failovers.transfers_leadership(at_ns, epoch);
        }
        if self.links.send(node, ToNode::Leave) {
            self.roster.asked_to_leave(node);
        } else {
            self.progress.warn(&format!("cannot ask node {node} to leave: it is not reading"));
        }
    }

    /// Records that a node has left and is about to exit.
    pub(super) fn left(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.cluster.departed(node);
        self.roster.left(node);
        self.progress.note(&format!("node {node} has left"));
        self.stores.members_change()
    }

    /// Records that a node failed to leave and remains a member.
    pub(super) fn stays(&mut self, node: NodeId, reason: &str) {
        self.roster.stays(node);
        self.timeline.stays(node);
        self.progress.warn(&format!("node {node} did not leave: {reason}"));
    }

    /// Starts replacements for nodes that lost their state, once their downtime is over.
    pub(super) fn replace(&mut self) -> anyhow::Result<()> {
        for (dead, node) in self.roster.take_due_replacements(Instant::now()) {
            self.cluster.departed(dead);
            self.timeline.replaced(dead, node);
            self.progress.note(&format!("node {dead} lost its state and rejoins as node {node}"));
            self.enter(node, Entry::Replaces { node: dead, device: self.device(dead) })?;
        }
        Ok(())
    }

    /// Returns the node whose share of the training data `node` uses: `node` itself, unless it replaces
    /// another node.
    pub(crate) fn device(&self, node: NodeId) -> NodeId {
        self.roster.entry(node).device(node)
    }

    /// Returns whether a killed node that lost its state has yet to be replaced.
    pub(crate) fn awaits_replacements(&self) -> bool {
        self.roster.awaits_replacements()
    }

    /// Returns the current members.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.cluster.membership().members
    }

    /// Sends the member list to all running nodes. If `asked_by` names a node, the list also answers that
    /// node's request to add a member.
    pub(super) fn send_members(&self, asked_by: Option<NodeId>) {
        let nodes = self.peers();
        // Skip nodes that have not sent `Hello` yet. They get the list with their start command.
        for node in self.cluster.running().into_iter().filter(|node| self.incarnations.is_introduced(*node)) {
            if !self.links.send(node, ToNode::Peers { nodes: nodes.clone(), asked_by }) {
                self.progress.warn(&format!("cannot send the member list: node {node} is not reading"));
            }
        }
    }
}

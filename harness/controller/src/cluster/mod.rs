//! The controller's view of the cluster, derived only from node reports. Uses no clock and no I/O.

mod describe;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use node::control::{Counted, HeldCheckpoint, Lifecycle, NodeEvent, Status, UNASKED};
use node::meter::Usage;
use replication::config::Resources;
use replication::event::{AdmissionState, StoreEvent};
use replication::protocol::{Membership, Replicas};
use replication::{CheckpointId, Epoch, NodeId, Slot};
use schema::rows::AsOf;
use workloads::federated::Event;

use self::describe::describe_event;

/// The state of a node's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessState {
    /// Started, but not ready.
    Starting,
    /// Has loaded its training data and its training engine, or has begun to serve clients.
    Ready,
    /// Killed, and waiting to be restarted.
    Restarting,
    Exited {
        /// Exit code or signal.
        how: String,
        /// Whether the exit was caused by an injected fault or by the end of the run.
        expected: bool,
    },
}

/// The controller's view of one incarnation of a node, that is, of one process from its start to its exit.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView {
    /// Incarnation number. Starts at 1 and grows with each restart.
    pub count: u32,
    pub state: ProcessState,
    /// A description of the node's last event.
    pub last: String,
    pub status: Option<Status>,
    /// The id of the newest status request that the node has answered.
    pub answered: u64,
    pub as_of: AsOf,
    /// The failure that the node reported, if any.
    pub failure: Option<String>,
    /// Whether the node's store is lost, and too few other stores are intact to refill it.
    pub awaits_refill: bool,
    /// The node's current disk problem, if any.
    pub disk: Option<String>,
    /// The node's resources, and the score computed from them that rates how suitable the node is as
    /// aggregator.
    pub resources: Option<(Resources, u32)>,
    /// The baseline from which the node's traffic during the job is measured: its counters when it began to
    /// work on the job. For a node that was not selected for the first round, the baseline comes from its
    /// first status report during the job.
    pub begin: Option<Counted>,
}

impl NodeView {
    fn beginning(count: u32) -> Self {
        Self {
            count,
            state: ProcessState::Starting,
            last: "started".into(),
            status: None,
            answered: 0,
            as_of: AsOf::default(),
            failure: None,
            awaits_refill: false,
            disk: None,
            resources: None,
            begin: None,
        }
    }

    fn runs(&self) -> bool {
        matches!(self.state, ProcessState::Starting | ProcessState::Ready)
    }

    /// Returns the last known resource usage.
    #[must_use]
    pub fn usage(&self) -> Option<Usage> {
        self.status.as_ref().map(|status| status.usage)
    }

    /// Returns the node's state in a few words.
    #[must_use]
    pub fn state(&self) -> String {
        match &self.state {
            ProcessState::Starting => "starting".into(),
            ProcessState::Ready => "alive".into(),
            ProcessState::Restarting => "awaiting restart".into(),
            ProcessState::Exited { how, .. } => how.clone(),
        }
    }
}

/// Results of a finished round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FinishedRound {
    /// Mean training loss.
    pub train_loss: Option<f64>,
    pub round_ns: u64,
}

/// An acknowledged write of a global checkpoint. If the checkpoint was written in several parts (see
/// `--profile`), the size and the duration cover all parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcknowledgedPut {
    pub held: HeldCheckpoint,
    /// Size of the model parameters in the checkpoint, in bytes.
    pub bytes: u64,
    pub put_ns: u64,
}

/// The write of one part of the global checkpoint `of`.
#[derive(Debug, Clone, Copy)]
struct PartPut {
    of: CheckpointId,
    bytes: u64,
    put_ns: u64,
}

/// Unusual events that nodes reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Incidents {
    pub voters_replaced: u64,
    /// Cases in which two nodes acted as aggregator at the same time. Each pair holds the epoch of the
    /// aggregator that stayed and the epoch of the aggregator that stepped down.
    pub rivals: BTreeSet<(Epoch, Epoch)>,
    /// Number of times that a node received blob data that did not match its digest.
    pub corrupt_blobs: u64,
    /// How often a node claimed to store a blob that it did not have.
    pub false_claims: u64,
    /// Number of events that nodes dropped, because the controller did not read them in time.
    pub events_lost: u64,
}

/// The controller's view of the run.
#[derive(Debug, Clone)]
pub struct Cluster {
    nodes: BTreeMap<NodeId, NodeView>,
    /// Past incarnations of restarted nodes, in the order of their exits.
    past: Vec<(NodeId, NodeView)>,
    /// Former members, which have left or were replaced.
    departed: BTreeSet<NodeId>,
    /// The members with which the run began.
    initial_members: Vec<NodeId>,
    /// The newest epoch that any node has reported. An epoch also identifies its aggregator.
    pub aggregator: Option<Epoch>,
    /// All epochs that any node has reported.
    pub epochs: BTreeSet<Epoch>,
    /// The newest round that was started.
    pub round: u64,
    /// The finished rounds, by number. If this run resumes an earlier run, the map includes the earlier run's
    /// last round, because that round is evaluated again.
    pub finished: BTreeMap<u64, FinishedRound>,
    /// The last round finished by the earlier run that this run resumes, or 0 if this run resumes none.
    pub rounds_before: u64,
    /// Acknowledged writes of global checkpoints, in the order reported.
    pub puts: Vec<AcknowledgedPut>,
    /// The parts written so far of a global checkpoint that is written in several parts.
    parts: Vec<PartPut>,
    pub completed: bool,
    /// The checkpoints with which aggregators have completed the job, in the order reported.
    completions: Vec<HeldCheckpoint>,
    /// Whether any node uses the synthetic dataset.
    pub synthetic: bool,
    /// The voters as last reported, in ascending order. Empty if none were reported.
    pub voters: Vec<NodeId>,
    pub incidents: Incidents,
    /// The id of the first status request after the end of the run. Answers to it, or to a later request,
    /// count as the nodes' final statuses.
    last_request: Option<u64>,
}

/// Returns whether two checkpoints are the same, except that a later epoch may have written one of them again.
pub(crate) fn is_same(one: HeldCheckpoint, other: HeldCheckpoint) -> bool {
    one.digest == other.digest && one.id == CheckpointId { epoch: one.id.epoch, ..other.id }
}

impl Cluster {
    /// Creates a cluster in which all `nodes` are starting.
    #[must_use]
    pub fn new(nodes: &[NodeId]) -> Self {
        Self {
            nodes: nodes.iter().map(|node| (*node, NodeView::beginning(1))).collect(),
            past: Vec::new(),
            departed: BTreeSet::new(),
            initial_members: nodes.to_vec(),
            aggregator: None,
            epochs: BTreeSet::new(),
            round: 0,
            finished: BTreeMap::new(),
            rounds_before: 0,
            puts: Vec::new(),
            parts: Vec::new(),
            completed: false,
            completions: Vec::new(),
            synthetic: false,
            voters: Vec::new(),
            incidents: Incidents::default(),
            last_request: None,
        }
    }

    /// Marks the run as over. From now on, a node's status counts as its final status if the node sent it
    /// unasked, or in response to the status request with id `request` or a later request.
    pub fn over(&mut self, request: u64) {
        self.last_request = Some(request);
        for view in self.nodes.values_mut().filter(|view| view.runs()) {
            view.as_of = AsOf::Earlier;
        }
    }

    #[must_use]
    pub fn is_over(&self) -> bool {
        self.last_request.is_some()
    }

    /// Returns all nodes, in ascending order.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeView)> {
        self.nodes.iter().map(|(node, view)| (*node, view))
    }

    /// Returns all incarnations of all nodes, sorted by node and incarnation.
    #[must_use]
    pub fn incarnations(&self) -> Vec<(NodeId, &NodeView)> {
        let past = self.past.iter().map(|(node, view)| (*node, view));
        let mut incarnations: Vec<_> = past.chain(self.nodes()).collect();
        incarnations.sort_by_key(|(node, view)| (*node, view.count));
        incarnations
    }

    /// Returns the number of distinct nodes that were started.
    #[must_use]
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the running nodes, in ascending order.
    #[must_use]
    pub fn running(&self) -> Vec<NodeId> {
        let running = self.nodes.iter().filter(|(_, view)| view.runs());
        running.map(|(node, _)| *node).collect()
    }

    /// Returns the running nodes whose store takes part in the cluster, in ascending order. A restarted node
    /// counts once it is ready, because until then it may be waiting for a wiped store to be refilled.
    #[must_use]
    pub fn with_store(&self) -> Vec<NodeId> {
        let takes_part =
            |view: &NodeView| view.state == ProcessState::Ready || view.runs() && view.count == 1;
        self.nodes().filter(|(_, view)| takes_part(view)).map(|(node, _)| node).collect()
    }

    /// Returns the nodes that are waiting to be restarted, in ascending order.
    #[must_use]
    pub fn restarting(&self) -> Vec<NodeId> {
        let restarting = self.nodes.iter().filter(|(_, view)| view.state == ProcessState::Restarting);
        restarting.map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that are running or will be restarted, in ascending order.
    #[must_use]
    pub fn alive(&self) -> Vec<NodeId> {
        let alive = self.nodes.iter().filter(|(_, view)| !matches!(view.state, ProcessState::Exited { .. }));
        alive.map(|(node, _)| *node).collect()
    }

    /// Returns the members, the live members and the voters.
    #[must_use]
    pub fn membership(&self) -> Membership {
        let member = |node: &NodeId| !self.departed.contains(node);
        let of = |nodes: Vec<NodeId>| nodes.into_iter().filter(member).collect();
        let members = of(self.nodes.keys().copied().collect());
        Membership {
            members,
            alive: of(self.alive()),
            voters: of(self.voters.clone()),
            initial_members: self.initial_members.len(),
        }
    }

    /// Returns the [membership](Self::membership) with only those changes of voters that the store has reported.
    /// Until then, a newcomer has no vote, and the node that it replaces still has one.
    #[must_use]
    pub fn confirmed_membership(&self) -> Membership {
        let voters = if self.voters.is_empty() { &self.initial_members } else { &self.voters };
        Membership { voters: voters.clone(), ..self.membership() }
    }

    /// Returns the rounds finished in this run, without those of an earlier run that this run resumes.
    #[must_use]
    pub fn own_rounds(&self) -> Vec<FinishedRound> {
        self.finished.range(self.rounds_before + 1..).map(|(_, round)| *round).collect()
    }

    pub fn joined(&mut self, node: NodeId) {
        self.nodes.insert(node, NodeView::beginning(1));
    }

    /// Records that a node is no longer a member.
    pub fn departed(&mut self, node: NodeId) {
        self.departed.insert(node);
    }

    #[must_use]
    pub fn has_departed(&self, node: NodeId) -> bool {
        self.departed.contains(&node)
    }

    /// Returns the nodes that have started but are not ready.
    #[must_use]
    pub fn starting(&self) -> Vec<NodeId> {
        let starting = self.nodes.iter().filter(|(_, view)| view.state == ProcessState::Starting);
        starting.map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that exited without an injected fault.
    #[must_use]
    pub fn unexpectedly_gone(&self) -> Vec<(NodeId, &NodeView)> {
        self.nodes()
            .filter(|(_, view)| matches!(view.state, ProcessState::Exited { expected: false, .. }))
            .collect()
    }

    /// Returns the failure that `node` reported, if any.
    #[must_use]
    pub fn failure_of(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node)?.failure.as_deref()
    }

    /// Returns the newest global checkpoint that was reported as acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> Option<AcknowledgedPut> {
        self.puts.iter().max_by_key(|put| (put.held.id.round, put.held.id.phase, put.held.id.epoch)).copied()
    }

    /// Returns the checkpoint with which the job completed. `None` until then, or if the job writes no
    /// checkpoints.
    ///
    /// Both sides of a partition may complete the job, each with its own model. Their reports arrive in any
    /// order, and a side may die with its model. So the newest that a live node holds is the final one.
    #[must_use]
    pub fn last(&self) -> Option<HeldCheckpoint> {
        let reported = || self.completions.iter().rev().copied();
        let completion_of = |held| reported().find(|last| is_same(*last, held));
        let surviving = self.holdings().into_iter().find_map(|(held, _)| completion_of(held));
        surviving.or_else(|| reported().next())
    }

    /// Returns the live nodes that the run still has to wait for. These are the `expected` replicas that have
    /// not reported the final checkpoint, and any node that reports a different digest for it.
    #[must_use]
    pub fn lagging(&self, expected: &Replicas) -> Vec<NodeId> {
        let alive = self.alive();
        if !self.completed {
            return alive;
        }

        // A job without checkpoints leaves nothing to wait for.
        let Some(completed) = self.last() else { return Vec::new() };
        let holds = |node: &NodeId| self.latest_of(*node).is_some_and(|held| is_same(held, completed));
        let differs = |node: &NodeId| {
            self.latest_of(*node)
                .is_some_and(|held| held.id == completed.id && held.digest != completed.digest)
        };
        let living = alive.len();
        let missing: Vec<NodeId> = alive.into_iter().filter(|node| !holds(node)).collect();
        let awaited = |node: &NodeId| match expected {
            Replicas::Nodes(nodes) => nodes.binary_search(node).is_ok(),
            Replicas::AnyOf(count) => living - missing.len() < *count,
        };
        missing.iter().copied().filter(|node| awaited(node) || differs(node)).collect()
    }

    /// Groups live nodes by their latest checkpoint, newest first. Omits nodes that reported none.
    #[must_use]
    pub fn holdings(&self) -> Vec<(HeldCheckpoint, Vec<NodeId>)> {
        let mut holdings: Vec<(HeldCheckpoint, Vec<NodeId>)> = Vec::new();
        for node in self.alive() {
            let Some(held) = self.latest_of(node) else { continue };
            match holdings.iter_mut().find(|(other, _)| is_same(*other, held)) {
                Some((_, nodes)) => nodes.push(node),
                None => holdings.push((held, vec![node])),
            }
        }
        holdings.sort_by_key(|(held, _)| std::cmp::Reverse((held.id.round, held.id.phase, held.id.epoch)));
        holdings
    }

    fn latest_of(&self, node: NodeId) -> Option<HeldCheckpoint> {
        self.nodes.get(&node)?.status.as_ref()?.latest
    }

    pub fn status(&mut self, node: NodeId, mut status: Status) {
        let last = |request| status.request_id == UNASKED || status.request_id >= request;
        let last = self.last_request.is_some_and(last);
        let job_has_begun = self.nodes.values().any(|view| view.begin.is_some());
        if let Some(view) = self.nodes.get_mut(&node) {
            // A node that is not selected for a round does not report `JobBegun`, although its store already
            // replicates the job's checkpoints. So take its traffic baseline from this status.
            if job_has_begun && view.state == ProcessState::Ready && view.begin.is_none() {
                view.begin = Some(Counted::of(&status));
            }
            // A node cannot read the counters of a child that it has just killed, as at the end of a run.
            let earlier = view.usage().unwrap_or_default();
            status.usage.cpu_ns = status.usage.cpu_ns.max(earlier.cpu_ns);
            status.usage.written_bytes = status.usage.written_bytes.max(earlier.written_bytes);

            view.answered = view.answered.max(status.request_id);
            view.status = Some(status);
            if last && view.as_of == AsOf::Earlier {
                view.as_of = AsOf::End;
            }
        }
    }

    pub(crate) fn status_mut(&mut self, node: NodeId) -> Option<&mut Status> {
        self.nodes.get_mut(&node)?.status.as_mut()
    }

    /// Returns whether `node` has answered the status request with id `request` or a later request. Also
    /// returns true if the node is no longer running.
    #[must_use]
    pub fn has_answered(&self, node: NodeId, request: u64) -> bool {
        self.nodes.get(&node).is_none_or(|view| view.answered >= request || !view.runs())
    }

    pub fn gone(&mut self, node: NodeId, how: String, expected: bool) {
        if let Some(view) = self.nodes.get_mut(&node) {
            view.state = ProcessState::Exited { how, expected };
        }
    }

    /// Records the exit of a node that will be restarted.
    pub fn record_pending_restart(&mut self, node: NodeId, how: String) {
        if let Some(view) = self.nodes.get_mut(&node) {
            let next = NodeView { state: ProcessState::Restarting, ..NodeView::beginning(view.count + 1) };
            let mut ended = std::mem::replace(view, next);
            ended.state = ProcessState::Exited { how, expected: true };
            self.past.push((node, ended));
        }
    }

    /// Records that a node was restarted. Returns its incarnation number.
    pub fn returned(&mut self, node: NodeId) -> u32 {
        self.nodes.get_mut(&node).map_or(1, |view| {
            view.state = ProcessState::Starting;
            view.count
        })
    }

    pub fn observe(&mut self, node: NodeId, event: &NodeEvent) {
        if let Some(view) = self.nodes.get_mut(&node) {
            view.last = describe_event(event);
            match event {
                NodeEvent::Federated(Event::Ready { synthetic, .. })
                    if view.state == ProcessState::Starting =>
                {
                    view.state = ProcessState::Ready;
                    self.synthetic |= synthetic;
                }
                NodeEvent::Node(Lifecycle::Failed { reason }) => view.failure = Some(reason.clone()),
                NodeEvent::Store(StoreEvent::Disk { trouble }) => view.disk.clone_from(trouble),
                NodeEvent::Store(StoreEvent::Admission { state }) if view.state == ProcessState::Starting => {
                    view.awaits_refill = matches!(state, AdmissionState::NoQuorum { .. });
                }
                NodeEvent::Node(Lifecycle::Resources { resources, score }) => {
                    view.resources = Some((*resources, *score));
                }
                NodeEvent::Node(Lifecycle::JobBegun { counted }) => {
                    // Prefer these counters as the traffic baseline, because they are more exact than those
                    // from a status report. But keep an earlier baseline once checkpoints are being written,
                    // or the traffic of those checkpoints would not be counted.
                    let is_first_round = self.round <= self.rounds_before + 1;
                    if view.begin.is_none() || (is_first_round && self.puts.is_empty()) {
                        view.begin = Some(Counted::clone(counted));
                    }
                    // Nodes of a key-value service send no `Ready` event, so this event marks them as ready.
                    // Nodes of a federated job have already sent `Ready`.
                    if view.state == ProcessState::Starting {
                        view.state = ProcessState::Ready;
                    }
                }
                _ => {}
            }
        }

        match event {
            NodeEvent::Federated(event) => self.observe_job(event),
            NodeEvent::Store(event) => self.observe_store(event),
            NodeEvent::Node(Lifecycle::EventsLost { count }) => self.incidents.events_lost += count,
            NodeEvent::Node(_) => {}
        }
    }

    fn observe_store(&mut self, event: &StoreEvent) {
        match event {
            StoreEvent::AggregatorChanged { epoch: Some(epoch) } => self.record_epoch(*epoch),
            StoreEvent::VotersChanged { lost, joined, voters } => {
                self.voters.clone_from(voters);
                self.incidents.voters_replaced += u64::from(lost.is_some() && joined.is_some());
            }
            StoreEvent::RivalAggregators { stays, yields } => {
                // Several nodes may report the same two aggregators, so a set removes the duplicates.
                self.incidents.rivals.insert((*stays, *yields));
            }
            StoreEvent::CorruptBlob { .. } => self.incidents.corrupt_blobs += 1,
            StoreEvent::FalseClaim { .. } => self.incidents.false_claims += 1,
            _ => {}
        }
    }

    fn observe_job(&mut self, event: &Event) {
        match *event {
            Event::RoundStarted { epoch, round, .. } => {
                self.record_epoch(epoch);
                self.round = self.round.max(round);
            }
            Event::RoundFinished { round, train_loss, round_ns, fit_workers, .. } => {
                let finished = FinishedRound { train_loss, round_ns };
                // If a failover happens after a round's results were averaged, the new aggregator only
                // evaluates that round and reports no training workers. Such a report must not replace a
                // report of the full round.
                if fit_workers > 0 || !self.finished.contains_key(&round) {
                    self.finished.insert(round, finished);
                }
            }
            Event::CheckpointPut { id, bytes, put_ns, .. } if matches!(id.slot, Slot::Part(_)) => {
                self.parts.push(PartPut { of: CheckpointId { slot: Slot::Global, ..id }, bytes, put_ns });
            }
            Event::CheckpointPut { id, digest, bytes, put_ns, .. } if id.slot.is_state() => {
                let mut put = AcknowledgedPut { held: HeldCheckpoint { id, digest }, bytes, put_ns };
                for part in self.parts.drain(..).filter(|part| part.of == id) {
                    put.bytes += part.bytes;
                    put.put_ns += part.put_ns;
                }
                self.puts.push(put);
            }
            Event::Completed { last, .. } => {
                self.completed = true;
                self.completions.extend(last);
            }
            _ => {}
        }
    }

    fn record_epoch(&mut self, epoch: Epoch) {
        self.epochs.insert(epoch);
        self.aggregator = self.aggregator.max(Some(epoch));
    }

    /// Describes the state of every node. Nodes in the same state share a line.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut states: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for (node, view) in &self.nodes {
            let mut state = format!("{}, last event: {}", view.state(), view.last);
            if let Some(held) = self.latest_of(*node) {
                let _ = write!(state, ", has {}", held.id);
            }
            if let Some(trouble) = &view.disk {
                let _ = write!(state, "; {trouble}");
            }
            states.entry(state).or_default().push(*node);
        }
        let mut states = Vec::from_iter(states);
        states.sort_by_key(|(_, nodes)| nodes[0]);
        states.iter().map(|(state, nodes)| format!("\n  {}: {state}", list(nodes))).collect()
    }
}

/// Formats a list of nodes: `nodes 1, 2, 5`, `node 3`, `no node`.
#[must_use]
pub fn list(nodes: &[NodeId]) -> String {
    let ids = nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    match nodes.len() {
        0 => "no node".into(),
        1 => format!("node {ids}"),
        _ => format!("nodes {ids}"),
    }
}

#[cfg(test)]
mod tests {
    use replication::{CheckpointId, Digest, Phase};

    use super::*;

    fn held(round: u64, counter: u64) -> HeldCheckpoint {
        let epoch = Epoch { counter, node: NodeId(1) };
        let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
        HeldCheckpoint { id, digest: Digest::of(&round.to_le_bytes()) }
    }

    fn status(latest: HeldCheckpoint) -> Status {
        Status { latest: Some(latest), ..Status::default() }
    }

    #[test]
    fn nodes_that_are_gone_are_not_alive() {
        let nodes: Vec<NodeId> = (1..=4).map(NodeId).collect();
        let mut cluster = Cluster::new(&nodes);
        cluster.gone(NodeId(1), "killed".into(), true);
        assert_eq!((cluster.alive().len(), cluster.size()), (3, 4));
        cluster.gone(NodeId(2), "exit code 1".into(), false);
        assert_eq!(cluster.unexpectedly_gone()[0].0, NodeId(2));
        assert_eq!(list(&cluster.alive()), "nodes 3, 4");
    }

    #[test]
    fn the_run_has_converged_when_every_living_node_has_the_final_checkpoint() {
        let mut cluster = Cluster::new(&[NodeId(1), NodeId(2), NodeId(3)]);
        cluster.status(NodeId(1), status(held(5, 1)));
        let all = Replicas::Nodes(cluster.alive());
        assert_eq!(cluster.lagging(&all).len(), 3, "not completed");
        let last = held(5, 1);
        let completed =
            Event::Completed { epoch: last.id.epoch, rounds: 5, last: Some(last), digest: last.digest };
        cluster.observe(NodeId(1), &NodeEvent::Federated(completed));
        cluster.status(NodeId(2), status(held(4, 1)));
        assert_eq!(cluster.lagging(&all), [NodeId(2), NodeId(3)]);
        assert_eq!(
            cluster.lagging(&Replicas::Nodes(vec![NodeId(1), NodeId(2)])),
            [NodeId(2)],
            "node 3 holds nothing"
        );
        assert!(cluster.lagging(&Replicas::AnyOf(1)).is_empty());
        assert_eq!(cluster.lagging(&Replicas::AnyOf(2)), [NodeId(2), NodeId(3)]);
        cluster.status(NodeId(2), status(HeldCheckpoint { digest: Digest::of(b"other"), ..held(5, 1) }));
        assert_eq!(cluster.lagging(&Replicas::AnyOf(1)), [NodeId(2)], "another value by the same name");
        cluster.status(NodeId(2), status(held(4, 1)));
        assert_eq!(cluster.holdings(), [(held(5, 1), vec![NodeId(1)]), (held(4, 1), vec![NodeId(2)])]);
        cluster.gone(NodeId(3), "killed".into(), true);
        cluster.status(NodeId(2), status(held(5, 1)));
        assert!(cluster.lagging(&all).is_empty());
        assert!(cluster.describe().contains("node 3: killed"), "{}", cluster.describe());
    }

    #[test]
    fn the_lower_of_two_rival_completions_is_not_awaited() {
        let higher = held(5, 3);
        let lower = HeldCheckpoint { digest: Digest::of(b"other"), ..held(5, 2) };
        for reports in [[higher, lower], [lower, higher]] {
            let mut cluster = Cluster::new(&[NodeId(1), NodeId(2)]);
            let all = Replicas::Nodes(cluster.alive());
            for (last, node) in reports.into_iter().zip([NodeId(1), NodeId(2)]) {
                let HeldCheckpoint { id, digest } = last;
                let completed = Event::Completed { epoch: id.epoch, rounds: 5, last: Some(last), digest };
                cluster.observe(node, &NodeEvent::Federated(completed));
            }

            cluster.status(NodeId(1), status(lower));
            cluster.status(NodeId(2), status(higher));
            assert_eq!((cluster.last(), cluster.lagging(&all)), (Some(higher), vec![NodeId(1)]));

            cluster.gone(NodeId(2), "killed".into(), true);
            assert_eq!((cluster.last(), cluster.lagging(&all)), (Some(lower), vec![]));
        }
    }

    #[test]
    fn rounds_of_a_resumed_run_are_not_counted_again() {
        let mut cluster = Cluster::new(&[NodeId(1)]);
        cluster.rounds_before = 4;
        // Round 4 was finished by the earlier run. The resumed run evaluates it again, without training.
        for (round, fit_workers) in [(4, 0), (5, 2), (6, 2)] {
            let finished = Event::RoundFinished {
                epoch: held(round, 2).id.epoch,
                round,
                round_ns: 10 * round,
                fit_ns: 0,
                unsafe_ns: None,
                fit_workers,
                fit_examples: 0,
                train_loss: None,
                evaluate_workers: 2,
                digest: Digest::of(b"x"),
            };
            cluster.observe(NodeId(1), &NodeEvent::Federated(finished));
        }
        let times: Vec<u64> = cluster.own_rounds().iter().map(|round| round.round_ns).collect();
        assert_eq!(times, [50, 60]);
    }

    #[test]
    fn a_restarted_node_is_a_new_incarnation_without_a_status() {
        let mut cluster = Cluster::new(&[NodeId(1), NodeId(2)]);
        cluster.status(NodeId(1), status(held(5, 1)));
        cluster.record_pending_restart(NodeId(1), "killed".into());
        let alive = (cluster.alive(), cluster.running(), cluster.restarting());
        assert_eq!(alive, (vec![NodeId(1), NodeId(2)], vec![NodeId(2)], vec![NodeId(1)]));
        assert_eq!(cluster.holdings(), [], "the checkpoint belonged to the previous incarnation");
        assert_eq!(cluster.returned(NodeId(1)), 2);
        assert_eq!(cluster.starting(), [NodeId(1), NodeId(2)]);
        let incarnations: Vec<_> = cluster
            .incarnations()
            .into_iter()
            .map(|(node, view)| (node.0, view.count, view.state()))
            .collect();
        let expected =
            [(1, 1, "killed"), (1, 2, "starting"), (2, 1, "starting")].map(|(n, c, s)| (n, c, s.to_owned()));
        assert_eq!(incarnations, expected);
        assert!(cluster.incarnations()[0].1.status.is_some());
    }

    #[test]
    fn the_usage_of_a_dying_child_process_is_not_lost() {
        let mut cluster = Cluster::new(&[NodeId(1)]);
        let with_child = Usage { cpu_ns: 5000, written_bytes: 900, ..Usage::default() };
        for usage in [with_child, Usage { cpu_ns: 400, ..Usage::default() }] {
            cluster.status(NodeId(1), Status { usage, ..Status::default() });
        }
        assert_eq!(cluster.incarnations()[0].1.usage(), Some(with_child));
    }

    #[test]
    fn store_incidents_are_counted_once() {
        let mut cluster = Cluster::new(&[NodeId(1), NodeId(2), NodeId(3)]);
        let mut tell = |node, event| cluster.observe(NodeId(node), &NodeEvent::Store(event));
        let epoch = |counter, node| Epoch { counter, node: NodeId(node) };
        let voters = |joined: Option<u64>, voters: [u64; 2]| StoreEvent::VotersChanged {
            lost: joined.map(|_| NodeId(1)),
            joined: joined.map(NodeId),
            voters: voters.map(NodeId).to_vec(),
        };
        tell(1, voters(None, [1, 2]));
        tell(2, voters(Some(3), [2, 3]));
        for node in [1, 2] {
            tell(node, StoreEvent::RivalAggregators { stays: epoch(3, 2), yields: epoch(3, 1) });
        }
        tell(3, StoreEvent::FalseClaim { from: NodeId(1), digest: Digest::of(b"x") });
        tell(3, StoreEvent::CorruptBlob { from: NodeId(1), digest: Digest::of(b"x") });
        assert_eq!(cluster.voters, [NodeId(2), NodeId(3)]);
        let Incidents { voters_replaced, rivals, corrupt_blobs, false_claims, .. } = cluster.incidents;
        assert_eq!((voters_replaced, rivals.len(), corrupt_blobs, false_claims), (1, 1, 1, 1));
    }
}

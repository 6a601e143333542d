//! Decides when and on which nodes faults are injected and repaired, and when members join and leave. The
//! actions depend only on events, time and a seed.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use node::control::{Impair, LinkLoss, NodeEvent};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use replication::event::StoreEvent;
use replication::{Epoch, NodeId};
use schema::fault::{Change, Fault, Kind, When, Who};
use schema::plan::{Places, Trial};
use workloads::federated::Event;

use super::active::ActiveFault;
use super::puts::Puts;

/// Combined with the trial's seed, so that faults use other random numbers than the rest of the trial.
const STREAM: u64 = u64::from_be_bytes(*b"faults  ");
const MOMENTS_STREAM: u64 = u64::from_be_bytes(*b"moments ");

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Inject `fault` on `nodes`, which is sorted and not empty.
    Inject {
        fault: Fault,
        nodes: Vec<NodeId>,
    },
    /// Start `node`, which joins.
    Join {
        node: NodeId,
    },
    Leave {
        node: NodeId,
    },
    /// A fault or membership change was due, but its target nodes were dead or already affected by another
    /// fault.
    Missed {
        planned: Planned,
    },
    /// `fault` is over.
    Repair {
        fault: Fault,
        /// The affected nodes that are still alive.
        nodes: Vec<NodeId>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planned {
    Fault(Fault),
    Change(Change),
}

impl Planned {
    const fn when(self) -> When {
        match self {
            Self::Fault(fault) => fault.when,
            Self::Change(change) => change.when(),
        }
    }

    /// Returns the target among the existing nodes, or `None` for a join.
    const fn who(self) -> Option<Who> {
        match self {
            Self::Fault(fault) => Some(fault.who),
            Self::Change(change) => change.leaver(),
        }
    }
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fault(fault) => write!(f, "fault {fault}"),
            Self::Change(change) => write!(f, "member {change}"),
        }
    }
}

/// A sequence of planned faults or membership changes.
#[derive(Debug, Clone, Default)]
struct Lane {
    /// The faults or changes that have not happened yet, in reverse order, so that the next is last.
    waiting: Vec<Planned>,
    /// When the next entry is due, once its random time has been sampled.
    drawn_ns: Option<u64>,
    /// Whether a voter has been replaced since the previous entry of this sequence happened. An entry with
    /// the trigger `voters-changed` waits for this.
    voters_changed: bool,
}

impl Lane {
    fn new(planned: impl DoubleEndedIterator<Item = Planned>) -> Self {
        Self { waiting: planned.rev().collect(), ..Self::default() }
    }
}

/// The training round in progress, according to the events received so far.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RoundInProgress {
    epoch: Epoch,
    round: u64,
    /// When the aggregator's `RoundStarted` event arrived. This can still be `None`, because a worker's event
    /// for the round may arrive first.
    started_ns: Option<u64>,
    /// Living workers that began to train, in the order seen.
    training: Vec<NodeId>,
    /// When the previous round started, as long as its checkpoint is not acknowledged.
    unfinished_since_ns: Option<u64>,
    /// Whether the aggregator has said that more than one node will train.
    has_several_workers: bool,
}

impl RoundInProgress {
    /// The aggregator's own training starts before any instruction has crossed the network, so it counts only if
    /// nobody else will train.
    fn is_training(&self) -> bool {
        self.training.iter().any(|node| !self.has_several_workers || *node != self.epoch.node)
    }
}

/// A recurring fault.
#[derive(Debug, Clone)]
struct Repeated {
    fault: Fault,
    /// When the next injection is due. `None` until [`Timeline::begin_load`] is called.
    due_ns: Option<u64>,
}

/// The pending and active faults and membership changes, and the state that triggers them.
#[derive(Debug, Clone)]
pub(crate) struct Timeline {
    /// The current members, in ascending order.
    nodes: Vec<NodeId>,
    /// The nodes that will join, in order.
    newcomers: VecDeque<NodeId>,
    /// Two sequences that advance independently: the planned faults and the planned membership changes.
    lanes: [Lane; 2],
    /// Recurring faults.
    repeated: Vec<Repeated>,
    active: Vec<ActiveFault>,
    in_progress: Option<RoundInProgress>,
    puts: Puts,
    dead: BTreeSet<NodeId>,
    /// Dead nodes that are to be started again.
    away: BTreeSet<NodeId>,
    /// The newest aggregator that a store reported. It identifies the target of a fault while no round is in
    /// progress.
    aggregator: Option<Epoch>,
    /// The time from which timed faults count: when the clients' load began or, without clients, when all
    /// nodes were ready.
    begun_ns: Option<u64>,
    /// Once set, no further faults or changes start.
    job_is_over: bool,
    /// The newest epoch whose aggregator died. Events of this epoch that arrive late are ignored, even if the
    /// node has restarted by then.
    over: Option<Epoch>,
    /// How long the previous round took.
    round_ns: Option<u64>,
    rng: ChaCha8Rng,
    /// Draws the moments of `random:N`. When that happens depends on the store, so a shared generator would give
    /// each store other recurring faults.
    moments: ChaCha8Rng,
}

impl Timeline {
    pub(crate) fn of(Trial { plan, faults, changes, .. }: &Trial) -> Self {
        let places = Places::of(plan);
        let faults: Vec<Fault> = faults.iter().map(|fault| places.resolve_fault(*fault)).collect();
        let changes: Vec<Change> = changes.iter().map(|change| places.resolve_change(*change)).collect();
        Self::new(&faults, &changes, &plan.initial_members(), &plan.newcomers(), plan.seed())
    }

    /// Creates a timeline that applies `faults` and `changes` to `nodes` in order. `newcomers` join in order.
    #[must_use]
    pub(crate) fn new(
        faults: &[Fault],
        changes: &[Change],
        nodes: &[NodeId],
        newcomers: &[NodeId],
        seed: u64,
    ) -> Self {
        let repeated = faults
            .iter()
            .copied()
            .filter(|fault| fault.when.repeats())
            .map(|fault| Repeated { fault, due_ns: None });
        let once = faults.iter().copied().filter(|fault| !fault.when.repeats());
        let lanes =
            [Lane::new(once.map(Planned::Fault)), Lane::new(changes.iter().copied().map(Planned::Change))];
        Self {
            nodes: nodes.to_vec(),
            newcomers: newcomers.iter().copied().collect(),
            lanes,
            repeated: repeated.collect(),
            active: Vec::new(),
            in_progress: None,
            puts: Puts::default(),
            dead: BTreeSet::new(),
            away: BTreeSet::new(),
            aggregator: None,
            begun_ns: None,
            job_is_over: false,
            over: None,
            round_ns: None,
            rng: ChaCha8Rng::seed_from_u64(seed ^ STREAM),
            moments: ChaCha8Rng::seed_from_u64(seed ^ MOMENTS_STREAM),
        }
    }

    /// Processes an event of `node` received at `now_ns`. Returns the actions that are due, in order.
    pub(crate) fn observe(&mut self, now_ns: u64, node: NodeId, event: &NodeEvent) -> Vec<Action> {
        match event {
            NodeEvent::Store(StoreEvent::VotersChanged { joined: Some(_), .. }) => {
                self.lanes.iter_mut().for_each(|lane| lane.voters_changed = true);
            }
            NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: Some(epoch) }) => {
                self.aggregator = self.aggregator.max(Some(*epoch));
            }
            NodeEvent::Federated(event) => self.note(now_ns, node, event),
            _ => return Vec::new(),
        }
        let actions = self.advance(now_ns);
        self.puts.forget_acknowledged();
        actions
    }

    fn note(&mut self, now_ns: u64, node: NodeId, event: &Event) {
        if self.is_healthy(node) {
            self.puts.observe(now_ns, event);
        }
        match *event {
            Event::RoundStarted { epoch, round, workers } => {
                if let Some(in_progress) = self.round_in_progress(epoch, round) {
                    in_progress.has_several_workers = workers > 1;
                    let started_ns = *in_progress.started_ns.get_or_insert(now_ns);
                    // The previous round reports its duration only after its put, but a random fault must be
                    // able to strike during that put.
                    if let Some(previous_ns) = in_progress.unfinished_since_ns {
                        self.round_ns = Some(started_ns.saturating_sub(previous_ns));
                    }
                }
            }
            Event::FitStarted { epoch, round } if self.is_healthy(node) => {
                if let Some(in_progress) = self.round_in_progress(epoch, round) {
                    in_progress.training.push(node);
                }
            }
            Event::RoundFinished { epoch, round, round_ns, .. } => {
                self.round_ns = Some(round_ns);
                self.in_progress
                    .take_if(|in_progress| (in_progress.epoch, in_progress.round) <= (epoch, round));
                if let Some(next) = self.in_progress.as_mut().filter(|next| next.round == round + 1) {
                    next.unfinished_since_ns = None;
                }
            }
            _ => {}
        }
    }

    /// Starts the clock for timed faults at `now_ns`. Called when the clients' load starts or, without
    /// clients, when all nodes are ready.
    pub(crate) fn begin_load(&mut self, now_ns: u64) {
        self.begun_ns = Some(now_ns);
        for index in 0..self.repeated.len() {
            self.draw_next(index, now_ns);
        }
    }

    /// Picks the time of the next injection of a recurring fault. With `every:T`, it is in the first half of the
    /// next interval, and the second half is left for the nodes to recover.
    fn draw_next(&mut self, index: usize, now_ns: u64) {
        let Repeated { fault, due_ns } = self.repeated[index];
        self.repeated[index].due_ns = match fault.when {
            When::Every(every_ns) => {
                let intervals = due_ns.map_or(0, |_| self.elapsed_ns(now_ns) / every_ns.max(1) + 1);
                let from_ns = self.begun_ns.unwrap_or(now_ns) + intervals * every_ns;
                let slack_ns = every_ns.saturating_sub(fault.duration_ns());
                Some(from_ns + self.rng.random_range(0..=slack_ns / 2))
            }
            When::Poisson(mean_ns) => {
                let exponential = -(1.0 - self.rng.random::<f64>()).ln();
                Some(now_ns.saturating_add((exponential * mean_ns as f64) as u64))
            }
            _ => None,
        };
    }

    /// Returns when a recurring fault is next due, unless it has to wait for another fault or a restart.
    fn due_ns(&self, repeated: &Repeated) -> Option<u64> {
        let is_calm = self.active.is_empty() && self.away.is_empty();
        repeated.due_ns.filter(|_| is_calm || matches!(repeated.fault.when, When::Poisson(_)))
    }

    /// Returns the injections of recurring faults that are due.
    fn repeat(&mut self, now_ns: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for index in 0..self.repeated.len() {
            if self.due_ns(&self.repeated[index]).is_none_or(|due_ns| due_ns > now_ns) {
                continue;
            }
            self.draw_next(index, now_ns);
            let fault = self.repeated[index].fault;
            let nodes = self.targets_of(Planned::Fault(fault));
            if !nodes.is_empty() {
                self.injection(fault, &nodes, now_ns);
                actions.push(Action::Inject { fault, nodes });
            }
        }
        actions
    }

    /// Returns the actions that are due at `now_ns`, in order.
    pub(crate) fn advance(&mut self, now_ns: u64) -> Vec<Action> {
        let mut actions = self.end(|fault| fault.ends_ns.is_some_and(|ends_ns| ends_ns <= now_ns));
        if self.job_is_over {
            return actions;
        }

        for lane in 0..self.lanes.len() {
            while let Some(planned) = self.lanes[lane].waiting.last().copied() {
                if !self.is_due(lane, planned, now_ns) {
                    break;
                }
                let lane = &mut self.lanes[lane];
                lane.waiting.pop();
                lane.voters_changed = false;
                lane.drawn_ns = None;
                actions.push(self.begin(planned, now_ns));
            }
        }
        actions.extend(self.repeat(now_ns));
        actions
    }

    /// Turns `planned`, which is now due, into an action.
    fn begin(&mut self, planned: Planned, now_ns: u64) -> Action {
        let nodes = self.targets_of(planned);
        match (planned, nodes.first().copied()) {
            (Planned::Fault(fault), Some(_)) => {
                self.injection(fault, &nodes, now_ns);
                Action::Inject { fault, nodes }
            }
            (Planned::Change(Change::Leave { .. }), Some(node)) => {
                self.nodes.retain(|other| *other != node);
                self.lost(node);
                Action::Leave { node }
            }
            (Planned::Change(Change::Join { .. }), _) => match self.newcomers.pop_front() {
                Some(node) => {
                    self.comes(node);
                    Action::Join { node }
                }
                None => Action::Missed { planned },
            },
            (_, None) => Action::Missed { planned },
        }
    }

    /// Returns when [`advance`](Self::advance) next has work to do if no event arrives.
    #[must_use]
    pub(crate) fn next_ns(&self) -> Option<u64> {
        let ends = self.active.iter().filter_map(|fault| fault.ends_ns);
        let begins = self.lanes.iter().filter_map(|lane| {
            let next = lane.waiting.last()?;
            let due_ns = match next.when() {
                When::Time(after_ns) => self.begun_ns.map(|begun_ns| begun_ns + after_ns),
                when @ When::Put(_) => self.puts.due_ns(when),
                _ => lane.drawn_ns,
            };
            due_ns.filter(|_| self.has_target(*next))
        });
        let again = self.repeated.iter().filter_map(|repeated| self.due_ns(repeated));
        let begins = begins.chain(again).filter(|_| !self.job_is_over);
        ends.chain(begins).min()
    }

    /// Ends all active faults because the job is over. No further faults start.
    pub(crate) fn repair(&mut self) -> Vec<Action> {
        self.job_is_over = true;
        self.end(|_| true)
    }

    /// Records a node's death, whether or not a fault caused it.
    pub(crate) fn died(&mut self, node: NodeId) {
        self.dead.insert(node);
        let led =
            self.in_progress.as_ref().map(|in_progress| in_progress.epoch).filter(|epoch| epoch.node == node);
        self.over = self.over.max(led);
        self.lost(node);
        for fault in &mut self.active {
            fault.nodes.retain(|affected| *affected != node);
        }
    }

    /// Records that a dead node was restarted.
    pub(crate) fn returned(&mut self, node: NodeId) {
        self.dead.remove(&node);
        self.away.remove(&node);
    }

    pub(crate) fn replaced(&mut self, dead: NodeId, new: NodeId) {
        self.nodes.retain(|node| *node != dead);
        self.away.remove(&dead);
        self.comes(new);
    }

    /// Records that `node` has joined at a client's request, rather than through a planned change.
    pub(crate) fn joined(&mut self, node: NodeId) {
        self.comes(node);
    }

    /// Records that `node` failed to leave and is still a member.
    pub(crate) fn stays(&mut self, node: NodeId) {
        self.comes(node);
    }

    fn comes(&mut self, node: NodeId) {
        self.nodes.push(node);
        self.nodes.sort_unstable();
    }

    /// Returns the faults and then the membership changes that have not happened yet, each in planned order.
    #[must_use]
    pub(crate) fn remaining(&self) -> Vec<Planned> {
        self.lanes.iter().flat_map(|lane| lane.waiting.iter().rev().copied()).collect()
    }

    #[must_use]
    pub(crate) fn awaits_newcomers(&self) -> bool {
        let joins = |planned: &Planned| matches!(planned, Planned::Change(Change::Join { .. }));
        self.lanes.iter().flat_map(|lane| &lane.waiting).any(joins)
    }

    /// Returns the combined effect of all active faults on the traffic that `from` sends. The delays of
    /// several faults add up. Only peers with some packet loss are listed.
    #[must_use]
    pub(crate) fn impairment(&self, from: NodeId) -> Impair {
        let share = |to: NodeId| {
            let passes: f64 = self.active.iter().map(|fault| 1.0 - fault.loss(from, to)).product();
            1.0 - passes
        };
        let peers = self.nodes.iter().filter(|node| **node != from);
        let losses = peers.map(|to| LinkLoss { to: *to, share: share(*to) });
        Impair {
            losses: losses.filter(|loss| loss.share > 0.0).collect(),
            delay_ns: self.active.iter().map(|fault| fault.delay_ns(from)).sum(),
            corrupt: 1.0 - self.active.iter().map(|fault| 1.0 - fault.corruption(from)).product::<f64>(),
            byzantine: 1.0
                - self.active.iter().map(|fault| 1.0 - fault.byzantine_share(from)).product::<f64>(),
        }
    }

    /// Returns the healthy nodes: those that are neither dead nor disabled by an active fault.
    #[must_use]
    pub(crate) fn healthy_nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|node| self.is_healthy(*node)).collect()
    }

    /// Returns whether a node is stopped. It answers requests only after it resumes.
    #[must_use]
    pub(crate) fn is_stopped(&self, node: NodeId) -> bool {
        let stops = |fault: &ActiveFault| fault.fault.kind == Kind::Stop && fault.nodes.contains(&node);
        self.active.iter().any(stops)
    }

    /// Removes an unavailable node from the round in progress. If the node is the round's aggregator, forgets
    /// the whole round.
    fn lost(&mut self, node: NodeId) {
        self.puts.lost(node);
        self.in_progress.take_if(|in_progress| in_progress.epoch.node == node);
        if let Some(in_progress) = &mut self.in_progress {
            in_progress.training.retain(|worker| *worker != node);
        }
    }

    /// Returns whether a node is a member that is neither dead nor disabled by a fault.
    fn is_healthy(&self, node: NodeId) -> bool {
        self.nodes.contains(&node) && !self.dead.contains(&node) && !self.is_disabled(node)
    }

    /// Returns whether an active fault stops a node or cuts it off from the majority.
    pub(crate) fn is_disabled(&self, node: NodeId) -> bool {
        self.active.iter().any(|fault| fault.disables(node, self.nodes.len()))
    }

    /// Returns `now_ns` on the clock of timed faults, or 0 if that clock has not started.
    pub(crate) fn elapsed_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.begun_ns.unwrap_or(now_ns))
    }

    /// Returns the round in progress that an event belongs to, or `None` if the event is from an older round
    /// or a failed aggregator.
    fn round_in_progress(&mut self, epoch: Epoch, round: u64) -> Option<&mut RoundInProgress> {
        if !self.is_healthy(epoch.node) || Some(epoch) <= self.over {
            return None;
        }
        let current = self.in_progress.as_ref().map(|in_progress| (in_progress.epoch, in_progress.round));
        if current.is_none_or(|current| current < (epoch, round)) {
            let previous = self.in_progress.take().filter(|it| it.epoch == epoch && it.round + 1 == round);
            self.in_progress = Some(RoundInProgress {
                epoch,
                round,
                started_ns: None,
                training: Vec::new(),
                has_several_workers: false,
                unfinished_since_ns: previous.and_then(|previous| previous.started_ns),
            });
        }
        self.in_progress
            .as_mut()
            .filter(|in_progress| (in_progress.epoch, in_progress.round) == (epoch, round))
    }

    /// Returns whether `planned`, the next fault or change in the sequence `lane`, is due. If its time is
    /// random, picks that time as soon as possible.
    fn is_due(&mut self, lane: usize, planned: Planned, now_ns: u64) -> bool {
        if let When::Time(after_ns) = planned.when() {
            let due = self.begun_ns.is_some_and(|begun_ns| begun_ns + after_ns <= now_ns);
            return due && self.has_target(planned);
        }
        if let Some(due_ns) = self.lanes[lane].drawn_ns.or(self.puts.due_ns(planned.when())) {
            return due_ns <= now_ns && self.has_target(planned);
        }

        let Some(in_progress) = &self.in_progress else { return false };
        let Some(started_ns) = in_progress.started_ns else { return false };
        // A fault at a fixed moment must not race the previous round's put, or its effect would differ from
        // run to run.
        let is_under_way = in_progress.is_training() && in_progress.unfinished_since_ns.is_none();
        match (planned.when(), self.round_ns) {
            (When::Random(from), Some(round_ns)) if in_progress.round >= from => {
                let share: f64 = self.moments.random();
                self.lanes[lane].drawn_ns = Some(started_ns + (share * round_ns as f64) as u64);
                self.is_due(lane, planned, now_ns)
            }
            (
                When::Random(_)
                | When::Put(_)
                | When::Ack(_)
                | When::Time(_)
                | When::Every(_)
                | When::Poisson(_),
                _,
            ) => false,
            (When::Round(from), _) => in_progress.round >= from && is_under_way,
            (When::VotersChanged, _) => self.lanes[lane].voters_changed && is_under_way,
        }
    }

    /// Returns whether the target nodes of `planned` can be identified now. A target such as the aggregator
    /// or a worker is normally taken from the round in progress, so between rounds the fault or change waits.
    /// One that is triggered by time or by an acknowledgement does not wait if the stores report a healthy aggregator.
    fn has_target(&self, planned: Planned) -> bool {
        let anyone = matches!(planned.who(), None | Some(Who::Node(_) | Who::Random | Who::All));
        let timed = matches!(planned.when(), When::Time(_) | When::Every(_) | When::Ack(_));
        anyone || self.in_progress.is_some() || timed && self.leader().is_some()
    }

    /// Returns the aggregator that the stores report, if it is healthy.
    fn leader(&self) -> Option<NodeId> {
        self.aggregator.map(|epoch| epoch.node).filter(|node| self.is_healthy(*node))
    }

    /// Resolves `who` to healthy nodes, in ascending order.
    fn whom(&mut self, who: Who) -> Vec<NodeId> {
        let healthy = self.healthy_nodes();
        let aggregator =
            self.in_progress.as_ref().map(|in_progress| in_progress.epoch.node).or_else(|| self.leader());
        let training = self.in_progress.iter().flat_map(|in_progress| &in_progress.training);
        let worker = training.copied().find(|node| Some(*node) != aggregator);

        let mut nodes: Vec<NodeId> = match who {
            Who::Aggregator => aggregator.into_iter().collect(),
            // Prefer the first worker that began to train. If the fault is due before any worker has begun,
            // pick a random node other than the aggregator.
            Who::Worker => worker.or_else(|| self.draw(&healthy, aggregator, 1).pop()).into_iter().collect(),
            Who::Random => self.draw(&healthy, None, 1),
            Who::Node(node) => vec![node],
            Who::All => healthy.clone(),
            Who::Majority | Who::Minority => {
                let size = who.most_of(self.nodes.len());
                let mut nodes = self.draw(&healthy, aggregator, size - aggregator.iter().len());
                nodes.extend(aggregator);
                nodes
            }
        };
        nodes.retain(|node| healthy.contains(node));
        nodes.sort_unstable();
        nodes
    }

    /// Picks up to `count` random nodes from `healthy`, excluding `without`.
    fn draw(&mut self, healthy: &[NodeId], without: Option<NodeId>, count: usize) -> Vec<NodeId> {
        let mut others: Vec<NodeId> = healthy.iter().copied().filter(|node| Some(*node) != without).collect();
        others.shuffle(&mut self.rng);
        others.truncate(count);
        others
    }

    fn targets_of(&mut self, planned: Planned) -> Vec<NodeId> {
        let mut nodes = planned.who().map(|who| self.whom(who)).unwrap_or_default();
        if let Planned::Fault(Fault { kind: Kind::Cut(links), .. }) = planned {
            nodes.retain(|node| links.nodes().any(|end| end == *node));
        }
        nodes
    }

    fn injection(&mut self, fault: Fault, nodes: &[NodeId], now_ns: u64) {
        if fault.kind.ends_processes() {
            if fault.kind.restart_after_ns().is_some() {
                self.away.extend(nodes);
            }
            nodes.iter().for_each(|node| self.died(*node));
            return;
        }
        let ends_ns = fault.lasts_ns.map(|lasts_ns| now_ns.saturating_add(lasts_ns));
        let active = ActiveFault { fault, nodes: nodes.to_vec(), ends_ns };
        let size = self.nodes.len();
        for node in self.nodes.clone() {
            if active.disables(node, size) {
                self.lost(node);
            }
        }
        self.active.push(active);
    }

    /// Ends the active faults that match `is_over`, earliest first.
    fn end(&mut self, is_over: impl Fn(&ActiveFault) -> bool) -> Vec<Action> {
        let mut over: Vec<ActiveFault> = self.active.extract_if(.., |fault| is_over(fault)).collect();
        over.sort_by_key(|fault| fault.ends_ns.unwrap_or(u64::MAX));
        over.into_iter().map(|ActiveFault { fault, nodes, .. }| Action::Repair { fault, nodes }).collect()
    }
}

#[cfg(test)]
#[path = "timeline_tests.rs"]
mod tests;

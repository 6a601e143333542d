//! When faults are injected and repaired, and on which nodes, and when members come and go: events, time and a seed in, actions out.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use replication::{Epoch, NodeId, StoreEvent};
use schema::fault::{Change, Fault, Kind, When, Who};
use workloads::federated::Event;

use crate::control::{Impair, LinkLoss, NodeEvent};

/// Sets the generator of faults apart from others that have the trial's seed.
const STREAM: u64 = u64::from_be_bytes(*b"faults  ");

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Carry `fault` out on `nodes`, in ascending order, at least one.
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
    /// It was due, but its nodes were dead or affected already.
    Missed {
        planned: Planned,
    },
    /// `fault` is over.
    Repair {
        fault: Fault,
        /// The nodes that it affected and that are not dead since.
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

    /// Whom it concerns, of those that are there.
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

/// What is planned one after the other.
#[derive(Debug, Clone, Default)]
struct Lane {
    /// The last one first.
    waiting: Vec<Planned>,
    /// When the next one is due, once its random moment is drawn; and whom, by that time.
    drawn_ns: Option<u64>,
    /// Whether a voter was replaced since the last one.
    voters_changed: bool,
}

impl Lane {
    fn new(planned: impl DoubleEndedIterator<Item = Planned>) -> Self {
        Self { waiting: planned.rev().collect(), ..Self::default() }
    }
}

/// A round between its start and its end, as far as it was seen.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Motion {
    epoch: Epoch,
    round: u64,
    /// When the aggregator's `RoundStarted` was seen. Events of different nodes may arrive in any order.
    started_ns: Option<u64>,
    /// Living workers that began to train, in the order seen.
    training: Vec<NodeId>,
}

#[derive(Debug, Clone)]
struct ActiveFault {
    fault: Fault,
    nodes: Vec<NodeId>,
    ends_ns: Option<u64>,
}

/// A fault that is injected again and again, each time at a moment drawn from the first half of its interval.
#[derive(Debug, Clone)]
struct Repeated {
    fault: Fault,
    every_ns: u64,
    /// When it is due next, once the load has begun.
    due_ns: Option<u64>,
}

/// What is still to happen or to end, and what decides its moments.
#[derive(Debug, Clone)]
pub(crate) struct Timeline {
    /// Who belongs to the cluster, in ascending order.
    nodes: Vec<NodeId>,
    /// Who joins next.
    newcomers: VecDeque<NodeId>,
    /// Faults, and changes of the nodes: neither waits for the other.
    lanes: [Lane; 2],
    /// Faults that come again: one at a time, and only while no other fault is in force.
    repeated: Vec<Repeated>,
    active: Vec<ActiveFault>,
    motion: Option<Motion>,
    dead: BTreeSet<NodeId>,
    /// Dead nodes that are to be started again.
    away: BTreeSet<NodeId>,
    /// The newest aggregator that a store told of, where there are no rounds.
    aggregator: Option<Epoch>,
    /// When the load began, or all nodes were ready.
    begun_ns: Option<u64>,
    /// Nothing begins any more.
    job_is_over: bool,
    /// The newest epoch whose aggregator died: late news of it must not count once its node is back.
    over: Option<Epoch>,
    /// How long the last finished round took.
    round_ns: Option<u64>,
    rng: ChaCha8Rng,
}

impl Timeline {
    /// These faults and these changes, in this order, among `nodes`; `newcomers` join, in this order.
    #[must_use]
    pub(crate) fn new(
        faults: &[Fault],
        changes: &[Change],
        nodes: &[NodeId],
        newcomers: &[NodeId],
        seed: u64,
    ) -> Self {
        let repeated = faults.iter().filter_map(|fault| match fault.when {
            When::Every(every_ns) => Some(Repeated { fault: *fault, every_ns, due_ns: None }),
            _ => None,
        });
        let once = faults.iter().copied().filter(|fault| !matches!(fault.when, When::Every(_)));
        let lanes =
            [Lane::new(once.map(Planned::Fault)), Lane::new(changes.iter().copied().map(Planned::Change))];
        Self {
            nodes: nodes.to_vec(),
            newcomers: newcomers.iter().copied().collect(),
            lanes,
            repeated: repeated.collect(),
            active: Vec::new(),
            motion: None,
            dead: BTreeSet::new(),
            away: BTreeSet::new(),
            aggregator: None,
            begun_ns: None,
            job_is_over: false,
            over: None,
            round_ns: None,
            rng: ChaCha8Rng::seed_from_u64(seed ^ STREAM),
        }
    }

    /// Takes note of an event of `node`, heard of at `now_ns`; returns what is to be done now, in order.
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
        self.advance(now_ns)
    }

    fn note(&mut self, now_ns: u64, node: NodeId, event: &Event) {
        match *event {
            Event::RoundStarted { epoch, round, .. } => {
                if let Some(motion) = self.motion_of(epoch, round) {
                    motion.started_ns.get_or_insert(now_ns);
                }
            }
            Event::FitStarted { epoch, round } if self.is_well(node) => {
                if let Some(motion) = self.motion_of(epoch, round) {
                    motion.training.push(node);
                }
            }
            Event::RoundFinished { epoch, round, round_ns, .. } => {
                self.round_ns = Some(round_ns);
                self.motion.take_if(|motion| (motion.epoch, motion.round) <= (epoch, round));
            }
            _ => {}
        }
    }

    /// Takes note that times count from `now_ns` on: the load begins, or all nodes are ready.
    pub(crate) fn begin_load(&mut self, now_ns: u64) {
        self.begun_ns = Some(now_ns);
        for index in 0..self.repeated.len() {
            self.draw_next(index, now_ns);
        }
    }

    /// Draws when a repeated fault is due in the interval that begins at `from_ns`. The end of the interval leaves nodes time to
    /// recover.
    fn draw_next(&mut self, index: usize, from_ns: u64) {
        let Repeated { fault, every_ns, .. } = self.repeated[index];
        let slack_ns = every_ns.saturating_sub(fault.duration_ns());
        let due_ns = from_ns + self.rng.random_range(0..=slack_ns / 2);
        self.repeated[index].due_ns = Some(due_ns);
    }

    /// Whether no fault is in force, and no node is away that will be back.
    fn is_calm(&self) -> bool {
        self.active.is_empty() && self.away.is_empty()
    }

    /// Repeated faults that are due.
    fn repeat(&mut self, now_ns: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for index in 0..self.repeated.len() {
            let Repeated { fault, every_ns, due_ns } = self.repeated[index];
            if !self.is_calm() || due_ns.is_none_or(|due_ns| due_ns > now_ns) {
                continue;
            }
            let begun_ns = self.begun_ns.unwrap_or(now_ns);
            let intervals = now_ns.saturating_sub(begun_ns) / every_ns.max(1) + 1;
            self.draw_next(index, begun_ns + intervals * every_ns);
            let nodes = self.whom(fault.who);
            if !nodes.is_empty() {
                self.injection(fault, &nodes, now_ns);
                actions.push(Action::Inject { fault, nodes });
            }
        }
        actions
    }

    /// What is to be done at `now_ns`, in order.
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
                (lane.voters_changed, lane.drawn_ns) = (false, None);
                actions.push(self.begin(planned, now_ns));
            }
        }
        actions.extend(self.repeat(now_ns));
        actions
    }

    /// What `planned` is, now that it is due.
    fn begin(&mut self, planned: Planned, now_ns: u64) -> Action {
        let nodes = planned.who().map(|who| self.whom(who)).unwrap_or_default();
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

    /// When [`advance`](Self::advance) has something to do even if nothing is heard until then.
    #[must_use]
    pub(crate) fn next_ns(&self) -> Option<u64> {
        let ends = self.active.iter().filter_map(|fault| fault.ends_ns);
        let begins = self.lanes.iter().filter_map(|lane| {
            let next = lane.waiting.last()?;
            let due_ns = match next.when() {
                When::Time(after_ns) => self.begun_ns.map(|begun_ns| begun_ns + after_ns),
                _ => lane.drawn_ns,
            };
            due_ns.filter(|_| self.has_target(*next))
        });
        let again = self.repeated.iter().filter(|_| self.is_calm()).filter_map(|repeated| repeated.due_ns);
        let begins = begins.chain(again).filter(|_| !self.job_is_over);
        ends.chain(begins).min()
    }

    /// Ends every fault that is in force, because the job is over. None begins any more.
    pub(crate) fn repair(&mut self) -> Vec<Action> {
        self.job_is_over = true;
        self.end(|_| true)
    }

    /// Takes note of a node's death, by a fault or not.
    pub(crate) fn died(&mut self, node: NodeId) {
        self.dead.insert(node);
        let led = self.motion.as_ref().map(|motion| motion.epoch).filter(|epoch| epoch.node == node);
        self.over = self.over.max(led);
        self.lost(node);
        for fault in &mut self.active {
            fault.nodes.retain(|affected| *affected != node);
        }
    }

    /// Takes note that a dead node was started again.
    pub(crate) fn returned(&mut self, node: NodeId) {
        self.dead.remove(&node);
        self.away.remove(&node);
    }

    pub(crate) fn replaced(&mut self, dead: NodeId, new: NodeId) {
        self.nodes.retain(|node| *node != dead);
        self.away.remove(&dead);
        self.comes(new);
    }

    /// Takes note that `node` joined, although no change planned it.
    pub(crate) fn joined(&mut self, node: NodeId) {
        self.comes(node);
    }

    /// Takes note that `node`, which was to leave, is still a member.
    pub(crate) fn stays(&mut self, node: NodeId) {
        self.comes(node);
    }

    fn comes(&mut self, node: NodeId) {
        self.nodes.push(node);
        self.nodes.sort_unstable();
    }

    /// What has not happened, in order; faults first.
    #[must_use]
    pub(crate) fn remaining(&self) -> Vec<Planned> {
        self.lanes.iter().flat_map(|lane| lane.waiting.iter().rev().copied()).collect()
    }

    #[must_use]
    pub(crate) fn awaits_newcomers(&self) -> bool {
        let joins = |planned: &Planned| matches!(planned, Planned::Change(Change::Join { .. }));
        self.lanes.iter().flat_map(|lane| &lane.waiting).any(joins)
    }

    /// What the faults in force do to what `from` sends. Peers that nothing is lost to are left out; delays add up.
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
            lie: 1.0 - self.active.iter().map(|fault| 1.0 - fault.lies(from)).product::<f64>(),
        }
    }

    /// Nodes that are neither dead nor kept from the others' work by a fault in force.
    #[must_use]
    pub(crate) fn well(&self) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|node| self.is_well(*node)).collect()
    }

    /// Whether a node is stopped: what it is asked, it answers when it goes on.
    #[must_use]
    pub(crate) fn is_stopped(&self, node: NodeId) -> bool {
        let stops = |fault: &ActiveFault| fault.fault.kind == Kind::Stop && fault.nodes.contains(&node);
        self.active.iter().any(stops)
    }

    /// A node's part in the current round is over.
    fn lost(&mut self, node: NodeId) {
        self.motion.take_if(|motion| motion.epoch.node == node);
        if let Some(motion) = &mut self.motion {
            motion.training.retain(|worker| *worker != node);
        }
    }

    /// Whether a node is neither dead nor kept from its work by a fault.
    fn is_well(&self, node: NodeId) -> bool {
        let disabled = |fault: &ActiveFault| fault.disables(node, self.nodes.len());
        self.nodes.contains(&node) && !self.dead.contains(&node) && !self.active.iter().any(disabled)
    }

    /// The round in motion that an event belongs to; none if the event is of an older round or of an aggregator that was
    /// affected.
    fn motion_of(&mut self, epoch: Epoch, round: u64) -> Option<&mut Motion> {
        if !self.is_well(epoch.node) || Some(epoch) <= self.over {
            return None;
        }
        let current = self.motion.as_ref().map(|motion| (motion.epoch, motion.round));
        if current.is_none_or(|current| current < (epoch, round)) {
            self.motion = Some(Motion { epoch, round, started_ns: None, training: Vec::new() });
        }
        self.motion.as_mut().filter(|motion| (motion.epoch, motion.round) == (epoch, round))
    }

    /// Whether the moment of the next one in a lane has come; draws it, if it is random and can be drawn.
    fn is_due(&mut self, lane: usize, planned: Planned, now_ns: u64) -> bool {
        if let When::Time(after_ns) = planned.when() {
            let due = self.begun_ns.is_some_and(|begun_ns| begun_ns + after_ns <= now_ns);
            return due && self.has_target(planned);
        }
        if let Some(drawn_ns) = self.lanes[lane].drawn_ns {
            return drawn_ns <= now_ns && self.has_target(planned);
        }
        let Some(motion) = &self.motion else { return false };
        let Some(started_ns) = motion.started_ns else { return false };
        match (planned.when(), self.round_ns) {
            (When::Random(from), Some(round_ns)) if motion.round >= from => {
                let share: f64 = self.rng.random();
                self.lanes[lane].drawn_ns = Some(started_ns + (share * round_ns as f64) as u64);
                self.is_due(lane, planned, now_ns)
            }
            (When::Random(_) | When::Time(_) | When::Every(_), _) => false,
            (When::Round(from), _) => motion.round >= from && !motion.training.is_empty(),
            (When::VotersChanged, _) => self.lanes[lane].voters_changed && !motion.training.is_empty(),
        }
    }

    /// Whether it can be said whom it concerns. Between two rounds no aggregator is at work: the next start of a round
    /// ends the waiting. Where times count, whoever the stores follow is the aggregator.
    fn has_target(&self, planned: Planned) -> bool {
        let anyone = matches!(planned.who(), None | Some(Who::Node(_) | Who::Random | Who::All));
        let timed = matches!(planned.when(), When::Time(_) | When::Every(_));
        anyone || self.motion.is_some() || timed && self.leader().is_some()
    }

    /// The aggregator that the stores follow, if it is well.
    fn leader(&self) -> Option<NodeId> {
        self.aggregator.map(|epoch| epoch.node).filter(|node| self.is_well(*node))
    }

    /// Those affected, of those that are well, in ascending order.
    fn whom(&mut self, who: Who) -> Vec<NodeId> {
        let well = self.well();
        let aggregator = self.motion.as_ref().map(|motion| motion.epoch.node).or_else(|| self.leader());
        let worker = self.motion.as_ref().and_then(|motion| motion.training.first().copied());
        let mut nodes: Vec<NodeId> = match who {
            Who::Aggregator => aggregator.into_iter().collect(),
            // Under a random moment nobody may have begun to train.
            Who::Worker => worker.or_else(|| self.draw(&well, aggregator, 1).pop()).into_iter().collect(),
            Who::Random => self.draw(&well, None, 1),
            Who::Node(node) => vec![node],
            Who::All => well.clone(),
            Who::Majority | Who::Minority => {
                let size = who.most_of(self.nodes.len());
                let mut nodes = self.draw(&well, aggregator, size - aggregator.iter().len());
                nodes.extend(aggregator);
                nodes
            }
        };
        nodes.retain(|node| well.contains(node));
        nodes.sort_unstable();
        nodes
    }

    /// At most `count` of `well`, without one.
    fn draw(&mut self, well: &[NodeId], without: Option<NodeId>, count: usize) -> Vec<NodeId> {
        let mut others: Vec<NodeId> = well.iter().copied().filter(|node| Some(*node) != without).collect();
        others.shuffle(&mut self.rng);
        others.truncate(count);
        others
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

    /// Ends the faults in force that `is_over` names, the earliest first.
    fn end(&mut self, is_over: impl Fn(&ActiveFault) -> bool) -> Vec<Action> {
        let mut over: Vec<ActiveFault> = self.active.extract_if(.., |fault| is_over(fault)).collect();
        over.sort_by_key(|fault| fault.ends_ns.unwrap_or(u64::MAX));
        over.into_iter().map(|ActiveFault { fault, nodes, .. }| Action::Repair { fault, nodes }).collect()
    }
}

impl ActiveFault {
    /// Whether this keeps `node`, one of `size`, from the others' work: it is stopped or not heard, or on the side of a
    /// partition that is no majority.
    fn disables(&self, node: NodeId, size: usize) -> bool {
        let affected = self.nodes.contains(&node);
        match self.fault.kind {
            Kind::Kill
            | Kind::Restart { .. }
            | Kind::Wipe { .. }
            | Kind::PowerOff
            | Kind::Stop
            | Kind::OmitSend
            | Kind::OmitReceive => affected,
            Kind::Partition => {
                let side = if affected { self.nodes.len() } else { size - self.nodes.len() };
                side * 2 <= size
            }
            Kind::Loss { .. } | Kind::Corrupt { .. } | Kind::Lie { .. } | Kind::Delay { .. } => false,
        }
    }

    /// How much later this lets leave what `from` sends.
    fn delay_ns(&self, from: NodeId) -> u64 {
        match self.fault.kind {
            Kind::Delay { by_ns } if self.nodes.contains(&from) => by_ns,
            _ => 0,
        }
    }

    /// Share of the frames of `from` in which this fault flips a bit.
    fn corruption(&self, from: NodeId) -> f64 {
        match self.fault.kind {
            Kind::Corrupt { percent } if self.nodes.contains(&from) => f64::from(percent) / 100.0,
            _ => 0.0,
        }
    }

    /// Share of the messages of `from` to other stores that are lies.
    fn lies(&self, from: NodeId) -> f64 {
        match self.fault.kind {
            Kind::Lie { percent } if self.nodes.contains(&from) => f64::from(percent) / 100.0,
            _ => 0.0,
        }
    }

    /// Share of the datagrams from one node to another that this fault loses.
    fn loss(&self, from: NodeId, to: NodeId) -> f64 {
        let affected = [from, to].map(|node| self.nodes.contains(&node));
        match self.fault.kind {
            Kind::Partition if affected[0] != affected[1] => 1.0,
            Kind::Loss { percent } if affected[0] || affected[1] => f64::from(percent) / 100.0,
            Kind::OmitSend if affected[0] => 1.0,
            Kind::OmitReceive if affected[1] => 1.0,
            _ => 0.0,
        }
    }
}

#[cfg(test)]
#[path = "timeline_tests.rs"]
mod tests;

//! The planner: turns events into orders of the form "B takes the blob from A". This module does no I/O.
//!
//! A plan first makes only the copies that somebody waits for, on the fastest nodes. The others follow when the
//! executor says that it is their turn. A node that misses its deadline keeps receiving, but no longer counts or
//! relays. Another one starts beside it, like a hedged request (Dean and Barroso 2013).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::PIECE_BYTES;
use super::links::{CAUTIOUS_BYTES_PER_S, Links, MIN_SAMPLE_BYTES, Sample};
use super::protocol::Take;
use super::shape::{Costs, Shape, shares};
use crate::checkpoint::NodeId;

/// A copy is late once it has taken this many times as long as expected.
const MAX_SLOWDOWN: f64 = 2.0;

/// A busy processor or disk can pause a node for this long. A shorter copy is never late, and shows no limit.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// A node has kept up with its source if it finishes at most this fraction of its copy's duration later.
const MAX_LAG: f64 = 0.2;

/// QUIC's initial congestion window. It doubles with every round trip.
const INITIAL_WINDOW_BYTES: u64 = 12_000;

/// A node that has measured nothing lets this many receivers race for the first piece, if the blob has at least
/// [`MIN_RACE_CHUNKS`]. The piece is at most one in [`RACE_SHARE`] bytes, or one chunk.
const RACERS: usize = 3;
const MIN_RACE_CHUNKS: usize = 16;
const RACE_SHARE: u64 = 64;

/// When the receivers that nobody waits for get their copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Others {
    AtOnce,
    /// At an [`Event::Turn`].
    Later,
    /// Only in place of a receiver that has failed or is late.
    Spares,
}

/// What a plan is to achieve.
#[derive(Debug, Clone)]
pub(super) struct Goal {
    /// This node.
    pub(super) origin: NodeId,
    /// Whether it is still receiving the blob itself.
    pub(super) is_arriving: bool,
    pub(super) bytes: u64,
    pub(super) chunks: usize,
    pub(super) shape: Shape,
    /// The possible receivers, best first.
    pub(super) receivers: Vec<NodeId>,
    /// How many of their copies somebody waits for.
    pub(super) needed: usize,
    pub(super) others: Others,
    /// Added to every deadline.
    pub(super) slack: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The plan starts, or its [deadline](Plan::deadline) has passed.
    Tick,
    /// Copies that nobody waits for may start.
    Turn,
    /// The node has the blob, or gets it by another route.
    Served(NodeId),
    /// The node has stored the blob, of which it had to fetch `bytes`.
    Stored {
        node: NodeId,
        bytes: u64,
    },
    /// The node has the `bytes` that it was racing for.
    Raced {
        node: NodeId,
        bytes: u64,
    },
    /// The node did not get the blob from where it should.
    SourceFailed(NodeId),
    /// The node does not answer, although it is still connected.
    Silent(NodeId),
    Unreachable(NodeId),
    /// The node will not store the blob.
    Failed(NodeId),
}

/// What the node `to` is to do. It replaces any earlier order for that node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Order {
    pub(super) to: NodeId,
    pub(super) task: Task,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Task {
    Take(Take),
    /// Take the blob from the origin as soon as that is reachable.
    Reconnect,
    /// Confirm the blob once the application or an earlier transfer has brought it.
    Follow,
    /// Confirm the blob once the epidemic has brought it.
    Await,
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The origin, while it receives the blob.
    Arriving,
    Waiting,
    Racing,
    Taking {
        from: NodeId,
    },
    /// In the share of an epidemic that starts at `head`, and which should take `expected`.
    Susceptible {
        head: NodeId,
        expected: Duration,
    },
    Served,
    Reconnecting,
    Stored,
    Failed,
}

#[derive(Debug)]
struct Node {
    state: State,
    since: Instant,
    is_late: bool,
    /// Whether this node gets no further receivers, because it has failed one or has done its part of an epidemic.
    is_retired: bool,
    /// Whether an epidemic has been left to reach this node before.
    was_susceptible: bool,
    /// The number of hops from a node that has the whole blob, when this node got its order.
    depth: usize,
    /// The rate at which this node got the blob.
    bytes_per_s: Option<f64>,
    /// The nodes that are taking the blob from this one, and when earlier ones finished.
    children: BTreeSet<NodeId>,
    finished_at: Vec<Instant>,
    /// How many of them have missed their deadlines.
    late_children: usize,
}

impl Node {
    fn new(state: State, since: Instant) -> Self {
        Self {
            state,
            since,
            is_late: false,
            is_retired: false,
            was_susceptible: false,
            depth: 0,
            bytes_per_s: None,
            children: BTreeSet::new(),
            finished_at: Vec::new(),
            late_children: 0,
        }
    }

    fn is_running(&self) -> bool {
        !matches!(self.state, State::Arriving | State::Waiting | State::Stored | State::Failed)
    }

    fn is_on_time(&self) -> bool {
        self.is_running() && !self.is_late
    }

    fn finished_after(&self, time: Instant) -> usize {
        self.finished_at.len() - self.finished_at.partition_point(|at| *at <= time)
    }
}

/// The state of one blob on its way to its receivers.
#[derive(Debug)]
pub(super) struct Plan {
    goal: Goal,
    /// The receivers and the origin.
    nodes: BTreeMap<NodeId, Node>,
    stored: Vec<NodeId>,
    /// The number of receivers that were served by another route from the start.
    served: usize,
    may_race: bool,
    /// The largest number of other plans that have competed with this one for the links.
    rivals: usize,
    now: Instant,
    orders: BTreeMap<NodeId, Task>,
}

impl Plan {
    /// Creates a plan in which the receivers `served` get the blob by another route. [`Event::Tick`] starts it.
    pub(super) fn new(goal: Goal, served: &[NodeId], now: Instant) -> Self {
        let mut nodes: BTreeMap<_, _> =
            goal.receivers.iter().map(|node| (*node, Node::new(State::Waiting, now))).collect();
        nodes.insert(
            goal.origin,
            Node::new(if goal.is_arriving { State::Arriving } else { State::Stored }, now),
        );

        let may_race = goal.chunks >= MIN_RACE_CHUNKS && goal.others != Others::Spares;
        let mut plan = Self {
            goal,
            nodes,
            stored: Vec::new(),
            served: served.len(),
            may_race,
            rivals: 0,
            now,
            orders: BTreeMap::new(),
        };
        for node in served {
            plan.order(*node, State::Served, Task::Follow);
        }
        plan
    }

    /// Returns the receivers that have stored the blob.
    pub(super) fn stored(&self) -> &[NodeId] {
        &self.stored
    }

    /// Returns whether the copies that somebody waits for exist.
    pub(super) fn is_reached(&self) -> bool {
        self.stored.len() >= self.goal.needed
    }

    /// Returns whether `node` is a receiver that has neither stored the blob nor failed.
    pub(super) fn is_pending(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| !matches!(node.state, State::Stored | State::Failed))
    }

    /// Returns whether some copies have not started.
    pub(super) fn has_waiting(&self) -> bool {
        self.nodes.values().any(|node| node.state == State::Waiting)
    }

    pub(super) fn is_finished(&self) -> bool {
        (self.is_reached() && self.goal.others == Others::Spares)
            || !(self.has_waiting() || self.nodes.values().any(Node::is_running))
    }

    /// Records that this many other plans are using the same links now.
    pub(super) fn record_rivals(&mut self, rivals: usize) {
        self.rivals = self.rivals.max(rivals);
    }

    /// Handles `event`, records in `links` what it shows, and returns the resulting orders.
    pub(super) fn on(&mut self, event: Event, links: &mut Links, now: Instant) -> Vec<Order> {
        self.now = now;
        match event {
            Event::Tick => self.on_tick(links),
            Event::Turn => self.assign(usize::MAX, links),
            Event::Served(node) => {
                self.release_dependants(node);
                self.order(node, State::Served, Task::Follow);
            }
            Event::Stored { node, bytes } => {
                self.measure(node, bytes, links);
                self.set(node, State::Stored);
                self.stored.push(node);
                self.end_race(links);
            }
            Event::Raced { node, bytes } => {
                self.measure(node, bytes, links);
                self.order(node, State::Waiting, Task::Stop);
                self.end_race(links);
            }
            Event::SourceFailed(node) => {
                self.distrust_source(node);
                self.release_dependants(node);
                self.order(node, State::Waiting, Task::Stop);
            }
            Event::Silent(node) => {
                if self.nodes[&node].is_on_time() {
                    links.demote(node);
                    self.set_aside(node);
                }
                if self.count(|node| node.state == State::Racing && !node.is_late) == 0 {
                    self.end_race(links);
                }
            }
            Event::Unreachable(node) => {
                self.set_aside(node);
                self.order(node, State::Reconnecting, Task::Reconnect);
            }
            Event::Failed(node) => {
                links.demote(node);
                self.release_dependants(node);
                self.set(node, State::Failed);
            }
        }

        self.assign(self.missing_copies(), links);
        std::mem::take(&mut self.orders).into_iter().map(|(to, task)| Order { to, task }).collect()
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| unreachable!("events name only nodes that had an order"))
    }

    /// Returns the receivers that meet `condition`, best first.
    fn receivers(&self, condition: impl Fn(&Node) -> bool) -> Vec<NodeId> {
        self.goal.receivers.iter().copied().filter(|id| condition(&self.nodes[id])).collect()
    }

    fn count(&self, condition: impl Fn(&Node) -> bool) -> usize {
        self.nodes.values().filter(|node| condition(node)).count()
    }

    fn source_of(&self, id: NodeId) -> Option<NodeId> {
        match self.nodes[&id].state {
            State::Taking { from } => Some(from),
            State::Racing => Some(self.goal.origin),
            _ => None,
        }
    }

    fn set(&mut self, id: NodeId, state: State) {
        if let Some(source) = self.source_of(id) {
            self.node(source).children.remove(&id);
        }
        self.node(id).state = state;
        self.node(id).since = self.now;
        if let Some(source) = self.source_of(id) {
            self.node(source).children.insert(id);
        }
    }

    fn order(&mut self, id: NodeId, state: State, task: Task) {
        self.set(id, state);
        self.orders.insert(id, task);
    }
}

/// Who takes the blob from whom.
impl Plan {
    /// Returns how many copies should start without waiting for their turn.
    fn missing_copies(&self) -> usize {
        if self.goal.others == Others::AtOnce {
            return usize::MAX;
        }
        let missing = self.goal.needed.saturating_sub(self.stored.len());
        let unplanned = missing.saturating_sub(self.count(Node::is_on_time));
        if self.goal.others == Others::Later {
            return unplanned;
        }
        // If the origin's own link is the cause, each spare makes it worse.
        let running = self.count(|node| node.is_running() && node.state != State::Reconnecting);
        unplanned.min((missing + self.goal.needed).saturating_sub(running))
    }

    /// Starts up to `count` copies.
    fn assign(&mut self, count: usize, links: &Links) {
        if count == 0 || !self.has_waiting() || self.count(|node| node.state == State::Racing) > 0 {
            return;
        }
        let mut waiting = self.receivers(|node| node.state == State::Waiting);
        let order_matters = waiting.len() > if self.goal.shape == Shape::STAR { count } else { 1 };
        if std::mem::take(&mut self.may_race) && order_matters && links.uplink(self.goal.origin).is_none() {
            return self.start_race(&waiting);
        }
        waiting.sort_by_key(|id| self.nodes[id].is_late);
        waiting.truncate(count);

        let Goal { origin, bytes, chunks, shape, .. } = self.goal;
        let round_trip = links.median_round_trip(waiting.iter().copied());
        let costs = Costs { bytes, chunks, bytes_per_s: links.uplink_or_assumed(origin), round_trip };
        let mut sources = self.sources();
        let holders = sources.iter().filter(|id| self.nodes[*id].state == State::Stored).count().max(1);
        let taking = self.count(|node| node.is_on_time() && node.state != State::Served);
        let per_holder = match taking {
            // A single chunk spreads in steps, which keep the degree of the first one.
            1.. if chunks == 1 => self.stored.len() + taking + waiting.len(),
            _ => (taking + waiting.len()).div_ceil(holders),
        };
        let degree = match shape {
            Shape::Star { .. } if self.is_reached() && bytes >= MIN_SAMPLE_BYTES => {
                costs.degree_that_fills_the_link()
            }
            _ => costs.best_degree(shape, per_holder),
        };
        let piece_bytes =
            if shape.is_star() { PIECE_BYTES.get() } else { costs.piece_bytes(per_holder, degree) };

        for share in self.deal(waiting, holders.saturating_mul(degree)) {
            let to = share[0];
            let Some(from) = self.choose_source(&sources, to, degree, links) else { return };
            let is_streamed = self.nodes[&from].state != State::Stored;
            let pass_on = share[1..].to_vec();
            for id in &pass_on {
                let expected = costs.duration(shape, pass_on.len(), degree);
                self.node(*id).was_susceptible = true;
                self.order(*id, State::Susceptible { head: to, expected }, Task::Await);
            }

            if pass_on.is_empty() && self.can_stream() && !self.nodes[&to].is_late {
                sources.push(to);
            }
            self.node(to).depth = if is_streamed { self.nodes[&from].depth + 1 } else { 1 };
            self.node(to).is_retired |= !pass_on.is_empty();
            let fan_out = degree.min(pass_on.len());
            let take = Take { is_streamed, piece_bytes, pass_on, fan_out, ..Take::all_from(from) };
            self.order(to, State::Taking { from }, Task::Take(take));
        }
    }

    /// Splits `nodes` into shares. The first node of each gets an order, and passes the blob on to the others.
    fn deal(&self, nodes: Vec<NodeId>, parts: usize) -> Vec<Vec<NodeId>> {
        // Only with an order of its own can a node be told from the one that has held it up.
        let is_epidemic = matches!(self.goal.shape, Shape::Epidemic { .. });
        let (dealt, single): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|id| is_epidemic && !self.nodes[id].was_susceptible && !self.nodes[id].is_late);
        single.into_iter().map(|id| vec![id]).chain(shares(&dealt, parts)).collect()
    }

    fn can_stream(&self) -> bool {
        self.goal.chunks > 1 && !self.goal.shape.is_star()
    }

    /// Returns the nodes that can send, best first.
    fn sources(&self) -> Vec<NodeId> {
        if self.goal.shape.is_star() {
            return vec![self.goal.origin];
        }
        let is_good = |node: &Node| !node.is_late && !node.is_retired;
        let mut sources = self.receivers(|node| is_good(node) && node.state == State::Stored);

        // The copies that nobody waits for leave the origin's link to the application.
        if !self.is_reached() || sources.is_empty() {
            sources.insert(0, self.goal.origin);
        }
        if self.can_stream() {
            sources
                .extend(self.receivers(|node| is_good(node) && matches!(node.state, State::Taking { .. })));
        }
        sources
    }

    /// Returns the source from which `to` gets the blob soonest, or `None` if it should wait for one.
    fn choose_source(&self, sources: &[NodeId], to: NodeId, degree: usize, links: &Links) -> Option<NodeId> {
        let uplink = links.uplink_or_assumed(self.goal.origin);
        let wanted_bytes_per_s = links.receive_limit(to).unwrap_or(uplink).min(uplink / degree as f64);
        let load =
            |id: &NodeId| self.nodes[id].children.iter().filter(|child| !self.nodes[*child].is_late).count();
        let offered = |id: &NodeId| links.limit(*id).unwrap_or(uplink) / (load(id) + 1) as f64;
        let depth =
            |id: &NodeId| if self.nodes[id].state == State::Stored { 0 } else { self.nodes[id].depth };

        let fits = |id: &&NodeId| load(id) < degree && offered(id) * MAX_SLOWDOWN >= wanted_bytes_per_s;
        if let Some(source) =
            sources.iter().filter(fits).min_by_key(|id| (depth(id), self.nodes[*id].children.len()))
        {
            return Some(*source);
        }
        if !self.can_stream() && sources.iter().any(|id| load(id) > 0) {
            return None;
        }
        sources.iter().chain([&self.goal.origin]).copied().max_by(|a, b| offered(a).total_cmp(&offered(b)))
    }

    fn start_race(&mut self, waiting: &[NodeId]) {
        let take = Take { piece_bytes: self.race_bytes(), is_race: true, ..Take::all_from(self.goal.origin) };
        for id in waiting.iter().take(RACERS) {
            self.order(*id, State::Racing, Task::Take(take.clone()));
        }
    }

    fn race_bytes(&self) -> u64 {
        (self.goal.bytes / RACE_SHARE).max(self.goal.bytes / self.goal.chunks as u64).min(PIECE_BYTES.get())
    }

    /// Moves the nodes that are still racing behind all others.
    fn end_race(&mut self, links: &mut Links) {
        if self.count(|node| node.state == State::Racing) == 0 {
            return;
        }
        let losers = self.receivers(|node| node.state == State::Racing);
        self.goal.receivers.sort_by_key(|id| losers.contains(id));
        for id in losers {
            links.demote(id);
            self.order(id, State::Waiting, Task::Stop);
        }
    }
}

/// How long copies take, and what happens if they take too long.
impl Plan {
    /// Returns when the next [`Event::Tick`] is due.
    pub(super) fn deadline(&self, links: &Links) -> Option<Instant> {
        self.nodes.iter().filter_map(|(id, node)| self.deadline_of(*id, node, links)).min()
    }

    /// A node has a deadline only once its source has the whole blob, so that it is not blamed for that source.
    fn deadline_of(&self, id: NodeId, node: &Node, links: &Links) -> Option<Instant> {
        let origin = self.goal.origin;
        let (from, expected) = match node.state {
            State::Served if node.is_late => return None,
            // A late node that has started from a whole copy notices by itself if that source stops.
            State::Taking { from } if node.is_late && self.nodes[&from].since <= node.since => return None,
            State::Served if self.is_reached() => return None,
            State::Served => (origin, self.expected(origin, id, self.goal.bytes, self.served.max(1), links)),
            State::Susceptible { head, expected } => (
                head,
                self.expected(head, id, 0, 1, links) + expected.max(self.nodes[&head].since - node.since),
            ),
            State::Taking { from } => {
                let source = Some(&self.nodes[&from]).filter(|source| source.state == State::Stored)?;
                let concurrent = source.children.len() + source.finished_after(node.since);
                // Late copies suggest that the source is slower than expected, and then each spare makes it worse.
                let late = source.late_children;
                if late > 0 && links.uplink(origin).is_none() {
                    return None;
                }
                (from, self.expected(from, id, self.goal.bytes, concurrent + late * late, links))
            }
            _ => return None,
        };

        let source = Some(&self.nodes[&from]).filter(|source| source.state == State::Stored)?;
        let after_source = if self.goal.chunks > 1 {
            expected.div_f64(MAX_SLOWDOWN)
        } else {
            expected.mul_f64(MAX_SLOWDOWN)
        };
        let deadline = (node.since + expected.mul_f64(MAX_SLOWDOWN)).max(source.since + after_source);
        Some((deadline + self.goal.slack).max(node.since.max(source.since) + MAX_PAUSE))
    }

    /// Returns how long one of `concurrent` copies of `bytes` should take, even on a new connection.
    fn expected(&self, from: NodeId, to: NodeId, bytes: u64, concurrent: usize, links: &Links) -> Duration {
        let uplink = links.uplink(from).or(links.uplink(self.goal.origin)).unwrap_or(CAUTIOUS_BYTES_PER_S);
        let bytes_per_s = links.speed(to).unwrap_or(uplink).min(uplink / concurrent as f64);
        let round_trips = 2 + slow_start_round_trips(self.goal.bytes) / 2;
        Duration::from_secs_f64(bytes as f64 / bytes_per_s) * (1 + self.rivals as u32)
            + round_trips * round_trip(from, to, links)
    }

    fn on_tick(&mut self, links: &mut Links) {
        let is_due =
            |id: &NodeId| self.deadline_of(*id, &self.nodes[id], links).is_some_and(|at| at <= self.now);
        let late: Vec<NodeId> = self.goal.receivers.iter().copied().filter(is_due).collect();

        for id in late {
            match self.nodes[&id].state {
                State::Susceptible { .. } => self.order(id, State::Waiting, Task::Stop),
                State::Served => self.set_aside(id),
                State::Taking { from } => {
                    links.record_late(id, self.now);
                    self.node(from).late_children += 1;
                    self.set_aside(id);
                    // The relay may be the slow one. A single chunk would have to start over.
                    if from != self.goal.origin && self.goal.chunks > 1 {
                        self.change_source(id, from);
                    }
                }
                _ => {}
            }
        }
    }

    fn change_source(&mut self, id: NodeId, old: NodeId) {
        let holders = self.sources().into_iter().filter(|other| self.nodes[other].state == State::Stored);
        let idlest =
            holders.filter(|other| *other != old).min_by_key(|other| self.nodes[other].children.len());
        let from = idlest.unwrap_or(self.goal.origin);
        self.order(id, State::Taking { from }, Task::Take(Take::all_from(from)));
    }

    /// Stops relying on `id`, for its own copy and as a source.
    fn set_aside(&mut self, id: NodeId) {
        self.node(id).is_late = true;
        self.release_dependants(id);
    }

    fn distrust_source(&mut self, id: NodeId) {
        if let Some(source) = self.source_of(id) {
            self.node(source).is_retired = true;
        }
    }

    /// Stops the nodes that get the blob through `id`. They keep their chunks for their next order.
    fn release_dependants(&mut self, id: NodeId) {
        let mut sources = vec![id];
        while let Some(source) = sources.pop() {
            let dependants = self.receivers(|node| match node.state {
                State::Taking { from } | State::Susceptible { head: from, .. } => from == source,
                _ => false,
            });
            for dependant in dependants {
                self.order(dependant, State::Waiting, Task::Stop);
                sources.push(dependant);
            }
        }
    }

    /// Records in `links` that `to` has just got `bytes` from its source.
    fn measure(&mut self, to: NodeId, bytes: u64, links: &mut Links) {
        let Some(from) = self.source_of(to).filter(|_| bytes >= MIN_SAMPLE_BYTES) else { return };
        let now = self.now;
        let node = &self.nodes[&to];
        let source = &self.nodes[&from];
        let elapsed = now - node.since;
        let round_trip = round_trip(from, to, links);

        // The order itself carries a single chunk of the origin. The round trip is only an estimate.
        let round_trips = if from == self.goal.origin && self.goal.chunks == 1 { 1 } else { 2 };
        let took =
            elapsed.saturating_sub(round_trips * round_trip).max(elapsed / 8).max(Duration::from_micros(100));
        let slow_start = slow_start_round_trips(bytes) * round_trip;
        let max_lag = elapsed.mul_f64(MAX_LAG) + slow_start / 2;
        let has_kept_up =
            source.state != State::Stored || (source.since > node.since && now - source.since <= max_lag);
        let source_bytes_per_s = source.bytes_per_s.filter(|_| has_kept_up).unwrap_or(0.0);
        let bytes_per_s = source_bytes_per_s.max(bytes as f64 / took.as_secs_f64());

        let finished = source.finished_after(node.since);
        let concurrent = source.children.len() + finished;
        let has_filled_link = took > slow_start;
        let is_lower_bound = has_kept_up
            || self.rivals > 0
            || !has_filled_link
            || took < MAX_PAUSE
            || node.state == State::Racing;
        links.record(
            Sample {
                from,
                to,
                bytes_per_s,
                concurrent,
                finished: finished + 1,
                is_lower_bound,
                has_filled_link,
            },
            now,
        );
        self.node(to).bytes_per_s = Some(bytes_per_s);
        self.node(from).finished_at.push(now);
    }
}

/// Returns how many round trips a new connection needs for `bytes`, however fast its link is.
fn slow_start_round_trips(bytes: u64) -> u32 {
    (bytes / INITIAL_WINDOW_BYTES + 1).ilog2() + 1
}

/// Guesses the round-trip time between two nodes from this node's own round trips to them.
fn round_trip(a: NodeId, b: NodeId, links: &Links) -> Duration {
    links.round_trip(a).max(links.round_trip(b))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::links::tests::copy;
    use super::*;

    const BYTES: u64 = 8_000_000;
    const SECOND: Duration = Duration::from_secs(1);

    /// Node 1 with the receivers 2 to 7, on links that need a second for a copy.
    struct Fixture {
        plan: Plan,
        links: Links,
        now: Instant,
    }

    impl Fixture {
        fn new(shape: Shape, needed: usize) -> Self {
            let goal = Goal {
                origin: NodeId(1),
                is_arriving: false,
                bytes: BYTES,
                chunks: 100,
                shape,
                receivers: (2..=7).map(NodeId).collect(),
                needed,
                others: Others::Later,
                slack: Duration::ZERO,
            };
            let mut links = Links::default();
            (2..=7).for_each(|node| copy(&mut links, 1, node, BYTES as f64));
            let now = Instant::now();
            Self { plan: Plan::new(goal, &[], now), links, now }
        }

        /// Returns the source and the receiver of each new copy.
        fn on(&mut self, event: Event) -> Vec<(u64, u64)> {
            let orders = self.plan.on(event, &mut self.links, self.now).into_iter();
            orders
                .filter_map(
                    |Order { to, task }| {
                        if let Task::Take(take) = task { Some((take.from.0, to.0)) } else { None }
                    },
                )
                .collect()
        }

        fn stored(&mut self, node: u64) -> Vec<(u64, u64)> {
            self.on(Event::Stored { node: NodeId(node), bytes: BYTES })
        }
    }

    #[test]
    fn the_needed_copies_form_a_chain_and_then_serve_the_others() {
        let mut it = Fixture::new(Shape::Tree, 3);
        assert_eq!(it.on(Event::Tick), [(1, 2), (2, 3), (3, 4)]);
        it.now += SECOND;
        assert_eq!([it.stored(2), it.stored(3), it.stored(4)].concat(), []);
        assert_eq!(it.on(Event::Turn), [(2, 5), (3, 6), (4, 7)]);
    }

    #[test]
    fn only_the_node_that_holds_up_a_chain_is_late() {
        let mut it = Fixture::new(Shape::Tree, 3);
        it.on(Event::Tick);
        it.now += SECOND;
        it.stored(2);
        assert_eq!(it.plan.deadline(&it.links), Some(it.now + SECOND));

        it.now += SECOND;
        assert_eq!(it.on(Event::Tick), [(1, 3), (2, 4), (1, 5)]);
        assert_eq!([3, 4].map(|node| it.links.limit(NodeId(node)).is_some()), [true, false]);
    }

    #[test]
    fn nodes_with_slow_uplinks_do_not_relay() {
        let mut it = Fixture::new(Shape::Tree, 3);
        (2..=4).for_each(|node| copy(&mut it.links, node, 7, BYTES as f64 / 10.0));
        assert_eq!(it.on(Event::Tick), [(1, 2), (1, 3), (1, 4)]);
    }

    #[test]
    fn an_epidemic_leaves_all_but_its_first_hops_to_the_nodes() {
        let mut it = Fixture::new(Shape::Epidemic { fan_out: Some(2) }, 6);
        assert_eq!(it.on(Event::Tick), [(1, 2), (1, 3)]);
        assert!(!it.plan.has_waiting());
    }

    proptest! {
        #[test]
        fn after_any_events_the_plan_goes_on_and_has_no_cycle(
            shape in prop::sample::select(vec![Shape::STAR, Shape::Tree, Shape::Epidemic { fan_out: None }]),
            chunks in prop::sample::select(vec![1, 100]),
            needed in 0..=6_usize,
            is_new: bool,
            steps in prop::collection::vec((0..7_u8, any::<prop::sample::Index>(), 0..4000_u64), 0..40),
        ) {
            let mut it = Fixture::new(shape, needed);
            it.plan.goal.chunks = chunks;
            if is_new {
                it.links = Links::default();
            }
            it.on(Event::Tick);

            for (kind, index, after_ms) in steps {
                if it.plan.is_reached() {
                    it.on(Event::Turn);
                }
                let running = it.plan.receivers(Node::is_running);
                prop_assert_eq!(running.is_empty(), it.plan.is_finished());
                if running.is_empty() {
                    break;
                }
                for node in &running {
                    let path: Vec<_> = std::iter::successors(Some(*node), |id| it.plan.source_of(*id)).take(9).collect();
                    prop_assert!(path.len() == 1 || it.plan.nodes[&path[path.len() - 1]].state == State::Stored);
                }

                let node = *index.get(&running);
                it.now += Duration::from_millis(after_ms);
                it.on(match kind {
                    0 => Event::Tick,
                    1 => Event::Served(node),
                    2 => Event::SourceFailed(node),
                    3 => Event::Silent(node),
                    4 => Event::Unreachable(node),
                    5 => Event::Failed(node),
                    _ => Event::Stored { node, bytes: BYTES },
                });
            }
        }
    }
}

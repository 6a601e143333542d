//! The planner: turns events into orders of the form "B takes the blob from A". This module does no I/O.
//!
//! A plan first makes only the copies that somebody waits for, on the fastest nodes. The others follow when the
//! executor says that it is their turn. A node that misses its deadline keeps receiving, but no longer counts or
//! relays. Another one starts beside it, like a hedged request (Dean and Barroso 2013).

mod assign;
mod timing;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use support::NodeId;
use tokio::time::Instant;

use super::links::Links;
use super::protocol::Take;
use super::shape::Shape;

/// A copy is late once it has taken this many times as long as expected.
const MAX_SLOWDOWN: f64 = 2.0;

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
    /// Whether all copies share one medium, whoever sends them.
    pub(super) shares_medium: bool,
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

        let may_race = goal.chunks >= assign::MIN_RACE_CHUNKS && goal.others != Others::Spares;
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
                shares_medium: false,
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
    fn a_queue_on_a_shared_medium_does_not_end_the_turns() {
        let mut it = Fixture::new(Shape::Star { in_turns: true }, 6);
        it.links.refresh(&Vec::from_iter((2..=7).map(|node| (NodeId(node), SECOND))), it.now);
        it.links.medium_round_trip = Some(SECOND / 200);
        assert_eq!(it.on(Event::Tick).len(), 2);
    }

    #[test]
    fn unmeasured_receivers_race_once_even_after_a_copy_to_another_node() {
        let mut it = Fixture { links: Links::default(), ..Fixture::new(Shape::Tree, 1) };
        copy(&mut it.links, 1, 8, BYTES as f64);
        assert_eq!(it.on(Event::Tick), [(1, 2), (1, 3), (1, 4)]);
        assert_eq!(it.on(Event::Raced { node: NodeId(3), bytes: 1 }), [(1, 3)]);

        let mut next = Fixture { links: it.links, ..Fixture::new(Shape::Tree, 1) };
        assert_eq!(next.on(Event::Tick).len(), 1);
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

//! Decides who takes the blob from whom.

use support::NodeId;

use super::{Goal, MAX_SLOWDOWN, Node, Others, Plan, State, Task};
use crate::blobs::transfer::PIECE_BYTES;
use crate::blobs::transfer::links::{Links, MIN_SAMPLE_BYTES};
use crate::blobs::transfer::protocol::Take;
use crate::blobs::transfer::shape::{Costs, Shape, shares};

/// A node once lets this many unmeasured receivers race for the first piece, if the blob has at least
/// [`MIN_RACE_CHUNKS`]. The piece is at most one in [`RACE_SHARE`] bytes, or one chunk.
const RACERS: usize = 3;
pub(super) const MIN_RACE_CHUNKS: usize = 16;
const RACE_SHARE: u64 = 64;

impl Plan {
    /// Returns how many copies should start without waiting for their turn.
    pub(super) fn missing_copies(&self) -> usize {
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
    pub(super) fn assign(&mut self, count: usize, links: &Links) {
        if count == 0 || !self.has_waiting() || self.count(|node| node.state == State::Racing) > 0 {
            return;
        }
        let mut waiting = self.receivers(|node| node.state == State::Waiting);
        let order_matters = waiting.len() > if self.goal.shape == Shape::STAR { count } else { 1 };
        // Copies to slow receivers look like a slow uplink, so they would never make this node try the others.
        let is_unexplored = || !links.has_raced && waiting.iter().any(|id| links.speed(*id).is_none());
        if std::mem::take(&mut self.may_race) && order_matters && is_unexplored() {
            return self.start_race(&waiting);
        }
        waiting.sort_by_key(|id| self.nodes[id].is_late);
        waiting.truncate(count);

        let Goal { origin, bytes, chunks, shape, .. } = self.goal;
        // On a shared medium, more copies at a time lengthen the smoothed round trip, which would call for yet more.
        let of_medium = links.medium_round_trip.filter(|_| shape.is_star());
        let round_trip = of_medium.unwrap_or_else(|| links.median_round_trip(waiting.iter().copied()));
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
    pub(super) fn sources(&self) -> Vec<NodeId> {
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
    pub(super) fn end_race(&mut self, links: &mut Links) {
        if self.count(|node| node.state == State::Racing) == 0 {
            return;
        }
        links.has_raced = true;
        let losers = self.receivers(|node| node.state == State::Racing);
        self.goal.receivers.sort_by_key(|id| losers.contains(id));
        for id in losers {
            links.demote(id);
            self.order(id, State::Waiting, Task::Stop);
        }
    }
}

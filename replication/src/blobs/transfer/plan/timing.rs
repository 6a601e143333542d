//! Measures how long copies take, and finds those that take too long.

use std::time::Duration;

use support::NodeId;
use tokio::time::Instant;

use super::{MAX_SLOWDOWN, Node, Plan, State, Task};
use crate::blobs::transfer::links::{
    CAUTIOUS_BYTES_PER_S, Links, MIN_SAMPLE_BYTES, Sample, slow_start_round_trips,
};
use crate::blobs::transfer::protocol::Take;

/// A busy processor or disk can pause a node for this long. A shorter copy is never late, and shows no limit.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// A node has kept up with its source if it finishes at most this fraction of its copy's duration later.
const MAX_LAG: f64 = 0.2;

impl Plan {
    /// Returns when the next [`Event::Tick`] is due.
    pub(crate) fn deadline(&self, links: &Links) -> Option<Instant> {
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

        // Relays on a shared medium take each other's airtime, so any copy may be the last one to finish.
        let expected = if self.goal.shares_medium && !self.goal.shape.is_star() {
            expected.max(self.expected(origin, id, self.goal.bytes, self.nodes.len(), links))
        } else {
            expected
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

    pub(super) fn on_tick(&mut self, links: &mut Links) {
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

    /// Records in `links` that `to` has just got `bytes` from its source.
    pub(super) fn measure(&mut self, to: NodeId, bytes: u64, links: &mut Links) {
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

/// Guesses the round-trip time between two nodes from this node's own round trips to them.
fn round_trip(a: NodeId, b: NodeId, links: &Links) -> Duration {
    links.round_trip(a).max(links.round_trip(b))
}

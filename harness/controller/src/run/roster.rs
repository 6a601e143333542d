//! Which nodes have joined, left or replaced another one, and which are about to. No I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use node::control::Entry;
use replication::NodeId;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct Roster {
    /// How each node entered the cluster, except for the initial members.
    entries: BTreeMap<NodeId, Entry>,
    /// When to start replacements for killed nodes that lost their state.
    replacing: BTreeMap<NodeId, Instant>,
    /// Unused node ids for those replacements.
    spares: VecDeque<NodeId>,
    /// The nodes that were asked to leave, and have not reported the outcome.
    leaving: BTreeSet<NodeId>,
    /// How many nodes have left on request.
    leavers: u64,
}

/// How many nodes have changed the membership in each way.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Turnover {
    pub(super) joined: u64,
    pub(super) left: u64,
    pub(super) replaced: u64,
}

impl Roster {
    pub(super) fn new(spares: Vec<NodeId>) -> Self {
        Self { spares: spares.into(), ..Self::default() }
    }

    pub(super) fn entered(&mut self, node: NodeId, entry: Entry) {
        self.entries.insert(node, entry);
    }

    pub(super) fn entry(&self, node: NodeId) -> Entry {
        self.entries.get(&node).copied().unwrap_or(Entry::Bootstraps)
    }

    /// Returns the first of `newcomers` that has not entered yet.
    pub(super) fn first_unused(&self, newcomers: Vec<NodeId>) -> Option<NodeId> {
        newcomers.into_iter().find(|node| !self.entries.contains_key(node))
    }

    pub(super) fn replace_at(&mut self, dead: NodeId, at: Instant) {
        self.replacing.insert(dead, at);
    }

    pub(super) fn awaits_replacements(&self) -> bool {
        !self.replacing.is_empty()
    }

    /// Takes the dead nodes whose downtime is over, each with the id of its replacement. Without a spare id, a node
    /// stays dead.
    pub(super) fn take_due_replacements(&mut self, now: Instant) -> Vec<(NodeId, NodeId)> {
        let due = self.replacing.extract_if(.., |_, at| *at <= now);
        due.filter_map(|(dead, _)| Some((dead, self.spares.pop_front()?))).collect()
    }

    pub(super) fn asked_to_leave(&mut self, node: NodeId) {
        self.leaving.insert(node);
    }

    pub(super) fn left(&mut self, node: NodeId) {
        self.leaving.remove(&node);
        self.leavers += 1;
    }

    pub(super) fn stays(&mut self, node: NodeId) {
        self.leaving.remove(&node);
    }

    pub(super) fn leaving(&self) -> &BTreeSet<NodeId> {
        &self.leaving
    }

    pub(super) fn turnover(&self) -> Turnover {
        let count = |wanted: fn(&&Entry) -> bool| self.entries.values().filter(wanted).count() as u64;
        Turnover {
            joined: count(|entry| matches!(entry, Entry::Joins)),
            left: self.leavers,
            replaced: count(|entry| matches!(entry, Entry::Replaces { .. })),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_dead_node_is_replaced_once_when_it_is_due_and_only_while_ids_last() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut roster = Roster::new(vec![NodeId(8), NodeId(9)]);
        for (dead, at) in [(1, later), (2, now), (3, later)] {
            roster.replace_at(NodeId(dead), at);
        }

        assert_eq!(roster.take_due_replacements(now), [(NodeId(2), NodeId(8))]);
        assert!(roster.awaits_replacements());
        assert_eq!(roster.take_due_replacements(later), [(NodeId(1), NodeId(9))]);
        assert!(!roster.awaits_replacements());
    }
}

//! `--shuffle-ids`. Protocols prefer low ids as leaders and voters, so a topology or a fault that always meets the
//! same ids would favour one of them.

use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;
use replication::NodeId;

use super::Plan;
use crate::fault::{Change, Fault, Kind, Who};

/// The random stream of the shuffle, so that it is independent of other draws from the same seed.
const STREAM: u64 = u64::from_be_bytes(*b"places  ");

/// Says which node is at each *place*: a node's number in a topology, a fault or an availability trace. By
/// default, each node is at the place of its own id.
#[derive(Debug, Clone, Default)]
pub struct Places {
    /// The place of each of the first nodes. The others are not shuffled.
    by_node: Vec<NodeId>,
}

impl Places {
    #[must_use]
    pub fn of(plan: &Plan) -> Self {
        if !plan.shuffle_ids {
            return Self::default();
        }

        let mut rng = ChaCha8Rng::seed_from_u64(plan.seed());
        rng.set_stream(STREAM);
        let mut by_node = plan.initial_members();
        by_node.shuffle(&mut rng);
        Self { by_node }
    }

    #[must_use]
    pub fn place_of(&self, node: NodeId) -> NodeId {
        self.by_node.get(node.0 as usize - 1).copied().unwrap_or(node)
    }

    #[must_use]
    pub fn node_at(&self, place: NodeId) -> NodeId {
        self.by_node.iter().position(|other| *other == place).map_or(place, |index| NodeId(index as u64 + 1))
    }

    /// Replaces the places in `fault` by their nodes.
    #[must_use]
    pub fn resolve_fault(&self, fault: Fault) -> Fault {
        let kind = match fault.kind {
            Kind::Cut(links) => Kind::Cut(links.map(|place| self.node_at(place))),
            other => other,
        };
        Fault { kind, who: self.resolve(fault.who), ..fault }
    }

    /// Replaces the place in `change` by its node.
    #[must_use]
    pub fn resolve_change(&self, change: Change) -> Change {
        match change {
            Change::Leave { who, when } => Change::Leave { who: self.resolve(who), when },
            Change::Join { .. } => change,
        }
    }

    fn resolve(&self, who: Who) -> Who {
        match who {
            Who::Node(place) => Who::Node(self.node_at(place)),
            role => role,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::example;

    #[test]
    fn a_fault_follows_its_place_to_every_initial_member() {
        let mut plan = Plan { shuffle_ids: true, initial_members: 4, ..example::plan(5) };
        let mut struck = BTreeSet::new();
        for seed in 0..50 {
            plan.workload.set_seed(seed);
            let places = Places::of(&plan);
            let node = places.node_at(NodeId(2));
            assert_eq!(places.place_of(node), NodeId(2));

            let resolved = |text: &str| places.resolve_fault(text.parse().unwrap()).to_string();
            assert_eq!(resolved("kill@node:2,round:1"), format!("kill@node:{node},round:1"));
            assert_eq!(resolved("cut:2-5,round:1"), format!("cut:{node}-5,round:1"));
            struck.insert(node);
        }
        assert_eq!(Vec::from_iter(struck), plan.initial_members());
    }
}

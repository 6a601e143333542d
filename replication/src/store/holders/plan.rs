//! Decides which copies to make and which to release. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use support::{Epoch, NodeId};

use crate::blobs::Hold;
use crate::checkpoint::{CheckpointId, Digest, Record, Slot, retained_digests};
use crate::net::wire;

/// A hold, as its node reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(super) hold: Hold,
    pub(super) is_intact: bool,
    /// Whether the node retains its record. Without a log, the leader may not have that record yet.
    pub(super) has_record: bool,
}

/// What one node holds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Inventory {
    pub(super) holds: Vec<Listed>,
    /// Whether the node is leaving, or is being removed. Its copies are sources, but do not count.
    pub(super) is_departing: bool,
}

/// The inventories of the nodes that have answered.
pub(super) type Census = BTreeMap<NodeId, Inventory>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CensusId {
    pub(super) epoch: Epoch,
    pub(super) number: u64,
}

/// Lets a node release copies only for the newest census that has counted them. Otherwise two leaders could each
/// release the copies on which the other relies.
#[derive(Debug, Default)]
pub(super) struct CensusFence {
    newest: Option<CensusId>,
}

impl CensusFence {
    /// Returns whether `census` may count this node's copies.
    pub(super) fn enter(&mut self, census: CensusId) -> bool {
        self.newest = self.newest.max(Some(census));
        self.may_release(census)
    }

    pub(super) fn may_release(&self, census: CensusId) -> bool {
        self.newest == Some(census)
    }
}

/// Which bytes the cluster still needs. It may be outdated, but must not be ahead of the acknowledged writes.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The needed bytes, with the holders that their newest record names.
    needed: BTreeMap<(Slot, Digest), BTreeSet<NodeId>>,
    /// The writes that have a record, and so have found their holders.
    recorded: BTreeSet<CheckpointId>,
    /// For each slot, a write that is certainly acknowledged.
    pub(super) acknowledged: BTreeMap<Slot, CheckpointId>,
    /// An epoch before which no further write can commit.
    pub(super) confirmed: Option<Epoch>,
}

impl Retention {
    /// Reads a protocol's `records`, which are sorted oldest first.
    pub(super) fn of(records: &[Record], is_acknowledged: impl Fn(CheckpointId) -> bool) -> Self {
        let mut retention = Self::default();
        let mut newest = BTreeMap::new();
        for record in records {
            if let Some(pointer) = record.pointer() {
                retention.needed.insert((record.id.slot, pointer.digest), pointer.holders);
            }
            retention.recorded.insert(record.id);
            if is_acknowledged(record.id) {
                newest.insert(record.id.slot, record);
            }
        }

        for (slot, record) in newest {
            retention.acknowledged.insert(slot, record.id);
            for digest in retained_digests(&record.metadata).unwrap_or_default() {
                retention.needed.entry((slot, digest)).or_default();
            }
        }
        retention
    }

    /// Returns whether `write` has been acknowledged or never will be.
    fn is_decided(&self, write: CheckpointId) -> bool {
        // After a partition, a higher round of an earlier epoch may still be handed over.
        let follows = |id: &CheckpointId| write <= *id && (write.round, write.phase) <= (id.round, id.phase);
        self.acknowledged.get(&write.slot).is_some_and(follows) || Some(write.epoch) < self.confirmed
    }

    pub(super) fn is_obsolete(&self, hold: Hold) -> bool {
        self.is_decided(hold.write) && !self.needed.contains_key(&hold.key())
    }
}

/// A blob with too few copies.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Repair {
    pub(super) hold: Hold,
    /// The nodes with an intact copy.
    pub(super) sources: Vec<NodeId>,
    /// The nodes that could take a copy, best first.
    pub(super) candidates: Vec<NodeId>,
    pub(super) missing_copies: usize,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) releases: BTreeMap<NodeId, Vec<Hold>>,
    /// Most urgent first.
    pub(super) repairs: Vec<Repair>,
}

/// Returns the rank of `node` as a holder of `slot`, by rendezvous hashing (Thaler and Ravishankar 1998). Jobs spread
/// over the nodes, while the checkpoints of one job meet on the same nodes and share their chunks.
pub(super) fn rank(slot: Slot, node: NodeId) -> Digest {
    Digest::of(&wire::encode(&(slot, node)))
}

/// Plans for `replicas` copies of each needed blob.
pub(super) fn plan(census: &Census, retention: &Retention, replicas: usize, leader: NodeId) -> Plan {
    let mut blobs: BTreeMap<_, Vec<(NodeId, Listed)>> = BTreeMap::new();
    for (node, inventory) in census {
        for listed in &inventory.holds {
            blobs.entry(listed.hold.key()).or_default().push((*node, *listed));
        }
    }

    let stays = |node: &NodeId| !census[node].is_departing;
    let mut plan = Plan::default();
    for (key @ (slot, _), copies) in blobs {
        let holds = copies.iter().map(|(_, listed)| listed.hold);
        let Some(hold) = holds.max_by_key(|hold| hold.write) else { continue };
        let named = retention.needed.get(&key);

        let intact = copies.iter().filter(|(_, listed)| listed.is_intact);
        let mut sources: Vec<NodeId> = intact.map(|(node, _)| *node).collect();
        let is_named = |node| named.is_some_and(|holders| holders.contains(&node));
        sources.sort_by_cached_key(|node| (*node != leader, !is_named(*node), rank(slot, *node)));
        let kept: Vec<NodeId> = sources.iter().copied().filter(stays).take(replicas).collect();

        let is_obsolete = retention.is_obsolete(hold);
        let is_written = retention.is_decided(hold.write) || retention.recorded.contains(&hold.write);
        let has_enough = kept.len() == replicas;
        for (node, listed) in &copies {
            let is_surplus = has_enough && is_written && !kept.contains(node);
            if (is_obsolete && !listed.has_record) || (is_surplus && stays(node)) {
                plan.releases.entry(*node).or_default().push(listed.hold);
            }
        }

        // A write in flight finds its own holders, but may already count on a departing one.
        let is_needed = named.is_some() || (!is_obsolete && !sources.iter().all(stays));
        if is_needed && !has_enough && !sources.is_empty() {
            let mut candidates: Vec<NodeId> = census.keys().copied().filter(stays).collect();
            candidates.retain(|node| !kept.contains(node));
            candidates.sort_by_cached_key(|node| rank(slot, *node));
            // The leader's link is the busiest.
            sources.reverse();
            plan.repairs.push(Repair { hold, sources, candidates, missing_copies: replicas - kept.len() });
        }
    }

    plan.repairs.sort_by_key(|repair| Reverse((repair.missing_copies, repair.hold.write)));
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::{Checkpoint, Metadata};

    const LEADER: NodeId = NodeId(1);

    fn record(round: u64) -> Record {
        let id = CheckpointId::of_round(round, Epoch { counter: 1, node: LEADER });
        Checkpoint::new(id, round.to_string().into(), Metadata::new()).record().clone()
    }

    fn hold(round: u64) -> Hold {
        Hold::of(&record(round))
    }

    /// Only round 2 is retained, and its record names nodes 1 and 2.
    fn retention() -> Retention {
        let (pointer, _) = record(2).to_pointer(&[LEADER, NodeId(2)].into()).into_parts();
        Retention::of(&[pointer], |_| true)
    }

    /// Node `n` holds `rounds[n - 1]`.
    fn census(rounds: [&[u64]; 3]) -> Census {
        let listed = |round: &u64| Listed { hold: hold(*round), is_intact: true, has_record: false };
        let inventory =
            |rounds: &[u64]| Inventory { holds: rounds.iter().map(listed).collect(), is_departing: false };
        (1..).map(NodeId).zip(rounds.map(inventory)).collect()
    }

    #[test]
    fn obsolete_and_surplus_copies_go_but_a_write_in_flight_stays() {
        let plan = plan(&census([&[1, 2, 3], &[2], &[2]]), &retention(), 2, LEADER);
        assert_eq!(plan.releases, [(LEADER, vec![hold(1)]), (NodeId(3), vec![hold(2)])].into());
        assert_eq!(plan.repairs, []);
    }

    #[test]
    fn a_deposed_leader_can_neither_count_nor_release_what_its_successor_has_counted() {
        let old = CensusId { epoch: Epoch { counter: 1, node: LEADER }, number: 9 };
        let new = CensusId { epoch: Epoch { counter: 2, node: NodeId(2) }, number: 1 };
        let mut fence = CensusFence::default();
        assert!(!fence.may_release(old), "the node has restarted since");
        assert!(fence.enter(old) && fence.enter(new));
        assert!(!fence.enter(old) && !fence.may_release(old));
        assert!(fence.may_release(new));
    }

    #[test]
    fn a_damaged_copy_does_not_count() {
        let mut census = census([&[2], &[2], &[2]]);
        census.get_mut(&LEADER).unwrap().holds[0].is_intact = false;
        assert_eq!(plan(&census, &retention(), 2, LEADER).releases, [(LEADER, vec![hold(2)])].into());
        assert_eq!(plan(&census, &retention(), 3, LEADER).repairs[0].candidates, [LEADER]);
    }

    #[test]
    fn a_departing_node_passes_on_even_a_write_in_flight() {
        let mut census = census([&[2, 3], &[2, 3], &[]]);
        census.get_mut(&NodeId(2)).unwrap().is_departing = true;

        let repair = |round| Repair {
            hold: hold(round),
            sources: vec![NodeId(2), LEADER],
            candidates: vec![NodeId(3)],
            missing_copies: 1,
        };
        assert_eq!(plan(&census, &retention(), 2, LEADER).repairs, [repair(3), repair(2)]);
    }

    #[test]
    fn an_unacknowledged_record_makes_nothing_obsolete() {
        assert!(!Retention::of(&[record(2)], |_| false).is_obsolete(hold(1)));
    }
}

//! Tracks which checkpoints this node has heard of, which of them it holds, and which nodes have acknowledged
//! them. This module does no I/O.
//!
//! The checkpoints of a slot are sorted by epoch, round and phase, regardless of when this node hears of
//! them. So a checkpoint of a later epoch supersedes those of earlier epochs, even of the same round. The
//! store's `Retained` decides which of the held ones stay.

use std::collections::{BTreeMap, BTreeSet};

use replication::checkpoint::retained_digests;
use replication::{CheckpointId, Digest, Metadata, NodeId, Record, Slot};

use super::MAX_ANNOUNCED;
use super::announce::{Announcement, Order, metadata_digest, order};
use super::detector::{Fingerprint, fingerprint};

/// Maximum number of slots that a node tracks. This is enough for every worker to use one slot per tensor of
/// a large model.
const MAX_SLOTS: usize = 16_384;

/// Minimum number of checkpoints tracked per slot: the stored one, and the one being fetched.
const LEAST_KNOWN: usize = 2;

/// A checkpoint that this node has heard of, but does not necessarily hold.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) announced: Announcement,
    /// The checkpoint's metadata. `None` until metadata that matches the announced digest has arrived.
    pub(super) metadata: Option<Metadata>,
    /// Whether this node has the bytes and the metadata.
    pub(super) held: bool,
    /// Nodes that are reported to hold it.
    pub(super) replicas: BTreeSet<NodeId>,
    /// Nodes that have acknowledged the checkpoint to its writer. A node acknowledges only if it has not
    /// promised a later epoch.
    pub(super) acknowledged: BTreeSet<NodeId>,
}

/// Returns whether a checkpoint at `order` would be discarded on arrival, because enough newer ones are held, or
/// one that lists what it retains.
fn is_outdated(slot: &BTreeMap<Order, Entry>, order: Order, retained: usize) -> bool {
    let mut newer = slot.range(order..).map(|(_, entry)| entry).filter(|entry| entry.held);
    newer.clone().count() >= retained
        || newer.next_back().and_then(|newest| retained_digests(newest.metadata.as_ref()?)).is_some()
}

/// The result of [`Catalogue::learn`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Learned {
    New,
    /// The checkpoint is tracked already, or there is room only for a newer one that has been announced.
    Known,
    /// The checkpoint was not recorded: a different one with the same id is known, it is too old to be kept,
    /// or there are too many slots.
    Refused,
}

#[derive(Debug)]
pub(super) struct Catalogue {
    retained: usize,
    slots: BTreeMap<Slot, BTreeMap<Order, Entry>>,
    /// The result of [`Self::fingerprint`], unless the held checkpoints may have changed since.
    fingerprint: Option<Fingerprint>,
}

impl Catalogue {
    pub(super) fn new(retained: usize) -> Self {
        Self { retained: retained.max(1), slots: BTreeMap::new(), fingerprint: None }
    }

    /// Returns how many checkpoints of `slot` are kept. Slots other than the global one keep at least two:
    /// workers do not retry failed writes, so the newest checkpoint may never reach enough replicas. The
    /// global slot may keep just one, because its writes are retried until they are acknowledged.
    pub(super) fn retained_of(&self, slot: Slot) -> usize {
        if slot == Slot::Global { self.retained } else { self.retained.max(LEAST_KNOWN) }
    }

    /// Records that a checkpoint exists and, if `replica` is given, that this peer holds it.
    pub(super) fn learn(&mut self, announced: Announcement, replica: Option<NodeId>) -> Learned {
        let slots = self.slots.len();
        let retained = self.retained_of(announced.id.slot);
        let most_known = retained.max(LEAST_KNOWN);
        let known = self.slots.entry(announced.id.slot);
        if matches!(known, std::collections::btree_map::Entry::Vacant(_)) && slots >= MAX_SLOTS {
            return Learned::Refused;
        }

        let slot = known.or_default();
        if let Some(entry) = slot.get_mut(&announced.order()) {
            if entry.announced != announced {
                return Learned::Refused;
            }
            entry.replicas.extend(replica);
            return Learned::Known;
        }

        let is_oldest = slot.first_key_value().is_some_and(|(oldest, _)| announced.order() < *oldest);
        if (is_oldest && slot.len() >= most_known) || is_outdated(slot, announced.order(), retained) {
            return Learned::Refused;
        }

        let replicas = replica.into_iter().collect();
        slot.insert(
            announced.order(),
            Entry { announced, metadata: None, held: false, replicas, acknowledged: BTreeSet::new() },
        );

        // The bytes of an announced checkpoint may never arrive, so it evicts only other announcements. One place
        // is left for the newest held checkpoint.
        let room = most_known - usize::from(slot.values().any(|entry| entry.held));
        let evicted = slot.iter().filter(|(_, entry)| !entry.held).map(|(order, _)| *order).nth_back(room);
        if let Some(evicted) = evicted {
            slot.remove(&evicted);
        }

        // Were it new at every hearing, nodes would pass its rumour around for ever, and multiply it.
        if evicted == Some(announced.order()) { Learned::Known } else { Learned::New }
    }

    /// Records the metadata of a checkpoint. Returns false if the checkpoint is unknown or the metadata does
    /// not match the announced digest.
    pub(super) fn describe(&mut self, id: CheckpointId, metadata: Metadata) -> bool {
        let Some(entry) = self.find_mut(id) else { return false };
        if entry.metadata.is_none() {
            if metadata_digest(&metadata) != entry.announced.metadata {
                return false;
            }
            entry.metadata = Some(metadata);
        }
        true
    }

    /// Records that the bytes of `digest` have arrived. Returns the checkpoints that are now held.
    pub(super) fn arrived(&mut self, digest: Digest, local: NodeId) -> Vec<Announcement> {
        let mut held = Vec::new();
        for entry in self.slots.values_mut().flat_map(BTreeMap::values_mut) {
            if entry.announced.digest == digest && !entry.held && entry.metadata.is_some() {
                entry.held = true;
                self.fingerprint = None;
                entry.replicas.insert(local);
                held.push(entry.announced);
            }
        }
        held
    }

    /// Forgets the held checkpoints of `slot` that are no longer retained, and the outdated announcements.
    pub(super) fn prune(&mut self, slot: Slot, is_retained: impl Fn(CheckpointId) -> bool) {
        self.fingerprint = None;
        let retained = self.retained_of(slot);
        let Some(entries) = self.slots.get_mut(&slot) else { return };
        let is_gone = |entry: &&Entry| match entry.held {
            true => !is_retained(entry.announced.id),
            false => is_outdated(entries, entry.announced.order(), retained),
        };
        let gone: Vec<Order> =
            entries.values().filter(is_gone).map(|entry| entry.announced.order()).collect();
        entries.retain(|order, _| !gone.contains(order));
    }

    /// Forgets the checkpoints that are later than `newest` in the same slot, unless this node holds them.
    pub(super) fn forget_after(&mut self, newest: &Announcement) {
        if let Some(entries) = self.slots.get_mut(&newest.id.slot) {
            entries.retain(|order, entry| entry.held || *order <= newest.order());
        }
    }

    pub(super) fn not_held_by(&mut self, digest: Digest, node: NodeId) {
        for entry in self.slots.values_mut().flat_map(BTreeMap::values_mut) {
            if entry.announced.digest == digest {
                entry.replicas.remove(&node);
            }
        }
    }

    /// Records that `node` does not know the checkpoint `id`, and so is no replica of it.
    pub(super) fn unknown_to(&mut self, id: CheckpointId, node: NodeId) {
        if let Some(entry) = self.find_mut(id) {
            entry.replicas.remove(&node);
        }
    }

    pub(super) fn acknowledged_by(&mut self, id: CheckpointId, digest: Digest, node: NodeId) {
        if let Some(entry) = self.find_mut(id).filter(|entry| entry.announced.digest == digest) {
            entry.replicas.insert(node);
            entry.acknowledged.insert(node);
        }
    }

    /// Forgets which other nodes have acknowledged the checkpoints that this node (`local`) wrote as a
    /// worker. Called after a membership change, because the old acknowledgements may not be a quorum of the
    /// new members.
    pub(super) fn forget_acknowledged(&mut self, local: NodeId) {
        let own = |slot: &Slot| matches!(slot, Slot::Worker { node, .. } if *node == local);
        let slots = self.slots.iter_mut().filter(|(slot, _)| own(slot));
        for entry in slots.flat_map(|(_, entries)| entries.values_mut()) {
            entry.acknowledged.retain(|node| *node == local);
        }
    }

    pub(super) fn held_by(&mut self, id: CheckpointId, node: NodeId) {
        if let Some(entry) = self.find_mut(id) {
            entry.replicas.insert(node);
        }
    }

    /// Returns the nodes that are reported to hold these bytes.
    pub(super) fn replicas(&self, digest: Digest) -> BTreeSet<NodeId> {
        let with = self.entries().filter(|entry| entry.announced.digest == digest);
        with.flat_map(|entry| entry.replicas.iter().copied()).collect()
    }

    /// Returns whether `limit` entries are enough for [`Self::to_announce`] to list the newest checkpoint of
    /// every slot.
    pub(super) fn fits_announcement(&self, limit: usize) -> bool {
        self.slots.len() + self.retained <= limit
    }

    pub(super) fn find(&self, id: CheckpointId) -> Option<&Entry> {
        self.slots.get(&id.slot)?.get(&order(id))
    }

    fn find_mut(&mut self, id: CheckpointId) -> Option<&mut Entry> {
        self.slots.get_mut(&id.slot)?.get_mut(&order(id))
    }

    pub(super) fn newest_first(&self, slot: Slot) -> impl Iterator<Item = &Entry> {
        self.slots.get(&slot).into_iter().flat_map(BTreeMap::values).rev()
    }

    /// The slots with known checkpoints, in order.
    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.slots.keys().copied()
    }

    /// Every known checkpoint, by slot, oldest first.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.slots.values().flat_map(BTreeMap::values)
    }

    /// Returns the record of the checkpoint `id`, if its metadata is known.
    pub(super) fn record(&self, id: CheckpointId) -> Option<Record> {
        let Entry { announced, metadata, .. } = self.find(id)?;
        Some(Record { id, digest: announced.digest, bytes: announced.bytes, metadata: metadata.clone()? })
    }

    /// The newest global checkpoint that this node holds.
    pub(super) fn held_global(&self) -> Option<&Entry> {
        self.newest_first(Slot::Global).find(|entry| entry.held)
    }

    /// Returns the held checkpoints that this node announces to its peers. These are all global checkpoints,
    /// followed by the newest one of each part or worker slot, up to `limit` in total. The newest checkpoint
    /// of each named slot is always included, and does not count towards `limit`.
    pub(super) fn to_announce(&self, limit: usize) -> Vec<Announcement> {
        let global = self.newest_first(Slot::Global).filter(|entry| entry.held);
        let others = self.slots.iter().filter(|(slot, _)| **slot != Slot::Global);
        let newest = others.filter_map(|(_, entries)| entries.values().rev().find(|entry| entry.held));
        let (named, mut parts): (Vec<Announcement>, Vec<Announcement>) =
            newest.map(|entry| entry.announced).partition(|announced| announced.id.slot.is_state());
        parts.sort_by_key(|announced| std::cmp::Reverse((announced.order(), announced.id.slot)));
        global.map(|entry| entry.announced).chain(parts).take(limit).chain(named).collect()
    }

    /// Returns a short hash of the checkpoints that this node [announces](Self::to_announce).
    pub(super) fn fingerprint(&mut self) -> Fingerprint {
        let hash = self.fingerprint.unwrap_or_else(|| {
            fingerprint(self.to_announce(MAX_ANNOUNCED).iter().map(|held| u64::from_le_bytes(held.key())))
        });
        *self.fingerprint.insert(hash)
    }
}

#[cfg(test)]
mod tests {
    use replication::{Epoch, Phase};

    use super::*;

    fn announced(counter: u64, round: u64, content: &[u8]) -> Announcement {
        let epoch = Epoch { counter, node: NodeId(1) };
        let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
        let metadata = metadata_digest(&Metadata::new());
        Announcement { id, digest: Digest::of(content), bytes: content.len() as u64, metadata }
    }

    #[test]
    fn a_later_epoch_supersedes_checkpoints_of_an_earlier_one() {
        let mut catalogue = Catalogue::new(4);
        assert_eq!(catalogue.learn(announced(1, 7, b"old"), None), Learned::New);
        assert_eq!(catalogue.learn(announced(2, 5, b"new"), None), Learned::New);
        assert_eq!(catalogue.learn(announced(1, 6, b"late"), None), Learned::New);
        let rounds: Vec<u64> =
            catalogue.newest_first(Slot::Global).map(|entry| entry.announced.id.round).collect();
        assert_eq!(rounds, [5, 7, 6]);
        assert_eq!(catalogue.learn(announced(1, 7, b"other"), None), Learned::Refused);
    }

    #[test]
    fn a_checkpoint_for_which_there_is_no_room_is_not_news() {
        let mut catalogue = Catalogue::new(1);
        let [here, between, newest] = [1, 2, 3].map(|round| announced(1, round, &[round as u8]));
        catalogue.learn(here, None);
        assert!(catalogue.describe(here.id, Metadata::new()));
        catalogue.arrived(here.digest, NodeId(3));
        catalogue.learn(newest, None);
        assert_eq!(catalogue.learn(between, None), Learned::Known);
    }

    #[test]
    fn announcements_do_not_evict_the_newest_stored_checkpoint() {
        let mut catalogue = Catalogue::new(2);
        let here = announced(1, 1, b"here");
        catalogue.learn(here, None);
        assert!(catalogue.describe(here.id, Metadata::new()));
        catalogue.arrived(here.digest, NodeId(3));
        for counter in 2..9 {
            catalogue.learn(announced(counter, 2, &[counter as u8]), None);
        }
        assert!(catalogue.find(here.id).is_some());
        assert_eq!(catalogue.entries().count(), 2);
    }

    #[test]
    fn a_discarded_checkpoint_is_not_fetched_again() {
        let mut catalogue = Catalogue::new(1);
        let [first, second] = [1, 2].map(|round| announced(1, round, &[round as u8]));
        for announced in [first, second] {
            assert_eq!(catalogue.learn(announced, None), Learned::New);
            assert!(catalogue.describe(announced.id, Metadata::new()));
            catalogue.arrived(announced.digest, NodeId(3));
        }

        catalogue.prune(Slot::Global, |id| id == second.id);
        assert_eq!(catalogue.learn(first, Some(NodeId(2))), Learned::Refused);
    }

    #[test]
    fn a_checkpoint_is_held_once_its_bytes_and_its_metadata_are_known() {
        let mut catalogue = Catalogue::new(2);
        let one = announced(1, 1, b"a");
        catalogue.learn(one, Some(NodeId(2)));
        assert_eq!(catalogue.arrived(one.digest, NodeId(3)), vec![]);
        let other = Metadata::from([("loss".to_owned(), "0".to_owned())]);
        assert!(!catalogue.describe(one.id, other) && catalogue.describe(one.id, Metadata::new()));
        assert_eq!(catalogue.arrived(one.digest, NodeId(3)), vec![one]);
        assert_eq!(catalogue.replicas(one.digest), BTreeSet::from([NodeId(2), NodeId(3)]));
    }
}

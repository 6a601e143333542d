//! How a backend rebuilds a lost store (a *refill*) from the stores of its peers (the *donors*). This module
//! only computes the new content; the [node](crate::node) does the I/O.
//!
//! The lost store may have been part of any quorum. If every quorum includes at least one donor, then the
//! donors together know every vote and every write in which the lost store took part. This is the recovery
//! protocol of Viewstamped Replication (Liskov and Cowling 2012, section 4.3).

mod newest_of_majority;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::{Batch, Tables};
use support::{Epoch, NodeId};
use transport::Refusal;

pub use self::newest_of_majority::{NewestOfMajority, PROMISED, VERSION, Version};
use crate::acknowledged::discard_before;
use crate::blobs::{Blobs, FALLBACKS, PinnedBlob, Tagged};
use crate::checkpoint::{Digest, Record, Slot};
use crate::net::wire;
use crate::protocol::members::{self, Members};
use crate::protocol::{NODE_STATE, records};

/// A snapshot of one peer's database tables, from which a lost store is rebuilt. It does not include the
/// bytes of checkpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Donor {
    pub tables: Tables,
    /// The donor's epoch, if it is the leader.
    pub leads: Option<Epoch>,
}

pub type Donors = BTreeMap<NodeId, Donor>;

impl Donor {
    /// Returns the rows of `table`, ordered by key.
    pub fn rows(&self, table: &str) -> impl DoubleEndedIterator<Item = (&Bytes, &Bytes)> {
        self.tables.get(table).into_iter().flatten()
    }

    pub fn get<T: DeserializeOwned>(&self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<T>, Refusal> {
        let value = self.tables.get(table).and_then(|rows| rows.get(key.as_ref()));
        value.map(|value| wire::decode(value)).transpose()
    }

    /// Returns the checkpoints in `table`, by slot and oldest first.
    pub fn records(&self, table: &str) -> Result<Vec<Record>, Refusal> {
        self.rows(table).map(|(_, record)| wire::decode(record)).collect()
    }

    /// Removes the checkpoints with `lost` bytes from `table`, and adds the older ones that the donor has
    /// kept in their place.
    pub fn salvage(&mut self, table: &str, lost: &BTreeSet<Digest>) -> Result<(), Refusal> {
        let fallbacks = self.rows(FALLBACKS).map(|(_, record)| wire::decode(record));
        let fallbacks: Vec<Record> = fallbacks.collect::<Result<_, _>>()?;
        let slots = salvage(self.records(table)?, fallbacks, |digest| !lost.contains(&digest));
        self.tables.insert(table.into(), slots.values().flatten().map(records::row).collect());
        Ok(())
    }
}

/// Returns the checkpoints that survive a disaster, by slot and oldest first: those of `records` whose bytes
/// are available. If one of the `fallbacks` is available and newer than these, it becomes its slot's newest
/// checkpoint.
fn salvage(
    records: impl IntoIterator<Item = Record>,
    mut fallbacks: Vec<Record>,
    is_available: impl Fn(Digest) -> bool,
) -> BTreeMap<Slot, VecDeque<Record>> {
    fallbacks.sort_by_key(|record| std::cmp::Reverse(record.id));
    let mut slots: BTreeMap<Slot, VecDeque<Record>> = BTreeMap::new();
    for record in records.into_iter().chain(fallbacks).filter(|record| is_available(record.digest)) {
        let slot = slots.entry(record.id.slot).or_default();
        if slot.back().is_none_or(|newest| newest.id < record.id) {
            slot.push_back(record);
        }
    }
    slots
}

/// What is left of a cluster's checkpoints in the store of one surviving node.
#[derive(Debug, Clone)]
pub struct Salvaged {
    /// The records with which a recovery continues, by slot, oldest first.
    pub slots: BTreeMap<Slot, VecDeque<Record>>,
    /// The checkpoints whose bytes are available, as the application wrote them.
    pub records: Vec<Record>,
    pub bytes: BTreeMap<Digest, PinnedBlob>,
    /// The acknowledged checkpoints whose bytes are missing or damaged.
    pub lacking: Vec<Record>,
    /// The intact blobs that the application has [tagged](Blobs::tag).
    pub tags: Vec<Tagged>,
}

impl Salvaged {
    /// Looks up the survivor's acknowledged `records` and its `fallbacks` in its chunk store, `blobs`.
    pub fn of(records: Vec<Record>, fallbacks: Vec<Record>, blobs: &Blobs) -> Self {
        let digests_of = |record: &Record| [record.digest, record.content_digest()];
        let is_intact =
            |record: &Record| digests_of(record).into_iter().all(|digest| blobs.is_intact(digest));
        let lacking = records.iter().filter(|record| !is_intact(record));
        let lacking = lacking.cloned().map(Record::resolved).collect();
        // A pointer stays although its bytes are elsewhere, because its metadata says what the slot retains.
        let slots = salvage(records, fallbacks, |digest| blobs.is_intact(digest));
        let mut tags = blobs.tags();
        tags.retain(|tagged| blobs.is_intact(tagged.blob.digest()));

        let digests = slots.values().flatten().flat_map(digests_of).filter(|digest| blobs.is_intact(*digest));
        let digests = digests.chain(tags.iter().map(|tagged| tagged.blob.digest()));
        let bytes = digests.filter_map(|digest| Some((digest, blobs.get(digest)?))).collect();
        let records = slots
            .values()
            .flatten()
            .filter(|record| is_intact(record))
            .cloned()
            .map(Record::resolved)
            .collect();
        Self { slots, records, bytes, lacking, tags }
    }
}

/// The content of a rebuilt store.
#[derive(Debug, Default)]
pub struct Seed {
    pub rows: Batch,
    /// The acknowledged checkpoints.
    pub records: Vec<Record>,
    /// The writes in the rebuilt log that are not applied yet. The store must promise to keep their bytes.
    pub unapplied: Vec<Record>,
    /// Whether every quorum includes at least one donor. If not, the rebuilt store may lack acknowledged
    /// writes.
    pub complete: bool,
    /// The highest epoch counter that a donor knows.
    pub epoch_counter: u64,
    /// The voters of the donors' newest membership: one set, or two during a joint change. If there is none, all
    /// nodes vote.
    pub voters: Vec<BTreeSet<NodeId>>,
}

impl Seed {
    /// Returns all checkpoints whose bytes the store needs, oldest first within a slot.
    pub fn needed(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.records.iter().chain(&self.unapplied)
    }

    /// Copies all rows of the donor's `table` into the rebuilt store.
    pub fn copy(&mut self, donor: &Donor, table: &'static str) {
        donor.rows(table).for_each(|(key, value)| self.rows.put(table, key.clone(), value.clone()));
    }

    /// Writes the newest `retained` records of each slot to `table` in the rebuilt store. `records` must be
    /// sorted oldest first.
    pub fn keep(&mut self, table: &'static str, records: impl IntoIterator<Item = Record>, retained: usize) {
        let mut slots: BTreeMap<Slot, VecDeque<Record>> = BTreeMap::new();
        for record in records {
            slots.entry(record.id.slot).or_default().push_back(record);
        }
        for mut records in slots.into_values() {
            let newest = records.len() - 1;
            discard_before(&mut records, newest, retained);
            records::put(&mut self.rows, table, &records);
            self.records.extend(records);
        }
    }

    /// Copies the donors' newest membership configuration into the rebuilt store, and returns its nodes.
    /// Returns `initial` if no donor has a configuration. Used by backends without a log.
    pub fn keep_members(
        &mut self,
        donors: &Donors,
        initial: &BTreeSet<NodeId>,
    ) -> Result<BTreeSet<NodeId>, Refusal> {
        let known = node_states::<Members>(donors, members::STATE_KEY)?;
        let Some(newest) = known.into_iter().max_by_key(Members::place) else { return Ok(initial.clone()) };
        self.rows.put(NODE_STATE, members::STATE_KEY, wire::encode(&newest));
        self.voters = vec![newest.nodes().clone()];
        Ok(newest.nodes().clone())
    }
}

/// Returns the value that each donor has saved under `key` in the table [`NODE_STATE`]. Donors without such a
/// value are skipped.
pub fn node_states<T: DeserializeOwned>(donors: &Donors, key: &str) -> Result<Vec<T>, Refusal> {
    donors.values().filter_map(|donor| donor.get(NODE_STATE, key).transpose()).collect()
}

/// Returns the union of the donors' checkpoints in `table`, oldest first.
pub fn all_records(donors: &Donors, table: &str) -> Result<Vec<Record>, Refusal> {
    let mut all = BTreeMap::new();
    for donor in donors.values() {
        all.extend(donor.records(table)?.into_iter().map(|record| (record.id, record)));
    }
    Ok(all.into_values().collect())
}

/// Returns whether every set of `quorum` nodes of `members` includes a donor.
pub fn intersects_quorums(donors: &Donors, members: &BTreeSet<NodeId>, quorum: usize) -> bool {
    members.iter().filter(|node| !donors.contains_key(node)).count() < quorum
}

/// Returns whether a donor is the leader of an epoch whose counter is at least `epoch_counter`.
pub fn includes_leader(donors: &Donors, epoch_counter: u64) -> bool {
    donors.values().filter_map(|donor| donor.leads).any(|epoch| epoch.counter >= epoch_counter)
}

/// The backend-specific part of rebuilding a lost store: which tables to copy from the peers, and how to
/// merge them. The configuration of every backend that has replicas implements it.
pub trait Refill: Send + Sync {
    /// Returns the name of the replication protocol. A store is rebuilt only from peers that report the same
    /// name.
    fn protocol(&self) -> &'static str;

    /// Returns the names of the backend's tables, excluding the one with checkpoint bytes.
    fn tables(&self) -> &'static [&'static str];

    /// Returns how many Byzantine nodes the backend tolerates. Admission trusts a claim, for example that a
    /// store was rolled back, only if more than this many peers make it.
    fn byzantine_nodes(&self) -> usize {
        0
    }

    /// Returns whether a node keeps the record of a checkpoint whose bytes it lacks. Only then may a refill leave out
    /// bytes that do not fit on the disk.
    fn keeps_records_without_bytes(&self) -> bool {
        false
    }

    /// For a disaster recovery, removes the checkpoints with `lost` bytes from `donor`, so that each slot
    /// continues from the newest checkpoint that still exists. Backends that store a record only together
    /// with its bytes have nothing to remove.
    ///
    /// # Errors
    /// The donor's rows are malformed.
    fn salvage(&self, _donor: &mut Donor, _lost: &BTreeSet<Digest>) -> Result<(), Refusal> {
        Ok(())
    }

    /// Computes the content of the rebuilt store of node `local` from the stores of `donors`. `lacking` lists
    /// the digests of checkpoints whose bytes no donor can provide.
    ///
    /// # Errors
    /// A donor's rows are malformed.
    fn seed(&self, local: NodeId, donors: &Donors, lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal>;
}

//! The Raft state machine, which holds the list of acknowledged checkpoints. Applying a committed entry adds
//! its checkpoint to the list.
//!
//! If the node has storage, the changes of every applied entry are written to disk and become durable with
//! the next flush. Changes that a crash loses are recovered, because openraft applies those log entries again
//! after the restart. Until then, the node's promises keep their bytes: a promise ends only with a row that
//! is written after the entry's changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard};
use replication::blobs::Blobs;
use replication::checkpoint::MAX_CHUNK_BYTES;
use replication::event::{Observer, StoreEvent};
use replication::protocol::records::RecordTable;
use replication::protocol::{Acknowledged, Admission};
use replication::{Blob, CheckpointId, Record, Slot};
use storage::{Batch, Storage, StorageError};
use support::limit::Limit;
use tokio::sync::mpsc;

use super::types::{Answer, Command, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};

/// Database table of the acknowledged checkpoints' [records](replication::protocol::records).
pub(super) const CHECKPOINTS: &str = "raft_ledger";
/// Database table with a single row, which holds the position of the last applied entry and the membership at
/// that position.
pub(super) const APPLIED: &str = "raft_applied";

/// Limit on the checkpoint bytes sent with a snapshot, because a snapshot is a single message. The receiver
/// fetches the remaining checkpoints separately.
const MAX_SNAPSHOT_BYTES: Limit<usize> = Limit::new("snapshot bytes", 32 * 1024 * 1024, 64);

pub(crate) type RaftSnapshot = openraft::alias::SnapshotOf<TypeConfig, Image>;
pub(crate) type RaftCore = openraft::Raft<TypeConfig, Machine>;

/// The content of a snapshot: the state machine at one log position. It shares the checkpoint bytes with the
/// chunk store instead of copying them.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    pub(crate) acknowledged: Acknowledged,
    /// The checkpoint bytes that are sent with the snapshot: those of `inline` entries that are in memory.
    /// The receiver fetches all other bytes separately.
    pub(crate) blobs: Vec<Blob>,
}

#[derive(Debug)]
struct State {
    applied: Option<LogId>,
    membership: StoredMembership,
    acknowledged: Acknowledged,
    /// Whether the newest applied checkpoint carried its bytes in its log entry. If so, snapshots carry bytes
    /// too.
    inline: bool,
    snapshot: Option<(SnapshotMeta, Image)>,
}

/// The state machine of one node. Clones share the content.
#[derive(Clone)]
pub(crate) struct Machine {
    state: Arc<Mutex<State>>,
    blobs: Blobs,
    observer: Arc<dyn Observer>,
    /// Queue of acknowledged checkpoints whose bytes this node still has to fetch. The channel can be
    /// unbounded, because applying a log entry adds at most one message.
    missing: mpsc::UnboundedSender<Record>,
    storage: Option<(Storage, RecordTable)>,
}

impl Machine {
    pub(crate) fn new(
        retained: usize,
        blobs: Blobs,
        observer: Arc<dyn Observer>,
        missing: mpsc::UnboundedSender<Record>,
    ) -> Self {
        let state = State {
            applied: None,
            membership: StoredMembership::default(),
            acknowledged: Acknowledged::new(retained),
            inline: false,
            snapshot: None,
        };
        Self { state: Arc::new(Mutex::new(state)), blobs, observer, missing, storage: None }
    }

    /// Restores the acknowledged checkpoints from `storage` and writes later changes to it.
    ///
    /// # Errors
    /// The stored rows cannot be read or decoded.
    pub(crate) fn resume(mut self, storage: Storage, retained: usize) -> Result<Self, StorageError> {
        let table = self.load(&storage, retained)?;
        self.storage = Some((storage, table));
        Ok(self)
    }

    /// Restores the acknowledged checkpoints from `storage`.
    ///
    /// # Errors
    /// The stored rows cannot be read or decoded.
    pub(super) fn load(&self, storage: &Storage, retained: usize) -> Result<RecordTable, StorageError> {
        let (table, rows) = RecordTable::open(storage, CHECKPOINTS)?;
        let mut state = self.state();
        state.acknowledged = Acknowledged::of_rows(retained, rows);
        if let Some((_, applied)) = storage.load(APPLIED)?.into_iter().next() {
            (state.applied, state.membership, state.inline) = storage.decode(&applied)?;
        }
        for record in state.acknowledged.records() {
            self.blobs.apply(record);
        }
        self.settle(&state, state.acknowledged.records().map(|record| record.id));
        Ok(table)
    }

    /// Ends the promises for the saved checkpoints `applied`, and for the writes of earlier terms, which can
    /// no longer commit.
    fn settle(&self, state: &State, applied: impl IntoIterator<Item = CheckpointId>) {
        applied.into_iter().for_each(|id| self.blobs.settle(id));
        if let Some(last) = state.applied {
            self.blobs.settle_epochs_before(last.committed_leader_id().term);
        }
    }

    /// Returns the applied position, the membership, and whether snapshots carry checkpoint bytes.
    pub(super) fn applied(&self) -> (Option<LogId>, StoredMembership, bool) {
        let state = self.state();
        (state.applied, state.membership.clone(), state.inline)
    }

    /// Requests the missing bytes of all acknowledged checkpoints.
    pub(crate) fn request_missing(&self) {
        for record in self.state().acknowledged.records() {
            self.request_bytes(record.clone());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Index of the last log entry in the newest snapshot.
    pub(super) fn snapshot_index(&self) -> Option<u64> {
        let state = self.state();
        let (meta, _) = state.snapshot.as_ref()?;
        Some(meta.last_log_id?.index)
    }

    /// Reads the acknowledged checkpoints.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Acknowledged) -> T) -> T {
        read(&self.state().acknowledged)
    }

    pub(super) fn apply_entry(&self, entry: Entry) -> Answer {
        let mut state = self.state();
        state.applied = Some(entry.log_id);
        let answer = match entry.payload {
            EntryPayload::Blank => Answer::Nothing,
            EntryPayload::Membership(membership) => {
                state.membership = StoredMembership::new(Some(entry.log_id), membership);
                Answer::Nothing
            }
            EntryPayload::Normal(command) => return self.apply_command(&mut state, entry.log_id, command),
        };
        self.save(&state, None);
        self.settle(&state, None);
        answer
    }

    /// Writes the position of the last applied entry to disk, together with the checkpoint lists of the
    /// `changed` slots.
    fn save(&self, state: &State, changed: impl IntoIterator<Item = Slot>) {
        let Some((storage, table)) = &self.storage else { return };
        let mut batch = Batch::default();
        batch.put(
            APPLIED,
            APPLIED.as_bytes(),
            Storage::encode(&(state.applied, &state.membership, state.inline)),
        );
        for slot in changed {
            table.replace(&mut batch, slot, state.acknowledged.row(slot));
        }
        storage.write(batch);
    }

    fn apply_command(&self, state: &mut State, log_id: LogId, command: Command) -> Answer {
        let Command { record, inline, parameters } = command;
        if record.id.epoch.counter != log_id.committed_leader_id().term {
            self.save(state, None);
            return Answer::Fenced;
        }

        let id = record.id;
        let (admission, released) = state.acknowledged.insert(record.clone());
        if admission == Admission::New {
            state.inline = inline;
            // Add the bytes to the chunk store. On a node with a disk they are already there, because they
            // were stored when the entry was appended to the log.
            let _pinned = parameters.and_then(|blob| self.blobs.insert(&blob));
            self.acknowledge(record);
        }

        // Save before releasing the bytes of evicted checkpoints, so that no record on disk refers to missing
        // bytes.
        self.save(state, Some(id.slot));
        self.settle(state, (admission == Admission::New).then_some(id));
        for digest in released {
            self.blobs.release_from_checkpoints(digest);
        }
        Answer::Admitted(admission)
    }

    fn acknowledge(&self, record: Record) {
        self.blobs.apply(&record);
        self.observer.observe(StoreEvent::applied(&record));
        self.request_bytes(record);
    }

    fn request_bytes(&self, record: Record) {
        if !self.blobs.holds(record.digest) {
            // Fails only when the store is closing.
            let _ = self.missing.send(record);
        }
    }

    fn image(&self, state: &State) -> Image {
        let mut blobs = BTreeMap::new();
        if state.inline {
            let mut room = MAX_SNAPSHOT_BYTES.get();
            for record in state.acknowledged.records() {
                let blob = self.blobs.get(record.digest).and_then(|blob| blob.in_memory());
                if let Some(blob) = blob.filter(|blob| fits_inline(blob) && blob.bytes().len() <= room) {
                    room -= blob.bytes().len();
                    blobs.insert(record.digest, blob);
                }
            }
        }
        Image { acknowledged: state.acknowledged.clone(), blobs: blobs.into_values().collect() }
    }
}

/// Returns whether `blob` can be sent inside a Raft message. The blob must have a manifest (list of chunks)
/// if and only if it is larger than one chunk, because the receiver decides by the size alone whether to
/// expect a manifest. Other blobs must be sent separately.
pub(super) fn fits_inline(blob: &Blob) -> bool {
    blob.manifest().is_some() == (blob.bytes().len() > MAX_CHUNK_BYTES)
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let mut state = self.state();
        let meta = SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() };
        let image = self.image(&state);
        state.snapshot = Some((meta.clone(), image.clone()));
        Ok(RaftSnapshot { meta, snapshot: image })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Image;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.state();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let answer = self.apply_entry(entry);
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, image: Image) -> io::Result<()> {
        let latest = image.acknowledged.latest().map(|record| record.id);
        {
            let mut state = self.state();
            // Blobs that cannot be inserted immediately are pulled later.
            let _pinned: Vec<_> = image.blobs.iter().filter_map(|blob| self.blobs.insert(blob)).collect();
            let before = std::mem::replace(&mut state.acknowledged, image.acknowledged.clone());
            state.applied = meta.last_log_id;
            state.membership = meta.last_membership.clone();
            state.inline = !image.blobs.is_empty();
            for record in image.acknowledged.records().filter(|record| before.find(record.id).is_none()) {
                self.acknowledge(record.clone());
            }

            let slots: BTreeSet<Slot> = before.slots().chain(image.acknowledged.slots()).collect();
            self.save(&state, slots);
            self.settle(&state, image.acknowledged.records().map(|record| record.id));
            for record in before.records().filter(|record| !image.acknowledged.refers_to(record.digest)) {
                self.blobs.release_from_checkpoints(record.digest);
            }
            state.snapshot = Some((meta.clone(), image));
        }

        // Flush before returning, because the reply tells the leader that the snapshot is durable on this
        // node.
        let flushed = self.storage.as_ref().map(|(storage, _)| storage.flush_retrying());
        if let Some(flushed) = flushed {
            flushed.await?;
        }
        self.observer.observe(StoreEvent::SnapshotInstalled { latest });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        let state = self.state();
        Ok(state
            .snapshot
            .as_ref()
            .map(|(meta, image)| RaftSnapshot { meta: meta.clone(), snapshot: image.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log::{StoreBuilder, Suite};
    use replication::checkpoint::DEFAULT_RETAINED;
    use replication::event::Silent;
    use storage::SimulatedDisk;

    use super::super::log::RaftLog;
    use super::*;

    struct OnDisk;

    impl StoreBuilder<TypeConfig, RaftLog, Machine> for OnDisk {
        async fn build(&self) -> Result<((), RaftLog, Machine), openraft::StorageError<TypeConfig>> {
            let storage = SimulatedDisk::default().open().unwrap();
            let blobs = Blobs::open(storage.clone()).unwrap();
            let log = RaftLog::open(storage.clone(), blobs.clone()).await.unwrap();
            let (missing, _) = mpsc::unbounded_channel();
            let machine = Machine::new(DEFAULT_RETAINED, blobs, Arc::new(Silent), missing);
            Ok(((), log, machine.resume(storage, DEFAULT_RETAINED).unwrap()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_and_the_state_machine_pass_the_storage_suite_of_openraft() {
        Box::pin(Suite::test_all(OnDisk)).await.unwrap();
    }
}

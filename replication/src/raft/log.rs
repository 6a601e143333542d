//! The Raft log and vote, in memory and, with storage, on disk.
//!
//! Reads are served from memory. With storage, changes are written in order, and flushed where openraft
//! relies on it: an entry before its callback, a vote before it is answered. The bytes of `inline` entries
//! are in the table of blobs, which the state machine shares, so they are stored only once, both on disk and
//! in memory. They are written before their entry and removed after it.
//!
//! The log counts the bytes of its entries. When there are too many, [`super::RaftStore`] triggers a
//! snapshot, after which openraft purges the log.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};

use super::types::{Entry, LogId, TypeConfig, Vote};
use crate::checkpoint::Digest;
use crate::storage::{Batch, BlobTable, Storage, StorageError};

/// Limit on the checkpoint bytes of one replication message, which has at least one entry ...
const READ_LIMIT_BYTES: usize = 4 * 1024 * 1024;
/// ... and on all other bytes, well below the limit of a frame's head.
const READ_LIMIT_HEAD_BYTES: usize = 512 * 1024;

#[derive(Debug, Default)]
struct Content {
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    inline_bytes: usize,
    committed: Option<LogId>,
    vote: Option<Vote>,
}

fn inline_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.inline_bytes(),
        _ => 0,
    }
}

/// Upper bound for the size of an encoded entry without its checkpoint.
fn head_bytes(entry: &Entry) -> usize {
    const NAMES_AND_LENGTHS: usize = 160;
    match &entry.payload {
        EntryPayload::Normal(command) => {
            let metadata = command.record.metadata.iter();
            NAMES_AND_LENGTHS + metadata.map(|(key, value)| key.len() + value.len() + 10).sum::<usize>()
        }
        _ => NAMES_AND_LENGTHS,
    }
}

/// Table of entries, by index as 8 bytes in network order.
pub(super) const ENTRIES: &str = "raft_log";
/// Table of the vote and the last purged position.
pub(super) const STATE: &str = "raft_state";
pub(super) const VOTE: &[u8] = b"vote";
pub(super) const PURGED: &[u8] = b"purged";

/// The inline bytes of an entry, with their digest.
fn inline(entry: &Entry) -> Option<(Digest, &Bytes)> {
    match &entry.payload {
        EntryPayload::Normal(command) => Some((command.record.digest, command.parameters.as_ref()?)),
        _ => None,
    }
}

/// Clones share the content.
#[derive(Debug, Clone, Default)]
pub(crate) struct RaftLog {
    content: Arc<Mutex<Content>>,
    table: Option<BlobTable>,
}

impl RaftLog {
    /// Loads the log from disk; `found` are the stored blobs.
    ///
    /// # Errors
    /// An entry or its bytes are missing.
    pub(crate) fn open(table: BlobTable, found: &BTreeMap<Digest, Bytes>) -> Result<Self, StorageError> {
        let storage = table.storage();
        let mut content = Content::default();
        for (key, value) in storage.load(STATE)? {
            match &key[..] {
                VOTE => content.vote = Some(storage.decode(&value)?),
                PURGED => content.purged = Some(storage.decode(&value)?),
                _ => {}
            }
        }
        let mut next = content.purged.map_or(0, |purged| purged.index.saturating_add(1));
        for (key, value) in storage.load(ENTRIES)? {
            let mut entry: Entry = storage.decode(&value)?;
            if key[..] != next.to_be_bytes() || entry.index() != next {
                return Err(storage.damaged(format!("the log has no entry {next}")));
            }
            if let EntryPayload::Normal(command) = &mut entry.payload
                && command.inline
            {
                let digest = command.record.digest;
                let bytes = found.get(&digest);
                let bytes = bytes.ok_or_else(|| storage.damaged(format!("the log lacks bytes {digest}")))?;
                table.keep(digest, bytes);
                command.parameters = Some(bytes.clone());
            }
            content.inline_bytes += inline_bytes(&entry);
            content.entries.insert(entry.index(), entry);
            next = next.saturating_add(1);
        }
        Ok(Self { content: Arc::new(Mutex::new(content)), table: Some(table) })
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn storage(&self) -> Option<&Storage> {
        self.table.as_ref().map(BlobTable::storage)
    }

    /// The term of the last vote; 0 if there is none.
    pub(crate) fn term(&self) -> u64 {
        self.content().vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// The position of the last entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        let content = self.content();
        content.entries.values().next_back().map(RaftEntry::log_id).or(content.purged)
    }

    /// Number of entries, and the checkpoint bytes in them.
    pub(crate) fn size(&self) -> (usize, usize) {
        let content = self.content();
        (content.entries.len(), content.inline_bytes)
    }

    /// Writes changes, and then releases the bytes of removed entries.
    fn write(&self, batch: Batch, removed: Vec<Entry>) {
        let Some(table) = &self.table else { return };
        table.storage().write(batch);
        for entry in removed {
            if let Some((digest, _)) = inline(&entry) {
                table.release(digest);
            }
        }
    }

    /// Inserts an entry; returns the one that it replaces.
    fn insert(&self, content: &mut Content, entry: Entry, batch: &mut Batch) -> Option<Entry> {
        if let Some(table) = &self.table {
            if let Some((digest, bytes)) = inline(&entry) {
                table.keep(digest, bytes);
            }
            batch.put(ENTRIES, entry.index().to_be_bytes().to_vec(), Storage::encode(&entry));
        }
        content.inline_bytes += inline_bytes(&entry);
        let replaced = content.entries.insert(entry.index(), entry);
        content.inline_bytes -= replaced.as_ref().map_or(0, inline_bytes);
        replaced
    }

    /// Removes and returns entries.
    fn remove(content: &mut Content, indexes: impl RangeBounds<u64>, batch: &mut Batch) -> Vec<Entry> {
        let indexes: Vec<u64> = content.entries.range(indexes).map(|(index, _)| *index).collect();
        let removed: Vec<Entry> =
            indexes.into_iter().filter_map(|index| content.entries.remove(&index)).collect();
        for entry in &removed {
            content.inline_bytes -= inline_bytes(entry);
            batch.remove(ENTRIES, entry.index().to_be_bytes().to_vec());
        }
        removed
    }
}

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.content().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let content = self.content();
        let (mut bytes, mut heads) = (0, 0);
        let fits = |entry: &&Entry| {
            let first = heads == 0;
            bytes += inline_bytes(entry);
            heads += head_bytes(entry);
            first || (bytes <= READ_LIMIT_BYTES && heads <= READ_LIMIT_HEAD_BYTES)
        };
        Ok(content.entries.range(start..end).map(|(_, entry)| entry).take_while(fits).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.content().vote)
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.content().purged;
        Ok(LogState { last_purged_log_id, last_log_id: self.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.content().vote = Some(*vote);
        if let Some(storage) = self.storage() {
            let mut batch = Batch::default();
            batch.put(STATE, VOTE, Storage::encode(vote));
            // A vote relies on no entry, so it may overtake them if the disk is full.
            storage.write_priority(batch);
            storage.flush_priority_retrying().await?;
        }
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.content().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.content().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // No backpressure here: it would block openraft's core. The callers that send or receive entries have
        // already waited.
        {
            let mut content = self.content();
            let (mut batch, mut replaced) = (Batch::default(), Vec::new());
            for entry in entries {
                replaced.extend(self.insert(&mut content, entry, &mut batch));
            }
            self.write(batch, replaced);
        }
        match self.storage() {
            // If the disk is full, the entry does not count towards a majority until it is written.
            Some(storage) => {
                storage.flush_retrying_then(|flushed| callback.io_completed(flushed.map_err(Into::into)))
            }
            None => callback.io_completed(Ok(())),
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut content = self.content();
        let mut batch = Batch::default();
        let removed = Self::remove(&mut content, last.map_or(0, |last| last.index + 1).., &mut batch);
        self.write(batch, removed);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let mut content = self.content();
        content.purged = content.purged.max(Some(upto));
        let mut batch = Batch::default();
        batch.put(STATE, PURGED, Storage::encode(&content.purged.unwrap_or(upto)));
        let removed = Self::remove(&mut content, ..=upto.index, &mut batch);
        self.write(batch, removed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use redb::StorageBackend;
    use redb::backends::InMemoryBackend;

    use super::super::types::Command;
    use super::*;
    use crate::acknowledged::Record;
    use crate::checkpoint::{Checkpoint, CheckpointId, Epoch, Metadata, NodeId, Phase, Slot};

    /// A disk that records its content at every flush.
    #[derive(Debug, Clone, Default)]
    struct Recorder {
        disk: Arc<InMemoryBackend>,
        flushed: Arc<Mutex<Vec<Vec<u8>>>>,
    }

    impl StorageBackend for Recorder {
        fn len(&self) -> io::Result<u64> {
            self.disk.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.disk.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.disk.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            let mut content = vec![0; self.disk.len()? as usize];
            self.disk.read(0, &mut content)?;
            self.flushed.lock().unwrap().push(content);
            Ok(())
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.disk.write(offset, data)
        }
    }

    fn entry(term: u64, index: u64, round: u64) -> Entry {
        let epoch = Epoch { counter: term, node: NodeId(1) };
        let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
        let checkpoint = Checkpoint::new(id, vec![round as u8; 100].into(), Metadata::new());
        let parameters = Some(checkpoint.parameters().clone());
        let command = Command { record: Record::from(&checkpoint), inline: true, parameters };
        Entry::new(LogId::new_term_index(term, index), EntryPayload::Normal(command))
    }

    #[tokio::test]
    async fn an_entry_never_lacks_its_bytes_wherever_the_writes_end() {
        let recorder = Recorder::default();
        let (table, found) = BlobTable::open(Storage::eager_on(recorder.clone()).unwrap()).unwrap();
        // Drops the states before the database was complete.
        recorder.flushed.lock().unwrap().clear();
        let mut log = RaftLog::open(table, &found).unwrap();
        log.append((0..4).map(|index| entry(1, index, index)), IOFlushed::noop()).await.unwrap();
        log.append([entry(2, 3, 7)], IOFlushed::noop()).await.unwrap();
        log.truncate_after(Some(entry(1, 1, 1).log_id)).await.unwrap();
        log.append([entry(3, 2, 9)], IOFlushed::noop()).await.unwrap();
        log.purge(entry(1, 1, 1).log_id).await.unwrap();
        assert_eq!(log.size(), (1, 100));
        let states = recorder.flushed.lock().unwrap().clone();
        assert!(states.len() > 10, "{}", states.len());
        for content in states {
            opened_again(&content);
        }
    }

    fn opened_again(content: &[u8]) -> RaftLog {
        let disk = InMemoryBackend::new();
        disk.set_len(content.len() as u64).unwrap();
        disk.write(0, content).unwrap();
        let (table, found) = BlobTable::open(Storage::inline_on(disk).unwrap()).unwrap();
        RaftLog::open(table, &found).unwrap()
    }

    #[tokio::test]
    async fn the_last_index_that_can_be_is_one_as_well() {
        let recorder = Recorder::default();
        let (table, found) = BlobTable::open(Storage::eager_on(recorder.clone()).unwrap()).unwrap();
        let mut log = RaftLog::open(table, &found).unwrap();
        log.purge(entry(1, u64::MAX - 1, 1).log_id).await.unwrap();
        log.append([entry(1, u64::MAX, 2)], IOFlushed::noop()).await.unwrap();
        let content = recorder.flushed.lock().unwrap().last().unwrap().clone();
        assert_eq!(opened_again(&content).size(), (1, 100));
    }
}

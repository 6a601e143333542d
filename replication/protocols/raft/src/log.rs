//! The Raft log and vote. They are kept in memory, and also on disk if the node has storage.
//!
//! Reads are served from memory. Changes are written to disk in order, and flushed where Raft requires it: an
//! entry before it is reported as stored, and a vote before it is sent.
//!
//! An `inline` entry carries the bytes of its checkpoint. On disk, these bytes live in the chunk store, which
//! the state machine also uses, so they are stored only once. They are written before their entry and removed
//! after it, so an entry on disk never lacks its bytes.
//!
//! The log tracks its size. When it grows too large, [`super::RaftProtocol`] triggers a snapshot, after which
//! openraft purges the old entries.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EmptyNode, EntryPayload, LogState, Membership, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use replication::Blob;
use replication::blobs::{Blobs, PinnedBlob};
use storage::{Batch, Storage, StorageError};
use support::limit::Limit;

use super::types::{Entry, LogId, TypeConfig, Vote};

/// Limit on the checkpoint bytes in one replication message. A message always has at least one entry.
const READ_LIMIT_BYTES: Limit<usize> = Limit::new("append bytes", 4 * 1024 * 1024, 64);
/// Limit on the encoded entries in one replication message, not counting checkpoint bytes. The entries travel
/// in the head of a transport frame, so this is well below the maximum size of a head.
const READ_LIMIT_HEAD_BYTES: Limit<usize> = Limit::new("append head bytes", 512 * 1024, 256);

#[derive(Debug, Default)]
struct Content {
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    /// Pins that keep the checkpoint bytes of inline entries in the chunk store, by log index.
    pins: BTreeMap<u64, PinnedBlob>,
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

/// Database table of the log entries. The key is the log index, as 8 big-endian bytes.
pub(super) const ENTRIES: &str = "raft_log";
/// Database table that holds this node's vote, its pledge and the position of the last purged log entry.
pub(super) const STATE: &str = "raft_state";
pub(super) const VOTE: &[u8] = b"vote";
pub(super) const PURGED: &[u8] = b"purged";

/// Returns the checkpoint bytes that an entry carries.
pub(super) fn inline(entry: &Entry) -> Option<&Blob> {
    match &entry.payload {
        EntryPayload::Normal(command) => command.parameters.as_ref(),
        _ => None,
    }
}

/// The Raft log and vote of one node. Clones share the content.
#[derive(Debug, Clone, Default)]
pub(crate) struct RaftLog {
    content: Arc<Mutex<Content>>,
    disk: Option<(Storage, Blobs)>,
}

/// The size of a node's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogSize {
    /// The number of entries.
    pub entries: usize,
    /// The checkpoint bytes that the entries carry.
    pub inline_bytes: usize,
}

impl RaftLog {
    /// Loads the log from disk.
    ///
    /// # Errors
    /// An entry or its bytes are missing.
    pub(crate) async fn open(storage: Storage, blobs: Blobs) -> Result<Self, StorageError> {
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
                let lacking = || storage.damaged(format!("the log lacks bytes {digest}"));
                let pinned = blobs.get(digest).ok_or_else(lacking)?;
                // If the bytes are damaged, the entry carries only their digest, and peers supply them.
                command.parameters = pinned.load().await.ok();
                command.inline = command.parameters.is_some();
                // From now on only the entry's pin keeps the bytes, so they are released when the entry
                // leaves the log.
                pinned.unstage();
                content.pins.insert(next, pinned);
            }
            content.inline_bytes += inline_bytes(&entry);
            content.entries.insert(entry.index(), entry);
            next = next.saturating_add(1);
        }

        Ok(Self { content: Arc::new(Mutex::new(content)), disk: Some((storage, blobs)) })
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock()
    }

    fn storage(&self) -> Option<&Storage> {
        self.disk.as_ref().map(|(storage, _)| storage)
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

    /// The membership in the entry that initialized the group, as long as the log has no other entry.
    pub(crate) fn only_membership(&self) -> Option<Membership<u64, EmptyNode>> {
        match self.content().entries.last_key_value()? {
            (0, Entry { payload: EntryPayload::Membership(membership), .. }) => Some(membership.clone()),
            _ => None,
        }
    }

    /// Number of entries, and the checkpoint bytes in them.
    pub(crate) fn size(&self) -> LogSize {
        let content = self.content();
        LogSize { entries: content.entries.len(), inline_bytes: content.inline_bytes }
    }

    /// Writes `batch` and then releases the checkpoint bytes of the `removed` entries, so that no entry on
    /// disk refers to missing bytes.
    fn write(&self, batch: Batch, removed: Vec<PinnedBlob>) {
        if let Some(storage) = self.storage() {
            storage.write(batch);
        }
        drop(removed);
    }

    /// Inserts an entry, together with the pin that keeps its checkpoint bytes in the chunk store. If it
    /// overwrites an entry at the same index, returns that entry's pin.
    fn insert(
        &self,
        content: &mut Content,
        (entry, pinned): (Entry, Option<PinnedBlob>),
        batch: &mut Batch,
    ) -> Option<PinnedBlob> {
        let index = entry.index();
        if self.disk.is_some() {
            batch.put(ENTRIES, index.to_be_bytes().to_vec(), Storage::encode(&entry));
        }
        content.inline_bytes += inline_bytes(&entry);
        content.inline_bytes -= content.entries.insert(index, entry).as_ref().map_or(0, inline_bytes);
        let replaced = content.pins.remove(&index);
        content.pins.extend(pinned.inspect(PinnedBlob::save).map(|pinned| (index, pinned)));
        replaced
    }

    /// Removes the entries at `indexes`. Returns the pins on their checkpoint bytes, which the caller must
    /// keep until it has written `batch`.
    fn remove(content: &mut Content, indexes: impl RangeBounds<u64>, batch: &mut Batch) -> Vec<PinnedBlob> {
        let indexes: Vec<u64> = content.entries.range(indexes).map(|(index, _)| *index).collect();
        let removed: Vec<Entry> =
            indexes.into_iter().filter_map(|index| content.entries.remove(&index)).collect();
        for entry in &removed {
            content.inline_bytes -= inline_bytes(entry);
            batch.remove(ENTRIES, entry.index().to_be_bytes().to_vec());
        }
        removed.iter().filter_map(|entry| content.pins.remove(&entry.index())).collect()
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
        let mut bytes = 0;
        let mut heads = 0;
        let fits = |entry: &&Entry| {
            let first = heads == 0;
            bytes += inline_bytes(entry);
            heads += head_bytes(entry);
            first || (bytes <= READ_LIMIT_BYTES.get() && heads <= READ_LIMIT_HEAD_BYTES.get())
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
            // Write the vote ahead of any log entries that are held up by a full disk. This is safe because a
            // vote does not depend on any entry.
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
        // Do not wait for the disk queue to drain here, because that would block openraft's main task. The
        // code that proposes or receives entries has already waited, and has written the chunks of large
        // checkpoints.
        let mut prepared = Vec::new();
        for entry in entries {
            let pinned = match self.disk.as_ref().zip(inline(&entry)) {
                Some(((_, blobs), blob)) => Some(blobs.import(blob).await.map_err(io::Error::other)?),
                None => None,
            };
            prepared.push((entry, pinned));
        }

        {
            let mut content = self.content();
            let mut batch = Batch::default();
            let replaced = prepared
                .into_iter()
                .filter_map(|entry| self.insert(&mut content, entry, &mut batch))
                .collect();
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
    use replication::{Checkpoint, CheckpointId, Epoch, Metadata, NodeId, Phase, Slot};
    use storage::SimulatedDisk;

    use super::super::types::Command;
    use super::*;

    async fn open(storage: Storage) -> RaftLog {
        RaftLog::open(storage.clone(), Blobs::open(storage).unwrap()).await.unwrap()
    }

    fn entry(term: u64, index: u64, round: u64) -> Entry {
        let epoch = Epoch { counter: term, node: NodeId(1) };
        let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
        let checkpoint = Checkpoint::new(id, vec![round as u8; 100].into(), Metadata::new());
        let parameters = Some(checkpoint.blob().clone());
        let command = Command { record: checkpoint.record().clone(), inline: true, parameters };
        Entry::new(LogId::new_term_index(term, index), EntryPayload::Normal(command))
    }

    async fn rewrite(log: &mut RaftLog) -> io::Result<()> {
        log.append((0..4).map(|index| entry(1, index, index)), IOFlushed::noop()).await?;
        log.append([entry(2, 3, 7)], IOFlushed::noop()).await?;
        log.truncate_after(Some(entry(1, 1, 1).log_id)).await?;
        log.append([entry(3, 2, 9)], IOFlushed::noop()).await?;
        log.purge(entry(1, 1, 1).log_id).await
    }

    #[tokio::test]
    async fn entries_have_their_bytes_after_a_crash_at_any_flush() {
        for cut in 0.. {
            let disk = SimulatedDisk::default();
            let mut log = open(Storage::eager_on(disk.clone()).unwrap()).await;
            disk.cut_power_at(disk.operations() + cut);
            let outcome = rewrite(&mut log).await;

            let reopened = open(disk.image().open().unwrap()).await;
            if !disk.has_lost_power() {
                outcome.unwrap();
                assert_eq!(reopened.size(), LogSize { entries: 1, inline_bytes: 100 });
                assert!(cut > 20, "{cut} operations");
                break;
            }
        }
    }

    #[tokio::test]
    async fn an_entry_at_the_maximum_index_is_reloaded() {
        let disk = SimulatedDisk::default();
        let mut log = open(disk.open().unwrap()).await;
        log.purge(entry(1, u64::MAX - 1, 1).log_id).await.unwrap();
        log.append([entry(1, u64::MAX, 2)], IOFlushed::noop()).await.unwrap();
        disk.cut_power();
        assert_eq!(open(disk.open().unwrap()).await.size(), LogSize { entries: 1, inline_bytes: 100 });
    }
}

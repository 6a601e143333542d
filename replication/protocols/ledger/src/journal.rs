//! A member's on-disk state: the chain state, recent blocks, and the write-ahead log for the next block.
//!
//! ```text
//!   ledger            acknowledged checkpoints, by slot
//!   ledger_position   height, epoch and members; the last snapshot, compressed
//!   ledger_blocks     blocks with their certificates, by height
//!   ledger_log        votes and proposals for the next block
//! ```
//!
//! All changes that one block causes in these tables are written in one batch. A member flushes its log
//! before it sends a message, because it could otherwise contradict that message after a restart. On a node
//! without a disk, nothing is persisted.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use bytes::Bytes;
use replication::protocol::records::RecordTable;
use replication::protocol::{Acknowledged, CHECKPOINTS, NODE_STATE};
use replication::{Epoch, NodeId, Slot};
use storage::{Batch, Storage, StorageError};

use super::chain::{Chain, Position};
use super::history::{History, Snapshot};
use super::message::{Certified, Entry};

pub(super) const POSITION: &str = "ledger_position";
pub(super) const BLOCKS: &str = "ledger_blocks";
pub(super) const LOG: &str = "ledger_log";
pub(super) const POSITION_KEY: &[u8] = b"position";
const SNAPSHOT_KEY: &[u8] = b"snapshot";
/// Key of the epoch, which disaster recovery reads to seed a new cluster from one survivor.
const EPOCH_KEY: &[u8] = b"epoch";

/// Limit on a decompressed snapshot, whose row may come from a peer. It is above the size of any message.
const MAX_SNAPSHOT_BYTES: u64 = 1 << 30;

/// Reads and writes a member's persistent state. Does nothing if the member has no disk.
#[derive(Debug, Clone)]
pub(super) struct Journal(Option<(Storage, RecordTable)>);

/// The state that a member finds when it starts.
pub(super) struct Opened {
    pub(super) journal: Journal,

    pub(super) chain: Chain,
    pub(super) history: History,
    /// The write-ahead log for the next block, in order.
    pub(super) log: Vec<Entry>,
}

pub(super) fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// A snapshot repeats all retained records, and those of one slot usually have similar metadata.
fn compress(snapshot: &[u8]) -> Vec<u8> {
    let Ok(row) = zstd::bulk::compress(snapshot, 1) else { unreachable!("any bytes can be compressed") };
    row
}

fn decompress(row: &[u8]) -> io::Result<Vec<u8>> {
    let mut snapshot = Vec::new();
    zstd::Decoder::with_buffer(row)?.take(MAX_SNAPSHOT_BYTES).read_to_end(&mut snapshot)?;
    Ok(snapshot)
}

impl Journal {
    /// Loads the state of `node` from `storage`. If there is none, starts a new ledger whose initial members
    /// are `initial_members`.
    ///
    /// # Errors
    /// [`StorageError`]: the file belongs to another node, or its content is invalid.
    pub(super) async fn open(
        storage: Option<Storage>,
        node: NodeId,
        initial_members: BTreeSet<NodeId>,
        retained: usize,
    ) -> Result<Opened, StorageError> {
        let Some(storage) = storage else {
            let chain = Chain::bootstrap(initial_members, None, Acknowledged::new(retained));
            return Ok(Opened { journal: Self(None), chain, history: History::default(), log: Vec::new() });
        };
        let names: Vec<String> = initial_members.iter().map(NodeId::to_string).collect();
        storage.claim(node, &format!("the ledger of nodes {}", names.join(", "))).await?;

        let (table, rows) = RecordTable::open(&storage, CHECKPOINTS)?;
        let acknowledged = Acknowledged::of_rows(retained, rows);
        let positions: BTreeMap<Bytes, Bytes> = storage.load(POSITION)?.into_iter().collect();
        let chain = match positions.get(POSITION_KEY) {
            Some(position) => Chain::at(storage.decode::<Position>(position)?, acknowledged),
            None => {
                let epoch = storage.load(NODE_STATE)?.into_iter().find(|(key, _)| key[..] == *EPOCH_KEY);
                let epoch = epoch.map(|(_, epoch)| storage.decode::<Option<Epoch>>(&epoch)).transpose()?;
                Chain::bootstrap(initial_members, epoch.flatten(), acknowledged)
            }
        };
        let decode = |(_, block): (Bytes, Bytes)| storage.decode::<Certified>(&block);
        let blocks = storage.load(BLOCKS)?.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?;
        let snapshot = positions.get(SNAPSHOT_KEY).map(|row| decompress(row)).transpose();
        let snapshot =
            snapshot.map_err(|error| storage.damaged(format!("the ledger's snapshot: {error}")))?;
        let snapshot = snapshot.map(|snapshot| storage.decode(&snapshot)).transpose()?;
        let decode = |(_, entry): (Bytes, Bytes)| storage.decode::<Entry>(&entry);
        let log = storage.load(LOG)?.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?;
        let history = History::of(blocks, snapshot);
        Ok(Opened { journal: Self(Some((storage, table))), chain, history, log })
    }

    pub(super) fn is_durable(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn log(&self, number: u64, entry: &Entry) {
        let Some((storage, _)) = &self.0 else { return };
        let mut batch = Batch::default();
        batch.put(LOG, key(number), Storage::encode(entry));
        storage.write(batch);
    }

    /// Waits until all writes are on disk. If the disk is full, waits for free space.
    ///
    /// # Errors
    /// [`StorageError`]: the disk failed.
    pub(super) async fn flush(&self) -> Result<(), StorageError> {
        match &self.0 {
            Some((storage, _)) => storage.flush_retrying().await,
            None => Ok(()),
        }
    }

    /// Persists the state of `chain` after a new `block` or `snapshot`, including the checkpoints of the
    /// changed `slots`. Also deletes the blocks at the `discarded` heights, and the `logged` entries of the
    /// write-ahead log.
    pub(super) fn commit(
        &self,
        chain: &Chain,
        block: Option<&Certified>,
        slots: impl IntoIterator<Item = Slot>,
        discarded: &[u64],
        snapshot: Option<&Snapshot>,
        logged: u64,
    ) {
        let Some((storage, table)) = &self.0 else { return };
        let mut batch = Batch::default();
        for slot in slots {
            table.replace(&mut batch, slot, chain.acknowledged().row(slot));
        }
        batch.put(POSITION, POSITION_KEY, Storage::encode(&chain.position()));
        if let Some(snapshot) = snapshot {
            batch.put(POSITION, SNAPSHOT_KEY, compress(&Storage::encode(snapshot)));
        }
        if let Some(block) = block {
            batch.put(BLOCKS, key(block.height()), Storage::encode(block));
        }
        discarded.iter().for_each(|height| batch.remove(BLOCKS, key(*height)));
        (0..logged).for_each(|number| batch.remove(LOG, key(number)));
        storage.write(batch);

        let mut epoch = Batch::default();
        epoch.put(NODE_STATE, EPOCH_KEY, Storage::encode(&chain.epoch()));
        storage.write_priority(epoch);

        // Flush in the background, because disaster recovery finds only blocks that are on disk.
        storage.flush_then(drop);
    }

    /// Flushes the pending writes and closes the database file.
    pub(super) async fn close(&self) {
        if let Some((storage, _)) = &self.0 {
            storage.close().await;
        }
    }
}

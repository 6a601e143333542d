//! Disaster recovery: creates a new group from one node's storage after the old group has permanently lost
//! its majority.
//!
//! The recovered state is everything the node had applied, plus the later entries of its log. Keeping those
//! entries is safe: each was either acknowledged, or its writer was told that the outcome is unknown.
//! Checkpoints that were acknowledged without this node are lost. This module reads no other node and cannot
//! detect that loss, so the caller has to accept the risk.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use openraft::{EmptyNode, EntryPayload, Membership, RaftLogReader};
use replication::blobs::Blobs;
use replication::checkpoint::DEFAULT_RETAINED;
use replication::event::Silent;
use replication::protocol::records::{self, Slots};
use replication::protocol::{Admission, LogEnd};
use replication::store::refill::Salvaged;
use replication::store::{LogState, Survivor};
use replication::{NodeId, Record};
use storage::{Batch, Storage, StorageError};
use tokio::sync::mpsc;

use super::group::configurations;
use super::log::{ENTRIES, PURGED, RaftLog, STATE, VOTE};
use super::machine::{APPLIED, CHECKPOINTS, Machine};
use super::types::{Answer, LogId, StoredMembership, Vote};

/// The state of a Raft group on one surviving node, apart from its checkpoints.
#[derive(Debug)]
struct RaftState {
    applied: LogId,
    membership: StoredMembership,
    inline: bool,
    /// The newest term the node has seen.
    term: u64,
}

pub(super) fn read<'a>(
    storage: &'a Storage,
    found: &'a Blobs,
) -> BoxFuture<'a, Result<Option<Survivor>, StorageError>> {
    Box::pin(async move {
        let mut log = RaftLog::open(storage.clone(), found.clone()).await?;
        let (missing, _missed) = mpsc::unbounded_channel();
        // Replay the log against a separate chunk store, so that applying entries releases none of the
        // survivor's blobs.
        let machine = Machine::new(DEFAULT_RETAINED, Blobs::default(), Arc::new(Silent), missing);
        machine.load(storage, DEFAULT_RETAINED)?;
        let (applied, ..) = machine.applied();
        let next = applied.map_or(0, |applied| applied.index.saturating_add(1));

        // The replay applies retention, which may drop the last checkpoints whose bytes this node has.
        let mut fallbacks = found.fallbacks();
        machine.read(|acknowledged| fallbacks.extend(acknowledged.records().cloned()));
        let rest = log.try_get_log_entries(next..).await;
        for entry in rest.map_err(|error| storage.damaged(error.to_string()))? {
            let record = match &entry.payload {
                EntryPayload::Normal(command) => Some(command.record.clone()),
                _ => None,
            };
            if matches!(machine.apply_entry(entry), Answer::Admitted(Admission::New)) {
                fallbacks.extend(record);
            }
        }

        let (applied, membership, inline) = machine.applied();
        let Some(applied) = applied else { return Ok(None) };
        let term = log.term().max(applied.committed_leader_id().term);
        let records: Vec<Record> = machine.read(|acknowledged| acknowledged.records().cloned().collect());
        let state = RaftState { applied, membership, inline, term };
        Ok(Some(Survivor::new(Salvaged::of(records, fallbacks, found), state)))
    })
}

impl LogState for RaftState {
    fn end(&self) -> LogEnd {
        LogEnd {
            last_term: self.applied.committed_leader_id().term,
            last_index: self.applied.index,
            term: self.term,
            configurations: configurations(self.membership.membership()),
        }
    }

    fn alone(&self, storage: &Storage, records: &Slots, node: NodeId) -> Result<Batch, StorageError> {
        let mut batch = Batch::default();
        for table in [ENTRIES, CHECKPOINTS] {
            storage.load(table)?.into_iter().for_each(|(key, _)| batch.remove(table, key));
        }
        records::put(&mut batch, CHECKPOINTS, records.values().flatten());

        let voters = Membership::<u64, EmptyNode>::new_with_defaults(vec![[node.0].into()], []);
        let membership = StoredMembership::new(Some(self.applied), voters);
        let applied = Storage::encode(&(Some(self.applied), membership, self.inline));
        batch.put(APPLIED, APPLIED.as_bytes(), applied);
        batch.put(STATE, PURGED, Storage::encode(&self.applied));

        // Record a vote for the node itself in the newest known term, as if it had lost an election. Every
        // leader of the new group then has a later term than the old leaders that the survivor knew.
        batch.put(STATE, VOTE, Storage::encode(&Vote::new(self.term, node.0)));
        Ok(batch)
    }
}

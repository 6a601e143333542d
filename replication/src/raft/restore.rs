//! Restores a node's state from its storage when it starts.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::config::RaftConfig;
use super::log::RaftLog;
use super::machine::Machine;
use crate::blobs::Blobs;
use crate::checkpoint::{NodeId, Record};
use crate::event::Observer;
use crate::storage::{Storage, StorageError};

/// Loads the state from `storage`, or creates an empty one in memory.
pub(super) async fn restore(
    local: NodeId,
    config: &RaftConfig,
    (storage, blobs): (Option<Storage>, &Blobs),
    observer: Arc<dyn Observer>,
    missing: mpsc::UnboundedSender<Record>,
) -> Result<(RaftLog, Machine), StorageError> {
    let machine = Machine::new(config.retained, blobs.clone(), observer, missing);
    let Some(storage) = storage else { return Ok((RaftLog::default(), machine)) };
    let nodes: Vec<String> = config.nodes.iter().map(NodeId::to_string).collect();
    storage.claim(local, &format!("the Raft group of nodes {}", nodes.join(", "))).await?;
    let log = RaftLog::open(storage.clone(), blobs.clone()).await?;
    let machine = machine.resume(storage, config.retained)?;
    machine.request_missing();
    Ok((log, machine))
}

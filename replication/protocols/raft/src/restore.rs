//! Restores a node's state from its storage when it starts.

use std::sync::Arc;

use replication::blobs::Blobs;
use replication::event::Observer;
use replication::{NodeId, Record};
use storage::{Storage, StorageError};
use tokio::sync::mpsc;

use super::config::{Electorate, RaftConfig};
use super::log::RaftLog;
use super::machine::Machine;

/// Loads the state from `storage`, or creates an empty one in memory.
pub(super) async fn restore(
    local: NodeId,
    config: &RaftConfig,
    storage: Option<Storage>,
    blobs: &Blobs,
    observer: Arc<dyn Observer>,
    missing: mpsc::UnboundedSender<Record>,
) -> Result<(RaftLog, Machine), StorageError> {
    let machine = Machine::new(config.common.retained, blobs.clone(), observer, missing);
    let Some(storage) = storage else { return Ok((RaftLog::default(), machine)) };

    // The storage records this description of the group, and refuses to open later under a different one. If
    // the cluster has a name and all nodes vote, omit the node list, so that the storage stays usable when
    // the configured nodes change.
    let group = if config.electorate == Electorate::AllNodes && storage.has_cluster_name()? {
        "a Raft group of all nodes".into()
    } else {
        let nodes: Vec<String> = config.common.nodes.iter().map(NodeId::to_string).collect();
        format!("the Raft group of nodes {}", nodes.join(", "))
    };
    storage.claim(local, &group).await?;

    let log = RaftLog::open(storage.clone(), blobs.clone()).await?;
    let machine = machine.resume(storage, config.common.retained)?;
    machine.request_missing();
    Ok((log, machine))
}

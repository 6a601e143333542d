//! Saves a node's state to disk and restores it at startup: its election promises (votes), the cluster's
//! members, and the checkpoints that it holds.
//!
//! This module does not use the network, and stores the promises without interpreting them.

use std::collections::VecDeque;

use replication::blobs::Blobs;
use replication::blobs::storage::{Storage, StorageError};
use replication::checkpoint::{NodeId, Slot};
use replication::store::archive::{Archive, Opened};
use replication::store::members::{self, Members};

use super::announce::Announcement;
use super::catalogue::Catalogue;
use super::config::GossipConfig;
use super::election::Promises;

/// Database key under which the node's election promises (votes) are stored.
pub(super) const PROMISES: &str = "promises";
/// Key of the restart counter on disk.
const LIFE: &str = "life";

/// The state that a node starts with.
pub(super) struct Recovered {
    pub(super) archive: Archive,

    pub(super) catalogue: Catalogue,
    pub(super) promises: Promises,
    pub(super) members: Members,
    /// The restart counter, by which peers tell this node's profile from that of an earlier start.
    /// It begins at 1 and grows with every start. Always 0 if the node has no disk.
    pub(super) life: u64,
}

impl Recovered {
    /// Reads the state of `local` from `storage` and increments its restart counter.
    ///
    /// # Errors
    /// [`StorageError`]: a file of another node or cluster, inconsistent rows, or a disk that cannot be
    /// written.
    pub(super) async fn read(
        config: &GossipConfig,
        local: NodeId,
        joins: bool,
        storage: Option<Storage>,
        blobs: &Blobs,
    ) -> Result<Self, StorageError> {
        let nodes: Vec<String> = config.common.nodes.iter().map(NodeId::to_string).collect();
        // This label is compared with the one on disk, so its wording must not change.
        let cluster =
            format!("gossip among nodes {} with {} replicas", nodes.join(", "), config.options.replicas);
        // A store that was rebuilt from its peers has lost its restart counter, but the peers remember the
        // old values. The new counter must exceed those values, so its upper 32 bits hold the number of
        // rebuilds (`incarnation`).
        let incarnation = storage.as_ref().map_or(Ok(0), Storage::incarnation)?;
        let Opened { archive, rows } = Archive::open(storage, blobs, local, &cluster).await?;

        let mut catalogue = Catalogue::new(config.common.retained);
        for record in rows.into_values().flatten() {
            let announced = Announcement::from(&record);
            catalogue.learn(announced, None);
            catalogue.describe(announced.id, record.metadata);
            if !blobs.holds(record.digest) {
                return Err(archive.damaged(format!("the bytes of {} are gone", record.id)));
            }
            catalogue.arrived(record.digest, local);
        }

        let promises = archive.load_state(PROMISES)?.unwrap_or_default();
        let initial =
            || if joins { Members::unknown() } else { Members::initial(config.common.nodes.clone()) };
        let members = archive.load_state(members::STATE_KEY)?.unwrap_or_else(initial);
        let life = if archive.is_durable() {
            archive.load_state::<u64>(LIFE)?.unwrap_or(u64::from(incarnation) << 32) + 1
        } else {
            0
        };

        archive.save_state(LIFE, &life);
        archive.flush_state().await?;
        Ok(Self { archive, catalogue, promises, members, life })
    }
}

/// Queues this node's election promises for writing to disk. They are durable after the next flush.
pub(super) fn keep_promises(archive: &Archive, promises: Promises) {
    archive.save_state(PROMISES, &promises);
}

/// Queues the membership configuration for writing to disk. It is durable after the next flush.
pub(super) fn keep_members(archive: &Archive, members: &Members) {
    archive.save_state(members::STATE_KEY, members);
}

/// Updates the on-disk list of the checkpoints that this node holds in `slot`.
pub(super) fn keep_slot(archive: &Archive, catalogue: &Catalogue, slot: Slot) {
    if archive.is_durable() {
        let records: VecDeque<_> = catalogue.held(slot).collect();
        archive.keep(slot, Some(&records));
    }
}

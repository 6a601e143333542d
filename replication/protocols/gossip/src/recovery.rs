//! Saves a node's state to disk and restores it at startup: its election promises (votes), the cluster's
//! members, and the checkpoints that it holds.
//!
//! This module does not use the network, and stores the promises without interpreting them.

use replication::NodeId;
use replication::protocol::members::{self, Members};
use replication::protocol::{Archive, Context, Retained};
use storage::{Storage, StorageError};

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
    pub(super) retained: Retained,
    pub(super) catalogue: Catalogue,
    pub(super) promises: Promises,
    pub(super) members: Members,
    /// The restart counter, by which peers tell this node's profile from that of an earlier start.
    /// It begins at 1 and grows with every start. Always 0 if the node has no disk.
    pub(super) life: u64,
}

impl Recovered {
    /// Reads this node's state from its disk and increments its restart counter.
    ///
    /// # Errors
    /// [`StorageError`]: a file of another node or cluster, inconsistent rows, or a disk that cannot be
    /// written.
    pub(super) async fn read(config: &GossipConfig, context: &Context) -> Result<Self, StorageError> {
        let nodes: Vec<String> = config.common.nodes.iter().map(NodeId::to_string).collect();
        // This label is compared with the one on disk, so its wording must not change.
        let cluster =
            format!("gossip among nodes {} with {} replicas", nodes.join(", "), config.options.write_quorum);
        // A store that was rebuilt from its peers has lost its restart counter, but the peers remember the
        // old values. The new counter must exceed those values, so its upper 32 bits hold the number of
        // rebuilds (`incarnation`).
        let incarnation = context.storage.as_ref().map_or(Ok(0), Storage::incarnation)?;
        let (retained, archive) = Retained::open(context, &cluster).await?;

        let mut catalogue = Catalogue::new(config.common.retained);
        for record in retained.records() {
            let announced = Announcement::from(&record);
            catalogue.learn(announced, None);
            catalogue.describe(announced.id, record.metadata);
            if !context.blobs().holds(record.digest) {
                return Err(archive.damaged(format!("the bytes of {} are gone", record.id)));
            }
            catalogue.arrived(record.digest, context.local());
        }

        let promises = archive.load_state(PROMISES)?.unwrap_or_default();
        let initial =
            || if context.joins { Members::unknown() } else { Members::initial(config.common.nodes.clone()) };
        let members = archive.load_state(members::STATE_KEY)?.unwrap_or_else(initial);
        let life = if archive.is_durable() {
            archive.load_state::<u64>(LIFE)?.unwrap_or(u64::from(incarnation) << 32) + 1
        } else {
            0
        };

        archive.save_state(LIFE, &life);
        archive.flush_state().await?;
        Ok(Self { archive, retained, catalogue, promises, members, life })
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

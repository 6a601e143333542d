//! The disk space that jobs take, and that the hosts have left.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use replication::checkpoint::RETAIN_KEY;
use replication::{CheckpointStoreExt as _, Digest, NodeId};
use storage::RESERVED_BYTES;
use tokio::time::timeout;

use super::{JobName, Jobs, REQUEST_TAG, Request, queue};
use crate::rpc;

impl Jobs {
    /// Returns how many bytes each of `jobs` holds in this host's store: its checkpoints, its submitted app and
    /// its history. What they have in common counts once.
    pub(crate) fn held_bytes<'a>(&self, jobs: impl Iterator<Item = &'a JobName>) -> Vec<u64> {
        let records = self.store().known();
        let newest: BTreeMap<_, _> = records.iter().map(|record| (record.id.slot, record)).collect();

        let of_job = |job: &JobName| {
            let slots = [job.slot(), job.history_slot(), queue::Kind::App.slot(job)];
            let mut digests = Vec::new();
            for record in slots.iter().filter_map(|slot| newest.get(slot)) {
                let retained = record.metadata.get(RETAIN_KEY).into_iter().flat_map(|list| list.split(','));
                digests.extend(retained.filter_map(Digest::from_hex));
                digests.push(record.digest);
            }
            self.store().blobs().distinct_bytes(&digests)
        };
        jobs.map(of_job).collect()
    }

    /// Returns the least free space, in bytes, on the disks of this host and of the hosts that answer in time.
    pub async fn least_free_bytes(&self) -> Option<u64> {
        self.free_bytes_of_peers().await.into_values().chain(self.node.free_disk_bytes()).min()
    }

    async fn free_bytes_of_peers(&self) -> BTreeMap<NodeId, u64> {
        let transport = &*self.node.planes.learning;
        let peers = self.connected().borrow().clone();
        let ask = async |peer| {
            let answer = rpc::send(transport, peer, rpc::encode(REQUEST_TAG, &Request::FreeBytes));
            let free_bytes =
                rpc::typed::<Option<u64>>(timeout(rpc::REPLY_TIMEOUT, answer).await.ok()?.ok()?).ok()??;
            Some((peer, free_bytes))
        };
        join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Transfers leadership to the voter with the most free space, because a leader must store every checkpoint.
    /// Returns whether it has. That voter must have clearly more, so that full hosts do not pass leadership around.
    pub(super) async fn yield_to_larger_disk(&self) -> bool {
        let Some(own_bytes) = self.node.free_disk_bytes() else { return false };
        let candidates = self.store().candidates();

        let mut peers = self.free_bytes_of_peers().await;
        peers
            .retain(|peer, free_bytes| candidates.contains(peer) && *free_bytes > own_bytes + RESERVED_BYTES);
        let successor = peers.into_iter().max_by_key(|(_, free_bytes)| *free_bytes).map(|(peer, _)| peer);
        successor.is_some() && self.step_down(successor).await.is_ok()
    }
}

//! Sends a blob from one node to many in the background, with the [`Strategy`] that is expected to be fastest.
//!
//! Stores do so for checkpoints, and a [`Courier`](super::Courier) for an application's blobs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::push::Outgoing;
use super::strategy::{Estimates, Links, Strategy};
use super::{RETRY_PAUSE, TRANSFER_GRACE, Transfers, locked, stall_timeout};
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, Digest, NodeId};
use crate::support::limit::Limit;

/// Maximum number of unfinished relayed transfers per slot. Starting another one cancels the oldest.
const MAX_TRANSFERS: Limit<usize> = Limit::new("swarms per slot", 4, 1);

/// A running transfer to several receivers. Dropping it cancels the transfer; receivers keep the chunks that have arrived.
#[derive(Debug)]
pub struct Transfer {
    digest: Digest,
    /// The receivers that have the blob, or for which the transfer has failed.
    reached: watch::Receiver<BTreeSet<NodeId>>,
    /// The task that runs the transfer. `None` if it was never started because the store was closed.
    task: Option<AbortHandle>,
}

impl Transfer {
    /// Waits until `receiver` has the blob, or will not get it.
    pub async fn reached(&self, receiver: NodeId) {
        // An error means that the transfer has ended, so there is nothing left to wait for.
        let _ = self.reached.clone().wait_for(|reached| reached.contains(&receiver)).await;
    }

    fn is_running(&self) -> bool {
        self.task.as_ref().is_some_and(|task| !task.is_finished())
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

impl Transfers {
    fn links(&self) -> Links {
        locked(&self.uplink).links(self.timers.median_round_trip())
    }

    /// Estimates how long this node would now take to send `blob` to `receivers`.
    pub(super) fn estimates(&self, blob: &PinnedBlob, receivers: &[NodeId]) -> Estimates {
        let chunks = blob.manifest().map_or(1, |manifest| manifest.chunks().len());
        let links = self.links();
        let longest = receivers.iter().map(|node| self.timers.round_trip(*node)).max().unwrap_or_default();
        let links = Links { straggler_delay: longest.saturating_sub(links.round_trip), ..links };
        Estimates::of(self.exchange, blob.size(), chunks, receivers.len(), links)
    }

    /// Starts a relayed transfer of a checkpoint that this node writes, if that is faster than direct sends and no
    /// courier has announced the blob. Returns whether the bytes are on their way by either route. The protocol then
    /// waits for them to reach the replicas, instead of sending them itself.
    pub fn spread(self: &Arc<Self>, checkpoint: &Checkpoint<PinnedBlob>, receivers: Vec<NodeId>) -> bool {
        let strategy = self.estimates(checkpoint.blob(), &receivers).fastest();
        self.spread_by(Some(strategy).filter(|it| *it != Strategy::Direct), checkpoint, receivers)
    }

    /// Like [`spread`](Self::spread), for a protocol whose nodes otherwise pull the checkpoint from each other. Such
    /// pulls form a tree already, so only a swarm can be faster.
    pub fn spread_instead_of_pulls(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        receivers: Vec<NodeId>,
    ) -> bool {
        let is_faster = self.estimates(checkpoint.blob(), &receivers).swarm_beats_tree();
        self.spread_by(is_faster.then_some(Strategy::Swarm), checkpoint, receivers)
    }

    fn spread_by(
        self: &Arc<Self>,
        strategy: Option<Strategy>,
        checkpoint: &Checkpoint<PinnedBlob>,
        receivers: Vec<NodeId>,
    ) -> bool {
        let id = checkpoint.id();
        let blob = checkpoint.blob();
        if self.blobs.announced().contains(&blob.digest()) {
            return true;
        }
        let Some(strategy) = strategy else { return false };

        let mut spreading = locked(&self.spreading);
        spreading.retain(|_, transfers| {
            transfers.retain(Transfer::is_running);
            !transfers.is_empty()
        });

        let transfers = spreading.entry(id.slot).or_default();
        // A write that timed out is retried, so its transfer may be running already.
        if transfers.iter().all(|transfer| transfer.digest != blob.digest()) {
            transfers.push_back(self.start_transfer(
                self.outgoing(blob.clone(), Some(id)),
                receivers,
                strategy,
            ));
            transfers.drain(..transfers.len().saturating_sub(MAX_TRANSFERS.get()));
        }
        true
    }

    /// Sends `outgoing` to `receivers` in the background.
    pub(super) fn start_transfer(
        self: &Arc<Self>,
        outgoing: Outgoing,
        receivers: Vec<NodeId>,
        strategy: Strategy,
    ) -> Transfer {
        let digest = outgoing.blob.digest();
        let (reached, watching) = watch::channel(BTreeSet::new());
        let idle = stall_timeout(outgoing.blob.size()) * receivers.len() as u32;
        let transfers = self.clone();
        let task = self.relay.spawn(async move {
            let on_reached = |node| reached.send_modify(|reached| reached.extend([node]));
            let sending = transfers.send_to_all(&outgoing, receivers, strategy, &on_reached);
            tokio::select! {
                biased;
                _ = transfers.timers.transfer(None, idle, sending) => {}
                () = transfers.obsolete(&outgoing) => {}
            }
        });
        Transfer { digest, reached: watching, task }
    }

    async fn send_to_all(
        self: &Arc<Self>,
        outgoing: &Outgoing,
        receivers: Vec<NodeId>,
        strategy: Strategy,
        on_reached: &(dyn Fn(NodeId) + Sync),
    ) {
        let left = match strategy {
            Strategy::Direct => receivers,
            Strategy::Tree => {
                let Links { round_trip, single_bytes_per_s, total_bytes_per_s, .. } = self.links();
                let sending =
                    |bytes_per_s| Duration::from_secs_f64(outgoing.blob.size() as f64 / bytes_per_s);
                let step = single_bytes_per_s.or(total_bytes_per_s).map(|rate| round_trip + sending(rate));
                self.send_down_tree(outgoing, receivers, step, on_reached).await
            }
            Strategy::Swarm => return self.send_in_swarm(outgoing, &receivers, on_reached).await,
        };
        let push = async |receiver| {
            self.push_unless_gone(receiver, outgoing, false).await;
            on_reached(receiver);
        };
        join_all(left.into_iter().map(push)).await;
    }

    /// Like [`push`](Self::push), but gives up once `receiver` has been disconnected for [`TRANSFER_GRACE`]. A node
    /// that returns later needs the checkpoint that is the newest by then, and this one would compete with it.
    pub(super) async fn push_unless_gone(
        self: &Arc<Self>,
        receiver: NodeId,
        outgoing: &Outgoing,
        is_offered: bool,
    ) {
        let mut connected = self.transport.connected();
        let gone = async {
            while connected.wait_for(|peers| !peers.contains(&receiver)).await.is_ok() {
                let returned = connected.wait_for(|peers| peers.contains(&receiver));
                if tokio::time::timeout(TRANSFER_GRACE, returned).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            _ = self.push(receiver, outgoing, is_offered, RETRY_PAUSE) => {}
            () = gone => {}
        }
    }
}

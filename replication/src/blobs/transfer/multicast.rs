//! Sends a blob from one node to many in the background, with the [`Strategy`] that is expected to be fastest.
//!
//! Stores do so for checkpoints, and a [`Courier`](super::Courier) for an application's blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::options::Exchange;
use super::push::{Opening, Outgoing};
use super::strategy::{Estimates, Links, Strategy};
use super::{TRANSFER_GRACE, Transfers, locked, stall_timeout};
use crate::blobs::{PinnedBlob, Sender};
use crate::checkpoint::NodeId;

/// A running transfer to several receivers. Dropping it cancels the transfer; receivers keep the chunks that have arrived.
#[derive(Debug)]
pub struct Transfer {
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
    pub(super) fn estimates(&self, exchange: Exchange, blob: &PinnedBlob, receivers: &[NodeId]) -> Estimates {
        let chunks = blob.manifest().map_or(1, |manifest| manifest.chunks().len());
        let links = self.links();
        let longest = receivers.iter().map(|node| self.timers.round_trip(*node)).max().unwrap_or_default();
        let links = Links { straggler_delay: longest.saturating_sub(links.round_trip), ..links };
        Estimates::of(exchange, blob.size(), chunks, receivers.len(), links)
    }

    /// Sends `outgoing` to `receivers` in the background. Those to which this node is already sending it get
    /// only what they lack afterwards.
    pub(super) fn start_transfer(
        self: &Arc<Self>,
        outgoing: Outgoing,
        receivers: Vec<NodeId>,
        strategy: Strategy,
        sender: Sender,
    ) -> Transfer {
        let digest = outgoing.blob.digest();
        let (reached, watching) = watch::channel(BTreeSet::new());
        let idle = stall_timeout(outgoing.blob.size()) * receivers.len() as u32;
        // The offer of a small blob carries all its bytes, so let the store go first and then ask.
        let is_small = outgoing.blob.manifest().is_none();
        let opening = if is_small { Opening::Ask } else { Opening::Offer };
        let defers =
            is_small && sender == Sender::Courier && self.blobs.outbound().is_delivered(digest, &receivers);
        let claim = |node: &NodeId| Some((*node, self.blobs.try_claim(digest, *node, sender)?));
        let claims: BTreeMap<_, _> = receivers.iter().filter(|_| !defers).filter_map(claim).collect();
        let (free, busy): (Vec<_>, Vec<_>) =
            receivers.into_iter().partition(|node| claims.contains_key(node));

        let transfers = self.clone();
        let task = self.relay.spawn(async move {
            let claims = Mutex::new(claims);
            let on_reached = |node| {
                transfers.blobs.outbound().record_sent(digest, node);
                locked(&claims).remove(&node);
                reached.send_modify(|reached| reached.extend([node]));
            };
            let complete = async |node| {
                let _claim = transfers.blobs.claim(digest, node, sender).await;
                transfers.push_unless_gone(node, &outgoing, opening.clone()).await;
                on_reached(node);
            };
            let sending = join(
                transfers.send_to_all(&outgoing, free, strategy, &on_reached),
                join_all(busy.into_iter().map(complete)),
            );
            tokio::select! {
                biased;
                _ = transfers.timers.transfer(None, idle, sending) => {}
                () = transfers.obsolete(&outgoing) => {}
            }
        });
        Transfer { reached: watching, task }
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
            self.push_unless_gone(receiver, outgoing, Opening::Offer).await;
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
        opening: Opening,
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
            _ = self.push(receiver, outgoing, opening) => {}
            () = gone => {}
        }
    }
}

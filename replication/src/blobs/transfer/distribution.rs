//! Sends the bytes of a write to its replicas, until enough of them have verified and stored the bytes.
//!
//! A replica counts only once it has answered for this write, even if it has received the same bytes before.
//! The bytes themselves are not sent twice. The caller defines the quorum, so this module works with any
//! replication protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::push::Outgoing;
use super::{MAX_PROVISION_TIMEOUT, Transfers, locked, provision_timeout, stall_timeout};
use crate::acknowledged::Acknowledged;
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, Digest, NodeId, Record};
use crate::error::StoreError;
use crate::support::limit::Limit;

/// Limit on the bytes of acknowledged writes that are still being sent to one slow node. Above the limit,
/// further writes skip that node. The node fetches the retained checkpoints itself once it has caught up.
const MAX_BACKLOG_BYTES: Limit<u64> = Limit::new("push backlog", 16 * 1024 * 1024, 1);

/// The blob and receiver of each running push.
type Pushes = Arc<Mutex<Vec<(Digest, NodeId)>>>;

/// Marks a push as running until it is dropped.
struct Push(Pushes, (Digest, NodeId));

impl Push {
    fn begin(pushes: Pushes, digest: Digest, peer: NodeId) -> Self {
        locked(&pushes).push((digest, peer));
        Self(pushes, (digest, peer))
    }
}

impl Drop for Push {
    fn drop(&mut self) {
        let mut pushes = locked(&self.0);
        if let Some(at) = pushes.iter().position(|push| *push == self.1) {
            pushes.swap_remove(at);
        }
    }
}

/// Whether an acknowledged checkpoint has the same bytes as a write, so that peers may have them already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Known {
    /// The newest checkpoint of the slot has the same bytes, which may still be on their way to some peers.
    newest: bool,
    /// Some retained checkpoint, in any slot, has the same bytes.
    any: bool,
}

impl Known {
    pub fn of(record: &Record, acknowledged: &Acknowledged) -> Self {
        let newest = acknowledged.newest(record.id.slot).is_some_and(|newest| newest.digest == record.digest);
        Self { newest, any: acknowledged.refers_to(record.digest) }
    }
}

/// Distributes the bytes of this node's writes.
#[derive(Debug)]
pub struct Distribution {
    transfers: Arc<Transfers>,
    /// Pause before a push to an unreachable node is repeated.
    pause: Duration,
    pushes: Pushes,
    background: Mutex<JoinSet<()>>,
    /// For each peer, the transfers that are still running after their write has reached its quorum, with
    /// their sizes in bytes.
    backlogs: Mutex<BTreeMap<NodeId, Vec<(AbortHandle, u64)>>>,
}

impl Distribution {
    pub fn new(transfers: Arc<Transfers>, pause: Duration) -> Self {
        Self {
            transfers,
            pause,
            pushes: Pushes::default(),
            background: Mutex::default(),
            backlogs: Mutex::default(),
        }
    }

    /// Sends the bytes to all `receivers`. Returns the replicas, including this node, as soon as `enough`
    /// accepts them. The remaining transfers continue in the background. The caller sets the timeout.
    ///
    /// # Errors
    /// If all transfers have finished and too few have succeeded: [`StoreError::DiskFull`] if a receiver
    /// reported a full disk, otherwise [`StoreError::Unavailable`].
    pub async fn distribute(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        known: Known,
        receivers: &BTreeSet<NodeId>,
        enough: impl Fn(&BTreeSet<NodeId>) -> bool,
    ) -> Result<Vec<NodeId>, StoreError> {
        let record = checkpoint.record();
        let transport = &self.transfers.transport;
        let digest = record.digest;
        *locked(&self.transfers.led_epoch) = Some(record.id.epoch);

        // An offer of a small blob carries all its bytes, so ask first if the peers may have them already.
        let asks_first = known.any && checkpoint.blob().manifest().is_none();
        let others = receivers.iter().copied().filter(|node| *node != transport.local() && !asks_first);
        let is_under_way = self.transfers.spread(checkpoint, others.collect());

        let outgoing = self.transfers.outgoing(checkpoint.blob().clone(), Some(record.id));
        let mut replicas = BTreeSet::from([transport.local()]);
        let wait = match is_under_way {
            true => Some(provision_timeout(record.bytes, transport.connected().borrow().len() + 1)),
            false if known.any => Some(Duration::ZERO),
            false => None,
        };

        let mut deliveries = JoinSet::new();
        let mut handles = Vec::new();
        let has_quorum = Arc::new(AtomicBool::new(false));
        for peer in receivers.difference(&replicas).copied() {
            let is_pushed = known.newest && locked(&self.pushes).contains(&(digest, peer));
            let in_progress = is_pushed.then(|| provision_timeout(record.bytes, receivers.len()));
            let delivery = self.deliver(peer, outgoing.clone(), in_progress.or(wait), has_quorum.clone());
            handles.push((peer, deliveries.spawn(delivery)));
        }

        while !enough(&replicas) {
            match deliveries.join_next().await {
                Some(delivered) => replicas.extend(delivered.ok().flatten()),
                None => return Err(self.shortfall(receivers, &replicas).await),
            }
        }

        has_quorum.store(true, Ordering::Relaxed);
        self.limit_backlogs(handles, record.bytes);
        self.background().spawn(async move { while deliveries.join_next().await.is_some() {} });
        Ok(replicas.into_iter().collect())
    }

    /// Returns the error of a write whose bytes have reached only `replicas`, although all transfers to
    /// `receivers` have ended.
    async fn shortfall(&self, receivers: &BTreeSet<NodeId>, replicas: &BTreeSet<NodeId>) -> StoreError {
        if let Some(full) = receivers.difference(replicas).find(|peer| self.transfers.is_full(**peer)) {
            let reason = format!("node {full} has no room, and too few other nodes stored the bytes");
            return StoreError::DiskFull { reason };
        }
        // Wait before failing, so that the caller's write timeout can expire first and report its more
        // specific error. Limit the wait, because that timeout restarts on any traffic and so may never
        // expire.
        tokio::time::sleep(2 * stall_timeout(0)).await;
        let stored = replicas.len();
        let asked = receivers.union(replicas).count();
        StoreError::Unavailable { reason: format!("only {stored} of {asked} nodes stored the bytes") }
    }

    /// Cancels those `deliveries` whose receiver already has a backlog of more than [`MAX_BACKLOG_BYTES`].
    /// Adds each other delivery, of size `bytes`, to its receiver's backlog.
    fn limit_backlogs(&self, deliveries: Vec<(NodeId, AbortHandle)>, bytes: u64) {
        let mut backlogs = self.backlogs.lock().unwrap_or_else(PoisonError::into_inner);
        for (peer, delivery) in deliveries {
            let backlog = backlogs.entry(peer).or_default();
            backlog.retain(|(earlier, _)| !earlier.is_finished());
            if backlog.len() > 1
                && backlog.iter().map(|(_, bytes)| bytes).sum::<u64>() > MAX_BACKLOG_BYTES.get()
            {
                delivery.abort();
            } else {
                backlog.push((delivery, bytes));
            }
        }
    }

    /// Ensures that `peer` has the bytes of `outgoing`, and returns `peer` on success. Set `wait` if the
    /// bytes may already be on their way, for example from the application. This node then sends them only if
    /// that transfer makes no progress for the duration `wait`.
    fn deliver(
        &self,
        peer: NodeId,
        outgoing: Outgoing,
        wait: Option<Duration>,
        has_quorum: Arc<AtomicBool>,
    ) -> impl Future<Output = Option<NodeId>> + Send + 'static {
        let transfers = self.transfers.clone();
        let pause = self.pause;
        let push = Push::begin(self.pushes.clone(), outgoing.blob.digest(), peer);

        async move {
            let _push = push;
            let mut received = false;
            if let Some(mut timeout) = wait {
                loop {
                    let begun = Instant::now();
                    let before = transfers.timers().progress(None);
                    received = tokio::select! {
                        biased;
                        received = transfers.wait_for_delivery(peer, &outgoing, timeout) => received,
                        () = transfers.obsolete(&outgoing) => return None,
                    };

                    let waited =
                        !timeout.is_zero() && begun.elapsed() >= timeout.min(MAX_PROVISION_TIMEOUT.get());
                    if received || !waited || transfers.timers().progress(None) == before {
                        break;
                    }
                    // Stop waiting once the write has its quorum, because any further progress may belong to
                    // later writes. The peer fetches any missing bytes itself.
                    if has_quorum.load(Ordering::Relaxed) {
                        return None;
                    }
                    // The wait timed out although data is still moving, so the link is slow. Wait again with
                    // a longer timeout.
                    timeout = transfers.timers().reply_timeout(timeout.max(stall_timeout(0)));
                }
            }

            if !received && !transfers.push(peer, &outgoing, false, pause).await {
                return None;
            }
            Some(peer)
        }
    }

    fn background(&self) -> MutexGuard<'_, JoinSet<()>> {
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        while background.try_join_next().is_some() {}
        background
    }

    /// Cancels the transfers of earlier writes.
    pub fn close(&self) {
        self.background().abort_all();
        self.transfers.close();
    }
}

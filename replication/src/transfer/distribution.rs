//! Sends the bytes of a write to the nodes that store it, until enough of them have verified them.
//!
//! Pushes are remembered by digest, so that the same bytes are not sent twice to a node: a write whose outcome is
//! unknown is repeated, and two slots may have the same bytes. This module knows neither a protocol nor its quorums.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use super::push::Outgoing;
use super::{MAX_PROVISION_TIMEOUT, Transfers, provision_timeout, stall_timeout};
use crate::acknowledged::Acknowledged;
use crate::blobs::{GRACE, PinnedBlob};
use crate::checkpoint::{Checkpoint, Digest, NodeId, Record};
use crate::error::StoreError;
use crate::store::Carrier;

/// Number of digests whose pushes are remembered: more than the tensors and metadata of a round.
const PUSHES_REMEMBERED: usize = 64;

/// Limit on the bytes of acknowledged writes that are still being sent to one node. Further writes skip that
/// node, which pulls what is still retained once it has caught up.
const MAX_BACKLOG_BYTES: u64 = 16 * 1024 * 1024;

/// The pushes of this node, by digest.
#[derive(Clone, Default)]
struct Pushes(Arc<Mutex<VecDeque<(Digest, PushStates)>>>);

/// The pushes of one digest, by peer.
type PushStates = BTreeMap<NodeId, PushState>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PushState {
    InProgress,
    Done,
}

impl Pushes {
    fn of(&self, digest: Digest) -> PushStates {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.iter().find(|(of, _)| *of == digest).map(|(_, states)| states.clone()).unwrap_or_default()
    }

    /// Records the state of a push; `None` if it failed.
    fn record(&self, digest: Digest, peer: NodeId, state: Option<PushState>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !known.iter().any(|(of, _)| *of == digest) {
            known.push_back((digest, PushStates::new()));
            if known.len() > PUSHES_REMEMBERED {
                known.pop_front();
            }
        }
        for (_, states) in known.iter_mut().filter(|(of, _)| *of == digest) {
            match state {
                Some(state) => states.insert(peer, state),
                None => states.remove(&peer),
            };
        }
    }
}

/// A push in progress. Dropping it records a failure, unless [`done`](Self::done) was called.
struct Push {
    pushes: Pushes,
    digest: Digest,
    peer: NodeId,
    outcome: Option<PushState>,
}

impl Push {
    fn begin(pushes: Pushes, digest: Digest, peer: NodeId) -> Self {
        pushes.record(digest, peer, Some(PushState::InProgress));
        Self { pushes, digest, peer, outcome: None }
    }

    fn done(mut self) {
        self.outcome = Some(PushState::Done);
    }
}

impl Drop for Push {
    fn drop(&mut self) {
        self.pushes.record(self.digest, self.peer, self.outcome);
    }
}

/// Who may have the bytes of a write already, because an acknowledged checkpoint has the same ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Known {
    /// The newest checkpoint of the slot has them, so the receivers of earlier pushes still hold them.
    newest: bool,
    /// Any checkpoint has them.
    any: bool,
}

impl Known {
    pub(crate) fn of(record: &Record, acknowledged: &Acknowledged) -> Self {
        let newest = acknowledged.newest(record.id.slot).is_some_and(|newest| newest.digest == record.digest);
        Self { newest, any: acknowledged.refers_to(record.digest) }
    }
}

/// Distributes the bytes of this node's writes.
pub(crate) struct Distribution {
    transfers: Arc<Transfers>,
    /// Pause before a push to an unreachable node is repeated.
    pause: Duration,
    pushes: Pushes,
    background: Mutex<JoinSet<()>>,
    /// Deliveries that outlive their write, with their sizes in bytes.
    backlogs: Mutex<BTreeMap<NodeId, Vec<(AbortHandle, u64)>>>,
}

impl Distribution {
    pub(crate) fn new(transfers: Arc<Transfers>, pause: Duration) -> Self {
        Self {
            transfers,
            pause,
            pushes: Pushes::default(),
            background: Mutex::default(),
            backlogs: Mutex::default(),
        }
    }

    /// Distributes the bytes to all `receivers`; returns the holders once they are `enough`, this node among them.
    /// The remaining transfers continue in the background. The caller sets the timeout.
    ///
    /// # Errors
    /// If all transfers have ended and too few have succeeded: [`StoreError::DiskFull`] if a receiver has said so, or else
    /// [`StoreError::Unavailable`].
    pub(crate) async fn distribute(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        carrier: Carrier,
        known: Known,
        receivers: &BTreeSet<NodeId>,
        enough: impl Fn(&BTreeSet<NodeId>) -> bool,
    ) -> Result<Vec<NodeId>, StoreError> {
        let (record, transport) = (checkpoint.record(), &self.transfers.transport);
        let digest = record.digest;
        let others = receivers.iter().copied().filter(|node| *node != transport.local());
        let carrier = self.transfers.spread(checkpoint, carrier, others.collect());
        let outgoing = self.transfers.outgoing(checkpoint.blob().clone(), Some(record.id));
        let mut pushed = if known.newest { self.pushes.of(digest) } else { PushStates::new() };
        pushed.retain(|peer, _| receivers.contains(peer));
        let mut holders: BTreeSet<NodeId> =
            pushed.iter().filter(|(_, state)| **state == PushState::Done).map(|(peer, _)| *peer).collect();
        holders.insert(transport.local());
        let wait = match carrier {
            Carrier::Caller => {
                Some(provision_timeout(record.bytes, transport.connected().borrow().len() + 1))
            }
            Carrier::Store if known.any => Some(Duration::ZERO),
            Carrier::Store => None,
        };
        let (mut deliveries, mut handles) = (JoinSet::new(), Vec::new());
        let has_quorum = Arc::new(AtomicBool::new(false));
        for peer in receivers.difference(&holders).copied() {
            let in_progress =
                pushed.contains_key(&peer).then(|| provision_timeout(record.bytes, receivers.len()));
            let delivery = self.deliver(peer, outgoing.clone(), in_progress.or(wait), has_quorum.clone());
            handles.push((peer, deliveries.spawn(delivery)));
        }
        let mut refresh_at = Instant::now() + GRACE / 3;
        while !enough(&holders) {
            match timeout_at(refresh_at, deliveries.join_next()).await {
                Ok(Some(delivered)) => holders.extend(delivered.ok().flatten()),
                Ok(None) => {
                    if let Some(full) =
                        receivers.difference(&holders).find(|peer| self.transfers.is_full(**peer))
                    {
                        let reason =
                            format!("node {full} has no room, and too few other nodes took the bytes");
                        return Err(StoreError::DiskFull { reason });
                    }
                    // The write's own timeout knows more about the cause, but other traffic can keep it from ever expiring.
                    tokio::time::sleep(2 * stall_timeout(0)).await;
                    let reason = format!(
                        "only {} of {} nodes took the bytes",
                        holders.len(),
                        receivers.union(&holders).count()
                    );
                    return Err(StoreError::Unavailable { reason });
                }
                // Fast nodes would drop the bytes while a slow one is still receiving them.
                Err(_) => {
                    for peer in holders.iter().copied().filter(|peer| *peer != transport.local()) {
                        let (transfers, outgoing) = (self.transfers.clone(), outgoing.clone());
                        self.background().spawn(async move {
                            transfers.wait_for_delivery(peer, &outgoing, Duration::ZERO).await;
                        });
                    }
                    refresh_at = Instant::now() + GRACE / 3;
                }
            }
        }
        has_quorum.store(true, Ordering::Relaxed);
        self.limit_backlogs(handles, record.bytes);
        self.background().spawn(async move { while deliveries.join_next().await.is_some() {} });
        Ok(holders.into_iter().collect())
    }

    /// Cancels those `deliveries` of `bytes` each whose receiver is too far behind.
    fn limit_backlogs(&self, deliveries: Vec<(NodeId, AbortHandle)>, bytes: u64) {
        let mut backlogs = self.backlogs.lock().unwrap_or_else(PoisonError::into_inner);
        for (peer, delivery) in deliveries {
            let backlog = backlogs.entry(peer).or_default();
            backlog.retain(|(earlier, _)| !earlier.is_finished());
            if backlog.len() > 1 && backlog.iter().map(|(_, bytes)| bytes).sum::<u64>() > MAX_BACKLOG_BYTES {
                delivery.abort();
            } else {
                backlog.push((delivery, bytes));
            }
        }
    }

    /// Makes sure that `peer` has the bytes. With `wait` they are on their way already, and are sent only after that
    /// long without progress. Returns the peer on success.
    fn deliver(
        &self,
        peer: NodeId,
        outgoing: Outgoing,
        wait: Option<Duration>,
        has_quorum: Arc<AtomicBool>,
    ) -> impl Future<Output = Option<NodeId>> + Send + 'static {
        let (transfers, pause) = (self.transfers.clone(), self.pause);
        let push = Push::begin(self.pushes.clone(), outgoing.blob.digest(), peer);
        async move {
            let mut received = false;
            if let Some(mut timeout) = wait {
                loop {
                    let (begun, before) = (Instant::now(), transfers.timers().progress(None));
                    received = tokio::select! {
                        biased;
                        received = transfers.wait_for_delivery(peer, &outgoing, timeout) => received,
                        () = transfers.obsolete(&outgoing) => return None,
                    };
                    let waited = !timeout.is_zero() && begun.elapsed() >= timeout.min(MAX_PROVISION_TIMEOUT);
                    if received || !waited || transfers.timers().progress(None) == before {
                        break;
                    }
                    // From now on the progress may be that of later writes. The peer pulls what does not arrive.
                    if has_quorum.load(Ordering::Relaxed) {
                        return None;
                    }
                    // The link has proved slow, so its pauses are longer too.
                    timeout = transfers.timers().reply_timeout(timeout.max(stall_timeout(0)));
                }
            }
            if !received && !transfers.push(peer, &outgoing, false, pause).await {
                return None;
            }
            push.done();
            Some(peer)
        }
    }

    fn background(&self) -> MutexGuard<'_, JoinSet<()>> {
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        while background.try_join_next().is_some() {}
        background
    }

    /// Cancels the transfers of earlier writes.
    pub(crate) fn close(&self) {
        self.background().abort_all();
        self.transfers.close();
    }
}

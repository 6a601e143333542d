//! Checkpoint bytes by digest on one node, and their transfer between nodes.
//!
//! [`Blobs`] is the content-addressed store: it holds verified bytes in memory, and on disk if there is
//! storage. [`Exchange`] transfers them: a holder pushes them, or a node pulls them from any holder. Neither
//! knows which checkpoints are acknowledged; the backend marks the digests that it refers to.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;

use crate::acknowledged::Record;
use crate::checkpoint::{Blob, Digest, Epoch, NodeId};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::storage::{BlobTable, StorageError};
use crate::timers::Timers;
use crate::transport::{Class, Frame, Refusal, Transport, TransportError};
use crate::wire;

/// Limit on staged bytes: those that no acknowledged checkpoint refers to yet. The newest blob is kept in any
/// case.
const MAX_STAGED_BYTES: usize = 64 * 1024 * 1024;

/// How long a transfer of a few bytes may make no progress.
const TRANSFER_GRACE: Duration = Duration::from_secs(5);

/// After this long without progress, a few bytes are requested from another source too.
const HEDGE_AFTER: Duration = Duration::from_millis(250);

/// Rate at which a slow node hashes and copies bytes, per millisecond. Meanwhile its network is idle.
const PROCESSED_BYTES_PER_MS: u64 = 2000;

/// Rate at which a slow disk stores bytes, per millisecond.
const STORED_BYTES_PER_MS: u64 = 500;

/// How often a node that waits for bytes checks that it still needs them.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Longest time to wait for a third party to deliver bytes to a peer.
pub(crate) const MAX_PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a third party that delivers `bytes` to `nodes` nodes may make no progress before the store transfers
/// them itself.
pub(crate) fn provision_timeout(bytes: u64, nodes: usize) -> Duration {
    (HEDGE_AFTER + processing_time(bytes.saturating_mul(nodes as u64))).min(MAX_PROVISION_TIMEOUT)
}

/// The time that a slow node needs to hash and copy `bytes`.
pub(crate) fn processing_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes / PROCESSED_BYTES_PER_MS)
}

/// How long a transfer of `bytes` may make no progress. The receiver stores them before it replies.
pub(crate) fn stall_timeout(bytes: u64) -> Duration {
    TRANSFER_GRACE + Duration::from_millis(bytes / STORED_BYTES_PER_MS)
}

/// Bytes are kept while acknowledged state refers to them, or while they are staged for a write in progress.
#[derive(Debug, Default)]
struct Held {
    blobs: BTreeMap<Digest, Bytes>,
    /// Digests that acknowledged state refers to, whether or not their bytes are available.
    referred: BTreeSet<Digest>,
    /// Digests of writes that may still be acknowledged, oldest first.
    staged: VecDeque<Digest>,
    staged_bytes: usize,
    /// The same blobs on disk, if there is storage.
    table: Option<BlobTable>,
}

impl Held {
    fn stage(&mut self, digest: Digest, bytes: Bytes) {
        let awaited = self.referred.contains(&digest) && !self.blobs.contains_key(&digest);
        let length = bytes.len();
        if let Entry::Vacant(place) = self.blobs.entry(digest) {
            if let Some(table) = &self.table {
                table.keep(digest, &bytes);
            }
            place.insert(bytes);
        }
        if awaited || self.staged.contains(&digest) {
            return;
        }
        self.staged_bytes += length;
        self.staged.push_back(digest);
        while self.staged_bytes > MAX_STAGED_BYTES && self.staged.len() > 1 {
            if let Some(oldest) = self.staged.front().copied() {
                self.unstage(oldest);
                self.drop_unless_kept(oldest);
            }
        }
    }

    fn unstage(&mut self, digest: Digest) {
        if let Some(at) = self.staged.iter().position(|staged| *staged == digest) {
            self.staged.remove(at);
            self.staged_bytes -= self.blobs.get(&digest).map_or(0, Bytes::len);
        }
    }

    fn drop_unless_kept(&mut self, digest: Digest) {
        let kept = self.referred.contains(&digest) || self.staged.contains(&digest);
        if !kept
            && self.blobs.remove(&digest).is_some()
            && let Some(table) = &self.table
        {
            table.release(digest);
        }
    }
}

/// Content-addressed bytes. Clones share the content.
#[derive(Debug, Clone)]
pub(crate) struct Blobs {
    held: Arc<Mutex<Held>>,
    arrivals: watch::Sender<u64>,
}

impl Default for Blobs {
    fn default() -> Self {
        Self { held: Arc::default(), arrivals: watch::Sender::new(0) }
    }
}

impl Blobs {
    /// An empty store that writes its content to `table`.
    pub(crate) fn on_disk(table: BlobTable) -> Self {
        let blobs = Self::default();
        blobs.held().table = Some(table);
        blobs
    }

    /// Waits until everything staged before this call is on disk. The flush begins with the call. Without
    /// storage it returns at once.
    pub(crate) fn flush(&self) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        let flushed = self.held().table.as_ref().map(|table| table.storage().flush());
        async move {
            match flushed {
                Some(flushed) => flushed.await,
                None => Ok(()),
            }
        }
    }

    /// Backpressure: waits while too many bytes are queued for the disk.
    pub(crate) async fn room(&self) {
        let table = self.held().table.clone();
        if let Some(table) = table {
            table.storage().room().await;
        }
    }

    /// Whether writes wait for space on a full disk.
    pub(crate) fn is_full(&self) -> bool {
        self.held().table.as_ref().is_some_and(|table| table.storage().is_full())
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps `bytes`, which match `digest`, until they are referred to or evicted.
    pub(crate) fn stage(&self, digest: Digest, bytes: Bytes) {
        self.held().stage(digest, bytes);
        self.arrivals.send_modify(|count| *count += 1);
    }

    /// Like [`Blobs::stage`], but verifies the digest.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`].
    pub(crate) fn stage_verified(
        &self,
        digest: Digest,
        bytes: Bytes,
        from: NodeId,
    ) -> Result<(), StoreError> {
        if Digest::of(&bytes) != digest {
            return Err(StoreError::Corrupt { expected: digest, from });
        }
        self.stage(digest, bytes);
        Ok(())
    }

    /// Stages bytes that were received by other means, unless they are known.
    pub(crate) fn provide(&self, blob: &Blob) {
        if self.get(blob.digest()).is_none() {
            self.stage(blob.digest(), blob.bytes().clone());
        }
    }

    /// Marks `digest` as referred to by acknowledged state: its bytes are kept until [`Blobs::release`].
    pub(crate) fn refer(&self, digest: Digest) {
        let mut held = self.held();
        held.referred.insert(digest);
        held.unstage(digest);
    }

    /// Keeps bytes for a write that waits for them. If they `were_here` before, an older checkpoint may have them, and release them
    /// first. If not, and a checkpoint refers to them, it is that of the write: a majority was faster than this node.
    fn stage_for_write(&self, digest: Digest, bytes: Bytes, were_here: bool) {
        let mut held = self.held();
        if were_here || !held.referred.contains(&digest) {
            held.stage(digest, bytes);
        }
    }

    /// Removes the mark of [`Blobs::refer`].
    pub(crate) fn release(&self, digest: Digest) {
        let mut held = self.held();
        held.referred.remove(&digest);
        held.drop_unless_kept(digest);
    }

    pub(crate) fn get(&self, digest: Digest) -> Option<Bytes> {
        self.held().blobs.get(&digest).cloned()
    }

    /// Bytes held in memory.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.held().blobs.values().map(|bytes| bytes.len() as u64).sum()
    }

    /// Waits for bytes that may be on their way to this node, until no data has arrived for `idle`.
    /// Returns whether they are still `needed` and missing, so that they have to be pulled.
    pub(crate) async fn is_overdue(
        &self,
        timers: &Timers,
        digest: Digest,
        mut idle: Duration,
        needed: impl Fn() -> bool,
    ) -> bool {
        let obsolete = async {
            while needed() {
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        };
        let stalled = async {
            // The longer a transfer has lasted, the slower the link, and the longer its retransmissions pause.
            while idle < TRANSFER_GRACE {
                if tokio::time::timeout(idle * 2, timers.stalled(None, idle)).await.is_ok() {
                    return;
                }
                idle *= 2;
            }
            timers.stalled(None, idle).await;
        };
        tokio::select! {
            biased;
            _ = self.arrival(digest) => false,
            () = obsolete => false,
            () = stalled => needed(),
        }
    }

    /// Waits until the bytes are available, whoever sends them.
    pub(crate) async fn arrival(&self, digest: Digest) -> Bytes {
        let mut arrivals = self.arrivals.subscribe();
        loop {
            if let Some(bytes) = self.get(digest) {
                return bytes;
            }
            if arrivals.changed().await.is_err() {
                // Unreachable: `self` owns the sender.
                std::future::pending::<()>().await;
            }
        }
    }
}

type Gates = Arc<Mutex<BTreeMap<Digest, Arc<tokio::sync::Mutex<()>>>>>;

/// Transfers blobs between nodes.
#[derive(Clone)]
pub(crate) struct Exchange {
    transport: Arc<dyn Transport>,
    timers: Timers,
    blobs: Blobs,
    observer: Arc<dyn Observer>,
    /// One lock per digest that is being pulled, so that the same bytes are not pulled twice at once.
    gates: Gates,
}

impl Exchange {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        timers: Timers,
        blobs: Blobs,
        observer: Arc<dyn Observer>,
    ) -> Self {
        Self { transport, timers, blobs, observer, gates: Gates::default() }
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    pub(crate) fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    /// Sends `bytes` to `peer` and retries after `pause` until the peer has stored them; false if the transfer
    /// stalls.
    pub(crate) async fn push(&self, peer: NodeId, digest: Digest, bytes: Bytes, pause: Duration) -> bool {
        let pushing = async {
            let frame = Frame::new(wire::BLOB_PUSH, wire::encode(&digest)).with_segment(bytes.clone());
            loop {
                match self.transport.request(peer, Class::Blob, frame.clone()).await {
                    Ok(_) => return true,
                    Err(TransportError::Unreachable { .. } | TransportError::Interrupted { .. }) => {
                        tokio::time::sleep(pause).await;
                    }
                    Err(_) => return false,
                }
            }
        };
        self.timers.transfer(Some(peer), stall_timeout(bytes.len() as u64), pushing).await.unwrap_or(false)
    }

    /// Waits until `peer` has received the bytes from a third party; false after `timeout`.
    pub(crate) async fn wait_for_delivery(&self, peer: NodeId, digest: Digest, timeout: Duration) -> bool {
        let timeout_ms = timeout.as_millis() as u64;
        let request = Frame::new(wire::BLOB_AWAIT, wire::encode(&(digest, timeout_ms)));
        let answer = self.transport.request(peer, Class::Digest, request);
        let answer = self.timers.reply(timeout + TRANSFER_GRACE, answer).await;
        matches!(answer, Ok(Ok(_)))
    }

    /// Answers [`Exchange::wait_for_delivery`]. Stages the bytes for the write that asks.
    pub(crate) async fn on_await(&self, request: &Frame) -> Result<Frame, Refusal> {
        let (digest, timeout_ms): (Digest, u64) = wire::decode(&request.head)?;
        let timeout = Duration::from_millis(timeout_ms).min(MAX_PROVISION_TIMEOUT);
        let was_here = self.blobs.get(digest).is_some();
        let arrived = tokio::time::timeout(timeout, self.blobs.arrival(digest)).await;
        let bytes = arrived.map_err(|_| Refusal(format!("this node does not hold {digest}")))?;
        self.blobs.room().await;
        self.blobs.stage_for_write(digest, bytes, was_here);
        self.blobs.flush().await.map_err(|error| Refusal(error.to_string()))?;
        Ok(Frame::default())
    }

    /// Answers a push once the bytes are durable, if there is storage.
    pub(crate) async fn on_push(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let digest: Digest = wire::decode(&request.head)?;
        self.blobs.room().await;
        self.accept(from, digest, request.into_body())?;
        self.blobs.flush().await.map_err(|error| Refusal(error.to_string()))?;
        Ok(Frame::default())
    }

    pub(crate) fn on_pull(&self, request: &Frame) -> Result<Frame, Refusal> {
        let digest: Digest = wire::decode(&request.head)?;
        match self.blobs.get(digest) {
            Some(bytes) => Ok(Frame::default().with_segment(bytes)),
            None => Err(Refusal(format!("this node does not hold {digest}"))),
        }
    }

    fn accept(&self, from: NodeId, digest: Digest, bytes: Bytes) -> Result<(), Refusal> {
        self.blobs.stage_verified(digest, bytes, from).map_err(|error| {
            self.observer.observe(StoreEvent::CorruptBlob { from, digest });
            Refusal(error.to_string())
        })
    }

    /// Returns the bytes of `digest`, pulled from one of `holders` if they are not local. The next holder is
    /// asked when one refuses or makes no progress.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no holder serves them.
    pub(crate) async fn fetch(
        &self,
        digest: Digest,
        bytes: u64,
        holders: &[NodeId],
    ) -> Result<Bytes, StoreError> {
        let gate = self.gates().entry(digest).or_default().clone();
        let fetched = {
            let _one_at_a_time = gate.lock().await;
            match self.blobs.get(digest) {
                Some(bytes) => Ok(bytes),
                None => self.pull_from_any(digest, bytes, holders).await,
            }
        };
        self.gates().remove(&digest);
        fetched
    }

    /// The bytes of an acknowledged checkpoint: local ones, or pulled from its writer or another one of `holders`.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub(crate) async fn bytes_of(
        &self,
        record: &Record,
        holders: BTreeSet<NodeId>,
        aggregator: Option<Epoch>,
        seed: u64,
    ) -> Result<Bytes, StoreError> {
        if let Some(bytes) = self.blobs.get(record.digest) {
            return Ok(bytes);
        }
        let local = self.transport.local();
        let connected = self.transport.connected().borrow().clone();
        let reachable = |holder: &NodeId| *holder != local && connected.contains(holder);
        let mut holders: Vec<NodeId> = holders.into_iter().filter(reachable).collect();
        // Distributes the load: not all nodes ask the same holder first.
        holders.shuffle(&mut ChaCha8Rng::seed_from_u64(seed ^ local.0 ^ record.id.round));
        // The writer certainly has them, so it is asked first, but only while it leads: otherwise it may have
        // crashed.
        let writer = record.id.epoch;
        let leads = aggregator == Some(writer);
        holders.sort_by_key(|holder| if *holder == writer.node { if leads { 0 } else { 2 } } else { 1 });
        self.fetch(record.digest, record.bytes, &holders).await
    }

    fn gates(&self) -> MutexGuard<'_, BTreeMap<Digest, Arc<tokio::sync::Mutex<()>>>> {
        self.gates.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn pull_from_any(
        &self,
        digest: Digest,
        bytes: u64,
        holders: &[NodeId],
    ) -> Result<Bytes, StoreError> {
        let mut next = holders.iter().copied();
        let mut asked = FuturesUnordered::new();
        let hedge_after = HEDGE_AFTER + processing_time(bytes);
        loop {
            let more = next.next().inspect(|holder| asked.push(self.pull(*holder, digest, bytes)));
            if more.is_none() && asked.is_empty() {
                return Err(StoreError::Missing { digest });
            }
            let answer = match more {
                Some(_) => self.timers.transfer(more, hedge_after, asked.next()).await.ok().flatten(),
                // No holder is left to ask: wait for the pending requests.
                None => asked.next().await,
            };
            if let Some(Some(bytes)) = answer {
                return Ok(bytes);
            }
        }
    }

    async fn pull(&self, holder: NodeId, digest: Digest, bytes: u64) -> Option<Bytes> {
        let frame = Frame::new(wire::BLOB_PULL, wire::encode(&digest));
        let request = self.transport.request(holder, Class::Blob, frame);
        let response = self.timers.transfer(Some(holder), stall_timeout(bytes), request).await.ok()?.ok()?;
        let body = response.into_body();
        self.accept(holder, digest, body.clone()).ok()?;
        Some(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Silent;
    use crate::transport::channel::{ChannelNetwork, LinkSpec};

    #[test]
    fn staged_bytes_are_bounded_and_referred_bytes_stay() {
        let blobs = Blobs::default();
        let kept = Bytes::from(vec![0; 1024]);
        blobs.stage(Digest::of(&kept), kept.clone());
        blobs.refer(Digest::of(&kept));
        for fill in 1..=70u8 {
            let bytes = Bytes::from(vec![fill; 1024 * 1024]);
            blobs.stage(Digest::of(&bytes), bytes);
        }
        assert!(blobs.total_bytes() <= MAX_STAGED_BYTES as u64 + 1024);
        assert_eq!(blobs.get(Digest::of(&kept)), Some(kept.clone()));
        blobs.release(Digest::of(&kept));
        assert_eq!(blobs.get(Digest::of(&kept)), None);
    }

    #[test]
    fn bytes_that_arrive_after_they_are_referred_to_stay() {
        let blobs = Blobs::default();
        let late = Bytes::from(vec![1; 1024]);
        blobs.refer(Digest::of(&late));
        blobs.stage(Digest::of(&late), late.clone());
        for fill in 1..=70u8 {
            let bytes = Bytes::from(vec![fill; 1024 * 1024]);
            blobs.stage(Digest::of(&bytes), bytes);
        }
        assert_eq!(blobs.get(Digest::of(&late)), Some(late));
    }

    #[test]
    fn a_write_in_progress_keeps_bytes_that_an_older_checkpoint_releases() {
        let blobs = Blobs::default();
        let bytes = Bytes::from_static(b"the same in two slots");
        let digest = Digest::of(&bytes);
        blobs.stage(digest, bytes.clone());
        blobs.refer(digest);
        blobs.stage(digest, bytes.clone());
        blobs.release(digest);
        assert_eq!(blobs.get(digest), Some(bytes));
        blobs.refer(digest);
        blobs.release(digest);
        assert_eq!(blobs.get(digest), None);
    }

    #[tokio::test]
    async fn bytes_that_arrive_after_their_write_was_acknowledged_go_with_its_checkpoint() {
        let network = ChannelNetwork::new(1, LinkSpec::default(), [NodeId(1)]);
        let transport = network.join(NodeId(1));
        let exchange =
            Exchange::new(transport.clone(), Timers::new(transport), Blobs::default(), Arc::new(Silent));
        let blob = Blob::new(Bytes::from_static(b"of a slow node"));
        let request = Frame::new(wire::BLOB_AWAIT, wire::encode(&(blob.digest(), 1000_u64)));
        let arrives = async {
            exchange.blobs().refer(blob.digest());
            exchange.blobs().provide(&blob);
        };
        let (answer, ()) = tokio::join!(biased; exchange.on_await(&request), arrives);
        assert!(answer.is_ok());
        exchange.blobs().release(blob.digest());
        assert_eq!(exchange.blobs().total_bytes(), 0);
    }

    #[test]
    fn bytes_that_do_not_match_are_refused() {
        let blobs = Blobs::default();
        let promised = Digest::of(b"promised");
        let refusal = blobs.stage_verified(promised, Bytes::from_static(b"served"), NodeId(4));
        assert!(
            matches!(refusal, Err(StoreError::Corrupt { expected, from: NodeId(4) }) if expected == promised)
        );
        assert_eq!(blobs.get(promised), None);
    }
}

//! The protocol that moves blobs between nodes, and the ways to use it.
//!
//! ```text
//!   links      how fast each node receives and sends (no I/O)
//!   shape      star, tree or epidemic, and the best degree (no I/O)
//!   plan       turns events into orders: "B takes the blob from A" (no I/O)
//!   executor   sends the orders, and turns their answers into events
//!   receive    carries out an order at its receiver
//!   pull       fetches the chunks that a node lacks
//!   protocol   the messages, and the source's side of a pull
//!   codec      encodes chunks for the wire: raw, or as a compressed delta (no I/O)
//!   cache      keeps the encoded chunks that many peers pull
//!   delivery   starts a plan for the bytes of a write
//!   courier    starts a plan for an application's own blob, on the learning plane
//! ```
//!
//! Every transfer starts with the blob's *root*. The root of a small blob is the blob itself, and the root of a
//! larger one is its manifest, which lists its chunks. Chunks move in only one way: their receiver pulls those that
//! it lacks, in batches called *pieces*. It can do so from a node that is still receiving them. Received chunks are
//! kept, so an interrupted transfer can resume from any source.
//!
//! This module is independent of the backends and does not track which checkpoints are acknowledged.

mod cache;
mod codec;
mod courier;
mod delivery;
mod executor;
mod links;
mod options;
mod plan;
pub(crate) mod protocol;
mod pull;
mod receive;
mod shape;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use support::changes::Changes;
use support::limit::Limit;
use support::{Epoch, NodeId};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use transport::{Class, Frame, Transport};

pub use self::courier::{Announcement, BlobRef, Courier};
use self::executor::Run;
pub use self::executor::Transfer;
pub(crate) use self::links::Links;
pub use self::options::{Compression, Delivery, Exchange};
pub(crate) use self::plan::Others;
use self::protocol::{Compress, Subject};
pub(crate) use self::pull::PullError;
use self::shape::Shape;
use crate::blobs::{Blobs, PinnedBlob, Root};
use crate::checkpoint::{CheckpointId, Digest, MAX_CHUNK_BYTES, Record};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::net::timers::Timers;

/// How long the transfer of a small blob may make no progress before it fails. Larger blobs get more time.
const TRANSFER_GRACE: Duration = Duration::from_secs(5);

/// If a fetch makes no progress for this long, the node also asks another replica. Large blobs get more time.
const HEDGE_AFTER: Duration = Duration::from_millis(250);

/// Assumed hashing and copying speed of a slow node, in bytes per millisecond. Transfer timeouts are extended
/// by the time that this work takes, because the node sends nothing meanwhile.
const PROCESSED_BYTES_PER_MS: u64 = 2000;

/// Assumed write speed of a slow disk, in bytes per millisecond. Transfer timeouts are extended by the time
/// that the receiver needs to store the bytes at this speed.
const STORED_BYTES_PER_MS: u64 = 500;

/// Transfer timeouts grow with the size of a blob only up to this size. A receiver hashes or syncs at most
/// this many bytes at a time, so a larger blob causes no longer pauses in the traffic.
const MAX_PAUSE_BYTES: u64 = 32 * 1024 * 1024;

/// How often a node that waits for bytes checks that it still needs them.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Longest time that the store waits for a blob to reach a peer by another route (from the application, or
/// relayed by other peers), before it sends the blob itself.
const MAX_PROVISION_TIMEOUT: Limit<Duration> = Limit::new("provision timeout", 60_000, 1000);

/// Number of chunk bytes that a pull asks for in one request (a piece). `PIECES_IN_FLIGHT` pieces are
/// requested concurrently, which is enough to fill QUIC's send window.
const PIECE_BYTES: Limit<u64> = Limit::new("piece bytes", 512 * 1024, 64 * 1024);
const PIECES_IN_FLIGHT: Limit<usize> = Limit::new("pieces in flight", 8, 1);

/// Compression is worth its processor time if it is this many times as fast as the link.
const MIN_CODEC_LEAD: u64 = 4;

/// The speed of the codec in a simulation, whose results must not depend on the machine.
const SIMULATED_CODEC_BYTES_PER_S: u64 = 100_000_000;

/// Pause before an unreachable node is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Pause between attempts to repair a damaged blob.
const REPAIR_INTERVAL: Limit<Duration> = Limit::new("repair interval", 10_000, 1000);

/// Returns how long the store waits without progress for the application or relays to deliver a blob of size
/// `bytes` to `nodes` nodes. After that time the store transfers the blob itself.
pub fn provision_timeout(bytes: u64, nodes: usize) -> Duration {
    let copies = processing_time(bytes).saturating_mul(nodes as u32);
    (HEDGE_AFTER + copies).min(MAX_PROVISION_TIMEOUT.get())
}

/// Returns how long a slow node may be busy hashing and copying the chunks of a blob of size `bytes`. No
/// network traffic is expected during that time.
pub fn processing_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.min(MAX_PAUSE_BYTES) / PROCESSED_BYTES_PER_MS)
}

/// Returns how long the transfer of a blob of size `bytes` may make no progress before it fails.
pub fn stall_timeout(bytes: u64) -> Duration {
    frame_timeout(bytes.min(MAX_PAUSE_BYTES))
}

/// Returns how long a request of size `bytes` may make no progress before it fails. The time grows with the
/// size, because the receiver stores the whole request before it replies.
pub fn frame_timeout(bytes: u64) -> Duration {
    TRANSFER_GRACE + Duration::from_millis(bytes / STORED_BYTES_PER_MS)
}

/// The traffic classes with which the messages of a transfer are sent.
#[derive(Debug, Clone, Copy)]
struct Classes {
    /// The class of queries about the state of a transfer.
    control: Class,
    /// The class of messages that carry manifests and chunks.
    bulk: Class,
}

/// What a store's [`Transfers`] are built from.
pub(crate) struct Setup {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) timers: Timers,
    pub(crate) blobs: Blobs,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) exchange: Exchange,
    pub(crate) compression: Compression,
    /// Set for a protocol with a log, which must end the node's promises with [`Blobs::settle`] and
    /// [`Blobs::settle_epochs_before`].
    pub(crate) makes_promises: bool,
}

/// Sends and receives blobs for one node. A node has separate instances for the replication plane and the
/// learning plane.
pub struct Transfers {
    transport: Arc<dyn Transport>,
    timers: Timers,
    classes: Classes,
    blobs: Blobs,
    observer: Arc<dyn Observer>,
    exchange: Exchange,
    compression: Compression,
    /// Whether a leader relies on this node to keep the blobs that it has acknowledged. That is so under
    /// backends with a log, which commit a record only after its bytes were acknowledged.
    makes_promises: bool,
    shape: Shape,
    seed: u64,
    state: Mutex<State>,
    /// Notified when a fetch or a queued transfer ends.
    changes: Changes,
    /// `None` once the transfers are closed.
    tasks: Mutex<Option<JoinSet<()>>>,
}

struct State {
    rng: ChaCha8Rng,
    /// The epoch in which this process last delivered a write.
    led_epoch: Option<Epoch>,
    /// The nodes whose links the store has measured to be slow.
    slow: BTreeSet<NodeId>,
    /// The last blob that each neighbour has offered in an epidemic, and then failed to serve.
    false_offers: BTreeMap<NodeId, Digest>,
    /// The plans that this node is executing.
    runs: Vec<Arc<Run>>,
    /// The blobs that this node is fetching without an order.
    fetches: BTreeSet<Digest>,
    /// Transfers of large checkpoints that are waiting or running, by receiver.
    queued: Vec<(NodeId, CheckpointId)>,
    /// The blob that each peer is pulling, and until when it is kept for that peer.
    leases: BTreeMap<NodeId, (PinnedBlob, Instant)>,
}

impl std::fmt::Debug for Transfers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transfers").field("transport", &self.transport).finish_non_exhaustive()
    }
}

impl Transfers {
    /// Prepares for the transfers of a store. It must run [`maintain`](Self::maintain), and pass every request for
    /// which [`takes`](Self::takes) returns true to [`handle`](Self::handle).
    pub(crate) fn open(setup: Setup) -> Self {
        let Setup { transport, timers, blobs, observer, exchange, compression, makes_promises } = setup;
        let classes = Classes { control: Class::Digest, bulk: Class::Blob };
        Self {
            timers,
            compression,
            makes_promises,
            ..Self::new(transport, blobs, classes, observer, exchange)
        }
    }

    /// Sets how writes are delivered. `seed` is the cluster's.
    pub(crate) fn delivering(self, delivery: Delivery, fan_out: Option<u32>, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(self.transport.local().0);
        let seed = rng.random();
        self.state().rng = rng;
        let shape = match delivery {
            Delivery::Direct => Shape::Star { in_turns: self.exchange == Exchange::Turns },
            Delivery::Relay => Shape::Tree,
            Delivery::Epidemic => Shape::Epidemic { fan_out: fan_out.map(|fan_out| fan_out as usize) },
        };
        Self { shape, seed, ..self }
    }

    fn new(
        transport: Arc<dyn Transport>,
        blobs: Blobs,
        classes: Classes,
        observer: Arc<dyn Observer>,
        exchange: Exchange,
    ) -> Self {
        if transport.is_simulated() {
            blobs.simulate();
        }
        Self {
            timers: Timers::new(transport.clone()),
            transport,
            classes,
            blobs,
            observer,
            exchange,
            compression: Compression::Off,
            makes_promises: false,
            shape: match exchange {
                Exchange::Swarm => Shape::Tree,
                Exchange::Star => Shape::STAR,
                Exchange::Turns => Shape::Star { in_turns: true },
            },
            seed: 0,
            state: Mutex::new(State {
                rng: ChaCha8Rng::seed_from_u64(0),
                led_epoch: None,
                slow: BTreeSet::new(),
                false_offers: BTreeMap::new(),
                runs: Vec::new(),
                fetches: BTreeSet::new(),
                queued: Vec::new(),
                leases: BTreeMap::new(),
            }),
            changes: Changes::default(),
            tasks: Mutex::new(Some(JoinSet::new())),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs `task` in the background. Returns `None` and drops the task if the transfers are closed.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<AbortHandle> {
        let mut tasks = self.tasks.lock();
        let running = tasks.as_mut()?;
        while running.try_join_next().is_some() {}
        Some(running.spawn(task))
    }

    /// Returns the place of `peer` in this node's random order of neighbours. The order is lasting, because a
    /// connection that was used before has a large congestion window.
    fn random_rank(&self, peer: NodeId) -> u64 {
        Xoshiro256PlusPlus::seed_from_u64(self.seed ^ peer.0).random()
    }

    pub fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    /// Collects garbage, checks stored chunks for damage, and replaces damaged chunks with copies from peers.
    /// Runs until the future is dropped, or returns at once if the node has no disk.
    pub(crate) async fn maintain(self: Arc<Self>) {
        if !self.blobs.is_on_disk() {
            return;
        }
        let repair = self.blobs.repair_with(REPAIR_INTERVAL.get(), |damaged| self.repair(damaged));
        tokio::join!(self.blobs.maintain(), repair, self.expire_leases(), self.relieve_full_disk());
    }

    /// While the disk is full, drops the bytes of abandoned writes. The write that has filled the disk is
    /// usually one of them, and the leader offers no further write to a node that reports a full disk.
    async fn relieve_full_disk(&self) {
        loop {
            self.blobs.until(|| self.blobs.is_full().then_some(())).await;
            if let Some(epoch) = self.blobs.newest_promised_epoch() {
                let _ = tokio::time::timeout(TRANSFER_GRACE, self.withdraw_abandoned(epoch)).await;
            }
            self.blobs.drop_partial();
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn expire_leases(&self) {
        loop {
            tokio::time::sleep(REPAIR_INTERVAL.get()).await;
            self.state().leases.retain(|_, (_, until)| Instant::now() < *until);
        }
    }

    /// Stops all background transfers.
    pub(crate) fn close(&self) {
        drop(self.tasks.lock().take());
        self.state().leases.clear();
    }

    /// Attaches `blob` to a backend's message if it is small and in memory, which saves a round trip. In either
    /// case, the receiver gets the blob by calling [`obtain`](Self::obtain).
    pub(crate) fn attach(frame: Frame, blob: &PinnedBlob) -> Frame {
        match blob.in_memory().filter(|blob| blob.manifest().is_none()) {
            Some(blob) => frame.with_segment(blob.bytes().clone()),
            None => frame,
        }
    }

    /// Returns the blob of `record`, which node `from` referred to in `message`. Uses the bytes attached to
    /// the message or a local copy, or else pulls the blob from that node. The caller must hold on to the
    /// returned handle, because nothing else protects the blob from garbage collection.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the attached bytes do not match the digest, or an error of
    /// [`Context::fetch`](crate::protocol::Context::fetch).
    pub async fn obtain(
        &self,
        from: NodeId,
        record: &Record,
        message: Frame,
    ) -> Result<PinnedBlob, StoreError> {
        let digest = record.digest;
        let body = message.into_body();
        if body.is_empty() && digest != Digest::of(&[]) {
            return match self.blobs.get(digest) {
                Some(blob) => Ok(blob),
                None => self.fetch(record, &[from]).await.inspect(PinnedBlob::unstage),
            };
        }
        match self.verify_root(from, digest, body) {
            Some(Root::Plain(blob)) => self.blobs.import(&blob).await,
            _ => Err(StoreError::Corrupt { expected: digest, from }),
        }
    }

    fn verify_root(&self, from: NodeId, digest: Digest, bytes: Bytes) -> Option<Root> {
        let root = Root::verified(digest, bytes);
        if root.is_none() {
            self.report_corrupt(from, digest);
        }
        root
    }

    fn report_corrupt(&self, from: NodeId, digest: Digest) {
        tracing::debug!(%from, %digest, "a peer sent bytes that do not match their digest");
        self.observer.observe(StoreEvent::CorruptBlob { from, digest });
    }

    /// Returns whether later checkpoints have replaced the write of `subject`. No node would keep its blob then.
    fn is_obsolete(&self, subject: Subject) -> bool {
        subject.write.is_some_and(|write| self.blobs.is_obsolete(write, subject.digest))
    }

    async fn obsolete(&self, subject: Subject) {
        self.blobs.until(|| self.is_obsolete(subject).then_some(())).await;
    }

    /// Returns what this node asks of `peer` when it pulls chunks.
    fn wanted_compression(&self, peer: NodeId) -> Compress {
        let wanted = match self.compression {
            Compression::Off => Compress::No,
            Compression::Auto => {
                Compress::IfFaster { link_bytes_per_s: self.blobs.links().download_bytes_per_s(peer) }
            }
            Compression::On => Compress::Yes,
        };
        if self.agrees_to(wanted) { wanted } else { Compress::No }
    }

    fn agrees_to(&self, wanted: Compress) -> bool {
        match (self.compression, wanted) {
            (Compression::Off, _) | (_, Compress::No) => false,
            (Compression::On, _) | (_, Compress::Yes) => true,
            (Compression::Auto, Compress::IfFaster { link_bytes_per_s }) => {
                let codec_bytes_per_s = if self.transport.is_simulated() {
                    SIMULATED_CODEC_BYTES_PER_S
                } else {
                    *codec::BYTES_PER_S
                };
                link_bytes_per_s <= codec_bytes_per_s / MIN_CODEC_LEAD
            }
        }
    }

    /// Waits until no data has moved to or from `peer`, or any peer if that is `None`, for at least `idle`.
    async fn stalled(&self, peer: Option<NodeId>, mut idle: Duration) {
        // Double the allowed pause as the transfer goes on. A long transfer indicates a slow link, on which
        // retransmissions cause longer pauses.
        while idle < TRANSFER_GRACE {
            if tokio::time::timeout(idle * 2, self.timers.stalled(peer, idle)).await.is_ok() {
                return;
            }
            idle *= 2;
        }
        self.timers.stalled(peer, idle).await;
    }

    /// Waits until this node runs no other fetch of `digest`, and returns a guard that makes later ones wait.
    async fn exclusive(&self, digest: Digest) -> Exclusive<'_> {
        self.changes.until(|| self.state().fetches.insert(digest).then_some(())).await;
        Exclusive(self, digest)
    }

    /// Adds the transfer of checkpoint `id` to the queue of `receiver`, which may be this node. A checkpoint
    /// whose size `bytes` fits into one chunk bypasses the queue.
    pub(crate) fn enqueue(self: &Arc<Self>, receiver: NodeId, id: CheckpointId, bytes: u64) -> Queued {
        let key = (bytes > MAX_CHUNK_BYTES as u64).then_some((receiver, id));
        self.state().queued.extend(key);
        Queued { transfers: self.clone(), key }
    }
}

/// Marks a fetch as running until it is dropped.
struct Exclusive<'a>(&'a Transfers, Digest);

impl Drop for Exclusive<'_> {
    fn drop(&mut self) {
        self.0.state().fetches.remove(&self.1);
        self.0.changes.notify();
    }
}

/// A transfer's place in the queue of its receiver. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct Queued {
    transfers: Arc<Transfers>,
    key: Option<(NodeId, CheckpointId)>,
}

impl Queued {
    /// Waits until no newer checkpoint of the same slot is queued for the receiver, so that the receiver gets
    /// the newest one first. A running transfer is not interrupted for a newer checkpoint, because on a slow
    /// link no transfer would ever finish.
    pub(crate) async fn turn(&self) {
        let Some((receiver, id)) = self.key else { return };
        let is_newer =
            |(to, other): &(NodeId, CheckpointId)| *to == receiver && other.slot == id.slot && *other > id;
        self.transfers
            .changes
            .until(|| (!self.transfers.state().queued.iter().any(is_newer)).then_some(()))
            .await;
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let queued = &mut self.transfers.state().queued;
        if let Some(at) = queued.iter().position(|key| Some(*key) == self.key) {
            queued.swap_remove(at);
            self.transfers.changes.notify();
        }
    }
}

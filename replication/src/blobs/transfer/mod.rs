//! The protocol that moves blobs between nodes, and the ways to use it.
//!
//! ```text
//!   delivery      brings the bytes of a write to its replicas: by `direct`, `multicast` or `epidemic`
//!   direct        the writer sends every copy, those of a quorum first
//!   epidemic      every node passes the blob on to random peers
//!   write         the steps that these share
//!   quorum        decides when a write needs spare receivers (no I/O)
//!   protocol      the messages and their handlers
//!   push          sends a blob to one peer
//!   multicast     sends a blob to many peers: directly, down a tree or in a swarm
//!   tree          peers that have the whole blob pass it on
//!   swarm         peers relay different chunks to each other
//!   pull          fetches a blob from any node that has it
//!   ahead         sends the chunks of an upload to the replicas before its write
//!   courier       transfers an application's own blobs, on the learning plane
//!   codec         encodes chunks for the wire: raw, or as a compressed delta (no I/O)
//!   rate          estimates the speed of the link to each peer (no I/O)
//!   uplink        estimates how fast this node can send (no I/O)
//!   strategy      chooses between direct sends, a tree and a swarm (no I/O)
//!   turns         assigns the chunks of a swarm to receivers (no I/O)
//! ```
//!
//! Every transfer starts by sending the blob's *root*. The root of a small blob is the blob itself, so its
//! transfer takes one round trip. The root of a larger blob is its manifest, which lists its chunks. Only the
//! chunks that the receiver lacks follow, in batches of up to 1 MiB called *pieces*. Received chunks are
//! kept, so an interrupted transfer can resume from any source, by push, pull or swarm.
//!
//! This module is independent of the backends and does not track which checkpoints are acknowledged.

pub(crate) mod ahead;
mod codec;
mod courier;
mod delivery;
mod direct;
pub(crate) mod epidemic;
mod multicast;
mod options;
pub(crate) mod protocol;
mod pull;
mod push;
mod quorum;
mod rate;
mod strategy;
mod swarm;
pub(crate) mod tree;
mod turns;
mod uplink;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

pub use self::courier::{Announcement, BlobRef, Courier};
pub use self::multicast::Transfer;
pub use self::options::{Compression, Delivery, Exchange};
pub(crate) use self::pull::PullError;
use self::quorum::History;
use self::rate::{MIN_SAMPLE_BYTES, Rates};
use self::swarm::Relay;
use self::uplink::Uplink;
use self::write::Write;
use crate::blobs::{Blobs, PinnedBlob, Root};
use crate::checkpoint::{CheckpointId, Digest, Epoch, MAX_CHUNK_BYTES, NodeId, Record};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::net::timers::Timers;
use crate::net::transport::{Class, Frame, Transport, TransportError};
use crate::support::changes::Changes;
use crate::support::limit::Limit;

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

/// Number of chunk bytes that a push or pull puts into one request (a piece). `PIECES_IN_FLIGHT` pieces are
/// sent concurrently, which is enough to fill QUIC's send window.
const PIECE_BYTES: Limit<u64> = Limit::new("piece bytes", 512 * 1024, 64 * 1024);
const PIECES_IN_FLIGHT: Limit<usize> = Limit::new("pieces in flight", 8, 1);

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

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
    delivery: Delivery,
    fan_out: usize,
    rng: Mutex<ChaCha8Rng>,
    /// A random priority of each peer as a neighbour in epidemics.
    neighbours: Mutex<BTreeMap<NodeId, u64>>,
    /// The last blob that each peer has spread a rumour of, and then failed to serve.
    false_rumours: Mutex<BTreeMap<NodeId, Digest>>,
    history: Mutex<History>,
    /// The epoch in which this process last delivered a write.
    led_epoch: Mutex<Option<Epoch>>,
    rates: Mutex<Rates>,
    uplink: Mutex<Uplink>,
    /// The peers whose last response reported a full disk.
    full: Mutex<BTreeSet<NodeId>>,
    /// The receiver and digest of each running push, fetch or infection, so that a blob is not sent to one node
    /// twice at the same time.
    running: Mutex<BTreeSet<(NodeId, Digest)>>,
    /// Transfers of large checkpoints that are waiting or running, by receiver.
    queued: Mutex<Vec<(NodeId, CheckpointId)>>,
    /// Notified when a running or a queued transfer ends.
    changes: Changes,
    /// The blob that each peer is pulling, and until when it is kept for that peer.
    leases: Mutex<BTreeMap<NodeId, (PinnedBlob, Instant)>>,
    relay: Relay,
    ahead_backoff: Mutex<ahead::Backoff>,
    /// The writes that this node is delivering.
    writes: Mutex<Vec<Weak<Write>>>,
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
            blobs,
            compression,
            makes_promises,
            ..Self::new(transport, classes, observer, exchange)
        }
    }

    /// Sets how writes are delivered. `seed` is the cluster's.
    pub(crate) fn delivering(self, delivery: Delivery, fan_out: u32, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(self.transport.local().0);
        Self { delivery, fan_out: fan_out as usize, rng: Mutex::new(rng), ..self }
    }

    fn new(
        transport: Arc<dyn Transport>,
        classes: Classes,
        observer: Arc<dyn Observer>,
        exchange: Exchange,
    ) -> Self {
        Self {
            timers: Timers::new(transport.clone()),
            transport,
            classes,
            blobs: Blobs::default(),
            observer,
            exchange,
            compression: Compression::Off,
            makes_promises: false,
            delivery: Delivery::Direct,
            fan_out: 1,
            rng: Mutex::new(ChaCha8Rng::seed_from_u64(0)),
            neighbours: Mutex::default(),
            false_rumours: Mutex::default(),
            history: Mutex::default(),
            led_epoch: Mutex::default(),
            rates: Mutex::default(),
            uplink: Mutex::default(),
            full: Mutex::default(),
            running: Mutex::default(),
            queued: Mutex::default(),
            changes: Changes::default(),
            leases: Mutex::default(),
            relay: Relay::default(),
            ahead_backoff: Mutex::default(),
            writes: Mutex::default(),
        }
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
            locked(&self.leases).retain(|_, (_, until)| Instant::now() < *until);
        }
    }

    /// Stops all background transfers.
    pub(crate) fn close(&self) {
        self.relay.close();
        locked(&self.leases).clear();
    }

    /// Attaches `blob` to a backend's message if it is small and in memory, which saves a round trip. In either
    /// case, the receiver gets the blob by calling [`obtain`](Self::obtain).
    pub fn attach(frame: Frame, blob: &PinnedBlob) -> Frame {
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
    /// [`Context::fetch`](crate::Context::fetch).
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

    fn is_full(&self, peer: NodeId) -> bool {
        locked(&self.full).contains(&peer)
    }

    /// Whether chunks to or from `peer` are worth compressing.
    fn compresses(&self, peer: NodeId) -> bool {
        match self.compression {
            Compression::Off => false,
            Compression::Auto => locked(&self.rates).is_slow(peer),
            Compression::On => true,
        }
    }

    /// Awaits the `response` to a request that carries `bytes` to `peer`, and uses its duration to estimate how fast
    /// this node can send.
    async fn timed(
        &self,
        peer: NodeId,
        bytes: usize,
        response: impl Future<Output = Result<Frame, TransportError>>,
    ) -> Result<Frame, TransportError> {
        if (bytes as u64) < MIN_SAMPLE_BYTES {
            return response.await;
        }
        // Read the round trip now, before the request's own bytes fill the queues.
        let round_trip = self.timers.round_trip(peer);
        locked(&self.uplink).begin(peer, Instant::now());
        let _in_flight = InFlight(&self.uplink);
        response.await.inspect(|_| locked(&self.uplink).delivered(bytes as u64, round_trip, Instant::now()))
    }

    /// Sends a request to `peer`, and uses its duration to estimate the speed of the link. The timeout
    /// depends on `bytes`, the approximate amount of data involved, and on `hops`, which is 2 if the peer
    /// relays the data before it answers and 1 otherwise.
    fn request(
        &self,
        peer: NodeId,
        request: Frame,
        bytes: u64,
        hops: u32,
    ) -> impl Future<Output = Result<Frame, TransportError>> {
        self.request_within(peer, request, bytes, hops, None)
    }

    /// Like [`request`](Self::request), with a limit on the response.
    async fn request_within(
        &self,
        peer: NodeId,
        request: Frame,
        bytes: u64,
        hops: u32,
        max_response_bytes: Option<u64>,
    ) -> Result<Frame, TransportError> {
        let flight = (self.compression == Compression::Auto).then(|| {
            let round_trip = self.transport.round_trips().into_iter().find(|(node, _)| *node == peer);
            locked(&self.rates).begin(peer, round_trip.map(|(_, time)| time), hops, Instant::now())
        });

        let sent = request.body_len();
        // The response to a relayed piece waits for other nodes, so it says little about this node's link.
        let timed_bytes = if hops == 1 { sent } else { 0 };
        let response = match max_response_bytes {
            Some(limit) => self.transport.request_within(peer, self.classes.bulk, request, limit),
            None => self.transport.request(peer, self.classes.bulk, request),
        };
        let response = self.timed(peer, timed_bytes, response);
        // Allow for a slow disk: the receiver answers the last piece only after a sync, which may also have
        // to write earlier pieces.
        let response = self.timers.transfer(Some(peer), stall_timeout(bytes) * hops, response).await;
        let response =
            response.map_err(|_| TransportError::Refused { peer, reason: "the transfer stalled".into() })?;

        match &response {
            Err(TransportError::Refused { reason, .. }) if reason == protocol::DISK_FULL => {
                locked(&self.full).insert(peer)
            }
            _ => locked(&self.full).remove(&peer),
        };

        let response = response?;
        if let Some(flight) = flight {
            locked(&self.rates).end(flight, (sent + response.body_len()) as u64, Instant::now());
        }
        Ok(response)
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

    /// Waits until this node runs no other transfer of `digest` to `receiver`, and returns a guard that makes
    /// later such transfers wait. For a fetch, `receiver` is this node.
    async fn exclusive(&self, receiver: NodeId, digest: Digest) -> Exclusive<'_> {
        self.changes.until(|| self.try_exclusive(receiver, digest)).await
    }

    /// Like [`exclusive`](Self::exclusive), but returns `None` instead of waiting.
    fn try_exclusive(&self, receiver: NodeId, digest: Digest) -> Option<Exclusive<'_>> {
        let is_free = locked(&self.running).insert((receiver, digest));
        is_free.then(|| Exclusive(self, (receiver, digest)))
    }

    /// Adds the transfer of checkpoint `id` to the queue of `receiver`, which may be this node. A checkpoint
    /// whose size `bytes` fits into one chunk bypasses the queue.
    pub(crate) fn enqueue(self: &Arc<Self>, receiver: NodeId, id: CheckpointId, bytes: u64) -> Queued {
        let key = (bytes > MAX_CHUNK_BYTES as u64).then_some((receiver, id));
        locked(&self.queued).extend(key);
        Queued { transfers: self.clone(), key }
    }
}

/// Ends a timed request when it is dropped.
struct InFlight<'a>(&'a Mutex<Uplink>);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        locked(self.0).end();
    }
}

/// Marks a transfer as running until it is dropped.
struct Exclusive<'a>(&'a Transfers, (NodeId, Digest));

impl Drop for Exclusive<'_> {
    fn drop(&mut self) {
        locked(&self.0.running).remove(&self.1);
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
            .until(|| (!locked(&self.transfers.queued).iter().any(is_newer)).then_some(()))
            .await;
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let mut queued = locked(&self.transfers.queued);
        if let Some(at) = queued.iter().position(|key| Some(*key) == self.key) {
            queued.swap_remove(at);
            self.transfers.changes.notify();
        }
    }
}

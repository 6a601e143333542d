//! The one protocol that moves blobs between nodes, and its schedulers.
//!
//! ```text
//!   protocol   the messages, and their handlers          codec   chunks on the wire: raw, or a compressed delta (pure)
//!   push       from one node to another                  rate    how fast the link to each peer is (pure)
//!   swarm      from one node to many, which relay        turns   which chunks go to whom next (pure)
//!   pull       from whichever node has the blob          distribution   until a quorum has it
//!   courier    an application's own blobs, on the learning plane
//! ```
//!
//! Every transfer begins with the blob's root. A small blob is its own root, so it takes one round trip. Otherwise
//! the root is the manifest, and only the chunks that the receiver lacks follow, in pieces of up to 1 MiB. What
//! has arrived stays, so an interrupted transfer resumes, with any scheduler and from any source.
//!
//! This module knows no backend, and not which checkpoints are acknowledged.

mod codec;
mod courier;
mod distribution;
pub(crate) mod protocol;
mod pull;
mod push;
mod rate;
pub mod swarm;
mod turns;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

pub use self::courier::{BlobRef, Courier};
pub(crate) use self::distribution::{Distribution, Known};
pub(crate) use self::pull::PullError;
use self::rate::Rates;
use self::swarm::{Classes, Keeper, Relay, Transfer};
use crate::blobs::{Blobs, PinnedBlob, Root};
use crate::changes::Changes;
use crate::checkpoint::{CheckpointId, Digest, MAX_CHUNK_BYTES, NodeId, Record, Slot};
use crate::config::{Compression, Exchange, Site};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::storage::StorageError;
use crate::timers::Timers;
use crate::transport::{Class, Frame, Transport, TransportError};

/// How long a transfer of a few bytes may make no progress.
const TRANSFER_GRACE: Duration = Duration::from_secs(5);

/// After this long without progress, a few bytes are requested from another source too.
const HEDGE_AFTER: Duration = Duration::from_millis(250);

/// Rate at which a slow node hashes and copies bytes, per millisecond. Meanwhile its network is idle.
const PROCESSED_BYTES_PER_MS: u64 = 2000;

/// Rate at which a slow disk stores bytes, per millisecond.
const STORED_BYTES_PER_MS: u64 = 500;

/// The most bytes of a transfer that a receiver has to process or sync without network traffic.
const MAX_PAUSE_BYTES: u64 = 32 * 1024 * 1024;

/// How often a node that waits for bytes checks that it still needs them.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Longest time to wait for a third party to deliver bytes to a peer.
const MAX_PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

/// Size of the pieces of a push or pull, and how many are in flight. Together they fill QUIC's send window.
const PIECE_BYTES: u64 = 512 * 1024;
const PIECES_IN_FLIGHT: usize = 8;

/// Pause between attempts to repair a damaged blob.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// How long a third party that delivers `bytes` to `nodes` nodes may make no progress before the store transfers
/// them itself.
pub(crate) fn provision_timeout(bytes: u64, nodes: usize) -> Duration {
    let copies = processing_time(bytes).saturating_mul(nodes as u32);
    (HEDGE_AFTER + copies).min(MAX_PROVISION_TIMEOUT)
}

/// The longest time for which a slow node hashes and copies chunks of a blob of `bytes` without network traffic.
pub(crate) fn processing_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.min(MAX_PAUSE_BYTES) / PROCESSED_BYTES_PER_MS)
}

/// How long the transfer of a blob of `bytes` may make no progress.
pub(crate) fn stall_timeout(bytes: u64) -> Duration {
    frame_timeout(bytes.min(MAX_PAUSE_BYTES))
}

/// How long a frame of `bytes` may make no progress. The receiver stores them all before it replies.
pub(crate) fn frame_timeout(bytes: u64) -> Duration {
    TRANSFER_GRACE + Duration::from_millis(bytes / STORED_BYTES_PER_MS)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One node's part in all transfers of a plane.
pub(crate) struct Transfers {
    transport: Arc<dyn Transport>,
    timers: Timers,
    classes: Classes,
    blobs: Blobs,
    observer: Arc<dyn Observer>,
    exchange: Exchange,
    compression: Compression,
    /// Takes the blobs that arrive, on a plane without a store.
    keeper: OnceLock<Box<dyn Keeper>>,
    rates: Mutex<Rates>,
    /// The peers whose last answer was that their disk is full.
    full: Mutex<BTreeSet<NodeId>>,
    /// The blobs that are being pushed or fetched, by receiver.
    running: Mutex<BTreeSet<(NodeId, Digest)>>,
    /// Transfers of large checkpoints that are waiting or running, by receiver.
    queued: Mutex<Vec<(NodeId, CheckpointId)>>,
    /// Notified when a running or a queued transfer ends.
    changes: Changes,
    /// The blob that each peer is pulling, and until when it is kept for that peer.
    leases: Mutex<BTreeMap<NodeId, (PinnedBlob, Instant)>>,
    relay: Relay,
    /// The swarm transfers of this node's writes, oldest first.
    spreading: Mutex<BTreeMap<Slot, VecDeque<Transfer>>>,
}

impl Transfers {
    /// The transfers of the store at `site`, over its chunk store. The backend has to run
    /// [`maintain`](Self::maintain), and to pass the messages that this [takes](Self::takes) to [`handle`](Self::handle).
    pub(crate) fn open(site: &Site) -> Result<Arc<Self>, StorageError> {
        let classes = Classes { control: Class::Digest, bulk: Class::Blob };
        Ok(Arc::new(Self {
            timers: site.timers(),
            blobs: site.open_blobs()?,
            compression: site.compression,
            ..Self::new(site.transport.clone(), classes, site.observer.clone(), site.exchange)
        }))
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
            keeper: OnceLock::new(),
            rates: Mutex::default(),
            full: Mutex::default(),
            running: Mutex::default(),
            queued: Mutex::default(),
            changes: Changes::default(),
            leases: Mutex::default(),
            relay: Relay::default(),
            spreading: Mutex::default(),
        }
    }

    pub(crate) fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    /// Collects garbage, scrubs, and repairs damaged chunks from peers, until it is dropped. Without a disk there is
    /// nothing to do.
    pub(crate) async fn maintain(self: Arc<Self>) {
        if !self.blobs.is_on_disk() {
            return;
        }
        let repair = self.blobs.repair_with(REPAIR_INTERVAL, |damaged| self.repair(damaged));
        tokio::join!(self.blobs.maintain(), repair, self.expire_leases());
    }

    async fn expire_leases(&self) {
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            locked(&self.leases).retain(|_, (_, until)| Instant::now() < *until);
        }
    }

    /// Ends all transfers that run in the background.
    pub(crate) fn close(&self) {
        self.relay.close();
        locked(&self.spreading).clear();
        locked(&self.leases).clear();
    }

    /// Adds `blob` to a backend's own message if it is small. The receiver calls [`obtain`](Self::obtain).
    pub(crate) fn attach(frame: Frame, blob: &PinnedBlob) -> Frame {
        if blob.manifest().is_none() { frame.with_segment(blob.root()) } else { frame }
    }

    /// The bytes of `record`, which `from` has named in `message`: attached ones, local ones, or pulled from `from`.
    /// Only the result keeps them.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], or as [`fetch`](Self::fetch).
    pub(crate) async fn obtain(
        &self,
        from: NodeId,
        record: &Record,
        message: Frame,
    ) -> Result<PinnedBlob, StoreError> {
        let (digest, body) = (record.digest, message.into_body());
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

    /// Sends a request that carries or asks for about `bytes` and takes `hops` round trips, and measures the link with it.
    async fn request(
        &self,
        peer: NodeId,
        request: Frame,
        bytes: u64,
        hops: u32,
    ) -> Result<Frame, TransportError> {
        let flight = (self.compression == Compression::Auto).then(|| {
            let round_trip = self.transport.round_trips().into_iter().find(|(node, _)| *node == peer);
            locked(&self.rates).begin(peer, round_trip.map(|(_, time)| time), hops, Instant::now())
        });
        let sent = request.body_len();
        let response = self.transport.request(peer, self.classes.bulk, request);
        // The last piece is answered after a sync, which may cover earlier ones.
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

    /// Waits for bytes that may be on their way to this node, until no data has arrived for `idle`.
    /// Returns whether they are still `needed` and missing, so that they have to be pulled.
    pub(crate) async fn is_overdue(
        &self,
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
                if tokio::time::timeout(idle * 2, self.timers.stalled(None, idle)).await.is_ok() {
                    return;
                }
                idle *= 2;
            }
            self.timers.stalled(None, idle).await;
        };
        tokio::select! {
            biased;
            _ = self.blobs.arrival(digest) => false,
            () = obsolete => false,
            () = stalled => needed(),
        }
    }

    /// Waits until this node runs no other transfer of `digest` to `receiver`, which may be this node.
    async fn exclusive(&self, receiver: NodeId, digest: Digest) -> Exclusive<'_> {
        self.changes.until(|| locked(&self.running).insert((receiver, digest)).then_some(())).await;
        Exclusive(self, (receiver, digest))
    }

    /// Announces the transfer of checkpoint `id` of `bytes` to `receiver`, which may be this node.
    pub(crate) fn enqueue(self: &Arc<Self>, receiver: NodeId, id: CheckpointId, bytes: u64) -> Queued {
        let key = (bytes > MAX_CHUNK_BYTES as u64).then_some((receiver, id));
        locked(&self.queued).extend(key);
        Queued { transfers: self.clone(), key }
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

/// A transfer's place among those to the same receiver, until it is dropped.
pub(crate) struct Queued {
    transfers: Arc<Transfers>,
    key: Option<(NodeId, CheckpointId)>,
}

impl Queued {
    /// Waits until no newer checkpoint of the same slot is queued, so that a replica gets the newest one first.
    /// Transfers that have begun are not preempted: on a slow link none would ever end.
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

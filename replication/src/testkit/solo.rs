//! One store whose peers are played by the test, in virtual time.
//!
//! In a cluster, other nodes and later flushes often make up for a missing check or flush. Here a test sends exactly
//! the message that needs it. The store skips admission, so that the peers need to speak only its protocol.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use storage::{Batch, DiskFault, SimulatedDisk, Storage};
use support::{Epoch, NodeId};
use tokio::time::{sleep, timeout};
use transport::channel::{ChannelNetwork, LinkSpec};
use transport::{Class, Frame, Handler, Refusal, Transport, TransportError};

use super::conformance::parameters;
use super::flushes::BALLAST_BYTES;
use crate::CheckpointStore as _;
use crate::backend::{AnyOptions, Settings, StoreConfig};
use crate::blobs::PinnedBlob;
use crate::blobs::transfer::protocol::{OrderHead, Outcome, Subject, Take};
use crate::checkpoint::{Blob, Checkpoint, CheckpointId, Digest, Metadata};
use crate::event::Silent;
use crate::net::wire;
use crate::protocol::{Protocol, Site};
use crate::store::Store;

/// The node that runs the store.
pub const LOCAL: NodeId = NodeId(1);

/// Long enough for many round trips, but shorter than the store's timeouts.
pub const MOMENT: Duration = Duration::from_millis(300);

/// Returns the epoch `counter` of `node`.
#[must_use]
pub const fn epoch(counter: u64, node: u64) -> Epoch {
    Epoch { counter, node: NodeId(node) }
}

/// Returns a frame with the encoded `head`.
pub fn frame(tag: u8, head: &impl Serialize) -> Frame {
    Frame::new(tag, wire::encode(head))
}

/// Returns an order to take the blob `digest` of size `bytes` from `source`, for `write`.
#[must_use]
pub fn order(digest: Digest, bytes: usize, write: Option<CheckpointId>, source: NodeId) -> Frame {
    let subject = Subject { digest, bytes: bytes as u64, write, slot: None };
    frame(
        wire::BLOB_ORDER,
        &OrderHead { subject, take: Some(Take { is_streamed: true, ..Take::all_from(source) }) },
    )
}

/// Returns whether the `response` to an [`order`] says that the blob is stored.
#[must_use]
pub fn is_stored(response: &Frame) -> bool {
    matches!(wire::decode(&response.head), Ok(Outcome::Stored { .. }))
}

/// Checks that `work` does not finish while `disk` hangs. Then repairs the disk, and returns the output.
pub async fn assert_waits_for_disk<T>(disk: &SimulatedDisk, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    disk.set_fault(Some(DiskFault::Hung));
    assert!(timeout(MOMENT, &mut work).await.is_err(), "the store did not wait for its disk");

    disk.set_fault(None);
    timeout(MOMENT, work).await.expect("the store continues once its disk works")
}

/// A peer that records the store's requests, and answers them by their tag.
#[derive(Default)]
struct Scripted(Mutex<Script>);

#[derive(Default)]
struct Script {
    answers: BTreeMap<u8, Frame>,
    received_tags: Vec<u8>,
}

#[async_trait]
impl Handler for Scripted {
    async fn handle(&self, _from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let mut script = self.0.lock();
        script.received_tags.push(request.tag);
        script.answers.get(&request.tag).cloned().ok_or_else(|| Refusal("the test has no answer".into()))
    }
}

struct Peer {
    transport: Arc<dyn Transport>,
    script: Arc<Scripted>,
}

/// The store of the node [`LOCAL`], on a simulated disk. The methods panic where a test should fail.
pub struct Solo {
    pub store: Arc<Store>,
    pub disk: SimulatedDisk,
    storage: Storage,
    peers: BTreeMap<NodeId, Peer>,
}

impl fmt::Debug for Solo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl Solo {
    /// Starts the first of the nodes `1..=nodes`, on an empty disk.
    pub async fn start(options: impl Into<AnyOptions>, nodes: u64) -> Self {
        Self::start_on(SimulatedDisk::default(), options, nodes).await
    }

    /// Like [`start`](Self::start), on `disk`. Pass the [image](SimulatedDisk::image) of another store's disk to
    /// restart that store after a power cut.
    pub async fn start_on(disk: SimulatedDisk, options: impl Into<AnyOptions>, nodes: u64) -> Self {
        let config = StoreConfig::new(Settings::new(options), (1..=nodes).map(NodeId));
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(1, link, config.nodes.clone());

        let mut peers = BTreeMap::new();
        for node in (2..=nodes).map(NodeId) {
            let peer = Peer { transport: network.join(node), script: Arc::default() };
            peer.transport.serve(peer.script.clone());
            peers.insert(node, peer);
        }

        let storage = disk.open().expect("the disk works");
        let site =
            Site { storage: Some(storage.clone()), ..Site::new(network.join(LOCAL), Arc::new(Silent)) };
        let store = config.open(site).await.expect("the store opens");
        // The store's tasks begin with a flush, which must not be mistaken for the one under test.
        sleep(Duration::from_millis(10)).await;
        Self { store, disk, storage, peers }
    }

    /// Returns the store's protocol, which must have the type `P`.
    #[must_use]
    pub fn protocol<P: Protocol>(&self) -> &P {
        self.store.protocol().expect("the store runs this protocol")
    }

    /// Returns the transport of the peer `node`.
    #[must_use]
    pub fn peer(&self, node: u64) -> &dyn Transport {
        &*self.peers[&NodeId(node)].transport
    }

    fn script(&self, node: u64) -> MutexGuard<'_, Script> {
        self.peers[&NodeId(node)].script.0.lock()
    }

    /// Makes the peer `node` give `answer` to all requests with `tag`, instead of refusing them.
    pub fn set_answer(&self, node: u64, tag: u8, answer: Frame) {
        self.script(node).answers.insert(tag, answer);
    }

    /// Returns whether the store has sent a request with `tag` to the peer `node`.
    #[must_use]
    pub fn has_sent(&self, node: u64, tag: u8) -> bool {
        self.script(node).received_tags.contains(&tag)
    }

    /// Sends `request` from a peer to the store.
    ///
    /// # Errors
    /// The store's refusal.
    pub async fn ask(&self, from: u64, request: Frame) -> Result<Frame, TransportError> {
        self.peer(from).request(LOCAL, Class::Blob, request).await
    }

    /// Checks that the store refuses `request`, with a reason that contains `words`.
    pub async fn assert_refuses(&self, from: u64, request: Frame, words: &str) {
        let tag = request.tag;
        let answer = self.ask(from, request).await;
        let is_refused =
            matches!(&answer, Err(TransportError::Refused { reason, .. }) if reason.contains(words));
        assert!(is_refused, "message {tag} was not refused with {words:?}: {answer:?}");
    }

    /// Fills the disk, so that records no longer fit. Small values such as votes still do.
    pub async fn fill_disk(&self) {
        self.disk.fill();
        let mut ballast = Batch::default();
        ballast.put("ballast", "key", super::conformance::parameters(1, BALLAST_BYTES));
        self.storage.write(ballast);
        self.storage.flush().await.expect_err("the disk is full");
    }

    /// Returns a checkpoint whose bytes are already in the chunk store, so that only its record needs the disk.
    pub async fn checkpoint(&self, epoch: Epoch, round: u64) -> Checkpoint<PinnedBlob> {
        let blob =
            self.store.blobs().import(&Blob::new(parameters(round, 100))).await.expect("the disk works");
        Checkpoint::pinned(CheckpointId::of_round(round, epoch), blob, Metadata::new())
    }
}

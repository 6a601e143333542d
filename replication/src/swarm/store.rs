//! A swarm beside a store, which does not know it: to the store its bytes are [carried](Carrier::Caller).

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;

use super::{Classes, Keeper, Swarm, Transfer, locked};
use crate::checkpoint::{Blob, Checkpoint, CheckpointId, Digest, Epoch, Held, NodeId, Slot};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::store::{AnyStore, Carrier, CheckpointStore, Confirmation, Guarantees, Receipt};
use crate::suspicion::Suspicion;
use crate::transport::signer::Signer;
use crate::transport::{Class, Frame, Handler, Refusal, Traffic, Transport, TransportError};

/// Most transfers that this node has begun and not finished; a newer one replaces the oldest.
const MAX_TRANSFERS: usize = 4;

/// A swarm on the transport of a store.
pub(crate) fn open(transport: &Arc<dyn Transport>, given_at_once: usize) -> Arc<Swarm> {
    Swarm::new(transport.clone(), Classes { control: Class::Digest, bulk: Class::Blob }, given_at_once)
}

/// The transport for the store: this takes out the messages that are the swarm's.
pub(crate) fn transport(swarm: &Arc<Swarm>) -> Arc<dyn Transport> {
    Arc::new(Beside(swarm.clone()))
}

/// The store with its bytes carried by `swarm`.
pub(crate) fn carry(swarm: Arc<Swarm>, store: AnyStore, observer: Arc<dyn Observer>) -> AnyStore {
    swarm.keep_with(Stored { store: Arc::downgrade(&store), observer });
    Arc::new(Carried { store, swarm, transfers: Mutex::default() })
}

/// What arrives is provided to the store.
struct Stored {
    store: Weak<dyn CheckpointStore>,
    observer: Arc<dyn Observer>,
}

impl Keeper for Stored {
    fn holds(&self, digest: Digest) -> bool {
        self.store.upgrade().is_some_and(|store| store.holds(digest))
    }

    fn keep(&self, blob: Blob) {
        if let Some(store) = self.store.upgrade() {
            store.provide(blob);
        }
    }

    fn corrupt(&self, from: NodeId, digest: Digest) {
        self.observer.observe(StoreEvent::CorruptBlob { from, digest });
    }
}

/// Takes the swarm's messages, and leaves the others to the store.
struct Inbox {
    swarm: Arc<Swarm>,
    store: Arc<dyn Handler>,
}

#[async_trait]
impl Handler for Inbox {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if Swarm::takes(&request) {
            self.swarm.handle(from, request).await
        } else {
            self.store.handle(from, request).await
        }
    }
}

/// The transport of a store beside a swarm.
struct Beside(Arc<Swarm>);

impl fmt::Debug for Beside {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.transport.fmt(f)
    }
}

#[async_trait]
impl Transport for Beside {
    fn local(&self) -> NodeId {
        self.0.transport.local()
    }

    fn peers(&self) -> Vec<NodeId> {
        self.0.transport.peers()
    }

    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        self.0.transport.request(to, class, request).await
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        self.0.transport.serve(Arc::new(Inbox { swarm: self.0.clone(), store: handler }));
    }

    fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.0.transport.connected()
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.0.transport.round_trips()
    }

    fn progress(&self, peer: Option<NodeId>) -> u64 {
        self.0.transport.progress(peer)
    }

    fn signer(&self) -> Arc<dyn Signer> {
        self.0.transport.signer()
    }

    fn traffic(&self) -> Traffic {
        self.0.transport.traffic()
    }

    async fn close(&self) {
        self.0.transport.close().await;
    }
}

/// A store whose large checkpoints travel through a swarm.
struct Carried {
    store: AnyStore,
    swarm: Arc<Swarm>,
    transfers: Mutex<VecDeque<Transfer>>,
}

impl Carried {
    /// Begins to send `blob`, unless that is under way: a write that took too long is repeated.
    fn send(&self, blob: Blob, receivers: Vec<NodeId>) {
        let mut transfers = locked(&self.transfers);
        transfers.retain(Transfer::is_under_way);
        if transfers.iter().any(|transfer| transfer.digest == blob.digest()) {
            return;
        }
        transfers.push_back(self.swarm.send(blob, receivers));
        if transfers.len() > MAX_TRANSFERS {
            transfers.pop_front();
        }
    }
}

impl fmt::Display for Carried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

#[async_trait]
impl CheckpointStore for Carried {
    async fn put_carried(&self, checkpoint: Checkpoint, carrier: Carrier) -> Result<Receipt, StoreError> {
        let leads = *self.store.aggregator().borrow() == Some(checkpoint.id().epoch)
            && checkpoint.id().epoch.node == self.swarm.transport.local();
        if carrier == Carrier::Caller || !leads || !self.store.guarantees().takes_provided {
            return self.store.put_carried(checkpoint, carrier).await;
        }
        let receivers = self.store.receivers();
        if !Swarm::pays_for(checkpoint.parameters().len() as u64, receivers.len()) {
            return self.store.put_carried(checkpoint, carrier).await;
        }
        self.send(checkpoint.blob(), receivers);
        self.store.put_carried(checkpoint, Carrier::Caller).await
    }

    fn provide(&self, blob: Blob) {
        self.store.provide(blob);
    }

    async fn newest(&self, slot: Slot) -> Result<Option<Checkpoint>, StoreError> {
        self.store.newest(slot).await
    }

    async fn get(&self, id: CheckpointId) -> Result<Option<Checkpoint>, StoreError> {
        self.store.get(id).await
    }

    fn held(&self) -> Option<Held> {
        self.store.held()
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.store.aggregator()
    }

    fn candidates(&self) -> Vec<NodeId> {
        self.store.candidates()
    }

    fn receivers(&self) -> Vec<NodeId> {
        self.store.receivers()
    }

    fn holds(&self, digest: Digest) -> bool {
        self.store.holds(digest)
    }

    fn progress(&self) -> u64 {
        self.store.progress()
    }

    fn suspicions(&self) -> Vec<Suspicion> {
        self.store.suspicions()
    }

    async fn confirm(&self, epoch: Epoch, by: Confirmation) -> Result<(), StoreError> {
        self.store.confirm(epoch, by).await
    }

    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        self.store.step_down(to).await
    }

    async fn leave(&self) -> Result<(), StoreError> {
        self.store.leave().await
    }

    fn guarantees(&self) -> Guarantees {
        self.store.guarantees()
    }

    async fn close(&self) {
        self.swarm.close();
        self.store.close().await;
    }
}

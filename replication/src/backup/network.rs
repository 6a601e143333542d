//! The messages of this backend, and their handlers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::node::Node;
use crate::acknowledged::Query;
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, Epoch, MAX_CHECKPOINT_BYTES, NodeId, Record};
use crate::error::StoreError;
use crate::event::StoreEvent;
use crate::forward;
use crate::members::{Members, Place};
use crate::store::Carrier;
use crate::transfer::Transfers;
use crate::transport::{Frame, Handler, Refusal};
use crate::wire;

/// Largest valid epoch counter, so that incrementing a counter from a peer cannot overflow.
const MAX_COUNTER: u64 = u64::MAX / 2;

/// Where a backup gets the bytes of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Source {
    /// The bytes are attached to the request if the checkpoint is small. Otherwise the backup fetches them
    /// from the aggregator.
    Here,
    /// The application or a swarm transfer is already sending the bytes, so the backup waits for them.
    Carried,
    /// The backup fetches the bytes from the aggregator, unless it already has them.
    There,
}

/// The aggregator's request that a backup store a checkpoint: the head of a [`wire::BACKUP_STORE`] frame.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StoreRequest {
    pub(super) epoch: Epoch,
    pub(super) record: Record,
    pub(super) source: Source,
    /// Whether the request adds a replica of an already acknowledged checkpoint. The backup then accepts it
    /// even if it holds a newer one.
    pub(super) fills: bool,
}

/// A heartbeat ([`wire::BACKUP_HEARTBEAT`]) or its response. Both state the sender's epoch and the version of
/// its member list, so that the aggregator notices when either node is out of date.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub(super) epoch: Epoch,
    pub(super) members: Place,
}

/// The aggregator's message with the current members: the head of a [`wire::BACKUP_MEMBERS`] frame.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MembersUpdate {
    pub(super) epoch: Epoch,
    pub(super) members: Members,
}

/// A node's response to a [`wire::BACKUP_ENQUIRE`], the query that a successor sends before a failover. The
/// body of the response frame lists the node's checkpoint records.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) epoch: Option<Epoch>,
    pub(super) members: Members,
    /// Whether the node considers the aggregator of that epoch alive.
    pub(super) has_aggregator: bool,
}

/// Handles the requests of peers.
pub(super) struct Inbox(pub(super) Arc<Node>);

fn answer<T: Serialize>(answer: &T) -> Frame {
    Frame::new(0, wire::encode(answer))
}

impl Inbox {
    /// Checks that `from` is the aggregator of `epoch` and that the epoch is in range.
    fn authentic(&self, epoch: Epoch, from: NodeId) -> Result<(), Refusal> {
        if epoch.node != from {
            Err(self.refuse(
                from,
                format!("node {from} sent a message that claims to be from node {}", epoch.node),
            ))
        } else if epoch.counter > MAX_COUNTER {
            Err(self.refuse(from, format!("{epoch} is not a valid epoch")))
        } else {
            Ok(())
        }
    }

    fn refuse(&self, from: NodeId, reason: String) -> Refusal {
        self.0.observer.observe(StoreEvent::Refused { from, reason: reason.clone() });
        Refusal(reason)
    }

    fn heartbeat(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let Heartbeat { epoch, .. } = wire::decode(&request.head)?;
        self.authentic(epoch, from)?;
        let epoch = self.0.on_aggregator_epoch(epoch).err().unwrap_or(epoch);
        Ok(answer(&Heartbeat { epoch, members: self.0.state().members.place() }))
    }

    async fn members(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let MembersUpdate { epoch, members } = wire::decode(&request.head)?;
        self.authentic(epoch, from)?;
        if let Err(current) = self.0.on_aggregator_epoch(epoch) {
            let fenced = StoreError::Fenced { epoch, current: Some(current) };
            return Ok(answer(&Err::<Place, _>(fenced)));
        }
        Ok(answer(&self.0.on_members_update(&members).await))
    }

    async fn store(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let order: StoreRequest = wire::decode(&request.head)?;
        self.authentic(order.epoch, from)?;
        let StoreRequest { epoch, record, .. } = &order;
        if record.bytes > MAX_CHECKPOINT_BYTES || record.id.epoch > *epoch {
            return Err(self.refuse(from, format!("{} cannot be stored in epoch {epoch}", record.id)));
        }
        if let Err(current) = self.0.on_aggregator_epoch(*epoch) {
            let fenced = StoreError::Fenced { epoch: *epoch, current: Some(current) };
            return Ok(answer(&Err::<(), _>(fenced)));
        }
        Ok(answer(&self.obtain(from, order, request).await))
    }

    async fn obtain(&self, from: NodeId, order: StoreRequest, request: Frame) -> Result<(), StoreError> {
        let StoreRequest { epoch, record, source, fills } = order;
        self.0.archive.room().await;
        let provided = match source {
            Source::Here => None,
            Source::Carried => {
                self.0.take_provided(record.digest, self.0.carrier_timeout(record.bytes)).await
            }
            Source::There => self.0.take_provided(record.digest, Duration::ZERO).await,
        };
        let blob = match provided {
            Some(blob) => blob,
            None => self.0.transfers.obtain(from, &record, request).await?,
        };
        let checkpoint = Checkpoint::of_record(record, blob);
        checkpoint.within_limits()?;
        self.0.store(checkpoint.record().clone(), epoch, fills).await
    }

    fn status(&self) -> Frame {
        let state = self.0.state();
        let (epoch, has_aggregator) = (state.election.epoch(), state.election.has_aggregator(Instant::now()));
        let records: Vec<&Record> = state.acknowledged.records().collect();
        let members = state.members.clone();
        answer(&Status { epoch, members, has_aggregator }).with_segment(wire::encode(&records))
    }

    fn transfer_leadership(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let epoch: Epoch = wire::decode(&request.head)?;
        self.authentic(epoch, from)?;
        if self.0.on_aggregator_epoch(epoch).is_err() {
            return Err(Refusal(format!("epoch {epoch} has ended")));
        }
        if self.0.leaves.load(Ordering::Relaxed) {
            return Err(Refusal("this node is leaving the cluster".into()));
        }
        self.0.state().leadership_transfer_requested = true;
        self.0.changed.notify_one();
        Ok(Frame::default())
    }

    fn read(&self, request: &Frame) -> Result<Frame, Refusal> {
        let query: Query = wire::decode(&request.head)?;
        if !self.0.state().election.leads() {
            return Err(Refusal("this node is not the aggregator".into()));
        }
        Ok(answer(&self.0.find(query)))
    }

    async fn forwarded(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let write =
            async |checkpoint: Checkpoint<PinnedBlob>| self.0.put(checkpoint, from, Carrier::Store).await;
        forward::answer(from, request, &self.0.transfers, write).await
    }
}

#[async_trait]
impl Handler for Inbox {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if self.0.state().closed {
            return Err(Refusal("the store is closed".into()));
        }
        match request.tag {
            wire::BACKUP_HEARTBEAT => self.heartbeat(from, &request),
            wire::BACKUP_STORE => self.store(from, request).await,
            wire::BACKUP_ENQUIRE => Ok(self.status()),
            wire::BACKUP_TRANSFER_LEADERSHIP => self.transfer_leadership(from, &request),
            wire::BACKUP_READ => self.read(&request),
            wire::FORWARD_PUT => self.forwarded(from, request).await,
            wire::HANDOVER => self.0.handover.answer((from, request), &self.0.transfers, &*self.0).await,
            wire::BACKUP_MEMBERS => self.members(from, &request).await,
            wire::MEMBERSHIP => Ok(answer(&self.0.on_membership(from, wire::decode(&request.head)?).await)),
            wire::RECORDS => Ok(forward::list(&self.0.known())),
            tag if Transfers::takes(tag) => self.0.transfers.handle(from, request).await,
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}

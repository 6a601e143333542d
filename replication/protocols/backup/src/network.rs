//! The messages of this backend, and their handlers.

use replication::acknowledged::Query;
use std::time::Duration;

use replication::checkpoint::{Checkpoint, Epoch, MAX_CHECKPOINT_BYTES, NodeId, Record};
use replication::error::StoreError;
use replication::net::transport::{Frame, Refusal};
use replication::net::wire;
use replication::store::members::{Members, Place};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::node::Node;
use super::tag;

/// Where a backup gets the bytes of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Source {
    /// The bytes are attached to the request if the checkpoint is small. Otherwise the backup fetches them
    /// from the aggregator.
    Here,
    /// The application or a relayed transfer is already sending the bytes, so the backup waits for them.
    Carried,
    /// The backup fetches the bytes from the aggregator, unless it already has them.
    There,
}

/// The aggregator's request that a backup store a checkpoint: the head of a [`tag::STORE`] frame.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StoreRequest {
    pub(super) epoch: Epoch,
    pub(super) record: Record,
    pub(super) source: Source,
    /// Whether the request adds a replica of an already acknowledged checkpoint. The backup then accepts it
    /// even if it holds a newer one.
    pub(super) fills: bool,
}

/// A heartbeat ([`tag::HEARTBEAT`]) or its response. Both state the sender's epoch and the version of
/// its member list, so that the aggregator notices when either node is out of date.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub(super) epoch: Epoch,
    pub(super) members: Place,
}

/// The aggregator's message with the current members: the head of a [`tag::MEMBERS`] frame.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MembersUpdate {
    pub(super) epoch: Epoch,
    pub(super) members: Members,
}

/// A node's response to a [`tag::ENQUIRE`], the query that a successor sends before a failover. The
/// body of the response frame lists the node's checkpoint records.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) epoch: Option<Epoch>,
    pub(super) members: Members,
    /// Whether the node considers the aggregator of that epoch alive.
    pub(super) has_aggregator: bool,
}

/// Handles the requests of peers.
pub(super) struct Inbox<'a>(pub(super) &'a Node);

impl Inbox<'_> {
    fn heartbeat(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let Heartbeat { epoch, .. } = wire::decode(&request.head)?;
        self.0.authenticate(from, epoch)?;
        let epoch = self.0.on_aggregator_epoch(epoch).err().unwrap_or(epoch);
        Ok(wire::response(&Heartbeat { epoch, members: self.0.state().members.place() }))
    }

    async fn members(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let MembersUpdate { epoch, members } = wire::decode(&request.head)?;
        self.0.authenticate(from, epoch)?;
        if let Err(current) = self.0.on_aggregator_epoch(epoch) {
            let fenced = StoreError::Fenced { epoch, current: Some(current) };
            return Ok(wire::response(&Err::<Place, _>(fenced)));
        }
        Ok(wire::response(&self.0.on_members_update(&members).await))
    }

    async fn store(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let order: StoreRequest = wire::decode(&request.head)?;
        self.0.authenticate(from, order.epoch)?;
        let StoreRequest { epoch, record, .. } = &order;
        if record.bytes > MAX_CHECKPOINT_BYTES || record.id.epoch > *epoch {
            return Err(self.0.refuse(from, format!("{} cannot be stored in epoch {epoch}", record.id)));
        }
        if let Err(current) = self.0.on_aggregator_epoch(*epoch) {
            let fenced = StoreError::Fenced { epoch: *epoch, current: Some(current) };
            return Ok(wire::response(&Err::<(), _>(fenced)));
        }
        Ok(wire::response(&self.obtain(from, order, request).await))
    }

    async fn obtain(&self, from: NodeId, order: StoreRequest, request: Frame) -> Result<(), StoreError> {
        let StoreRequest { epoch, record, source, fills } = order;
        self.0.archive.room().await;
        let provided = match source {
            Source::Here | Source::There => None,
            Source::Carried => {
                let arrival = self.0.blobs().arrival(record.digest);
                self.0.timers.transfer(None, self.0.carrier_timeout(record.bytes), arrival).await.ok()
            }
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
        // Only the first successors time out. The other nodes must learn from a false suspicion too.
        if let Some(epoch) = epoch.filter(|_| !has_aggregator) {
            self.0
                .timers
                .suspect(epoch.node, Duration::from_nanos(state.election.silence_ns(Instant::now())));
        }
        let records: Vec<&Record> = state.retained.all().records().collect();
        let members = state.members.clone();
        wire::response(&Status { epoch, members, has_aggregator }).with_segment(wire::encode(&records))
    }

    fn transfer_leadership(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let epoch: Epoch = wire::decode(&request.head)?;
        self.0.authenticate(from, epoch)?;
        if self.0.on_aggregator_epoch(epoch).is_err() {
            return Err(Refusal(format!("epoch {epoch} has ended")));
        }
        if self.0.is_leaving() {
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
        Ok(wire::response(&self.0.find(query)))
    }

    pub(super) async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            tag::HEARTBEAT => self.heartbeat(from, &request),
            tag::STORE => self.store(from, request).await,
            tag::ENQUIRE => Ok(self.status()),
            tag::TRANSFER_LEADERSHIP => self.transfer_leadership(from, &request),
            tag::READ => self.read(&request),
            wire::HANDOVER => self.0.handover.answer(from, request, &self.0.transfers, self.0).await,
            tag::MEMBERS => self.members(from, &request).await,
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}

//! Keeps the bytes of each checkpoint on a few nodes, its *holders*, however many nodes vote.
//!
//! ```text
//!   Replicator   writes: bytes to the holders, then a pointer through the protocol; reads follow the pointer
//!   holder       the requests to a holder
//!   members      which nodes count (no I/O)
//!   repair       the leader's census, releases and repairs
//!   plan         decides those (no I/O)
//! ```
//!
//! Protocols know nothing of this: to them, a pointer is a tiny checkpoint. Gnothi (Wang, Alvisi and Dahlin, 2012)
//! separates data from metadata in the same way.

pub(crate) mod holder;
mod members;
pub(crate) mod plan;
mod repair;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use support::{Epoch, NodeId};
use tokio::time::{Instant, sleep, timeout};
use transport::{Frame, Refusal};

use self::holder::{Holder, Request};
use self::repair::Repairer;
use crate::acknowledged::Query;
use crate::blobs::{Hold, PinnedBlob};
use crate::checkpoint::{Checkpoint, HeldCheckpoint, Holders, Pointer, Record, Slot};
use crate::checkpoint_store::{Confirmation, Receipt};
use crate::error::StoreError;
use crate::event::StoreEvent;
use crate::guarantees::{Guarantee, Guarantees};
use crate::net::wire;
use crate::protocol::members::Answer;
use crate::protocol::{Context, Protocol};
use crate::status::Status;

/// Pause before a read asks all nodes again.
const READ_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How long a removal waits while no copy moves.
const EVACUATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps a node from counting as a holder, until it is dropped.
pub(super) struct Removal<'a>(&'a Holder, NodeId);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.members().removals.entry(self.1).and_modify(|requests| *requests -= 1);
    }
}

/// Stands between a store and its protocol. Without a number of replicas, it passes writes through.
pub(super) struct Replicator {
    context: Context,
    protocol: Arc<dyn Protocol>,
    holder: Arc<Holder>,
    repairer: Repairer,
}

impl Replicator {
    pub(super) fn new(context: Context, protocol: Arc<dyn Protocol>, has_log: bool) -> Self {
        let holder = Arc::new(Holder::new(context.clone(), protocol.clone(), has_log));
        Self { context, protocol, repairer: Repairer::new(holder.clone()), holder }
    }

    /// Keeps the number of copies right, until the protocol stops.
    pub(super) async fn run(&self) {
        self.repairer.run().await;
    }

    pub(super) async fn answer(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        self.holder.answer(from, wire::decode(&request.head)?).await
    }

    /// See [`Repairer::is_needed`].
    pub(super) fn has_holders(&self) -> bool {
        self.repairer.is_needed()
    }

    /// See [`Repairer::evacuate`].
    pub(super) async fn evacuate(&self, epoch: Epoch, node: NodeId) -> Answer {
        Box::pin(self.repairer.evacuate(epoch, node)).await
    }

    /// On the leader of `epoch`, moves the copies of `node` to other nodes, for as long as that makes progress.
    pub(super) async fn prepare_removal(
        &self,
        epoch: Epoch,
        node: NodeId,
    ) -> Result<Removal<'_>, StoreError> {
        *self.holder.members().removals.entry(node).or_default() += 1;
        let removal = Removal(&self.holder, node);

        let mut busy_at = Instant::now();
        while !self.evacuate(epoch, node).await.into_result()? {
            self.protocol.confirm(epoch, Confirmation::Lease).await?;
            if self.repairer.is_busy() {
                busy_at = Instant::now();
            } else if busy_at.elapsed() > EVACUATION_TIMEOUT {
                return Err(StoreError::unavailable(format!(
                    "no other node takes the copies of node {node}; check their disks"
                )));
            }
            sleep(self.context.retry_pause()).await;
        }
        Ok(removal)
    }

    /// Tells all nodes that `node` has left or was removed.
    pub(super) async fn announce_departure(&self, node: NodeId) {
        if self.repairer.is_needed() {
            self.holder.members().departed.insert(node);
            self.holder.clone().tell_all(Request::Departed(node)).await;
        }
    }

    /// As [`Protocol::propose`].
    pub(super) async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let receipt = match (self.holder.replicas(), checkpoint.holders()) {
            (Some(replicas), Holders::Preferably(suggested)) if checkpoint.blob().size() > 0 => {
                Box::pin(self.propose_pointer(checkpoint, suggested, replicas)).await?
            }
            _ => self.protocol.propose(checkpoint).await?,
        };
        self.repairer.record_receipt(receipt.id);
        Ok(receipt)
    }

    async fn propose_pointer(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        suggested: &[NodeId],
        replicas: usize,
    ) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        let earlier = self.protocol.records_in(id.slot);
        let same_bytes = earlier.iter().rfind(|record| record.content_digest() == checkpoint.digest());
        let previous = same_bytes.or(earlier.last()).and_then(Record::pointer);
        let holders =
            self.store_copies(checkpoint, suggested, previous, replicas).await.inspect_err(|_| {
                self.context.spawn(self.holder.clone().tell_all(Request::Abandoned(id.epoch)));
            })?;

        // A repeated write must have the same record.
        let first_attempt = earlier.iter().find(|record| record.id == id).and_then(Record::pointer);
        let named = first_attempt.map_or_else(|| holders.clone(), |pointer| pointer.holders);
        let (record, blob) = checkpoint.record().to_pointer(&named).into_parts();
        let pointer = Checkpoint::of_record(record, self.context.blobs().import(&blob).await?);
        pointer.within_limits()?;
        self.protocol.propose(&pointer).await?;

        Ok(Receipt {
            id,
            digest: checkpoint.digest(),
            guarantee: Guarantee::Replicas { replicas: replicas as u32 },
            replicas: holders.into_iter().collect(),
        })
    }

    /// Has `replicas` nodes hold the bytes of `checkpoint`, this one among them, and returns those nodes.
    async fn store_copies(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        suggested: &[NodeId],
        previous: Option<Pointer>,
        replicas: usize,
    ) -> Result<BTreeSet<NodeId>, StoreError> {
        let context = &self.context;
        let blobs = context.blobs();
        let hold = Hold::of(checkpoint.record());
        let others = replicas - 1;
        let too_few = |nodes| {
            StoreError::unavailable(format!(
                "{replicas} replicas are needed, but only {nodes} nodes can store one"
            ))
        };

        let mut connected = context.transport.connected();
        let enough = async { connected.wait_for(|peers| peers.len() >= others).await.is_ok() };
        let _ = timeout(context.unresponsive_after(), enough).await;
        let mut candidates = self.candidates(hold, suggested, previous.as_ref());
        if candidates.len() < others {
            return Err(too_few(candidates.len() + 1));
        }

        let _attempt = checkpoint.blob().attempt(hold.write);
        let is_new =
            !blobs.is_decided(hold.write) && previous.is_none_or(|previous| previous.digest != hold.digest);
        if is_new && others > 0 {
            // Copies that cost nothing all compete, so that the fastest become holders.
            let is_free =
                |node: &&NodeId| suggested.contains(node) && blobs.outbound().is_served(hold.digest, **node);
            let (first, spares) =
                candidates.split_at(candidates.iter().take_while(is_free).count().max(others));
            let reached = context.transfers.deliver_to_some(checkpoint, first, spares, replicas).await?;
            candidates.sort_by_key(|node| !reached.contains(node));
        }

        blobs.hold(hold.write, checkpoint.blob());
        let flushed = blobs.flush();
        let mut holders = self.holder.recruit(hold, &[context.local()], &candidates, others).await;
        flushed.await?;
        holders.insert(context.local());
        if holders.len() < replicas {
            return Err(too_few(holders.len()));
        }
        Ok(holders)
    }

    /// Returns the peers that could get a copy of `record`, best first, and how many of them its write waits for.
    pub(super) fn first_receivers(&self, record: &Record) -> (Vec<NodeId>, usize) {
        if let Some(replicas) = self.context.config.replicas {
            return (self.candidates(Hold::of(record), &[], None), replicas as usize - 1);
        }

        let status = self.protocol.status();
        let counts = |node: &NodeId| status.voters.is_empty() || status.voters.contains(node);
        let peers =
            self.context.transfers.rank(status.receivers.iter().copied().filter(counts), record.bytes);
        (peers, (self.protocol.guarantees().quorum as usize).saturating_sub(1))
    }

    /// Returns the peers that could hold a new checkpoint, best first.
    fn candidates(&self, hold: Hold, suggested: &[NodeId], previous: Option<&Pointer>) -> Vec<NodeId> {
        let context = &self.context;
        let slow = context.slow_nodes();
        let last_contact = self.protocol.status().last_contact;
        let unresponsive_after = context.unresponsive_after();

        let mut candidates = self.holder.connected();
        candidates.retain(|node| !self.holder.members().is_departing(*node));
        candidates.sort_by_cached_key(|node| {
            let is_served = context.blobs().outbound().is_served(hold.digest, *node);
            let is_silent = last_contact.get(node).is_some_and(|at| at.elapsed() > unresponsive_after);
            let would_delay = is_silent || (slow.contains(node) && !is_served);
            // These were fast enough last time, and have the chunks that have not changed.
            let held_previous = previous.is_some_and(|previous| previous.holders.contains(node));
            (
                would_delay,
                !suggested.contains(node),
                !is_served,
                !held_previous,
                plan::rank(hold.write.slot, *node),
            )
        });
        candidates
    }

    /// As [`Protocol::read`].
    pub(super) async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = Instant::now() + Duration::from_millis(self.context.config.min_put_timeout_ms);
        let mut lost = None;
        // Each attempt reads the record again, because the holders drop a checkpoint that is no longer retained.
        loop {
            let Some(found) = self.protocol.read(query).await? else { return Ok(None) };
            let Some(pointer) = found.record().pointer() else { return Ok(Some(found)) };
            let record = found.record().clone().resolved();
            let leads = self.holder.is_leader(self.context.local());

            let missing = match Box::pin(self.fetch(&record, &pointer.holders)).await {
                Ok(blob) => {
                    // A new leader takes the place of its predecessor among the holders.
                    if leads && matches!(query, Query::Newest(_)) {
                        self.context.blobs().hold(record.id, &blob);
                        self.context.blobs().flush_soon();
                    }
                    return Ok(Some(Checkpoint::of_record(record, blob)));
                }
                Err(missing @ StoreError::Missing { .. }) => missing,
                Err(error) => return Err(error),
            };

            if lost == Some(record.id) {
                self.context.observer.observe(StoreEvent::CheckpointLost { id: record.id });
                return Err(StoreError::Lost { id: record.id });
            } else if leads && Box::pin(self.has_no_copy(&record)).await {
                lost = Some(record.id);
            } else if Instant::now() >= deadline || self.context.is_closed() {
                return Err(missing);
            } else {
                sleep(READ_RETRY_PAUSE).await;
            }
        }
    }

    /// Fetches the bytes of `record` from the `named` holders, or else from any peer.
    async fn fetch(&self, record: &Record, named: &BTreeSet<NodeId>) -> Result<PinnedBlob, StoreError> {
        if let Some(blob) = self.context.blobs().get(record.digest) {
            return Ok(blob);
        }
        let sources = self.holder.sources(record, named).await;
        self.context.transfers.fetch(record, &sources).await
    }

    /// Returns whether every node has denied that it holds `record`, or is gone with its data.
    async fn has_no_copy(&self, record: &Record) -> bool {
        let Context { transport, storage, .. } = &self.context;
        let census = self.holder.census(None, Some(record.id.slot)).await;
        let mut listed = census.values().flat_map(|inventory| &inventory.holds);
        let has_copy = listed.any(|listed| listed.is_intact && listed.hold.digest == record.digest);

        // A repair may have made any node a holder.
        let is_gone = |peer| {
            self.holder.members().departed.contains(&peer)
                || (storage.is_none() && transport.has_exited(peer))
        };
        !has_copy && transport.peers().into_iter().all(|peer| census.contains_key(&peer) || is_gone(peer))
    }

    /// As [`Protocol::records`].
    pub(super) fn records(&self) -> Vec<Record> {
        self.protocol.records().into_iter().map(Record::resolved).collect()
    }

    /// As [`Protocol::guarantees`].
    pub(super) fn guarantees(&self) -> Guarantees {
        let mut guarantees = self.protocol.guarantees();
        if let Some(replicas) = self.holder.replicas() {
            guarantees.replicas = Some(replicas as u32);
            guarantees.tolerated_losses = guarantees.tolerated_losses.min(replicas as u32 - 1);
        }
        guarantees
    }

    /// As [`Protocol::status`].
    pub(super) fn status(&self) -> Status {
        let mut status = self.protocol.status();
        let blobs = self.context.blobs();
        if self.context.config.replicas.is_none() {
            return status;
        }

        if !status.knows_all_records {
            let newest = blobs.list_holds(Some(Slot::Global), None).into_iter().max_by_key(|hold| hold.write);
            status.held = newest.map(|hold| HeldCheckpoint { id: hold.write, digest: hold.digest });
        } else if status.held.is_some() {
            let is_here = |record: &Record| match record.pointer() {
                Some(pointer) => blobs.is_held(Slot::Global, pointer.digest),
                None => blobs.holds(record.digest),
            };
            let mut global = self.protocol.records_in(Slot::Global).into_iter();
            status.held = global.rfind(is_here).map(|record| HeldCheckpoint::from(&record.resolved()));
        }
        status
    }
}

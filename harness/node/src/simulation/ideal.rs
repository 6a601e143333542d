//! The backend `ideal`, the baseline of simulated comparisons. Its puts and failovers take no time and send
//! nothing, and it survives every fault. A job on it still suffers from dead and unreachable workers, so the time
//! by which another store's job is longer is that store's own cost.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use replication::backend::{Options, Rules};
use replication::blobs::PinnedBlob;
use replication::checkpoint::HeldCheckpoint;
use replication::config::{CommonOptions, Conditions, Config, Description};
use replication::protocol::members::{Answer, Request};
use replication::protocol::{Context, Membership, Opening, Protocol, Quorum, QuorumRule};
use replication::store::refill::Refill;
use replication::{
    Checkpoint, Epoch, Guarantee, Guarantees, NodeId, Query, Receipt, Record, Status, StoreError,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use transport::{Frame, Refusal};

use super::Simulation;

#[derive(Debug, Serialize, Deserialize)]
struct Ideal;

replication::register!(Ideal);

impl Options for Ideal {
    const DESCRIPTION: Description = Description {
        is_ideal: true,
        changes_members: true,
        forwards_writes: false,
        ..Description::new("ideal", "Simulated baseline: instant puts and failovers.")
    };

    fn defaults(_common: &CommonOptions, _conditions: &Conditions) -> Self {
        Self
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        let simulation = Simulation::current().expect("a valid plan uses this backend only in a simulation");
        simulation.oracle().started(context.local());

        let leader = watch::Sender::new(None);
        context.spawn(follow(simulation.oracle().epochs(), context.clone(), leader.clone()));
        let protocol: Arc<dyn Protocol> = Arc::new(IdealProtocol { context, simulation, leader });
        Box::pin(async { Ok(protocol) })
    }

    fn refill(&self, _config: Config) -> Option<Box<dyn Refill>> {
        None
    }
}

impl Rules for Ideal {
    fn describe(&self, _common: &CommonOptions) -> String {
        "instant puts and failovers".into()
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        Quorum { of: &membership.members, what: "nodes", needed: 1, why: QuorumRule::Replicas }
    }
}

/// Publishes each of `epochs` on one node.
async fn follow(
    mut epochs: watch::Receiver<Option<Epoch>>,
    context: Context,
    leader: watch::Sender<Option<Epoch>>,
) {
    epochs.mark_changed();
    while epochs.changed().await.is_ok() {
        if let Some(epoch) = *epochs.borrow_and_update() {
            context.publish_leader(&leader, epoch);
        }
    }
}

struct IdealProtocol {
    context: Context,
    simulation: Simulation,
    leader: watch::Sender<Option<Epoch>>,
}

impl IdealProtocol {
    fn successors(&self) -> Vec<NodeId> {
        self.simulation.oracle().candidates().filter(|node| *node != self.context.local()).collect()
    }
}

impl fmt::Display for IdealProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Ideal::DESCRIPTION.name)
    }
}

#[async_trait]
impl Protocol for IdealProtocol {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.leader.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let loaded = checkpoint.clone().load().await?;
        self.simulation.oracle().put(loaded)?;
        Ok(Receipt {
            id: checkpoint.id(),
            digest: checkpoint.digest(),
            guarantee: self.guarantees().acknowledged,
            replicas: vec![self.context.local()],
        })
    }

    fn records(&self) -> Vec<Record> {
        self.simulation.oracle().records().records().cloned().collect()
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let Some((record, blob)) = self.simulation.oracle().get(query) else { return Ok(None) };
        Ok(Some(Checkpoint::of_record(record, self.context.blobs().import(&blob).await?)))
    }

    async fn transfer_leadership(&self, _epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let successor = self.successors().into_iter().find(|node| to.is_none_or(|to| to == *node));
        let successor = successor.ok_or_else(|| StoreError::unavailable("no successor is running"))?;

        let epoch = self.simulation.oracle().appoint(successor);
        self.context.publish_leader(&self.leader, epoch);
        Ok(epoch)
    }

    async fn change_members(&self, _epoch: Epoch, _node: NodeId, _request: Request) -> Answer {
        Answer::Done
    }

    async fn handle(&self, _from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        Err(Refusal(format!("unknown message {}", request.tag)))
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees {
            acknowledged: Guarantee::LocalMemory,
            quorum: 1,
            replicas: None,
            tolerated_losses: (self.context.config.nodes.len() as u32).saturating_sub(1),
            linear: true,
            minority_refuses: false,
            fails_over: true,
            survives_full_restart: true,
            reuses_chunks: true,
            in_order: true,
        }
    }

    fn status(&self) -> Status {
        let mut candidates = self.successors();
        candidates.sort_unstable();

        let oracle = self.simulation.oracle();
        let held = oracle.records().latest().map(|it| HeldCheckpoint { id: it.id, digest: it.digest });
        Status { held, knows_all_records: true, candidates, ..Status::default() }
    }
}

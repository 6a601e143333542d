//! The ledger backend: Byzantine agreement on every checkpoint, using Malachite's consensus core
//! (Tendermint).
//!
//! ```text
//!   LedgerProtocol         implements `Protocol`
//!   block, chain           a block; the pure state machine that validates and applies blocks
//!   core                   the consensus core: maps inputs to actions
//!   context, message       blocks, votes and proposals for the core, the wire and the disk
//!   driver                 the task that performs the core's actions
//!   node                   the state that all tasks share
//!   writing                one write on the aggregator
//!   heartbeat              heartbeats and leadership confirmation
//!   catching_up, history   blocks and snapshots for members that fell behind
//!   journal                on-disk state
//!   membership             nodes that join and leave
//! ```
//!
//! The members agree on one block at a time. Each block names the aggregator, which is the first member to
//! propose the next block. If the aggregator is silent, the other members vote for no block ("nil"). The next
//! member in order then proposes a block that makes itself the aggregator of a new epoch. Checkpoint bytes
//! are sent separately from the blocks, and a member votes for a block only once it has those bytes.
//!
//! More than two thirds of the members sign each block, so the ledger stays correct while fewer than a third
//! are Byzantine. Such members may sign conflicting votes, propose different blocks to different nodes, or
//! serve wrong bytes. The ledger does not check what a checkpoint contains, so it cannot detect an aggregator
//! that averages the models incorrectly.

mod block;
mod byzantine;
mod catching_up;
mod chain;
mod context;
mod core;
mod driver;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod heartbeat;
mod history;
mod journal;
mod membership;
mod message;
mod network;
mod node;
mod refill;
mod settings;
#[cfg(test)]
mod tests;
mod writing;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use replication::blobs::PinnedBlob;
use replication::checkpoint::HeldCheckpoint;
use replication::config::ConfigError;
use replication::protocol::members::{Answer, Progress, Request};
use replication::protocol::{Context, Protocol};
use replication::{
    Checkpoint, Confirmation, Epoch, Guarantees, NodeId, Query, Receipt, Record, Slot, Status, StoreError,
};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use transport::liveness::Follower;
use transport::{Frame, Refusal};

use self::chain::quorum_of;
use self::core::Core;
use self::driver::Driver;
use self::journal::{Journal, Opened};
use self::node::{Node, State};
pub use self::settings::Ledger;

/// Capacity of the consensus task's queues. Senders wait while a queue is full.
const MAX_EVENTS: usize = 1024;

/// The ledger on one node.
struct LedgerProtocol {
    node: Arc<Node>,
}

impl fmt::Display for LedgerProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ledger ({} nodes)", self.node.context.config.nodes.len())
    }
}

impl LedgerProtocol {
    /// Starts the protocol. The node with the lowest id becomes the first leader, once a quorum is connected.
    async fn start(context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let Context { config, storage, supervisor, liveness, .. } = context.clone();
        let local = context.local();
        let signer = context.transport.signer();
        let Opened { journal, chain, history, log } =
            Journal::open(storage, local, config.nodes.clone(), config.retained).await?;

        let core = Core::new(local, chain.turns(), signer.clone());
        let (events, queued) = mpsc::channel(MAX_EVENTS);
        let (caught, caught_up) = mpsc::channel(MAX_EVENTS);
        let node = Arc::new(Node {
            heights: watch::Sender::new(chain.height()),
            context,
            signer,
            journal,
            aggregator: watch::Sender::new(None),
            tip: watch::Sender::new((0, local)),
            events,
            state: Mutex::new(State::new(chain, history)),
            changed: Notify::new(),
            flushing: AtomicBool::new(false),
            in_flight: Mutex::default(),
        });
        node.resume();

        let driver = Driver::new(node.clone(), core, queued, caught_up, Follower::new(liveness, local));
        node.context.spawn(async move {
            if let Err(error) = supervisor.clone().supervise("Malachite", Box::pin(driver.run(log))).await {
                supervisor.fail(&error.to_string());
            }
        });
        node.context.spawn(heartbeat::run(node.clone()));
        node.context.spawn(catching_up::run(node.clone(), caught));
        Ok(Arc::new(Self { node }))
    }

    fn find(&self, query: Query) -> Option<Record> {
        self.node.state().chain.acknowledged().select(query).cloned()
    }
}

#[async_trait]
impl Protocol for LedgerProtocol {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.node.aggregator.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.node.put(checkpoint).await
    }

    /// Reads a checkpoint from the local chain, waiting for its bytes if they have not arrived yet.
    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = Instant::now() + self.node.context.put_timeout(0);
        loop {
            let Some(record) = self.find(query) else { return Ok(None) };
            match self.node.bytes(&record).await {
                Err(StoreError::Missing { .. }) if Instant::now() < deadline => {
                    let arrival = self.node.context.blobs().arrival(record.digest);
                    let _ = tokio::time::timeout(self.node.context.retry_pause(), arrival).await;
                }
                blob => return Ok(Some(Checkpoint::of_record(record, blob?))),
            }
        }
    }

    fn records(&self) -> Vec<Record> {
        self.node.state().chain.acknowledged().records().cloned().collect()
    }

    fn status(&self) -> Status {
        let candidates: Vec<NodeId> = self.node.peers().into_iter().collect();
        let held = self.node.context.blobs().newest_complete(Slot::Global).as_ref().map(HeldCheckpoint::from);
        let state = self.node.state();
        let voters = state.chain.members().iter().copied().collect();
        let last_contact = state.answered.clone();
        let receivers = candidates.clone();
        Status { held, knows_all_records: true, receivers, candidates, voters, last_contact }
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        network::Inbox(&self.node).handle(from, request).await
    }

    /// Confirms leadership by asking a quorum, even if the caller would accept a leader lease. A lease would
    /// be unsafe, because Byzantine nodes could vote for a new aggregator before it expires.
    async fn confirm(&self, epoch: Epoch, _by: Confirmation) -> Result<(), StoreError> {
        self.node.confirm_lead(epoch).await
    }

    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let unavailable = |reason: &str| StoreError::Unavailable { reason: reason.into() };
        let mut aggregator = self.leader();
        let successor = self
            .node
            .successor(to)
            .ok_or_else(|| unavailable("no connected member can become the leader"))?;
        if self.node.ask(successor, epoch).await.is_none() {
            return Err(unavailable(&format!("node {successor} is not ready to lead")));
        }
        if self.node.led() != Some(epoch) {
            return Err(StoreError::NotAggregator { current: self.node.current() });
        }

        self.node.state().leadership_transfer = Some(successor);
        self.node.changed.notify_one();
        let taken = aggregator.wait_for(|now| *now > Some(epoch));
        let timeout = 2 * self
            .node
            .context
            .timers
            .reply_timeout(Duration::from_millis(self.node.context.config.election_timeout.to_ms));
        let outcome = match tokio::time::timeout(timeout, taken).await {
            Ok(Ok(next)) => next.ok_or_else(|| unavailable("no other node became the leader")),
            Ok(Err(_)) => Err(StoreError::Closed { reason: "a leadership transfer was interrupted".into() }),
            Err(_) => Err(unavailable(&format!("leadership transfer timed out after {timeout:?}"))),
        };

        if outcome.is_err() {
            self.node.state().leadership_transfer = None;
            // If the consensus task is stuck on the disk, this node cannot propose a successor. Resign
            // instead, so that the other members start a failover.
            if self.node.flushing.load(Ordering::Relaxed) {
                self.node.resign();
            }
        }
        outcome
    }

    async fn change_members(&self, epoch: Epoch, node: NodeId, request: Request) -> Answer {
        self.node.change_members(epoch, node, request).await
    }

    async fn join_request(&self) -> Option<Request> {
        let chain = &self.node.state().chain;
        let context = &self.node.context;
        let complete =
            chain.acknowledged().records().all(|record| !context.blobs().must_fetch(record.digest));
        let holds = chain.acknowledged().latest().map(|record| record.id);
        let progress = Progress { applied: Some(chain.height()), complete, holds };
        Request::to_join(chain.members(), context.local(), context.replaces, progress)
    }

    fn quorum_of(&self, voters: usize) -> usize {
        quorum_of(voters)
    }

    fn guarantees(&self) -> Guarantees {
        let of = self.node.state().chain.members().len();
        let majority = Guarantees::of_majority(of as u32, self.node.journal.is_durable());
        Guarantees { quorum: quorum_of(of) as u32, tolerated_losses: (of - quorum_of(of)) as u32, ..majority }
    }

    async fn close(&self) {
        self.node.aggregator.send_replace(None);
        // Fail the pending writes by closing the channels on which they wait.
        self.node.state().waiting.clear();
        self.node.journal.close().await;
    }
}

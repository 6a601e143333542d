//! The ledger backend: Byzantine agreement on every checkpoint, using Malachite's consensus core
//! (Tendermint).
//!
//! ```text
//!   LedgerStore            implements `CheckpointStore`
//!   chain                  pure state machine: validates and applies blocks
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

mod byzantine;
mod catching_up;
mod chain;
mod config;
mod context;
mod core;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod heartbeat;
mod history;
mod journal;
mod membership;
mod message;
mod network;
mod node;
mod refill;
mod settings;
mod writing;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(crate) use self::byzantine::contradict;
use self::chain::quorum_of;
use self::config::LedgerConfig;
use self::core::Core;
use self::driver::Driver;
use self::journal::{Journal, Opened};
use self::node::{Node, State};
pub use self::settings::LEDGER;
pub(crate) use self::settings::LedgerRules;
use crate::acknowledged::Query;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Checkpoint, Epoch, HeldCheckpoint, NodeId, Record, Slot};
use crate::config::{ConfigError, Opening, Site};
use crate::error::StoreError;
use crate::forward;
use crate::liveness::Follower;
use crate::members;
use crate::store::{Carrier, CheckpointStore, Confirmation, Guarantee, Guarantees, Receipt};
use crate::suspicion::Suspicion;
use crate::transfer::{Distribution, Transfers, stall_timeout};

/// Capacity of the consensus task's queues. Senders wait while a queue is full.
const MAX_EVENTS: usize = 1024;

/// One node's checkpoint store, replicated with Byzantine fault-tolerant consensus.
///
/// A write is acknowledged once more than two thirds of the members store its bytes and have signed its
/// block. `n` members tolerate `(n - 1) / 3` crashed or Byzantine nodes, and at least four are required. Each
/// block takes a number of messages that is quadratic in `n`.
pub struct LedgerStore {
    node: Arc<Node>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
}

impl fmt::Debug for LedgerStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LedgerStore")
            .field("node", &self.node.local())
            .field("config", &self.node.config)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for LedgerStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ledger ({} nodes)", self.node.config.nodes.len())
    }
}

impl LedgerStore {
    /// Opens this node's store. The node with the lowest id becomes the first aggregator, once a quorum is
    /// connected.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or does not list this node, or if the storage cannot be used.
    pub(crate) fn open_with(config: LedgerConfig, site: Site) -> Opening<Arc<Self>> {
        Box::pin(Self::start(config, site))
    }

    async fn start(mut config: LedgerConfig, site: Site) -> Result<Arc<Self>, ConfigError> {
        config.validate()?;
        let transfers = Transfers::open_for_log(&site)?;
        let timers = transfers.timers().clone();
        let Site { transport, supervisor, observer, storage, liveness, joins, replaces, .. } = site;
        let local = transport.local();
        if !config.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if joins {
            // Remove the joining node, so that the configuration lists only the initial members.
            config.nodes.remove(&local);
        }
        let Opened { journal, chain, history, log } =
            Journal::open(storage, local, config.nodes.clone(), config.retained).await?;
        let signer = transport.signer();
        let core = Core::new(local, chain.turns(), signer.clone());
        let pause = Duration::from_millis(config.heartbeat_ms);
        let (events, said) = mpsc::channel(MAX_EVENTS);
        let (caught, caught_up) = mpsc::channel(MAX_EVENTS);
        let node = Arc::new(Node {
            distribution: Distribution::new(transfers.clone(), pause),
            heights: watch::Sender::new(chain.height()),
            config,
            transport: transport.clone(),
            signer,
            transfers: transfers.clone(),
            timers,
            journal,
            observer,
            aggregator: watch::Sender::new(None),
            tip: watch::Sender::new((0, local)),
            events,
            state: Mutex::new(State::new(chain, history)),
            changed: Notify::new(),
            changing: tokio::sync::Mutex::new(()),
            leaves: AtomicBool::new(false),
            flushing: AtomicBool::new(false),
            background: Mutex::default(),
        });
        node.resume();
        transport.serve(Arc::new(network::Inbox(node.clone())));
        let mut tasks = JoinSet::new();
        let driver = Driver::new(node.clone(), core, (said, caught_up), Follower::new(liveness, local));
        tasks.spawn(async move {
            if let Err(error) = supervisor.clone().supervise("Malachite", Box::pin(driver.run(log))).await {
                supervisor.fail(&error.to_string());
            }
        });
        tasks.spawn(transfers.maintain());
        tasks.spawn(heartbeat::run(node.clone()));
        tasks.spawn(catching_up::run(node.clone(), caught));
        if joins {
            tasks.spawn(membership::join(node.clone(), replaces));
        }
        Ok(Arc::new(Self { node, tasks: tokio::sync::Mutex::new(tasks) }))
    }

    fn find(&self, query: Query) -> Option<Record> {
        self.node.state().chain.acknowledged().select(query).cloned()
    }

    /// Reads a checkpoint from the local chain, waiting for its bytes if they have not arrived yet.
    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = Instant::now() + self.node.put_timeout(0);
        loop {
            let Some(record) = self.find(query) else { return Ok(None) };
            match self.node.bytes(&record).await {
                Err(StoreError::Missing { .. }) if Instant::now() < deadline => {
                    let arrival = self.node.transfers.blobs().arrival(record.digest);
                    let _ = tokio::time::timeout(self.node.heartbeat(), arrival).await;
                }
                blob => return Ok(Some(Checkpoint::of_record(record, blob?))),
            }
        }
    }
}

#[async_trait]
impl CheckpointStore for LedgerStore {
    fn blobs(&self) -> &Blobs {
        self.node.transfers.blobs()
    }

    async fn commit(
        &self,
        checkpoint: Checkpoint<PinnedBlob>,
        carrier: Carrier,
    ) -> Result<Receipt, StoreError> {
        checkpoint.within_limits()?;
        let (current, local) = (self.node.current(), self.node.local());
        match current {
            Some(epoch) if epoch == checkpoint.id().epoch && epoch.node != local => {
                if !matches!(checkpoint.id().slot, Slot::Worker { node, .. } if node == local) {
                    return Err(StoreError::NotAggregator { current });
                }
                let bytes = checkpoint.blob().size();
                let timeout = self.node.put_timeout(bytes) + stall_timeout(bytes);
                let to = self.node.transport.as_ref();
                forward::put_within((&self.node.timers, timeout), to, self.aggregator(), &checkpoint, false)
                    .await
            }
            _ => self.node.put(checkpoint, local, carrier).await,
        }
    }

    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        if let (Query::Newest(_), Some(epoch)) = (query, self.node.led()) {
            self.node.confirm_lead(epoch).await?;
        }
        self.read(query).await
    }

    fn known(&self) -> Vec<Record> {
        self.node.state().chain.acknowledged().records().cloned().collect()
    }

    fn held(&self) -> Option<HeldCheckpoint> {
        self.blobs()
            .newest_complete(Slot::Global)
            .map(|Record { id, digest, .. }| HeldCheckpoint { id, digest })
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.node.aggregator.subscribe()
    }

    fn candidates(&self) -> Vec<NodeId> {
        self.node.peers().into_iter().collect()
    }

    fn progress(&self) -> u64 {
        self.node.timers.progress(None)
    }

    fn suspicions(&self) -> Vec<Suspicion> {
        let state = self.node.state();
        let aggregator =
            state.chain.epoch().map(|epoch| epoch.node).filter(|node| *node != self.node.local());
        let silence = state.contact.elapsed();
        aggregator
            .map(|node| Suspicion::of(node, silence, self.node.suspicion_timeout()))
            .into_iter()
            .collect()
    }

    /// Confirms leadership by asking a quorum, even if the caller would accept a leader lease. A lease would
    /// be unsafe, because Byzantine nodes could vote for a new aggregator before it expires.
    async fn confirm(&self, epoch: Epoch, _by: Confirmation) -> Result<(), StoreError> {
        self.node.confirm_lead(epoch).await
    }

    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let Some(epoch) = self.node.led() else {
            return Err(StoreError::NotAggregator { current: self.node.current() });
        };
        let unavailable = |reason: &str| StoreError::Unavailable { reason: reason.into() };
        let mut aggregator = self.aggregator();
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
            .timers
            .reply_timeout(Duration::from_millis(self.node.config.election_timeout.to_ms));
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

    async fn leave(&self) -> Result<(), StoreError> {
        if let Some(epoch) = self.node.led() {
            self.node.may_leave(epoch).await?;
        }
        self.node.leaves.store(true, Ordering::Relaxed);
        let outcome = members::leave(self, self.node.transport.as_ref(), self.node.heartbeat()).await;
        if outcome.is_err() {
            self.node.leaves.store(false, Ordering::Relaxed);
        }
        outcome
    }

    fn guarantees(&self) -> Guarantees {
        let of = self.node.state().chain.members().len();
        Guarantees {
            acknowledged: Guarantee::Majority { of: of as u32 },
            tolerated_losses: (of - quorum_of(of)) as u32,
            linear: true,
            minority_refuses: true,
            fails_over: true,
            survives_full_restart: self.node.journal.is_durable(),
            takes_provided: true,
            in_order: true,
        }
    }

    async fn close(&self) {
        self.node.state().closed = true;
        self.tasks.lock().await.shutdown().await;
        self.node.aggregator.send_replace(None);
        self.node.distribution.close();
        let mut background = std::mem::take(&mut *self.node.background());
        background.shutdown().await;
        // Fail the pending writes by closing the channels on which they wait.
        self.node.state().waiting.clear();
        self.node.journal.close().await;
    }
}

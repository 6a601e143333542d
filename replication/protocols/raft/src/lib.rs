//! The Raft backend. Either all nodes or only the most suitable ones vote and store checkpoints.
//!
//! ```text
//!   RaftProtocol   implements `Protocol`
//!   proposer       one write: send the bytes to the voters, propose the entry, wait for the commit
//!   election       election timeout                   types        log entries and their results
//!   lease          when a follower may vote           validate     validation of peer messages
//!   runtime        supervises openraft's tasks
//!   network        openraft's messages over a transport
//!   log, machine   openraft's storage: the log; acknowledged checkpoints and snapshots
//!   bootstrap      the initial group                  membership   replacement of failed voters
//!   first_voters   agreement on the initial voters, if not all nodes vote
//!   pledge         one node's part of that agreement
//!   joining        nodes that join and leave later, or are demoted and promoted
//!   group          who leads and votes, as far as this node knows
//!   notice         informs nodes outside the group about leader and voters
//!   remote_read    reads on nodes outside the group   restore      a node's state after a restart
//!   recover        a new group from one survivor, after the majority was lost permanently
//! ```
//!
//! openraft implements votes, terms, log replication and commitment (Ongaro and Ousterhout 2014, with
//! pre-vote and leadership transfer from Ongaro's dissertation). This module is independent of training
//! rounds and of the transport implementation.

#[cfg(feature = "bench")]
pub mod bench;
mod bootstrap;
mod config;
mod election;
mod first_voters;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod group;
mod joining;
mod lease;
mod log;
mod machine;
mod membership;
mod network;
mod notice;
mod pledge;
mod proposer;
mod recover;
mod refill;
mod remote_read;
mod restore;
mod runtime;
mod settings;
mod tag;
#[cfg(test)]
mod tests;
mod types;
mod validate;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::LinearizerOption;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use replication::blobs::PinnedBlob;
use replication::checkpoint::HeldCheckpoint;
use replication::config::{Config, ConfigError, Payload};
use replication::protocol::members::{Answer, Request};
use replication::protocol::{Context, LogEnd, Protocol};
use replication::{
    Checkpoint, CheckpointId, Confirmation, Epoch, Guarantees, NodeId, Query, Receipt, Record, Slot, Status,
    StoreError,
};
use support::limit::Limit;
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::time::Instant;
use transport::liveness::Follower;
use transport::{Frame, Refusal};

use self::config::{ENTRIES_KEPT, Electorate, RaftConfig};
use self::group::GroupView;
use self::lease::Lease;
pub use self::log::LogSize;
use self::log::RaftLog;
use self::machine::{Machine, RaftCore};
use self::pledge::Acceptor;
use self::proposer::Proposer;
pub use self::settings::{Raft, RaftSubset};

/// The log is compacted when it holds more than this many checkpoint bytes.
const MAX_LOG_BYTES: Limit<usize> = Limit::new("log bytes", 8 * 1024 * 1024, 256);
/// The log is compacted when it has more than this many entries.
const MAX_LOG_ENTRIES: Limit<usize> = Limit::new("log entries", 512, 4);

/// Raft on one node.
///
/// The Raft leader is the aggregator, and its term is the epoch counter. A write is acknowledged once a
/// majority of the voters has committed its entry and stores its bytes. `n` voters tolerate `(n - 1) / 2`
/// failures; a minority refuses writes. See [`Raft`] and [`RaftSubset`] for the two ways to choose voters.
pub struct RaftProtocol {
    proposer: Arc<Proposer>,
    log: RaftLog,
    /// The newest checkpoint that a read has returned, for each slot. Later reads never return an older one,
    /// even if a different node answers them.
    returned: parking_lot::Mutex<BTreeMap<Slot, CheckpointId>>,
    inbox: network::Inbox,
    /// Whether this node has been a voter. From then on it asks for a vote only if it was demoted, not removed.
    has_joined: AtomicBool,
}

impl fmt::Debug for RaftProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftProtocol")
            .field("node", &self.local())
            .field("config", &self.proposer.config)
            .finish()
    }
}

impl fmt::Display for RaftProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = &self.proposer.config.common.nodes;
        let payload = self.proposer.config.common.payload;
        match self.proposer.config.electorate {
            Electorate::AllNodes => write!(f, "raft ({} voters, {payload})", self.proposer.voters()),
            Electorate::MostSuitable { voters } => {
                write!(f, "raft-subset ({voters} of {} voters, {payload})", nodes.len())
            }
        }
    }
}

impl RaftProtocol {
    /// Starts the protocol. In a new cluster, the node with the lowest id bootstraps the Raft group once a
    /// majority is connected. A node that has a log on disk resumes from that log immediately.
    async fn start(electorate: Electorate, context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let Context { transport, transfers, timers, supervisor, observer, storage, liveness, .. } =
            context.clone();
        let local = context.local();
        let mut config = RaftConfig { electorate, common: Config::clone(&context.config) };
        config.common.nodes.insert(local);

        let (missing, missing_records) = mpsc::unbounded_channel();
        let (log, machine) =
            restore::restore(local, &config, storage.clone(), transfers.blobs(), observer.clone(), missing)
                .await?;
        let restored_term = log.term();
        let acceptor = Acceptor::open(storage.clone())?;

        let (announce, aggregator) = watch::channel(None);
        let peers = network::Peers {
            aggregator: aggregator.clone(),
            transport: transport.clone(),
            timers: timers.clone(),
            heartbeat_interval: Duration::from_millis(config.common.heartbeat_ms()),
            reply_timeout: config.lease(),
            log: log.clone(),
            machine: machine.clone(),
        };
        let starting =
            RaftCore::new(local.0, config.openraft(storage.is_some())?, peers, log.clone(), machine.clone());
        let raft = supervisor
            .clone()
            .supervise("openraft", Box::pin(starting))
            .await
            .map_err(|error| ConfigError::Library { library: "openraft", reason: error.to_string() })?;

        let proposer = Arc::new(Proposer {
            context: context.clone(),
            raft: raft.clone(),
            machine,
            aggregator,
            config: config.clone(),
            group: GroupView::new(raft.clone()),
            acceptor,
            changing: Mutex::default(),
            retiring: parking_lot::Mutex::default(),
            voters_stay: tokio::sync::RwLock::default(),
        });
        let lease = Arc::new(Lease::new(raft.clone()));
        let inbox = network::Inbox { proposer: proposer.clone(), lease: lease.clone() };

        let deadline = election::Deadline::new(config.common.election_timeout, context.rng(), Instant::now());
        let group = proposer.group.clone();
        let changed = Arc::new(Notify::new());
        let voter =
            election::Voter { raft: raft.clone(), group, lease, timers, transport, restored_term, observer };
        let elections =
            election::run(voter, changed.clone(), deadline, announce, Follower::new(liveness, local));
        context.spawn(async move {
            elections.await;
            supervisor.fail("openraft has stopped");
        });

        context.spawn(send_heartbeats(proposer.clone()));
        context.spawn(compact(raft, log.clone(), proposer.machine.clone()));
        context.spawn(complete(proposer.clone(), missing_records));
        context.spawn(membership::run(proposer.clone()));
        if electorate != Electorate::AllNodes {
            context.spawn(notice::run(proposer.clone(), changed));
        }
        if !context.joins {
            context.spawn(bootstrap::run(proposer.clone()));
        }

        let has_joined = AtomicBool::new(!context.joins || proposer.group.votes());
        Ok(Arc::new(Self { proposer, log, returned: Default::default(), inbox, has_joined }))
    }

    fn local(&self) -> NodeId {
        self.proposer.context.local()
    }

    fn current(&self) -> Option<Epoch> {
        *self.proposer.aggregator.borrow()
    }

    /// Returns the number of entries in this node's log and the checkpoint bytes that they carry.
    #[must_use]
    pub fn log_size(&self) -> LogSize {
        self.log.size()
    }

    /// Confirms that this node is still the leader, and waits until it has applied every write that was
    /// acknowledged before the call. Returns the leader's term.
    async fn caught_up(&self, by: Confirmation) -> Result<u64, StoreError> {
        let timeout = Duration::from_millis(self.proposer.config.common.min_put_timeout_ms);
        let unavailable = |reason: String| StoreError::Unavailable { reason };
        let lease = self.proposer.config.lease();
        let max_age = match by {
            Confirmation::Index => Duration::ZERO,
            Confirmation::Lease => lease,
        };
        let policy = LinearizerOption::new(Some(max_age), true)
            .with_wait_timeout(self.proposer.context.timers.reply_timeout(lease));

        let confirmed = async {
            // Confirming leadership sends heartbeats, so wait until a majority is connected. Heartbeats from
            // a leader without a majority would keep its followers from electing a new leader.
            while self.proposer.has_lost_quorum() {
                tokio::time::sleep(self.proposer.context.retry_pause()).await;
            }
            self.proposer.raft.ensure_linearizable(policy).await
        };
        match tokio::time::timeout(timeout, confirmed).await {
            Ok(Ok(read)) => Ok(read.committed_leader_id().term),
            Ok(Err(error)) => Err(unavailable(error.to_string())),
            Err(_) => Err(unavailable(format!("no majority within {timeout:?}"))),
        }
    }

    /// Whether this node stores acknowledged checkpoints: every node if all vote, otherwise only the voters.
    fn holds_state(&self) -> bool {
        self.proposer.config.electorate == Electorate::AllNodes || self.proposer.group.votes()
    }

    /// Reads a checkpoint locally if this node stores checkpoints and is recent enough, otherwise from a
    /// voter. Retries a failed remote read until the timeout.
    async fn read_anywhere(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = Instant::now() + Duration::from_millis(self.proposer.config.common.min_put_timeout_ms);
        let pause = self.proposer.context.retry_pause();
        loop {
            let newest = match query {
                Query::Newest(slot) => self.newest_returned(slot),
                Query::Named(_) => None,
            };
            let local = self.proposer.find(query);
            // Before it became a voter, this node may have returned a checkpoint that its own log still
            // lacks. In that case it keeps reading remotely, so that it never returns an older checkpoint.
            let behind = local.as_ref().map(|record| record.id) < newest;
            if self.holds_state() && !behind {
                return self.with_bytes(local).await;
            }
            match self.proposer.ask(query, newest).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(pause).await,
                answer => return answer,
            }
        }
    }

    fn newest_returned(&self, slot: Slot) -> Option<CheckpointId> {
        self.returned.lock().get(&slot).copied()
    }

    async fn with_bytes(&self, record: Option<Record>) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let Some(record) = record else { return Ok(None) };
        let deadline = Instant::now() + Duration::from_millis(self.proposer.config.common.min_put_timeout_ms);
        let pause = self.proposer.context.retry_pause();
        let parameters = loop {
            match self.proposer.bytes(&record).await {
                // Retry until the deadline, because a replica that has the bytes may reconnect.
                Err(StoreError::Missing { .. }) if Instant::now() < deadline => {
                    let arrival = self.proposer.context.blobs().arrival(record.digest);
                    let _ = tokio::time::timeout(pause, arrival).await;
                }
                bytes => break bytes?,
            }
        };
        Ok(Some(Checkpoint::of_record(record, parameters)))
    }
}

#[async_trait]
impl Protocol for RaftProtocol {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.proposer.aggregator.clone()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.proposer.put(checkpoint).await
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let Query::Newest(slot) = query else { return self.read_anywhere(query).await };
        let newest = self.read_anywhere(query).await?;
        if let Some(id) = newest.as_ref().map(Checkpoint::id) {
            let mut returned = self.returned.lock();
            let before = returned.entry(slot).or_insert(id);
            *before = id.max(*before);
        }
        Ok(newest)
    }

    fn records(&self) -> Vec<Record> {
        if self.holds_state() { self.proposer.known() } else { Vec::new() }
    }

    fn records_in(&self, slot: Slot) -> Vec<Record> {
        if !self.holds_state() {
            return Vec::new();
        }
        self.proposer
            .machine
            .read(|acknowledged| acknowledged.row(slot).into_iter().flatten().cloned().collect())
    }

    fn status(&self) -> Status {
        let local = self.local();
        let holds_state = self.holds_state();
        let voters: Vec<NodeId> = self.proposer.group.voters().into_iter().collect();
        let mut candidates = voters.clone();
        candidates.retain(|node| *node != local);
        let held = self.proposer.context.blobs().newest_complete(Slot::Global).filter(|_| holds_state);
        Status {
            held: held.as_ref().map(HeldCheckpoint::from),
            knows_all_records: holds_state,
            receivers: candidates.clone(),
            voters,
            last_contact: self.proposer.last_contact(),
            candidates,
        }
    }

    fn log_end(&self) -> Option<LogEnd> {
        let last = self.log.last();
        let metrics = self.proposer.raft.server_metrics();
        let configurations = group::configurations(metrics.borrow_watched().membership_config.membership());
        Some(LogEnd {
            last_term: last.map_or(0, |last| last.committed_leader_id().term),
            last_index: last.map_or(0, |last| last.index),
            term: self.log.term(),
            configurations,
        })
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        self.inbox.handle(from, request).await
    }

    async fn confirm(&self, epoch: Epoch, by: Confirmation) -> Result<(), StoreError> {
        // `caught_up` returns the term of the entry at the read index. That is the leader's current term,
        // because the read index is never before the leader's first entry.
        if epoch.node == self.local() && self.caught_up(by).await? == epoch.counter {
            return Ok(());
        }
        Err(StoreError::NotAggregator { current: self.current() })
    }

    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let current = Some(epoch);
        let to = self.proposer.choose_successor(to).await?;

        // Enforce the transfer's timeout in a background task, because the caller may cancel this call.
        self.proposer.context.spawn(expire_transfer(self.proposer.clone(), self.log.clone(), current, to));
        let closed = |error: &dyn fmt::Display| StoreError::Closed { reason: error.to_string() };
        self.proposer.raft.trigger().transfer_leader(to.0).await.map_err(|error| closed(&error))?;

        let mut aggregator = self.leader();
        let timeout = 2 * self.proposer.election_timeout();
        let taken = aggregator.wait_for(|now| now.is_some() && *now > current);
        match tokio::time::timeout(timeout, taken).await {
            Ok(Ok(epoch)) => {
                let other = epoch.filter(|epoch| epoch.node != self.local());
                other.ok_or_else(|| StoreError::Unavailable { reason: "no other node was elected".into() })
            }
            Ok(Err(error)) => Err(closed(&error)),
            Err(_) => {
                Err(StoreError::Unavailable { reason: format!("node {to} was not elected in {timeout:?}") })
            }
        }
    }

    async fn change_members(&self, _epoch: Epoch, node: NodeId, request: Request) -> Answer {
        self.proposer.advance(node, request).await
    }

    async fn join_request(&self) -> Option<Request> {
        // If the group selects its own voters, no node asks for a vote.
        if self.proposer.config.electorate != Electorate::AllNodes
            || (self.has_joined.load(Ordering::Relaxed) && !self.proposer.group.is_learner())
        {
            return None;
        }
        let request = self.proposer.join_request().await;
        self.has_joined.fetch_or(request.is_none(), Ordering::Relaxed);
        request
    }

    fn guarantees(&self) -> Guarantees {
        let reuses_chunks = self.proposer.config.common.payload == Payload::Digest;
        Guarantees {
            reuses_chunks,
            ..Guarantees::of_majority(self.proposer.voters(), self.proposer.context.storage.is_some())
        }
    }

    async fn close(&self) {
        if let Err(error) = self.proposer.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
    }
}

/// Ends a failed leadership transfer: resigns if this node still leads in `epoch` after one election timeout.
/// openraft refuses writes until the term ends, and would end it only with its own election timer, which is off.
async fn expire_transfer(proposer: Arc<Proposer>, log: RaftLog, epoch: Option<Epoch>, successor: NodeId) {
    tokio::time::sleep(proposer.election_timeout()).await;
    let Some(epoch) = epoch.filter(|_| *proposer.aggregator.borrow() == epoch) else { return };
    // End this node's term by making it vote for the successor in the next term.
    let vote = types::Vote::new(epoch.counter + 1, successor.0);
    let leadership_transfer_from = Some(types::Vote::new_committed(epoch.counter, epoch.node.0));
    let resignation = VoteRequest { vote, last_log_id: log.last(), leadership_transfer_from };
    if proposer.raft.vote(resignation).await.is_ok() {
        // Fails only when the store is closing.
        let _ = proposer.raft.trigger().elect(true).await;
    }
}

/// Compacts the log: triggers a snapshot when the log exceeds its limits.
async fn compact(raft: RaftCore, log: RaftLog, machine: Machine) {
    // openraft builds a snapshot at start-up, but purges the log only after a later one. A
    // leader aborts sending entries that are due to be purged, so it would otherwise never reach a follower.
    let due = machine.snapshot_index().and_then(|index| index.checked_sub(ENTRIES_KEPT.get()));
    if let Some(upto) = due
        && raft.trigger().purge_log(upto).await.is_err()
    {
        return;
    }
    let mut metrics = raft.data_metrics();
    let mut compacted_to = None;
    while metrics.changed().await.is_ok() {
        let applied = metrics.borrow_and_update().last_applied;
        let size = log.size();
        let is_too_large = size.inline_bytes > MAX_LOG_BYTES.get() || size.entries > MAX_LOG_ENTRIES.get();
        if is_too_large && applied > compacted_to {
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            compacted_to = applied;
        }
    }
}

/// Fetches the bytes of acknowledged checkpoints that were replicated without them.
async fn complete(proposer: Arc<Proposer>, mut missing: mpsc::UnboundedReceiver<Record>) {
    let mut fetching = FuturesUnordered::new();
    loop {
        tokio::select! {
            // Queue all missing checkpoints before the first fetch starts, so that the newest goes first.
            biased;
            record = missing.recv() => match record {
                Some(record) => fetching.push(complete_one(&proposer, record)),
                None => return,
            },
            Some(()) = fetching.next(), if !fetching.is_empty() => {}
        }
    }
}

/// Sends heartbeats while this node leads. Unlike openraft's own timer, it stops as soon as the leader
/// [loses its quorum](Proposer::has_lost_quorum).
async fn send_heartbeats(proposer: Arc<Proposer>) {
    let context = &proposer.context;
    let mut aggregator = proposer.aggregator.clone();
    let leads = |epoch: &Option<Epoch>| epoch.is_some_and(|epoch| epoch.node == context.local());

    while aggregator.wait_for(leads).await.is_ok() {
        context.timers.adapt_pace();
        let next = Instant::now() + context.paced_heartbeat();
        if !proposer.has_lost_quorum() && proposer.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::time::sleep_until(next).await;
    }
}

/// Obtains the bytes of one acknowledged checkpoint, unless retention drops it first.
async fn complete_one(proposer: &Proposer, record: Record) {
    let context = &proposer.context;
    let needed = || proposer.machine.read(|acknowledged| acknowledged.refers_to(record.digest));
    // Bytes are delivered only to voters.
    let writer = proposer.group.votes().then_some(record.id.epoch.node);
    while let Err(error) = context.receive(&record, writer, || proposer.group.voters(), needed).await
        && needed()
    {
        tracing::debug!(%error, id = %record.id, "no replica serves the bytes yet");
        tokio::time::sleep(context.retry_pause() * 10).await;
    }
}

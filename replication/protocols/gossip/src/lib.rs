//! Checkpoint replication by gossip, configured by [`Gossip`].
//!
//! A new checkpoint is announced by a rumour, which each node passes on once. The store delivers its
//! bytes. SWIM-style probes detect failures. They also show when two nodes' states differ, for
//! example because a rumour missed one of them, and anti-entropy then repairs the difference.
//!
//! A write is acknowledged once a majority holds it. A node counts only if it has not promised a later epoch
//! to a candidate, which is this backend's equivalent of voting in a later term.
//!
//! This module is independent of the workload and of the transport implementation.

mod announce;
mod anti_entropy;
#[cfg(feature = "bench")]
pub mod bench;
mod candidate;
mod catalogue;
mod config;
mod core;
mod detector;
mod election;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod inbox;
mod membership;
mod messages;
mod probe;
mod pull;
mod recovery;
mod refill;
mod settings;
mod tag;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use replication::blobs::PinnedBlob;
use replication::checkpoint::HeldCheckpoint;
use replication::config::{Config, ConfigError};
use replication::net::wire;
use replication::protocol::members::{Answer, Progress, Request};
use replication::protocol::{Context, Protocol};
use replication::{
    Checkpoint, CheckpointId, Epoch, Guarantee, Guarantees, NodeId, Query, Receipt, Record, Slot, Status,
    StoreError,
};
use tokio::sync::watch;
use tokio::time::Instant;
use transport::liveness::Follower;
use transport::{Class, Frame, Refusal, TransportError};

use self::announce::Announcement;
use self::config::GossipConfig;
use self::core::{Core, MESSAGE_TIMEOUT};
use self::messages::LeadershipTransfer;
pub use self::settings::{Gossip, Thousandths};

/// Maximum number of checkpoints that a node announces to its peers. The newest checkpoint of each
/// named job is announced in addition.
const MAX_ANNOUNCED: usize = 64;

/// A leadership transfer times out after twice the failure detection timeout plus this duration.
const LEADERSHIP_TRANSFER_GRACE: Duration = Duration::from_secs(2);

/// Maximum number of nodes in the tables of suspicions and profiles. This is far more than a cluster has
/// members, because nodes that have left stay in the tables.
const MAX_NODES: usize = 4096;

/// The gossip protocol on one node.
struct GossipProtocol {
    core: Arc<Core>,
    inbox: inbox::Inbox,
}

impl fmt::Display for GossipProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.core.config.fmt(f)
    }
}

impl GossipProtocol {
    async fn start(options: Gossip, context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let Context { supervisor, resources, liveness, .. } = context.clone();
        let local = context.local();
        let config = GossipConfig { options, common: Config::clone(&context.config) };
        let recovered = recovery::Recovered::read(&config, &context).await?;
        let core = Arc::new(Core::new(config, context.clone(), recovered, resources.score()));
        let inbox = inbox::Inbox { core: core.clone() };

        context.spawn(
            supervisor.clone().supervise("gossip connections", probe::watch_connections(core.clone())),
        );
        context.spawn(supervisor.supervise("gossip probes", probe::run(core.clone())));
        context.spawn(probe::check_quorum(core.clone()));
        context.spawn(candidate::run(core.clone()));
        context.spawn(membership::run(core.clone()));
        context.spawn(candidate::watch_liveness(core.clone(), Follower::new(liveness, local)));
        Ok(Arc::new(Self { core, inbox }))
    }

    async fn with_bytes(&self, announced: &Announcement) -> Option<Checkpoint<PinnedBlob>> {
        let parameters = self.core.bytes(announced).await?;
        let metadata = self.core.state().catalogue.find(announced.id)?.metadata.clone()?;
        Some(Checkpoint::pinned(announced.id, parameters, metadata))
    }

    async fn open_newest(&self, slot: Slot) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = self.read_deadline();
        loop {
            let known: Vec<Announcement> = self.core.state().newest_first(slot).copied().collect();
            for announced in &known {
                if let Some(checkpoint) = self.with_bytes(announced).await {
                    let mut state = self.core.state();
                    if slot == Slot::Global && state.election.is_aggregator() {
                        state.base = state.base.max(Some(announced.id));
                    }
                    return Ok(Some(checkpoint));
                }
            }
            let Some(newest) = known.first() else { return Ok(None) };
            self.pause_until(deadline, newest).await?;
        }
    }

    async fn open_named(&self, id: CheckpointId) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = self.read_deadline();
        loop {
            let known = self.core.state().catalogue.find(id).map(|entry| entry.announced);
            let Some(announced) = known else { return Ok(None) };
            if let Some(checkpoint) = self.with_bytes(&announced).await {
                return Ok(Some(checkpoint));
            }
            self.pause_until(deadline, &announced).await?;
        }
    }

    fn read_deadline(&self) -> Instant {
        Instant::now() + Duration::from_millis(self.core.config.common.min_put_timeout_ms)
    }

    /// Pauses before a read is retried, because a replica may reconnect or become known meanwhile. Returns an
    /// error if `deadline` has passed.
    async fn pause_until(&self, deadline: Instant, wanted: &Announcement) -> Result<(), StoreError> {
        if Instant::now() >= deadline || self.core.state().closed {
            return Err(if self.replicas_may_be_unreachable() {
                let reason = "too many nodes are unreachable: all replicas may be among them".into();
                StoreError::Unavailable { reason }
            } else {
                StoreError::Missing { digest: wanted.digest }
            });
        }
        tokio::time::sleep(self.core.context.retry_pause()).await;
        Ok(())
    }

    /// Returns whether so many members are down that they could include all replicas of an acknowledged
    /// checkpoint. A failed read then reports the checkpoint as unavailable rather than missing.
    fn replicas_may_be_unreachable(&self) -> bool {
        let state = self.core.state();
        let away = state.members.len() - state.live_members(self.core.local).len();
        away as u32 >= state.replicas(&self.core.config)
    }

    /// Returns the nodes to offer leadership to: `to` if it is given, otherwise all reachable members.
    /// Those that hold the newest checkpoint come first, and then the best candidates.
    fn successors(&self, to: Option<NodeId>) -> Vec<NodeId> {
        let state = self.core.state();
        let others = || state.members.nodes().iter().copied().filter(|node| *node != self.core.local);
        match to {
            Some(to) => others().filter(|other| *other == to).collect(),
            None => {
                let mut ranked = election::ranked(&state.reachable_of(others().collect()), &state.profiles);
                if let Some(newest) = state.catalogue.held_global() {
                    ranked.sort_by_key(|node| !newest.replicas.contains(node));
                }
                ranked
            }
        }
    }

    async fn await_successor(&self, epoch: Epoch, successors: &[NodeId]) -> Result<Epoch, StoreError> {
        let unavailable = |reason: String| StoreError::Unavailable { reason };
        let mut aggregator = self.leader();
        let timeout = self.core.context.timers.reply_timeout(self.core.config.effective_timeout()) * 2
            + LEADERSHIP_TRANSFER_GRACE;
        let next = tokio::select! {
            biased;
            next = aggregator.wait_for(|now| *now > Some(epoch)) => {
                *next.map_err(|_| StoreError::Closed { reason: "a leadership transfer was interrupted".into() })?
            }
            reason = self.ask_to_lead(epoch, successors) => return Err(unavailable(reason)),
            () = tokio::time::sleep(timeout) => {
                return Err(unavailable(format!("no new aggregator was elected within {timeout:?}")));
            }
        };
        // The new epoch may be this node's own: it starts another election if the successor does not win in
        // time.
        let other = next.filter(|next| next.node != self.core.local);
        other.ok_or_else(|| unavailable("no other node took over".into()))
    }

    /// Asks each of `successors` in turn to take over leadership. Returns the last error if all refuse or are
    /// unreachable. If one accepts, this future stays pending forever, while the caller waits for the new
    /// epoch.
    async fn ask_to_lead(&self, epoch: Epoch, successors: &[NodeId]) -> String {
        let members = self.core.state().members.clone();
        let order =
            Frame::new(tag::TRANSFER_LEADERSHIP, wire::encode(&LeadershipTransfer { epoch, members }));
        let mut reason = String::new();
        for to in successors {
            reason = self.ask_one_to_lead(*to, &order).await.to_string();
        }
        reason
    }

    async fn ask_one_to_lead(&self, to: NodeId, order: &Frame) -> TransportError {
        loop {
            let request = self.core.context.transport.request(to, Class::Election, order.clone());
            let error = match tokio::time::timeout(MESSAGE_TIMEOUT, request).await {
                Ok(Ok(_)) => return std::future::pending().await,
                Ok(Err(error)) => Some(error),
                Err(_) => None,
            };
            // A broken connection does not mean that the node is dead, so retry for as long as the failure
            // detector considers the node alive.
            let breaks = |error: &TransportError| {
                matches!(error, TransportError::Unreachable { .. } | TransportError::Interrupted { .. })
            };
            let lives = self.core.state().live(self.core.local).contains(&to);
            if let Some(error) = error.filter(|error| !(lives && breaks(error))) {
                return error;
            }
            tokio::time::sleep(self.core.context.retry_pause() / 2).await;
        }
    }
}

#[async_trait]
impl Protocol for GossipProtocol {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.core.aggregator.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.core.put(checkpoint).await
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        match query {
            Query::Newest(slot) => self.open_newest(slot).await,
            Query::Named(id) => self.open_named(id).await,
        }
    }

    fn records(&self) -> Vec<Record> {
        let state = self.core.state();
        let record = |announced: &Announcement| state.catalogue.record(announced.id);
        let mut records: Vec<Record> =
            state.catalogue.slots().flat_map(|slot| state.newest_first(slot)).filter_map(record).collect();
        records.sort_by_key(|record| (record.id.slot, record.id));
        records
    }

    fn status(&self) -> Status {
        let held = self.core.state().catalogue.held_global().map(|entry| entry.announced);
        let voters = self.core.state().members.nodes().iter().copied().collect();
        let candidates = self.core.candidates();
        let now = Instant::now();
        Status {
            held: held.map(|Announcement { id, digest, .. }| HeldCheckpoint { id, digest }),
            knows_all_records: true,
            receivers: candidates.clone(),
            voters,
            // The failure detector only tells who is alive now.
            last_contact: candidates.iter().map(|node| (*node, now)).collect(),
            candidates,
        }
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        self.inbox.handle(from, request).await
    }

    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let successors = self.successors(to);
        if successors.is_empty() {
            return Err(StoreError::Unavailable { reason: "no member can take over".into() });
        }
        {
            let mut state = self.core.state();
            state.transferring_leadership = Some(epoch);
            state.election.await_successor(Instant::now());
        }
        let outcome = self.await_successor(epoch, &successors).await;
        if outcome.is_err() {
            self.core.state().transferring_leadership = None;
        }
        outcome
    }

    async fn change_members(&self, epoch: Epoch, node: NodeId, request: Request) -> Answer {
        self.core.change_members(epoch, node, request).await
    }

    async fn join_request(&self) -> Option<Request> {
        let state = self.core.state();
        let holds = state.catalogue.held_global().map(|entry| entry.announced.id);
        let progress = Progress { holds, ..Progress::default() };
        Request::to_join(state.members.nodes(), self.core.local, self.core.context.replaces, progress)
    }

    fn quorum_of(&self, voters: usize) -> usize {
        self.core.config.replicas_among(voters) as usize
    }

    fn guarantees(&self) -> Guarantees {
        let (replicas, of) = {
            let state = self.core.state();
            (state.replicas(&self.core.config), state.members.len() as u32)
        };
        Guarantees {
            acknowledged: Guarantee::Replicas { replicas },
            quorum: replicas,
            replicas: None,
            tolerated_losses: of.saturating_sub(replicas),
            linear: true,
            minority_refuses: true,
            fails_over: of > 2,
            survives_full_restart: self.core.archive.is_durable(),
            reuses_chunks: true,
            in_order: false,
        }
    }

    async fn close(&self) {
        self.core.close();
        self.core.aggregator.send_replace(None);
    }
}

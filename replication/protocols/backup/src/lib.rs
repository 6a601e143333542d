//! Primary-backup replication: the aggregator copies each checkpoint to a few backups, which are the nodes
//! that follow it in order of id.
//!
//! ```text
//!   BackupProtocol implements `Protocol`
//!   election       pure decisions: which epoch is current, which node leads next and when
//!   failover       the task that sends heartbeats as aggregator, or replaces a failed one
//!   writing        one write: sends the bytes to the required number of backups
//!   membership     nodes that join and leave     node           the shared state
//!   network        messages and their handlers
//! ```
//!
//! This backend uses no consensus, and serves as a cheap baseline for the backends that do. A node takes over
//! in a higher epoch if it suspects the aggregator, reaches enough peers to act as its backups, and no peer
//! has just heard from the aggregator. Every node follows the highest epoch that it knows. If both sides of a
//! partition have enough nodes, two aggregators can therefore acknowledge writes at the same time. When the
//! partition heals, the higher epoch continues from the newest checkpoint of both sides. The writes of the
//! other side are lost, as [`Guarantees`] declares. Other nodes ask the aggregator when they read a
//! checkpoint.

mod config;
mod election;
mod failover;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod membership;
mod network;
mod node;
mod refill;
mod settings;
mod tag;
mod writing;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use replication::acknowledged::Query;
use replication::blobs::PinnedBlob;
use replication::checkpoint::{Blob, Checkpoint, Epoch, NodeId, Record, Slot};
use replication::error::StoreError;
use replication::net::liveness::Follower;
use replication::net::transport::Refusal;
use replication::net::transport::{Class, Frame};
use replication::net::wire;
use replication::store::config::Config;
use replication::store::config::ConfigError;
use replication::store::handover::Handover;
use replication::store::members::{self, Members};
use replication::store::members::{Answer, Request};
use replication::store::retained::Retained;
use replication::store::suspicion::Suspicion;
use replication::store::{Context, Protocol, Status};
use replication::store::{Guarantee, Guarantees, Receipt};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::config::BackupConfig;
use self::election::Election;
use self::node::{Node, State};
pub use self::settings::Backup;

/// Primary-backup replication on one node.
struct BackupProtocol {
    node: Arc<Node>,
    /// For each slot, the newest checkpoint that a read has returned, so that a read after a failover never
    /// returns an older one. If the checkpoint's bytes were in memory, they are kept too, because all
    /// replicas may be unreachable at the next read.
    returned: Mutex<BTreeMap<Slot, (Record, Option<Blob>)>>,
}

impl fmt::Display for BackupProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backup ({} of {} nodes)", self.node.config.backups, self.node.config.nodes.len())
    }
}

impl BackupProtocol {
    /// Starts the protocol. The node with the lowest id becomes the first leader, once enough peers are connected.
    async fn start(Backup { backups }: Backup, context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let config = BackupConfig { backups, common: Config::clone(&context.config) };
        let (local, joins, rng, nodes) =
            (context.local(), context.joins, context.rng(), config.nodes.clone());
        let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
        let cluster = format!("{backups} backups among nodes {}", names.join(", "));
        let (retained, archive) = Retained::open(&context, &cluster).await?;
        let begins = || if joins { Members::unknown() } else { Members::initial(nodes) };
        let members: Members = archive.load_state(members::STATE_KEY)?.unwrap_or_else(begins);
        let nodes = members.nodes().clone();
        let mut election = Election::new(nodes, local, backups, config.election_timeout, rng, Instant::now());
        if archive.is_durable() {
            election = election.restored(archive.load_state(node::EPOCH)?);
        }
        let state = State {
            election,
            retained,
            transferring_leadership: false,
            leadership_transfer_requested: false,
            proposed: members.place().1,
            members,
            leaving: None,
        };
        let node = Arc::new(Node {
            context,
            config,
            archive,
            handover: Handover::default(),
            aggregator: watch::Sender::new(None),
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        node.spawn(failover::run(node.clone(), Follower::new(node.liveness.clone(), local)));
        let deposed = node.clone();
        node.spawn(async move {
            deposed
                .handover
                .run(deposed.aggregator.subscribe(), &*deposed.transport, &deposed.transfers, &*deposed)
                .await;
        });
        Ok(Arc::new(Self { node, returned: Mutex::default() }))
    }

    /// Asks the aggregator for the record that matches `query`. Falls back to this node's own records if the
    /// aggregator does not respond.
    async fn find(&self, query: Query) -> Result<Option<Record>, StoreError> {
        let known = || self.node.find(query);
        let asked = match self.node.current() {
            Some(epoch) if epoch.node != self.node.local() => epoch.node,
            _ => return Ok(known()),
        };
        let frame = Frame::new(tag::READ, wire::encode(&query));
        let request = self.node.transport.request(asked, Class::Digest, frame);
        let reason = match tokio::time::timeout(self.node.response_timeout(), request).await {
            Ok(Ok(response)) => match wire::decode::<Option<Record>>(&response.head) {
                Ok(record) => return Ok(record),
                Err(refusal) => refusal.0,
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("node {asked} did not answer within {:?}", self.node.response_timeout()),
        };
        known().map(Some).ok_or(StoreError::Unavailable { reason })
    }

    async fn find_and_fetch(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let mut missing = None;
        loop {
            let Some(record) = self.find(query).await? else { return Ok(None) };
            let id = record.id;
            match self.fetch(record).await {
                // The replicas may have dropped the bytes in favour of a newer checkpoint, so look it up
                // again.
                Err(StoreError::Missing { .. }) if missing != Some(id) => missing = Some(id),
                read => return read.map(Some),
            }
        }
    }

    async fn fetch(&self, record: Record) -> Result<Checkpoint<PinnedBlob>, StoreError> {
        // Ask the aggregator for the bytes first, then its successors in order, since the first successors
        // are its backups.
        let (local, connected) = (self.node.local(), self.node.connected());
        let first = self.node.current().map_or(local, |epoch| epoch.node);
        let order: Vec<NodeId> =
            std::iter::once(first).chain(self.node.state().election.after(first)).collect();
        let replicas: Vec<NodeId> = order.into_iter().filter(|node| connected.contains(node)).collect();
        let blob = self.node.transfers.fetch(&record, &replicas).await?;
        Ok(Checkpoint::of_record(record, blob))
    }
}

/// A guard for a leadership transfer. Dropping it lets the aggregator accept writes again, even if the
/// transfer was cancelled.
struct Transfer<'a>(&'a Node);

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.state().transferring_leadership = false;
    }
}

#[async_trait]
impl Protocol for BackupProtocol {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.node.aggregator.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.node.put(checkpoint).await
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let found = self.find_and_fetch(query).await?;
        let Query::Newest(slot) = query else { return Ok(found) };
        let (newer, bytes) = {
            let mut returned = self.returned.lock().unwrap_or_else(PoisonError::into_inner);
            match returned
                .get(&slot)
                .filter(|(before, _)| Some(before.id) > found.as_ref().map(Checkpoint::id))
            {
                Some(newer) => newer.clone(),
                None => {
                    returned.extend(
                        found
                            .as_ref()
                            .map(|found| (slot, (found.record().clone(), found.blob().in_memory()))),
                    );
                    return Ok(found);
                }
            }
        };
        let Some(bytes) = bytes else {
            let leads = self.node.state().election.leads();
            return match self.fetch(newer).await {
                // All replicas are gone. The job must go on from the newest checkpoint that still exists.
                Err(StoreError::Missing { .. }) if leads => Ok(found),
                fetched => fetched.map(Some),
            };
        };
        Ok(Some(Checkpoint::of_record(newer, self.node.blobs().import(&bytes).await?)))
    }

    fn records(&self) -> Vec<Record> {
        self.node.state().retained.records()
    }

    fn status(&self) -> Status {
        let (connected, receivers, local) = (self.node.connected(), self.node.receivers(), self.node.local());
        let State { election, retained, .. } = &*self.node.state();
        let mut candidates = election.candidates(&connected);
        candidates.sort();
        let watched = election.epoch().map(|epoch| epoch.node).filter(|node| *node != local);
        let silence = Duration::from_nanos(election.silence_ns(Instant::now()));
        // Report the maximum election timeout, by which time the first successor suspects the aggregator.
        let timeout = Duration::from_millis(self.node.config.election_timeout.to_ms);
        let suspicions = watched.map(|node| Suspicion::of(node, silence, timeout)).into_iter().collect();
        Status {
            held: retained.held(),
            knows_all_records: election.leads(),
            candidates,
            receivers,
            suspicions,
            ..Status::default()
        }
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        network::Inbox(&self.node).handle(from, request).await
    }

    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let connected = self.node.connected();
        let mut successors = self.node.state().election.candidates(&connected);
        successors.retain(|node| to.is_none_or(|to| to == *node));
        self.node.state().transferring_leadership = true;
        let _transfer = Transfer(&self.node);
        let unavailable = |reason: String| StoreError::Unavailable { reason };
        let mut aggregator = self.leader();
        let timeout = self
            .node
            .timers
            .reply_timeout(Duration::from_millis(2 * self.node.config.election_timeout.to_ms));
        let transferring_leadership = async {
            let frame = Frame::new(tag::TRANSFER_LEADERSHIP, wire::encode(&epoch));
            let mut asked = Err(unavailable("no connected node can become the leader".into()));
            // A node that is leaving refuses, so try the successors in order.
            for to in successors {
                let answer = self.node.transport.request(to, Class::Election, frame.clone()).await;
                asked = answer.map(drop).map_err(|error| unavailable(error.to_string()));
                if asked.is_ok() {
                    break;
                }
            }
            asked?;
            let taken = aggregator.wait_for(|now| *now > Some(epoch)).await;
            let taken = taken
                .map_err(|_| StoreError::Closed { reason: "a leadership transfer was interrupted".into() })?;
            taken.ok_or_else(|| unavailable("no other node became the leader".into()))
        };
        let late = Err(unavailable(format!("the leadership transfer timed out after {timeout:?}")));
        tokio::time::timeout(timeout, transferring_leadership).await.unwrap_or(late)
    }

    async fn change_members(&self, epoch: Epoch, node: NodeId, request: Request) -> Answer {
        self.node.change_members(epoch, node, request).await
    }

    async fn join_request(&self) -> Option<Request> {
        Request::to_join(self.node.state().members.nodes(), self.node.local(), self.node.replaces, None)
    }

    fn guarantees(&self) -> Guarantees {
        let (nodes, backups) = (self.node.state().members.len() as u32, self.node.config.backups);
        Guarantees {
            acknowledged: Guarantee::Replicas { replicas: backups + 1 },
            // Two limits apply: one replica of each write must survive, and a successor must find `backups`
            // live peers.
            tolerated_losses: backups.min(nodes.saturating_sub(1 + backups)),
            linear: false,
            minority_refuses: false,
            fails_over: true,
            survives_full_restart: self.node.archive.is_durable(),
            reuses_chunks: true,
            in_order: true,
        }
    }

    async fn close(&self) {
        self.node.aggregator.send_replace(None);
    }
}

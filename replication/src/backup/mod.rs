//! Primary-backup replication: the aggregator copies each checkpoint to a few backups, which are the nodes
//! that follow it in order of id.
//!
//! ```text
//!   BackupStore    implements `CheckpointStore`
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
pub(crate) mod fuzz;
mod membership;
mod network;
mod node;
mod refill;
mod settings;
mod writing;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::config::BackupConfig;
use self::election::Election;
use self::node::{Node, State};
pub use self::settings::{BACKUP, Backup};
use crate::acknowledged::{Acknowledged, Query};
use crate::archive::{Archive, Opened};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Blob, Checkpoint, Digest, Epoch, HeldCheckpoint, NodeId, Record, Slot};
use crate::config::{ConfigError, Opening, Site};
use crate::error::StoreError;
use crate::forward;
use crate::handover::Handover;
use crate::liveness::Follower;
use crate::members::{self, Members};
use crate::store::{Carrier, CheckpointStore, Guarantee, Guarantees, Receipt};
use crate::suspicion::Suspicion;
use crate::transfer::{Transfers, stall_timeout};
use crate::transport::{Class, Frame};
use crate::wire;

/// One node's checkpoint store under primary-backup replication, configured by [`Backup`].
///
/// A write is acknowledged once the aggregator and [`Backup::backups`] other nodes store it. There is no
/// consensus, so a network partition can lose acknowledged writes; see the [module documentation](self).
pub struct BackupStore {
    node: Arc<Node>,
    /// For each slot, the newest checkpoint that a read has returned, so that a read after a failover never
    /// returns an older one. If the checkpoint's bytes were in memory, they are kept too, because all
    /// replicas may be unreachable at the next read.
    returned: Mutex<BTreeMap<Slot, (Record, Option<Blob>)>>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
}

impl fmt::Debug for BackupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupStore")
            .field("node", &self.node.local())
            .field("config", &self.node.config)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for BackupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backup ({} of {} nodes)", self.node.config.backups, self.node.config.nodes.len())
    }
}

impl BackupStore {
    /// Opens this node's store. The node with the lowest id becomes the first aggregator, once enough peers
    /// are connected.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or does not list this node, or if the storage cannot be used.
    pub(crate) fn open_with(config: BackupConfig, site: Site) -> Opening<Arc<Self>> {
        Box::pin(Self::start(config, site))
    }

    async fn start(config: BackupConfig, site: Site) -> Result<Arc<Self>, ConfigError> {
        config.validate()?;
        let transfers = Transfers::open(&site)?;
        let timers = transfers.timers().clone();
        let Site { transport, observer, storage, liveness, joins, replaces, .. } = site;
        let (local, mut config) = (transport.local(), config);
        if !config.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if joins {
            // Remove the joining node, so that the configuration lists only the initial members.
            config.nodes.remove(&local);
        }
        let rng = ChaCha8Rng::seed_from_u64(config.seed ^ local.0.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (nodes, backups) = (config.nodes.clone(), config.backups);
        let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
        let cluster = format!("{backups} backups among nodes {}", names.join(", "));
        let Opened { archive, rows } = Archive::open(storage, transfers.blobs(), local, &cluster).await?;
        let begins = || if joins { Members::unknown() } else { Members::initial(nodes) };
        let members: Members = archive.load_state(members::STATE_KEY)?.unwrap_or_else(begins);
        let nodes = members.nodes().clone();
        let mut election = Election::new(nodes, local, backups, config.election_timeout, rng, Instant::now());
        if archive.is_durable() {
            election = election.restored(archive.load_state(node::EPOCH)?);
        }
        let state = State {
            election,
            acknowledged: Acknowledged::of_rows(config.known(), rows),
            pending: BTreeSet::new(),
            transferring_leadership: false,
            leadership_transfer_requested: false,
            proposed: members.place().1,
            members,
            leaving: None,
            closed: false,
        };
        let node = Arc::new(Node {
            config,
            transfers: transfers.clone(),
            timers,
            provided: watch::Sender::new(None),
            archive,
            handover: Handover::default(),
            transport: transport.clone(),
            observer,
            aggregator: watch::Sender::new(None),
            state: Mutex::new(state),
            changed: Notify::new(),
            changing: tokio::sync::Mutex::new(()),
            leaves: AtomicBool::new(false),
            background: Mutex::default(),
        });
        transport.serve(Arc::new(network::Inbox(node.clone())));
        let mut tasks = JoinSet::new();
        tasks.spawn(transfers.maintain());
        tasks.spawn(failover::run(node.clone(), Follower::new(liveness, local)));
        let deposed = node.clone();
        tasks.spawn(async move {
            let Node { handover, aggregator, transport, transfers, .. } = &*deposed;
            handover.run(aggregator.subscribe(), (&**transport, transfers), &*deposed).await;
        });
        if joins {
            tasks.spawn(membership::join(node.clone(), replaces));
        }
        Ok(Arc::new(Self { node, returned: Mutex::default(), tasks: tokio::sync::Mutex::new(tasks) }))
    }

    /// Returns the size of the checkpoints in this node's chunk store, in bytes.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.node.transfers.blobs().total_bytes()
    }

    async fn forward(&self, checkpoint: Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let to = checkpoint.id().epoch.node;
        let bytes = checkpoint.blob().size();
        let timeout = self.node.put_timeout(bytes) + stall_timeout(bytes);
        let transport = self.node.transport.as_ref();
        let writing = forward::put(transport, &checkpoint, false);
        let late =
            Err(StoreError::Unavailable { reason: format!("node {to} did not answer within {timeout:?}") });
        self.node.timers.transfer(None, timeout, writing).await.unwrap_or(late)
    }

    /// Asks the aggregator for the record that matches `query`. Falls back to this node's own records if the
    /// aggregator does not respond.
    async fn find(&self, query: Query) -> Result<Option<Record>, StoreError> {
        let known = || self.node.find(query);
        let asked = match self.node.current() {
            Some(epoch) if epoch.node != self.node.local() => epoch.node,
            _ => return Ok(known()),
        };
        let frame = Frame::new(wire::BACKUP_READ, wire::encode(&query));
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

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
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
impl CheckpointStore for BackupStore {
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
                self.forward(checkpoint).await
            }
            _ => self.node.put(checkpoint, local, carrier).await,
        }
    }

    fn provide(&self, blob: Blob) {
        // Only keep the bytes in memory for now. They are added to the chunk store only if the aggregator
        // picks this node as a backup for the checkpoint.
        self.node.provided.send_replace(Some(blob));
    }

    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let found = self.read(query).await?;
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
        Ok(Some(Checkpoint::of_record(newer, self.blobs().import(&bytes).await?)))
    }

    fn known(&self) -> Vec<Record> {
        self.node.known()
    }

    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        match self.node.current() {
            Some(epoch) if epoch.node == self.node.local() => Ok(self.known()),
            current => forward::records((&self.node.timers, &*self.node.transport), current).await,
        }
    }

    fn held(&self) -> Option<HeldCheckpoint> {
        self.node.held()
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.node.aggregator.subscribe()
    }

    fn candidates(&self) -> Vec<NodeId> {
        let connected = self.node.connected();
        let mut candidates = self.node.state().election.candidates(&connected);
        candidates.sort();
        candidates
    }

    fn receivers(&self) -> Vec<NodeId> {
        self.node.receivers()
    }

    fn holds(&self, digest: Digest) -> bool {
        let provided = self.node.provided.borrow().as_ref().is_some_and(|blob| blob.digest() == digest);
        provided || self.node.transfers.blobs().holds(digest)
    }

    fn progress(&self) -> u64 {
        self.node.timers.progress(None)
    }

    fn suspicions(&self) -> Vec<Suspicion> {
        let state = self.node.state();
        let election = &state.election;
        let watched = election.epoch().map(|epoch| epoch.node).filter(|node| *node != self.node.local());
        let silence = Duration::from_nanos(election.silence_ns(Instant::now()));
        // Report the maximum election timeout, by which time the first successor suspects the aggregator.
        let timeout = Duration::from_millis(self.node.config.election_timeout.to_ms);
        watched.map(|node| Suspicion::of(node, silence, timeout)).into_iter().collect()
    }

    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let connected = self.node.connected();
        let (epoch, successors) = {
            let mut state = self.node.state();
            let current = state.election.epoch();
            let Some(epoch) = current.filter(|_| state.election.leads()) else {
                return Err(StoreError::NotAggregator { current });
            };
            let mut successors = state.election.candidates(&connected);
            successors.retain(|node| to.is_none_or(|to| to == *node));
            state.transferring_leadership = true;
            (epoch, successors)
        };
        let _transfer = Transfer(&self.node);
        let unavailable = |reason: String| StoreError::Unavailable { reason };
        let mut aggregator = self.aggregator();
        let timeout = self
            .node
            .timers
            .reply_timeout(Duration::from_millis(2 * self.node.config.election_timeout.to_ms));
        let transferring_leadership = async {
            let frame = Frame::new(wire::BACKUP_TRANSFER_LEADERSHIP, wire::encode(&epoch));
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

    async fn leave(&self) -> Result<(), StoreError> {
        let aggregates = self.node.current().filter(|epoch| epoch.node == self.node.local());
        if let Some(epoch) = aggregates {
            self.node.may_leave(epoch).await?;
        }
        self.node.leaves.store(true, Ordering::Relaxed);
        let pause = Duration::from_millis(self.node.config.heartbeat_ms);
        let outcome = members::leave(self, self.node.transport.as_ref(), pause).await;
        if outcome.is_err() {
            self.node.leaves.store(false, Ordering::Relaxed);
        }
        outcome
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
            takes_provided: true,
            in_order: true,
        }
    }

    async fn close(&self) {
        self.node.state().closed = true;
        self.tasks.lock().await.shutdown().await;
        self.node.background().abort_all();
        self.node.transfers.close();
        self.node.aggregator.send_replace(None);
        self.node.archive.close().await;
    }
}

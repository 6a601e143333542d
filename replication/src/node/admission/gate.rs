//! The gate sits between a backend and its transport, and keeps out nodes that are not admitted to the
//! cluster.
//!
//! It prefixes every outgoing message with a *stamp*: the id of this node's cluster, and the progress counter
//! of its store ([`Mark`]). It rejects messages from other clusters. It also answers the queries of peers
//! that are starting.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use storage::{Batch, Storage, StorageError, WITNESSED};
use support::changes::Changes;
use support::supervisor::Supervisor;
use support::{Epoch, NodeId, encoding};
use tokio::sync::watch;
use tokio::task::JoinSet;
use transport::signer::Signer;
use transport::{Class, Frame, Handler, Lane, Refusal, Traffic, Transport, TransportError};

use super::standing::{Cluster, ClusterId, Mark, Report, Standing, Ticket};
use crate::blobs::FALLBACKS;
use crate::event::{AdmissionState, Observer, StoreEvent};
use crate::net::wire;
use crate::protocol::Site;
use crate::store::refill::{Donor, Refill};

/// Name of the database table whose only row is this node's [`Standing`]: empty, rolled back or a member.
const STANDING: &str = "admission";

/// Identifies the sender's cluster and the progress of its store. A stamp precedes the head of every frame. A
/// node that is not admitted yet sends `None` instead.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Stamp {
    cluster: ClusterId,
    /// The progress counter of the sender's store. A node that has just started omits the counter until the
    /// receiver has reported the last value that it saw from that node. Otherwise a new value could replace
    /// the old one, which is needed to detect that the store was rolled back.
    mark: Option<Mark>,
}

pub(super) struct State {
    pub(super) standing: Standing,
    pub(super) incarnation: u32,
    pub(super) admitted: bool,
    /// The last reported reason why this node is waiting.
    pub(super) waiting: Option<AdmissionState>,
    /// Peers that have answered this node's rollback check since it started. Only messages to these peers
    /// carry the store's progress counter.
    pub(super) confirmed: BTreeSet<NodeId>,
    witnessed: BTreeMap<NodeId, Mark>,
    /// Peers whose last response showed that they are not admitted to this node's cluster. No bulk data is
    /// sent to them.
    excluded: BTreeSet<NodeId>,
    /// The last admission problem that was reported about each peer, so that the same event is not emitted
    /// again.
    problems: BTreeMap<NodeId, AdmissionState>,
    leads: Option<Epoch>,
}

pub(super) struct Gate {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) storage: Storage,
    pub(super) backend: Box<dyn Refill>,
    pub(super) supervisor: Supervisor,
    observer: Arc<dyn Observer>,
    state: Mutex<State>,
    changes: Changes,
}

impl Gate {
    /// Creates the gate and loads the membership status from `storage`. If the store is new, saves the random
    /// number `ticket`, which identifies the store until it is admitted.
    pub(super) async fn open(
        site: &Site,
        storage: Storage,
        backend: Box<dyn Refill>,
        ticket: Ticket,
    ) -> Result<Arc<Self>, StorageError> {
        let standing = match storage.load(STANDING)?.first() {
            Some((_, standing)) => storage.decode(standing)?,
            // A store with data but no saved standing counts as a member. An earlier version of this program,
            // or `Survivor::seed`, wrote it.
            None if storage.is_claimed()? || !storage.dump(backend.tables())?.is_empty() => {
                Standing::Member(Default::default())
            }
            None => {
                storage.write(standing_row(Batch::default(), &Standing::Empty(ticket)));
                storage.flush().await?;
                Standing::Empty(ticket)
            }
        };
        let standing = match standing {
            Standing::Empty(ticket) if site.had_damaged_store => Standing::Damaged(ticket),
            standing => standing,
        };

        let decode = |(peer, mark): (Bytes, Bytes)| Ok((storage.decode(&peer)?, storage.decode(&mark)?));
        let state = State {
            standing,
            incarnation: storage.incarnation()?,
            admitted: false,
            waiting: None,
            confirmed: BTreeSet::new(),
            witnessed: storage
                .load(WITNESSED)?
                .into_iter()
                .map(decode)
                .collect::<Result<_, StorageError>>()?,
            excluded: BTreeSet::new(),
            problems: BTreeMap::new(),
            leads: None,
        };

        Ok(Arc::new(Self {
            transport: site.transport.clone(),
            storage,
            supervisor: site.supervisor.clone(),
            backend,
            observer: site.observer.clone(),
            state: Mutex::new(state),
            changes: Changes::default(),
        }))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn mark(&self) -> Mark {
        Mark { incarnation: self.state().incarnation, commits: self.storage.commits() }
    }

    /// Writes the store's new membership status (`standing`) and `rows` to disk in one transaction. Peers see
    /// the new status only after that write is durable.
    pub(super) async fn commit(&self, standing: Standing, rows: Batch) -> Result<(), StorageError> {
        self.storage.write(standing_row(rows, &standing));
        self.storage.flush().await?;
        let incarnation = self.storage.incarnation()?;
        let mut state = self.state();
        state.standing = standing;
        state.incarnation = incarnation;
        Ok(())
    }

    /// Reports why this node is waiting, if the reason has changed.
    pub(super) fn report(&self, state: AdmissionState) {
        if self.state().waiting.replace(state.clone()).as_ref() != Some(&state) {
            self.observe(StoreEvent::Admission { state });
            self.changes.notify();
        }
    }

    /// Emits an event about an admission problem with `peer`, unless the same problem was already reported.
    fn report_peer(&self, peer: NodeId, problem: AdmissionState) {
        let mut state = self.state();
        let news = state.admitted && !state.problems.values().any(|known| *known == problem);
        if state.admitted {
            state.problems.insert(peer, problem.clone());
        }
        let fences =
            |known: &&AdmissionState| matches!(known, AdmissionState::OtherCluster { recovered: true, .. });
        let fenced = state.problems.values().filter(fences).count() > self.backend.byzantine_nodes();
        drop(state);
        if news {
            self.observe(StoreEvent::Admission { state: problem });
        }
        if fenced {
            self.supervisor.fail("this store is fenced: move it away and restart the node");
        }
    }

    fn stamp(&self, to: NodeId, frame: Frame) -> Frame {
        let commits = self.storage.commits();
        let state = self.state();
        let mark = Mark { incarnation: state.incarnation, commits };
        let cluster = state.standing.cluster().filter(|_| state.admitted);
        let stamp = cluster.map(|cluster| Stamp {
            cluster: cluster.id,
            mark: state.confirmed.contains(&to).then_some(mark),
        });
        Frame { head: encoding::prepend(&stamp, &frame.head), ..frame }
    }

    /// Checks the stamp of a message from `peer`, and remembers the progress counter in it for later rollback
    /// checks. Returns whether both nodes are admitted members of the same cluster.
    fn witness(&self, peer: NodeId, stamp: Option<Stamp>) -> bool {
        let mut guard = self.state();
        let state = &mut *guard;
        if !state.admitted {
            return false;
        }
        let Some(stamp) = stamp else { return false };
        let Standing::Member(own) = &mut state.standing else { return false };

        if stamp.cluster != own.id {
            let recovered = stamp.cluster.generation > own.id.generation;
            drop(guard);
            self.report_peer(peer, AdmissionState::OtherCluster { peer, recovered });
            return false;
        }

        state.excluded.remove(&peer);
        state.problems.remove(&peer);
        // Do not flush the following writes. It is enough that they become durable with the next flush.
        if own.invited.remove(&peer).is_some() {
            self.storage.write(standing_row(Batch::default(), &state.standing));
        }
        if let Some(mark) = stamp.mark.filter(|mark| Some(mark) > state.witnessed.get(&peer)) {
            state.witnessed.insert(peer, mark);
            let mut row = Batch::default();
            row.put(WITNESSED, wire::encode(&peer), wire::encode(&mark));
            self.storage.write(row);
        }
        true
    }

    /// Sends a stamped request. Returns the response, and whether it is from a member of this node's cluster.
    pub(super) async fn request(
        &self,
        peer: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<(Frame, bool), TransportError> {
        let response = self.transport.request(peer, class, self.stamp(peer, request)).await?;
        let (stamp, response) =
            unstamp(response).map_err(|Refusal(reason)| TransportError::Interrupted { peer, reason })?;
        Ok((response, self.witness(peer, stamp)))
    }

    /// Flushes this node's store and returns a copy of the backend's tables, from which a peer can rebuild
    /// its own store.
    pub(super) async fn donor(&self) -> Result<Donor, StorageError> {
        self.storage.flush().await?;
        let tables = self.storage.dump(&[self.backend.tables(), &[FALLBACKS]].concat())?;
        Ok(Donor { tables, leads: self.state().leads })
    }

    fn on_survey(&self, from: NodeId, waiting: Option<AdmissionState>) -> Frame {
        // If the starting peer is blocked because too few stores are intact, report that on this node too.
        // The operator has to run the recovery command on a node with an intact store, such as this one.
        if let Some(problem @ AdmissionState::NoQuorum { intact, .. }) = &waiting
            && intact.contains(&self.transport.local())
        {
            self.report_peer(from, problem.clone());
        }
        let state = self.state();
        let report = Report {
            protocol: self.backend.protocol().into(),
            standing: state.standing.clone(),
            witnessed: state.witnessed.get(&from).copied(),
        };
        Frame::new(0, wire::encode(&report))
    }
}

/// Returns the cluster to which `storage` was admitted.
pub(crate) fn cluster_of(storage: &Storage) -> Result<Option<ClusterId>, StorageError> {
    Ok(match storage.load(STANDING)?.first().map(|(_, standing)| storage.decode(standing)).transpose()? {
        Some(Standing::Member(Cluster { id, .. }) | Standing::RolledBack(_, id)) => Some(id),
        Some(Standing::Empty(_) | Standing::Damaged(_)) | None => None,
    })
}

/// Adds a write to `rows` that gives the store a new cluster id with a higher generation, as part of a
/// disaster recovery. Nodes that still have the old id can no longer take part.
pub(crate) fn next_generation(storage: &Storage, rows: Batch) -> Result<Batch, StorageError> {
    let old = cluster_of(storage)?.unwrap_or_default();
    // Part of the id is random, so that two nodes that were recovered independently end up in different
    // clusters.
    let random = transport::identity::secret().map_err(|error| storage.damaged(error.to_string()))?;
    let id = old.recovered(u32::from_le_bytes(std::array::from_fn(|index| random[index])));
    Ok(standing_row(rows, &Standing::Member(Cluster { id, ..Cluster::default() })))
}

fn standing_row(mut rows: Batch, standing: &Standing) -> Batch {
    rows.put(STANDING, STANDING, wire::encode(standing));
    rows
}

pub(super) fn unstamp(frame: Frame) -> Result<(Option<Stamp>, Frame), Refusal> {
    let (stamp, head) = postcard::take_from_bytes(&frame.head)
        .map_err(|error| Refusal(format!("malformed stamp: {error}")))?;
    Ok((stamp, Frame { head: frame.head.slice_ref(head), ..frame }))
}

impl Observer for Gate {
    fn observe(&self, event: StoreEvent) {
        if let StoreEvent::AggregatorChanged { epoch } = event {
            self.state().leads = epoch.filter(|epoch| epoch.node == self.transport.local());
        }
        self.observer.observe(event);
    }
}

/// The handler for all incoming requests. It answers admission requests itself, and passes other requests to
/// the backend if their sender is a member of the cluster.
pub(super) struct Inbox {
    gate: Arc<Gate>,
    backend: OnceLock<Arc<dyn Handler>>,
}

impl Inbox {
    /// Starts serving requests. The transport owns the inbox, and drops it and the backend's handler when it
    /// closes.
    pub(super) fn serve(gate: &Arc<Gate>) -> Weak<Self> {
        let inbox = Arc::new(Self { gate: gate.clone(), backend: OnceLock::new() });
        gate.transport.serve(inbox.clone());
        Arc::downgrade(&inbox)
    }

    /// Waits until the backend has started, and returns its request handler. Gives up and returns `None` as
    /// soon as this node's admission is blocked, so that peers do not wait for it indefinitely.
    async fn backend(&self) -> Option<&Arc<dyn Handler>> {
        let decided = || self.backend.get().is_some() || self.gate.state().waiting.is_some();
        self.gate.changes.until(|| decided().then(|| self.backend.get())).await
    }
}

#[async_trait]
impl Handler for Inbox {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let gate = &self.gate;
        let (stamp, request) = unstamp(request)?;
        if request.tag == wire::ADMISSION_SURVEY {
            gate.witness(from, stamp);
            return Ok(gate.stamp(from, gate.on_survey(from, wire::decode(&request.head)?)));
        }

        let Some(backend) = self.backend().await else {
            return Ok(Frame::new(0, wire::encode(&None::<Stamp>)));
        };

        let unreadable = |error: StorageError| Refusal(error.to_string());
        let response = match request.tag {
            wire::ADMISSION_TABLES => {
                Frame::default().with_segment(wire::encode(&gate.donor().await.map_err(unreadable)?))
            }
            // Serve checkpoint bytes even if the request has no stamp. A node that is rebuilding its store
            // needs the bytes before it is admitted, and cannot stamp its requests until then.
            wire::BLOB_PULL if stamp.is_none() => backend.handle(from, request).await?,
            _ if gate.witness(from, stamp) => backend.handle(from, request).await?,
            // Reject the request with an empty response. Its stamp shows the sender that this node is in
            // another cluster, or is not admitted yet.
            _ => Frame::default(),
        };
        Ok(gate.stamp(from, response))
    }
}

/// The transport that is passed to a backend. Nodes outside this node's cluster appear unreachable. Until
/// this node is admitted, the transport only fetches the checkpoint bytes that are needed to rebuild the
/// store.
pub(super) struct Gated {
    pub(super) gate: Arc<Gate>,
    pub(super) inbox: Weak<Inbox>,
    /// Background tasks of admission. They are aborted when the backend drops this transport.
    pub(super) _tasks: JoinSet<()>,
}

impl fmt::Debug for Gated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.gate.transport.fmt(f)
    }
}

#[async_trait]
impl Transport for Gated {
    fn local(&self) -> NodeId {
        self.gate.transport.local()
    }

    fn peers(&self) -> Vec<NodeId> {
        self.gate.transport.peers()
    }

    async fn request(&self, peer: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        if class.lane() == Lane::Control || !self.gate.state().excluded.contains(&peer) {
            let is_refilling = !self.gate.state().admitted && request.tag == wire::BLOB_PULL;
            let (response, is_member) = self.gate.request(peer, class, request).await?;
            if is_member || is_refilling {
                return Ok(response);
            }
            self.gate.state().excluded.insert(peer);
        }
        Err(TransportError::Unreachable { peer })
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if let Some(inbox) = self.inbox.upgrade() {
            inbox.backend.get_or_init(|| handler);
            self.gate.changes.notify();
        }
    }

    fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.gate.transport.connected()
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.gate.transport.round_trips()
    }

    fn shortest_round_trip(&self) -> Option<Duration> {
        self.gate.transport.shortest_round_trip()
    }

    fn progress(&self, peer: Option<NodeId>) -> u64 {
        let transport = &self.gate.transport;
        let excluded = self.gate.state().excluded.clone();
        if excluded.is_empty() {
            return transport.progress(peer);
        }
        // Leave out the peers that are not admitted. They may be downloading checkpoints to rebuild their
        // stores, and that traffic would hide a stalled transfer of the backend.
        let peers = peer.map_or_else(|| transport.peers(), |peer| vec![peer]);
        peers
            .into_iter()
            .filter(|peer| !excluded.contains(peer))
            .map(|peer| transport.progress(Some(peer)))
            .sum()
    }

    fn is_simulated(&self) -> bool {
        self.gate.transport.is_simulated()
    }

    fn signer(&self) -> Arc<dyn Signer> {
        self.gate.transport.signer()
    }

    fn traffic(&self) -> Traffic {
        self.gate.transport.traffic()
    }

    async fn close(&self) {
        self.gate.transport.close().await;
    }
}

#[cfg(test)]
mod tests {
    use storage::SimulatedDisk;
    use transport::channel::{ChannelNetwork, LinkSpec};

    use super::*;
    use crate::config::Config;
    use crate::event::Silent;
    use crate::store::refill::NewestOfMajority;
    use crate::testkit::solo::{LOCAL, assert_waits_for_disk};

    #[tokio::test(start_paused = true)]
    async fn a_ticket_a_standing_and_the_tables_are_on_disk_before_peers_learn_them() {
        let network = ChannelNetwork::new(1, LinkSpec::default(), [LOCAL]);
        let site = Site::new(network.join(LOCAL), Arc::new(Silent));
        let backend = Box::new(NewestOfMajority { protocol: "test", config: Config::example(1) });
        let disk = SimulatedDisk::default();

        let opening = Gate::open(&site, disk.open().unwrap(), backend, 1);
        let gate = assert_waits_for_disk(&disk, opening).await.unwrap();

        let member = Standing::Member(Cluster::default());
        assert_waits_for_disk(&disk, gate.commit(member, Batch::default())).await.unwrap();
        assert_waits_for_disk(&disk, gate.donor()).await.unwrap();
    }
}

//! Keeps a node from voting until its store can be trusted.
//!
//! All protocols in this crate assume that a node remembers its votes and writes. That is not true of a node
//! whose disk was replaced or restored from a backup, and the node cannot detect this by itself. A starting
//! node therefore asks its peers first:
//!
//! | local store | peers | action |
//! |---|---|---|
//! | empty | all reachable and empty | bootstrap a cluster |
//! | empty, damaged or rolled back | a quorum is intact | copy their state (a *refill*), then start |
//! | empty, damaged or rolled back | no quorum is intact | wait, and change nothing |
//! | intact | | start |
//!
//! A store counts as rolled back if a peer has seen a later state of it. The submodule `standing` chooses the
//! action. The submodule `gate` adds the store's cluster id and progress to every message, and answers peers
//! that are starting.

mod gate;
mod standing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use storage::{Batch, StorageError};
use support::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use transport::{Class, Frame, Transport};

use self::gate::{Gate, Gated, Inbox};
pub(crate) use self::gate::{cluster_of, next_generation};
pub use self::standing::ClusterId;
use self::standing::{Cluster, Mark, Report, Standing, Step, Survey};
use crate::backend::StoreConfig;
use crate::blobs::PinnedBlob;
use crate::blobs::transfer::{PullError, Transfers, stall_timeout};
use crate::checkpoint::{Digest, Record};
use crate::event::{AdmissionState, Observer, StoreEvent};
use crate::net::timers::Timers;
use crate::net::wire;
use crate::protocol::{Opening, Site};
use crate::store::refill::{Donor, Donors, Seed, includes_leader};

/// How long a starting node waits for running peers to connect, and for each reply. The timeout is extended
/// on links with long round trips.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial delay before a node that is waiting for admission queries its peers again. The node queries them
/// earlier if another peer connects.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Upper limit of the delay between admission attempts. The delay grows while a node waits, because attempts
/// are expensive: each one may copy the database tables of all peers.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The condition under which a node may form a new cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bootstrap {
    /// Form a new cluster only if all nodes are reachable and all their stores are empty.
    #[default]
    Unanimous,
    /// Form a new cluster if a majority is reachable and all reachable stores are empty. The operator must be
    /// sure that the stores of the unreachable nodes are empty too.
    Majority,
    /// Disaster recovery: if this node and the reachable nodes that have lost their stores are a majority of the
    /// voters, but too few stores are intact to refill them, form a new cluster from the intact stores.
    /// Writes that none of these stores has are lost. All other stores of the old cluster
    /// are shut out of the new one.
    Recover,
}

/// Waits until this node may take part in its cluster. If the node's store was lost or rolled back, first
/// rebuilds it from the peers. Returns the [`Site`] with which to open the store. `nonce` must be a fresh
/// random number.
///
/// Either all nodes of a cluster call this function, concurrently, or none does. There is no timeout;
/// [`StoreEvent::Admission`] reports what the node is waiting for. If the node has no storage or the backend
/// has no replicas, `site` is returned unchanged.
///
/// # Errors
/// Fails if the storage cannot be read or written.
pub(super) fn admit(config: &StoreConfig, site: Site, bootstrap: Bootstrap, nonce: u64) -> Opening<Site> {
    let refill = config.refill();
    let initial = config.nodes.clone();
    let options = config.settings.common;
    Box::pin(async move {
        let Some((refill, storage)) = refill.zip(site.storage.clone()) else { return Ok(site) };
        let gate = Gate::open(&site, storage, refill, nonce).await?;
        let inbox = Inbox::serve(&gate);
        let site = Site { blobs: Some(site.open_blobs()?), ..site };

        let gated = |tasks| Arc::new(Gated { gate: gate.clone(), inbox: inbox.clone(), _tasks: tasks });
        let mut node = Applicant {
            gate: gate.clone(),
            timers: site.timers(&options),
            transfers: Site { transport: gated(JoinSet::new()), ..site.clone() }
                .transfers(&options, false)?
                .into(),
            mark: gate.mark(),
            nonce,
            fetched: BTreeMap::new(),
        };

        let blobs = node.transfers.blobs().clone();
        // Run garbage collection during admission. Rebuilding the store may need the disk space of the old
        // chunks.
        tokio::select! {
            biased;
            admitted = node.apply(&initial, bootstrap, site.joins) => admitted?,
            () = blobs.collect_garbage() => {}
        }
        node.fetched.clear();

        let mut tasks = JoinSet::new();
        tasks.spawn(node.check_with_late_peers());
        Ok(Site { observer: gate.clone(), transport: gated(tasks), ..site })
    })
}

/// Returns whether `peer` answers on `transport` and is admitted to a cluster. The request is that of a
/// starting node, so the peer answers it without its backend or its disk.
pub(crate) async fn ping(transport: &dyn Transport, peer: NodeId) -> bool {
    let head = wire::encode(&(None::<gate::Stamp>, None::<AdmissionState>));
    let response = transport.request(peer, Class::Heartbeat, Frame::new(wire::ADMISSION_SURVEY, head)).await;
    response.is_ok_and(|response| matches!(gate::unstamp(response), Ok((Some(_), _))))
}

/// Whether a rebuilt store may give up acknowledged checkpoints whose bytes no peer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    Refused,
    /// The operator has asked for a disaster recovery.
    Accepted,
}

/// A starting node that is trying to be admitted to its cluster.
struct Applicant {
    gate: Arc<Gate>,
    timers: Timers,
    transfers: Arc<Transfers>,
    /// The progress counter of the store at the time it was opened or refilled. If a peer has seen a higher
    /// value from this node before, the store was rolled back.
    mark: Mark,
    nonce: u64,
    /// The checkpoint bytes fetched so far to rebuild the store. They are kept, so that a retry need not
    /// fetch them again.
    fetched: BTreeMap<Digest, PinnedBlob>,
}

impl Applicant {
    /// Repeatedly asks the peers for their status and acts on the answers, until this node is admitted.
    async fn apply(
        &mut self,
        initial: &BTreeSet<NodeId>,
        bootstrap: Bootstrap,
        joins: bool,
    ) -> Result<(), StorageError> {
        let gate = self.gate.clone();
        let begun = Instant::now();
        let local = gate.transport.local();
        let mut connected = gate.transport.connected();
        let mut changed_at = begun;
        let mut answering = Vec::new();
        let mut answering_since = begun;
        loop {
            let settled = begun.elapsed() >= self.timers.reply_timeout(PEER_TIMEOUT);
            let reachable = connected.borrow_and_update().clone();
            let asked_at = Instant::now();
            let reports = self.ask(reachable).await;
            if !reports.keys().eq(&answering) {
                answering = reports.keys().copied().collect();
                answering_since = Instant::now();
            }
            let mut peers: BTreeSet<NodeId> = gate.transport.peers().into_iter().collect();
            peers.extend(initial.iter().filter(|node| **node != local));

            let standing = gate.state().standing.clone();
            let byzantine_nodes = gate.backend.byzantine_nodes();
            let survey = Survey {
                local,
                protocol: gate.backend.protocol(),
                standing,
                mark: self.mark,
                peers,
                reports,
                byzantine_nodes,
                settled,
                steady: asked_at >= answering_since + RETRY_INTERVAL,
            };

            if self.perform(survey.decide(bootstrap, joins, self.nonce), &survey).await? {
                let mut state = gate.state();
                state.admitted = true;
                state.waiting = None;
                state.confirmed.extend(survey.reports.keys());
                return Ok(());
            }

            let pause = (changed_at.elapsed() / 10).clamp(RETRY_INTERVAL, MAX_RETRY_INTERVAL);
            match timeout(pause, connected.changed()).await {
                Ok(Ok(())) => changed_at = Instant::now(),
                Ok(Err(_closed)) => sleep(pause).await,
                Err(_elapsed) => {}
            }
        }
    }

    /// Carries out `step`. Returns whether this node is admitted as a result.
    async fn perform(&mut self, step: Step, survey: &Survey<'_>) -> Result<bool, StorageError> {
        let waiting = match step {
            Step::Start(cluster) => {
                if survey.standing.cluster().is_none() {
                    self.gate.commit(Standing::Member(cluster), Batch::default()).await?;
                }
                return Ok(true);
            }
            Step::Demote(cluster) => {
                self.gate.commit(Standing::RolledBack(self.nonce, cluster), Batch::default()).await?;
                self.gate.report(AdmissionState::RolledBack);
                return Ok(false);
            }
            Step::Refill { cluster, needs_quorum } => {
                let Some(donors) = self.donors(survey, cluster.id).await else { return Ok(false) };
                match self.obstacle(survey, cluster.id, &donors).filter(|_| needs_quorum) {
                    Some(obstacle) => obstacle,
                    None => return self.refill(survey, &donors, cluster, Loss::Refused).await,
                }
            }
            Step::Recover { old, new } => return self.recover(survey, old, new).await,
            Step::Wait(waiting) => waiting,
        };

        if survey.settled {
            self.gate.report(waiting);
        }
        Ok(false)
    }

    async fn recover(
        &mut self,
        survey: &Survey<'_>,
        old: ClusterId,
        new: Cluster,
    ) -> Result<bool, StorageError> {
        let Some(mut donors) = self.donors(survey, old).await else { return Ok(false) };
        let is_intact = survey.standing.cluster().is_some();
        if !is_intact && self.obstacle(survey, old, &donors).is_none() {
            return self
                .refill(survey, &donors, Cluster { id: old, invited: BTreeMap::new() }, Loss::Refused)
                .await;
        }
        donors.insert(survey.local, self.gate.donor().await?);
        let Some(seed) = self.seed(&donors, &BTreeSet::new()) else { return Ok(false) };
        let unreachable = survey.unreachable();
        let can_elect = survey.is_majority(&seed.voters, |voter| donors.contains_key(voter));
        let can_refill = seed.complete && (can_elect || unreachable.is_empty());
        if is_intact && (can_refill || (can_elect && new.invited.is_empty())) {
            return Ok(true);
        }

        // The other intact stores are fenced, so the new cluster needs a majority of the voters without them. That
        // also proves that no leader among them still commits writes.
        if !survey
            .is_majority(&seed.voters, |voter| *voter == survey.local || new.invited.contains_key(voter))
        {
            self.gate.report(AdmissionState::Connecting { unreachable });
            return Ok(false);
        }

        let recovered = self.refill(survey, &donors, new, Loss::Accepted).await?;
        if recovered {
            self.gate.observe(StoreEvent::Admission { state: AdmissionState::Recovered });
        }
        Ok(recovered)
    }

    /// Returns why this node's store cannot yet be rebuilt safely from the peers' stores in `donors`, or
    /// `None` if it can.
    fn obstacle(&self, survey: &Survey<'_>, cluster: ClusterId, donors: &Donors) -> Option<AdmissionState> {
        let Some(seed) = self.seed(donors, &BTreeSet::new()).filter(|seed| seed.complete) else {
            return Some(survey.no_quorum(cluster));
        };
        // An unreachable node may still be counting a vote or an acknowledgement that this node sent before
        // it lost its store. Rebuilding is still safe if two conditions hold. First, this node has waited
        // long enough for such an election to time out (`settled`). Second, a reachable node is the leader,
        // so the unreachable node cannot commit.
        let unreachable = survey.unreachable();
        let safe = unreachable.is_empty() || (survey.settled && includes_leader(donors, seed.epoch_counter));
        (!safe).then_some(AdmissionState::NoLeader { unreachable })
    }

    fn seed(&self, donors: &Donors, lacking: &BTreeSet<Digest>) -> Option<Seed> {
        let seed = self.gate.backend.seed(self.gate.transport.local(), donors, lacking);
        seed.inspect_err(|error| tracing::warn!(%error, "a peer sent a malformed store")).ok()
    }

    /// Replaces this node's store with one built from `donors`, the copies of the peers' stores. Returns
    /// false and changes nothing if a donor fails.
    async fn refill(
        &mut self,
        survey: &Survey<'_>,
        donors: &Donors,
        cluster: Cluster,
        loss: Loss,
    ) -> Result<bool, StorageError> {
        self.gate.report(AdmissionState::Refilling { from: donors.keys().copied().collect() });
        let Some(seed) = self.download(donors.clone(), loss).await? else { return Ok(false) };
        let storage = &self.gate.storage;
        self.fetched.values().for_each(PinnedBlob::stage_as_recovered);
        for record in &seed.unapplied {
            if let Some(blob) = self.fetched.get(&record.digest) {
                blob.promise(record.id);
            }
        }
        let mut rows = Batch::default();
        for table in self.gate.backend.tables() {
            storage.load(table)?.into_iter().for_each(|(key, _)| rows.remove(table, key));
        }
        rows.append(seed.rows);
        rows.set_incarnation(survey.next_incarnation(cluster.id));
        // A disk that was rolled back has tags that the application has since removed. That of a survivor does not.
        if loss == Loss::Refused {
            self.transfers.blobs().untag_all();
        }
        // Holds stay, because they may be the last copies. But their chunks may have been overwritten since a rollback.
        self.transfers.blobs().verify_holds().await;
        self.gate.commit(Standing::Member(cluster), rows).await?;
        self.mark = self.gate.mark();
        Ok(true)
    }

    /// Computes the content of the rebuilt store (the seed) from the peers' stores, and fetches the bytes of
    /// its checkpoints. Returns `None` if one of these peers fails.
    ///
    /// A checkpoint is skipped if no peer has its bytes any more. That happens when a newer checkpoint has
    /// replaced it since the peers' tables were read. So are bytes that do not fit on the disk, if the backend allows it.
    async fn download(&mut self, mut donors: Donors, loss: Loss) -> Result<Option<Seed>, StorageError> {
        // A recovery gives up what it skips, so it must not skip bytes that still exist.
        let may_skip_bytes = loss == Loss::Refused && self.gate.backend.keeps_records_without_bytes();
        let mut lacking = BTreeSet::new();
        loop {
            let salvage = |donor| self.gate.backend.salvage(donor, &lacking);
            if loss == Loss::Accepted && donors.values_mut().try_for_each(salvage).is_err() {
                return Ok(None);
            }
            let Some(seed) = self.seed(&donors, &lacking) else { return Ok(None) };
            self.fetched.retain(|digest, _| seed.needed().any(|record| record.digest == *digest));

            let lacked = lacking.len();
            for record in seed.needed().rev() {
                let known = self.fetched.contains_key(&record.digest) || lacking.contains(&record.digest);
                if !known {
                    match self.fetch(record, &donors).await {
                        Ok(blob) => drop(self.fetched.insert(record.digest, blob)),
                        Err(PullError::NotHere) => lacking.extend([record.digest]),
                        Err(PullError::Storage(StorageError::Full { .. })) if may_skip_bytes => {
                            lacking.extend([record.digest])
                        }
                        Err(PullError::Storage(error)) => return Err(error),
                        Err(_) => return Ok(None),
                    }
                }
            }

            if lacking.len() == lacked {
                if loss == Loss::Accepted && lacked > 0 {
                    tracing::warn!(
                        "the recovery gives up {lacked} checkpoints of which no node has an intact copy"
                    );
                }
                return Ok(Some(seed));
            }
        }
    }

    /// Fetches the bytes of `record`. Fails with [`PullError::NotHere`] only if every donor lacks them.
    async fn fetch(&self, record: &Record, donors: &Donors) -> Result<PinnedBlob, PullError> {
        if let Some(own) = self.transfers.blobs().incoming(record.digest) {
            // Verify the local chunks before reusing them. After a rollback, the database may be older than
            // the chunk file, and point to chunks that have since been overwritten.
            own.verify().await;
            if let Some(blob) = own.complete().await? {
                return Ok(blob);
            }
        }

        let mut sources: Vec<_> =
            donors.iter().filter(|(node, _)| **node != self.gate.transport.local()).collect();
        // Ask the leader last, because its link is the busiest.
        sources.sort_by_key(|(_, donor)| donor.leads.is_some());

        let mut failure = PullError::NotHere;
        for (source, _) in sources {
            match self.transfers.pull(*source, (record.id, record.digest, record.bytes)).await {
                Err(PullError::NotHere) => {}
                Err(error @ (PullError::Corrupt | PullError::Unanswered)) => failure = error,
                outcome => return outcome,
            }
        }
        Err(failure)
    }

    /// Fetches the tables of all members of `cluster`. Returns `None` if any member fails to send them.
    async fn donors(&self, survey: &Survey<'_>, cluster: ClusterId) -> Option<Donors> {
        let copy = |peer| async move {
            let response = self.transfer(peer, Frame::new(wire::ADMISSION_TABLES, Vec::new())).await?;
            Some((peer, wire::decode::<Donor>(&response.into_body()).ok()?))
        };
        let members = survey.members_of(cluster);
        let donors: Donors =
            join_all(members.iter().copied().map(copy)).await.into_iter().flatten().collect();
        let unreachable: Vec<NodeId> =
            members.into_iter().filter(|peer| !donors.contains_key(peer)).collect();
        if unreachable.is_empty() {
            return Some(donors);
        }
        self.gate.report(AdmissionState::Connecting { unreachable });
        None
    }

    async fn transfer(&self, peer: NodeId, request: Frame) -> Option<Frame> {
        let response = self.gate.request(peer, Class::Blob, request);
        let (frame, _) = self.timers.transfer(Some(peer), stall_timeout(0), response).await.ok()?.ok()?;
        Some(frame)
    }

    /// Asks `peers` for the status of their stores, and returns the reports of the peers that respond.
    async fn ask(&self, peers: Vec<NodeId>) -> BTreeMap<NodeId, Report> {
        let request = &Frame::new(wire::ADMISSION_SURVEY, wire::encode(&self.gate.state().waiting));
        let ask = |peer| async move {
            let response = self.gate.request(peer, Class::Election, request.clone());
            let (response, _) = self.timers.reply(PEER_TIMEOUT, response).await.ok()?.ok()?;
            Some((peer, wire::decode(&response.head).ok()?))
        };
        join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Repeats the rollback check with each peer that was unreachable at startup, as soon as that peer
    /// connects. If the reports show that this node's store was rolled back, reports a fatal failure of this
    /// node.
    async fn check_with_late_peers(self) {
        let supervisor = &self.gate.supervisor;
        let mut connected = self.gate.transport.connected();
        // Query the peers once more, only to inform them. The request now carries this node's cluster id,
        // which tells them that this node is admitted.
        let confirmed = self.gate.state().confirmed.iter().copied().collect();
        self.ask(confirmed).await;

        let mut witnesses = 0;
        while witnesses <= self.gate.backend.byzantine_nodes() {
            let is_late = |peer: &NodeId| !self.gate.state().confirmed.contains(peer);
            let late: Vec<NodeId> =
                connected.borrow_and_update().clone().into_iter().filter(is_late).collect();
            if late.is_empty() {
                if connected.changed().await.is_err() {
                    return;
                }
                continue;
            }

            let reports = self.ask(late).await;
            if reports.is_empty() {
                sleep(RETRY_INTERVAL).await;
            }

            let mut state = self.gate.state();
            let cluster = |standing: &Standing| standing.cluster().map(|cluster| cluster.id);
            for (peer, report) in reports {
                let same_cluster = cluster(&report.standing) == cluster(&state.standing);
                witnesses += usize::from(same_cluster && report.witnessed > Some(self.mark));
                state.confirmed.insert(peer);
            }
        }

        let cluster = {
            let mut state = self.gate.state();
            state.admitted = false;
            state.standing.cluster().map(|cluster| cluster.id).unwrap_or_default()
        };
        match self.gate.commit(Standing::RolledBack(self.nonce, cluster), Batch::default()).await {
            Ok(()) => supervisor
                .fail(&format!("{}; restart the node to refill the store", AdmissionState::RolledBack)),
            Err(error) => supervisor.fail(&error.to_string()),
        }
    }
}

/// Decodes an admission message with its stamp, for [`crate::fuzz`].
#[cfg(feature = "fuzz")]
pub(crate) fn decode(frame: &Frame, is_request: bool) -> Result<(), transport::Refusal> {
    let (_, frame) = gate::unstamp(frame.clone())?;
    match (frame.tag, is_request) {
        (wire::ADMISSION_SURVEY, true) => wire::stable(&frame, wire::again::<Option<AdmissionState>>),
        (wire::ADMISSION_SURVEY, false) => wire::stable(&frame, wire::again::<Report>),
        (_, true) => Ok(()),
        (_, false) => wire::decode::<Donor>(&frame.into_body()).map(drop),
    }
}

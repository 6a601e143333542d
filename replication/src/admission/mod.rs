//! Keeps a node from voting until its store can be trusted. Call [`admit`] before [`open`](crate::open).
//!
//! Every protocol here assumes that a node remembers its votes and writes. A node whose disk was replaced, or
//! restored from a backup, does not, and cannot tell that by itself. So a starting node asks its peers first:
//!
//! | its store | its peers | what it does |
//! |---|---|---|
//! | empty | all reachable and empty | bootstraps a cluster |
//! | empty, or older than a peer has seen it | a quorum is intact | copies their state, then starts |
//! | the same | no quorum is intact | waits, and changes nothing |
//! | intact | | starts |
//!
//! ```text
//!   standing   the decisions (pure)        gate   stamps messages, and answers starting peers
//! ```

mod gate;
mod standing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::gate::{Gate, Gated, Inbox};
pub(crate) use self::gate::{cluster_of, next_generation};
pub use self::standing::ClusterId;
use self::standing::{Cluster, Mark, Report, Standing, Step, Survey};
use crate::backend::StoreConfig;
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Digest, NodeId, Record};
use crate::config::{Opening, Site};
use crate::event::{AdmissionState, Observer, StoreEvent};
use crate::refill::{Donor, Donors, Seed, includes_leader};
use crate::storage::{Batch, StorageError};
use crate::timers::Timers;
use crate::transfer::{PullError, Transfers, stall_timeout};
use crate::transport::{Class, Frame};
use crate::wire;

/// How long running peers may take to connect, and to reply. Longer round trips extend it.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before peers are asked again, unless one connects.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The pause grows up to this while a node waits. Each attempt at a refill copies the tables of all peers.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// When a node may form a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bootstrap {
    /// When all nodes are reachable and empty.
    #[default]
    Unanimous,
    /// When a majority is reachable, and all of those are empty. The operator vouches that the others are too.
    Majority,
    /// Disaster recovery: when a majority is reachable but too few stores are intact, this node forms a new cluster
    /// from the intact ones. Writes that none of them has are lost, and all other old stores are fenced.
    Recover,
}

/// Waits until this node may take part in its cluster, and refills its store first if necessary. Returns the site to
/// pass to [`open`](crate::open). `nonce` must be a fresh random number.
///
/// All nodes of a cluster must call this, concurrently, or none. It has no timeout: [`StoreEvent::Admission`] says
/// what it waits for. Without storage or without replicas it returns `site` unchanged.
///
/// # Errors
/// The storage cannot be read or written.
pub fn admit(config: &StoreConfig, site: Site, bootstrap: Bootstrap, nonce: u64) -> Opening<Site> {
    let (refill, initial) = (config.refill(), config.nodes.clone());
    Box::pin(async move {
        let Some((refill, storage)) = refill.zip(site.storage.clone()) else { return Ok(site) };
        let gate = Gate::open(&site, storage, refill, nonce).await?;
        let inbox = Inbox::serve(&gate);
        let site = Site { blobs: Some(site.open_blobs()?), ..site };
        let gated = |tasks| Arc::new(Gated { gate: gate.clone(), inbox: inbox.clone(), _tasks: tasks });
        let mut node = Applicant {
            gate: gate.clone(),
            timers: site.timers(),
            transfers: Transfers::open(&Site { transport: gated(JoinSet::new()), ..site.clone() })?,
            mark: gate.mark(),
            nonce,
            fetched: BTreeMap::new(),
        };
        let blobs = node.transfers.blobs().clone();
        // A refill may need the space of what it replaces.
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

/// A node that is starting.
struct Applicant {
    gate: Arc<Gate>,
    timers: Timers,
    transfers: Arc<Transfers>,
    /// The mark with which the store was opened or refilled. No peer may have seen a higher one before.
    mark: Mark,
    nonce: u64,
    /// Checkpoint bytes for the refill. They are kept between attempts.
    fetched: BTreeMap<Digest, PinnedBlob>,
}

impl Applicant {
    /// Surveys the peers until this node is admitted.
    async fn apply(
        &mut self,
        initial: &BTreeSet<NodeId>,
        bootstrap: Bootstrap,
        joins: bool,
    ) -> Result<(), StorageError> {
        let (gate, begun) = (self.gate.clone(), Instant::now());
        let (local, mut connected) = (gate.transport.local(), gate.transport.connected());
        let mut changed_at = begun;
        loop {
            let settled = begun.elapsed() >= self.timers.reply_timeout(PEER_TIMEOUT);
            let reachable = connected.borrow_and_update().clone();
            let reports = self.ask(reachable).await;
            let mut peers: BTreeSet<NodeId> = gate.transport.peers().into_iter().collect();
            peers.extend(initial.iter().filter(|node| **node != local));
            let (standing, byzantine_nodes) = (gate.state().standing.clone(), gate.backend.byzantine_nodes());
            let survey = Survey {
                local,
                protocol: gate.backend.protocol(),
                standing,
                mark: self.mark,
                peers,
                reports,
                byzantine_nodes,
                settled,
            };
            if self.perform(survey.decide(bootstrap, joins, self.nonce), &survey).await? {
                let mut state = gate.state();
                (state.admitted, state.waiting) = (true, None);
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

    /// Returns whether this node is admitted after `step`.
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
                    None => return self.refill(survey, &donors, cluster).await,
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
            return self.refill(survey, &donors, Cluster { id: old, invited: BTreeMap::new() }).await;
        }
        donors.insert(survey.local, self.gate.donor().await?);
        let has_quorum = self.seed(&donors, &BTreeSet::new()).is_some_and(|seed| seed.complete);
        if is_intact && (has_quorum || new.invited.is_empty()) {
            return Ok(true);
        }
        let recovered = self.refill(survey, &donors, new).await?;
        if recovered {
            self.gate.observe(StoreEvent::Admission { state: AdmissionState::Recovered });
        }
        Ok(recovered)
    }

    /// Why `donors` do not suffice for a refill, if they do not.
    fn obstacle(&self, survey: &Survey<'_>, cluster: ClusterId, donors: &Donors) -> Option<AdmissionState> {
        let Some(seed) = self.seed(donors, &BTreeSet::new()).filter(|seed| seed.complete) else {
            return Some(survey.no_quorum(cluster));
        };
        // An unreachable node may still count a vote or an acknowledgement of the lost store. Its election has timed
        // out once the survey is settled, and it commits nothing if another node leads.
        let unreachable = survey.unreachable();
        let safe = unreachable.is_empty() || (survey.settled && includes_leader(donors, seed.epoch_counter));
        (!safe).then_some(AdmissionState::NoLeader { unreachable })
    }

    fn seed(&self, donors: &Donors, lacking: &BTreeSet<Digest>) -> Option<Seed> {
        let seed = self.gate.backend.seed(self.gate.transport.local(), donors, lacking);
        seed.inspect_err(|error| tracing::warn!(%error, "a peer sent a malformed store")).ok()
    }

    /// Replaces the store by one that is built from `donors`. Returns false, with nothing changed, if a donor fails.
    async fn refill(
        &mut self,
        survey: &Survey<'_>,
        donors: &Donors,
        cluster: Cluster,
    ) -> Result<bool, StorageError> {
        self.gate.report(AdmissionState::Refilling { from: donors.keys().copied().collect() });
        let Some(seed) = self.download(donors).await? else { return Ok(false) };
        let storage = &self.gate.storage;
        self.fetched.values().for_each(PinnedBlob::stage_as_recovered);
        let mut rows = Batch::default();
        for table in self.gate.backend.tables() {
            storage.load(table)?.into_iter().for_each(|(key, _)| rows.remove(table, key));
        }
        rows.append(seed.rows);
        rows.set_incarnation(survey.next_incarnation(cluster.id));
        self.gate.commit(Standing::Member(cluster), rows).await?;
        self.mark = self.gate.mark();
        Ok(true)
    }

    /// Builds the seed and fetches its bytes; `None` if a donor fails.
    ///
    /// Bytes that no donor has any more are left out: a newer checkpoint has replaced them since the tables were read.
    async fn download(&mut self, donors: &Donors) -> Result<Option<Seed>, StorageError> {
        let mut lacking = BTreeSet::new();
        loop {
            let Some(seed) = self.seed(donors, &lacking) else { return Ok(None) };
            self.fetched.retain(|digest, _| seed.records.iter().any(|record| record.digest == *digest));
            let lacked = lacking.len();
            for record in seed.records.iter().rev() {
                let known = self.fetched.contains_key(&record.digest) || lacking.contains(&record.digest);
                if !known {
                    match self.fetch(record, donors).await {
                        Ok(blob) => drop(self.fetched.insert(record.digest, blob)),
                        Err(PullError::NotHere) => lacking.extend([record.digest]),
                        Err(PullError::Storage(error)) => return Err(error),
                        Err(_) => return Ok(None),
                    }
                }
            }
            if lacking.len() == lacked {
                return Ok(Some(seed));
            }
        }
    }

    /// Fetches the bytes of `record`. Fails with [`PullError::NotHere`] only if all donors say so.
    async fn fetch(&self, record: &Record, donors: &Donors) -> Result<PinnedBlob, PullError> {
        if let Some(own) = self.transfers.blobs().incoming(record.digest) {
            // The database of a rolled-back store may be older than its chunk file.
            own.verify().await;
            if let Some(blob) = own.complete().await? {
                return Ok(blob);
            }
        }
        let mut sources: Vec<_> =
            donors.iter().filter(|(node, _)| **node != self.gate.transport.local()).collect();
        // The leader's link is the busiest.
        sources.sort_by_key(|(_, donor)| donor.leads.is_some());
        let mut failure = PullError::NotHere;
        for (source, _) in sources {
            match self.transfers.pull(*source, (record.id, record.digest, record.bytes), true).await {
                Err(PullError::NotHere) => {}
                Err(error @ (PullError::Busy(_) | PullError::Corrupt | PullError::Unanswered)) => {
                    failure = error
                }
                outcome => return outcome,
            }
        }
        Err(failure)
    }

    /// The tables of all members of `cluster`; `None` if one of them does not send them.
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
        Some(self.timers.transfer(Some(peer), stall_timeout(0), response).await.ok()?.ok()?.0)
    }

    /// The reports of those `peers` that answer.
    async fn ask(&self, peers: Vec<NodeId>) -> BTreeMap<NodeId, Report> {
        let request = &Frame::new(wire::ADMISSION_SURVEY, wire::encode(&self.gate.state().waiting));
        let ask = |peer| async move {
            let response = self.gate.request(peer, Class::Election, request.clone());
            let (response, _) = self.timers.reply(PEER_TIMEOUT, response).await.ok()?.ok()?;
            Some((peer, wire::decode(&response.head).ok()?))
        };
        join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Asks each peer that was unreachable at the start once it connects. Fails the node if it turns out that its
    /// store was rolled back.
    async fn check_with_late_peers(self) {
        let supervisor = &self.gate.supervisor;
        let mut connected = self.gate.transport.connected();
        // Tells the other peers that this node is admitted.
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
                .fail(&format!("{}; restart the node to have it refilled", AdmissionState::RolledBack)),
            Err(error) => supervisor.fail(&error.to_string()),
        }
    }
}

/// Decodes an admission message with its stamp, for [`crate::fuzz`].
#[cfg(feature = "fuzz")]
pub(crate) fn decode(frame: &Frame, is_request: bool) -> Result<(), crate::transport::Refusal> {
    let (_, frame) = gate::unstamp(frame.clone())?;
    match (frame.tag, is_request) {
        (wire::ADMISSION_SURVEY, true) => wire::stable(&frame, wire::again::<Option<AdmissionState>>),
        (wire::ADMISSION_SURVEY, false) => wire::stable(&frame, wire::again::<Report>),
        (_, true) => Ok(()),
        (_, false) => wire::decode::<Donor>(&frame.into_body()).map(drop),
    }
}

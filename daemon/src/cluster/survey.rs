//! Polls the status of all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use replication::NodeId;
use replication::node::ClusterId;
use replication::protocol::LogEnd;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use transport::identity::Plane;
use transport::quic::ConnectFailure;

use super::catch_up::Poll;
use super::dialling::{Dialler, udp_targets};
use super::network::Links;
use super::{
    Cluster, Host, HostStatus, PeerState, REQUEST_TAG, Reminder, Request, Role, Roster, Status, StoreOptions,
    TrainerStatus, Trainers, Unreplicated,
};
use crate::jobs::Catalog;
use crate::rpc;

/// Pause between status polls of a healthy cluster. A lost connection or a leader change triggers a poll
/// earlier.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between status polls just after a change. While the cluster stays unhealthy, the pause grows up to
/// [`UNHEALTHY_INTERVAL`].
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const UNHEALTHY_INTERVAL: Duration = Duration::from_secs(5);
/// Within this time after its start, a host has connected to the peers that are running.
pub(super) const CONNECT_TIME: Duration = Duration::from_secs(3);

/// With this many attempts, the leader has as long to list the jobs as it has to count the copies.
const LEADER_ATTEMPTS: usize = 3;

const OTHER_CLUSTER: &str = "its store belongs to a different cluster; stop the host whose checkpoints you do not want, move its store away and start it again";

const CLONED: &str = "so this host's disk is a clone of that host's, or --node is wrong. Run only one of the two. To use \
                      this host as well, move its store and key away, run `checkpoint-store member add ADDRESS` on a member, \
                      and start it with the files that this names";

/// The status that a host reports about itself.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    /// The position of its roster.
    pub(super) position: (u32, u64),
    /// Its roster, if that is newer than the asking host's.
    pub(super) roster: Option<Roster>,
    pub(super) reminder: Reminder,
    version: String,
    options: StoreOptions,
    pub(super) cluster: Option<ClusterId>,
    /// `None` until the host has opened its store.
    log: Option<LogEnd>,
    leads: bool,
    links: Links,
    problem: Option<String>,
    rounds: BTreeMap<String, u64>,
    missing_bytes: u64,
    no_room_for: Vec<String>,
    free_disk_bytes: Option<u64>,
    store_bytes: Option<u64>,
    flush_us: Option<u64>,
    page: Option<SocketAddr>,
    /// The numbers of the trainers that are connected to the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trainers: Vec<u32>,
}

impl Cluster {
    pub(super) fn report(&self, known: (u32, u64)) -> Report {
        let jobs = self.jobs();
        let mut rounds = BTreeMap::new();
        let mut missing_bytes = 0;
        let mut no_room_for = Vec::new();
        if let Ok(store) = jobs.as_ref().map(|jobs| jobs.store()) {
            let held = |catalog: Catalog| {
                let newest = catalog
                    .checkpoints
                    .iter()
                    .find(|stored| store.blobs().is_intact(stored.content.digest))?;
                Some((catalog.job.to_string(), newest.round))
            };

            let catalogs = Catalog::all(&store.known());
            let contents =
                catalogs.iter().flat_map(|catalog| &catalog.checkpoints).map(|stored| stored.content);
            // With a fixed number of replicas, no host is expected to have everything.
            let keeps_all = store.guarantees().replicas.is_none();
            missing_bytes = contents
                .filter(|content| keeps_all && !store.blobs().is_intact(content.digest))
                .map(|content| content.bytes)
                .sum();
            let is_too_large = |catalog: &&Catalog| {
                catalog.checkpoints.iter().any(|stored| store.blobs().is_too_large(stored.content.digest))
            };
            no_room_for.extend(catalogs.iter().filter(is_too_large).map(|catalog| catalog.job.to_string()));
            rounds.extend(catalogs.into_iter().filter_map(held));
        }

        let roster = self.roster();
        Report {
            position: roster.position(),
            reminder: Reminder::new(&self.local.key, roster.last_node()),
            roster: Some(roster).filter(|roster| roster.position() > known),
            version: env!("CARGO_PKG_VERSION").into(),
            options: self.options(),
            cluster: self.cluster_id(),
            log: jobs.as_ref().ok().map(|jobs| jobs.log_end()),
            leads: jobs.as_ref().is_ok_and(|jobs| jobs.leads_in(jobs.leader())),
            links: self.links(),
            problem: jobs.as_ref().map_or_else(|error| Some(error.to_string()), |jobs| jobs.problem()),
            rounds,
            missing_bytes,
            no_room_for,
            free_disk_bytes: jobs.as_ref().ok().and_then(|jobs| jobs.node().free_disk_bytes()),
            store_bytes: jobs.as_ref().ok().and_then(|jobs| jobs.node().store_bytes()),
            flush_us: jobs
                .as_ref()
                .ok()
                .and_then(|jobs| jobs.node().flush_time())
                .map(|time| time.as_micros() as u64),
            page: self.local.page,
            trainers: self
                .planes
                .learning
                .connected()
                .borrow()
                .iter()
                .copied()
                .filter_map(Trainers::number)
                .collect(),
        }
    }

    /// Answers a host that wants to recover the cluster. That host may be unable to reach the leader itself.
    pub(super) async fn state(&self) -> PeerState {
        let is_starting = self.local.jobs.is_starting();
        let Ok(jobs) = self.jobs() else {
            return if is_starting { PeerState::Unknown } else { PeerState::Lost };
        };

        let leader = jobs.leader().map(|epoch| epoch.node);
        let report = OptionFuture::from(leader.map(|leader| self.ask(leader))).await.flatten();
        let answers = report.is_some_and(|report| report.leads);
        PeerState::Intact { log: jobs.log_end(), leader: leader.filter(|_| answers) }
    }

    /// Returns the newest log of this host's cluster among `reports`, unless all are empty. It says who votes.
    fn newest_log(&self, reports: &[Option<Report>]) -> Option<LogEnd> {
        let own = self.cluster_id();
        let members = reports.iter().flatten().filter(|report| own.is_none() || report.cluster == own);
        let logs = members.filter_map(|report| report.log.as_ref());
        logs.filter(|log| !log.configurations.is_empty()).max_by_key(|log| log.position()).cloned()
    }

    fn options(&self) -> StoreOptions {
        self.file.borrow().store.clone()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.jobs().ok()?.node().cluster_id
    }

    /// Returns the report of `peer`. If one of the two hosts leads, the other gets its roster.
    pub(super) async fn ask(&self, peer: NodeId) -> Option<Report> {
        let known = self.file.borrow().roster.position();
        if peer == self.local.node {
            return Some(self.report(known));
        }

        let send = |request| {
            rpc::ask(&self.planes.learning, peer, rpc::encode(REQUEST_TAG, &request), rpc::REPLY_TIMEOUT)
        };
        let report: Report = rpc::typed(send(Request::Survey(known)).await).ok()?;

        if let Some(newer) = &report.roster {
            self.adopt_from_leader(peer, newer.clone()).await.ok()?;
        } else if report.position < known && self.leader() == Some(self.local.node) {
            // If this fails, the next poll repeats it.
            let _ = send(Request::Adopt(self.roster())).await;
        }
        Some(report)
    }

    /// Returns the reports of `hosts`, and adopts the changes of the roster that this host has missed.
    pub(super) async fn poll(&self, hosts: &[Host]) -> Vec<Option<Report>> {
        let has_had_time = self.started.elapsed() >= CONNECT_TIME;
        let reports = join_all(hosts.iter().map(|host| self.ask(host.node))).await;
        if let Err(error) = self.learn_sightings(reports.iter().flatten().map(|report| &report.links)) {
            tracing::warn!(%error, "cannot apply a new address");
        }

        let own = self.roster();
        let mut poll = Poll { is_complete: true, ..Poll::default() };
        for (Host { node, .. }, report) in
            hosts.iter().zip(&reports).filter(|(host, _)| own.host(host.node).is_some())
        {
            match (report, self.quic(Plane::Learning).failure(*node)) {
                (Some(report), _) => {
                    poll.has_leader |= report.leads && self.leader() == Some(*node);
                    poll.newer.extend(report.roster.clone().map(|roster| (*node, roster)));
                }
                (None, Some(ConnectFailure::Revoked { generation })) => {
                    poll.revoked_by.insert(*node, generation);
                }
                (None, _) => poll.is_complete = has_had_time,
            }
        }

        let is_member = own.host(self.local.node).is_some();
        if let Some(next) = poll.next_roster(self.local.node, &own).filter(|_| is_member)
            && let Err(error) = self.adopt_from_poll(next).await
        {
            tracing::warn!(%error, "cannot apply a newer roster");
        }
        reports
    }

    /// Explains why `host` does not answer on `plane`.
    fn silence(&self, host: &Host, plane: Plane) -> String {
        let mut failures = self.quic(plane).failures(host.node);
        if failures.is_empty() {
            // No attempt has ended yet, or the connection has not timed out.
            let first = udp_targets(&host.addresses(), self.roster().ports, plane).next();
            failures.extend(first.map(|target| (target, ConnectFailure::NoAnswer)));
        }
        Dialler::Host.explain(&failures).unwrap_or_default()
    }

    /// Returns why this host is not ready for jobs, without asking any other host or the disk.
    pub(crate) fn unreadiness(&self) -> Option<String> {
        let jobs = match self.jobs() {
            Ok(jobs) => jobs,
            Err(error) => return Some(error.to_string()),
        };

        let reason = if self.roster().host(self.local.node).is_none_or(|own| own.joining) {
            Some("this host has not joined its cluster yet")
        } else {
            (!jobs.has_quorum()).then_some("this host reaches no leader with a quorum")
        };
        jobs.problem().or(reason.map(String::from))
    }

    /// Returns a peer's report that this host's node id is in use on another host.
    fn original(&self) -> Option<String> {
        self.roster().hosts.iter().find_map(|host| {
            match self.quic(Plane::Replication).failure(host.node)? {
                ConnectFailure::AlreadyRunning(reason) => Some(reason),
                _ => None,
            }
        })
    }

    fn problem(&self, host: &Host, report: Option<&Report>) -> Option<String> {
        let Some(report) = report else {
            return Some(self.silence(host, Plane::Learning));
        };
        if report.cluster.zip(self.cluster_id()).is_some_and(|(theirs, own)| theirs != own) {
            return Some(OTHER_CLUSTER.into());
        }
        let is_connected =
            host.node == self.local.node || self.planes.replication.connected().borrow().contains(&host.node);
        if is_connected { report.problem.clone() } else { Some(self.silence(host, Plane::Replication)) }
    }

    fn page_of(&self, host: &Host, report: Option<&Report>) -> Option<String> {
        let mut pages = self.pages.lock();
        pages.extend(report.map(|report| (host.node, report.page)));
        host.current_address().url_of((*pages.get(&host.node)?)?)
    }

    /// Asks the leader for the saves that are not replicated yet.
    async fn unreplicated(&self) -> Option<Vec<Unreplicated>> {
        let jobs = self.jobs().ok()?;
        for _ in 0..LEADER_ATTEMPTS {
            if let Ok(statuses) = jobs.statuses().await {
                return Some(statuses.iter().filter_map(Unreplicated::of).collect());
            }
        }
        None
    }

    /// Polls every host and returns the cluster's status. Takes up to a few seconds if a host has just
    /// failed.
    pub(crate) async fn status(&self) -> Status {
        let local = self.local.node;
        let hosts = self.roster().hosts;
        let jobs = self.jobs().ok();
        let copies = OptionFuture::from(jobs.as_ref().map(|jobs| Box::pin(jobs.copies())));
        let (reports, copies, unreplicated) =
            tokio::join!(self.poll(&hosts), copies, Box::pin(self.unreplicated()));
        // The saves are part of the count.
        let copies = copies.flatten().filter(|_| unreplicated.is_some());

        let leader = self.leader();
        let settings = self.options().settings();
        let round_trips: BTreeMap<_, _> = self.planes.replication.round_trips().into_iter().collect();
        let log = self.newest_log(&reports);
        let is_demoted = |node| log.as_ref().is_some_and(|log| !log.votes(node));

        let describe = |(host, report): (Host, Option<Report>)| HostStatus {
            node: host.node,
            role: if leader == Some(host.node) && !is_demoted(host.node) {
                Role::Leader
            } else if host.joining {
                Role::Joining
            } else if is_demoted(host.node) {
                Role::Demoted
            } else {
                Role::Follower
            },
            reachable: report.is_some(),
            connected: report.iter().flat_map(|report| report.links.keys().copied()).collect(),
            problem: self.problem(&host, report.as_ref()),
            warning: report.as_ref().filter(|report| report.options.settings() != settings).map(|report| {
                format!(
                    "it has different options ({}); give both hosts the same [store] options",
                    report.options
                )
            }),
            round_trip_us: report
                .as_ref()
                .and(round_trips.get(&host.node))
                .map(|time| time.as_micros() as u64),
            free_disk_bytes: report.as_ref().and_then(|report| report.free_disk_bytes),
            store_bytes: report.as_ref().and_then(|report| report.store_bytes),
            flush_us: report.as_ref().and_then(|report| report.flush_us),
            page: self.page_of(&host, report.as_ref()),
            missing_bytes: report.as_ref().map(|report| report.missing_bytes),
            no_room_for: report.iter().flat_map(|report| report.no_room_for.clone()).collect(),
            version: report.as_ref().map(|report| report.version.clone()),
            rounds: report.map(|report| report.rounds).unwrap_or_default(),
            address: host.current_address(),
        };

        let online: BTreeSet<&u32> = reports.iter().flatten().flat_map(|report| &report.trainers).collect();
        let trainers = self.roster().trainers.public_keys.into_keys();
        let trainers =
            trainers.map(|number| TrainerStatus { number, online: online.contains(&number) }).collect();

        let hosts = hosts.into_iter().zip(reports).map(describe).collect();
        let replicas = jobs.as_ref().and_then(|jobs| jobs.store().guarantees().replicas);
        let configurations = jobs.and(log).map(|log| log.configurations).unwrap_or_default();
        let status = Status::new(
            local,
            hosts,
            &configurations,
            replicas.map(|count| count as usize),
            copies.as_deref(),
            unreplicated.unwrap_or_default(),
        );
        Status { trainers, ..status }
    }

    /// Polls the hosts in a loop, and passes each status to `observe`. Returns only if this host must shut down,
    /// with the reason.
    pub(crate) async fn monitor(&self, mut observe: impl FnMut(&Status)) -> String {
        let mut learning = self.planes.learning.connected();
        let mut replication = self.planes.replication.connected();
        let mut file = self.file.subscribe();
        let mut readiness = self.local.jobs.subscribe();
        let mut changed_at = Instant::now();

        loop {
            let mut epochs = self.jobs().ok().map(|jobs| jobs.store().aggregator());
            epochs.iter_mut().for_each(|epochs| epochs.mark_unchanged());
            let status = self.status().await;
            if let Some(reason) = self.original() {
                return format!("{reason}, {CLONED}");
            }
            observe(&status);

            // Stop if most hosts belong to a different cluster than this host. This happens when this host
            // lost its store, restarted with an old single-host cluster file, and formed a cluster of its
            // own.
            let strangers =
                status.hosts.iter().filter(|host| host.problem.as_deref() == Some(OTHER_CLUSTER)).count();
            if 2 * strangers > status.hosts.len() {
                return "this host's store belongs to a different cluster than the stores of most hosts; move it away and start again".into();
            }

            let is_settled = status.is_settled();
            let pause = if is_settled {
                HEALTHY_INTERVAL
            } else {
                (changed_at.elapsed() / 4).min(UNHEALTHY_INTERVAL)
            };

            // Always wait the minimum interval, so that a burst of changes causes only one poll.
            sleep(MIN_INTERVAL).await;
            tokio::select! {
                () = sleep(pause) => {
                    if is_settled {
                        changed_at = Instant::now();
                    }
                    continue;
                }
                Ok(()) = learning.changed() => {}
                Ok(()) = replication.changed() => {}
                Ok(()) = file.changed() => {}
                Ok(()) = readiness.changed() => {}
                Some(()) = async { epochs.as_mut()?.changed().await.ok() } => {}
            }
            changed_at = Instant::now();
        }
    }
}

//! Injects random, seeded sequences of faults (*schedules*) into a cluster that runs two jobs. Each job has a
//! training process on every host. The store's internal limits and timers are drawn from the seed too, so
//! that small checkpoints and short outages reach them. The tests check these properties:
//!
//! - **Safety:** every acknowledged checkpoint is an ancestor of the job's last one.
//! - **Copies:** at all times, each retained checkpoint is on the hosts that its receipt names, and a host
//!   drops a checkpoint only when it has a newer one.
//! - **Fencing:** no checkpoint of an earlier trainer appears after its successor has resumed.
//! - **Health:** the cluster never claims more copies than there are, and a host whose disk fails gives up
//!   leadership and its leases. One with a slow disk gives up leadership.
//! - **Liveness:** after the last repair, each job stores a checkpoint within
//!   [`BOUND`](crate::cluster::BOUND), and every host can read it.
//! - **Recovery:** after the loss of all hosts but one, the jobs continue from what that host had.
//!
//! The module [`operations`] adds what an operator does.
//!
//! `SIM_ALL=1` runs 2,000 schedules per backend, and `SIM_SEEDS=FIRST-LAST` any other range. `SIM_SEED=N`
//! replays one and prints its events.

mod operations;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{RefUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::jobs::{
    Copies, Fence, JobName, Jobs, LeaseState, PutOptions, Retention, Stored, Terms,
};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::node::Bootstrap;
use replication::testkit::conformance::{on_seeded_thread, parameters, simulate, with_random_limits};
use replication::{CheckpointStoreExt as _, Digest, NodeId};
use storage::{DiskFault, SimulatedDisk};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, RETRY_PAUSE, read, save};

const GATE_SEEDS: u64 = 100;
const SOAK_SEEDS: u64 = 2000;
const FAULTS: usize = 8;

/// How long a host with a failed disk may remain the leader or hold a lease.
const STEP_DOWN_BOUND: Duration = Duration::from_secs(15);

/// How long a host may take to write down that it has applied a checkpoint.
const FLUSH_BOUND: Duration = Duration::from_secs(12);

/// A bandwidth that delays nothing, in bytes per second.
const UNLIMITED: u64 = 1 << 40;

/// A checkpoint that a training process tried to store. Its data starts with its index in the [`Lineage`], so
/// that a test can tell which checkpoint it has read.
#[derive(Debug)]
struct Version {
    round: u64,
    parent: Option<usize>,
    /// The digest of its data. `None` until the data is generated.
    digest: Option<Digest>,
    made_at: Instant,
    /// The hosts that its receipt names. Empty unless it was acknowledged.
    replicas: Vec<NodeId>,
    /// Whether an operator has accepted its loss.
    may_be_lost: bool,
}

impl Version {
    fn is_acknowledged(&self) -> bool {
        !self.replicas.is_empty()
    }

    fn is_on(&self, host: &Jobs) -> bool {
        self.digest.is_some_and(|digest| host.store().holds(digest))
    }
}

/// All checkpoints that a job's trainers have tried to store, in the order in which they were made.
#[derive(Debug, Default)]
struct Lineage(Vec<Version>);

impl Lineage {
    fn add(&mut self, parent: Option<usize>) -> (usize, u64) {
        let round = parent.map_or(1, |parent| self.0[parent].round + 1);
        self.0.push(Version {
            round,
            parent,
            digest: None,
            made_at: Instant::now(),
            replicas: Vec::new(),
            may_be_lost: false,
        });
        (self.0.len() - 1, round)
    }

    fn last_acknowledged(&self) -> Option<usize> {
        self.0.iter().rposition(Version::is_acknowledged)
    }

    /// Returns the last acknowledged checkpoint and its ancestors.
    fn ancestry(&self) -> BTreeSet<usize> {
        std::iter::successors(self.last_acknowledged(), |at| self.0[*at].parent).collect()
    }

    /// Returns the acknowledged checkpoints that the job retains, even if all unacknowledged puts commit.
    fn retained(&self) -> impl Iterator<Item = (usize, &Version)> {
        let newest = self.0.iter().map(|version| version.round).max().unwrap_or(0);
        let is_retained = move |version: &Version| version.round + Retention::default().last as u64 > newest;
        self.0
            .iter()
            .enumerate()
            .filter(move |(_, version)| version.is_acknowledged() && is_retained(version))
    }

    /// Returns the rounds of the lost checkpoints: those that were acknowledged but are not ancestors of the
    /// last one.
    fn lost(&self) -> Vec<u64> {
        let kept = self.ancestry();
        let lost =
            self.0.iter().enumerate().filter(|(at, version)| {
                version.is_acknowledged() && !version.may_be_lost && !kept.contains(at)
            });
        lost.map(|(_, version)| version.round).collect()
    }
}

/// A job and the history of its checkpoints.
#[derive(Clone)]
struct Job {
    name: JobName,
    lineage: Arc<Mutex<Lineage>>,
    /// The fencing tokens that its trainers were granted.
    tokens: Arc<Mutex<Vec<u64>>>,
}

impl Job {
    fn new(name: &str) -> Self {
        Self { name: name.parse().unwrap(), lineage: Arc::default(), tokens: Arc::default() }
    }

    fn lineage(&self) -> MutexGuard<'_, Lineage> {
        self.lineage.lock().unwrap()
    }
}

fn index_of(bytes: &Bytes) -> usize {
    usize::from_le_bytes(*bytes.first_chunk().unwrap())
}

/// A simulated training process. With `uses_lease`, it behaves like `python/examples/plain_loop.py`.
/// Otherwise it writes only while its host is the leader, like a program that uses `Store.lead()`.
struct Trainer {
    cluster: Cluster,
    node: NodeId,
    job: Job,
    uses_lease: bool,
    /// One checkpoint in this many is large.
    large_every: u32,
    /// Whether the backend promises to keep every acknowledged checkpoint under the schedule's faults.
    is_safe: bool,
    rng: ChaCha8Rng,
}

impl Trainer {
    async fn run(mut self) {
        loop {
            sleep(RETRY_PAUSE).await;
            if let Some(jobs) =
                self.cluster.jobs(self.node).filter(|jobs| self.uses_lease || jobs.leads_in(jobs.leader()))
            {
                let cluster = self.cluster.clone();
                let node = self.node;
                let killed = async {
                    while cluster.jobs(node).is_some_and(|running| Arc::ptr_eq(&running, &jobs)) {
                        sleep(RETRY_PAUSE).await;
                    }
                };
                let ended = tokio::select! {
                    biased;
                    () = killed => Ok(()),
                    ended = self.train(&jobs) => ended,
                };
                let is_overtaken = matches!(ended, Err(Error::OldRound { .. } | Error::Lost(_)));
                assert!(
                    !(is_overtaken && self.is_safe),
                    "{} on node {}: {ended:?}",
                    self.job.name,
                    self.node
                );
                self.cluster.log(format_args!("{} on node {} ends: {ended:?}", self.job.name, self.node));
            }
        }
    }

    /// Resumes the job and trains until this host is killed or loses its right to write.
    async fn train(&mut self, jobs: &Arc<Jobs>) -> Result<(), Error> {
        let mut claim = self.uses_lease.then(|| jobs.claim(self.job.name.clone(), Terms::default()));
        let (fence, token) = match &mut claim {
            Some(claim) => {
                match *claim.state.wait_for(|state| *state != LeaseState::Waiting).await.unwrap() {
                    LeaseState::Held { token, .. } => (Fence::Lease(token), Some(token)),
                    _ => return Err(Error::LeaseLost),
                }
            }
            None => (Fence::Epoch(jobs.own_epoch()?), None),
        };
        self.job.tokens.lock().unwrap().extend(token);

        let mut parent = read(jobs, &self.job.name, None, token).await?.map(|(_, bytes)| index_of(&bytes));
        loop {
            sleep(Duration::from_millis(*[100, 1500, 4000, 8000].choose(&mut self.rng).unwrap())).await;
            let (index, round) = self.job.lineage().add(parent);
            let mut bytes = [&index.to_le_bytes(), self.job.name.to_string().as_bytes()].concat();
            // All large checkpoints end with the same bytes, so that they share chunks in the store.
            let is_large = self.rng.random_ratio(1, self.large_every);
            bytes.extend_from_slice(&parameters(index as u64, if is_large { 256 * 1024 } else { 100 }));
            bytes.extend_from_slice(&parameters(0, if is_large { 512 * 1024 } else { 0 }));
            let bytes = Bytes::from(bytes);
            let digest = Cluster::digest_of(&bytes).await;
            self.job.lineage().0[index].digest = Some(digest);
            let stored = loop {
                let outcome = match token.filter(|_| index % 2 == 1) {
                    Some(token) => self.save_and_flush(jobs, token, round, &bytes).await,
                    None => jobs.put(&self.job.name, round, fence, bytes.clone()).await,
                };
                if !self.cluster.jobs(self.node).is_some_and(|running| Arc::ptr_eq(&running, jobs)) {
                    return Ok(());
                }
                self.cluster
                    .log(format_args!("{} round {round} on node {}: {outcome:?}", self.job.name, self.node));
                match outcome {
                    Err(Error::Unavailable { .. }) => sleep(RETRY_PAUSE).await,
                    outcome => break outcome?,
                }
            };
            let may_be_alone = self.cluster.nodes.iter().any(|node| self.cluster.host(*node).joins);
            assert!(stored.replicas.len() >= 2 || may_be_alone, "acknowledged without a replica: {stored:?}");
            self.job.lineage().0[index].replicas = stored.replicas;
            parent = Some(index);
        }
    }

    async fn save_and_flush(
        &self,
        jobs: &Jobs,
        token: u64,
        round: u64,
        bytes: &[u8],
    ) -> Result<Stored, Error> {
        let options = PutOptions { round: Some(round), ..PutOptions::default() };
        save(jobs, &self.job.name, token, bytes, options).await?;
        let stored = jobs.flush(&self.job.name, token).await?.unwrap();
        assert_eq!(stored.round, round);
        Ok(stored)
    }
}

/// Checks the copies of the checkpoints on the running hosts. A host that is down is checked when it returns.
#[derive(Clone)]
struct Auditor {
    cluster: Cluster,
    jobs: [Job; 2],
    seen: Arc<Mutex<Sightings>>,
}

/// The sightings of each host and job, oldest first.
type Sightings = BTreeMap<(NodeId, JobName), Vec<Sighting>>;

/// A host was seen to have an acknowledged checkpoint, together with its record.
#[derive(Debug)]
struct Sighting {
    index: usize,
    at: Instant,
    /// The host's [number of starts](crate::cluster::Host::starts) at that time.
    start: u64,
    /// Whether the host has since run for [`FLUSH_BOUND`] with a working disk.
    is_durable: bool,
}

impl Auditor {
    async fn run(self) {
        loop {
            sleep(RETRY_PAUSE).await;
            self.check_copies();
        }
    }

    /// Returns the newest checkpoint of `job` that `node` has had on its current disk, and cannot have
    /// forgotten in a power cut.
    fn newest_seen(&self, node: NodeId, job: &Job) -> Option<usize> {
        let mut seen = self.seen.lock().unwrap();
        let host = self.cluster.host(node);
        let seen = seen.entry((node, job.name.clone())).or_default();
        seen.retain(|seen| {
            host.replaced_at < Some(seen.at) && (seen.is_durable || seen.start == host.starts)
        });
        for seen in seen.iter_mut().filter(|seen| !seen.is_durable) {
            seen.at = if host.disk.fault().is_some() { Instant::now() } else { seen.at };
            seen.is_durable = host.failure.is_none() && seen.at.elapsed() > FLUSH_BOUND;
        }
        seen.last().map(|seen| seen.index)
    }

    fn check_copies(&self) {
        // Copies move between holders, so no single host has to keep one.
        if self.cluster.settings.common.replicas.is_some() {
            return;
        }
        for (node, job) in self.cluster.nodes.iter().flat_map(|node| self.jobs.iter().map(|job| (*node, job)))
        {
            let Some(host) = self.cluster.jobs(node) else { continue };
            let lineage = job.lineage();
            let replaced_at = self.cluster.host(node).replaced_at;
            for (_, version) in lineage.retained() {
                let is_promised = version.replicas.contains(&node) && replaced_at < Some(version.made_at);
                assert!(
                    !is_promised || version.is_on(&host),
                    "node {node} has dropped {version:?} of {}",
                    job.name
                );
            }
            let seen = self.newest_seen(node, job);
            let has_newer = |seen: usize| lineage.0[seen..].iter().any(|version| version.is_on(&host));
            assert!(seen.is_none_or(has_newer), "node {node} has no checkpoint of {} left", job.name);

            let is_new = |(index, version): &(usize, &Version)| {
                let has_record =
                    || host.store().known().iter().any(|record| Some(record.digest) == version.digest);
                Some(*index) > seen && version.is_on(&host) && has_record()
            };
            if let Some((index, _)) = lineage.retained().filter(is_new).last() {
                let seen = Sighting {
                    index,
                    at: Instant::now(),
                    start: self.cluster.host(node).starts,
                    is_durable: false,
                };
                self.seen.lock().unwrap().entry((node, job.name.clone())).or_default().push(seen);
            }
        }
    }

    /// Checks the number of copies from which `status` on `node` computes how many failures are tolerated.
    async fn check_status(&self, node: NodeId) {
        let Some(asked) = self.cluster.jobs(node) else { return };
        let running =
            || Vec::from_iter(self.cluster.nodes.iter().filter_map(|node| self.cluster.jobs(*node)));
        let before = self.jobs.each_ref().map(|job| job.lineage().last_acknowledged());
        let hosts = running();
        let Some(copies) = asked.copies().await.filter(|_| asked.leader() == self.cluster.epoch()) else {
            return;
        };
        let most = asked.store().guarantees().tolerated_losses as usize + 1;
        let claimed = Copies::fewest(&copies, |_| true).map_or(most, |(_, count)| count.min(most));
        for (job, before) in self.jobs.iter().zip(before) {
            for (_, version) in job.lineage().retained().filter(|(index, _)| Some(*index) <= before) {
                let has = |host: &&Arc<Jobs>| version.is_on(host);
                let count = hosts.iter().filter(has).count().max(running().iter().filter(has).count());
                assert!(
                    claimed <= count,
                    "node {node} claims {copies:?}, but {count} hosts have {version:?}"
                );
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Restart,
    /// The power fails during the next fsync.
    PowerCut,
    Wipe,
    /// The disk is replaced by a copy that is some seconds old.
    RollBack,
    /// A random host asks to become the leader.
    Claim,
    /// All hosts but one lose power.
    CrashOthers,
    /// One host is down while the job continues, so its store becomes stale. Then the leader is killed, a
    /// third host is wiped, and the stale host restarts.
    WipeBesideStaleHost,
    Pause,
    /// The leader is paused until a new leader is elected, and then the new leader is restarted.
    RestartSuccessor,
    /// The leader dies with a write that has reached no other host. It returns once its successor has resumed
    /// the jobs, and becomes the leader again.
    LeaderReturns,
    /// All hosts lose power, and restart without a network. The outage lasts from seconds to hours.
    Outage,
    Partition,
    /// One host is cut off for a while.
    Isolate,
    RoundTrip,
    /// One host has a link of 200 kbit/s to 1 Mbit/s.
    SlowLink,
    /// A disk fails, hangs or turns read-only, on top of the other faults.
    Disk,
    /// A disk fails, hangs or turns read-only in a cluster without other faults. The jobs must move on.
    OnlyDisk,
    /// A bit flips in the database of every host, and in a chunk of one. Then all hosts restart.
    Rot,
    /// A store is damaged beyond repair.
    DestroyStore,
    /// A sync fails. The daemon is restarted and stores more checkpoints, and then its power fails.
    FailedSync,
    /// Each flush of the leader takes two seconds, in a cluster without other faults.
    SlowLeader,
    /// A follower stalls just after it has stored the bytes of a checkpoint, before their record arrives.
    StallAfterBytes,
    Repair,
}

/// Faults that affect one host and never make a running host look dead. Backends that need no majority
/// promise to survive these, one at a time.
const CRASH_FAULTS: [Fault; 9] = [
    Fault::DestroyStore,
    Fault::FailedSync,
    Fault::Crash,
    Fault::Restart,
    Fault::PowerCut,
    Fault::Wipe,
    Fault::RollBack,
    Fault::Claim,
    Fault::OnlyDisk,
];
const OTHER_FAULTS: [Fault; 17] = [
    Fault::Rot,
    Fault::SlowLeader,
    Fault::CrashOthers,
    Fault::WipeBesideStaleHost,
    Fault::Pause,
    Fault::RestartSuccessor,
    Fault::LeaderReturns,
    Fault::Outage,
    Fault::Partition,
    Fault::Isolate,
    Fault::RoundTrip,
    Fault::SlowLink,
    Fault::Disk,
    Fault::StallAfterBytes,
    Fault::Repair,
    Fault::Repair,
    Fault::Repair,
];
const DISK_FAULTS: [DiskFault; 3] = [DiskFault::Failed, DiskFault::ReadOnly, DiskFault::Hung];

struct Nemesis {
    cluster: Cluster,
    jobs: [Job; 2],
    rng: ChaCha8Rng,
}

impl Nemesis {
    async fn wait_up_to(&mut self, most_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..most_ms))).await;
    }

    /// Repairs the network and the disks, and waits until all hosts are ready.
    async fn repair(&self) {
        let cluster = &self.cluster;
        cluster.log(format_args!("REPAIR"));
        cluster.network(|plane| plane.repair());
        for node in &cluster.nodes {
            cluster.network(|plane| plane.set_bandwidth(*node, UNLIMITED));
            let disk = cluster.host(*node).disk.clone();
            disk.set_fault(None);
        }
        let all_ready = async || {
            cluster.start_all();
            cluster.nodes.iter().all(|node| cluster.jobs(*node).is_some()).then_some(())
        };
        cluster.until("all hosts to be ready", all_ready).await;
    }

    /// Returns whether the backend tolerates that `node` loses its store now.
    fn may_lose(&self, node: NodeId) -> bool {
        let cluster = &self.cluster;
        let lost = cluster.others(node).into_iter().filter(|other| cluster.host(*other).lost).count() as u64;

        // Holders are replaced some time after a refill.
        let others: Vec<_> =
            cluster.others(node).into_iter().filter_map(|other| cluster.jobs(other)).collect();
        let is_elsewhere = |job: &Job| {
            job.lineage().retained().all(|(_, version)| others.iter().any(|host| version.is_on(host)))
        };
        let has_copies = cluster.settings.common.replicas.is_none() || self.jobs.iter().all(is_elsewhere);
        has_copies && lost < cluster.settings.tolerated_losses(cluster.nodes.len() as u64)
    }

    /// Wipes and starts `node`, unless more stores would be lost than the backend tolerates.
    fn wipe(&self, node: NodeId) {
        if self.may_lose(node) {
            self.cluster.wipe(node);
            self.cluster.start(node);
        }
    }

    /// Ends all faults, and waits until the jobs run.
    async fn calm_down(&self) {
        self.cluster.set_link(2, None);
        self.repair().await;
        self.await_checkpoints(&self.cluster.nodes).await;
    }

    /// Cuts the power of `nodes`, applies `damage` to their disks, and checks that they start with their stores.
    async fn restart_intact(&self, nodes: &[NodeId], mut damage: impl FnMut(&SimulatedDisk)) {
        for node in nodes {
            self.cluster.kill(*node);
            let disk = self.cluster.host(*node).disk.clone();
            damage(&disk);
            disk.image().open().unwrap_or_else(|error| panic!("node {node} has lost its store: {error}"));
        }
        self.repair().await;
    }

    async fn rot(&mut self, node: NodeId) {
        self.calm_down().await;
        let cluster = self.cluster.clone();
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random());
        self.restart_intact(&cluster.nodes, |disk| {
            let file = disk.database_file();
            let is_used = |offset: &usize| file[*offset] != 0;
            let offset = std::iter::repeat_with(|| rng.random_range(0..file.len())).find(is_used);
            disk.flip_database_bit(offset.unwrap());
        })
        .await;

        // A damaged chunk is a lost copy until it is repaired, so no other fault may follow before that.
        let job = self.jobs.choose(&mut self.rng).unwrap();
        let index = job.lineage().last_acknowledged().unwrap();
        let digest = job.lineage().0[index].digest.unwrap();
        let copy_on = |node| cluster.jobs(node)?.store().blobs().get(digest);
        let other_copies: Vec<_> = cluster.others(node).into_iter().filter_map(copy_on).collect();
        if let Some(copy) = copy_on(node).filter(|_| !other_copies.is_empty()) {
            let bytes = copy.load().await.unwrap().bytes().clone();
            cluster.host(node).disk.damage(&bytes[..64]);
            let repaired = cluster.until("a chunk to be repaired", async || copy.load().await.ok()).await;
            assert!(*repaired.bytes() == bytes);
            self.await_checkpoints(&cluster.nodes).await;
        }
    }

    fn slow_down(&mut self, node: NodeId) {
        let bytes_per_s = self.rng.random_range(25_000..125_000);
        self.cluster.network(|plane| plane.set_bandwidth(node, bytes_per_s));
    }

    fn break_disk(&mut self, node: NodeId) {
        let disk = self.cluster.host(node).disk.clone();
        let fault = DISK_FAULTS.choose(&mut self.rng).copied();
        self.cluster.log(format_args!("the disk of node {node} is {fault:?}"));
        disk.set_fault(fault);
    }

    /// Waits until each job has stored a new checkpoint. Meanwhile restarts those of `hosts` that have exited,
    /// as a service manager would. A host exits if it learns after start-up that its store was rolled back.
    async fn await_checkpoints(&self, hosts: &[NodeId]) {
        for (job, next) in self.jobs.iter().zip(self.jobs.each_ref().map(|job| job.lineage().0.len())) {
            let stored = async || {
                hosts.iter().for_each(|node| self.cluster.start(*node));
                job.lineage().last_acknowledged().filter(|last| *last >= next)
            };
            self.cluster.until(&format!("a new checkpoint of {}", job.name), stored).await;
        }
    }

    async fn inject(&mut self, fault: Fault) {
        let cluster = self.cluster.clone();
        let any = *cluster.nodes.choose(&mut self.rng).unwrap();
        let leader = cluster.epoch().map_or(any, |epoch| epoch.node);
        let node = if self.rng.random_ratio(1, 3) { leader } else { any };
        cluster.log(format_args!("FAULT {fault:?}, node {node}, leader {leader}"));
        match fault {
            Fault::Crash => cluster.kill(node),
            Fault::Restart => {
                cluster.kill(node);
                cluster.start(node);
            }
            Fault::PowerCut => {
                cluster.host(node).disk.cut_power_before_next_sync();
                self.wait_up_to(4000).await;
                cluster.kill(node);
            }
            Fault::Wipe => self.wipe(node),
            Fault::RollBack => {
                // Repair all other faults first, because only a peer that saw the host's later state can
                // detect that its disk was rolled back.
                self.repair().await;
                let backup = cluster.host(node).disk.image();
                self.wait_up_to(6000).await;
                cluster.replace_disk(node, backup);
                self.repair().await;
            }
            Fault::Claim => {
                if let Some(jobs) = cluster.jobs(any) {
                    let _ = timeout(Duration::from_millis(self.rng.random_range(1..3000)), jobs.lead()).await;
                }
            }
            Fault::CrashOthers => {
                cluster.others(node).into_iter().for_each(|other| cluster.kill(other));
                self.wait_up_to(20_000).await;
                cluster.kill(node);
                cluster.others(node).into_iter().for_each(|other| cluster.start(other));
            }
            Fault::WipeBesideStaleHost => {
                let [stale, wiped] = cluster.others(leader).sample_array(&mut self.rng).unwrap();
                cluster.kill(stale);
                self.wait_up_to(6000).await;
                cluster.kill(leader);
                self.wipe(wiped);
                cluster.start(stale);
            }
            Fault::Pause => {
                cluster.network(|plane| plane.pause(node));
                self.wait_up_to(4000).await;
                cluster.network(|plane| plane.resume(node));
            }
            Fault::RestartSuccessor => {
                cluster.network(|plane| plane.pause(leader));
                let successor = cluster
                    .until("a successor", async || cluster.epoch().filter(|epoch| epoch.node != leader));
                let successor = timeout(Duration::from_secs(4), successor).await;
                cluster.network(|plane| plane.resume(leader));
                self.wait_up_to(100).await;
                if let Ok(epoch) = successor {
                    cluster.kill(epoch.node);
                    cluster.start(epoch.node);
                }
            }
            Fault::LeaderReturns => {
                cluster.others(leader).into_iter().for_each(|other| cluster.kill(other));
                self.wait_up_to(10_000).await;
                cluster.kill(leader);
                cluster.others(leader).into_iter().for_each(|other| cluster.start(other));
                let _ = timeout(Duration::from_secs(10), cluster.leader()).await;
                self.wait_up_to(3000).await;
                cluster.start(leader);
                let _ = timeout(Duration::from_secs(10), async { cluster.ready(leader).await.lead().await })
                    .await;
            }
            Fault::Outage => {
                cluster.restart_isolated();
                self.wait_up_to(40_000).await;
                if self.rng.random_ratio(1, 3) {
                    // Let the clock jump: simulating hours of idle timers would dominate the test's time.
                    tokio::time::advance(Duration::from_secs(self.rng.random_range(600..50 * 3600))).await;
                    self.wait_up_to(20_000).await;
                }
                cluster.network(|plane| plane.repair());
            }
            Fault::Isolate => {
                cluster.network(|plane| plane.isolate(node));
                self.wait_up_to(30_000).await;
                cluster.network(|plane| plane.repair());
            }
            Fault::SlowLink => self.slow_down(node),
            Fault::Disk => self.break_disk(node),
            Fault::OnlyDisk => {
                self.calm_down().await;
                self.break_disk(node);
                sleep(STEP_DOWN_BOUND).await;
                let leads = cluster.epoch().is_some_and(|epoch| epoch.node == node);
                assert!(
                    !leads || cluster.host(node).failure.is_some(),
                    "node {node} leads with a failed disk"
                );
                self.await_checkpoints(&cluster.others(node)).await;
                self.repair().await;
            }
            Fault::Rot => self.rot(node).await,
            Fault::DestroyStore => {
                if self.may_lose(node) {
                    cluster.destroy_store(node);
                    cluster.start(node);
                }
            }
            Fault::FailedSync => {
                self.calm_down().await;
                cluster.host(node).disk.fail_one_sync(self.rng.random_range(0..3));
                self.wait_up_to(8000).await;
                cluster.kill_process(node);
                self.calm_down().await;
                self.restart_intact(&[node], |_| ()).await;
            }
            Fault::SlowLeader => {
                self.calm_down().await;
                // A host that was slow before is no successor, so let all hosts forget that.
                self.restart_intact(&cluster.nodes, |_| ()).await;
                self.await_checkpoints(&cluster.nodes).await;
                let slow = cluster.leader().await;
                let disk = cluster.host(slow).disk.clone();
                disk.set_fault(Some(DiskFault::Slow(Duration::from_secs(2))));
                cluster
                    .until("a faster leader", async || cluster.epoch().filter(|epoch| epoch.node != slow))
                    .await;
                self.repair().await;
            }
            Fault::StallAfterBytes => {
                let follower = *cluster.others(leader).choose(&mut self.rng).unwrap();
                let Some(host) = cluster.jobs(follower) else { return };
                let has_only_bytes = |job: &Job| {
                    job.lineage().0.last().is_some_and(|last| !last.is_acknowledged() && last.is_on(&host))
                };
                let stored = async {
                    while !self.jobs.iter().any(has_only_bytes) {
                        sleep(Duration::from_millis(1)).await;
                    }
                };
                if timeout(Duration::from_secs(4), stored).await.is_ok() {
                    cluster.withhold_log(follower, true);
                    self.wait_up_to(12_000).await;
                    cluster.withhold_log(follower, false);
                }
            }
            Fault::Partition => cluster.network(|plane| plane.partition(&[&[node, any]])),
            Fault::RoundTrip => cluster.set_link(*[2, 120, 400, 800].choose(&mut self.rng).unwrap(), None),
            Fault::Repair => self.repair().await,
        }
    }
}

/// Loses all hosts but a slow one for good, and recovers the cluster from it.
async fn recover_from_one(nemesis: &mut Nemesis, auditor: &Auditor, auditing: AbortHandle) {
    let cluster = nemesis.cluster.clone();
    let leader = cluster.leader().await;
    let survivor = *cluster.ready(leader).await.store().candidates().choose(&mut nemesis.rng).unwrap();
    cluster.log(format_args!("DISASTER, node {survivor} survives"));
    nemesis.slow_down(survivor);
    nemesis.wait_up_to(30_000).await;
    auditing.abort();
    let seen = nemesis.jobs.each_ref().map(|job| auditor.newest_seen(survivor, job));
    cluster.kill(survivor);
    cluster.others(survivor).into_iter().for_each(|node| cluster.wipe(node));
    cluster.start_with(survivor, Bootstrap::Recover);
    nemesis.repair().await;
    nemesis.await_checkpoints(&cluster.nodes).await;
    for (job, seen) in nemesis.jobs.iter().zip(seen) {
        let kept = job.lineage().ancestry();
        assert!(seen.is_none_or(|seen| kept.contains(&seen)), "{} did not resume from {seen:?}", job.name);
    }
}

/// Runs a schedule of random faults, or one that repeats `only` one kind.
async fn run(store: &str, seed: u64, only: Option<Fault>) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut cluster = Cluster::new(store, *[3, 3, 5].choose(&mut rng).unwrap(), seed);
    cluster.settings.common.delivery = replication::testkit::faults::delivery_of(seed);
    let jobs = ["plates", "cups"].map(Job::new);
    let large_every = *[2, 10, 10, 10].choose(&mut rng).unwrap();
    let mut nemesis = Nemesis { cluster: cluster.clone(), jobs: jobs.clone(), rng };
    nemesis.repair().await;
    let linear = cluster.ready(NodeId(1)).await.store().guarantees().linear;
    let one_at_a_time = !linear && seed.is_multiple_of(2);
    let is_safe = linear || one_at_a_time;

    let mut tasks = JoinSet::new();
    for (node, job) in cluster.nodes.iter().flat_map(|node| jobs.clone().map(|job| (*node, job))) {
        let rng = ChaCha8Rng::seed_from_u64(nemesis.rng.random());
        let uses_lease = job.name == jobs[0].name;
        tasks.spawn(
            Trainer { cluster: cluster.clone(), node, job, uses_lease, large_every, is_safe, rng }.run(),
        );
    }
    let auditor = Auditor { cluster: cluster.clone(), jobs: jobs.clone(), seen: Arc::default() };
    let auditing = is_safe.then(|| tasks.spawn(auditor.clone().run()));

    let others: &[Fault] = if one_at_a_time { &[Fault::Isolate] } else { &OTHER_FAULTS };
    let faults = only.map_or_else(|| [&CRASH_FAULTS[..], others].concat(), |fault| vec![fault]);
    for _ in 0..FAULTS {
        nemesis.wait_up_to(5000).await;
        if one_at_a_time {
            nemesis.repair().await;
        }
        let fault = *faults.choose(&mut nemesis.rng).unwrap();
        nemesis.inject(fault).await;
        if is_safe {
            auditor.check_copies();
            auditor.check_status(*cluster.nodes.choose(&mut nemesis.rng).unwrap()).await;
        }
    }
    nemesis.repair().await;

    nemesis.await_checkpoints(&cluster.nodes).await;
    for job in &jobs {
        let last = job.lineage().last_acknowledged();
        for node in &cluster.nodes {
            let read = async || {
                cluster.latest(*node, &job.name).await.filter(|(_, bytes)| Some(index_of(bytes)) >= last)
            };
            cluster.until(&format!("node {node} to read {}", job.name), read).await;
        }
        let lost = job.lineage().lost();
        assert!(lost.is_empty() || !is_safe, "{} lost the acknowledged rounds {lost:?}", job.name);
    }
    let keeps_all = cluster.settings.common.replicas.is_none();
    if let Some(auditing) = auditing.filter(|_| keeps_all && nemesis.rng.random_ratio(1, 4)) {
        recover_from_one(&mut nemesis, &auditor, auditing).await;
    }
    // Wipe the hosts to free the memory of their simulated disks. Tasks and handlers hold references to each
    // other, so dropping the cluster would not free it.
    cluster.nodes.iter().for_each(|node| cluster.wipe(*node));
    sleep(RETRY_PAUSE).await;
}

fn check(test: &str) {
    let store = test.replace('_', "-");
    check_seeds(test, GATE_SEEDS, |seed| simulate(seed, run(&store, seed, None)));
}

/// Runs one schedule in which `fault` is sure to occur. The other schedules combine it with all other faults.
fn check_only(fault: Fault) {
    on_seeded_thread(1, || simulate(1, run("raft", 1, Some(fault))));
}

fn check_seeds(test: &str, gate_seeds: u64, schedule: impl Fn(u64) + RefUnwindSafe + Sync) {
    let seeds = match std::env::var("SIM_SEED") {
        Ok(seed) => seed.parse().map(|seed| seed..=seed).unwrap(),
        Err(_) if let Ok(range) = std::env::var("SIM_SEEDS") => {
            let (first, last) = range.split_once('-').expect("SIM_SEEDS is FIRST-LAST");
            first.parse().unwrap()..=last.parse().unwrap()
        }
        Err(_) if std::env::var_os("SIM_ALL").is_some() => 1..=SOAK_SEEDS,
        Err(_) => 1..=gate_seeds,
    };
    let failed: Vec<u64> = seeds
        .filter(|seed| {
            catch_unwind(|| on_seeded_thread(*seed, || with_random_limits(*seed, || schedule(*seed))))
                .is_err()
        })
        .collect();
    assert!(
        failed.is_empty(),
        "seeds {failed:?} failed; replay: SIM_SEED={} cargo test --workspace --test serve -- --exact schedules::{test}",
        failed[0]
    );
}

#[test]
fn a_fork_counts_as_loss_only_if_it_was_acknowledged() {
    let mut lineage = Lineage::default();
    for parent in [None, Some(0), Some(0), Some(2)] {
        lineage.add(parent);
    }
    lineage.0[0].replicas = vec![NodeId(1)];
    lineage.0[3].replicas = vec![NodeId(1)];
    assert!(lineage.lost().is_empty());
    lineage.0[1].replicas = vec![NodeId(1)];
    assert_eq!(lineage.lost(), [2]);
}

#[test]
fn raft() {
    check("raft");
}

#[test]
fn raft_inline() {
    check("raft_inline");
}

#[test]
fn raft_holders() {
    check_seeds("raft_holders", GATE_SEEDS / 4, |seed| simulate(seed, run("raft-holders", seed, None)));
}

#[test]
fn raft_subset() {
    check("raft_subset");
}

#[test]
fn gossip() {
    check("gossip");
}

/// In these schedules, a paused leader returns just after its successor has stored a round and died.
#[test]
fn a_deposed_gossip_leader_counts_no_copies() {
    for seed in [795, 1677] {
        on_seeded_thread(seed, || with_random_limits(seed, || simulate(seed, run("gossip", seed, None))));
    }
}

#[test]
fn chitchat_2() {
    check("chitchat_2");
}

#[test]
fn ledger() {
    check("ledger");
}

#[test]
fn operations() {
    check_seeds("operations", operations::GATE_SEEDS, |seed| simulate(seed, operations::run(seed)));
}

#[test]
fn rot() {
    check_only(Fault::Rot);
}

#[test]
fn destroyed_stores() {
    check_only(Fault::DestroyStore);
}

#[test]
fn failed_syncs() {
    check_only(Fault::FailedSync);
}

#[test]
fn slow_leaders() {
    check_only(Fault::SlowLeader);
}

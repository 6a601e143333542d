//! Injects random, seeded sequences of faults (*schedules*) into a cluster that runs two jobs. Each job has a
//! training process on every host. The tests check two properties:
//!
//! - **Safety:** every acknowledged checkpoint is an ancestor of the job's last one.
//! - **Liveness:** after the last repair, each job stores a checkpoint within
//!   [`BOUND`](crate::cluster::BOUND), and every host can read it.
//!
//! `SIM_ALL=1` runs 2,000 schedules per backend. `SIM_SEED=N` replays one and prints its events.

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::jobs::{Fence, LeaseState};
use checkpoint_store::jobs::{JobName, Jobs};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::NodeId;
use replication::conformance::{parameters, simulate};
use replication::swarm::LEAST_BYTES;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, RETRY_PAUSE, read};

const GATE_SEEDS: u64 = 100;
const SOAK_SEEDS: u64 = 2000;
const FAULTS: usize = 8;

/// A checkpoint that a training process tried to store. Its data starts with its index in the [`Lineage`], so
/// that a test can tell which checkpoint it has read.
#[derive(Debug)]
struct Version {
    round: u64,
    parent: Option<usize>,
    acknowledged: bool,
}

/// All checkpoints that a job's trainers have tried to store, in the order in which they were made.
#[derive(Debug, Default)]
struct Lineage(Vec<Version>);

impl Lineage {
    fn add(&mut self, parent: Option<usize>) -> (usize, u64) {
        let round = parent.map_or(1, |parent| self.0[parent].round + 1);
        self.0.push(Version { round, parent, acknowledged: false });
        (self.0.len() - 1, round)
    }

    fn last_acknowledged(&self) -> Option<usize> {
        self.0.iter().rposition(|version| version.acknowledged)
    }

    /// Returns the rounds of the lost checkpoints: those that were acknowledged but are not ancestors of the
    /// last one.
    fn lost(&self) -> Vec<u64> {
        let kept: BTreeSet<usize> =
            std::iter::successors(self.last_acknowledged(), |at| self.0[*at].parent).collect();
        let lost =
            self.0.iter().enumerate().filter(|(at, version)| version.acknowledged && !kept.contains(at));
        lost.map(|(_, version)| version.round).collect()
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
    job: JobName,
    lineage: Arc<Mutex<Lineage>>,
    uses_lease: bool,
    rng: ChaCha8Rng,
}

impl Trainer {
    async fn run(mut self) {
        loop {
            sleep(RETRY_PAUSE).await;
            if let Some(jobs) =
                self.cluster.jobs(self.node).filter(|jobs| self.uses_lease || jobs.leads_in(jobs.leader()))
            {
                let (cluster, node) = (self.cluster.clone(), self.node);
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
                self.cluster.log(format_args!("{} on node {} ends: {ended:?}", self.job, self.node));
            }
        }
    }

    /// Resumes the job and trains until this host is killed or loses its right to write.
    async fn train(&mut self, jobs: &Arc<Jobs>) -> Result<(), Error> {
        let mut claim = self.uses_lease.then(|| jobs.claim(self.job.clone(), None));
        let (fence, token) = match &mut claim {
            Some(claim) => {
                match *claim.state.wait_for(|state| *state != LeaseState::Waiting).await.unwrap() {
                    LeaseState::Held { token } => (Fence::Lease(token), Some(token)),
                    _ => return Err(Error::LeaseLost),
                }
            }
            None => (Fence::Epoch(jobs.own_epoch()?), None),
        };
        let mut parent = read(jobs, &self.job, None, token).await?.map(|(_, bytes)| index_of(&bytes));
        loop {
            sleep(Duration::from_millis(*[100, 1500, 4000, 8000].choose(&mut self.rng).unwrap())).await;
            let (index, round) = self.lineage.lock().unwrap().add(parent);
            let mut bytes = [&index.to_le_bytes(), self.job.to_string().as_bytes()].concat();
            // One checkpoint in ten is large. All large checkpoints end with the same bytes, so that they
            // share chunks in the store.
            let is_large = self.rng.random_ratio(1, 10);
            bytes.extend_from_slice(&parameters(index as u64, if is_large { LEAST_BYTES / 2 } else { 100 }));
            bytes.extend_from_slice(&parameters(0, if is_large { LEAST_BYTES } else { 0 }));
            let bytes = Bytes::from(bytes);
            let stored = loop {
                let outcome = jobs.put(&self.job, round, fence, bytes.clone()).await;
                if !self.cluster.jobs(self.node).is_some_and(|running| Arc::ptr_eq(&running, jobs)) {
                    return Ok(());
                }
                self.cluster
                    .log(format_args!("{} round {round} on node {}: {outcome:?}", self.job, self.node));
                match outcome {
                    Err(Error::Unavailable { .. }) => sleep(RETRY_PAUSE).await,
                    outcome => break outcome?,
                }
            };
            assert!(stored.replicas.len() >= 2, "acknowledged without a replica: {stored:?}");
            self.lineage.lock().unwrap().0[index].acknowledged = true;
            parent = Some(index);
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
    Partition,
    RoundTrip,
    Repair,
}

/// Faults that affect one host and never make a running host look dead. The `backup` backend promises to
/// survive only these, one at a time.
const CRASH_FAULTS: [Fault; 6] =
    [Fault::Crash, Fault::Restart, Fault::PowerCut, Fault::Wipe, Fault::RollBack, Fault::Claim];
const OTHER_FAULTS: [Fault; 8] = [
    Fault::CrashOthers,
    Fault::WipeBesideStaleHost,
    Fault::Pause,
    Fault::RestartSuccessor,
    Fault::Partition,
    Fault::RoundTrip,
    Fault::Repair,
    Fault::Repair,
];

struct Nemesis {
    cluster: Cluster,
    rng: ChaCha8Rng,
}

impl Nemesis {
    async fn wait_up_to(&mut self, most_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..most_ms))).await;
    }

    /// Repairs the network, and waits until all hosts are ready.
    async fn repair(&self) {
        let cluster = &self.cluster;
        cluster.log(format_args!("REPAIR"));
        cluster.network(|plane| plane.repair());
        let all_ready = async || {
            cluster.start_all();
            cluster.nodes.iter().all(|node| cluster.jobs(*node).is_some()).then_some(())
        };
        cluster.until("all hosts to be ready", all_ready).await;
    }

    /// Wipes and starts `node`, unless more stores would be lost than the backend tolerates.
    fn wipe(&self, node: NodeId) {
        let cluster = &self.cluster;
        let lost = cluster.others(node).into_iter().filter(|other| cluster.host(*other).lost).count() as u64;
        if lost < cluster.settings.rules().tolerated_losses(cluster.nodes.len() as u64) {
            cluster.wipe(node);
            cluster.start(node);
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
            Fault::Partition => cluster.network(|plane| plane.partition(&[&[node, any]])),
            Fault::RoundTrip => cluster.set_link(*[2, 120, 400, 800].choose(&mut self.rng).unwrap(), None),
            Fault::Repair => self.repair().await,
        }
    }
}

async fn run(store: &str, seed: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let cluster = Cluster::new(store, *[3, 3, 5].choose(&mut rng).unwrap(), seed);
    let jobs: [(JobName, Arc<Mutex<Lineage>>); 2] =
        ["plates", "cups"].map(|name| (name.parse().unwrap(), Arc::default()));
    let mut trainers = JoinSet::new();
    for (node, (job, lineage)) in cluster.nodes.iter().flat_map(|node| jobs.clone().map(|job| (*node, job))) {
        let rng = ChaCha8Rng::seed_from_u64(rng.random());
        let uses_lease = job == jobs[0].0;
        trainers.spawn(Trainer { cluster: cluster.clone(), node, job, lineage, uses_lease, rng }.run());
    }

    let mut nemesis = Nemesis { cluster: cluster.clone(), rng };
    nemesis.repair().await;
    let linear = cluster.ready(NodeId(1)).await.store().guarantees().linear;
    let crashes_only = !linear && seed.is_multiple_of(2);
    let faults = [&CRASH_FAULTS[..], if crashes_only { &[] } else { &OTHER_FAULTS }].concat();
    for _ in 0..FAULTS {
        nemesis.wait_up_to(5000).await;
        if crashes_only {
            nemesis.repair().await;
        }
        let fault = *faults.choose(&mut nemesis.rng).unwrap();
        nemesis.inject(fault).await;
    }
    nemesis.repair().await;

    for (job, lineage) in &jobs {
        let next = lineage.lock().unwrap().0.len();
        let stored = async || {
            // Restart any host that has exited, as a service manager would. A host exits if it learns after
            // start-up that its store was rolled back.
            cluster.start_all();
            lineage.lock().unwrap().last_acknowledged().filter(|last| *last >= next)
        };
        let last = cluster.until(&format!("a new checkpoint of {job}"), stored).await;
        for node in &cluster.nodes {
            let read = async || cluster.latest(*node, job).await.filter(|(_, bytes)| index_of(bytes) >= last);
            cluster.until(&format!("node {node} to read {job}"), read).await;
        }
        let lost = lineage.lock().unwrap().lost();
        assert!(lost.is_empty() || !(linear || crashes_only), "{job} lost the acknowledged rounds {lost:?}");
    }
    // Wipe the hosts to free the memory of their simulated disks. Tasks and handlers hold references to each
    // other, so dropping the cluster would not free it.
    cluster.nodes.iter().for_each(|node| cluster.wipe(*node));
    sleep(RETRY_PAUSE).await;
}

fn check(test: &str) {
    let seeds = match std::env::var("SIM_SEED") {
        Ok(seed) => seed.parse().map(|seed| seed..=seed).unwrap(),
        Err(_) if std::env::var_os("SIM_ALL").is_some() => 1..=SOAK_SEEDS,
        Err(_) => 1..=GATE_SEEDS,
    };
    let store = test.replace('_', "-");
    let failed: Vec<u64> =
        seeds.filter(|seed| catch_unwind(|| simulate(*seed, run(&store, *seed))).is_err()).collect();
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
    (lineage.0[0].acknowledged, lineage.0[3].acknowledged) = (true, true);
    assert!(lineage.lost().is_empty());
    lineage.0[1].acknowledged = true;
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
fn raft_subset() {
    check("raft_subset");
}

#[test]
fn gossip() {
    check("gossip");
}

#[test]
fn backup() {
    check("backup");
}

#[test]
fn ledger() {
    check("ledger");
}

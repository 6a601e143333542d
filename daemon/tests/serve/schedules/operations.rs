//! Schedules in which an operator recovers, backs up, restores, reconfigures and stops the daemon's Raft cluster, in
//! any order with demotions and other faults. They check these properties:
//!
//! - **Votes:** a host that returns briefly does not stop the jobs, and after a repair every host votes again.
//! - **Recovery:** a cluster that stores checkpoints is never recovered, and the advice of a refusal works.
//! - **Loss:** only a recovery or a restore loses checkpoints, and the jobs then continue from the survivor or the
//!   backup.
//! - **Identity:** a job that has reached the round of its backup may update it, and no fencing token repeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::cluster::{PeerState, Recovery, RecoveryRefused};
use checkpoint_store::jobs::{Control, Fence, Identity, Jobs};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::NodeId;
use replication::event::AdmissionState;
use replication::node::Bootstrap;
use replication::node::recover::recover_storage;
use replication::protocol::LogEnd;
use replication::store::Survivor;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{FAULTS, Fault, Job, Nemesis, Trainer, Version, index_of};
use crate::cluster::{Cluster, RETRY_PAUSE, latest};

/// Fewer than for the other schedules, because each of these lasts several minutes.
pub(super) const GATE_SEEDS: u64 = 30;

/// How long a cluster that has a quorum may need for a failover and a checkpoint.
const WORKING_BOUND: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Copy)]
enum Operation {
    /// Hosts die one after another, far enough apart to be demoted.
    Shrink,
    /// A demoted host returns for a while, when the live voters are a bare quorum.
    Visit,
    /// `voter_grace_s` is changed or removed, one host at a time or on all at once.
    ChangeOptions,
    /// All hosts shut down within seconds, and most of them start again.
    StopAll,
    /// `recover --accept-loss` runs on a host, whether or not the cluster needs it.
    Recover,
    /// It runs on a demoted host, when the live voters are a bare quorum.
    RecoverDemoted,
    /// Most hosts or their disks are lost, and then `recover --accept-loss` runs.
    Disaster,
    Backup,
    /// All disks are lost, and the last backup is restored.
    Restore,
}

const OPERATIONS: [Operation; 9] = [
    Operation::Shrink,
    Operation::Visit,
    Operation::ChangeOptions,
    Operation::StopAll,
    Operation::Recover,
    Operation::RecoverDemoted,
    Operation::Disaster,
    Operation::Backup,
    Operation::Restore,
];

/// Faults that leave the network and the disks working when they end.
const FAULTS_BETWEEN: [Fault; 6] =
    [Fault::Crash, Fault::PowerCut, Fault::Claim, Fault::Isolate, Fault::LeaderReturns, Fault::Repair];

struct Backup {
    identity: Identity,
    round: u64,
    bytes: Bytes,
}

struct Operator {
    nemesis: Nemesis,
    cluster: Cluster,
    /// The last backup of each job.
    backups: Vec<Backup>,
    trainers: JoinSet<()>,
}

impl Operator {
    fn running(&self) -> Vec<NodeId> {
        self.cluster.nodes.iter().copied().filter(|node| self.cluster.host(*node).is_running()).collect()
    }

    /// Returns the voters as the leader knows them, or none if there is no leader.
    fn voters(&self) -> Vec<NodeId> {
        let leader = self.cluster.epoch().and_then(|epoch| self.cluster.jobs(epoch.node));
        leader.map(|jobs| jobs.store().status().voters).unwrap_or_default()
    }

    fn shuffled(&mut self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        nodes.shuffle(&mut self.nemesis.rng);
        nodes
    }

    async fn stores_checkpoints(&self) -> bool {
        timeout(WORKING_BOUND, self.nemesis.await_checkpoints(&[])).await.is_ok()
    }

    /// Repeats `request` on the leader until it succeeds.
    async fn call<T>(&self, what: &str, request: impl AsyncFn(&Jobs) -> Result<T, Error>) -> T {
        let attempt = async || request(&*self.cluster.jobs(self.cluster.epoch()?.node)?).await.ok();
        self.cluster.until(what, attempt).await
    }

    fn start_trainers(&mut self) {
        for node in &self.cluster.nodes {
            for (job, uses_lease) in self.nemesis.jobs.iter().zip([true, false]) {
                let trainer = Trainer {
                    cluster: self.cluster.clone(),
                    node: *node,
                    job: job.clone(),
                    uses_lease,
                    large_every: 50,
                    is_safe: true,
                    rng: ChaCha8Rng::seed_from_u64(self.nemesis.rng.random()),
                };
                self.trainers.spawn(trainer.run());
            }
        }
    }

    /// Starts all hosts, and waits until they vote and the jobs run.
    async fn settle(&self) {
        self.nemesis.repair().await;
        let all_vote = async || (self.voters() == self.cluster.nodes).then_some(());
        self.cluster.until("all hosts to vote", all_vote).await;
        self.nemesis.await_checkpoints(&self.cluster.nodes).await;
        self.cluster.nodes.iter().for_each(|node| self.cluster.host(*node).joins = false);
    }

    fn check_losses(&self) {
        for job in &self.nemesis.jobs {
            let lost = job.lineage().lost();
            assert!(lost.is_empty(), "{} lost the acknowledged rounds {lost:?}", job.name);
        }
    }

    /// From now on, each job may have lost any of its checkpoints but the one in `kept`.
    fn accept_loss(&self, kept: impl IntoIterator<Item = Option<usize>>) {
        self.check_losses();
        for (job, kept) in self.nemesis.jobs.iter().zip(kept) {
            for (index, version) in job.lineage().0.iter_mut().enumerate() {
                version.may_be_lost = Some(index) != kept;
            }
        }
    }

    async fn perform(&mut self, operation: Operation) {
        self.cluster.log(format_args!("OPERATION {operation:?}"));
        match operation {
            Operation::Shrink => {
                let left = self.nemesis.rng.random_range(2..=3);
                self.shrink(left).await;
            }
            Operation::Visit => self.visit().await,
            Operation::ChangeOptions => self.change_options().await,
            Operation::StopAll => self.stop_all().await,
            Operation::Recover => {
                let node = self.shuffled(self.cluster.nodes.clone())[0];
                self.recover(node).await;
            }
            Operation::RecoverDemoted => {
                if let Some(demoted) = self.shrink_to_bare_quorum().await {
                    self.recover(demoted).await;
                }
            }
            Operation::Disaster => self.disaster().await,
            Operation::Backup => self.back_up().await,
            Operation::Restore => self.restore().await,
        }
    }

    /// Kills hosts until only `left` are running, or one is not demoted.
    async fn shrink(&mut self, left: usize) {
        for node in self.shuffled(self.running()).into_iter().skip(left) {
            self.cluster.kill(node);
            let is_demoted =
                async || Some(self.voters()).filter(|now| !now.is_empty() && !now.contains(&node));
            let demotion = self.cluster.until("a demotion", is_demoted);
            if timeout(Duration::from_secs(15), demotion).await.is_err() {
                return;
            }
        }
    }

    /// Kills hosts until the jobs need every live voter. Returns a demoted host, if there is one and the jobs run.
    async fn shrink_to_bare_quorum(&mut self) -> Option<NodeId> {
        self.shrink(3).await;
        if !self.stores_checkpoints().await {
            return None;
        }

        let mut voters = self.shuffled(self.voters());
        let running = self.running();
        let is_away = |node: &NodeId| !voters.contains(node) && !running.contains(node);
        let demoted = self.cluster.nodes.iter().copied().find(is_away)?;

        let quorum = voters.len() / 2 + 1;
        voters.retain(|voter| running.contains(voter));
        let all_vote = voters.len() == running.len();
        voters.into_iter().skip(quorum).for_each(|voter| self.cluster.kill(voter));
        // A running host that does not vote yet could be promoted at this very moment.
        all_vote.then_some(demoted)
    }

    async fn visit(&mut self) {
        let Some(visitor) = self.shrink_to_bare_quorum().await else { return };
        self.cluster.start(visitor);
        self.nemesis.wait_up_to(20_000).await;
        self.cluster.kill(visitor);
        self.nemesis.await_checkpoints(&[]).await;
    }

    async fn change_options(&mut self) {
        let demotes_first = self.nemesis.rng.random_ratio(1, 2);
        if demotes_first {
            self.shrink(3).await;
        }

        let mut settings = self.cluster.settings.clone();
        match [None, None, Some(2), Some(60)].choose(&mut self.nemesis.rng).unwrap() {
            Some(grace_s) => settings = settings.with_voter_grace(Duration::from_secs(*grace_s)),
            None => settings.common.autopilot = None,
        }
        self.cluster.nodes.iter().for_each(|node| self.cluster.host(*node).settings = Some(settings.clone()));

        let most_apart_ms = *[1, 5000].choose(&mut self.nemesis.rng).unwrap();
        for node in self.shuffled(self.running()) {
            self.cluster.kill(node);
            self.cluster.start(node);
            self.nemesis.wait_up_to(most_apart_ms).await;
        }

        // A later restore or recovery would hide that the demoted hosts never vote again.
        if demotes_first {
            self.settle().await;
        }
    }

    async fn stop_all(&mut self) {
        for node in self.shuffled(self.running()) {
            if let Some(jobs) = self.cluster.jobs(node) {
                let _ = timeout(Duration::from_secs(3), jobs.step_down(None)).await;
                jobs.store().close().await;
            }
            self.cluster.kill(node);
            self.nemesis.wait_up_to(2000).await;
        }

        let absent = self.nemesis.rng.random_range(0..=2);
        for node in self.shuffled(self.cluster.nodes.clone()).into_iter().skip(absent) {
            self.cluster.start(node);
            self.nemesis.wait_up_to(2000).await;
        }
    }

    async fn disaster(&mut self) {
        let nodes = self.shuffled(self.cluster.nodes.clone());
        let survivors = self.nemesis.rng.random_range(1..=2);
        for node in &nodes[survivors..] {
            self.cluster.wipe(*node);
            if self.nemesis.rng.random_ratio(2, 3) {
                self.cluster.start(*node);
            }
        }
        self.recover(nodes[0]).await;
    }

    /// Returns what the running hosts tell `recover`.
    fn peers(&self) -> BTreeMap<NodeId, PeerState> {
        let state = |node| match self.cluster.jobs(node) {
            Some(jobs) => PeerState::Intact {
                log: jobs.log_end(),
                leader: jobs.leads_in(jobs.leader()).then_some(node),
            },
            None if self.cluster.host(node).reported.is_empty() => PeerState::Unknown,
            None => PeerState::Lost,
        };
        self.running().into_iter().map(|node| (node, state(node))).collect()
    }

    /// Returns the log of the stopped `node`, and the newest acknowledged checkpoint of each job that it has.
    async fn inspect(&self, node: NodeId) -> (LogEnd, [Option<usize>; 2]) {
        let storage = self.cluster.host(node).disk.image().open().unwrap();
        let survivor = Survivor::read(&storage).await.unwrap().unwrap();
        storage.close().await;

        let is_kept = |version: &Version| {
            version.is_acknowledged() && version.digest.is_some_and(|digest| survivor.bytes(digest).is_some())
        };
        let newest = self.nemesis.jobs.each_ref().map(|job| job.lineage().0.iter().rposition(is_kept));
        (survivor.log().unwrap(), newest)
    }

    /// Runs `recover --accept-loss` on `node`, and follows its advice until the jobs run.
    async fn recover(&mut self, mut node: NodeId) {
        let cluster = self.cluster.clone();
        loop {
            cluster.kill(node);
            let works = self.stores_checkpoints().await;
            let (log, newest) = self.inspect(node).await;
            let peers = self.peers();
            let decision = Recovery::decide(node, &log, &peers, cluster.nodes.len());
            cluster.log(format_args!("recover on node {node}: {decision:?} from {log:?} and {peers:?}"));

            match decision {
                Ok(recovery) => {
                    assert!(!works, "node {node} recovers a cluster that works");
                    self.accept_loss(newest);
                    self.carry_out(node, recovery, &peers).await;
                    return self.settle().await;
                }
                Err(_) if works => break,
                Err(RecoveryRefused::EnoughVoters) => break self.nemesis.await_checkpoints(&[node]).await,
                Err(RecoveryRefused::Leader(other) | RecoveryRefused::NewerLog(other)) => node = other,
                Err(unexpected) => panic!("{unexpected}"),
            }
        }

        // Refill the lost stores, so that every host can be the survivor of the next disaster.
        if cluster.nodes.iter().any(|node| cluster.host(*node).lost) {
            self.settle().await;
        }
    }

    /// Recovers the cluster on `node`, and wipes the stores that this fences.
    async fn carry_out(&self, node: NodeId, recovery: Recovery, peers: &BTreeMap<NodeId, PeerState>) {
        let cluster = &self.cluster;
        let mut fenced = cluster.others(node);
        match recovery {
            Recovery::Alone => {
                let storage = cluster.host(node).disk.open().unwrap();
                recover_storage(&storage, node).await.unwrap();
                storage.close().await;
                fenced.iter().for_each(|other| cluster.host(*other).joins = true);
            }
            Recovery::Refill => {
                cluster.start_with(node, Bootstrap::Recover);
                cluster.reports(node, |state| *state == AdmissionState::Recovered).await;
                self.nemesis.await_checkpoints(&[]).await;
                fenced.retain(|other| peers.get(other) != Some(&PeerState::Lost));
            }
        }
        fenced.into_iter().for_each(|other| cluster.wipe(other));
    }

    async fn back_up(&mut self) {
        if !self.stores_checkpoints().await {
            return;
        }

        for (index, Job { name, .. }) in self.nemesis.jobs.iter().enumerate() {
            let (stored, bytes) = self.call("a backup", async |jobs| latest(jobs, name).await).await.unwrap();
            let identity = self.call("the identity", async |jobs| jobs.identity(name).await).await;
            let new = Backup { identity, round: stored.round, bytes };
            match self.backups.get_mut(index) {
                None => self.backups.push(new),
                Some(old) if identity.continues(new.round, &old.identity, old.round) => *old = new,
                Some(old) => assert!(new.round < old.round, "{name} may not update its backup"),
            }
        }
    }

    async fn restore(&mut self) {
        self.trainers.shutdown().await;
        self.accept_loss(self.backups.iter().map(|backup| Some(index_of(&backup.bytes))));
        self.cluster.nodes.iter().for_each(|node| self.cluster.wipe(*node));
        self.nemesis.repair().await;

        for (Job { name, .. }, backup) in self.nemesis.jobs.iter().zip(&self.backups) {
            let restore = async |jobs: &Jobs| {
                jobs.control(name, Control::Stop { force: false }).await?;
                jobs.restore_identity(name, backup.identity).await?;
                jobs.put(name, backup.round, Fence::Unleased, backup.bytes.clone()).await?;
                jobs.control(name, Control::Resume).await
            };
            self.call("a restore", restore).await;
        }

        self.start_trainers();
        self.settle().await;
    }
}

pub(super) async fn run(seed: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut cluster = Cluster::new("raft", *[4, 5, 5, 7].choose(&mut rng).unwrap(), seed);
    // Few heartbeats let the minutes pass quickly.
    cluster.settings = cluster.settings.with_heartbeat_ms(300);
    let jobs = ["plates", "cups"].map(Job::new);
    let nemesis = Nemesis { cluster: cluster.clone(), jobs, rng };
    let mut operator = Operator { nemesis, cluster, backups: Vec::new(), trainers: JoinSet::new() };
    operator.start_trainers();
    operator.settle().await;
    operator.back_up().await;

    for _ in 0..FAULTS {
        let nemesis = &mut operator.nemesis;
        nemesis.wait_up_to(5000).await;
        if nemesis.rng.random_ratio(1, 4) {
            let fault = *FAULTS_BETWEEN.choose(&mut nemesis.rng).unwrap();
            nemesis.inject(fault).await;
        }
        let operation = *OPERATIONS.choose(&mut nemesis.rng).unwrap();
        operator.perform(operation).await;
    }
    operator.settle().await;
    operator.back_up().await;
    operator.check_losses();
    let tokens = operator.nemesis.jobs[0].tokens.lock().unwrap().clone();
    assert_eq!(BTreeSet::from_iter(&tokens).len(), tokens.len(), "a token repeats: {tokens:?}");

    // Free the memory of the simulated disks.
    operator.cluster.nodes.iter().for_each(|node| operator.cluster.wipe(*node));
    sleep(RETRY_PAUSE).await;
}

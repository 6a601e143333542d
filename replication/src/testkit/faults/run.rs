//! Runs a cluster of any backend on the simulated network under a schedule of faults. Every node keeps
//! reading checkpoints, and also writes them while it believes that it is the aggregator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use storage::SimulatedDisk;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use transport::channel::LinkSpec;

use super::history::{Ended, History, Learned, Life, Read, Recorder, Sighting, Write, content};
use super::schedule::{Bounds, Event, Fault, Kinds, events};
use crate::backend::falsify;
use crate::event::{Observer, StoreEvent};
use crate::testkit::cluster::TestCluster;
use crate::testkit::conformance::until;
use crate::{
    AnyStore, Checkpoint, CheckpointId, CheckpointStoreExt as _, Epoch, Guarantee, Guarantees, Metadata,
    NodeId, Outcome, Phase, Record, Slot, StoreConfig,
};

/// The time by which all faults have ended.
const FAULTS_UNTIL: Duration = Duration::from_secs(22);

/// When the job stops, so that the nodes can agree on one newest checkpoint.
const JOB_UNTIL: Duration = Duration::from_secs(26);

/// How long the test waits, after the job has stopped, for pending operations to finish and for the nodes to
/// agree.
const SETTLING: Duration = Duration::from_secs(20);

/// Share of frames with a flipped bit, if corruption is injected.
const CORRUPTION: f64 = 0.01;
/// The nodes that may be made Byzantine. A run uses as many of them as a ledger of its size tolerates. Each
/// falsifies the fraction `FALSIFIED` of the frames that it sends.
const BYZANTINE: [NodeId; 2] = [NodeId(2), NodeId(5)];
const FALSIFIED: f64 = 0.2;

/// The rate of a slow link, and the size of the checkpoints that the stores expect to send over it.
const SLOW_BYTES_PER_S: u64 = 125_000;
const EXPECTED_BYTES: u64 = 4_000_000;
/// The time within which a leader and its successor must have found the slow links.
const RANKING_TIMEOUT: Duration = Duration::from_secs(300);

/// A link without faults.
const HEALTHY: LinkSpec = LinkSpec {
    delay: Duration::from_millis(2),
    jitter: Duration::from_millis(1),
    loss: 0.0,
    duplication: 0.0,
    bandwidth_bytes_per_s: None,
};

/// The backend under test.
#[derive(Debug, Clone)]
pub struct Subject {
    pub backend: StoreConfig,
    /// Whether nodes have a disk, so that they can restart.
    pub on_disk: bool,
}

impl Subject {
    /// How many checkpoints a node keeps of each slot.
    pub(crate) fn retained(&self) -> u64 {
        self.backend.retained as u64
    }

    fn initial_members(&self) -> Vec<NodeId> {
        self.backend.nodes.iter().copied().collect()
    }

    fn byzantine_nodes(&self) -> &'static [NodeId] {
        &BYZANTINE[..(self.initial_members().len() - 1) / 3]
    }
}

/// Runs `subject` under the schedule of `seed`. Returns the history, and the guarantees of the backend.
pub(crate) async fn run(
    seed: u64,
    subject: &Subject,
    kinds: Kinds,
    recorder: Recorder,
) -> (History, Guarantees) {
    let mut run = Run::start(seed, subject.clone(), recorder).await;
    let guarantees = run.cluster.store(NodeId(1)).guarantees();
    let bounds = Bounds {
        nodes: subject.initial_members(),
        // If a member leaves during the run, allow at most one crash, because the departure also reduces the
        // number of live nodes.
        // The same holds if the autopilot may shrink the cluster to its minimum.
        losses: match kinds {
            Kinds::Members | Kinds::Shrinking | Kinds::SlowLinks => guarantees.tolerated_losses.min(1),
            _ => guarantees.tolerated_losses,
        },
        // Restart nodes only if they have a disk, because a node that has lost its state must not come back
        // with the same ID.
        restarts: subject.on_disk,
        // A refill brings no bytes to a holder, so the store itself must notice the loss.
        wipes: guarantees.replicas.is_some() && guarantees.linear,
        kinds,
        liveness: subject.backend.settings.common.fast_failover,
        until: FAULTS_UNTIL,
    };

    run.tamper(kinds).await;
    let events = events(seed, &bounds);
    if kinds == Kinds::SlowLinks {
        run.slow_down().await;
        // The first fault strikes during the change that follows.
        let first_fault = events.first().map_or(Duration::ZERO, |(at, _)| *at);
        run.begun = Instant::now() - first_fault;
    }
    for (at, next) in events {
        sleep_until(run.begun + at).await;
        match next {
            Event::Fault(fault) => run.inject(fault).await,
            Event::Join(node) => run.spawn(node),
            Event::Leave(node) => run.leave(node),
        }
    }
    run.stop_tampering(kinds);

    sleep_until(run.begun + JOB_UNTIL).await;
    run.stop_left().await;
    run.settle().await;
    // If the backend chooses its voters, a new node is only a spare.
    if kinds == Kinds::Members && !subject.backend.settings.description().replaces_voters {
        run.await_new_members().await;
    }
    if kinds == Kinds::Shrinking {
        run.await_votes(guarantees).await;
    }

    run.await_copies().await;
    run.read_final_state().await;
    let history = std::mem::take(&mut *run.recorder.history());
    // The network and the stores refer to each other until then, which over a soak would leak many GB.
    run.cluster.crash_all().await;
    (history, guarantees)
}

/// A cluster with its clients and their history.
struct Run {
    seed: u64,
    subject: Subject,
    cluster: TestCluster,
    begun: Instant,
    recorder: Recorder,
    running: Arc<AtomicBool>,
    /// The requests to leave. Each returns whether it has succeeded.
    leaving: BTreeMap<NodeId, JoinHandle<bool>>,
}

/// Records the aggregator changes that one incarnation of a node observes.
struct AggregatorLog {
    life: Life,
    recorder: Recorder,
}

impl Observer for AggregatorLog {
    fn observe(&self, event: StoreEvent) {
        if let StoreEvent::AggregatorChanged { epoch } = event {
            let learned = Learned { by: self.life, at: self.recorder.now(), epoch };
            self.recorder.history().learned.push(learned);
        } else if let StoreEvent::VotersChanged { lost: Some(_), .. } = event {
            self.recorder.history().votes_lost += 1;
        } else if let StoreEvent::TransferringLeadership { .. } = event {
            self.recorder.history().transfers += 1;
        } else if let StoreEvent::SlowLinks { .. } = event {
            self.recorder.history().rankings += 1;
        }
    }
}

impl Run {
    async fn start(seed: u64, subject: Subject, recorder: Recorder) -> Self {
        let log = recorder.clone();
        let config = StoreConfig { seed, ..subject.backend.clone() };
        let cluster = TestCluster::new(config).with_link(HEALTHY).ranked().adjusting(move |node, config| {
            config.observer = Arc::new(AggregatorLog { life: log.life(node), recorder: log.clone() });
        });

        let initial_members = subject.initial_members();
        let mut run = Self {
            seed,
            cluster: if subject.on_disk { cluster.with_disks() } else { cluster },
            subject,
            begun: Instant::now(),
            recorder,
            running: Arc::new(AtomicBool::new(true)),
            leaving: BTreeMap::new(),
        };
        initial_members.iter().for_each(|node| run.spawn(*node));
        until("the nodes to start", || run.cluster.running() == initial_members).await;
        run
    }

    /// Starts a node with its clients. The schedule goes on while the node waits for admission.
    fn spawn(&mut self, node: NodeId) {
        let life = self.recorder.life(node);
        let recorder = self.recorder.clone();
        let running = self.running.clone();
        let seed = self.seed ^ (node.0 << 32);
        self.cluster.spawn(node, async move |node| {
            let client = |purpose: u64| Client {
                life,
                store: node.store.clone(),
                recorder: recorder.clone(),
                running: running.clone(),
                rng: ChaCha8Rng::seed_from_u64(seed ^ (purpose << 48)),
            };
            tokio::join!(client(1).write(), client(2).read());
        });
    }

    async fn crash(&mut self, node: NodeId) {
        let death = (self.recorder.life(node), self.recorder.now());
        self.recorder.history().deaths.push(death);
        if let Some(request) = self.leaving.get(&node) {
            request.abort();
        }
        self.cluster.crash(node).await;
    }

    /// Injects the faults that last for the whole run.
    async fn tamper(&self, kinds: Kinds) {
        match kinds {
            Kinds::Corruption => self.cluster.network.set_corruption(CORRUPTION),
            Kinds::Byzantine => self.set_byzantine(self.subject.byzantine_nodes(), FALSIFIED),
            Kinds::ByzantineLeader => {
                let leader = || self.cluster.store(NodeId(1)).aggregator().borrow().map(|epoch| epoch.node);
                until("the first leader", || leader().is_some()).await;
                self.set_byzantine(leader().as_slice(), FALSIFIED);
            }
            _ => {}
        }
    }

    /// Slows down the links of a majority that includes the first leader. Returns when that leader is about to give way,
    /// or for every other seed, when its successor is about to demote voters.
    async fn slow_down(&self) {
        let leader = || self.cluster.store(NodeId(1)).aggregator().borrow().map(|epoch| epoch.node);
        until("the first leader", || leader().is_some()).await;

        let mut nodes = self.subject.initial_members();
        nodes.shuffle(&mut ChaCha8Rng::seed_from_u64(self.seed));
        nodes.sort_by_key(|node| Some(*node) != leader());
        for node in &nodes[..=nodes.len() / 2] {
            self.cluster.network.set_bandwidth(*node, SLOW_BYTES_PER_S);
        }
        self.cluster.stores().for_each(|store| store.expect_writes(EXPECTED_BYTES));

        let demotes = self.subject.backend.settings.common.autopilot.is_some() && self.seed % 2 == 1;
        while self.recorder.history().rankings <= usize::from(demotes) {
            assert!(self.begun.elapsed() < RANKING_TIMEOUT, "the slow links were not found");
            sleep(Duration::from_millis(10)).await;
        }
        sleep(HEALTHY.delay * (self.seed % 16) as u32).await;
    }

    fn stop_tampering(&self, kinds: Kinds) {
        self.cluster.network.set_corruption(0.0);
        if matches!(kinds, Kinds::Byzantine | Kinds::ByzantineLeader) {
            // Make the Byzantine nodes honest again, so that all nodes can agree on the final state.
            self.set_byzantine(&self.subject.initial_members(), 0.0);
        }
        if kinds == Kinds::Corruption {
            let (refused, undetected) = self.cluster.network.corrupted();
            assert!(
                refused > 0 && undetected == 0,
                "{refused} frames refused, {undetected} accepted with a flipped bit"
            );
        }
    }

    fn set_byzantine(&self, nodes: &[NodeId], share: f64) {
        for node in nodes {
            self.cluster.network.set_byzantine(*node, share, falsify);
        }
    }

    /// Makes a node leave, if it is alive.
    fn leave(&mut self, node: NodeId) {
        if !self.cluster.running().contains(&node) {
            return;
        }
        let store = self.cluster.store(node).clone();
        self.leaving.insert(node, tokio::spawn(async move { store.leave().await.is_ok() }));
    }

    /// Stops the nodes that have left.
    async fn stop_left(&mut self) {
        while let Some((node, request)) = self.leaving.pop_first() {
            match request.await {
                Ok(true) => self.crash(node).await,
                Ok(false) => {}
                // The node crashed before it had an answer. Only by asking again does it learn whether it was removed.
                Err(error) if error.is_cancelled() => self.leave(node),
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
    }

    /// Waits until every node that joined is a full member, which means that the aggregator lists it as a
    /// possible successor.
    async fn await_new_members(&self) {
        let ends = Instant::now() + SETTLING;
        let initial_members = self.subject.initial_members();
        let joined = || self.cluster.running().into_iter().filter(|node| !initial_members.contains(node));
        let inside = || {
            self.cluster.epoch().is_some_and(|epoch| {
                let candidates = self.cluster.store(epoch.node).candidates();
                joined().all(|node| node == epoch.node || candidates.contains(&node))
            })
        };
        while !inside() {
            assert!(Instant::now() < ends, "a node that joined is not a member after {SETTLING:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until the cluster has as many voters as it began with, less the nodes that are dead for good.
    async fn await_votes(&self, initial: Guarantees) {
        let ends = Instant::now() + SETTLING;
        let alive = self.cluster.running().len();
        let wanted = if let Guarantee::Majority { of } = initial.acknowledged {
            alive.min(of as usize)
        } else {
            alive
        };
        let voters = || self.cluster.stores().map(|store| store.status().voters);
        let is_whole = |voters: Vec<NodeId>| {
            voters.len() == wanted && voters.iter().all(|voter| self.cluster.running().contains(voter))
        };
        while !voters().all(is_whole) {
            assert!(Instant::now() < ends, "voters after {SETTLING:?}: {:?}", voters().collect::<Vec<_>>());
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// With a fixed number of replicas, waits until each retained checkpoint has exactly that many holders.
    async fn await_copies(&self) {
        let Some(replicas) = self.subject.backend.settings.common.replicas else { return };
        let holders = |record: &Record| {
            self.cluster.stores().filter(|store| store.blobs().is_held(record.id.slot, record.digest)).count()
        };
        let ends = Instant::now() + SETTLING;
        loop {
            let leader = self.cluster.await_epoch(None).await.node;
            let acknowledged = self.recorder.history().names();
            let mut records = self.cluster.store(leader).known();
            records.retain(|record| acknowledged.contains(&record.id));
            let counts: Vec<usize> = records.iter().map(holders).collect();
            if counts.iter().all(|count| *count == replicas as usize) {
                return;
            }
            assert!(
                Instant::now() < ends,
                "holders of the retained checkpoints after {SETTLING:?}: {counts:?}"
            );
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Crash(node) => self.crash(node).await,
            Fault::Restart(node) => self.spawn(node),
            Fault::Wipe(node) => drop(self.cluster.disks.insert(node, SimulatedDisk::default())),
            Fault::Pause(node) => self.cluster.network.pause(node),
            Fault::Resume(node) => self.cluster.network.resume(node),
            Fault::Partition(one, other) => self.cluster.network.partition(&[&one, &other]),
            Fault::Cut(one, other) => self.cluster.network.cut(one, other),
            Fault::Omit { node, to_send, to_receive } => self.cluster.network.omit(node, to_send, to_receive),
            Fault::Repair => self.cluster.network.repair(),
            Fault::Impair { loss, duplication, jitter } => {
                self.cluster.network.set_link(LinkSpec { loss, duplication, jitter, ..HEALTHY });
            }
            Fault::FalseAlarm(nodes) => nodes.into_iter().for_each(|node| self.cluster.liveness.snap(node)),
            Fault::EndImpairment => self.cluster.network.set_link(HEALTHY),
        }
    }

    /// Stops the job and waits until all nodes agree on the aggregator and on the newest checkpoint.
    async fn settle(&mut self) {
        self.running.store(false, Ordering::Relaxed);
        let ends = Instant::now() + SETTLING;
        let ended = timeout(SETTLING, self.cluster.await_applications()).await;
        assert!(ended.is_ok(), "a start or an operation did not end within {SETTLING:?}: {:?}", self.cluster);

        let mut seen = self.views().await;
        while !agree(&seen) {
            assert!(Instant::now() < ends, "no agreement within {SETTLING:?}: {seen:?}");
            sleep(Duration::from_millis(100)).await;
            seen = self.views().await;
        }
    }

    async fn views(&self) -> Vec<View> {
        let mut views = Vec::new();
        for node in self.cluster.running() {
            let epoch = *self.cluster.store(node).aggregator().borrow();
            let latest = timeout(SETTLING, self.cluster.store(node).latest()).await;
            let latest = latest.map(|read| read.map(|latest| latest.as_ref().map(Checkpoint::id)));
            views.push((
                node,
                epoch,
                latest.map_err(|_| "no answer").and_then(|read| read.map_err(|_| "failed")),
            ));
        }
        views
    }

    /// Reads the newest checkpoint, and every checkpoint ever acknowledged, from every node.
    async fn read_final_state(&self) {
        let names = self.recorder.history().names();
        for node in self.cluster.running() {
            for named in std::iter::once(None).chain(names.iter().copied().map(Some)) {
                let read =
                    read(&self.recorder, self.recorder.life(node), self.cluster.store(node), named).await;
                self.recorder.history().last.push(read);
            }
        }
    }
}

/// What one node believes: its ID, the current epoch, and the newest checkpoint.
type View = (NodeId, Option<Epoch>, Result<Option<CheckpointId>, &'static str>);

fn agree(views: &[View]) -> bool {
    let Some((_, epoch, latest)) = views.first() else { return true };
    let lives = epoch.is_some_and(|epoch| views.iter().any(|(node, _, _)| *node == epoch.node));
    lives && latest.is_ok() && views.iter().all(|(_, other, newest)| other == epoch && newest == latest)
}

async fn read(recorder: &Recorder, by: Life, store: &AnyStore, named: Option<CheckpointId>) -> Read {
    let start = recorder.now();
    let found = match named {
        Some(id) => store.get(id).await,
        None => store.latest().await,
    };
    let found = found.map(|found| found.as_ref().map(Sighting::from));
    Read { by, named, start, end: recorder.now(), found }
}

struct Client {
    life: Life,
    store: AnyStore,
    recorder: Recorder,
    running: Arc<AtomicBool>,
    rng: ChaCha8Rng,
}

impl Client {
    fn running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }

    async fn pause(&mut self, from_ms: u64, to_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(from_ms..to_ms))).await;
    }

    fn epoch(&self) -> Option<Epoch> {
        let epoch = *self.store.aggregator().borrow();
        epoch.filter(|epoch| epoch.node == self.life.node)
    }

    /// Writes one round after the other, for as long as this node leads.
    async fn write(mut self) {
        while self.running() {
            if let Some(epoch) = self.epoch()
                && let Ok(latest) = self.store.latest().await
            {
                let round = latest.map_or(0, |latest| latest.id().round) + 1;
                self.write_round(epoch, round).await;
            }
            self.pause(50, 250).await;
        }
    }

    /// Repeats a write until its outcome is known or the epoch has ended.
    async fn write_round(&mut self, epoch: Epoch, round: u64) {
        let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
        let checkpoint = Checkpoint::new(id, content(epoch, round), Metadata::new());
        while self.running() && self.epoch() == Some(epoch) {
            let start = self.recorder.now();
            let outcome = self.store.put(checkpoint.clone()).await;

            let unknown = outcome.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown);
            let ended = match outcome {
                Ok(_) => Ended::Acknowledged,
                Err(error) => Ended::Failed(error),
            };
            let end = self.recorder.now();
            let write = Write { by: self.life, id, digest: checkpoint.digest(), start, end, ended };
            self.recorder.history().writes.push(write);
            if !unknown {
                return;
            }
            self.pause(20, 100).await;
        }
    }

    async fn read(mut self) {
        while self.running() {
            let acknowledged = self.recorder.history().names();
            let named = acknowledged.into_iter().choose(&mut self.rng).filter(|_| self.rng.random_bool(0.3));
            let read = read(&self.recorder, self.life, &self.store, named).await;
            self.recorder.history().reads.push(read);
            self.pause(100, 500).await;
        }
    }
}

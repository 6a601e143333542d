//! A test fixture that runs a federated job on the simulated network. Its nodes can crash, restart, join and
//! leave.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use protocols::Raft;
use replication::config::{ElectionTimeout, Exchange, Payload};
use replication::node::Planes;
use replication::testkit::TestCluster;
use replication::{AnyStore, CheckpointStoreExt as _, Digest, NodeId, Phase, Settings, Slot, StoreConfig};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use transport::Transport;
use transport::channel::LinkSpec;
use workloads::federated::{
    self, Config, EngineKind, Event, JobError, Learner, LearnerError, Participant, Partition, Policy,
    Profile, SizedLearner, Training, Update, model,
};

/// What the fake learner adds to every parameter in a round.
const STEP: f32 = 0.5;

#[derive(Clone, Copy)]
pub(crate) struct FakeLearner {
    pub(crate) training: Duration,
    pub(crate) evaluating: Duration,
    pub(crate) diverges: bool,
}

pub(crate) fn trains_for(seconds: u64) -> FakeLearner {
    FakeLearner { training: Duration::from_secs(seconds), evaluating: Duration::ZERO, diverges: false }
}

#[async_trait]
impl Learner for FakeLearner {
    async fn fit(&self, _round: u64, parameters: Bytes) -> Result<Update, LearnerError> {
        tokio::time::sleep(self.training).await;
        if self.diverges {
            return Err(LearnerError("training diverged".into()));
        }
        let parameters = model::decode(&parameters).map_err(|error| LearnerError(error.to_string()))?;
        let trained = parameters.iter().map(|parameter| parameter + STEP).collect();
        Ok(Update { parameters: model::encode(trained).unwrap(), examples: 100, loss: Some(2.0) })
    }

    async fn check(&self, parameters: Bytes) -> Result<(), LearnerError> {
        tokio::time::sleep(self.evaluating).await;
        model::decode(&parameters).map(drop).map_err(|error| LearnerError(error.to_string()))
    }
}

pub(crate) fn config(nodes: u64, rounds: u64, profile: Profile) -> Config {
    Config {
        rounds,
        training: Training { local_epochs: 1, batch_size: 32, lr: 0.001, momentum: 0.9 },
        examples_per_node: 100,
        test_examples_per_node: 10,
        partition: Partition::Iid,
        data: None,
        seed: 5,
        profile,
        min_fit_clients: (nodes / 2) as u32,
        fraction_train: 1.0,
        round_deadline_ms: 20_000,
        aggregator_trains: false,
        reuse: true,
        wait_for_put: false,
        random_holders: false,
        target_accuracy: None,
        stateless: false,
        policy: Policy::First,
        engine: EngineKind::Builtin,
        client: None,
        parameter_bytes: model::ENCODED_BYTES as u64,
        fit_time: Default::default(),
    }
}

/// Bytes with a reference count, so that a test can see whether they are still in memory.
struct Watched {
    bytes: Bytes,
    _there: Arc<()>,
}

impl AsRef<[u8]> for Watched {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

pub(crate) struct Node {
    /// A weak reference that stays valid as long as the node keeps its initial parameters in memory. Tests
    /// use it to check that they are freed.
    pub(crate) initial: Weak<()>,
    pub(crate) store: AnyStore,
    pub(crate) learning: Arc<dyn Transport>,
    pub(crate) replication: Arc<dyn Transport>,
    pub(crate) job: JoinHandle<Result<(), JobError>>,
}

/// Raft with `count` nodes, all of them voters.
pub(crate) fn raft(count: u64, payload: Payload) -> StoreConfig {
    raft_among(Raft, count, payload)
}

pub(crate) fn raft_among(
    options: impl Into<replication::backend::AnyOptions>,
    count: u64,
    payload: Payload,
) -> StoreConfig {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 5000, seed: 3, ..StoreConfig::new(settings, (1..=count).map(NodeId)) }
}

/// A running job and all events that its nodes have reported.
pub(crate) struct Job {
    config: Config,
    worker: Box<dyn Fn(NodeId) -> FakeLearner>,
    pub(crate) cluster: TestCluster,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) events: watch::Sender<Vec<(NodeId, Event)>>,
}

impl Job {
    /// Starts a job on Raft in memory.
    pub(crate) async fn start(
        config: Config,
        count: u64,
        payload: Payload,
        worker: impl Fn(NodeId) -> FakeLearner + 'static,
    ) -> Self {
        Self::start_on(raft(count, payload), false, config, worker).await
    }

    /// Starts a job on any backend, with or without a disk for every node.
    pub(crate) async fn start_on(
        backend: StoreConfig,
        on_disk: bool,
        config: Config,
        worker: impl Fn(NodeId) -> FakeLearner + 'static,
    ) -> Self {
        let link = LinkSpec {
            delay: Duration::from_millis(2),
            jitter: Duration::from_millis(1),
            loss: 0.005,
            bandwidth_bytes_per_s: Some(12_500_000),
            ..LinkSpec::default()
        };
        let nodes = Vec::from_iter(backend.nodes.clone());
        let cluster =
            TestCluster::new(backend).with_link(link).adjusting(|_, node| node.carries_checkpoints = true);
        let mut job = Self {
            config,
            worker: Box::new(worker),
            cluster: if on_disk { cluster.with_disks() } else { cluster },
            nodes: BTreeMap::new(),
            events: watch::Sender::new(Vec::new()),
        };
        job.start_nodes(&nodes).await;
        job
    }

    /// Starts a job with random updates of the configured size.
    pub(crate) async fn start_sized(exchange: Exchange, config: Config, count: u64) -> Self {
        let mut backend = raft(count, Payload::Digest);
        backend.settings.common.exchange = exchange;
        Self::start_on(backend, false, config, |_| trains_for(1)).await
    }

    /// Starts nodes: for the first time, or again with only what is on their disks.
    pub(crate) async fn start_nodes(&mut self, nodes: &[NodeId]) {
        self.cluster.start_nodes(nodes.iter().copied()).await;
        nodes.iter().for_each(|node| self.participate(*node));
    }

    fn participate(&mut self, node: NodeId) {
        let Planes { learning, replication, .. } = self.cluster.node(node).planes.clone();
        let store = self.cluster.store(node).clone();
        let exchange = self.cluster.config.settings.common.exchange;
        let events = self.events.clone();
        let sized = self.config.engine == EngineKind::None;
        let bytes = if sized {
            SizedLearner::initial(&self.config).unwrap()
        } else {
            model::encode(model::initial(self.config.seed)).unwrap()
        };
        let there = Arc::new(());
        let initial = Arc::downgrade(&there);
        let participant = Participant {
            config: self.config.clone(),
            exchange,
            store: store.clone(),
            learning: learning.clone(),
            learner: if sized {
                Arc::new(SizedLearner::new(&self.config, node))
            } else {
                Arc::new((self.worker)(node))
            },
            score: 500,
            initial: Bytes::from_owner(Watched { bytes, _there: there }),
            events: Arc::new(move |event| events.send_modify(|events| events.push((node, event)))),
            models: Arc::new(|_| {}),
        };
        let job = tokio::spawn(federated::run(participant));
        self.nodes.insert(node, Node { initial, store, learning, replication, job });
    }

    /// Removes a node from the cluster gracefully, and stops it.
    pub(crate) async fn leave(&mut self, node: NodeId) {
        let leaves = self.nodes.remove(&node).unwrap();
        leaves.store.leave().await.unwrap();
        leaves.job.abort();
        self.cluster.stop(node).await;
    }

    pub(crate) async fn crash(&mut self, node: NodeId) {
        self.nodes.remove(&node).unwrap().job.abort();
        self.cluster.crash(node).await;
    }

    /// Waits for an event; returns it with the node that reported it.
    pub(crate) async fn wait_for_event(
        &self,
        what: &str,
        wanted: impl Fn(NodeId, &Event) -> bool,
    ) -> (NodeId, Event) {
        let mut events = self.events.subscribe();
        let found = events.wait_for(|events| events.iter().any(|(node, event)| wanted(*node, event)));
        let found = tokio::time::timeout(Duration::from_secs(600), found).await;
        match found {
            Ok(events) => events.unwrap().iter().find(|(node, event)| wanted(*node, event)).unwrap().clone(),
            Err(_) => panic!("no {what} in ten minutes; events: {:#?}", self.events.borrow()),
        }
    }

    pub(crate) async fn completed(&self) -> Digest {
        match self.wait_for_event("completion", |_, event| matches!(event, Event::Completed { .. })).await.1 {
            Event::Completed { digest, .. } => digest,
            other => unreachable!("{other:?}"),
        }
    }

    /// Waits until the round before `next`, if there is one, is acknowledged.
    pub(crate) async fn finished_before(&self, next: u64) {
        if next > 1 {
            let finished =
                |_, event: &Event| matches!(event, Event::RoundFinished { round, .. } if round + 1 == next);
            self.wait_for_event("end of a round", finished).await;
        }
    }

    /// Waits until a worker trains a round and the previous round is acknowledged. Returns the aggregator.
    pub(crate) async fn fit_started(&self, wanted: u64) -> NodeId {
        let started = |_, event: &Event| matches!(event, Event::FitStarted { round, .. } if *round == wanted);
        let (_, event) = self.wait_for_event("fit", started).await;
        self.finished_before(wanted).await;
        match event {
            Event::FitStarted { epoch, .. } => epoch.node,
            other => unreachable!("{other:?}"),
        }
    }

    /// Returns the rounds that a worker trained again although their average was already acknowledged. Such
    /// work is wasted, so tests expect this list to be empty.
    pub(crate) fn trained_after_acknowledged(&self) -> Vec<u64> {
        let mut acknowledged = BTreeSet::new();
        let mut again = Vec::new();
        for (_, event) in self.events.borrow().iter() {
            match event {
                Event::CheckpointPut { id, .. }
                    if (id.phase, id.slot) == (Phase::AggregateFit, Slot::Global) =>
                {
                    acknowledged.insert(id.round);
                }
                Event::FitStarted { round, .. } if acknowledged.contains(round) => again.push(*round),
                _ => {}
            }
        }
        again
    }

    pub(crate) fn count(&self, wanted: impl Fn(&Event) -> bool) -> usize {
        self.events.borrow().iter().filter(|(_, event)| wanted(event)).count()
    }
}

/// Returns the expected parameters after `rounds` rounds. Every worker adds `STEP` to each parameter, so the
/// average also grows by `STEP` per round.
fn expected(seed: u64, rounds: u64) -> Vec<f32> {
    model::initial(seed).iter().map(|parameter| parameter + STEP * rounds as f32).collect()
}

pub(crate) async fn assert_final_parameters(job: &Job, rounds: u64) {
    let node = job.nodes.values().next().unwrap();
    let last = job.completed().await;
    // A follower learns of the last acknowledged checkpoint with its leader's next message.
    let learned = async {
        loop {
            let latest = node.store.latest().await.unwrap().unwrap();
            if latest.digest() == last {
                break latest;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let latest = tokio::time::timeout(Duration::from_secs(60), learned).await.expect("the last checkpoint");
    assert_eq!(latest.id().round, rounds);
    let parameters = model::decode(latest.parameters()).unwrap().into_owned();
    let worst = parameters.iter().zip(expected(5, rounds)).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
    assert!(worst < 1e-4, "parameters are off by {worst}");
}

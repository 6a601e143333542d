//! [`TestCluster`]: several nodes of any backend in one process.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use storage::{CommitMode, SimulatedDisk};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use transport::channel::{ChannelNetwork, LinkSpec};
use transport::intercept::{Intercepted, Interceptor};
use transport::liveness::SimulatedLiveness;
use transport::{Frame, Handler, Refusal, Transport};

use super::conformance::{Cluster, TIMEOUT, until};
use super::loopback::Loopback;
use crate::backend::AnyOptions;
use crate::config::ElectionTimeout;
use crate::event::{Observer, StoreEvent};
use crate::node::{Disk, Network, Planes};
use crate::{
    AnyStore, Checkpoint, CheckpointId, CheckpointStoreExt as _, Digest, Epoch, Metadata, Node, NodeConfig,
    NodeError, NodeId, Receipt, Settings, StoreConfig, StoreError,
};

/// How many of the last events a failed test prints.
const PRINTED_EVENTS: usize = 200;

/// Returns the configuration of five nodes with short timers.
pub fn five_nodes(options: impl Into<AnyOptions>, seed: u64) -> StoreConfig {
    let settings = Settings::new(options).with_election_timeout(ElectionTimeout { from_ms: 400, to_ms: 800 });
    StoreConfig {
        min_put_timeout_ms: 3000,
        seed,
        ..StoreConfig::new(settings.with_heartbeat_ms(100), (1..=5).map(NodeId))
    }
}

/// Returns the cluster for the conformance suite. Its simulated links have some delay and loss.
pub fn for_conformance(config: StoreConfig) -> TestCluster {
    TestCluster::new(config).ranked().with_link(LinkSpec {
        delay: Duration::from_millis(2),
        jitter: Duration::from_millis(1),
        loss: 0.01,
        bandwidth_bytes_per_s: Some(12_500_000),
        ..LinkSpec::default()
    })
}

/// A cluster for tests and benchmarks. Its nodes start with [`Node::start`], as those of the programs do, and a
/// [crash](Self::crash) is a power cut.
///
/// By default, the nodes have no disks and use a simulated network, which follows the seed of the configuration.
/// Methods panic if they need a node that is not running, or wait for a start or a leader for longer than [`TIMEOUT`].
///
/// ```
/// use replication::testkit::{TestCluster, cluster::five_nodes, conformance::simulate};
///
/// simulate(1, async {
///     let mut cluster = TestCluster::new(five_nodes(raft::Raft, 1)).with_disks().start().await;
///     let receipt = cluster.put_next("weights".into()).await.unwrap();
///
///     let nodes = cluster.running();
///     cluster.crash_all().await;
///     cluster.start_nodes(nodes).await;
///     assert_eq!(cluster.latest().await.unwrap().id(), receipt.id);
/// });
/// ```
#[must_use]
pub struct TestCluster {
    /// The configuration with which nodes start. A node that it does not list joins the cluster.
    pub config: StoreConfig,
    /// The simulated replication plane.
    pub network: ChannelNetwork,
    /// The simulated learning plane. It shares neither faults nor bandwidth with the other.
    pub learning: ChannelNetwork,
    /// The simulated liveness connections. Nodes use them if their settings enable fast failover.
    pub liveness: SimulatedLiveness,
    /// The disks, which outlive their nodes. If there are any, a node without one gets an empty one when it starts.
    pub disks: BTreeMap<NodeId, SimulatedDisk>,
    loopback: Option<Loopback>,
    adjustments: Vec<Adjustment>,
    processes: BTreeMap<NodeId, Process>,
    starts: u64,
    cut_off: Vec<NodeId>,
    events: Arc<Mutex<Vec<Observed>>>,
    acknowledged: Mutex<Vec<CheckpointId>>,
}

type Adjustment = Box<dyn Fn(NodeId, &mut NodeConfig) + Send + Sync>;

/// One life of a node.
#[derive(Default)]
struct Process {
    /// Empty while the node waits for admission.
    node: Arc<OnceLock<Node>>,
    application: JoinSet<()>,
}

/// An event, with the time and the node at which it happened.
#[derive(Debug, Clone)]
pub struct Observed {
    pub at: Instant,
    pub node: NodeId,
    pub event: StoreEvent,
}

struct EventLog {
    node: NodeId,
    events: Arc<Mutex<Vec<Observed>>>,
}

impl Observer for EventLog {
    fn observe(&self, event: StoreEvent) {
        self.events.lock().push(Observed { at: Instant::now(), node: self.node, event });
    }
}

/// # Setting up
impl TestCluster {
    /// Creates a cluster in which no node runs yet.
    pub fn new(config: StoreConfig) -> Self {
        let plane = |seed| ChannelNetwork::new(seed, LinkSpec::default(), config.nodes.clone());
        Self {
            network: plane(config.seed),
            learning: plane(!config.seed),
            config,
            liveness: SimulatedLiveness::default(),
            disks: BTreeMap::new(),
            loopback: None,
            adjustments: Vec::new(),
            processes: BTreeMap::new(),
            starts: 0,
            cut_off: Vec::new(),
            events: Arc::default(),
            acknowledged: Mutex::default(),
        }
    }

    /// Sets the links of both simulated planes.
    pub fn with_link(self, link: LinkSpec) -> Self {
        self.network.set_link(link);
        self.learning.set_link(link);
        self
    }

    /// Uses QUIC on loopback instead of the simulated network. That needs real time, and no node can join.
    pub fn over_quic(mut self) -> Self {
        self.loopback = Some(Loopback::new(&self.nodes()));
        self
    }

    /// Gives every node an empty [`SimulatedDisk`].
    pub fn with_disks(mut self) -> Self {
        self.disks = self.config.nodes.iter().map(|node| (*node, SimulatedDisk::default())).collect();
        self
    }

    /// Gives every node real files in `folder`. A crash cannot cut their power.
    pub fn with_files(self, folder: &Path) -> Self {
        let folder = folder.to_owned();
        self.adjusting(move |node, config| {
            config.disk = Some(Disk::File(folder.join(format!("node-{node}.redb"))))
        })
    }

    /// Gives nodes with higher ids faster processors, so that they rank higher as leaders and voters.
    pub fn ranked(self) -> Self {
        self.adjusting(|node, config| config.resources.cpu_mb_per_s = 1000 * node.0)
    }

    /// Passes all requests on the simulated replication plane through `interceptor`.
    pub fn with_interceptor(self, interceptor: impl Interceptor + Clone) -> Self {
        self.adjusting(move |_, config| {
            let Network::Provided(planes) = &mut config.network else { panic!("QUIC cannot be intercepted") };
            planes.replication = Intercepted::new(planes.replication.clone(), interceptor.clone());
        })
    }

    /// Lets `adjust` change the configuration of a node before each of its starts.
    pub fn adjusting(mut self, adjust: impl Fn(NodeId, &mut NodeConfig) + Send + Sync + 'static) -> Self {
        self.adjustments.push(Box::new(adjust));
        self
    }
}

/// # Starting and stopping nodes
impl TestCluster {
    /// Starts the initial members.
    pub async fn start(mut self) -> Self {
        self.start_nodes(self.nodes()).await;
        self
    }

    /// Starts or restarts `nodes` together, and waits until they are admitted.
    pub async fn start_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.try_start_nodes(nodes).await.expect("the nodes start");
    }

    /// Like [`start_nodes`](Self::start_nodes), for nodes that may fail.
    ///
    /// # Errors
    /// The error of the first node that failed. The other nodes keep running.
    pub async fn try_start_nodes(
        &mut self,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> Result<(), NodeError> {
        let starting = join_all(nodes.into_iter().map(|node| self.launch(node, |_| {})));
        let started = timeout(TIMEOUT, starting).await.expect("the nodes are admitted in time");
        started.into_iter().try_for_each(|node| node.map(drop))
    }

    /// Starts a node that asks to join, optionally in place of a failed member.
    pub async fn join(&mut self, node: NodeId, replaces: Option<NodeId>) {
        let starting = self.launch(node, |config| {
            config.joins = true;
            config.replaces = replaces;
        });
        timeout(TIMEOUT, starting).await.expect("the node is admitted in time").expect("the node starts");
    }

    /// Starts `node` in the background. Once it is admitted, runs `application` on it until it crashes or stops.
    pub fn spawn<F>(&mut self, node: NodeId, application: impl FnOnce(Node) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let starting = self.launch(node, |_| {});
        self.processes.entry(node).or_default().application.spawn(async move {
            let node = starting.await.expect("the node starts");
            application(node).await;
        });
    }

    /// Waits, without a timeout, until the applications of all [spawned](Self::spawn) nodes have returned.
    pub(crate) async fn await_applications(&mut self) {
        for process in self.processes.values_mut() {
            while let Some(ended) = process.application.join_next().await {
                ended.expect("the application does not panic");
            }
        }
    }

    fn launch(
        &mut self,
        node: NodeId,
        adjust: impl FnOnce(&mut NodeConfig),
    ) -> BoxFuture<'static, Result<Node, NodeError>> {
        assert!(!self.running().contains(&node), "node {node} is running already");
        let mut config = self.node_config(node);
        adjust(&mut config);

        let running = self.processes.entry(node).or_default().node.clone();
        self.update_loopback();
        let planes = [self.network.clone(), self.learning.clone()];
        Box::pin(async move {
            // A program that cannot start exits, and answers no more requests.
            let exit = |_: &NodeError| planes.iter().for_each(|plane| plane.crash(node));
            let started = Node::start(config).await.inspect_err(exit)?;
            Ok(running.get_or_init(|| started).clone())
        })
    }

    fn node_config(&mut self, node: NodeId) -> NodeConfig {
        let network = match &self.loopback {
            Some(loopback) => loopback.network(node),
            None => {
                let liveness = self.config.settings.common.fast_failover.then(|| self.liveness.of(node));
                Network::Provided(Planes::new(self.learning.join(node), self.network.join(node), liveness))
            }
        };

        let mut config = NodeConfig::new(self.config.clone(), network);
        config.joins = config.store.nodes.insert(node);
        config.observer = Arc::new(EventLog { node, events: self.events.clone() });
        self.starts += 1;
        config.nonce = Some((self.config.seed << 16) ^ self.starts);
        if !self.disks.is_empty() {
            let disk = self.disks.entry(node).or_default();
            if self.loopback.is_some() {
                disk.set_commit_mode(CommitMode::Thread);
            }
            config.disk = Some(Disk::Simulated(disk.clone()));
        }

        self.adjustments.iter().for_each(|adjust| adjust(node, &mut config));
        config
    }

    /// Cuts the power of `node`, which loses its memory and all writes that it has not flushed. Its peers notice
    /// only by their timeouts and liveness connections.
    pub async fn crash(&mut self, node: NodeId) {
        self.cut_power(node).end().await;
    }

    /// Cuts the power of all nodes at the same instant.
    pub async fn crash_all(&mut self) {
        let nodes: Vec<NodeId> = self.processes.keys().copied().collect();
        let processes: Vec<Process> = nodes.into_iter().map(|node| self.cut_power(node)).collect();
        for process in processes {
            process.end().await;
        }
    }

    fn cut_power(&mut self, node: NodeId) -> Process {
        let mut process = self.processes.remove(&node).unwrap_or_default();
        process.application.abort_all();

        self.network.crash(node);
        self.learning.crash(node);
        self.liveness.crash(node);
        self.update_loopback();
        if let Some(disk) = self.disks.get(&node) {
            disk.cut_power();
        }
        process
    }

    /// Shuts `node` down gracefully, which flushes its disk and closes its connections.
    pub async fn stop(&mut self, node: NodeId) {
        self.processes.remove(&node).expect("the node is running").end().await;
    }

    /// Makes `node` leave the cluster, and then cuts its power.
    pub async fn leave(&mut self, node: NodeId) {
        self.store(node).leave().await.unwrap_or_else(|error| panic!("node {node} cannot leave: {error}"));
        self.crash(node).await;
    }
}

impl Process {
    async fn end(mut self) {
        self.application.shutdown().await;
        if let Some(node) = self.node.get() {
            node.close().await;
        }
    }
}

/// # Partitions
///
/// These work on both kinds of network. The simulated [`network`](Self::network) has many more faults.
impl TestCluster {
    /// Cuts `node` off on the replication plane. The nodes that are cut off still reach each other.
    pub fn cut_off(&mut self, node: NodeId) {
        self.cut_off.push(node);
        self.network.partition(&[&self.cut_off]);
        self.update_loopback();
    }

    /// Ends all partitions of the replication plane.
    pub fn repair(&mut self) {
        self.cut_off.clear();
        self.network.repair();
        self.update_loopback();
    }

    fn update_loopback(&self) {
        let Some(loopback) = &self.loopback else { return };
        loopback.drop_datagrams(|from, to| {
            !self.processes.contains_key(&from) || self.cut_off.contains(&from) != self.cut_off.contains(&to)
        });
    }
}

/// # Inspecting nodes
impl TestCluster {
    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.processes.values().filter_map(|process| process.node.get())
    }

    /// Returns the nodes that have been admitted and are still up, in ascending order.
    pub fn running(&self) -> Vec<NodeId> {
        self.running_nodes().map(Node::id).collect()
    }

    /// Returns the running nodes that are not [cut off](Self::cut_off).
    pub fn reachable(&self) -> Vec<NodeId> {
        self.running_nodes().map(Node::id).filter(|node| !self.cut_off.contains(node)).collect()
    }

    /// Returns the reachable nodes except `node`.
    pub fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.reachable().into_iter().filter(|other| *other != node).collect()
    }

    /// Returns a running node.
    pub fn node(&self, node: NodeId) -> &Node {
        let running = self.processes.get(&node).and_then(|process| process.node.get());
        running.unwrap_or_else(|| panic!("node {node} is not running"))
    }

    /// Returns the store of a running node.
    pub fn store(&self, node: NodeId) -> &AnyStore {
        &self.node(node).store
    }

    /// Returns the stores of all running nodes.
    pub fn stores(&self) -> impl Iterator<Item = &AnyStore> {
        self.running_nodes().map(|node| &node.store)
    }

    /// Returns the transport of a running node on the replication plane.
    pub fn transport(&self, node: NodeId) -> &Arc<dyn Transport> {
        &self.node(node).planes.replication
    }

    /// Returns the transports of all running nodes on the replication plane.
    pub fn transports(&self) -> impl Iterator<Item = &Arc<dyn Transport>> {
        self.running_nodes().map(|node| &node.planes.replication)
    }

    /// Returns the events of all nodes so far, including those of crashed nodes.
    pub fn events(&self) -> Vec<Observed> {
        self.events.lock().clone()
    }

    /// Counts the events of all nodes for which `is_wanted` holds.
    pub fn count(&self, is_wanted: impl Fn(&StoreEvent) -> bool) -> usize {
        self.events.lock().iter().filter(|seen| is_wanted(&seen.event)).count()
    }

    /// Like [`count`](Self::count), for one node.
    pub fn count_on(&self, node: NodeId, is_wanted: impl Fn(&StoreEvent) -> bool) -> usize {
        self.events.lock().iter().filter(|seen| seen.node == node && is_wanted(&seen.event)).count()
    }
}

/// # Leaders and checkpoints
impl TestCluster {
    /// Returns the newest epoch in which a reachable node considers itself the leader.
    pub fn epoch(&self) -> Option<Epoch> {
        let own = |node| self.store(node).aggregator().borrow().filter(|epoch| epoch.node == node);
        self.reachable().into_iter().filter_map(own).max()
    }

    /// Waits until all reachable nodes follow one of them in an epoch later than `after`, and returns that epoch.
    pub async fn agreed(&self, after: Option<Epoch>) -> Epoch {
        self.agreed_among(&self.reachable(), after).await
    }

    /// Like [`agreed`](Self::agreed), for some of the nodes.
    pub async fn agreed_among(&self, nodes: &[NodeId], after: Option<Epoch>) -> Epoch {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let seen: Vec<_> = nodes.iter().map(|node| *self.store(*node).aggregator().borrow()).collect();
            if let Some(epoch) = seen[0]
                && Some(epoch) > after
                && nodes.contains(&epoch.node)
                && seen.iter().all(|other| *other == Some(epoch))
            {
                return epoch;
            }
            assert!(
                Instant::now() < deadline,
                "no agreement on a leader after {after:?}: {nodes:?} see {seen:?}"
            );
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Writes `round` on the leader of `epoch`.
    ///
    /// # Errors
    /// The error of the store.
    pub async fn put(&self, epoch: Epoch, round: u64, bytes: Bytes) -> Result<Receipt, StoreError> {
        let id = CheckpointId::of_round(round, epoch);
        let receipt = self.store(epoch.node).put(Checkpoint::new(id, bytes, Metadata::new())).await?;
        self.acknowledged.lock().push(id);
        Ok(receipt)
    }

    /// Waits for a leader, and writes the [next round](Self::next_round) on it.
    ///
    /// # Errors
    /// The error of the store.
    pub async fn put_next(&self, bytes: Bytes) -> Result<Receipt, StoreError> {
        self.put(self.await_epoch(None).await, self.next_round(), bytes).await
    }

    /// Waits until [`epoch`](Self::epoch) is later than `after`. The followers may not know of it yet.
    pub async fn await_epoch(&self, after: Option<Epoch>) -> Epoch {
        until("a leader", || self.epoch() > after).await;
        self.epoch().expect("the leader has not changed since")
    }

    /// Returns the checkpoints that [`put`](Self::put) has written, oldest first.
    pub fn acknowledged(&self) -> Vec<CheckpointId> {
        self.acknowledged.lock().clone()
    }

    /// Returns the round after the last [acknowledged](Self::acknowledged) one, or 1.
    pub fn next_round(&self) -> u64 {
        self.acknowledged.lock().last().map_or(1, |id| id.round + 1)
    }

    /// Reads the newest checkpoint on the [agreed](Self::agreed) leader.
    pub async fn latest(&self) -> Option<Checkpoint> {
        let leader = self.store(self.agreed(None).await.node);
        timeout(TIMEOUT, leader.latest()).await.expect("the leader answers").expect("the leader can read")
    }

    /// Returns the running nodes whose newest checkpoint has this `digest`.
    pub fn replicas(&self, digest: Digest) -> BTreeSet<NodeId> {
        let holds = |node: &&Node| node.store.held().is_some_and(|held| held.digest == digest);
        self.running_nodes().filter(holds).map(Node::id).collect()
    }

    /// Waits until all running nodes are [replicas](Self::replicas) of `digest`.
    pub async fn all_hold(&self, digest: Digest) {
        until("all nodes to hold the checkpoint", || self.replicas(digest).into_iter().eq(self.running()))
            .await;
    }
}

#[async_trait]
impl Cluster for TestCluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.config.nodes.iter().copied().collect()
    }

    fn store(&self, node: NodeId) -> AnyStore {
        Self::store(self, node).clone()
    }

    async fn crash(&mut self, node: NodeId) {
        Self::crash(self, node).await;
    }

    fn isolate(&mut self, side: &BTreeSet<NodeId>) -> bool {
        side.iter().for_each(|node| self.cut_off(*node));
        true
    }

    fn repair(&mut self) {
        Self::repair(self);
    }

    fn in_virtual_time(&self) -> bool {
        self.loopback.is_none()
    }
}

/// Takes the place of a store when its cluster is dropped.
struct Ended;

#[async_trait]
impl Handler for Ended {
    async fn handle(&self, _: NodeId, _: Frame) -> Result<Frame, Refusal> {
        Err(Refusal("the test has ended".into()))
    }
}

impl Drop for TestCluster {
    /// Prints the last events if the test has failed.
    fn drop(&mut self) {
        // A transport and its handler own each other, which would keep their sockets open.
        if self.loopback.is_some() {
            self.transports().for_each(|transport| transport.serve(Arc::new(Ended)));
        }

        if !std::thread::panicking() {
            return;
        }
        let events = self.events();
        for Observed { at, node, event } in &events[events.len().saturating_sub(PRINTED_EVENTS)..] {
            println!("{:9.3} s: node {node}: {event:?}", (*at - events[0].at).as_secs_f64());
        }
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("running", &self.running()).finish_non_exhaustive()
    }
}

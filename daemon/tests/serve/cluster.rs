//! A test cluster on a simulated network with simulated disks. Its hosts start the same way as in
//! `checkpoint-store serve`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::daemon::LEARNING_PLANE;
use checkpoint_store::jobs::{Catalog, Fence, JobName, Jobs, PutOptions, Saved, Stored};
use replication::backend::Backend;
use replication::blobs::Blobs;
use replication::checkpoint::MAX_PARAMETER_BYTES;
use replication::config::{CommonOptions, Compression, Conditions, Exchange, Payload};
use replication::event::{AdmissionState, Observer, StoreEvent};
use replication::node::{Bootstrap, Disk, Network, Planes};
use replication::testkit::conformance::parameters;
use replication::{Digest, Epoch, Node, NodeConfig, NodeError, NodeId, Settings, StoreConfig};
use storage::SimulatedDisk;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use transport::channel::{ChannelNetwork, LinkSpec};
use transport::intercept::Intercepted;
use transport::{Class, Lane, Transport};

use crate::lagging::Lagging;

/// The backends that replicate checkpoints. `raft-inline` is `raft` with the checkpoint data inside the log
/// entries (`--payload inline`).
pub(crate) const STORES: [&str; 5] = ["raft", "raft-inline", "raft-subset", "gossip", "ledger"];

/// How long a test waits for an expected result, in simulated time, once all faults are repaired.
pub(crate) const BOUND: Duration = Duration::from_secs(90);

/// Pause before a failed request is retried. The Python client uses the same value.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(250);

const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct Host {
    pub(crate) disk: SimulatedDisk,
    process: Option<AbortHandle>,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    /// Set while the host is ready for jobs.
    jobs: Option<Arc<Jobs>>,
    /// Whether the host's data was lost and has not yet been restored from the other hosts.
    pub(crate) lost: bool,
    /// When the host's store was last replaced or rebuilt from the other hosts.
    pub(crate) replaced_at: Option<Instant>,
    /// The admission states that the host has reported since it started. Each says why the host could not yet
    /// take part in the cluster.
    pub(crate) reported: Vec<AdmissionState>,
    pub(crate) failure: Option<String>,
    /// The peers that the host has accused of breaking the protocol.
    pub(crate) refused: Vec<NodeId>,
    /// If set, the host panics when it next applies a checkpoint.
    pub(crate) panics: bool,
    /// How often the host has been started.
    pub(crate) starts: u64,
    /// The settings of the host's next start, if they are not the cluster's.
    pub(crate) settings: Option<Settings>,
    /// Whether the host starts as one that `member add` has added.
    pub(crate) joins: bool,
}

impl Host {
    /// Returns whether the daemon has failed, and has not been killed since.
    fn has_exited(&self) -> bool {
        self.process.is_some() && self.failure.is_some()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some() && self.failure.is_none()
    }
}

#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) settings: Settings,
    pub(crate) nodes: Vec<NodeId>,
    /// The replication plane and the learning plane.
    pub(crate) planes: [ChannelNetwork; 2],
    hosts: Arc<BTreeMap<NodeId, Mutex<Host>>>,
    lagging: watch::Sender<BTreeSet<NodeId>>,
    seed: u64,
    begun: Instant,
}

struct Events(Cluster, NodeId);

impl Observer for Events {
    fn observe(&self, event: StoreEvent) {
        let Self(cluster, node) = self;
        cluster.log(format_args!("node {node}: {event:?}"));
        let panics = cluster.host(*node).panics;
        match event {
            StoreEvent::Refused { from, .. } => cluster.host(*node).refused.push(from),
            StoreEvent::Admission { state } => {
                let mut host = cluster.host(*node);
                if matches!(state, AdmissionState::Refilling { .. }) {
                    host.replaced_at = Some(Instant::now());
                }
                host.reported.push(state);
            }
            StoreEvent::Applied { .. } if panics => panic!("a test\nof the supervisor"),
            _ => {}
        }
    }
}

pub(crate) fn job() -> JobName {
    "plates".parse().unwrap()
}

/// The newest checkpoint of `job`, as a client without a lease reads it.
pub(crate) async fn latest(jobs: &Jobs, job: &JobName) -> Result<Option<(Stored, Bytes)>, Error> {
    read(jobs, job, None, None).await
}

pub(crate) async fn read(
    jobs: &Jobs,
    job: &JobName,
    round: Option<u64>,
    token: Option<u64>,
) -> Result<Option<(Stored, Bytes)>, Error> {
    match jobs.open(job, round, token).await {
        Ok((stored, blob)) => Ok(Some((stored, blob.load().await?.bytes().clone()))),
        Err(Error::NoCheckpoint(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The checkpoint that tests write for `round`.
pub(crate) fn value(round: u64) -> Bytes {
    parameters(round, 1000)
}

impl Cluster {
    /// Creates a cluster of `count` hosts, or of four if the store is the ledger, which needs that many.
    /// `chitchat-2` is chitchat with a write quorum of two, among at least five hosts. `raft-holders` is Raft on
    /// five hosts with three replicas. Starts no host.
    pub(crate) fn new(store: &str, count: u64, seed: u64) -> Self {
        let (name, payload) =
            store.strip_suffix("-inline").map_or((store, Payload::Digest), |name| (name, Payload::Inline));
        let (name, count) = match store {
            "chitchat-2" => ("chitchat", count.max(5)),
            "raft-holders" => ("raft", 5),
            _ => (name, count),
        };
        let choice = Backend::named(name).unwrap();
        let conditions = Conditions {
            nodes: if name == "ledger" { count.max(4) } else { count },
            losses: 1,
            answer_ns: 0,
        };
        let common = CommonOptions {
            payload,
            replicas: (store == "raft-holders").then_some(3),
            exchange: Exchange::Swarm,
            compression: Compression::Auto,
            ..CommonOptions::of(choice.description, &conditions)
        };
        let mut options = (choice.defaults)(&common, &conditions);
        if store == "chitchat-2" {
            options = options.with_flag("write-quorum", "2").unwrap();
        }
        let settings = Settings { options, common };
        let nodes: Vec<NodeId> = (1..=conditions.nodes).map(NodeId).collect();
        let replication = ChannelNetwork::with_limits(
            seed,
            LinkSpec::default(),
            nodes.clone(),
            IDLE_TIMEOUT,
            MAX_PARAMETER_BYTES,
        );
        let learning = replication.beside(!seed, IDLE_TIMEOUT, LEARNING_PLANE.max_body_bytes);
        let hosts = Arc::new(nodes.iter().map(|node| (*node, Mutex::default())).collect());
        Self {
            settings,
            nodes,
            planes: [replication, learning],
            hosts,
            lagging: watch::Sender::default(),
            seed,
            begun: Instant::now(),
        }
    }

    /// Starts the smallest fault-tolerant cluster of the backend `store`, and stores round 1 on all its
    /// hosts.
    pub(crate) async fn running(store: &str) -> Self {
        println!("with {store}");
        let cluster = Self::new(store, 3, 1);
        cluster.start_all();
        cluster.put(1).await;
        cluster.all_have(1).await;
        cluster
    }

    /// Prints a line with the simulated time, but only if `SIM_SEED` is set to replay a single fault
    /// schedule.
    pub(crate) fn log(&self, line: std::fmt::Arguments) {
        if std::env::var_os("SIM_SEED").is_some() {
            println!("{:9.3} {line}", self.begun.elapsed().as_secs_f64());
        }
    }

    pub(crate) fn host(&self, node: NodeId) -> MutexGuard<'_, Host> {
        self.hosts[&node].lock().unwrap()
    }

    pub(crate) fn jobs(&self, node: NodeId) -> Option<Arc<Jobs>> {
        self.host(node).jobs.clone()
    }

    pub(crate) fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|other| *other != node).collect()
    }

    pub(crate) fn network(&self, change: impl Fn(&ChannelNetwork)) {
        self.planes.iter().for_each(change);
    }

    /// Starts or stops holding back the records that are sent to `node`; see [`Lagging`].
    pub(crate) fn withhold_log(&self, node: NodeId, is_withheld: bool) {
        self.lagging
            .send_modify(|hosts| _ = if is_withheld { hosts.insert(node) } else { hosts.remove(&node) });
    }

    pub(crate) fn set_link(&self, round_trip_ms: u64, bandwidth_bytes_per_s: Option<u64>) {
        let delay = Duration::from_millis(round_trip_ms / 2);
        self.network(|plane| {
            plane.set_link(LinkSpec {
                delay,
                jitter: delay / 10,
                bandwidth_bytes_per_s,
                ..LinkSpec::default()
            })
        });
    }

    /// Returns how many bytes of bulk (checkpoint) data all hosts have sent since they started.
    pub(crate) fn bulk_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| self.sent_bytes(*node, |class| class.lane() == Lane::Bulk)).sum()
    }

    /// Returns how many bytes of the `counted` classes `node` has sent on the replication plane since it
    /// started.
    pub(crate) fn sent_bytes(&self, node: NodeId, counted: impl Fn(Class) -> bool) -> u64 {
        let transport = self.host(node).transport.clone();
        let frames = transport.into_iter().flat_map(|transport| transport.traffic().frames);
        frames.filter(|(class, _)| counted(*class)).map(|(_, count)| count.sent_bytes).sum()
    }

    pub(crate) fn start_all(&self) {
        self.nodes.iter().for_each(|node| self.start(*node));
    }

    pub(crate) fn start(&self, node: NodeId) {
        self.start_with(node, Bootstrap::default());
    }

    /// Starts `node`, unless it is running.
    pub(crate) fn start_with(&self, node: NodeId, bootstrap: Bootstrap) {
        if self.host(node).has_exited() {
            self.kill(node);
        }
        let mut host = self.host(node);
        if host.process.is_some() {
            return;
        }
        host.starts += 1;
        host.failure = None;
        host.reported = Vec::new();
        let cluster = self.clone();
        let nonce = host.starts * 100 + node.0;
        let process = tokio::spawn(async move {
            let failure =
                cluster.serve(node, bootstrap, nonce).await.unwrap_or_else(|error| error.to_string());
            cluster.log(format_args!("node {node} fails: {failure}"));
            cluster.network(|plane| plane.crash(node));
            cluster.host(node).failure = Some(failure);
        });
        host.process = Some(process.abort_handle());
    }

    /// Runs `node` until it fails.
    async fn serve(&self, node: NodeId, bootstrap: Bootstrap, nonce: u64) -> Result<String, NodeError> {
        let [transport, learning] = self.planes.each_ref().map(|plane| plane.join(node));
        self.host(node).transport = Some(transport.clone());
        let settings = self.host(node).settings.clone().unwrap_or_else(|| self.settings.clone());
        let joins = self.host(node).joins;
        let store =
            StoreConfig { seed: self.seed, retained: 2, ..StoreConfig::new(settings, self.nodes.clone()) };
        let transport = Intercepted::new(transport, Lagging(self.lagging.subscribe()));
        let planes = Planes::new(learning.clone(), transport, None);
        let config = NodeConfig {
            disk: Some(Disk::Simulated(self.host(node).disk.clone())),
            bootstrap,
            joins,
            observer: Arc::new(Events(self.clone(), node)),
            nonce: Some(nonce),
            ..NodeConfig::new(store, Network::Provided(planes))
        };
        let running = Node::start(config).await?;
        let lease_timeout = Duration::from_nanos(self.settings.common.election_timeout.hi_ns());
        let begun = self.begun;
        let clock = Arc::new(move || begun.elapsed().as_millis() as u64);
        let jobs = Arc::new(Jobs::new(running.clone(), lease_timeout, nonce << 32, clock, Arc::new(drop)));
        learning.serve(jobs.clone());
        self.host(node).jobs = Some(jobs.clone());
        self.host(node).lost = false;
        tokio::select! {
            biased;
            failure = running.failure() => Ok(failure),
            never = jobs.maintain_leases() => match never {},
        }
    }

    /// Cuts the power of `node`.
    pub(crate) fn kill(&self, node: NodeId) {
        self.host(node).disk.cut_power();
        self.kill_process(node);
    }

    /// Kills the daemon of `node`. Its machine keeps running, and keeps what is in its cache.
    pub(crate) fn kill_process(&self, node: NodeId) {
        self.host(node).disk.kill_process();
        self.network(|plane| plane.crash(node));
        let mut host = self.host(node);
        host.process.take().inspect(|process| process.abort());
        if let Some(jobs) = host.jobs.take() {
            tokio::spawn(async move { jobs.store().close().await });
        }
    }

    /// Cuts the power of all hosts, and starts them without a network.
    pub(crate) fn restart_isolated(&self) {
        for node in &self.nodes {
            self.kill(*node);
            self.network(|plane| plane.isolate(*node));
        }
        self.start_all();
    }

    /// Returns the digest that `bytes` get when they are stored as a checkpoint.
    pub(crate) async fn digest_of(bytes: &[u8]) -> Digest {
        let blobs = Blobs::default();
        blobs.simulate();
        let mut upload = blobs.upload_file();
        upload.write(bytes).await.unwrap();
        upload.finish().await.unwrap().digest()
    }

    /// Kills `node` and gives it another disk.
    pub(crate) fn replace_disk(&self, node: NodeId, disk: SimulatedDisk) {
        self.kill(node);
        let mut host = self.host(node);
        host.disk = disk;
        host.lost = true;
        host.replaced_at = Some(Instant::now());
    }

    /// Kills `node` and damages its store beyond repair.
    pub(crate) fn destroy_store(&self, node: NodeId) {
        let disk = self.host(node).disk.clone();
        self.replace_disk(node, disk.clone());
        disk.destroy_database();
    }

    pub(crate) fn wipe(&self, node: NodeId) {
        self.replace_disk(node, SimulatedDisk::default());
    }

    /// Polls `found` until it returns a value. Panics after [`BOUND`].
    pub(crate) async fn until<T>(&self, what: &str, found: impl AsyncFn() -> Option<T>) -> T {
        let waiting = async {
            loop {
                match found().await {
                    Some(found) => return found,
                    None => sleep(RETRY_PAUSE).await,
                }
            }
        };
        timeout(BOUND, waiting).await.unwrap_or_else(|_| {
            let state = |node: &NodeId| {
                (*node, self.jobs(*node).map(|jobs| jobs.leader()), self.host(*node).reported.pop())
            };
            panic!("waited {BOUND:?} for {what}: {:?}", self.nodes.iter().map(state).collect::<Vec<_>>())
        })
    }

    pub(crate) async fn reports(&self, node: NodeId, wanted: impl Fn(&AdmissionState) -> bool) {
        self.until("a report", async || self.host(node).reported.iter().any(&wanted).then_some(())).await;
    }

    pub(crate) async fn ready(&self, node: NodeId) -> Arc<Jobs> {
        self.until("a host to be ready", async || self.jobs(node)).await
    }

    /// Returns the newest epoch in which any host considers itself the leader.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.nodes.iter().filter_map(|node| self.jobs(*node)?.own_epoch().ok()).max()
    }

    pub(crate) async fn leader(&self) -> NodeId {
        self.until("a leader", async || self.epoch()).await.node
    }

    /// Makes one attempt to store a checkpoint on the current leader.
    pub(crate) async fn try_put(&self, round: u64, bytes: Bytes) -> Result<Stored, Error> {
        let epoch = self.epoch().ok_or(Error::NotLeader { current: None })?;
        self.jobs(epoch.node).unwrap().put(&job(), round, Fence::Epoch(epoch), bytes).await
    }

    pub(crate) async fn put(&self, round: u64) -> Stored {
        self.until(&format!("round {round} to be stored"), async || {
            self.try_put(round, value(round)).await.ok()
        })
        .await
    }

    /// Asserts that no attempt to write succeeds for a minute.
    pub(crate) async fn refuses(&self, round: u64) {
        let acknowledged = timeout(Duration::from_secs(60), self.put(round)).await;
        assert!(acknowledged.is_err(), "{acknowledged:?}");
    }

    pub(crate) async fn latest(&self, node: NodeId, job: &JobName) -> Option<(Stored, Bytes)> {
        let jobs = self.jobs(node)?;
        // Return the checkpoint only if it is also the newest in this node's local replica. A read through
        // the leader alone would not show that the checkpoint reached this node.
        let records = jobs.store().list().await.unwrap_or_else(|_| jobs.store().known());
        let own = Catalog::all(&records).into_iter().find(|catalog| catalog.job == *job)?;
        let own = own.newest()?;
        let round = jobs.leader().is_none().then_some(own.round);
        read(&jobs, job, round, None).await.ok()?.filter(|(stored, _)| stored.content == own.content)
    }

    pub(crate) async fn has(&self, node: NodeId, round: u64) {
        let found = async || self.latest(node, &job()).await.filter(|(stored, _)| stored.round == round);
        assert_eq!(self.until(&format!("round {round} on node {node}"), found).await.1, value(round));
    }

    pub(crate) async fn all_have(&self, round: u64) {
        for node in &self.nodes {
            self.has(*node, round).await;
        }
    }
}

/// Saves `bytes` under the lease `token`, without waiting for the replicas.
pub(crate) async fn save(
    jobs: &Jobs,
    job: &JobName,
    token: u64,
    bytes: &[u8],
    options: PutOptions,
) -> Result<Saved, Error> {
    let mut upload = jobs.store().blobs().upload_file();
    upload.write(bytes).await?;
    jobs.save(job, token, upload.finish().await?, options).await
}

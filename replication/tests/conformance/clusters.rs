//! Test clusters for the conformance suite. Any backend can run either on the simulated network in virtual
//! time, or over QUIC on loopback.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use redb::backends::InMemoryBackend;
use replication::backup::Backup;
use replication::conformance::Cluster;
use replication::gossip::{Detector, Gossip};
use replication::raft::Subset;
use replication::transport::Transport;
use replication::transport::channel::{ChannelNetwork, LinkSpec};
use replication::transport::identity::{Authority, Plane};
use replication::transport::quic::{QuicConfig, QuicTransport};
use replication::{
    AnyStore, ElectionTimeout, NodeId, Observer, Payload, Scheme, Settings, Site, Storage, StoreConfig,
    StoreEvent, open,
};
use tokio::time::Instant;

use super::cuts::Cuts;
use super::five;

/// Returns a Raft configuration in which all five nodes vote.
pub(crate) fn raft(payload: Payload) -> StoreConfig {
    raft_among(Scheme::Raft, payload)
}

/// Returns a `raft-subset` configuration, in which only the three highest-ranked of five nodes vote.
pub(crate) fn raft_subset(payload: Payload) -> StoreConfig {
    raft_among(Scheme::RaftSubset(Subset { voters: 3, voter_grace_ns: 5_000_000_000 }), payload)
}

fn raft_among(scheme: Scheme, payload: Payload) -> StoreConfig {
    let settings = Settings::new(scheme)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// Returns a gossip configuration with `replicas` copies of every write. Its timeouts tolerate a node that
/// gets no CPU time for a second, because the QUIC tests run in real time and share the cores with other
/// tests.
pub(crate) fn gossip(replicas: u32, interval_ms: u64) -> StoreConfig {
    let settings = Settings::new(Scheme::Gossip(Gossip {
        replicas,
        fan_out: 2,
        suspicion_milli: 8000,
        detector: Detector::Swim,
    }))
    .with_heartbeat_ms(interval_ms);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// Prints a node's events, which appear in the output of a failed test.
struct Printer {
    node: NodeId,
    since: Instant,
}

impl Observer for Printer {
    fn observe(&self, event: StoreEvent) {
        println!("{:9.3} s: node {}: {event:?}", self.since.elapsed().as_secs_f64(), self.node);
    }
}

/// Returns the `Site` (transport, observer and resources) with which a node opens its store. Nodes with
/// higher IDs report faster CPUs, so they rank higher as aggregators and voters.
fn site(transport: Arc<dyn Transport>, since: Instant) -> Site {
    let node = transport.local();
    let cpu_mb_per_s = 1000 * node.0;
    let mut site = Site::new(transport, Arc::new(Printer { node, since }));
    site.resources.cpu_mb_per_s = cpu_mb_per_s;
    site
}

pub(crate) fn backup(backups: u32) -> StoreConfig {
    let settings = Settings::new(Scheme::Backup(Backup { backups }))
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// A ledger of five nodes, which tolerates one crashed or Byzantine node.
pub(crate) fn ledger() -> StoreConfig {
    let settings = Settings::new(Scheme::Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, five()) }
}

/// Returns a configuration of the `local` backend, which does not replicate checkpoints.
pub(crate) fn local() -> StoreConfig {
    let settings = Settings::new(Scheme::Local).with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, five()) }
}

pub(crate) struct QuicCluster {
    cuts: Cuts,
    transports: BTreeMap<NodeId, Arc<QuicTransport>>,
    stores: BTreeMap<NodeId, AnyStore>,
}

impl QuicCluster {
    pub(crate) async fn start(backend: StoreConfig) -> Self {
        Self::start_with(backend, || None).await
    }

    /// Like [`Self::start`], but gives every node an in-memory disk with its own writer thread.
    pub(crate) async fn start_on_disk(backend: StoreConfig) -> Self {
        Self::start_with(backend, || Some(Storage::on(InMemoryBackend::new()).unwrap())).await
    }

    async fn start_with(backend: StoreConfig, storage: impl Fn() -> Option<Storage>) -> Self {
        let authority = Authority::new("conformance").unwrap();
        let keys = authority.public_keys(&five()).unwrap();
        let cuts = Cuts::default();
        let mut transports = BTreeMap::new();
        for node in five() {
            let bind: SocketAddr = "127.0.0.1:0".parse().unwrap();
            let identity = authority.issue(node).unwrap().with_public_keys(keys.clone());
            let mut quic = QuicConfig::new(identity, Plane::Replication, bind);
            quic.wrap_socket = Some(cuts.wrapper());
            quic.control_idle_timeout = Duration::from_secs(2);
            quic.keep_alive = Duration::from_millis(500);
            transports.insert(node, QuicTransport::bind(quic).unwrap());
        }
        let addresses: BTreeMap<NodeId, SocketAddr> =
            transports.iter().map(|(node, transport)| (*node, transport.local_addr())).collect();
        let (since, mut stores) = (Instant::now(), BTreeMap::new());
        for (node, transport) in &transports {
            transport.set_peers(addresses.clone()).unwrap();
            let site = Site { storage: storage(), ..site(transport.clone(), since) };
            stores.insert(*node, open(backend.clone(), site).await.unwrap());
        }
        Self { cuts, transports, stores }
    }
}

#[async_trait]
impl Cluster for QuicCluster {
    fn nodes(&self) -> Vec<NodeId> {
        five()
    }

    fn store(&self, node: NodeId) -> AnyStore {
        self.stores[&node].clone()
    }

    async fn crash(&mut self, node: NodeId) {
        self.cuts.silence(self.transports[&node].local_addr());
        self.stores[&node].close().await;
        self.transports[&node].close().await;
    }

    fn isolate(&mut self, side: &BTreeSet<NodeId>) -> bool {
        self.cuts.isolate(side.iter().map(|node| self.transports[node].local_addr()));
        true
    }

    fn repair(&mut self) {
        self.cuts.isolate([]);
    }
}

pub(crate) struct ChannelCluster {
    network: ChannelNetwork,
    stores: BTreeMap<NodeId, AnyStore>,
}

impl ChannelCluster {
    pub(crate) async fn start(backend: StoreConfig) -> Self {
        Self::start_with(backend, || None).await
    }

    /// Like [`Self::start`], with a disk for every node.
    pub(crate) async fn start_on_disk(backend: StoreConfig) -> Self {
        Self::start_with(backend, || Some(Storage::inline_on(InMemoryBackend::new()).unwrap())).await
    }

    async fn start_with(backend: StoreConfig, storage: impl Fn() -> Option<Storage>) -> Self {
        let link = LinkSpec {
            delay: Duration::from_millis(2),
            jitter: Duration::from_millis(1),
            loss: 0.01,
            bandwidth_bytes_per_s: Some(12_500_000),
            ..LinkSpec::default()
        };
        let network = ChannelNetwork::new(7, link, five());
        let (since, mut stores) = (Instant::now(), BTreeMap::new());
        for node in five() {
            let site = Site { storage: storage(), ..site(network.join(node), since) };
            stores.insert(node, open(backend.clone(), site).await.unwrap());
        }
        Self { network, stores }
    }
}

#[async_trait]
impl Cluster for ChannelCluster {
    fn nodes(&self) -> Vec<NodeId> {
        five()
    }

    fn store(&self, node: NodeId) -> AnyStore {
        self.stores[&node].clone()
    }

    async fn crash(&mut self, node: NodeId) {
        self.network.crash(node);
        self.stores[&node].close().await;
    }

    fn isolate(&mut self, side: &BTreeSet<NodeId>) -> bool {
        let side: Vec<NodeId> = side.iter().copied().collect();
        let rest: Vec<NodeId> = five().into_iter().filter(|node| !side.contains(node)).collect();
        self.network.partition(&[&side, &rest]);
        true
    }

    fn repair(&mut self) {
        self.network.repair();
    }

    fn in_virtual_time(&self) -> bool {
        true
    }
}

//! Test clusters for the conformance suite. Any backend can run either on the simulated network in virtual
//! time, or over QUIC on loopback.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local, Raft, RaftSubset};
use redb::backends::InMemoryBackend;
use replication::net::transport::Transport;
use replication::net::transport::identity::{KeySet, Plane};
use replication::net::transport::quic::{QuicConfig, QuicTransport};
pub(crate) use replication::testkit::cluster::ChannelCluster;
use replication::testkit::cluster::site;
use replication::testkit::conformance::Cluster;
use replication::{AnyStore, ElectionTimeout, NodeId, Payload, Settings, Site, Storage, StoreConfig, open};
use tokio::time::Instant;

use super::cuts::Cuts;
use super::five;

/// Returns a Raft configuration in which all five nodes vote.
pub(crate) fn raft(payload: Payload) -> StoreConfig {
    raft_among(Raft, payload)
}

/// Returns a `raft-subset` configuration, in which only the three highest-ranked of five nodes vote.
pub(crate) fn raft_subset(payload: Payload) -> StoreConfig {
    let config = raft_among(RaftSubset { voters: 3 }, payload);
    StoreConfig { settings: config.settings.with_voter_grace(Duration::from_secs(5)), ..config }
}

fn raft_among(options: impl Into<replication::AnyOptions>, payload: Payload) -> StoreConfig {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// Returns a gossip configuration with `replicas` copies of every write. Its timeouts tolerate a node that
/// gets no CPU time for a second, because the QUIC tests run in real time and share the cores with other
/// tests.
pub(crate) fn gossip(replicas: u32, interval_ms: u64) -> StoreConfig {
    let settings =
        Settings::new(Gossip { replicas, suspicion: Thousandths(8000) }).with_heartbeat_ms(interval_ms);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// Returns a chitchat configuration with `replicas` copies of every write.
pub(crate) fn chitchat(replicas: u32) -> StoreConfig {
    let settings = Settings::new(Chitchat { replicas }).with_heartbeat_ms(100);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// A ledger of five nodes, which tolerates one crashed or Byzantine node.
pub(crate) fn ledger() -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, five()) }
}

/// Returns a configuration of the `local` backend, which does not replicate checkpoints.
pub(crate) fn local() -> StoreConfig {
    let settings = Settings::new(Local::default()).with_heartbeat_ms(60);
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
        let keys = KeySet::generate(five()).unwrap();
        let cuts = Cuts::default();
        let mut transports = BTreeMap::new();
        for node in five() {
            let bind: SocketAddr = "127.0.0.1:0".parse().unwrap();
            let identity = keys.identity(node).unwrap();
            let mut quic = QuicConfig::new(identity, Plane::Replication, bind);
            quic.wrap_socket = Some(cuts.wrapper());
            quic.control_idle_timeout = Duration::from_secs(2);
            quic.keep_alive = Duration::from_millis(500);
            transports.insert(node, QuicTransport::bind(quic).unwrap());
        }
        let addresses: BTreeMap<NodeId, SocketAddr> =
            transports.iter().map(|(node, transport)| (*node, transport.local_addr())).collect();
        let since = Instant::now();
        let mut stores = BTreeMap::new();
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

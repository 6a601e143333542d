//! A cluster of any backend on the simulated network, and the macro that runs all tests on a protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;

use super::conformance::Cluster;
use crate::blobs::storage::SimulatedDisk;
use crate::net::transport::Transport;
use crate::net::transport::channel::{ChannelNetwork, LinkSpec};
use crate::{
    AnyOptions, AnyStore, ElectionTimeout, NodeId, Observer, Settings, Site, Storage, StoreConfig,
    StoreEvent, open,
};

/// Defines the conformance suite, the fault schedules and the tests of wiped disks and changing members for the
/// protocol with the [`Options`](crate::Options) `$options`, on five nodes with and without disks. The calling crate
/// needs `tokio` with its `macros` feature.
#[macro_export]
macro_rules! protocol_tests {
    ($options:expr) => {
        fn five_nodes(seed: u64) -> $crate::StoreConfig {
            $crate::testkit::cluster::five_nodes($options, seed)
        }

        mod conformance_in_memory {
            $crate::conformance_suite!(
                #[tokio::test(start_paused = true)]
                $crate::testkit::cluster::ChannelCluster::start(super::five_nodes(1)).await
            );
        }

        mod conformance_on_disk {
            $crate::conformance_suite!(
                #[tokio::test(start_paused = true)]
                $crate::testkit::cluster::ChannelCluster::start_on_disk(super::five_nodes(1)).await
            );
        }

        $crate::fault_schedules!(faults_in_memory, |seed| $crate::testkit::faults::in_memory(five_nodes(
            seed
        )));
        $crate::fault_schedules!(faults_on_disk, |seed| $crate::testkit::faults::on_disk(five_nodes(seed)));
        $crate::replacement_tests!(replacement, five_nodes(1));

        #[test]
        fn acknowledged_checkpoints_survive_blackouts() {
            use $crate::testkit::faults::{Kinds, gated, on_disk, schedules};

            let test = "acknowledged_checkpoints_survive_blackouts";
            schedules(test, Kinds::Blackouts, gated(200), |seed| on_disk(five_nodes(seed)));
        }

        #[test]
        fn members_change_under_faults() {
            use $crate::testkit::faults::{member_schedules, on_disk};

            member_schedules("members_change_under_faults", |seed| on_disk(five_nodes(seed)));
        }
    };
}

/// Returns the configuration of five nodes with short timers.
pub fn five_nodes(options: impl Into<AnyOptions>, seed: u64) -> StoreConfig {
    let settings = Settings::new(options).with_election_timeout(ElectionTimeout { from_ms: 400, to_ms: 800 });
    StoreConfig {
        min_put_timeout_ms: 3000,
        seed,
        ..StoreConfig::new(settings.with_heartbeat_ms(100), (1..=5).map(NodeId))
    }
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
pub fn site(transport: Arc<dyn Transport>, since: Instant) -> Site {
    let node = transport.local();
    let cpu_mb_per_s = 1000 * node.0;
    let mut site = Site::new(transport, Arc::new(Printer { node, since }));
    site.resources.cpu_mb_per_s = cpu_mb_per_s;
    site
}

/// A cluster in one process, on a seeded network with some delay and loss. It needs virtual time.
pub struct ChannelCluster {
    network: ChannelNetwork,
    stores: BTreeMap<NodeId, AnyStore>,
}

impl ChannelCluster {
    /// Starts the nodes of `backend`, without disks.
    pub async fn start(backend: StoreConfig) -> Self {
        Self::start_with(backend, || None).await
    }

    /// Like [`Self::start`], with a disk for every node.
    pub async fn start_on_disk(backend: StoreConfig) -> Self {
        Self::start_with(backend, || Some(SimulatedDisk::default().open().expect("the store opens"))).await
    }

    async fn start_with(backend: StoreConfig, storage: impl Fn() -> Option<Storage>) -> Self {
        let link = LinkSpec {
            delay: Duration::from_millis(2),
            jitter: Duration::from_millis(1),
            loss: 0.01,
            bandwidth_bytes_per_s: Some(12_500_000),
            ..LinkSpec::default()
        };
        let network = ChannelNetwork::new(7, link, backend.nodes.clone());
        let since = Instant::now();
        let mut stores = BTreeMap::new();
        for node in backend.nodes.iter().copied() {
            let site = Site { storage: storage(), ..site(network.join(node), since) };
            stores.insert(node, open(backend.clone(), site).await.expect("the store opens"));
        }
        Self { network, stores }
    }
}

#[async_trait]
impl Cluster for ChannelCluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.stores.keys().copied().collect()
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
        let rest: Vec<NodeId> = self.nodes().into_iter().filter(|node| !side.contains(node)).collect();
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

impl fmt::Debug for ChannelCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelCluster").field("nodes", &self.nodes()).finish_non_exhaustive()
    }
}

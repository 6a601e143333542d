//! Checks that checkpoints outlive the disks and the nodes that first stored them.
//!
//! [`replacement_tests!`](crate::replacement_tests) runs these checks in virtual time. The nodes have disks, and
//! start through [admission](crate::admit) as real ones do.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::site;
use super::conformance::{TIMEOUT, checkpoint, until};
use crate::blobs::storage::SimulatedDisk;
use crate::net::transport::channel::{ChannelNetwork, LinkSpec};
use crate::{
    AnyStore, Bootstrap, Checkpoint, CheckpointStoreExt as _, ConfigError, Epoch, NodeId, Site, StoreConfig,
    StoreError, admit, open,
};

/// Defines the tests of wiped disks and replaced members for the [`StoreConfig`] `$config`.
#[macro_export]
macro_rules! replacement_tests {
    ($name:ident, $config:expr) => {
        mod $name {
            use $crate::testkit::conformance::simulate;
            use $crate::testkit::replacement;

            #[allow(unused_imports, reason = "only some backends name items of the caller")]
            use super::*;

            #[test]
            fn refilled_disks_hold_what_was_acknowledged() {
                simulate(1, replacement::refilled_disks_hold_what_was_acknowledged($config));
            }

            #[test]
            fn a_wiped_node_waits_for_enough_donors() {
                simulate(1, replacement::a_wiped_node_waits_for_enough_donors($config));
            }

            #[test]
            fn members_change_as_described() {
                simulate(1, replacement::members_change_as_described($config));
            }
        }
    };
}

/// Wipes the disk of each follower in turn, and then starts a cluster from nothing but what the refills wrote. In a
/// running cluster, ordinary replication would hide a refill that copies nothing.
///
/// # Panics
/// If that cluster lacks the checkpoint or reuses an epoch, although the store claims to tolerate a loss.
pub async fn refilled_disks_hold_what_was_acknowledged(config: StoreConfig) {
    let mut cluster = Cluster::start(config.clone()).await;
    let written = cluster.put(1).await;
    let epoch = written.id().epoch;
    if cluster.stores[&epoch.node].guarantees().tolerated_losses == 0 {
        return;
    }

    let mut refilled = BTreeMap::new();
    for node in cluster.followers(epoch) {
        cluster.crash(node).await;
        let disk = SimulatedDisk::default();
        let site = cluster.admit(node, disk.clone()).await.expect("a wiped node is admitted");
        refilled.insert(node, disk.image());
        cluster.open(site).await;
        cluster.epoch().await;
    }
    for node in &config.nodes {
        cluster.crash(*node).await;
    }

    let mut cluster = Cluster::new(config);
    cluster.start_on(refilled).await;
    assert!(cluster.latest().await == Some(written), "the refilled disks lack the acknowledged checkpoint");
    let next = cluster.put(2).await.id().epoch;
    assert!(next.counter > epoch.counter, "the refilled disks forgot {epoch}, and {next} began");
}

/// Wipes the disk of a follower that can then reach only the leader, which may have been deposed without knowing.
///
/// # Panics
/// If the follower starts, although the store claims that a minority acknowledges nothing.
pub async fn a_wiped_node_waits_for_enough_donors(config: StoreConfig) {
    let mut cluster = Cluster::start(config).await;
    let epoch = cluster.put(1).await.id().epoch;
    if !cluster.stores[&epoch.node].guarantees().minority_refuses {
        return;
    }

    let mut followers = cluster.followers(epoch);
    let wiped = followers.pop().expect("the cluster has a follower");
    cluster.crash(wiped).await;
    for follower in followers {
        cluster.network.cut(wiped, follower);
    }

    let admitted = cluster.admit(wiped, SimulatedDisk::default()).await;
    assert!(admitted.is_none(), "a wiped node was admitted with only one donor");
}

/// Replaces every initial member with a new node, one at a time. If the backend's description says that its members
/// are fixed, checks instead that nodes can neither join nor leave.
///
/// # Panics
/// If a change fails, or the new members lack the checkpoint of the old ones or cannot write.
pub async fn members_change_as_described(config: StoreConfig) {
    let mut cluster = Cluster::start(config.clone()).await;
    let written = cluster.put(1).await;
    let description = config.settings.description();
    let unused_id = config.nodes.last().expect("the cluster has a node").0 + 1;

    if !description.changes_members {
        let node = NodeId(unused_id);
        let joined = open(cluster.config_of(node), cluster.site(node, SimulatedDisk::default())).await;
        assert!(matches!(joined, Err(ConfigError::FixedMembers)), "a node joined fixed members");
        assert_eq!(cluster.leader().await.leave().await, Err(StoreError::FixedMembers));
        return;
    }

    for (old, new) in config.nodes.iter().zip((unused_id..).map(NodeId)) {
        cluster.start_on([(new, SimulatedDisk::default())]).await;
        // If the backend chooses its voters, a new node is only a spare.
        if !description.replaces_voters {
            let is_candidate = || cluster.stores[old].candidates().contains(&new);
            until(&format!("node {new} to become a member"), is_candidate).await;
        }

        cluster.epoch().await;
        cluster.stores[old].leave().await.unwrap_or_else(|error| panic!("node {old} cannot leave: {error}"));
        cluster.crash(*old).await;
    }

    assert!(cluster.latest().await == Some(written), "the new members lack the acknowledged checkpoint");
    cluster.put(2).await;
}

struct Cluster {
    config: StoreConfig,
    network: ChannelNetwork,
    /// The stores of the running nodes.
    stores: BTreeMap<NodeId, AnyStore>,
    begun: Instant,
}

impl Cluster {
    fn new(config: StoreConfig) -> Self {
        let link = LinkSpec { delay: Duration::from_millis(2), ..LinkSpec::default() };
        let network = ChannelNetwork::new(config.seed, link, config.nodes.clone());
        Self { config, network, stores: BTreeMap::new(), begun: Instant::now() }
    }

    /// Starts the initial members on empty disks.
    async fn start(config: StoreConfig) -> Self {
        let mut cluster = Self::new(config.clone());
        cluster.start_on(config.nodes.iter().map(|node| (*node, SimulatedDisk::default()))).await;
        cluster
    }

    async fn start_on(&mut self, disks: impl IntoIterator<Item = (NodeId, SimulatedDisk)>) {
        let sites = join_all(disks.into_iter().map(|(node, disk)| self.admit(node, disk))).await;
        for site in sites {
            self.open(site.expect("the node is admitted")).await;
        }
    }

    fn config_of(&self, node: NodeId) -> StoreConfig {
        let mut config = self.config.clone();
        config.nodes.insert(node);
        config
    }

    fn site(&self, node: NodeId, disk: SimulatedDisk) -> Site {
        Site {
            storage: Some(disk.open().expect("the disk works")),
            joins: !self.config.nodes.contains(&node),
            ..site(self.network.join(node), self.begun)
        }
    }

    /// Returns `None` if the node is still waiting for admission after the timeout.
    async fn admit(&self, node: NodeId, disk: SimulatedDisk) -> Option<Site> {
        let nonce = self.begun.elapsed().as_nanos() as u64 + node.0;
        let admission = admit(&self.config_of(node), self.site(node, disk), Bootstrap::Unanimous, nonce);
        Some(timeout(TIMEOUT, admission).await.ok()?.expect("the disk works"))
    }

    async fn open(&mut self, site: Site) {
        let node = site.transport.local();
        let store = open(self.config_of(node), site).await.expect("the store opens");
        self.stores.insert(node, store);
    }

    async fn crash(&mut self, node: NodeId) {
        self.network.crash(node);
        self.stores.remove(&node).expect("the node runs").close().await;
    }

    fn followers(&self, epoch: Epoch) -> Vec<NodeId> {
        self.stores.keys().copied().filter(|node| *node != epoch.node).collect()
    }

    /// Waits until all running nodes follow one of them, and returns its epoch.
    async fn epoch(&self) -> Epoch {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let seen: Vec<_> = self.stores.values().map(|store| *store.aggregator().borrow()).collect();
            if let Some(epoch) = seen[0]
                && self.stores.contains_key(&epoch.node)
                && seen.iter().all(|other| *other == Some(epoch))
            {
                return epoch;
            }
            assert!(Instant::now() < deadline, "no agreement on a leader within {TIMEOUT:?}: {seen:?}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn leader(&self) -> &AnyStore {
        &self.stores[&self.epoch().await.node]
    }

    async fn put(&self, round: u64) -> Checkpoint {
        let epoch = self.epoch().await;
        let written = checkpoint(epoch, round);
        self.stores[&epoch.node].put(written.clone()).await.expect("the write is acknowledged");
        written
    }

    async fn latest(&self) -> Option<Checkpoint> {
        let read = timeout(TIMEOUT, self.leader().await.latest()).await;
        read.expect("the leader answers").expect("the leader can read")
    }
}

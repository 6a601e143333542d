//! Test clusters of any backend in which every node has a simulated disk. They run on the simulated network
//! in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local, Raft};
use replication::blobs::storage::SimulatedDisk;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::{
    AnyStore, Checkpoint, CheckpointStoreExt as _, ElectionTimeout, Epoch, Metadata, NodeId, Payload,
    Receipt, Settings, Silent, Site, Storage, StoreConfig, StoreError, open,
};

use super::restart::{bytes, id};

/// Timeout of the tests' operations. It is longer than any successful operation takes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

const PUT_TIMEOUT_MS: u64 = 2000;
const RETAINED: usize = 4;

pub(crate) fn nodes() -> BTreeSet<NodeId> {
    (1..=3).map(NodeId).collect()
}

pub(crate) fn local() -> StoreConfig {
    let settings = Settings::new(Local::default()).with_heartbeat_ms(50);
    StoreConfig {
        min_put_timeout_ms: PUT_TIMEOUT_MS,
        retained: RETAINED,
        ..StoreConfig::new(settings, nodes())
    }
}

pub(crate) fn raft(payload: Payload) -> StoreConfig {
    let settings = Settings::new(Raft)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 200, to_ms: 400 })
        .with_heartbeat_ms(50);
    StoreConfig {
        min_put_timeout_ms: PUT_TIMEOUT_MS,
        retained: RETAINED,
        seed: 1,
        ..StoreConfig::new(settings, nodes())
    }
}

/// Returns a gossip configuration in which two of three nodes hold every acknowledged checkpoint.
pub(crate) fn gossip() -> StoreConfig {
    let settings = Settings::new(Gossip { replicas: 2, suspicion: Thousandths(4000) }).with_heartbeat_ms(100);
    StoreConfig {
        min_put_timeout_ms: PUT_TIMEOUT_MS,
        retained: RETAINED,
        seed: 1,
        ..StoreConfig::new(settings, nodes())
    }
}

/// Like [`gossip`], with chitchat.
pub(crate) fn chitchat() -> StoreConfig {
    let timeout = ElectionTimeout { from_ms: 400, to_ms: 800 };
    StoreConfig {
        settings: Settings::new(Chitchat { replicas: 2 }).with_election_timeout(timeout),
        ..gossip()
    }
}

/// Returns a ledger configuration in which three of four nodes sign every acknowledged checkpoint.
pub(crate) fn ledger() -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 200, to_ms: 400 })
        .with_heartbeat_ms(50);
    StoreConfig {
        min_put_timeout_ms: PUT_TIMEOUT_MS,
        retained: RETAINED,
        ..StoreConfig::new(settings, (1..=4).map(NodeId))
    }
}

/// An empty disk for each node of `backend`.
pub(crate) fn fresh_disks(backend: &StoreConfig) -> BTreeMap<NodeId, SimulatedDisk> {
    backend.nodes.iter().map(|node| (*node, SimulatedDisk::default())).collect()
}

pub(crate) struct Group {
    network: ChannelNetwork,
    pub(crate) members: BTreeMap<NodeId, AnyStore>,
    pub(crate) disks: BTreeMap<NodeId, SimulatedDisk>,
    /// Returns the checkpoint bytes for a round.
    pub(crate) value: fn(u64) -> Bytes,
}

impl Group {
    /// Starts all nodes whose disks are usable.
    pub(crate) async fn start(
        backend: &StoreConfig,
        seed: u64,
        disks: BTreeMap<NodeId, SimulatedDisk>,
    ) -> Self {
        let network = ChannelNetwork::new(seed, LinkSpec::default(), disks.keys().copied());
        let mut members = BTreeMap::new();
        for (node, disk) in &disks {
            let Ok(storage) = Storage::eager_on(disk.clone()) else { continue };
            let site = Site { storage: Some(storage), ..Site::new(network.join(*node), Arc::new(Silent)) };
            if let Ok(store) = open(backend.clone(), site).await {
                members.insert(*node, store);
            }
        }
        Self { network, members, disks, value: bytes }
    }

    /// Waits for the newest epoch whose leader is alive and knows that it is the leader. Returns `None` on
    /// timeout.
    pub(crate) async fn epoch(&self) -> Option<Epoch> {
        let looking = async {
            loop {
                let own = |(node, store): (&NodeId, &AnyStore)| {
                    (*store.aggregator().borrow()).filter(|epoch| epoch.node == *node)
                };
                if let Some(epoch) = self.members.iter().filter_map(own).max() {
                    return epoch;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, looking).await.ok()
    }

    /// Writes the next round on the aggregator.
    pub(crate) async fn write_next(&self) -> Option<Result<Receipt, StoreError>> {
        let epoch = self.epoch().await?;
        let store = &self.members[&epoch.node];
        let latest = tokio::time::timeout(TIMEOUT, store.latest()).await.ok()?.ok()?;
        let round = latest.map_or(0, |latest| latest.id().round) + 1;
        let checkpoint = Checkpoint::new(id(epoch, round), (self.value)(round), Metadata::new());
        tokio::time::timeout(TIMEOUT, store.put(checkpoint)).await.ok()
    }

    pub(crate) async fn crash(&mut self, node: NodeId) {
        if let Some(store) = self.members.remove(&node) {
            self.network.crash(node);
            store.close().await;
        }
    }

    /// Cuts the power of all nodes; returns the content of their disks.
    pub(crate) async fn power_off(mut self, seed: u64) -> BTreeMap<NodeId, SimulatedDisk> {
        for disk in self.disks.values() {
            disk.cut_power();
        }
        for node in self.disks.keys().copied().collect::<Vec<_>>() {
            self.crash(node).await;
        }
        self.disks.iter().map(|(node, disk)| (*node, disk.after_power_loss(seed))).collect()
    }
}

/// Checks that a restarted group has all checkpoints up to round `acknowledged`, and can continue.
pub(crate) async fn assert_resumes(group: &Group, acknowledged: u64, case: &str) {
    assert_eq!(group.members.len(), group.disks.len(), "{case}: a disk is unusable after the power loss");
    let epoch = group.epoch().await.unwrap_or_else(|| panic!("{case}: no aggregator"));
    let latest = group.members[&epoch.node].latest().await.unwrap_or_else(|error| panic!("{case}: {error}"));
    let round = latest.as_ref().map_or(0, |latest| latest.id().round);
    assert!(round >= acknowledged, "{case}: {round} is the newest, {acknowledged} was acknowledged");
    if let Some(latest) = latest {
        assert!(latest.id().epoch < epoch, "{case}: a restart must start a new epoch");
        assert!(*latest.parameters() == (group.value)(round), "{case}: round {round} has wrong bytes");
    }
    let written = group.write_next().await;
    assert!(matches!(written, Some(Ok(_))), "{case}: {written:?}");
}

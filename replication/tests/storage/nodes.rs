//! The backends of these tests, and helpers for clusters in which every node has a simulated disk.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local, Raft};
use replication::config::{ElectionTimeout, Payload};
use replication::testkit::TestCluster;
use replication::{CheckpointStoreExt as _, NodeId, Receipt, Settings, StoreConfig, StoreError};
use tokio::time::timeout;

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
    let settings =
        Settings::new(Gossip { write_quorum: 2, suspicion: Thousandths(4000) }).with_heartbeat_ms(100);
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
        settings: Settings::new(Chitchat { write_quorum: 2 }).with_election_timeout(timeout),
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

/// Returns the checkpoint bytes for a round.
pub(crate) type Value = fn(u64) -> Bytes;

pub(crate) fn on_disks(backend: &StoreConfig) -> TestCluster {
    TestCluster::new(backend.clone()).with_disks()
}

/// Writes the round after the newest one on the aggregator. Returns `None` if there is none, or it does not answer.
pub(crate) async fn write_next(cluster: &TestCluster, value: Value) -> Option<Result<Receipt, StoreError>> {
    let epoch = timeout(TIMEOUT, cluster.await_epoch(None)).await.ok()?;
    let latest = timeout(TIMEOUT, cluster.store(epoch.node).latest()).await.ok()?.ok()?;
    let round = latest.map_or(0, |latest| latest.id().round) + 1;
    timeout(TIMEOUT, cluster.put(epoch, round, value(round))).await.ok()
}

/// Cuts the power of all nodes. Returns a cluster, not yet started, with what is left on their disks; see
/// [`SimulatedDisk::after_power_loss`](storage::SimulatedDisk::after_power_loss) for `seed`.
pub(crate) async fn after_blackout(cluster: &mut TestCluster, seed: u64) -> TestCluster {
    cluster.crash_all().await;
    let mut next = TestCluster::new(cluster.config.clone());
    next.disks = cluster.disks.iter().map(|(node, disk)| (*node, disk.after_power_loss(seed))).collect();
    next
}

/// Checks that a restarted cluster has all checkpoints up to round `acknowledged`, and can continue.
pub(crate) async fn assert_resumes(cluster: &TestCluster, value: Value, acknowledged: u64, case: &str) {
    let epoch =
        timeout(TIMEOUT, cluster.await_epoch(None)).await.unwrap_or_else(|_| panic!("{case}: no aggregator"));
    let latest = cluster.store(epoch.node).latest().await.unwrap_or_else(|error| panic!("{case}: {error}"));
    let round = latest.as_ref().map_or(0, |latest| latest.id().round);
    assert!(round >= acknowledged, "{case}: {round} is the newest, {acknowledged} was acknowledged");
    if let Some(latest) = latest {
        assert!(latest.id().epoch < epoch, "{case}: a restart must start a new epoch");
        assert!(*latest.parameters() == value(round), "{case}: round {round} has wrong bytes");
    }
    let written = write_next(cluster, value).await;
    assert!(matches!(written, Some(Ok(_))), "{case}: {written:?}");
}

//! Checks that checkpoints outlive the disks and the nodes that first stored them.
//!
//! [`replacement_tests!`](crate::replacement_tests) runs these checks in virtual time.

use std::collections::BTreeMap;

use tokio::time::sleep;

use super::cluster::TestCluster;
use super::conformance::{TIMEOUT, checkpoint, until};
use crate::config::ConfigError;
use crate::{Checkpoint, CheckpointStoreExt as _, NodeError, NodeId, StoreConfig, StoreError};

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
    let mut cluster = start(config).await;
    let written = put(&cluster, 1).await;
    let epoch = written.id().epoch;
    if cluster.store(epoch.node).guarantees().tolerated_losses == 0 {
        return;
    }

    let mut refilled = BTreeMap::new();
    for node in cluster.others(epoch.node) {
        cluster.crash(node).await;
        cluster.disks[&node].wipe();
        cluster.start_nodes([node]).await;
        refilled.insert(node, cluster.disks[&node].image());
        cluster.agreed(None).await;
    }
    cluster.crash_all().await;

    cluster.disks = refilled.clone();
    cluster.start_nodes(refilled.into_keys()).await;
    assert!(cluster.latest().await == Some(written), "the refilled disks lack the acknowledged checkpoint");
    let next = put(&cluster, 2).await.id().epoch;
    assert!(next.counter > epoch.counter, "the refilled disks forgot {epoch}, and {next} began");
}

/// Wipes the disk of a follower that can then reach only the leader, which may have been deposed without knowing.
///
/// # Panics
/// If the follower starts, although the store claims that a minority acknowledges nothing.
pub async fn a_wiped_node_waits_for_enough_donors(config: StoreConfig) {
    let mut cluster = start(config).await;
    let epoch = put(&cluster, 1).await.id().epoch;
    if !cluster.store(epoch.node).guarantees().minority_refuses {
        return;
    }

    let mut followers = cluster.others(epoch.node);
    let wiped = followers.pop().expect("the cluster has a follower");
    cluster.crash(wiped).await;
    for follower in followers {
        cluster.network.cut(wiped, follower);
    }

    cluster.disks[&wiped].wipe();
    cluster.spawn(wiped, async |_| {});
    sleep(TIMEOUT).await;
    assert!(!cluster.running().contains(&wiped), "a wiped node was admitted with only one donor");
}

/// Replaces every initial member with a new node, one at a time. If the backend's description says that its members
/// are fixed, checks instead that nodes can neither join nor leave.
///
/// # Panics
/// If a change fails, or the new members lack the checkpoint of the old ones or cannot write.
pub async fn members_change_as_described(config: StoreConfig) {
    let mut cluster = start(config.clone()).await;
    let written = put(&cluster, 1).await;
    let description = config.settings.description();
    let unused_id = config.nodes.last().expect("the cluster has a node").0 + 1;

    if !description.changes_members {
        let joined = cluster.try_start_nodes([NodeId(unused_id)]).await;
        assert!(
            matches!(joined, Err(NodeError::Store(ConfigError::FixedMembers))),
            "a node joined fixed members"
        );
        let leader = cluster.agreed(None).await.node;
        assert_eq!(cluster.store(leader).leave().await, Err(StoreError::FixedMembers));
        return;
    }

    for (old, new) in config.nodes.iter().zip((unused_id..).map(NodeId)) {
        cluster.join(new, None).await;
        // If the backend chooses its voters, a new node is only a spare.
        if !description.replaces_voters {
            let is_candidate = || cluster.store(*old).candidates().contains(&new);
            until(&format!("node {new} to become a member"), is_candidate).await;
        }

        cluster.agreed(None).await;
        cluster.leave(*old).await;
    }

    assert!(cluster.latest().await == Some(written), "the new members lack the acknowledged checkpoint");
    put(&cluster, 2).await;
}

async fn start(config: StoreConfig) -> TestCluster {
    TestCluster::new(config).ranked().with_disks().start().await
}

async fn put(cluster: &TestCluster, round: u64) -> Checkpoint {
    let epoch = cluster.agreed(None).await;
    let written = checkpoint(epoch, round);
    cluster.store(epoch.node).put(written.clone()).await.expect("the write is acknowledged");
    written
}

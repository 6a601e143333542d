//! Checks that a node flushes before it answers.
//!
//! Random schedules seldom notice one missing flush, because the next flush or another replica makes up for it. These
//! checks cut the power right after an answer, and then make the cluster depend on the nodes that gave it.
//! [`flush_tests!`](crate::flush_tests) runs them in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use storage::{Batch, Storage};
use tokio::sync::watch;
use tokio::time::timeout;
use transport::intercept::Interceptor;
use transport::{Class, Frame, Transport, TransportError};

use super::cluster::TestCluster;
use super::conformance::{parameters, simulate_with_libraries};
use crate::{Epoch, NodeId, StoreConfig};

const CHECKPOINT_BYTES: usize = 1000;

/// A flush takes at least a write and a sync.
const OPERATIONS_PER_FLUSH: usize = 2;

/// More than a full disk has room for inside its database file, if the bytes do not compress.
pub(super) const BALLAST_BYTES: usize = 3 << 20;

/// How long a check waits for a step that a correct protocol may refuse.
const ATTEMPT: Duration = Duration::from_secs(4);

/// Defines the tests of flushes for the [`StoreConfig`] `$config`.
#[macro_export]
macro_rules! flush_tests {
    ($name:ident, $config:expr) => {
        mod $name {
            #[allow(unused_imports, reason = "only some backends name items of the caller")]
            use super::*;

            #[test]
            fn every_replica_has_flushed_an_acknowledged_write() {
                $crate::testkit::flushes::every_replica_has_flushed_an_acknowledged_write(&$config);
            }

            #[test]
            fn a_full_disk_is_no_replica() {
                $crate::testkit::flushes::a_full_disk_is_no_replica(&$config);
            }

            #[test]
            fn votes_survive_a_power_cut() {
                $crate::testkit::flushes::votes_survive_a_power_cut(&$config);
            }
        }
    };
}

/// Writes two rounds to different quorums, and cuts the power of all nodes. As few replicas of the second round
/// return as the store claims to need.
///
/// # Panics
/// If the second round is lost.
pub fn every_replica_has_flushed_an_acknowledged_write(config: &StoreConfig) {
    // Whether a loss shows can depend on which node is elected next.
    for seed in 0..9 {
        simulate_with_libraries(seed, async || write_until_blackout(config, seed, None).await);
    }

    // A simulated flush takes no time, so one in the background hides a missing one unless the disk stops before it.
    for seed in 0..2 {
        for operations in (0..).step_by(OPERATIONS_PER_FLUSH) {
            if !simulate_with_libraries(seed, async || {
                write_until_blackout(config, seed, Some(operations)).await
            }) {
                break;
            }
        }
    }
}

/// The disk of the witness completes at most `operations` of the second round. Returns whether it was given more.
async fn write_until_blackout(config: &StoreConfig, seed: u64, operations: Option<u64>) -> bool {
    let mut cluster = on_disks(config, seed).start().await;
    let epoch = cluster.agreed(None).await;
    let followers = cluster.others(epoch.node);
    let losses = tolerated_losses(&cluster);
    followers.iter().rev().take(losses).for_each(|node| cluster.cut_off(*node));
    cluster.put(epoch, 1, parameters(1, CHECKPOINT_BYTES)).await.expect("a quorum is reachable");

    cluster.repair();
    followers.iter().take(losses).for_each(|node| cluster.cut_off(*node));
    let witness = witness(&cluster, epoch, seed);
    let disk = cluster.disks[&witness].clone();
    if let Some(operations) = operations {
        disk.cut_power_at(disk.operations() + operations);
    }
    let written = timeout(ATTEMPT, cluster.put(epoch, 2, parameters(2, CHECKPOINT_BYTES))).await;
    let has_stopped = disk.has_lost_power();
    assert!(matches!(written, Ok(Ok(_))) || has_stopped, "a quorum is reachable: {written:?}");

    assert_survives_blackout(cluster, witness).await;
    has_stopped
}

/// Like [`every_replica_has_flushed_an_acknowledged_write`], but the replica that returns had no room for the second
/// record. It had the bytes already, and room for small values such as a version.
///
/// # Panics
/// If the second round is acknowledged and lost.
pub fn a_full_disk_is_no_replica(config: &StoreConfig) {
    for seed in 0..2 {
        simulate_with_libraries(seed, async || {
            let ballast = Ballast::default();
            let mut cluster = on_disks(config, seed).with_interceptor(ballast.clone()).start().await;
            let epoch = cluster.agreed(None).await;
            let followers = cluster.others(epoch.node);
            followers[..tolerated_losses(&cluster)].iter().for_each(|node| cluster.cut_off(*node));
            let bytes = parameters(1, CHECKPOINT_BYTES);
            cluster.put(epoch, 1, bytes.clone()).await.expect("a quorum is reachable");

            let witness = witness(&cluster, epoch, seed);
            cluster.disks[&witness].fill();
            let storage = cluster.node(witness).storage.clone().expect("the node has a disk");
            ballast.0.send_replace(Some((witness, storage)));
            // No message brings the leader its record.
            ballast.load(epoch.node);

            let _ = timeout(ATTEMPT, cluster.put(epoch, 2, bytes)).await;
            assert_survives_blackout(cluster, witness).await;
        });
    }
}

/// Lets a successor collect its votes unknown to the leader, and cuts the power of its voters. The leader then tries
/// to write, before the successor carries on.
///
/// # Panics
/// If that write is acknowledged and lost, although the store claims a linear history.
pub fn votes_survive_a_power_cut(config: &StoreConfig) {
    // A heartbeat between the vote and the power cut would depose the leader.
    for seed in 0..3 {
        simulate_with_libraries(seed, async || {
            let ballot = SecretBallot::default();
            let mut cluster = on_disks(config, seed).with_interceptor(ballot.clone()).start().await;
            let epoch = cluster.agreed(None).await;
            let leader = cluster.store(epoch.node).clone();
            if !leader.guarantees().linear || leader.guarantees().tolerated_losses == 0 {
                return;
            }
            cluster.put(epoch, 1, parameters(1, CHECKPOINT_BYTES)).await.expect("all nodes are up");

            let mut voters = leader.status().candidates;
            let candidate = voters.pop().expect("the leader has a successor");
            voters.truncate(leader.guarantees().quorum as usize - 1);
            ballot.0.send_replace(Some(Ballot { candidate, awaited: voters.iter().copied().collect() }));
            tokio::spawn(async move { leader.step_down(Some(candidate)).await });
            let _ = timeout(ATTEMPT, ballot.await_votes()).await;

            for voter in &voters {
                cluster.crash(*voter).await;
                cluster.transports().for_each(|transport| transport.disconnect(*voter));
            }
            cluster.start_nodes(voters).await;
            let _ = timeout(ATTEMPT, cluster.put(epoch, 2, parameters(2, CHECKPOINT_BYTES))).await;

            cluster.crash(epoch.node).await;
            ballot.0.send_replace(None);
            assert_has_acknowledged(cluster).await;
        });
    }
}

fn on_disks(config: &StoreConfig, seed: u64) -> TestCluster {
    TestCluster::new(StoreConfig { seed, ..config.clone() }).with_disks()
}

fn tolerated_losses(cluster: &TestCluster) -> usize {
    cluster.stores().map(|store| store.guarantees().tolerated_losses).min().unwrap_or(0) as usize
}

/// Returns the replica on which the cluster will depend. The leader and its reachable followers take turns.
fn witness(cluster: &TestCluster, epoch: Epoch, seed: u64) -> NodeId {
    let replicas = [vec![epoch.node], cluster.others(epoch.node)].concat();
    replicas[seed as usize % replicas.len()]
}

/// Cuts the power of all nodes. The tolerated number of the reachable ones never return, but `witness` does.
async fn assert_survives_blackout(mut cluster: TestCluster, witness: NodeId) {
    let mut lost = cluster.others(witness);
    lost.truncate(tolerated_losses(&cluster));
    let survivors = cluster.running().into_iter().filter(|node| !lost.contains(node));

    cluster.crash_all().await;
    cluster.repair();
    cluster.disks[&witness].make_room();
    cluster.start_nodes(survivors).await;
    assert_has_acknowledged(cluster).await;
}

async fn assert_has_acknowledged(mut cluster: TestCluster) {
    let acknowledged = cluster.next_round() - 1;
    let newest = cluster.latest().await.map_or(0, |latest| latest.id().round);
    assert!(
        newest >= acknowledged,
        "round {acknowledged} was acknowledged, but {:?} resume from round {newest}: is a flush missing?",
        cluster.running()
    );
    cluster.crash_all().await;
}

/// Queues a row that does not fit on the disk of one node, just before that node gets its next record.
#[derive(Debug, Clone, Default)]
struct Ballast(watch::Sender<Option<(NodeId, Storage)>>);

impl Ballast {
    fn load(&self, node: NodeId) {
        self.0.send_modify(|target| {
            let Some((_, storage)) = target.take_if(|(target, _)| *target == node) else { return };
            let mut row = Batch::default();
            row.put("ballast", "key", parameters(1, BALLAST_BYTES));
            storage.write(row);
        });
    }
}

#[async_trait]
impl Interceptor for Ballast {
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        if class == Class::Digest {
            self.load(to);
        }
        inner.request(to, class, request).await
    }
}

#[derive(Debug)]
struct Ballot {
    candidate: NodeId,
    /// The voters that have not answered the candidate yet.
    awaited: BTreeSet<NodeId>,
}

/// During a [`Ballot`], the candidate can only ask each of its voters once, and gets only messages about elections.
/// All its other messages wait.
#[derive(Debug, Clone, Default)]
struct SecretBallot(watch::Sender<Option<Ballot>>);

impl SecretBallot {
    async fn until(&self, holds: impl Fn(&Ballot) -> bool) {
        // Waiting cannot fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(|ballot| ballot.as_ref().is_none_or(&holds)).await;
    }

    async fn await_votes(&self) {
        self.until(|ballot| ballot.awaited.is_empty()).await;
    }
}

#[async_trait]
impl Interceptor for SecretBallot {
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        let from = inner.local();
        let is_election = class == Class::Election;
        let may_pass = |ballot: &Ballot| {
            if from == ballot.candidate {
                is_election && ballot.awaited.contains(&to)
            } else {
                is_election || to != ballot.candidate
            }
        };
        self.until(may_pass).await;

        let response = inner.request(to, class, request).await;
        self.0.send_if_modified(|ballot| match ballot {
            Some(ballot) if is_election && from == ballot.candidate => ballot.awaited.remove(&to),
            _ => false,
        });
        response
    }
}

//! Tests restarts of single nodes and of the whole cluster, on the simulated network in virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protocols::Raft;
use replication::config::{ConfigError, ElectionTimeout, Payload};
use replication::node::ClusterId;
use replication::node::recover::recover_storage;
use replication::store::Survivor;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt, Digest, Epoch, NodeError, NodeId, Phase, Settings, Slot,
    StoreConfig,
};
use storage::{SimulatedDisk, Storage, StorageError};
use transport::{Class, Frame, Transport, TransportError};

const RETAINED: usize = 4;
const CHECKPOINT_BYTES: usize = 30_000;

pub(crate) fn bytes(round: u64) -> Bytes {
    parameters(round, CHECKPOINT_BYTES)
}

pub(crate) fn id(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

/// The node of a cluster of one.
pub(crate) const ALONE: NodeId = NodeId(1);

/// Returns a Raft cluster that is not started yet.
pub(crate) fn raft_on_disks(nodes: u64, payload: Payload) -> TestCluster {
    let settings = Settings::new(Raft)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    let config = StoreConfig::new(settings, (1..=nodes).map(NodeId)).retaining(RETAINED);
    TestCluster::new(StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..config }).with_disks()
}

/// Crashes `node`. Its unsynced writes are lost, kept or torn according to `seed`.
async fn cut_power(cluster: &mut TestCluster, node: NodeId, seed: u64) {
    cluster.crash(node).await;
    cluster.disks.insert(node, cluster.disks[&node].after_power_loss(seed));
}

#[tokio::test(start_paused = true)]
async fn everything_acknowledged_survives_a_power_loss_of_all_nodes() {
    for payload in [Payload::Inline, Payload::Digest] {
        for seed in 0..8 {
            let mut cluster = raft_on_disks(3, payload);
            let mut before = None;
            let mut written: Vec<CheckpointId> = Vec::new();
            for life in 1..=4 {
                cluster.config.seed = seed * 10 + life;
                cluster = cluster.start().await;
                assert!(cluster.stores().all(|store| store.guarantees().survives_full_restart));
                let epoch = cluster.agreed(before).await;
                let leader = cluster.store(epoch.node);
                let latest = leader.latest().await.unwrap();
                assert_eq!(latest.as_ref().map(Checkpoint::id), written.last().copied(), "{payload}, {seed}");
                for known in written.iter().rev().take(RETAINED) {
                    let read = leader.get(*known).await.unwrap().expect("acknowledged");
                    assert_eq!(*read.parameters(), bytes(known.round));
                }
                for round in life * 10..life * 10 + 3 + seed {
                    cluster.put(epoch, round, bytes(round)).await.unwrap();
                    written.push(id(epoch, round));
                }
                before = Some(epoch);
                for node in (1..=3).map(NodeId) {
                    cut_power(&mut cluster, node, seed + node.0).await;
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_votes_and_catches_up() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_on_disks(3, payload).start().await;
        let mut epoch = cluster.agreed(None).await;
        let mut round = 0;
        for _ in 0..6 {
            // Each iteration cuts the aggregator's power and later restarts it. The election in the next
            // iteration then needs the vote of the restarted node.
            round += 1;
            cluster.put(epoch, round, bytes(round)).await.unwrap();
            let old = epoch.node;
            cut_power(&mut cluster, old, round).await;
            epoch = cluster.agreed(Some(epoch)).await;
            round += 1;
            cluster.put(epoch, round, bytes(round)).await.unwrap();
            cluster.start_nodes([old]).await;
            assert_eq!(cluster.agreed(None).await, epoch, "the restart causes no election");
            let back = cluster.store(old);
            let caught_up = async {
                while back.held().map(|held| held.id.round) != Some(round) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), caught_up).await.expect("catches up");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_does_not_lead_in_its_old_epoch() {
    let mut cluster = raft_on_disks(3, Payload::Digest).start().await;
    let epoch = cluster.agreed(None).await;
    cluster.put(epoch, 1, bytes(1)).await.unwrap();
    let follower = cluster.others(epoch.node)[0];
    cut_power(&mut cluster, follower, 1).await;
    cluster.network.isolate(follower);
    cluster.start_nodes([follower]).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(*cluster.store(follower).aggregator().borrow(), None);
    cluster.network.repair();
    assert_eq!(cluster.agreed(None).await, epoch);
}

#[tokio::test(start_paused = true)]
async fn disk_and_memory_stay_bounded_over_many_rounds_and_restarts() {
    const ROUNDS: u64 = 400;
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_on_disks(1, payload);
        let disk = cluster.disks[&ALONE].clone();
        let mut largest = 0;
        for life in 0..3 {
            cluster.start_nodes([ALONE]).await;
            let epoch = cluster.agreed(None).await;
            for round in life * ROUNDS + 1..=(life + 1) * ROUNDS {
                cluster.put(epoch, round, bytes(round)).await.unwrap();
            }
            // With inline payloads, the Raft log also holds checkpoint bytes. It is compacted only when they
            // exceed 8 MiB, so raise the limit accordingly.
            let logged = if payload == Payload::Inline { 9 * 1024 * 1024 } else { 0 };
            let held = cluster.store(ALONE).blobs().total_bytes();
            assert!(
                held <= (logged + 2 * RETAINED * CHECKPOINT_BYTES) as u64,
                "{payload}: {held} bytes in memory"
            );
            cluster.stop(ALONE).await;
            largest = largest.max(disk.database_file().len() + disk.chunk_file().len());
            let kept =
                replication::blobs::Blobs::open(disk.image().open().unwrap()).unwrap().total_bytes() as usize;

            assert!(kept <= logged + (RETAINED + 1) * CHECKPOINT_BYTES, "{payload}: {kept} bytes of blobs");
            disk.cut_power();
        }
        let written = 3 * ROUNDS as usize * CHECKPOINT_BYTES;
        assert!(largest < 32 * 1024 * 1024 && largest < written, "{payload}: files of {largest} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_of_another_node_or_cluster_is_refused() {
    let mut alone = raft_on_disks(1, Payload::Digest).start().await;
    alone.stop(ALONE).await;
    for node in [1, 2].map(NodeId) {
        let mut cluster = raft_on_disks(2, Payload::Digest);
        cluster.disks.insert(node, alone.disks[&ALONE].image());
        let error = match cluster.try_start_nodes([node]).await {
            Err(NodeError::Storage { source, .. } | NodeError::Store(ConfigError::Storage(source))) => source,
            other => panic!("{other:?}"),
        };
        assert!(matches!(error, StorageError::OtherOwner { found: ALONE, .. }), "{error}");
        assert!(error.to_string().contains("move this store away"), "{error}");
    }
}

/// Message tags of the wire format. They are repeated here because the test builds its own frames.
const VOTE: u8 = 2;

/// What admission puts before the head of each frame: the sender's cluster, and the progress of its store.
type Stamp = Option<(ClusterId, Option<(u32, u64)>)>;

/// Requests the vote of `node` for `from` in term 5; returns whether it was granted.
async fn asks_for_a_vote(from: &Arc<dyn Transport>, stamp: Stamp, node: NodeId) -> bool {
    type Vote = (u64, Option<u64>, bool);
    let vote: Vote = (5, Some(from.local().0), false);
    let head = postcard::to_vec(&(stamp, vote, None::<u8>, false)).unwrap();
    // Retry, because requests fail until the connection to the node's previous process has closed.
    let answer = loop {
        match from.request(node, Class::Election, Frame::new(VOTE, head.clone())).await {
            Ok(answer) => break answer,
            Err(TransportError::Refused { reason, .. }) => panic!("{reason}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    let (_, _, granted, _): (Stamp, Vote, bool, Option<u8>) = postcard::from_bytes(&answer.head).unwrap();
    granted
}

#[tokio::test(start_paused = true)]
async fn a_vote_and_pushed_bytes_are_on_disk_before_they_are_answered() {
    let voter = NodeId(3);
    for seed in 0..4 {
        // The test takes the place of the other nodes before their first election.
        let mut cluster = raft_on_disks(3, Payload::Digest).start().await;
        let stamp: Stamp = cluster.node(voter).cluster_id.map(|id| (id, None));
        let mut candidates = Vec::new();
        for node in cluster.others(voter) {
            cluster.crash(node).await;
            candidates.push(cluster.network.join(node));
        }

        assert!(asks_for_a_vote(&candidates[0], stamp, voter).await);
        cut_power(&mut cluster, voter, seed).await;
        cluster.start_nodes([voter]).await;
        assert!(!asks_for_a_vote(&candidates[1], stamp, voter).await, "it voted already");

        let order = replication::testkit::solo::order(
            Digest::of(&bytes(1)),
            bytes(1).len(),
            None,
            candidates[1].local(),
        );
        let head = [&postcard::to_vec(&stamp).unwrap(), &order.head[..]].concat();
        let push = Frame::new(order.tag, head).with_segment(bytes(1));
        candidates[1].request(voter, Class::Blob, push).await.unwrap();
        cut_power(&mut cluster, voter, seed).await;
        let blobs = replication::blobs::Blobs::open(cluster.disks[&voter].open().unwrap()).unwrap();
        let found = blobs.get(Digest::of(&bytes(1))).unwrap().load().await.unwrap();
        assert_eq!(*found.bytes(), bytes(1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_group_resumes_from_one_survivor_when_the_majority_is_gone() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_on_disks(3, payload).start().await;
        let epoch = cluster.agreed(None).await;
        // Write more rounds than the store retains as checkpoints, and more than the Raft log keeps as
        // entries.
        for round in 1..=12 {
            cluster.put(epoch, round, bytes(round)).await.unwrap();
        }
        cluster.crash_all().await;
        let disk = &cluster.disks[&epoch.node];
        let storage = Storage::inline_on(disk.after_power_loss(1)).unwrap();
        let survivor = Survivor::read(&storage).await.unwrap().unwrap();
        assert_eq!(survivor.newest().unwrap().id, id(epoch, 12));
        let log = survivor.log().unwrap();
        assert_eq!((log.term, log.configurations[0].len()), (epoch.counter, 3));
        assert!(survivor.lacking().is_empty());

        let storage = Storage::inline_on(disk.clone()).unwrap();
        recover_storage(&storage, epoch.node).await.unwrap();
        storage.close().await;

        cluster.start_nodes([epoch.node]).await;
        let later = cluster.agreed(Some(epoch)).await;
        let latest = cluster.store(later.node).latest().await.unwrap().unwrap();
        assert_eq!((latest.id(), latest.parameters()), (id(epoch, 12), &bytes(12)));
        cluster.put(later, 13, bytes(13)).await.unwrap();
    }
}

#[tokio::test]
async fn an_empty_storage_has_nothing_to_recover() {
    let storage = Storage::inline_on(SimulatedDisk::default()).unwrap();
    assert!(Survivor::read(&storage).await.unwrap().is_none());
}

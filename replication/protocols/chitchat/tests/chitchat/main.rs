//! Tests specific to chitchat: its traffic, its detection time, and what happens without a majority.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

use std::time::Duration;

use chitchat_backend::Chitchat;
use replication::checkpoint::EPOCH_BOUND_KEY;
use replication::config::ElectionTimeout;
use replication::event::StoreEvent;
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, simulate_with_libraries, until};
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt, Epoch, Metadata, NodeId, Settings, StoreConfig, StoreError,
};
use tokio::time::{Instant, sleep};

/// Starts the nodes, and waits for their first epoch.
async fn start(config: StoreConfig) -> (TestCluster, Epoch) {
    let cluster = TestCluster::new(config).start().await;
    let epoch = cluster.agreed(None).await;
    assert_eq!(epoch.node, NodeId(1));
    (cluster, epoch)
}

/// Waits until all `nodes` follow one of them, and returns its epoch.
async fn epoch_of(cluster: &TestCluster, nodes: impl IntoIterator<Item = u64>) -> Epoch {
    let nodes: Vec<NodeId> = nodes.into_iter().map(NodeId).collect();
    cluster.agreed_among(&nodes, None).await
}

async fn put(cluster: &TestCluster, checkpoint: &Checkpoint) -> Result<Vec<NodeId>, StoreError> {
    Ok(cluster.store(checkpoint.id().epoch.node).put(checkpoint.clone()).await?.replicas)
}

fn suspicions(cluster: &TestCluster) -> usize {
    cluster.count(|event| matches!(event, StoreEvent::Suspected { epoch: Some(_), .. }))
}

/// Returns the mean bytes that a node has sent on its control connections, with UDP and IP headers.
fn control_bytes(cluster: &TestCluster) -> u64 {
    let lanes = cluster.transports().map(|transport| transport.traffic().control);
    lanes.map(|lane| lane.sent_bytes + 28 * lane.sent_datagrams).sum::<u64>() / cluster.running().len() as u64
}

fn config(nodes: u64, replicas: u32, seed: u64) -> StoreConfig {
    StoreConfig {
        seed,
        ..StoreConfig::new(Settings::new(Chitchat { write_quorum: replicas }), (1..=nodes).map(NodeId))
    }
}

fn checkpoint_with(epoch: Epoch, round: u64, metadata: Metadata) -> Checkpoint {
    Checkpoint::new(
        CheckpointId::of_round(round, epoch),
        parameters(round ^ epoch.counter << 32, 1000),
        metadata,
    )
}

fn checkpoint(epoch: Epoch, round: u64) -> Checkpoint {
    checkpoint_with(epoch, round, Metadata::new())
}

/// Returns the control bytes per node and second, with one write per second if `writes`.
fn traffic(nodes: u64, replicas: u32, writes: bool) -> u64 {
    const SECONDS: u64 = 20;
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = start(config(nodes, replicas, 1)).await;
        sleep(Duration::from_secs(3)).await;
        let before = control_bytes(&cluster);
        for round in 1..=SECONDS {
            let second = sleep(Duration::from_secs(1));
            if writes {
                put(&cluster, &checkpoint(epoch, round)).await.unwrap();
            }
            second.await;
        }
        assert_eq!(suspicions(&cluster), 0);
        (control_bytes(&cluster) - before) / SECONDS
    })
}

#[test]
fn a_pointer_costs_each_node_the_same_in_a_larger_cluster() {
    for nodes in [10, 30] {
        let idle = traffic(nodes, 1, false);
        // With one replica, only gossip carries the record.
        let pointer = traffic(nodes, 1, true) - idle;
        let write = traffic(nodes, nodes as u32 / 2 + 1, true) - idle;
        println!(
            "{nodes} nodes, each: {idle} B/s idle, {pointer} B per pointer, {write} B with a majority's confirmation"
        );
        assert!(pointer < 300 && write < 450);
    }
}

#[test]
fn a_failure_is_detected_near_the_middle_of_the_election_timeout() {
    for (seed, (nodes, from_ms)) in (1..).zip([(3, 200), (3, 4000), (10, 1000), (30, 1000)]) {
        simulate_with_libraries(seed, async || {
            let mut config = config(nodes, 2, seed);
            config.settings =
                config.settings.with_election_timeout(ElectionTimeout { from_ms, to_ms: 2 * from_ms });
            let heartbeat = Duration::from_nanos(config.settings.common.heartbeat_ns);
            let (cluster, epoch) = start(config).await;
            sleep(heartbeat * 10).await;

            cluster.network.pause(epoch.node);
            let begun = Instant::now();
            until("a suspicion", || suspicions(&cluster) > 0).await;
            let detected = begun.elapsed();
            assert!(
                detected.abs_diff(Duration::from_millis(from_ms * 3 / 2)) <= heartbeat,
                "{nodes} nodes: {detected:?}"
            );
            assert_eq!(
                epoch_of(&cluster, 2..=nodes).await,
                Epoch { counter: epoch.counter + 1, node: NodeId(2) }
            );
        });
    }
}

#[test]
fn a_record_that_exceeds_a_datagram_reaches_all_nodes() {
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = start(config(3, 1, 1)).await;
        let written = checkpoint_with(epoch, 1, Metadata::from([("note".into(), "x".repeat(60_000))]));
        put(&cluster, &written).await.unwrap();
        cluster.all_hold(written.digest()).await;
        assert_eq!(cluster.store(NodeId(3)).latest().await.unwrap(), Some(written));
    });
}

#[test]
fn a_returning_node_does_not_depose_the_leader() {
    for seed in 1..=5 {
        simulate_with_libraries(seed, async || {
            let (cluster, epoch) = start(config(5, 2, seed)).await;
            cluster.network.isolate(NodeId(2));
            until("a suspicion", || suspicions(&cluster) > 0).await;
            put(&cluster, &checkpoint(epoch, 1)).await.unwrap();
            cluster.network.repair();
            cluster.all_hold(checkpoint(epoch, 1).digest()).await;
            sleep(Duration::from_secs(5)).await;
            assert_eq!(epoch_of(&cluster, 1..=5).await, epoch, "seed {seed}");
        });
    }
}

#[test]
fn nodes_keep_their_leader_after_a_pause_of_all_of_them() {
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = start(config(5, 1, 1)).await;
        tokio::time::advance(Duration::from_secs(60)).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(epoch_of(&cluster, 1..=5).await, epoch);
    });
}

#[test]
fn a_leader_that_reaches_too_few_of_the_live_nodes_resigns() {
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = start(config(5, 3, 1)).await;
        for peer in 3..=5 {
            cluster.network.cut(epoch.node, NodeId(peer));
        }
        let next = epoch_of(&cluster, 2..=5).await;
        put(&cluster, &checkpoint(next, 1)).await.unwrap();
    });
}

/// Three replicas are a majority of five nodes, but not of six.
#[test]
fn two_aggregators_in_a_partition_are_reported_and_one_stays() {
    simulate_with_libraries(1, async || {
        let (mut cluster, old) = start(config(5, 3, 1)).await;
        cluster.join(NodeId(6), None).await;
        assert_eq!(epoch_of(&cluster, 1..=6).await, old);
        cluster.network.partition(&[&[4, 5, 6].map(NodeId)]);
        let new = epoch_of(&cluster, 4..=6).await;
        put(&cluster, &checkpoint(old, 1)).await.unwrap();
        put(&cluster, &checkpoint(new, 1)).await.unwrap();

        cluster.network.repair();
        assert_eq!(epoch_of(&cluster, 1..=6).await, new);
        cluster.all_hold(checkpoint(new, 1).digest()).await;
        assert_eq!(
            cluster.count(|event| *event == StoreEvent::RivalAggregators { stays: new, yields: old }),
            1
        );
    });
}

#[test]
fn the_newest_checkpoint_prevails_over_a_higher_epoch_unless_it_is_bound_to_its_epoch() {
    for (seed, is_bound) in (1..=4).zip([false, true].into_iter().cycle()) {
        simulate_with_libraries(seed, async || {
            let (cluster, old) = start(config(5, 2, seed).retaining(1)).await;
            cluster.network.partition(&[&[4, 5].map(NodeId)]);
            let new = epoch_of(&cluster, 4..=5).await;
            let metadata = is_bound.then(|| (EPOCH_BOUND_KEY.into(), String::new())).into_iter().collect();
            let ahead = checkpoint_with(old, 5, metadata);
            let behind = checkpoint(new, 1);
            put(&cluster, &ahead).await.unwrap();
            put(&cluster, &behind).await.unwrap();

            cluster.network.repair();
            sleep(Duration::from_secs(10)).await;
            cluster.all_hold(if is_bound { behind.digest() } else { ahead.digest() }).await;
            let next = put(&cluster, &checkpoint(new, 2)).await;
            assert!(
                if is_bound { next.is_ok() } else { matches!(next, Err(StoreError::Superseded { .. })) },
                "{next:?}"
            );
        });
    }
}

#[test]
fn all_nodes_end_with_the_checkpoint_of_the_leader_that_stays_although_it_has_not_written() {
    for (seed, rival_round) in (1..=4).zip([1, 2].into_iter().cycle()) {
        simulate_with_libraries(seed, async || {
            let (cluster, first) = start(config(5, 2, seed)).await;
            cluster.network.partition(&[&[2, 4].map(NodeId)]);
            let rival = epoch_of(&cluster, [2, 4]).await;
            put(&cluster, &checkpoint(rival, rival_round)).await.unwrap();
            let inherited = checkpoint(first, 2);
            put(&cluster, &inherited).await.unwrap();
            let stays = cluster.store(first.node).step_down(Some(NodeId(3))).await.unwrap();
            assert!(first < rival && rival < stays);

            cluster.network.repair();
            assert_eq!(epoch_of(&cluster, 1..=5).await, stays);
            cluster.all_hold(inherited.digest()).await;
        });
    }
}

#[test]
fn a_minority_continues_from_the_newest_checkpoint_that_still_exists() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = start(config(5, 2, 1)).await;
        put(&cluster, &checkpoint(epoch, 1)).await.unwrap();
        cluster.all_hold(checkpoint(epoch, 1).digest()).await;

        // The survivors have the time to hear of round 2, but not to fetch it.
        for survivor in [4, 5] {
            cluster.network.set_bandwidth(NodeId(survivor), 200_000);
        }
        let large =
            Checkpoint::new(CheckpointId::of_round(2, epoch), parameters(2, 4_000_000), Metadata::new());
        put(&cluster, &large).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        for node in 1..=3 {
            cluster.crash(NodeId(node)).await;
        }

        let next = epoch_of(&cluster, 4..=5).await;
        assert_eq!(cluster.store(next.node).latest().await.unwrap(), Some(checkpoint(epoch, 1)));
        assert_eq!(put(&cluster, &checkpoint(next, 2)).await.unwrap(), [4, 5].map(NodeId));
    });
}

#[test]
fn a_node_that_could_not_leave_still_counts_for_writes() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = start(config(3, 2, 1)).await;
        until("both peers", || cluster.store(NodeId(1)).candidates().len() == 2).await;
        put(&cluster, &checkpoint(epoch, 1)).await.unwrap();

        // The crash is not detected yet when the request arrives.
        cluster.crash(NodeId(3)).await;
        let refused = cluster.store(NodeId(2)).leave().await.unwrap_err();
        assert_eq!(refused, StoreError::TooFewWouldBeLeft { left: 1, needed: 2 });

        assert_eq!(put(&cluster, &checkpoint(epoch, 2)).await, Ok(vec![NodeId(1), NodeId(2)]));
    });
}

/// A node repeats its request if the answer was lost.
#[test]
fn a_node_that_has_left_is_not_refused_when_it_asks_again() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = start(config(3, 2, 1)).await;
        let leader = cluster.store(epoch.node).clone();
        until("both peers", || leader.candidates().len() == 2).await;
        cluster.store(NodeId(2)).leave().await.unwrap();

        cluster.crash(NodeId(3)).await;
        until("the crash to be detected", || leader.candidates().is_empty()).await;
        assert_eq!(cluster.store(NodeId(2)).leave().await, Ok(()));
    });
}

#[test]
fn failed_writes_do_not_displace_the_last_acknowledged_checkpoint() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = start(config(3, 2, 1).retaining(1)).await;
        put(&cluster, &checkpoint(epoch, 1)).await.unwrap();
        for node in 2..=3 {
            cluster.crash(NodeId(node)).await;
        }

        for round in 2..=4 {
            put(&cluster, &checkpoint(epoch, round)).await.unwrap_err();
            let held = cluster.store(NodeId(1)).held().map(|held| held.digest);
            assert_eq!(held, Some(checkpoint(epoch, 1).digest()), "after round {round}");
        }
    });
}

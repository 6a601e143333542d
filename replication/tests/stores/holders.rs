//! Tests stores that keep the bytes on a few holders, however many nodes vote.

use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Raft, RaftSubset};
use replication::backend::AnyOptions;
use replication::checkpoint::Holders;
use replication::config::Delivery;
use replication::event::StoreEvent;
use replication::store::Survivor;
use replication::testkit::TestCluster;
use replication::testkit::cluster::five_nodes;
use replication::testkit::conformance::{parameters, simulate, until};
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt as _, Epoch, Metadata, NodeId, Receipt, StoreConfig,
    StoreError,
};
use storage::{DiskFault, SimulatedDisk};
use tokio::time::Instant;
use transport::Lane;
use transport::channel::LinkSpec;

const BYTES: usize = 400_000;

fn backends() -> [AnyOptions; 4] {
    [
        Raft.into(),
        RaftSubset { voters: 5 }.into(),
        Gossip { write_quorum: 4, suspicion: Thousandths(6000) }.into(),
        Chitchat { write_quorum: 4 }.into(),
    ]
}

/// Returns the configuration of seven nodes, which retain two checkpoints.
fn seven(options: impl Into<AnyOptions>, replicas: u32) -> StoreConfig {
    let mut config = five_nodes(options, 1).retaining(2);
    config.nodes = (1..=7).map(NodeId).collect();
    config.settings = config.settings.with_replicas(replicas);
    config
}

/// Runs `test` with the epoch of the first leader. The nodes have disks, and one copy takes 40 ms.
fn run(config: StoreConfig, test: impl AsyncFnOnce(&mut TestCluster, Epoch)) {
    println!("{}", config.settings.describe());
    let link = LinkSpec {
        delay: Duration::from_millis(1),
        bandwidth_bytes_per_s: Some(10_000_000),
        ..LinkSpec::default()
    };
    simulate(1, async {
        let mut cluster = TestCluster::new(config).with_link(link).with_disks().start().await;
        let epoch = cluster.agreed(None).await;
        test(&mut cluster, epoch).await;
    });
}

fn on_every_backend(replicas: u32, test: impl AsyncFn(&mut TestCluster, Epoch)) {
    for options in backends() {
        run(seven(options, replicas), &test);
    }
}

async fn put(cluster: &TestCluster, epoch: Epoch, round: u64, suggested: &[NodeId]) -> Receipt {
    let checkpoint =
        Checkpoint::new(CheckpointId::of_round(round, epoch), parameters(round, BYTES), Metadata::new());
    let checkpoint = checkpoint.with_holders(Holders::Preferably(suggested.to_vec()));
    cluster.store(epoch.node).put(checkpoint).await.unwrap()
}

/// Returns the running nodes that have the bytes.
fn copies(cluster: &TestCluster, receipt: &Receipt) -> Vec<NodeId> {
    cluster.running().into_iter().filter(|node| cluster.store(*node).holds(receipt.digest)).collect()
}

#[test]
fn only_the_holders_get_the_bytes_and_keep_them_while_they_are_retained() {
    on_every_backend(3, async |cluster, epoch| {
        let mut receipts = Vec::new();
        for (round, suggested) in (1..).zip(cluster.others(epoch.node).chunks(2)) {
            let receipt = put(cluster, epoch, round, suggested).await;
            assert!(
                suggested.iter().chain([&epoch.node]).all(|node| receipt.replicas.contains(node)),
                "{receipt:?}"
            );
            assert_eq!(copies(cluster, &receipt), receipt.replicas);
            receipts.push(receipt);
        }
        until("round 1 to be released", || copies(cluster, &receipts[0]).is_empty()).await;
        assert_eq!(copies(cluster, &receipts[1]), receipts[1].replicas);

        let frames = cluster.transports().flat_map(|transport| transport.traffic().frames);
        let bulk = frames.filter(|(class, _)| class.lane() == Lane::Bulk);
        let sent_bytes: u64 = bulk.map(|(_, count)| count.sent_bytes).sum();
        assert_eq!(sent_bytes / BYTES as u64, 6, "two copies of each round");
    });
}

#[test]
fn a_dead_slow_or_hung_holder_is_replaced_during_the_put() {
    for (delivery, fault) in
        Delivery::ALL.into_iter().flat_map(|it| [(it, "dead"), (it, "slow"), (it, "hung")])
    {
        let mut config = seven(Raft, 3);
        config.settings.common.delivery = delivery;
        run(config, async |cluster, epoch| {
            let bad = cluster.others(epoch.node)[0];
            match fault {
                "dead" => cluster.crash(bad).await,
                "slow" => cluster.network.set_bandwidth(bad, 20_000),
                _ => cluster.disks[&bad].set_fault(Some(DiskFault::Hung)),
            }

            let begun = Instant::now();
            let receipt = put(cluster, epoch, 1, &[bad]).await;
            assert!(begun.elapsed() < Duration::from_secs(2), "{delivery}, {fault}: {:?}", begun.elapsed());
            assert!(receipt.replicas.len() == 3 && !receipt.replicas.contains(&bad), "{receipt:?}");
        });
    }
}

#[test]
fn copies_are_restored_after_failures_and_released_when_their_holders_return() {
    on_every_backend(3, async |cluster, epoch| {
        let suggested = &cluster.others(epoch.node)[..2];
        let receipts = [put(cluster, epoch, 1, suggested).await, put(cluster, epoch, 2, suggested).await];
        let have_three =
            |cluster: &TestCluster| receipts.iter().all(|receipt| copies(cluster, receipt).len() == 3);

        cluster.crash(epoch.node).await;
        cluster.crash(suggested[0]).await;
        assert_eq!(cluster.latest().await.unwrap().digest(), receipts[1].digest);
        until("the copies to be restored", || have_three(cluster)).await;

        cluster.start_nodes([epoch.node, suggested[0]]).await;
        until("the surplus to be released", || have_three(cluster)).await;
    });
}

#[test]
fn a_holder_passes_its_copies_on_before_it_leaves() {
    on_every_backend(2, async |cluster, epoch| {
        let holder = cluster.others(epoch.node)[0];
        let receipt = put(cluster, epoch, 1, &[holder]).await;
        cluster.network.set_bandwidth(holder, 100_000);
        for node in [holder, epoch.node] {
            cluster.leave(node).await;
            assert!(copies(cluster, &receipt).len() >= 2, "after node {node}");
        }
    });
}

#[test]
fn with_too_few_nodes_none_may_leave_and_no_put_succeeds() {
    run(seven(Raft, 7), async |cluster, epoch| {
        let follower = cluster.others(epoch.node)[0];
        let too_few = StoreError::TooFewWouldBeLeft { left: 6, needed: 7 };
        assert_eq!(cluster.store(follower).leave().await, Err(too_few.clone()));
        assert_eq!(cluster.store(epoch.node).remove(follower).await, Err(too_few));
        put(cluster, epoch, 1, &[]).await;

        cluster.crash(follower).await;
        let refusal = cluster.put(epoch, 2, parameters(2, BYTES)).await;
        assert!(matches!(refusal, Err(StoreError::Unavailable { .. })), "{refusal:?}");
        cluster.start_nodes([follower]).await;
        assert_eq!(put(cluster, epoch, 2, &[]).await.replicas.len(), 7);
    });
}

#[test]
fn a_node_that_has_lost_its_vote_is_not_refused_its_departure() {
    run(seven(Raft, 6), async |cluster, epoch| {
        let others = cluster.others(epoch.node);
        let leaver = cluster.store(others[0]).clone();
        let leader = cluster.store(epoch.node).clone();
        let failure = async {
            until("the removal", || !leader.status().voters.contains(&others[0])).await;
            cluster.crash(others[1]).await;
        };
        let (left, ()) = tokio::join!(leaver.leave(), failure);
        assert_eq!(left, Ok(()));
    });
}

#[test]
fn a_holder_that_has_died_since_the_last_write_of_the_same_bytes_does_not_count() {
    run(seven(Raft, 7), async |cluster, epoch| {
        put(cluster, epoch, 1, &[]).await;
        cluster.store(cluster.others(epoch.node)[0]).close().await;
        assert!(cluster.put(epoch, 2, parameters(1, BYTES)).await.is_err());
    });
}

#[test]
fn a_checkpoint_is_lost_only_once_all_its_holders_have_returned_without_it() {
    run(seven(Raft, 2), async |cluster, epoch| {
        let others = cluster.others(epoch.node);
        // Nobody waits for a node that has left.
        cluster.leave(others[5]).await;
        let first = put(cluster, epoch, 1, &others[..1]).await;
        let second = put(cluster, epoch, 2, &others[1..2]).await;
        for node in &second.replicas {
            cluster.crash(*node).await;
            cluster.disks.insert(*node, SimulatedDisk::default());
        }

        let leader = cluster.store(cluster.agreed(Some(epoch)).await.node).clone();
        for node in &second.replicas {
            assert_eq!(leader.latest().await, Err(StoreError::Missing { digest: second.digest }));
            cluster.start_nodes([*node]).await;
        }
        assert_eq!(leader.latest().await, Err(StoreError::Lost { id: second.id }));
        assert_eq!(cluster.count(|event| *event == StoreEvent::CheckpointLost { id: second.id }), 1);
        assert_eq!(leader.get(first.id).await.unwrap().unwrap().digest(), first.digest);
    });
}

#[test]
fn a_holder_without_a_vote_keeps_its_copy_through_a_power_cut() {
    run(seven(RaftSubset { voters: 3 }, 2), async |cluster, epoch| {
        let voters = cluster.store(epoch.node).status().voters;
        let holder = cluster.running().into_iter().find(|node| !voters.contains(node)).unwrap();
        let receipt = put(cluster, epoch, 1, &[holder]).await;

        cluster.crash(holder).await;
        cluster.start_nodes([holder]).await;
        assert_eq!(cluster.store(holder).held().map(|held| held.id), Some(receipt.id));
    });
}

#[test]
fn a_stopped_store_offers_only_the_checkpoints_that_it_holds() {
    run(seven(Raft, 2), async |cluster, epoch| {
        let others = cluster.others(epoch.node);
        let first = put(cluster, epoch, 1, &others[..1]).await;
        let second = put(cluster, epoch, 2, &others[1..2]).await;
        until("both records", || cluster.store(others[0]).known().len() == 2).await;
        cluster.stop(others[0]).await;

        let survivor =
            Survivor::read(&cluster.disks[&others[0]].image().open().unwrap()).await.unwrap().unwrap();
        assert_eq!(survivor.newest().map(|held| held.digest), Some(first.digest));
        assert_eq!(survivor.lacking()[0].digest, second.digest);
        assert!(survivor.bytes(first.digest).is_some());
    });
}

#[test]
fn old_checkpoints_follow_a_change_of_the_setting() {
    run(seven(Raft, 2), async |cluster, epoch| {
        let receipt = put(cluster, epoch, 1, &[]).await;
        for (replicas, expected) in [(Some(4), 4), (Some(3), 3), (None, 7)] {
            cluster.crash_all().await;
            cluster.config.settings.common.replicas = replicas;
            cluster.start_nodes(cluster.config.nodes.clone()).await;
            until("the new number of copies", || copies(cluster, &receipt).len() == expected).await;
        }
    });
}

#[test]
fn a_full_disk_makes_no_other_node_keep_refused_bytes_and_still_allows_a_rollback() {
    run(seven(Raft, 7), async |cluster, epoch| {
        put(cluster, epoch, 1, &[]).await;
        put(cluster, epoch, 2, &[]).await;
        let [full, other, ..] = cluster.others(epoch.node)[..] else { unreachable!() };
        cluster.disks[&full].limit_chunk_file(Some(0));

        let refusal = cluster.put(epoch, 3, parameters(3, BYTES)).await;
        assert!(matches!(refusal, Err(StoreError::DiskFull { .. })), "{refusal:?}");
        until("the bytes to go", || cluster.store(other).blobs().total_bytes() < 3 * BYTES as u64).await;
        cluster.put(epoch, 3, parameters(1, BYTES)).await.unwrap();
    });
}

#[test]
fn a_removal_lasts_while_copies_move_and_a_failed_one_changes_nothing() {
    run(seven(Raft, 6), async |cluster, epoch| {
        let others = cluster.others(epoch.node);
        let [holder, .., spare] = others[..] else { unreachable!() };
        put(cluster, epoch, 1, &others[..5]).await;

        cluster.disks[&spare].limit_chunk_file(Some(0));
        cluster.store(epoch.node).remove(holder).await.unwrap_err();
        let receipt = put(cluster, epoch, 2, &others[..5]).await;
        assert!(receipt.replicas.contains(&holder));

        // A simulated disk cannot report its free space, so the node only notices it after a restart.
        cluster.disks[&spare].limit_chunk_file(None);
        cluster.stop(spare).await;
        cluster.start_nodes([spare]).await;
        cluster.network.set_bandwidth(spare, 10_000);
        cluster.store(epoch.node).remove(holder).await.unwrap();
        assert!(cluster.store(spare).holds(receipt.digest));
    });
}

#[test]
fn in_a_small_cluster_a_new_node_counts_only_once_it_votes() {
    run(seven(Raft, 8), async |cluster, epoch| {
        let new = NodeId(8);
        drop(cluster.network.join(new));
        cluster.network.crash(new);
        assert_eq!(put(cluster, epoch, 1, &[]).await.replicas.len(), 7);

        cluster.join(new, None).await;
        until("its vote", || cluster.store(epoch.node).candidates().contains(&new)).await;
        assert_eq!(put(cluster, epoch, 2, &[]).await.replicas.len(), 8);
    });
}

//! Tests that dead voters lose their vote and get it back, and that slow nodes give way, on the simulated network in
//! virtual time. `tests/simulation` tests the same under random faults.

use std::time::Duration;

use futures_util::future::join_all;
use raft::{Raft, RaftSubset};
use replication::config::Autopilot;
use replication::net::wire;
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt as _, Metadata, NodeId, Settings, StoreConfig, StoreError,
};
use tokio::time::{Instant, sleep};
use transport::{Class, Frame};

const GRACE: Duration = Duration::from_secs(10);

/// Returns the backends in which all of `nodes` nodes vote, with the autopilot.
fn backends(nodes: u64) -> [Settings; 4] {
    let named = |name| Settings::named(name, nodes).unwrap();
    [named("raft"), Settings::new(RaftSubset { voters: nodes as u32 }), named("gossip"), named("ledger")]
        .map(|settings| settings.with_voter_grace(GRACE))
}

async fn start(nodes: u64, settings: Settings) -> TestCluster {
    println!("{}", settings.describe());
    let config = StoreConfig::new(settings, (1..=nodes).map(NodeId));
    let cluster = TestCluster::new(config).start().await;
    put(&cluster).await.unwrap();
    cluster
}

fn voters_of(cluster: &TestCluster) -> Vec<NodeId> {
    cluster.epoch().map(|epoch| cluster.store(epoch.node).status().voters).unwrap_or_default()
}

async fn put(cluster: &TestCluster) -> Result<(), StoreError> {
    put_bytes(cluster, 20_000).await
}

/// Writes the next round, after checking that the leader has the previous one.
async fn put_bytes(cluster: &TestCluster, bytes: usize) -> Result<(), StoreError> {
    let epoch = cluster.await_epoch(None).await;
    let round = cluster.next_round();
    let latest = cluster.store(epoch.node).latest().await?;
    assert_eq!(latest.map(|latest| latest.id()), cluster.acknowledged().pop());
    cluster.put(epoch, round, parameters(round, bytes)).await?;
    Ok(())
}

fn follower_of(cluster: &TestCluster) -> NodeId {
    cluster.others(leader_of(cluster))[0]
}

async fn await_voters(cluster: &TestCluster, voters: Vec<NodeId>) {
    until(&format!("the voters {voters:?}"), || voters_of(cluster) == voters).await;
}

#[tokio::test(start_paused = true)]
async fn a_fleet_shrinks_below_its_first_majority_and_grows_again() {
    for settings in backends(11) {
        let mut cluster = start(11, settings).await;
        for step in 0..7 {
            let node = if step % 3 == 1 { cluster.epoch().unwrap().node } else { follower_of(&cluster) };
            let since = Instant::now();
            cluster.cut_off(node);
            await_voters(&cluster, cluster.reachable()).await;
            assert!(since.elapsed() + Duration::from_millis(250) > GRACE, "{:?}", since.elapsed());
            put(&cluster).await.unwrap();
        }
        // Seven of the eleven nodes reach each other, but know too old a membership to elect a leader.
        sleep(3 * GRACE).await;
        for node in cluster.running().iter().filter(|node| !cluster.reachable().contains(node)) {
            let store = cluster.store(*node);
            let own = store.aggregator().borrow().filter(|epoch| epoch.node == *node);
            let Some(epoch) = own else { continue };
            let checkpoint =
                Checkpoint::new(CheckpointId::of_round(100, epoch), parameters(100, 100), Metadata::new());
            assert!(store.put(checkpoint).await.is_err(), "node {node} acknowledges a write");
        }

        let mut remained = cluster.reachable();
        cluster.repair();
        await_voters(&cluster, cluster.reachable()).await;
        // The nodes that returned have the checkpoints, and can carry on without those that had remained.
        while let Some(node) = remained.pop() {
            cluster.cut_off(node);
            await_voters(&cluster, cluster.reachable()).await;
        }
        put(&cluster).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_voters_do_not_shrink_below_the_minimum() {
    for mut settings in backends(7) {
        settings.common.autopilot = settings.common.autopilot.map(|on| Autopilot { min_voters: 6, ..on });
        let mut cluster = start(7, settings).await;
        for _ in 0..2 {
            cluster.cut_off(follower_of(&cluster));
        }
        sleep(6 * GRACE).await;
        assert_eq!(voters_of(&cluster).len(), 6);
        put(&cluster).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_does_not_demote_the_majority() {
    for settings in backends(6) {
        let mut cluster = start(6, settings).await;
        let leader = cluster.epoch().unwrap().node;
        for _ in 0..3 {
            cluster.cut_off(follower_of(&cluster));
        }
        sleep(6 * GRACE).await;
        assert_eq!(cluster.store(leader).status().voters.len(), 6);
    }
}

#[tokio::test(start_paused = true)]
async fn dead_voters_keep_their_vote_without_the_autopilot() {
    let mut raft = Settings::new(Raft);
    raft.common.autopilot = None;
    for settings in [raft, Settings::named("ledger", 5).unwrap()] {
        let mut cluster = start(5, settings).await;
        cluster.cut_off(follower_of(&cluster));
        sleep(6 * GRACE).await;
        assert_eq!(voters_of(&cluster).len(), 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_does_not_get_its_vote_back() {
    for settings in backends(6) {
        let mut cluster = start(6, settings).await;
        let demoted = follower_of(&cluster);
        cluster.cut_off(demoted);
        await_voters(&cluster, cluster.reachable()).await;
        let leader = cluster.epoch().unwrap().node;
        let voter = follower_of(&cluster);
        for node in [demoted, voter] {
            cluster.store(leader).remove(node).await.unwrap();
        }
        let voters = voters_of(&cluster);
        cluster.repair();
        sleep(6 * GRACE).await;
        assert_eq!((voters_of(&cluster), voters.len()), (voters, 4));
    }
}

/// Returns a cluster with the fewest voters that `backend` allows, and the demoted node, which is still cut off.
async fn with_one_demoted(backend: &str) -> (TestCluster, NodeId) {
    let nodes = if backend == "ledger" { 5 } else { 4 };
    let settings = backends(nodes).into_iter().find(|settings| settings.description().name == backend);
    let mut cluster = start(nodes, settings.unwrap()).await;
    let demoted = follower_of(&cluster);
    cluster.cut_off(demoted);
    await_voters(&cluster, cluster.reachable()).await;
    (cluster, demoted)
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_beside_a_dead_voter_never_takes_the_quorum_with_it() {
    for backend in ["raft", "raft-subset", "gossip", "ledger"] {
        for stays_s in [3, 7, 12, 30] {
            let (mut cluster, visitor) = with_one_demoted(backend).await;
            let dead = follower_of(&cluster);
            cluster.repair();
            cluster.cut_off(dead);
            sleep(Duration::from_secs(stays_s)).await;
            if stays_s == 30 {
                assert_eq!(voters_of(&cluster), cluster.reachable(), "it has taken the dead voter's place");
            }

            cluster.cut_off(visitor);
            put(&cluster).await.unwrap();
            cluster.repair();
            await_voters(&cluster, cluster.reachable()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_dies_just_before_a_promotion_prevents_it() {
    for backend in ["raft", "gossip", "ledger"] {
        let (mut cluster, visitor) = with_one_demoted(backend).await;
        let dead = follower_of(&cluster);
        cluster.repair();
        sleep(GRACE - Duration::from_millis(100)).await;

        cluster.cut_off(dead);
        sleep(GRACE / 2).await;
        cluster.cut_off(visitor);
        put(&cluster).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn five_voters_survive_a_death_every_four_seconds() {
    let cluster = start(9, Settings::new(RaftSubset { voters: 5 })).await;
    for voter in leading_voters(&cluster, 5).split_off(1) {
        cluster.network.crash(voter);
        sleep(Duration::from_secs(4)).await;
    }
    put(&cluster).await.unwrap();
}

const SLOW_BYTES_PER_S: u64 = 125_000;
const FAST_BYTES_PER_S: u64 = 12_500_000;
/// Long enough for a leader and its successor to check the links.
const TWO_CHECKS: Duration = Duration::from_secs(120);

/// Gives the `slow` nodes 1 Mbit/s and the others 100, and announces checkpoints of 4 MB.
fn slow_down(cluster: &TestCluster, slow: &[NodeId]) {
    for node in &cluster.running() {
        cluster
            .network
            .set_bandwidth(*node, if slow.contains(node) { SLOW_BYTES_PER_S } else { FAST_BYTES_PER_S });
        cluster.store(*node).expect_writes(4_000_000);
    }
}

fn leader_of(cluster: &TestCluster) -> NodeId {
    cluster.epoch().unwrap().node
}

/// Returns `count` voters, starting with the leader.
fn leading_voters(cluster: &TestCluster, count: usize) -> Vec<NodeId> {
    let mut voters = voters_of(cluster);
    voters.sort_by_key(|node| *node != leader_of(cluster));
    voters[..count].to_vec()
}

fn bulk_bytes(cluster: &TestCluster) -> u64 {
    cluster.transports().map(|transport| transport.traffic().bulk.sent_bytes).sum()
}

/// Returns the settings of a backend with few heartbeats, so that minutes pass quickly.
fn unhurried(settings: Settings) -> Settings {
    settings.with_heartbeat_ms(450).with_voter_grace(GRACE)
}

fn raft() -> Settings {
    unhurried(Settings::new(Raft))
}

#[tokio::test(start_paused = true)]
async fn slow_nodes_give_way_until_a_quorum_is_fast_and_vote_again_once_they_recover() {
    for (name, voters) in [("raft", 5), ("gossip", 5), ("ledger", 4)] {
        let cluster = start(6, unhurried(Settings::named(name, 6).unwrap())).await;
        let slow = leading_voters(&cluster, 3);
        slow_down(&cluster, &slow);
        sleep(TWO_CHECKS).await;

        let epoch = cluster.epoch();
        assert!(!slow.contains(&leader_of(&cluster)));
        assert_eq!(voters_of(&cluster).len(), voters);
        assert_eq!(voters_of(&cluster).iter().filter(|voter| !slow.contains(voter)).count(), 3);
        let begun = Instant::now();
        put_bytes(&cluster, 1_000_000).await.unwrap();
        assert!(begun.elapsed() < Duration::from_secs(4), "a copy for a slow node takes 8 s");

        slow_down(&cluster, &[]);
        sleep(Duration::from_secs(600)).await;
        await_voters(&cluster, cluster.reachable()).await;
        assert_eq!(cluster.epoch(), epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_voter_stays_while_the_cluster_needs_it_to_survive_a_failure() {
    let all_vote = (Settings::new(Raft), 5, 2);
    let three_vote = (Settings::new(RaftSubset { voters: 3 }), 3, 1);
    for (settings, count, slow) in [all_vote, three_vote] {
        let mut cluster = start(5, unhurried(settings).with_voter_grace(2 * TWO_CHECKS)).await;
        let before = voters_of(&cluster);
        let voters = leading_voters(&cluster, count);
        cluster.cut_off(voters[count - 1]);
        slow_down(&cluster, &voters[1..=slow]);

        sleep(TWO_CHECKS).await;
        assert_eq!(voters_of(&cluster), before);
    }
}

#[tokio::test(start_paused = true)]
async fn fast_spares_replace_slow_voters() {
    let cluster = start(6, unhurried(Settings::new(RaftSubset { voters: 3 }))).await;
    let slow = voters_of(&cluster);
    slow_down(&cluster, &slow);
    sleep(TWO_CHECKS).await;

    let fast: Vec<NodeId> = cluster.reachable().into_iter().filter(|node| !slow.contains(node)).collect();
    assert_eq!(voters_of(&cluster), fast);
    put(&cluster).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dead_voter_is_not_replaced_by_a_spare_that_turns_out_to_be_slow() {
    let mut cluster = start(5, unhurried(Settings::new(RaftSubset { voters: 3 }))).await;
    slow_down(&cluster, &[NodeId(4)]);
    put_bytes(&cluster, 12_000_000).await.unwrap();
    cluster.cut_off(follower_of(&cluster));

    // Node 4 is the first choice, and would need 96 s to catch up.
    sleep(Duration::from_secs(80)).await;
    assert!(voters_of(&cluster).contains(&NodeId(5)), "{:?}", voters_of(&cluster));
}

#[tokio::test(start_paused = true)]
async fn equally_slow_links_cost_one_probe_per_node_and_change_nothing() {
    let cluster = start(9, raft()).await;
    let epoch = cluster.epoch();
    let bytes_before = bulk_bytes(&cluster);
    slow_down(&cluster, &cluster.reachable());
    sleep(TWO_CHECKS).await;

    assert_eq!((cluster.epoch(), voters_of(&cluster)), (epoch, cluster.reachable()));
    let per_node = (bulk_bytes(&cluster) - bytes_before) / 9;
    assert!((32_000..50_000).contains(&per_node), "{per_node}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_stays_if_it_was_named_or_links_are_ignored() {
    let named = start(3, raft()).await;
    named.store(leader_of(&named)).step_down(Some(follower_of(&named))).await.unwrap();
    let mut settings = raft();
    settings.common.ignore_links = true;

    for cluster in [named, start(3, settings).await] {
        let epoch = cluster.epoch();
        slow_down(&cluster, &[leader_of(&cluster)]);
        sleep(TWO_CHECKS).await;
        assert_eq!(cluster.epoch(), epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_moves_leadership_to_a_fit_node_and_no_vote_without_the_autopilot() {
    let mut settings = raft();
    settings.common.autopilot = None;
    for fit_place in [3, 4] {
        let cluster = start(5, settings.clone()).await;
        let nodes = leading_voters(&cluster, 5);
        nodes[..3].iter().for_each(|node| cluster.network.set_bandwidth(*node, SLOW_BYTES_PER_S));
        cluster.running().iter().for_each(|node| cluster.store(*node).set_fit(*node == nodes[fit_place]));
        sleep(GRACE).await;

        put_bytes(&cluster, 1_000_000).await.unwrap();
        sleep(TWO_CHECKS).await;
        assert_eq!((leader_of(&cluster), voters_of(&cluster)), (nodes[fit_place], cluster.reachable()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_link_is_only_busy_stays() {
    let cluster = start(6, raft()).await;
    let epoch = cluster.epoch();
    slow_down(&cluster, &[]);
    cluster
        .reachable()
        .into_iter()
        .for_each(|node| cluster.network.set_bandwidth(node, 4 * SLOW_BYTES_PER_S));

    let leader = cluster.transport(leader_of(&cluster));
    let load = async |peer| loop {
        let frame = Frame::new(wire::PROBE, Vec::new()).with_segment(vec![0; 200_000].into());
        leader.request(peer, Class::Blob, frame).await.unwrap();
    };
    let loads = join_all(leader.peers().into_iter().map(load));
    assert!(tokio::time::timeout(3 * TWO_CHECKS, loads).await.is_err());
    assert_eq!(cluster.epoch(), epoch);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_slows_down_gives_way_although_earlier_checks_found_nothing() {
    let cluster = start(3, raft()).await;
    let leader = leader_of(&cluster);
    cluster.running().iter().for_each(|node| cluster.network.set_bandwidth(*node, 800_000));
    for _ in 0..3 {
        put_bytes(&cluster, 1_000_000).await.unwrap();
        sleep(Duration::from_secs(10)).await;
    }

    cluster.network.set_bandwidth(leader, 40_000);
    put_bytes(&cluster, 1_000_000).await.unwrap();
    sleep(TWO_CHECKS).await;
    assert_ne!(leader_of(&cluster), leader);
}

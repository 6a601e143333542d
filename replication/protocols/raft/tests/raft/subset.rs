//! Tests of `raft-subset`: the choice of voters, storage and reads on the other nodes, and the replacement of
//! unreachable voters. They run on the seeded network in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::{LogSize, RaftProtocol, RaftSubset};
use replication::config::{ElectionTimeout, Payload};
use replication::event::StoreEvent;
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt as _, Digest, Epoch, Metadata, NodeError, NodeId, Phase,
    Settings, Slot, StoreConfig,
};
use transport::{Class, Frame, TransportError};

/// Size in bytes of the CIFAR-10 model of Dautov and Husom (2024).
const CHECKPOINT_BYTES: usize = 248_024;
const GRACE: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(120);

fn config(nodes: u64, voters: u32, payload: Payload, seed: u64) -> StoreConfig {
    let settings = Settings::new(RaftSubset { voters })
        .with_voter_grace(GRACE)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

fn id(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

fn set<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
    nodes.map(NodeId).into()
}

/// Starts a cluster with three voters. Nodes with higher IDs are ranked as more suitable, so in a cluster
/// of seven the voters are 5, 6 and 7.
async fn start(nodes: u64, payload: Payload, seed: u64) -> TestCluster {
    TestCluster::new(config(nodes, 3, payload, seed)).ranked().start().await
}

async fn put(cluster: &TestCluster, epoch: Epoch, round: u64) -> Digest {
    cluster.put(epoch, round, parameters(round, CHECKPOINT_BYTES)).await.unwrap().digest
}

/// All reported replacements of voters: the removed one, the added one, and the resulting voters.
fn changes(cluster: &TestCluster) -> Vec<(Option<NodeId>, Option<NodeId>, Vec<NodeId>)> {
    let mut changes = Vec::new();
    for seen in cluster.events() {
        if let StoreEvent::VotersChanged { lost: Some(lost), joined, voters } = seen.event {
            changes.push((Some(lost), joined, voters));
        }
    }
    changes
}

/// Returns the bytes that all nodes have sent on the replication plane, including message headers.
fn sent_bytes(cluster: &TestCluster) -> u64 {
    let traffics = cluster.transports().map(|transport| transport.traffic());
    traffics.flat_map(|traffic| traffic.frames).map(|(_, count)| count.sent_bytes).sum()
}

fn count_suspicions(cluster: &TestCluster) -> usize {
    cluster.count(|event| matches!(event, StoreEvent::Suspected { .. }))
}

/// Returns one of the voters 5, 6 and 7 that is not the leader of `epoch`.
fn follower(epoch: Epoch) -> NodeId {
    (5..=7).map(NodeId).find(|node| *node != epoch.node).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_most_suitable_nodes_vote_and_the_others_only_read() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = start(7, payload, 1).await;
        let epoch = cluster.agreed(None).await;
        assert!((5..=7).contains(&epoch.node.0), "{epoch}");
        let mut newest = Digest::of(b"none");
        for round in 1..=3 {
            newest = put(&cluster, epoch, round).await;
        }
        until("voters hold", || cluster.replicas(newest) == set([5, 6, 7])).await;
        for node in 1..=7 {
            let latest = cluster.store(NodeId(node)).latest().await.unwrap().unwrap();
            assert_eq!((latest.id(), latest.digest()), (id(epoch, 3), newest), "node {node}");
            let first = cluster.store(NodeId(node)).get(id(epoch, 1)).await.unwrap().unwrap();
            assert_eq!(*first.parameters(), parameters(1, CHECKPOINT_BYTES), "node {node}");
            assert_eq!(cluster.store(NodeId(node)).get(id(epoch, 9)).await, Ok(None), "node {node}");
        }
        for node in 1..=4 {
            assert_eq!(cluster.store(NodeId(node)).held(), None, "node {node}");
            assert_eq!(
                (
                    cluster.store(NodeId(node)).blobs().total_bytes(),
                    cluster.node(NodeId(node)).protocol::<RaftProtocol>().unwrap().log_size()
                ),
                (0, LogSize::default())
            );
        }
        let guarantees = cluster.store(NodeId(1)).guarantees();
        assert_eq!((guarantees.tolerated_losses, guarantees.fails_over), (1, true));
        let name = format!("raft-subset (3 of 7 voters, {payload})");
        assert_eq!(cluster.store(NodeId(1)).to_string(), name);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_voter_is_replaced_and_acknowledged_checkpoints_survive() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = start(7, payload, 2).await;
        let epoch = cluster.agreed(None).await;
        for round in 1..=5 {
            put(&cluster, epoch, round).await;
        }
        let lost = follower(epoch);
        cluster.crash(lost).await;
        until("replaced", || !changes(&cluster).is_empty()).await;
        let voters: BTreeSet<NodeId> = set([4, 5, 6, 7]).into_iter().filter(|node| *node != lost).collect();
        let change = (Some(lost), Some(NodeId(4)), voters.iter().copied().collect());
        assert_eq!(changes(&cluster), [change]);
        assert_eq!(*cluster.store(NodeId(1)).aggregator().borrow(), Some(epoch), "the leader stays");

        let newest = put(&cluster, epoch, 6).await;
        until("the new voter holds", || cluster.replicas(newest) == voters).await;
        cluster.crash(epoch.node).await;
        let next = cluster.agreed(Some(epoch)).await;
        assert!(voters.contains(&next.node), "{next}");
        for node in cluster.running() {
            assert_eq!(cluster.store(node).latest().await.unwrap().unwrap().digest(), newest);
        }
        for round in 1..=6 {
            let found = cluster.store(NodeId(4)).get(id(epoch, round)).await.unwrap().unwrap();
            assert_eq!(*found.parameters(), parameters(round, CHECKPOINT_BYTES));
        }
        // Wait until another node has replaced the crashed leader as a voter. With three live voters again,
        // the group can then survive the crash of its new leader.
        until("the leader is replaced", || {
            changes(&cluster).iter().any(|change| change.0 == Some(epoch.node))
        })
        .await;
        let third = put(&cluster, next, 7).await;
        cluster.crash(next.node).await;
        let last = cluster.agreed(Some(next)).await;
        assert_eq!(cluster.store(last.node).latest().await.unwrap().unwrap().digest(), third);
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_returns_in_time_stays() {
    let cluster = start(5, Payload::Inline, 3).await;
    let epoch = cluster.agreed(None).await;
    put(&cluster, epoch, 1).await;
    let away = (3..=5).map(NodeId).find(|node| *node != epoch.node).unwrap();
    for round in 2..=4 {
        cluster.network.isolate(away);
        tokio::time::sleep(GRACE - Duration::from_millis(500)).await;
        cluster.network.repair();
        let newest = put(&cluster, epoch, round).await;
        until("it holds the newest", || cluster.replicas(newest).contains(&away)).await;
    }
    tokio::time::sleep(2 * GRACE).await;
    assert_eq!(changes(&cluster), []);
    assert_eq!(cluster.agreed(None).await, epoch);
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_returns_too_late_causes_no_election_and_reads_like_the_others() {
    for (seed, payload) in [(4, Payload::Inline), (5, Payload::Digest)] {
        let cluster = start(7, payload, seed).await;
        let epoch = cluster.agreed(None).await;
        put(&cluster, epoch, 1).await;
        let lost = follower(epoch);
        cluster.network.isolate(lost);
        until("replaced", || !changes(&cluster).is_empty()).await;
        let newest = put(&cluster, epoch, 2).await;
        cluster.network.repair();
        let returned = cluster.store(lost);
        until("it learns that it no longer votes", || returned.held().is_none()).await;
        let suspicions = count_suspicions(&cluster);
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(count_suspicions(&cluster), suspicions, "it starts no election");
        assert_eq!(cluster.agreed(None).await, epoch);
        let latest = returned.latest().await.unwrap().unwrap();
        assert_eq!((latest.id(), latest.digest()), (id(epoch, 2), newest));

        // The node that returned is the most suitable non-voter, so it becomes a voter again when another
        // voter is lost.
        let second = set([4, 5, 6, 7]).into_iter().find(|node| *node != lost && *node != epoch.node).unwrap();
        cluster.network.isolate(second);
        until("it votes again", || changes(&cluster).len() == 2).await;
        let newest = put(&cluster, epoch, 3).await;
        until("it holds again", || cluster.replicas(newest).contains(&lost)).await;
        let found = returned.get(id(epoch, 2)).await.unwrap().unwrap();
        assert_eq!(*found.parameters(), parameters(2, CHECKPOINT_BYTES));
    }
}

#[tokio::test(start_paused = true)]
async fn no_voter_is_replaced_without_a_spare_node() {
    let mut cluster = start(3, Payload::Inline, 6).await;
    let epoch = cluster.agreed(None).await;
    let lost = cluster.others(epoch.node)[0];
    cluster.crash(lost).await;
    tokio::time::sleep(10 * GRACE).await;
    put(&cluster, epoch, 1).await;
    assert_eq!(changes(&cluster), []);
}

#[tokio::test(start_paused = true)]
async fn a_put_moves_its_bytes_to_the_voters_only() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = start(10, payload, 7).await;
        let epoch = cluster.agreed(None).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = sent_bytes(&cluster);
        for round in 1..=10 {
            let newest = put(&cluster, epoch, round).await;
            until("voters hold", || cluster.replicas(newest).len() == 3).await;
        }
        let per_put = (sent_bytes(&cluster) - before) as f64 / 10.0;
        let least = 2.0 * CHECKPOINT_BYTES as f64;
        let most = 2.01 * CHECKPOINT_BYTES as f64;
        assert!((least..most).contains(&per_put), "{payload}: {per_put} bytes per put");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_sends_notices_and_a_group_is_not_bootstrapped_twice() {
    const BOOTSTRAP: u8 = 8;
    const NOTICE: u8 = 9;
    let cluster = start(5, Payload::Inline, 8).await;
    let epoch = cluster.agreed(None).await;
    let byzantine = cluster.transport(NodeId(2));
    let forged = Epoch { counter: epoch.counter + 1, node: epoch.node };
    let head = postcard::to_vec(&(forged, None::<(u64, u64)>, set([1, 2, 3]))).unwrap();
    let refusal = byzantine.request(NodeId(1), Class::Heartbeat, Frame::new(NOTICE, head)).await;
    assert!(
        matches!(&refusal, Err(TransportError::Refused { reason, .. }) if reason.contains("sent a message that claims to be from node")),
        "{refusal:?}"
    );
    for (from, at) in [(2, 1), (1, 2)] {
        let head = postcard::to_vec(&set([1, 2, 3])).unwrap();
        let bootstrap = Frame::new(BOOTSTRAP, head);
        let transport = cluster.transport(NodeId(from));
        let refusal = transport.request(NodeId(at), Class::Election, bootstrap).await;
        assert!(matches!(refusal, Err(TransportError::Refused { .. })), "{refusal:?}");
    }
    assert_eq!(cluster.agreed(None).await, epoch);
}

#[tokio::test(start_paused = true)]
async fn the_group_starts_without_nodes_that_never_connect() {
    let mut cluster = TestCluster::new(config(5, 3, Payload::Inline, 9));
    cluster.start_nodes(set([1, 2, 3])).await;
    let mut aggregator = cluster.store(NodeId(1)).aggregator();
    let epoch =
        tokio::time::timeout(TIMEOUT, aggregator.wait_for(Option::is_some)).await.unwrap().unwrap().unwrap();
    let checkpoint = Checkpoint::new(id(epoch, 1), parameters(1, 1000), Metadata::new());
    cluster.store(epoch.node).put(checkpoint).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_number_of_voters_is_validated() {
    let open = async |voters| {
        TestCluster::new(config(5, voters, Payload::Inline, 1)).try_start_nodes([NodeId(1)]).await
    };
    for voters in [0, 6] {
        let refusal = open(voters).await;
        assert!(
            matches!(refusal, Err(NodeError::Settings(ref invalid)) if invalid.option == "voters" && invalid.value == voters.to_string()),
            "{refusal:?}"
        );
    }
    assert!(open(5).await.is_ok());
}

//! A new cluster survives the loss of its first leader, or of the node that forms it, at every early instant.

use std::collections::BTreeSet;
use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Raft, RaftSubset};
use replication::backend::AnyOptions;
use replication::event::StoreEvent;
use replication::node::Bootstrap;
use replication::testkit::TestCluster;
use replication::testkit::cluster::five_nodes;
use replication::testkit::conformance::{TIMEOUT, parameters, simulate_with_libraries, until};
use replication::{NodeId, StoreConfig};
use tokio::time::{Instant, sleep};
use transport::channel::LinkSpec;

/// Messages take 2 to 4 ms, so that a crash can come between the copies of one broadcast.
const DELAY: Duration = Duration::from_millis(2);
/// How long before and after the first election the crashes strike, in addition to the start itself.
const WINDOW_MS: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Start {
    InMemory,
    OnDisks,
    /// The lowest node is absent, and the others start with `--bootstrap`.
    WithoutLowest,
}

/// Starts the nodes in the background. The highest ones are the most suitable if `ranked`.
fn launch(config: &StoreConfig, ranked: bool, start: Start) -> (TestCluster, Vec<NodeId>) {
    let link = LinkSpec { delay: DELAY, jitter: DELAY, ..LinkSpec::default() };
    let mut cluster = TestCluster::new(config.clone()).with_link(link);
    let mut nodes = Vec::from_iter(config.nodes.clone());
    if ranked {
        cluster = cluster.ranked();
    }
    if start != Start::InMemory {
        cluster = cluster.with_disks();
    }
    if start == Start::WithoutLowest {
        cluster = cluster.adjusting(|_, config| config.bootstrap = Bootstrap::Majority);
        nodes.remove(0);
    }
    nodes.iter().for_each(|node| cluster.spawn(*node, |_| async {}));
    (cluster, nodes)
}

/// Returns the first leader of a start without faults, and after how many milliseconds a node first named it.
async fn first_leader(config: &StoreConfig, ranked: bool, start: Start) -> (NodeId, u64) {
    let began = Instant::now();
    let (cluster, _) = launch(config, ranked, start);
    cluster.await_epoch(None).await;
    let elected = cluster.events().into_iter().find_map(|seen| match seen.event {
        StoreEvent::AggregatorChanged { epoch: Some(epoch) } => Some((epoch.node, seen.at - began)),
        _ => None,
    });
    elected.map(|(node, after)| (node, after.as_millis() as u64)).unwrap()
}

/// Writes on whichever node leads, until a write succeeds.
async fn put(cluster: &TestCluster) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = cluster.put_next(parameters(1, 100)).await {
        assert!(Instant::now() < deadline, "{error}");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn crash_after(config: &StoreConfig, ranked: bool, start: Start, victim: NodeId, after_ms: u64) {
    let (mut cluster, mut survivors) = launch(config, ranked, start);
    survivors.retain(|node| *node != victim);
    sleep(Duration::from_millis(after_ms)).await;
    cluster.crash(victim).await;

    // Nodes that have not heard from the victim cannot know that its store is empty, so they need `--bootstrap`.
    let is_waiting = |cluster: &TestCluster| start == Start::OnDisks && cluster.running().is_empty();
    if is_waiting(&cluster) {
        sleep(Duration::from_secs(5)).await;
    }
    let needs_operator = is_waiting(&cluster);
    if needs_operator {
        cluster.crash_all().await;
        cluster = cluster.adjusting(|_, config| config.bootstrap = Bootstrap::Majority);
        cluster.start_nodes(survivors.clone()).await;
    }
    until("the survivors' admission", || cluster.running() == survivors).await;
    put(&cluster).await;

    if start == Start::OnDisks && !needs_operator {
        cluster.start_nodes([victim]).await;
    }
    assert_eq!(cluster.latest().await.map(|latest| latest.id().round), Some(1));
}

fn survives(options: impl Into<AnyOptions>, nodes: u64, ranked: bool, starts: &[Start]) {
    let config = StoreConfig { nodes: (1..=nodes).map(NodeId).collect(), ..five_nodes(options, 1) };
    for &start in starts {
        let (leader, elected_ms) =
            simulate_with_libraries(1, async || first_leader(&config, ranked, start).await);
        let coordinator = NodeId(if start == Start::WithoutLowest { 2 } else { 1 });
        let around_election = elected_ms.saturating_sub(WINDOW_MS)..elected_ms + WINDOW_MS;
        let instants: BTreeSet<u64> = (0..WINDOW_MS).chain(around_election).collect();

        for victim in BTreeSet::from([leader, coordinator]) {
            for &after_ms in &instants {
                println!(
                    "{start:?}: node {victim} crashes after {after_ms} ms; election after {elected_ms} ms"
                );
                simulate_with_libraries(1, async || {
                    crash_after(&config, ranked, start, victim, after_ms).await
                });
            }
        }
    }
}

const ALL_PRESENT: &[Start] = &[Start::InMemory, Start::OnDisks];
const ALL: &[Start] = &[Start::InMemory, Start::OnDisks, Start::WithoutLowest];

#[test]
fn raft_survives_its_first_leader() {
    survives(Raft, 3, false, ALL_PRESENT);
    survives(Raft, 5, false, ALL);
}

#[test]
fn raft_subset_survives_its_first_leader_and_its_coordinator() {
    survives(RaftSubset { voters: 3 }, 3, false, ALL_PRESENT);
    survives(RaftSubset { voters: 3 }, 5, false, ALL);
    survives(RaftSubset { voters: 3 }, 5, true, ALL);
}

#[test]
fn gossip_survives_its_first_leader() {
    survives(Gossip { write_quorum: 3, suspicion: Thousandths(8000) }, 5, false, ALL);
}

#[test]
fn chitchat_survives_its_first_leader() {
    survives(Chitchat { write_quorum: 3 }, 5, false, ALL);
}

#[test]
fn the_ledger_survives_its_first_leader() {
    survives(Ledger, 4, false, ALL_PRESENT);
}

/// The nodes outside the group are a majority, and have no log that would tell them of it.
#[tokio::test(start_paused = true)]
async fn spares_that_restart_without_the_voters_form_no_second_group() {
    let config =
        StoreConfig { nodes: (1..=7).map(NodeId).collect(), ..five_nodes(RaftSubset { voters: 3 }, 1) };
    let mut cluster = TestCluster::new(config).ranked().with_disks().start().await;
    put(&cluster).await;
    cluster.crash_all().await;

    cluster.start_nodes((1..=4).map(NodeId)).await;
    sleep(TIMEOUT).await;
    assert_eq!(cluster.epoch(), None);

    cluster.start_nodes((5..=7).map(NodeId)).await;
    assert_eq!(cluster.latest().await.map(|latest| latest.id().round), Some(1));
}

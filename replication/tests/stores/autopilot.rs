//! Tests that dead voters lose their vote and get it back, and that slow nodes give way, on the simulated network in
//! virtual time. `tests/simulation` tests the same under random faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use protocols::{Raft, RaftSubset};
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::net::transport::{Class, Frame, Transport};
use replication::net::wire;
use replication::testkit::conformance::{parameters, until};
use replication::{
    AnyStore, Autopilot, Checkpoint, CheckpointId, CheckpointStoreExt as _, Epoch, Metadata, NodeId,
    Settings, Silent, Site, StoreConfig, StoreError, open,
};
use tokio::time::{Instant, sleep};

const GRACE: Duration = Duration::from_secs(10);

/// Returns the backends in which all of `nodes` nodes vote, with the autopilot.
fn backends(nodes: u64) -> [Settings; 4] {
    let named = |name| Settings::named(name, nodes).unwrap();
    [named("raft"), Settings::new(RaftSubset { voters: nodes as u32 }), named("gossip"), named("ledger")]
        .map(|settings| settings.with_voter_grace(GRACE))
}

struct Cluster {
    network: ChannelNetwork,
    stores: BTreeMap<NodeId, AnyStore>,
    transports: Vec<Arc<dyn Transport>>,
    /// The nodes that are cut off from the rest, but not from each other.
    away: Vec<NodeId>,
    newest: Option<CheckpointId>,
}

impl Cluster {
    async fn start(nodes: u64, settings: Settings) -> Self {
        println!("{}", settings.describe());
        let config = StoreConfig::new(settings, (1..=nodes).map(NodeId));
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(1, link, config.nodes.clone());
        let mut stores = BTreeMap::new();
        let mut transports = Vec::new();
        for node in config.nodes.iter().copied() {
            let site = Site::new(network.join(node), Arc::new(Silent));
            transports.push(site.transport.clone());
            stores.insert(node, open(config.clone(), site).await.unwrap());
        }
        let mut cluster = Self { network, stores, transports, away: Vec::new(), newest: None };
        cluster.put().await.unwrap();
        cluster
    }

    fn present(&self) -> Vec<NodeId> {
        self.stores.keys().copied().filter(|node| !self.away.contains(node)).collect()
    }

    fn epoch(&self) -> Option<Epoch> {
        let own = |node: NodeId| self.stores[&node].aggregator().borrow().filter(|epoch| epoch.node == node);
        self.present().into_iter().filter_map(own).max()
    }

    fn voters(&self) -> Vec<NodeId> {
        self.epoch().map(|epoch| self.stores[&epoch.node].status().voters).unwrap_or_default()
    }

    async fn put(&mut self) -> Result<(), StoreError> {
        self.put_bytes(20_000).await
    }

    /// Writes the next round, after checking that the leader has the previous one.
    async fn put_bytes(&mut self, bytes: usize) -> Result<(), StoreError> {
        until("a leader", || self.epoch().is_some()).await;
        let epoch = self.epoch().unwrap();
        let round = self.newest.map_or(1, |id| id.round + 1);
        let store = &self.stores[&epoch.node];
        let id = CheckpointId::of_round(round, epoch);
        assert_eq!(store.latest().await?.map(|latest| latest.id()), self.newest);
        store.put(Checkpoint::new(id, parameters(round, bytes), Metadata::new())).await?;
        self.newest = Some(id);
        Ok(())
    }

    fn follower(&self) -> NodeId {
        let leader = self.epoch().unwrap().node;
        self.present().into_iter().find(|node| *node != leader).unwrap()
    }

    fn cut_off(&mut self, node: NodeId) {
        self.away.push(node);
        self.network.repair();
        self.network.partition(&[&self.away, &self.present()]);
    }

    fn repair(&mut self) {
        self.away.clear();
        self.network.repair();
    }

    async fn await_voters(&self, voters: Vec<NodeId>) {
        until(&format!("the voters {voters:?}"), || self.voters() == voters).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_fleet_shrinks_below_its_first_majority_and_grows_again() {
    for settings in backends(11) {
        let mut cluster = Cluster::start(11, settings).await;
        for step in 0..7 {
            let node = if step % 3 == 1 { cluster.epoch().unwrap().node } else { cluster.follower() };
            let since = Instant::now();
            cluster.cut_off(node);
            cluster.await_voters(cluster.present()).await;
            assert!(since.elapsed() + Duration::from_millis(250) > GRACE, "{:?}", since.elapsed());
            cluster.put().await.unwrap();
        }
        // Seven of the eleven nodes reach each other, but know too old a membership to elect a leader.
        sleep(3 * GRACE).await;
        for node in &cluster.away {
            let store = &cluster.stores[node];
            let own = store.aggregator().borrow().filter(|epoch| epoch.node == *node);
            let Some(epoch) = own else { continue };
            let checkpoint =
                Checkpoint::new(CheckpointId::of_round(100, epoch), parameters(100, 100), Metadata::new());
            assert!(store.put(checkpoint).await.is_err(), "node {node} acknowledges a write");
        }

        let mut remained = cluster.present();
        cluster.repair();
        cluster.await_voters(cluster.present()).await;
        // The nodes that returned have the checkpoints, and can carry on without those that had remained.
        while let Some(node) = remained.pop() {
            cluster.cut_off(node);
            cluster.await_voters(cluster.present()).await;
        }
        cluster.put().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_voters_do_not_shrink_below_the_minimum() {
    for mut settings in backends(7) {
        settings.common.autopilot = settings.common.autopilot.map(|on| Autopilot { min_voters: 6, ..on });
        let mut cluster = Cluster::start(7, settings).await;
        for _ in 0..2 {
            cluster.cut_off(cluster.follower());
        }
        sleep(6 * GRACE).await;
        assert_eq!(cluster.voters().len(), 6);
        cluster.put().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_does_not_demote_the_majority() {
    for settings in backends(6) {
        let mut cluster = Cluster::start(6, settings).await;
        let leader = cluster.epoch().unwrap().node;
        for _ in 0..3 {
            cluster.cut_off(cluster.follower());
        }
        sleep(6 * GRACE).await;
        assert_eq!(cluster.stores[&leader].status().voters.len(), 6);
    }
}

#[tokio::test(start_paused = true)]
async fn dead_voters_keep_their_vote_without_the_autopilot() {
    let mut raft = Settings::new(Raft);
    raft.common.autopilot = None;
    for settings in [raft, Settings::named("ledger", 5).unwrap()] {
        let mut cluster = Cluster::start(5, settings).await;
        cluster.cut_off(cluster.follower());
        sleep(6 * GRACE).await;
        assert_eq!(cluster.voters().len(), 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_does_not_get_its_vote_back() {
    for settings in backends(6) {
        let mut cluster = Cluster::start(6, settings).await;
        let demoted = cluster.follower();
        cluster.cut_off(demoted);
        cluster.await_voters(cluster.present()).await;
        let leader = cluster.epoch().unwrap().node;
        let voter = cluster.follower();
        for node in [demoted, voter] {
            cluster.stores[&leader].remove(node).await.unwrap();
        }
        let voters = cluster.voters();
        cluster.repair();
        sleep(6 * GRACE).await;
        assert_eq!((cluster.voters(), voters.len()), (voters, 4));
    }
}

/// Returns a cluster with the fewest voters that `backend` allows, and the demoted node, which is still cut off.
async fn with_one_demoted(backend: &str) -> (Cluster, NodeId) {
    let nodes = if backend == "ledger" { 5 } else { 4 };
    let settings = backends(nodes).into_iter().find(|settings| settings.description().name == backend);
    let mut cluster = Cluster::start(nodes, settings.unwrap()).await;
    let demoted = cluster.follower();
    cluster.cut_off(demoted);
    cluster.await_voters(cluster.present()).await;
    (cluster, demoted)
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_beside_a_dead_voter_never_takes_the_quorum_with_it() {
    for backend in ["raft", "raft-subset", "gossip", "ledger"] {
        for stays_s in [3, 7, 12, 30] {
            let (mut cluster, visitor) = with_one_demoted(backend).await;
            let dead = cluster.follower();
            cluster.repair();
            cluster.cut_off(dead);
            sleep(Duration::from_secs(stays_s)).await;
            if stays_s == 30 {
                assert_eq!(cluster.voters(), cluster.present(), "it has taken the dead voter's place");
            }

            cluster.cut_off(visitor);
            cluster.put().await.unwrap();
            cluster.repair();
            cluster.await_voters(cluster.present()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_dies_just_before_a_promotion_prevents_it() {
    for backend in ["raft", "gossip", "ledger"] {
        let (mut cluster, visitor) = with_one_demoted(backend).await;
        let dead = cluster.follower();
        cluster.repair();
        sleep(GRACE - Duration::from_millis(100)).await;

        cluster.cut_off(dead);
        sleep(GRACE / 2).await;
        cluster.cut_off(visitor);
        cluster.put().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn five_voters_survive_a_death_every_four_seconds() {
    let mut cluster = Cluster::start(9, Settings::new(RaftSubset { voters: 5 })).await;
    for voter in cluster.leading_voters(5).split_off(1) {
        cluster.network.crash(voter);
        sleep(Duration::from_secs(4)).await;
    }
    cluster.put().await.unwrap();
}

const SLOW_BYTES_PER_S: u64 = 125_000;
const FAST_BYTES_PER_S: u64 = 12_500_000;
/// Long enough for a leader and its successor to check the links.
const TWO_CHECKS: Duration = Duration::from_secs(120);

impl Cluster {
    /// Gives the `slow` nodes 1 Mbit/s and the others 100, and announces checkpoints of 4 MB.
    fn slow_down(&self, slow: &[NodeId]) {
        for (node, store) in &self.stores {
            self.network
                .set_bandwidth(*node, if slow.contains(node) { SLOW_BYTES_PER_S } else { FAST_BYTES_PER_S });
            store.expect_writes(4_000_000);
        }
    }

    fn leader(&self) -> NodeId {
        self.epoch().unwrap().node
    }

    /// Returns `count` voters, starting with the leader.
    fn leading_voters(&self, count: usize) -> Vec<NodeId> {
        let mut voters = self.voters();
        voters.sort_by_key(|node| *node != self.leader());
        voters[..count].to_vec()
    }

    fn bulk_bytes(&self) -> u64 {
        self.transports.iter().map(|transport| transport.traffic().bulk.sent_bytes).sum()
    }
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
        let mut cluster = Cluster::start(6, unhurried(Settings::named(name, 6).unwrap())).await;
        let slow = cluster.leading_voters(3);
        cluster.slow_down(&slow);
        sleep(TWO_CHECKS).await;

        let epoch = cluster.epoch();
        assert!(!slow.contains(&cluster.leader()));
        assert_eq!(cluster.voters().len(), voters);
        assert_eq!(cluster.voters().iter().filter(|voter| !slow.contains(voter)).count(), 3);
        let begun = Instant::now();
        cluster.put_bytes(1_000_000).await.unwrap();
        assert!(begun.elapsed() < Duration::from_secs(4), "a copy for a slow node takes 8 s");

        cluster.slow_down(&[]);
        sleep(Duration::from_secs(600)).await;
        cluster.await_voters(cluster.present()).await;
        assert_eq!(cluster.epoch(), epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_voter_stays_while_the_cluster_needs_it_to_survive_a_failure() {
    let all_vote = (Settings::new(Raft), 5, 2);
    let three_vote = (Settings::new(RaftSubset { voters: 3 }), 3, 1);
    for (settings, count, slow) in [all_vote, three_vote] {
        let mut cluster = Cluster::start(5, unhurried(settings).with_voter_grace(2 * TWO_CHECKS)).await;
        let before = cluster.voters();
        let voters = cluster.leading_voters(count);
        cluster.cut_off(voters[count - 1]);
        cluster.slow_down(&voters[1..=slow]);

        sleep(TWO_CHECKS).await;
        assert_eq!(cluster.voters(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn fast_spares_replace_slow_voters() {
    let mut cluster = Cluster::start(6, unhurried(Settings::new(RaftSubset { voters: 3 }))).await;
    let slow = cluster.voters();
    cluster.slow_down(&slow);
    sleep(TWO_CHECKS).await;

    let fast: Vec<NodeId> = cluster.present().into_iter().filter(|node| !slow.contains(node)).collect();
    assert_eq!(cluster.voters(), fast);
    cluster.put().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dead_voter_is_not_replaced_by_a_spare_that_turns_out_to_be_slow() {
    let mut cluster = Cluster::start(5, unhurried(Settings::new(RaftSubset { voters: 3 }))).await;
    cluster.slow_down(&[NodeId(4)]);
    cluster.put_bytes(12_000_000).await.unwrap();
    cluster.cut_off(cluster.follower());

    // Node 4 is the first choice, and would need 96 s to catch up.
    sleep(Duration::from_secs(80)).await;
    assert!(cluster.voters().contains(&NodeId(5)), "{:?}", cluster.voters());
}

#[tokio::test(start_paused = true)]
async fn equally_slow_links_cost_one_probe_per_node_and_change_nothing() {
    let cluster = Cluster::start(9, raft()).await;
    let epoch = cluster.epoch();
    let bytes_before = cluster.bulk_bytes();
    cluster.slow_down(&cluster.present());
    sleep(TWO_CHECKS).await;

    assert_eq!((cluster.epoch(), cluster.voters()), (epoch, cluster.present()));
    let per_node = (cluster.bulk_bytes() - bytes_before) / 9;
    assert!((32_000..50_000).contains(&per_node), "{per_node}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_stays_if_it_was_named_or_links_are_ignored() {
    let named = Cluster::start(3, raft()).await;
    named.stores[&named.leader()].step_down(Some(named.follower())).await.unwrap();
    let mut settings = raft();
    settings.common.ignore_links = true;

    for cluster in [named, Cluster::start(3, settings).await] {
        let epoch = cluster.epoch();
        cluster.slow_down(&[cluster.leader()]);
        sleep(TWO_CHECKS).await;
        assert_eq!(cluster.epoch(), epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_moves_leadership_to_a_fit_node_and_no_vote_without_the_autopilot() {
    let mut settings = raft();
    settings.common.autopilot = None;
    for fit_place in [3, 4] {
        let mut cluster = Cluster::start(5, settings.clone()).await;
        let nodes = cluster.leading_voters(5);
        nodes[..3].iter().for_each(|node| cluster.network.set_bandwidth(*node, SLOW_BYTES_PER_S));
        cluster.stores.iter().for_each(|(node, store)| store.set_fit(*node == nodes[fit_place]));
        sleep(GRACE).await;

        cluster.put_bytes(1_000_000).await.unwrap();
        sleep(TWO_CHECKS).await;
        assert_eq!((cluster.leader(), cluster.voters()), (nodes[fit_place], cluster.present()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_link_is_only_busy_stays() {
    let cluster = Cluster::start(6, raft()).await;
    let epoch = cluster.epoch();
    cluster.slow_down(&[]);
    cluster.present().into_iter().for_each(|node| cluster.network.set_bandwidth(node, 4 * SLOW_BYTES_PER_S));

    let leader = &cluster.transports[cluster.leader().0 as usize - 1];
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
    let mut cluster = Cluster::start(3, raft()).await;
    let leader = cluster.leader();
    cluster.stores.keys().for_each(|node| cluster.network.set_bandwidth(*node, 800_000));
    for _ in 0..3 {
        cluster.put_bytes(1_000_000).await.unwrap();
        sleep(Duration::from_secs(10)).await;
    }

    cluster.network.set_bandwidth(leader, 40_000);
    cluster.put_bytes(1_000_000).await.unwrap();
    sleep(TWO_CHECKS).await;
    assert_ne!(cluster.leader(), leader);
}

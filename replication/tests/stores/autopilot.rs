//! Tests that dead voters lose their vote and get it back, on the simulated network in virtual time.
//! `tests/simulation` tests the same under random faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use protocols::{Gossip, Raft, RaftSubset};
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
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
        for node in config.nodes.iter().copied() {
            let site = Site::new(network.join(node), Arc::new(Silent));
            stores.insert(node, open(config.clone(), site).await.unwrap());
        }
        let mut cluster = Self { network, stores, away: Vec::new(), newest: None };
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

    /// Writes the next round, after checking that the leader has the previous one.
    async fn put(&mut self) -> Result<(), StoreError> {
        until("a leader", || self.epoch().is_some()).await;
        let epoch = self.epoch().unwrap();
        let round = self.newest.map_or(1, |id| id.round + 1);
        let store = &self.stores[&epoch.node];
        let id = CheckpointId::of_round(round, epoch);
        assert_eq!(store.latest().await?.map(|latest| latest.id()), self.newest);
        store.put(Checkpoint::new(id, parameters(round, 20_000), Metadata::new())).await?;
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
async fn dead_voters_keep_their_vote_without_the_autopilot_or_a_majority_quorum() {
    let mut raft = Settings::new(Raft);
    raft.common.autopilot = None;
    let gossip = Settings::named("gossip", 5).unwrap();
    let two_replicas = Settings::new(Gossip { replicas: 2, ..*gossip.options.downcast().unwrap() });
    for settings in [raft, two_replicas, Settings::named("ledger", 5).unwrap()] {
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

//! Tests nodes that join and leave a running Raft group, with `raft` (all nodes vote) and `raft-subset` (some
//! nodes vote), and with both payload modes. They run on the simulated network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use protocols::{Raft, RaftSubset};
use replication::Store;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::net::transport::intercept::{Intercepted, Interceptor};
use replication::net::transport::{Class, Frame, Transport, TransportError};
use replication::testkit::conformance::{parameters, until};
use replication::{
    Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt as _, ElectionTimeout, Epoch, Guarantee,
    Metadata, NodeId, Observer, Outcome, Payload, Phase, Settings, Site, Slot, StoreConfig, StoreError,
    StoreEvent,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

const CHECKPOINT_BYTES: usize = 248_024;
const SUBSET: RaftSubset = RaftSubset { voters: 3 };

#[derive(Clone)]
struct EventLog(watch::Sender<Vec<StoreEvent>>);

impl Observer for EventLog {
    fn observe(&self, event: StoreEvent) {
        self.0.send_modify(|events| events.push(event));
    }
}

/// Holds back all requests to one node. Unlike a cut link, this lets the node get answers to its own requests.
#[derive(Debug, Clone, Default)]
struct Muted(watch::Sender<Option<NodeId>>);

#[async_trait::async_trait]
impl Interceptor for Muted {
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        self.0.subscribe().wait_for(|muted| *muted != Some(to)).await.map(drop).unwrap();
        inner.request(to, class, request).await
    }
}

struct Cluster {
    muted: Muted,
    network: ChannelNetwork,
    config: StoreConfig,
    stores: BTreeMap<NodeId, Arc<Store>>,
    events: BTreeMap<NodeId, EventLog>,
    round: u64,
}

impl Cluster {
    async fn start(
        nodes: u64,
        options: impl Into<replication::AnyOptions>,
        payload: Payload,
        seed: u64,
    ) -> Self {
        let settings = Settings::new(options)
            .with_payload(payload)
            .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
            .with_heartbeat_ms(60)
            .with_voter_grace(Duration::from_secs(5));
        let config = StoreConfig {
            min_put_timeout_ms: 3000,
            seed,
            ..StoreConfig::new(settings, (1..=nodes).map(NodeId))
        };
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(seed, link, config.nodes.iter().copied());
        let mut cluster = Self {
            muted: Muted::default(),
            network,
            config,
            stores: BTreeMap::new(),
            events: BTreeMap::new(),
            round: 0,
        };
        for node in 1..=nodes {
            cluster.open(node, false, None).await;
        }
        cluster
    }

    async fn open(&mut self, node: u64, joins: bool, replaces: Option<u64>) {
        let node = NodeId(node);
        let mut config = self.config.clone();
        config.nodes.insert(node);
        let events = EventLog(watch::Sender::new(Vec::new()));
        let mut site = Site::new(
            Intercepted::new(self.network.join(node), self.muted.clone()),
            Arc::new(events.clone()),
        );
        site.joins = joins;
        site.replaces = replaces.map(NodeId);
        // Give nodes with higher IDs faster CPUs, so that they rank higher when voters are chosen.
        site.resources.cpu_mb_per_s = 1000 * node.0;
        self.stores.insert(node, Store::open(config, site).await.unwrap());
        self.events.insert(node, events);
    }

    fn store(&self, node: u64) -> &Arc<Store> {
        &self.stores[&NodeId(node)]
    }

    /// Waits until the leader reports these voters.
    async fn voters<const N: usize>(&self, wanted: [u64; N]) {
        let wanted: Vec<NodeId> = wanted.map(NodeId).into();
        until(&format!("voters {wanted:?}"), || {
            let Some(epoch) = self.epoch() else { return false };
            let Some(events) = self.events.get(&epoch.node) else { return false };
            let events = events.0.borrow();
            let newest = events.iter().rev().find_map(|event| match event {
                StoreEvent::VotersChanged { voters, .. } => Some(voters.clone()),
                _ => None,
            });
            newest.is_some_and(|voters| voters == wanted)
        })
        .await;
    }

    /// The newest epoch that any node knows.
    fn epoch(&self) -> Option<Epoch> {
        self.stores.values().filter_map(|store| *store.aggregator().borrow()).max()
    }

    async fn put(&mut self) -> CheckpointId {
        self.round += 1;
        let leads = || self.epoch().is_some_and(|epoch| self.leads(epoch));
        until("a leader", leads).await;
        let epoch = self.epoch().unwrap();
        let id = CheckpointId { epoch, round: self.round, phase: Phase::AggregateFit, slot: Slot::Global };
        let bytes = parameters(self.round, CHECKPOINT_BYTES);
        self.stores[&epoch.node].put(Checkpoint::new(id, bytes, Metadata::new())).await.unwrap();
        id
    }

    fn leads(&self, epoch: Epoch) -> bool {
        self.stores.get(&epoch.node).is_some_and(|store| *store.aggregator().borrow() == Some(epoch))
    }

    async fn holds(&self, node: u64, id: CheckpointId) {
        let held = || self.store(node).held().is_some_and(|held| held.id == id);
        until(&format!("node {node} to hold {id}"), held).await;
    }

    async fn leave(&mut self, node: u64) {
        self.store(node).leave().await.unwrap();
        self.crash(node).await;
    }

    async fn crash(&mut self, node: u64) {
        self.network.crash(NodeId(node));
        self.events.remove(&NodeId(node));
        self.stores.remove(&NodeId(node)).unwrap().close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn five_become_seven_and_then_four() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = Cluster::start(5, Raft, payload, 1).await;
        // Write more entries than the log retains, so that a joining node needs a snapshot.
        for _ in 0..40 {
            cluster.put().await;
        }
        for node in [6, 7] {
            cluster.open(node, true, None).await;
            let id = cluster.put().await;
            cluster.holds(node, id).await;
        }
        cluster.voters([1, 2, 3, 4, 5, 6, 7]).await;
        cluster.put().await;
        let leader = cluster.epoch().unwrap().node.0;
        let guarantee = cluster.store(leader).guarantees().acknowledged;
        assert_eq!(guarantee, Guarantee::Majority { of: 7 });
        // The leader leaves first, and transfers leadership.
        let stays: Vec<u64> = (1..=7).filter(|node| *node != leader).collect();
        for node in [leader, stays[0], stays[1]] {
            cluster.leave(node).await;
        }
        let left = [stays[2], stays[3], stays[4], stays[5]];
        cluster.voters(left).await;
        let id = cluster.put().await;
        for node in left {
            cluster.holds(node, id).await;
            assert_eq!(cluster.store(node).latest().await.unwrap().unwrap().id(), id);
        }
        // Fault tolerance must follow the current size of the group: four nodes tolerate one crash.
        assert_eq!(cluster.store(left[0]).guarantees().tolerated_losses, 1);
        let leader = cluster.epoch().unwrap();
        cluster.crash(leader.node.0).await;
        cluster.put().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_outlives_its_initial_members() {
    let mut cluster = Cluster::start(3, Raft, Payload::Digest, 2).await;
    cluster.put().await;
    cluster.open(9, true, None).await;
    cluster.voters([1, 2, 3, 9]).await;
    for node in [1, 2] {
        cluster.leave(node).await;
    }
    cluster.open(10, true, None).await;
    cluster.voters([3, 9, 10]).await;
    let id = cluster.put().await;
    cluster.leave(3).await;
    assert_eq!(cluster.store(9).latest().await.unwrap().unwrap().id(), id);
    cluster.put().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_node_replaces_a_crashed_one_but_not_a_live_one() {
    let mut cluster = Cluster::start(3, Raft, Payload::Inline, 3).await;
    cluster.put().await;
    let follower = (1..=3).find(|node| cluster.epoch().unwrap().node.0 != *node).unwrap();
    cluster.open(4, true, Some(follower)).await;
    // Wait much longer than a join takes.
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster.put().await;
    let leader = cluster.epoch().unwrap().node.0;
    let candidates = cluster.store(leader).candidates();
    assert!(!candidates.contains(&NodeId(4)), "{candidates:?} while {follower} is alive");
    cluster.crash(follower).await;
    let voters: Vec<u64> = (1..=4).filter(|node| *node != follower).collect();
    cluster.voters([voters[0], voters[1], voters[2]]).await;
    let id = cluster.put().await;
    cluster.holds(4, id).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_lost_its_state_cannot_rejoin_under_its_old_id() {
    let mut cluster = Cluster::start(3, Raft, Payload::Inline, 4).await;
    cluster.put().await;
    let leader = cluster.epoch().unwrap().node;
    let follower = (1..=3).find(|node| leader.0 != *node).unwrap();
    cluster.network.crash(NodeId(follower));
    cluster.stores.remove(&NodeId(follower)).unwrap().close().await;
    // Keep the leader's messages away, so that the follower's log is still empty when it asks to join.
    cluster.muted.0.send_replace(Some(NodeId(follower)));
    cluster.open(follower, true, None).await;
    let refused = || {
        cluster.events[&leader].0.borrow().iter().any(|event| {
            matches!(event, StoreEvent::Refused { from, reason }
                if from.0 == follower && reason.contains("lost its state"))
        })
    };
    until("a refusal", refused).await;
}

#[tokio::test(start_paused = true)]
async fn a_join_continues_under_the_next_leader() {
    let mut cluster = Cluster::start(5, Raft, Payload::Inline, 5).await;
    for _ in 0..20 {
        cluster.put().await;
    }
    let leader = cluster.epoch().unwrap().node.0;
    cluster.open(6, true, None).await;
    // Once node 6 knows the leader, it has been added as a learner but is not yet a voter.
    until("the learner", || cluster.store(6).aggregator().borrow().is_some()).await;
    cluster.crash(leader).await;
    cluster.voters([1, 2, 3, 4, 5, 6]).await;
    let id = cluster.put().await;
    cluster.holds(6, id).await;
}

#[tokio::test(start_paused = true)]
async fn raft_subset_replaces_a_leaving_voter_and_may_choose_a_new_node() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = Cluster::start(5, SUBSET, payload, 6).await;
        cluster.voters([3, 4, 5]).await;
        cluster.put().await;
        for node in [6, 7] {
            cluster.open(node, true, None).await;
            until("an aggregator", || cluster.store(node).aggregator().borrow().is_some()).await;
        }
        let id = cluster.put().await;
        assert_eq!(cluster.store(7).latest().await.unwrap().unwrap().id(), id, "it reads from a voter");
        assert_eq!(cluster.store(7).held(), None);
        let leader = cluster.epoch().unwrap().node.0;
        cluster.leave(leader).await;
        let stays: Vec<u64> = [3, 4, 5].into_iter().filter(|node| *node != leader).collect();
        cluster.voters([stays[0], stays[1], 7]).await;
        let id = cluster.put().await;
        cluster.holds(7, id).await;
        // Node 1 is not a voter, so it can leave without a leadership transfer.
        cluster.leave(1).await;
        let follower = stays.into_iter().find(|node| cluster.epoch().unwrap().node.0 != *node).unwrap();
        cluster.leave(follower).await;
        let other = [3, 4, 5].into_iter().find(|node| ![leader, follower].contains(node)).unwrap();
        cluster.voters([other, 6, 7]).await;
        cluster.put().await;
    }
}

#[tokio::test(start_paused = true)]
async fn voters_that_leave_together_do_not_transfer_leadership_to_each_other() {
    for seed in 1..=5 {
        let mut cluster = Cluster::start(7, Raft, Payload::Digest, seed).await;
        cluster.put().await;
        let before = cluster.epoch().unwrap();
        let leavers: BTreeSet<u64> = [before.node.0, 1, 2, 7].into();
        let leaving = leavers.iter().map(|node| cluster.store(*node).clone());
        let leaving: JoinSet<_> = leaving.map(|store| async move { store.leave().await }).collect();
        assert!(leaving.join_all().await.iter().all(Result::is_ok), "seed {seed}");
        for node in leavers {
            cluster.crash(node).await;
        }
        cluster.put().await;
        let terms = cluster.epoch().unwrap().counter - before.counter;
        assert!(terms <= 3, "seed {seed}: {terms} changes of leader");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_needed_for_a_live_majority_cannot_leave() {
    for (nodes, options, dead) in [(5, replication::AnyOptions::from(Raft), 2), (3, SUBSET.into(), 1)] {
        let mut cluster = Cluster::start(nodes, options, Payload::Inline, 8).await;
        cluster.put().await;
        let leader = cluster.epoch().unwrap();
        let followers: Vec<u64> = (1..=nodes).filter(|node| *node != leader.node.0).collect();
        let (dies, lives) = followers.split_at(dead);
        for node in dies {
            cluster.crash(*node).await;
        }
        let left = nodes as u32 - dead as u32 - 1;
        let needed = (nodes as u32 - 1) / 2 + 1;
        // The requests to leave must be refused even though the crashes have not been detected yet.
        for node in [lives[0], leader.node.0] {
            let asked = Instant::now();
            let refused = cluster.store(node).leave().await.unwrap_err();
            assert_eq!(refused, StoreError::TooFewWouldBeLeft { left, needed });
            assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
        }
        assert_eq!(cluster.epoch(), Some(leader), "no needless leadership transfer");
        cluster.put().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_node_cannot_leave() {
    let mut cluster = Cluster::start(2, Raft, Payload::Inline, 7).await;
    cluster.put().await;
    let leader = cluster.epoch().unwrap().node.0;
    let other = 3 - leader;
    cluster.leave(leader).await;
    until("the other to lead", || cluster.epoch().is_some_and(|epoch| epoch.node.0 == other)).await;
    cluster.put().await;
    let refused = cluster.store(other).leave().await.unwrap_err();
    assert_eq!(refused, StoreError::TooFewWouldBeLeft { left: 0, needed: 1 });
    assert_eq!(refused.outcome(), Outcome::DidNotHappen);
    cluster.put().await;
    let nodes: BTreeSet<NodeId> = cluster.stores.keys().copied().collect();
    assert_eq!(nodes, BTreeSet::from([NodeId(other)]));
}

//! Tests nodes that join and leave a running Raft group, with `raft` (all nodes vote) and `raft-subset` (some
//! nodes vote), and with both payload modes. They run on the simulated network in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::{Raft, RaftSubset};
use replication::config::{ElectionTimeout, Payload};
use replication::event::StoreEvent;
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{
    CheckpointId, CheckpointStoreExt as _, Guarantee, NodeId, Outcome, Settings, StoreConfig, StoreError,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use transport::intercept::Interceptor;
use transport::{Class, Frame, Transport, TransportError};

const CHECKPOINT_BYTES: usize = 248_024;
const SUBSET: RaftSubset = RaftSubset { voters: 3 };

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

fn raft_cluster(
    nodes: u64,
    options: impl Into<replication::backend::AnyOptions>,
    payload: Payload,
    seed: u64,
) -> TestCluster {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60)
        .with_voter_grace(Duration::from_secs(5));
    let config =
        StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) };
    TestCluster::new(config).ranked()
}

/// Waits until the leader reports these voters.
async fn await_voters<const N: usize>(cluster: &TestCluster, wanted: [u64; N]) {
    let wanted: Vec<NodeId> = wanted.map(NodeId).into();
    until(&format!("voters {wanted:?}"), || {
        let Some(epoch) = cluster.epoch() else { return false };
        let newest = cluster.events().into_iter().rev().find_map(|seen| match seen.event {
            StoreEvent::VotersChanged { voters, .. } if seen.node == epoch.node => Some(voters),
            _ => None,
        });
        newest.is_some_and(|voters| voters == wanted)
    })
    .await;
}

async fn put(cluster: &TestCluster) -> CheckpointId {
    cluster.put_next(parameters(cluster.next_round(), CHECKPOINT_BYTES)).await.unwrap().id
}

async fn holds(cluster: &TestCluster, node: u64, id: CheckpointId) {
    let held = || cluster.store(NodeId(node)).held().is_some_and(|held| held.id == id);
    until(&format!("node {node} to hold {id}"), held).await;
}

#[tokio::test(start_paused = true)]
async fn five_become_seven_and_then_four() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_cluster(5, Raft, payload, 1).start().await;
        // Write more entries than the log retains, so that a joining node needs a snapshot.
        for _ in 0..40 {
            put(&cluster).await;
        }
        for node in [6, 7] {
            cluster.join(NodeId(node), None).await;
            let id = put(&cluster).await;
            holds(&cluster, node, id).await;
        }
        await_voters(&cluster, [1, 2, 3, 4, 5, 6, 7]).await;
        put(&cluster).await;
        let leader = cluster.epoch().unwrap().node.0;
        let guarantee = cluster.store(NodeId(leader)).guarantees().acknowledged;
        assert_eq!(guarantee, Guarantee::Majority { of: 7 });
        // The leader leaves first, and transfers leadership.
        let stays: Vec<u64> = (1..=7).filter(|node| *node != leader).collect();
        for node in [leader, stays[0], stays[1]] {
            cluster.leave(NodeId(node)).await;
        }
        let left = [stays[2], stays[3], stays[4], stays[5]];
        await_voters(&cluster, left).await;
        let id = put(&cluster).await;
        for node in left {
            holds(&cluster, node, id).await;
            assert_eq!(cluster.store(NodeId(node)).latest().await.unwrap().unwrap().id(), id);
        }
        // Fault tolerance must follow the current size of the group: four nodes tolerate one crash.
        assert_eq!(cluster.store(NodeId(left[0])).guarantees().tolerated_losses, 1);
        let leader = cluster.epoch().unwrap();
        cluster.crash(leader.node).await;
        put(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_outlives_its_initial_members() {
    let mut cluster = raft_cluster(3, Raft, Payload::Digest, 2).start().await;
    put(&cluster).await;
    cluster.join(NodeId(9), None).await;
    await_voters(&cluster, [1, 2, 3, 9]).await;
    for node in [1, 2] {
        cluster.leave(NodeId(node)).await;
    }
    cluster.join(NodeId(10), None).await;
    await_voters(&cluster, [3, 9, 10]).await;
    let id = put(&cluster).await;
    cluster.leave(NodeId(3)).await;
    assert_eq!(cluster.store(NodeId(9)).latest().await.unwrap().unwrap().id(), id);
    put(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_node_replaces_a_crashed_one_but_not_a_live_one() {
    let mut cluster = raft_cluster(3, Raft, Payload::Inline, 3).start().await;
    put(&cluster).await;
    let follower = (1..=3).find(|node| cluster.epoch().unwrap().node.0 != *node).unwrap();
    cluster.join(NodeId(4), Some(NodeId(follower))).await;
    // Wait much longer than a join takes.
    tokio::time::sleep(Duration::from_secs(10)).await;
    put(&cluster).await;
    let leader = cluster.epoch().unwrap().node.0;
    let candidates = cluster.store(NodeId(leader)).candidates();
    assert!(!candidates.contains(&NodeId(4)), "{candidates:?} while {follower} is alive");
    cluster.crash(NodeId(follower)).await;
    let voters: Vec<u64> = (1..=4).filter(|node| *node != follower).collect();
    await_voters(&cluster, [voters[0], voters[1], voters[2]]).await;
    let id = put(&cluster).await;
    holds(&cluster, 4, id).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_lost_its_state_cannot_rejoin_under_its_old_id() {
    let muted = Muted::default();
    let mut cluster = raft_cluster(3, Raft, Payload::Inline, 4).with_interceptor(muted.clone()).start().await;
    put(&cluster).await;
    let leader = cluster.epoch().unwrap().node;
    let follower = (1..=3).find(|node| leader.0 != *node).unwrap();
    cluster.crash(NodeId(follower)).await;
    // Keep the leader's messages away, so that the follower's log is still empty when it asks to join.
    muted.0.send_replace(Some(NodeId(follower)));
    cluster.join(NodeId(follower), None).await;
    let refusals = || {
        cluster.count_on(leader, |event| {
            matches!(event, StoreEvent::Refused { from, reason }
                if from.0 == follower && reason.contains("lost its state"))
        })
    };
    until("a refusal", || refusals() > 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_join_continues_under_the_next_leader() {
    let mut cluster = raft_cluster(5, Raft, Payload::Inline, 5).start().await;
    for _ in 0..20 {
        put(&cluster).await;
    }
    let leader = cluster.epoch().unwrap().node.0;
    cluster.join(NodeId(6), None).await;
    // Once node 6 knows the leader, it has been added as a learner but is not yet a voter.
    until("the learner", || cluster.store(NodeId(6)).aggregator().borrow().is_some()).await;
    cluster.crash(NodeId(leader)).await;
    await_voters(&cluster, [1, 2, 3, 4, 5, 6]).await;
    let id = put(&cluster).await;
    holds(&cluster, 6, id).await;
}

#[tokio::test(start_paused = true)]
async fn raft_subset_replaces_a_leaving_voter_and_may_choose_a_new_node() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_cluster(5, SUBSET, payload, 6).start().await;
        await_voters(&cluster, [3, 4, 5]).await;
        put(&cluster).await;
        for node in [6, 7] {
            cluster.join(NodeId(node), None).await;
            until("an aggregator", || cluster.store(NodeId(node)).aggregator().borrow().is_some()).await;
        }
        let id = put(&cluster).await;
        assert_eq!(
            cluster.store(NodeId(7)).latest().await.unwrap().unwrap().id(),
            id,
            "it reads from a voter"
        );
        assert_eq!(cluster.store(NodeId(7)).held(), None);
        let leader = cluster.epoch().unwrap().node.0;
        cluster.leave(NodeId(leader)).await;
        let stays: Vec<u64> = [3, 4, 5].into_iter().filter(|node| *node != leader).collect();
        await_voters(&cluster, [stays[0], stays[1], 7]).await;
        let id = put(&cluster).await;
        holds(&cluster, 7, id).await;
        // Node 1 is not a voter, so it can leave without a leadership transfer.
        cluster.leave(NodeId(1)).await;
        let follower = stays.into_iter().find(|node| cluster.epoch().unwrap().node.0 != *node).unwrap();
        cluster.leave(NodeId(follower)).await;
        let other = [3, 4, 5].into_iter().find(|node| ![leader, follower].contains(node)).unwrap();
        await_voters(&cluster, [other, 6, 7]).await;
        put(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn voters_that_leave_together_do_not_transfer_leadership_to_each_other() {
    for seed in 1..=5 {
        let mut cluster = raft_cluster(7, Raft, Payload::Digest, seed).start().await;
        put(&cluster).await;
        let before = cluster.epoch().unwrap();
        let leavers: BTreeSet<u64> = [before.node.0, 1, 2, 7].into();
        let leaving = leavers.iter().map(|node| cluster.store(NodeId(*node)).clone());
        let leaving: JoinSet<_> = leaving.map(|store| async move { store.leave().await }).collect();
        assert!(leaving.join_all().await.iter().all(Result::is_ok), "seed {seed}");
        for node in leavers {
            cluster.crash(NodeId(node)).await;
        }
        put(&cluster).await;
        let terms = cluster.epoch().unwrap().counter - before.counter;
        assert!(terms <= 3, "seed {seed}: {terms} changes of leader");
    }
}

#[tokio::test(start_paused = true)]
async fn spares_take_over_if_all_live_voters_leave_together() {
    for has_dead_voter in [false, true] {
        let mut cluster = raft_cluster(6, SUBSET, Payload::Digest, 1).start().await;
        await_voters(&cluster, [4, 5, 6]).await;
        let id = put(&cluster).await;
        let before = cluster.epoch().unwrap();
        let mut leavers = BTreeSet::from([4, 5, 6].map(NodeId));
        if has_dead_voter {
            let dead = *leavers.iter().find(|node| **node != before.node).unwrap();
            leavers.remove(&dead);
            cluster.crash(dead).await;
        }

        let leaving = leavers.iter().map(|node| cluster.store(*node).clone());
        let leaving: JoinSet<_> = leaving.map(|store| async move { store.leave().await }).collect();
        let left = tokio::time::timeout(Duration::from_secs(30), leaving.join_all()).await;
        left.expect("the voters have not left").into_iter().for_each(Result::unwrap);
        for node in leavers {
            cluster.crash(node).await;
        }

        await_voters(&cluster, [1, 2, 3]).await;
        holds(&cluster, 1, id).await;
        put(&cluster).await;
        assert_eq!(cluster.epoch().unwrap().counter, before.counter + 1, "one change of leader");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_leader_reports_the_voters_before_it_acknowledges_a_write() {
    let cluster = raft_cluster(5, SUBSET, Payload::Inline, 1).start().await;
    cluster.put_next(parameters(1, 1000)).await.unwrap();
    assert_eq!(cluster.count(|event| matches!(event, StoreEvent::VotersChanged { .. })), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_needed_for_a_live_majority_cannot_leave() {
    for (nodes, options, dead) in
        [(5, replication::backend::AnyOptions::from(Raft), 2), (3, SUBSET.into(), 1)]
    {
        let mut cluster = raft_cluster(nodes, options, Payload::Inline, 8).start().await;
        put(&cluster).await;
        let leader = cluster.epoch().unwrap();
        let followers: Vec<u64> = (1..=nodes).filter(|node| *node != leader.node.0).collect();
        let (dies, lives) = followers.split_at(dead);
        for node in dies {
            cluster.crash(NodeId(*node)).await;
        }
        let left = nodes as u32 - dead as u32 - 1;
        let needed = (nodes as u32 - 1) / 2 + 1;
        // The requests to leave must be refused even though the crashes have not been detected yet.
        for node in [lives[0], leader.node.0] {
            let asked = Instant::now();
            let refused = cluster.store(NodeId(node)).leave().await.unwrap_err();
            assert_eq!(refused, StoreError::TooFewWouldBeLeft { left, needed });
            assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
        }
        assert_eq!(cluster.epoch(), Some(leader), "no needless leadership transfer");
        put(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_node_cannot_leave() {
    let mut cluster = raft_cluster(2, Raft, Payload::Inline, 7).start().await;
    put(&cluster).await;
    let leader = cluster.epoch().unwrap().node.0;
    let other = 3 - leader;
    cluster.leave(NodeId(leader)).await;
    until("the other to lead", || cluster.epoch().is_some_and(|epoch| epoch.node.0 == other)).await;
    put(&cluster).await;
    let refused = cluster.store(NodeId(other)).leave().await.unwrap_err();
    assert_eq!(refused, StoreError::TooFewWouldBeLeft { left: 0, needed: 1 });
    assert_eq!(refused.outcome(), Outcome::DidNotHappen);
    put(&cluster).await;
    let nodes: BTreeSet<NodeId> = cluster.running().into_iter().collect();
    assert_eq!(nodes, BTreeSet::from([NodeId(other)]));
}

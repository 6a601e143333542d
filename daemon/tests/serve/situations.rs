//! Scripts situations that the random schedules rarely reach. Each test asserts that its situation has really
//! come about.

use std::time::Duration;

use replication::testkit::conformance::simulate;
use replication::{CheckpointStoreExt as _, Digest, Epoch, NodeId};
use tokio::time::{sleep, timeout};
use transport::Class;

use crate::cluster::{BOUND, Cluster, job, value};

const SIGNATURE_BYTES: u64 = 64;

/// Returns the epoch that `node` follows.
fn followed(cluster: &Cluster, node: NodeId) -> Option<Epoch> {
    *cluster.jobs(node)?.store().aggregator().borrow()
}

/// Waits for a state that may last only milliseconds.
async fn catch(what: &str, has_occurred: impl Fn() -> bool) {
    let waiting = async {
        while !has_occurred() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(BOUND, waiting).await.unwrap_or_else(|_| panic!("never occurred: {what}"));
}

/// Both leaders are alive, so no node suspects one, and yet neither leads.
#[test]
fn gossip_nodes_do_not_follow_each_other_for_ever() {
    simulate(1, async {
        let cluster = Cluster::running("gossip").await;
        let first = cluster.epoch().unwrap();
        let old = first.node;
        let others = cluster.others(first.node);
        let new = others[0];
        let third = others[1];
        let jobs = cluster.ready(old).await;
        cluster.network(|plane| plane.omit(old, false, true));
        let transfer = tokio::spawn(async move { jobs.step_down(Some(new)).await });
        catch("an election that the old leader misses", || followed(&cluster, third) > Some(first)).await;
        let second = followed(&cluster, third);
        transfer.abort();

        let cut_third_from = |peers: &[NodeId]| {
            cluster.network(|plane| {
                plane.repair();
                peers.iter().for_each(|peer| plane.cut(*peer, third));
            });
        };
        cluster.kill(new);
        cut_third_from(&[old]);
        cluster.start(new);
        catch("the restart", || cluster.jobs(new).is_some()).await;
        cut_third_from(&[old, new]);
        catch("the restarted leader follows the old one", || followed(&cluster, new) == Some(first)).await;
        cut_third_from(&[new]);
        catch("they follow each other", || {
            [old, new].map(|node| followed(&cluster, node)) == [second, Some(first)]
        })
        .await;

        cluster.network(|plane| plane.repair());
        cluster.put(2).await;
    });
}

#[test]
fn a_refilled_ledger_member_keeps_its_votes() {
    simulate(1, async {
        let cluster = Cluster::running("ledger").await;
        let leader = cluster.leader().await;
        let [voter, one, two] = cluster.others(leader)[..] else { panic!("not four hosts") };
        // Once the bytes are distributed, only the proposal and the votes are of this class.
        let sent = |node| cluster.sent_bytes(node, |class| class == Class::Digest);
        let stored = |node: &NodeId| cluster.jobs(*node).unwrap().store().holds(Digest::of(&value(2)));
        cluster.set_link(100, None);
        let writer = cluster.clone();
        let put = tokio::spawn(async move { writer.try_put(2, value(2)).await });
        catch("the bytes are distributed", || cluster.nodes.iter().all(stored)).await;
        let before = sent(leader);
        catch("the proposal is under way", || sent(leader) > before).await;
        [one, two].into_iter().for_each(|node| cluster.kill(node));
        let before = sent(voter);
        put.await.unwrap().unwrap_err();
        assert!(sent(voter) > before + SIGNATURE_BYTES, "the member has not voted");

        // The donors reach only the wiped member, so the block is still undecided when it votes again.
        cluster.wipe(voter);
        cluster.network(|plane| {
            [(leader, one), (leader, two), (one, two)].into_iter().for_each(|(a, b)| plane.cut(a, b))
        });
        cluster.start_all();
        let jobs = cluster.ready(voter).await;
        sleep(Duration::from_secs(10)).await;
        assert!(jobs.store().known().iter().all(|record| record.id.round < 2), "the block was decided");

        cluster.network(|plane| plane.repair());
        cluster.put(3).await;
        cluster.all_have(3).await;
        for node in &cluster.nodes {
            assert_eq!(cluster.host(*node).refused, [], "node {node} saw contradicting votes");
        }
    });
}

#[test]
fn a_repeated_put_is_acknowledged_only_with_its_replicas() {
    simulate(1, async {
        let cluster = Cluster::running("gossip").await;
        let first = cluster.epoch().unwrap();
        let others = cluster.others(first.node);
        others.iter().for_each(|node| cluster.kill(*node));
        cluster.try_put(2, value(2)).await.unwrap_err();
        cluster.kill(first.node);
        [first.node, others[0]].into_iter().for_each(|node| cluster.start(node));
        let leader = cluster.leader().await;
        // Only list the checkpoints. Reading the newest one would write it back, and so acknowledge it.
        let inherited =
            cluster.ready(leader).await.catalog(&job(), None).await.unwrap().checkpoints.remove(0);
        assert_eq!((inherited.round, inherited.epoch), (2, first), "the put was not inherited");

        cluster.others(leader).into_iter().for_each(|node| cluster.kill(node));
        cluster.refuses(2).await;
        cluster.start_all();
        assert!(cluster.put(2).await.replicas.len() >= 2);
    });
}

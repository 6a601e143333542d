//! Tests five hosts that keep two copies of each checkpoint.

use checkpoint_store::Error;
use checkpoint_store::jobs::{Catalog, Change, Fence, LeaseState, Stored, Terms};
use replication::node::recover::recover_storage;
use replication::store::Survivor;
use replication::testkit::conformance::simulate;
use replication::{CheckpointStoreExt as _, NodeId};

use crate::cluster::{Cluster, job, read, value};

/// Stores round 1 from one follower, and round 2 from another.
async fn with_two_rounds() -> (Cluster, [Stored; 2]) {
    let mut cluster = Cluster::new("raft", 5, 1);
    cluster.settings.common.replicas = Some(2);
    cluster.start_all();
    let followers = cluster.others(cluster.leader().await);

    let put = async |round: u64| {
        let trainer = followers[round as usize];
        let stored =
            cluster.ready(trainer).await.put(&job(), round, Fence::Unleased, value(round)).await.unwrap();
        assert!(stored.replicas.contains(&trainer), "the trainer's host has the bytes anyway");
        stored
    };
    let rounds = [put(1).await, put(2).await];
    (cluster, rounds)
}

fn copies(cluster: &Cluster, stored: &Stored) -> usize {
    let holds =
        |node: &&NodeId| cluster.jobs(**node).is_some_and(|jobs| jobs.store().holds(stored.content.digest));
    cluster.nodes.iter().filter(holds).count()
}

#[test]
fn copies_follow_pins_retention_and_deletion() {
    simulate(1, async {
        let (cluster, [first, second]) = with_two_rounds().await;
        let jobs = cluster.ready(NodeId(1)).await;
        jobs.change(&job(), Change::Pin { round: 1, pinned: true }).await.unwrap();
        let rounds = [first, second, cluster.put(3).await, cluster.put(4).await];
        let are = async |expected| {
            (rounds.each_ref().map(|stored| copies(&cluster, stored)) == expected).then_some(())
        };
        cluster.until("round 2 to go", async || are([2, 0, 2, 2]).await).await;

        jobs.change(&job(), Change::Rollback { round: 1 }).await.unwrap();
        cluster.all_have(1).await;
        jobs.change(&job(), Change::Delete).await.unwrap();
        cluster.until("all rounds to go", async || are([0; 4]).await).await;
    });
}

#[test]
fn a_trainer_waits_for_silent_holders_and_goes_back_once_they_are_known_to_be_empty() {
    simulate(1, async {
        let (cluster, [first, second]) = with_two_rounds().await;
        second.replicas.iter().for_each(|holder| cluster.wipe(*holder));

        let survivor = first.replicas.iter().find(|node| !second.replicas.contains(node)).unwrap();
        let jobs = cluster.ready(*survivor).await;
        let mut claim = jobs.claim(job(), Terms::default());
        let state = claim.state.wait_for(|state| *state != LeaseState::Waiting).await.unwrap().clone();
        let LeaseState::Held { token, .. } = state else { panic!("{state:?}") };
        let resume = async || read(&jobs, &job(), None, Some(token)).await;
        assert!(matches!(resume().await, Err(Error::Unavailable(_))));

        cluster.start_all();
        let (_, bytes) = cluster.until("an intact round", async || resume().await.ok()?).await;
        assert_eq!(bytes, value(1));
        jobs.put(&job(), 2, Fence::Lease(token), value(20)).await.unwrap();
    });
}

#[test]
fn a_recovery_keeps_the_pins_although_the_newest_round_is_elsewhere() {
    simulate(1, async {
        let (cluster, [first, second]) = with_two_rounds().await;
        let node = *first.replicas.iter().find(|node| !second.replicas.contains(node)).unwrap();
        let jobs = cluster.ready(node).await;
        let pinned = jobs.change(&job(), Change::Pin { round: 1, pinned: true }).await.unwrap();
        let has_pin = async || jobs.local_catalog(&job()).filter(|own| own.version == pinned.version);
        cluster.until("the pin", has_pin).await;
        jobs.store().close().await;

        let disk = cluster.host(node).disk.image();
        recover_storage(&disk.open().unwrap(), node).await.unwrap();
        let survivor = Survivor::read(&disk.image().open().unwrap()).await.unwrap().unwrap();
        assert!(Catalog::all(survivor.lacking())[0].checkpoints[1].pinned);
        assert!(survivor.bytes(first.content.digest).is_some());
    });
}

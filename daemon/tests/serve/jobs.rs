//! Tests round numbering, retention and rollbacks with every backend.

use checkpoint_store::Error;
use checkpoint_store::jobs::{Change, Fence, JobName, Jobs, MAX_NAME_BYTES, Mode, Retention};
use replication::CheckpointStoreExt as _;
use replication::testkit::conformance::{parameters, simulate};

use crate::cluster::{Cluster, STORES, job, latest, read, value};

fn on_every_store(test: impl AsyncFn(Cluster)) {
    for store in STORES {
        simulate(1, async { test(Cluster::running(store).await).await });
    }
}

async fn rounds(jobs: &Jobs) -> Vec<u64> {
    jobs.catalog(&job(), None).await.unwrap().checkpoints.iter().map(|stored| stored.round).collect()
}

#[test]
fn any_host_writes_and_every_host_reads_it_at_once() {
    on_every_store(async |cluster| {
        for (node, round) in cluster.nodes.iter().zip(2..) {
            let bytes = parameters(round, 600_000);
            let stored =
                cluster.ready(*node).await.put(&job(), round, Fence::Unleased, bytes.clone()).await.unwrap();
            assert!(stored.replicas.len() >= 2, "{stored:?}");
            for reader in &cluster.nodes {
                assert!(latest(&*cluster.ready(*reader).await, &job()).await.unwrap().unwrap().1 == bytes);
            }
        }
    });
}

#[test]
fn a_host_that_is_cut_off_serves_its_rounds_only_by_number() {
    // Only a store with a log can tell that it is cut off, and the daemon uses no other.
    for store in ["raft", "ledger"] {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            for round in 2..=3 {
                let leader = cluster.leader().await;
                let host = if round == 2 { leader } else { cluster.others(leader)[0] };
                let jobs = cluster.ready(host).await;
                cluster.network(|plane| plane.isolate(host));
                let other = cluster.ready(cluster.others(host)[0]).await;
                let put = async || other.put(&job(), round, Fence::Unleased, value(round)).await.ok();
                cluster.until("the put", put).await;

                assert!(matches!(latest(&jobs, &job()).await, Err(Error::Unavailable(_))));
                assert!(matches!(jobs.catalog(&job(), None).await, Err(Error::Unavailable(_))));
                assert!(matches!(jobs.list().await, Err(Error::Unavailable(_))));
                assert!(matches!(read(&jobs, &job(), Some(round), None).await, Err(Error::Unavailable(_))));
                let (_, bytes) = read(&jobs, &job(), Some(round - 1), None).await.unwrap().unwrap();
                assert_eq!(bytes, value(round - 1));

                cluster.network(|plane| plane.repair());
                cluster.all_have(round).await;
            }
        });
    }
}

#[test]
fn a_repeated_write_changes_nothing_also_after_a_failover() {
    on_every_store(async |cluster| {
        let first = cluster.put(3).await;
        assert_eq!(cluster.try_put(3, value(3)).await, Ok(first.clone()));
        for (round, bytes) in [(3, value(4)), (2, value(3))] {
            assert_eq!(cluster.try_put(round, bytes).await, Err(Error::OldRound { newest: 3 }));
        }
        cluster.kill(first.epoch.node);
        let jobs = cluster.ready(cluster.put(3).await.epoch.node).await;
        assert_eq!(rounds(&jobs).await, [3, 1]);
        assert_eq!(read(&jobs, &job(), Some(1), None).await.unwrap().unwrap().1, value(1));
    });
}

#[test]
fn an_old_epoch_writes_nothing() {
    on_every_store(async |cluster| {
        let old = cluster.epoch().unwrap();
        let one = cluster.ready(old.node).await;
        let two = cluster.ready(cluster.others(old.node)[0]).await;
        let new = two.lead().await.unwrap();
        two.put(&job(), 2, Fence::Epoch(new), value(2)).await.unwrap();
        let last = one.lead().await.unwrap();
        assert_eq!(
            one.put(&job(), 3, Fence::Epoch(old), value(3)).await,
            Err(Error::NotLeader { current: Some(last) })
        );
        assert_eq!(
            one.put(&job(), 2, Fence::Epoch(last), value(9)).await,
            Err(Error::OldRound { newest: 2 })
        );
    });
}

#[test]
fn pinned_and_best_checkpoints_outlive_later_rounds_a_restart_and_the_leaders_disk() {
    on_every_store(async |cluster| {
        let leader = cluster.leader().await;
        let jobs = cluster.ready(leader).await;
        jobs.change(&job(), Change::Pin { round: 1, pinned: true }).await.unwrap();
        jobs.change(
            &job(),
            Change::Retain(Retention { last: 3, best: 1, mode: Mode::Min, every_round: false }),
        )
        .await
        .unwrap();
        let mut digests = Vec::new();
        for round in 2..=12 {
            let mut upload = jobs.store().blobs().upload_file();
            upload.write(&value(round)).await.unwrap();
            let blob = upload.finish().await.unwrap();
            let loss = round.abs_diff(5) as f64;
            digests.push(
                jobs.commit(&job(), None, Fence::Unleased, &blob, Some(loss)).await.unwrap().content.digest,
            );
        }
        // With the inline payload, the bytes of a dropped checkpoint stay in the Raft log until the log is
        // compacted.
        let dropped = async || {
            (cluster.settings.common.payload == replication::config::Payload::Inline
                || !jobs.store().holds(digests[5]))
            .then_some(())
        };
        cluster.until("round 7 to be freed", dropped).await;
        cluster.nodes.iter().for_each(|node| cluster.kill(*node));
        cluster.start_all();
        cluster.put(13).await;
        cluster.all_have(13).await;
        cluster.wipe(leader);
        cluster.start(leader);
        cluster.put(14).await;
        let jobs = cluster.ready(leader).await;
        cluster.has(leader, 14).await;
        assert_eq!(rounds(&jobs).await, [14, 13, 12, 5, 1]);
        for round in [13, 12, 5, 1] {
            assert_eq!(read(&jobs, &job(), Some(round), None).await.unwrap().unwrap().1, value(round));
        }
    });
}

#[test]
fn a_rollback_and_a_deletion_survive_a_failover() {
    on_every_store(async |cluster| {
        let leader = cluster.put(2).await.epoch.node;
        let jobs = cluster.ready(cluster.others(leader)[0]).await;
        let other: JobName = "cups".parse().unwrap();
        let deleted = jobs.put(&other, 7, Fence::Unleased, value(7)).await.unwrap();
        jobs.change(&job(), Change::Rollback { round: 1 }).await.unwrap();
        jobs.change(&other, Change::Delete).await.unwrap();
        let is_inline = cluster.settings.common.payload == replication::config::Payload::Inline;
        assert!(is_inline || !cluster.ready(leader).await.store().holds(deleted.content.digest));
        cluster.kill(leader);
        cluster.has(cluster.leader().await, 1).await;
        cluster.until("a new round 2", async || cluster.try_put(2, value(20)).await.ok()).await;
        assert_eq!(latest(&jobs, &other).await, Ok(None));
        jobs.put(&other, 1, Fence::Unleased, value(1)).await.unwrap();
    });
}

#[test]
fn a_partitioned_leader_reports_that_it_does_not_lead() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let leader = cluster.leader().await;
        let old = cluster.ready(leader).await;
        cluster.network(|plane| plane.isolate(leader));
        cluster.until("the old leader to notice", async || old.leader().is_none().then_some(())).await;
        assert!(old.own_epoch().is_ok(), "its store still believes that it leads");
    });
}

#[test]
fn job_names_are_validated() {
    for refused in ["", "..", "a b", "a/b", "é", &"x".repeat(MAX_NAME_BYTES + 1)] {
        assert!(refused.parse::<JobName>().unwrap_err().contains("1 to 64 letters"), "{refused}");
    }
    assert_eq!("Plates_2.b-1".parse::<JobName>().unwrap().to_string(), "Plates_2.b-1");
}

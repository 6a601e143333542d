//! Tests stops and restarts of all hosts, in simulated time.

use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::jobs::{Change, JobState, Release};
use replication::NodeId;
use replication::node::Bootstrap;
use replication::testkit::conformance::{parameters, simulate};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::cluster::{BOUND, Cluster, job, latest, read, value};
use crate::leases::Trainer;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `test` once for each of `count` hosts, with round 1 stored and a trainer on that host.
pub(crate) fn with_trainer_on_each_host(count: u64, test: impl AsyncFn(&Cluster, NodeId, Trainer, u64)) {
    for host in (1..=count).map(NodeId) {
        println!("with the trainer on node {host} of {count}");
        simulate(1, async {
            let cluster = Cluster::new("raft", count, 1);
            cluster.start_all();
            cluster.put(1).await;
            cluster.all_have(1).await;

            let mut trainer = Trainer::on(&cluster, host).await;
            let token = trainer.token().await;
            trainer.jobs.catalog(&job(), Some(token)).await.unwrap();
            timeout(20 * BOUND, test(&cluster, host, trainer, token)).await.unwrap();
        });
    }
}

/// Stops `node` as SIGTERM does, but without a limit on the time.
fn stop(cluster: &Cluster, node: NodeId) -> JoinHandle<()> {
    let cluster = cluster.clone();
    tokio::spawn(async move {
        cluster.jobs(node).unwrap().drain(&|_| ()).await;
        let transport = cluster.host(node).transport.clone().unwrap();
        transport.close().await;
        cluster.kill(node);
    })
}

fn kill_others(cluster: &Cluster, host: NodeId) {
    cluster.others(host).into_iter().for_each(|node| cluster.kill(node));
}

/// Saves `bytes` as the next round. Returns whether they are replicated, and not only deferred.
async fn save(trainer: &Trainer, token: u64, bytes: &[u8]) -> bool {
    trainer.save(token, bytes).await;
    trainer.jobs.flush(&job(), token).await.is_ok()
}

pub(crate) async fn resumed_by(mut trainer: Trainer) -> Bytes {
    let token = trainer.token().await;
    let (_, bytes) = read(&trainer.jobs, &job(), None, Some(token)).await.unwrap().unwrap();
    bytes
}

#[test]
fn hosts_that_stop_together_or_in_turn_keep_the_quorum_until_the_trainer_has_saved() {
    for (count, gap) in [(3, Duration::ZERO), (3, SECOND), (5, Duration::ZERO), (5, SECOND)] {
        with_trainer_on_each_host(count, async |cluster, host, trainer, token| {
            let mut stops = Vec::new();
            for node in cluster.others(host).into_iter().chain([host]) {
                stops.push(stop(cluster, node));
                sleep(gap).await;
            }
            sleep(10 * SECOND).await;
            assert!(gap.is_zero() || stops[0].is_finished(), "the quorum did not need the first host");

            assert!(save(&trainer, token, &value(2)).await);
            drop(trainer);
            for stop in stops {
                timeout(5 * SECOND, stop).await.unwrap().unwrap();
            }
        });
    }
}

#[test]
fn a_host_stays_while_a_trainer_needs_it_as_a_holder() {
    simulate(1, async {
        let mut cluster = Cluster::new("raft", 3, 1);
        cluster.settings.common.replicas = Some(3);
        cluster.start_all();
        let leader = cluster.leader().await;
        let mut trainer = Trainer::on(&cluster, leader).await;
        let token = trainer.token().await;

        timeout(10 * SECOND, stop(&cluster, cluster.others(leader)[0])).await.unwrap_err();
        assert!(save(&trainer, token, &value(1)).await);
    });
}

#[test]
fn no_save_waits_during_an_outage() {
    for (count, survivors) in [(3, 0), (5, 1)] {
        with_trainer_on_each_host(count, async |cluster, host, trainer, token| {
            cluster.others(host).into_iter().skip(survivors).for_each(|node| cluster.kill(node));
            for round in 2..20 {
                timeout(SECOND / 10, trainer.save(token, &value(round))).await.unwrap();
                sleep(2 * SECOND).await;
            }
        });
    }
}

#[test]
fn a_deferred_checkpoint_survives_power_cuts_and_precedes_a_standby_that_boots_sooner() {
    for bytes in [value(3), parameters(3, 600_000)] {
        with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
            kill_others(cluster, host);
            assert!(!save(&trainer, token, &value(2)).await);
            trainer.save(token, &bytes).await;
            cluster.kill(host);

            // Longer than an unused blob is kept.
            cluster.start(host);
            sleep(700 * SECOND).await;
            cluster.kill(host);

            let others = cluster.others(host);
            others.iter().for_each(|node| cluster.start(*node));
            let standby = Trainer::on(cluster, others[0]).await;
            sleep(12 * SECOND).await;
            cluster.start(host);
            assert!(resumed_by(standby).await == bytes);
        });
    }
}

#[test]
fn a_put_and_a_finish_that_got_no_answer_are_completed_after_a_restart() {
    with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
        kill_others(cluster, host);
        timeout(SECOND, save(&trainer, token, &value(2))).await.unwrap_err();
        timeout(SECOND, trainer.jobs.release(&job(), token, Release::Finished)).await.unwrap_err();
        cluster.kill(host);

        cluster.start_all();
        cluster.all_have(2).await;
        let jobs = cluster.ready(host).await;
        let is_finished = async || (jobs.statuses().await.ok()?[0].state == JobState::Finished).then_some(());
        cluster.until("the job to finish", is_finished).await;
    });
}

#[test]
fn a_deferred_checkpoint_survives_a_recovery_from_its_host() {
    with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
        // The grant of the lease must have reached this host.
        sleep(SECOND).await;
        cluster.others(host).into_iter().for_each(|node| cluster.wipe(node));
        assert!(!save(&trainer, token, &value(2)).await);
        cluster.kill(host);

        cluster.start_with(host, Bootstrap::Recover);
        cluster.start_all();
        cluster.all_have(2).await;
    });
}

#[test]
fn a_deferred_checkpoint_never_comes_back_after_a_newer_one() {
    for restores_disk in [false, true] {
        with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
            kill_others(cluster, host);
            assert!(!save(&trainer, token, &value(2)).await);
            let old_disk = cluster.host(host).disk.image();

            cluster.start_all();
            trainer.put(token, 3).await.unwrap();
            if restores_disk {
                sleep(10 * SECOND).await;
                cluster.replace_disk(host, old_disk);
            }

            cluster.kill(host);
            cluster.start(host);
            assert!(resumed_by(Trainer::on(cluster, host).await).await == value(3));
        });
    }
}

#[test]
fn a_deferred_checkpoint_does_not_undo_a_rollback_and_its_space_is_freed() {
    with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
        kill_others(cluster, host);
        assert!(!save(&trainer, token, &value(2)).await);
        cluster.kill(host);

        let others = cluster.others(host);
        others.iter().for_each(|node| cluster.start(*node));
        let other = cluster.ready(others[0]).await;
        let roll_back = async || other.change(&job(), Change::Rollback { round: 1 }).await.ok();
        cluster.until("the rollback", roll_back).await;

        cluster.start(host);
        let jobs = cluster.ready(host).await;
        let is_untagged = async || jobs.store().blobs().tags().is_empty().then_some(());
        cluster.until("the checkpoint to be dropped", is_untagged).await;
        let (newest, _) = latest(&other, &job()).await.unwrap().unwrap();
        assert_eq!(newest.round, 1);
    });
}

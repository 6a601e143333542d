//! Tests a trainer that saves faster than its network can replicate, in simulated time.

use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::jobs::{
    Change, FLUSH_PATIENCE, Lag, LeaseState, MAX_RETAINED, PutOptions, Release, Retention, Terms,
};
use futures_util::future::join_all;
use replication::NodeId;
use replication::testkit::conformance::parameters;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, job, save};
use crate::leases::Trainer;
use crate::stops::{resumed_by, with_trainer_on_each_host};

const STEP: Duration = Duration::from_millis(100);
const BYTES_PER_S: u64 = 100_000;

/// A copy takes three seconds.
fn model(round: u64) -> Bytes {
    parameters(round, 3 * BYTES_PER_S as usize)
}

/// Runs `test` with round 1 stored, and a job that retains every round that reaches the replicas.
fn on_slow_links(retention: Retention, test: impl AsyncFn(&Cluster, NodeId, Trainer, u64)) {
    with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
        let operator = cluster.ready(cluster.others(host)[0]).await;
        operator.change(&job(), Change::Retain(Retention { last: MAX_RETAINED, ..retention })).await.unwrap();
        cluster.set_link(10, Some(BYTES_PER_S));
        sleep(10 * STEP).await;
        test(cluster, host, trainer, token).await;
    });
}

/// Saves the rounds 2 to 7, none of which may wait. Round 3 is pinned, and round 5 has the lowest metric.
async fn train(trainer: &Trainer, token: u64) {
    for round in 2..=7_u64 {
        let options =
            PutOptions { pin: round == 3, metric: Some(round.abs_diff(5) as f64), ..PutOptions::default() };
        let saved =
            timeout(STEP, save(&trainer.jobs, &job(), token, &model(round), options)).await.unwrap().unwrap();
        assert_eq!((saved.round, saved.stored_round), (round, Some(1)));
        sleep(STEP).await;
    }
}

async fn stored_rounds(cluster: &Cluster, host: NodeId) -> Vec<u64> {
    let catalog = cluster.ready(host).await.catalog(&job(), None).await.unwrap();
    catalog.checkpoints.iter().map(|stored| stored.round).collect()
}

#[test]
fn the_lag_is_shown_and_finishing_waits_for_the_last_the_best_and_the_pinned_save() {
    on_slow_links(Retention { best: 1, ..Retention::default() }, async |cluster, host, trainer, token| {
        train(&trainer, token).await;
        sleep(10 * STEP).await;
        let status = cluster.ready(cluster.leader().await).await.statuses().await.unwrap().remove(0);
        assert_eq!(status.round, Some(1));
        assert!(matches!(status.lag, Some(Lag { saved_round: 7, age_s: 1, saves: 6, .. })), "{status:?}");

        trainer.jobs.release(&job(), token, Release::Finished).await.unwrap();
        assert_eq!(stored_rounds(cluster, host).await, [7, 5, 3, 2, 1]);
        assert_eq!(trainer.jobs.statuses().await.unwrap()[0].lag, None);
        assert!(trainer.jobs.store().blobs().tags().is_empty());
    });
}

#[test]
fn the_status_of_one_job_with_a_slow_save_is_that_in_the_list() {
    on_slow_links(Retention::default(), async |_, _, trainer, token| {
        let large = parameters(2, 20 * BYTES_PER_S as usize);
        save(&trainer.jobs, &job(), token, &large, PutOptions::default()).await.unwrap();
        sleep(Duration::from_millis(15_500)).await;

        let name = job();
        let (one, all) = tokio::join!(trainer.jobs.status(&name), trainer.jobs.statuses());
        let status = one.unwrap().unwrap();
        assert!(matches!(status.lag, Some(Lag { age_s: 14.., .. })), "{status:?}");
        assert_eq!(all.unwrap(), [status]);
        assert_eq!(trainer.jobs.status(&"other".parse().unwrap()).await, Ok(None));
    });
}

#[test]
fn a_standby_gets_the_last_save_of_a_trainer_that_has_died() {
    on_slow_links(Retention::default(), async |cluster, host, trainer, token| {
        let standby = Trainer::on(cluster, cluster.others(host)[0]).await;
        train(&trainer, token).await;
        drop(trainer);
        assert!(resumed_by(standby).await == model(7));
    });
}

/// Cuts off `host` once its saves have waited for two seconds. Returns a standby on another host.
async fn fall_silent(cluster: &Cluster, host: NodeId) -> Trainer {
    let standby = Trainer::on(cluster, cluster.others(host)[0]).await;
    sleep(Duration::from_millis(1600)).await;
    cluster.network(|plane| plane.isolate(host));
    standby
}

#[test]
fn saves_that_wait_for_a_slow_link_survive_a_short_outage_of_their_host_even_if_it_leads() {
    on_slow_links(Retention::default(), async |cluster, host, trainer, token| {
        train(&trainer, token).await;
        let standby = fall_silent(cluster, host).await;
        sleep(Duration::from_secs(6)).await;
        let status = standby.jobs.statuses().await.unwrap().remove(0);
        assert_eq!((status.host, status.lag.map(|lag| lag.saves)), (Some(host), Some(6)));
        assert!(status.takeover_in_s.is_some());

        cluster.network(|plane| plane.repair());
        cluster.until("the saves", async || trainer.jobs.flush(&job(), token).await.ok()).await;
        assert_eq!(stored_rounds(cluster, host).await[0], 7);
        assert_eq!(*standby.claim.state.borrow(), LeaseState::Waiting);
    });
}

#[test]
fn a_standby_waits_as_long_as_redoing_the_saves_would_take_and_the_log_counts_them() {
    for (work_s, expected_s) in [(30, 39..44), (400, 299..304)] {
        with_trainer_on_each_host(3, async |cluster, host, trainer, token| {
            cluster.set_link(10, Some(BYTES_PER_S));
            sleep(Duration::from_secs(work_s)).await;
            train(&trainer, token).await;
            let mut standby = fall_silent(cluster, host).await;

            let begun = Instant::now();
            standby.claim.state.wait_for(|state| *state != LeaseState::Waiting).await.unwrap();
            assert!(expected_s.contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
            let log = standby.jobs.log(&job(), 0).await.unwrap().lines;
            assert!(
                log[1].ends_with(&format!("node {host} fell silent; 6 saves are lost, up to round 7 ---")),
                "{log:?}"
            );
        });
    }
}

#[test]
fn neither_saves_that_have_arrived_nor_a_lease_timeout_of_its_own_delay_a_standby() {
    for has_arrived in [true, false] {
        on_slow_links(Retention::default(), async |cluster, host, mut trainer, _| {
            let lease_timeout = (!has_arrived).then_some(Duration::from_secs(2));
            trainer.claim = trainer.jobs.claim(job(), Terms { lease_timeout, ..Terms::default() });
            let token = trainer.token().await;
            train(&trainer, token).await;
            if has_arrived {
                trainer.jobs.flush(&job(), token).await.unwrap();
            }

            let mut standby = fall_silent(cluster, host).await;
            timeout(Duration::from_secs(5), standby.token()).await.unwrap();
        });
    }
}

#[test]
fn a_stopping_host_waits_for_its_saves_only_while_they_move() {
    on_slow_links(Retention::default(), async |cluster, host, trainer, token| {
        train(&trainer, token).await;
        trainer.jobs.drain_within(STEP, &|_| ()).await;
        assert_eq!(stored_rounds(cluster, host).await, [7, 3, 2, 1]);

        cluster.network(|plane| plane.isolate(host));
        trainer.save(token, &model(8)).await;
        // The host gives up on its save, on the answers of its peers, and on the release of the lease.
        timeout(STEP + 3 * FLUSH_PATIENCE, trainer.jobs.drain_within(STEP, &|_| ())).await.unwrap();
    });
}

#[test]
fn hosts_that_stop_together_stay_beyond_their_grace_period_for_the_saves_and_the_release() {
    on_slow_links(Retention::default(), async |cluster, host, trainer, token| {
        train(&trainer, token).await;
        let stop = async |node| {
            cluster.jobs(node).unwrap().drain_within(STEP, &|_| ()).await;
            cluster.kill(node);
        };

        let job = job();
        let stopping = join_all(cluster.others(host).into_iter().chain([host]).map(stop));
        let (released, _) = tokio::join!(trainer.jobs.release(&job, token, Release::Stopped), stopping);
        assert_eq!(released, Ok(()));
    });
}

#[test]
fn all_waiting_saves_survive_a_power_cut() {
    on_slow_links(Retention::default(), async |cluster, host, trainer, token| {
        train(&trainer, token).await;
        cluster.kill(host);
        cluster.start(host);
        assert!(resumed_by(Trainer::on(cluster, host).await).await == model(7));
        assert_eq!(stored_rounds(cluster, host).await, [7, 3, 2, 1]);
    });
}

#[test]
fn a_job_that_wants_every_round_waits_only_for_room() {
    on_slow_links(
        Retention { every_round: true, ..Retention::default() },
        async |cluster, host, trainer, token| {
            for round in 2..=11 {
                let begun = Instant::now();
                trainer.save(token, &model(round)).await;
                assert_eq!(begun.elapsed() > STEP, round > 9, "round {round}");
            }
            trainer.jobs.flush(&job(), token).await.unwrap();
            assert_eq!(stored_rounds(cluster, host).await, Vec::from_iter((1..=11).rev()));
        },
    );
}

#[test]
fn the_trainers_own_requests_follow_its_saves() {
    on_slow_links(Retention::default(), async |_, _, trainer, token| {
        train(&trainer, token).await;
        let old = PutOptions { round: Some(6), ..PutOptions::default() };
        assert_eq!(save(&trainer.jobs, &job(), token, b"old", old).await, Err(Error::OldRound { newest: 7 }));
        assert_eq!(trainer.save(token, &model(7)).await.round, 7);

        let name = job();
        let next = model(8);
        let pin = trainer.jobs.change(&name, Change::Pin { round: 7, pinned: true });
        tokio::join!(biased; pin, trainer.save(token, &next)).0.unwrap();
        assert!(resumed_by(trainer).await == model(8));
    });
}

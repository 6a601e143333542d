//! Tests job leases with every backend, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::{
    Change, Control, Fence, Identity, JobName, JobState, JobStatus, Jobs, LeaseClaim, LeaseState, PutOptions,
    Release, Saved, Terms,
};
use replication::NodeId;
use replication::testkit::conformance::simulate;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{BOUND, Cluster, STORES, job, read, save, value};

const FAILOVER: Duration = Duration::from_secs(3);

pub(crate) struct Trainer {
    pub(crate) jobs: Arc<Jobs>,
    job: JobName,
    pub(crate) claim: LeaseClaim,
}

impl Trainer {
    pub(crate) async fn on(cluster: &Cluster, node: NodeId) -> Self {
        Self::of(cluster, node, job(), None).await
    }

    pub(crate) async fn of(
        cluster: &Cluster,
        node: NodeId,
        job: JobName,
        progress_timeout: Option<Duration>,
    ) -> Self {
        let jobs = cluster.ready(node).await;
        Self { claim: jobs.claim(job.clone(), Terms { progress_timeout, ..Terms::default() }), jobs, job }
    }

    pub(crate) async fn until(&mut self, wanted: impl Fn(&LeaseState) -> bool) -> LeaseState {
        timeout(BOUND, self.claim.state.wait_for(wanted)).await.unwrap().unwrap().clone()
    }

    pub(crate) async fn token(&mut self) -> u64 {
        match self.until(|state| *state != LeaseState::Waiting).await {
            LeaseState::Held { token, .. } => token,
            state => panic!("{state:?}"),
        }
    }

    /// Saves `bytes` as the next round.
    pub(crate) async fn save(&self, token: u64, bytes: &[u8]) -> Saved {
        save(&self.jobs, &self.job, token, bytes, PutOptions::default()).await.unwrap()
    }

    /// Writes `round`, and retries after failures as a real client would.
    pub(crate) async fn put(&self, token: u64, round: u64) -> Result<(), Error> {
        loop {
            match self.jobs.put(&self.job, round, Fence::Lease(token), value(round)).await {
                Err(Error::Unavailable(_)) => sleep(Duration::from_millis(250)).await,
                outcome => return outcome.map(drop),
            }
        }
    }
}

/// Runs `test` once per backend, passing a running cluster and the IDs of its leader and two followers.
pub(crate) fn on_every_store(test: impl AsyncFn(&Cluster, [NodeId; 3])) {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let leader = cluster.leader().await;
            let others = cluster.others(leader);
            timeout(20 * BOUND, test(&cluster, [leader, others[0], others[1]])).await.unwrap();
        });
    }
}

#[test]
fn jobs_on_different_hosts_disturb_neither_each_other_nor_the_leader() {
    on_every_store(async |cluster, [_, one, two]| {
        let epoch = cluster.epoch();
        let mut trainers =
            [Trainer::on(cluster, one).await, Trainer::of(cluster, two, "cups".parse().unwrap(), None).await];
        for round in 2..30 {
            for trainer in &mut trainers {
                let token = trainer.token().await;
                trainer.put(token, round).await.unwrap();
            }
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(cluster.epoch(), epoch);
        assert_eq!(cluster.try_put(50, value(50)).await, Err(Error::Leased { holder: one }));
    });
}

#[test]
fn a_lease_survives_the_leader() {
    on_every_store(async |cluster, [leader, one, two]| {
        let mut holder = Trainer::on(cluster, one).await;
        let token = holder.token().await;
        let standby = Trainer::on(cluster, two).await;
        cluster.kill(leader);
        holder.put(token, 2).await.unwrap();
        sleep(BOUND).await;
        holder.put(token, 3).await.unwrap();
        assert_eq!(*standby.claim.state.borrow(), LeaseState::Waiting);
    });
}

#[test]
fn a_standby_takes_over_within_three_seconds_from_a_dead_trainer_and_from_a_dead_host() {
    on_every_store(async |cluster, [leader, one, two]| {
        let mut first = Trainer::on(cluster, one).await;
        let first_token = first.token().await;
        let mut second = Trainer::on(cluster, two).await;
        let died = Instant::now();
        drop(first);
        assert!(second.token().await > first_token && died.elapsed() < FAILOVER / 3, "{:?}", died.elapsed());
        let mut third = Trainer::on(cluster, leader).await;
        let died = Instant::now();
        cluster.network(|plane| plane.isolate(two));
        third.token().await;
        println!("{:?}", died.elapsed());
        assert!(died.elapsed() < FAILOVER, "{:?}", died.elapsed());
    });
}

#[test]
fn a_standby_takes_over_from_a_trainer_on_a_dead_leader() {
    for seed in 1..=20 {
        simulate(seed, async {
            let cluster = Cluster::new("raft", 3, seed);
            cluster.start_all();
            let leader = cluster.leader().await;
            let mut holder = Trainer::on(&cluster, leader).await;
            holder.token().await;
            let mut standby = Trainer::on(&cluster, cluster.others(leader)[0]).await;
            let died = Instant::now();
            cluster.network(|plane| plane.isolate(leader));
            standby.token().await;
            assert!(died.elapsed() < FAILOVER, "seed {seed}: {:?}", died.elapsed());
        });
    }
}

#[test]
fn a_holder_that_was_cut_off_is_fenced() {
    on_every_store(async |cluster, [_, one, two]| {
        let mut old = Trainer::on(cluster, two).await;
        let old_token = old.token().await;
        let mut new = Trainer::on(cluster, one).await;
        cluster.network(|plane| plane.isolate(two));
        let token = new.token().await;
        new.put(token, 2).await.unwrap();
        cluster.network(|plane| plane.repair());
        assert_eq!(old.put(old_token, 3).await, Err(Error::LeaseLost));
        old.until(|state| matches!(state, LeaseState::Lost { .. })).await;
        assert_eq!(read(&new.jobs, &job(), None, Some(token)).await.unwrap().unwrap().0.round, 2);
    });
}

#[test]
fn a_trainer_without_progress_loses_its_lease() {
    on_every_store(async |cluster, [leader, one, _]| {
        let limit = Duration::from_secs(20);
        let mut hung = Trainer::of(cluster, one, job(), Some(limit)).await;
        let token = hung.token().await;
        let mut standby = Trainer::on(cluster, leader).await;
        for round in 2..5 {
            sleep(limit * 3 / 4).await;
            hung.put(token, round).await.unwrap();
        }
        let since = Instant::now();
        standby.token().await;
        assert!((limit..limit + FAILOVER).contains(&since.elapsed()), "{:?}", since.elapsed());
        assert_eq!(hung.put(token, 5).await, Err(Error::LeaseLost));
    });
}

#[test]
fn a_finished_job_runs_again_only_after_a_rollback_which_also_ends_a_lease() {
    on_every_store(async |cluster, [leader, one, two]| {
        let mut first = Trainer::on(cluster, one).await;
        let token = first.token().await;
        first.put(token, 2).await.unwrap();
        for _ in 0..2 {
            first.jobs.release(&job(), token, Release::Finished).await.unwrap();
        }
        cluster.kill(leader);
        assert_eq!(Trainer::on(cluster, two).await.until(LeaseState::is_final).await, LeaseState::Finished);
        let mut late = Trainer::on(cluster, two).await;
        late.until(LeaseState::is_final).await;
        assert_eq!(status(cluster, &late.jobs, JobState::Finished).await.standbys, []);
        for _ in 0..2 {
            cluster
                .until("a rollback", async || {
                    first.jobs.change(&job(), Change::Rollback { round: 1 }).await.ok()
                })
                .await;
            let mut next = Trainer::on(cluster, two).await;
            let token = next.token().await;
            next.put(token, 2).await.unwrap();
            first.jobs.change(&job(), Change::Rollback { round: 1 }).await.unwrap();
            assert_eq!(next.put(token, 3).await, Err(Error::LeaseLost));
        }
    });
}

#[test]
fn a_lease_is_kept_for_ten_minutes_on_a_slow_link_that_is_busy() {
    on_every_store(async |cluster, [leader, one, _]| {
        cluster.set_link(200, None);
        sleep(BOUND).await;
        cluster.set_link(800, Some(125_000));
        sleep(BOUND).await;
        let mut holder = Trainer::on(cluster, one).await;
        let token = holder.token().await;
        let standby = Trainer::on(cluster, leader).await;
        let begun = Instant::now();
        let mut round = 1;
        while begun.elapsed() < Duration::from_secs(600) {
            round += 1;
            let bytes = replication::testkit::conformance::parameters(round, 4_000_000);
            holder.jobs.put(&job(), round, Fence::Lease(token), bytes).await.unwrap();
        }
        assert_eq!(*standby.claim.state.borrow(), LeaseState::Waiting);
    });
}

async fn status(cluster: &Cluster, jobs: &Jobs, wanted: JobState) -> JobStatus {
    let found = async || jobs.statuses().await.ok()?.pop().filter(|status| status.state == wanted);
    cluster.until(&format!("the job to be {wanted}"), found).await
}

#[test]
fn the_state_of_a_job_tells_a_crash_from_a_stop_and_survives_the_leader() {
    on_every_store(async |cluster, [leader, one, two]| {
        let jobs = cluster.ready(two).await;
        assert_eq!(status(cluster, &jobs, JobState::Waiting).await.round, Some(1));
        let mut crashing = Trainer::on(cluster, one).await;
        crashing.token().await;
        drop(crashing);
        let error = status(cluster, &jobs, JobState::Failed).await.last_error.unwrap();
        assert!(error.contains(&format!("on node {one} exited")), "{error}");

        let mut first = Trainer::on(cluster, one).await;
        let token = first.token().await;
        let mut standby = Trainer::on(cluster, two).await;
        jobs.control(&job(), Control::Stop { force: false }).await.unwrap();
        first.until(|state| *state == LeaseState::Held { token, stop: true }).await;
        first.put(token, 2).await.unwrap();
        first.jobs.release(&job(), token, Release::Stopped).await.unwrap();
        cluster.kill(leader);
        sleep(BOUND).await;
        let stopped = status(cluster, &jobs, JobState::Stopped).await;
        assert_eq!((stopped.round, stopped.standbys, stopped.restarts), (Some(2), vec![two], 1));

        jobs.control(&job(), Control::Resume).await.unwrap();
        let token = standby.token().await;
        assert_eq!(status(cluster, &jobs, JobState::Running).await.host, Some(two));
        jobs.report_error(&job(), token, "no\nspace").unwrap();
        assert!(matches!(jobs.release(&job(), token, Release::Finished).await, Err(Error::Refused(_))));
        jobs.release(&job(), token, Release::Failed("no\nGPU".into())).await.unwrap();
        assert_eq!(status(cluster, &jobs, JobState::Failed).await.last_error.unwrap(), "no GPU");
        jobs.change(&job(), Change::Delete).await.unwrap();
        assert_eq!(jobs.statuses().await.unwrap(), []);
    });
}

#[test]
fn a_trainer_keeps_its_lease_through_an_outage_and_its_newest_checkpoint_is_stored_afterwards() {
    for outage_s in [4, 60] {
        on_every_store(async |cluster, [leader, one, two]| {
            // Only Raft's leader confirms its quorum before it passes a lease on.
            if !cluster.settings.name().starts_with("raft") {
                return;
            }
            println!("an outage of {outage_s} s");
            let mut holder = Trainer::on(cluster, one).await;
            let token = holder.token().await;
            let _standbys = [Trainer::on(cluster, leader).await, Trainer::on(cluster, two).await];
            cluster.network(|plane| cluster.nodes.iter().for_each(|node| plane.isolate(*node)));
            let end = Instant::now() + Duration::from_secs(outage_s);
            for round in (2..=3).filter(|_| outage_s > 30) {
                assert_eq!(holder.save(token, &value(round)).await.round, round);
            }
            tokio::time::sleep_until(end).await;
            // The trainer's host is the last to reconnect.
            cluster.network(|plane| {
                plane.repair();
                plane.isolate(one);
            });
            sleep(Duration::from_secs(2)).await;
            cluster.network(|plane| plane.repair());
            sleep(BOUND).await;
            assert_eq!(*holder.claim.state.borrow(), LeaseState::Held { token, stop: false });
            let (newest, _) = read(&holder.jobs, &job(), None, Some(token)).await.unwrap().unwrap();
            assert_eq!(newest.round, if outage_s > 30 { 3 } else { 1 });
        });
    }
}

#[test]
fn a_longer_lease_timeout_outlasts_a_cut_even_if_the_trainers_host_was_the_leader() {
    for is_leader in [false, true] {
        on_every_store(async |cluster, [leader, one, two]| {
            let host = if is_leader { leader } else { one };
            let limit = Duration::from_secs(60);
            let mut holder = Trainer::on(cluster, host).await;
            holder.claim = holder.jobs.claim(job(), Terms { lease_timeout: Some(limit), ..Terms::default() });
            let token = holder.token().await;
            let mut standby = Trainer::on(cluster, two).await;
            cluster.network(|plane| plane.isolate(host));
            sleep(limit * 2 / 3).await;
            cluster.network(|plane| plane.repair());
            holder.put(token, 2).await.unwrap();
            sleep(limit).await;
            cluster.network(|plane| plane.isolate(host));
            sleep(limit * 9 / 10).await;
            assert_eq!(*standby.claim.state.borrow(), LeaseState::Waiting);
            standby.token().await;
        });
    }
}

#[test]
fn tokens_keep_growing_when_all_stores_are_lost() {
    on_every_store(async |cluster, [_, one, _]| {
        let first = Trainer::on(cluster, one).await.token().await;
        let identity = cluster.ready(one).await.identity(&job()).await.unwrap();
        let lose_all_stores = async || {
            cluster.nodes.iter().for_each(|node| cluster.wipe(*node));
            sleep(FAILOVER).await;
            cluster.start_all();
            cluster.ready(one).await
        };

        let jobs = lose_all_stores().await;
        cluster.put(1).await;
        assert!(matches!(jobs.restore_identity(&job(), identity).await, Err(Error::Refused(_))));
        assert!(Trainer::on(cluster, one).await.token().await > first);

        // This backup is from a cluster whose clocks were far ahead.
        let ahead = Identity { token: 1 << 50, ..identity };
        let jobs = lose_all_stores().await;
        jobs.restore_identity(&job(), ahead).await.unwrap();
        cluster.put(1).await;
        assert_eq!(jobs.identity(&job()).await, Ok(ahead));
        assert!(Trainer::on(cluster, one).await.token().await > ahead.token);
    });
}

#[test]
fn programs_that_save_as_they_fail_leave_a_good_round_but_the_loss_of_a_host_is_no_failure() {
    on_every_store(async |cluster, [leader, holder, other]| {
        let jobs = cluster.ready(other).await;
        let good_round = async || jobs.statuses().await.unwrap()[0].good_rounds.before_failures;
        let mut lost = Trainer::on(cluster, holder).await;
        let token = lost.token().await;
        lost.put(token, 2).await.unwrap();
        cluster.kill(holder);

        for round in 3..=8 {
            let mut trainer = Trainer::on(cluster, [leader, other][round as usize % 2]).await;
            let token = trainer.token().await;
            trainer.put(token, round).await.unwrap();
            assert_eq!(good_round().await, (round > 3).then_some(2));
            // The others only exit.
            if round > 5 {
                trainer.jobs.release(&job(), token, Release::Failed("KeyError".into())).await.unwrap();
            }
        }

        jobs.change(&job(), Change::Rollback { round: 2 }).await.unwrap();
        assert_eq!(read(&jobs, &job(), None, None).await.unwrap().unwrap().1, value(2));
        assert_eq!(good_round().await, None);
    });
}

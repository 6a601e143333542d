//! Tests job leases with every backend, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::{Change, Fence, JobName, Jobs, LeaseClaim, LeaseState};
use replication::NodeId;
use replication::conformance::simulate;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{BOUND, Cluster, STORES, job, read, value};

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
        Self { claim: jobs.claim(job.clone(), progress_timeout), jobs, job }
    }

    pub(crate) async fn until(&mut self, wanted: impl Fn(&LeaseState) -> bool) -> LeaseState {
        timeout(BOUND, self.claim.state.wait_for(wanted)).await.unwrap().unwrap().clone()
    }

    pub(crate) async fn token(&mut self) -> u64 {
        match self.until(|state| *state != LeaseState::Waiting).await {
            LeaseState::Held { token } => token,
            state => panic!("{state:?}"),
        }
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
                assert_eq!(trainer.token().await, 1);
                trainer.put(1, round).await.unwrap();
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
        let (mut second, died) = (Trainer::on(cluster, two).await, Instant::now());
        drop(first);
        assert!(second.token().await > first_token && died.elapsed() < FAILOVER / 3, "{:?}", died.elapsed());
        let (mut third, died) = (Trainer::on(cluster, leader).await, Instant::now());
        cluster.network(|plane| plane.isolate(two));
        third.token().await;
        println!("{:?}", died.elapsed());
        // The time limit does not apply to the `backup` backend. It must first replace the failed backup
        // node, which has its own timeout.
        assert!(died.elapsed() < FAILOVER || cluster.settings.name() == "backup", "{:?}", died.elapsed());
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
            first.jobs.finish(&job(), token).await.unwrap();
        }
        cluster.kill(leader);
        assert_eq!(Trainer::on(cluster, two).await.until(LeaseState::is_final).await, LeaseState::Finished);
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
        let (begun, mut round) = (Instant::now(), 1);
        while begun.elapsed() < Duration::from_secs(600) {
            round += 1;
            let bytes = replication::conformance::parameters(round, 4_000_000);
            holder.jobs.put(&job(), round, Fence::Lease(token), bytes).await.unwrap();
        }
        assert_eq!(*standby.claim.state.borrow(), LeaseState::Waiting);
    });
}

//! Tests that a write which was never acknowledged stays without effect once a new leader has answered
//! without it, and that no read misses a write that does take effect.

use std::sync::Arc;
use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::{Change, Fence, JobName, Jobs, LeaseClaim, LeaseState, Terms};
use replication::NodeId;
use replication::testkit::conformance::{parameters, simulate};
use tokio::time::{sleep, timeout};

use crate::cluster::{BOUND, Cluster, STORES, job, read, value};

/// Long enough for all hosts to learn of every checkpoint that one of them has.
const SPREADING: Duration = Duration::from_secs(10);

struct Holder {
    jobs: Arc<Jobs>,
    job: JobName,
    token: u64,
    _claim: LeaseClaim,
}

impl Holder {
    async fn on(cluster: &Cluster, node: NodeId, job: &JobName) -> Self {
        let jobs = cluster.ready(node).await;
        let mut claim = jobs.claim(job.clone(), Terms::default());
        let state = timeout(BOUND, claim.state.wait_for(|state| *state != LeaseState::Waiting)).await;
        let state = state.unwrap().unwrap().clone();
        let LeaseState::Held { token, .. } = state else { panic!("{state:?}") };
        Self { jobs, job: job.clone(), token, _claim: claim }
    }

    async fn newest_round(&self, cluster: &Cluster) -> Option<u64> {
        let newest = async || read(&self.jobs, &self.job, None, Some(self.token)).await.ok();
        cluster.until("a read", newest).await.map(|(stored, _)| stored.round)
    }
}

/// Lets the leader store round 2 of `job` while its followers are down, then kills it and starts them.
/// Returns the dead leader.
async fn strand_a_write(cluster: &Cluster, job: &JobName) -> NodeId {
    let leader = cluster.leader().await;
    let holder = Holder::on(cluster, leader, job).await;
    holder.newest_round(cluster).await;
    cluster.others(leader).into_iter().for_each(|node| cluster.kill(node));
    let put = timeout(BOUND, holder.jobs.put(job, 2, Fence::Lease(holder.token), value(2))).await;
    assert!(matches!(put, Err(_) | Ok(Err(Error::Unavailable(_)))), "{put:?}");
    cluster.kill(leader);
    cluster.others(leader).into_iter().for_each(|node| cluster.start(node));
    leader
}

/// Starts `old` and checks the job's newest round. Checks it again after `old` has become the leader, and
/// after it has failed once more.
async fn stays_at(cluster: &Cluster, old: NodeId, holder: Holder, round: Option<u64>) {
    cluster.start(old);
    let jobs = cluster.ready(old).await;
    sleep(SPREADING).await;
    assert_eq!(holder.newest_round(cluster).await, round, "after the old leader has returned");
    let epoch = cluster.until("the old leader to lead", async || jobs.lead().await.ok()).await;
    cluster.until("the holder to follow it", async || holder.jobs.leader().filter(|now| *now == epoch)).await;
    assert_eq!(holder.newest_round(cluster).await, round, "under the old leader");
    cluster.kill(old);
    assert_eq!(holder.newest_round(cluster).await, round, "after another failover");
}

#[test]
fn an_unacknowledged_put_stays_lost_once_a_new_holder_has_read() {
    for store in STORES {
        for (job, round) in [(job(), Some(1)), ("cups".parse().unwrap(), None)] {
            simulate(1, async {
                let cluster = Cluster::running(store).await;
                let old = strand_a_write(&cluster, &job).await;
                let holder = Holder::on(&cluster, cluster.others(old)[0], &job).await;
                assert_eq!(holder.newest_round(&cluster).await, round);
                stays_at(&cluster, old, holder, round).await;
            });
        }
    }
}

#[test]
fn an_unacknowledged_first_put_stays_lost_once_its_job_is_deleted() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let job = "cups".parse().unwrap();
            let old = strand_a_write(&cluster, &job).await;
            let other = cluster.others(old)[0];
            let jobs = cluster.ready(other).await;
            cluster.until("the deletion", async || jobs.change(&job, Change::Delete).await.ok()).await;
            stays_at(&cluster, old, Holder::on(&cluster, other, &job).await, None).await;
        });
    }
}

/// Only the token tells the two trainers apart, and it was still valid when the leader began to fetch the bytes.
#[test]
fn a_put_is_refused_if_another_trainer_on_its_host_gets_the_lease_during_the_transfer() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let host = cluster.others(cluster.leader().await)[0];
        let job = job();
        let old = Holder::on(&cluster, host, &job).await;
        cluster.set_link(10, Some(20_000));

        let jobs = old.jobs.clone();
        let put = jobs.put(&job, 2, Fence::Lease(old.token), parameters(2, 400_000));
        let takeover = async {
            sleep(Duration::from_secs(1)).await;
            drop(old);
            Holder::on(&cluster, host, &job).await
        };
        let (put, new) = tokio::join!(put, takeover);

        assert!(matches!(put, Err(Error::LeaseLost)), "{put:?}");
        assert_eq!(new.newest_round(&cluster).await, Some(1));
    });
}

/// The leader has accepted the put under the old lease, so it takes effect although that lease ends before the
/// followers have the bytes.
#[test]
fn a_new_holder_reads_the_put_that_was_still_running_when_it_got_the_lease() {
    for store in ["raft", "gossip"] {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let leader = cluster.leader().await;
            let job = job();
            let old = Holder::on(&cluster, leader, &job).await;
            cluster.set_link(10, Some(20_000));

            let jobs = old.jobs.clone();
            let fence = Fence::Lease(old.token);
            let put =
                tokio::spawn(async move { jobs.put(&self::job(), 2, fence, parameters(2, 400_000)).await });
            sleep(Duration::from_secs(1)).await;
            drop(old);
            let new = Holder::on(&cluster, leader, &job).await;
            assert!(!put.is_finished(), "{store}: the put must outlast the change of holders");

            assert_eq!(new.newest_round(&cluster).await, Some(2), "{store}");
        });
    }
}

/// The old leader has the job's catalog in memory, and cannot tell whether the others have moved on.
/// Gossip promises no such confirmation: without a log, it checks only its own view.
#[test]
fn a_leader_that_is_cut_off_serves_no_catalog() {
    for store in STORES.into_iter().filter(|store| *store != "gossip") {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let old = cluster.leader().await;
            let jobs = cluster.ready(old).await;
            cluster.network(|plane| plane.isolate(old));
            assert!(jobs.own_epoch().is_ok(), "{store}: it must not have noticed yet");

            let catalog = timeout(BOUND, jobs.catalog(&job(), None)).await.unwrap();
            assert!(matches!(catalog, Err(Error::Unavailable(_))), "{store}: {catalog:?}");
        });
    }
}

//! Tests how soon a lease passes to a standby, and that a change of leader alone does not end it.

use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::LeaseState;
use futures_util::future::select_all;
use replication::NodeId;
use replication::testkit::conformance::simulate;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{BOUND, Cluster};
use crate::leases::Trainer;

const ROUND_TRIP_MS: u64 = 2;
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough for the round trips of a grant, but far less than the interval at which standbys ask.
const PROMPTLY: Duration = Duration::from_millis(20 * ROUND_TRIP_MS);

/// A job whose trainer is on the leader's host, with a standby on one of the two followers.
struct Job {
    cluster: Cluster,
    host: NodeId,
    holder: Trainer,
    token: u64,
    standby: Trainer,
}

impl Job {
    /// Waits until another host than the trainer's leads.
    async fn election(&self) {
        let leads = |node: NodeId| {
            let mut epochs = self.cluster.jobs(node).unwrap().store().aggregator();
            Box::pin(async move {
                epochs.wait_for(|epoch| epoch.is_some_and(|epoch| epoch.node == node)).await.unwrap();
            })
        };
        select_all(self.cluster.others(self.host).into_iter().map(leads)).await;
    }

    async fn assert_lease_is_kept(&self) {
        sleep(2 * LEASE_TIMEOUT).await;
        assert_eq!(*self.standby.claim.state.borrow(), LeaseState::Waiting);
        self.holder.put(self.token, 2).await.unwrap();
    }
}

fn with_seeds(test: impl AsyncFn(Job)) {
    for seed in 1..=20 {
        println!("seed {seed}");
        simulate(seed, async {
            let cluster = Cluster::new("raft", 3, seed);
            cluster.set_link(ROUND_TRIP_MS, None);
            cluster.start_all();
            let host = cluster.leader().await;
            let mut holder = Trainer::on(&cluster, host).await;
            let token = holder.token().await;
            holder.put(token, 1).await.unwrap();
            let standby = Trainer::on(&cluster, cluster.others(host)[0]).await;
            timeout(BOUND, test(Job { cluster, host, holder, token, standby })).await.unwrap();
        });
    }
}

#[test]
fn the_lease_of_a_silent_leader_passes_on_with_the_election_and_its_holder_is_fenced() {
    with_seeds(async |mut job| {
        job.cluster.network(|plane| plane.isolate(job.host));
        job.election().await;
        let elected = Instant::now();
        let token = job.standby.token().await;
        assert!(elected.elapsed() < PROMPTLY, "{:?}", elected.elapsed());

        job.cluster.network(|plane| plane.repair());
        assert_eq!(job.holder.put(job.token, 2).await, Err(Error::LeaseLost));
        job.standby.put(token, 2).await.unwrap();
    });
}

#[test]
fn the_lease_of_a_silent_follower_passes_on_when_it_expires() {
    with_seeds(async |mut job| {
        job.holder.jobs.step_down(None).await.unwrap();
        sleep(LEASE_TIMEOUT + Duration::from_millis(100)).await;
        // A new claim makes the host report, at another time than the standby does.
        let _claim = Trainer::on(&job.cluster, job.host).await;
        let reported = Instant::now();
        sleep(PROMPTLY).await;

        job.cluster.network(|plane| plane.isolate(job.host));
        job.standby.token().await;
        let silence = reported.elapsed();
        assert!((LEASE_TIMEOUT..LEASE_TIMEOUT + PROMPTLY).contains(&silence), "{silence:?}");
    });
}

#[test]
fn a_lease_survives_a_transfer_of_leadership_even_if_its_host_reports_late() {
    with_seeds(async |job| {
        let [_, learning] = &job.cluster.planes;
        learning.isolate(job.host);
        job.holder.jobs.step_down(None).await.unwrap();
        sleep(2 * PROMPTLY).await;
        learning.repair();
        job.assert_lease_is_kept().await;
    });
}

#[test]
fn a_lease_survives_a_short_outage_even_if_its_host_misses_the_election() {
    with_seeds(async |job| {
        let cluster = &job.cluster;
        cluster.network(|plane| cluster.nodes.iter().for_each(|node| plane.isolate(*node)));
        sleep(Duration::from_secs(3)).await;
        cluster.network(|plane| {
            plane.repair();
            plane.isolate(job.host);
        });
        job.election().await;
        sleep(2 * PROMPTLY).await;
        cluster.network(|plane| plane.repair());
        job.assert_lease_is_kept().await;
    });
}

//! Tests that the election timeout of every protocol learns from outages of the leader's link, and from nothing
//! else. The tests run on the simulated network in virtual time.

use std::time::Duration;

use replication::testkit::TestCluster;
use replication::testkit::conformance::simulate;
use replication::{Epoch, NodeId, Settings, StoreConfig};
use tokio::time::{Instant, sleep};

const BACKENDS: [&str; 4] = ["raft", "raft-subset", "gossip", "ledger"];
const NODES: u64 = 5;
const OUTAGE: Duration = Duration::from_secs(4);
/// The longest failover with the default timers, which are 1.25 to 2 s.
const USUAL_FAILOVER: Duration = Duration::from_millis(2500);

async fn start(backend: &str, adaptive: bool) -> TestCluster {
    let mut config = StoreConfig::new(Settings::named(backend, NODES).unwrap(), (1..=NODES).map(NodeId));
    config.settings.common.adaptive = adaptive;
    let cluster = TestCluster::new(config).start().await;
    sleep(Duration::from_secs(20)).await;
    cluster
}

fn newest_epoch(cluster: &TestCluster) -> Epoch {
    cluster.stores().filter_map(|store| *store.aggregator().borrow()).max().unwrap()
}

/// Cuts off the leader for `outage` after every `pause`, `count` times. Returns the number of failovers.
async fn outages(cluster: &TestCluster, count: usize, outage: Duration, pause: Duration) -> usize {
    let mut failovers = 0;
    for _ in 0..count {
        let before = newest_epoch(cluster);
        cluster.network.isolate(before.node);
        sleep(outage).await;
        cluster.network.repair();
        sleep(pause).await;
        failovers += usize::from(newest_epoch(cluster) != before);
    }
    failovers
}

/// Crashes the leader, and returns the time until another node leads.
async fn failover(cluster: &mut TestCluster) -> Duration {
    let before = newest_epoch(cluster);
    let begun = Instant::now();
    cluster.crash(before.node).await;
    while cluster.stores().all(|store| *store.aggregator().borrow() <= Some(before)) {
        assert!(begun.elapsed() < Duration::from_secs(60), "no failover");
        sleep(Duration::from_millis(10)).await;
    }
    begun.elapsed()
}

#[test]
fn repeated_outages_cause_one_failover_and_a_crash_is_still_detected() {
    for backend in BACKENDS {
        simulate(1, async {
            let mut cluster = start(backend, true).await;
            assert_eq!(outages(&cluster, 6, OUTAGE, Duration::from_secs(15)).await, 1, "{backend}");
            let took = failover(&mut cluster).await;
            assert!(took < USUAL_FAILOVER * 8, "{backend}: {took:?}");
        });
    }
}

#[test]
fn the_default_timeout_outlasts_a_short_outage_at_any_moment_between_two_heartbeats() {
    for backend in BACKENDS {
        simulate(1, async {
            let cluster = start(backend, false).await;
            let outage = Duration::from_millis(700);
            // No multiple of the heartbeat interval, so that each outage begins at another moment of it.
            let pause = Duration::from_millis(3013);
            assert_eq!(outages(&cluster, 100, outage, pause).await, 0, "{backend}");
        });
    }
}

#[test]
fn a_timeout_that_was_set_exactly_does_not_learn() {
    for backend in BACKENDS {
        simulate(2, async {
            let cluster = start(backend, false).await;
            assert_eq!(outages(&cluster, 3, OUTAGE, Duration::from_secs(15)).await, 3, "{backend}");
        });
    }
}

#[test]
fn crashes_and_long_partitions_do_not_slow_the_next_failover() {
    for backend in ["raft", "gossip"] {
        simulate(3, async {
            let mut cluster = start(backend, true).await;
            assert_eq!(outages(&cluster, 1, Duration::from_secs(20), Duration::from_secs(15)).await, 1);
            for _ in 0..2 {
                let took = failover(&mut cluster).await;
                assert!(took < USUAL_FAILOVER, "{backend}: {took:?}");
                sleep(Duration::from_secs(15)).await;
            }
        });
    }
}

#[test]
fn a_pause_of_the_process_does_not_slow_the_next_failover() {
    for (backend, seed) in BACKENDS.into_iter().flat_map(|backend| (1..=10).map(move |seed| (backend, seed)))
    {
        simulate(seed, async {
            let mut cluster = start(backend, true).await;
            cluster.network.isolate(newest_epoch(&cluster).node);
            sleep(USUAL_FAILOVER).await;
            // No task runs while the clock jumps.
            tokio::time::advance(USUAL_FAILOVER).await;
            cluster.network.repair();
            sleep(Duration::from_secs(15)).await;

            let took = failover(&mut cluster).await;
            assert!(took < USUAL_FAILOVER, "{backend}: {took:?}");
        });
    }
}

#[test]
fn the_timeout_stays_long_while_outages_recur_and_decays_when_they_end() {
    for backend in ["raft-subset", "gossip"] {
        simulate(4, async {
            let mut cluster = start(backend, true).await;
            assert_eq!(outages(&cluster, 6, OUTAGE, Duration::from_secs(300)).await, 1, "{backend}");
            sleep(Duration::from_secs(2100)).await;
            let took = failover(&mut cluster).await;
            assert!(took < USUAL_FAILOVER, "{backend}: {took:?}");
        });
    }
}

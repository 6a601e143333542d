//! Tests that the election timeout of every protocol learns from outages of the leader's link, and from nothing
//! else. The tests run on the simulated network in virtual time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::testkit::conformance::simulate;
use replication::{AnyStore, Epoch, NodeId, Settings, Silent, Site, StoreConfig, open};
use tokio::time::{Instant, sleep};

const BACKENDS: [&str; 4] = ["raft", "raft-subset", "gossip", "ledger"];
const NODES: u64 = 5;
const OUTAGE: Duration = Duration::from_secs(4);
/// The longest failover with the default timers, which are 1 to 2 s.
const USUAL_FAILOVER: Duration = Duration::from_millis(2500);

struct Cluster {
    network: ChannelNetwork,
    stores: BTreeMap<NodeId, AnyStore>,
}

impl Cluster {
    async fn start(backend: &str, adaptive: bool) -> Self {
        let config = StoreConfig::new(Settings::named(backend, NODES).unwrap(), (1..=NODES).map(NodeId));
        let network = ChannelNetwork::new(1, LinkSpec::default(), config.nodes.iter().copied());
        let mut stores = BTreeMap::new();
        for node in &config.nodes {
            let site = Site { adaptive, ..Site::new(network.join(*node), Arc::new(Silent)) };
            stores.insert(*node, open(config.clone(), site).await.unwrap());
        }
        sleep(Duration::from_secs(20)).await;
        Self { network, stores }
    }

    fn epoch(&self) -> Epoch {
        self.stores.values().filter_map(|store| *store.aggregator().borrow()).max().unwrap()
    }

    /// Cuts off the leader for `outage` after every `pause`, `count` times. Returns the number of failovers.
    async fn outages(&self, count: usize, outage: Duration, pause: Duration) -> usize {
        let mut failovers = 0;
        for _ in 0..count {
            let before = self.epoch();
            self.network.isolate(before.node);
            sleep(outage).await;
            self.network.repair();
            sleep(pause).await;
            failovers += usize::from(self.epoch() != before);
        }
        failovers
    }

    /// Crashes the leader, and returns the time until another node leads.
    async fn failover(&mut self) -> Duration {
        let before = self.epoch();
        let begun = Instant::now();
        self.network.crash(before.node);
        self.stores.remove(&before.node);
        while self.stores.values().all(|store| *store.aggregator().borrow() <= Some(before)) {
            assert!(begun.elapsed() < Duration::from_secs(60), "no failover");
            sleep(Duration::from_millis(10)).await;
        }
        begun.elapsed()
    }
}

#[test]
fn repeated_outages_cause_one_failover_and_a_crash_is_still_detected() {
    for backend in BACKENDS {
        simulate(1, async {
            let mut cluster = Cluster::start(backend, true).await;
            assert_eq!(cluster.outages(6, OUTAGE, Duration::from_secs(15)).await, 1, "{backend}");
            let took = cluster.failover().await;
            assert!(took < USUAL_FAILOVER * 8, "{backend}: {took:?}");
        });
    }
}

#[test]
fn a_timeout_that_was_set_exactly_does_not_learn() {
    for backend in BACKENDS {
        simulate(2, async {
            let cluster = Cluster::start(backend, false).await;
            assert_eq!(cluster.outages(3, OUTAGE, Duration::from_secs(15)).await, 3, "{backend}");
        });
    }
}

#[test]
fn crashes_and_long_partitions_do_not_slow_the_next_failover() {
    for backend in ["raft", "gossip"] {
        simulate(3, async {
            let mut cluster = Cluster::start(backend, true).await;
            assert_eq!(cluster.outages(1, Duration::from_secs(20), Duration::from_secs(15)).await, 1);
            for _ in 0..2 {
                let took = cluster.failover().await;
                assert!(took < USUAL_FAILOVER, "{backend}: {took:?}");
                sleep(Duration::from_secs(15)).await;
            }
        });
    }
}

#[test]
fn a_pause_of_the_process_does_not_slow_the_next_failover() {
    for backend in BACKENDS {
        simulate(3, async {
            let mut cluster = Cluster::start(backend, true).await;
            cluster.network.isolate(cluster.epoch().node);
            sleep(USUAL_FAILOVER).await;
            // No task runs while the clock jumps.
            tokio::time::advance(USUAL_FAILOVER).await;
            cluster.network.repair();
            sleep(Duration::from_secs(15)).await;

            let took = cluster.failover().await;
            assert!(took < USUAL_FAILOVER, "{backend}: {took:?}");
        });
    }
}

#[test]
fn the_timeout_stays_long_while_outages_recur_and_decays_when_they_end() {
    for backend in ["raft-subset", "gossip"] {
        simulate(4, async {
            let mut cluster = Cluster::start(backend, true).await;
            assert_eq!(cluster.outages(6, OUTAGE, Duration::from_secs(300)).await, 1, "{backend}");
            sleep(Duration::from_secs(2100)).await;
            let took = cluster.failover().await;
            assert!(took < USUAL_FAILOVER, "{backend}: {took:?}");
        });
    }
}

//! Tests gossip's failure detector under packet loss and pauses: whether it detects a crash, how soon, and how
//! often it suspects a live node. The tests run on the simulated network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::{Gossip, Thousandths};
use replication::testkit::{TestCluster, conformance};
use replication::{CheckpointStoreExt as _, NodeId, Settings, StoreConfig};
use tokio::time::{Instant, sleep, sleep_until};
use transport::channel::LinkSpec;

const NODES: u64 = 5;
/// Gossip interval. A silent node is initially suspected after about 600 ms.
const INTERVAL_MS: u64 = 100;
const SUSPICION_MILLI: u32 = 6000;
/// Interval at which the views of the nodes are compared.
const POLL: Duration = Duration::from_millis(10);
/// The node into which faults are injected, and which finally crashes.
const SUBJECT: NodeId = NodeId(3);

/// The fault that is injected before the crash.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Loss(f64),
    /// The node `SUBJECT` pauses for this long, every ten seconds.
    Pauses(Duration),
}

#[derive(Debug, Clone, Copy, Default)]
struct Measured {
    /// How often a live node was suspected.
    false_suspicions: u32,
    /// Time from the crash until the first node suspected it.
    first_detection: Duration,
    /// Time from the crash until every node suspected it.
    last_detection: Duration,
}

fn config(seed: u64) -> StoreConfig {
    let settings = Settings::new(Gossip { write_quorum: 3, suspicion: Thousandths(SUSPICION_MILLI) })
        .with_heartbeat_ms(INTERVAL_MS);
    StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, (1..=NODES).map(NodeId)) }
}

/// The peers that each node considers alive.
type Views = BTreeMap<NodeId, BTreeSet<NodeId>>;

fn views(cluster: &TestCluster) -> Views {
    let view = |node| (node, cluster.store(node).candidates().into_iter().collect());
    cluster.running().into_iter().map(view).collect()
}

/// Counts the new suspicions: peers that a node considered alive in `before` but no longer does in `now`.
fn new_suspicions(before: &Views, now: &Views) -> u32 {
    before.iter().map(|(node, alive)| alive.difference(&now[node]).count() as u32).sum()
}

fn measure(fault: Fault, seed: u64) -> Measured {
    conformance::simulate(seed, watch(fault, seed))
}

async fn watch(fault: Fault, seed: u64) -> Measured {
    let link =
        LinkSpec { delay: Duration::from_millis(5), jitter: Duration::from_millis(5), ..LinkSpec::default() };
    let mut config = config(seed);
    // The store's adaptive timeouts would hide the detector's own behaviour. They are tested in `outages.rs`.
    config.settings.common.adaptive = false;
    let mut cluster = TestCluster::new(config).with_link(link).start().await;
    sleep(Duration::from_secs(5)).await;
    let mut before = views(&cluster);
    assert!(before.values().all(|alive| alive.len() as u64 == NODES - 1), "{before:?}");

    let mut measured = Measured::default();
    for _ in 0..20 {
        let begin = Instant::now();
        match fault {
            Fault::Loss(loss) => cluster.network.set_loss(loss),
            Fault::Pauses(_) => cluster.network.pause(SUBJECT),
        }
        while Instant::now() < begin + Duration::from_secs(10) {
            if let Fault::Pauses(lasts) = fault
                && begin.elapsed() >= lasts
            {
                cluster.network.resume(SUBJECT);
            }
            sleep(POLL).await;
            let now = views(&cluster);
            measured.false_suspicions += new_suspicions(&before, &now);
            before = now;
        }
        let all = before.values().all(|alive| alive.len() as u64 == NODES - 1);
        assert!(matches!(fault, Fault::Loss(_)) || all, "a resumed node is trusted again: {before:?}");
    }

    cluster.crash(SUBJECT).await;
    let crashed = Instant::now();
    let mut when = BTreeMap::new();
    while when.len() < cluster.running().len() {
        assert!(
            crashed.elapsed() < Duration::from_secs(60),
            "completeness: every node suspects a crashed one"
        );
        sleep(POLL).await;
        for (node, alive) in views(&cluster) {
            if !alive.contains(&SUBJECT) {
                when.entry(node).or_insert_with(|| crashed.elapsed());
            }
        }
    }
    measured.first_detection = *when.values().min().unwrap();
    measured.last_detection = *when.values().max().unwrap();
    // The crashed node must still be suspected 90 s later.
    sleep_until(crashed + Duration::from_secs(90)).await;
    assert!(views(&cluster).values().all(|alive| !alive.contains(&SUBJECT)), "it stays suspected");
    measured
}

#[test]
fn a_paused_node_is_suspected_and_trusted_again() {
    for seed in 1..=2 {
        let paused = measure(Fault::Pauses(Duration::from_millis(1500)), seed);
        // At each of the 20 pauses, the four peers suspect the paused node.
        assert!(paused.false_suspicions >= 80, "{paused:?}");
        assert!(paused.last_detection < Duration::from_millis(1500), "{paused:?}");
    }
}

#[test]
fn a_crash_is_detected_and_no_live_node_is_suspected() {
    let quiet = measure(Fault::Loss(0.0), 3);
    assert_eq!(quiet.false_suspicions, 0);
    assert!(quiet.first_detection >= Duration::from_millis(300), "{quiet:?}");
    assert!(quiet.last_detection < Duration::from_millis(1500), "{quiet:?}");
}

#[test]
fn packet_loss_alone_causes_no_false_suspicion() {
    // Lost packets are retransmitted before the detector's timeout expires.
    let lossy = measure(Fault::Loss(0.5), 4);
    assert_eq!(lossy.false_suspicions, 0);
    assert!(lossy.last_detection < Duration::from_secs(2), "{lossy:?}");
}

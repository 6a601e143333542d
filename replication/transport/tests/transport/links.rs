//! Tests of QUIC on long, lossy, slow and shared links, in virtual time.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use transport::quic::SOCKET_BUFFER_BYTES;
use transport::{Lane, NodeId};

use crate::bottleneck::{Cluster, Jitter, Link, STOCK_BUFFER_BYTES};
use crate::support::within;

const SLOW: Link = Link {
    mbit_per_s: 8,
    delay_ms: 40,
    queue_ms: 50,
    loss: 0.0,
    jitter: Jitter::None,
    socket_buffer_bytes: STOCK_BUFFER_BYTES,
};

const MEDIUM: Link = Link { mbit_per_s: 20, delay_ms: 20, ..SLOW };

/// How long 4 MB take on [`MEDIUM`].
const MEDIUM_SECONDS: f64 = 1.9;

async fn connected(nodes: u64, link: Link, seed: u64) -> Cluster {
    let cluster = Cluster::start(nodes, link, seed);
    for lane in [Lane::Control, Lane::Bulk] {
        within("the connections", cluster.connected(lane)).await;
    }

    // On a long link both nodes of a pair dial, and one of the two connections is closed together with its
    // requests. After a few round trips it is no longer used.
    sleep(Duration::from_secs(1)).await;
    for peer in 2..=nodes {
        cluster.send(NodeId(peer), 0).await;
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn stock_socket_buffers_do_not_limit_a_long_link() {
    let cluster = connected(3, Link { mbit_per_s: 1000, delay_ms: 150, ..SLOW }, 1).await;
    // A window that fits into the buffer would need ten seconds each time.
    let first = cluster.fan_out(4_000_000).await;
    assert!(first.seconds < 3.5, "{first:?}");
    let second = cluster.fan_out(4_000_000).await;
    assert!(second.seconds < 1.2, "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lossy_link_is_filled_but_not_flooded() {
    let mut heartbeats_ms = Vec::new();
    for seed in 1..=10 {
        let cluster = connected(2, Link { loss: 0.03, ..SLOW }, seed).await;
        // The link needs 4.3 s, and plain Cubic 30 s.
        let sent = cluster.fan_out(4_000_000).await;
        assert!(sent.seconds < 8.0 && sent.traffic < 1.2, "seed {seed}: {sent:?}");
        heartbeats_ms.push(sent.mean_heartbeat_ms);
    }

    // One transfer has about 25 heartbeats, so a single one that is lost three times decides its mean.
    // Over ten transfers the mean is about 115 ms, and 500 ms if the controller ignores losses.
    let mean_ms = heartbeats_ms.iter().sum::<u128>() / heartbeats_ms.len() as u128;
    assert!(mean_ms < 200, "{heartbeats_ms:?}");
}

#[tokio::test(start_paused = true)]
async fn jitter_does_not_turn_random_loss_into_congestion() {
    let link = Link { loss: 0.02, jitter: Jitter::InOrder { max_ms: 10 }, ..MEDIUM };
    let mut seconds = Vec::new();
    for seed in 1..=5 {
        let cluster = connected(2, link, seed).await;
        // An older connection has seen a round trip with hardly any jitter.
        for _ in 0..100 {
            cluster.send(NodeId(2), 0).await;
        }
        seconds.push(cluster.fan_out(4_000_000).await.seconds);
    }

    seconds.sort_by(f64::total_cmp);
    assert!(seconds[2] < 2.0 * MEDIUM_SECONDS, "{seconds:?}");
}

#[tokio::test(start_paused = true)]
async fn overtaken_packets_are_not_taken_for_lost() {
    for jitter in [Jitter::Early { fraction: 0.02 }, Jitter::Reordering { max_ms: 10 }] {
        let cluster = connected(2, Link { jitter, ..MEDIUM }, 1).await;
        let sent = cluster.fan_out(4_000_000).await;
        assert!(sent.seconds < 2.0 * MEDIUM_SECONDS && sent.traffic < 1.12, "{jitter:?}: {sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_start_wastes_little_on_a_link_without_loss() {
    let cluster = connected(2, Link { delay_ms: 20, ..SLOW }, 1).await;
    // Headers and acknowledgements add 8%.
    let sent = cluster.fan_out(4_000_000).await;
    assert!(sent.traffic < 1.1, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn drops_of_a_shallow_queue_are_not_taken_for_random_loss() {
    for nodes in [2, 5] {
        let cluster = connected(nodes, Link { queue_ms: 10, ..SLOW }, 1).await;
        let sent = cluster.fan_out(2_000_000).await;
        assert!(sent.traffic < 1.25, "{nodes} nodes: {sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_does_not_yield_to_the_queue_of_another_flow() {
    let link = Link { delay_ms: 1, queue_ms: 2000, socket_buffer_bytes: SOCKET_BUFFER_BYTES, ..SLOW };
    let cluster = connected(2, link, 1).await;
    let alone = cluster.fan_out(4_000_000).await;

    // To this connection, a queue that another flow keeps full is a delay that it cannot drain.
    cluster.set_delay_ms(750);
    let beside = cluster.fan_out(4_000_000).await;
    assert!(beside.seconds < 4.0 * alone.seconds, "{alone:?}, {beside:?}");
}

#[tokio::test(start_paused = true)]
async fn bulk_does_not_delay_control() {
    let cluster = connected(2, Link { mbit_per_s: 100, delay_ms: 1, ..SLOW }, 1).await;
    let sent = cluster.fan_out(20_000_000).await;
    // Behind the bulk data, a heartbeat would take most of the transfer's time.
    assert!((sent.mean_heartbeat_ms as f64) < sent.seconds * 1000.0 / 10.0, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn large_messages_arrive_in_turn_despite_loss_and_small_ones_overtake() {
    let cluster = connected(2, Link { loss: 0.01, ..SLOW }, 1).await;
    let start = Instant::now();
    let cluster = &cluster;
    let send = |bytes| async move {
        cluster.send(NodeId(2), bytes).await;
        start.elapsed()
    };

    let times = join_all([500_000, 1_500_000, 1_500_000, 100].map(send)).await;
    assert!(times[0] < times[2] / 2, "{times:?}");
    assert!(times[3] < times[2] / 2, "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn handshakes_do_not_congest_a_slow_shared_link() {
    // Half of 4 Mbit/s, because a node has two planes.
    let cluster = connected(11, Link { mbit_per_s: 2, delay_ms: 1, queue_ms: 3000, ..SLOW }, 1).await;
    assert!(cluster.sent_bytes() < 2_000_000, "{} bytes", cluster.sent_bytes());

    // All connections time out during this outage.
    cluster.set_loss(1.0);
    sleep(Duration::from_secs(45)).await;
    cluster.set_loss(0.0);
    timeout(Duration::from_secs(30), cluster.connected(Lane::Control)).await.unwrap();
}

//! Tests the simulator's links with plain transfers and heartbeats, without a store.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use replication::net::transport::channel::ChannelNetwork;
use replication::net::transport::{Class, Frame, Handler, IdleTimeouts, Refusal, Transport};
use runtime::link::{Routes, link_spec};
use schema::link::{Link, load};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

struct Sink;

#[async_trait::async_trait]
impl Handler for Sink {
    async fn handle(&self, _from: NodeId, _request: Frame) -> Result<Frame, Refusal> {
        Ok(Frame::default())
    }
}

type Station = Arc<dyn Transport>;

/// Connects `count` stations by `link`, and returns them with the slow ones last.
async fn stations(link: &Link, count: usize, seed: u64) -> Vec<Station> {
    let id = |place: usize| NodeId(place as u64 + 1);
    let network = ChannelNetwork::new(seed, link_spec(link), (0..count).map(id));
    network.imitate_quic(IdleTimeouts {
        keep_alive: SECOND,
        idle_timeout: 5 * SECOND,
        quiet_keep_alive: SECOND,
    });
    network.set_routes(Arc::new(Routes::new(link, None, count, seed).unwrap()));

    let mut places: Vec<usize> = (0..count).collect();
    places.sort_by_key(|place| link.at(*place, count, seed) != *link);
    let stations: Vec<Station> = places.into_iter().map(|place| network.join(id(place))).collect();
    for station in &stations {
        station.serve(Arc::new(Sink));
        station.connected().wait_for(|peers| peers.len() == count - 1).await.unwrap();
    }
    stations
}

/// Sends a request of `bytes`, and returns the seconds until its response.
async fn send(from: &Station, to: &Station, class: Class, bytes: usize) -> f64 {
    let start = Instant::now();
    from.request(to.local(), class, Frame::default().with_segment(vec![0; bytes].into())).await.unwrap();
    start.elapsed().as_secs_f64()
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_a_connection_share_one_window() {
    let link = load("delay_ms=40,loss=0.03").unwrap();
    let mut times_s = Vec::new();
    for pieces in [1, 8] {
        let pair = stations(&link, 2, 1).await;
        let sends = (0..pieces).map(|_| send(&pair[0], &pair[1], Class::Blob, 4_000_000 / pieces));
        times_s.push(join_all(sends).await.into_iter().fold(0.0, f64::max));
    }

    assert!((0.75..1.25).contains(&(times_s[0] / times_s[1])), "{times_s:?}");
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_waits_behind_bulk_data_for_no_longer_than_the_queue_allows() {
    let stations = stations(&load("rate_mbit_per_s=8,queue_ms=200").unwrap(), 6, 1).await;
    let heartbeat = || send(&stations[0], &stations[1], Class::Heartbeat, 0);
    let idle_s = heartbeat().await;

    let copies = join_all(stations[2..].iter().map(|to| send(&stations[0], to, Class::Blob, 1_000_000)));
    let (_, busy_s) = tokio::join!(copies, async {
        sleep(SECOND).await;
        heartbeat().await
    });

    assert!(idle_s < 0.003 && (0.02..0.21).contains(&busy_s), "{idle_s} and {busy_s} s");
}

#[tokio::test(start_paused = true)]
async fn a_small_packet_pays_for_a_channel_access() {
    let link = Link { delay_ms: 0.0, jitter_ms: 0.0, loss: 0.0, ..load("wifi-pi3").unwrap() };
    let stations = stations(&link, 51, 1).await;
    let heartbeats = stations[1..].iter().map(|to| send(&stations[0], to, Class::Heartbeat, 40));

    // In ns-3, each of these hundred packets takes 0.3 to 0.5 ms.
    let all_s = join_all(heartbeats).await.into_iter().fold(0.0, f64::max);
    assert!((0.03..0.05).contains(&all_s), "{all_s} s");
}

//! Tests the simulator's links with plain transfers and heartbeats, without a store.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use node::link::{Routes, link_spec};
use replication::NodeId;
use schema::link::{Link, load};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use transport::channel::ChannelNetwork;
use transport::{Class, Frame, Handler, IdleTimeouts, Refusal, Transport};

use crate::rows;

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

/// A row of results/reference/wifi_ns3.csv, which the README beside it describes.
struct Case(BTreeMap<String, String>);

impl Case {
    fn number(&self, column: &str) -> Option<f64> {
        self.0[column].parse().ok()
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.0["options"].split(' ').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }

    /// A link has no multicast, no limit on aggregates (`ampdu`), no rate adaptation (`minstrel`) and no traffic
    /// classes (`tos`). The `idle` cases have no transfer, and round trips near the simulator's tick of 1 ms.
    fn is_expressible(&self) -> bool {
        !["multicast", "converted", "idle"].contains(&self.0["pattern"].as_str())
            && ["ampdu", "minstrel", "tos"].iter().all(|option| self.option(option).is_none())
    }

    fn link(&self) -> Link {
        let mut link = load("wifi-pi3").unwrap();
        let has_one_hop = self.0["pattern"].ends_with("-ap") || self.option("adhoc").is_some();
        if has_one_hop {
            link.rate_mbit_per_s = link.rate_mbit_per_s.map(|rate| rate * 2.0);
            link.access_ms /= 2.0;
        }
        if let Some(slow) = self.option("slow") {
            link.slow_nodes = slow.parse().unwrap();
            link.slow_rate_mbit_per_s = link.rate_mbit_per_s.map(|rate| rate / 10.0);
        }
        link
    }

    /// Starts the heartbeats, which add their round trips to `times_s`.
    fn heartbeats(&self, stations: &[Station], times_s: &Arc<Mutex<Vec<f64>>>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let Some(interval_ms) = self.number("heartbeat_ms") else { return tasks };
        let interval = Duration::from_secs_f64(interval_ms / 1000.0);

        for (place, to) in stations.iter().cloned().enumerate().skip(1) {
            let is_from_hub = self.option("beats").is_none();
            let from = stations[if is_from_hub { 0 } else { place - 1 }].clone();
            let times_s = times_s.clone();
            tasks.spawn(async move {
                let mut ticks = tokio::time::interval(interval);
                loop {
                    ticks.tick().await;
                    let time_s = send(&from, &to, Class::Heartbeat, 40).await;
                    times_s.lock().unwrap().push(time_s);
                }
            });
        }
        tasks
    }

    /// Returns the simulated values of [`COLUMNS`].
    async fn simulate(&self, seed: u64) -> [f64; 3] {
        let stations = stations(&self.link(), self.number("stations").unwrap() as usize, seed).await;
        let (hub, others) = stations.split_first().unwrap();
        let flows: Vec<(&Station, &Station)> = match self.0["pattern"].as_str() {
            "pair" | "to-ap" => vec![(hub, &others[0])],
            "fanin" => others.iter().map(|other| (other, hub)).collect(),
            _ => others.iter().map(|other| (hub, other)).collect(),
        };

        let round_trips_s = Arc::default();
        let _heartbeats = self.heartbeats(&stations, &round_trips_s);
        let start = Instant::now();
        let copies = stream::iter(&flows).map(|(from, to)| async move {
            send(from, to, Class::Blob, self.number("bytes").unwrap() as usize).await;
            start.elapsed().as_secs_f64()
        });
        let parallel = self.option("parallel").map_or(flows.len(), |count| count.parse().unwrap());
        let ends_s: Vec<f64> = copies.buffer_unordered(parallel).collect().await;

        let round_trip_s = median(round_trips_s.lock().unwrap().clone());
        [median(ends_s.clone()), ends_s[ends_s.len() - 1], 1000.0 * round_trip_s]
    }
}

const COLUMNS: [&str; 3] = ["majority_s", "all_s", "rtt_p50_ms"];

/// Returns the lower median, or 0 without values.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn the_wifi_profile_matches_ns3() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/reference/wifi_ns3.csv");
    let cases: Vec<Case> = rows(&file).into_iter().map(Case).filter(Case::is_expressible).collect();
    assert_eq!(cases.len(), 21);

    let mut misses = Vec::new();
    for case in cases {
        let name = ["pattern", "stations", "bytes", "options"].map(|column| &*case.0[column]).join(" ");
        let runs = join_all((1..=21).map(|seed| case.simulate(seed))).await;
        for (index, column) in COLUMNS.into_iter().enumerate() {
            let Some(reference) = case.number(column) else { continue };
            let quotient = median(runs.iter().map(|run| run[index]).collect()) / reference;
            println!("{name}: {column} {quotient:.2}");
            if !accepted(&name, column).contains(&quotient) {
                misses.push(format!("{name}: {column}"));
            }
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}

/// Returns the range in which a simulated value, divided by that of ns-3, must be.
fn accepted(case: &str, column: &str) -> RangeInclusive<f64> {
    match (case.trim(), column) {
        // Known misses of 25 %. A heartbeat's wait depends on ns-3's queue in each radio, where a link has only one.
        (_, "rtt_p50_ms") => 0.5..=4.0,
        // In ns-3, these ten short uploads are a fifth slower than the same downloads, or than longer uploads.
        ("fanin 11 248000", "majority_s") => 0.7..=1.25,
        _ => 0.75..=1.25,
    }
}

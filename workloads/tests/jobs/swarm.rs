//! Tests that two ways to exchange large parameters give the same result. In the *star* exchange, the
//! aggregator sends the parameters to every worker and averages all updates. In the *swarm* exchange, workers
//! relay the parameters to each other and share the averaging.

use std::collections::BTreeMap;
use std::time::Duration;

use replication::config::Exchange;
use replication::{Digest, NodeId};
use transport::Class;
use workloads::federated::{Config, EngineKind, Event, Profile};

use super::job::{Job, config};

const NODES: u64 = 6;
const ROUNDS: u64 = 3;
const SIZE: u64 = 2_000_000;
/// Simulated training time per round, in milliseconds.
const FIT_MS: u64 = 1000;

fn sized() -> Config {
    let sizes = Config {
        engine: EngineKind::None,
        parameter_bytes: SIZE,
        fit_time: workloads::federated::FitTime::from_ms(FIT_MS),
        ..config(NODES, ROUNDS, Profile::Once)
    };
    Config { min_fit_clients: 2, ..sizes }
}

/// Returns, for each finished round, the digest of the average and the number of workers that contributed to
/// it.
fn rounds(job: &Job) -> BTreeMap<u64, (Digest, u32)> {
    let events = job.events.borrow();
    let finished = events.iter().filter_map(|(_, event)| match event {
        Event::RoundFinished { round, digest, fit_workers, .. } => Some((*round, (*digest, *fit_workers))),
        _ => None,
    });
    finished.collect()
}

/// Runs a job. If `after` is set, crashes a worker that long after training starts in round 2.
async fn with_death(exchange: Exchange, after: Option<Duration>) -> BTreeMap<u64, (Digest, u32)> {
    let mut job = Job::start_sized(exchange, sized(), NODES).await;
    if let Some(after) = after {
        let aggregator = job.fit_started(2).await;
        let worker = *job.nodes.keys().rfind(|node| **node != aggregator).unwrap();
        tokio::time::sleep(after).await;
        job.crash(worker).await;
    }
    job.completed().await;
    rounds(&job)
}

#[tokio::test(start_paused = true)]
async fn swarm_and_star_give_bit_identical_averages() {
    let star = with_death(Exchange::Star, None).await;
    assert_eq!(star.values().map(|(_, workers)| *workers).collect::<Vec<_>>(), [5, 5, 5]);
    assert_eq!(with_death(Exchange::Swarm, None).await, star);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_crashes_mid_round_is_excluded_from_every_slice() {
    let star = with_death(Exchange::Star, Some(Duration::from_millis(FIT_MS / 2))).await;
    assert_eq!(star.values().map(|(_, workers)| *workers).collect::<Vec<_>>(), [5, 4, 4]);
    // Crash the worker during training, then at several points during sliced averaging.
    for after in [FIT_MS / 2, FIT_MS + 20, FIT_MS + 60, FIT_MS + 100] {
        assert_eq!(with_death(Exchange::Swarm, Some(Duration::from_millis(after))).await, star, "{after} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn no_node_keeps_the_initial_parameters_when_there_are_newer_ones() {
    let job = Job::start_sized(Exchange::Swarm, sized(), NODES).await;
    assert!(job.nodes.values().all(|entry| entry.initial.strong_count() == 1), "initially in memory");
    job.completed().await;
    let keeping = job.nodes.iter().filter(|(_, entry)| entry.initial.strong_count() > 0);
    let keeping: Vec<NodeId> = keeping.map(|(node, _)| *node).collect();
    assert!(keeping.is_empty(), "{keeping:?}");
}

#[tokio::test(start_paused = true)]
async fn no_node_sends_much_more_than_it_receives() {
    let job = Job::start_sized(Exchange::Swarm, sized(), NODES).await;
    job.completed().await;
    let copies = job.nodes.iter().map(|(node, entry)| {
        let traffic = entry.learning.traffic();
        let bulk = traffic.frames.iter().find(|(class, _)| *class == Class::LearningBulk);
        let sent = bulk.map_or(0, |(_, count)| count.sent_bytes);
        (*node, sent as f64 / (SIZE * ROUNDS) as f64)
    });
    let copies: BTreeMap<NodeId, f64> = copies.collect();
    println!("copies sent by each node in a round: {copies:.2?}");
    let all: f64 = copies.values().sum();
    let workers = (NODES - 1) as f64;
    assert!((2.0 * workers..2.15 * workers).contains(&all), "{all} copies per round");
    assert!(copies.values().all(|copies| *copies < 2.5), "{copies:?}");
}

//! Tests that workers train while the previous round's checkpoint is written.

use std::time::Duration;

use replication::config::Payload;
use replication::{CheckpointId, Digest};
use workloads::federated::{Config, EngineKind, Event, FitTime, Policy, Profile};

use super::job::{Job, config, raft, trains_for};

const NODES: u64 = 5;
const ROUNDS: u64 = 4;
/// The profiles that overlap their puts.
const PROFILES: [Profile; 3] = [Profile::Once, Profile::Paper, Profile::Workers];

/// Returns a job whose final model does not depend on the aggregator, because every round needs every node.
fn all_train(profile: Profile) -> Config {
    Config {
        engine: EngineKind::None,
        parameter_bytes: 4000,
        fit_time: FitTime::from_ms(10),
        aggregator_trains: true,
        min_fit_clients: NODES as u32,
        reuse: false,
        ..config(NODES, ROUNDS, profile)
    }
}

/// Starts a job whose puts take longer than its training.
async fn with_slow_puts(config: Config) -> Job {
    let job = Job::start_on(raft(NODES, Payload::Digest), true, config, |_| trains_for(0)).await;
    for node in job.nodes.keys() {
        job.cluster.network.set_distance(*node, Duration::from_millis(20));
    }
    job
}

async fn final_model(config: Config) -> Digest {
    with_slow_puts(config).await.completed().await
}

/// Returns how many earlier rounds were unacknowledged at the start of each round. Checks that neither a round
/// nor the job is reported as finished before it is acknowledged.
fn unacknowledged_at_starts(job: &Job) -> Vec<u64> {
    let mut acknowledged = 0;
    let mut counts = Vec::new();
    for (_, event) in job.events.borrow().iter() {
        match event {
            Event::CheckpointPut { id, .. } if *id == CheckpointId::of_round(id.round, id.epoch) => {
                acknowledged = id.round;
            }
            Event::RoundStarted { round, .. } => counts.push(round - 1 - acknowledged),
            Event::RoundFinished { round, .. } | Event::Completed { rounds: round, .. } => {
                assert_eq!(*round, acknowledged);
            }
            _ => {}
        }
    }
    counts
}

#[tokio::test(start_paused = true)]
async fn training_is_one_round_ahead_of_the_store_unless_it_waits() {
    for profile in PROFILES {
        for reuse in [false, true] {
            for (wait_for_put, expected) in [(false, [0, 1, 1, 1]), (true, [0; 4])] {
                let job = with_slow_puts(Config { reuse, wait_for_put, ..all_train(profile) }).await;
                job.completed().await;
                assert_eq!(unacknowledged_at_starts(&job), expected, "{profile:?}, reuse: {reuse}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_during_the_put_costs_a_round_but_gives_the_same_model() {
    for profile in PROFILES {
        let expected = final_model(Config { wait_for_put: true, ..all_train(profile) }).await;

        let mut job = with_slow_puts(all_train(profile)).await;
        let started = |_, event: &Event| matches!(event, Event::RoundStarted { round: 3, .. });
        let (aggregator, _) = job.wait_for_event("round 3", started).await;
        // The workers have time to train, but the put needs several round trips of 80 ms.
        tokio::time::sleep(Duration::from_millis(30)).await;
        job.crash(aggregator).await;
        job.start_nodes(&[aggregator]).await;

        assert_eq!(job.completed().await, expected, "{profile:?}");
        let attempts = job.count(|event| matches!(event, Event::RoundStarted { round: 2, .. }));
        assert_eq!(attempts, 2, "{profile:?}");
        assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new(), "{profile:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_waits_for_the_put() {
    let job =
        with_slow_puts(Config { policy: Policy::Rotate { every_ms: 1 }, ..all_train(Profile::Once) }).await;
    job.completed().await;

    assert_eq!(job.count(|event| matches!(event, Event::TransferringLeadership { .. })), 3);
    assert_eq!(unacknowledged_at_starts(&job), [0; 4]);
}

//! Tests how many copies of the parameters a job sends on the learning plane and on the replication plane.

use replication::config::Payload;
use transport::Class;
use workloads::federated::{Config, Event, Profile, model};

use super::job::{Job, Node, assert_final_parameters, config, trains_for};

/// Runs a job, and returns how many copies of the model cross the learning plane per worker and round.
async fn sent_per_round() -> f64 {
    let workers = 4;
    let rounds = 5;
    let config = config(workers + 1, rounds, Profile::Once);
    let job = Job::start(config, workers + 1, Payload::Inline, |_| trains_for(1)).await;
    job.completed().await;
    let sent = |node: &Node| {
        let traffic = node.learning.traffic();
        let bulk = traffic.frames.iter().find(|(class, _)| *class == Class::LearningBulk);
        bulk.map_or(0, |(_, count)| count.sent_bytes)
    };
    let bytes: u64 = job.nodes.values().map(sent).sum();
    bytes as f64 / (workers * rounds * model::ENCODED_BYTES as u64) as f64
}

#[tokio::test(start_paused = true)]
async fn parameters_are_sent_to_a_worker_once() {
    // Expect two copies per round: a worker sends its update and receives the average. It trains the next
    // round from that same average.
    let once = sent_per_round().await;
    assert!((2.0..2.01).contains(&once), "{once} copies per worker and round");
}

/// What crosses the replication plane for each follower. Heartbeats are left out, because their number depends on
/// the duration of the job and not on its writes.
#[derive(Debug)]
struct Replicated {
    /// Copies of the model in the whole job.
    copies: f64,
    /// All other messages: log entries, orders and their answers.
    bytes_per_write: u64,
}

const MAX_BYTES_PER_WRITE: u64 = 300;

async fn replicated(profile: Profile, reuse: bool) -> Replicated {
    let workers = 4;
    let rounds = 5;
    let config = Config { reuse, ..config(workers + 1, rounds, profile) };
    let job = Job::start(config, workers + 1, Payload::Digest, |_| trains_for(1)).await;
    job.completed().await;
    // Skip this check for profile `prototype`, whose global checkpoint holds a list of tensors instead of the
    // parameters.
    if profile != Profile::Prototype {
        assert_final_parameters(&job, rounds).await;
    }

    let mut blob_bytes = 0;
    let mut other_bytes = 0;
    for node in job.nodes.values() {
        for (class, count) in node.replication.traffic().frames.iter() {
            match class {
                Class::Heartbeat => {}
                Class::Blob => blob_bytes += count.sent_bytes,
                _ => other_bytes += count.sent_bytes,
            }
        }
    }

    let writes = job.count(|event| matches!(event, Event::CheckpointPut { .. })) as u64;
    Replicated {
        copies: blob_bytes as f64 / (workers * model::ENCODED_BYTES as u64) as f64,
        bytes_per_write: other_bytes / (workers * writes),
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_does_not_send_what_the_learning_plane_carries() {
    for profile in [Profile::Once, Profile::Paper] {
        let sent = replicated(profile, true).await;
        assert!(sent.copies < 0.01 && sent.bytes_per_write < MAX_BYTES_PER_WRITE, "{profile:?}: {sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_reuse_the_same_bytes_cross_the_replication_plane_once() {
    // Expected copies per worker over the whole job: one for each of the five rounds. Profiles `paper` and
    // `prototype` send a sixth, because they also write the initial model.
    let profiles = [(Profile::Once, 5.0), (Profile::Paper, 6.0), (Profile::Prototype, 6.0)];
    for (profile, checkpoints) in profiles {
        let sent = replicated(profile, false).await;
        assert!((checkpoints..checkpoints * 1.01).contains(&sent.copies), "{profile:?}: {sent:?}");
        assert!(sent.bytes_per_write < MAX_BYTES_PER_WRITE, "{profile:?}: {sent:?}");
    }
}

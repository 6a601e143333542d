//! Tests how many copies of the parameters a job sends on the learning plane and on the replication plane.

use replication::Payload;
use replication::net::transport::Class;
use workloads::federated::{Config, Profile, model};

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

/// Runs a job, and returns how many copies of the model cross the replication plane per follower and round.
async fn replicated_per_round(profile: Profile, reuse: bool) -> f64 {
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
    let sent = |node: &Node| {
        let traffic = node.replication.traffic();
        // Leave out heartbeats, because their number depends on the duration of the job and not on its
        // writes.
        let writes = traffic.frames.iter().filter(|(class, _)| *class != Class::Heartbeat);
        writes.map(|(_, count)| count.sent_bytes).sum::<u64>()
    };
    let bytes: u64 = job.nodes.values().map(sent).sum();
    bytes as f64 / (workers * rounds * model::ENCODED_BYTES as u64) as f64
}

#[tokio::test(start_paused = true)]
async fn the_store_does_not_send_what_the_learning_plane_carries() {
    for profile in [Profile::Once, Profile::Paper] {
        let reused = replicated_per_round(profile, true).await;
        assert!(reused < 0.05, "{profile:?}: {reused} copies per worker and round");
    }
}

#[tokio::test(start_paused = true)]
async fn without_reuse_the_same_bytes_cross_the_replication_plane_once() {
    // Expected copies per worker over the whole job: one for each of the five rounds. Profiles `paper` and
    // `prototype` send a sixth, because they also write the initial model.
    let profiles = [(Profile::Once, 5.0), (Profile::Paper, 6.0), (Profile::Prototype, 6.0)];
    for (profile, checkpoints) in profiles {
        let sent = replicated_per_round(profile, false).await * 5.0;
        assert!((checkpoints..checkpoints * 1.05).contains(&sent), "{profile:?}: {sent} copies per worker");
    }
}

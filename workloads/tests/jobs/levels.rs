//! Tests how much of a job survives each kind of failure, at each level of self-recovery (see
//! docs/RECOVERY.md). The levels are: 0, nothing is recovered; 1, the same aggregator resumes from its disk;
//! 2, a new aggregator restarts the job; 3, a new aggregator resumes from a checkpoint; 4, workers also
//! recover their own parameters.

use std::time::Duration;

use protocols::Local;
use replication::config::Payload;
use replication::{NodeId, Settings, Slot, StoreConfig};
use workloads::federated::{Config, Event, Profile};

use super::job::{Job, assert_final_parameters, config, raft, trains_for};

/// Longer than any election, timeout or round of these jobs.
const LONG: Duration = Duration::from_secs(120);

fn local(count: u64) -> StoreConfig {
    let settings = Settings::new(Local::default()).with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 5000, ..StoreConfig::new(settings, (1..=count).map(NodeId)) }
}

fn is_completed(event: &Event) -> bool {
    matches!(event, Event::Completed { .. })
}

/// The finished rounds, in order.
fn finished(job: &Job) -> Vec<u64> {
    let events = job.events.borrow();
    let rounds = events.iter().filter_map(|(_, event)| match event {
        Event::RoundFinished { round, .. } => Some(*round),
        _ => None,
    });
    rounds.collect()
}

#[tokio::test(start_paused = true)]
async fn at_level_0_an_aggregator_crash_stops_the_job() {
    let mut job = Job::start_on(local(4), false, config(4, 5, Profile::Once), |_| trains_for(1)).await;
    assert_eq!(job.fit_started(3).await, NodeId(1));
    job.crash(NodeId(1)).await;
    tokio::time::sleep(LONG).await;
    assert_eq!(finished(&job), [1, 2]);
    assert_eq!(job.count(is_completed), 0);
}

async fn a_worker_dies(on_disk: bool) {
    let mut job = Job::start_on(local(4), on_disk, config(4, 4, Profile::Once), |_| trains_for(1)).await;
    job.fit_started(2).await;
    job.crash(NodeId(3)).await;
    assert_final_parameters(&job, 4).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_0_the_job_survives_a_worker_crash() {
    a_worker_dies(false).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_1_the_job_survives_a_worker_crash() {
    a_worker_dies(true).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_2_the_job_survives_a_worker_crash() {
    let config = Config { stateless: true, ..config(5, 4, Profile::Once) };
    let mut job = Job::start(config, 5, Payload::Digest, |_| trains_for(1)).await;
    let aggregator = job.fit_started(2).await;
    let worker = *job.nodes.keys().find(|node| **node != aggregator).unwrap();
    job.crash(worker).await;
    job.wait_for_event("completion", |_, event| is_completed(event)).await;
    assert_eq!(finished(&job), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn at_level_2_the_job_restarts_after_each_of_two_failovers() {
    let config = Config { stateless: true, ..config(7, 3, Profile::Once) };
    let mut job = Job::start(config, 7, Payload::Digest, |_| trains_for(1)).await;
    let first = job.fit_started(2).await;
    job.crash(first).await;
    let started_by_another =
        move |_, event: &Event| matches!(event, Event::FitStarted { epoch, round: 2 } if epoch.node != first);
    let (_, event) = job.wait_for_event("round 2 under another aggregator", started_by_another).await;
    let Event::FitStarted { epoch, .. } = event else { unreachable!() };
    job.crash(epoch.node).await;
    job.wait_for_event("completion", |_, event| is_completed(event)).await;
    assert_eq!(finished(&job), [1, 1, 1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn at_level_1_the_same_aggregator_resumes_from_its_disk() {
    let mut job = Job::start_on(local(4), true, config(4, 5, Profile::Once), |_| trains_for(2)).await;
    for round in [2, 4] {
        job.fit_started(round).await;
        job.crash(NodeId(1)).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        job.start_nodes(&[NodeId(1)]).await;
    }
    assert_final_parameters(&job, 5).await;
    assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new());
    let mut rounds = finished(&job);
    // A round may be reported twice, because a round that was averaged before the crash is evaluated again
    // after it.
    rounds.dedup();
    assert_eq!(rounds, [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn at_level_2_a_new_aggregator_restarts_the_job() {
    let config = Config { stateless: true, ..config(5, 5, Profile::Once) };
    let mut job = Job::start(config, 5, Payload::Digest, |_| trains_for(1)).await;
    let first = job.fit_started(3).await;
    job.crash(first).await;
    let (_, completed) = job.wait_for_event("completion", |_, event| is_completed(event)).await;
    let Event::Completed { epoch, last, digest, .. } = completed else { unreachable!() };
    assert!(last.is_none() && epoch.node != first, "{last:?} of {epoch}");
    assert_eq!(finished(&job), [1, 2, 1, 2, 3, 4, 5]);
    assert_eq!(job.count(|event| matches!(event, Event::CheckpointPut { .. })), 0);
    let reported =
        |event: &Event| matches!(event, Event::RoundFinished { round: 5, digest: of, .. } if *of == digest);
    assert_eq!(job.count(reported), 1);
}

/// Returns three of the five nodes, starting with the aggregator.
fn majority(job: &Job, aggregator: NodeId) -> Vec<NodeId> {
    let others = job.nodes.keys().copied().filter(|node| *node != aggregator);
    std::iter::once(aggregator).chain(others).take(3).collect()
}

/// Crashes three of five nodes, including the aggregator, in round 3. Checks that the job stalls, then
/// restarts them.
async fn a_majority_dies_and_comes_back(backend: StoreConfig, config: Config) -> Job {
    let mut job = Job::start_on(backend, true, config, |_| trains_for(2)).await;
    let first = job.fit_started(3).await;
    let dying = majority(&job, first);
    for node in &dying {
        job.crash(*node).await;
    }
    tokio::time::sleep(LONG).await;
    assert_eq!(finished(&job), [1, 2]);
    job.start_nodes(&dying).await;
    job
}

async fn resumes_when_the_majority_is_back(backend: StoreConfig, profile: Profile) {
    let job = a_majority_dies_and_comes_back(backend, config(5, 4, profile)).await;
    assert_final_parameters(&job, 4).await;
    assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new());
}

#[tokio::test(start_paused = true)]
async fn at_level_1_a_majority_crash_stalls_the_job_until_the_aggregator_restarts() {
    resumes_when_the_majority_is_back(local(5), Profile::Once).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_2_the_job_restarts_after_a_majority_crash() {
    let stateless = Config { stateless: true, ..config(5, 4, Profile::Once) };
    let job = a_majority_dies_and_comes_back(raft(5, Payload::Digest), stateless).await;
    job.wait_for_event("completion", |_, event| is_completed(event)).await;
    assert_eq!(finished(&job), [1, 2, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn at_level_3_a_majority_crash_stalls_the_job_until_the_nodes_restart() {
    resumes_when_the_majority_is_back(raft(5, Payload::Digest), Profile::Once).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_4_a_majority_crash_stalls_the_job_until_the_nodes_restart() {
    resumes_when_the_majority_is_back(raft(5, Payload::Digest), Profile::Workers).await;
}

/// Crashes and restarts all nodes in each of these rounds.
async fn restart_all(job: &mut Job, rounds: &[u64]) {
    let nodes: Vec<NodeId> = job.nodes.keys().copied().collect();
    for round in rounds {
        job.fit_started(*round).await;
        for node in &nodes {
            job.crash(*node).await;
        }
        job.start_nodes(&nodes).await;
    }
}

async fn resumes_after_a_restart_of_all_nodes(backend: StoreConfig, profile: Profile) {
    let mut job = Job::start_on(backend, true, config(5, 5, profile), |_| trains_for(2)).await;
    restart_all(&mut job, &[2, 4]).await;
    assert_final_parameters(&job, 5).await;
    assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new());
}

#[tokio::test(start_paused = true)]
async fn at_level_0_after_a_restart_of_all_nodes_the_job_starts_again() {
    let mut job = Job::start_on(local(4), false, config(4, 4, Profile::Once), |_| trains_for(2)).await;
    restart_all(&mut job, &[3]).await;
    assert_final_parameters(&job, 4).await;
    assert_eq!(finished(&job), [1, 2, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn at_level_1_a_restart_of_all_nodes_loses_nothing() {
    resumes_after_a_restart_of_all_nodes(local(5), Profile::Once).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_2_after_a_restart_of_all_nodes_the_job_starts_again() {
    let stateless = Config { stateless: true, ..config(5, 4, Profile::Once) };
    let backend = raft(5, Payload::Digest);
    let mut job = Job::start_on(backend, true, stateless, |_| trains_for(2)).await;
    restart_all(&mut job, &[3]).await;
    job.wait_for_event("completion", |_, event| is_completed(event)).await;
    assert_eq!(finished(&job), [1, 2, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn at_level_3_a_restart_of_all_nodes_loses_nothing_on_raft() {
    resumes_after_a_restart_of_all_nodes(raft(5, Payload::Digest), Profile::Once).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_4_a_restart_of_all_nodes_loses_nothing_on_raft() {
    resumes_after_a_restart_of_all_nodes(raft(5, Payload::Digest), Profile::Workers).await;
}

#[tokio::test(start_paused = true)]
async fn at_level_4_a_restarted_worker_reuses_its_stored_update() {
    let config = Config { min_fit_clients: 4, ..config(5, 3, Profile::Workers) };
    // Let two nodes train quickly, so that at least one of them is a worker, whichever node is elected.
    let quick = [NodeId(3), NodeId(4)];
    let worker = move |node| trains_for(if quick.contains(&node) { 1 } else { 10 });
    let mut job = Job::start_on(raft(5, Payload::Digest), true, config, worker).await;
    let aggregator = job.fit_started(2).await;
    let victim = quick.into_iter().find(|node| *node != aggregator).unwrap();
    let wrote = move |node, event: &Event| {
        let own = Slot::Worker { node: victim, part: 0 };
        node == victim && matches!(event, Event::CheckpointPut { id, .. } if (id.round, id.slot) == (2, own))
    };
    job.wait_for_event("the worker's own write", wrote).await;
    job.crash(victim).await;
    job.start_nodes(&[victim]).await;
    let recovered =
        move |node, event: &Event| node == victim && matches!(event, Event::UpdateRecovered { round: 2, .. });
    job.wait_for_event("recovered update", recovered).await;
    assert_final_parameters(&job, 3).await;
    let events = job.events.borrow();
    let trained = events
        .iter()
        .filter(|(node, event)| *node == victim && matches!(event, Event::FitStarted { round: 2, .. }));
    assert_eq!(trained.count(), 1);
}

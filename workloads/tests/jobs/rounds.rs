//! Tests that jobs complete their rounds, also when workers or the aggregator fail during a round.

use std::collections::BTreeSet;
use std::time::Duration;

use replication::config::Payload;
use replication::{CheckpointStoreExt as _, Digest, NodeId, Phase, Slot};
use workloads::federated::{Config, Event, Profile};

use super::job::{FakeLearner, Job, assert_final_parameters, config, trains_for};

async fn every_profile_completes(payload: Payload) {
    for profile in [Profile::Once, Profile::Paper, Profile::Prototype, Profile::Workers] {
        let job = Job::start(config(5, 3, profile), 5, payload, |_| trains_for(1)).await;
        let digest = job.completed().await;
        assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new());
        let global = |phase| {
            move |event: &Event| {
                matches!(event, Event::CheckpointPut { id, .. }
                if (id.phase, id.slot) == (phase, Slot::Global))
            }
        };
        let others = if matches!(profile, Profile::Paper | Profile::Prototype) { 3 } else { 0 };
        assert_eq!(job.count(global(Phase::AggregateFit)), 3, "{profile:?}");
        assert_eq!(job.count(global(Phase::ConfigureFit)), others, "{profile:?}");
        assert_eq!(job.count(global(Phase::ConfigureEvaluate)), others, "{profile:?}");
        let workers = |event: &Event| matches!(event, Event::CheckpointPut { id, .. } if matches!(id.slot, Slot::Worker { .. }));
        let own = match profile {
            Profile::Workers => 4 * 3,
            Profile::Prototype => 4 * 3 * 10,
            Profile::Once | Profile::Paper => 0,
        };
        assert_eq!(job.count(workers), own, "{profile:?}");
        assert_eq!(job.count(|event| matches!(event, Event::FitFinished { .. })), 12, "{profile:?}");
        if profile != Profile::Prototype {
            assert_final_parameters(&job, 3).await;
            let latest = job.nodes[&NodeId(2)].store.latest().await.unwrap().unwrap();
            assert_eq!(latest.digest(), digest, "{profile:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_profile_completes_inline() {
    every_profile_completes(Payload::Inline).await;
}

#[tokio::test(start_paused = true)]
async fn every_profile_completes_by_digest() {
    every_profile_completes(Payload::Digest).await;
}

#[tokio::test(start_paused = true)]
async fn the_job_survives_two_aggregator_crashes_with_every_profile() {
    for profile in [Profile::Once, Profile::Paper, Profile::Prototype, Profile::Workers] {
        let mut job = Job::start(config(7, 5, profile), 7, Payload::Digest, |_| trains_for(2)).await;
        for round in [2, 4] {
            let aggregator = job.fit_started(round).await;
            // `fit_started` may return the aggregator of an earlier epoch, so check that the node is still
            // running.
            assert!(job.nodes.contains_key(&aggregator), "{profile:?}");
            job.crash(aggregator).await;
        }
        job.completed().await;
        assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new(), "{profile:?}");
        let finished: BTreeSet<u64> = job
            .events
            .borrow()
            .iter()
            .filter_map(|(_, event)| match event {
                Event::RoundFinished { round, .. } => Some(*round),
                _ => None,
            })
            .collect();
        assert_eq!(finished, (1..=5).collect(), "{profile:?}");
        if profile != Profile::Prototype {
            assert_final_parameters(&job, 5).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_does_not_answer_does_not_stop_the_round() {
    let slow = |node: NodeId| trains_for(if node == NodeId(3) { 1_000_000 } else { 1 });
    let job = Job::start(config(5, 2, Profile::Once), 5, Payload::Inline, slow).await;
    job.completed().await;
    let late = |event: &Event| matches!(event, Event::WorkerFailed { worker: NodeId(3), reason, .. } if reason.contains("deadline"));
    assert_eq!(job.count(late), 2);
    assert_final_parameters(&job, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_worker_does_not_stop_the_job() {
    let mut job = Job::start(config(5, 3, Profile::Once), 5, Payload::Inline, |_| trains_for(1)).await;
    let aggregator = job.fit_started(2).await;
    let worker = *job.nodes.keys().find(|node| **node != aggregator).unwrap();
    let begun = tokio::time::Instant::now();
    job.crash(worker).await;
    job.completed().await;
    // The limit of 9 s allows for the connection's idle timeout, which detects the crash, and for two more
    // rounds of 1 s each.
    assert!(begun.elapsed() < Duration::from_secs(9), "{:?}", begun.elapsed());
    assert!(
        job.count(|event| matches!(event, Event::WorkerFailed { worker: failed, .. } if *failed == worker))
            >= 1
    );
    assert_final_parameters(&job, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_aggregator_is_refused_and_its_work_dropped() {
    let job = Job::start(config(5, 3, Profile::Once), 5, Payload::Inline, |_| trains_for(10)).await;
    let old = job.fit_started(2).await;
    // Only the replication plane is partitioned: the old aggregator still reaches the workers.
    job.cluster.network.isolate(old);
    let deposed = |node, event: &Event| node == old && matches!(event, Event::Deposed { .. });
    let dropped =
        |_, event: &Event| matches!(event, Event::WorkDropped { epoch, round: 2 } if epoch.node == old);
    job.wait_for_event("dropped work", dropped).await;
    let failed_over = |node, event: &Event| {
        node != old && matches!(event, Event::Restored { epoch, .. } if epoch.node == node)
    };
    let (_, restored) = job.wait_for_event("failover", failed_over).await;
    assert!(matches!(restored, Event::Restored { from: Some(id), .. } if id.round == 1), "{restored:?}");
    job.cluster.network.repair();
    job.wait_for_event("deposed", deposed).await;
    job.completed().await;
    let refused = |event: &Event| matches!(event, Event::WorkerFailed { epoch, reason, .. } if epoch.node == old && reason.contains("is in epoch"));
    assert!(job.count(refused) >= 1);
    assert_final_parameters(&job, 3).await;
}

#[tokio::test(start_paused = true)]
async fn an_aggregator_that_trains_counts_as_a_worker() {
    let config = Config { aggregator_trains: true, ..config(3, 2, Profile::Once) };
    let job = Job::start(config, 3, Payload::Inline, |_| trains_for(1)).await;
    job.completed().await;
    let all =
        |event: &Event| matches!(event, Event::RoundFinished { fit_workers: 3, evaluate_workers: 3, .. });
    assert_eq!(job.count(all), 2);
    assert_final_parameters(&job, 2).await;
}

#[tokio::test(start_paused = true)]
async fn an_aggregator_that_dies_in_the_last_evaluation_loses_nothing() {
    for profile in [Profile::Once, Profile::Prototype] {
        let worker = |_| FakeLearner { evaluating: Duration::from_secs(5), ..trains_for(1) };
        let mut job = Job::start(config(5, 2, profile), 5, Payload::Digest, worker).await;
        let last = |_, event: &Event| {
            matches!(event, Event::CheckpointPut { id, .. }
                if (id.round, id.phase, id.slot) == (2, Phase::AggregateFit, Slot::Global))
        };
        let (aggregator, _) = job.wait_for_event("last average", last).await;
        // Wait until every node has learned of the last round's checkpoint.
        tokio::time::sleep(Duration::from_secs(1)).await;
        job.crash(aggregator).await;
        let (_, completed) =
            job.wait_for_event("completion", |_, event| matches!(event, Event::Completed { .. })).await;
        let Event::Completed { last: Some(last), .. } = completed else { unreachable!() };
        let held = job.nodes.values().next().unwrap().store.held().unwrap();
        assert_eq!(held, last, "{profile:?}");
        assert_eq!(job.trained_after_acknowledged(), Vec::<u64>::new());
    }
}

#[tokio::test(start_paused = true)]
async fn the_job_survives_an_aggregator_crash_between_the_parts_of_a_write() {
    for phase in [Phase::ConfigureFit, Phase::AggregateFit, Phase::ConfigureEvaluate] {
        let mut job =
            Job::start(config(5, 3, Profile::Prototype), 5, Payload::Inline, |_| trains_for(1)).await;
        let in_between = |_, event: &Event| matches!(event, Event::CheckpointPut { id, .. } if (id.round, id.phase, id.slot) == (2, phase, Slot::Part(4)));
        let (aggregator, _) = job.wait_for_event("a part", in_between).await;
        job.crash(aggregator).await;
        job.completed().await;
        let restored = job.count(|event| matches!(event, Event::Restored { .. }));
        assert!(restored <= 4, "{phase:?}: {restored} failover attempts");
    }
}

#[tokio::test(start_paused = true)]
async fn evaluation_does_not_wait_for_workers_that_are_gone() {
    let config = Config { min_fit_clients: 4, ..config(5, 1, Profile::Once) };
    let worker = |_| FakeLearner { evaluating: Duration::from_secs(60), ..trains_for(1) };
    let mut job = Job::start(config, 5, Payload::Inline, worker).await;
    let put = |_, event: &Event| matches!(event, Event::CheckpointPut { .. });
    let (aggregator, _) = job.wait_for_event("the average", put).await;
    let worker = *job.nodes.keys().find(|node| **node != aggregator).unwrap();
    job.crash(worker).await;
    job.completed().await;
}

#[tokio::test(start_paused = true)]
async fn the_job_fails_with_the_error_of_workers_that_cannot_train() {
    let worker = |_| FakeLearner { diverges: true, ..trains_for(1) };
    let job = Job::start(config(3, 1, Profile::Once), 3, Payload::Inline, worker).await;
    let failed = |event: &Event| matches!(event, Event::JobFailed { .. });
    let (_, event) = job.wait_for_event("the job's end", |_, event| failed(event)).await;
    let Event::JobFailed { reason, .. } = event else { unreachable!() };
    assert_eq!(
        reason.replace("worker 3", "worker 2"),
        "round 1: 2 of 2 workers cannot train, 1 required; last error: worker 2: training diverged"
    );
    // Wait long enough that another node would take over, and report the failure again, if the aggregator had
    // stopped.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(job.count(failed), 1, "reported once");
    assert!(job.nodes.values().all(|node| !node.job.is_finished()), "every node keeps running");
}

#[tokio::test(start_paused = true)]
async fn workers_reject_an_epoch_that_the_store_has_not_reported() {
    let job = Job::start(config(3, 1, Profile::Once), 3, Payload::Inline, |_| trains_for(10)).await;
    let aggregator = job.fit_started(1).await;
    let impostor = *job.nodes.keys().find(|node| **node != aggregator).unwrap();
    let victim = *job.nodes.keys().rfind(|node| **node != aggregator && **node != impostor).unwrap();
    let epoch = replication::Epoch { counter: u64::MAX, node: impostor };
    let head = postcard::to_vec(&(epoch, 1_u64, Digest::of(b""))).unwrap();
    // 65 is the message tag of a fit instruction (the private constant `protocol::FIT`).
    let instruction = transport::Frame::new(65, head);
    let response =
        job.nodes[&impostor].learning.request(victim, transport::Class::LearningControl, instruction);
    let refusal = response.await.unwrap_err().to_string();
    assert!(refusal.contains("unknown epoch"), "{refusal}");
    job.completed().await;
    assert_eq!(job.count(|event| matches!(event, Event::WorkDropped { .. })), 0);
}

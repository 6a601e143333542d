//! Tests that workers and the aggregator check who sends a message, and the digest of its parameters.

use replication::config::Payload;
use replication::testkit::solo::frame;
use replication::{Digest, Epoch};
use transport::{Class, Falsify, Frame};
use workloads::federated::{Event, Profile};

use super::job::{Job, assert_final_parameters, config, trains_for};

/// The private constant `protocol::FIT`.
const FIT: u8 = 65;

async fn training() -> Job {
    let job = Job::start(config(3, 1, Profile::Once), 3, Payload::Inline, |_| trains_for(10)).await;
    job.fit_started(1).await;
    job
}

#[tokio::test(start_paused = true)]
async fn a_worker_refuses_an_instruction_from_another_node_or_with_other_parameters() {
    let job = training().await;
    let epoch = job.cluster.agreed(None).await;
    let [impostor, worker] = job.cluster.others(epoch.node)[..] else { panic!("three nodes") };
    let instruction = frame(FIT, &(epoch, 2_u64, Digest::of(b"named"))).with_segment("sent".into());

    for (sender, reason) in [(impostor, "is not the aggregator"), (epoch.node, "do not match digest")] {
        let learning = &job.cluster.node(sender).planes.learning;
        let refusal =
            learning.request(worker, Class::LearningControl, instruction.clone()).await.unwrap_err();
        assert!(refusal.to_string().contains(reason), "{refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_instruction_of_an_old_epoch_does_not_interrupt_the_training() {
    let job = training().await;
    let [deposed, worker] = job.cluster.others(job.cluster.agreed(None).await.node)[..] else {
        panic!("three nodes")
    };
    let is_training = |node, event: &Event| node == worker && matches!(event, Event::FitStarted { .. });
    job.wait_for_event("training", is_training).await;

    let instruction = frame(FIT, &(Epoch { counter: 0, node: deposed }, 1_u64, Digest::of(b"old")));
    let learning = &job.cluster.node(deposed).planes.learning;
    learning.request(worker, Class::LearningControl, instruction).await.unwrap();

    job.completed().await;
    assert_eq!(job.count(|event| matches!(event, Event::WorkDropped { .. })), 0);
}

#[tokio::test(start_paused = true)]
async fn an_update_that_does_not_match_its_digest_is_left_out_of_the_average() {
    let job = training().await;
    let worker = job.cluster.others(job.cluster.agreed(None).await.node)[0];
    let zero_the_body: Falsify =
        |frame, _, _| Frame { body: vec![vec![0; frame.body_len()].into()], ..frame.clone() };
    job.cluster.learning.set_byzantine(worker, 1.0, zero_the_body);
    job.completed().await;

    let is_refusal =
        |event: &Event| matches!(event, Event::WorkerFailed { reason, .. } if reason.contains("not match"));
    assert_eq!(job.count(is_refusal), 1);
    assert_final_parameters(&job, 1).await;
}

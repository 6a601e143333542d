//! Tests jobs whose checkpoints are on a few holders.

use replication::NodeId;
use replication::config::Payload;
use replication::event::StoreEvent;
use workloads::federated::{Config, Event, Profile};

use crate::job::{Job, assert_final_parameters, config, raft, trains_for};

const ROUNDS: u64 = 4;

/// Starts a job on nine nodes, two of which train in each round.
async fn start(replicas: u32, random_holders: bool) -> Job {
    let mut backend = raft(9, Payload::Digest);
    backend.settings = backend.settings.with_replicas(replicas);
    let config = Config {
        fraction_train: 0.25,
        min_fit_clients: 2,
        random_holders,
        ..config(9, ROUNDS, Profile::Once)
    };
    Job::start_on(backend, false, config, |_| trains_for(5)).await
}

async fn holders_of(job: &Job, round: u64) -> Vec<NodeId> {
    let is_put = |_, event: &Event| matches!(event, Event::CheckpointPut { id, .. } if id.round == round);
    let (_, Event::CheckpointPut { replicas, .. }) = job.wait_for_event("put", is_put).await else {
        unreachable!()
    };
    replicas
}

fn workers_of(job: &Job, wanted: u64) -> Vec<NodeId> {
    let events = job.events.borrow();
    let started = events
        .iter()
        .filter(|(_, event)| matches!(event, Event::FitStarted { round, .. } if *round == wanted));
    let mut workers: Vec<NodeId> = started.map(|(node, _)| *node).collect();
    workers.sort();
    workers
}

#[tokio::test(start_paused = true)]
async fn the_next_workers_hold_the_model_and_the_holders_do_not_change_the_sample() {
    let [chosen, random] = [start(3, false).await, start(3, true).await];
    assert_eq!(chosen.completed().await, random.completed().await);

    let mut differs = false;
    for round in 1..ROUNDS {
        let workers = workers_of(&chosen, round + 1);
        let holders = holders_of(&chosen, round).await;
        assert!(
            workers.len() == 2 && workers.iter().all(|worker| holders.contains(worker)),
            "{workers:?}, {holders:?}"
        );
        assert_eq!(workers, workers_of(&random, round + 1));
        differs |= holders != holders_of(&random, round).await;
    }
    assert!(differs);
}

/// Crashes all holders of `round` as soon as it is acknowledged.
async fn losing(round: u64) -> Job {
    let mut job = start(3, false).await;
    for holder in holders_of(&job, round).await {
        job.crash(holder).await;
    }
    job.events.send_replace(Vec::new());

    let (_, restored) =
        job.wait_for_event("failover", |_, event| matches!(event, Event::Restored { .. })).await;
    let is_older = matches!(restored, Event::Restored { from: Some(from), .. } if from.round < round);
    assert!(is_older, "{restored:?}");
    assert!(
        job.cluster.count(|event| matches!(event, StoreEvent::CheckpointLost { id } if id.round == round))
            > 0
    );
    job
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_lost_all_holders_resumes_from_an_intact_round() {
    assert_final_parameters(&losing(3).await, ROUNDS).await;
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_lost_its_last_round_stores_that_model_again() {
    let job = losing(ROUNDS).await;
    let digest = job.completed().await;
    assert_eq!(job.cluster.latest().await.unwrap().digest(), digest);
}

//! Describes the last event of a node, for the message of a run that has stalled.

use node::control::{Lifecycle, NodeEvent};
use replication::event::StoreEvent;
use workloads::federated::Event;

use super::list;

/// Describes an event in plain words, for error messages. Truncates long descriptions.
pub(super) fn describe_event(event: &NodeEvent) -> String {
    const LONGEST: usize = 160;
    let text = match event {
        NodeEvent::Federated(event) => describe_job_event(event),
        NodeEvent::Store(event) => describe_store_event(event),
        NodeEvent::Node(event) => describe_lifecycle(event),
    };
    text.chars().take(LONGEST).collect()
}

fn describe_job_event(event: &Event) -> String {
    match event {
        Event::Ready { .. } => "ready".into(),
        Event::Restored { from: Some(id), .. } => format!("resumed from checkpoint {id}"),
        Event::Restored { from: None, .. } => "started without a checkpoint".into(),
        Event::Serving { worker, .. } => format!("accepted worker {worker}"),
        Event::WaitingForWorkers { present, needed, .. } => {
            format!("waiting for workers ({present} of {needed})")
        }
        Event::RoundStarted { round, .. } => format!("started round {round}"),
        Event::FitStarted { round, .. } => format!("started training in round {round}"),
        Event::FitFinished { round, .. } => format!("finished training in round {round}"),
        Event::UpdateRecovered { round, .. } => format!("recovered its update for round {round}"),
        Event::WorkDropped { round, .. } => format!("dropped its work on round {round}"),
        Event::WorkerFailed { round, worker, reason, .. } => {
            format!("no result from worker {worker} in round {round}: {reason}")
        }
        Event::CheckpointStarted { id } => format!("writing checkpoint {id}"),
        Event::CheckpointPut { id, .. } => format!("wrote checkpoint {id}"),
        Event::CheckpointFailed { id, reason, .. } => {
            format!("checkpoint {id} was not acknowledged: {reason}")
        }
        Event::RoundFinished { round, .. } => format!("finished round {round}"),
        Event::TransferringLeadership { to, .. } => format!("transferring leadership to node {to}"),
        Event::LeadershipTransferFailed { to, reason, .. } => {
            format!("leadership transfer to node {to} failed: {reason}")
        }
        Event::Deposed { epoch, .. } => format!("lost leadership of epoch {epoch}"),
        Event::JobFailed { reason, .. } => format!("the job failed: {reason}"),
        Event::Completed { .. } => "completed the job".into(),
        _ => "a job event (see events.jsonl)".into(),
    }
}

fn describe_store_event(event: &StoreEvent) -> String {
    match event {
        StoreEvent::Suspected { epoch: Some(epoch), .. } => format!("suspected node {}", epoch.node),
        StoreEvent::Suspected { epoch: None, .. } => "timed out waiting for an aggregator".into(),
        StoreEvent::AggregatorChanged { epoch: Some(epoch) } => {
            format!("node {} became the aggregator (epoch {epoch})", epoch.node)
        }
        StoreEvent::AggregatorChanged { epoch: None } => "no aggregator is known".into(),
        StoreEvent::Applied { id, .. } => format!("applied checkpoint {id}"),
        StoreEvent::SnapshotInstalled { .. } => "installed a snapshot".into(),
        StoreEvent::CheckpointLost { id } => format!("found no copy of checkpoint {id}"),
        StoreEvent::CorruptBlob { from, .. } => format!("received corrupt data from node {from}"),
        StoreEvent::FalseClaim { from, .. } => format!("node {from} falsely claimed to hold a replica"),
        StoreEvent::RivalAggregators { stays, yields } => {
            format!("saw two aggregators (epochs {stays} and {yields})")
        }
        StoreEvent::SlowLinks { .. } => "measured the links".into(),
        StoreEvent::TransferringLeadership { to, .. } => format!("giving way to the faster node {to}"),
        StoreEvent::LeadershipTransferFailed { to, reason, .. } => {
            format!("could not give way to node {to}: {reason}")
        }
        StoreEvent::VotersChanged { voters, .. } => format!("the voters changed to {}", list(voters)),
        StoreEvent::Admission { state } => state.to_string(),
        StoreEvent::Disk { trouble: Some(_) } => "reported a disk problem".into(),
        StoreEvent::Disk { trouble: None } => "its disk accepts writes again".into(),
        StoreEvent::Refused { from, reason } => format!("rejected a message from node {from}: {reason}"),
        _ => "a store event (see events.jsonl)".into(),
    }
}

fn describe_lifecycle(event: &Lifecycle) -> String {
    match event {
        Lifecycle::Listening { .. } => "opened its ports".into(),
        Lifecycle::Resources { .. } => "reported its resources".into(),
        Lifecycle::JobBegun { .. } => "started its part of the job".into(),
        Lifecycle::Evaluated { round, .. } => format!("evaluated round {round}"),
        Lifecycle::Connected { peers } => format!("connected to {peers} peers"),
        Lifecycle::Written { round, failure: None } => format!("wrote the checkpoint of round {round}"),
        Lifecycle::Written { round, failure: Some(reason) } => {
            format!("could not write the checkpoint of round {round}: {reason}")
        }
        Lifecycle::Transferring => "transferring data".into(),
        Lifecycle::NodeWanted => "asked to add a node".into(),
        Lifecycle::Left => "left the cluster".into(),
        Lifecycle::LeaveFailed { reason } => format!("could not leave the cluster: {reason}"),
        Lifecycle::Failed { reason } => format!("failed: {reason}"),
        Lifecycle::EventsLost { count } => format!("dropped {count} events"),
        Lifecycle::Finished => "finished".into(),
    }
}

//! Converts node events and statuses to table rows.

use node::control::{NodeEvent, Status};
use replication::config::Resources;
use replication::event::StoreEvent;
use replication::{Guarantee, NodeId, Slot};
use schema::rows::{AsOf, Checkpoint, Node, RareEvent, Round};
use workloads::federated::Event;

/// Returns the rounds.csv row for an event of `node`, if it has one.
#[must_use]
pub(super) fn round_of(node: NodeId, at_ns: u64, event: &Event) -> Option<Round> {
    let Event::RoundFinished {
        epoch,
        round,
        round_ns,
        fit_ns,
        unsafe_ns: _,
        fit_workers,
        fit_examples,
        train_loss,
        evaluate_workers,
        digest,
    } = *event
    else {
        return None;
    };

    // If a failover happens after a round's results were averaged, the new aggregator only evaluates that
    // round and has no training figures for it.
    let seen = fit_workers > 0;
    Some(Round {
        round,
        epoch_counter: epoch.counter,
        epoch_node: epoch.node.0,
        node: node.0,
        at_ns,
        round_ns,
        fit_ns: seen.then_some(fit_ns),
        fit_workers: seen.then_some(fit_workers),
        fit_examples: seen.then_some(fit_examples),
        train_loss,
        evaluate_workers,
        digest: digest.to_hex(),
        ..Round::default()
    })
}

/// Returns the checkpoints.csv row for an event of `node`, if it has one.
#[must_use]
pub(super) fn checkpoint_of(node: NodeId, at_ns: u64, event: &Event) -> Option<Checkpoint> {
    let id = match event {
        Event::CheckpointPut { id, .. } | Event::CheckpointFailed { id, .. } => *id,
        _ => return None,
    };
    let (slot, slot_node, slot_part) = match id.slot {
        Slot::Global | Slot::Named(_) => ("global", None, None),
        Slot::Part(part) => ("part", None, Some(part)),
        Slot::Worker { node, part } => ("worker", Some(node.0), Some(part)),
    };
    let row = Checkpoint {
        round: id.round,
        epoch_counter: id.epoch.counter,
        epoch_node: id.epoch.node.0,
        phase: id.phase.to_string(),
        slot: slot.into(),
        slot_node,
        slot_part,
        node: node.0,
        at_ns,
        outcome: "failed".into(),
        digest: None,
        bytes: None,
        put_ns: None,
        guarantee: None,
        replicas: None,
        replica_nodes: String::new(),
        reason: None,
    };
    Some(match event {
        Event::CheckpointPut { digest, bytes, put_ns, guarantee, replicas, .. } => Checkpoint {
            outcome: "acknowledged".into(),
            digest: Some(digest.to_hex()),
            bytes: Some(*bytes),
            put_ns: Some(*put_ns),
            guarantee: Some(guarantee_word(*guarantee)),
            replicas: Some(replicas.len()),
            replica_nodes: replicas.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" "),
            ..row
        },
        Event::CheckpointFailed { reason, may_have_happened, .. } => Checkpoint {
            outcome: if *may_have_happened { "unknown" } else { "failed" }.into(),
            reason: Some(reason.clone()),
            ..row
        },
        _ => row,
    })
}

fn guarantee_word(guarantee: Guarantee) -> String {
    match guarantee {
        Guarantee::LocalMemory => "local_memory".into(),
        Guarantee::LocalDisk => "local_disk".into(),
        Guarantee::Majority { of } => format!("majority_of_{of}"),
        Guarantee::Replicas { replicas } => format!("{replicas}_replicas"),
    }
}

/// Returns the events.csv row for an event of `node`, if it has one. `started_ns` is the start of the run.
#[must_use]
pub(super) fn rare_event_of(
    node: NodeId,
    at_ns: u64,
    started_ns: u64,
    event: &NodeEvent,
) -> Option<RareEvent> {
    let (event, detail) = match event {
        NodeEvent::Store(event) => store_event(event)?,
        NodeEvent::Federated(event) => job_event(event)?,
        NodeEvent::Node(_) => return None,
    };
    Some(RareEvent {
        at_ns,
        since_start_ns: at_ns.saturating_sub(started_ns),
        node: node.0,
        event: event.into(),
        detail,
    })
}

fn job_event(event: &Event) -> Option<(&'static str, String)> {
    Some(match event {
        Event::TransferringLeadership { epoch, to } => {
            ("transferring_leadership", format!("epoch={epoch} to={to}"))
        }
        Event::LeadershipTransferFailed { epoch, to, reason } => {
            ("leadership_transfer_failed", format!("epoch={epoch} to={to} reason={reason}"))
        }
        _ => return None,
    })
}

fn store_event(event: &StoreEvent) -> Option<(&'static str, String)> {
    let of_node =
        |name: &str, node: Option<NodeId>| node.map(|node| format!("{name}={node} ")).unwrap_or_default();
    Some(match event {
        StoreEvent::VotersChanged { lost, joined, voters } => {
            let voters = voters.iter().map(NodeId::to_string).collect::<Vec<_>>().join("+");
            let changed = of_node("lost", *lost) + &of_node("joined", *joined);
            ("voters_changed", format!("{changed}voters={voters}"))
        }
        StoreEvent::SlowLinks { nodes } => {
            let nodes = nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join("+");
            ("slow_links", format!("nodes={nodes}"))
        }
        &StoreEvent::TransferringLeadership { epoch, to } => {
            job_event(&Event::TransferringLeadership { epoch, to })?
        }
        StoreEvent::LeadershipTransferFailed { epoch, to, reason } => {
            job_event(&Event::LeadershipTransferFailed { epoch: *epoch, to: *to, reason: reason.clone() })?
        }
        StoreEvent::RivalAggregators { stays, yields } => {
            ("rival_aggregators", format!("stays={stays} yields={yields}"))
        }
        StoreEvent::CorruptBlob { from, digest } => {
            ("corrupt_blob", format!("from={from} digest={}", digest.to_hex()))
        }
        StoreEvent::Admission { state } => ("admission", state.to_string()),
        StoreEvent::Disk { trouble } => ("disk", trouble.clone().unwrap_or_else(|| "healthy".into())),
        StoreEvent::FalseClaim { from, digest } => {
            ("false_claim", format!("from={from} digest={}", digest.to_hex()))
        }
        _ => return None,
    })
}

/// Returns the nodes.csv row for one incarnation of a node (numbered from 1), from its state, last status and
/// resources. Leaves the memory and CPU usage columns empty.
#[must_use]
pub fn node_of(
    node: NodeId,
    incarnation: u32,
    state: &str,
    latest_as_of: AsOf,
    status: Option<&Status>,
    resources: Option<(Resources, u32)>,
) -> Node {
    let (offer, score) = resources.unzip();
    let row = Node {
        node: node.0,
        incarnation,
        state: state.into(),
        latest_as_of,
        cpu_mb_per_s: offer.map(|offer| offer.cpu_mb_per_s),
        memory_bytes: offer.map(|offer| offer.memory_bytes),
        bandwidth_bits_per_s: offer.map(|offer| offer.bandwidth_bits_per_s),
        mains_power: offer.map(|offer| offer.mains_power),
        score,
        ..Node::default()
    };
    let Some(status) = status else { return row };
    let learning = &status.learning;
    let replication = &status.replication;
    Node {
        latest_round: status.latest.map(|held| held.id.round),
        latest_phase: status.latest.map(|held| held.id.phase.to_string()),
        latest_digest: status.latest.map(|held| held.digest.to_hex()),
        hash_ns: Some(status.usage.work.hash_ns),
        encode_ns: Some(status.usage.work.encode_ns),
        decode_ns: Some(status.usage.work.decode_ns),
        learning_sent_bytes: Some(learning.control.sent_bytes + learning.bulk.sent_bytes),
        learning_received_bytes: Some(learning.control.received_bytes + learning.bulk.received_bytes),
        learning_lost_packets: Some(learning.control.lost_packets + learning.bulk.lost_packets),
        replication_sent_bytes: Some(replication.control.sent_bytes + replication.bulk.sent_bytes),
        replication_received_bytes: Some(
            replication.control.received_bytes + replication.bulk.received_bytes,
        ),
        replication_lost_packets: Some(replication.control.lost_packets + replication.bulk.lost_packets),
        ..row
    }
}

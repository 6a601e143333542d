//! Runs the election: as aggregator this node sends heartbeats, otherwise it takes over when the aggregator
//! fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::election::Action;
use super::network::{Heartbeat, Source, Status};
use super::node::{EPOCH, Node};
use crate::acknowledged::{Acknowledged, Query};
use crate::checkpoint::{Checkpoint, Epoch, NodeId, Record, Slot};
use crate::event::StoreEvent;
use crate::lifeline::{self, Follower};
use crate::members;
use crate::transport::{Class, Frame};
use crate::wire;

/// Why a node starts an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Founding,
    Suspicion,
    /// The aggregator asked it to take over.
    HandOver,
}

pub(super) async fn run(node: Arc<Node>, mut lifeline: Follower) {
    let mut changes = node.transport.connected();
    let mut had_quorum = false;
    loop {
        changes.mark_unchanged();
        let peers = node.connected();
        let shortest = Duration::from_millis(node.config.window.from_ms);
        let scale = node.timers.election_scale(shortest, node.current().map(|epoch| epoch.node));
        let (action, hand_over) = {
            let mut state = node.state();
            state.election.set_scale(scale);
            let has_quorum = peers.len() >= state.election.needed();
            // Silence while too few peers were connected is no evidence of a failure.
            if has_quorum && !had_quorum {
                state.election.restart_timer(Instant::now());
            }
            had_quorum = has_quorum;
            (
                state.election.next_action(Instant::now(), &peers),
                std::mem::take(&mut state.hand_over_requested),
            )
        };
        lifeline.follow(node.current());
        let reason = match action {
            Action::Lead => {
                lead(&node).await;
                continue;
            }
            Action::Found => Some(Reason::Founding),
            Action::TakeOver => Some(Reason::Suspicion),
            Action::Wait(_) if hand_over => Some(Reason::HandOver),
            Action::Wait(_) => None,
        };
        if let Some(reason) = reason {
            let started = take_over(&node, &peers, reason).await;
            if !started && reason == Reason::Founding {
                // The peers are not ready yet.
                tokio::time::sleep(Duration::from_millis(node.config.heartbeat_ms)).await;
            }
            continue;
        }
        let due = async {
            match action {
                Action::Wait(Some(until)) => tokio::time::sleep_until(until).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = node.changed.notified() => {}
            changed = changes.changed() => if changed.is_err() { return },
            epoch = lifeline.ended() => {
                let now = Instant::now();
                let silence_ns = Some(node.state().election.silence_ns(now));
                node.observer.observe(StoreEvent::Suspected { epoch: Some(epoch), silence_ns, lifeline: true });
                node.state().election.report_crash(now, lifeline::stagger(node.transport.as_ref()));
            }
            () = due => {}
        }
    }
}

/// Sends heartbeats to all peers until this node does not lead any more.
async fn lead(node: &Arc<Node>) {
    let mut heartbeats = JoinSet::new();
    let mut interval = tokio::time::interval(Duration::from_millis(node.config.heartbeat_ms));
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = node.changed.notified() => {}
            _ = interval.tick() => {}
        }
        let epoch = node.state().election.epoch();
        let Some(epoch) = epoch.filter(|epoch| epoch.node == node.local()) else { return };
        while heartbeats.try_join_next().is_some() {}
        // Nodes that are about to join need them, too.
        let connected = node.transport.connected().borrow().clone();
        for peer in connected {
            heartbeats.spawn(exchange_heartbeat(node.clone(), peer, epoch));
        }
    }
}

async fn exchange_heartbeat(node: Arc<Node>, peer: NodeId, epoch: Epoch) {
    let Some(response) = send_heartbeat(&node, peer, epoch).await else { return };
    // Fails if this node knows a still higher epoch.
    let _ = node.observe(response.epoch);
    let members = node.state().members.clone();
    if response.epoch == epoch && response.members < members.place() {
        node.send_members(peer, epoch, members).await;
    }
}

/// Sends a heartbeat of `epoch` to `peer`. Returns its response, if that arrives in time.
pub(super) async fn send_heartbeat(node: &Node, peer: NodeId, epoch: Epoch) -> Option<Heartbeat> {
    let sent = Heartbeat { epoch, members: node.state().members.place() };
    let frame = Frame::new(wire::BACKUP_HEARTBEAT, wire::encode(&sent));
    let request = node.transport.request(peer, Class::Heartbeat, frame);
    let response = tokio::time::timeout(node.response_timeout(), request).await.ok()?.ok()?;
    let malformed = |refusal| tracing::debug!(%peer, %refusal, "malformed response to a heartbeat");
    wire::decode(&response.head).map_err(malformed).ok()
}

/// The status and the records of each peer that has responded.
type Answers = BTreeMap<NodeId, (Status, Vec<Record>)>;

/// Starts an epoch with the checkpoints that this node and its peers hold. Does not if too few peers respond,
/// or if one of them has just heard from the aggregator. Returns whether the epoch has started.
async fn take_over(node: &Arc<Node>, peers: &[NodeId], reason: Reason) -> bool {
    let (before, needed, silence_ns) = {
        let state = node.state();
        // After a reported crash the suspicion has been observed already.
        let reported = state.election.has_reported_crash();
        let silence_ns = (!reported).then(|| state.election.silence_ns(Instant::now()));
        (state.election.epoch(), state.election.needed(), silence_ns)
    };
    if reason == Reason::Suspicion && silence_ns.is_some() {
        node.observer.observe(StoreEvent::Suspected { epoch: before, silence_ns, lifeline: false });
    }
    let silent = before.filter(|_| reason == Reason::Suspicion).map(|epoch| epoch.node);
    let answers = query_peers(node, peers, silent).await;
    node.state().election.restart_timer(Instant::now());
    let highest = answers.values().filter_map(|(status, _)| status.epoch).max();
    if highest > before {
        // The timer has restarted, so its aggregator has a whole timeout to send a heartbeat.
        let _ = highest.map(|epoch| node.observe(epoch));
        return false;
    }
    // Its members may have to be asked, too.
    let newest = answers.values().map(|(status, _)| &status.members).max_by_key(|members| members.place());
    if newest.is_some_and(|newest| node.install(newest)) {
        return false;
    }
    let has_aggregator = answers.values().any(|(status, _)| status.has_aggregator);
    if answers.len() < needed || (has_aggregator && reason != Reason::HandOver) {
        return false;
    }
    let reported: Vec<Record> = answers.values().flat_map(|(_, records)| records.clone()).collect();
    let merged = merge(&node.state().acknowledged, node.config.known(), &reported);
    // Workers' slots are fetched on demand.
    let inherited: Vec<&Record> = merged
        .slots()
        .filter(|slot| !matches!(slot, Slot::Worker { .. }))
        .filter_map(|slot| merged.newest(slot))
        .collect();
    // Until the new epoch refers to them.
    let mut pinned = Vec::new();
    for newest in inherited {
        let has = |(_, records): &&(Status, Vec<Record>)| records.contains(newest);
        let holders: Vec<NodeId> =
            answers.iter().filter(|(_, answer)| has(answer)).map(|(peer, _)| *peer).collect();
        match node.transfers.fetch(newest, &holders).await {
            Ok(blob) => pinned.push(blob),
            Err(error) => {
                tracing::warn!(%error, id = %newest.id, "no peer serves the newest checkpoint: not taking over yet");
                return false;
            }
        }
    }
    let started = start_epoch(node, before, &reported).await;
    if started {
        let restoring = node.clone();
        node.background().spawn(async move { restore(&restoring).await });
    }
    started
}

/// Asks `peers` for their status. The suspected aggregator, `silent`, is asked only if nodes have a disk,
/// because it may have restarted with its checkpoints. It gets no more than a heartbeat interval after the
/// others.
async fn query_peers(node: &Node, peers: &[NodeId], silent: Option<NodeId>) -> Answers {
    let durable = node.archive.is_durable();
    let mut asked: FuturesUnordered<_> = peers
        .iter()
        .copied()
        .filter(|peer| durable || Some(*peer) != silent)
        .map(async |peer| {
            let response = node
                .transport
                .request(peer, Class::Election, Frame::new(wire::BACKUP_ENQUIRE, [].as_slice()))
                .await;
            let answer = response.ok().and_then(|response| {
                let status: Status = wire::decode(&response.head).ok()?;
                let records: Vec<Record> = wire::decode(&response.into_body()).ok()?;
                Some((status, records))
            });
            (peer, answer)
        })
        .collect();
    let mut answers = Answers::new();
    let mut left: BTreeSet<NodeId> = peers.iter().copied().filter(|peer| Some(*peer) != silent).collect();
    // A peer that does not respond in time counts as dead.
    let mut until = Instant::now() + node.response_timeout();
    while let Ok(Some((peer, answer))) = tokio::time::timeout_at(until, asked.next()).await {
        answers.extend(answer.map(|answer| (peer, answer)));
        if left.remove(&peer) && left.is_empty() {
            until = until.min(Instant::now() + Duration::from_millis(node.config.heartbeat_ms));
        }
    }
    answers
}

/// Merges the records of several nodes into one history. Of two records that conflict, the one of the later
/// epoch stays.
pub(super) fn merge(own: &Acknowledged, retained: usize, reported: &[Record]) -> Acknowledged {
    let mut records: Vec<Record> = own.records().chain(reported).cloned().collect();
    records.sort_by_key(|record| record.id);
    let mut merged = Acknowledged::new(retained);
    for record in records {
        let epoch = record.id.epoch;
        merged.overrule(record, epoch);
    }
    merged
}

/// Starts the next epoch, unless the current one has changed meanwhile.
async fn start_epoch(node: &Node, before: Option<Epoch>, reported: &[Record]) -> bool {
    let next = node.state().election.next_epoch();
    let members = node.state().members.renewed(next);
    node.archive.save_state(EPOCH, &next);
    node.archive.save_state(members::STATE_KEY, &members);
    // After a restart this node must not start the same epoch again.
    if let Err(error) = node.archive.flush_state().await {
        tracing::warn!(%error, "not taking over: the epoch is not durable");
        return false;
    }
    let state = &mut *node.state();
    if state.closed || state.election.epoch() != before || state.members.nodes() != members.nodes() {
        return false;
    }
    state.members = members;
    let merged = merge(&state.acknowledged, node.config.known(), reported);
    let slots: BTreeSet<Slot> = state.acknowledged.slots().chain(merged.slots()).collect();
    merged.records().for_each(|record| node.transfers.blobs().refer(record.id, record.digest));
    node.archive.save(&merged, slots);
    let kept: BTreeSet<_> = merged.records().map(|record| record.digest).collect();
    for record in state.acknowledged.records().filter(|record| !kept.contains(&record.digest)) {
        node.transfers.blobs().release(record.digest);
    }

    state.acknowledged = merged;
    state.pending.clear();
    state.election.start(next, Instant::now());
    node.publish(state, next);
    true
}

/// The newest checkpoints may be on fewer nodes than guaranteed: copies them to the backups of this epoch.
async fn restore(node: &Node) {
    let slots: Vec<Slot> = node.state().acknowledged.slots().collect();
    let inherited = slots.into_iter().filter(|slot| !matches!(slot, Slot::Worker { .. }));
    join_all(inherited.map(|slot| restore_slot(node, slot))).await;
}

async fn restore_slot(node: &Node, slot: Slot) {
    let Some(record) = node.find(Query::Newest(slot)) else { return };
    let (Some(epoch), Some(blob)) = (node.current(), node.transfers.blobs().get(record.digest)) else {
        return;
    };
    let (id, checkpoint) = (record.id, Checkpoint::of_record(record, blob));
    let timeout = node.put_timeout(checkpoint.blob().size());
    match node.timers.transfer(None, timeout, node.spread(epoch, &checkpoint, Source::There, false)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::info!(%error, %id, "not restored"),
        Err(_) => tracing::warn!(%id, "too few backups to restore the newest checkpoint"),
    }
}

//! The election task. It sends heartbeats while this node is the aggregator. Otherwise it starts a failover
//! when the aggregator fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use replication::acknowledged::{Acknowledged, Query};
use replication::checkpoint::{Checkpoint, Epoch, NodeId, Record, Slot};
use replication::event::StoreEvent;
use replication::net::liveness::{self, Follower};
use replication::net::transport::{Class, Frame};
use replication::net::wire;
use replication::store::members;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::election::Action;
use super::network::{Heartbeat, Source, Status};
use super::node::{EPOCH, Node};
use super::tag;

/// Why a node starts an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Bootstrap,
    Suspicion,
    /// The aggregator transferred leadership to this node.
    LeadershipTransfer,
}

pub(super) async fn run(node: Arc<Node>, mut liveness: Follower) {
    let mut changes = node.transport.connected();
    let mut had_quorum = false;
    loop {
        changes.mark_unchanged();
        let peers = node.connected();
        let shortest = Duration::from_millis(node.config.election_timeout.from_ms);
        let scale = node.timers.election_scale(shortest, node.current().map(|epoch| epoch.node));
        let (action, requested) = {
            let mut state = node.state();
            state.election.set_scale(scale);
            let has_quorum = peers.len() >= state.election.needed();
            // Restart the election timer once enough peers are connected. The aggregator's silence before
            // that is no evidence of a failure.
            if has_quorum && !had_quorum {
                state.election.restart_timer(Instant::now());
            }
            had_quorum = has_quorum;
            (
                state.election.next_action(Instant::now(), &peers),
                std::mem::take(&mut state.leadership_transfer_requested),
            )
        };
        liveness.follow(node.current());
        let reason = match action {
            Action::Lead => {
                lead(&node).await;
                continue;
            }
            Action::Bootstrap => Some(Reason::Bootstrap),
            Action::FailOver => Some(Reason::Suspicion),
            Action::Wait(_) if requested => Some(Reason::LeadershipTransfer),
            Action::Wait(_) => None,
        };
        if let Some(reason) = reason {
            let started = fail_over(&node, &peers, reason).await;
            if !started && reason == Reason::Bootstrap {
                // The peers are not ready yet, so pause before the next attempt.
                tokio::time::sleep(node.heartbeat()).await;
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
            epoch = liveness.ended() => {
                let now = Instant::now();
                let silence_ns = Some(node.state().election.silence_ns(now));
                let event = StoreEvent::Suspected { epoch: Some(epoch), silence_ns, connection_closed: true };
                node.observer.observe(event);
                node.state().election.report_crash(now, liveness::stagger(node.transport.as_ref()));
            }
            () = due => {}
        }
    }
}

/// Sends heartbeats to all peers until this node no longer leads.
async fn lead(node: &Arc<Node>) {
    let mut heartbeats = JoinSet::new();
    let mut interval = tokio::time::interval(node.heartbeat());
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
        // Include non-members: joining nodes need heartbeats too.
        let connected = node.transport.connected().borrow().clone();
        for peer in connected {
            heartbeats.spawn(exchange_heartbeat(node.clone(), peer, epoch));
        }
    }
}

async fn exchange_heartbeat(node: Arc<Node>, peer: NodeId, epoch: Epoch) {
    let Some(response) = send_heartbeat(&node, peer, epoch).await else { return };
    // Adopt the peer's epoch if it is higher. An error only means that this node knows a still higher epoch.
    let _ = node.observe(response.epoch);
    let members = node.state().members.clone();
    if response.epoch == epoch && response.members < members.place() {
        node.send_members(peer, epoch, members).await;
    }
}

/// Sends a heartbeat of `epoch` to `peer`. Returns its response, if that arrives in time.
pub(super) async fn send_heartbeat(node: &Node, peer: NodeId, epoch: Epoch) -> Option<Heartbeat> {
    let sent = Heartbeat { epoch, members: node.state().members.place() };
    let frame = Frame::new(tag::HEARTBEAT, wire::encode(&sent));
    let request = node.transport.request(peer, Class::Heartbeat, frame);
    let response = tokio::time::timeout(node.response_timeout(), request).await.ok()?.ok()?;
    let malformed = |refusal| tracing::debug!(%peer, %refusal, "malformed response to a heartbeat");
    wire::decode(&response.head).map_err(malformed).ok()
}

/// The status and the records of each peer that has responded.
type Answers = BTreeMap<NodeId, (Status, Vec<Record>)>;

/// Tries to make this node the aggregator of a new epoch, which inherits the checkpoints of this node and its
/// peers. Gives up if too few peers respond or, except in a leadership transfer, if a peer has just heard
/// from the aggregator. Returns whether the epoch has started.
async fn fail_over(node: &Arc<Node>, peers: &[NodeId], reason: Reason) -> bool {
    let (before, needed, silence_ns) = {
        let state = node.state();
        // After a reported crash, the `Suspected` event has already been emitted.
        let reported = state.election.has_reported_crash();
        let silence_ns = (!reported).then(|| state.election.silence_ns(Instant::now()));
        (state.election.epoch(), state.election.needed(), silence_ns)
    };
    if reason == Reason::Suspicion && silence_ns.is_some() {
        node.observer.observe(StoreEvent::Suspected { epoch: before, silence_ns, connection_closed: false });
    }
    let silent = before.filter(|_| reason == Reason::Suspicion).map(|epoch| epoch.node);
    if let (Some(aggregator), Some(silence_ns)) = (silent, silence_ns) {
        node.timers.suspect(aggregator, Duration::from_nanos(silence_ns));
    }
    let answers = query_peers(node, peers, silent).await;
    node.state().election.restart_timer(Instant::now());
    let highest = answers.values().filter_map(|(status, _)| status.epoch).max();
    if highest > before {
        // A peer knows a newer epoch, so adopt it and give up. The election timer was just restarted, which
        // leaves that epoch's aggregator a full timeout to send a heartbeat.
        let _ = highest.map(|epoch| node.observe(epoch));
        return false;
    }
    // If a peer knows a newer member list, adopt it and retry later, because it may include nodes that were
    // not asked.
    let newest = answers.values().map(|(status, _)| &status.members).max_by_key(|members| members.place());
    if newest.is_some_and(|newest| node.install(newest)) {
        return false;
    }
    let has_aggregator = answers.values().any(|(status, _)| status.has_aggregator);
    if answers.len() < needed || (has_aggregator && reason != Reason::LeadershipTransfer) {
        return false;
    }
    let reported: Vec<Record> = answers.values().flat_map(|(_, records)| records.clone()).collect();
    let merged = merge(node.state().retained.all(), node.config.known(), &reported);
    // Fetch the newest checkpoint of each slot before becoming the aggregator. Skip the workers' slots, whose
    // checkpoints are fetched only when they are read.
    let inherited: Vec<&Record> = merged
        .slots()
        .filter(|slot| !matches!(slot, Slot::Worker { .. }))
        .filter_map(|slot| merged.newest(slot))
        .collect();
    // Pin the fetched bytes until the new epoch refers to them.
    let mut pinned = Vec::new();
    for newest in inherited {
        let has = |(_, records): &&(Status, Vec<Record>)| records.contains(newest);
        let replicas: Vec<NodeId> =
            answers.iter().filter(|(_, answer)| has(answer)).map(|(peer, _)| *peer).collect();
        match node.transfers.fetch(newest, &replicas).await {
            Ok(blob) => pinned.push(blob),
            Err(error) => {
                tracing::warn!(%error, id = %newest.id, "failover postponed: checkpoint unavailable");
                return false;
            }
        }
    }
    let started = start_epoch(node, before, &reported).await;
    if started {
        let restoring = node.clone();
        node.spawn(async move { restore(&restoring).await });
    }
    started
}

/// Asks `peers` for their status. The suspected aggregator, `silent`, is asked only if nodes have a disk,
/// because it may have restarted with its checkpoints. Once all other peers have answered, this function
/// waits at most one more heartbeat interval for `silent`.
async fn query_peers(node: &Node, peers: &[NodeId], silent: Option<NodeId>) -> Answers {
    let durable = node.archive.is_durable();
    let mut asked: FuturesUnordered<_> = peers
        .iter()
        .copied()
        .filter(|peer| durable || Some(*peer) != silent)
        .map(async |peer| {
            let response =
                node.transport.request(peer, Class::Election, Frame::new(tag::ENQUIRE, [].as_slice())).await;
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
            until = until.min(Instant::now() + node.heartbeat());
        }
    }
    answers
}

/// Merges this node's checkpoint records (`own`) with those that peers have `reported`. If two records
/// conflict, the one from the later epoch wins.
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
    // Persist the epoch before starting it, so that this node does not reuse it after a restart.
    if let Err(error) = node.archive.flush_state().await {
        tracing::warn!(%error, "failover aborted: cannot persist the epoch");
        return false;
    }
    let state = &mut *node.state();
    if node.is_closed() || state.election.epoch() != before || state.members.nodes() != members.nodes() {
        return false;
    }
    state.members = members;
    let merged = merge(state.retained.all(), node.config.known(), reported);
    state.retained.replace(merged);
    state.election.start(next, Instant::now());
    node.publish(state, next);
    true
}

/// Copies the newest checkpoints to this epoch's backups, since a failover may leave them with too few
/// replicas.
async fn restore(node: &Node) {
    let slots: Vec<Slot> = node.state().retained.all().slots().collect();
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
        Ok(Err(error)) => tracing::info!(%error, %id, "cannot copy the checkpoint to the backups"),
        Err(_) => tracing::warn!(%id, "too few backups to restore the newest checkpoint"),
    }
}

//! Bootstraps the Raft group, so that it survives the loss of any node at any moment.
//!
//! The node with the lowest id coordinates. If no group comes of that, the other nodes take turns. If all nodes
//! vote, a coordinator initializes the group itself. If only the most suitable nodes vote, it asks every node
//! for its resources (CPU, memory, bandwidth, power), chooses the voters, and has [a majority accept
//! them](super::first_voters). It then asks the best voter to initialize the group, because only a member can.
//!
//! The group's first log entry lists the voters, and a node needs it to start an election. openraft cannot
//! initialize a node that has voted. So a node [stores that entry](Proposer::adopt_first_entry) before its first
//! vote. Otherwise, if the first leader died before it had sent its log, no survivor could succeed it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::entry::RaftEntry as _;
use openraft::raft::VoteRequest;
use openraft::{EmptyNode, EntryPayload, Membership};
use replication::NodeId;
use replication::config::{Resources, ranked};
use replication::net::{Timers, wire};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use transport::{Class, Frame, Refusal, Transport, TransportError};

use super::config::Electorate;
use super::lease::NO_NODE;
use super::machine::RaftCore;
use super::network::Append;
use super::proposer::Proposer;
use super::tag;
use super::types::{Entry, LogId, TypeConfig, Vote};

/// How long the coordinator waits for the remaining nodes once a majority is connected.
const WAIT_FOR_ALL: Duration = Duration::from_secs(3);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's resources and replication status, as sent to its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) resources: Resources,
    /// Whether the node knows of an existing group.
    pub(crate) in_group: bool,
    /// Index of the last log entry that it has applied.
    pub(crate) applied: Option<u64>,
    /// Whether it has the bytes of every acknowledged checkpoint that is not lost.
    pub(crate) complete: bool,
    /// Whether the node is leaving the cluster. A leaving node must not be chosen as a voter.
    pub(crate) leaving: bool,
}

/// Asks each of `peers` for its [`Report`]. Peers that do not answer in time are left out.
pub(crate) async fn reports(
    transport: &Arc<dyn Transport>,
    peers: impl IntoIterator<Item = NodeId>,
) -> BTreeMap<NodeId, Report> {
    let timers = &Timers::new(transport.clone());
    let asked: FuturesUnordered<_> = peers
        .into_iter()
        .map(|peer| async move {
            let request = transport.request(peer, Class::Election, Frame::new(tag::REPORT, Vec::new()));
            let answer = timers.reply(REPORT_TIMEOUT, request).await.ok()?.ok()?;
            Some((peer, wire::decode::<Report>(&answer.head).ok()?))
        })
        .collect();
    asked.filter_map(std::future::ready).collect().await
}

/// Bootstraps the group whenever it is this node's turn, until the group exists.
pub(crate) async fn run(proposer: Arc<Proposer>) {
    let nodes = &proposer.config.common.nodes;
    // A node with a log on disk already belongs to a group.
    if !matches!(proposer.raft.is_initialized().await, Ok(false)) {
        return;
    }

    let mut connected = proposer.context.transport.connected();
    let count = |peers: &Vec<NodeId>| 1 + peers.iter().filter(|peer| nodes.contains(peer)).count();
    if connected.wait_for(|peers| count(peers) > nodes.len() / 2).await.is_err() {
        return;
    }

    if nodes.first() == Some(&proposer.context.local()) {
        if proposer.config.electorate != Electorate::AllNodes {
            let all = connected.wait_for(|peers| count(peers) == nodes.len());
            // Wait briefly for all nodes. A node that connects later is not considered for the initial
            // voters.
            let _ = tokio::time::timeout(WAIT_FOR_ALL, all).await.map(drop);
        }
        coordinate(&proposer).await;
    }
    while await_turn(&proposer).await {
        coordinate(&proposer).await;
    }
}

/// Makes one attempt to bootstrap the group.
async fn coordinate(proposer: &Proposer) {
    let Electorate::MostSuitable { voters } = proposer.config.electorate else {
        return initialize(&proposer.raft, &proposer.config.common.nodes).await;
    };
    if let Some(chosen) = choose(proposer, voters as usize).await
        && let Some(agreed) = proposer.agree_on_first_voters(chosen).await
    {
        initialize_remotely(proposer, &agreed).await;
    }
}

/// Waits until this node may coordinate. Returns false if that is no longer needed. A majority must first report
/// that it knows of no group. This node also waits one extra period for each reachable node with a lower id, so
/// that those nodes can try first. It does not wait for them forever, because they may be unable to reach a
/// majority.
async fn await_turn(proposer: &Proposer) -> bool {
    let local = proposer.context.local();
    let nodes = &proposer.config.common.nodes;
    let mut turns = 0;
    loop {
        tokio::time::sleep(proposer.context.timers.reply_timeout(WAIT_FOR_ALL)).await;
        if proposer.report().await.in_group {
            return false;
        }
        let reports =
            reports(&proposer.context.transport, nodes.iter().copied().filter(|node| *node != local)).await;
        if reports.values().any(|report| report.applied.is_some()) {
            return false;
        }
        // A group that has committed nothing may still die with the few nodes that know of it.
        if reports.values().any(|report| report.in_group) {
            continue;
        }
        if reports.len() >= nodes.len() / 2 && reports.range(..local).count() <= turns {
            return true;
        }
        turns += 1;
    }
}

async fn initialize(raft: &RaftCore, voters: &BTreeSet<NodeId>) {
    let members: BTreeMap<u64, EmptyNode> = voters.iter().map(|voter| (voter.0, EmptyNode {})).collect();
    // openraft makes this node a candidate at once.
    if let Err(error) = raft.initialize(members).await {
        tracing::info!(%error, "the group already exists");
    }
}

/// Chooses the initial voters: the `voters` most suitable nodes, best first. Returns `None` if a group
/// already exists.
async fn choose(proposer: &Proposer, voters: usize) -> Option<Vec<NodeId>> {
    loop {
        let began = Instant::now();
        let connected = proposer.context.transport.connected().borrow().clone();
        let peers = connected.into_iter().filter(|peer| proposer.config.common.nodes.contains(peer));
        let mut reports = reports(&proposer.context.transport, peers).await;
        reports.insert(proposer.context.local(), proposer.report().await);
        if reports.values().any(|report| report.in_group) {
            return None;
        }
        let nodes = &proposer.config.common.nodes;
        if reports.len() > nodes.len() / 2 {
            let scores = reports.iter().map(|(node, report)| (*node, report.resources.score()));
            let mut chosen = ranked(scores);
            // If too few nodes have reported, silent ones fill the remaining places. They are a minority.
            chosen.extend(nodes.iter().filter(|node| !reports.contains_key(node)));
            chosen.truncate(voters);
            return Some(chosen);
        }
        tokio::time::sleep_until(began + REPORT_TIMEOUT).await;
    }
}

/// Asks the `chosen` voters in turn to initialize the group, until one answers. It is safe if several of them
/// act on the request, because nodes that are initialized with the same voters form a single group.
async fn initialize_remotely(proposer: &Proposer, chosen: &[NodeId]) {
    let voters: BTreeSet<NodeId> = chosen.iter().copied().collect();
    loop {
        for first in chosen {
            if *first == proposer.context.local() {
                return initialize(&proposer.raft, &voters).await;
            }
            let request = Frame::new(tag::BOOTSTRAP, wire::encode(&voters));
            let asked = proposer.context.transport.request(*first, Class::Election, request);
            match proposer.context.timers.reply(REPORT_TIMEOUT, asked).await {
                Ok(Ok(_)) => return,
                Ok(Err(TransportError::Refused { reason, .. })) => {
                    tracing::info!(%first, reason, "the node refuses to initialize the group");
                    // A node also refuses a request that was damaged in transit.
                    let reports = reports(&proposer.context.transport, [*first]).await;
                    if reports.values().any(|report| report.in_group) {
                        return;
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(%error, "no answer: asking the next node to initialize the group")
                }
                Err(_) => tracing::debug!(%first, "no answer: asking the next node to initialize the group"),
            }
        }
        tokio::time::sleep(proposer.context.retry_pause()).await;
    }
}

impl Proposer {
    pub(crate) async fn report(&self) -> Report {
        let in_group =
            self.group.notified_epoch().is_some() || self.raft.is_initialized().await.unwrap_or(true);
        // Read `applied` before `complete`, so that `complete` covers at least the entries up to `applied`.
        let applied = self.applied();
        let blobs = self.context.blobs();
        let complete = self
            .machine
            .read(|acknowledged| acknowledged.records().all(|record| !blobs.must_fetch(record.digest)));
        let leaving = self.context.is_leaving();
        Report { resources: self.context.resources, in_group, applied, complete, leaving }
    }

    /// Initializes the group of `voters` on behalf of the coordinator `from`.
    pub(crate) async fn initialize_for(
        &self,
        from: NodeId,
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), Refusal> {
        self.check_coordinator(from, Some(voters)).await?;
        if !voters.contains(&self.context.local()) {
            return Err(Refusal("this node is not among the voters".into()));
        }
        initialize(&self.raft, voters).await;
        Ok(())
    }

    /// Stores the group's first entry, with the `membership` that came with a vote `request`, unless this node has
    /// a log or has voted. Unlike [`initialize`], this starts no election.
    pub(crate) async fn adopt_first_entry(
        &self,
        membership: Membership<u64, EmptyNode>,
        request: &mut VoteRequest<TypeConfig>,
    ) -> Result<(), Refusal> {
        if self.raft.is_initialized().await.unwrap_or(true) {
            return Ok(());
        }
        // The entry belongs to term 0, which has no leader. openraft takes it only from one, so make one up.
        let vote = Vote::new_committed(0, NO_NODE);
        let entry = Entry::new(LogId::new_term_index(0, 0), EntryPayload::Membership(membership));
        let append = Append { vote, prev_log_id: None, entries: vec![entry], leader_commit: None };
        // openraft rejects the entry only if this node has voted or was initialized since the check above.
        let _ = self.raft.append_entries(append).await.map_err(|error| Refusal(error.to_string()))?;
        // The lease of that made-up leader must not make this node refuse the candidate.
        request.leadership_transfer_from = Some(vote);
        Ok(())
    }
}

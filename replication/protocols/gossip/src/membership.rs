//! Membership changes: the aggregator adds or removes one node at a time, with the agreement of a write
//! quorum.
//!
//! The rules are those of MongoDB's logless reconfiguration (Schultz, Dardik, Tripakis, "Design and Analysis
//! of a Logless Dynamic Reconfiguration Protocol", 2021). They fit because this backend has no log either:
//!
//! 1. Configurations (sets of members) are ordered by epoch and version; this pair is called their *place*. A
//!    node keeps the newest configuration that it receives, and makes it durable before confirming it.
//! 2. A candidate counts only promises (votes) from members of its configuration, and a node that knows a
//!    newer configuration refuses to promise. The winner reissues the configuration under its own epoch, so
//!    that it supersedes any change by a deposed aggregator.
//! 3. A configuration must be **committed** before another may follow it. This takes two things. A write
//!    quorum of its members has adopted it and has promised no later epoch. And every checkpoint that any of
//!    them holds is held by a write quorum.
//! 4. Consecutive configurations differ by one node. If too few members of the new configuration respond, the
//!    previous one is restored.
//!
//! These rules ensure that any two quorums share a node, and that a
//! majority of the new members holds every acknowledged checkpoint. The write quorum follows the
//! membership, so that it remains a majority, and a node cannot leave if too few would remain for it. A demoted
//! node is outside the configuration, and is promoted as if it joined.
//!
//! A worker that writes to its own slot may have an outdated configuration, so it counts only
//! acknowledgements from nodes that have the same configuration. The aggregator needs no such check, because
//! it makes the changes itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use replication::event::StoreEvent;
use replication::net::wire;
use replication::protocol::members::{Answer, Members, Place, Request, Step, step};
use replication::{Epoch, NodeId, Slot};
use tokio::time::Instant;
use transport::{Class, Frame, Refusal};

use super::announce::Announcement;
use super::catalogue::Learned;
use super::config::GossipConfig;
use super::core::{Core, State};
use super::messages::{MembersResponse, MembersUpdate};
use super::recovery::keep_members;
use super::tag;

/// Maximum number of checkpoints that a node lists for the aggregator during a membership change. A node that
/// holds more refuses the request, because a configuration must not be committed based on an incomplete list.
const MAX_REPORTED: usize = 8192;

/// A member has two heartbeat intervals to confirm a configuration, plus this duration to write it to disk.
const ANSWER_GRACE: Duration = Duration::from_secs(1);

/// The checkpoints that each member holds.
type Holdings = BTreeMap<NodeId, BTreeSet<Announcement>>;

/// Whether a configuration is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Commit {
    Done,
    UnderWay,
    /// Too few of its members respond.
    TooFew,
}

impl State {
    /// Returns the number of replicas that a write currently needs.
    pub(super) fn replicas(&self, config: &GossipConfig) -> u32 {
        config.replicas_among(self.members.len())
    }

    pub(super) fn live_members(&self, local: NodeId) -> BTreeSet<NodeId> {
        &self.live(local) & self.members.nodes()
    }

    /// Returns this node's epoch and the reachable peers that have not confirmed the current configuration.
    /// Returns `None` if there are no such peers or this node is not the aggregator.
    fn unconfirmed(&self, local: NodeId) -> Option<(Epoch, BTreeSet<NodeId>)> {
        let epoch = self.election.current().filter(|epoch| epoch.node == local)?;
        let place = self.members.place();
        let mut left = self.reachable();
        left.retain(|peer| self.confirmed.get(peer) != Some(&place));
        (!left.is_empty()).then_some((epoch, left))
    }

    /// Returns whether a joining node is nearly up to date: its newest global checkpoint, `holds`, is still
    /// retained on this node, or this node has no global checkpoint.
    fn is_nearly_up_to_date(&self, holds: Option<replication::CheckpointId>) -> bool {
        let retained = self.catalogue.newest_first(Slot::Global);
        let mut held = retained.filter(|entry| entry.held).map(|entry| entry.announced.id).peekable();
        held.peek().is_none() || held.any(|id| Some(id) == holds)
    }
}

impl Core {
    /// Adopts `members` if they are newer than the known configuration.
    pub(super) fn install(&self, members: &Members) -> bool {
        {
            let state = &mut *self.state();
            if members.place() <= state.members.place() {
                return false;
            }
            state.members = members.clone();
            state.election.set_cluster_size(members.len());
            state.election.observe(members.epoch());
            // Collect acknowledgements for this worker's writes again: the old ones may not be a quorum of
            // the new members.
            state.catalogue.forget_acknowledged(self.local);
            for node in members.nodes().iter().filter(|node| **node != self.local) {
                state.peers.entry(*node).or_default();
            }
            keep_members(&self.archive, &state.members);
        }
        self.changes.notify();
        true
    }

    /// Adopts the membership configuration that an aggregator sent, and confirms it once it is durable.
    /// Refuses if this node has promised a later epoch.
    pub(super) async fn on_members_update(self: &Arc<Self>, update: MembersUpdate) -> Result<Frame, Refusal> {
        let MembersUpdate { epoch, members, with_holdings } = update;
        let answer = |answer: &MembersResponse| Ok(wire::response(answer));
        let fenced_by = self.state().election.fences(epoch);
        if let Some(promised) = fenced_by {
            return answer(&MembersResponse::Refused { promised });
        }
        self.follow(epoch);
        self.install(&members);
        let too_many = || Refusal(format!("it holds more than {MAX_REPORTED} checkpoints"));
        let holds = if with_holdings { self.holds().ok_or_else(too_many)? } else { Vec::new() };
        let members = self.state().members.place();
        let refusal = |error: storage::StorageError| Refusal(error.to_string());
        self.archive.flush_state().await.map_err(refusal)?;
        if with_holdings {
            self.archive.flush().await.map_err(refusal)?;
        }
        let fenced_by = self.state().election.fences(epoch);
        match fenced_by {
            Some(promised) => answer(&MembersResponse::Refused { promised }),
            None => answer(&MembersResponse::Accepted { members, holds }),
        }
    }

    /// Returns the checkpoints that this node holds, or `None` if there are more than [`MAX_REPORTED`].
    fn holds(&self) -> Option<Vec<Announcement>> {
        let state = self.state();
        let held = state.catalogue.entries().filter(|entry| entry.held).map(|entry| entry.announced);
        let held: Vec<Announcement> = held.take(MAX_REPORTED + 1).collect();
        (held.len() <= MAX_REPORTED).then_some(held)
    }

    /// Sends the current configuration to `peers`, and asks which checkpoints they hold if `with_holdings` is
    /// set. Returns three things: the configuration's epoch and version, the checkpoints of each peer that
    /// adopted it, and all checkpoints that any peer reported.
    async fn send_members(
        self: &Arc<Self>,
        epoch: Epoch,
        peers: BTreeSet<NodeId>,
        with_holdings: bool,
    ) -> (Place, Holdings, BTreeSet<Announcement>) {
        let members = self.state().members.clone();
        let place = members.place();
        let response_timeout = self.config.interval() * 2 + ANSWER_GRACE;
        let frame = Frame::new(tag::MEMBERS, wire::encode(&MembersUpdate { epoch, members, with_holdings }));
        let mut asked: FuturesUnordered<_> = peers
            .into_iter()
            .map(|peer| {
                let request = self.context.transport.request(peer, Class::Election, frame.clone());
                async move { (peer, self.context.timers.reply(response_timeout, request).await) }
            })
            .collect();

        let mut holdings = Holdings::new();
        let mut all = BTreeSet::new();
        while let Some((peer, answer)) = asked.next().await {
            let Ok(Ok(answer)) = answer else { continue };
            match wire::decode(&answer.head) {
                Ok(MembersResponse::Accepted { members, holds }) => {
                    all.extend(holds.iter().copied());
                    self.state().confirmed.insert(peer, members);
                    if members == place {
                        holdings.insert(peer, holds.into_iter().collect());
                    }
                }
                Ok(MembersResponse::Refused { promised }) => {
                    self.state().election.fenced_by(promised);
                    self.changes.notify();
                }
                Err(refusal) => tracing::debug!(%peer, %refusal, "malformed response to a configuration"),
            }
        }
        (place, holdings, all)
    }

    /// Commits the current configuration, so that another change may follow. `beside` is the joining or
    /// leaving node. It is asked for its checkpoints too, even if it is not a member.
    async fn commit_members(self: &Arc<Self>, epoch: Epoch, beside: NodeId) -> Commit {
        let place = self.state().members.place();
        if self.state().committed == Some(place) {
            return Commit::Done;
        }

        let deadline = Instant::now() + Duration::from_millis(self.config.common.min_put_timeout_ms);
        let mut wanted: Option<BTreeSet<Announcement>> = None;
        while Instant::now() < deadline {
            let peers = {
                let state = self.state();
                let mut peers = state.reachable();
                peers.retain(|peer| state.members.contains(*peer) || *peer == beside);
                peers
            };

            let Some(own) = self.holds() else { return Commit::UnderWay };
            if self.archive.flush().await.is_err() {
                return Commit::UnderWay;
            }

            let (now, mut holdings, mut all) = self.send_members(epoch, peers, true).await;
            all.extend(own.iter().copied());
            holdings.insert(self.local, own.into_iter().collect());
            {
                let state = self.state();
                if now != place || state.members.place() != place || state.election.current() != Some(epoch) {
                    return Commit::UnderWay;
                }
                holdings.retain(|node, _| state.members.contains(*node));
            }
            let needed = self.config.replicas_among(self.state().members.len()) as usize;
            if holdings.len() < needed {
                return Commit::TooFew;
            }

            let wanted = wanted.get_or_insert(all);
            self.learn_holdings(wanted, &holdings);
            let held = |announced: &Announcement| {
                holdings.values().filter(|held| held.contains(announced)).count() >= needed
            };
            if wanted.iter().all(held) {
                self.state().committed = Some(place);
                return Commit::Done;
            }

            self.fetch_missing();
            tokio::time::sleep(self.context.retry_pause()).await;
        }
        Commit::UnderWay
    }

    /// Contacts the members and returns those that respond, including this node. The failure detector would
    /// be too slow for this, because it suspects a crashed node only after a while.
    async fn answering(self: &Arc<Self>, epoch: Epoch) -> BTreeSet<NodeId> {
        let peers = {
            let state = self.state();
            state.reachable_of(state.members.nodes().clone())
        };
        let (_, holdings, _) = self.send_members(epoch, peers, false).await;
        holdings.into_keys().chain([self.local]).collect()
    }

    /// Records which members hold the `wanted` checkpoints, so that this node can fetch and announce them.
    /// Drops a checkpoint from `wanted` if it is too old to keep or conflicts with a known one.
    fn learn_holdings(self: &Arc<Self>, wanted: &mut BTreeSet<Announcement>, holdings: &Holdings) {
        for (replica, held) in holdings {
            for announced in held.intersection(wanted) {
                self.learn(*announced, None, Some(*replica));
            }
        }
        wanted.retain(|announced| self.learn(*announced, None, None) != Learned::Refused);
    }

    /// Changes the configuration from `before` to `next`, as the aggregator of `epoch`. Returns whether
    /// `next` was committed. If too few members of `next` respond, restores `before`. That is safe because
    /// `before` was committed and differs from `next` by one node, so their majorities always overlap.
    async fn commit_change(
        self: &Arc<Self>,
        epoch: Epoch,
        before: &Members,
        next: Members,
        beside: NodeId,
    ) -> bool {
        {
            let state = self.state();
            if state.election.current() != Some(epoch) || state.members.place() != before.place() {
                return false;
            }
        }

        self.install(&next);
        let nodes: Vec<String> = next.nodes().iter().map(NodeId::to_string).collect();
        tracing::info!(%epoch, members = nodes.join(", "), "members change");
        let commit = self.commit_members(epoch, beside).await;
        if commit == Commit::TooFew {
            tracing::info!(%epoch, "too few of the new members respond: the previous members are restored");
            self.install(&next.with_nodes(before.nodes().clone(), 0));
        }

        let committed = commit == Commit::Done;
        if committed {
            let lost = before.nodes() - next.nodes();
            let joined = next.nodes() - before.nodes();
            let voters = next.nodes().iter().copied().collect();
            let lost = lost.first().copied();
            let joined = joined.first().copied();
            self.context.observer.observe(StoreEvent::VotersChanged { lost, joined, voters });
        }
        committed
    }

    /// Performs the next step of the request of node `from` to join or leave.
    pub(super) async fn change_members(
        self: &Arc<Self>,
        epoch: Epoch,
        from: NodeId,
        request: Request,
    ) -> Answer {
        let (current, before, live, caught_up) = {
            let state = self.state();
            let caught_up =
                request.progress().is_some_and(|progress| state.is_nearly_up_to_date(progress.holds));
            (state.election.current(), state.members.clone(), state.live(self.local), caught_up)
        };
        // A new aggregator changes the members only after it has reissued the configuration under its own
        // epoch.
        if request != Request::MayLeave && (current != Some(epoch) || before.epoch() != epoch) {
            return Answer::Elsewhere(current);
        }
        let living = if request.progress().is_some() { live } else { self.answering(epoch).await };
        let needed = |members| self.config.replicas_among(members);
        let step = step(&before, from, request, &living, caught_up, needed);
        match (request, step) {
            (Request::Swap { .. }, Step::Change(nodes)) => self.swap(epoch, from, before, nodes).await,
            (_, step) => self.carry_out(epoch, from, before, step).await,
        }
    }

    /// Changes to `nodes`, in which `from` has the place of a dead member. That takes two configurations. The removal
    /// comes first, so that the quorum never grows.
    async fn swap(
        self: &Arc<Self>,
        epoch: Epoch,
        from: NodeId,
        before: Members,
        nodes: BTreeSet<NodeId>,
    ) -> Answer {
        let between = before.with_nodes(before.nodes() & &nodes, 0);
        let is_removed = self.commit_members(epoch, from).await == Commit::Done
            && self.commit_change(epoch, &before, between.clone(), from).await;
        if is_removed {
            self.carry_out(epoch, from, between, Step::Change(nodes)).await
        } else {
            Answer::UnderWay
        }
    }

    async fn carry_out(self: &Arc<Self>, epoch: Epoch, from: NodeId, before: Members, step: Step) -> Answer {
        let committed = match step {
            Step::TooFew { left, needed } => return Answer::TooFew { left, needed },
            Step::Wait => false,
            Step::Done => self.commit_members(epoch, from).await == Commit::Done,
            Step::Change(nodes) => {
                let next = before.with_nodes(nodes, 0);
                self.commit_members(epoch, from).await == Commit::Done
                    && self.commit_change(epoch, &before, next, from).await
                    // Replacing a dead node takes two changes, a removal and an addition. The request is
                    // complete only after the change that adds or removes the sender, `from`.
                    && self.state().members.nodes().symmetric_difference(before.nodes()).any(|node| *node == from)
            }
        };
        if committed { Answer::Done } else { Answer::UnderWay }
    }
}

/// While this node leads, keeps sending the membership configuration to every reachable peer that has not
/// confirmed it.
pub(super) async fn run(core: Arc<Core>) {
    loop {
        let (epoch, left) = core.changes.until(|| core.state().unconfirmed(core.local)).await;
        core.send_members(epoch, left, false).await;
        tokio::time::sleep(core.context.retry_pause()).await;
    }
}

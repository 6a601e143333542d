//! Requests to join or leave a running cluster, and the configurations ([`Members`]) of protocols without a log.
//!
//! Configurations are totally ordered: by epoch, then by version. Within an epoch, only the aggregator
//! creates configurations, and each differs from the previous one by one node. A new aggregator takes the
//! newest configuration that it can find and relabels it with its own epoch.
//!
//! The protocol decides when one configuration may follow another, as in `gossip::membership`.
//! This module does not deal with quorums or checkpoints.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use support::{Epoch, NodeId};
use transport::{Class, Frame, Refusal, Transport};

use crate::checkpoint::CheckpointId;
use crate::error::StoreError;
use crate::net::wire;

/// The key under which a node saves its membership configuration on disk.
pub const STATE_KEY: &str = "members";

/// How long a node waits for the answer to one join or leave request. This includes the time that the
/// aggregator needs to change the membership.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The sort key of a configuration: its epoch and version.
pub type Place = (Epoch, u64);

/// A membership configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    epoch: Epoch,
    version: u64,
    nodes: BTreeSet<NodeId>,
}

impl Members {
    pub fn initial(nodes: BTreeSet<NodeId>) -> Self {
        Self { epoch: Epoch::default(), version: 1, nodes }
    }

    /// Returns the empty configuration of a node that has not received one yet. It is older than any other.
    pub fn unknown() -> Self {
        Self::default()
    }

    /// Returns the epoch of the aggregator that created or adopted this configuration.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn place(&self) -> Place {
        (self.epoch, self.version)
    }

    pub fn nodes(&self) -> &BTreeSet<NodeId> {
        &self.nodes
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    #[expect(clippy::len_without_is_empty, reason = "only `unknown` is empty")]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns a copy of this configuration with its epoch set to `epoch`. A new aggregator uses this to
    /// adopt the configuration.
    pub fn renewed(&self, epoch: Epoch) -> Self {
        Self { epoch, ..self.clone() }
    }

    /// Returns a configuration of `nodes` in the same epoch. The new version number is greater than both
    /// `self.version` and the argument `version`.
    pub fn with_nodes(&self, nodes: BTreeSet<NodeId>, version: u64) -> Self {
        Self { epoch: self.epoch, version: self.version.max(version) + 1, nodes }
    }
}

/// A node's request to the aggregator to join or leave the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Add the sender, in place of the failed node `replaces`, once its `progress` shows that it has caught up.
    Join { replaces: Option<NodeId>, progress: Progress },
    /// Remove the node.
    Leave,
    /// Change nothing, but answer [`Answer::TooFew`] if the node could not leave.
    MayLeave,
    /// Take the vote from the node, which the [`Autopilot`](crate::config::Autopilot) considers dead or slow. Unlike a node that
    /// has left, it must be able to catch up and to learn of its demotion when it returns.
    Demote,
    /// Give the sender its vote back, once its progress shows that it has caught up.
    Promote(Progress),
    /// Like `Promote`, but demote the dead `voter` first or in the same step, so that the quorum never grows. The
    /// leader makes this request on behalf of the node.
    Swap { voter: NodeId, progress: Progress },
}

/// How far a joining node has caught up. Each protocol fills in the fields that it needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The newest checkpoint of the global model that the node holds.
    pub holds: Option<CheckpointId>,
    /// The index of the last log entry that the node has applied.
    pub applied: Option<u64>,
    /// Whether the node has the bytes of every checkpoint that it knows.
    pub complete: bool,
}

impl Request {
    /// Returns how far the sender has caught up, if it asks for a vote.
    #[must_use]
    pub fn progress(self) -> Option<Progress> {
        match self {
            Self::Join { progress, .. } | Self::Promote(progress) | Self::Swap { progress, .. } => {
                Some(progress)
            }
            Self::Leave | Self::MayLeave | Self::Demote => None,
        }
    }

    /// Returns the request with which node `local` joins `members`, or `None` if it has joined and the node that
    /// it `replaces` is gone.
    #[must_use]
    pub fn to_join(
        members: &BTreeSet<NodeId>,
        local: NodeId,
        replaces: Option<NodeId>,
        progress: Progress,
    ) -> Option<Self> {
        let is_outside = !members.contains(&local) || replaces.is_some_and(|gone| members.contains(&gone));
        is_outside.then_some(Self::Join { replaces, progress })
    }
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The change is committed.
    Done,
    /// The change is in progress: ask again.
    UnderWay,
    /// The receiver is not the aggregator. Contains the current epoch, if it is known.
    Elsewhere(Option<Epoch>),
    /// Too few live members would remain to keep the guarantees. Nothing was changed.
    TooFew {
        /// Live members that would be left.
        left: u32,
        /// Live members that the backend's guarantees require.
        needed: u32,
    },
    /// The request can never succeed, for this reason.
    Rejected(String),
}

impl Answer {
    /// Returns whether the change is committed, or the error with which it has failed.
    pub(crate) fn into_result(self) -> Result<bool, StoreError> {
        match self {
            Self::Done => Ok(true),
            Self::UnderWay | Self::Elsewhere(_) => Ok(false),
            Self::TooFew { left, needed } => Err(StoreError::TooFewWouldBeLeft { left, needed }),
            Self::Rejected(reason) => Err(StoreError::Unavailable { reason }),
        }
    }
}

/// What the aggregator does next for a request to join or leave.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing is left to do: the node has already joined or left.
    Done,
    /// The change cannot be made yet, for example because the joining node has not caught up.
    Wait,
    /// Change to this configuration, which differs by one node, or by two for a [`Request::Swap`].
    Change(BTreeSet<NodeId>),
    /// Refuse the request, because too few live members would remain; see [`Answer::TooFew`].
    TooFew { left: u32, needed: u32 },
}

/// Decides what the aggregator does next for the request of node `from` to join or leave. `living` is the set
/// of live nodes. `caught_up` is whether `from` already has the state that a member must have. `needed` maps
/// a cluster size to the number of live members that the backend's guarantees require.
pub fn step(
    members: &Members,
    from: NodeId,
    request: Request,
    living: &BTreeSet<NodeId>,
    caught_up: bool,
    needed: impl Fn(usize) -> u32,
) -> Step {
    let without = |gone: NodeId| {
        let mut left = members.nodes.clone();
        left.remove(&gone);
        // Dead members cannot acknowledge writes, so count only the live ones.
        let count = left.intersection(living).count() as u32;
        let needed = needed(left.len());
        if count < needed { Step::TooFew { left: count, needed } } else { Step::Change(left) }
    };
    let with_it = || {
        let nodes = members.nodes.iter().copied().chain([from]).collect();
        if caught_up { Step::Change(nodes) } else { Step::Wait }
    };

    let inside = members.contains(from);
    match request {
        Request::Leave | Request::Demote if !inside => Step::Done,
        Request::Leave | Request::Demote => without(from),
        Request::Promote(_) | Request::Swap { .. } if inside => Step::Done,
        Request::Promote(_) if living.contains(&from) => with_it(),
        Request::Swap { voter, .. } if caught_up && living.contains(&from) => {
            Step::Change(members.nodes.iter().copied().filter(|node| *node != voter).chain([from]).collect())
        }
        Request::Promote(_) | Request::Swap { .. } => Step::Wait,
        Request::MayLeave => match without(from) {
            Step::Change(_) => Step::Wait,
            too_few => too_few,
        },
        Request::Join { replaces, .. } => {
            let gone = replaces.filter(|gone| *gone != from && members.contains(*gone));
            match gone {
                Some(gone) if living.contains(&gone) => Step::Wait,
                // Remove the failed node before adding its replacement, so that quorum sizes are not computed
                // from a cluster that includes both.
                Some(gone) => match without(gone) {
                    Step::TooFew { .. } if !inside => with_it(),
                    Step::TooFew { .. } => Step::Wait,
                    change => change,
                },
                None if inside => Step::Done,
                None => with_it(),
            }
        }
    }
}

/// Sends the request to the aggregator.
pub(crate) async fn ask(transport: &dyn Transport, aggregator: Option<Epoch>, request: Request) -> Answer {
    send(transport, aggregator, Frame::new(wire::MEMBERSHIP, wire::encode(&request))).await
}

/// Asks the aggregator to move this node's copies to other nodes.
pub(crate) async fn ask_to_evacuate(transport: &dyn Transport, aggregator: Option<Epoch>) -> Answer {
    send(transport, aggregator, Frame::new(wire::EVACUATE, Vec::new())).await
}

/// Sends `frame` to the connected peers in turn, and follows their redirects to the aggregator.
async fn send(transport: &dyn Transport, aggregator: Option<Epoch>, frame: Frame) -> Answer {
    let connected = transport.connected().borrow().clone();
    let mut next: Vec<NodeId> = connected.iter().rev().copied().collect();
    next.extend(aggregator.map(|epoch| epoch.node));
    let mut asked = BTreeSet::from([transport.local()]);

    while let Some(peer) = next.pop() {
        if !connected.contains(&peer) || !asked.insert(peer) {
            continue;
        }

        let asking = transport.request(peer, Class::Election, frame.clone());
        let answer = match tokio::time::timeout(ANSWER_TIMEOUT, asking).await {
            Ok(Ok(answer)) => wire::decode::<Answer>(&answer.head).map_err(|Refusal(reason)| reason),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("no answer within {ANSWER_TIMEOUT:?}")),
        };
        match answer {
            Ok(Answer::Elsewhere(aggregator)) => next.extend(aggregator.map(|epoch| epoch.node)),
            Ok(answer) => return answer,
            Err(reason) => tracing::debug!(%peer, reason, "membership request failed; trying the next peer"),
        }
    }
    Answer::Elsewhere(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
        nodes.map(NodeId).into()
    }

    fn members<const N: usize>(initial_members: [u64; N]) -> Members {
        Members::initial(nodes(initial_members))
    }

    fn change_to<const N: usize>(nodes: [u64; N]) -> Step {
        Step::Change(nodes.map(NodeId).into())
    }

    fn join(replaces: Option<u64>) -> Request {
        Request::Join { replaces: replaces.map(NodeId), progress: Progress::default() }
    }

    #[test]
    fn one_node_at_a_time_joins_or_leaves() {
        let three = members([1, 2, 3]);
        let all = nodes([1, 2, 3, 4]);
        let without_3 = nodes([1, 2, 4]);
        let step = |request, living, caught_up| step(&three, NodeId(4), request, living, caught_up, |_| 2);
        assert_eq!(step(join(None), &all, false), Step::Wait, "it has to catch up");
        assert_eq!(step(join(None), &all, true), change_to([1, 2, 3, 4]));
        assert_eq!(step(join(Some(3)), &all, true), Step::Wait, "the replaced node is alive");
        assert_eq!(step(join(Some(3)), &without_3, true), change_to([1, 2]));
        assert_eq!(step(join(Some(9)), &all, true), change_to([1, 2, 3, 4]));
        assert_eq!(step(Request::Leave, &all, true), Step::Done);
    }

    #[test]
    fn a_node_that_the_guarantees_need_cannot_leave() {
        let three = members([1, 2, 3]);
        let leaving = step(&three, NodeId(3), Request::Leave, &nodes([1, 2, 3]), true, |_| 3);
        assert_eq!(leaving, Step::TooFew { left: 2, needed: 3 });
        let living = nodes([1, 2, 4]);
        let replacing = step(&three, NodeId(4), join(Some(3)), &living, true, |_| 3);
        assert_eq!(replacing, change_to([1, 2, 3, 4]), "its replacement joins first");
        let four = members([1, 2, 3, 4]);
        assert_eq!(step(&four, NodeId(4), join(Some(3)), &living, true, |_| 3), change_to([1, 2, 4]));
    }

    #[test]
    fn only_live_members_count() {
        let majority = |members: usize| members as u32 / 2 + 1;
        let five = members([1, 2, 3, 4, 5]);
        let leaving =
            |living: &BTreeSet<NodeId>| step(&five, NodeId(3), Request::Leave, living, true, majority);
        assert_eq!(leaving(&nodes([1, 2, 3, 4])), change_to([1, 2, 4, 5]));
        assert_eq!(leaving(&nodes([1, 2, 3])), Step::TooFew { left: 2, needed: 3 });
    }

    #[test]
    fn a_later_epoch_supersedes_every_version_of_an_earlier_one() {
        let first = members([1, 2]);
        let second = Epoch { counter: 2, node: NodeId(2) };
        let grown = first.with_nodes([1, 2, 3].map(NodeId).into(), 7);
        assert!(grown.place() > first.place() && first.renewed(second).place() > grown.place());
        assert!(Members::unknown().place() < first.place());
        assert_eq!(grown.version, 8);
    }
}

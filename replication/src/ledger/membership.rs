//! Membership changes. Each adds or removes one node, is decided in its own block, and takes effect from the
//! next block.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::chain::{LEAST_MEMBERS, quorum_of};
use super::node::Node;
use crate::checkpoint::{Epoch, NodeId, Slot};
use crate::error::StoreError;
use crate::members::{self, Answer, Members, Request, Step, step};

/// Returns how many members must be alive to allow a membership change that leaves `members` nodes. This is
/// normally a quorum. If `members` is below [`LEAST_MEMBERS`], returns that minimum, which cannot be met, so
/// the change is refused.
fn needed(members: usize) -> u32 {
    if members < LEAST_MEMBERS { LEAST_MEMBERS as u32 } else { quorum_of(members) as u32 }
}

impl Node {
    /// Returns the members that answer a heartbeat, including this node. Being connected is not enough, since
    /// a crashed node stays connected for a while.
    async fn alive(&self, epoch: Epoch) -> BTreeSet<NodeId> {
        let answers =
            self.peers().into_iter().map(|peer| async move { self.ask(peer, epoch).await.map(|_| peer) });
        let answers: FuturesUnordered<_> = answers.collect();
        let alive: BTreeSet<NodeId> = answers.filter_map(std::future::ready).collect().await;
        alive.into_iter().chain([self.local()]).collect()
    }

    async fn next_step(&self, epoch: Epoch, from: NodeId, request: Request) -> Step {
        let mut alive = self.alive(epoch).await;
        alive.insert(from);
        let state = self.state();
        let caught_up = match request {
            Request::Leave => true,
            // A joining node counts as caught up if its newest checkpoint is still retained here, or if there
            // is none yet.
            Request::Join { holds, .. } => {
                let newest = state.chain.acknowledged().newest(Slot::Global);
                newest.is_none()
                    || holds.is_some_and(|holds| state.chain.acknowledged().find(holds).is_some())
            }
        };
        let members = Members::initial(state.chain.members().clone());
        step(&members, (from, request), (&alive, caught_up), needed)
    }

    /// Checks that this aggregator may leave, before it transfers leadership.
    ///
    /// # Errors
    /// [`StoreError::TooFewWouldBeLeft`].
    pub(super) async fn may_leave(&self, epoch: Epoch) -> Result<(), StoreError> {
        match self.next_step(epoch, self.local(), Request::Leave).await {
            Step::TooFew { left, needed } => Err(StoreError::TooFewWouldBeLeft { left, needed }),
            _ => Ok(()),
        }
    }

    /// Handles the request of node `from` to join or leave. The aggregator performs the next step of the
    /// change. Any other node answers with the current epoch, so that the sender can ask the aggregator.
    pub(super) async fn on_membership(&self, from: NodeId, request: Request) -> Answer {
        // Allow only one membership change at a time. A node that is turned away repeats its request.
        let Ok(_changing) = self.changing.try_lock() else { return Answer::UnderWay };
        let Some(epoch) = self.led() else { return Answer::Elsewhere(self.current()) };
        match self.next_step(epoch, from, request).await {
            Step::Done => Answer::Done,
            Step::Wait => Answer::UnderWay,
            Step::TooFew { left, needed } => Answer::TooFew { left, needed },
            Step::Become(members) => {
                let mut heights = self.heights.subscribe();
                self.state().members = Some(members.clone());
                self.changed.notify_one();
                let done = || self.state().chain.members() == &members || self.led() != Some(epoch);
                let changed = heights.wait_for(|_| done());
                let timeout = self.put_timeout(0);
                let _ = tokio::time::timeout(timeout, changed).await;
                let mut state = self.state();
                state.members = None;
                let last = !matches!(request, Request::Join { .. } if !members.contains(&from));
                if state.chain.members() == &members && last { Answer::Done } else { Answer::UnderWay }
            }
        }
    }

    /// Returns this node's join request, if it is not a member and is not leaving.
    fn join_request(&self, replaces: Option<NodeId>) -> Option<Request> {
        let state = self.state();
        let gone = replaces.filter(|gone| state.chain.members().contains(gone));
        let outside = !state.chain.members().contains(&self.local()) || gone.is_some();
        let holds = state.chain.acknowledged().newest(Slot::Global).map(|record| record.id);
        (outside && !self.is_leaving() && !state.closed).then_some(Request::Join { replaces, holds })
    }
}

/// Sends join requests to the aggregator whenever this node is not a member.
pub(super) async fn join(node: Arc<Node>, replaces: Option<NodeId>) {
    let (aggregator, pause) = (node.aggregator.subscribe(), node.heartbeat());
    members::join(node.transport.as_ref(), aggregator, pause, || node.join_request(replaces)).await;
}

//! Membership changes. Each adds, removes or replaces one node, is decided in its own block, and takes effect
//! from the next block.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use replication::protocol::members::{Answer, Members, Request, Step, step};
use replication::{Epoch, NodeId, Slot};

use super::chain::{LEAST_MEMBERS, quorum_of};
use super::node::Node;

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
        alive.into_iter().chain([self.context.local()]).collect()
    }

    async fn next_step(&self, epoch: Epoch, from: NodeId, request: Request) -> Step {
        let mut alive = self.alive(epoch).await;
        alive.insert(from);
        let mut state = self.state();
        let caught_up = match request {
            Request::Leave | Request::MayLeave | Request::Demote => true,
            // A new member needs the bytes as well as the blocks, because the old members may leave next.
            Request::Join { progress, .. } | Request::Promote(progress) | Request::Swap { progress, .. } => {
                let height = state.chain.height();
                let target = *state.catch_up_heights.entry(from).or_insert(height);

                // A node that was cut off after its first request may have reached a target that is long past.
                let retained = state.chain.acknowledged();
                let is_recent = retained.newest(Slot::Global).is_none()
                    || progress.holds.is_some_and(|holds| retained.find(holds).is_some());
                is_recent && progress.complete && progress.applied >= Some(target)
            }
        };
        let members = Members::initial(state.chain.members().clone());
        step(&members, from, request, &alive, caught_up, needed)
    }

    /// Performs the next step of the request of node `from` to join or leave.
    pub(super) async fn change_members(&self, epoch: Epoch, from: NodeId, request: Request) -> Answer {
        match self.next_step(epoch, from, request).await {
            Step::Done => Answer::Done,
            Step::Wait => Answer::UnderWay,
            Step::TooFew { left, needed } => Answer::TooFew { left, needed },
            Step::Change(members) => {
                let mut heights = self.heights.subscribe();
                self.state().members = Some(members.clone());
                self.changed.notify_one();
                let done = || self.state().chain.members() == &members || self.led() != Some(epoch);
                let changed = heights.wait_for(|_| done());
                let timeout = self.context.put_timeout(0);
                let _ = tokio::time::timeout(timeout, changed).await;
                let mut state = self.state();
                state.members = None;
                let last = !matches!(request, Request::Join { .. } if !members.contains(&from));
                if state.chain.members() == &members && last { Answer::Done } else { Answer::UnderWay }
            }
        }
    }
}

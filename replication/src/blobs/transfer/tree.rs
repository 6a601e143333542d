//! Sends a blob to many nodes down a binomial tree, in the time of about log2(n) copies (Johnsson and Ho 1989).
//!
//! ```text
//!   step 1   1 -> 2
//!   step 2   1 -> 3   2 -> 6
//!   step 3   1 -> 4   2 -> 7   3 -> 5   6 -> 8
//! ```
//!
//! A node pushes the blob to one receiver at a time. When that receiver has the blob, the node hands it half of the
//! remaining receivers, and both go on in the same way. The tree is not planned in advance, so a dead or slow node
//! never gets a subtree that would wait for it. If a node fails later, its parent takes its receivers back.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Subject, refusal};
use super::push::{Opening, Outgoing};
use super::{HEDGE_AFTER, Transfers, processing_time, stall_timeout};
use crate::checkpoint::NodeId;
use crate::net::transport::{Frame, Refusal};
use crate::net::wire;

/// A node also starts its next push once the current one has taken this many times as long as the previous one.
const MAX_SLOWDOWN: u32 = 3;

/// Returns the time after which a push of `bytes` counts as too slow, if pushes usually take `step`.
pub(super) fn push_limit(bytes: u64, step: Duration) -> Duration {
    (HEDGE_AFTER + processing_time(bytes)).max(step * MAX_SLOWDOWN)
}

/// Asks a node that has a blob to pass it on. The response lists the receivers that the node could not reach.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Forward {
    subject: Subject,
    receivers: Vec<NodeId>,
    /// How long the push to the node took, as an estimate for its own pushes.
    step_ms: u32,
}

impl Transfers {
    /// Sends `outgoing` to `receivers` down a tree, and calls `on_reached` for each one that has it. `step` is the
    /// expected duration of one push. Returns the receivers that were not reached.
    pub(super) async fn send_down_tree(
        self: &Arc<Self>,
        outgoing: &Outgoing,
        mut receivers: Vec<NodeId>,
        mut step: Option<Duration>,
        on_reached: &(dyn Fn(NodeId) + Sync),
    ) -> Vec<NodeId> {
        // Serve near nodes first, so that each subtree tends to stay in one region.
        receivers.sort_by_cached_key(|node| self.timers.round_trip(*node));

        let mut waiting = VecDeque::from(receivers);
        let mut unreached = Vec::new();
        let mut pushes = FuturesUnordered::new();
        let mut subtrees = FuturesUnordered::new();
        // The push that the next one waits for, and a future that ends the wait early.
        let mut current: Option<(NodeId, BoxFuture<'_, ()>)> = None;

        loop {
            if current.is_none()
                && let Some(node) = waiting.pop_front()
            {
                pushes.push(async move { (node, self.push_while_connected(node, outgoing).await) });
                current = Some((node, self.is_too_slow(node, outgoing.blob.size(), step).boxed()));
            }

            tokio::select! {
                biased;
                Some((node, took)) = pushes.next() => {
                    let was_awaited = current.take_if(|(current, _)| *current == node).is_some();
                    let Some(took) = took else {
                        unreached.push(node);
                        continue;
                    };
                    on_reached(node);
                    // A node that was too slow gets no subtree. If this node's own link was the cause, the next
                    // push is given more time.
                    step = Some(took);
                    if was_awaited && waiting.len() > 1 {
                        let half = waiting.split_off(waiting.len().div_ceil(2));
                        subtrees.push(self.hand_over(node, outgoing, half.into(), took));
                    }
                }
                Some((reached, left)) = subtrees.next() => {
                    reached.into_iter().for_each(on_reached);
                    waiting.extend(left);
                }
                Some(()) = OptionFuture::from(current.as_mut().map(|(_, too_slow)| too_slow)) => current = None,
                else => return unreached,
            }
        }
    }

    /// Returns how long the push took, or `None` if it failed.
    async fn push_while_connected(self: &Arc<Self>, node: NodeId, outgoing: &Outgoing) -> Option<Duration> {
        let begun = Instant::now();
        let mut connected = self.transport.connected();
        tokio::select! {
            biased;
            _ = connected.wait_for(|peers| !peers.contains(&node)) => None,
            is_stored = self.push(node, outgoing, Opening::Offer) => is_stored.then(|| begun.elapsed()),
        }
    }

    /// Returns when a push of `bytes` to `node` has stalled, or has taken much longer than `step`.
    async fn is_too_slow(&self, node: NodeId, bytes: u64, step: Option<Duration>) {
        let idle = HEDGE_AFTER + processing_time(bytes);
        let limit = step.map_or(stall_timeout(bytes), |step| push_limit(bytes, step));
        let _ = timeout(limit, self.timers.stalled(Some(node), idle.max(step.unwrap_or_default()))).await;
    }

    /// Has `node` pass the blob on to `receivers`. Returns those that it reached, and the others.
    pub(super) async fn hand_over(
        &self,
        node: NodeId,
        outgoing: &Outgoing,
        receivers: Vec<NodeId>,
        step: Duration,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let forward = Forward { subject: outgoing.subject, receivers, step_ms: step.as_millis() as u32 };
        let request = Frame::new(wire::BLOB_FORWARD, wire::encode(&forward));
        // A subtree may take long, so watch the node itself. Its connection would report a crash only after seconds.
        let limit = push_limit(outgoing.blob.size(), step);
        let is_silent = async {
            sleep(limit).await;
            while matches!(self.timers.reply(limit, self.missing(node, outgoing)).await, Ok(Ok(_))) {
                sleep(limit).await;
            }
        };
        let response = tokio::select! {
            biased;
            response = self.transport.request(node, self.classes.control, request) => response.ok(),
            () = is_silent => None,
        };
        let left = response.and_then(|response| wire::decode::<Vec<NodeId>>(&response.head).ok());
        forward.receivers.into_iter().partition(|node| left.as_ref().is_some_and(|left| !left.contains(node)))
    }

    pub(super) async fn on_forward(self: &Arc<Self>, forward: Forward) -> Result<Frame, Refusal> {
        let Forward { subject, mut receivers, step_ms } = forward;
        let blob = self.blobs.get(subject.digest).ok_or_else(|| refusal("the blob was not offered"))?;
        receivers.sort_unstable();
        receivers.dedup();
        let outgoing = self.outgoing(blob, subject.write);
        let step = Duration::from_millis(step_ms.into());
        Ok(wire::response(&self.send_down_tree(&outgoing, receivers, Some(step), &|_| {}).await))
    }
}

//! Sends and answers the aggregator's heartbeats. The replies tell the aggregator which members follow it,
//! and so whether it still leads.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use replication::net::wire;
use replication::{Epoch, NodeId, StoreError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use transport::{Class, Frame, Refusal};

use super::chain::quorum_of;
use super::message::HEARTBEAT;
use super::node::Node;

/// A heartbeat from the aggregator.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub(super) epoch: Epoch,
    /// The height of the aggregator's chain.
    pub(super) height: u64,
    /// The time until the next heartbeat.
    pub(super) interval_ms: u64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct HeartbeatAnswer {
    pub(super) height: u64,
    /// Whether the responding node is in the heartbeat's epoch and has not voted to replace the aggregator at
    /// the current height.
    pub(super) follows: bool,
}

/// Sends heartbeats to all connected nodes, including joining ones, while this node leads.
pub(super) async fn run(node: Arc<Node>) {
    loop {
        let Some(epoch) = node.led() else {
            tokio::time::sleep(node.context.retry_pause()).await;
            continue;
        };

        node.context.timers.adapt_pace();
        for peer in node.context.transport.connected().borrow().iter().copied() {
            let asking = node.clone();
            node.context.spawn(async move {
                asking.ask(peer, epoch).await;
            });
        }
        tokio::time::sleep(node.context.paced_heartbeat()).await;
    }
}

impl Node {
    /// Returns the current epoch if this node is its aggregator.
    pub(super) fn led(&self) -> Option<Epoch> {
        let state = self.state();
        state.chain.epoch().filter(|_| state.leads)
    }

    /// Sends a heartbeat to `peer`. Returns `None` if it does not answer.
    pub(super) async fn ask(&self, peer: NodeId, epoch: Epoch) -> Option<HeartbeatAnswer> {
        let height = self.state().chain.height();
        let interval_ms = self.context.paced_heartbeat().as_millis() as u64;
        let frame = Frame::new(HEARTBEAT, wire::encode(&Heartbeat { epoch, height, interval_ms }));
        let request = self.context.timers.send_timed(peer, Class::Heartbeat, frame);
        let answer = self.context.timers.reply(self.suspicion_timeout(), request).await.ok()?.ok()?;
        let answer: HeartbeatAnswer = wire::decode(&answer.head).ok()?;
        let HeartbeatAnswer { height, follows } = answer;
        self.hear_of(peer, height);
        let mut state = self.state();
        state.answered.insert(peer, Instant::now());
        // The peer suspected this aggregator while no block was being proposed. A peer follows the aggregator
        // again only after the next block is decided, so propose an empty block.
        if !follows && height == state.chain.height() && state.decided.elapsed() >= self.suspicion_timeout() {
            state.renew = true;
            drop(state);
            self.changed.notify_one();
        }
        Some(answer)
    }

    /// Returns whether `peer` accepts this node as the aggregator. Retries while the peer lacks this node's
    /// newest block, because right after an election the peer may not know the new epoch yet.
    async fn is_followed_by(&self, peer: NodeId, epoch: Epoch) -> bool {
        loop {
            let Some(HeartbeatAnswer { height, follows }) = self.ask(peer, epoch).await else { return false };
            if follows || height >= self.state().chain.height() || self.led() != Some(epoch) {
                return follows;
            }
            tokio::time::sleep(self.context.retry_pause() / 10).await;
        }
    }

    /// Chooses the target of a leadership transfer among the connected members: `to` if it is given,
    /// otherwise the member that answered a heartbeat most recently.
    pub(super) fn successor(&self, to: Option<NodeId>) -> Option<NodeId> {
        let mut peers = self.peers();
        let connected = self.context.transport.connected().borrow().clone();
        let state = self.state();
        peers.retain(|node| connected.contains(node) && to.is_none_or(|to| to == *node));
        peers.into_iter().max_by_key(|node| state.answered.get(node))
    }

    /// Confirms that a quorum still follows this node. Success proves that no later epoch had started when
    /// this function was called.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if this node does not lead in `epoch`, [`StoreError::Unavailable`]
    /// without a quorum.
    pub(super) async fn confirm_lead(&self, epoch: Epoch) -> Result<(), StoreError> {
        if self.led() != Some(epoch) {
            return Err(StoreError::NotAggregator { current: self.current() });
        }

        let peers = self.peers();
        let needed = quorum_of(peers.len() + 1);
        let mut answers: FuturesUnordered<_> =
            peers.into_iter().map(|peer| self.is_followed_by(peer, epoch)).collect();
        let mut following = 1;
        let counting = async {
            while following < needed
                && let Some(follows) = answers.next().await
            {
                following += usize::from(follows);
            }
        };
        let _ = self.context.timers.reply(self.suspicion_timeout(), counting).await;

        if self.led() != Some(epoch) {
            return Err(StoreError::NotAggregator { current: self.current() });
        }
        if following < needed {
            let reason = format!("only {following} of the required {needed} nodes follow this node");
            return Err(StoreError::Unavailable { reason });
        }
        Ok(())
    }

    pub(super) fn on_heartbeat(&self, from: NodeId, request: &Frame) -> Result<HeartbeatAnswer, Refusal> {
        let Heartbeat { epoch, height, interval_ms } = wire::decode(&request.head)?;
        if epoch.node != from {
            return Err(Refusal(format!(
                "node {from} sent a message that claims to be from node {}",
                epoch.node
            )));
        }
        self.hear_of(from, height);
        let mut state = self.state();
        let current = state.chain.epoch() == Some(epoch);
        if current {
            self.context.timers.follow_pace(Duration::from_millis(interval_ms));
            state.hear_aggregator(Instant::now());
            self.publish(&state);
        }
        Ok(HeartbeatAnswer { height: state.chain.height(), follows: current && state.follows })
    }
}

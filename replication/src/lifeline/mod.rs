//! Lifelines: connections whose end reports a crash of the aggregator at once, without waiting for the
//! detection window.
//!
//! A backend with a [`Lifeline`] connects it to the current aggregator (`Follower`). The end of a lifeline
//! is a hint, not a proof: it may be a false alarm, so the reaction must be as safe as after a timeout. A
//! node that is paused or partitioned does not end its lifelines.

mod simulated;
mod tcp;

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

pub use simulated::SimulatedLifelines;
pub use tcp::{LifelineError, TcpLifeline};

use crate::checkpoint::{Epoch, NodeId};
use crate::transport::Transport;

/// The lifelines of one node.
#[async_trait]
pub trait Lifeline: fmt::Debug + Send + Sync + 'static {
    /// Connects a lifeline to `node`, with retries, and returns when an established one ends. Dropping the
    /// future closes it.
    async fn ended(&self, node: NodeId);

    /// The traffic so far, if it is counted.
    fn count(&self) -> LifelineCount {
        LifelineCount::default()
    }

    /// Ends the lifelines to this node. Idempotent.
    fn close(&self);
}

/// Elections that a node starts after the end of a lifeline, before it returns to its normal election
/// timeout.
pub(crate) const ELECTION_ATTEMPTS: u32 = 3;
/// Shortest delay between the elections of two candidates.
const MIN_STAGGER: Duration = Duration::from_millis(10);
/// A candidate needs one round trip each for its queries, its election and its first message as leader, and
/// some margin.
const ROUND_TRIPS_PER_STAGGER: u32 = 4;

/// The delay between the elections of two candidates, so that they do not compete. Depends on the round trips
/// to the peers.
pub(crate) fn stagger(transport: &dyn Transport) -> Duration {
    let slowest = transport.round_trips().into_iter().map(|(_, time)| time).max().unwrap_or_default();
    MIN_STAGGER.max(slowest * ROUND_TRIPS_PER_STAGGER)
}

/// Traffic of the lifelines of a node since it started, in bytes of TCP payload (with TLS, without TCP and IP
/// headers).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifelineCount {
    /// Established lifelines, in both directions.
    pub lifelines: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// Completes when a lifeline ends.
type End = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Keeps a lifeline to the current aggregator.
pub(crate) struct Follower {
    lifeline: Option<Arc<dyn Lifeline>>,
    local: NodeId,
    followed: Option<(Epoch, End)>,
}

impl Follower {
    pub(crate) fn new(lifeline: Option<Arc<dyn Lifeline>>, local: NodeId) -> Self {
        Self { lifeline, local, followed: None }
    }

    /// Switches to the aggregator of `epoch`, unless that is this node.
    pub(crate) fn follow(&mut self, epoch: Option<Epoch>) {
        let epoch = epoch.filter(|epoch| epoch.node != self.local);
        if self.followed.as_ref().map(|(followed, _)| *followed) == epoch {
            return;
        }
        let followed = epoch.zip(self.lifeline.clone());
        self.followed = followed.map(|(epoch, lifeline)| {
            let ended = async move { lifeline.ended(epoch.node).await };
            (epoch, Box::pin(ended) as End)
        });
    }

    /// Waits until the lifeline ends; returns the epoch of its aggregator. Cancel safe.
    pub(crate) async fn ended(&mut self) -> Epoch {
        let Some((epoch, ended)) = &mut self.followed else { return std::future::pending().await };
        ended.await;
        let epoch = *epoch;
        self.followed = None;
        epoch
    }
}

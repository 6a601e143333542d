//! Liveness connections: idle connections to the aggregator that close when it crashes, so that followers
//! need not wait for the election timeout.
//!
//! With [`Liveness`], a backend keeps a connection to the current aggregator (see `Follower`). A closed
//! connection is only a hint. It may be a false alarm, so the backend's reaction must be as safe as its
//! reaction to a timeout. The connections of a paused or partitioned node stay open.

mod simulated;
mod tcp;

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
pub use simulated::SimulatedLiveness;
use support::{Epoch, NodeId};
pub use tcp::{LivenessError, TcpLiveness};

use crate::Transport;

/// The liveness connections of one node.
#[async_trait]
pub trait Liveness: fmt::Debug + Send + Sync + 'static {
    /// Opens a liveness connection to `node`, retrying until it is established, and returns when it closes.
    /// Dropping the future closes the connection.
    async fn ended(&self, node: NodeId);

    /// Returns the traffic so far, or zeros if the implementation does not count it.
    fn count(&self) -> LivenessCount {
        LivenessCount::default()
    }

    /// Closes the incoming liveness connections. Calling it again has no effect.
    fn close(&self);
}

/// Number of elections that a node starts after a liveness connection closes, before it falls back to its
/// normal election timeout.
pub const ELECTION_ATTEMPTS: u32 = 3;
/// Lower bound of the delay that [`stagger`] puts between the elections of two candidates.
const MIN_STAGGER: Duration = Duration::from_millis(10);
/// The delay between the elections of two candidates, in round trips, chosen so that the first candidate can
/// win before the second starts. A candidate needs one round trip to query its peers, one for the election
/// and one for its first message as leader. The fourth is a safety margin.
const ROUND_TRIPS_PER_STAGGER: u32 = 4;

/// Returns how long each candidate waits after the previous candidate before it starts an election, so that
/// the two do not split the vote. The delay grows with the longest round trip to a peer.
pub fn stagger(transport: &dyn Transport) -> Duration {
    let slowest = transport.round_trips().into_iter().map(|(_, time)| time).max().unwrap_or_default();
    MIN_STAGGER.max(slowest * ROUND_TRIPS_PER_STAGGER)
}

/// Traffic of a node's liveness connections since it started, in bytes of TCP payload (including TLS,
/// excluding TCP and IP headers).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LivenessCount {
    /// Number of connections established, both incoming and outgoing.
    pub connections: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// A future that completes when a liveness connection closes.
type End = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Maintains a liveness connection to the current aggregator.
pub struct Follower {
    liveness: Option<Arc<dyn Liveness>>,
    local: NodeId,
    followed: Option<(Epoch, End)>,
}

impl std::fmt::Debug for Follower {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Follower").finish_non_exhaustive()
    }
}

impl Follower {
    pub fn new(liveness: Option<Arc<dyn Liveness>>, local: NodeId) -> Self {
        Self { liveness, local, followed: None }
    }

    /// Replaces the current liveness connection with one to the aggregator of `epoch`. Keeps no connection if
    /// `epoch` is `None` or this node is the aggregator.
    pub fn follow(&mut self, epoch: Option<Epoch>) {
        let epoch = epoch.filter(|epoch| epoch.node != self.local);
        if self.followed.as_ref().map(|(followed, _)| *followed) == epoch {
            return;
        }
        let followed = epoch.zip(self.liveness.clone());
        self.followed = followed.map(|(epoch, liveness)| {
            let ended = async move { liveness.ended(epoch.node).await };
            (epoch, Box::pin(ended) as End)
        });
    }

    /// Waits until the connection closes, and returns the epoch of its aggregator. Cancel safe.
    pub async fn ended(&mut self) -> Epoch {
        let Some((epoch, ended)) = &mut self.followed else { return std::future::pending().await };
        ended.await;
        let epoch = *epoch;
        self.followed = None;
        epoch
    }
}

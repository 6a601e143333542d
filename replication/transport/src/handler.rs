//! The side that answers requests.

use std::time::Duration;

use async_trait::async_trait;
use support::NodeId;

use crate::error::Refusal;
use crate::frame::{self, Frame};

/// What an untrusted peer may use of a [`quic`](crate::quic) endpoint. It shares none of this with other peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// Maximum number of connections that the peer has dialled, including new and replaced ones.
    pub connections: usize,
    /// Maximum number of requests handled concurrently on each lane. Further ones wait.
    pub requests: usize,
    /// How long a request may take to arrive, and how long its response may make no progress.
    pub timeout: Duration,
}

/// Serves the requests that arrive at a [`Transport`](crate::Transport).
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles one request. `from` is authenticated by the peer's key. The future is dropped if the
    /// peer cancels the request.
    ///
    /// # Errors
    /// A refusal, which the peer sees as [`TransportError::Refused`](crate::TransportError::Refused).
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal>;

    /// Returns the limits of `peer`, or `None` if it is trusted. The result for a peer must not change.
    fn budget(&self, _peer: NodeId) -> Option<Budget> {
        None
    }

    /// Decides whether a peer with a [`budget`](Self::budget) may send the request that begins with `header`.
    /// The QUIC transport calls this before it reads the rest of the request or gives it a slot.
    ///
    /// # Errors
    /// As [`handle`](Self::handle).
    fn permit(&self, _from: NodeId, _header: &frame::Header) -> Result<(), Refusal> {
        Ok(())
    }
}

//! Why a request fails.

use support::NodeId;

/// Why a request failed. The variants tell whether the peer may have received it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TransportError {
    /// There is no connection to the peer, so it has not received the request.
    #[error("node {peer} is not connected")]
    Unreachable { peer: NodeId },
    /// The connection broke, or the peer stopped responding. It may have executed the request.
    #[error("the request to node {peer} was interrupted: {reason}")]
    Interrupted { peer: NodeId, reason: String },
    /// The peer received the request and refused it.
    #[error("node {peer} refused the request: {reason}")]
    Refused { peer: NodeId, reason: String },
    /// The request exceeds a limit, and was not sent. From
    /// [`request_within`](crate::Transport::request_within), it can also mean that the response exceeds the
    /// caller's limit, and was not read.
    #[error("a frame of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        bytes: u64,
        /// Limit in bytes.
        limit: u64,
    },
    #[error("the transport is closed")]
    Closed,
}

/// The error with which a [`Handler`](crate::Handler) rejects a request. Its text is sent to the peer, so it must
/// not contain secrets.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

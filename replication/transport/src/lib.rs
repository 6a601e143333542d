//! Sends requests between nodes, and counts their bytes by message class.
//!
//! A [`Transport`] is one node's endpoint on one plane (learning or replication). It keeps connections to its
//! peers open, and carries frames without interpreting them. There are two implementations, and every backend
//! runs on both: [`quic`] connects processes and hosts, and [`channel`] simulates a network inside one
//! process.

pub mod channel;
mod class;
mod error;
pub mod frame;
mod handler;
mod handshake_slots;
pub mod head;
pub mod identity;
#[cfg(feature = "conformance")]
pub mod intercept;
mod keys;
pub mod liveness;
pub mod quic;
pub mod route;
pub mod signer;
mod traffic;
mod verifier;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;

use self::signer::Signer;

pub use self::class::{BULK_IDLE_FACTOR, Class, IdleTimeouts, Lane};
pub use self::error::{Refusal, TransportError};
pub use self::frame::Frame;
pub use self::handler::{Budget, Handler};
pub use self::traffic::{DatagramCount, FrameCount, Traffic};
pub use support::NodeId;

/// The default limit on the body of a frame, in bytes.
pub const MAX_BODY_BYTES: u64 = 256 * 1024 * 1024;

/// A function that falsifies a frame, for fault injection. It is
/// passed in because the transport does not interpret frames.
pub type Falsify = fn(&Frame, &dyn Signer, &mut ChaCha8Rng) -> Frame;

/// One node's endpoint on one plane.
#[async_trait]
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Returns the id of this node.
    fn local(&self) -> NodeId;

    /// Returns the other nodes whose address is known, in ascending order.
    fn peers(&self) -> Vec<NodeId>;

    /// Sends a request and waits for its response. The request has no timeout of its own, so it waits for as
    /// long as the connection stays open; use `tokio::time::timeout` to set a deadline. Dropping the future
    /// cancels the request at the peer.
    ///
    /// # Errors
    /// See [`TransportError`].
    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError>;

    /// Like [`request`](Self::request), but does not read a response whose head and body together exceed
    /// `max_response_bytes`. A transport within one process may ignore the limit.
    ///
    /// # Errors
    /// See [`TransportError`].
    async fn request_within(
        &self,
        to: NodeId,
        class: Class,
        request: Frame,
        _max_response_bytes: u64,
    ) -> Result<Frame, TransportError> {
        self.request(to, class, request).await
    }

    /// Sets the handler for incoming requests. Requests that arrive earlier wait until the handler is set.
    /// Must be called only once.
    fn serve(&self, handler: Arc<dyn Handler>);

    /// Watches which peers are connected, in ascending order.
    fn connected(&self) -> watch::Receiver<Vec<NodeId>>;

    /// Returns the smoothed round-trip time to every peer with a live control connection, in ascending order
    /// of peers.
    fn round_trips(&self) -> Vec<(NodeId, Duration)>;

    /// Returns the round-trip time to the nearest connected peer, without any queue.
    fn shortest_round_trip(&self) -> Option<Duration>;

    /// Returns a counter that changes while data moves on the bulk lane to or from `peer`, or any peer if
    /// that is `None`. Only changes are meaningful, not the value.
    fn progress(&self, peer: Option<NodeId>) -> u64;

    fn signer(&self) -> Arc<dyn Signer>;

    fn traffic(&self) -> Traffic;

    /// Returns whether the network is simulated. A node on such a network also hashes and compresses on its own
    /// thread, at a fixed nominal speed, so that a seed repeats its run.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Identifies the process of `peer` that is connected or was connected last. The number changes when the
    /// peer restarts. `None` if no process is known, or if the last one has certainly exited. A process that
    /// has only stopped answering keeps its number, because it may be cut off and return.
    fn incarnation(&self, _peer: NodeId) -> Option<u64> {
        None
    }

    /// Returns whether `peer` had a process that has certainly exited. Silence does not prove that.
    fn has_exited(&self, _peer: NodeId) -> bool {
        false
    }

    /// Gives up on the connection to `peer`, which has stopped answering, without waiting for its idle
    /// timeout. A new connection is made once the peer is reachable.
    fn disconnect(&self, _peer: NodeId) {}

    /// Closes all connections and the socket. Peers notice it at once. Idempotent.
    async fn close(&self);
}

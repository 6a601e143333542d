//! A hook for collecting latency metrics from a server. It is optional and does not affect the server's
//! behaviour.

use std::time::Duration;

/// The type of a measured operation, which defines the interval that is timed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// A read, from its arrival at this node to its response.
    Read,
    /// A write, from its arrival at this node to its response.
    Write,
    /// A leaderboard vote, timed from its arrival at this node to its response. This includes any time spent
    /// forwarding it to the leader.
    Vote,
    /// A batch, from its creation to its acknowledgement by the store.
    Put {
        /// Number of nodes known to have a replica of the batch.
        replicas: usize,
    },
}

/// Observes operations, from any thread. Must not block.
pub trait Meter: Send + Sync + 'static {
    /// Records an operation that took `took`. `done` is true if it succeeded.
    fn measured(&self, operation: OperationKind, took: Duration, done: bool);
}

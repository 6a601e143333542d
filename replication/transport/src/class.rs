//! The purpose of a message, and the kind of connection that carries it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The purpose of a message. The class determines which connection carries the message ([`Lane`]), and under
/// which column of the traffic statistics its bytes are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Class {
    /// Votes, pre-votes, leadership transfer.
    Election,
    /// Heartbeats without payload.
    Heartbeat,
    /// Log entries and snapshots, including any checkpoint bytes that they contain.
    Log,
    /// Ids, digests and acknowledgements of checkpoints whose bytes are sent separately.
    Digest,
    /// Checkpoint bytes that are sent separately from the log, identified by their digest.
    Blob,
    /// Small messages of the learning plane, such as training instructions and their results.
    LearningControl,
    /// Model parameters on the learning plane.
    LearningBulk,
}

impl Class {
    /// Every class, in the order of the result columns.
    pub const ALL: [Self; 7] = [
        Self::Election,
        Self::Heartbeat,
        Self::Log,
        Self::Digest,
        Self::Blob,
        Self::LearningControl,
        Self::LearningBulk,
    ];

    /// The name in result files and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::Heartbeat => "heartbeat",
            Self::Log => "log",
            Self::Digest => "digest",
            Self::Blob => "blob",
            Self::LearningControl => "learning_control",
            Self::LearningBulk => "learning_bulk",
        }
    }

    #[must_use]
    pub const fn lane(self) -> Lane {
        match self {
            Self::Election | Self::Heartbeat | Self::Digest | Self::LearningControl => Lane::Control,
            Self::Log | Self::Blob | Self::LearningBulk => Lane::Bulk,
        }
    }
}

/// The kind of connection that carries a message. Each pair of nodes has at most one connection per lane, so
/// that bulk data never delays a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lane {
    /// Small messages.
    Control,
    /// Large messages.
    Bulk,
}

/// The idle timeout and keep-alive interval of a bulk connection are this many times those of a control
/// connection. They can be long, because a dead peer is detected on the control connection, and losing that
/// connection also closes the bulk connection.
pub const BULK_IDLE_FACTOR: u32 = 8;

/// The keep-alive intervals and the idle timeout of a plane's control connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdleTimeouts {
    /// The interval between pings while a request is waiting for the peer's response.
    pub keep_alive: Duration,
    /// How long pings may go unanswered while a request is waiting, before the connection is closed.
    pub idle_timeout: Duration,
    /// The interval between pings while no request is waiting for a response. At least `keep_alive`.
    pub quiet_keep_alive: Duration,
}

impl IdleTimeouts {
    /// Returns how long a peer may be silent before its connection is closed, if no request is waiting for a
    /// response.
    #[must_use]
    pub fn quiet_timeout(&self) -> Duration {
        self.idle_timeout.max(self.quiet_keep_alive * 3)
    }
}

impl Lane {
    /// Converts `control`, a keep-alive interval or idle timeout of the control lane, into the corresponding
    /// value for this lane.
    pub(crate) fn idle_time(self, control: Duration) -> Duration {
        match self {
            Self::Control => control,
            Self::Bulk => control * BULK_IDLE_FACTOR,
        }
    }
}

//! The protocol between key-value clients and servers. Each request and each response is one frame whose body
//! is encoded with postcard. See docs/KEYVALUE.md.
//!
//! Decoding never panics. Clients check the size limits before they send a request, and servers check them
//! again before they execute it.

use bytes::Bytes;
use replication::{Epoch, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::{Frame, Refusal, head};

/// Longest key, in bytes of UTF-8.
pub const MAX_KEY_BYTES: usize = 1024;
/// Maximum size of a value in bytes.
pub const MAX_VALUE_BYTES: usize = 64 * 1024;
/// Maximum size of a message in bytes. It has room for a full page of entries plus the rest of the response.
pub const MAX_MESSAGE_BYTES: u64 = 256 * 1024;
/// Target size of one page when a client lists entries. The server stops adding entries once their keys and
/// values reach this many bytes.
pub const PAGE_BYTES: usize = 128 * 1024;
/// Maximum number of log lines in one response.
pub const MAX_LOG_LINES: u32 = 256;
/// The tag that marks a frame as a key-value message. Each version of the protocol has its own tag, so that a
/// message of another version is refused.
pub const TAG: u8 = 0x61;

/// Identifies a client's session. The ID is the index of the command that opened the session, so it is unique
/// and the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(pub u64);

/// Identifies a write, so that a retry can be recognised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub session: SessionId,
    /// Increases by one with every write of the session.
    pub serial: u64,
}

/// A modification of one entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Set {
        key: String,
        value: Bytes,
    },
    Delete {
        key: String,
    },
    /// Adds `by` to the entry's value, a decimal number (0 if the entry does not exist). Addition is not
    /// idempotent, so tests can use it to detect a write that was applied twice.
    Add {
        key: String,
        by: i64,
    },
}

impl Change {
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Set { key, .. } | Self::Delete { key } | Self::Add { key, .. } => key,
        }
    }

    /// Returns the size of the key and value in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key().len() + if let Self::Set { value, .. } = self { value.len() } else { 0 }
    }

    /// Checks the size limits.
    ///
    /// # Errors
    /// Fails if the key or the value is too large.
    pub fn within_limits(&self) -> Result<(), TooLarge> {
        let value = if let Self::Set { value, .. } = self { value.len() } else { 0 };
        check_key(self.key())?;
        within("value", value, MAX_VALUE_BYTES)
    }
}

/// Checks a key's length.
///
/// # Errors
/// Fails if the key is longer than [`MAX_KEY_BYTES`].
pub fn check_key(key: &str) -> Result<(), TooLarge> {
    within("key", key.len(), MAX_KEY_BYTES)
}

fn within(what: &'static str, bytes: usize, limit: usize) -> Result<(), TooLarge> {
    if bytes > limit { Err(TooLarge { what, bytes, limit }) } else { Ok(()) }
}

/// A key or value over its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the {what} has {bytes} bytes, the limit is {limit}")]
pub struct TooLarge {
    /// Either `"key"` or `"value"`.
    pub what: &'static str,
    pub bytes: usize,
    pub limit: usize,
}

/// A command of the replicated state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a session, in which a client numbers its writes.
    OpenSession,
    /// Modifies one entry. With an `origin`, retries are recognised and applied once; without, every retry is
    /// applied again.
    Change { origin: Option<Origin>, change: Change },
    /// A change that is applied once for its idempotency key, whichever client sends it.
    Once {
        /// The idempotency key, at most [`MAX_KEY_BYTES`].
        key: String,
        change: Change,
    },
}

impl Command {
    #[must_use]
    pub fn change(&self) -> Option<&Change> {
        match self {
            Self::OpenSession => None,
            Self::Change { change, .. } | Self::Once { change, .. } => Some(change),
        }
    }

    /// Checks the size limits.
    ///
    /// # Errors
    /// Fails if the key, the value or the idempotency key is too large.
    pub fn within_limits(&self) -> Result<(), TooLarge> {
        if let Self::Once { key, .. } = self {
            check_key(key)?;
        }
        self.change().map_or(Ok(()), Change::within_limits)
    }
}

/// The result of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    Opened(SessionId),
    /// The entry was set or deleted.
    Done {
        /// Whether the entry existed before.
        existed: bool,
    },
    /// The new value of the entry after an addition.
    Sum(i64),
    /// The command changed nothing.
    Refused(Refused),
}

/// Why the state machine refused a command. All nodes reach the same decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refused {
    /// The session was never opened, or it was evicted in favour of more recently used sessions.
    #[error("the session is unknown: it expired after being idle for too long")]
    UnknownSession,
    #[error("a later write of the same session was already applied")]
    Stale,
    #[error("the value is not a number")]
    NotANumber,
    #[error("the sum does not fit into 64 bits")]
    Overflow,
    #[error("the idempotency key was used for another change")]
    KeyReused,
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// Linearizable: before it answers, the leader confirms its leadership with a majority (Raft's
    /// ReadIndex).
    Index,
    /// Linearizable: the leader relies on its leader lease instead of contacting a majority for each read.
    Lease,
    /// The node that receives the request answers from its own replica. The result may be stale.
    Local,
}

/// A request from a client to a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Write(Command),
    Read {
        key: String,
        freshness: Freshness,
    },
    /// Reads a page of entries in key order.
    Page {
        /// Start after this key, or at the first entry if `None`.
        after: Option<String>,
        freshness: Freshness,
    },
    Status,
    /// Reads the newest commands that the node has applied.
    Log {
        /// Maximum number of commands to return.
        lines: u32,
    },
    /// Reads the benchmark configuration that the node was started with.
    Configuration,
    /// Asks the node to leave the cluster permanently and exit.
    Leave,
    /// Starts another node, which joins the cluster.
    AddNode,
}

/// A server's response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The write is acknowledged.
    Written {
        effect: Effect,
        /// The position of this write in the sequence of all applied commands, counted from 1.
        index: u64,
    },
    Value {
        value: Option<Bytes>,
        /// Number of commands applied at the time of the read.
        index: u64,
    },
    /// A page of entries. Each page is consistent, but writes may happen between successive pages.
    Page {
        /// The entries, sorted by key.
        entries: Vec<(String, Bytes)>,
        more: bool,
        /// Number of commands applied at the time of the read.
        index: u64,
    },
    Status(Box<Status>),
    /// The newest commands, oldest first.
    Log(Vec<LogLine>),
    /// The benchmark configuration.
    Configuration(String),
    Left,
    /// This node is not the leader and did not execute the request. The client should retry at the leader.
    Redirect {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The request was not acknowledged.
    Unavailable {
        /// Whether the request may still have taken effect.
        maybe: bool,
        reason: String,
    },
    /// The request is invalid. Nothing was done.
    Invalid {
        reason: String,
    },
    /// Another node is being started.
    Added {
        node: NodeId,
        /// The new node's client address.
        address: String,
    },
}

/// A node's role, progress and recent request counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub node: NodeId,
    pub leads: bool,
    /// The current leader's epoch, or `None` if the node knows no leader.
    pub epoch: Option<Epoch>,
    /// Number of commands applied on this node.
    pub index: u64,
    /// Number of batches applied on this node.
    pub batches: u64,
    pub entries: u64,
    /// Total size of all keys and values in bytes.
    pub bytes: u64,
    pub members: Vec<NodeId>,
    /// Reads answered in the last 10 seconds.
    pub reads: u64,
    /// Writes answered in the last 10 seconds.
    pub writes: u64,
    /// Batches written to or read from the store in the last 10 seconds.
    pub appends: u64,
}

/// One applied command, as returned for [`Request::Log`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// The number of the command, from 1.
    pub index: u64,
    /// The counter of the epoch in which the command was written. With Raft, this is the term.
    pub term: u64,
    /// The command as text, with the size of a value in place of its bytes.
    pub command: String,
}

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::OpenSession => f.write_str("open session"),
            Self::Change { change, .. } => change.fmt(f),
            Self::Once { change, .. } => write!(f, "{change} (once)"),
        }
    }
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Set { key, value } => write!(f, "set {key} ({} B)", value.len()),
            Self::Delete { key } => write!(f, "delete {key}"),
            Self::Add { key, by } => write!(f, "add {by} to {key}"),
        }
    }
}

/// Encodes a request or response as a frame.
#[must_use]
pub fn encode<T: Serialize>(message: &T) -> Frame {
    Frame::new(TAG, Bytes::new()).with_segment(head::encode(message))
}

/// Decodes a request or response from a frame.
///
/// # Errors
/// Fails if the frame has the wrong tag or a malformed body.
pub fn decode<T: DeserializeOwned>(frame: Frame) -> Result<T, Refusal> {
    if frame.tag != TAG || !frame.head.is_empty() {
        return Err(Refusal("not a message of this version of the key-value protocol".into()));
    }
    head::decode(&frame.into_body())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn change() -> impl Strategy<Value = Change> {
        prop_oneof![
            (".{0,40}", proptest::collection::vec(any::<u8>(), 0..200))
                .prop_map(|(key, value)| Change::Set { key, value: value.into() }),
            ".{0,40}".prop_map(|key| Change::Delete { key }),
            (".{0,40}", any::<i64>()).prop_map(|(key, by)| Change::Add { key, by }),
        ]
    }

    fn request() -> impl Strategy<Value = Request> {
        let origin = proptest::option::of((any::<u64>(), any::<u64>()));
        prop_oneof![
            Just(Request::Write(Command::OpenSession)),
            (origin, change()).prop_map(|(origin, change)| {
                let origin = origin.map(|(session, serial)| Origin { session: SessionId(session), serial });
                Request::Write(Command::Change { origin, change })
            }),
            (".{0,40}", change()).prop_map(|(key, change)| Request::Write(Command::Once { key, change })),
            ".{0,40}".prop_map(|key| Request::Read { key, freshness: Freshness::Lease }),
            Just(Request::Page { after: None, freshness: Freshness::Local }),
            any::<u32>().prop_map(|lines| Request::Log { lines }),
        ]
    }

    proptest! {
        #[test]
        fn a_request_is_read_back_as_written(request in request()) {
            let frame = encode(&request);
            prop_assert_eq!(decode::<Request>(frame.clone()).unwrap(), request);
            let body = frame.into_body();
            for end in 0..body.len() {
                let cut = Frame::new(TAG, Bytes::new()).with_segment(body.slice(..end));
                prop_assert!(decode::<Request>(cut).is_err(), "{} of {} bytes", end, body.len());
            }
        }

        #[test]
        fn garbage_is_refused_or_read_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let frame = Frame::new(TAG, Bytes::new()).with_segment(bytes.into());
            let _ = decode::<Request>(frame.clone());
            let _ = decode::<Response>(frame);
        }
    }

    #[test]
    fn limits_are_named() {
        let long = Change::Set { key: "k".into(), value: vec![0; MAX_VALUE_BYTES + 1].into() };
        assert_eq!(
            long.within_limits().unwrap_err().to_string(),
            "the value has 65537 bytes, the limit is 65536"
        );
        let key = Change::Delete { key: "k".repeat(MAX_KEY_BYTES + 1) };
        assert_eq!(key.within_limits().unwrap_err().what, "key");
        assert!(Change::Add { key: "k".repeat(MAX_KEY_BYTES), by: 1 }.within_limits().is_ok());
    }
}

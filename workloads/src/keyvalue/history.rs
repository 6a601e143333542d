//! The history of a benchmark: every operation of every client, with its times and outcome. It is the input
//! to all consistency checks.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The type of a client operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Get,
    Set,
    Delete,
}

/// The outcome of an operation, as seen by its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ended {
    /// The operation was acknowledged.
    Ok,
    /// The operation failed and certainly had no effect.
    Failed,
    /// The outcome is unknown: the operation may take effect at any time after its start, or never.
    Unknown,
}

/// The stage of the benchmark in which an operation ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Before the measured load starts, the clients write every key once.
    Fill,
    /// The load that is measured.
    Load,
    /// After the load and all injected faults have ended, the clients read every key once.
    Verify,
}

/// One operation of one client. Every written value contains a number that is unique in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub stage: Stage,
    /// The number of the client that ran the operation, counted from 0.
    pub client: u32,
    /// The key's number, from 0.
    pub key: u32,
    pub kind: Kind,
    /// The unique number that identifies the value read or written. `None` for a delete, and for a read that
    /// found no value.
    pub value: Option<u64>,
    /// Scheduled start time, in nanoseconds on the client's clock.
    pub intended_ns: u64,
    /// Actual start time, on the same clock.
    pub start_ns: u64,
    /// Time at which the outcome was known, on the same clock.
    pub end_ns: u64,
    pub ended: Ended,
    /// The id of the last node to which the client sent this operation.
    pub node: u64,
    /// Number of requests sent, including retries.
    pub attempts: u64,
}

impl Operation {
    /// Returns the latency, measured from the scheduled start time.
    #[must_use]
    pub fn latency_ns(&self) -> u64 {
        self.end_ns.saturating_sub(self.intended_ns)
    }
}

/// A shared log of operations in completion order. It can be drained at any time.
#[derive(Debug, Clone, Default)]
pub struct Log(Arc<Mutex<Vec<Operation>>>);

impl Log {
    /// Adds a completed operation.
    pub fn add(&self, operation: Operation) {
        self.0.lock().push(operation);
    }

    /// Removes and returns the operations added since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<Operation> {
        std::mem::take(&mut *self.0.lock())
    }

    /// Starts tracking `operation`. It is added to the log when the returned guard is dropped, so cancelled
    /// operations are logged too.
    #[must_use]
    pub fn begin(&self, operation: Operation) -> PendingOperation<'_> {
        PendingOperation { log: self, operation }
    }
}

/// A guard for an operation in progress. Dropping it adds the operation to its [`Log`].
#[derive(Debug)]
pub struct PendingOperation<'a> {
    log: &'a Log,
    /// The record to log. The caller fills in the outcome.
    pub operation: Operation,
}

impl Drop for PendingOperation<'_> {
    fn drop(&mut self) {
        self.log.add(self.operation);
    }
}

/// Each value that a benchmark client writes starts with a unique number of this many hexadecimal digits.
pub const NUMBER_BYTES: usize = 16;

/// Returns the name of the key with this number.
#[must_use]
pub fn key(number: u32) -> String {
    format!("key-{number:08}")
}

/// Returns a value of `bytes` bytes (at least [`NUMBER_BYTES`]) that contains `number`.
#[must_use]
pub fn value(number: u64, bytes: usize) -> Bytes {
    let mut value = format!("{number:016x}").into_bytes();
    value.resize(bytes.max(NUMBER_BYTES), b'.');
    value.into()
}

/// Extracts the number from a value. Returns `None` if the value was not written by a benchmark client.
#[must_use]
pub fn number(value: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(value.get(..NUMBER_BYTES)?).ok()?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_contain_their_number() {
        for (of, bytes) in [(0, 16), (7, 100), (u64::MAX, 1000)] {
            assert_eq!((value(of, bytes).len(), number(&value(of, bytes))), (bytes, Some(of)));
        }
        assert_eq!((number(b"short"), number(&[b'x'; 20])), (None, None));
    }
}

//! Numbers the controller's requests, and decides when to ask the nodes for their status. No I/O.

use std::time::Duration;

use tokio::time::Instant;

const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// A killed process takes its counters with it, so the nodes are asked for them this long before a timed fault.
const STATUS_LEAD_NS: u64 = 20_000_000;

#[derive(Debug)]
pub(crate) struct Requests {
    last_id: u64,
    /// When the nodes were last asked for their status.
    asked: Instant,
    /// The time of the last fault before which they were asked.
    asked_before_ns: Option<u64>,
}

impl Requests {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_id: 0, asked: now, asked_before_ns: None }
    }

    /// Returns the id of the latest request. Ids only grow.
    pub(crate) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Returns the id of a new request.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Records that all nodes are asked for their status, and returns the id of that request.
    pub(super) fn ask_status(&mut self, now: Instant) -> u64 {
        self.asked = now;
        self.next_id()
    }

    pub(super) fn is_status_due(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.asked) >= STATUS_INTERVAL
    }

    /// Returns when to ask the nodes for their status before the fault at `fault_ns`, unless they have been asked.
    pub(super) fn status_due_ns(&self, fault_ns: u64) -> Option<u64> {
        (self.asked_before_ns != Some(fault_ns)).then(|| fault_ns.saturating_sub(STATUS_LEAD_NS))
    }

    /// Records that they are asked before the fault at `fault_ns`.
    pub(super) fn asked_before(&mut self, fault_ns: Option<u64>) {
        self.asked_before_ns = fault_ns;
    }
}

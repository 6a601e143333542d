//! On-demand bulk connections for large clusters. Such a connection is opened when a request needs it, and
//! closed after a period without requests.
//!
//! Only the node that dialled the connection closes it, and only if no request is open in either direction.
//! If the peer sends a request just as the connection closes, the request is not read, so the peer can safely
//! dial a new connection and retry.
//!
//! Two nodes may disagree on whether the cluster is large. The node that considers it small dials again after
//! the close, and keeps its new connection open.

use std::collections::btree_map::Entry;
use std::time::Duration;

use support::NodeId;
use tokio::time::{Instant, Interval, interval};

use super::Shared;
use super::closing::code;
use super::pool::Link;
use crate::Lane;

/// With up to this many peers, a node opens all bulk connections in advance, so that no request waits for a
/// handshake.
pub const MAX_BULK_MESH: usize = 16;

/// How often a connection is checked for use, as the number of checks per `QuicConfig::bulk_unused_after`.
const USAGE_CHECKS: u32 = 4;

/// A guard that marks the bulk connection to a peer as needed by a request.
pub(super) struct Need<'a> {
    shared: &'a Shared,
    peer: NodeId,
}

impl Drop for Need<'_> {
    fn drop(&mut self) {
        self.shared.bulk_needs.send_if_modified(|needs| {
            if let Entry::Occupied(mut requests) = needs.entry(self.peer) {
                *requests.get_mut() -= 1;
                if *requests.get() == 0 {
                    requests.remove();
                }
            }
            // Do not notify the watchers: they only wait for a connection to become needed.
            false
        });
    }
}

/// The last observed use of a connection.
#[derive(Debug)]
pub(super) struct Usage {
    /// Number of STREAM frames that the connection had carried at the time `last`. Pings and acknowledgements
    /// do not count as use.
    frames: u64,
    last: Instant,
}

impl Usage {
    pub(super) fn since(now: Instant) -> Self {
        Self { frames: 0, last: now }
    }

    /// Returns how long the connection has been unused, given its current total of `frames`. A `pending`
    /// request counts as use.
    fn unused_for(&mut self, frames: u64, pending: bool, now: Instant) -> Duration {
        if pending || frames != self.frames {
            *self = Self { frames, last: now };
        }
        now.duration_since(self.last)
    }
}

impl Shared {
    /// Returns whether bulk connections are opened on demand.
    pub(super) fn bulk_on_demand(&self) -> bool {
        !self.config.keeps_bulk && self.peers().len() > MAX_BULK_MESH
    }

    /// Marks the bulk connection to `peer` as needed until the returned guard is dropped, so that the
    /// connection is not closed as unused. A bulk request must call this before it looks up the connection,
    /// and hold the guard until it completes.
    pub(super) fn need_bulk(&self, peer: NodeId) -> Need<'_> {
        self.bulk_needs.send_if_modified(|needs| {
            *needs.entry(peer).or_default() += 1;
            // Do not notify the watchers yet. If the request finds no connection, it wakes the dialling tasks
            // itself.
            false
        });
        Need { shared: self, peer }
    }

    fn unused_after(&self) -> Duration {
        let quiet = || Lane::Bulk.idle_time(self.config.control_idle_timeout);
        self.config.bulk_unused_after.unwrap_or_else(quiet)
    }

    /// Returns a timer that ticks whenever [`Shared::end_unused`] should check a connection.
    pub(super) fn looks(&self) -> Interval {
        interval((self.unused_after() / USAGE_CHECKS).max(Duration::from_millis(1)))
    }

    /// Closes a connection that this node dialled on demand, if it has been unused for long enough.
    /// `handling` is true while a request received on it is being handled.
    pub(super) fn end_unused(&self, link: &Link, usage: &mut Usage, handling: bool) {
        let on_demand = self.bulk_on_demand();
        // Hold this borrow until the connection is closed, so that this node cannot start a request on the
        // connection in the meantime.
        let needs = self.bulk_needs.borrow();
        let stats = link.connection.stats();
        let frames = stats.frame_tx.stream + stats.frame_rx.stream;
        let pending = handling || needs.contains_key(&link.peer);
        let unused = usage.unused_for(frames, pending, Instant::now());
        if on_demand && unused >= self.unused_after() {
            tracing::debug!(peer = %link.peer, ?unused, "closing unused bulk connection");
            link.connection.close(code::UNUSED, b"");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_pending_requests_count_as_use() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut usage = Usage::since(start);
        let mut unused_for =
            |frames, pending, seconds| usage.unused_for(frames, pending, at(seconds)).as_secs();
        assert_eq!([unused_for(0, false, 3), unused_for(0, false, 5)], [3, 5]);
        assert_eq!([unused_for(7, false, 6), unused_for(7, false, 9)], [0, 3], "there was data");
        assert_eq!([unused_for(7, true, 60), unused_for(7, false, 61)], [0, 1], "a request was pending");
    }
}

//! Connections for bulk data in large clusters: made for a request, and ended when there was none for a while.
//!
//! The node that dialled ends one, and only if no request is open in either direction. A request of the peer that crosses
//! the end has not been read, so the peer repeats it on a connection that it dials. A peer that knows of fewer nodes, and
//! so wants a connection to each, also dials, and as its dialler keeps that one.

use std::collections::btree_map::Entry;
use std::time::Duration;

use quinn::{Connection, ConnectionError};
use tokio::time::{Instant, Interval, interval};

use super::Shared;
use super::link::{MAX_BULK_MESH, code};
use super::pool::Link;
use crate::checkpoint::NodeId;
use crate::transport::Lane;

/// How often the use of a connection is looked at before it ends.
const LOOKS: u32 = 4;

/// Says that a request needs a connection for bulk data, until it is dropped.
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
            // Nobody waits for this.
            false
        });
    }
}

/// When a connection was last used, as far as that was seen.
#[derive(Debug)]
pub(super) struct Usage {
    /// Frames with data of requests and answers until then. Pings and acknowledgements are none.
    frames: u64,
    last: Instant,
}

impl Usage {
    pub(super) fn since(now: Instant) -> Self {
        Self { frames: 0, last: now }
    }

    /// For how long the connection has not been used, now that it has carried so many `frames`. A `pending` request is use.
    fn unused_for(&mut self, frames: u64, pending: bool, now: Instant) -> Duration {
        if pending || frames != self.frames {
            *self = Self { frames, last: now };
        }
        now.duration_since(self.last)
    }
}

/// Whether the peer ended `connection` because it was unused. It has read no request that was open then.
pub(super) fn ended_unused(connection: &Connection) -> bool {
    matches!(
        connection.close_reason(),
        Some(ConnectionError::ApplicationClosed(close)) if close.error_code == code::UNUSED
    )
}

impl Shared {
    /// Whether connections for bulk data are made when there is some.
    pub(super) fn bulk_on_demand(&self) -> bool {
        !self.config.keeps_bulk && self.peers().len() > MAX_BULK_MESH
    }

    /// To be held by a request with bulk data from before it looks for a connection until its end.
    pub(super) fn need_bulk(&self, peer: NodeId) -> Need<'_> {
        self.bulk_needs.send_if_modified(|needs| {
            *needs.entry(peer).or_default() += 1;
            // If there is no connection, the request tells those who can make one.
            false
        });
        Need { shared: self, peer }
    }

    fn unused_after(&self) -> Duration {
        let quiet = || Lane::Bulk.idle_time(self.config.control_idle_timeout);
        self.config.bulk_unused_after.unwrap_or_else(quiet)
    }

    /// When to call [`Shared::end_unused`].
    pub(super) fn looks(&self) -> Interval {
        interval((self.unused_after() / LOOKS).max(Duration::from_millis(1)))
    }

    /// Ends a connection that this node dialled, if it was made on demand and has long been unused. `handling`: a request
    /// that came on it is.
    pub(super) fn end_unused(&self, link: &Link, usage: &mut Usage, handling: bool) {
        let on_demand = self.bulk_on_demand();
        // Held until the connection is closed, so that no request of this node begins on it.
        let needs = self.bulk_needs.borrow();
        let stats = link.connection.stats();
        let frames = stats.frame_tx.stream + stats.frame_rx.stream;
        let pending = handling || needs.contains_key(&link.peer);
        let unused = usage.unused_for(frames, pending, Instant::now());
        if on_demand && unused >= self.unused_after() {
            tracing::debug!(peer = %link.peer, ?unused, "connection for bulk data unused");
            link.connection.close(code::UNUSED, b"");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_pending_requests_are_use() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut usage = Usage::since(start);
        let mut unused_for =
            |frames, pending, seconds| usage.unused_for(frames, pending, at(seconds)).as_secs();
        assert_eq!([unused_for(0, false, 3), unused_for(0, false, 5)], [3, 5]);
        assert_eq!([unused_for(7, false, 6), unused_for(7, false, 9)], [0, 3], "there was data");
        assert_eq!([unused_for(7, true, 60), unused_for(7, false, 61)], [0, 1], "an answer was due");
    }
}

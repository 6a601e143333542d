//! Remembers when the cluster last had no quorum. This module does no I/O.
//!
//! Lease holders cannot report during an outage, and their hosts reconnect at different times after it. A
//! leader that took their silence for death would restart every job, although none had failed.

use std::time::Duration;

use tokio::time::Instant;

/// A shorter time without a leader is an ordinary election, which must not delay a failover.
const MIN_OUTAGE: Duration = Duration::from_secs(5);
/// How long lease holders have to report after an outage.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Outage {
    no_leader_since: Option<Instant>,
    last_seen: Option<Instant>,
}

impl Outage {
    /// Records this host's current view of the cluster.
    pub(super) fn observe(&mut self, has_leader: bool, now: Instant) {
        self.no_leader_since = (!has_leader).then(|| self.no_leader_since.unwrap_or(now));
        if self.is_ongoing(now) {
            self.record(now);
        }
    }

    pub(super) fn is_ongoing(&self, now: Instant) -> bool {
        self.no_leader_since.is_some_and(|since| now - since >= MIN_OUTAGE)
    }

    /// Records that there is certainly an outage.
    pub(super) fn record(&mut self, now: Instant) {
        self.last_seen = Some(now);
    }

    /// Returns whether an outage explains why a host is silent.
    pub(super) fn excuses_silence(&self, now: Instant) -> bool {
        self.last_seen.is_some_and(|seen| now - seen < GRACE)
    }
}

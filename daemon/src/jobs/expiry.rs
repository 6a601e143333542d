//! Decides when the lease of a silent host may pass to a standby. This module does no I/O.
//!
//! A wrong decision restarts a healthy trainer. It loses no stored checkpoint, because the token fences that trainer,
//! but it does lose the saves that are only on that host. So the leader waits for them as long as it would take to
//! redo them, which at most doubles the cost of the better choice (the ski rental problem).

use std::time::Duration;

use replication::NodeId;
use tokio::time::Instant;

use super::Lag;
use super::lease::Holder;

/// How long the first leader after a stop of all hosts waits for a holder's host. Hosts do not boot equally fast, and
/// that one may have a deferred checkpoint.
const COLD_START_GRACE: Duration = Duration::from_secs(15);
/// The time that a live host needs to report, in round trips between it and the leader.
const REPORT_ROUND_TRIPS: u32 = 6;

/// What redoing any work costs besides that work: a standby restores the checkpoint and starts its program.
const RESTART_TIME: Duration = Duration::from_secs(10);
/// The longest wait for the unreplicated saves of a silent host. It lets most machines reboot.
const MAX_LAG_GRACE: Duration = Duration::from_secs(300);

/// Every save is unreplicated for a moment, which is no reason to slow down a failover.
pub(super) fn delays_takeover(lag: Lag) -> bool {
    lag.age_s > 0
}

fn lag_grace(lag: Lag) -> Duration {
    Duration::from_secs(lag.work_s).saturating_add(RESTART_TIME).min(MAX_LAG_GRACE)
}

/// The previous leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Predecessor {
    pub(super) node: NodeId,
    /// When this host began to suspect it, if it ever did.
    pub(super) suspected_since: Option<Instant>,
}

/// What the leader knows about a holder's host.
#[derive(Debug, Clone, Copy)]
pub(super) struct HostContact {
    /// When its last report arrived.
    pub(super) reported: Option<Instant>,
    pub(super) round_trip: Duration,
    pub(super) is_connected: bool,
    /// The holder's lag when its host last reported one.
    pub(super) lag: Option<Lag>,
}

/// The lease timeouts of one leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expiry {
    pub(super) lease_timeout: Duration,
    pub(super) elected: Instant,
    pub(super) predecessor: Option<Predecessor>,
}

impl Expiry {
    /// Returns for how much longer `holder` counts as alive if its host stays silent.
    pub(super) fn time_left(&self, holder: Holder, contact: HostContact, now: Instant) -> Duration {
        let limit = self.lease_timeout.max(REPORT_ROUND_TRIPS * contact.round_trip);
        let mut allowed = match holder.timeout_ms {
            Some(own_ms) => limit.max(Duration::from_millis(own_ms)),
            None if contact.reported.is_some() => limit,
            None => self.first_report_timeout(holder.node, contact, limit),
        };
        if let Some(lag) = contact.lag.filter(|lag| holder.timeout_ms.is_none() && delays_takeover(*lag)) {
            allowed = allowed.max(lag_grace(lag));
        }
        if contact.reported.is_none() && self.predecessor.is_none() {
            allowed = allowed.max(COLD_START_GRACE);
        }
        allowed.saturating_sub(now - contact.reported.unwrap_or(self.elected))
    }

    /// A live host reports as soon as it learns of a new leader, so it gets only part of the lease's `limit`.
    fn first_report_timeout(&self, host: NodeId, contact: HostContact, limit: Duration) -> Duration {
        if !contact.is_connected {
            return Duration::ZERO;
        }
        let Some(predecessor) = self.predecessor.filter(|predecessor| predecessor.node == host) else {
            return limit / 2;
        };

        // If a suspicion led straight to this election, a majority that could reach each other has already waited
        // for that host in vain. Neither a transfer of leadership nor an outage of the whole network shows that.
        let grace = limit / 4;
        let has_failed = predecessor.suspected_since.is_some_and(|since| self.elected - since < grace);
        if has_failed { grace.min(REPORT_ROUND_TRIPS * contact.round_trip) } else { grace }
    }
}

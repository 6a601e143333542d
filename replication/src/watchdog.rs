//! Reports disk failures, and makes an aggregator step down if its disk stops responding. Such an aggregator
//! cannot acknowledge any write, but it still sends heartbeats, so no failure detector would replace it.
//!
//! An aggregator with a full disk does not step down: it still serves reads, and small writes often fit.
//! [`Watchdog`] holds the pure decision logic; [`run`] polls the disk and acts on it. Both apply to every
//! backend.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::event::{Observer, StoreEvent};
use crate::storage::{Backlog, Disk};
use crate::store::CheckpointStore;

/// How many times the disk is checked during one timeout period.
const CHECKS_PER_TIMEOUT: u32 = 8;

/// Assumed write speed of a slow but working disk, in bytes per millisecond. The timeout is extended by the
/// time that the queued bytes take at this speed.
const SLOWEST_BYTES_PER_MS: u64 = 1000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Condition {
    #[default]
    Healthy,
    Full,
    Unresponsive,
}

#[derive(Debug)]
struct Watchdog {
    /// How long a small write may take before the disk counts as unresponsive.
    timeout: Duration,
    condition: Condition,
    /// Whether this node has stepped down because of its disk. It steps down only once per outage, because
    /// the other nodes' disks may be just as slow.
    stepped_down: bool,
}

impl Watchdog {
    fn new(timeout: Duration) -> Self {
        Self { timeout, condition: Condition::Healthy, stepped_down: false }
    }

    /// Updates the disk's condition from `backlog`, the writes that are waiting at the time `now`. Returns
    /// the new condition if it has changed.
    fn check(&mut self, backlog: Backlog, now: Instant) -> Option<Condition> {
        let Backlog { full, since, bytes } = backlog;
        let timeout = self.timeout + Duration::from_millis(bytes / SLOWEST_BYTES_PER_MS);
        let condition = if full {
            Condition::Full
        } else if since.is_some_and(|since| now.saturating_duration_since(since) >= timeout) {
            Condition::Unresponsive
        } else {
            Condition::Healthy
        };
        self.stepped_down &= condition == Condition::Unresponsive;
        (std::mem::replace(&mut self.condition, condition) != condition).then_some(condition)
    }

    fn should_step_down(&self) -> bool {
        self.condition == Condition::Unresponsive && !self.stepped_down
    }
}

/// Watches `disk` until it is closed or `store` is dropped. `timeout` is the store's write timeout.
pub(crate) async fn run(
    disk: Disk,
    store: Weak<dyn CheckpointStore>,
    observer: Arc<dyn Observer>,
    timeout: Duration,
) {
    let mut watchdog = Watchdog::new(timeout);
    while let Some(backlog) = disk.backlog() {
        if let Some(condition) = watchdog.check(backlog, Instant::now()) {
            let file = disk.file();
            let trouble = match condition {
                Condition::Healthy => None,
                Condition::Full => Some(format!("the disk of {file} is full: free some space")),
                Condition::Unresponsive => {
                    Some(format!("the disk of {file} does not respond: check the device"))
                }
            };
            observer.observe(StoreEvent::Disk { trouble });
        }
        let Some(store) = store.upgrade() else { return };
        if watchdog.should_step_down() {
            // Stepping down fails if this node is not the aggregator, or if there is no successor yet. It is
            // then retried at the next check.
            watchdog.stepped_down = store.step_down(None).await.is_ok();
        }
        drop(store);
        tokio::time::sleep(timeout / CHECKS_PER_TIMEOUT).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_disk_makes_its_node_step_down_once() {
        let begin = Instant::now();
        let at = |s| begin + Duration::from_secs(s);
        let pending = |bytes| Backlog { full: false, since: Some(begin), bytes };
        let mut watchdog = Watchdog::new(Duration::from_secs(10));
        assert_eq!((watchdog.check(pending(0), at(9)), watchdog.should_step_down()), (None, false));
        assert_eq!(watchdog.check(pending(5_000_000), at(14)), None, "large writes take longer");
        assert_eq!(watchdog.check(pending(0), at(14)), Some(Condition::Unresponsive));
        assert!(watchdog.should_step_down());
        watchdog.stepped_down = true;
        assert_eq!((watchdog.check(pending(0), at(30)), watchdog.should_step_down()), (None, false));
        assert_eq!(watchdog.check(Backlog::default(), at(31)), Some(Condition::Healthy));
        assert_eq!(watchdog.check(pending(0), at(50)), Some(Condition::Unresponsive));
        assert!(watchdog.should_step_down());
    }

    #[test]
    fn a_full_disk_is_reported_at_once_and_its_node_stays_aggregator() {
        let full = Backlog { full: true, since: Some(Instant::now()), bytes: 0 };
        let mut watchdog = Watchdog::new(Duration::ZERO);
        assert_eq!(watchdog.check(full, Instant::now()), Some(Condition::Full));
        assert!(!watchdog.should_step_down());
        assert_eq!(watchdog.check(full, Instant::now()), None);
    }
}

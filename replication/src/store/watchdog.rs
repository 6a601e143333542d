//! Watches a node's disk. It stops the node after a write error, reports a disk that refuses writes or does
//! not respond, and makes an aggregator with such a disk step down. That aggregator cannot acknowledge any
//! write, but it still sends heartbeats, so no failure detector would replace it.
//!
//! An aggregator with a full disk does not step down: it still serves reads, and small writes often fit.
//! [`Watchdog`] holds the pure decision logic; [`run`] polls the disk and acts on it. Both apply to every
//! backend.

use std::sync::Weak;
use std::time::Duration;

use storage::{Backlog, Disk, StorageError};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::checkpoint_store::CheckpointStore;
use crate::event::StoreEvent;
use crate::protocol::Context;

/// How many times the disk is checked during one timeout period.
const CHECKS_PER_TIMEOUT: u32 = 8;

/// Assumed write speed of a slow but working disk, in bytes per millisecond.
const SLOWEST_BYTES_PER_MS: u64 = 1000;

/// How many timeout periods a write may wait for a device that is busy with other writes, such as those of a
/// trainer that saves its model to the same SD card.
const BUSY_TIMEOUTS: u32 = 24;

/// For how many timeout periods a disk must work before its outage counts as over.
const RECOVERY_TIMEOUTS: u32 = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Condition {
    #[default]
    Healthy,
    Refusing(StorageError),
    Unresponsive,
}

#[derive(Debug)]
struct Watchdog {
    /// How long the disk may complete nothing before it counts as unresponsive.
    timeout: Duration,
    condition: Condition,
    /// The device's count of completed writes.
    device_writes: Option<u64>,
    /// When that count last changed.
    device_wrote_at: Instant,
    /// Whether the last check found the disk working on a write that takes long.
    is_slow: bool,
    /// The last time that the disk was found unusable.
    unusable_at: Instant,
    leadership: Leadership,
}

/// How far this node has got with stepping down in the current outage. It steps down only once per outage,
/// because the other nodes' disks may have the same problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leadership {
    Untouched,
    SteppingDown,
    Passed,
}

impl Watchdog {
    fn new(timeout: Duration, now: Instant) -> Self {
        Self {
            timeout,
            condition: Condition::Healthy,
            device_writes: None,
            device_wrote_at: now,
            is_slow: false,
            unusable_at: now,
            leadership: Leadership::Untouched,
        }
    }

    /// Updates the disk's condition from `backlog`, the writes that are waiting at the time `now`. Returns
    /// whether the condition has changed.
    fn check(&mut self, backlog: Backlog, now: Instant) -> bool {
        let Backlog { refusal, since, bytes, device_writes } = backlog;
        let has_moved = self.device_writes.zip(device_writes).is_some_and(|(before, after)| before != after);
        if self.device_writes != device_writes {
            self.device_writes = device_writes;
            self.device_wrote_at = now;
        }

        let waited = since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        let writing = Duration::from_millis(bytes / SLOWEST_BYTES_PER_MS);
        // A sync shows no progress until it returns. The device's counter tells a slow disk from a hung one.
        // Without that counter, assume that the disk is working for as long as its backlog could take.
        let (is_working, allowance) = match device_writes {
            Some(_) if now - self.device_wrote_at >= self.timeout => (false, Duration::ZERO),
            Some(_) => (has_moved, writing + self.timeout * BUSY_TIMEOUTS),
            None => (waited < writing, writing),
        };
        self.is_slow = is_working && waited >= self.timeout / CHECKS_PER_TIMEOUT;

        let condition = match refusal {
            // Writes that wait for space are pending too, so check this first.
            Some(error) => Condition::Refusing(error),
            None if since.is_some() && waited >= self.timeout + allowance => Condition::Unresponsive,
            None => Condition::Healthy,
        };
        let has_changed = std::mem::replace(&mut self.condition, condition) != self.condition;

        if self.is_unusable() {
            self.unusable_at = now;
        }
        if now - self.unusable_at > self.timeout * RECOVERY_TIMEOUTS {
            self.leadership = Leadership::Untouched;
        }
        has_changed
    }

    fn is_unusable(&self) -> bool {
        !matches!(self.condition, Condition::Healthy | Condition::Refusing(StorageError::Full { .. }))
    }

    /// `leads` says whether this node is the aggregator, and is `None` while there is none.
    fn should_step_down(&mut self, leads: Option<bool>) -> bool {
        let must = leads == Some(true) && self.is_unusable();
        self.leadership = match self.leadership {
            Leadership::Untouched if must => Leadership::SteppingDown,
            Leadership::SteppingDown if leads == Some(false) => Leadership::Passed,
            unchanged => unchanged,
        };
        must && self.leadership == Leadership::SteppingDown
    }
}

/// Watches `disk` until it is closed or `store` is dropped. A disk counts as unresponsive after half of the put
/// timeout, so that a successor can take over before the write fails.
pub(super) async fn run(context: Context, disk: Disk, store: Weak<impl CheckpointStore>) {
    let node = context.local();
    let put_timeout = Duration::from_millis(context.config.min_put_timeout_ms);
    // Keep nothing else of the context, so that dropping the store releases its disk.
    let observer = context.observer.clone();
    let supervisor = context.supervisor.clone();
    drop(context);

    let mut watchdog = Watchdog::new(put_timeout / 2, Instant::now());
    let mut stepping_down = JoinSet::new();
    while let Some((backlog, store)) = disk.backlog().zip(store.upgrade()) {
        if let Some(error) = disk.failure() {
            return supervisor.fail(&error.to_string());
        }
        if watchdog.check(backlog, Instant::now()) {
            let trouble = match &watchdog.condition {
                Condition::Healthy => None,
                Condition::Refusing(error) => Some(error.to_string()),
                Condition::Unresponsive => {
                    Some(format!("the disk of {} does not respond: check the device", disk.file()))
                }
            };
            supervisor.disk().trouble.clone_from(&trouble);
            observer.observe(StoreEvent::Disk { trouble });
        }
        supervisor.disk().progress += u64::from(watchdog.is_slow);

        let leads = store.aggregator().borrow().map(|epoch| epoch.node == node);
        while stepping_down.try_join_next().is_some() {}
        if watchdog.should_step_down(leads) && stepping_down.is_empty() {
            // This fails if there is no successor yet, and is then retried. It runs in its own task, because
            // it may wait for the disk.
            stepping_down.spawn(async move { store.step_down(None).await });
        } else {
            drop(store);
        }

        tokio::time::sleep(watchdog.timeout / CHECKS_PER_TIMEOUT).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Returns after how many seconds a pending write of `bytes` makes the disk count as unresponsive.
    /// `device_writes` gives the device's counter for each second.
    fn unresponsive_after(bytes: u64, device_writes: fn(u64) -> Option<u64>) -> Option<u64> {
        let begin = Instant::now();
        let mut watchdog = Watchdog::new(TIMEOUT, begin);
        (0..1000).find(|s| {
            let device_writes = device_writes(*s);
            let backlog = Backlog { since: Some(begin), bytes, device_writes, ..Backlog::default() };
            watchdog.check(backlog, begin + Duration::from_secs(*s))
        })
    }

    #[test]
    fn a_slow_disk_is_not_mistaken_for_a_hung_one() {
        assert_eq!(unresponsive_after(32_000_000, |_| Some(7)), Some(5), "the device completes nothing");
        assert_eq!(unresponsive_after(32_000_000, |s| Some(s.min(20))), Some(25), "it stops half way");
        assert_eq!(unresponsive_after(32_000_000, Some), Some(157), "it never gets to this write");
        assert_eq!(unresponsive_after(32_000_000, |_| None), Some(37), "it has no counter");
        assert_eq!(unresponsive_after(0, |_| None), Some(5));
    }

    #[test]
    fn an_unresponsive_disk_makes_its_node_step_down_once_per_outage() {
        let begin = Instant::now();
        let mut watchdog = Watchdog::new(TIMEOUT, begin);
        let mut steps_down = |s, hangs: bool| {
            let backlog = Backlog { since: hangs.then_some(begin), ..Backlog::default() };
            watchdog.check(backlog, begin + Duration::from_secs(s));
            // Another node takes over, and leadership returns before the next check.
            let should = watchdog.should_step_down(Some(true));
            assert!(!watchdog.should_step_down(Some(false)));
            should
        };
        assert!(!steps_down(4, true) && steps_down(5, true) && !steps_down(30, true));
        assert!(!steps_down(31, false) && !steps_down(40, true), "one completed write is no recovery");
        assert!(!steps_down(61, false) && steps_down(70, true));
    }

    #[test]
    fn a_full_disk_is_reported_at_once_and_its_node_stays_aggregator() {
        let now = Instant::now();
        let refusal = Some(StorageError::Full { file: String::new() });
        let full = Backlog { refusal, since: Some(now), ..Backlog::default() };
        let mut watchdog = Watchdog::new(Duration::ZERO, now);
        assert!(watchdog.check(full.clone(), now) && !watchdog.should_step_down(Some(true)));
        assert!(!watchdog.check(full, now));
    }
}

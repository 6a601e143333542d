//! Remembers since when the store has suspected a leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use support::Epoch;
use tokio::time::Instant;

use crate::event::{Observer, StoreEvent};

/// Consecutive suspicions of one leader. A store repeats its suspicion whenever an election fails.
#[derive(Clone, Copy)]
struct Streak {
    epoch: Epoch,
    first: Instant,
    last: Instant,
}

/// An observer that records suspicions, and passes all events on.
pub(super) struct Suspicions {
    next: Arc<dyn Observer>,
    /// A longer time without a suspicion ends a streak.
    max_gap: Duration,
    streak: Mutex<Option<Streak>>,
}

impl Suspicions {
    pub(super) fn new(next: Arc<dyn Observer>, election_timeout: Duration) -> Self {
        Self { next, max_gap: 2 * election_timeout, streak: Mutex::default() }
    }

    pub(super) fn since(&self, epoch: Epoch) -> Option<Instant> {
        let streak = *self.streak.lock();
        streak.filter(|streak| streak.epoch == epoch).map(|streak| streak.first)
    }
}

impl Observer for Suspicions {
    fn observe(&self, event: StoreEvent) {
        if let StoreEvent::Suspected { epoch: Some(epoch), .. } = event {
            let now = Instant::now();
            let mut streak = self.streak.lock();
            let ongoing = streak.filter(|streak| streak.epoch == epoch && now - streak.last <= self.max_gap);
            *streak = Some(Streak { epoch, first: ongoing.map_or(now, |streak| streak.first), last: now });
        }
        self.next.observe(event);
    }
}

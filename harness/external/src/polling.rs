//! Decides when a node asks for the lease again, and measures how long it waited for an old lease. No I/O.
//!
//! Polling costs traffic while all is well, and time during a failover. So it is frequent only while the system
//! fails, has just recovered, or has no holder.

use std::time::Duration;

use tokio::time::Instant;

/// The pause between requests during a failover.
const FAILOVER_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Polling {
    interval: Duration,
    /// Since when the system has answered every request promptly, or `None` if the last one failed.
    available_since: Option<Instant>,
}

impl Polling {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, available_since: None }
    }

    /// Records a failed request, and returns the time of the next one.
    pub(crate) fn failed(&mut self, now: Instant) -> Instant {
        self.available_since = None;
        now + FAILOVER_PAUSE
    }

    /// Records an answer, and returns the time of the next request.
    pub(crate) fn answered(&mut self, asked_at: Instant, has_holder: bool, now: Instant) -> Instant {
        // Many systems block a request during their election, instead of failing it.
        let was_blocked = now - asked_at > 2 * self.interval;
        let since = self.available_since.filter(|_| !was_blocked).unwrap_or(now);
        self.available_since = Some(since);

        let is_settled = has_holder && now - since >= self.interval;
        if is_settled { asked_at + self.interval } else { now + FAILOVER_PAUSE }
    }

    /// Returns for how long the system had been available at `time`.
    pub(crate) fn available_for(&self, time: Instant) -> Duration {
        self.available_since.map_or(Duration::ZERO, |since| time - since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_speeds_up_polling_and_does_not_count_as_waiting_for_the_lease() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut polling = Polling::new(Duration::from_millis(250));
        polling.answered(at(0), true, at(0));
        assert_eq!(polling.answered(at(300), true, at(302)), at(550));
        assert_eq!(polling.answered(at(550), false, at(552)), at(562));

        // An election blocks a request.
        assert_eq!(polling.answered(at(600), true, at(1900)), at(1910));
        assert_eq!(polling.available_for(at(600)), Duration::ZERO);
        assert_eq!(polling.answered(at(2200), true, at(2202)), at(2450));
        assert_eq!(polling.available_for(at(2200)), Duration::from_millis(300));

        assert_eq!(polling.failed(at(2500)), at(2510));
        assert_eq!(polling.answered(at(2510), true, at(2512)), at(2522));
        assert_eq!(polling.available_for(at(2510)), Duration::ZERO);
    }
}

//! Counts the recent failures of the command, like the start limit of systemd. This module does no I/O.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct Failures {
    window: Duration,
    /// The time of each failure, and the job's newest round at that time.
    counted: Vec<(Instant, Option<u64>)>,
}

impl Failures {
    pub(super) fn new(window: Duration) -> Self {
        Self { window, counted: Vec::new() }
    }

    /// Records a failure at which the job's newest round is `round`, and returns how many failures count now.
    pub(super) fn record(&mut self, round: Option<u64>, now: Instant) -> usize {
        // Time alone must not excuse a failure, or a command that hangs for hours would start for ever.
        self.counted.retain(|(failed_at, round_then)| now < *failed_at + self.window || *round_then == round);
        self.counted.push((now, round));
        self.counted.len()
    }
}

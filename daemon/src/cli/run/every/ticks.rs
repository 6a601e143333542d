//! Records the changes of a small file that *ticks*: it changes several times between two checkpoints, as a server's
//! database does. This module does no I/O.

use std::ops::Range;
use std::time::Duration;

/// A file ticks if it changes so often, with at least this much time between two ticks.
const TICKS: usize = 4;
const MIN_TICK: Duration = Duration::from_millis(500);
const MAX_SILENCES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Ticks {
    /// Oldest first.
    last: Vec<Duration>,
    changed: Duration,
    /// The times between two changes that are longer than all later ones, oldest first.
    silences: Vec<Range<Duration>>,
}

impl Ticks {
    pub(super) fn record(&mut self, at: Duration) {
        self.silences.retain(|silence| silence.end - silence.start > at - self.changed);
        self.silences.truncate(MAX_SILENCES - 1);
        self.silences.push(self.changed..at);
        self.changed = at;

        if self.last.last().is_none_or(|last| at >= *last + MIN_TICK) {
            self.last.push(at);
            self.last.drain(..self.last.len().saturating_sub(TICKS));
        }
    }

    /// Returns the time from the oldest of the last ticks to the last change, if the file has ticked.
    pub(super) fn span(&self) -> Option<Range<Duration>> {
        (self.last.len() == TICKS).then(|| self.last[0]..self.changed)
    }

    /// Returns whether the file was never silent for half of the `lap`.
    pub(super) fn fills(&self, lap: &Range<Duration>) -> bool {
        let within = |silence: &Range<Duration>| silence.end.saturating_sub(silence.start.max(lap.start));
        let longest = self.silences.iter().chain([&(self.changed..lap.end)]).map(within).max();
        longest < Some((lap.end - lap.start) / 2)
    }
}

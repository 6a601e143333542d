//! Learns from a program's pauses between writes how long it must have paused before its checkpoint is whole. This
//! module does no I/O.
//!
//! A program also pauses between the files of one checkpoint, but it pauses longer while it trains.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::cycle::Cycle;
use super::laps::nearly;

/// A shorter pause is none.
pub(super) const SHORT_REST: Duration = Duration::from_millis(100);
/// A program that pauses only to train has finished its checkpoint after this long.
pub(super) const REST: Duration = Duration::from_secs(1);
/// No longer rest is required, unless the interval of saves is longer.
const MAX_REST: Duration = Duration::from_secs(60);
/// A program's start may take far longer than its later pauses. It counts as a pause within these limits.
const MIN_START: Duration = Duration::from_millis(1334);
const MAX_START: Duration = Duration::from_secs(10);
const SHORT_MEMORY: Duration = Duration::from_secs(5);
const LONG_MEMORY: Duration = Duration::from_secs(20);
const MAX_PAUSES: usize = 256;

/// What makes a pause so old that no other one of its length is expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Aging {
    /// Only later pauses do, so that a long write does not.
    ByPauses,
    /// Writing does too, so that files that are always busy come to require no rest.
    ByTime,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    length: Duration,
    /// The value of [`Pauses::age`] at which it stops being expected.
    expires: Duration,
    begun_at: Instant,
    /// Whether it is the start, or clearly longer than every pause since.
    is_record: bool,
}

#[derive(Debug)]
pub(super) struct Pauses {
    aging: Aging,
    every: Duration,
    /// When the last change was seen, or else when the program started.
    pub(super) changed_at: Instant,
    /// The look before that one. The change happened between the two.
    pub(super) changed_after: Instant,
    /// For how long the files are known to have been unchanged since.
    pub(super) rest: Duration,
    age: Duration,
    start: Option<Pause>,
    /// Oldest first.
    past: VecDeque<Pause>,
    /// The longest pause so far, without the start.
    longest: Duration,
    lost_file_at: Option<Instant>,
}

pub(super) fn max_rest(every: Duration) -> Duration {
    every.max(MAX_REST)
}

impl Pauses {
    pub(super) fn new(aging: Aging, every: Duration, now: Instant) -> Self {
        let zero = Duration::ZERO;
        Self {
            aging,
            every,
            changed_at: now,
            changed_after: now,
            rest: zero,
            age: zero,
            start: None,
            past: VecDeque::new(),
            longest: zero,
            lost_file_at: None,
        }
    }

    /// Learns from the files that have been written, after a change.
    pub(super) fn observe_cycle(&mut self, cycle: &Cycle) {
        // A record pause that a whole checkpoint has not repeated was a wait, as for a server's clients.
        for pause in self.start.iter_mut().chain(&mut self.past) {
            if pause.is_record && pause.expires > self.age && cycle.has_repeated(pause.begun_at) {
                pause.expires = Duration::ZERO;
            }
        }
    }

    /// Records that a file is no longer observed. What were long pauses with it may be short ones without it.
    pub(super) fn lose_file(&mut self, now: Instant) {
        self.lost_file_at = Some(now);
    }

    /// Records a change that ends a pause of a kind which no save should wait for.
    pub(super) fn interrupt(&mut self, now: Instant) {
        let changed_after = self.changed_at + self.rest;
        let length = std::mem::take(&mut self.rest);
        if self.aging == Aging::ByPauses {
            self.age += length;
        }
        self.observe(true, false, now);
        self.changed_after = changed_after;
    }

    /// A pause that `is_inside` a checkpoint is none to wait for, however long it was.
    pub(super) fn observe(&mut self, has_changed: bool, is_inside: bool, now: Instant) {
        if has_changed && is_inside && self.rest >= self.long() {
            return self.interrupt(now);
        }

        let elapsed = now - self.changed_at;
        if !has_changed {
            self.rest = elapsed;
            return;
        }

        self.changed_after = self.changed_at + self.rest;
        let begun_at = std::mem::replace(&mut self.changed_at, now);
        let length = std::mem::take(&mut self.rest);
        let (aged, min_memory) = match self.aging {
            Aging::ByPauses => (length, LONG_MEMORY),
            Aging::ByTime => (elapsed, SHORT_MEMORY),
        };
        self.age += aged;

        if self.start.is_none() {
            let length = length.clamp(MIN_START, MAX_START.max(self.every));
            let expires = self.age + length.max(SHORT_MEMORY);
            self.start = Some(Pause { length, expires, begun_at, is_record: true });
        } else if length >= SHORT_REST {
            let is_record = nearly(length) > self.longest;
            self.longest = self.longest.max(length);
            let memory = min_memory.max(2 * length.min(max_rest(self.every)));
            self.past.push_back(Pause { length, expires: self.age + memory, begun_at, is_record });
            self.past.drain(..self.past.len().saturating_sub(MAX_PAUSES));
        }
    }

    /// Returns the length from which a pause is one of the longest.
    fn long(&self) -> Duration {
        let expected = self.start.iter().chain(&self.past).filter(|pause| pause.expires > self.age);
        nearly(expected.map(|pause| pause.length).max().unwrap_or_default())
    }

    /// Returns how long the files must have rested for the present pause to count as one of the longest.
    pub(super) fn required_rest(&self) -> Duration {
        let long = self.long();
        let limit = long.min(max_rest(self.every));

        // Between two long pauses lies a whole checkpoint, which has shown how long the short ones are.
        let is_current = |pause: &&Pause| Some(pause.begun_at) > self.lost_file_at;
        let lengths = || self.past.iter().filter(is_current).map(|pause| pause.length);
        if lengths().filter(|length| *length >= long).nth(1).is_none() {
            return limit;
        }
        let longest_short = lengths().filter(|length| *length < long).max().unwrap_or_default();
        limit.min(REST.max(2 * longest_short))
    }
}

//! Tells from a program's past checkpoints whether its present one still lacks a file. This module does no I/O.
//!
//! A *lap* leads from one write of a [series](super::series) to its next. The series that are written as often are its
//! *companions*, and make up a checkpoint with it. One pause of each lap is the training, and the others lie inside the
//! checkpoint. All durations are values of [`Write::rested`].

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::series::{LAST_WRITES, Series, Write};

/// So many writes of a series show which others accompany it.
const RECENT_WRITES: usize = 4;
/// Writes that follow each other faster are parts of one checkpoint.
const MIN_TRAINING: Duration = Duration::from_millis(500);

/// Returns the length from which a pause is of the same kind as the `longest`.
pub(super) fn nearly(longest: Duration) -> Duration {
    longest * 3 / 4
}

pub(super) fn length(pause: &Range<Duration>) -> Duration {
    pause.end - pause.start
}

pub(super) fn pauses_between(moments: &BTreeSet<Duration>) -> impl Iterator<Item = Range<Duration>> {
    moments.iter().zip(moments.iter().skip(1)).map(|(start, end)| *start..*end)
}

fn moments<'a>(series: impl Iterator<Item = &'a [Write]>) -> BTreeSet<Duration> {
    series.flatten().map(|write| write.rested).collect()
}

fn last(writes: &[Write], count: usize) -> &[Write] {
    &writes[writes.len().saturating_sub(count)..]
}

/// Returns the `writes` that began with `first` or later.
fn since<'a>(writes: &'a [Write], first: &Write) -> &'a [Write] {
    &writes[writes.partition_point(|write| write.begun_at < first.begun_at)..]
}

fn is_small(writes: &[Write]) -> bool {
    writes.iter().all(Write::is_small)
}

/// The laps of a series with at least two writes.
pub(super) struct Laps<'a> {
    series: &'a Series,
    recent: &'a [Write],
}

impl<'a> Laps<'a> {
    pub(super) fn of(series: &'a Series) -> Self {
        Self { series, recent: last(series, RECENT_WRITES) }
    }

    fn recent_of<'s>(&self, other: &'s Series) -> &'s [Write] {
        since(other, &self.recent[0])
    }

    /// Returns the length of the longest recent lap.
    pub(super) fn longest(&self) -> Duration {
        self.recent
            .array_windows()
            .map(|[first, second]| second.rested - first.rested)
            .max()
            .unwrap_or_default()
    }

    pub(super) fn is_companion(&self, other: &Series) -> bool {
        let recent = self.recent_of(other);
        let Some(first) = recent.first() else { return false };
        // A program may write a file at its start, without the others.
        let has_first = self.recent.len() == self.series.len();
        let has_missed_first = has_first && first.begun_at >= self.recent[1].begun_at;
        let min = self.recent.len() - 1 - usize::from(has_missed_first);
        (min..=self.recent.len()).contains(&recent.len())
    }

    /// Returns how long to wait, if one of `all` series is still to follow the last write of this one.
    pub(super) fn expect_file(&self, all: &[Series], patience: Duration) -> Option<Range<Duration>> {
        let (companions, strangers): (Vec<_>, Vec<_>) =
            all.iter().partition(|other| self.is_companion(other));
        // Small strangers, such as metrics, would cut up the training pauses.
        let large_strangers = strangers.into_iter().filter(|other| !is_small(other));
        let moments = moments(large_strangers.chain(companions.clone()).map(|other| self.recent_of(other)));
        let training = self.shortest_training(&moments).filter(|training| *training >= MIN_TRAINING)?;
        let long = nearly(training);
        let long_pauses: Vec<_> = pauses_between(&moments).filter(|pause| length(pause) >= long).collect();

        let (mut in_turn, others): (Vec<_>, Vec<_>) =
            companions.into_iter().partition(|other| self.takes_turns_with(other));
        in_turn.push(self.series);
        let written = self.series.last()?;
        let previous_end = last_of_checkpoint(&in_turn, training)?.iter().rfind(|write| *write < written);
        let lacks_file = in_turn.iter().any(|other| other.last() <= previous_end)
            || others.iter().any(|other| self.is_missing(other, &long_pauses));

        lacks_file.then(|| written.rested..written.rested + long.max(patience))
    }

    /// An evaluation may be longer than the training in some laps, so this is the shortest of their longest pauses.
    fn shortest_training(&self, moments: &BTreeSet<Duration>) -> Option<Duration> {
        let longest = |[first, second]: &[Write; 2]| {
            let lap = moments.range(first.rested..=second.rested).copied().collect();
            pauses_between(&lap).map(|pause| length(&pause)).max()
        };
        self.recent.array_windows().map(longest).min()?
    }

    /// Returns whether the `other` series was written once in each lap since its first write, and after a pause.
    fn takes_turns_with(&self, other: &Series) -> bool {
        let has_turn = |[first, second]: &[Write; 2]| {
            let lap = first.rested + MIN_TRAINING..second.rested;
            since(other, first).iter().filter(|write| lap.contains(&write.rested)).count() == 1
        };
        let mut laps =
            last(self.series, LAST_WRITES).array_windows().filter(|[_, second]| other[0] < *second);
        laps.next().is_some_and(has_turn) && laps.all(has_turn)
    }

    /// Returns whether the `other` series has followed this one within an earlier checkpoint, but not within the last.
    fn is_missing(&self, other: &Series, long_pauses: &[Range<Duration>]) -> bool {
        let checkpoint = |write: &Write| long_pauses.partition_point(|pause| pause.end <= write.rested);
        let follows = |other: &Write| {
            let precedes =
                |own: &Write| own.begun_at <= other.begun_at && checkpoint(own) == checkpoint(other);
            !self.recent.contains(other) && self.recent.iter().any(precedes)
        };
        let is_behind = other.last().map(checkpoint) < self.series.last().map(checkpoint);
        is_behind && self.recent_of(other).iter().any(follows)
    }
}

/// Returns which of the series that are written `in_turn` is followed by the training. That is usually the longest
/// pause. Where the pauses are nearly equal, the order of the program's first checkpoint decides.
fn last_of_checkpoint<'a>(in_turn: &[&'a Series], training: Duration) -> Option<&'a Series> {
    let moments = moments(in_turn.iter().map(|series| last(series, LAST_WRITES)));
    let laps = in_turn.iter().map(|series| series.len()).min()?.min(LAST_WRITES - 1);
    let pause_after = |series: &Series| Typical::pause_after(series, &moments, laps);
    let by_pauses = in_turn.iter().max_by_key(|series| pause_after(series).median)?;

    // An earlier write is from the program's start, because it cannot have followed any training.
    let first_write = |series: &'a Series| series.iter().find(|write| write.rested >= training / 2);
    let by_order = in_turn.iter().max_by_key(|series| first_write(series))?;

    let is_tie = pause_after(by_order).is_nearly(pause_after(by_pauses));
    Some(if is_tie { by_order } else { by_pauses })
}

#[derive(Clone, Copy)]
struct Typical {
    median: Duration,
    mean: Duration,
}

impl Typical {
    /// Describes the pauses from the last writes of the `series` to the next of the `moments`.
    fn pause_after(series: &Series, moments: &BTreeSet<Duration>, laps: usize) -> Self {
        let pause = |write: &Write| Some(*moments.range(write.rested..).nth(1)? - write.rested);
        let mut pauses: Vec<Duration> = series.iter().rev().filter_map(pause).take(laps).collect();
        pauses.sort_unstable();
        // Just below the middle, because every other pause may have an evaluation.
        let median = pauses.get(pauses.len().saturating_sub(2) / 2).copied().unwrap_or_default();
        let mean = pauses.iter().sum::<Duration>().checked_div(pauses.len() as u32).unwrap_or_default();
        Self { median, mean }
    }

    fn is_nearly(self, longest: Self) -> bool {
        self.median >= nearly(longest.median) && self.mean >= nearly(longest.mean)
    }
}

//! Tells from a program's past checkpoints whether its present one still lacks a file. This module does no I/O.
//!
//! A *lap* leads from one write of a [series](super::series) to its next. The series that are written as often are its
//! *companions*, and make up a checkpoint with it. One pause of each lap is the training, and the others lie inside the
//! checkpoint. All durations are values of [`Write::rested`].

use std::collections::{BTreeMap, BTreeSet};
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

fn longest_pause([first, second]: &[Write; 2], moments: &BTreeSet<Duration>) -> Option<Range<Duration>> {
    let lap = moments.range(first.rested..=second.rested).copied().collect();
    pauses_between(&lap).max_by_key(length)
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
        let recent = moments(large_strangers.chain(companions.clone()).map(|other| self.recent_of(other)));
        let training = self.shortest_training(&recent).filter(|training| *training >= MIN_TRAINING)?;
        let long = nearly(training);
        let long_pauses: Vec<_> = pauses_between(&recent).filter(|pause| length(pause) >= long).collect();

        let (in_turn, others): (Vec<_>, Vec<_>) =
            companions.into_iter().partition(|other| self.takes_turns_with(other));
        let is_missing = |other: &&Series| self.is_missing(other, &long_pauses);
        let lacks_file = others.iter().any(is_missing)
            || self.lacks_turn(&in_turn).unwrap_or_else(|| in_turn.iter().any(is_missing));

        let written = self.series.last()?;
        lacks_file.then(|| written.rested..written.rested + long.max(patience))
    }

    /// An evaluation may be longer than the training in some laps, so this is the shortest of their longest pauses.
    fn shortest_training(&self, moments: &BTreeSet<Duration>) -> Option<Duration> {
        self.recent.array_windows().map(|lap| longest_pause(lap, moments).as_ref().map(length)).min()?
    }

    /// Returns whether the `other` series was written once in each lap since its first write, and after a pause.
    fn takes_turns_with(&self, other: &Series) -> bool {
        let has_turn = |[first, second]: &[Write; 2]| {
            let lap = first.rested + MIN_TRAINING..second.rested;
            since(other, first).iter().filter(|write| lap.contains(&write.rested)).count() == 1
        };
        // A program may write all of its files at its start, without the pauses of a checkpoint.
        let is_start = |lap: &&[Write; 2]| lap[0] <= other[0] && !has_turn(lap);
        let laps = last(self.series, LAST_WRITES).array_windows().filter(|[_, second]| other[0] < *second);
        let mut laps = laps.skip_while(is_start);
        laps.next().is_some_and(has_turn) && laps.all(has_turn)
    }

    /// Returns whether one of the series that are written `in_turn` with this one is still to come. Returns `None` if the
    /// laps do not tell which of them ends the checkpoint.
    fn lacks_turn(&self, in_turn: &[&Series]) -> Option<bool> {
        let votes = Votes::of(&[in_turn, &[self.series]].concat());
        let own = votes.after(self.series);
        let last_of_checkpoint = in_turn.iter().max_by_key(|other| votes.after(other))?;
        if own >= votes.after(last_of_checkpoint) {
            // A long evaluation in every other checkpoint can be ahead by one lap of each series.
            let is_clear = 2 * own > votes.total() + in_turn.len() + 1;
            return is_clear.then_some(false);
        }

        let previous_end = last_of_checkpoint.iter().rfind(|write| Some(*write) < self.series.last());
        Some(in_turn.iter().any(|other| other.last() <= previous_end))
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

/// Each lap votes for its longest pause as the training. The votes are counted by the pause's start.
///
/// The order of the first writes has no vote, because a program may also write its last file after a slow start.
struct Votes(BTreeMap<Duration, usize>);

impl Votes {
    /// The laps of `all` series vote, so that these agree on the last one, and do not wait for each other.
    fn of(all: &[&Series]) -> Self {
        let writes = || all.iter().map(|series| last(series, LAST_WRITES));
        let moments = moments(writes());
        let latest_debut = all.iter().map(|series| &series[0]).max();
        let laps = writes().flat_map(<[_]>::array_windows).filter(|[_, second]| Some(second) > latest_debut);

        let mut votes = BTreeMap::new();
        for pause in laps.filter_map(|lap| longest_pause(lap, &moments)) {
            *votes.entry(pause.start).or_default() += 1;
        }
        Self(votes)
    }

    fn total(&self) -> usize {
        self.0.values().sum()
    }

    /// Returns the votes for the pauses after the writes of the `series`.
    fn after(&self, series: &Series) -> usize {
        let follows = |start: &Duration| series.binary_search_by_key(start, |write| write.rested).is_ok();
        self.0.iter().filter(|(start, _)| follows(start)).map(|(_, votes)| votes).sum()
    }
}

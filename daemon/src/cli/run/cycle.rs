//! Learns which files make up a program's checkpoint, and so whether one of them is still to come. This module does no
//! I/O.
//!
//! [Series](super::series) that are written equally often, and without a training pause between them, belong to one
//! checkpoint. So a file is awaited even if an evaluation or a stall delays it for longer than the program trains.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::series::{History, RECENT_WRITES, Series, Write};
use crate::folder::Change;

/// A first checkpoint may have this many pauses of the longest kind.
const MAX_FIRST_PAUSES: u32 = 4;
/// Writes that follow each other faster are parts of one checkpoint.
const MIN_TRAINING: Duration = Duration::from_millis(500);

/// All durations are values of [`History::rested`], so that a slow write is no pause.
#[derive(Debug)]
pub(super) struct Cycle {
    pub(super) history: History,
    series: Vec<Series>,
    /// How long a file is awaited if the program's training pauses do not tell.
    patience: Duration,
    /// While a file of the earlier checkpoints is awaited.
    known_file_waits: Vec<Range<Duration>>,
    /// While a file may follow that has not appeared yet.
    new_file_waits: Vec<Range<Duration>>,
}

/// Returns the length from which a pause is of the same kind as the `longest`.
pub(super) fn nearly(longest: Duration) -> Duration {
    longest * 3 / 4
}

fn length(pause: &Range<Duration>) -> Duration {
    pause.end - pause.start
}

fn pauses_between(moments: &BTreeSet<Duration>) -> impl Iterator<Item = Range<Duration>> {
    moments.iter().zip(moments.iter().skip(1)).map(|(start, end)| *start..*end)
}

impl Cycle {
    pub(super) fn new(patience: Duration, now: Instant) -> Self {
        Self {
            history: History::new(now),
            series: Vec::new(),
            patience,
            known_file_waits: Vec::new(),
            new_file_waits: Vec::new(),
        }
    }

    pub(super) fn observe(&mut self, changes: &[Change], now: Instant) {
        self.history.observe(changes, now);
        if !changes.is_empty() {
            self.series = self.history.series();
            self.known_file_waits = self.expect_known_files();
            self.new_file_waits = self.expect_new_files();
        }
    }

    /// Returns whether each file that was written `since` then was written twice. Once is not enough, because the
    /// checkpoint may have further files that have not appeared yet. Nor is a series, because it may be one of shards.
    pub(super) fn has_repeated(&self, since: Instant) -> bool {
        self.history.counts_since(since).filter(|count| *count > 0).min() >= Some(2)
    }

    /// Returns whether a file of the earlier checkpoints is still awaited.
    pub(super) fn lacks_file(&self) -> bool {
        self.known_file_waits.iter().any(|wait| wait.contains(&self.history.rested))
    }

    /// Returns for how long another file has been awaited, if it may still come.
    pub(super) fn waited(&self) -> Option<Duration> {
        let rested = self.history.rested;
        let waits = self.known_file_waits.iter().chain(&self.new_file_waits);
        waits.filter(|wait| wait.contains(&rested)).map(|wait| rested - wait.start).max()
    }

    /// Before its first checkpoint, a program has trained for longer than it pauses inside one. That checkpoint has the
    /// first write of a file, or the second if the program also writes it at its start.
    fn expect_new_files(&self) -> Vec<Range<Duration>> {
        let patience = self.known_lap().map_or(self.patience, |lap| nearly(lap).min(self.patience));
        let wait_after = |training: &Range<Duration>| nearly(length(training)).min(patience);
        let mut debuts = BTreeSet::from([Duration::ZERO]);
        let mut waits = Vec::new();
        for series in self.series.iter().filter(|_| self.history.is_complete) {
            match series[..] {
                [first] => _ = debuts.insert(first.rested),
                [first, second] => {
                    waits.push(second.rested..second.rested + wait_after(&(first.rested..second.rested)))
                }
                _ => {}
            }
        }

        if let Some(training) = pauses_between(&debuts).max_by_key(length)
            && let Some(latest) = debuts.last()
        {
            // The limit lets a program be saved whose names never repeat.
            let wait = wait_after(&training);
            waits.push(*latest..(*latest + wait).min(training.end + MAX_FIRST_PAUSES * wait));
        }
        waits
    }

    /// Returns the time between two checkpoints, once large files have shown it. Small ones may be mere reports.
    fn known_lap(&self) -> Option<Duration> {
        let may_be_shard = |write: Write| self.series.iter().any(|series| series[..] == [write]);
        let lap = |series: &Series| match series[..] {
            [_, .., previous, last] if !last.is_small() && !may_be_shard(last) => {
                Some(last.rested - previous.rested)
            }
            _ => None,
        };
        self.series.iter().filter_map(lap).max()
    }

    fn expect_known_files(&self) -> Vec<Range<Duration>> {
        let mut pending: Vec<&Series> = self.series.iter().filter(|series| series.len() > 1).collect();
        pending.sort_by_key(|series| series.last());

        let mut waits = Vec::new();
        // Of each checkpoint's series, the one that was written last shows how far it has come.
        while let Some(series) = pending.pop() {
            let laps = Laps::of(series, &self.series);
            pending.retain(|other| !laps.is_as_frequent(other));
            waits.extend(laps.expect_file(self.patience));
        }
        waits
    }
}

/// The time since the first of a series' recent writes. A *lap* leads from one of them to the next.
struct Laps<'a> {
    writes: &'a [Write],
    /// Whether they include the first of all, which a program may make at its start, without the other files.
    has_first: bool,
    all: &'a [Series],
}

impl<'a> Laps<'a> {
    fn of(series: &'a Series, all: &'a [Series]) -> Self {
        let writes = &series[series.len().saturating_sub(RECENT_WRITES)..];
        Self { writes, has_first: writes.len() == series.len(), all }
    }

    fn share_of<'s>(&self, other: &'s Series) -> &'s [Write] {
        &other[other.partition_point(|write| write.begun_at < self.writes[0].begun_at)..]
    }

    fn is_as_frequent(&self, other: &Series) -> bool {
        let share = self.share_of(other);
        let Some(first) = share.first() else { return false };
        let has_missed_first = self.has_first && first.begun_at >= self.writes[1].begun_at;
        let min = self.writes.len() - 1 - usize::from(has_missed_first);
        (min..=self.writes.len()).contains(&share.len())
    }

    /// Ignores small files that are written more often, such as metrics, which would cut up the training pauses.
    fn pauses(&self) -> Vec<Range<Duration>> {
        let is_report =
            |writes: &[Write]| writes.len() > self.writes.len() && writes.iter().all(Write::is_small);
        let shares = self.all.iter().map(|other| self.share_of(other)).filter(|writes| !is_report(writes));
        let moments: BTreeSet<Duration> = shares.flatten().map(|write| write.rested).collect();
        pauses_between(&moments).collect()
    }

    /// Returns the longest pause of each lap, if all have one.
    fn longest(&self, pauses: &[Range<Duration>]) -> Option<Vec<Range<Duration>>> {
        let longest = |[first, second]: &[Write; 2]| {
            let within =
                pauses.iter().filter(|pause| first.rested <= pause.start && pause.end <= second.rested);
            within.max_by_key(|pause| length(pause)).cloned()
        };
        self.writes.array_windows().map(longest).collect()
    }

    /// Returns how long to wait for a file that has followed earlier writes of the series, but not yet its last.
    fn expect_file(&self, patience: Duration) -> Option<Range<Duration>> {
        let mut pauses = self.pauses();
        let longest = self.longest(&pauses)?;
        // An evaluation may be longer than the training in some laps.
        let training = longest.iter().map(length).min()?;
        if training < MIN_TRAINING {
            return None;
        }

        let long = nearly(training);
        pauses.retain(|pause| length(pause) >= long);
        let mut companions =
            self.all.iter().filter(|other| self.is_as_frequent(other)).map(|other| self.share_of(other));
        let last = self.writes.last()?;
        companions
            .any(|other| self.is_missing(other, &pauses) || self.is_next(other, &longest))
            .then(|| last.rested..last.rested + long.max(patience))
    }

    /// Returns whether the `other` writes were part of an earlier checkpoint, but are not of the last one.
    fn is_missing(&self, other: &[Write], long_pauses: &[Range<Duration>]) -> bool {
        let checkpoint = |write: &Write| long_pauses.partition_point(|pause| pause.end <= write.rested);
        let follows = |other: &Write| {
            let precedes =
                |own: &Write| own.begun_at <= other.begun_at && checkpoint(own) == checkpoint(other);
            !self.writes.contains(other) && self.writes.iter().any(precedes)
        };
        other.last().map(checkpoint) < self.writes.last().map(checkpoint) && other.iter().any(follows)
    }

    /// Returns whether each lap has one of the `other` writes, and most have it before their `longest` pause. That tells
    /// their order even where the pause between the two is nearly as long as the training.
    fn is_next(&self, other: &[Write], longest: &[Range<Duration>]) -> bool {
        let is_within = |([first, second], write): (&[Write; 2], &Write)| {
            (first.rested + MIN_TRAINING..second.rested).contains(&write.rested)
        };
        let alternates =
            other.len() == longest.len() && self.writes.array_windows().zip(other).all(is_within);
        let early = other.iter().zip(longest).filter(|(write, pause)| write.rested <= pause.start).count();
        alternates && 2 * early > other.len()
    }
}

//! Tells whether a file of a program's checkpoint is still to come. This module does no I/O.
//!
//! A file of the earlier checkpoints is awaited by what their [laps](super::laps) show, even if an evaluation or a stall
//! delays it for longer than the program trains. In the first checkpoints, a file may follow that is not known yet.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use super::laps::{Laps, length, nearly, pauses_between};
use super::series::{History, Series, Write};
use crate::folder::Change;

/// A first checkpoint may have this many pauses of the longest kind.
const MAX_FIRST_PAUSES: u32 = 4;

/// All durations are values of [`History::rested`], so that a slow write is no pause.
#[derive(Debug)]
pub(super) struct Cycle {
    pub(super) history: History,
    series: Vec<Series>,
    /// The restored files that the program has not changed yet, and the one that it has last taken from these.
    restored: BTreeSet<PathBuf>,
    last_replaced: Option<PathBuf>,
    /// How long a file is awaited if the program's training pauses do not tell.
    patience: Duration,
    /// While a file of the earlier checkpoints is awaited.
    known_file_waits: Vec<Range<Duration>>,
    /// While a file may follow that the program has not written yet.
    new_file_waits: Vec<Range<Duration>>,
    /// While a file that ticks during the training has not gone on after a checkpoint.
    tick_waits: Vec<Range<Duration>>,
}

impl Cycle {
    pub(super) fn new(restored: BTreeSet<PathBuf>, patience: Duration, now: Instant) -> Self {
        Self {
            history: History::new(now),
            series: Vec::new(),
            restored,
            last_replaced: None,
            patience,
            known_file_waits: Vec::new(),
            new_file_waits: Vec::new(),
            tick_waits: Vec::new(),
        }
    }

    pub(super) fn observe(&mut self, changes: &[Change], now: Instant) {
        self.history.observe(changes, now);
        for Change { path, .. } in changes {
            self.last_replaced = self.restored.take(path).or(self.last_replaced.take());
        }
        if !changes.is_empty() {
            self.series = self.history.series();
            self.known_file_waits = self.expect_known_files();
            self.new_file_waits = self.expect_new_files();
            self.new_file_waits.extend(self.expect_restored_file());
            self.tick_waits = self.expect_ticks();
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
        let waits = self.known_file_waits.iter().chain(&self.new_file_waits).chain(&self.tick_waits);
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

    /// A resumed program that replaces one of its files may replace the others too, until it comes back to that one.
    fn expect_restored_file(&self) -> Option<Range<Duration>> {
        let [first] = self.history.writes_of(self.last_replaced.as_ref()?) else { return None };
        (!self.restored.is_empty()).then(|| first.rested..first.rested + self.patience)
    }

    /// A file that ticks, such as a server's database, may also take the last step of a checkpoint.
    fn expect_ticks(&self) -> Vec<Range<Duration>> {
        let ticking: Vec<_> = self.history.ticks().filter_map(|ticks| Some((ticks.span()?, ticks))).collect();
        let expect_tick = |series: &Series| {
            let [.., previous, last] = series[..] else { return None };
            let lap = previous.rested..last.rested;
            let stopped = ticking.iter().filter(|(span, _)| lap.start < span.start && span.end <= lap.end);
            let ticks_in_training = stopped.map(|(_, ticks)| ticks.fills(&lap)).max()?;

            // The training is the longer half of a lap. A wait for a file that ticks in the other half must end within it.
            let brief = nearly(Laps::of(series).longest() / 2).min(self.patience);
            Some(lap.end..lap.end + if ticks_in_training { self.patience } else { brief })
        };
        self.series.iter().filter_map(expect_tick).collect()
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
        while let Some(series) = pending.pop() {
            // Of a checkpoint's series, the latest shows how far it has come. But that may be a report which has fallen
            // into the checkpoint, and keeps step with only some of its files. So the one before it is asked too.
            let latest = Laps::of(series);
            let previous = pending.extract_if(.., |other| latest.is_companion(other)).last();
            for laps in [latest].into_iter().chain(previous.map(Laps::of)) {
                waits.extend(laps.expect_file(&self.series, self.patience));
            }
        }
        waits
    }
}

//! The content of a job's history, and its limits. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use replication::{Digest, NodeId};
use serde::{Deserialize, Serialize};

use super::attendance::Attendance;

/// A log keeps its newest lines up to this total size.
pub const MAX_LOG_BYTES: usize = 1 << 20;
/// Maximum number of series. Further ones are left out.
pub const MAX_SERIES: usize = 300;
/// A series with more points is thinned to at most half as many.
pub const MAX_POINTS: usize = 500;
const MAX_NAME_CHARS: usize = 100;
const NAME_HASH_DIGITS: usize = 8;
/// Only this many of the newest failovers are kept.
const MAX_FAILOVERS: usize = 100;
/// The attendance of only this many of the newest steps is kept.
const MAX_STEPS: usize = 500;
/// What a line costs besides its text, so that empty lines are limited too.
const LINE_OVERHEAD_BYTES: usize = 8;

/// The step of a round that has produced a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The clients' training.
    Train,
    /// The clients' evaluation.
    ClientEvaluation,
    /// The server's evaluation.
    ServerEvaluation,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Train => "train",
            Self::ClientEvaluation => "client evaluation",
            Self::ServerEvaluation => "server evaluation",
        })
    }
}

/// The values of one metric from one source.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Series {
    /// The value of each round. `None` stands for NaN or infinity.
    pub points: BTreeMap<u64, Option<f64>>,
    /// Whether rounds were left out to stay within [`MAX_POINTS`].
    pub is_thinned: bool,
}

impl Series {
    fn insert(&mut self, round: u64, value: Option<f64>) {
        self.points.insert(round, value);
        if self.points.len() <= MAX_POINTS {
            return;
        }
        // The first round stays, because a loss is usually at its extreme there.
        let mut width = 1;
        let first = self.points.pop_first();
        while self.points.len() >= MAX_POINTS / 2 {
            // Keep the last round of each interval. Keeping multiples could delete a metric of odd rounds.
            width *= 2;
            let intervals: BTreeMap<u64, _> =
                self.points.iter().map(|(round, value)| (round.div_ceil(width), (*round, *value))).collect();
            self.points = intervals.into_values().collect();
            self.is_thinned = true;
        }
        self.points.extend(first);
    }
}

/// The continuation of a job on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The round of the checkpoint from which the job has resumed, or 0.
    pub round: u64,
    /// The host that ran the job before.
    pub from: NodeId,
    /// The host that has taken over.
    pub to: NodeId,
}

/// A job's metrics, failovers and attendance, by round.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Metrics {
    /// The series of each metric, by its name.
    pub series: BTreeMap<String, BTreeMap<Source, Series>>,
    /// Whether series were left out to stay within [`MAX_SERIES`].
    pub has_more: bool,
    /// The newest failovers, oldest first.
    pub failovers: Vec<Failover>,
    /// The attendance of the newest steps, oldest first.
    pub attendance: Vec<Attendance>,
    /// The first incomplete round among the steps that were dropped from `attendance`.
    dropped_incomplete_round: Option<u64>,
    /// The lowest round from which the job has resumed. Earlier segments are void after that round.
    pub(super) resumed: Option<u64>,
}

impl Metrics {
    fn entry(&mut self, name: &str, source: Source) -> Option<&mut Series> {
        let is_known = self.series.get(name).is_some_and(|sources| sources.contains_key(&source));
        if !is_known && self.series.values().map(BTreeMap::len).sum::<usize>() >= MAX_SERIES {
            self.has_more = true;
            return None;
        }
        Some(self.series.entry(name.into()).or_default().entry(source).or_default())
    }

    /// Returns the name under which the metric `name` is kept. A long name is shortened, and ends with its hash.
    pub(crate) fn series_name(name: &str) -> String {
        let printable = || name.chars().filter(|c| !c.is_control());
        if printable().count() <= MAX_NAME_CHARS {
            return printable().collect();
        }

        let start: String = printable().take(MAX_NAME_CHARS - NAME_HASH_DIGITS - 1).collect();
        format!("{start}~{}", &Digest::of(name.as_bytes()).to_hex()[..NAME_HASH_DIGITS])
    }

    /// Adds or replaces a value.
    pub fn insert(&mut self, round: u64, source: Source, name: &str, value: Option<f64>) {
        if let Some(series) = self.entry(&Self::series_name(name), source) {
            series.insert(round, value.filter(|value| value.is_finite()));
        }
    }

    /// Adds or replaces the attendance of a step.
    pub(super) fn attend(&mut self, new: Attendance) {
        match self.attendance.binary_search_by_key(&(new.round, new.step), |old| (old.round, old.step)) {
            Ok(at) => self.attendance[at] = new,
            Err(at) => self.attendance.insert(at, new),
        }

        if self.attendance.len() > MAX_STEPS {
            let oldest = self.attendance.remove(0);
            if !oldest.is_complete() {
                self.dropped_incomplete_round.get_or_insert(oldest.round);
            }
        }
    }

    /// Returns the first round that has lacked a machine.
    pub(super) fn first_incomplete_round(&self) -> Option<u64> {
        let kept = self.attendance.iter().find(|step| !step.is_complete());
        self.dropped_incomplete_round.or(kept.map(|step| step.round))
    }

    /// Forgets what happened after `round`, because the job continues from there.
    pub fn rewind(&mut self, round: u64) {
        self.series.retain(|_, sources| {
            sources.retain(|_, series| {
                series.points.retain(|at, _| *at <= round);
                !series.points.is_empty()
            });
            !sources.is_empty()
        });
        self.failovers.retain(|failover| failover.round <= round);
        self.attendance.retain(|step| step.round <= round);
        self.dropped_incomplete_round.take_if(|first| *first > round);
        self.resumed = Some(self.resumed.map_or(round, |earlier| earlier.min(round)));
    }

    pub(super) fn extend(&mut self, newer: Self) {
        newer.resumed.inspect(|round| self.rewind(*round));
        for (name, sources) in newer.series {
            for (source, Series { points, is_thinned }) in sources {
                let Some(series) = self.entry(&name, source) else { continue };
                series.is_thinned |= is_thinned;
                points.into_iter().for_each(|(round, value)| series.insert(round, value));
            }
        }
        newer.attendance.into_iter().for_each(|step| self.attend(step));
        self.dropped_incomplete_round = self.dropped_incomplete_round.or(newer.dropped_incomplete_round);
        self.has_more |= newer.has_more;
        self.failovers.extend(newer.failovers);
        self.failovers.drain(..self.failovers.len().saturating_sub(MAX_FAILOVERS));
    }
}

/// Numbered lines, oldest first. A gap in the numbers stands for dropped lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lines {
    pub(super) kept: VecDeque<(u64, String)>,
    pub(super) bytes: usize,
}

impl Lines {
    /// Adds a line, and drops the oldest ones beyond `limit_bytes`.
    pub(super) fn push(&mut self, number: u64, text: String, limit_bytes: usize) {
        self.bytes += text.len() + LINE_OVERHEAD_BYTES;
        self.kept.push_back((number, text));
        while self.bytes > limit_bytes
            && let Some((_, oldest)) = self.kept.pop_front()
        {
            self.bytes -= oldest.len() + LINE_OVERHEAD_BYTES;
        }
    }

    /// Returns the lines whose numbers are in `range`, with a notice in place of each gap.
    pub(super) fn render(self, range: std::ops::Range<u64>) -> Vec<String> {
        let notice = |count| format!("--- {count} lines were dropped, because the log's size is limited ---");
        let mut lines = Vec::new();
        let mut next = range.start;
        for (number, text) in self.kept.into_iter().filter(|(number, _)| range.contains(number)) {
            lines.extend((number > next).then(|| notice(number - next)));
            lines.push(text);
            next = number + 1;
        }
        lines.extend((range.end > next).then(|| notice(range.end - next)));
        lines
    }
}

/// A stretch of a job's history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) lines: Lines,
    pub(super) metrics: Metrics,
}

impl Segment {
    /// Appends the stretch that follows this one.
    pub(super) fn extend(&mut self, newer: Self) {
        newer.lines.kept.into_iter().for_each(|(number, text)| self.lines.push(number, text, MAX_LOG_BYTES));
        self.metrics.extend(newer.metrics);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let Ok(bytes) = postcard::to_vec(self) else { unreachable!("plain data encodes") };
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(metrics: &Metrics) -> Vec<u64> {
        metrics.series["loss"][&Source::Train].points.keys().copied().collect()
    }

    #[test]
    fn a_long_series_is_thinned_evenly_and_keeps_its_first_and_last_round() {
        let mut metrics = Metrics::default();
        (1..20_000).step_by(2).for_each(|round| metrics.insert(round, Source::Train, "loss", Some(0.5)));
        let rounds = rounds(&metrics);
        assert!(rounds.len() <= MAX_POINTS && rounds.last() == Some(&19_999), "{rounds:?}");
        assert!(rounds[0] == 1 && rounds.windows(2).all(|pair| pair[1] - pair[0] < 200), "{rounds:?}");
    }

    #[test]
    fn long_names_stay_distinct() {
        let [first, second] = ["a", "b"].map(|end| Metrics::series_name(&("x".repeat(MAX_NAME_CHARS) + end)));
        assert_ne!(first, second);
        assert_eq!(first.len(), MAX_NAME_CHARS);
        assert_eq!(Metrics::series_name(&first), first);
    }

    #[test]
    fn a_rollback_voids_later_rounds_however_the_segments_are_merged() {
        let segment = |resumed: Option<u64>, rounds: &[u64]| {
            let mut metrics = Metrics::default();
            resumed.inspect(|round| metrics.rewind(*round));
            rounds.iter().for_each(|round| metrics.insert(*round, Source::Train, "loss", None));
            metrics
        };
        let mut first = segment(None, &[1, 2, 3, 4, 5]);
        let mut second = segment(Some(1), &[2]);
        second.extend(segment(Some(4), &[5]));
        first.extend(second);
        assert_eq!(rounds(&first), [1, 2, 5]);
    }
}

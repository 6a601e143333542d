//! Which checkpoints a job keeps: those that its policy selects, and a good one to go back to. This module does no I/O.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Stored;

/// Maximum number of checkpoints that a job retains in each of three groups: newest, best and pinned. The
/// list of all retained checkpoints must fit into the metadata of one record.
pub const MAX_RETAINED: usize = 50;

/// A job runs well again once it has stored this many rounds without a failure, over [`PROBATION_S`] or until it has
/// finished. Fewer rounds could all have been saved by a program that is failing.
const PROBATION_ROUNDS: u64 = 3;
const PROBATION_S: u64 = 3600;

/// Whether a lower or a higher metric is better.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Lower is better, as for a loss.
    #[default]
    Min,
    /// Higher is better, as for an accuracy.
    Max,
}

/// A job's retention policy, which selects the checkpoints to keep. Pinned checkpoints and good rounds are always
/// kept in addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// How many of the newest checkpoints to keep, from 1 to 50.
    pub last: usize,
    /// How many of the checkpoints with the best metric to keep, from 0 to 50.
    pub best: usize,
    /// Whether a lower or a higher metric is better.
    pub mode: Mode,
    /// Whether every save of a training program is replicated. Otherwise a newer save replaces one that still waits.
    pub every_round: bool,
}

impl Default for Retention {
    fn default() -> Self {
        Self { last: 2, best: 0, mode: Mode::Min, every_round: false }
    }
}

impl Retention {
    /// Returns the rounds to keep of `checkpoints`, which are ordered newest first.
    pub(super) fn select(self, checkpoints: &[Stored]) -> impl Iterator<Item = u64> {
        let sign = if self.mode == Mode::Min { 1.0 } else { -1.0 };
        let ranked = checkpoints.iter().filter_map(|stored| Some((sign * stored.metric?, stored.round)));
        let mut ranked: Vec<(f64, u64)> = ranked.collect();
        // The sort is stable, so of two checkpoints with equal metrics the newer is kept.
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0));

        let best = ranked.into_iter().take(self.best).map(|(_, round)| round);
        let newest = checkpoints.iter().take(self.last);
        let pinned = checkpoints.iter().filter(|stored| stored.pinned);
        newest.chain(pinned).map(|stored| stored.round).chain(best)
    }
}

/// The settings to change in a job's retention policy. The others stay as they are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, clap::Args)]
#[serde(deny_unknown_fields)]
pub(crate) struct RetentionChange {
    /// Keep this many of the newest checkpoints, from 1 to 50. A new job keeps 2.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_RETAINED as u64))]
    last: Option<u64>,
    /// Also keep this many checkpoints with the best metric, from 0 to 50. For a new job, this is 0.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(0..=MAX_RETAINED as u64))]
    best: Option<u64>,
    /// Whether the best metric is the lowest or the highest.
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Replicate every save of a training program, even if it has to wait. By default, a newer save replaces one
    /// that still waits for the network.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    every_round: Option<bool>,
}

impl RetentionChange {
    pub(crate) fn applied_to(self, old: Retention) -> Retention {
        let count = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
        Retention {
            last: self.last.map_or(old.last, count),
            best: self.best.map_or(old.best, count),
            mode: self.mode.unwrap_or(old.mode),
            every_round: self.every_round.unwrap_or(old.every_round),
        }
    }
}

/// The rounds that a job in trouble can be rolled back to. It keeps them in addition to those of its policy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GoodRounds {
    /// The last round from before the training program began to fail, until the job has run well again.
    pub before_failures: Option<u64>,
    /// While the job's metric is NaN or infinite: the last round with a finite one, or else the last from before that.
    pub before_divergence: Option<u64>,
}

/// The time from a failure of the training program until the job has run well again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Probation {
    /// The last round from before the first failure.
    pub(super) good_round: u64,
    /// How many rounds were stored since the latest failure.
    rounds: u64,
    /// When the first of them was stored.
    since_unix_s: Option<u64>,
}

impl Probation {
    /// Starts `current` anew after a failure, or else a probation for a job with `checkpoints`, newest first.
    pub(super) fn after_failure(current: Option<Self>, checkpoints: &[Stored]) -> Option<Self> {
        // A program may save as it fails, so the newest checkpoint is suspect.
        let before_newest = checkpoints.get(1).or(checkpoints.first()).map(|stored| stored.round);
        let good_round = current.map(|current| current.good_round).or(before_newest)?;
        Some(Self { good_round, rounds: 0, since_unix_s: None })
    }

    /// Returns what remains after a new round was stored at `unix_s`.
    pub(super) fn after_round(self, unix_s: u64) -> Option<Self> {
        let since_unix_s = self.since_unix_s.unwrap_or(unix_s);
        let next = Self { rounds: self.rounds + 1, since_unix_s: Some(since_unix_s), ..self };
        let is_over = next.has_enough_rounds() && unix_s.saturating_sub(since_unix_s) >= PROBATION_S;
        (!is_over).then_some(next)
    }

    pub(super) fn has_enough_rounds(self) -> bool {
        self.rounds >= PROBATION_ROUNDS
    }
}

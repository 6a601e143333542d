//! Summarizes the election times: medians, 99th percentiles and the share of elections below each of several
//! time limits. Also compares them with the floor, a lower bound on the failure detection time. This module
//! does no I/O.

use std::fmt::Write as _;

use schema::rows::Election;
use schema::units::{show_known_ns, show_ns};
use serde::Serialize;
use stats::{median, quantile, ratio};

use crate::record::{AnySummary, RunSummary, pretty};

/// Time limits in ms. For each limit, the summary reports the fraction of elections that finished within it.
pub const LIMITS_MS: [u64; 9] = [50, 80, 100, 150, 200, 300, 500, 1000, 2000];
const CONFIDENCE: f64 = 0.95;

/// The contents of summary.json, also printed by `--json`. docs/RESULTS.md explains the fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Summary {
    #[serde(flatten)]
    pub run: RunSummary,
    pub trials: u64,
    pub trials_finished: u64,
    pub median_ns: Stages,
    pub p99_ns: Stages,
    /// The median time until all survivors agree on a new aggregator, divided by the median floor (the lower
    /// bound on the failure detection time). `None` if there is no floor.
    pub agreed_by_floor: Option<f64>,
    /// Lower bound of the 95 % bootstrap confidence interval of `agreed_by_floor`. The next field is the
    /// upper bound.
    pub agreed_by_floor_lo: Option<f64>,
    pub agreed_by_floor_hi: Option<f64>,
    pub shares: Vec<Share>,
    pub more_than_one_term: u64,
}

impl AsMut<RunSummary> for Summary {
    fn as_mut(&mut self) -> &mut RunSummary {
        &mut self.run
    }
}

/// One statistic, such as the median, of the time in ns from the fault to each stage of an election.
/// docs/RESULTS.md explains the stages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Stages {
    pub floor: Option<u64>,
    pub suspected: Option<u64>,
    pub elected: Option<u64>,
    pub agreed: Option<u64>,
}

/// How many elections reached agreement within a limit.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Share {
    pub below_ms: u64,
    pub elections: u64,
    /// The fraction of all elections that reached agreement within the limit.
    pub share: f64,
}

struct Samples {
    floor: Vec<u64>,
    suspected: Vec<u64>,
    elected: Vec<u64>,
    agreed: Vec<u64>,
}

impl Samples {
    fn of(rows: &[Election]) -> Self {
        Self {
            floor: rows.iter().map(|row| row.floor_ns).collect(),
            suspected: rows.iter().filter_map(|row| row.suspected_ns).collect(),
            elected: rows.iter().map(|row| row.elected_ns).collect(),
            agreed: rows.iter().map(|row| row.agreed_ns).collect(),
        }
    }

    fn figure(&self, figure: impl Fn(&[u64]) -> Option<u64>) -> Stages {
        Stages {
            floor: figure(&self.floor),
            suspected: figure(&self.suspected),
            elected: figure(&self.elected),
            agreed: figure(&self.agreed),
        }
    }
}

impl Summary {
    /// Summarizes the finished `rows` out of `trials` planned ones. `run` is the workload-independent
    /// summary.
    pub(super) fn of(mut run: RunSummary, trials: u64, rows: &[Election]) -> Self {
        let samples = Samples::of(rows);
        let by_floor = ratio(&samples.agreed, &samples.floor, CONFIDENCE);
        // Take the number of false suspicions from the election rows. They are more accurate than the general
        // summary, because they account for the faults that this workload injects.
        run.false_suspicions = rows.iter().map(|row| row.false_suspicions).sum();

        // Shares are undefined without any election.
        let limits = LIMITS_MS.iter().filter(|_| !rows.is_empty());
        let shares = limits.map(|below_ms| {
            let elections = samples.agreed.iter().filter(|ns| **ns < below_ms * 1_000_000).count();
            let share = elections as f64 / rows.len() as f64;
            Share { below_ms: *below_ms, elections: elections as u64, share }
        });
        Self {
            run,
            trials,
            trials_finished: rows.len() as u64,
            median_ns: samples.figure(median),
            p99_ns: samples.figure(|values| quantile(values, 0.99)),
            agreed_by_floor: by_floor.map(|ratio| ratio.ratio),
            agreed_by_floor_lo: by_floor.map(|ratio| ratio.lo),
            agreed_by_floor_hi: by_floor.map(|ratio| ratio.hi),
            shares: shares.collect(),
            more_than_one_term: rows.iter().filter(|row| row.terms > 1).count() as u64,
        }
    }

    fn to_text(&self) -> String {
        let mut text = String::new();
        let done = self.trials_finished;
        let of = self.trials;
        let _ = writeln!(
            text,
            "{}: {} of {} elections, {} nodes, {}",
            self.run.backend,
            done,
            of,
            self.run.nodes,
            show_ns(self.run.elapsed_ns)
        );
        let _ = writeln!(text, "{:<12}{:>12}{:>12}", "", "median", "p99");
        let median = self.median_ns;
        let p99 = self.p99_ns;
        for (stage, median, p99) in [
            ("floor", median.floor, p99.floor),
            ("suspected", median.suspected, p99.suspected),
            ("elected", median.elected, p99.elected),
            ("agreed", median.agreed, p99.agreed),
        ] {
            let _ = writeln!(text, "{stage:<12}{:>12}{:>12}", show_known_ns(median), show_known_ns(p99));
        }
        if let (Some(ratio), Some(lo), Some(hi)) =
            (self.agreed_by_floor, self.agreed_by_floor_lo, self.agreed_by_floor_hi)
        {
            let _ = writeln!(text, "median agreed / median floor: {ratio:.3} (95 %: {lo:.3} to {hi:.3})");
        }

        let below =
            self.shares.iter().map(|share| format!("{} ms {:.1} %", share.below_ms, share.share * 100.0));
        if !self.shares.is_empty() {
            let _ = writeln!(text, "agreed within: {}", below.collect::<Vec<_>>().join(", "));
        }

        let _ = writeln!(
            text,
            "elections with more than one term: {}; false suspicions: {}",
            self.more_than_one_term, self.run.false_suspicions
        );
        text + &format!("results: {}\n", self.run.results.display())
    }
}

impl AnySummary for Summary {
    fn run(&self) -> &RunSummary {
        &self.run
    }

    fn text(&self) -> String {
        self.to_text()
    }

    fn json(&self) -> anyhow::Result<Vec<u8>> {
        pretty(self)
    }
}

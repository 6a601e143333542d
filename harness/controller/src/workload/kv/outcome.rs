//! The history of the clients' operations. It is saved to operations.csv during the run, and checked and
//! summarized afterwards.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use node::clock;
use node::histogram;
use node::kv::history::History;
use node::kv::load::Verified;
use schema::plan::kv::KvPlan;
use schema::rows::Row as _;
use workloads::keyvalue::Freshness;
use workloads::keyvalue::history::{Ended, Kind, Operation, Stage};

use super::record::{Checks, Figures, Summary, per_second, weight_bytes};
use crate::record::{Outcome, Recorder, RunSummary};

/// The operations that the clients have performed, and the results of checking them.
pub(super) struct Observations {
    pub(super) history: History,
    /// When the load started, if it did.
    pub(super) begin_ns: Option<u64>,
    /// Number of operations that were due but could not be started in time.
    pub(super) not_begun: u64,
    /// The result of the verification after the load, if it ran.
    pub(super) verified: Option<Verified>,
    /// Name and version of the load balancer; empty without one.
    pub(super) balancer: String,
    /// Statistics of the history, for the tables.
    figures: Figures,
    /// The error from saving the last operations, if any.
    unsaved: Option<anyhow::Error>,
}

impl Observations {
    /// Creates an empty history.
    ///
    /// # Errors
    /// If operations.csv cannot be written.
    pub(super) fn empty(recorder: &Recorder) -> anyhow::Result<Self> {
        Ok(Self {
            history: History::new(recorder.growing("operations.csv", Operation::header())?),
            begin_ns: None,
            not_begun: 0,
            verified: None,
            balancer: String::new(),
            figures: Figures::default(),
            unsaved: None,
        })
    }

    /// Appends the operations since the last call to operations.csv.
    ///
    /// # Errors
    /// If the file cannot be written. The operations still count in the summary.
    pub(super) fn save(&mut self) -> anyhow::Result<()> {
        self.history.save().context("cannot write operations.csv")
    }

    /// Checks and summarizes the history. `run` is the workload-independent summary.
    pub(super) fn summary(&mut self, kv: &KvPlan, run: RunSummary) -> Summary {
        self.unsaved = self.save().err();
        self.figures = Figures::of(&self.history.operations, self.begin_ns.unwrap_or(0));
        let figures = &self.figures;
        let load = &kv.load;
        let tally = self.verified.as_ref().and_then(|verified| verified.tally.clone()).unwrap_or_default();

        let mut summary = Summary {
            run,
            clients: load.clients.into(),
            entries: load.entries.into(),
            value_bytes: load.value_bytes.into(),
            weight_bytes: weight_bytes(load),
            load_ns: figures.load_ns,
            operations: figures.operations,
            failed: figures.failed,
            unknown: figures.unknown,
            not_begun: self.not_begun,
            attempts: figures.attempts,
            requests_per_s: per_second(figures.latency.count, figures.load_ns),
            writes_per_s: per_second(figures.write_latency.count, figures.load_ns),
            client_mean_ns: figures.client_mean_ns,
            client_sd_ns: figures.client_sd_ns,
            latency: figures.latency,
            read_latency: figures.read_latency,
            write_latency: figures.write_latency,
            longest_gap_ns: figures.longest_gap_ns,
            availability: figures.availability,
            balancer: self.balancer.clone(),
            votes_repeated: tally.repeated,
            votes_settled: tally.settled,
            checks: self.check(kv),
            valid: false,
        };
        if summary.run.outcome == Outcome::Completed {
            let failure = summary.checks.as_ref().and_then(|checks| checks.failure.clone());
            let served = self.history.operations.iter().any(|operation| operation.ended == Ended::Ok);
            let empty = || "no operation was acknowledged".to_owned();
            let failure = failure.or_else(|| (load.clients > 0 && !served).then(empty));
            failure.into_iter().for_each(|failure| summary.mark_failed(failure));
        }
        summary
    }

    fn check(&self, kv: &KvPlan) -> Option<Checks> {
        let verified = self.verified.clone().unwrap_or_default();
        if kv.board.is_some() {
            return verified.tally.map(|tally| Checks { failure: tally.failure, ..Checks::default() });
        }
        let linear = kv.load.freshness != Freshness::Local;
        (!self.history.operations.is_empty()).then(|| {
            let mut checks = Checks::of(&self.history.operations, linear, kv.staleness_ns);
            if !verified.differing.is_empty() && checks.failure.is_none() {
                let nodes: Vec<String> = verified.differing.iter().map(ToString::to_string).collect();
                checks.failure =
                    Some(format!("nodes {} never had the same entries as the others", nodes.join(", ")));
            }
            checks
        })
    }

    /// Writes clients.csv and the histograms, and sets `summary.valid`.
    pub(super) fn write(&mut self, recorder: &Recorder, summary: &mut Summary) -> anyhow::Result<()> {
        self.unsaved.take().map_or(Ok(()), Err)?;
        recorder.table("clients.csv", &self.figures.clients)?;
        self.histograms(recorder)?;
        summary.valid = summary.run.outcome == Outcome::Completed;
        Ok(())
    }

    /// Writes latency histograms of the operations that were acknowledged during the load. Each latency
    /// counts from the time at which the operation was scheduled to start.
    fn histograms(&self, recorder: &Recorder) -> anyhow::Result<()> {
        let done = |wanted: &dyn Fn(Kind) -> bool| -> Vec<u64> {
            let load = self.history.operations.iter().filter(|operation| {
                operation.stage == Stage::Load && operation.ended == Ended::Ok && wanted(operation.kind)
            });
            load.map(Operation::latency_ns).collect()
        };
        let samples = [
            ("latency", done(&|_| true)),
            ("read_latency", done(&|kind| kind == Kind::Get)),
            ("write_latency", done(&|kind| kind != Kind::Get)),
        ];
        let samples: Vec<_> = samples.into_iter().filter(|(_, samples)| !samples.is_empty()).collect();
        let Some(begin_ns) = self.begin_ns.filter(|_| !samples.is_empty()) else { return Ok(()) };
        let since = Duration::from_nanos(clock::monotonic_ns().saturating_sub(begin_ns));
        let started = SystemTime::now() - since;
        let lasted = Duration::from_nanos(self.figures.load_ns);
        histogram::write(
            recorder.dir(),
            "latency",
            "the operations, as in summary.json",
            &samples,
            started,
            lasted,
        )
    }
}

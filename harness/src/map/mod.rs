//! Runs the same job with several stores and the same seeds, so that the stores can be compared by `harness
//! map` and `harness advise`.
//!
//! Each run is a separate child process. Simulations could not run in parallel within one process, because
//! they use process-wide counters. Only a few values from each run's summary are kept, as a [`Sample`].

mod definition;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, bail};
pub use definition::{BUILT_IN, Definition};
use futures_util::StreamExt as _;
use indicatif::{ProgressBar, ProgressStyle};
use report::map::{Purpose, Sample};
use runner::record::{Outcome, Summary};
use runner::run::Stop;
use schema::exit::Usage;
use schema::plan::Trial;
use tokio::sync::mpsc;

use crate::cli::RunArgs;

/// Options of `harness run`: each option's name (without the leading dashes) and its values. A flag has a
/// single empty string as its value.
pub type Options = BTreeMap<String, Vec<String>>;

/// Returns the command-line arguments for `options`.
#[must_use]
pub fn arguments(options: &Options) -> Vec<String> {
    let all = options.iter().flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
    all.flat_map(|(name, value)| [format!("--{name}"), value.clone()])
        .filter(|word| !word.is_empty())
        .collect()
}

/// A run of one store in one setting with one seed, validated and ready to be started as a child process.
#[derive(Debug, Clone)]
pub struct Run {
    /// The run's result row. Only the fields that are known before the run starts are filled in.
    pub sample: Sample,
    pub trial: Trial,
    arguments: Vec<String>,
}

impl Run {
    /// Prepares a run that does no training. The run uses real processes if `purpose` is [`Purpose::Real`],
    /// and is simulated otherwise.
    ///
    /// # Errors
    /// Returns the first invalid option.
    pub fn new(
        setting: &str,
        store: &str,
        purpose: Purpose,
        seed: u64,
        options: &Options,
    ) -> Result<Self, Usage> {
        let placement = if purpose == Purpose::Real { "netns" } else { "simulated" };
        let fixed =
            ["--placement", placement, "--engine", "none", "--capture", "off", "--seed", &seed.to_string()];
        let arguments = [arguments(options), fixed.map(String::from).into()].concat();
        let trial = RunArgs::of_words(&arguments, Path::new(""))?.to_trial(seed)?;
        let (rules, nodes) = (trial.plan.backend.rules(), trial.plan.initial_members);
        let sample = Sample {
            setting: setting.into(),
            store: store.into(),
            purpose,
            seed,
            tolerated_losses: rules.tolerated_losses(nodes),
            partition_safe: rules.is_partition_safe(nodes),
            ..Sample::default()
        };
        Ok(Self { sample, trial, arguments })
    }

    async fn execute(&self) -> anyhow::Result<Sample> {
        let scratch = tempfile::tempdir().context("cannot create a temporary folder")?;
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        command.arg("run").args(&self.arguments).args(["--json", "--quiet", "--out"]).arg(scratch.path());
        // Start the child in its own process group, so that Ctrl-C does not reach it. Otherwise the child
        // would stop early and print a summary that would be recorded as a result.
        command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
        let output = command.output().await.context("cannot start a run")?;
        let Ok(summary) = serde_json::from_slice::<Summary>(&output.stdout) else {
            let (arguments, error) =
                (schema::shell::line(&self.arguments), String::from_utf8_lossy(&output.stderr));
            bail!("`harness run {arguments}` has no result ({}): {}", output.status, error.trim());
        };
        let stage = |name: &str| summary.run.failovers.median_ns.get(name).copied();
        Ok(Sample {
            finished: summary.run.outcome == Outcome::Completed,
            checkpoints_lost: summary.checkpoints_lost,
            job_ns: summary.job_ns,
            put_ns: summary.put_ns_median,
            detection_ns: stage("suspected"),
            recovery_ns: stage("serving"),
            all_bytes: summary.cost.all_bytes,
            replication_bytes: summary.cost.replication_bytes,
            busiest_node_bytes: summary.cost.busiest_node_bytes,
            idle_bytes_per_s: summary.cost.idle_bytes_per_s,
            bytes_per_checkpoint: summary.cost.bytes_per_checkpoint,
            bytes_per_failure: summary.cost.bytes_per_failure,
            ..self.sample.clone()
        })
    }
}

/// Shows on standard error how many runs are done. On a terminal one line is updated in place; otherwise a
/// new line is printed after each tenth of the runs.
#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    #[must_use]
    pub fn new(runs: usize) -> Self {
        let style = ProgressStyle::with_template("{pos}/{len} runs, about {eta} left {wide_msg}");
        Self(ProgressBar::new(runs as u64).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar())))
    }

    fn advance(&self, sample: &Sample) {
        self.0.inc(1);
        self.0.set_message(format!("({}, {})", sample.setting, sample.store));
        let (done, all) = (self.0.position(), self.0.length().unwrap_or(0));
        if self.0.is_hidden() && done * 10 / all.max(1) > (done - 1) * 10 / all.max(1) {
            eprintln!("{done} of {all} runs");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Executes `runs` in parallel, and passes the result of each run to `keep`. If a signal interrupts the runs,
/// returns that signal.
///
/// # Errors
/// Fails if `keep` fails or if a run prints no summary. A run whose job fails is not an error: the failure is
/// passed to `keep` as the run's result.
pub async fn execute(
    runs: &[Run],
    progress: &Progress,
    stops: &mut mpsc::Receiver<Stop>,
    mut keep: impl FnMut(Sample) -> anyhow::Result<()>,
) -> anyhow::Result<Option<Stop>> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    // Run one simulation per processor, because each keeps a processor busy. Runs on real processes do no
    // training and mostly wait, so three of them can share a processor.
    let are_real = runs.iter().all(|run| run.sample.purpose == Purpose::Real);
    let parallel = if are_real { 3 * processors } else { processors };
    let mut samples = futures_util::stream::iter(runs).map(Run::execute).buffer_unordered(parallel);
    loop {
        let sample = tokio::select! {
            biased;
            Some(stop) = stops.recv() => return Ok(Some(stop)),
            sample = samples.next() => sample,
        };
        let Some(sample) = sample.transpose()? else { return Ok(None) };
        progress.advance(&sample);
        keep(sample)?;
    }
}

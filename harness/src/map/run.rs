//! Each run is a separate child process. Simulations could not run in parallel within one process, because
//! they use process-wide counters. Only a few values from each run's summary are kept, as a [`Sample`].

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, bail};
use report::map::{Purpose, Sample};
use runner::record::{Outcome, Summary};
use runner::run::Stop;
use schema::exit::Usage;
use schema::plan::Trial;
use schema::shell::program;
use tokio::sync::mpsc;

use crate::campaign::{Batch, Task};
use crate::cli::RunArgs;
use crate::cli::options::{Options, arguments};

/// A run of one store in one setting with one seed, validated and ready to be started as a child process.
#[derive(Debug, Clone)]
pub struct Run {
    /// The run's result row. Only the fields that are known before the run starts are filled in.
    pub sample: Sample,
    pub trial: Trial,
    /// Whether no other run may be in progress, because they would disturb this one's times.
    pub runs_alone: bool,
    /// What was left out of the input files.
    pub warnings: Vec<String>,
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
        let args = RunArgs::from_arguments(&arguments, Path::new(""))?;
        let trial = args.to_trial(seed)?;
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
        Ok(Self { sample, trial, runs_alone: false, warnings: args.warnings, arguments })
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
            bail!("`{} run {arguments}` has no result ({}): {}", program(), output.status, error.trim());
        };
        let stage = |name: &str| summary.run.failovers.median_ns.get(name).copied();
        let finished = summary.run.outcome == Outcome::Completed;
        Ok(Sample {
            finished,
            failure: if finished { String::new() } else { summary.run.message.replace('\n', " ") },
            rounds: summary.rounds,
            repeated_ns: summary.repeated_ns,
            rss_peak_bytes: summary.run.rss_peak_bytes.filter(|_| self.sample.purpose == Purpose::Real),
            disk_bytes: summary.run.disk_bytes,
            checkpoints_lost: summary.checkpoints_lost,
            faults_injected: summary.run.faults_injected,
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

impl Task for Run {
    type Output = Sample;

    fn label(&self) -> String {
        format!("{}, {}", self.sample.setting, self.sample.store)
    }

    /// Assumes that all runs take equally long.
    fn estimate_ns(&self) -> u64 {
        1
    }

    /// Fails if the run prints no summary. A run whose job fails is not an error, but a sample.
    async fn run(&self, mut stops: mpsc::Receiver<Stop>) -> anyhow::Result<Option<Sample>> {
        tokio::select! {
            biased;
            Some(_) = stops.recv() => Ok(None),
            sample = self.execute() => sample.map(Some),
        }
    }
}

/// Returns a batch that runs as many of `runs` at once as this machine allows. All must be of one kind:
/// simulated, real, or real and alone.
pub(crate) fn batch(runs: Vec<Run>) -> Batch<Run> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    // Run one simulation per processor, because each keeps a processor busy. Runs on real processes do no
    // training and mostly wait, so two of them can share a processor.
    let parallelism = match runs.first() {
        Some(run) if run.runs_alone => 1,
        Some(run) if run.sample.purpose == Purpose::Real => 2 * processors,
        _ => processors,
    };
    Batch { tasks: runs, parallelism }
}

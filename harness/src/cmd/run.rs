//! `harness run`: builds the plan, checks the machine, runs the trial and prints a summary.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

use replication::NodeId;
use runner::progress::Progress;
use runner::record::Outcome;
use runner::run::Setup;
use runner::store::recovery::Recovery;
use runner::store::resume::Earlier;
use runner::workload;
use runtime::simulation;
use schema::exit::{Exit, print_error, print_warnings};
use schema::plan::{Durability, PlacementKind, Trial};
use schema::shell;
use workloads::federated::EngineKind;

use super::print;
use crate::cli::RunArgs;
use crate::preflight;
use crate::signals::{block_on, stop_signals};

pub(super) const DEBUG_BUILD: &str =
    "this is a debug build: timings are not representative; use cargo run --release";

pub(super) fn run(args: &RunArgs) -> anyhow::Result<Exit> {
    let words: Vec<String> = std::env::args().collect();
    let (trial, earlier) = match (&args.resume, &args.plan) {
        (Some(dir), _) => {
            let earlier = Earlier::read(dir, args.store_dir.as_deref())?;
            let mut trial = args.amend(earlier.trial.clone(), &words)?;
            if args.accept_loss
                && let Durability::Disk { dir: Some(stores) } = &mut trial.durability
            {
                let recovery = block_on(Recovery::prepare(stores, args.from.map(NodeId)))?;
                if args.dry_run {
                    print(format!("{}nothing was changed\n", recovery.report).as_bytes())?;
                    return Ok(Exit::Success);
                }
                eprint!("{}", recovery.report);
                *stores = block_on(recovery.carry_out())?;
            }
            (trial, Some(earlier))
        }
        (None, Some(file)) => (args.amend(Trial::read(file)?, &words)?, None),
        (None, None) => {
            let here = std::env::current_dir().unwrap_or_default();
            let args = args.clone().relative_to(&here).with_hosts()?;
            print_warnings(&args.warnings);
            (args.to_trial(random_seed())?, None)
        }
    };
    start(trial, earlier, args.workload.kv.cluster_file.clone(), Shown { json: args.json, quiet: args.quiet })
}

pub(super) struct Shown {
    /// Whether the summary is JSON.
    pub(super) json: bool,
    /// Whether progress is hidden.
    pub(super) quiet: bool,
}

/// Checks this machine, runs `trial` and prints the summary. `earlier` is the run being resumed, if any.
/// Connection details for external clients are written to the file `cluster`.
pub(super) fn start(
    trial: Trial,
    earlier: Option<Earlier>,
    cluster: Option<PathBuf>,
    shown: Shown,
) -> anyhow::Result<Exit> {
    preflight::check(&trial)?;
    let rounds = trial.plan.job().map_or(0, |job| job.rounds);
    let progress = Progress::new(rounds, shown.quiet);
    announce(&trial, &progress);
    let setup = Setup {
        rounds_before: earlier.as_ref().map_or(0, |earlier| earlier.rounds),
        resumed_from: earlier.map(|earlier| earlier.dir),
        ..Setup::new(trial, shell::own_command())
    };
    let (seed, simulated) = (setup.trial.plan.seed(), setup.trial.plan.placement == PlacementKind::Simulated);
    let summary = block_on(async {
        let stops = stop_signals()?;
        let run = move || workload::run(setup, cluster, progress, stops);
        if !simulated {
            return run().await;
        }
        // A simulation cannot receive signals, so it gets its own thread while this one watches for them.
        tokio::task::spawn_blocking(move || simulation::block_on(seed, run())).await?
    })?;
    print(&if shown.json { summary.json()? } else { summary.text().into_bytes() })?;
    let run = summary.run();
    if run.outcome != Outcome::Completed {
        let mut message = run.message.clone();
        let stopped = matches!(run.outcome, Outcome::Interrupted | Outcome::Terminated);
        if stopped && Earlier::read(&run.results, None).is_ok() {
            message += &format!("; resume with: {} run --resume {}", shell::program(), run.results.display());
        }
        print_error(&anyhow::anyhow!(message));
    }
    Ok(run.outcome.exit())
}

/// Returns a random seed. It is below 2^53, so that JSON readers that parse numbers as `f64` do not round it.
pub(super) fn random_seed() -> u64 {
    RandomState::new().hash_one("seed") >> 11
}

/// Prints warnings and notes that affect how to read the results.
fn announce(trial: &Trial, progress: &Progress) {
    if cfg!(debug_assertions) {
        progress.warn(DEBUG_BUILD);
    }
    for warning in trial.plan.backend.rules().warnings() {
        progress.warn(&warning);
    }
    if trial.plan.job().is_some_and(|job| job.data.is_none() && job.engine != EngineKind::None) {
        progress.note(&format!(
            "examples are synthetic; for CIFAR-10: `{} data fetch DIR`, then --data DIR",
            shell::program()
        ));
    }
}

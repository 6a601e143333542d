//! `harness run`: builds the plan, checks the machine, runs the trial and prints a summary.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

use controller::client;
use controller::data::Dataset;
use controller::progress::Progress;
use controller::record::{Outcome, OwnerGuard};
use controller::run::Setup;
use controller::store::resume::Earlier;
use controller::workload;
use node::client::Clients;
use node::kv::cluster::AddressFile;
use node::simulation;
use schema::exit::{Exit, print_error, print_warnings};
use schema::plan::{PlacementKind, Trial};
use schema::shell;

use super::print;
use crate::cli::{ClusterArgs, RunArgs};
use crate::preflight;
use crate::signals::{block_on, stop_signals};
use crate::trust::References;

/// Returns warnings about how this program was compiled.
pub(super) fn build_warnings() -> Vec<&'static str> {
    let mut warnings = Vec::new();
    if cfg!(debug_assertions) {
        warnings.push("this is a debug build: timings are not representative; use cargo run --release");
    }
    if !simulation::IS_REPEATABLE {
        warnings.push(
            "this build cannot repeat a simulation from its seed; build or install it with RUSTFLAGS=\"--cfg tokio_unstable\"",
        );
    }
    warnings
}

pub(super) fn run(args: &RunArgs) -> anyhow::Result<Exit> {
    let words: Vec<String> = std::env::args().collect();
    let store_dir = args.cluster.store_dir.as_deref();
    let earlier = args.resume.as_deref().map(|dir| Earlier::read(dir, store_dir)).transpose()?;

    let mut clients = None;
    let trial = if let Some(earlier) = &earlier {
        References::of_earlier(earlier, store_dir).approve(&earlier.dir, args.trust)?;
        args.amend(earlier.trial.clone(), &words)?
    } else if let Some(file) = &args.plan {
        let approve = |trial: &Trial| References::of_trial(trial).approve(file, args.trust);
        args.amend(Trial::read(file, approve)?, &words)?
    } else {
        let here = std::env::current_dir().unwrap_or_default();
        let args = args.clone().relative_to(&here).with_hosts()?;
        print_warnings(&args.warnings);
        args.to_trial_with(random_seed(), |spec| Ok(clients.insert(spec.load()?).model_bytes()))?
    };
    start(trial, earlier, clients, args.workload.cluster_file().map(PathBuf::from), &args.cluster)
}

/// Checks this machine, runs `trial` and prints the summary. `earlier` is the run being resumed, if any.
/// `clients` are the user's, if planning has loaded them. Connection details for external
/// clients are written to the file `cluster`.
pub(super) fn start(
    trial: Trial,
    earlier: Option<Earlier>,
    clients: Option<Clients>,
    cluster: Option<PathBuf>,
    args: &ClusterArgs,
) -> anyhow::Result<Exit> {
    let dataset = preflight::check(&trial)?;
    cluster.as_deref().map(AddressFile::check).transpose()?;
    let clients = client::prepare(&trial.plan, clients)?;

    let rounds = trial.plan.job().map_or(0, |job| job.rounds);
    let progress = Progress::new(rounds, args.quiet);
    announce(&trial, dataset, &progress);
    // A resumed run writes to the stores in the earlier folder.
    let _owner = earlier.as_ref().map(|earlier| OwnerGuard(earlier.dir.clone()));
    let setup = Setup {
        rounds_before: earlier.as_ref().map_or(0, |earlier| earlier.rounds),
        resumed_from: earlier.map(|earlier| earlier.dir),
        dataset,
        clients,
        ..Setup::new(trial, shell::own_command())
    };
    let seed = setup.trial.plan.seed();
    let simulated = setup.trial.plan.placement == PlacementKind::Simulated;
    let summary = block_on(async {
        let stops = stop_signals()?;
        let run = move || workload::run(setup, cluster, progress, stops);
        if !simulated {
            return run().await;
        }
        // A simulation cannot receive signals, so it gets its own thread while this one watches for them.
        tokio::task::spawn_blocking(move || simulation::block_on(seed, run())).await?
    })?;
    print(&if args.json { summary.json()? } else { summary.text().into_bytes() })?;
    let run = summary.run();
    if run.outcome != Outcome::Completed {
        let mut message = run.message.clone();
        let stopped = matches!(run.outcome, Outcome::Interrupted | Outcome::Terminated);
        if stopped && let Ok(earlier) = Earlier::read(&run.results, None) {
            message += &format!("; resume with: {} run --resume {}", shell::program(), run.results.display());
            message += References::of_earlier(&earlier, None).flag();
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
fn announce(trial: &Trial, dataset: Option<Dataset>, progress: &Progress) {
    for warning in build_warnings() {
        progress.warn(warning);
    }
    for warning in trial.plan.backend.rules().warnings() {
        progress.warn(&warning);
    }
    if dataset == Some(Dataset::Unofficial) {
        progress.note(&format!("--data: {}", Dataset::Unofficial.describe()));
    }
    if trial.plan.job().is_some_and(|job| job.data.is_none() && job.trains_built_in_model()) {
        progress.note(&format!(
            "examples are synthetic; for CIFAR-10: `{} data fetch DIR`, then --data DIR",
            shell::program()
        ));
    }
}

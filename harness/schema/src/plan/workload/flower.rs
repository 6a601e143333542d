//! Settings of the Flower workload.

use std::path::PathBuf;

use replication::store::settings::StorageMedium;
use serde::{Deserialize, Serialize};
use workloads::federated::{Config, EngineKind, Partition, Policy, Profile, Training};

use super::{Factor, LearningPlane, WorkloadSettings};
use crate::exit::Usage;
use crate::plan::options::Options;
use crate::plan::{Plan, Trial, estimate};

/// Transport settings for the training traffic of a Flower app. They are the same as in the daemon.
pub const LEARNING_PLANE: LearningPlane =
    LearningPlane { peers: true, clients: false, max_body_bytes: 32 * 1024 * 1024, detects_failures: false };
/// Estimated minimum duration of a round in stock (unmodified) Flower, whose nodes and server poll for
/// messages every few seconds.
const STOCK_ROUND_NS: u64 = 4_000_000_000;
/// Estimated CPU time per node and round in stock Flower, which starts a new process for each of a round's
/// two messages (train and evaluate).
const STOCK_NODE_NS: u64 = 6_000_000_000;
/// Estimated CPU time per node and round in this project's runtime, with the built-in app.
const NODE_NS: u64 = 200_000_000;
/// How long Flower waits for the replies of a round.
pub const ROUND_DEADLINE_MS: u64 = 3_600_000;
/// Estimated start-up time of the Flower processes.
const START_NS: u64 = 15_000_000_000;

/// Default TCP port of the daemon's HTTP API on each node.
pub const HTTP_PORT: u16 = 9465;

/// Settings of `--workload flower`, which runs a Flower app.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Flower {
    /// The job settings that the harness needs: the number of rounds and the parameter size. The app does the
    /// training.
    pub job: Config,
    /// TCP port of the daemon's HTTP API on each node.
    pub http_port: u16,
    /// The Flower app.
    pub app: FlowerApp,
    /// The number of training-only machines. If there are any, the nodes do not train.
    #[serde(default)]
    pub trainers: u32,
}

/// A Flower app and its environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowerApp {
    /// The app's folder, with a pyproject.toml; empty for the built-in app.
    pub dir: PathBuf,
    /// A Python interpreter with flwr and checkpoint_store installed.
    pub python: PathBuf,
    /// Overrides of the app's run config, in the format of `flwr run --run-config`.
    pub run_config: Vec<String>,
}

impl FlowerApp {
    /// Returns whether this is the built-in app.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.dir.as_os_str().is_empty()
    }
}

impl Flower {
    /// Returns the job settings for a Flower app. The harness trains nothing itself, and every node runs the
    /// ClientApp.
    #[must_use]
    pub fn job(rounds: u64, parameter_bytes: u64, seed: u64) -> Config {
        Config {
            rounds,
            training: Training { local_epochs: 0, batch_size: 0, lr: 0.0, momentum: 0.0 },
            examples_per_node: 0,
            test_examples_per_node: 0,
            partition: Partition::Iid,
            data: None,
            initial: None,
            seed,
            profile: Profile::Once,
            min_fit_clients: 1,
            fraction_train: 1.0,
            round_deadline_ms: ROUND_DEADLINE_MS,
            aggregator_trains: true,
            resend: true,
            reuse: false,
            stateless: false,
            policy: Policy::First,
            engine: EngineKind::None,
            parameter_bytes,
            fit_time: Default::default(),
        }
    }

    /// Returns whether the app runs on stock (unmodified) Flower, as a baseline, instead of on this project's
    /// runtime. This is the case if the backend elects no aggregator.
    #[must_use]
    pub fn is_stock(plan: &Plan) -> bool {
        !plan.backend.description().elects
    }
}

impl WorkloadSettings for Flower {
    fn name(&self) -> &'static str {
        "flower"
    }

    fn job(&self) -> Option<&Config> {
        Some(&self.job)
    }

    fn seed(&self) -> u64 {
        self.job.seed
    }

    fn set_seed(&mut self, seed: u64) {
        self.job.seed = seed;
    }

    fn validate(&self, trial: &Trial) -> Result<(), Usage> {
        self.job.validate(trial)?;
        if let Some(change) = trial.changes.first() {
            let problem = "the Flower workload does not support membership changes";
            return Err(Usage::option("--member", change, problem, "leave it out"));
        }
        let backend = trial.plan.backend.description();
        if !backend.elects && backend.medium != StorageMedium::Memory {
            let problem = "it has no failover, which the Flower runtime needs";
            return Err(Usage::option("--backend", backend.name, problem, "use for example raft"));
        }
        if self.trainers > 0 && (Self::is_stock(&trial.plan) || trial.plan.placement.is_remote()) {
            let problem = "training-only machines run only on this machine, and not with stock Flower";
            let remedy = "leave it out, or use --backend raft --placement netns";
            return Err(Usage::option("--trainers", self.trainers, problem, remedy));
        }
        if !Self::is_stock(&trial.plan) {
            return Ok(());
        }
        if !self.app.is_built_in() {
            let problem = "stock Flower is measured with the built-in app only";
            return Err(Usage::option(
                "--app",
                self.app.dir.display(),
                problem,
                "leave it out, or use --backend raft",
            ));
        }
        // Reject faults: stock Flower has a single server (the SuperLink), and the harness does not track its
        // failures or restarts.
        if let Some(fault) = trial.faults.first() {
            let problem = "a run of stock Flower does not survive faults";
            return Err(Usage::option("--fault", fault, problem, "leave it out, or use --backend raft"));
        }
        if trial.plan.placement.is_remote() {
            let problem = "stock Flower would accept unauthenticated connections on the hosts";
            return Err(Usage::option("--backend", backend.name, problem, "use for example raft"));
        }
        Ok(())
    }

    fn learning_plane(&self) -> LearningPlane {
        // The trainers run where other workloads run their clients.
        LearningPlane { clients: self.trainers > 0, ..LEARNING_PLANE }
    }

    /// Returns false for stock (unmodified) Flower, which does not write its model to the store.
    fn learns_model(&self, trial: &Trial) -> bool {
        !Self::is_stock(&trial.plan)
    }

    fn factors(&self, trial: &Trial) -> Vec<Factor> {
        self.job.factors(trial)
    }

    fn add_options(&self, options: &mut Options) {
        options.add("workload", self.name());
        options.add("rounds", self.job.rounds);
        options.add("parameter-bytes", self.job.parameter_bytes);
        options.maybe("trainers", Some(self.trainers).filter(|count| *count > 0));
        let app = &self.app;
        options.maybe("app", (!app.is_built_in()).then(|| app.dir.display()));
        options.add("python", app.python.display());
        // Skip the first run-config override of the built-in app, because that override is derived from the
        // other options.
        for change in app.run_config.iter().skip(usize::from(app.is_built_in())) {
            options.add("run-config", change);
        }
    }

    fn estimate_ns(&self, trial: &Trial, cores: usize) -> u64 {
        let (least_ns, node_ns) =
            if Self::is_stock(&trial.plan) { (STOCK_ROUND_NS, STOCK_NODE_NS) } else { (0, NODE_NS) };
        let round =
            least_ns + node_ns * trial.plan.initial_members.max(self.trainers.into()) / cores.max(1) as u64;
        estimate::around_ns(&trial.plan) + START_NS + self.job.rounds * round + estimate::faults_ns(trial)
    }
}

//! Settings of the Flower workload.

use std::path::PathBuf;

use common::flower::MAX_TRAINERS;
use common::flower::is_config_file;
use replication::config::StorageMedium;
use serde::{Deserialize, Serialize};
use workloads::federated::model::ENCODED_BYTES;
use workloads::federated::{Config, EngineKind};

use super::{LearningPlane, WorkloadSettings};
use crate::exit::Usage;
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
const ROUND_DEADLINE_MS: u64 = 3_600_000;
/// Estimated start-up time of the Flower processes.
const START_NS: u64 = 15_000_000_000;

/// Default TCP port of the daemon's HTTP API on each node.
const HTTP_PORT: u16 = 9465;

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
    pub trainers: u32,
    /// The app's evaluation metric that counts as its accuracy. By default, the first whose name contains `acc`.
    #[serde(default)]
    pub metric: Option<String>,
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

/// Checks that a value of `--run-config` may be recorded in results.
///
/// # Errors
/// If it sets anything but numbers and booleans, because a string may be a secret.
pub fn check_recordable(option: &str) -> Result<(), Usage> {
    if is_config_file(option) {
        return Ok(());
    }

    for pair in option.split_whitespace() {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if value.replace('_', "").parse::<f64>().is_err() && value.parse::<bool>().is_err() {
            let problem = "results record every option, and a string may be a secret";
            let remedy = "put it in a file, and use --run-config FILE.toml";
            return Err(Usage::option("--run-config", key, problem, remedy));
        }
    }
    Ok(())
}

impl Default for Flower {
    fn default() -> Self {
        // The harness trains nothing itself, and every node runs the ClientApp.
        let job = Config {
            engine: EngineKind::None,
            reuse: false,
            wait_for_put: true,
            random_holders: false,
            round_deadline_ms: ROUND_DEADLINE_MS,
            ..Config::default()
        };
        let app = FlowerApp { dir: PathBuf::new(), python: "python3".into(), run_config: Vec::new() };
        Self { job, http_port: HTTP_PORT, app, trainers: 0, metric: None }
    }
}

impl Flower {
    /// Returns all overrides of the app's run config: the rounds and size of the built-in app, then the user's.
    #[must_use]
    pub fn run_config(&self) -> Vec<String> {
        let mut overrides = self.app.run_config.clone();
        if self.app.is_built_in() {
            let padding_bytes = self.job.parameter_bytes.saturating_sub(ENCODED_BYTES as u64);
            overrides
                .insert(0, format!("num-server-rounds={} parameter-bytes={padding_bytes}", self.job.rounds));
        }
        overrides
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
        self.app.run_config.iter().try_for_each(|option| check_recordable(option))?;
        if self.app.is_built_in() && self.job.parameter_bytes < ENCODED_BYTES as u64 {
            let problem = format!("the built-in app trains a model of {ENCODED_BYTES} bytes");
            let remedy = "use at least that, or --app";
            return Err(Usage::option("--parameter-bytes", self.job.parameter_bytes, problem, remedy));
        }
        if !self.app.is_built_in() && self.job.parameter_bytes != Config::default().parameter_bytes {
            let problem = "an --app decides the size of its model";
            return Err(Usage::option(
                "--parameter-bytes",
                self.job.parameter_bytes,
                problem,
                "leave it out",
            ));
        }
        if self.trainers as usize > MAX_TRAINERS {
            let remedy = format!("use at most {MAX_TRAINERS}");
            return Err(Usage::option("--trainers", self.trainers, "too many", remedy));
        }

        if let Some(change) = trial.changes.first() {
            let problem = "the Flower workload does not support membership changes";
            return Err(Usage::option("--member", change, problem, "leave it out"));
        }
        let backend = trial.plan.backend.description();
        if !backend.elects && backend.medium != StorageMedium::Memory {
            let problem = "it has no failover, which the Flower runtime needs";
            return Err(Usage::option("--backend", backend.name, problem, "use for example raft"));
        }
        if Self::is_stock(&trial.plan) && (self.metric.is_some() || self.job.target_accuracy.is_some()) {
            let problem = "stock Flower reports no metrics to the harness";
            return Err(Usage::option(
                "--backend",
                backend.name,
                problem,
                "leave out --metric and --target-accuracy",
            ));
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

    /// The daemon stores the run config, and the app may copy it into its checkpoints.
    fn stores_secrets(&self) -> bool {
        self.app.run_config.iter().any(|option| is_config_file(option))
    }

    /// Returns false for stock (unmodified) Flower, which does not write its model to the store.
    fn learns_model(&self, trial: &Trial) -> bool {
        !Self::is_stock(&trial.plan)
    }

    fn estimate_ns(&self, trial: &Trial, cores: usize) -> u64 {
        let (least_ns, node_ns) =
            if Self::is_stock(&trial.plan) { (STOCK_ROUND_NS, STOCK_NODE_NS) } else { (0, NODE_NS) };
        let round =
            least_ns + node_ns * trial.plan.initial_members.max(self.trainers.into()) / cores.max(1) as u64;
        estimate::around_ns(&trial.plan) + START_NS + self.job.rounds * round + estimate::faults_ns(trial)
    }
}

//! A Flower app as a part of a plan.

use std::path::PathBuf;

use replication::settings::Medium;
use serde::{Deserialize, Serialize};
use workloads::federated::{Config, EngineKind, Partition, Policy, Profile, Training};

use super::{Factor, LearningPlane, WorkloadSettings};
use crate::exit::Usage;
use crate::plan::options::Options;
use crate::plan::{Plan, Trial, estimate};

/// What the Flower runtime needs of the learning plane, as in the daemon.
pub const LEARNING_PLANE: LearningPlane =
    LearningPlane { peers: true, clients: false, max_body_bytes: 32 * 1024 * 1024, detects_failures: false };
/// What a round of stock Flower takes at least: nodes and server look for messages every few seconds.
const STOCK_ROUND_NS: u64 = 4_000_000_000;
/// Processor time of a node in a round of stock Flower: each of two messages has a process of its own.
const STOCK_NODE_NS: u64 = 6_000_000_000;
/// The same in the runtime, for the built-in app.
const NODE_NS: u64 = 200_000_000;
/// How long Flower waits for the replies of a round.
pub const ROUND_DEADLINE_MS: u64 = 3_600_000;
/// What its processes need to start.
const START_NS: u64 = 15_000_000_000;

/// TCP port of the HTTP interface for jobs, unless told otherwise.
pub const HTTP_PORT: u16 = 9465;

/// The workload `flower`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Flower {
    /// The job, as far as the suite has to know it: its rounds and the size of its parameters. Nothing of it is trained here.
    pub job: Config,
    /// TCP port of the HTTP interface for jobs.
    pub http_port: u16,
    /// The Flower app.
    pub app: FlowerApp,
}

/// A Flower app, and what it takes to run it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowerApp {
    /// Its folder, with a pyproject.toml; empty: the app that this program brings along.
    pub dir: PathBuf,
    /// The Python that has flwr and checkpoint_store.
    pub python: PathBuf,
    /// Changes of its run config, as `flwr run --run-config` takes them.
    pub run_config: Vec<String>,
}

impl FlowerApp {
    /// Whether it is the one that this program brings along.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.dir.as_os_str().is_empty()
    }
}

impl Flower {
    /// What the suite has to know of a job of somebody else: nothing of it is trained here, and every node runs the ClientApp.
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
            round_deadline_ms: ROUND_DEADLINE_MS,
            aggregator_trains: true,
            resend: true,
            reuse: false,
            stateless: false,
            policy: Policy::First,
            engine: EngineKind::None,
            parameter_bytes,
            fit_ms: 0,
        }
    }

    /// Whether stock Flower runs the app, to compare with: one SuperLink, which every SuperNode reaches directly.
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
            let wrong = "nodes do not come and go in a run of Flower";
            return Err(Usage::option("--member", change, wrong, "leave it out"));
        }
        let backend = trial.plan.backend.description();
        if !backend.elects && backend.medium != Medium::Memory {
            let wrong = "nobody takes over, which is what this is for";
            return Err(Usage::option("--backend", backend.name, wrong, "use for example raft"));
        }
        if !Self::is_stock(&trial.plan) {
            return Ok(());
        }
        if !self.app.is_built_in() {
            let wrong = "stock Flower is measured with the built-in app only";
            return Err(Usage::option(
                "--app",
                self.app.dir.display(),
                wrong,
                "leave it out, or use --backend raft",
            ));
        }
        // One SuperLink, of whose death and life nothing is known here.
        if let Some(fault) = trial.faults.first() {
            let wrong = "a run of stock Flower ends with its server";
            return Err(Usage::option("--fault", fault, wrong, "leave it out, or use a backend that elects"));
        }
        if trial.plan.placement.is_remote() {
            let wrong = "stock Flower lets everybody in who reaches the boards";
            return Err(Usage::option("--backend", backend.name, wrong, "use one that elects"));
        }
        Ok(())
    }

    fn learning_plane(&self) -> LearningPlane {
        LEARNING_PLANE
    }

    /// Stock Flower keeps its model to itself.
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
        let app = &self.app;
        options.maybe("app", (!app.is_built_in()).then(|| app.dir.display()));
        options.add("python", app.python.display());
        // The first of the built-in app follows from the other options.
        for change in app.run_config.iter().skip(usize::from(app.is_built_in())) {
            options.add("run-config", change);
        }
    }

    fn estimate_ns(&self, trial: &Trial, cores: usize) -> u64 {
        let (least_ns, node_ns) =
            if Self::is_stock(&trial.plan) { (STOCK_ROUND_NS, STOCK_NODE_NS) } else { (0, NODE_NS) };
        let round = least_ns + node_ns * trial.plan.founders / cores.max(1) as u64;
        estimate::around_ns(&trial.plan) + START_NS + self.job.rounds * round + estimate::faults_ns(trial)
    }
}

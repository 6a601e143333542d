//! Settings of the federated-learning workload.

use replication::checkpoint::MAX_PARAMETER_BYTES;
use replication::config::Payload;
use support::options::word;
use workloads::federated::model::ENCODED_BYTES;
use workloads::federated::{Config, EngineKind, Partition, Policy, Profile};

use super::{LearningPlane, WorkloadSettings};
use crate::exit::Usage;
use crate::plan::{MAX_ROUNDS, Plan, TEST_EXAMPLES, TRAIN_EXAMPLES, Trial, estimate};
use crate::units::NS_PER_MS;

/// Limit on a model that is not trained. The machine's memory may allow less.
pub const MAX_MODEL_BYTES: u64 = 16 << 30;
/// Estimated total throughput between nodes that run on the same machine. It is used to predict the duration
/// of a run.
const BYTES_PER_NS: f64 = 0.18;

impl WorkloadSettings for Config {
    fn name(&self) -> &'static str {
        "federated"
    }

    fn job(&self) -> Option<&Config> {
        Some(self)
    }

    fn seed(&self) -> u64 {
        self.seed
    }

    fn set_seed(&mut self, seed: u64) {
        self.seed = seed;
    }

    fn validate(&self, trial: &Trial) -> Result<(), Usage> {
        check_size(self, &trial.plan)?;
        check_client(self)?;
        if self.trains_built_in_model() {
            check_data(self, &trial.plan)?;
            check_training(self)?;
        }
        check_rounds(self, &trial.plan)?;
        check_fit_time(self, &trial.plan)?;
        check_policy(self, &trial.plan)
    }

    fn validate_simulated(&self) -> Result<(), Usage> {
        Ok(())
    }

    /// Limits requests to the size of the model, because no training message is larger.
    fn learning_plane(&self) -> LearningPlane {
        LearningPlane {
            peers: true,
            clients: false,
            max_body_bytes: self.parameter_bytes,
            detects_failures: true,
        }
    }

    fn takes_newcomers(&self) -> bool {
        true
    }

    fn learns_model(&self, _trial: &Trial) -> bool {
        self.engine != EngineKind::None
    }

    fn estimate_ns(&self, trial: &Trial, cores: usize) -> u64 {
        let plan = &trial.plan;
        let workers = plan.workers() as f64;
        let fit_ns = self.fit_time.longest_ms().min(self.round_deadline_ms) * NS_PER_MS;
        let training = fit_ns.max(estimate::training_ns(self, plan) / cores.max(1) as u64) as f64;
        let writes = match self.profile {
            Profile::Once => 1.0,
            Profile::Paper => 3.0,
            Profile::Workers => 2.0 + workers,
            Profile::Prototype => 3.0 + workers,
        };
        // Estimate the traffic per round, in copies of the model per worker. Each worker downloads and
        // uploads the model, which makes two. With the inline payload, each checkpoint write adds at most one
        // more. Otherwise a write sends only a digest, because the nodes already have the model from
        // training.
        let written = if plan.backend.common.payload == Payload::Inline { writes } else { 0.0 };
        let bytes = self.parameter_bytes as f64 * workers * (2.0 + written);
        let rate = (plan.link.slowest_bits_per_s() / 8e9).min(BYTES_PER_NS);
        let round = training + bytes / rate + 6.0 * plan.link.delay_ms * 1e6;
        estimate::around_ns(plan) + (self.rounds as f64 * round) as u64 + estimate::faults_ns(trial)
    }
}

/// Checks that the configured parameter size equals the size of the model. With `--engine none`, any size is
/// allowed. That of a client's model is checked when the run starts.
fn check_size(job: &Config, plan: &Plan) -> Result<(), Usage> {
    let bytes = job.parameter_bytes;
    let refuse = |problem: &dyn std::fmt::Display, remedy: &str| {
        Err(Usage::option("--parameter-bytes", bytes, problem, remedy))
    };
    if job.trains_built_in_model() {
        if bytes != ENCODED_BYTES as u64 {
            let problem = format!("the trained model has {ENCODED_BYTES} bytes");
            return refuse(&problem, "leave it out, or use --engine none");
        }
        return Ok(());
    }

    // An inline checkpoint is a single message.
    let is_inline = plan.backend.common.payload == Payload::Inline && plan.backend.description().elects;
    let most = if is_inline { MAX_PARAMETER_BYTES } else { MAX_MODEL_BYTES };
    if !bytes.is_multiple_of(4) || bytes == 0 || bytes > most {
        let problem = format!("not a multiple of 4 from 4 to {most}");
        let remedy =
            if is_inline && bytes > most { "use --payload digest" } else { "use for example 64kB or 45MB" };
        return refuse(&problem, remedy);
    }
    Ok(())
}

/// Checks that the engine and the client go together.
pub(crate) fn check_client(job: &Config) -> Result<(), Usage> {
    let refuse = |problem, remedy| Err(Usage::option("--engine", word(job.engine), problem, remedy));
    match (&job.client, job.engine == EngineKind::Python) {
        (None, true) => refuse("it needs your code", "name its file with --client"),
        (Some(_), false) => refuse("it cannot run a --client", "leave one of them out"),
        (None, false) | (Some(_), true) => Ok(()),
    }
}

/// Checks that `--fit-time` fits the nodes, and that the round deadline can be met.
fn check_fit_time(job: &Config, plan: &Plan) -> Result<(), Usage> {
    let time = &job.fit_time;
    let refuse = |problem: &str, remedy: &str| Err(Usage::option("--fit-time", time, problem, remedy));
    let times = time.entries();
    let nodes = plan.devices().len();
    if times > nodes {
        return refuse(&format!("it has {times} times for {nodes} nodes"), "list fewer, or use more --nodes");
    }
    if time.shortest_ms() >= job.round_deadline_ms {
        return refuse(
            "no result would arrive before --round-deadline",
            "use a shorter time, or a later deadline",
        );
    }
    Ok(())
}

fn check_training(job: &Config) -> Result<(), Usage> {
    let training = &job.training;
    let examples = job.examples_per_node;
    if training.local_epochs == 0 {
        return Err(Usage::option("--local-epochs", 0, "a worker would not train", "use 1 or more"));
    }
    if training.batch_size == 0 {
        return Err(Usage::option("--batch-size", 0, "a batch needs an example", "use 1 or more"));
    }
    if training.batch_size > examples {
        return Err(Usage::option(
            "--batch-size",
            training.batch_size,
            format_args!("more than the {examples} examples of a worker"),
            "use a smaller batch or more --examples-per-node",
        ));
    }
    if !(training.lr.is_finite() && training.lr > 0.0) {
        return Err(Usage::option("--lr", training.lr, "not a positive number", "use for example 0.001"));
    }
    if !(0.0..1.0).contains(&training.momentum) {
        return Err(Usage::option(
            "--momentum",
            training.momentum,
            "outside of [0, 1)",
            "use for example 0.9",
        ));
    }
    if let Partition::Dirichlet { alpha } = job.partition
        && !(alpha.is_finite() && alpha > 0.0)
    {
        let problem = "alpha must be a number greater than 0";
        return Err(Usage::option(
            "--partition",
            format_args!("dirichlet:{alpha}"),
            problem,
            "use for example 0.5, or iid",
        ));
    }
    Ok(())
}

fn check_data(job: &Config, plan: &Plan) -> Result<(), Usage> {
    for (option, per_node, available) in [
        ("--examples-per-node", job.examples_per_node, TRAIN_EXAMPLES),
        ("--test-examples-per-node", job.test_examples_per_node, TEST_EXAMPLES),
    ] {
        if per_node == 0 {
            return Err(Usage::option(option, 0, "a worker needs data", "use 1 or more"));
        }
        // Every node needs its own shard of the data, including the first aggregator, because the roles can
        // change.
        let nodes = plan.devices().len() as u64;
        let needed = u64::from(per_node) * nodes;
        if needed > available {
            let most = available / u64::from(per_node);
            return Err(Usage::option(
                "--nodes",
                nodes,
                format_args!(
                    "{nodes} nodes with {per_node} examples ({option}) need {needed}, the data has {available}"
                ),
                format_args!("use at most {} {option} or {most} --nodes", available / nodes),
            ));
        }
    }
    Ok(())
}

fn check_rounds(job: &Config, plan: &Plan) -> Result<(), Usage> {
    if job.rounds == 0 || job.rounds > MAX_ROUNDS {
        let remedy = format!("use 1 to {MAX_ROUNDS}");
        return Err(Usage::option("--rounds", job.rounds, "out of range", remedy));
    }
    if !(job.fraction_train > 0.0 && job.fraction_train <= 1.0) {
        return Err(Usage::option(
            "--fraction-train",
            job.fraction_train,
            "out of range",
            "use a value above 0, up to 1",
        ));
    }
    if let Some(target) = job.target_accuracy.filter(|target| !(0.0..=1.0).contains(target)) {
        return Err(Usage::option(
            "--target-accuracy",
            target,
            "out of range",
            "use a share from 0 to 1, such as 0.4",
        ));
    }
    let clients = job.min_fit_clients;
    let workers = plan.workers();
    if clients == 0 {
        return Err(Usage::option("--min-fit-clients", 0, "a round needs a result", "use 1 or more"));
    }
    if u64::from(clients) > workers {
        return Err(Usage::option(
            "--min-fit-clients",
            clients,
            format_args!("there are only {workers} workers"),
            format_args!("use at most {workers}"),
        ));
    }
    if job.round_deadline_ms == 0 {
        return Err(Usage::option(
            "--round-deadline",
            "0s",
            "no worker could answer",
            "use for example 120s",
        ));
    }
    Ok(())
}

fn check_policy(job: &Config, plan: &Plan) -> Result<(), Usage> {
    if !plan.backend.description().elects {
        let problem = |why| format!("not supported by --backend {}: {why}", plan.backend.name());
        let remedy = "leave it out, or use for example --backend raft";
        if job.policy != Policy::First {
            return Err(Usage::option("--policy", job.policy, problem("it has no failover"), remedy));
        }
        if job.stateless {
            return Err(Usage::option("--stateless", "", problem("it has no elections"), remedy));
        }
    }

    if job.policy == (Policy::Rotate { every_ms: 0 }) {
        let problem = "no aggregator would lead for a whole round";
        return Err(Usage::option("--policy", "rotate:0", problem, "use for example rotate:10"));
    }
    if job.stateless && job.profile == Profile::Workers {
        let problem = "a stateless job writes no checkpoints";
        return Err(Usage::option("--stateless", "with --profile workers", problem, "leave one of them out"));
    }
    Ok(())
}

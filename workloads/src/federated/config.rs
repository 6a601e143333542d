//! The configuration of a federated job: one validated value, the same on every node.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use rand::RngExt;
use rand::seq::SliceRandom as _;
use replication::{CheckpointStore, NodeId};
use serde::{Deserialize, Serialize};
use support::duration::{Bare, NS_PER_MS, parse_ns};
use support::options::{parse_word, word};

use super::fit_time::FitTime;
use super::{model, seed};

/// Selects which checkpoints are written in each round. Backends are compared under the same profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Profile {
    /// Writes one checkpoint per round, with the averaged parameters.
    Once,
    /// Writes the global parameters three times per round: before training (`configure_fit`), after averaging
    /// (`aggregate_fit`) and before evaluation (`configure_evaluate`). This follows Dautov and Husom 2024,
    /// Fig. 1 and 2.
    Paper,
    /// Imitates the prototype published by Dautov and Husom (2024). It writes at the same three points as
    /// `paper`, but with one checkpoint per tensor plus an index. Each worker also writes the parameters it
    /// received.
    Prototype,
    /// Like `once`, and each worker also checkpoints its own trained parameters, so that it need not train
    /// again after a restart (self-recovery level 4 in Table 1 of Dautov and Husom 2024).
    Workers,
}

/// Decides which node should be the aggregator in the absence of failures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Policy {
    /// The elected node stays the aggregator, unless the store replaces it because its link is slow.
    #[default]
    First,
    /// The node with the lowest mean round-trip time to its peers.
    Latency,
    /// The node with the highest [score of its resources](replication::config::Resources::score).
    Suitability,
    /// The aggregator role rotates through all nodes at a fixed interval (Behera et al. 2021).
    Rotate {
        /// Milliseconds between leadership transfers.
        every_ms: u64,
    },
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(every) = text.strip_prefix("rotate:") {
            return Ok(Self::Rotate { every_ms: parse_ns(every, Bare::Seconds)? / NS_PER_MS });
        }
        parse_word(text)
            .map_err(|_| "use first, latency, suitability or rotate:SECONDS, for example rotate:10".into())
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rotate { every_ms } => write!(f, "rotate:{every_ms}ms"),
            Self::First | Self::Latency | Self::Suitability => f.write_str(&word(self)),
        }
    }
}

/// Distribution of the training examples over the workers.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Partition {
    /// Every worker samples from the same distribution.
    Iid,
    /// Each worker's class proportions are sampled from a symmetric Dirichlet distribution (Hsu et al. 2019).
    /// A smaller `alpha` is more skewed.
    Dirichlet {
        /// The concentration parameter of the Dirichlet distribution. Must be greater than 0.
        alpha: f64,
    },
}

impl FromStr for Partition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "iid" {
            return Ok(Self::Iid);
        }
        let alpha =
            text.strip_prefix("dirichlet:").ok_or("use iid or dirichlet:ALPHA, for example dirichlet:0.5")?;
        let alpha =
            alpha.parse().map_err(|_| format!("'{alpha}' is not a number; use for example dirichlet:0.5"))?;
        Ok(Self::Dirichlet { alpha })
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Iid => f.write_str("iid"),
            Self::Dirichlet { alpha } => write!(f, "dirichlet:{alpha}"),
        }
    }
}

/// The engine that workers train with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineKind {
    /// The default engine, written in pure Rust.
    Builtin,
    /// An engine based on libtorch. Requires the feature `torch`.
    Torch,
    /// A user's [`Client`], with its own model and data.
    Python,
    /// No training: updates have the right size and are averaged, but nothing is learned.
    None,
}

/// A user's Python client, which [`EngineKind::Python`] runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// The Python file that defines `make_client`.
    pub file: PathBuf,
    /// The interpreter, unless it is the default one.
    pub python: Option<PathBuf>,
    /// The metric that counts as the accuracy. By default, the first whose name contains `acc`.
    pub metric: Option<String>,
}

/// Hyperparameters of local training on a worker.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Training {
    /// Number of passes that each worker makes over its training examples in a round.
    pub local_epochs: u32,
    /// Number of examples in each step of stochastic gradient descent (SGD).
    pub batch_size: u32,
    /// Learning rate of SGD. Dautov and Husom (2024) used 0.001, which needs many more rounds.
    pub lr: f64,
    /// SGD momentum, at least 0 and less than 1.
    pub momentum: f64,
}

/// The configuration of a federated job. It must be the same on every node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Config {
    pub rounds: u64,
    pub training: Training,
    /// Training examples of each worker.
    pub examples_per_node: u32,
    /// What each of the nodes with which the job starts adds to its test set.
    pub test_examples_per_node: u32,
    pub partition: Partition,
    /// Folder or archive of CIFAR-10. `None` selects the built-in synthetic dataset.
    pub data: Option<PathBuf>,
    /// Seed of the initial model, the data split and the batch order.
    pub seed: u64,
    /// Selects which checkpoints are written to the store in each round.
    pub profile: Profile,
    /// Minimum number of worker results needed to finish a round.
    pub min_fit_clients: u32,
    /// The fraction of the available workers that is sampled for each round, above 0 and at most 1.
    pub fraction_train: f64,
    /// Milliseconds after which a round stops waiting for late workers.
    pub round_deadline_ms: u64,
    /// Whether the aggregator is a worker too. Otherwise its examples leave the job while it leads, as in Dautov and
    /// Husom (2024), and the model depends on who was elected.
    pub aggregator_trains: bool,
    /// Whether to avoid sending the global parameters to a node twice, once for training and once for
    /// replication. If set, the copy that a node receives as a worker goes into its store's chunk store. Has no
    /// effect if the store replicates parameters inside its log entries, or with profile `prototype`.
    pub reuse: bool,
    /// Whether a round starts only after the previous round's checkpoint is acknowledged. Otherwise the workers
    /// train during the put, and a crash of the aggregator in that time costs one more round.
    /// Profile `prototype` always waits.
    pub wait_for_put: bool,
    /// Whether the aggregator suggests random nodes as the holders of a checkpoint, instead of the next round's workers.
    #[serde(default)]
    pub random_holders: bool,
    /// Whether the store is used only to elect the aggregator. No checkpoints are written, so a new
    /// aggregator restarts the job from round 1 (self-recovery level 2 in docs/RECOVERY.md).
    pub stateless: bool,
    pub policy: Policy,
    pub engine: EngineKind,
    /// Set if, and only if, the engine is [`EngineKind::Python`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<Client>,
    /// Size of the encoded parameters in bytes, a multiple of 4. Must equal the model's size unless the
    /// engine is [`EngineKind::None`].
    pub parameter_bytes: u64,
    /// How long a worker's training takes at least. In a simulation it takes exactly as long.
    pub fit_time: FitTime,
    /// The accuracy, from 0 to 1, up to which time and traffic are reported. The job goes on after it.
    #[serde(default)]
    pub target_accuracy: Option<f64>,
}

/// The set-up of Dautov and Husom (2024), with a higher learning rate, synthetic data, and an aggregator that trains.
impl Default for Config {
    fn default() -> Self {
        Self {
            rounds: 5,
            training: Training { local_epochs: 1, batch_size: 32, lr: 0.03, momentum: 0.9 },
            examples_per_node: 1000,
            test_examples_per_node: 200,
            partition: Partition::Iid,
            data: None,
            seed: 0,
            profile: Profile::Once,
            min_fit_clients: 1,
            fraction_train: 1.0,
            round_deadline_ms: 120_000,
            aggregator_trains: true,
            reuse: true,
            wait_for_put: false,
            random_holders: false,
            stateless: false,
            policy: Policy::First,
            engine: EngineKind::Builtin,
            client: None,
            parameter_bytes: model::ENCODED_BYTES as u64,
            fit_time: FitTime::default(),
            target_accuracy: None,
        }
    }
}

impl Config {
    /// Returns how many of `available` workers train in a round: their [fraction](Self::fraction_train), rounded
    /// down as in Flower, but at least [`min_fit_clients`](Self::min_fit_clients).
    #[must_use]
    pub fn sample_size(&self, available: usize) -> usize {
        ((available as f64 * self.fraction_train) as usize).max(self.min_fit_clients as usize).min(available)
    }

    /// Samples the workers that train in `round`, and returns them in the order of `available`. Each worker's
    /// rank depends only on the seed, the round and its ID. So if a worker drops out, the rest of the sample
    /// stays the same.
    pub(super) fn sample(&self, round: u64, mut available: Vec<NodeId>) -> Vec<NodeId> {
        let size = self.sample_size(available.len());
        if size < available.len() {
            let mut ranked = available.clone();
            ranked.sort_by_cached_key(|node| {
                seed::generator(self.seed, "sample", &[round, node.0]).random::<u64>()
            });
            available.retain(|node| ranked[..size].contains(node));
        }
        available
    }

    /// Returns the nodes that should hold the model from which `round` trains, if it has `replicas` copies.
    pub(super) fn holders(&self, round: u64, mut available: Vec<NodeId>, replicas: u32) -> Vec<NodeId> {
        if !self.random_holders {
            return self.sample(round, available);
        }
        available.shuffle(&mut seed::generator(self.seed, "holders", &[round]));
        available.truncate(replicas as usize - 1);
        available
    }

    /// Returns whether the job trains the built-in model.
    #[must_use]
    pub fn trains_built_in_model(&self) -> bool {
        matches!(self.engine, EngineKind::Builtin | EngineKind::Torch)
    }

    /// Returns the number of `f32` parameters, which for a client's model are words of four bytes.
    #[must_use]
    pub fn parameters(&self) -> usize {
        self.parameter_bytes as usize / size_of::<f32>()
    }

    /// Returns whether workers train during the previous round's put. With profile `prototype` they cannot,
    /// because they first write the same bytes themselves, and every concurrent write would send them again.
    pub(super) fn overlaps_put(&self) -> bool {
        !self.wait_for_put && self.profile != Profile::Prototype
    }

    /// Returns whether the global parameters that a worker receives go into the chunk store of `store`, which
    /// then need not download them. This requires [`Config::reuse`] and a store that supports it. Profile `prototype` never
    /// does so, because it is the baseline that the other profiles are compared with.
    pub(crate) fn reuses(&self, store: &dyn CheckpointStore) -> bool {
        self.reuse
            && !self.stateless
            && self.profile != Profile::Prototype
            && store.guarantees().reuses_chunks
    }
}

//! The [`Learner`] that trains the real model on this node's share of the dataset (its shard).

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use replication::NodeId;

use super::config::{Config, Partition, Training};
use super::data::{DataError, Examples, Split};
use super::fit_time::FitTimeSampler;
use super::learner::{Learner, LearnerError, Update};
use super::model;
use super::shard::{self, Pool, ShardError, ShardId, ShardPlan};
use super::source::Source;
use super::train::{BatchOrder, Cancel, EngineError};
use super::trainer::Trainer;

/// Why a node cannot train.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalError {
    /// The data is missing or damaged.
    #[error(transparent)]
    Data(#[from] DataError),
    /// There is not enough data for all nodes.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The engine is not available.
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("node {0} is not one of the job's nodes")]
    Stranger(NodeId),
    #[error("reading the dataset was interrupted: {0}")]
    Interrupted(String),
}

/// A node's training examples, and the thread that trains on them.
#[derive(Debug)]
pub struct LocalLearner {
    node: NodeId,
    seed: u64,
    training: Training,
    fit_time: FitTimeSampler,
    shard: Shard,
    trainer: Trainer,
}

/// The examples of one node.
#[derive(Debug)]
struct Shard {
    train: Arc<Examples>,
    is_synthetic: bool,
}

impl LocalLearner {
    /// Reads the shard of `node` and starts the engine. The position of `node` in `nodes` selects the shard.
    /// `nodes` must list all nodes of the job, including any that join later, so that a join does not change
    /// the other shards.
    ///
    /// # Errors
    /// Fails if the data is missing or damaged, there are too few examples, or the engine is not in this
    /// build.
    pub async fn open(config: &Config, node: NodeId, nodes: &[NodeId]) -> Result<Self, LocalError> {
        let trainer = Trainer::start(config.engine).await?;
        let job = config.clone();
        let nodes = nodes.to_vec();
        let reading = tokio::task::spawn_blocking(move || read_shard(&job, node, &nodes));
        let shard = reading.await.map_err(|error| LocalError::Interrupted(error.to_string()))??;
        Ok(Self::new(config, node, shard, trainer))
    }

    /// Like [`open`](Self::open), for a simulation. Everything is computed on the calling thread, because the result must
    /// not depend on the timing of threads.
    ///
    /// # Errors
    /// The same as those of `open`.
    pub fn simulated(config: &Config, node: NodeId, nodes: &[NodeId]) -> Result<Self, LocalError> {
        Ok(Self::new(config, node, read_shard(config, node, nodes)?, Trainer::simulated(config.engine)?))
    }

    fn new(config: &Config, node: NodeId, shard: Shard, trainer: Trainer) -> Self {
        let fit_time = FitTimeSampler::new(config.fit_time.clone());
        Self { node, seed: config.seed, training: config.training, fit_time, shard, trainer }
    }

    /// Returns the number of examples in the shard.
    #[must_use]
    pub fn examples(&self) -> u64 {
        self.shard.train.len() as u64
    }

    #[must_use]
    pub fn is_synthetic(&self) -> bool {
        self.shard.is_synthetic
    }

    #[must_use]
    pub fn engine(&self) -> &str {
        self.trainer.engine()
    }
}

fn read_shard(config: &Config, node: NodeId, nodes: &[NodeId]) -> Result<Shard, LocalError> {
    let place = nodes.iter().position(|other| *other == node).ok_or(LocalError::Stranger(node))?;
    let nodes = nodes.len();
    let source = Source::of(config)?;
    source.check_shard(ShardId { place: place as u64 + 1, cut: ShardPlan::of(config, nodes) })?;
    let labels;
    let pool = match config.partition {
        Partition::Iid => Pool::Len(Split::Train.examples()),
        Partition::Dirichlet { .. } => {
            labels = source.labels(Split::Train)?;
            Pool::Labels(&labels)
        }
    };
    let mut train = shard::assign(config.partition, pool, nodes, config.examples_per_node, config.seed)?;
    let train = source.read(Split::Train, &train.swap_remove(place))?;
    Ok(Shard { train: Arc::new(train), is_synthetic: source.is_synthetic() })
}

#[async_trait]
impl Learner for LocalLearner {
    async fn fit(&self, round: u64, parameters: Bytes) -> Result<Update, LearnerError> {
        let fit_time = tokio::time::sleep(self.fit_time.next(self.seed, self.node, round));
        let examples = self.shard.train.len() as u64;
        let order = BatchOrder::new(self.seed, self.node.0, round, examples as u32, &self.training);
        let fitted = self
            .trainer
            .fit(parameters, self.shard.train.clone(), order, self.training, &Cancel::new())
            .await;
        let fitted = fitted.map_err(LearnerError::of)?;
        let parameters = model::encode(fitted.parameters).map_err(LearnerError::of)?;
        fit_time.await;
        Ok(Update { parameters, examples, loss: Some(fitted.loss) })
    }
}

//! A learner that returns random parameters of any size instead of training. Benchmarks use it to measure the
//! transport and replication of large models. The parameters are averaged as usual, but there is no loss and
//! no accuracy to report.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use rand::RngExt as _;
use replication::NodeId;
use replication::checkpoint::MAX_CHUNK_BYTES;

use super::average::{Accumulator, Average};
use super::config::{Config, EngineKind};
use super::fit_time::FitTimeSampler;
use super::learner::{Learner, LearnerError, Update};
use super::model::{self, ModelError};
use super::pooled::{MODELS, PooledModels};
use super::seed::generator;

/// Largest absolute random value, similar in magnitude to the parameters of a real model.
const SPREAD: f32 = 0.05;

/// Returns `parameters` random parameters, encoded.
fn draw(seed: u64, parameters: usize) -> Result<Bytes, ModelError> {
    let mut rng = generator(seed, "initial sized parameters", &[]);
    let drawn = (0..parameters).map(|_| (rng.random::<f32>() * 2.0 - 1.0) * SPREAD);
    model::encode_sized(drawn.collect(), parameters)
}

/// A [`Learner`] that returns random updates of a configured size. It needs no dataset and no engine.
#[derive(Debug, Clone)]
pub struct SizedLearner {
    node: NodeId,
    seed: u64,
    parameters: usize,
    fit: Arc<FitTimeSampler>,
    on_this_thread: bool,
    pooled: Option<PooledModels>,
}

impl SizedLearner {
    /// Creates the learner of `node`, with the update size from `config`.
    #[must_use]
    pub fn new(config: &Config, node: NodeId) -> Self {
        let fit = Arc::new(FitTimeSampler::new(config.fit_time.clone()));
        Self {
            node,
            seed: config.seed,
            parameters: config.parameters(),
            fit,
            pooled: None,
            on_this_thread: false,
        }
    }

    /// Makes the learner compute updates on the calling thread. Simulations need this, because their results
    /// must not depend on thread timing. With `pooled`, the learner takes its models from there.
    #[must_use]
    pub fn simulated(self, pooled: Option<PooledModels>) -> Self {
        Self { on_this_thread: true, pooled, ..self }
    }

    /// Creates the models for a job that this thread simulates. Returns `None` if the job trains, or if a model
    /// fits into one chunk. Such models cost little, so they are computed as in a real run.
    #[must_use]
    pub fn pooled_models(config: &Config) -> Option<PooledModels> {
        let is_pooled = config.engine == EngineKind::None && config.parameter_bytes > MAX_CHUNK_BYTES as u64;
        is_pooled.then(|| draw(config.seed, config.parameters() + MODELS))?.ok().map(PooledModels::new)
    }

    /// Returns the encoded initial parameters, which depend only on the job's seed and parameter size.
    ///
    /// # Errors
    /// Never fails in practice, because the random values are finite.
    pub fn initial(config: &Config) -> Result<Bytes, ModelError> {
        draw(config.seed, config.parameters())
    }

    /// Returns the mean of `start` and random values seeded by node and round, so that every update has a
    /// different digest.
    fn update(&self, round: u64, start: &[u8]) -> Result<Bytes, String> {
        if let Some(pooled) = &self.pooled {
            return pooled.update(self.node, round, start);
        }
        let start = model::decode_sized(start, self.parameters).map_err(|error| error.to_string())?;
        let mut rng = generator(self.seed, "sized update", &[self.node.0, round]);
        let drawn = start.iter().map(|start| (start + (rng.random::<f32>() * 2.0 - 1.0) * SPREAD) / 2.0);
        model::encode_sized(drawn.collect(), self.parameters).map_err(|error| error.to_string())
    }
}

#[async_trait]
impl Learner for SizedLearner {
    async fn fit(&self, round: u64, parameters: Bytes) -> Result<Update, LearnerError> {
        let fit = self.fit.next(self.seed, self.node, round);
        let learner = self.clone();
        let training = tokio::time::sleep(fit);
        let drawn = if self.on_this_thread {
            learner.update(round, &parameters)
        } else {
            let drawing = tokio::task::spawn_blocking(move || learner.update(round, &parameters));
            drawing.await.map_err(|error| LearnerError(error.to_string()))?
        };
        let parameters = drawn.map_err(LearnerError)?;
        training.await;
        Ok(Update { parameters, examples: 1, loss: None })
    }

    async fn check(&self, parameters: Bytes) -> Result<(), LearnerError> {
        let checked = match &self.pooled {
            Some(pooled) => pooled.check(&parameters).map(drop),
            None => {
                model::decode_sized(&parameters, self.parameters).map(drop).map_err(|error| error.to_string())
            }
        };
        checked.map_err(LearnerError)
    }

    fn average(&self, slice: Range<usize>) -> Box<dyn Accumulator> {
        match &self.pooled {
            Some(pooled) => pooled.average(slice),
            None => Box::new(Average::new(slice.len())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn updates_depend_on_seed_node_round_and_start() {
        let learner = |node| SizedLearner {
            node: NodeId(node),
            seed: 7,
            parameters: 300,
            fit: Arc::default(),
            pooled: None,
            on_this_thread: false,
        };
        let start = model::encode_sized(vec![0.01; 300], 300).unwrap();
        let update =
            async |node, round, start: &Bytes| learner(node).fit(round, start.clone()).await.unwrap();
        let first = update(1, 1, &start).await;
        assert_eq!((first.parameters.len(), first.examples, first.loss), (1200, 1, None));
        assert_eq!(update(1, 1, &start).await, first);
        for other in
            [update(2, 1, &start).await, update(1, 2, &start).await, update(1, 1, &first.parameters).await]
        {
            assert_ne!(other.parameters, first.parameters);
        }
        assert!(
            model::decode_sized(&first.parameters, 300).unwrap().iter().all(|value| value.abs() <= SPREAD)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_update_takes_as_long_as_training_would() {
        let fit = Duration::from_secs(40);
        let learner = SizedLearner {
            node: NodeId(1),
            seed: 7,
            parameters: 2,
            fit: Arc::new(FitTimeSampler::new("40s".parse().unwrap())),
            pooled: None,
            on_this_thread: false,
        };
        let begun = Instant::now();
        learner.fit(1, vec![0; 8].into()).await.unwrap();
        assert!((fit..fit * 2).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    }

    #[tokio::test]
    async fn parameters_of_another_size_are_refused() {
        let learner = SizedLearner {
            node: NodeId(1),
            seed: 7,
            parameters: 2,
            fit: Arc::default(),
            pooled: None,
            on_this_thread: true,
        };
        assert!(learner.fit(1, vec![0; 4].into()).await.is_err());
        assert!(learner.check(vec![0; 4].into()).await.is_err());
        assert!(learner.check(vec![0; 8].into()).await.is_ok());
    }
}

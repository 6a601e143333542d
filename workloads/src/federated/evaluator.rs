//! Evaluates a job's models on one fixed test set. This is a measurement and no part of the job, so the result
//! does not depend on which nodes are up.

use super::config::{Config, Partition};
use super::data::{DataError, Examples, PIXELS, Split};
use super::engine_builtin::BuiltinEngine;
use super::learner::LearnerError;
use super::local::LocalError;
use super::shard::{self, Pool, ShardError};
use super::source::Source;
use super::train::{Cancel, Engine as _};
use super::{model, synthetic};

/// How good a model is on the test set.
#[derive(Debug, Clone, Copy, PartialEq, serde::Deserialize)]
pub struct Score {
    /// Size of the test set.
    pub examples: u64,
    /// Mean loss, if the engine reports one.
    pub loss: Option<f64>,
    /// Share of the examples that were classified correctly, if the engine reports one.
    pub accuracy: Option<f64>,
}

/// A test set, and the engine that applies models to it.
pub trait Evaluator {
    /// Scores encoded parameters. Blocks meanwhile.
    ///
    /// # Errors
    /// Fails if the parameters do not fit the model or the engine fails.
    fn evaluate(&mut self, parameters: &[u8]) -> Result<Score, LearnerError>;

    /// Returns whether the test set is known to be synthetic.
    fn is_synthetic(&self) -> bool;
}

/// The test set of the built-in model: the test examples of the nodes with which the job starts.
#[derive(Debug)]
pub struct TestSet {
    examples: Examples,
    is_synthetic: bool,
    /// Also for a job that trains with libtorch, which this machine may lack.
    engine: BuiltinEngine,
}

impl TestSet {
    /// Reads the test examples of the first `nodes` nodes. Blocks meanwhile.
    ///
    /// # Errors
    /// Fails if the data is missing or damaged, or there are too few examples.
    pub fn read(config: &Config, nodes: usize) -> Result<Self, LocalError> {
        let indices = shares(config, nodes)?.concat();
        let examples = Source::of(config)?.read(Split::Test, &indices)?;
        Ok(Self::new(&indices, examples))
    }

    /// Returns the test examples of the node at `place`, counted from 0, for a machine that lacks the dataset.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn share(config: &Config, place: usize) -> Result<Vec<u8>, LocalError> {
        let examples = Source::of(config)?.read(Split::Test, &shares(config, place + 1)?[place])?;
        Ok([examples.labels(), examples.pixels()].concat())
    }

    /// Joins the [`share`](Self::share) of each node.
    ///
    /// # Errors
    /// Fails if a share is incomplete.
    pub fn join(config: &Config, encoded: &[Vec<u8>]) -> Result<Self, LocalError> {
        let mut labels = Vec::new();
        let mut pixels = Vec::new();
        for share in encoded {
            let (own_labels, own_pixels) = share.split_at(share.len() / (1 + PIXELS));
            labels.extend_from_slice(own_labels);
            pixels.extend_from_slice(own_pixels);
        }

        let indices = shares(config, encoded.len())?.concat();
        if labels.len() != indices.len() {
            return Err(DataError::Shape { labels: labels.len(), pixels: pixels.len() }.into());
        }
        Ok(Self::new(&indices, Examples::new(labels, pixels)?))
    }

    fn new(indices: &[u32], examples: Examples) -> Self {
        // The synthetic dataset may have been written to files. Its labels give it away.
        let synthetic_labels = indices.iter().map(|index| synthetic::label(*index));
        let is_synthetic = synthetic_labels.eq(examples.labels().iter().copied());
        Self { examples, is_synthetic, engine: BuiltinEngine::new() }
    }
}

impl Evaluator for TestSet {
    fn evaluate(&mut self, parameters: &[u8]) -> Result<Score, LearnerError> {
        let parameters = model::decode(parameters).map_err(LearnerError::of)?;
        let sums = self.engine.evaluate(&parameters, &self.examples, &Cancel::new());
        let sums = sums.map_err(LearnerError::of)?;

        let mean = |sum: f64| Some(sum / sums.examples as f64);
        Ok(Score { examples: sums.examples, loss: mean(sums.loss_sum), accuracy: mean(sums.correct as f64) })
    }

    fn is_synthetic(&self) -> bool {
        self.is_synthetic
    }
}

/// Returns the indices of the test examples of the first `nodes` nodes. They do not depend on how many follow.
fn shares(config: &Config, nodes: usize) -> Result<Vec<Vec<u32>>, ShardError> {
    let pool = Pool::Len(Split::Test.examples());
    shard::assign(Partition::Iid, pool, nodes, config.test_examples_per_node, config.seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_of_the_nodes_make_up_the_test_set() {
        let config = Config { test_examples_per_node: 8, seed: 4, ..Config::default() };
        let mut encoded = Vec::from_iter((0..3).map(|place| TestSet::share(&config, place).unwrap()));
        let joined = TestSet::join(&config, &encoded).unwrap();
        assert_eq!(joined.examples, TestSet::read(&config, 3).unwrap().examples);
        assert!(joined.is_synthetic());

        encoded[1][0] = (encoded[1][0] + 1) % 10;
        assert!(!TestSet::join(&config, &encoded).unwrap().is_synthetic());

        encoded[2].truncate(1 + PIXELS);
        assert!(TestSet::join(&config, &encoded).is_err());
    }
}

//! The interface between a worker and its training engine.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;

use super::average::{Accumulator, Average};

/// The result of local training.
#[derive(Debug, Clone, PartialEq)]
pub struct Update {
    /// The trained parameters, encoded like the global ones.
    pub parameters: Bytes,
    /// Number of training examples on this node, which is the weight of this update in the average.
    pub examples: u64,
    /// Mean training loss, or `None` if the engine does not train.
    pub loss: Option<f64>,
}

/// Training or an evaluation failed, for the given reason.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct LearnerError(pub String);

impl LearnerError {
    /// Takes the text of `error` as the reason.
    pub fn of(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// Trains the model on this node's share of the dataset. The computation runs outside of the
/// async runtime. Dropping a returned future cancels the computation as soon as the engine allows.
#[async_trait]
pub trait Learner: Send + Sync + 'static {
    /// Trains from `parameters`. The result depends only on `parameters`, `round` and the node.
    ///
    /// # Errors
    /// Fails if the parameters do not fit the model or the engine fails.
    async fn fit(&self, round: u64, parameters: Bytes) -> Result<Update, LearnerError>;

    /// Checks the average that the evaluation phase has delivered. It is scored outside the job, by an
    /// [`Evaluator`](super::Evaluator).
    ///
    /// # Errors
    /// Fails if the parameters do not fit the model.
    async fn check(&self, _parameters: Bytes) -> Result<(), LearnerError> {
        Ok(())
    }

    /// Starts an average of the parameters with the indices `slice`.
    fn average(&self, slice: Range<usize>) -> Box<dyn Accumulator> {
        Box::new(Average::new(slice.len()))
    }

    /// Returns whether an error of [`fit`](Self::fit) fails the job, instead of leaving this worker out of the round.
    fn fails_job(&self) -> bool {
        false
    }
}

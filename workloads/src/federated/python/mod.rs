//! The engine that trains a user's model on the user's data. It runs a Python client with the three methods of
//! Flower's `NumPyClient` (docs/CLIENTS.md).
//!
//! Parameters are encoded as a `.safetensors` file, so that each array keeps its type and its size.

mod average;
mod interpreter;

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use replication::NodeId;
use serde::Deserialize;
use serde_json::{Value, json};

use self::average::{ArrayAverage, Layout};
pub use self::interpreter::Interpreter;
use super::average::Accumulator;
use super::config::Config;
use super::evaluator::{Evaluator, Score};
use super::fit_time::Sampler;
use super::learner::{Learner, LearnerError, Update};

/// The clients of a job, in one interpreter.
#[derive(Debug, Clone)]
pub struct Clients {
    interpreter: Arc<Interpreter>,
    partitions: usize,
    seed: u64,
    metric: Option<String>,
}

impl Clients {
    /// Prepares the clients of a job whose data has `partitions` parts, one for each node.
    #[must_use]
    pub fn new(interpreter: Arc<Interpreter>, config: &Config, partitions: usize) -> Self {
        let metric = config.client.as_ref().and_then(|client| client.metric.clone());
        Self { interpreter, partitions, seed: config.seed, metric }
    }

    /// Returns the text of the user's file.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.interpreter.source
    }

    /// Returns the encoded initial parameters, which are those of the first client. Blocks meanwhile.
    ///
    /// # Errors
    /// Fails if the user's code does.
    pub fn initial(&self) -> Result<Bytes, LearnerError> {
        self.interpreter.initial(self.partitions, self.seed)
    }

    /// Like [`initial`](Self::initial), but also fails unless the parameters have the size that the job planned for.
    ///
    /// # Errors
    /// As described.
    pub fn planned_initial(&self, config: &Config) -> Result<Bytes, LearnerError> {
        let initial = self.initial()?;
        if initial.len() as u64 != config.parameter_bytes {
            return Err(LearnerError(format!(
                "the client's model has {} bytes, but the run has --parameter-bytes {}; start a new run without \
                 that option",
                initial.len(),
                config.parameter_bytes
            )));
        }
        Ok(initial)
    }
}

impl Evaluator for Clients {
    fn evaluate(&mut self, parameters: &[u8]) -> Result<Score, LearnerError> {
        let request = json!({"call": "evaluate", "metric": self.metric});
        Ok(self.interpreter.call(&request, parameters)?.0)
    }

    fn is_synthetic(&self) -> bool {
        false
    }
}

/// What a client reports about its training.
#[derive(Deserialize)]
struct Fitted {
    examples: u64,
    loss: Option<f64>,
}

/// The [`Learner`] that trains with one of the user's clients.
#[derive(Debug)]
pub struct PythonLearner {
    interpreter: Arc<Interpreter>,
    partition: usize,
    node: NodeId,
    seed: u64,
    fit_time: Sampler,
    layout: Arc<Layout>,
    /// Held while Python trains, so that cancelled work does not queue up. `None` in a simulation, where Python
    /// is called on the caller's thread, so that no virtual time passes.
    turn: Option<Arc<tokio::sync::Mutex<()>>>,
}

impl PythonLearner {
    /// Creates the client of `node`, which has the data of `partition`. Blocks meanwhile. Returns the learner with
    /// the initial parameters.
    ///
    /// # Errors
    /// Fails if the user's code does.
    pub fn open(
        clients: &Clients,
        config: &Config,
        node: NodeId,
        partition: usize,
    ) -> Result<(Self, Bytes), LearnerError> {
        let initial = clients.planned_initial(config)?;
        clients.interpreter.call::<Value>(&json!({"call": "open", "partition": partition}), &[])?;
        let learner = Self {
            interpreter: clients.interpreter.clone(),
            partition,
            node,
            seed: config.seed,
            fit_time: Sampler::new(config.fit_time.clone()),
            layout: Arc::new(Layout::of(&initial).map_err(LearnerError::of)?),
            turn: Some(Arc::default()),
        };
        Ok((learner, initial))
    }

    /// Adapts the learner to a simulation.
    #[must_use]
    pub fn simulated(self) -> Self {
        Self { turn: None, ..self }
    }
}

#[async_trait]
impl Learner for PythonLearner {
    async fn fit(&self, round: u64, parameters: Bytes) -> Result<Update, LearnerError> {
        let fit_time = tokio::time::sleep(self.fit_time.next(self.seed, self.node, round));
        let request = json!({"call": "fit", "partition": self.partition, "round": round});
        let interpreter = self.interpreter.clone();
        let call = move || interpreter.call(&request, &parameters);

        let (Fitted { examples, loss }, parameters) = match &self.turn {
            None => call()?,
            Some(turn) => {
                let turn = turn.clone().lock_owned().await;
                let training = tokio::task::spawn_blocking(move || (call(), turn).0);
                training.await.map_err(LearnerError::of)??
            }
        };
        fit_time.await;
        Ok(Update { parameters, examples, loss })
    }

    fn average(&self, slice: Range<usize>) -> Box<dyn Accumulator> {
        Box::new(ArrayAverage::new(self.layout.clone(), slice))
    }

    /// Going on without the client would hide the user's mistake behind a worse model.
    fn fails_job(&self) -> bool {
        true
    }
}

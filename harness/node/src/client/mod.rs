//! The engine that trains a user's model on the user's data. It runs Python clients with the three methods of
//! Flower's `NumPyClient` (docs/CLIENTS.md).
//!
//! Parameters are encoded as a `.safetensors` file, so that each array keeps its type and its size.

mod interpreter;
mod learner;

use std::sync::Arc;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::json;
use workloads::federated::{Client, Config, Evaluator, LearnerError, Score};

pub use self::interpreter::Interpreter;
pub(crate) use self::learner::PythonLearner;

/// A user's file, loaded for one job. Clones share the interpreter, because importing a library such as PyTorch
/// takes seconds.
#[derive(Debug, Clone)]
pub struct Clients {
    interpreter: Arc<Interpreter>,
    source: Arc<str>,
    initial: Bytes,
}

impl Clients {
    /// Runs `source`, the text of the file of `client`, for a job whose data has `partitions` parts. Blocks meanwhile.
    ///
    /// # Errors
    /// Fails if the user's code does.
    pub fn load(
        interpreter: Interpreter,
        client: &Client,
        source: &str,
        partitions: usize,
        seed: u64,
    ) -> Result<Self, LearnerError> {
        let request = json!({
            "call": "load",
            "file": client.file.to_string_lossy(),
            "source": source,
            "partitions": partitions,
            "seed": seed,
            "metric": client.metric,
        });
        let (IgnoredAny, initial) = interpreter.call(request, &[])?;
        Ok(Self { interpreter: Arc::new(interpreter), source: source.into(), initial })
    }

    /// Returns the text of the user's file.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns the encoded initial parameters, which are those of the first client.
    #[must_use]
    pub fn initial(&self) -> Bytes {
        self.initial.clone()
    }

    /// Returns the size of the encoded parameters.
    #[must_use]
    pub fn model_bytes(&self) -> u64 {
        self.initial.len() as u64
    }

    /// Checks that the model has the size for which `job` was planned.
    ///
    /// # Errors
    /// Names both sizes.
    pub fn check_size(&self, job: &Config) -> Result<(), LearnerError> {
        if self.model_bytes() == job.parameter_bytes {
            return Ok(());
        }
        Err(LearnerError(format!(
            "the client's model has {} bytes, but the run has --parameter-bytes {}; start a new run without that option",
            self.model_bytes(),
            job.parameter_bytes
        )))
    }
}

impl Evaluator for Clients {
    fn evaluate(&mut self, parameters: &[u8]) -> Result<Score, LearnerError> {
        let (score, _) = self.interpreter.call(json!({"call": "evaluate"}), parameters)?;
        Ok(score)
    }

    fn is_synthetic(&self) -> bool {
        false
    }
}

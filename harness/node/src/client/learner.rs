//! The training of one node with its Python client.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use replication::NodeId;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::Mutex;
use workloads::federated::{
    Accumulator, ArrayAverage, ArrayLayout, Config, FitTimeSampler, Learner, LearnerError, Update,
};

use super::{Clients, Interpreter};

/// What a client reports about its training.
#[derive(Deserialize)]
struct Fitted {
    examples: u64,
    loss: Option<f64>,
}

/// The [`Learner`] that trains with one of the user's clients.
#[derive(Debug)]
pub(crate) struct PythonLearner {
    interpreter: Arc<Interpreter>,
    partition: usize,
    node: NodeId,
    seed: u64,
    fit_time: FitTimeSampler,
    layout: Arc<ArrayLayout>,
    /// Held while Python trains, so that cancelled work does not queue up. `None` in a simulation, where Python
    /// is called on the caller's thread, so that no virtual time passes.
    turn: Option<Arc<Mutex<()>>>,
}

impl PythonLearner {
    /// Creates the client of `node`, which has the data of `partition`. Blocks meanwhile.
    pub(crate) fn open(
        clients: &Clients,
        job: &Config,
        node: NodeId,
        partition: usize,
    ) -> Result<Self, LearnerError> {
        clients.check_size(job)?;
        clients.interpreter.call::<IgnoredAny>(json!({"call": "open", "partition": partition}), &[])?;

        Ok(Self {
            interpreter: clients.interpreter.clone(),
            partition,
            node,
            seed: job.seed,
            fit_time: FitTimeSampler::new(job.fit_time.clone()),
            layout: Arc::new(ArrayLayout::of(&clients.initial)?),
            turn: Some(Arc::default()),
        })
    }

    /// Adapts the learner to a simulation.
    pub(crate) fn simulated(self) -> Self {
        Self { turn: None, ..self }
    }
}

#[async_trait]
impl Learner for PythonLearner {
    async fn fit(&self, round: u64, parameters: Bytes) -> Result<Update, LearnerError> {
        let fit_time = tokio::time::sleep(self.fit_time.next(self.seed, self.node, round));
        let request = json!({"call": "fit", "partition": self.partition, "round": round});
        let interpreter = self.interpreter.clone();
        let train = move || interpreter.call(request, &parameters);

        let (Fitted { examples, loss }, parameters) = match &self.turn {
            None => train()?,
            Some(turn) => {
                let turn = turn.clone().lock_owned().await;
                let training = tokio::task::spawn_blocking(move || {
                    let _turn = turn;
                    train()
                });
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

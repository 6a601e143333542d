//! Local training: the engine trait, the batch order, and the training loop that all engines share.
//!
//! Engines differ only in how they compute a gradient. Batching, normalisation, summation, cancellation and
//! result checks are implemented here, so that all engines do the same work for the same arguments. The
//! training thread is in `trainer`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

use super::config::Training;
use super::data::{Examples, PIXELS};
use super::model::{self, CLASSES, ModelError};
use super::seed::generator;

/// Number of examples that are evaluated at once. It limits memory use, and affects the result only through
/// rounding.
const EVALUATION_BATCH: usize = 100;

/// Why an engine returned no result. The parameters passed to it are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    #[error("training was cancelled")]
    Cancelled,
    #[error("this program was built without the engine '{engine}': {remedy}")]
    Unavailable { engine: &'static str, remedy: &'static str },
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("training cannot run with {setting} = {value}: {rule}")]
    Setting {
        /// Name of the invalid field of [`Training`].
        setting: &'static str,
        value: f64,
        rule: &'static str,
    },
    #[error("the shard has no examples")]
    NoExamples,
    #[error("the batch order covers {order} examples, the shard has {examples}")]
    Order {
        /// Number of examples that the [`BatchOrder`] was created for.
        order: usize,
        /// Number of examples that were passed to the engine.
        examples: usize,
    },
    /// The loss is not finite, in training or in an evaluation.
    #[error("training diverged at batch {step} (loss {loss}): a smaller learning rate may help")]
    Diverged {
        /// Number of the batch at which the loss stopped being finite, counted from 1.
        step: u64,
        /// In training, the mean loss of that batch. In an evaluation, the sum of the losses so far.
        loss: f64,
    },
    #[error("{engine}: {reason}")]
    Library { engine: &'static str, reason: String },
    #[error("the training thread cannot be started at low priority")]
    Thread(#[source] std::io::Error),
    #[error("the training thread has exited")]
    Stopped,
}

/// A cancellation token, which an engine checks before every batch. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Cancel {
    requested: Arc<AtomicBool>,
    parent: Option<Arc<AtomicBool>>,
}

impl Cancel {
    /// Creates a token that is not cancelled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requests cancellation. It cannot be revoked.
    pub fn cancel(&self) {
        self.requested.store(true, Ordering::Relaxed);
    }

    /// Returns whether this token or its parent was cancelled.
    pub fn is_cancelled(&self) -> bool {
        let set = |flag: &Arc<AtomicBool>| flag.load(Ordering::Relaxed);
        set(&self.requested) || self.parent.as_ref().is_some_and(set)
    }

    /// Returns a child token. Cancelling this token cancels the child, but not the other way round.
    pub(super) fn child(&self) -> Self {
        Self { requested: Arc::default(), parent: Some(Arc::clone(&self.requested)) }
    }
}

/// Assigns examples to batches, independently of the engine so that all engines see the same batches. Each
/// training epoch reshuffles the shard and splits it into batches; the last batch may be smaller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchOrder {
    seed: u64,
    node: u64,
    round: u64,
    examples: u32,
    batch_size: u32,
    epochs: u32,
}

impl BatchOrder {
    /// Creates the deterministic order for `node` in `round`, over a shard of `examples` examples.
    pub fn new(seed: u64, node: u64, round: u64, examples: u32, training: &Training) -> Self {
        Self { seed, node, round, examples, batch_size: training.batch_size, epochs: training.local_epochs }
    }

    /// Returns the number of examples per training epoch.
    pub fn examples(&self) -> usize {
        self.examples as usize
    }

    /// Returns the number of passes over the shard.
    pub fn epochs(&self) -> u32 {
        self.epochs
    }

    /// Returns the shard's indices in training order for the given epoch (counted from 0).
    pub fn epoch(&self, epoch: u32) -> Vec<u32> {
        let mut indices: Vec<u32> = (0..self.examples).collect();
        let place = [self.node, self.round, u64::from(epoch)];
        indices.shuffle(&mut generator(self.seed, "batch order", &place));
        indices
    }
}

/// The result of [`Engine::fit`].
#[derive(Debug, Clone, PartialEq)]
pub struct FitOutcome {
    /// The [`model::PARAMETERS`] trained parameters. All are finite.
    pub parameters: Vec<f32>,
    /// Number of examples processed, summed over all training epochs.
    pub examples: u64,
    /// Mean cross-entropy of the processed examples, in nats. The loss of each batch is computed before the
    /// SGD step on that batch.
    pub loss: f64,
}

/// Result of an evaluation, as sums, so that results of several workers can be added.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Evaluation {
    /// Sum of the cross-entropy over the examples, in nats.
    pub loss_sum: f64,
    /// Number of examples that were classified correctly.
    pub correct: u64,
    pub examples: u64,
}

/// A training backend, which trains and evaluates the model. It must do all its work on the calling thread.
pub trait Engine: Send {
    /// Returns the engine's name and version, which are recorded in the results.
    fn name(&self) -> &str;

    /// Trains the model, starting from `parameters`, with one SGD step for each batch of `order`. The loss is
    /// the mean cross-entropy of the batch. Momentum works as in PyTorch
    /// (`v = momentum * v + g; p -= lr * v`), and `v` starts at 0 in every call. `training` supplies only the
    /// learning rate and the momentum; `order` determines the epochs and the batch size.
    ///
    /// # Errors
    /// Fails if an argument is invalid or training diverges. Returns [`EngineError::Cancelled`] at most one
    /// batch after `cancel` was triggered.
    fn fit(
        &mut self,
        parameters: &[f32],
        examples: &Examples,
        order: &BatchOrder,
        training: Training,
        cancel: &Cancel,
    ) -> Result<FitOutcome, EngineError>;

    /// Computes the loss and the number of correct predictions of `parameters` on `examples`.
    ///
    /// # Errors
    /// Same as [`Engine::fit`].
    fn evaluate(
        &mut self,
        parameters: &[f32],
        examples: &Examples,
        cancel: &Cancel,
    ) -> Result<Evaluation, EngineError>;
}

/// A batch of examples, normalised for an engine.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// Normalised pixels, `[len, 3, 32, 32]`.
    pub(super) pixels: Vec<f32>,
    /// Classes, 0 to 9.
    pub(super) labels: Vec<u8>,
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.labels.len()
    }

    /// Replaces the contents by the examples at `indices`, which must be in range.
    pub(super) fn fill(&mut self, examples: &Examples, indices: &[u32]) {
        self.pixels.clear();
        self.labels.clear();
        for index in indices {
            let index = *index as usize;
            let pixels = &examples.pixels()[index * PIXELS..][..PIXELS];
            self.pixels.extend(pixels.iter().map(|pixel| normalised(*pixel)));
            self.labels.push(examples.labels()[index]);
        }
    }
}

/// Normalises a pixel: 0 to 255 becomes -1 to 1 (mean and deviation 0.5, as in PyTorch's CIFAR-10 tutorial).
fn normalised(pixel: u8) -> f32 {
    (f32::from(pixel) / 255.0 - 0.5) / 0.5
}

/// The state of stochastic gradient descent: the current parameters and their momentum.
#[derive(Debug)]
pub(super) struct Sgd {
    /// The parameters after the steps so far.
    pub(super) parameters: Vec<f32>,
    velocity: Vec<f32>,
    lr: f32,
    momentum: f32,
}

impl Sgd {
    pub(super) fn new(parameters: &[f32], training: Training) -> Self {
        Self {
            parameters: parameters.to_vec(),
            velocity: vec![0.0; parameters.len()],
            lr: training.lr as f32,
            momentum: training.momentum as f32,
        }
    }

    /// Updates the parameters with one SGD step. `gradient` is the gradient of a batch's mean loss.
    pub(super) fn step(&mut self, gradient: &[f32]) {
        let state = self.parameters.iter_mut().zip(&mut self.velocity);
        for ((parameter, velocity), gradient) in state.zip(gradient) {
            *velocity = self.momentum * *velocity + gradient;
            *parameter -= self.lr * *velocity;
        }
    }
}

/// Checks the arguments of [`Engine::fit`] before any work is done.
pub(super) fn check_fit(
    parameters: &[f32],
    examples: &Examples,
    order: &BatchOrder,
    training: &Training,
) -> Result<(), EngineError> {
    model::check(parameters)?;
    if examples.is_empty() {
        return Err(EngineError::NoExamples);
    }
    if order.examples() != examples.len() {
        return Err(EngineError::Order { order: order.examples(), examples: examples.len() });
    }

    let refuse = |setting, value, rule| Err(EngineError::Setting { setting, value, rule });
    if order.epochs == 0 {
        return refuse("local_epochs", 0.0, "it must be at least 1");
    }
    if order.batch_size == 0 {
        return refuse("batch_size", 0.0, "it must be at least 1");
    }
    if !(training.lr.is_finite() && training.lr > 0.0) {
        return refuse("lr", training.lr, "it must be greater than 0 and finite");
    }
    if !(0.0..1.0).contains(&training.momentum) {
        return refuse("momentum", training.momentum, "it must be at least 0 and less than 1");
    }
    Ok(())
}

/// Runs `step` on every batch of every epoch; `step` returns the mean loss of the batch. Returns the number
/// of examples and their mean loss.
pub(super) fn run_fit(
    examples: &Examples,
    order: &BatchOrder,
    cancel: &Cancel,
    mut step: impl FnMut(&Batch) -> Result<f64, EngineError>,
) -> Result<(u64, f64), EngineError> {
    let mut seen = 0u64;
    let mut loss_sum = 0.0;
    let mut steps = 0u64;
    let mut batch = Batch::default();
    for epoch in 0..order.epochs {
        for indices in order.epoch(epoch).chunks(order.batch_size as usize) {
            if cancel.is_cancelled() {
                return Err(EngineError::Cancelled);
            }
            batch.fill(examples, indices);
            let loss = step(&batch)?;
            steps += 1;
            if !loss.is_finite() {
                return Err(EngineError::Diverged { step: steps, loss });
            }
            seen += batch.len() as u64;
            loss_sum += loss * batch.len() as f64;
        }
    }
    Ok((seen, loss_sum / seen as f64))
}

/// Builds the result of a training run. Fails if the last step made a parameter infinite or NaN.
pub(super) fn outcome(parameters: Vec<f32>, (examples, loss): (u64, f64)) -> Result<FitOutcome, EngineError> {
    model::check(&parameters)?;
    Ok(FitOutcome { parameters, examples, loss })
}

/// Evaluates the model on all `examples`, batch by batch. The engine supplies `logits`, which computes the
/// class scores of a batch as a row-major `[len, 10]` array.
pub(super) fn run_evaluate(
    parameters: &[f32],
    examples: &Examples,
    cancel: &Cancel,
    mut logits: impl FnMut(&Batch) -> Result<Vec<f32>, EngineError>,
) -> Result<Evaluation, EngineError> {
    model::check(parameters)?;
    if examples.is_empty() {
        return Err(EngineError::NoExamples);
    }
    let indices: Vec<u32> = (0..examples.len() as u32).collect();
    let mut evaluation = Evaluation::default();
    let mut batch = Batch::default();
    for (step, indices) in (1..).zip(indices.chunks(EVALUATION_BATCH)) {
        if cancel.is_cancelled() {
            return Err(EngineError::Cancelled);
        }
        batch.fill(examples, indices);
        for (row, label) in logits(&batch)?.as_chunks::<CLASSES>().0.iter().zip(&batch.labels) {
            evaluation.add(row, usize::from(*label));
        }
        if !evaluation.loss_sum.is_finite() {
            return Err(EngineError::Diverged { step, loss: evaluation.loss_sum });
        }
    }
    Ok(evaluation)
}

impl Evaluation {
    /// Adds one example, given its logits and its class. If several logits tie, the first is the prediction,
    /// as in PyTorch.
    fn add(&mut self, logits: &[f32], label: usize) {
        let mut answer = 0;
        for (class, logit) in logits.iter().enumerate() {
            if *logit > logits[answer] {
                answer = class;
            }
        }
        let largest = f64::from(logits[answer]);
        let sum: f64 = logits.iter().map(|logit| (f64::from(*logit) - largest).exp()).sum();
        self.loss_sum += largest + sum.ln() - f64::from(logits[label]);
        self.correct += u64::from(answer == label);
        self.examples += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAINING: Training = Training { local_epochs: 2, batch_size: 4, lr: 0.01, momentum: 0.9 };

    #[test]
    fn every_epoch_covers_the_shard_in_its_own_order() {
        let order = BatchOrder::new(1, 2, 3, 50, &TRAINING);
        let mut first = order.epoch(0);
        let mut second = order.epoch(1);
        assert_ne!(first, second);
        assert_eq!(first, BatchOrder::new(1, 2, 3, 50, &TRAINING).epoch(0));
        assert_ne!(first, BatchOrder::new(1, 2, 4, 50, &TRAINING).epoch(0));
        assert_ne!(first, BatchOrder::new(1, 3, 3, 50, &TRAINING).epoch(0));
        first.sort_unstable();
        second.sort_unstable();
        assert_eq!(first, (0..50).collect::<Vec<_>>());
        assert_eq!(first, second);
    }

    #[test]
    fn evaluation_is_cross_entropy_and_accuracy() {
        let mut evaluation = Evaluation::default();
        evaluation.add(&[0.0; 10], 0);
        evaluation.add(&[0.0, 100.0, 0.0], 2);
        assert!((evaluation.loss_sum - (10f64.ln() + 100.0)).abs() < 1e-9);
        assert_eq!((evaluation.correct, evaluation.examples), (1, 2));
    }

    #[test]
    fn cancellation_propagates_only_from_parent_to_child() {
        let parent = Cancel::new();
        let one = parent.child();
        let two = parent.child();
        one.cancel();
        assert!(one.is_cancelled() && !two.is_cancelled() && !parent.is_cancelled());
        parent.cancel();
        assert!(two.is_cancelled());
    }

    #[test]
    fn momentum_matches_pytorch() {
        let mut sgd = Sgd::new(&[1.0, 1.0], TRAINING);
        sgd.step(&[0.0, 1.0]);
        sgd.step(&[0.0, 1.0]);
        assert_eq!(sgd.parameters[0], 1.0);
        assert!((sgd.parameters[1] - (1.0 - 0.01 - 0.019)).abs() < 1e-6);
    }
}

//! A training engine based on libtorch (feature `torch`). Tests compare the pure Rust engine with it. It
//! starts no threads: all operations run on the calling thread.

use tch::{Kind, Reduction, Tensor};

use super::config::Training;
use super::data::Examples;
use super::model::{CLASSES, PARAMETERS, TENSORS};
use super::train::{
    Batch, BatchOrder, Cancel, Engine, EngineError, Evaluation, FitOutcome, check_fit, outcome, run_evaluate,
    run_fit,
};

const NAME: &str = "libtorch 2.16";

/// The libtorch engine, used as a reference for the pure Rust engine. Requires the feature `torch`.
#[derive(Debug, Default)]
pub struct TorchEngine {
    _private: (),
}

impl TorchEngine {
    /// Creates the engine. It keeps no state between calls.
    pub fn new() -> Self {
        Self::default()
    }
}

impl From<tch::TchError> for EngineError {
    fn from(error: tch::TchError) -> Self {
        Self::Library { engine: NAME, reason: error.to_string() }
    }
}

/// Computes the logits `[n, 10]` of a batch from the model's ten tensors.
fn forward(tensors: &[Tensor], batch: &Batch) -> Result<Tensor, tch::TchError> {
    let n = batch.len() as i64;
    let mut x = Tensor::f_from_slice(&batch.pixels)?.f_reshape([n, 3, 32, 32])?;
    for layer in tensors[..4].chunks_exact(2) {
        x = x.f_conv2d(&layer[0], Some(&layer[1]), [1, 1], [0, 0], [1, 1], 1)?;
        x = x.f_relu()?.f_max_pool2d([2, 2], [2, 2], [0, 0], [1, 1], false)?;
    }
    x = x.f_reshape([n, 400])?;
    for layer in tensors[4..8].chunks_exact(2) {
        x = x.f_linear(&layer[0], Some(&layer[1]))?.f_relu()?;
    }
    x.f_linear(&tensors[8], Some(&tensors[9]))
}

/// Copies the flat parameters into the model's tensors.
fn tensors(parameters: &[f32], trained: bool) -> Result<Vec<Tensor>, tch::TchError> {
    let tensor = |spec: &super::model::TensorSpec| {
        let shape: Vec<i64> = spec.shape.iter().map(|side| *side as i64).collect();
        Tensor::f_from_slice(&parameters[spec.range()])?.f_reshape(&shape)?.f_set_requires_grad(trained)
    };
    TENSORS.iter().map(tensor).collect()
}

/// Copies a tensor's elements.
fn copy(tensor: &Tensor, into: &mut [f32]) -> Result<(), tch::TchError> {
    tensor.f_contiguous()?.f_copy_data(into, into.len())
}

/// Applies one SGD step to the tensors. Returns the mean loss of the batch before the step.
fn step(
    tensors: &mut [Tensor],
    velocity: &mut [Tensor],
    batch: &Batch,
    training: Training,
) -> Result<f64, tch::TchError> {
    let labels = Tensor::f_from_slice(&batch.labels)?.f_to_kind(Kind::Int64)?;
    let loss =
        forward(tensors, batch)?.f_cross_entropy_loss::<Tensor>(&labels, None, Reduction::Mean, -100, 0.0)?;
    loss.f_backward()?;
    tch::no_grad(|| {
        for (tensor, velocity) in tensors.iter_mut().zip(velocity) {
            let mut gradient = tensor.f_grad()?;
            let _ = velocity.f_mul_scalar_(training.momentum)?.f_add_(&gradient)?;
            let _ = tensor.f_sub_(&velocity.f_mul_scalar(training.lr)?)?;
            let _ = gradient.f_zero_()?;
        }
        loss.f_double_value(&[])
    })
}

/// Stops libtorch from using other threads. The setting applies per thread, so `fit` and `evaluate` set it on
/// every call.
fn on_this_thread() {
    tch::set_num_threads(1);
}

impl Engine for TorchEngine {
    fn name(&self) -> &str {
        NAME
    }

    fn fit(
        &mut self,
        parameters: &[f32],
        examples: &Examples,
        order: &BatchOrder,
        training: Training,
        cancel: &Cancel,
    ) -> Result<FitOutcome, EngineError> {
        check_fit(parameters, examples, order, &training)?;
        on_this_thread();
        let mut model = tensors(parameters, true)?;
        let mut velocity = tensors(&[0.0; PARAMETERS], false)?;
        let trained =
            run_fit(examples, order, cancel, |batch| Ok(step(&mut model, &mut velocity, batch, training)?))?;
        let mut parameters = vec![0.0; PARAMETERS];
        for (spec, tensor) in TENSORS.iter().zip(&model) {
            copy(&tensor.f_detach()?, &mut parameters[spec.range()])?;
        }
        outcome(parameters, trained)
    }

    fn evaluate(
        &mut self,
        parameters: &[f32],
        examples: &Examples,
        cancel: &Cancel,
    ) -> Result<Evaluation, EngineError> {
        super::model::check(parameters)?;
        on_this_thread();
        let model = tensors(parameters, false)?;
        run_evaluate(parameters, examples, cancel, |batch| {
            let mut logits = vec![0.0; batch.len() * CLASSES];
            copy(&forward(&model, batch)?, &mut logits)?;
            Ok(logits)
        })
    }
}

//! The default engine, in pure Rust. It needs no system library, so a single static binary runs on a
//! single-board computer. Backpropagation is hand-written for this one model; the layers are in `kernels`.
//! The engine starts no threads.

use super::config::Training;
use super::data::Examples;
use super::kernels::{ConvPoolRelu, Linear};
use super::model::{CLASSES, TENSORS};
use super::train::{
    Batch, BatchOrder, Cancel, Engine, EngineError, Evaluation, FitOutcome, Sgd, check_fit, outcome,
    run_evaluate, run_fit,
};

const CONV1: ConvPoolRelu =
    ConvPoolRelu { in_channels: 3, in_side: 32, out_channels: 6, input_gradient: false };
const CONV2: ConvPoolRelu =
    ConvPoolRelu { in_channels: 6, in_side: 14, out_channels: 16, input_gradient: true };
const FC1: Linear = Linear { inputs: 400, outputs: 120 };
const FC2: Linear = Linear { inputs: 120, outputs: 84 };
const FC3: Linear = Linear { inputs: 84, outputs: CLASSES };

/// The pure Rust engine. Results are deterministic on a given processor type. They may differ in the last
/// bits between processor types, whose instructions sum in different orders.
#[derive(Debug, Default)]
pub struct BuiltinEngine {
    _private: (),
}

impl BuiltinEngine {
    /// Creates the engine. It keeps no state between calls.
    pub fn new() -> Self {
        Self::default()
    }
}

/// The output of each layer for a batch of n examples.
struct Activations {
    /// Output of the first convolution layer, with shape `[n, 6, 14, 14]`.
    conv1: Vec<f32>,
    /// Output of the second convolution layer, with shape `[n, 16, 5, 5]`. The next layer reads it as
    /// `[n, 400]`.
    conv2: Vec<f32>,
    /// Output of the first fully connected layer, with shape `[n, 120]`.
    fc1: Vec<f32>,
    /// Output of the second fully connected layer, with shape `[n, 84]`.
    fc2: Vec<f32>,
    /// The score of each class, with shape `[n, 10]`.
    logits: Vec<f32>,
}

/// Splits the flat parameters into the model's tensors, alternating weight and bias.
fn tensors(parameters: &[f32]) -> [&[f32]; TENSORS.len()] {
    TENSORS.map(|spec| &parameters[spec.range()])
}

fn relu(mut x: Vec<f32>) -> Vec<f32> {
    x.iter_mut().for_each(|x| *x = x.max(0.0));
    x
}

/// Returns the gradient of a ReLU's input, given its output `y` and the output's gradient `dy`.
fn relu_backward(y: &[f32], mut dy: Vec<f32>) -> Vec<f32> {
    dy.iter_mut().zip(y).for_each(|(dy, y)| *dy = if *y > 0.0 { *dy } else { 0.0 });
    dy
}

/// Runs the forward pass. `pixels` has shape `[n, 3, 32, 32]`.
fn forward(parameters: &[f32], pixels: &[f32]) -> Activations {
    let [w1, b1, w2, b2, w3, b3, w4, b4, w5, b5] = tensors(parameters);
    let conv1 = CONV1.forward(pixels, w1, b1);
    let conv2 = CONV2.forward(&conv1, w2, b2);
    let fc1 = relu(FC1.forward(&conv2, w3, b3));
    let fc2 = relu(FC2.forward(&fc1, w4, b4));
    let logits = FC3.forward(&fc2, w5, b5);
    Activations { conv1, conv2, fc1, fc2, logits }
}

/// Returns the mean cross-entropy of n examples, and its gradient with respect to `logits`. For each class,
/// the gradient is p / n, where p is the predicted probability. For the correct class it is `(p - 1) / n`.
fn cross_entropy(logits: &[f32], labels: &[u8]) -> (f64, Vec<f32>) {
    let mut loss = 0.0;
    let mut gradient = logits.to_vec();
    for (row, label) in gradient.as_chunks_mut::<CLASSES>().0.iter_mut().zip(labels) {
        let label = usize::from(*label);
        let largest = row.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let own = row[label] - largest;
        row.iter_mut().for_each(|logit| *logit = (*logit - largest).exp());
        let sum: f32 = row.iter().sum();
        loss += f64::from(sum.ln() - own);
        row.iter_mut().for_each(|exp| *exp /= sum * labels.len() as f32);
        row[label] -= 1.0 / labels.len() as f32;
    }
    (loss / labels.len() as f64, gradient)
}

/// Returns the mean loss of a batch and its gradient as a flat vector.
fn gradient(parameters: &[f32], batch: &Batch) -> (f64, Vec<f32>) {
    let [w1, b1, w2, b2, w3, _, w4, _, w5, _] = tensors(parameters);
    let Activations { conv1, conv2, fc1, fc2, logits } = forward(parameters, &batch.pixels);
    let (loss, dlogits) = cross_entropy(&logits, &batch.labels);
    let [dfc2, dw5, db5] = FC3.backward(&fc2, w5, &dlogits);
    let [dfc1, dw4, db4] = FC2.backward(&fc1, w4, &relu_backward(&fc2, dfc2));
    let [dconv2, dw3, db3] = FC1.backward(&conv2, w3, &relu_backward(&fc1, dfc1));
    let [dconv1, dw2, db2] = CONV2.backward(&conv1, w2, b2, &conv2, &dconv2);
    let [_, dw1, db1] = CONV1.backward(&batch.pixels, w1, b1, &conv1, &dconv1);
    (loss, [dw1, db1, dw2, db2, dw3, db3, dw4, db4, dw5, db5].concat())
}

impl Engine for BuiltinEngine {
    fn name(&self) -> &str {
        "builtin"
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
        let mut sgd = Sgd::new(parameters, training);
        let trained = run_fit(examples, order, cancel, |batch| {
            let (loss, gradient) = gradient(&sgd.parameters, batch);
            sgd.step(&gradient);
            Ok(loss)
        })?;
        outcome(sgd.parameters, trained)
    }

    fn evaluate(
        &mut self,
        parameters: &[f32],
        examples: &Examples,
        cancel: &Cancel,
    ) -> Result<Evaluation, EngineError> {
        run_evaluate(parameters, examples, cancel, |batch| Ok(forward(parameters, &batch.pixels).logits))
    }
}

#[cfg(test)]
mod tests {
    use super::super::data::Split;
    use super::super::model;
    use super::super::source::Source;
    use super::*;

    #[test]
    fn gradients_agree_with_finite_differences() {
        let examples = Source::Synthetic { seed: 1 }.read(Split::Train, &[0, 1, 2, 3, 14, 25]).unwrap();
        let mut batch = Batch::default();
        batch.fill(&examples, &[0, 1, 2, 3, 4, 5]);
        let mut parameters = model::initial(2);
        // Scale up the last layer. The initial outputs are so close together that finite differences would be
        // lost in rounding.
        parameters[TENSORS[8].offset..].iter_mut().for_each(|x| *x *= 8.0);
        let (_, analytic) = gradient(&parameters, &batch);
        for spec in &TENSORS {
            // Check only the four largest gradients of each tensor, because rounding errors affect them
            // least.
            let mut indices: Vec<usize> = spec.range().collect();
            indices.sort_by(|a, b| analytic[*b].abs().total_cmp(&analytic[*a].abs()));
            for index in indices.into_iter().take(4) {
                let loss_at = |delta: f32| {
                    let mut moved = parameters.clone();
                    moved[index] += delta;
                    let evaluated = BuiltinEngine::new().evaluate(&moved, &examples, &Cancel::new()).unwrap();
                    evaluated.loss_sum / evaluated.examples as f64
                };
                let step = 3e-4;
                let numeric = (loss_at(step) - loss_at(-step)) / (2.0 * f64::from(step));
                let analytic = f64::from(analytic[index]);
                let close = (numeric - analytic).abs() <= 2e-3 + 0.05 * analytic.abs();
                assert!(
                    close,
                    "{}[{}]: {analytic}, by differences {numeric}",
                    spec.name,
                    index - spec.offset
                );
            }
        }
    }
}

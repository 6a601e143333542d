//! The model: the small CNN of "Raft Protocol for Fault Tolerance and Self-Recovery in Federated Learning"
//! (Dautov and Husom 2024), which is that of PyTorch's CIFAR-10 tutorial. Its parameters are one array of
//! little-endian `f32` in the order of PyTorch's `state_dict`. A checkpoint holds exactly these bytes.
//!
//! ```text
//! 3x32x32 -conv 5x5-> 6x28x28 -ReLU, max 2x2-> 6x14x14 -conv 5x5-> 16x10x10 -ReLU, max 2x2-> 16x5x5 = 400
//!         -fc-> 120 -ReLU-> -fc-> 84 -ReLU-> -fc-> 10 logits
//! ```
//!
//! This module defines names, shapes and the encoding. For the computation, see `train` and the engines.

use std::borrow::Cow;

use bytes::Bytes;
use rand::RngExt;
use support::work;

use super::seed::generator;

/// Number of image classes. The model outputs one score (logit) for each.
pub const CLASSES: usize = 10;

/// Number of parameters of the model.
pub const PARAMETERS: usize = 62_006;

/// Size of the encoded parameters in bytes.
pub const ENCODED_BYTES: usize = PARAMETERS * size_of::<f32>();

/// One tensor of the model and its place in the flat parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TensorSpec {
    /// Name in PyTorch's `state_dict`.
    pub name: &'static str,
    /// Row-major shape; a bias has one dimension. Convolution weights are `[out, in, height, width]`, those of a fully
    /// connected layer `[out, in]`.
    pub shape: &'static [usize],
    /// Index of its first parameter.
    pub offset: usize,
    /// Number of inputs that feed each output of the layer. It determines the range of the random initial
    /// values.
    pub fan_in: usize,
}

impl TensorSpec {
    /// Returns the number of parameters.
    pub const fn len(&self) -> usize {
        let mut product = 1;
        let mut i = 0;
        while i < self.shape.len() {
            product *= self.shape[i];
            i += 1;
        }
        product
    }

    /// Always false: no tensor of this model is empty.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the tensor's index range in the flat parameters.
    pub const fn range(&self) -> std::ops::Range<usize> {
        self.offset..self.offset + self.len()
    }
}

/// The model's tensors, in the order of their parameters.
pub const TENSORS: [TensorSpec; 10] = [
    TensorSpec { name: "conv1.weight", shape: &[6, 3, 5, 5], offset: 0, fan_in: 75 },
    TensorSpec { name: "conv1.bias", shape: &[6], offset: 450, fan_in: 75 },
    TensorSpec { name: "conv2.weight", shape: &[16, 6, 5, 5], offset: 456, fan_in: 150 },
    TensorSpec { name: "conv2.bias", shape: &[16], offset: 2_856, fan_in: 150 },
    TensorSpec { name: "fc1.weight", shape: &[120, 400], offset: 2_872, fan_in: 400 },
    TensorSpec { name: "fc1.bias", shape: &[120], offset: 50_872, fan_in: 400 },
    TensorSpec { name: "fc2.weight", shape: &[84, 120], offset: 50_992, fan_in: 120 },
    TensorSpec { name: "fc2.bias", shape: &[84], offset: 61_072, fan_in: 120 },
    TensorSpec { name: "fc3.weight", shape: &[10, 84], offset: 61_156, fan_in: 84 },
    TensorSpec { name: "fc3.bias", shape: &[10], offset: 61_996, fan_in: 84 },
];

// Checks the handwritten table at compile time: it has neither gaps nor overlaps.
const _: () = {
    let mut end = 0;
    let mut i = 0;
    while i < TENSORS.len() {
        assert!(TENSORS[i].offset == end, "the tensors must follow each other");
        end += TENSORS[i].len();
        i += 1;
    }
    assert!(end == PARAMETERS, "the tensors must hold all parameters");
};

/// Parameters that do not fit the model: they have the wrong length or contain a non-finite value.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ModelError {
    #[error("got {actual} bytes of parameters, but the model has {expected} bytes of f32")]
    EncodedLength { actual: usize, expected: usize },
    #[error("{actual} parameters given, the model has {expected}")]
    Length { actual: usize, expected: usize },
    #[error("parameter {index} ({tensor}) is {value}: training diverged, or the bytes are not parameters")]
    NotFinite {
        /// Index in the flat parameters.
        index: usize,
        tensor: &'static str,
        value: f32,
    },
}

/// Returns [`PARAMETERS`] initial values that depend only on `seed`. Uses PyTorch's default initialisation:
/// uniform in +-1/sqrt(fan_in) for weights and biases (`nn.Conv2d`, `nn.Linear`:
/// `kaiming_uniform_(a=sqrt(5))`).
pub fn initial(seed: u64) -> Vec<f32> {
    let mut rng = generator(seed, "initial parameters", &[]);
    let mut parameters = Vec::with_capacity(PARAMETERS);
    for tensor in &TENSORS {
        let bound = 1.0 / (tensor.fan_in as f32).sqrt();
        parameters.extend((0..tensor.len()).map(|_| (rng.random::<f32>() * 2.0 - 1.0) * bound));
    }
    parameters
}

/// Checks that the number of parameters is right and that all are finite.
///
/// # Errors
/// [`ModelError::Length`], or [`ModelError::NotFinite`] for the first such value.
pub fn check(parameters: &[f32]) -> Result<(), ModelError> {
    check_sized(parameters, PARAMETERS)
}

/// As [`check`], for a model of `expected` parameters.
///
/// # Errors
/// As [`check`].
pub(super) fn check_sized(parameters: &[f32], expected: usize) -> Result<(), ModelError> {
    if parameters.len() != expected {
        return Err(ModelError::Length { actual: parameters.len(), expected });
    }
    check_finite(parameters)
}

fn check_finite(parameters: &[f32]) -> Result<(), ModelError> {
    // The exponent bits of an `f32`. They are all set only in infinity and NaN. Testing them over whole
    // chunks lets the compiler vectorise the check.
    const INFINITE: u32 = 0x7f80_0000;
    let finite = |chunk: &[f32]| chunk.iter().map(|x| x.to_bits() & INFINITE).max() < Some(INFINITE);
    if parameters.chunks(256).all(finite) {
        return Ok(());
    }
    match parameters.iter().position(|x| !x.is_finite()) {
        None => Ok(()),
        Some(index) => {
            let tensor = TENSORS.iter().find(|t| t.range().contains(&index)).map_or("none", |t| t.name);
            Err(ModelError::NotFinite { index, tensor, value: parameters[index] })
        }
    }
}

/// Encodes parameters as little-endian `f32`. On little-endian machines this reuses the vector's memory.
///
/// # Errors
/// As [`check`].
pub fn encode(parameters: Vec<f32>) -> Result<Bytes, ModelError> {
    encode_sized(parameters, PARAMETERS)
}

/// As [`encode`], for a model of `expected` parameters.
///
/// # Errors
/// As [`check`].
pub(super) fn encode_sized(parameters: Vec<f32>, expected: usize) -> Result<Bytes, ModelError> {
    work::timed(work::WorkKind::Encode, || to_bytes(parameters, expected))
}

fn to_bytes(parameters: Vec<f32>, expected: usize) -> Result<Bytes, ModelError> {
    check_sized(&parameters, expected)?;
    #[cfg(target_endian = "little")]
    return Ok(Bytes::from_owner(Words(parameters)));
    #[cfg(target_endian = "big")]
    return Ok(parameters.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<u8>>().into());
}

/// Exposes a vector of `f32` as bytes without copying it.
#[cfg(target_endian = "little")]
struct Words(Vec<f32>);

#[cfg(target_endian = "little")]
impl AsRef<[u8]> for Words {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(&self.0)
    }
}

/// Decodes parameters. Borrows the bytes if their alignment and the byte order of the machine allow it, else
/// copies them. Bytes from [`encode`] are always aligned; a slice of a received frame may not be.
///
/// # Errors
/// [`ModelError::EncodedLength`], or [`ModelError::NotFinite`] for the first such value.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, [f32]>, ModelError> {
    decode_sized(bytes, PARAMETERS)
}

/// As [`decode`], for a model of `expected` parameters.
///
/// # Errors
/// As [`decode`].
pub(super) fn decode_sized(bytes: &[u8], expected: usize) -> Result<Cow<'_, [f32]>, ModelError> {
    work::timed(work::WorkKind::Decode, || to_parameters(bytes, expected))
}

fn to_parameters(bytes: &[u8], expected: usize) -> Result<Cow<'_, [f32]>, ModelError> {
    let expected = expected * size_of::<f32>();
    if bytes.len() != expected {
        return Err(ModelError::EncodedLength { actual: bytes.len(), expected });
    }
    let parameters = match bytemuck::try_cast_slice::<u8, f32>(bytes) {
        Ok(words) if cfg!(target_endian = "little") => Cow::Borrowed(words),
        _ => Cow::Owned(bytes.as_chunks().0.iter().map(|word| f32::from_le_bytes(*word)).collect()),
    };
    check_finite(&parameters)?;
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_values_have_pytorchs_scale() {
        let parameters = initial(7);
        assert_eq!(parameters.len(), PARAMETERS);
        assert_eq!(parameters, initial(7));
        assert_ne!(parameters, initial(8));
        for tensor in &TENSORS {
            let bound = 1.0 / (tensor.fan_in as f32).sqrt();
            let values = &parameters[tensor.range()];
            assert!(values.iter().all(|x| x.abs() <= bound), "{}", tensor.name);
            let largest = values.iter().fold(0f32, |m, x| m.max(x.abs()));
            assert!(largest > bound * 0.5, "{}: {largest} of {bound}", tensor.name);
        }
    }

    #[test]
    fn encoding_is_little_endian_and_reversible() {
        let parameters = initial(1);
        let bytes = encode(parameters.clone()).unwrap();
        assert_eq!(bytes.len(), 248_024);
        assert_eq!(bytes[..4], parameters[0].to_le_bytes());
        let decoded = decode(&bytes).unwrap();
        assert!(matches!(decoded, Cow::Borrowed(_)));
        assert_eq!(*decoded, *parameters);
    }

    #[test]
    fn unaligned_bytes_are_copied() {
        let parameters = initial(1);
        let mut shifted = vec![0u8];
        shifted.extend_from_slice(&encode(parameters.clone()).unwrap());
        // One of the two slices is misaligned, whatever the address of the allocation.
        assert_eq!(*decode(&shifted[1..]).unwrap(), *parameters);
        shifted.insert(0, 0);
        assert_eq!(*decode(&shifted[2..]).unwrap(), *parameters);
    }

    #[test]
    fn wrong_lengths_and_non_finite_values_are_rejected() {
        assert_eq!(decode(&[0; 7]), Err(ModelError::EncodedLength { actual: 7, expected: ENCODED_BYTES }));
        assert_eq!(encode(vec![0.0; 3]), Err(ModelError::Length { actual: 3, expected: PARAMETERS }));
        for value in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            let mut parameters = initial(1);
            parameters[61_996] = value;
            let error = encode(parameters).unwrap_err();
            assert!(
                matches!(error, ModelError::NotFinite { index: 61_996, tensor: "fc3.bias", .. }),
                "{error}"
            );
        }
    }
}

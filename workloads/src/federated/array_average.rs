//! FedAvg over arrays of any type and magnitude, such as the counters of a batch normalisation.
//!
//! The fixed-point sums of [`Average`](super::Average) would overflow on those. So the updates are kept
//! until all have arrived, and then added in the order of their digests. That too gives the same bits in any order
//! of arrival, and whether the parameters are averaged whole or in slices.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use replication::Digest;
use safetensors::{Dtype, SafeTensors};

use super::average::Accumulator;
use super::learner::LearnerError;

/// The type of each array, and its bytes in the encoded parameters.
#[derive(Debug)]
pub struct ArrayLayout(Vec<(Dtype, Range<usize>)>);

impl ArrayLayout {
    /// Reads the header of `parameters`.
    ///
    /// # Errors
    /// Fails if they are no `.safetensors` file.
    pub fn of(parameters: &[u8]) -> Result<Self, LearnerError> {
        let (header_bytes, metadata) = SafeTensors::read_metadata(parameters).map_err(LearnerError::of)?;
        let first = size_of::<u64>() + header_bytes;
        let arrays = metadata.tensors().into_values().map(|array| {
            let (begin, end) = array.data_offsets;
            (array.dtype, first + begin..first + end)
        });
        Ok(Self(arrays.collect()))
    }
}

/// The weighted mean of parameters that are encoded as a `.safetensors` file.
#[derive(Debug)]
pub struct ArrayAverage {
    layout: Arc<ArrayLayout>,
    /// The bytes of the parameters that are averaged.
    part: Range<usize>,
    /// The digest of each whole update, its weight, and its part.
    updates: Vec<(Digest, u64, Bytes)>,
}

impl ArrayAverage {
    /// `slice` counts words of four bytes, and splits no number.
    #[must_use]
    pub fn new(layout: Arc<ArrayLayout>, slice: Range<usize>) -> Self {
        let part = slice.start * size_of::<f32>()..slice.end * size_of::<f32>();
        Self { layout, part, updates: Vec::new() }
    }
}

impl Accumulator for ArrayAverage {
    fn add_encoded(&mut self, update: Bytes, digest: Digest, examples: u64) -> Result<(), String> {
        if update.len() != self.part.len() {
            return Err(format!("got {} bytes of parameters instead of {}", update.len(), self.part.len()));
        }
        self.updates.push((digest, examples, update));
        Ok(())
    }

    fn finish_encoded(self: Box<Self>) -> Option<Bytes> {
        let Self { layout, part, mut updates } = *self;
        updates.sort_by_key(|(digest, examples, _)| (*digest, *examples));
        // The header is the same in all updates.
        let mut mean = updates.first()?.2.to_vec();
        updates.retain(|(_, examples, _)| *examples > 0);
        if updates.is_empty() {
            return Some(mean.into());
        }

        let within = |offset: usize| offset.clamp(part.start, part.end) - part.start;
        for (dtype, array) in &layout.0 {
            let range = within(array.start)..within(array.end);
            let terms = updates.iter().map(|(_, examples, update)| (*examples, &update[range.clone()]));
            average(*dtype, &Vec::from_iter(terms), &mut mean[range.clone()]);
        }
        Some(mean.into())
    }
}

/// The weight and the bytes of one array in each update.
type Terms<'a> = [(u64, &'a [u8])];

fn average(dtype: Dtype, terms: &Terms, mean: &mut [u8]) {
    match dtype {
        Dtype::F64 => of_floats(terms, mean, f64::from_le_bytes, f64::to_le_bytes),
        Dtype::F32 => of_floats(terms, mean, |x| f32::from_le_bytes(x).into(), |x| (x as f32).to_le_bytes()),
        Dtype::F16 => of_floats(terms, mean, from_half, to_half),
        Dtype::I8 | Dtype::I16 | Dtype::I32 | Dtype::I64 => {
            of_integers(terms, mean, dtype.bitsize() / 8, true)
        }
        // A client's other arrays hold booleans or unsigned integers.
        _ => of_integers(terms, mean, dtype.bitsize().div_ceil(8), false),
    }
}

fn of_floats<const N: usize>(
    terms: &Terms,
    mean: &mut [u8],
    decode: impl Fn([u8; N]) -> f64,
    encode: impl Fn(f64) -> [u8; N],
) {
    let mut sums = vec![0.0; mean.len() / N];
    for (weight, array) in terms {
        for (sum, number) in sums.iter_mut().zip(array.as_chunks().0) {
            *sum += decode(*number) * *weight as f64;
        }
    }

    let total: f64 = terms.iter().map(|(weight, _)| *weight as f64).sum();
    for (number, sum) in mean.as_chunks_mut().0.iter_mut().zip(sums) {
        *number = encode(sum / total);
    }
}

/// Rounds the exact mean to the nearest integer.
fn of_integers(terms: &Terms, mean: &mut [u8], width: usize, is_signed: bool) {
    let decode = |number: &[u8]| {
        let is_negative = is_signed && number[width - 1] >= 0x80;
        let mut wide = [if is_negative { 0xff } else { 0 }; size_of::<i128>()];
        wide[..width].copy_from_slice(number);
        i128::from_le_bytes(wide)
    };

    let total: i128 = terms.iter().map(|(weight, _)| i128::from(*weight)).sum();
    for (index, number) in mean.chunks_exact_mut(width).enumerate() {
        let weighted = terms
            .iter()
            .map(|(weight, array)| decode(&array[index * width..][..width]) * i128::from(*weight));
        let rounded = (weighted.sum::<i128>() + total / 2).div_euclid(total);
        number.copy_from_slice(&rounded.to_le_bytes()[..width]);
    }
}

const HALF_SIGN: u16 = 0x8000;
const HALF_INFINITY: u16 = 0x7c00;

/// Decodes an IEEE 754 binary16, which has 5 bits of exponent and 10 of fraction.
fn from_half(bytes: [u8; 2]) -> f64 {
    let bits = u16::from_le_bytes(bytes);
    let fraction = f64::from(bits & 0x3ff);
    let magnitude = match (bits & HALF_INFINITY) >> 10 {
        0 => fraction * power_of_two(-24),
        31 => f64::INFINITY,
        exponent => (1024.0 + fraction) * power_of_two(i32::from(exponent) - 25),
    };
    if bits & HALF_SIGN == 0 { magnitude } else { -magnitude }
}

fn to_half(value: f64) -> [u8; 2] {
    let exponent = ((value.abs().to_bits() >> 52) as i32 - 1023).clamp(-14, 16);
    // The leading 1 of a normal number carries into the exponent.
    let significand = (value.abs() * power_of_two(10 - exponent)).round_ties_even();
    let magnitude = (f64::from((exponent + 14) << 10) + significand).min(HALF_INFINITY.into()) as u16;
    (if value.is_sign_negative() { magnitude | HALF_SIGN } else { magnitude }).to_le_bytes()
}

fn power_of_two(exponent: i32) -> f64 {
    f64::from_bits(((1023 + exponent) as u64) << 52)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Averages the words `slice` of `updates`, which are one array of `dtype`.
    fn mean(dtype: Dtype, updates: &[(u64, Vec<u8>)], slice: Range<usize>) -> Vec<u8> {
        let layout = ArrayLayout(vec![(dtype, 0..updates[0].1.len())]);
        let mut average = Box::new(ArrayAverage::new(Arc::new(layout), slice));
        for (examples, update) in updates {
            let part = Bytes::copy_from_slice(&update[average.part.clone()]);
            average.add_encoded(part, Digest::of(update), *examples).unwrap();
        }
        average.finish_encoded().unwrap().into()
    }

    #[test]
    fn neither_the_order_nor_slices_change_a_bit() {
        let update = |x: f64| (1, [x, 1.0 / x].map(f64::to_le_bytes).concat());
        let mut updates = [1e17, 3.0, -1e17, 0.7].map(update);
        let whole = mean(Dtype::F64, &updates, 0..4);
        for _ in 0..updates.len() {
            updates.rotate_left(1);
            assert_eq!([mean(Dtype::F64, &updates, 0..2), mean(Dtype::F64, &updates, 2..4)].concat(), whole);
        }
    }

    #[test]
    fn integers_are_exact_at_any_size() {
        let counters = |a: i64, b: i64| [a, b].map(i64::to_le_bytes).concat();
        let updates = [(50_000, counters(i64::MAX, -10)), (100_000, counters(i64::MAX - 3, -12))];
        assert_eq!(mean(Dtype::I64, &updates, 0..4), counters(i64::MAX - 2, -11));
        assert_eq!(
            mean(Dtype::U8, &[(1, vec![255, 0, 1, 0]), (2, vec![252, 1, 0, 0])], 0..1),
            [253, 1, 0, 0]
        );
    }

    #[test]
    fn an_update_without_examples_has_no_weight() {
        let update = |examples, x: f32| (examples, x.to_le_bytes().to_vec());
        assert_eq!(
            mean(Dtype::F32, &[update(0, f32::INFINITY), update(3, 1e30)], 0..1),
            1e30f32.to_le_bytes()
        );
        assert_eq!(mean(Dtype::F32, &[update(0, 2.0)], 0..1), 2f32.to_le_bytes());
    }

    #[test]
    fn every_half_survives_and_others_are_rounded_to_even() {
        for bits in (0..=HALF_INFINITY).flat_map(|bits| [bits, bits | HALF_SIGN]) {
            assert_eq!(to_half(from_half(bits.to_le_bytes())), bits.to_le_bytes());
        }
        assert_eq!([0x3c00u16, 0xfbff].map(|bits| from_half(bits.to_le_bytes())), [1.0, -65504.0]);
        assert_eq!([2049.0, 2051.0].map(|value| from_half(to_half(value))), [2048.0, 2052.0]);
    }
}

//! Federated averaging (FedAvg, McMahan et al. 2017, algorithm 1): the mean of the workers' parameters,
//! weighted by their numbers of examples.
//!
//! Each worker's parameters (its *upload*) are added as they arrive, so only one upload is in memory besides
//! the sum. The sum is in 64-bit fixed point, because integer addition gives the same bits in any order. With
//! floating-point addition, even in `f64`, the digest of the average would depend on the order of arrival.
//!
//! Fixed point costs a little precision. The mean is off by at most 2^-32, and by at most 2^-32 / 1000 if
//! each worker has 1,000 examples. For comparison, an `f32` resolves 2^-29 at the magnitude of a typical
//! parameter (0.05). The caller must check that each upload comes from the right worker and round.

use bytes::Bytes;
use replication::Digest;

use super::model::{self, ModelError};

/// Scale of the fixed-point sums. Each term (parameter x examples) is multiplied by this factor before it is
/// rounded to an integer.
const SCALE: f64 = (1u64 << 32) as f64;

/// Limit on the sum of |parameter| x examples over all uploads. Below it, the fixed-point sums cannot
/// overflow.
const CAPACITY: f64 = (1u64 << 30) as f64;

/// The constant 1.5 * 2^52. Adding it to an `f64` rounds that value to an integer; see [`quickly_rounded`].
const ROUNDING_BIAS: f64 = (3u64 << 51) as f64;

/// Largest absolute value that [`quickly_rounded`] accepts.
const FAST_LIMIT: f64 = (1u64 << 51) as f64;

/// An error from [`Average`]. A rejected upload leaves the average unchanged.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AverageError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("an upload without examples has no weight in the average")]
    NoExamples,
    #[error(
        "parameters up to {largest} from {examples} examples are too large to be averaged: training diverged"
    )]
    TooLarge {
        /// An upper bound on the absolute values of the rejected parameters: their maximum, but at least 2.
        largest: f32,
        examples: u64,
    },
    #[error("there is nothing to average: no worker's parameters were added")]
    Empty,
}

/// A running mean of the workers' parameters, weighted by their numbers of examples (FedAvg).
#[derive(Debug, Clone)]
pub struct Average {
    /// Sum of parameter x examples, in units of 1 / [`SCALE`].
    sums: Vec<i64>,
    examples: u64,
    uploads: u32,
    /// Upper bound on the absolute values in `sums`, divided by [`SCALE`]. It is used to rule out overflow.
    bound: f64,
}

impl Average {
    /// Creates an empty average for a model with `parameters` parameters.
    #[must_use]
    pub fn new(parameters: usize) -> Self {
        Self { sums: vec![0; parameters], examples: 0, uploads: 0, bound: 0.0 }
    }

    /// Adds one worker's parameters, trained on `examples` examples.
    ///
    /// # Errors
    /// [`AverageError`] other than `Empty`; the average is unchanged then.
    pub fn add(&mut self, parameters: &[f32], examples: u64) -> Result<(), AverageError> {
        let largest = bound(parameters);
        // A non-finite value makes the bound infinite or NaN. Only then is the slower full check needed, to
        // report which value it is.
        if parameters.len() != self.sums.len() || !largest.is_finite() {
            model::check_sized(parameters, self.sums.len())?;
        }
        if examples == 0 {
            return Err(AverageError::NoExamples);
        }

        let weight = examples as f64;
        let bound = self.bound + f64::from(largest) * weight;
        let total = self.examples.checked_add(examples).filter(|_| weight < CAPACITY && bound < CAPACITY);
        let Some(total) = total else {
            return Err(AverageError::TooLarge { largest, examples });
        };

        let weight = weight * SCALE;
        // Wrapping addition is safe, because the capacity check above rules out overflow. Checked addition
        // would prevent vectorisation.
        let terms = self.sums.iter_mut().zip(parameters);
        if f64::from(largest) * weight <= FAST_LIMIT {
            let term = |parameter: f32| quickly_rounded(f64::from(parameter) * weight);
            terms.for_each(|(sum, parameter)| *sum = sum.wrapping_add(term(*parameter)));
        } else {
            let term = |parameter: f32| rounded(f64::from(parameter) * weight);
            terms.for_each(|(sum, parameter)| *sum = sum.wrapping_add(term(*parameter)));
        }

        self.examples = total;
        self.bound = bound;
        self.uploads += 1;
        Ok(())
    }

    pub fn uploads(&self) -> u32 {
        self.uploads
    }

    pub fn examples(&self) -> u64 {
        self.examples
    }

    /// Returns the mean, which is always finite. The result is bit-identical for any order of uploads.
    ///
    /// # Errors
    /// Returns [`AverageError::Empty`] if nothing was added.
    pub fn finish(self) -> Result<Vec<f32>, AverageError> {
        if self.examples == 0 {
            return Err(AverageError::Empty);
        }
        let scale = 1.0 / (SCALE * self.examples as f64);
        let mean = |sum: f64| (sum * scale) as f32;
        // Use the fast conversion only up to half of its limit, to leave a margin for rounding errors in the
        // sums.
        if self.bound * SCALE <= FAST_LIMIT / 2.0 {
            return Ok(self.sums.iter().map(|sum| mean(quickly_converted(*sum))).collect());
        }
        Ok(self.sums.iter().map(|sum| mean(*sum as f64)).collect())
    }
}

/// An average of encoded parameters that is in progress.
pub trait Accumulator: Send {
    /// Adds one worker's parameters, trained on `examples` examples. `digest` is that of the whole update, even if
    /// only a slice is averaged.
    ///
    /// # Errors
    /// Why the parameters are unusable. The average is unchanged then.
    fn add_encoded(&mut self, update: Bytes, digest: Digest, examples: u64) -> Result<(), String>;

    /// Returns the encoded mean, or `None` if nothing was added.
    fn finish_encoded(self: Box<Self>) -> Option<Bytes>;
}

impl Accumulator for Average {
    fn add_encoded(&mut self, update: Bytes, _: Digest, examples: u64) -> Result<(), String> {
        let update = model::decode_sized(&update, self.sums.len()).map_err(|error| error.to_string())?;
        self.add(&update, examples).map_err(|error| error.to_string())
    }

    fn finish_encoded(self: Box<Self>) -> Option<Bytes> {
        let parameters = self.sums.len();
        // Encoding never fails: the mean of finite numbers is finite.
        model::encode_sized(self.finish().ok()?, parameters).ok()
    }
}

/// Rounds to the nearest integer, ties to even; `value` is within +-2^62.
fn rounded(value: f64) -> i64 {
    value.round_ties_even() as i64
}

/// A faster [`rounded`] for values within +-[`FAST_LIMIT`]. Near 1.5 * 2^52, consecutive `f64` values
/// differ by exactly 1. Adding that constant therefore rounds the value, and subtracting the constant's bit
/// pattern leaves the integer. The compiler can vectorise this, whereas baseline x86-64 has no vector
/// instruction for a cast from `f64` to `i64`.
fn quickly_rounded(value: f64) -> i64 {
    (value + ROUNDING_BIAS).to_bits().wrapping_sub(ROUNDING_BIAS.to_bits()) as i64
}

/// Computes `sum as f64` for values within +-[`FAST_LIMIT`]. Inverse of [`quickly_rounded`].
fn quickly_converted(sum: i64) -> f64 {
    f64::from_bits((sum as u64).wrapping_add(ROUNDING_BIAS.to_bits())) - ROUNDING_BIAS
}

/// Returns an upper bound on the absolute values: 2 if all are below 2, as is typical for a neural network,
/// otherwise the maximum. NaN counts as larger than infinity.
fn bound(parameters: &[f32]) -> f32 {
    const MAGNITUDE: u32 = 0x7fff_ffff;
    const TWO: u32 = 0x4000_0000;
    // Fast path: only values of magnitude 2 or more have the bit `TWO` set, and OR-ing the bits is several
    // times faster than computing a maximum.
    if parameters.iter().fold(0, |bits, x| bits | x.to_bits()) & TWO == 0 {
        return f32::from_bits(TWO);
    }
    // With the sign bit cleared, floats have the same order as their bit patterns, so compare them as
    // integers.
    f32::from_bits(parameters.iter().map(|x| x.to_bits() & MAGNITUDE).max().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::model::PARAMETERS;
    use super::*;

    fn average(uploads: &[(Vec<f32>, u64)]) -> Vec<f32> {
        let mut average = Average::new(PARAMETERS);
        for (parameters, examples) in uploads {
            average.add(parameters, *examples).unwrap();
        }
        average.finish().unwrap()
    }

    #[test]
    fn uploads_are_weighted_by_example_count() {
        let mean = average(&[(vec![1.0; PARAMETERS], 1), (vec![-3.0; PARAMETERS], 3)]);
        assert!(mean.iter().all(|x| *x == -2.0));
    }

    #[test]
    fn one_upload_is_its_own_average() {
        let parameters = model::initial(3);
        let mean = average(&[(parameters.clone(), 1_000)]);
        assert!(mean.iter().zip(&parameters).all(|(a, b)| (a - b).abs() <= 1e-9 + 1e-7 * b.abs()));
    }

    #[test]
    fn invalid_uploads_are_rejected_and_leave_the_average_unchanged() {
        let good = model::initial(1);
        let mut average = Average::new(PARAMETERS);
        average.add(&good, 10).unwrap();
        let mut bad = good.clone();
        bad[5] = f32::NAN;
        assert!(matches!(
            average.add(&bad, 10),
            Err(AverageError::Model(ModelError::NotFinite { index: 5, .. }))
        ));
        assert_eq!(average.add(&good, 0), Err(AverageError::NoExamples));
        assert_eq!(
            average.add(&good[1..], 1),
            Err(ModelError::Length { actual: PARAMETERS - 1, expected: PARAMETERS }.into())
        );
        assert!(matches!(average.add(&good, u64::MAX), Err(AverageError::TooLarge { .. })));
        bad[5] = f32::MAX;
        assert!(matches!(average.add(&bad, 1), Err(AverageError::TooLarge { .. })));
        assert_eq!((average.uploads(), average.examples()), (1, 10));
        assert_eq!(Average::new(PARAMETERS).finish(), Err(AverageError::Empty));
    }

    #[test]
    fn fast_rounding_matches_exact_rounding_on_edge_cases() {
        let halves = (-9..9).map(|half| f64::from(half) / 2.0);
        let large = [1.0, 0.5, 0.25, 0.0].map(|less| FAST_LIMIT - less);
        for value in halves.chain(large).flat_map(|value| [value, -value]) {
            assert_eq!(quickly_rounded(value), rounded(value), "{value}");
            assert_eq!(quickly_converted(rounded(value)), rounded(value) as f64, "{value}");
        }
    }

    #[test]
    fn the_bound_is_the_largest_magnitude_but_at_least_2() {
        assert_eq!(bound(&[]), 2.0);
        assert_eq!(bound(&[-1.999, 0.0, 1.0]), 2.0);
        assert_eq!(bound(&[0.5, -2.5, 2.0]), 2.5);
        assert_eq!(bound(&[f32::NEG_INFINITY, 1.0]), f32::INFINITY);
        assert!(bound(&[1.0, -f32::NAN, f32::INFINITY]).is_nan());
    }

    proptest! {
        #[test]
        fn fast_rounding_matches_exact_rounding_on_random_values(value in -FAST_LIMIT..FAST_LIMIT) {
            for value in [value, value / 1e6, value / 1e12] {
                prop_assert_eq!(quickly_rounded(value), rounded(value));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn arrival_order_does_not_matter(seeds in prop::collection::vec((any::<u64>(), 1u64..5_000), 2..8)) {
            let mut uploads: Vec<_> = seeds.iter().map(|(seed, n)| (model::initial(*seed), *n)).collect();
            let forward = average(&uploads);
            uploads.reverse();
            let backward = average(&uploads);
            prop_assert!(forward.iter().zip(&backward).all(|(a, b)| a.to_bits() == b.to_bits()));
            let total: u64 = seeds.iter().map(|(_, n)| n).sum();
            for (i, mean) in forward.iter().enumerate().step_by(997) {
                let exact = uploads.iter().map(|(p, n)| f64::from(p[i]) * *n as f64).sum::<f64>() / total as f64;
                prop_assert!((f64::from(*mean) - exact).abs() <= 3e-9 + exact.abs() * 6e-8);
            }
        }
    }
}

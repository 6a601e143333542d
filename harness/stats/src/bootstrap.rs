//! Medians with percentile confidence intervals from a seeded bootstrap.
//!
//! For an even number of values, the median is the lower of the two middle ones, so it is always a measured
//! value. Intervals come from resampling with replacement. The seed is fixed, so results are exactly
//! reproducible.

use std::fmt;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// Number of bootstrap resamples that lie outside the confidence interval on each side. The total number of
/// resamples follows from it: 2,000 at 95 % confidence, and more at a higher confidence.
const TAIL_RESAMPLES: usize = 50;
/// Seed for resampling; arbitrary but fixed.
const SEED: u64 = 0x626f_6f74;

/// A median and its confidence interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Estimate {
    /// Number of values.
    pub n: usize,
    /// The lower median, in the values' unit.
    pub median: u64,
    pub lo: u64,
    pub hi: u64,
}

/// The ratio of two medians and its confidence interval.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ratio {
    /// Size of the smaller sample.
    pub n: usize,
    /// The ratio of the medians.
    pub ratio: f64,
    pub lo: f64,
    pub hi: f64,
}

impl Estimate {
    /// Formats the interval as a suffix, such as ` (1.04–1.06)`. Returns an empty string for a single value.
    #[must_use]
    pub fn interval(&self, show: impl Fn(u64) -> String) -> String {
        if self.n < 2 { String::new() } else { format!(" ({}–{})", show(self.lo), show(self.hi)) }
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2}", self.ratio)?;
        if self.n > 1 { write!(f, " ({:.2}–{:.2})", self.lo, self.hi) } else { Ok(()) }
    }
}

/// Returns the lower median, or `None` if there are no values.
#[must_use]
pub fn median(values: &[u64]) -> Option<u64> {
    quantile(values, 0.5)
}

/// Returns the nearest-rank quantile of `values`, for example the 99th percentile for a `share` of 0.99.
/// Returns `None` if there are no values.
#[must_use]
pub fn quantile(values: &[u64], share: f64) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied()
}

/// Returns the median of `values` with its interval at `confidence` (0.95 for 95 %), or `None` if there are
/// no values.
///
/// With fewer than six values the 95 % interval spans nearly the whole range and is not informative.
#[must_use]
pub fn estimate(values: &[u64], confidence: f64) -> Option<Estimate> {
    let median = median(values)?;
    let mut rng = ChaCha8Rng::seed_from_u64(SEED);
    let (lo, hi) = ends(confidence);
    let mut medians: Vec<u64> = (0..lo + hi + 1).map(|_| redrawn_median(values, &mut rng)).collect();
    medians.sort_unstable();
    Some(Estimate { n: values.len(), median, lo: medians[lo], hi: medians[hi] })
}

/// Returns the median of `of` divided by the median of `by`, with its interval at `confidence`. Returns
/// `None` if a sample is empty or the divisor is zero.
#[must_use]
pub fn ratio(of: &[u64], by: &[u64], confidence: f64) -> Option<Ratio> {
    let upper = median(of)?;
    let lower = median(by).filter(|median| *median > 0)?;
    let mut rng = ChaCha8Rng::seed_from_u64(SEED);
    let (lo, hi) = ends(confidence);
    let mut ratios: Vec<f64> = (0..lo + hi + 1)
        .map(|_| {
            let of = redrawn_median(of, &mut rng) as f64;
            of / redrawn_median(by, &mut rng) as f64
        })
        .collect();
    ratios.sort_by(f64::total_cmp);
    let n = of.len().min(by.len());
    Some(Ratio { n, ratio: upper as f64 / lower as f64, lo: ratios[lo], hi: ratios[hi] })
}

/// Returns the indices of the lower and upper bound of the confidence interval among the sorted resamples.
/// `TAIL_RESAMPLES` resamples lie beyond each bound.
fn ends(confidence: f64) -> (usize, usize) {
    let draws = (2.0 * TAIL_RESAMPLES as f64 / (1.0 - confidence)).round() as usize;
    (TAIL_RESAMPLES, draws - 1 - TAIL_RESAMPLES)
}

fn redrawn_median(values: &[u64], rng: &mut ChaCha8Rng) -> u64 {
    let mut drawn: Vec<u64> = (0..values.len()).map(|_| values[rng.random_range(0..values.len())]).collect();
    let middle = (drawn.len() - 1) / 2;
    let (_, median, _) = drawn.select_nth_unstable(middle);
    *median
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_median_is_the_lower_of_two() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[7]), Some(7));
        assert_eq!(median(&[4, 1, 3, 2]), Some(2));
        assert_eq!(median(&[5, 1, 3]), Some(3));
    }

    #[test]
    fn quantiles_are_values_that_were_measured() {
        let hundred: Vec<u64> = (1..=100).rev().collect();
        assert_eq!(quantile(&hundred, 0.99), Some(99));
        assert_eq!(quantile(&hundred, 1.0), Some(100));
        assert_eq!(quantile(&hundred, 0.0), Some(1));
    }

    #[test]
    fn an_interval_surrounds_the_median_and_is_the_same_each_time() {
        let values: Vec<u64> = (0..41).map(|i| 100 + i * i).collect();
        let first = estimate(&values, 0.95).unwrap();
        assert_eq!(first, estimate(&values, 0.95).unwrap());
        assert_eq!((first.n, first.median), (41, 500));
        assert!(first.lo < 500 && 500 < first.hi, "{first:?}");
        // Compare with theory: for 41 sorted values, the 95 % interval of the median runs from the 14th to
        // the 28th value.
        assert!(first.lo.abs_diff(100 + 13 * 13) < 80 && first.hi.abs_diff(100 + 27 * 27) < 120, "{first:?}");
        let wider = estimate(&values, 0.999).unwrap();
        assert!(wider.lo <= first.lo && wider.hi >= first.hi, "{wider:?}");
    }

    #[test]
    fn a_single_value_has_no_spread() {
        assert_eq!(estimate(&[9], 0.95), Some(Estimate { n: 1, median: 9, lo: 9, hi: 9 }));
        assert_eq!(estimate(&[], 0.95), None);
        assert_eq!(estimate(&[9], 0.95).unwrap().interval(|value| value.to_string()), "");
        assert_eq!(estimate(&[9, 10], 0.95).unwrap().interval(|value| value.to_string()), " (9–10)");
        assert_eq!(ratio(&[9], &[3], 0.95).unwrap().to_string(), "3.00");
    }

    #[test]
    fn a_ratio_of_the_same_sample_has_one_in_its_interval() {
        let values: Vec<u64> = (50..90).collect();
        let same = ratio(&values, &values, 0.95).unwrap();
        assert!(same.lo < 1.0 && same.hi > 1.0 && (same.ratio - 1.0).abs() < f64::EPSILON, "{same:?}");
        let doubled: Vec<u64> = values.iter().map(|value| value * 2).collect();
        let twice = ratio(&doubled, &values, 0.95).unwrap();
        assert!(twice.lo > 1.5 && (twice.ratio - 2.0).abs() < 1e-9, "{twice:?}");
        assert_eq!(ratio(&values, &[0, 0, 0], 0.95), None);
    }
}

//! 95 % confidence intervals that hold for few samples, where a bootstrap's are too narrow.

/// The 97.5th percentile of the normal distribution.
const Z: f64 = 1.959_964;
/// The 97.5th percentile of Student's t distribution, for 1 to 4 degrees of freedom.
const FIRST_T: [f64; 4] = [12.706, 4.303, 3.182, 2.776];

/// An estimate with its confidence interval. The bounds are infinite if there are too few samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Interval {
    pub value: f64,
    pub low: f64,
    pub high: f64,
    pub samples: usize,
}

impl Interval {
    /// Returns the mean with Student's t interval, or `None` if there are no values.
    #[must_use]
    pub fn of_mean(values: &[f64]) -> Option<Self> {
        let samples = values.len();
        if samples < 2 {
            return values.first().copied().map(Self::single);
        }

        let count = samples as f64;
        let value = values.iter().sum::<f64>() / count;
        let variance = values.iter().map(|each| (each - value).powi(2)).sum::<f64>() / (count - 1.0);
        let radius = student_t(samples - 1) * (variance / count).sqrt();
        Some(Self { value, low: value - radius, high: value + radius, samples })
    }

    /// Returns the sum, which is no estimate and has no bounds, or `None` if there are no values.
    #[must_use]
    pub fn of_total(values: &[f64]) -> Option<Self> {
        (!values.is_empty()).then(|| Self { samples: values.len(), ..Self::single(values.iter().sum()) })
    }

    /// Returns the lower median between two order statistics, or `None` if there are no values. With fewer than six
    /// values the interval is their range, whose confidence is lower: 94 % for five, and 75 % for three.
    #[must_use]
    pub fn of_median(values: &[f64]) -> Option<Self> {
        let samples = values.len();
        if samples < 2 {
            return values.first().copied().map(Self::single);
        }

        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        // The number of values below the true median is binomial. This approximation errs on the wide side.
        let count = samples as f64;
        let outside = ((count - 1.0 - Z * count.sqrt()) / 2.0).max(0.0) as usize;
        let value = sorted[(samples - 1) / 2];
        Some(Self { value, low: sorted[outside], high: sorted[samples - 1 - outside], samples })
    }

    /// Returns the share of `successes` with the score interval of Wilson (1927), or `None` without samples.
    #[must_use]
    pub fn of_share(successes: usize, samples: usize) -> Option<Self> {
        let count = samples as f64;
        let value = successes as f64 / count;
        let centre = (successes as f64 + Z * Z / 2.0) / (count + Z * Z);
        let radius = Z * (count * value * (1.0 - value) + Z * Z / 4.0).sqrt() / (count + Z * Z);

        let low = (centre - radius).max(0.0);
        let high = (centre + radius).min(1.0);
        (samples > 0).then_some(Self { value, low, high, samples })
    }

    /// Returns the difference from the independent estimate `other`, by method 10 of Newcombe (1998).
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        let value = self.value - other.value;
        Self {
            value,
            low: value - (self.value - self.low).hypot(other.high - other.value),
            high: value + (self.high - self.value).hypot(other.value - other.low),
            samples: self.samples.min(other.samples),
        }
    }

    /// Returns the change from the mean of the second values of `pairs` to that of the first, as a fraction of the
    /// former. The interval is that of a ratio estimator (Cochran, Sampling Techniques, 6.4). Returns `None` unless
    /// the divisor is positive.
    #[must_use]
    pub fn of_change(pairs: &[(f64, f64)]) -> Option<Self> {
        let count = pairs.len() as f64;
        let divisor = Some(pairs.iter().map(|(_, from)| from).sum::<f64>() / count).filter(|it| *it > 0.0)?;
        let ratio = pairs.iter().map(|(to, _)| to).sum::<f64>() / count / divisor;

        let changes = pairs.iter().map(|(to, from)| ratio - 1.0 + (to - ratio * from) / divisor);
        Self::of_mean(&changes.collect::<Vec<_>>())
    }

    fn single(value: f64) -> Self {
        Self { value, low: f64::NEG_INFINITY, high: f64::INFINITY, samples: 1 }
    }

    /// Returns the lower and the upper bound, if there were enough samples for them.
    #[must_use]
    pub fn bounds(self) -> Option<(f64, f64)> {
        self.high.is_finite().then_some((self.low, self.high))
    }

    /// Returns whether the whole interval is at most `margin` away from zero.
    #[must_use]
    pub fn is_within(self, margin: f64) -> bool {
        -margin <= self.low && self.high <= margin
    }
}

/// Beyond the table, this is the expansion 26.7.5 of Abramowitz and Stegun.
fn student_t(degrees: usize) -> f64 {
    let n = degrees as f64;
    let expansion = Z + 2.372_27 / n + 2.822_50 / n.powi(2) + 2.555_85 / n.powi(3) + 1.589_53 / n.powi(4);
    FIRST_T.get(degrees - 1).copied().unwrap_or(expansion)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    fn bounds(interval: Interval) -> String {
        format!("{:.4} {:.4}", interval.low, interval.high)
    }

    #[test]
    fn results_agree_with_published_tables() {
        for (degrees, t) in [(5, 2.571), (9, 2.262), (30, 2.042), (120, 1.980)] {
            assert!((student_t(degrees) - t).abs() < 0.001, "{degrees}");
        }

        // The examples of Newcombe (1998).
        let share = |successes, samples| Interval::of_share(successes, samples).unwrap();
        assert_eq!(bounds(share(81, 263)), "0.2553 0.3662");
        assert_eq!(bounds(share(0, 20)), "0.0000 0.1611");
        assert_eq!(bounds(share(56, 70).minus(share(48, 80))), "0.0524 0.3339");

        for (count, low, high) in [(6, 1.0, 6.0), (10, 2.0, 9.0), (20, 6.0, 15.0), (100, 40.0, 61.0)] {
            let ranks: Vec<f64> = (1..=count).rev().map(f64::from).collect();
            assert_eq!(Interval::of_median(&ranks).unwrap().bounds(), Some((low, high)));
        }
    }

    #[test]
    fn five_pairs_cover_the_true_change_in_about_95_of_100_experiments() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut noise = || (0..6).map(|_| rng.random_range(-5.0..5.0)).sum::<f64>();
        let covered = (0..2000).filter(|_| {
            let pairs = [(); 5].map(|()| (150.0 + noise(), 100.0 + noise()));
            let change = Interval::of_change(&pairs).unwrap();
            (change.low..change.high).contains(&0.5)
        });
        assert!((1860..1940).contains(&covered.count()));
    }

    #[test]
    fn one_sample_has_no_bounds_and_none_has_no_estimate() {
        assert_eq!(Interval::of_change(&[(3.0, 2.0)]).unwrap().bounds(), None);
        assert_eq!(Interval::of_change(&[]), None);
        assert_eq!(Interval::of_share(0, 0), None);
    }
}

//! Tests which of several pairs of samples differ significantly, correcting for multiple comparisons.
//!
//! Each pair gets a rank-sum test (Wilcoxon, Mann and Whitney). The p-value is exact, even with tied values,
//! unless the samples are so large that the more conservative normal approximation is needed. The procedure
//! of Holm (1979) then limits the probability of any false positive among all pairs, even if the pairs are
//! not independent. Following Tarone (1990), pairs that are too small ever to be significant are left out of
//! this correction.

/// The family-wise error rate: the probability of reporting any difference when there is none.
pub const ERROR_RATE: f64 = 0.05;
/// Maximum number of additions that the exact rank-sum test may take, reached at about 40 values per sample.
/// Larger samples use the normal approximation, which is just as good at that size.
const MAX_EXACT_STEPS: usize = 20_000_000;

/// The test result for one of several pairs of samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Verdict {
    /// The two-sided p-value of the rank-sum test.
    pub p: f64,
    /// Whether the two samples differ significantly. `None` if the samples are too small for any difference
    /// to be significant, given the number of pairs that are tested together.
    pub differ: Option<bool>,
}

/// Tests each of `pairs` for a significant difference. The probability of any false positive among all pairs
/// is at most [`ERROR_RATE`].
#[must_use]
pub fn judge(pairs: &[(&[u64], &[u64])]) -> Vec<Verdict> {
    let least: Vec<f64> = pairs.iter().map(|(a, b)| least_p(a.len(), b.len())).collect();
    let mut verdicts: Vec<Verdict> =
        pairs.iter().map(|(a, b)| Verdict { p: rank_sum_p(a, b), differ: None }).collect();
    let mut open: Vec<usize> = (0..pairs.len()).collect();
    loop {
        let limit = limit(&open.iter().map(|pair| least[*pair]).collect::<Vec<_>>());
        let (found, rest): (Vec<usize>, Vec<usize>) =
            open.iter().partition(|pair| verdicts[**pair].p <= limit);
        if found.is_empty() {
            for pair in rest {
                verdicts[pair].differ = (least[pair] <= limit).then_some(false);
            }
            return verdicts;
        }
        found.iter().for_each(|pair| verdicts[*pair].differ = Some(true));
        // Holm's step-down: remove the pairs that differ, and test the rest again with the more lenient
        // threshold that fewer pairs allow.
        open = rest;
    }
}

/// Formats the candidates that do not differ significantly from the best as a suffix, such as ` (raft and
/// ledger may be as good)`. Returns an empty string if there are none.
#[must_use]
pub fn may_be_as_good(names: &[&str]) -> String {
    match names.split_last() {
        None => String::new(),
        Some((only, [])) => format!(" ({only} may be as good)"),
        Some((last, rest)) => format!(" ({} and {last} may be as good)", rest.join(", ")),
    }
}

/// Returns how many values each sample needs so that a difference can be significant when `pairs` pairs are
/// tested together, whatever the results of the other pairs.
#[must_use]
pub fn enough_among(pairs: usize) -> usize {
    let limit = ERROR_RATE / pairs.max(1) as f64;
    (1..).find(|size| least_p(*size, *size) <= limit).unwrap_or(usize::MAX)
}

/// Returns the p-value below which a pair differs significantly. `least` has the smallest p-value that each
/// pair could attain. The threshold is the error rate divided by the number of pairs, not counting pairs that
/// could never reach it (Tarone, 1990).
fn limit(least: &[f64]) -> f64 {
    let share = |by: &usize| ERROR_RATE / *by as f64;
    let can_use = |by: &usize| least.iter().filter(|least| **least <= share(by)).count();
    (1..=least.len()).find(|by| can_use(by) <= *by).as_ref().map_or(ERROR_RATE, share)
}

/// Returns the smallest p-value that samples of sizes `a` and `b` can give. It occurs when all values of one
/// sample are below all values of the other.
fn least_p(a: usize, b: usize) -> f64 {
    let (few, all) = (a.min(b), a + b);
    // The probability of one particular assignment of ranks to the samples: 1 / (`all` choose `few`).
    let one = (0..few).fold(1.0, |one, chosen| one * (chosen + 1) as f64 / (all - chosen) as f64);
    (2.0 * one).min(1.0)
}

/// Returns the probability of a rank sum at least this far from its mean, if both samples come from the same
/// distribution.
fn rank_sum_p(a: &[u64], b: &[u64]) -> f64 {
    let few = if a.len() <= b.len() { a } else { b };
    let mut all = [a, b].concat();
    all.sort_unstable();
    // Tied values share the mean of their ranks. All ranks are doubled, so that this mean is an integer.
    let rank = |value: &u64| {
        all.partition_point(|other| other < value) + all.partition_point(|other| other <= value) + 1
    };
    let ranks: Vec<usize> = all.iter().map(rank).collect();
    let mean = few.len() * (all.len() + 1);
    let uneven = few.iter().map(rank).sum::<usize>().abs_diff(mean);
    let most: usize = ranks.iter().rev().take(few.len()).sum();
    if all.len() * few.len() * most <= MAX_EXACT_STEPS {
        let ways = ways(&ranks, few.len(), most);
        let at_least = ways.iter().enumerate().filter(|(sum, _)| sum.abs_diff(mean) >= uneven);
        at_least.map(|(_, ways)| ways).sum::<f64>() / ways.iter().sum::<f64>()
    } else {
        let (size, of_few) = (all.len() as f64, few.len() as f64);
        let squares: f64 = ranks.iter().map(|rank| (*rank as f64 - size - 1.0).powi(2)).sum();
        let variance = squares * of_few * (size - of_few) / (size * (size - 1.0));
        // Subtract 1 as the continuity correction: half a rank, doubled like all ranks here.
        let z = (uneven as f64 - 1.0).max(0.0) / variance.sqrt();
        if variance > 0.0 { libm::erfc(z / std::f64::consts::SQRT_2) } else { 1.0 }
    }
}

/// Returns, for each sum from 0 to `most`, the number of ways to choose `count` of `ranks` with that sum.
fn ways(ranks: &[usize], count: usize, most: usize) -> Vec<f64> {
    let mut ways = vec![vec![0.0; most + 1]; count + 1];
    ways[0][0] = 1.0;
    for rank in ranks {
        for chosen in (1..=count).rev() {
            let (fewer, more) = ways.split_at_mut(chosen);
            for (sum, before) in more[0][*rank..].iter_mut().zip(&fewer[chosen - 1]) {
                *sum += before;
            }
        }
    }
    ways.swap_remove(count)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Computes the p-value by brute force.
    fn by_trying_all(a: &[u64], b: &[u64]) -> f64 {
        let all = [a, b].concat();
        let double_u = |of: &dyn Fn(usize) -> bool| {
            let pairs = (0..all.len()).flat_map(|one| (0..all.len()).map(move |other| (one, other)));
            let pairs = pairs.filter(|(one, other)| of(*one) && !of(*other));
            pairs.map(|(one, other)| 1 + all[one].cmp(&all[other]) as i64).sum::<i64>()
        };
        let mean = (a.len() * b.len()) as i64;
        let seen = (double_u(&|index| index < a.len()) - mean).abs();
        let deals: Vec<u32> =
            (0..1_u32 << all.len()).filter(|deal| deal.count_ones() as usize == a.len()).collect();
        let uneven = |deal: &&u32| (double_u(&|index| *deal >> index & 1 == 1) - mean).abs() >= seen;
        deals.iter().filter(uneven).count() as f64 / deals.len() as f64
    }

    #[test]
    fn the_p_value_is_exact_with_ties() {
        for (a, b) in [
            (vec![1, 2, 3, 4, 5], vec![6, 7, 8, 9, 10]),
            (vec![1, 5, 2, 9], vec![3, 4, 8, 7, 6]),
            (vec![3, 3, 3, 4], vec![4, 4, 5, 3, 9, 9]),
            (vec![7; 4], vec![7; 4]),
            (vec![1], vec![2, 3]),
        ] {
            let (found, expected) = (rank_sum_p(&a, &b), by_trying_all(&a, &b));
            assert!((found - expected).abs() < 1e-12, "{a:?} {b:?}: {found}, not {expected}");
            assert!((rank_sum_p(&b, &a) - found).abs() < 1e-12);
            assert!(found >= least_p(a.len(), b.len()) - 1e-12);
        }
        assert!((least_p(5, 5) - 2.0 / 252.0).abs() < 1e-12);
    }

    #[test]
    fn p_values_match_scipy() {
        let (a, b): (Vec<u64>, Vec<u64>) =
            ((0..40).map(|i| 5 * i).collect(), (0..40).map(|i| 5 * i + 47).collect());
        let doubled = |of: &[u64]| of.iter().chain(of).copied().collect::<Vec<u64>>();
        let (exact, larger) = (rank_sum_p(&a, &b), rank_sum_p(&doubled(&a), &doubled(&b)));
        // Reference values from scipy.stats.mannwhitneyu, with its exact and its asymptotic method.
        assert!((exact - 0.001_086_963_354_345).abs() < 1e-12, "{exact}");
        assert!((larger - 4.843_148_464e-6).abs() < 1e-14, "{larger}");
    }

    #[test]
    fn small_samples_cannot_be_told_apart_among_many() {
        let (low, high): (Vec<u64>, Vec<u64>) = ((1..=5).collect(), (6..=10).collect());
        let pair = (low.as_slice(), high.as_slice());
        assert_eq!(judge(&[pair])[0].differ, Some(true));
        assert!(judge(&[pair; 36]).iter().all(|verdict| verdict.differ.is_none()));
        assert_eq!((enough_among(1), enough_among(36)), (4, 7));
        // Pairs that can never be significant do not lower the threshold for the others.
        let (short, long): (Vec<u64>, Vec<u64>) = ((1..=7).collect(), (8..=14).collect());
        let mut pairs = vec![(&low[..2], &high[..2]); 99];
        pairs.push((&short, &long));
        let verdicts = judge(&pairs);
        assert_eq!((verdicts[0].differ, verdicts[99].differ), (None, Some(true)));
        assert_eq!(judge(&[(&short, &short)])[0].differ, Some(false));
    }

    /// Without true differences, the fraction of reports with a false positive matches the error rate.
    #[test]
    fn equal_distributions_seldom_differ() {
        const REPORTS: usize = 400;
        let mut rng = ChaCha8Rng::seed_from_u64(16);
        let mut sample = |size: usize, steps: f64| -> Vec<u64> {
            // Skewed like latencies, and quantized to produce ties.
            (0..size).map(|_| (-rng.random::<f64>().ln() * steps) as u64).collect()
        };
        let mut alarms = 0;
        for _ in 0..REPORTS {
            let samples: Vec<(Vec<u64>, Vec<u64>)> = (0..12)
                .map(|index| {
                    let (a, b) = [(5, 5), (6, 6), (7, 5), (7, 7)][index % 4];
                    let steps = if index < 6 { 1e9 } else { 20.0 };
                    (sample(a, steps), sample(b, steps))
                })
                .collect();
            let pairs: Vec<(&[u64], &[u64])> = samples.iter().map(|(a, b)| (&a[..], &b[..])).collect();
            alarms += usize::from(judge(&pairs).iter().any(|verdict| verdict.differ == Some(true)));
        }
        // An error rate of 5 % predicts 20 false alarms in 400 reports. Allow about three standard deviations
        // (13) on either side.
        assert!((5..=33).contains(&alarms), "{alarms} of {REPORTS} reports have a false alarm");
    }
}

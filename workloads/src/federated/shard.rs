//! Splits the dataset into disjoint *shards*, one per worker. The split depends only on the job's settings
//! and seed, so every node can compute its own shard. This module reads no files.

use std::fmt;

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};

use super::config::{Config, Partition};
use super::model::CLASSES;
use super::seed::generator;

/// Maximum number of iterations of [`fit`], which adjusts the workers' class proportions to the available
/// examples. This is enough to converge for a Dirichlet alpha of 0.05. A smaller alpha may not converge,
/// which is acceptable because each worker then draws hardly any examples from its rare classes.
const MAX_FITTINGS: usize = 1000;
/// Tolerance of [`fit`]. It stops once the workers' demand for each class is at most this factor times the
/// number of available examples of that class.
const TOLERANCE: f64 = 1.001;

/// How examples are split into shards. Equal plans give equal shards of the same data.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ShardPlan {
    /// Number of workers, including those that join later.
    pub nodes: u64,
    pub partition: Partition,
    /// Training examples of each worker.
    pub examples_per_node: u32,
    pub test_examples_per_node: u32,
    /// Seed of the run.
    pub seed: u64,
}

impl ShardPlan {
    /// Returns the plan for the job `config` with `nodes` nodes.
    #[must_use]
    pub fn of(config: &Config, nodes: usize) -> Self {
        Self {
            nodes: nodes as u64,
            partition: config.partition,
            examples_per_node: config.examples_per_node,
            test_examples_per_node: config.test_examples_per_node,
            seed: config.seed,
        }
    }
}

/// Identifies one node's shard within a [`ShardPlan`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ShardId {
    /// Position of the shard's node in the job's list of nodes, counted from 1.
    pub place: u64,
    pub cut: ShardPlan,
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { place, cut } = self;
        let ShardPlan { nodes, partition, examples_per_node, test_examples_per_node, seed } = cut;
        write!(f, "node {place} of {nodes} (seed {seed}, ")?;
        match partition {
            Partition::Iid => f.write_str("iid")?,
            Partition::Dirichlet { alpha } => write!(f, "dirichlet:{alpha}")?,
        }
        write!(f, ", {examples_per_node} examples and {test_examples_per_node} for tests each)")
    }
}

/// The examples to split into shards.
#[derive(Debug, Clone, Copy)]
pub enum Pool<'a> {
    /// Only the number of examples, which is all that [`Partition::Iid`] needs.
    Len(u32),
    /// The class of each example, 0 to 9.
    Labels(&'a [u8]),
}

impl Pool<'_> {
    pub fn len(&self) -> usize {
        match self {
            Self::Len(examples) => *examples as usize,
            Self::Labels(labels) => labels.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// An error from [`assign`]: the examples cannot be split as requested.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    #[error("{workers} workers with {examples_per_node} examples each need {needed} examples, there are {available}: {}",
            advice(*.available, *.workers, *.examples_per_node),
            needed = u128::from(*.workers) * u128::from(*.examples_per_node))]
    TooFew { workers: u64, examples_per_node: u32, available: usize },
    #[error("the Dirichlet concentration alpha is {alpha}: it must be greater than 0 and finite")]
    Alpha { alpha: f64 },
    #[error("a Dirichlet split needs the label of every example")]
    LabelsNeeded,
    #[error("the label of example {index} is {label}: classes are 0 to 9")]
    Label { index: usize, label: u8 },
}

/// Suggests a shard size and a number of workers that fit the available examples.
fn advice(available: usize, workers: u64, examples_per_node: u32) -> String {
    let each = available as u64 / workers.max(1);
    let nodes = available as u64 / u64::from(examples_per_node.max(1));
    format!("use at most {each} examples per worker, or at most {nodes} workers")
}

/// Splits the examples: returns for every worker the indices of exactly `examples_per_node` examples. Shards
/// are disjoint and in random order. Equal arguments give equal shards.
///
/// The Dirichlet split follows Hsu et al. 2019: a worker's class proportions are sampled from a symmetric
/// Dirichlet distribution, then its examples one by one from these proportions, without replacement. If the
/// workers together need more of a class than is available, the proportions are first fitted to the supply,
/// so that shards stay about equally skewed even when all examples are used. If a class still runs out, its
/// proportion goes to the worker's other classes. Workers sample in turn, so that a shortage affects them
/// equally.
///
/// # Errors
/// Fails if there are too few examples, `alpha` is invalid, or a Dirichlet split lacks valid labels.
pub fn assign(
    partition: Partition,
    pool: Pool<'_>,
    workers: usize,
    examples_per_node: u32,
    seed: u64,
) -> Result<Vec<Vec<u32>>, ShardError> {
    let needed = workers.checked_mul(examples_per_node as usize);
    if needed.is_none_or(|needed| needed > pool.len()) || u32::try_from(pool.len()).is_err() {
        return Err(ShardError::TooFew { workers: workers as u64, examples_per_node, available: pool.len() });
    }
    match partition {
        Partition::Iid => Ok(iid(pool.len() as u32, workers, examples_per_node, seed)),
        Partition::Dirichlet { alpha } if !(alpha.is_finite() && alpha > 0.0) => {
            Err(ShardError::Alpha { alpha })
        }
        Partition::Dirichlet { alpha } => match pool {
            Pool::Len(_) => Err(ShardError::LabelsNeeded),
            Pool::Labels(labels) => dirichlet(alpha, labels, workers, examples_per_node, seed),
        },
    }
}

fn iid(examples: u32, workers: usize, examples_per_node: u32, seed: u64) -> Vec<Vec<u32>> {
    let mut indices: Vec<u32> = (0..examples).collect();
    indices.shuffle(&mut generator(seed, "iid shards", &[]));
    let each = examples_per_node as usize;
    (0..workers).map(|worker| indices[worker * each..][..each].to_vec()).collect()
}

fn dirichlet(
    alpha: f64,
    labels: &[u8],
    workers: usize,
    examples_per_node: u32,
    seed: u64,
) -> Result<Vec<Vec<u32>>, ShardError> {
    let mut rng = generator(seed, "dirichlet shards", &[]);
    let mut left: [Vec<u32>; CLASSES] = Default::default();
    for (index, label) in labels.iter().enumerate() {
        let class = left.get_mut(usize::from(*label)).ok_or(ShardError::Label { index, label: *label })?;
        class.push(index as u32);
    }
    left.iter_mut().for_each(|class| class.shuffle(&mut rng));
    let mut shares: Vec<[f64; CLASSES]> =
        (0..workers).map(|_| std::array::from_fn(|_| log_gamma_variate(alpha, &mut rng))).collect();
    fit(&mut shares, examples_per_node, std::array::from_fn(|class| left[class].len() as f64));
    let mut shards = vec![Vec::with_capacity(examples_per_node as usize); workers];
    for _ in 0..examples_per_node {
        for (shard, shares) in shards.iter_mut().zip(&shares) {
            let class = draw_class(shares, &left, &mut rng);
            // There are enough examples for all workers, so `draw_class` returns a non-empty class.
            shard.extend(left[class].pop());
        }
    }
    Ok(shards)
}

/// Adjusts the workers' class proportions, given as logarithms, so that the demand for each class fits the
/// `available` examples. Each iteration scales down the classes that are in too much demand. This is
/// iterative proportional fitting (Deming and Stephan 1940), with the supply of each class as an upper bound.
fn fit(log_shares: &mut [[f64; CLASSES]], examples_per_node: u32, available: [f64; CLASSES]) {
    for _ in 0..MAX_FITTINGS {
        let mut wanted = [0.0; CLASSES];
        for shares in &*log_shares {
            let largest = shares.iter().copied().fold(f64::NEG_INFINITY, f64::max);
            let weights = shares.map(|share| (share - largest).exp());
            let each = f64::from(examples_per_node) / weights.iter().sum::<f64>();
            wanted.iter_mut().zip(weights).for_each(|(wanted, weight)| *wanted += weight * each);
        }

        let mut fits = true;
        for class in 0..CLASSES {
            // A class without examples is never sampled, whatever its proportion.
            if available[class] > 0.0 && wanted[class] > available[class] * TOLERANCE {
                fits = false;
                let less = (available[class] / wanted[class]).ln();
                log_shares.iter_mut().for_each(|shares| shares[class] += less);
            }
        }
        if fits {
            return;
        }
    }
}

/// Samples a class that has examples left, with a probability proportional to the worker's share of it (given
/// as logarithms).
fn draw_class(log_shares: &[f64; CLASSES], left: &[Vec<u32>; CLASSES], rng: &mut impl Rng) -> usize {
    let available = || (0..CLASSES).filter(|class| !left[*class].is_empty());
    let largest = available().map(|class| log_shares[class]).fold(f64::NEG_INFINITY, f64::max);
    let weight = |class: usize| (log_shares[class] - largest).exp();
    let mut point = rng.random::<f64>() * available().map(weight).sum::<f64>();
    let mut chosen = 0;
    for class in available() {
        // Skips classes of weight 0, so that rounding at the end cannot select one.
        if weight(class) > 0.0 {
            chosen = class;
            point -= weight(class);
            if point < 0.0 {
                break;
            }
        }
    }
    chosen
}

/// Samples the logarithm of a Gamma(alpha, 1) variate (Marsaglia and Tsang 2000, with their extension to
/// alpha < 1). Such variates, normalised to sum to 1, follow the Dirichlet distribution. The logarithm is
/// used because, for a small alpha, the variate itself would underflow to 0.
fn log_gamma_variate(alpha: f64, rng: &mut impl Rng) -> f64 {
    let boost = if alpha < 1.0 { super::seed::positive_uniform(rng).ln() / alpha } else { 0.0 };
    let d = if alpha < 1.0 { alpha + 1.0 } else { alpha } - 1.0 / 3.0;
    let c = 1.0 / (9.0 * d).sqrt();
    loop {
        let normal = super::seed::standard_normal(rng);
        let v = (1.0 + c * normal).powi(3);
        if v > 0.0 && super::seed::positive_uniform(rng).ln() < 0.5 * normal * normal + d * (1.0 - v + v.ln())
        {
            // Clamp the result from below. A tiny alpha could otherwise give minus infinity, and callers
            // subtract these values from each other.
            return (d.ln() + v.ln() + boost).max(f64::MIN / 4.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn labels(examples: usize) -> Vec<u8> {
        (0..examples).map(|i| (i % 10) as u8).collect()
    }

    fn partitions() -> impl Strategy<Value = Partition> {
        prop_oneof![
            Just(Partition::Iid),
            prop_oneof![Just(f64::MIN_POSITIVE), Just(1e300), 0.01..100.0]
                .prop_map(|alpha| Partition::Dirichlet { alpha }),
        ]
    }

    /// Measures how unevenly classes are spread: the total variation distance between a shard's class
    /// distribution and the uniform distribution, averaged over all shards.
    fn skew(shards: &[Vec<u32>]) -> f64 {
        let distance = |shard: &Vec<u32>| {
            let mut counts = [0.0; 10];
            shard.iter().for_each(|index| counts[*index as usize % 10] += 1.0 / shard.len() as f64);
            counts.iter().map(|share| (share - 0.1f64).abs()).sum::<f64>() / 2.0
        };
        shards.iter().map(distance).sum::<f64>() / shards.len() as f64
    }

    proptest! {
        #[test]
        fn shards_are_disjoint_complete_and_repeatable(
            partition in partitions(), workers in 1usize..12, each in 0u32..60, spare in 0usize..40, seed: u64,
        ) {
            let labels = labels(workers * each as usize + spare);
            let shards = assign(partition, Pool::Labels(&labels), workers, each, seed).unwrap();
            prop_assert_eq!(shards.len(), workers);
            prop_assert!(shards.iter().all(|shard| shard.len() == each as usize));
            let mut all: Vec<u32> = shards.concat();
            all.sort_unstable();
            prop_assert!(all.windows(2).all(|pair| pair[0] != pair[1]));
            prop_assert!(all.last().is_none_or(|last| (*last as usize) < labels.len()));
            prop_assert_eq!(&shards, &assign(partition, Pool::Labels(&labels), workers, each, seed).unwrap());
        }

        #[test]
        fn skew_falls_as_alpha_grows(seed: u64) {
            let labels = labels(20_000);
            let at = |alpha| skew(&assign(Partition::Dirichlet { alpha }, Pool::Labels(&labels), 10, 400, seed).unwrap());
            let strong = at(0.05);
            let medium = at(1.0);
            let weak = at(1_000.0);
            prop_assert!(strong > medium && medium > weak, "{} {} {}", strong, medium, weak);
            prop_assert!(strong > 0.5 && weak < 0.12, "{} {}", strong, weak);
        }
    }

    /// Returns how many classes a shard effectively contains, averaged over all shards. For one shard, this
    /// is the exponential of the entropy of its class distribution.
    fn effective_classes(shards: &[Vec<u32>]) -> f64 {
        let of = |shard: &Vec<u32>| {
            let mut shares = [0.0_f64; 10];
            shard.iter().for_each(|index| shares[*index as usize % 10] += 1.0 / shard.len() as f64);
            shares.iter().filter(|share| **share > 0.0).map(|share| -share * share.ln()).sum::<f64>().exp()
        };
        shards.iter().map(of).sum::<f64>() / shards.len() as f64
    }

    #[test]
    fn shards_that_use_all_examples_are_about_as_skewed_as_others() {
        for (alpha, asked, most) in [(0.1, 2.5, 3.1), (0.5, 5.4, 6.0)] {
            let mean = |examples: usize| {
                let labels = labels(examples);
                let partition = Partition::Dirichlet { alpha };
                let at = |seed| {
                    effective_classes(&assign(partition, Pool::Labels(&labels), 10, 500, seed).unwrap())
                };
                (0..15).map(at).sum::<f64>() / 15.0
            };
            let spare = mean(20_000);
            let all = mean(5_000);
            println!("alpha {alpha}: {spare:.2} effective classes, {all:.2} if all examples are used");
            assert!((spare - asked).abs() < 0.3 && all < most, "alpha {alpha}: {spare}, {all}");
        }
    }

    #[test]
    fn another_seed_gives_other_shards() {
        for partition in [Partition::Iid, Partition::Dirichlet { alpha: 1.0 }] {
            let shards = |seed| assign(partition, Pool::Labels(&labels(1_000)), 3, 100, seed).unwrap();
            assert_ne!(shards(1), shards(2));
        }
    }

    #[test]
    fn demands_that_cannot_be_met_are_errors() {
        let error = assign(Partition::Iid, Pool::Len(10_000), 11, 1_000, 1).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("need 11000") && text.contains("at most 909") && text.contains("at most 10 w"),
            "{text}"
        );
        assert!(assign(Partition::Iid, Pool::Len(5), usize::MAX, u32::MAX, 1).is_err());
        for alpha in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            let error = assign(Partition::Dirichlet { alpha }, Pool::Labels(&[0]), 1, 1, 1).unwrap_err();
            assert!(matches!(error, ShardError::Alpha { .. }), "{error}");
        }
        let dirichlet = Partition::Dirichlet { alpha: 1.0 };
        assert_eq!(assign(dirichlet, Pool::Len(5), 1, 1, 1), Err(ShardError::LabelsNeeded));
        let error = assign(dirichlet, Pool::Labels(&[0, 10]), 1, 1, 1);
        assert_eq!(error, Err(ShardError::Label { index: 1, label: 10 }));
    }
}

//! Derives independent random generators from one seed. Each use of randomness names its purpose and gets its
//! own stream, so adding a new use does not affect the existing ones.

use rand::{Rng, RngExt as _, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Returns a random generator derived from the job's `seed`. `purpose` names what the numbers are for, and
/// `coordinates` (such as a node and a round) distinguish generators with the same purpose.
///
/// Equal arguments give equal streams on every platform.
pub(super) fn generator(seed: u64, purpose: &'static str, coordinates: &[u64]) -> ChaCha8Rng {
    let mut hasher = blake3::Hasher::new_derive_key("federated job: seeded choice");
    hasher.update(&seed.to_le_bytes());
    hasher.update(&(purpose.len() as u64).to_le_bytes());
    hasher.update(purpose.as_bytes());
    for coordinate in coordinates {
        hasher.update(&coordinate.to_le_bytes());
    }
    ChaCha8Rng::from_seed(*hasher.finalize().as_bytes())
}

/// Samples a standard normal variate with the Box-Muller transform.
pub(super) fn standard_normal(rng: &mut impl Rng) -> f64 {
    (-2.0 * positive_uniform(rng).ln()).sqrt() * (std::f64::consts::TAU * positive_uniform(rng)).cos()
}

/// Samples from (0, 1], so that the logarithm is finite.
pub(super) fn positive_uniform(rng: &mut impl Rng) -> f64 {
    1.0 - rng.random::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purposes_and_coordinates_have_separate_streams() {
        let draw = |seed, purpose, coordinates: &[u64]| generator(seed, purpose, coordinates).random::<u64>();
        assert_eq!(draw(1, "a", &[2]), draw(1, "a", &[2]));
        let all = [
            draw(1, "a", &[2]),
            draw(2, "a", &[2]),
            draw(1, "b", &[2]),
            draw(1, "a", &[3]),
            draw(1, "a", &[]),
        ];
        for (i, a) in all.iter().enumerate() {
            assert!(all[i + 1..].iter().all(|b| a != b));
        }
    }
}

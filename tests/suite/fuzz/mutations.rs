//! Generates almost valid inputs by mutating seeds at random.

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

/// Maximum size of a mutated input, in bytes.
const MAX_BYTES: usize = 16 * 1024;
/// Bytes that are special to many decoders.
const TELLING: [u8; 16] = *b"\0\x01\x7f\x80\xff\n \"',:=[]{9";

/// Returns one of `seeds` with a few random changes.
pub(super) fn of(seeds: &[Vec<u8>], rng: &mut ChaCha8Rng) -> Vec<u8> {
    let any = |rng: &mut ChaCha8Rng| seeds[rng.random_range(0..seeds.len())].clone();
    let mut bytes = any(rng);
    for _ in 0..rng.random_range(1..6) {
        let (from, to) = piece(&bytes, rng);
        match rng.random_range(0..8) {
            0 if from < bytes.len() => bytes[from] ^= 1 << rng.random_range(0..8),
            1 if from < bytes.len() => bytes[from] = rng.random(),
            2 => bytes[from..to].fill(TELLING[rng.random_range(0..TELLING.len())]),
            3 => drop(bytes.drain(from..to)),
            4 => drop(bytes.splice(from..from, bytes[from..to].to_vec())),
            5 => bytes.truncate(from),
            6 => {
                let other = any(rng);
                let (begin, end) = piece(&other, rng);
                drop(bytes.splice(from..to, other[begin..end].to_vec()));
            }
            _ => bytes.insert(from, TELLING[rng.random_range(0..TELLING.len())]),
        }
    }
    bytes.truncate(MAX_BYTES);
    bytes
}

/// Returns the start and end of a random range, biased towards short ones.
fn piece(bytes: &[u8], rng: &mut ChaCha8Rng) -> (usize, usize) {
    let from = rng.random_range(0..=bytes.len());
    let longest = if rng.random_ratio(3, 4) { 8 } else { bytes.len() };
    (from, (from + rng.random_range(0..=longest)).min(bytes.len()))
}

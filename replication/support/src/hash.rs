//! A hash map for small keys that no adversary chooses, such as those of a simulation.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Several times faster than the default map, but not protected against deliberate collisions. Nothing may
/// depend on its order.
pub type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<Multiplicative>>;

/// Multiplicative hashing with the golden ratio (Knuth, The Art of Computer Programming, section 6.4).
#[derive(Debug, Default)]
pub struct Multiplicative(u64);

impl Hasher for Multiplicative {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn write_u64(&mut self, word: u64) {
        // The high bits of a product are mixed best, and the map picks a bucket by the low ones.
        self.0 = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn write_u128(&mut self, words: u128) {
        self.write_u64(words as u64 ^ (words >> 64) as u64);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

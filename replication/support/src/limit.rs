//! Internal limits and timers that simulations can shrink.
//!
//! A test with small checkpoints and short outages never reaches a limit of 64 MiB or a timer of ten minutes,
//! so it never runs the code behind them. As with the knobs of FoundationDB (Zhou et al. 2021, section 4), a
//! fault schedule therefore draws each [`Limit`] from its seed. The store's guarantees must hold for every
//! value. Outside such a schedule, a limit is a constant.

use std::marker::PhantomData;
use std::time::Duration;

/// A size, count or duration with a default, and the smallest value that a simulation may use instead.
#[derive(Debug)]
pub struct Limit<T> {
    /// Seeds the draw, so that the limits of a simulation are independent of each other.
    name: &'static str,
    default: u64,
    least: u64,
    unit: PhantomData<T>,
}

impl<T> Limit<T> {
    /// Creates a limit. For a [`Duration`], both values are in milliseconds.
    pub const fn new(name: &'static str, default: u64, least: u64) -> Self {
        assert!(0 < least && least <= default);
        Self { name, default, least, unit: PhantomData }
    }

    fn value(&self) -> u64 {
        seed().map_or(self.default, |seed| draw(seed, self.name, self.least, self.default))
    }
}

impl Limit<u64> {
    pub fn get(&self) -> u64 {
        self.value()
    }
}

impl Limit<usize> {
    pub fn get(&self) -> usize {
        self.value() as usize
    }
}

impl Limit<Duration> {
    pub fn get(&self) -> Duration {
        Duration::from_millis(self.value())
    }
}

/// Returns `default` for a quarter of the seeds. Otherwise every order of magnitude from `least` up to
/// `default` is equally likely.
#[cold]
fn draw(seed: u64, name: &str, least: u64, default: u64) -> u64 {
    // FNV-1a, followed by the first half of SplitMix64's finalizer.
    let bytes = seed.to_le_bytes().into_iter().chain(name.bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    let random = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32;
    let doublings = u64::from((default / least).ilog2()) + 1;
    if random.is_multiple_of(4) { default } else { least << (random / 4 % doublings) }
}

#[cfg(not(feature = "conformance"))]
fn seed() -> Option<u64> {
    None
}

#[cfg(feature = "conformance")]
thread_local! {
    static SEED: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "conformance")]
fn seed() -> Option<u64> {
    SEED.get()
}

/// Runs `simulation` with the store's internal limits and timers drawn from `seed`, so that checkpoints of a
/// few kilobytes and outages of a few seconds reach them. Affects only the calling thread.
#[cfg(feature = "conformance")]
pub fn with_random_limits<T>(seed: u64, simulation: impl FnOnce() -> T) -> T {
    struct Restore(Option<u64>);

    impl Drop for Restore {
        fn drop(&mut self) {
            SEED.set(self.0);
        }
    }

    let _restore = Restore(SEED.replace(Some(seed)));
    simulation()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_simulation_draws_every_magnitude_and_leaves_the_default_behind() {
        const LIMIT: Limit<u64> = Limit::new("a limit", 100, 3);
        const OTHER: Limit<u64> = Limit::new("another limit", 100, 3);
        let drawn: BTreeSet<_> =
            (0..2000).map(|seed| with_random_limits(seed, || (LIMIT.get(), OTHER.get()))).collect();
        let values: BTreeSet<u64> = drawn.iter().map(|(value, _)| *value).collect();
        assert_eq!(Vec::from_iter(values), [3, 6, 12, 24, 48, 96, 100]);
        assert_eq!(drawn.len(), 7 * 7, "limits are independent");
        assert_eq!(LIMIT.get(), 100);
    }
}

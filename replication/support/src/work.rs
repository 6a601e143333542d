//! Measures the time that this process spends on hashing checkpoints and on encoding and decoding messages
//! and parameters.
//!
//! The counters are global, so that no meter has to be passed to every function that hashes. They still
//! measure a single node, because each measured node runs in its own process. Each measurement reads the
//! clock twice, which takes about 50 ns, so nothing is measured until [`start`] is called.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

/// A category of measured work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkKind {
    /// BLAKE3 over the bytes of a checkpoint or an update.
    Hash,
    Encode,
    Decode,
}

static IS_STARTED: AtomicBool = AtomicBool::new(false);
static SPENT_NS: [AtomicU64; 3] = [const { AtomicU64::new(0) }; 3];

/// The time that this process has spent on each kind of work, summed over all threads, in nanoseconds.
///
/// This is wall-clock time, so it includes waiting for a core. CPU time is not used, because reading that
/// clock takes longer than encoding a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkTime {
    pub hash_ns: u64,
    /// Time spent encoding message heads and model parameters.
    pub encode_ns: u64,
    /// Time spent decoding message heads and model parameters.
    pub decode_ns: u64,
}

/// Starts measuring, for the rest of this process.
pub fn start() {
    IS_STARTED.store(true, Ordering::Relaxed);
}

/// Runs `work` and adds its duration to `kind`. Must not be nested, or the time counts twice.
pub fn timed<T>(kind: WorkKind, work: impl FnOnce() -> T) -> T {
    let begun = IS_STARTED.load(Ordering::Relaxed).then(Instant::now);
    let result = work();
    if let Some(begun) = begun {
        let spent_ns = u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
        SPENT_NS[kind as usize].fetch_add(spent_ns, Ordering::Relaxed);
    }
    result
}

/// Returns the time spent so far.
#[must_use]
pub fn spent() -> WorkTime {
    let [hash_ns, encode_ns, decode_ns] = [WorkKind::Hash, WorkKind::Encode, WorkKind::Decode]
        .map(|kind| SPENT_NS[kind as usize].load(Ordering::Relaxed));
    WorkTime { hash_ns, encode_ns, decode_ns }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn time_is_added_to_the_counter_of_its_kind() {
        start();
        let before = spent();
        let span = Duration::from_millis(5);
        let answer = timed(WorkKind::Hash, || {
            std::thread::sleep(span);
            7
        });
        timed(WorkKind::Decode, || std::thread::sleep(2 * span));
        // Check only lower bounds, because other tests in this process add to the same counters.
        let after = spent();
        assert_eq!(answer, 7);
        assert!(after.hash_ns - before.hash_ns >= 5_000_000);
        assert!(after.decode_ns - before.decode_ns >= 10_000_000);
    }
}

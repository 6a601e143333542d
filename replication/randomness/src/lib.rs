//! Makes system randomness deterministic on a thread that runs a simulation.
//!
//! Some libraries use generators that cannot be seeded from outside. For example, the standard library's
//! hash maps draw their keys from one. These generators ultimately call the C library's `getrandom`, which
//! this crate overrides.
//! Other threads still get randomness from the kernel. Cryptographic keys also stay unpredictable, because
//! the `ring` crate that generates them bypasses the C library.

use std::cell::RefCell;
use std::ffi::{c_uint, c_void};
use std::slice;

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

thread_local! {
    static SEEDED: RefCell<Option<ChaCha8Rng>> = const { RefCell::new(None) };
}

/// A guard that makes this thread's randomness deterministic until it is dropped.
///
/// A thread draws the keys of all its hash maps once, so their order repeats only if the guard comes before the first.
#[derive(Debug)]
pub struct Seeded(());

impl Seeded {
    /// Seeds this thread.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        // Initialise the thread's generator before installing the seed. Otherwise its initialisation would
        // consume some of the seeded bytes.
        let mut of_thread = rand::rng();
        SEEDED.set(Some(ChaCha8Rng::seed_from_u64(seed)));
        of_thread.reseed().expect("seeded randomness cannot fail");
        Self(())
    }
}

impl Drop for Seeded {
    fn drop(&mut self) {
        SEEDED.set(None);
        // Make later random values unpredictable again.
        rand::rng().reseed().expect("the kernel has randomness");
    }
}

/// Runs `work` on a new thread that is [`Seeded`] from its start, and passes on its result or its panic.
pub fn on_seeded_thread<T: Send>(seed: u64, work: impl FnOnce() -> T + Send) -> T {
    let seeded_work = || {
        let _seeded = Seeded::new(seed);
        work()
    };
    let outcome = std::thread::scope(|scope| scope.spawn(seeded_work).join());
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Replaces the C library's getrandom(2). Returns seeded bytes on a thread that runs a simulation, and the
/// kernel's randomness on all other threads.
///
/// # Safety
/// `buffer` has room for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> libc::ssize_t {
    let fill = |rng: &mut ChaCha8Rng| {
        // SAFETY: the caller guarantees that `buffer` has room for `length` bytes. The buffer may be
        // uninitialised, so it is zeroed before the slice is created.
        let bytes = unsafe {
            buffer.write_bytes(0, length);
            slice::from_raw_parts_mut(buffer.cast::<u8>(), length)
        };
        rng.fill_bytes(bytes);
        length as libc::ssize_t
    };
    // Use `try_with`, because the thread-local is unavailable while the thread exits.
    let seeded = SEEDED.try_with(|rng| rng.borrow_mut().as_mut().map(fill)).ok().flatten();
    // SAFETY: the system call needs room for `length` bytes in `buffer`, which the caller guarantees.
    seeded.unwrap_or_else(|| unsafe {
        libc::syscall(libc::SYS_getrandom, buffer, length, flags) as libc::ssize_t
    })
}

#[cfg(test)]
mod tests {
    use rand::TryRng as _;

    use super::*;

    fn drawn(seed: Option<u64>) -> [u64; 2] {
        let _seeded = seed.map(Seeded::new);
        [rand::rng().next_u64(), rand::rngs::SysRng.try_next_u64().unwrap()]
    }

    #[test]
    fn library_randomness_is_deterministic_only_while_seeded() {
        assert_eq!(drawn(Some(5)), drawn(Some(5)));
        assert_ne!(drawn(Some(5)), drawn(Some(6)));
        let afterwards = || {
            drop(Seeded::new(5));
            drawn(None)
        };
        assert_ne!(afterwards(), afterwards(), "randomness is predictable after a simulation");
    }

    #[test]
    fn the_order_of_a_hash_set_follows_the_seed() {
        let order = || Vec::from_iter((0..100).collect::<std::collections::HashSet<u8>>());
        assert_eq!(on_seeded_thread(5, order), on_seeded_thread(5, order));
        assert_ne!(on_seeded_thread(5, order), on_seeded_thread(6, order));
    }

    #[test]
    fn a_seed_affects_only_its_thread() {
        let beside = || {
            let _seeded = Seeded::new(5);
            std::thread::spawn(|| rand::rng().next_u64()).join().unwrap()
        };
        assert_ne!(beside(), beside());
    }
}

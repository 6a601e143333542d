//! Lets the nodes of a simulation share the memory of large blobs.
//!
//! A simulation installs one buffer of random bytes on its thread, the [`Pool`], and uses overlapping windows
//! of it as blobs. These are ordinary bytes to the rest of the code, with two shortcuts:
//! - Bytes that occur in the pool are hashed by their position and length.
//! - Joining consecutive parts of a window yields that window, not a copy.
//!
//! Both depend only on the content. A copy, such as a decompressed chunk, is found and compared byte by byte.
//! So it has the digest of the original, and a copy with a flipped bit has another.
//!
//! Real nodes have no pool. They hash and copy every byte.

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use bytes::{Bytes, BytesMut};

use crate::hash::FastMap;

/// The distance between the places in the pool that are indexed, and the length of each.
const STRIDE_BYTES: usize = 1024;
const KEY_BYTES: usize = size_of::<u128>();

/// The shortest copy that is certain to cover an indexed place.
const MIN_COPY_BYTES: usize = STRIDE_BYTES + KEY_BYTES;

thread_local! {
    static CURRENT: RefCell<Weak<Pool>> = const { RefCell::new(Weak::new()) };
}

/// The buffer that the large blobs of a simulation are windows of.
pub struct Pool {
    bytes: Bytes,
    /// The offset of each indexed place, by its content. Built when the first copy is looked up.
    index: OnceLock<FastMap<u128, usize>>,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} bytes)", self.bytes.len())
    }
}

impl Pool {
    /// Makes `bytes` the pool of this thread until the result is dropped. They must be random, so that no 16
    /// consecutive bytes occur twice.
    #[must_use]
    pub fn install(bytes: Bytes) -> Arc<Self> {
        let pool = Arc::new(Self { bytes, index: OnceLock::new() });
        CURRENT.set(Arc::downgrade(&pool));
        pool
    }

    /// Returns the pool of this thread, if it has one.
    #[must_use]
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Weak::upgrade)
    }

    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the offset at which the pool contains `bytes`. A copy of about 1 KiB or less may not be found.
    #[must_use]
    pub fn find(&self, bytes: &[u8]) -> Option<usize> {
        if self.bytes.as_ptr_range().contains(&bytes.as_ptr()) {
            return Some(bytes.as_ptr().addr() - self.bytes.as_ptr().addr());
        }
        let keys = bytes.get(..MIN_COPY_BYTES)?.array_windows();
        let index = self.index.get_or_init(|| {
            let offsets = (0..self.bytes.len()).step_by(STRIDE_BYTES);
            offsets
                .filter_map(|at| Some((u128::from_ne_bytes(*self.bytes[at..].first_chunk()?), at)))
                .collect()
        });
        let offset =
            keys.enumerate().find_map(|(at, key)| index.get(&u128::from_ne_bytes(*key))?.checked_sub(at))?;
        self.bytes[offset..].starts_with(bytes).then_some(offset)
    }
}

/// Returns a hash of the position and length of `bytes`, if they occur in this thread's pool.
pub fn hash(bytes: &[u8]) -> Option<blake3::Hash> {
    // Short windows are left out, because their copies would get another hash.
    let offset = Pool::current().filter(|_| bytes.len() >= MIN_COPY_BYTES)?.find(bytes)?;
    let window = [offset, bytes.len()].map(|number| (number as u64).to_le_bytes());
    Some(blake3::keyed_hash(b"a window of a simulation's pool.", window.as_flattened()))
}

/// Returns `bytes` as a window of this thread's pool, if they occur in it.
pub fn window(bytes: &[u8]) -> Option<Bytes> {
    let pool = Pool::current()?;
    pool.find(bytes).map(|offset| pool.bytes.slice(offset..offset + bytes.len()))
}

/// A buffer that is filled in parts, in any order. The parts must not overlap, and must cover the buffer.
#[derive(Debug)]
pub struct Assembly(Parts);

#[derive(Debug)]
enum Parts {
    Copied(BytesMut),
    /// The parts belong to the window of `pool` that begins at `start`, except perhaps for `others`.
    Pooled {
        pool: Arc<Pool>,
        len: usize,
        start: Option<usize>,
        others: Vec<(usize, Bytes)>,
    },
}

impl Default for Assembly {
    fn default() -> Self {
        Self(Parts::Copied(BytesMut::new()))
    }
}

impl Assembly {
    /// Creates a buffer of `len` bytes.
    #[must_use]
    pub fn new(len: usize) -> Self {
        Self(match Pool::current() {
            Some(pool) => Parts::Pooled { pool, len, start: None, others: Vec::new() },
            None => Parts::Copied(BytesMut::zeroed(len)),
        })
    }

    /// Puts `part` at the offset `at`.
    pub fn write(&mut self, at: usize, part: &Bytes) {
        match &mut self.0 {
            Parts::Copied(buffer) => buffer[at..at + part.len()].copy_from_slice(part),
            Parts::Pooled { pool, len, start, others } => {
                let found = pool.find(part).and_then(|offset| offset.checked_sub(at));
                let found = found.filter(|found| found + *len <= pool.bytes.len());
                if found.is_none_or(|found| *start.get_or_insert(found) != found) {
                    others.push((at, part.clone()));
                }
            }
        }
    }

    /// Returns the part that was written to `range`.
    pub fn part(&self, range: std::ops::Range<usize>) -> Option<Bytes> {
        match &self.0 {
            Parts::Copied(buffer) => buffer.get(range).map(Bytes::copy_from_slice),
            Parts::Pooled { pool, start, others, .. } => {
                match others.iter().find(|(at, _)| *at == range.start) {
                    Some((_, part)) => Some(part.clone()),
                    None => start.map(|start| pool.bytes.slice(start + range.start..start + range.end)),
                }
            }
        }
    }

    /// Returns the content.
    #[must_use]
    pub fn finish(self) -> Bytes {
        let (mut buffer, others) = match self.0 {
            Parts::Copied(buffer) => (buffer, Vec::new()),
            Parts::Pooled { len, start: None, others, .. } => (BytesMut::zeroed(len), others),
            Parts::Pooled { pool, len, start: Some(start), others } => {
                let window = pool.bytes.slice(start..start + len);
                if others.iter().all(|(at, part)| window[*at..].starts_with(part)) {
                    return window;
                }
                (BytesMut::from(&window[..]), others)
            }
        };
        others.iter().for_each(|(at, part)| buffer[*at..at + part.len()].copy_from_slice(part));
        buffer.freeze()
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    fn pool() -> Arc<Pool> {
        let mut bytes = vec![0; 20_000];
        rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut bytes);
        Pool::install(bytes.into())
    }

    fn assembled(parts: &[(usize, Bytes)]) -> Bytes {
        let mut assembly = Assembly::new(parts.iter().map(|(_, part)| part.len()).sum());
        parts.iter().for_each(|(at, part)| assembly.write(*at, part));
        assembly.finish()
    }

    #[test]
    fn a_hash_depends_only_on_the_content() {
        let pool = pool();
        for len in [MIN_COPY_BYTES - 1, MIN_COPY_BYTES, 5000] {
            for start in (0..STRIDE_BYTES + 2).chain([pool.bytes.len() - len]) {
                let original = &pool.bytes[start..start + len];
                assert_eq!(hash(original).is_some(), len >= MIN_COPY_BYTES);
                assert_eq!(hash(&Vec::from(original)), hash(original), "{len} bytes at {start}");
            }
        }
        assert_ne!(hash(&pool.bytes[..5000]), hash(&pool.bytes[1..5001]));
        assert_ne!(hash(&pool.bytes[..5000]), hash(&pool.bytes[..5001]));
    }

    #[test]
    fn every_changed_byte_is_noticed() {
        let pool = pool();
        for at in 0..3000 {
            let mut copy = pool.bytes[100..3100].to_vec();
            copy[at] ^= 1;
            assert_eq!((hash(&copy), window(&copy)), (None, None), "byte {at}");
        }
    }

    #[test]
    fn parts_of_a_window_are_joined_without_a_copy_and_others_with_one() {
        let pool = pool();
        let part = |range| pool.bytes.slice(range);
        let copy = |range| Bytes::copy_from_slice(&pool.bytes[range]);
        let joined = assembled(&[(6000, copy(6100..6110)), (3000, copy(3100..6100)), (0, part(100..3100))]);
        assert_eq!(joined.as_ptr_range(), pool.bytes[100..6110].as_ptr_range());
        for (first, second) in [
            (part(0..3000), part(3001..6000)),
            (part(0..3000), Bytes::from("other")),
            (part(17_000..20_000), part(0..3000)),
        ] {
            let expected = [first.clone(), second.clone()].concat();
            assert_eq!(assembled(&[(0, first), (3000, second)]), expected);
        }
    }

    #[test]
    fn a_pool_affects_only_its_thread_while_it_exists() {
        let pool = pool();
        let bytes = pool.bytes.clone();
        assert_eq!(std::thread::scope(|scope| scope.spawn(|| hash(&bytes)).join().unwrap()), None);
        drop(pool);
        assert_eq!(hash(&bytes), None);
    }
}

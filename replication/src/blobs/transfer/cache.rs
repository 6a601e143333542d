//! Keeps the encoded chunks that many peers pull, so that each is read, encoded and held in memory only once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::codec::Encoding;
use crate::checkpoint::Digest;

/// That is 64 MiB of tensors. The peers of a larger blob share its chunks while they are at most that far apart.
const MAX_CHUNKS: usize = 512;

/// The cache is emptied once nobody has used it for this long.
const MAX_IDLE: Duration = Duration::from_secs(30);

/// All that decides the bytes of an encoded chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) blob: Digest,
    pub(super) index: u32,
    pub(super) is_compressed: bool,
    pub(super) base: Option<Digest>,
}

/// `None` if the chunk is damaged.
pub(super) type Encoded = Option<(Encoding, Bytes)>;

#[derive(Debug, Clone, Default)]
pub(super) struct Cache(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    chunks: BTreeMap<Key, Arc<Mutex<Encoded>>>,
    oldest_first: VecDeque<Key>,
    was_used: bool,
}

impl Cache {
    /// Returns the chunk `key`. Blocks while this or another thread encodes it.
    pub(super) fn get_or_encode(&self, key: Key, encode: impl FnOnce() -> Encoded) -> Encoded {
        let entry = self.entry(key);
        let mut encoded = entry.lock();
        if encoded.is_none() {
            *encoded = encode();
        }
        encoded.clone()
    }

    fn entry(&self, key: Key) -> Arc<Mutex<Encoded>> {
        let State { chunks, oldest_first, was_used } = &mut *self.0.lock();
        *was_used = true;
        if !chunks.contains_key(&key) {
            oldest_first.push_back(key);
        }
        for oldest in oldest_first.drain(..oldest_first.len().saturating_sub(MAX_CHUNKS)) {
            chunks.remove(&oldest);
        }
        chunks.entry(key).or_default().clone()
    }

    /// Runs forever, and frees the memory while the cache is idle.
    pub(super) async fn expire(&self) -> ! {
        loop {
            tokio::time::sleep(MAX_IDLE).await;
            let mut state = self.0.lock();
            if !std::mem::take(&mut state.was_used) {
                *state = State::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_encoded_again_only_after_damage_or_eviction() {
        let cache = Cache::default();
        let get = |index, encoded: &Encoded| {
            let key = Key { blob: Digest::of(&[]), index, is_compressed: true, base: None };
            cache.get_or_encode(key, || encoded.clone())
        };
        let [first, second] = ["first", "second"].map(|text| Some((Encoding::Raw, Bytes::from(text))));

        assert_eq!(get(0, &None), None);
        assert_eq!(get(0, &first), first);
        assert_eq!(get(0, &second), first);

        (1..=MAX_CHUNKS as u32).for_each(|index| drop(get(index, &first)));
        assert_eq!(get(0, &second), second);
    }
}

//! Fault injection: flips bits in encoded frames before they are written to the connection. The corrupt frame
//! reaches the peer, whose decoder must detect the damage. (A bit that was flipped after encryption would
//! only cause a lost datagram, because TLS would reject it.)
//!
//! This module also simulates a Byzantine node, which falsifies frames before encoding them. Their checksum
//! is valid, so only the replication protocol can detect the change.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::signer::Signer;
use crate::{Falsify, Frame};

/// Settings for corrupting the frames that an endpoint sends. By default no frame is corrupted. Clones share
/// the settings.
#[derive(Debug, Clone, Default)]
pub struct Corruption {
    flips: Arc<Mutex<Option<Flips>>>,
    byzantine: Arc<Mutex<Option<(Flips, Falsify)>>>,
}

#[derive(Debug)]
struct Flips {
    /// Share of frames that are corrupted, from 0 to 1.
    share: f64,
    rng: ChaCha8Rng,
}

impl Flips {
    fn new(share: f64, seed: u64) -> Option<Self> {
        (share > 0.0).then(|| Self { share, rng: ChaCha8Rng::seed_from_u64(seed) })
    }

    fn happens(&mut self) -> bool {
        self.rng.random::<f64>() < self.share
    }
}

impl Corruption {
    /// From now on, flips one bit in the fraction `share` of all frames. `seed` determines which frames and
    /// bits.
    pub fn set(&self, share: f64, seed: u64) {
        *self.flips.lock() = Flips::new(share, seed);
    }

    /// From now on, passes the fraction `share` of all frames through `falsify`. `seed` determines which
    /// frames.
    pub fn set_byzantine(&self, share: f64, seed: u64, falsify: Falsify) {
        *self.byzantine.lock() = Flips::new(share, seed).map(|flips| (flips, falsify));
    }

    /// Returns a falsified replacement for `frame`, or `None` if it should be sent unchanged.
    pub(super) fn falsified(&self, frame: &Frame, signer: &dyn Signer) -> Option<Frame> {
        let mut byzantine = self.byzantine.lock();
        let (flips, falsify) = byzantine.as_mut()?;
        flips.happens().then(|| falsify(frame, signer, &mut flips.rng))
    }

    /// With the configured probability, flips one bit of the encoded frame in `buffers`.
    pub(super) fn apply(&self, buffers: &mut [Bytes]) {
        let mut flips = self.flips.lock();
        let Some(flips) = flips.as_mut() else { return };
        if !flips.happens() {
            return;
        }
        let rng = &mut flips.rng;
        let bytes: usize = buffers.iter().map(Bytes::len).sum();
        let mut at = rng.random_range(0..bytes.max(1));
        for buffer in buffers {
            if at < buffer.len() {
                let mut changed = buffer.to_vec();
                changed[at] ^= 1 << rng.random_range(0..8);
                *buffer = changed.into();
                return;
            }
            at -= buffer.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_frames_has_one_bit_flipped() {
        let corruption = Corruption::default();
        let frame = || [Bytes::from_static(b"head"), Bytes::from_static(b"body, longer")];
        let changed = || {
            let mut passed = frame();
            corruption.apply(&mut passed);
            let bits =
                passed.concat().iter().zip(frame().concat()).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>();
            assert!(bits <= 1);
            bits
        };
        assert_eq!((0..100).map(|_| changed()).sum::<u32>(), 0, "nothing by default");
        corruption.set(0.25, 7);
        let flips = (0..1000).map(|_| changed()).sum::<u32>();
        assert!((200..300).contains(&flips), "{flips}");
        corruption.set(0.0, 7);
        assert_eq!((0..100).map(|_| changed()).sum::<u32>(), 0);
    }
}

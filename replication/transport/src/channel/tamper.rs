//! Corrupts frames on the simulated network: bits that flip in transit, and frames that a Byzantine node
//! falsifies.
//!
//! A frame with a flipped bit goes through the real encoder and decoder, which exercises the checksum. All
//! changes are drawn from the seeded random generator, so they are reproducible.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::frame::{Decoder, FrameError, Status, encode};
use crate::signer::Signer;
use crate::{Class, Falsify, Frame};

/// A corruption of one frame.
#[derive(Debug, Clone, Copy)]
pub(super) enum Tamper {
    /// One bit of the encoded frame flips in transit.
    Flip,
    /// The sender falsifies the frame before encoding it: the checksum is valid, the content is not.
    Falsify(Falsify),
}

fn flip(bytes: &mut [u8], rng: &mut ChaCha8Rng) {
    if !bytes.is_empty() {
        let bit = rng.random_range(0..bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

/// Applies `tamper` to `frame` and returns the frame that the receiver gets, or the error with which its
/// decoder rejects the frame.
pub(super) fn deliver(
    tamper: Tamper,
    (status, class): (Status, Class),
    frame: Frame,
    max_body_bytes: u64,
    (signer, rng): (&dyn Signer, &mut ChaCha8Rng),
) -> Result<Frame, FrameError> {
    match tamper {
        Tamper::Flip => {
            let mut bytes = encode(status, class, &frame, max_body_bytes)?.concat();
            flip(&mut bytes, rng);
            let mut decoder = Decoder::new(max_body_bytes);
            decoder.push(&bytes)?;
            decoder.finish().map(|(_, frame)| frame)
        }
        Tamper::Falsify(falsify) => Ok(falsify(&frame, signer, rng)),
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use support::NodeId;

    use super::*;
    use crate::channel::Sealer;

    fn falsify(frame: &Frame, _: &dyn Signer, _: &mut ChaCha8Rng) -> Frame {
        Frame { head: "lies".into(), ..frame.clone() }
    }

    #[test]
    fn the_codec_detects_a_flipped_bit_but_not_a_falsified_frame() {
        let frame = Frame::new(7, "head").with_segment("body".into());
        let sealer = Sealer { secret: [1; 32], local: NodeId(1) };
        for seed in 0..200 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut deliver = |tamper| {
                deliver(tamper, (Status::Request, Class::Log), frame.clone(), 100, (&sealer, &mut rng))
            };
            assert!(deliver(Tamper::Flip).is_err(), "seed {seed}");
            let falsified = deliver(Tamper::Falsify(falsify)).unwrap();
            assert_eq!(falsified, Frame::new(7, "lies").with_segment("body".into()), "seed {seed}");
        }
    }
}

//! Byzantine fault injection: falsifies the frames that a node sends.
//!
//! A falsified frame has a valid checksum and valid signatures, and is sent over an authenticated connection,
//! so the transport cannot detect it. Each receiver may get a different version of the frame.

use bytes::BytesMut;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use transport::Frame;
use transport::signer::Signer;

use crate::backend::registry::backends;

/// Returns a falsified version of `frame`. A signed message is replaced by a conflicting, correctly
/// signed one. In any other frame, one bit is flipped before encoding.
#[must_use]
pub fn falsify(frame: &Frame, signer: &dyn Signer, rng: &mut ChaCha8Rng) -> Frame {
    let signed = backends().iter().find_map(|backend| backend.contradict?(frame, signer, rng));
    signed.unwrap_or_else(|| change(frame, rng))
}

fn change(frame: &Frame, rng: &mut ChaCha8Rng) -> Frame {
    let mut head = BytesMut::from(&frame.head[..]);
    let mut body = BytesMut::from(&frame.body.concat()[..]);
    // Flip a bit in the frame's head (the encoded message) most of the time, not in its body. The head
    // determines what the receiver does, but it is usually so much smaller than the body that a uniform
    // choice would rarely hit it.
    let in_head = body.is_empty() || (!head.is_empty() && rng.random_bool(0.8));
    let part = if in_head { &mut head } else { &mut body };
    if !part.is_empty() {
        let bit = rng.random_range(0..part.len() * 8);
        part[bit / 8] ^= 1 << (bit % 8);
    }
    let body = if body.is_empty() { Vec::new() } else { vec![body.freeze()] };
    Frame { tag: frame.tag, head: head.freeze(), body }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_changed_frame_keeps_its_tag_and_size() {
        let frame = Frame::new(7, "head").with_segment("body".into());
        for seed in 0..200 {
            let changed = change(&frame, &mut ChaCha8Rng::seed_from_u64(seed));
            assert_eq!((changed.tag, changed.head.len(), changed.body_len()), (7, 4, 4));
            assert_ne!(changed, frame, "seed {seed}");
        }
    }
}

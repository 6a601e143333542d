//! Compresses chunks losslessly for transfer between nodes. This module does no I/O.
//!
//! Training changes most weights only slightly, so subtracting the previous version turns their high bits
//! into zeros. The bytes are then split into four groups (planes) by their position in a 4-byte word. This
//! puts the zeros next to each other, where zstd compresses them well.
//!
//! The method follows ZipNN (Hershcovitch et al. 2024), but subtracts where ZipNN uses XOR. XOR costs 2 to 4
//! % in size, because a small change can carry into higher bits. The subtraction works on 16-bit integers,
//! which suits both 2-byte and 4-byte weights.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

const PLANES: usize = 4;
const LEVEL: i32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Encoding {
    Raw,
    /// One zstd frame.
    Zstd,
    /// The bytes are grouped by their position in a 4-byte word, and each of the four groups (planes) is one
    /// zstd frame.
    Planes,
    /// Like `Planes`, but encodes the chunk's difference from an earlier version of it. The field is the
    /// index of that earlier chunk in the base blob, which both nodes already have.
    Delta(u32),
}

/// Returns the bytes at positions `plane`, `plane + 4`, and so on.
fn plane(bytes: &[u8], plane: usize) -> Vec<u8> {
    let (words, rest) = bytes.as_chunks::<PLANES>();
    let mut gathered: Vec<u8> = words.iter().map(|word| word[plane]).collect();
    gathered.extend(rest.get(plane));
    gathered
}

/// Restores the original byte order. `planes` holds the four results of [`plane`], one after another.
fn interleave(mut planes: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; planes.len()];
    let (words, rest) = bytes.as_chunks_mut::<PLANES>();
    for at in 0..PLANES {
        let (plane, later) = planes.split_at(words.len() + usize::from(at < rest.len()));
        let targets = words.iter_mut().map(|word| &mut word[at]).chain(rest.get_mut(at));
        targets.zip(plane).for_each(|(target, byte)| *target = *byte);
        planes = later;
    }
    bytes
}

/// Applies `with` to each little-endian 16-bit word of `bytes` and the corresponding word of `base`. If the
/// length is odd, the last byte is unchanged.
fn combine(mut bytes: Vec<u8>, base: &[u8], with: impl Fn(u16, u16) -> u16) -> Vec<u8> {
    for (word, base) in bytes.as_chunks_mut::<2>().0.iter_mut().zip(base.as_chunks::<2>().0) {
        *word = with(u16::from_le_bytes(*word), u16::from_le_bytes(*base)).to_le_bytes();
    }
    bytes
}

/// Returns the difference in zigzag encoding, which keeps small negative numbers small.
fn subtract(word: u16, base: u16) -> u16 {
    let difference = word.wrapping_sub(base);
    (difference << 1) ^ (difference >> 15).wrapping_neg()
}

/// Reverses [`subtract`].
fn add(zigzag: u16, base: u16) -> u16 {
    base.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg())
}

/// Compresses `chunk`, or returns it raw if compression does not make it smaller. If `base` is given, the
/// difference from it may be encoded instead. `base` holds the index and the bytes of an earlier version of the
/// chunk, which must have the same length.
pub(super) fn encode(chunk: Bytes, base: Option<(u32, Bytes)>) -> (Encoding, Bytes) {
    let compress = || -> io::Result<(Encoding, Vec<u8>)> {
        let mut zstd = Compressor::new(LEVEL)?;
        let mut planes = |bytes: &[u8]| -> io::Result<Vec<u8>> {
            Ok((0..PLANES)
                .map(|at| zstd.compress(&plane(bytes, at)))
                .collect::<io::Result<Vec<_>>>()?
                .concat())
        };

        let mut delta = None;
        if let Some((index, base)) = &base {
            let encoded = planes(&combine(chunk.to_vec(), base, subtract))?;
            // A large difference may come from a base that is unrelated, such as Adam's first moments after
            // many steps. Only then is it worth the time to try the other encodings.
            if encoded.len() <= chunk.len() / 4 * 3 {
                return Ok((Encoding::Delta(*index), encoded));
            }
            delta = Some((Encoding::Delta(*index), encoded));
        }

        let planes = planes(&chunk)?;
        let whole = zstd.compress(&chunk)?;
        let direct =
            if planes.len() < whole.len() { (Encoding::Planes, planes) } else { (Encoding::Zstd, whole) };
        Ok(delta.filter(|(_, delta)| delta.len() < direct.1.len()).unwrap_or(direct))
    };

    match compress() {
        Ok((encoding, compressed)) if compressed.len() < chunk.len() => (encoding, compressed.into()),
        _ => (Encoding::Raw, chunk),
    }
}

/// Decodes a chunk. `bytes` is its size according to the manifest; no larger buffer is allocated, whatever
/// the peer has sent. Returns `None` if `encoded` is malformed or decodes to another size. A
/// [delta](Encoding::Delta) needs the earlier version of the chunk in `base`. The caller must verify the
/// digest of the result.
pub(super) fn decode(encoding: Encoding, encoded: Bytes, bytes: usize, base: Option<&[u8]>) -> Option<Bytes> {
    let decompress = || {
        let mut buffer = Vec::with_capacity(bytes);
        Decompressor::new().ok()?.decompress_to_buffer(&encoded, &mut buffer).ok().map(|_| buffer)
    };
    let decoded = match encoding {
        Encoding::Raw => encoded,
        Encoding::Zstd => decompress()?.into(),
        Encoding::Planes => interleave(&decompress()?).into(),
        Encoding::Delta(_) => combine(interleave(&decompress()?), base?, add).into(),
    };
    (decoded.len() == bytes).then_some(decoded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testkit::conformance::parameters;

    #[test]
    fn a_change_that_fits_into_a_byte_costs_one_byte() {
        let base = parameters(1, 128 * 1024);
        let mut chunk = base.to_vec();
        for (low, step) in chunk.as_chunks_mut::<2>().0.iter_mut().step_by(2).zip(parameters(2, base.len())) {
            *low = u16::from_le_bytes(*low).wrapping_add_signed(step.cast_signed().into()).to_le_bytes();
        }
        let chunk = Bytes::from(chunk);
        assert_eq!(encode(chunk.clone(), None), (Encoding::Raw, chunk.clone()));
        let (encoding, encoded) = encode(chunk.clone(), Some((7, base.clone())));
        assert_eq!(encoding, Encoding::Delta(7));
        assert!(encoded.len() < chunk.len() / 4 + 100, "{}", encoded.len());
        assert_eq!(decode(encoding, encoded, chunk.len(), Some(&base)), Some(chunk));
    }

    #[test]
    fn an_unrelated_base_costs_nothing() {
        let chunk: Bytes = parameters(1, 64 * 1024).iter().flat_map(|byte| [*byte, 0x3c]).collect();
        assert_eq!(encode(chunk.clone(), Some((0, parameters(2, chunk.len())))), encode(chunk, None));
    }

    #[test]
    fn data_that_expands_to_another_size_is_refused() {
        let (encoding, encoded) = encode(vec![0; 1000].into(), None);
        assert_ne!(encoding, Encoding::Raw);
        for (bytes, is_accepted) in [(999, false), (1000, true), (1001, false)] {
            assert_eq!(decode(encoding, encoded.clone(), bytes, None).is_some(), is_accepted);
        }
    }

    proptest! {
        #[test]
        fn chunks_of_any_length_round_trip(
            pairs in prop::collection::vec((prop::sample::select(&[0, 1, 128, 255_u8]), prop::sample::select(&[0, 255_u8])), 1..3000), has_base: bool,
        ) {
            let (chunk, base): (Vec<u8>, Vec<u8>) = pairs.into_iter().unzip();
            let (encoding, encoded) = encode(chunk.clone().into(), has_base.then(|| (0, base.clone().into())));
            prop_assert_eq!(decode(encoding, encoded, chunk.len(), Some(&base)), Some(chunk.into()));
        }
    }
}

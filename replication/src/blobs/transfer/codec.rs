//! Compresses chunks losslessly for transfer between nodes. This module does no I/O.
//!
//! Training changes most weights only slightly, so subtracting the previous version turns their high bits
//! into zeros. The bytes are then split into four groups (planes) by their position in a 4-byte word. This
//! puts the zeros next to each other, where zstd compresses them well.
//!
//! The method follows ZipNN (Hershcovitch et al. 2024), but subtracts where ZipNN uses XOR. XOR costs 2 to 4
//! % in size, because a small change can carry into higher bits. The subtraction works on 16-bit integers,
//! which suits both 2-byte and 4-byte weights.
//!
//! A chunk is compressed at most once. A sample of each plane decides how, and finds the planes that are noise.

use std::array;
use std::hint::black_box;
use std::io;
use std::sync::LazyLock;
use std::time::Instant;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, ParamSwitch};

const PLANES: usize = 4;
const LEVEL: i32 = 1;

/// At this level, zstd finds only long runs, and leaves the rest to its Huffman coder.
const HUFFMAN_LEVEL: i32 = -32;

/// A Huffman code takes at least one bit per byte, so a plane with fewer bits than this needs short runs too.
const SPARSE_BITS: f32 = 0.8;

/// At this level, zstd only copies noise.
const NOISE_LEVEL: i32 = -1000;

/// A plane gains from entropy coding and from runs, but has no other repetitions that are worth a search.
const PLANE_PARAMETERS: [CParameter; 2] = [CParameter::MinMatch(7), CParameter::HashLog(6)];

/// About this many words of a chunk are sampled.
const SAMPLED_WORDS: usize = 512;

/// A plane with more bits per byte is noise.
const NOISE_BITS: f32 = 7.6;

/// Estimates that differ by fewer bits per byte count as equal.
const TOLERANCE_BITS: f32 = 0.4;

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

/// The estimated entropy of each plane, in bits per byte.
#[derive(Debug, Clone, Copy)]
struct Entropy([f32; PLANES]);

impl Entropy {
    fn of(sample: &[u8]) -> Self {
        let (words, _) = sample.as_chunks::<PLANES>();
        let total = words.len().max(1) as f32;

        Self(array::from_fn(|plane| {
            let mut counts = [0_u16; 256];
            words.iter().for_each(|word| counts[usize::from(word[plane])] += 1);

            let repeated = counts.into_iter().filter(|count| *count > 1).map(f32::from);
            let bits = total.log2() - repeated.map(|count| count * count.log2()).sum::<f32>() / total;
            // A small sample looks too orderly (Miller 1955).
            let symbols = counts.iter().filter(|count| **count > 0).count() as f32;
            bits + symbols / (2.0 * total * std::f32::consts::LN_2)
        }))
    }

    fn is_noise(self, plane: usize) -> bool {
        self.0[plane] > NOISE_BITS
    }

    /// Returns the bits that a word takes once it is encoded.
    fn word_bits(self) -> f32 {
        (0..PLANES).map(|plane| if self.is_noise(plane) { 8.0 } else { self.0[plane] }).sum()
    }

    /// Returns whether all planes are alike, as in text.
    fn is_even(self) -> bool {
        self.0.iter().all(|bits| (bits - self.0[0]).abs() < TOLERANCE_BITS)
    }
}

fn sample(bytes: &[u8]) -> Vec<u8> {
    let (words, _) = bytes.as_chunks::<PLANES>();
    // An even step could keep meeting the same columns of a matrix.
    let step = (words.len() / SAMPLED_WORDS) | 1;
    words.iter().step_by(step).flatten().copied().collect()
}

/// Returns the bytes at positions `plane`, `plane + 4`, and so on.
fn plane(bytes: &[u8], plane: usize) -> Vec<u8> {
    let (words, rest) = bytes.as_chunks::<PLANES>();
    // Unlike an index, a shift is vectorised.
    let mut gathered: Vec<u8> =
        words.iter().map(|word| (u32::from_le_bytes(*word) >> (8 * plane)) as u8).collect();
    gathered.extend(rest.get(plane));
    gathered
}

/// Restores the original byte order. `joined` holds the four results of [`plane`], one after another.
fn interleave(joined: &[u8]) -> Vec<u8> {
    let word_count = joined.len() / PLANES;
    let start = |plane: usize| plane * word_count + plane.min(joined.len() % PLANES);
    let planes @ [a, b, c, d] = array::from_fn(|plane| &joined[start(plane)..start(plane + 1)]);

    let columns = a.iter().zip(b).zip(c).zip(d);
    let words: Vec<[u8; PLANES]> = columns.map(|(((a, b), c), d)| [*a, *b, *c, *d]).collect();
    let mut bytes = words.into_flattened();
    bytes.extend(planes.iter().filter_map(|plane| plane.get(word_count)));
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
    let sampled = sample(&chunk);
    let direct = Entropy::of(&sampled);
    let delta = base.as_ref().map(|(_, base)| Entropy::of(&combine(sampled, &sample(base), subtract)));
    // The base may be unrelated, like Adam's first moments after many steps.
    let delta = delta.filter(|delta| delta.word_bits() + TOLERANCE_BITS < direct.word_bits());

    let (encoding, compressed) = match base.zip(delta) {
        Some(((index, base), entropy)) => {
            let difference = combine(chunk.to_vec(), &base, subtract);
            (Encoding::Delta(index), compress_planes(&difference, entropy))
        }
        None if (0..PLANES).all(|plane| direct.is_noise(plane)) => return (Encoding::Raw, chunk),
        None if direct.is_even() => (Encoding::Zstd, zstd::bulk::compress(&chunk, LEVEL)),
        None => (Encoding::Planes, compress_planes(&chunk, direct)),
    };

    match compressed {
        Ok(compressed) if compressed.len() < chunk.len() => (encoding, compressed.into()),
        _ => (Encoding::Raw, chunk),
    }
}

fn compress_planes(bytes: &[u8], entropy: Entropy) -> io::Result<Vec<u8>> {
    let mut zstd = Compressor::new(LEVEL)?;
    PLANE_PARAMETERS.into_iter().try_for_each(|parameter| zstd.set_parameter(parameter))?;

    let compress = |at| {
        let (level, huffman) = match entropy.0[at] {
            _ if entropy.is_noise(at) => (NOISE_LEVEL, ParamSwitch::Disable),
            ..SPARSE_BITS => (LEVEL, ParamSwitch::Enable),
            _ => (HUFFMAN_LEVEL, ParamSwitch::Enable),
        };
        zstd.set_parameter(CParameter::LiteralCompressionMode(huffman))?;
        zstd.set_parameter(CParameter::CompressionLevel(level))?;
        zstd.compress(&plane(bytes, at))
    };
    Ok((0..PLANES).map(compress).collect::<io::Result<Vec<_>>>()?.concat())
}

/// The rate at which one core of this host both decodes and encodes changed weights, as a relay does.
pub(super) static BYTES_PER_S: LazyLock<u64> = LazyLock::new(|| {
    let [base, chunk] = [1.0, 1.001].map(weights);
    let time = |_| {
        let begun = Instant::now();
        let (encoding, encoded) = encode(chunk.clone(), Some((0, base.clone())));
        black_box(decode(encoding, encoded, chunk.len(), Some(&base)));
        begun.elapsed()
    };

    // The fastest run is the one that nothing has interrupted.
    let took = (0..5).map(time).min().unwrap_or_default();
    (chunk.len() as f64 / took.as_secs_f64()) as u64
});

/// Returns a chunk of floats that resemble weights.
fn weights(scale: f32) -> Bytes {
    (0..32 * 1024).flat_map(|at| (scale * (at as f32).sin()).to_le_bytes()).collect()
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
    fn the_sample_tells_weights_from_text() {
        let text: String = (0..5000).map(|step| format!("step {step}: the loss is {}\n", step % 7)).collect();
        assert_eq!(encode(text.into(), None).0, Encoding::Zstd);
        assert_eq!(encode(weights(1.0), None).0, Encoding::Planes);
        assert_eq!(encode(weights(1.001), Some((3, weights(1.0)))).0, Encoding::Delta(3));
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

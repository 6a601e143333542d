//! Reads a batch file of CIFAR-10's Python version: a `dict` pickled by Python 2 (protocol 2), with the
//! labels, then all images as one numpy array, then their names.
//!
//! Unlike Python, this reader executes nothing. It recognises the few opcodes that occur before the images of
//! such a file, and refuses all others.

use std::io::{self, Read};

use super::data::{FILE_RECORDS, PIXELS};

/// Bytes of a file's images, which are contiguous.
const IMAGES_BYTES: u32 = FILE_RECORDS * PIXELS as u32;
/// Maximum number of bytes before the images. The labels take 20 KB and the rest a few hundred bytes.
const MAX_HEAD_BYTES: u64 = 64 * 1024;
/// The pickle tokens that describe the image array as 10,000 rows of 3,072 unsigned bytes. A valid file has
/// them in this order, possibly with other tokens in between. The last token before the images is NumPy's
/// column-major flag, which must be false.
const ARRAY: [&str; 6] =
    ["numpy.core.multiarray._reconstruct", "numpy.ndarray", "10000", "3072", "numpy.dtype", "u1"];
const ROWS_FIRST: &str = "false";

/// The part of a file before its images.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Head {
    /// The class of each image.
    pub(super) labels: Vec<u8>,
    /// Offset of the first image.
    pub(super) bytes: u64,
}

impl Head {
    /// Reads up to the first image.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidData`] or [`io::ErrorKind::UnexpectedEof`] if the input is not a
    /// CIFAR-10 batch file.
    pub(super) fn read(from: impl Read) -> io::Result<Self> {
        let mut from = from.take(MAX_HEAD_BYTES);
        let mut labels = Vec::new();
        let mut labels_follow = false;
        let mut words = Vec::new();
        loop {
            let word = match bytes::<1>(&mut from)?[0] {
                // Skip the opcodes that give the protocol version or access the pickle memo, with their
                // arguments.
                0x80 | b'q' | b'h' => {
                    bytes::<1>(&mut from)?;
                    continue;
                }
                b'r' | b'j' => {
                    bytes::<4>(&mut from)?;
                    continue;
                }
                // Skip the opcodes that build lists, tuples and objects. They have no arguments.
                b'(' | b')' | b']' | b'}' | b'N' | b'R' | b'b' | b'e' | b't' | 0x85..=0x87 => continue,
                kind @ (b'K' | b'M' | b'J') => {
                    let number = match kind {
                        b'K' => bytes::<1>(&mut from)?[0].into(),
                        b'M' => u16::from_le_bytes(bytes(&mut from)?).into(),
                        _ => i32::from_le_bytes(bytes(&mut from)?),
                    };
                    if labels_follow {
                        // A number that does not fit becomes 255, which the caller rejects as an invalid
                        // label.
                        labels.push(u8::try_from(number).unwrap_or(u8::MAX));
                        continue;
                    }
                    number.to_string()
                }
                0x89 => ROWS_FIRST.into(),
                b'c' => format!("{}.{}", line(&mut from)?, line(&mut from)?),
                b'U' => {
                    let length = bytes::<1>(&mut from)?[0];
                    let word = text((&mut from).take(length.into()))?;
                    labels_follow = word == "labels";
                    if word == "data" {
                        words.clear();
                    }
                    word
                }
                b'T' if u32::from_le_bytes(bytes(&mut from)?) == IMAGES_BYTES => break,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            };
            words.push(word);
        }

        if labels.len() != FILE_RECORDS as usize || !describes_images(&words) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Self { labels, bytes: MAX_HEAD_BYTES - from.limit() })
    }
}

/// Returns whether `words` describe the array of images, in row-major order.
fn describes_images(words: &[String]) -> bool {
    let mut described = words.iter();
    let is_array = ARRAY.iter().all(|expected| described.any(|word| word == expected));
    is_array && words.last().is_some_and(|last| last == ROWS_FIRST)
}

fn bytes<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn text(mut from: impl Read) -> io::Result<String> {
    let mut text = String::new();
    from.read_to_string(&mut text)?;
    Ok(text)
}

fn line(from: &mut impl Read) -> io::Result<String> {
    let mut line = String::new();
    loop {
        match bytes::<1>(from)?[0] {
            b'\n' => return Ok(line),
            byte => line.push(byte.into()),
        }
    }
}

#[cfg(test)]
#[path = "../../tests/cifar/pickle.rs"]
mod example;

#[cfg(test)]
mod tests {
    use super::example::head;
    use super::*;

    #[test]
    fn reads_the_labels_and_the_image_offset() {
        let labels: Vec<u8> = (0..FILE_RECORDS).map(|record| (record % 10) as u8).collect();
        let mut file = head(&labels);
        let bytes = file.len() as u64;
        file.extend([7; 100]);
        assert_eq!(Head::read(&file[..]).unwrap(), Head { labels, bytes });
    }

    #[test]
    fn every_other_pickle_is_refused() {
        let labels = [1; FILE_RECORDS as usize];
        let whole = head(&labels);
        let changed = |from: &[u8], to: &[u8]| {
            let at = whole.windows(from.len()).position(|bytes| bytes == from).unwrap();
            [&whole[..at], to, &whole[at + from.len()..]].concat()
        };
        for file in [
            head(&labels[1..]),
            whole[..whole.len() - 1].to_vec(),
            // These inputs have column-major order, the wrong element type, the wrong shape, a call of
            // `os.system`, or too many tokens.
            changed(b"\x89", b"\x88"),
            changed(b"u1", b"i1"),
            changed(b"M\x10'M\x00\x0c", b"M\x00\x0cM\x10'"),
            changed(b"numpy.core.multiarray\n_reconstruct", b"os\nsystem"),
            b"U\x01a".repeat(50_000),
            b"cos\nsystem\n(S'id'\ntR.".to_vec(),
            Vec::new(),
        ] {
            assert!(
                Head::read(&file[..]).is_err(),
                "{:?}",
                String::from_utf8_lossy(&file[..file.len().min(60)])
            );
        }
    }
}

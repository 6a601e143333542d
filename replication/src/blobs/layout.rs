//! Finds the tensors in a file while it is being streamed, so that chunks can start and end at tensor
//! boundaries. Supports safetensors files, the zip archives of NumPy and PyTorch, and the files of
//! torch.distributed.checkpoint, which are sequences of such archives. This module does no I/O.
//!
//! Only headers are read; nothing is unpickled or decompressed. The result only affects chunk boundaries, so
//! the scan simply stops at anything unexpected.

use std::collections::{BTreeMap, VecDeque};

use memchr::memmem;
use serde::Deserialize;

/// Minimum size of a tensor that gets its own chunks. Smaller tensors share a chunk with their neighbours,
/// because every chunk takes at least one page on disk.
pub(super) const MIN_TENSOR_BYTES: u64 = 4096;

/// Size limit of the JSON header of a safetensors file, in bytes. The header must be buffered in memory, so a
/// file with a larger one is treated as having no tensors.
const MAX_HEADER_BYTES: u64 = 8 * 1024 * 1024;

// Signatures and sizes of zip records; see PKWARE's APPNOTE.TXT 6.3, section 4.3.
const LOCAL_HEADER: &[u8] = b"PK\x03\x04";
const LOCAL_HEADER_BYTES: usize = 30;
const CENTRAL_HEADER: &[u8] = b"PK\x01\x02";
const ZIP64_END: &[u8] = b"PK\x06\x06";
const ZIP64_LOCATOR: &[u8] = b"PK\x06\x07";
const END: &[u8] = b"PK\x05\x06";
const DESCRIPTOR: &[u8] = b"PK\x07\x08";
const DESCRIPTOR_BYTES: usize = 16;
const ZIP64_DESCRIPTOR_BYTES: usize = 24;
/// Zip flag that marks an entry whose size is stored after its data. `torch.save` sets this flag.
const HAS_DESCRIPTOR: u64 = 1 << 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tensor {
    pub(super) name: Vec<u8>,
    pub(super) start: u64,
    /// The file offset at which the tensor ends, or `u64::MAX` while that is not known yet.
    pub(super) end: u64,
}

#[derive(Debug, Clone, Copy, Default)]
enum Next {
    #[default]
    Magic,
    /// A zip record begins at the scan position.
    Record,
    /// The scan position is inside the zip entry that begins at `start`.
    Descriptor {
        start: u64,
    },
    Nothing,
}

/// The state of the search for tensors in one file.
#[derive(Debug, Default)]
pub(super) struct Layout {
    next: Next,
    /// All tensors before this offset are known.
    scanned: u64,
    tensors: VecDeque<Tensor>,
    /// The folder in which `torch.save` puts all zip entries. It is named after the file, so it is stripped
    /// from tensor names to keep them the same in every checkpoint.
    prefix: Option<Vec<u8>>,
    /// The number of earlier archives with tensors. It is part of a tensor's name, because all archives in a
    /// file of torch.distributed.checkpoint use the same names. Archives without tensors hold values such as
    /// counters, and do not count because their number may change between checkpoints.
    archives: u64,
    /// Whether the current archive has a tensor.
    has_tensors: bool,
}

/// Reads a little-endian number of `bytes` bytes at `at`.
fn number(data: &[u8], at: usize, bytes: usize) -> Option<u64> {
    Some(data.get(at..at + bytes)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

impl Layout {
    /// Continues to search for tensors in `data`, which holds the bytes of the file from `offset` on. Returns
    /// the file offset up to which all tensors are known. `offset` must not exceed the value that the
    /// previous call returned.
    pub(super) fn scan(&mut self, data: &[u8], offset: u64) -> u64 {
        loop {
            let skipped = usize::try_from(self.scanned.saturating_sub(offset)).unwrap_or(usize::MAX);
            let rest = data.get(skipped..).unwrap_or_default();
            let next = match self.next {
                Next::Magic => self.magic(rest),
                Next::Record => self.record(rest),
                Next::Descriptor { start } => self.descriptor(rest, start),
                Next::Nothing => return u64::MAX,
            };
            // `None` means that more data is needed.
            let Some(next) = next else { return self.scanned };
            self.next = next;
        }
    }

    /// The first tensor that ends after `offset`.
    pub(super) fn tensor_after(&mut self, offset: u64) -> Option<&Tensor> {
        while self.tensors.pop_front_if(|tensor| tensor.end <= offset).is_some() {}
        self.tensors.front()
    }

    fn add(&mut self, tensor: Tensor) {
        let follows = self.tensors.back().is_none_or(|last| last.end <= tensor.start);
        if follows && tensor.end.saturating_sub(tensor.start) >= MIN_TENSOR_BYTES {
            self.has_tensors |= tensor.end != u64::MAX;
            self.tensors.push_back(tensor);
        }
    }

    fn magic(&mut self, data: &[u8]) -> Option<Next> {
        #[derive(Deserialize)]
        struct Info {
            data_offsets: Option<(u64, u64)>,
        }

        let header_bytes = number(data, 0, 8)?;
        let first = *data.get(8)?;
        if data.starts_with(LOCAL_HEADER) {
            return Some(Next::Record);
        }
        if first == b'{' && header_bytes <= MAX_HEADER_BYTES {
            let header = data.get(8..8 + header_bytes as usize)?;
            let header: BTreeMap<String, Info> = serde_json::from_slice(header).unwrap_or_default();
            let at = |offset: u64| offset.saturating_add(8 + header_bytes);
            let tensor = |(name, info): (String, Info)| {
                info.data_offsets.map(|(start, end)| Tensor {
                    name: name.into(),
                    start: at(start),
                    end: at(end),
                })
            };
            let mut tensors: Vec<Tensor> = header.into_iter().filter_map(tensor).collect();
            tensors.sort_by_key(|tensor| tensor.start);
            tensors.into_iter().for_each(|tensor| self.add(tensor));
        }
        Some(Next::Nothing)
    }

    /// Reads an entry, or skips a record of the central directory, after which another archive may follow.
    fn record(&mut self, data: &[u8]) -> Option<Next> {
        let bytes = match data.get(..LOCAL_HEADER.len())? {
            LOCAL_HEADER => return self.entry(data),
            CENTRAL_HEADER => 46 + number(data, 28, 2)? + number(data, 30, 2)? + number(data, 32, 2)?,
            ZIP64_END => number(data, 4, 8)?.saturating_add(12),
            ZIP64_LOCATOR => 20,
            END => 22 + number(data, 20, 2)?,
            _ => return Some(Next::Nothing),
        };
        self.archives += u64::from(std::mem::take(&mut self.has_tensors));
        self.scanned = self.scanned.saturating_add(bytes);
        Some(Next::Record)
    }

    fn entry(&mut self, data: &[u8]) -> Option<Next> {
        let name_bytes = number(data, 26, 2)? as usize;
        let extra_bytes = number(data, 28, 2)? as usize;
        let header = data.get(..LOCAL_HEADER_BYTES + name_bytes + extra_bytes)?;
        let (name, extra) = header[LOCAL_HEADER_BYTES..].split_at(name_bytes);
        let prefix =
            self.prefix.get_or_insert_with(|| name.strip_suffix(b"data.pkl").unwrap_or_default().into());
        let name = [&self.archives.to_le_bytes(), name.strip_prefix(&prefix[..]).unwrap_or(name)].concat();
        let start = self.scanned + header.len() as u64;
        if number(header, 6, 2)? & HAS_DESCRIPTOR != 0 {
            self.add(Tensor { name, start, end: u64::MAX });
            self.scanned = start;
            return Some(Next::Descriptor { start });
        }
        let size =
            number(header, 18, 4).filter(|size| *size != u64::from(u32::MAX)).or_else(|| zip64_size(extra));
        let Some(end) = size.and_then(|size| start.checked_add(size)) else { return Some(Next::Nothing) };
        self.add(Tensor { name, start, end });
        self.scanned = end;
        Some(Next::Record)
    }

    /// Searches for the end of the current zip entry, which a data descriptor marks. The descriptor's
    /// signature may also occur inside a tensor, so a match counts only if its size field equals its distance
    /// from `start`.
    fn descriptor(&mut self, data: &[u8], start: u64) -> Option<Next> {
        let searched = data.len().checked_sub(ZIP64_DESCRIPTOR_BYTES)?;
        let size_at = |at: usize| self.scanned + at as u64 - start;
        let mut candidates = memmem::find_iter(data, DESCRIPTOR).take_while(|at| *at < searched);
        let Some(at) = candidates.find(|at| number(data, at + 8, 4) == Some(size_at(*at) & 0xffff_ffff))
        else {
            self.scanned += searched as u64;
            return None;
        };
        let end = self.scanned + at as u64;
        if let Some(open) = self.tensors.pop_back() {
            self.add(Tensor { end, ..open });
        }
        let is_short =
            [LOCAL_HEADER, CENTRAL_HEADER].iter().any(|next| data[at + DESCRIPTOR_BYTES..].starts_with(next));
        self.scanned = end + if is_short { DESCRIPTOR_BYTES } else { ZIP64_DESCRIPTOR_BYTES } as u64;
        Some(Next::Record)
    }
}

/// Scans `file` at once and in small steps. Returns whether it has a tensor.
///
/// # Panics
/// If the two scans disagree, or tensors overlap.
#[cfg(feature = "fuzz")]
#[must_use]
pub fn fuzz_layout(file: &[u8]) -> bool {
    let scan = |step: usize| {
        let mut layout = Layout::default();
        let mut known = 0;
        for arrived in (0..file.len()).step_by(step).chain([file.len()]) {
            let offset = known.min(arrived as u64);
            known = layout.scan(&file[offset as usize..arrived], offset);
        }
        Vec::from(layout.tensors)
    };
    let tensors = scan(usize::MAX);
    assert_eq!(scan(61), tensors);
    assert!(tensors.windows(2).all(|pair| pair[0].start < pair[0].end && pair[0].end <= pair[1].start));
    !tensors.is_empty()
}

/// Returns the size of a zip entry's data from the Zip64 record in `extra`, the extra field of its local
/// header.
fn zip64_size(mut extra: &[u8]) -> Option<u64> {
    while number(extra, 0, 2)? != 1 {
        extra = extra.get(4 + number(extra, 2, 2)? as usize..)?;
    }
    number(extra, 12, 8)
}

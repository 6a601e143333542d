//! Decides where a file is cut into chunks. This module does no I/O.
//!
//! A tensor is cut at fixed distances from its start, so each chunk covers the same weights in every version
//! of a model. All other data is cut with FastCDC (Xia et al. 2020), which chooses boundaries by content, so
//! an insertion changes only the chunks around it.

use fastcdc::v2020::FastCDC;

use super::layout::{Layout, MIN_TENSOR_BYTES};
use crate::checkpoint::{Anchor, MAX_CHUNK_BYTES};

/// Size of the chunks into which a tensor is cut. It is also the target average size for other data, which
/// FastCDC cuts.
const CHUNK_BYTES: usize = 128 * 1024;

/// Cuts one file into chunks. The boundaries depend on its content, not on how the input is split into
/// buffers.
#[derive(Debug, Default)]
pub(super) struct Chunker {
    layout: Layout,
    /// Offset of the next chunk in the file.
    offset: u64,
    /// Name of the most recent tensor. `count` is the number of chunks since its start.
    tensor: Vec<u8>,
    count: u64,
}

impl Chunker {
    /// Returns the size of the next chunk and its [`Anchor`], which identifies the same position in other
    /// versions of the model. Returns `None` if more data is needed. `data` holds the bytes not yet cut;
    /// `at_end` is true if it reaches the end of the file.
    pub(super) fn cut(&mut self, data: &[u8], at_end: bool) -> Option<(usize, Anchor)> {
        let known = self.layout.scan(data, self.offset);
        let sees_enough =
            data.len() >= MAX_CHUNK_BYTES && known >= self.offset + MAX_CHUNK_BYTES as u64 + MIN_TENSOR_BYTES;
        if data.is_empty() || !(at_end || sees_enough) {
            return None;
        }

        let offset = self.offset;
        let up_to = |end: u64, most: usize| (end - offset).min(most.min(data.len()) as u64) as usize;
        let bytes = match self.layout.tensor_after(offset) {
            Some(tensor) if tensor.start <= offset => {
                if tensor.start == offset {
                    self.tensor = tensor.name.clone();
                    self.count = 0;
                }
                up_to(tensor.end, CHUNK_BYTES)
            }
            next => {
                let limit = up_to(next.map_or(u64::MAX, |tensor| tensor.start), MAX_CHUNK_BYTES);
                let (_, end) =
                    FastCDC::new(data, CHUNK_BYTES / 2, CHUNK_BYTES, MAX_CHUNK_BYTES).cut(0, limit);
                end
            }
        };

        let mut anchor = Anchor::default();
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.tensor).update(&self.count.to_le_bytes());
        hasher.finalize_xof().fill(&mut anchor);

        self.offset = offset + bytes as u64;
        self.count += 1;
        Some((bytes, anchor))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::checkpoint::Chunk;
    use crate::testkit::conformance::parameters;

    const TENSORS: [(&str, usize); 4] = [("a", 300_000), ("tiny", 100), ("b", 5000), ("c", 131_072)];

    /// Returns the chunks of `file` when it is fed in steps of `step` bytes.
    fn chunks_in_steps(file: &[u8], step: usize) -> Vec<Chunk> {
        let mut chunker = Chunker::default();
        let mut chunks = Vec::new();
        let mut cut = 0;
        for arrived in (0..file.len()).step_by(step).chain([file.len()]) {
            while let Some((bytes, anchor)) = chunker.cut(&file[cut..arrived], arrived == file.len()) {
                assert!((1..=MAX_CHUNK_BYTES).contains(&bytes));
                chunks.push(Chunk::of(&file[cut..cut + bytes], anchor));
                cut += bytes;
            }
        }
        assert_eq!(cut, file.len());
        chunks
    }

    fn chunks(file: &[u8]) -> Vec<Chunk> {
        let whole = chunks_in_steps(file, usize::MAX);
        assert_eq!(chunks_in_steps(file, 1009), whole, "the chunks depend on the step size");
        whole
    }

    fn safetensors(note: &str) -> Vec<u8> {
        let mut header = serde_json::json!({ "__metadata__": { "note": note } });
        let mut data = Vec::new();
        for (seed, (name, bytes)) in (0..).zip(TENSORS) {
            let offsets = [data.len(), data.len() + bytes];
            header[name] = serde_json::json!({ "dtype": "U8", "shape": [bytes], "data_offsets": offsets });
            data.extend_from_slice(&parameters(seed, bytes));
        }
        let header = header.to_string().into_bytes();
        [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat()
    }

    /// Builds an archive as `torch.save` does if `folder` is set, otherwise as `numpy.savez` does.
    fn zip(folder: Option<&str>, padding: u8) -> Vec<u8> {
        let mut file = Vec::new();
        for (seed, (name, bytes)) in (0..).zip([("data.pkl", 50)].into_iter().chain(TENSORS)) {
            let name = format!("{}{name}", folder.unwrap_or_default());
            let size = (bytes as u64).to_le_bytes();
            let padding = [&[b'F', b'B', padding, 0][..], &vec![0; padding.into()]].concat();
            let extra = [&padding[..], &[1, 0, 16, 0], &size, &size].concat();
            let (flags, sizes) = if folder.is_some() { (8, [0; 8]) } else { (0, [0xff; 8]) };
            let lengths = [name.len() as u8, 0, extra.len() as u8, 0];
            file.extend(
                [LOCAL, &[45, 0, flags], &[0; 11], &sizes, &lengths, name.as_bytes(), &extra].concat(),
            );
            file.extend_from_slice(&parameters(seed, bytes));
            if folder.is_some() {
                file.extend([b"PK\x07\x08", &[0; 4], &size[..4], &size[..4]].concat());
            }
        }
        let zip64 = [&b"PK\x06\x06"[..], &44_u64.to_le_bytes(), &[0; 44], b"PK\x06\x07", &[0; 16]].concat();
        [&file[..], b"PK\x01\x02", &[0; 42], &zip64, b"PK\x05\x06", &[0; 18]].concat()
    }

    const LOCAL: &[u8] = b"PK\x03\x04";

    #[test]
    fn tensors_keep_their_chunks_when_the_headers_change() {
        for (before, after) in [
            (safetensors("short"), safetensors("a longer note")),
            (zip(Some("step-9/"), 3), zip(Some("step-10/"), 7)),
            (zip(None, 3), zip(None, 7)),
        ] {
            let before = chunks(&before);
            let after = chunks(&after);
            let same = before.iter().filter(|chunk| after.contains(chunk) && chunk.bytes > 1000);
            let sizes: Vec<u32> = same.map(|chunk| chunk.bytes).collect();
            assert_eq!(sizes, [131_072, 131_072, 37_856, 5000, 131_072]);
        }
    }

    /// torch.distributed.checkpoint writes a sequence of archives, whose entries have the same names.
    #[test]
    fn the_tensors_of_concatenated_archives_are_found_and_told_apart() {
        let all = chunks(&zip(Some("archive/"), 3).repeat(3));
        let tensors = all.iter().filter(|chunk| [131_072, 37_856, 5000].contains(&chunk.bytes));
        assert_eq!(tensors.map(|chunk| chunk.anchor).collect::<BTreeSet<_>>().len(), 3 * 5);
    }

    /// Guards against an upgrade of fastcdc that moves the chunk boundaries. After such an upgrade, no stored
    /// chunk could be reused, and every host would send and store whole checkpoints again.
    #[test]
    fn the_cuts_of_plain_bytes_are_pinned_and_survive_an_insertion() {
        let file = parameters(1, 1_000_000);
        let before = chunks(&file);
        assert_eq!(
            before.iter().map(|chunk| chunk.bytes).collect::<Vec<_>>(),
            [262_144, 229_808, 192_121, 82_124, 146_515, 87_288]
        );
        let after = chunks(&[b"inserted", &file[..]].concat());
        // Skip the first two chunks. The first ends at the size limit instead of at a boundary chosen by
        // content, so the insertion also shifts the start of the second.
        assert_eq!(before[2..], after[2..]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn malformed_files_are_cut_like_any_bytes(
            kind in 0..3_usize,
            changes in prop::collection::vec((0..260_usize, any::<u8>()), 0..4),
            length in 0..440_000_usize,
        ) {
            let mut file = [safetensors(""), zip(Some("a/"), 0), zip(None, 0)][kind].clone();
            changes.into_iter().for_each(|(at, byte)| file[at] = byte);
            file.truncate(length);
            chunks(&file);
        }
    }
}

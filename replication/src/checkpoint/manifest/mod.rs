//! The manifest of a blob: the list of its chunks. This module does no I/O.
//!
//! A file that fits into one chunk has no manifest, and its digest is the BLAKE3 hash of its bytes. The
//! digest of any other blob is the hash of its encoded manifest, so each chunk can be verified independently.

mod versions;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::MAX_CHUNK_BYTES;

use self::versions::Versions;
use super::{Digest, MAX_CHECKPOINT_BYTES};

/// Limit on an encoded manifest, in bytes.
pub(crate) const MAX_MANIFEST_BYTES: usize = 64 * 1024 * 1024;

/// Limit on the path of a file in a folder, in bytes.
const MAX_PATH_BYTES: usize = 1024;

/// Chunk size of blobs that are built in memory. Such blobs are parameter vectors, in which every value keeps
/// its offset from one version to the next. Fixed-size chunks therefore line up across versions, and
/// content-defined chunking is not needed.
const FIXED_CHUNK_BYTES: usize = 64 * 1024;

/// Domain separator: makes a manifest's digest differ from that of a file with the same bytes.
const HASH_CONTEXT: &str = "checkpoint store 2026-12-25 manifest";

/// Identifies a chunk's position in a file, such as the third chunk of one tensor. Delta compression uses
/// the anchor to find the previous version of a chunk. If two positions get the same anchor, the data
/// compresses less well but is still correct.
pub(crate) type Anchor = [u8; 4];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) digest: Digest,
    pub(crate) bytes: u32,
    pub(crate) anchor: Anchor,
}

impl Chunk {
    pub(crate) fn of(bytes: &[u8], anchor: Anchor) -> Self {
        Self { digest: Digest::of(bytes), bytes: bytes.len() as u32, anchor }
    }

    pub(crate) fn matches(&self, bytes: &[u8]) -> bool {
        bytes.len() == self.bytes as usize && Digest::of(bytes) == self.digest
    }
}

/// One entry of a folder. The bytes of a folder are those of its files, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Relative path with `/` as separator. It has no empty, `.` or `..` component.
    pub path: String,
    /// Size of the file in bytes, or 0 for an entry [without content](FileKind::has_content).
    pub bytes: u64,
    /// Whether the entry is a file, a folder or a link.
    pub kind: FileKind,
    /// The modification time in nanoseconds since 1970, or 0 if it is unknown.
    pub modified_ns: u64,
}

/// The type of a [`FileEntry`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// A regular file.
    #[default]
    File,
    /// A regular file that its owner may execute.
    Executable,
    /// A folder. The parents of an entry need no entries of their own.
    Folder,
    /// A symbolic link with this target, which is relative and stays inside the folder.
    Symlink(String),
    /// Another name of the earlier regular file with this path.
    HardLink(String),
}

impl FileKind {
    /// Returns whether this is a regular file, the only kind of entry that has bytes.
    #[must_use]
    pub fn has_content(&self) -> bool {
        matches!(self, Self::File | Self::Executable)
    }
}

/// How a manifest encodes its entries.
#[derive(Serialize, Deserialize)]
enum Listing {
    File,
    /// The paths and sizes of a folder that has only regular files, without times.
    Plain(Vec<(String, u64)>),
    Full(Vec<FileEntry>),
}

impl Listing {
    fn of(files: Option<&[FileEntry]>) -> Self {
        match files {
            None => Self::File,
            Some(files) if files.iter().all(|file| file.kind == FileKind::File && file.modified_ns == 0) => {
                Self::Plain(files.iter().map(|file| (file.path.clone(), file.bytes)).collect())
            }
            Some(files) => Self::Full(files.to_vec()),
        }
    }

    fn into_files(self) -> Option<Vec<FileEntry>> {
        let plain = |(path, bytes)| FileEntry { path, bytes, ..FileEntry::default() };
        match self {
            Self::File => None,
            Self::Plain(files) => Some(files.into_iter().map(plain).collect()),
            Self::Full(files) => Some(files),
        }
    }
}

/// The error for a path that is not allowed in a folder checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the path {path:?} {problem}")]
pub struct InvalidPath {
    /// The path, truncated to 200 characters.
    pub path: String,
    /// What is wrong with it.
    pub problem: &'static str,
}

/// Validates the entries of a folder. Entries that it accepts can be created without writing through a link or
/// outside the folder.
#[derive(Debug, Default)]
pub struct Paths(BTreeMap<String, FileKind>);

impl Paths {
    /// Adds `entry`.
    ///
    /// # Errors
    /// If its path or its target escapes the folder, or it conflicts with an earlier entry.
    pub fn insert(&mut self, entry: &FileEntry) -> Result<(), InvalidPath> {
        let FileEntry { path, kind, .. } = entry;
        let as_folder = format!("{path}/");
        let is_no_folder = |path: &str| self.0.get(path).is_some_and(|kind| *kind != FileKind::Folder);
        let has_children =
            || self.0.range(as_folder.clone()..).next().is_some_and(|(next, _)| next.starts_with(&as_folder));

        let problem = if path.len() > MAX_PATH_BYTES {
            "is longer than 1024 bytes"
        } else if path.split('/').any(|component| matches!(component, "" | "." | "..")) {
            "must be relative, without empty, \".\" or \"..\" components"
        } else if path.contains(is_forbidden) {
            "contains a backslash or a control character"
        } else if self.0.contains_key(path) {
            "occurs twice"
        } else if path.match_indices('/').any(|(at, _)| is_no_folder(&path[..at]))
            || (*kind != FileKind::Folder && has_children())
        {
            "uses one name for a folder and for a file or link"
        } else if matches!(kind, FileKind::Symlink(target) if !stays_inside(path, target)) {
            "is a link that may lead out of the folder"
        } else if matches!(kind, FileKind::HardLink(to) if !self.0.get(to).is_some_and(FileKind::has_content))
        {
            "is a hard link to a file that is not in the folder"
        } else if entry.bytes > 0 && !kind.has_content() {
            "has content, but is not a regular file"
        } else {
            self.0.insert(path.clone(), kind.clone());
            return Ok(());
        };
        Err(InvalidPath { path: path.chars().take(200).collect(), problem })
    }
}

fn is_forbidden(character: char) -> bool {
    character == '\\' || character.is_control()
}

/// Returns whether the symbolic link at `path` resolves inside the folder, whatever other links it passes.
///
/// `..` is allowed only at the start of `target`, where it climbs the link's own parents, which are real
/// folders. After a name it could climb from wherever another link leads.
fn stays_inside(path: &str, target: &str) -> bool {
    let components = || target.split('/').filter(|component| !matches!(*component, "" | "."));
    let climbs = components().take_while(|component| *component == "..").count();
    (1..=MAX_PATH_BYTES).contains(&target.len())
        && !target.starts_with('/')
        && !target.contains(is_forbidden)
        && climbs <= path.matches('/').count()
        && components().skip(climbs).all(|component| component != "..")
}

/// The chunks of a blob in order, and its files if it is a folder.
pub struct Manifest {
    digest: Digest,
    encoded: Bytes,
    files: Option<Vec<FileEntry>>,
    chunks: Vec<Chunk>,
    /// The offset at which each chunk ends.
    ends: Vec<u64>,
    versions: OnceLock<Versions>,
}

impl fmt::Debug for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Manifest({}, {} chunks)", self.digest, self.chunks.len())
    }
}

impl PartialEq for Manifest {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Eq for Manifest {}

fn digest_of(encoded: &[u8]) -> Digest {
    Digest(blake3::derive_key(HASH_CONTEXT, encoded))
}

impl Manifest {
    pub(crate) fn new(files: Option<Vec<FileEntry>>, chunks: Vec<Chunk>) -> Self {
        let listing = Listing::of(files.as_deref());
        let Ok(encoded) = postcard::to_vec(&(listing, &chunks)) else { unreachable!("plain data encodes") };
        Self::assemble(digest_of(&encoded), encoded.into(), files, chunks)
    }

    /// Cuts `bytes` into chunks of equal size.
    pub(super) fn of_fixed_chunks(bytes: &[u8]) -> Self {
        let chunks = bytes.chunks(FIXED_CHUNK_BYTES).zip(0_u32..);
        Self::new(None, chunks.map(|(chunk, index)| Chunk::of(chunk, index.to_le_bytes())).collect())
    }

    fn assemble(digest: Digest, encoded: Bytes, files: Option<Vec<FileEntry>>, chunks: Vec<Chunk>) -> Self {
        let end = |offset: &mut u64, chunk: &Chunk| {
            *offset += u64::from(chunk.bytes);
            Some(*offset)
        };
        let ends = chunks.iter().scan(0, end).collect();
        Self { digest, encoded, files, chunks, ends, versions: OnceLock::new() }
    }

    /// Decodes a manifest from a peer or a disk. Returns `None` if it does not match `digest` or is invalid.
    pub fn verified(digest: Digest, encoded: Bytes) -> Option<Self> {
        (digest_of(&encoded) == digest).then(|| Self::decode(encoded))?
    }

    /// Decodes a manifest. Returns `None` if it is invalid.
    pub(crate) fn decode(encoded: Bytes) -> Option<Self> {
        if encoded.len() > MAX_MANIFEST_BYTES {
            return None;
        }
        let (listing, chunks): (Listing, _) = postcard::from_bytes(&encoded).ok()?;
        let manifest = Self::assemble(digest_of(&encoded), encoded, listing.into_files(), chunks);
        let files_are_valid = manifest.files().is_none_or(|files| {
            let mut paths = Paths::default();
            let total = files.iter().try_fold(0_u64, |total, file| total.checked_add(file.bytes));
            total == Some(manifest.size()) && files.iter().all(|file| paths.insert(file).is_ok())
        });
        let fits = |chunk: &Chunk| (1..=MAX_CHUNK_BYTES).contains(&(chunk.bytes as usize));
        (files_are_valid && manifest.chunks.iter().all(fits) && manifest.size() <= MAX_CHECKPOINT_BYTES)
            .then_some(manifest)
    }

    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    pub(crate) fn files(&self) -> Option<&[FileEntry]> {
        self.files.as_deref()
    }

    pub(crate) fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    /// Returns the size of the blob in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.ends.last().copied().unwrap_or(0)
    }

    /// Returns the byte range of chunk `index` within the blob.
    pub(crate) fn range(&self, index: u32) -> Range<u64> {
        let end = self.ends[index as usize];
        end - u64::from(self.chunks[index as usize].bytes)..end
    }

    /// Like [`range`](Self::range), but with `usize` bounds, for slicing a blob in memory.
    pub(crate) fn slice(&self, index: u32) -> Range<usize> {
        let Range { start, end } = self.range(index);
        start as usize..end as usize
    }

    /// Returns the index of the chunk that contains the byte at `offset`.
    pub(crate) fn index_at(&self, offset: u64) -> u32 {
        self.ends.partition_point(|end| *end <= offset) as u32
    }

    /// Returns the total size of the chunks `indices` in bytes, or `None` if an index is out of range.
    pub(crate) fn size_of(&self, indices: &[u32]) -> Option<u64> {
        indices.iter().map(|index| Some(u64::from(self.chunks.get(*index as usize)?.bytes))).sum()
    }

    /// Returns the index of the earlier version, in this manifest, of the chunk `index` of `later`: the chunk
    /// of the corresponding file with the same anchor and size.
    pub(crate) fn earlier_version(&self, later: &Self, index: u32) -> Option<u32> {
        let chunk = later.chunks.get(index as usize)?;
        let earlier = self.versions().find(later.versions(), index, chunk.anchor)?;
        (self.chunks[earlier as usize].bytes == chunk.bytes).then_some(earlier)
    }

    fn versions(&self) -> &Versions {
        self.versions.get_or_init(|| Versions::new(self.files().unwrap_or_default(), &self.chunks))
    }

    /// Returns whether `bytes` are the content of the blob.
    pub(super) fn matches(&self, bytes: &[u8]) -> bool {
        let mut chunks = self.chunks.iter().zip(0..);
        bytes.len() as u64 == self.size()
            && chunks.all(|(chunk, index)| chunk.matches(&bytes[self.slice(index)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(paths: &[&str]) -> Manifest {
        let files = paths
            .iter()
            .map(|path| FileEntry { path: (*path).into(), bytes: 1, ..FileEntry::default() })
            .collect();
        Manifest::new(Some(files), paths.iter().map(|_| Chunk::of(b"x", [0; 4])).collect())
    }

    fn is_accepted(manifest: &Manifest) -> bool {
        Manifest::verified(manifest.digest(), manifest.encoded().clone()).is_some()
    }

    #[test]
    fn paths_cannot_leave_the_folder_or_collide() {
        assert!(is_accepted(&folder(&["a", "a.b", "b/c", "b/d/..e"])));
        let long = "x".repeat(MAX_PATH_BYTES + 1);
        for path in ["", "/a", "a/", "a//b", "..", "a/../b", "./a", "a\\b", "a\nb", &long] {
            assert!(!is_accepted(&folder(&[path])), "{path:?}");
        }
        for paths in [["a", "a"], ["a", "a/b"], ["a/b", "a"]] {
            assert!(!is_accepted(&folder(&paths)), "{paths:?}");
        }
    }

    #[test]
    fn links_cannot_leave_the_folder_or_have_entries_below_them() {
        let accepts = |entries: &[(&str, FileKind)]| {
            let entry = |(path, kind): &(&str, FileKind)| FileEntry {
                path: (*path).into(),
                kind: kind.clone(),
                ..FileEntry::default()
            };
            is_accepted(&Manifest::new(Some(entries.iter().map(entry).collect()), Vec::new()))
        };
        let link = |target: &str| FileKind::Symlink(target.into());
        assert!(accepts(&[("a/up", link("..")), ("a", FileKind::Folder), ("b", link("./a/up/c/"))]));
        for target in ["", "/etc", "../..", "./.././../x", "up/..", "../a/up/../x", "x\0"] {
            assert!(!accepts(&[("a/up", link("..")), ("a/b", link(target))]), "{target:?}");
        }
        assert!(!accepts(&[("a", link(".")), ("a/b", link(".."))]));
        assert!(!accepts(&[("a/b", link("..")), ("a", link("."))]));
        let hard = FileKind::HardLink("a/b".into());
        assert!(accepts(&[("a/b", FileKind::File), ("c", hard.clone())]));
        assert!(!accepts(&[("a/b", link("..")), ("c", hard)]));
    }

    #[test]
    fn sizes_must_be_consistent_and_bounded() {
        let chunk = |bytes| Chunk { bytes, ..Chunk::of(b"", [0; 4]) };
        assert!(is_accepted(&Manifest::new(None, vec![chunk(MAX_CHUNK_BYTES as u32)])));
        assert!(!is_accepted(&Manifest::new(None, vec![chunk(MAX_CHUNK_BYTES as u32 + 1)])));
        assert!(!is_accepted(&Manifest::new(None, vec![chunk(0)])));
        assert!(!is_accepted(&Manifest::new(folder(&["a"]).files, vec![chunk(2)])));
    }

    #[test]
    fn a_file_with_the_bytes_of_a_manifest_has_another_digest() {
        let manifest = folder(&["a"]);
        assert_eq!(Manifest::verified(Digest::of(manifest.encoded()), manifest.encoded().clone()), None);
    }
}

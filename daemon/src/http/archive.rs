//! Converts stored folders to and from tar streams.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, Read};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use replication::blobs::{PinnedBlob, Upload};
use replication::checkpoint::FileEntry;
use replication::{Digest, StoreError};
use tar::Archive;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::Error;
use crate::error::check_size;
use crate::folder::PIECE_BYTES;
use crate::folder::tar::{END, describe, header, padding};
use crate::jobs::REPLAY_FOLDER;

/// By how much an archive's headers and padding may take it past the limit of a checkpoint: half a million files.
pub(super) const MAX_OVERHEAD_BYTES: u64 = 1 << 30;
/// Maximum size of the headers of one archive entry. The limit is needed because the tar crate reads the
/// headers into memory.
const MAX_HEADER_BYTES: u64 = 1024 * 1024;

/// Maximum number of buffers from the request body that are queued for the thread that parses the archive.
const QUEUED_PORTIONS: usize = 4;

/// A larger piece of a file is sent without a copy.
const MAX_JOINED_BYTES: u64 = 16 * 1024;

fn invalid(reason: impl Display) -> Error {
    Error::Invalid(reason.to_string())
}

/// Returns the error for a truncated request body.
pub(super) fn incomplete(error: impl Display) -> Error {
    invalid(format_args!("the body is incomplete: {error}"))
}

fn malformed(error: impl Display) -> Error {
    // Truncate the error message, because it may quote the request body.
    let error: String = error.to_string().chars().take(200).collect();
    invalid(format_args!("the body is not a complete, uncompressed tar archive: {error}"))
}

/// A blocking reader that feeds a request body to the tar parser. If the archive is complete, the parser
/// stops at its end marker and never reads to the end of the body. Reaching the end is therefore reported as
/// an error.
struct Portions<'a> {
    queue: mpsc::Receiver<Bytes>,
    current: Bytes,
    /// How many more bytes the parser may read for the current entry. This enforces `MAX_HEADER_BYTES`.
    budget: &'a Cell<u64>,
}

impl Read for Portions<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            self.current = self.queue.blocking_recv().ok_or_else(|| io::Error::other("it ends early"))?;
        }
        let length = buffer.len().min(self.current.len());
        let left = self.budget.get().checked_sub(length as u64);
        self.budget.set(left.ok_or_else(|| io::Error::other("a header is too large"))?);
        self.current.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Stores the entries of the archive `body` through `upload`.
pub(super) async fn read<E: Display>(
    body: &mut (impl Stream<Item = Result<Bytes, E>> + Unpin),
    upload: Upload,
) -> Result<PinnedBlob, Error> {
    let mut body = body.fuse();
    let (portions, queue) = mpsc::channel(QUEUED_PORTIONS);
    // Parse the archive on a separate thread, because the tar crate uses blocking reads.
    let unpacking = tokio::task::spawn_blocking(move || unpack(queue, upload));
    while let Some(bytes) = body.next().await {
        // Sending fails once the parser has stopped, at the archive's end marker or at an error.
        if portions.send(bytes.map_err(incomplete)?).await.is_err() {
            break;
        }
    }
    drop(portions);
    let upload = unpacking.await.map_err(|error| Error::Unavailable(error.to_string()))??;

    // A sender can still abort the request after the end marker.
    while let Some(bytes) = body.next().await {
        bytes.map_err(incomplete)?;
    }
    Ok(upload.finish().await?)
}

fn unpack(queue: mpsc::Receiver<Bytes>, mut upload: Upload) -> Result<Upload, Error> {
    let runtime = Handle::current();
    let budget = Cell::new(MAX_HEADER_BYTES);
    let mut buffer = vec![0; PIECE_BYTES];
    let mut content_bytes = 0_u64;
    let mut archive = Archive::new(Portions { queue, current: Bytes::new(), budget: &budget });
    for entry in archive.entries().map_err(malformed)? {
        let mut entry = entry.map_err(malformed)?;
        budget.set(entry.size().saturating_add(MAX_HEADER_BYTES));
        let Some(described) = describe(&mut entry).map_err(malformed)? else { continue };
        let has_content = described.kind.has_content();
        runtime.block_on(upload.next_entry(described))?;
        if !has_content {
            continue;
        }

        content_bytes = content_bytes.saturating_add(entry.size());
        check_size(content_bytes)?;
        while let length @ 1.. = entry.read(&mut buffer).map_err(malformed)? {
            runtime.block_on(upload.write(&buffer[..length]))?;
        }
    }
    Ok(upload)
}

/// Returns the length in bytes and the content of a tar archive of `folder`, with its [`REPLAY_FOLDER`] only if
/// `with_replay`.
pub(crate) fn write(
    folder: &PinnedBlob,
    with_replay: bool,
) -> (u64, impl Stream<Item = Result<Bytes, StoreError>> + use<>) {
    let mut end = 0;
    let files = folder.files().unwrap_or_default().iter().map(|file| {
        end += file.bytes;
        (file.clone(), end - file.bytes..end)
    });
    let files: Vec<_> =
        files.filter(|(file, _)| with_replay || !file.path.starts_with(REPLAY_FOLDER)).collect();
    let length: u64 =
        files.iter().map(|(file, _)| (header(file).len() + padding(file).len()) as u64 + file.bytes).sum();

    // A read of many small files costs little more than a read of one.
    let adjacent = files.chunk_by(|(_, first), (_, second)| first.end == second.start);
    let ranges: Vec<_> = adjacent.map(|run| run[0].1.start..run[run.len() - 1].1.end).collect();
    let blob = folder.clone();
    let packer = Packer {
        digest: folder.digest(),
        content: stream::iter(ranges).flat_map(move |range| blob.read(range)).boxed(),
        entries: Vec::from_iter(files.into_iter().map(|(file, _)| file)).into_iter(),
        unsent: Bytes::new(),
        left_bytes: 0,
        padding: &[],
    };
    let portions = stream::try_unfold(packer, async |mut packer| {
        let portion = packer.next_portion().await?;
        Ok((!portion.is_empty()).then_some((portion, packer)))
    });
    (length + END.len() as u64, portions.chain(stream::iter([Ok(END.into())])))
}

/// Puts the headers of a folder's entries between their bytes.
struct Packer {
    digest: Digest,
    /// The bytes of all entries.
    content: BoxStream<'static, Result<Bytes, StoreError>>,
    entries: std::vec::IntoIter<FileEntry>,
    /// The rest of the last piece of `content`.
    unsent: Bytes,
    /// How many bytes of the current entry are still to come, and what follows them.
    left_bytes: u64,
    padding: &'static [u8],
}

impl Packer {
    /// Returns the next bytes of the archive, and none after the last entry. Joins small pieces, because each portion
    /// costs a system call at both ends.
    async fn next_portion(&mut self) -> Result<Bytes, StoreError> {
        let mut joined = BytesMut::new();
        while joined.len() < PIECE_BYTES {
            if self.left_bytes == 0 {
                joined.extend_from_slice(std::mem::take(&mut self.padding));
                let Some(entry) = self.entries.next() else { break };
                joined.extend_from_slice(&header(&entry));
                self.left_bytes = entry.bytes;
                self.padding = padding(&entry);
                continue;
            }

            if self.unsent.is_empty() {
                self.unsent =
                    self.content.try_next().await?.ok_or(StoreError::Missing { digest: self.digest })?;
            }
            let length = self.left_bytes.min(self.unsent.len() as u64);
            let is_large = length > MAX_JOINED_BYTES;
            if is_large && !joined.is_empty() {
                break;
            }

            let piece = self.unsent.split_to(length as usize);
            self.left_bytes -= length;
            if is_large {
                return Ok(piece);
            }
            joined.extend_from_slice(&piece);
        }
        Ok(joined.freeze())
    }
}

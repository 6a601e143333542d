//! Converts folders to and from tar streams. Only file paths and contents are kept: no owners, modes, times
//! or empty folders.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, Read};

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, stream};
use replication::{FileEntry, PinnedBlob, StoreError, Upload};
use tar::{Archive, Builder, EntryType, Header};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::Error;

const BLOCK_BYTES: u64 = 512;

/// Maximum size of the headers of one archive entry. The limit is needed because the tar crate reads the
/// headers into memory.
const MAX_HEADER_BYTES: u64 = 1024 * 1024;

/// Maximum number of buffers from the request body that are queued for the thread that parses the archive.
const QUEUED_PORTIONS: usize = 4;

const COPY_BYTES: usize = 256 * 1024;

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

/// Stores the regular files of the archive `body` through `upload`.
pub(super) async fn read<E: Display>(
    body: &mut (impl Stream<Item = Result<Bytes, E>> + Unpin),
    upload: Upload,
) -> Result<PinnedBlob, Error> {
    let (portions, queue) = mpsc::channel(QUEUED_PORTIONS);
    // Parse the archive on a separate thread, because the tar crate uses blocking reads.
    let unpacking = tokio::task::spawn_blocking(move || unpack(queue, upload));
    while let Some(bytes) = body.next().await {
        // Sending fails once the parser has stopped, at the archive's end marker or at an error. Keep reading
        // to drain the rest of the body.
        let _ = portions.send(bytes.map_err(incomplete)?).await;
    }
    drop(portions);
    let upload = unpacking.await.map_err(|error| Error::Unavailable(error.to_string()))??;
    Ok(upload.finish().await?)
}

fn unpack(queue: mpsc::Receiver<Bytes>, mut upload: Upload) -> Result<Upload, Error> {
    let (runtime, budget, mut buffer) = (Handle::current(), Cell::new(MAX_HEADER_BYTES), vec![0; COPY_BYTES]);
    let mut archive = Archive::new(Portions { queue, current: Bytes::new(), budget: &budget });
    for entry in archive.entries().map_err(malformed)? {
        let mut entry = entry.map_err(malformed)?;
        budget.set(entry.size().saturating_add(MAX_HEADER_BYTES));
        let path =
            String::from_utf8(entry.path_bytes().into_owned()).map_err(|_| invalid("a path is not UTF-8"))?;
        match entry.header().entry_type() {
            EntryType::Directory | EntryType::XGlobalHeader => continue,
            EntryType::Regular | EntryType::Continuous => {}
            _ => {
                return Err(invalid(format_args!(
                    "{path:.200} is not a regular file; replace links by their targets"
                )));
            }
        }
        runtime.block_on(upload.next_file(path.strip_prefix("./").unwrap_or(&path)))?;
        while let length @ 1.. = entry.read(&mut buffer).map_err(malformed)? {
            runtime.block_on(upload.write(&buffer[..length]))?;
        }
    }
    Ok(upload)
}

/// Returns the tar header of `file`. A long path needs several header blocks.
fn header(file: &FileEntry) -> Bytes {
    let (mut header, mut builder) = (Header::new_gnu(), Builder::new(Vec::new()));
    header.set_size(file.bytes);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    // Cannot fail: the store has validated the path, and writing to a vector succeeds.
    let _ = builder.append_data(&mut header, &file.path, io::empty());
    std::mem::take(builder.get_mut()).into()
}

fn zeros(length: u64) -> impl Stream<Item = Result<Bytes, StoreError>> {
    static ZEROS: [u8; 2 * BLOCK_BYTES as usize] = [0; _];
    stream::iter([Ok(Bytes::from_static(&ZEROS[..length as usize]))])
}

/// Returns the length in bytes and the content of a tar archive of `folder`.
pub(super) fn write(folder: &PinnedBlob) -> (u64, impl Stream<Item = Result<Bytes, StoreError>> + use<>) {
    let files = folder.files().unwrap_or_default().to_vec();
    let length: u64 =
        files.iter().map(|file| header(file).len() as u64 + file.bytes.next_multiple_of(BLOCK_BYTES)).sum();
    let (folder, mut offset) = (folder.clone(), 0);
    let entries = stream::iter(files).flat_map(move |file| {
        offset += file.bytes;
        let content = stream::iter([Ok(header(&file))]).chain(folder.read(offset - file.bytes..offset));
        content.chain(zeros(file.bytes.next_multiple_of(BLOCK_BYTES) - file.bytes))
    });
    (length + 2 * BLOCK_BYTES, entries.chain(zeros(2 * BLOCK_BYTES)))
}

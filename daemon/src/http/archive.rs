//! Folders as tar streams, in both directions. Only paths and contents are kept: no owners, modes, times or empty folders.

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

/// Limit on the headers of one entry, which the tar crate reads into memory, in bytes.
const MAX_HEADER_BYTES: u64 = 1024 * 1024;

/// Portions of a body that wait for the thread that parses it.
const QUEUED_PORTIONS: usize = 4;

const COPY_BYTES: usize = 256 * 1024;

fn invalid(reason: impl Display) -> Error {
    Error::Invalid(reason.to_string())
}

/// The error for a request body that broke off.
pub(super) fn incomplete(error: impl Display) -> Error {
    invalid(format_args!("the body is incomplete: {error}"))
}

fn malformed(error: impl Display) -> Error {
    // The error may quote the body.
    let error: String = error.to_string().chars().take(200).collect();
    invalid(format_args!("the body is not a complete, uncompressed tar archive: {error}"))
}

/// A body as a blocking reader. Its end is an error, because an archive marks its own end.
struct Portions<'a> {
    queue: mpsc::Receiver<Bytes>,
    current: Bytes,
    /// How many bytes may still be read.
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
    // The tar crate reads synchronously.
    let unpacking = tokio::task::spawn_blocking(move || unpack(queue, upload));
    while let Some(bytes) = body.next().await {
        // After the end marker there is only padding, and after an error the body is drained.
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

/// The blocks before the content of `file`. A long path takes several.
fn header(file: &FileEntry) -> Bytes {
    let (mut header, mut builder) = (Header::new_gnu(), Builder::new(Vec::new()));
    header.set_size(file.bytes);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    // The store has validated the path, and a vector takes any bytes.
    let _ = builder.append_data(&mut header, &file.path, io::empty());
    std::mem::take(builder.get_mut()).into()
}

fn zeros(length: u64) -> impl Stream<Item = Result<Bytes, StoreError>> {
    static ZEROS: [u8; 2 * BLOCK_BYTES as usize] = [0; _];
    stream::iter([Ok(Bytes::from_static(&ZEROS[..length as usize]))])
}

/// The archive of a folder, with its length in bytes.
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

//! The write-ahead log, which makes a small commit durable by writing only its own bytes.
//!
//! A transaction of redb rewrites a path of pages in every table that it touches: 30 to 50 kB for a few small
//! rows. Small commits are therefore appended here, and moved to redb many at a time, as etcd does with its
//! database. A row that is replaced or removed in the meantime never reaches redb.
//!
//! The log takes the first [`LOG_BYTES`] of the database file, so it cannot be separated from the tables that
//! it continues. Each commit starts on a new page, so a torn write cannot harm an earlier commit:
//!
//! ```text
//!   first page    1 (plain) or 2 (zstd) | CRC-32 | generation | length | rows ...
//!   other pages   0 | ... rows
//! ```
//!
//! The first byte of a page is never row data, so a stored checkpoint cannot pose as a commit. Moving the
//! commits to redb starts a new *generation*, which makes all pages free without a write.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use bytes::Bytes;
use redb::StorageBackend;

use super::medium::SharedBackend;
use crate::net::wire;
use crate::support::limit::Limit;

/// Changes that are committed together, by table and key; `None` removes a row. Only the last change of a row
/// is kept.
pub(super) type Changes = BTreeMap<&'static str, BTreeMap<Bytes, Option<Bytes>>>;

const PAGE_BYTES: usize = 4096;
const PAGES: usize = 256;
pub(super) const LOG_BYTES: u64 = (PAGES * PAGE_BYTES) as u64;

/// The pages that ordinary commits may use. The others are for votes on a full disk, when the log cannot be
/// emptied.
const ORDINARY_PAGES: Limit<usize> = Limit::new("log pages", 192, 2);

/// A larger commit goes straight to redb, because writing it twice would cost more than it saves.
const MAX_COMMIT_BYTES: usize = 128 * 1024;

/// Limit on the uncompressed size of the ordinary commits in the log, whose rows are also kept in memory.
const MAX_LOGGED_BYTES: usize = 4 * 1024 * 1024;

const CONTINUED: u8 = 0;
const PLAIN: u8 = 1;
const COMPRESSED: u8 = 2;
const HEADER_BYTES: usize = 16;

/// Like [`Changes`], with table names that were read from the log.
pub(super) type Logged = BTreeMap<String, BTreeMap<Bytes, Option<Bytes>>>;

/// Which pages a commit may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Space {
    Ordinary,
    Reserved,
}

#[derive(Debug)]
pub(super) struct Wal {
    medium: SharedBackend,
    generation: u64,
    /// The first free page.
    end: usize,
    logged_bytes: usize,
}

/// A commit whose checksum is correct.
struct Commit {
    generation: u64,
    pages: usize,
    is_compressed: bool,
    body: Vec<u8>,
}

fn damaged(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("its write-ahead log {reason}"))
}

fn checksum(kind: u8, rest: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[kind]);
    hasher.update(rest);
    hasher.finalize().to_le_bytes()
}

impl Commit {
    /// Returns the pages of a commit.
    fn encode(generation: u64, rows: &[u8]) -> io::Result<Vec<u8>> {
        let compressed =
            (HEADER_BYTES + rows.len() >= PAGE_BYTES).then(|| zstd::bulk::compress(rows, 1)).transpose()?;
        let (kind, body) = compressed.as_deref().map_or((PLAIN, rows), |body| (COMPRESSED, body));
        let rest = [&generation.to_le_bytes()[..], &(body.len() as u32).to_le_bytes(), body].concat();
        let mut pages = Vec::new();
        for piece in [&checksum(kind, &rest)[..], &rest].concat().chunks(PAGE_BYTES - 1) {
            pages.push(if pages.is_empty() { kind } else { CONTINUED });
            pages.extend_from_slice(piece);
        }
        pages.resize(pages.len().next_multiple_of(PAGE_BYTES), 0);
        Ok(pages)
    }

    /// Decodes the commit at the start of `pages`. Returns `None` if there is none, if it is torn, or if its
    /// generation is before `oldest`.
    fn decode(pages: &[u8], oldest: u64) -> Option<Self> {
        let (&kind, header) = pages.split_first().filter(|(kind, _)| **kind != CONTINUED)?;
        let generation = u64::from_le_bytes(*header.get(4..)?.first_chunk()?);
        let length = u32::from_le_bytes(*header.get(12..)?.first_chunk()?) as usize;
        if generation < oldest || length > pages.len() {
            return None;
        }
        let count = (HEADER_BYTES + length).div_ceil(PAGE_BYTES - 1);
        let pieces: Vec<&[u8]> =
            pages.get(..count * PAGE_BYTES)?.chunks(PAGE_BYTES).map(|page| &page[1..]).collect();
        let bytes = pieces.concat();
        (bytes[..4] == checksum(kind, &bytes[4..HEADER_BYTES + length])).then(|| Self {
            generation,
            pages: count,
            is_compressed: kind == COMPRESSED,
            body: bytes[HEADER_BYTES..HEADER_BYTES + length].to_vec(),
        })
    }
}

impl Wal {
    /// Reads the log, whose `generation` is stored in redb. Returns the changes in it, oldest first.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if a commit is lost that a power failure cannot have interrupted.
    pub(super) fn open(medium: SharedBackend, generation: u64) -> io::Result<(Self, Vec<Logged>)> {
        let mut log = vec![0; LOG_BYTES as usize];
        medium.read(0, &mut log)?;
        let mut wal = Self { medium, generation, end: 0, logged_bytes: 0 };
        let mut changes = Vec::new();
        let mut last_commit = None;
        for page in 0..PAGES {
            let Some(commit) = Commit::decode(&log[page * PAGE_BYTES..], generation) else { continue };
            // A commit is written only when all earlier ones are durable, so only the last one can be torn.
            if page != wal.end || commit.generation != generation {
                return Err(damaged("has a gap"));
            }
            let rows = if commit.is_compressed {
                zstd::bulk::decompress(&commit.body, MAX_COMMIT_BYTES).map_err(|_| damaged("is malformed"))?
            } else {
                commit.body
            };
            changes.extend(wire::decode::<Vec<Logged>>(&rows).map_err(|_| damaged("is malformed"))?);
            wal.end = page + commit.pages;
            last_commit = Some(page * PAGE_BYTES..wal.end * PAGE_BYTES);
            wal.logged_bytes += rows.len();
        }

        // If the sync of the last commit has failed, Linux still has it in its cache, but will never write it. The
        // next power cut would then leave a gap in the log.
        if let Some(range) = last_commit {
            wal.medium.write(range.start as u64, &log[range])?;
            wal.medium.sync_data()?;
        }
        Ok((wal, changes))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.end == 0
    }

    /// Appends `changes` as one commit, and blocks until it is on disk. Returns false and writes nothing if
    /// they do not fit.
    pub(super) fn append(&mut self, changes: &[&Changes], space: Space) -> io::Result<bool> {
        // Do not copy a large commit only to find that it does not fit.
        let values = changes.iter().flat_map(|changes| changes.values()).flat_map(BTreeMap::values).flatten();
        if values.map(Bytes::len).sum::<usize>() > MAX_COMMIT_BYTES {
            return Ok(false);
        }
        let rows = wire::encode(&changes);
        let pages = Commit::encode(self.generation, &rows)?;
        let logged_bytes = self.logged_bytes + rows.len();
        let end = self.end + pages.len() / PAGE_BYTES;
        let fits = match space {
            Space::Ordinary => end <= ORDINARY_PAGES.get() && logged_bytes <= MAX_LOGGED_BYTES,
            Space::Reserved => end <= PAGES,
        };
        if !fits || rows.len() > MAX_COMMIT_BYTES {
            return Ok(false);
        }
        self.medium.write((self.end * PAGE_BYTES) as u64, &pages)?;
        self.medium.sync_data()?;
        self.end = end;
        self.logged_bytes = logged_bytes;
        Ok(true)
    }

    /// Empties the log. redb must have durably stored all commits, together with the new `generation`.
    pub(super) fn restart(&mut self, generation: u64) {
        self.generation = generation;
        self.end = 0;
        self.logged_bytes = 0;
    }
}

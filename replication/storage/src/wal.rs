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
//! commits to redb starts a new *generation*, which makes all pages free. Its first commit is empty, and proves
//! that neither the log nor the tables have fallen back to an earlier state.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use bytes::Bytes;
use redb::StorageBackend;
use support::encoding;
use support::limit::Limit;
use zstd::bulk::{Compressor, Decompressor};

use super::medium::SharedBackend;

/// Changes that are committed together, by table and key; `None` removes a row. Only the last change of a row
/// is kept.
pub(super) type Changes = BTreeMap<&'static str, BTreeMap<Bytes, Option<Bytes>>>;

const PAGE_BYTES: usize = 4096;
const PAGES: usize = 256;
pub(super) const LOG_BYTES: u64 = (PAGES * PAGE_BYTES) as u64;

/// The pages that ordinary commits may use. The others are for votes on a full disk, when the log cannot be
/// emptied.
const ORDINARY_PAGES: Limit<usize> = Limit::new("log pages", 192, 3);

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
    /// The rows of the last compressed commit, which are the dictionary of the next. A job's catalog is in several
    /// commits of each put, and changes little.
    dictionary: Bytes,
}

/// What a log contained when it was opened.
#[derive(Debug)]
pub(super) enum Found {
    /// The changes of the current generation, oldest first.
    Changes(Vec<Logged>),
    /// Only the previous generation. So redb's last transaction was never acknowledged.
    PreviousGeneration,
    /// The changes before a commit that is lost, although a power failure cannot have interrupted it.
    Gap(Vec<Logged>),
    Nothing,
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
    fn encode(generation: u64, rows: &[u8], dictionary: &[u8]) -> io::Result<Vec<u8>> {
        let compress = || Compressor::with_dictionary(3, dictionary)?.compress(rows);
        let compressed = (HEADER_BYTES + rows.len() >= PAGE_BYTES).then(compress).transpose()?;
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
    /// Reads the log, whose `generation` is stored in redb. Unless it has [changes](Found::Changes), it must be
    /// [restarted](Self::restart).
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if a commit is malformed.
    pub(super) fn open(medium: SharedBackend, generation: u64) -> io::Result<(Self, Found)> {
        let mut log = vec![0; LOG_BYTES as usize];
        medium.read(0, &mut log)?;
        let mut wal = Self { medium, generation, end: 0, logged_bytes: 0, dictionary: Bytes::new() };
        let mut changes = Vec::new();
        for page in 0..PAGES {
            let Some(commit) = Commit::decode(&log[page * PAGE_BYTES..], generation) else { continue };
            // A commit is written only when all earlier ones are durable, so only the last one can be torn.
            if page != wal.end || commit.generation != generation {
                return Ok((wal, Found::Gap(changes)));
            }
            let rows = if commit.is_compressed {
                let rows = Decompressor::with_dictionary(&wal.dictionary)?
                    .decompress(&commit.body, MAX_COMMIT_BYTES);
                wal.dictionary = rows.map_err(|_| damaged("is malformed"))?.into();
                wal.dictionary.clone()
            } else {
                commit.body.into()
            };
            changes.extend(encoding::decode::<Vec<Logged>>(&rows).map_err(|_| damaged("is malformed"))?);
            wal.end = page + commit.pages;
            wal.logged_bytes += rows.len();
        }

        if wal.end == 0 {
            let previous = Commit::decode(&log, generation.saturating_sub(1));
            return Ok((wal, previous.map_or(Found::Nothing, |_| Found::PreviousGeneration)));
        }
        Ok((wal, Found::Changes(changes)))
    }

    /// Returns a value that grows with every commit.
    pub(super) fn position(&self) -> (u64, usize) {
        (self.generation, self.end)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.end <= 1
    }

    /// Appends `changes` as one commit, and blocks until it is on disk. Returns false and writes nothing if
    /// they do not fit.
    pub(super) fn append(&mut self, changes: &[&Changes], space: Space) -> io::Result<bool> {
        // Do not copy a large commit only to find that it does not fit.
        let values = changes.iter().flat_map(|changes| changes.values()).flat_map(BTreeMap::values).flatten();
        if values.map(Bytes::len).sum::<usize>() > MAX_COMMIT_BYTES {
            return Ok(false);
        }
        let rows = encoding::encode(&changes);
        let pages = Commit::encode(self.generation, &rows, &self.dictionary)?;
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
        if pages[0] == COMPRESSED {
            self.dictionary = rows;
        }
        Ok(true)
    }

    /// Empties the log. redb must have durably stored all commits, together with the new `generation`.
    pub(super) fn restart(&mut self, generation: u64) -> io::Result<()> {
        self.generation = generation;
        self.end = 0;
        self.logged_bytes = 0;
        self.dictionary = Bytes::new();
        self.append(&[], Space::Reserved).map(drop)
    }
}

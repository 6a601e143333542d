//! Stores every page of the database file twice, as ZFS and btrfs do with their metadata.
//!
//! One page of the database can locate thousands of chunks, so its loss would cost far more than its size. The file
//! therefore consists of groups, each with up to 256 pages and then their copies:
//!
//! ```text
//!   group   page 0 | ... | page 255 | copy of page 0 | ... | copy of page 255
//!   copy    length | CRC-32 of the page | page number | the page, inverted and without its trailing zeros
//! ```
//!
//! A copy is 1 MiB away from its page, because damage tends to be local. It is inverted, so that a device that
//! deduplicates cannot merge the two. One sync covers both.
//!
//! When a page is first read, a valid copy [normally](Prefer) wins. After a power cut, an unsynced page is therefore
//! old, new or torn, as on any disk. Without a valid copy the page counts as it is, and redb or the write-ahead log verify it. From
//! then on its checksum is kept in memory, because redb verifies pages only when it opens the file.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};

const PAGE_BYTES: usize = 4096;
const HEADER_BYTES: usize = 16;
const COPY_BYTES: usize = HEADER_BYTES + PAGE_BYTES;
const GROUP_PAGES: u64 = 256;
pub const GROUP_BYTES: u64 = GROUP_PAGES * (PAGE_BYTES + COPY_BYTES) as u64;

/// Trailing zeros are left out in units of this size, so that the copy of a short commit dirties only one page.
const TRIM_BYTES: usize = 128;

type Page = [u8; PAGE_BYTES];

static ZEROS: Page = [0; PAGE_BYTES];

fn page_offset(number: u64) -> u64 {
    number / GROUP_PAGES * GROUP_BYTES + number % GROUP_PAGES * PAGE_BYTES as u64
}

fn copy_offset(number: u64) -> u64 {
    let first_copy = number / GROUP_PAGES * GROUP_BYTES + GROUP_PAGES * PAGE_BYTES as u64;
    first_copy + number % GROUP_PAGES * COPY_BYTES as u64
}

/// Returns the length of a file that holds `pages` pages. It ends with the copy of the last one.
fn file_bytes(pages: u64) -> u64 {
    pages.checked_sub(1).map_or(0, |last| copy_offset(last) + COPY_BYTES as u64)
}

/// The inverse of [`file_bytes`]. In a file that was cut short, all pages count that may have lost only their copy.
fn pages_in(length_bytes: u64) -> u64 {
    let first = length_bytes / GROUP_BYTES * GROUP_PAGES;
    let with_copies = first + length_bytes.saturating_sub(copy_offset(first)) / COPY_BYTES as u64;
    if file_bytes(with_copies) == length_bytes {
        return with_copies;
    }
    first + (length_bytes % GROUP_BYTES).div_ceil(PAGE_BYTES as u64).min(GROUP_PAGES)
}

/// Returns the pages that a range of bytes touches.
fn pages_of(offset: u64, bytes: usize) -> Range<u64> {
    offset / PAGE_BYTES as u64..offset.saturating_add(bytes as u64).div_ceil(PAGE_BYTES as u64)
}

fn invert(bytes: &mut [u8]) {
    for word in bytes.as_chunks_mut().0 {
        *word = (!u128::from_ne_bytes(*word)).to_ne_bytes();
    }
}

/// Encodes the copies of consecutive `pages` of one group. The last copy is not padded.
fn encode_copies(first: u64, pages: &[Page]) -> Vec<u8> {
    let mut copies = Vec::with_capacity(pages.len() * COPY_BYTES);
    for (page, number) in pages.iter().zip(first..) {
        let last_used = page.chunks(TRIM_BYTES).rposition(|unit| unit != &ZEROS[..TRIM_BYTES]);
        let length = last_used.map_or(0, |unit| (unit + 1) * TRIM_BYTES);

        let start = copies.len().next_multiple_of(COPY_BYTES);
        copies.extend_from_slice(&ZEROS[..start - copies.len()]);
        copies.extend_from_slice(&(length as u32).to_le_bytes());
        copies.extend_from_slice(&crc32fast::hash(page).to_le_bytes());
        copies.extend_from_slice(&number.to_le_bytes());
        copies.extend_from_slice(&page[..length]);
        invert(&mut copies[start + HEADER_BYTES..]);
    }
    copies
}

/// Returns `None` unless `copy` is a valid copy of the page `number`.
fn decode_copy(number: u64, copy: &[u8]) -> Option<Box<Page>> {
    let (length, rest) = copy.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let stored = rest.strip_prefix(&number.to_le_bytes())?.get(..u32::from_le_bytes(*length) as usize)?;

    let mut page = Box::new([0; PAGE_BYTES]);
    page[..stored.len()].copy_from_slice(stored);
    invert(&mut page[..stored.len()]);
    (crc32fast::hash(&*page) == u32::from_le_bytes(*checksum)).then_some(page)
}

/// The content of a page, and which of its two places have it.
struct Found {
    content: Box<Page>,
    is_page_intact: bool,
    is_copy_intact: bool,
    is_copy_readable: bool,
    was_never_copied: bool,
}

/// Which pages a [scrub](Mirror::scrub) writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rewrite {
    Damaged,
    /// All that are in use, because the last process may have ended with a failed sync.
    /// Linux then keeps the pages in its cache, but never writes them.
    All,
}

/// What counts if a page differs from its valid copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prefer {
    Copy,
    /// A copy is valid but stale if the device has lost a write to it.
    Page,
}

#[derive(Debug)]
pub(super) struct Mirror {
    file: Box<dyn StorageBackend>,
    prefer: Prefer,
    has_conflict: AtomicBool,
    /// The CRC-32 of each page that has been read or written.
    checksums: Mutex<BTreeMap<u64, u32>>,
}

impl Mirror {
    pub(super) fn new(file: impl StorageBackend, prefer: Prefer) -> Self {
        Self {
            file: Box::new(file),
            prefer,
            has_conflict: AtomicBool::default(),
            checksums: Mutex::default(),
        }
    }

    /// Returns whether the [preference](Prefer) has mattered for any read so far.
    pub(super) fn has_conflict(&self) -> bool {
        self.has_conflict.load(Ordering::Relaxed)
    }

    fn checksums(&self) -> MutexGuard<'_, BTreeMap<u64, u32>> {
        self.checksums.lock()
    }

    /// The bytes are boxed, because every move of an array copies it.
    fn read_array<const BYTES: usize>(&self, offset: u64) -> io::Result<Box<[u8; BYTES]>> {
        let mut bytes = Box::new([0; BYTES]);
        self.file.read(offset, &mut *bytes)?;
        Ok(bytes)
    }

    /// Reads a page and its copy. Fails with [`ErrorKind::InvalidData`] if both are known to be wrong.
    fn find(&self, number: u64) -> io::Result<Found> {
        let page = self.read_array::<PAGE_BYTES>(page_offset(number));
        let encoded = self.read_array::<COPY_BYTES>(copy_offset(number)).ok();
        let was_never_copied = encoded.as_ref().is_some_and(|copy| copy.starts_with(&ZEROS[..HEADER_BYTES]));
        let copy = encoded.as_deref().and_then(|copy| decode_copy(number, copy));

        let expected = self.checksums().get(&number).copied();
        let is_expected = |page: &&Page| expected.is_none_or(|checksum| crc32fast::hash(*page) == checksum);
        let mut candidates = [copy.as_deref(), page.as_deref().ok(), was_never_copied.then_some(&ZEROS)];
        if matches!(candidates, [Some(copy), Some(page), _] if copy != page) {
            self.has_conflict.store(true, Ordering::Relaxed);
            if self.prefer == Prefer::Page {
                candidates.swap(0, 1);
            }
        }
        let Some(content) = candidates.into_iter().flatten().find(is_expected) else {
            page?;
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("both copies of page {number} are wrong"),
            ));
        };

        self.checksums().entry(number).or_insert_with(|| crc32fast::hash(content));
        Ok(Found {
            content: Box::new(*content),
            is_copy_readable: encoded.is_some(),
            was_never_copied,
            is_page_intact: page.as_deref().is_ok_and(|page| page == content),
            is_copy_intact: copy.as_deref() == Some(content) || (was_never_copied && *content == ZEROS),
        })
    }

    /// Makes room again for the copies that were cut off the file, and returns the number of pages.
    fn restore_length(&self) -> io::Result<u64> {
        let length_bytes = self.file.len()?;
        let pages = pages_in(length_bytes);
        if self.checksums().range(pages..).next().is_some() {
            return Err(io::Error::new(ErrorKind::InvalidData, "it was truncated while it was open"));
        }
        if length_bytes < file_bytes(pages) {
            self.file.set_len(file_bytes(pages))?;
        }
        Ok(pages)
    }

    /// Makes the pages of `group` and their copies agree. Returns how many did not, or `None` if the file has no
    /// such group. No write may run meanwhile.
    pub(super) fn scrub(&self, group: u64, rewrite: Rewrite) -> io::Result<Option<usize>> {
        let first = group * GROUP_PAGES;
        let numbers = first..self.restore_length()?.min(first + GROUP_PAGES);
        if numbers.is_empty() {
            return Ok(None);
        }

        let mut damaged = 0;
        let mut due = Vec::new();
        for number in numbers.clone() {
            let found = self.find(number)?;
            let is_damaged = !(found.is_page_intact && found.is_copy_intact);
            damaged += usize::from(is_damaged);

            if !found.is_copy_readable {
                // A copy covers only parts of the disk's blocks, and the kernel cannot change a part of a block that
                // it cannot read. The copies of a group are whole blocks.
                due.extend([numbers.start, numbers.end - 1]);
            } else if is_damaged || (rewrite == Rewrite::All && !found.was_never_copied) {
                due.push(number);
            }
        }

        if let Some((first, last)) = due.iter().min().zip(due.iter().max()) {
            self.rewrite(*first..last + 1)?;
        }
        Ok(Some(damaged))
    }

    /// Writes pages of one group again. A page and its copy are never in flight together.
    fn rewrite(&self, numbers: Range<u64>) -> io::Result<()> {
        let pages = self.read_pages(numbers.clone())?;
        self.file.write(page_offset(numbers.start), pages.as_flattened())?;
        self.file.sync_data()?;

        let mut copies = encode_copies(numbers.start, &pages);
        copies.resize(pages.len() * COPY_BYTES, 0);
        self.file.write(copy_offset(numbers.start), &copies)?;
        Ok(self.file.sync_data()?)
    }

    fn write_pages(&self, mut first: u64, mut pages: &[Page]) -> io::Result<()> {
        self.restore_length()?;
        while !pages.is_empty() {
            let room = (GROUP_PAGES - first % GROUP_PAGES) as usize;
            let (in_group, rest) = pages.split_at(room.min(pages.len()));
            let numbers = first..first + in_group.len() as u64;

            // If a write fails, the content of these pages is unknown.
            numbers.clone().for_each(|number| _ = self.checksums().remove(&number));
            self.file.write(page_offset(first), in_group.as_flattened())?;
            self.file.write(copy_offset(first), &encode_copies(first, in_group))?;
            self.checksums().extend(numbers.clone().zip(in_group.iter().map(|page| crc32fast::hash(page))));

            first = numbers.end;
            pages = rest;
        }
        Ok(())
    }

    fn read_pages(&self, numbers: Range<u64>) -> io::Result<Vec<Page>> {
        if numbers.end > pages_in(self.file.len()?) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let mut pages = Vec::with_capacity((numbers.end - numbers.start) as usize);
        for number in numbers {
            pages.push(*self.find(number)?.content);
        }
        Ok(pages)
    }
}

/// The length of the file is always a whole number of pages.
impl StorageBackend for Mirror {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(pages_in(self.file.len()?) * PAGE_BYTES as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let pages = self.read_pages(pages_of(offset, out.len()))?;
        out.copy_from_slice(&pages.as_flattened()[offset as usize % PAGE_BYTES..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let before = pages_in(self.file.len()?);
        let after = len.div_ceil(PAGE_BYTES as u64);
        self.file.set_len(file_bytes(after))?;
        self.checksums().split_off(&after);

        // Shortening a group removes only copies, so its old pages must be erased when it grows again.
        for number in before..after.min(before.next_multiple_of(GROUP_PAGES)) {
            if !self.read_array(page_offset(number)).is_ok_and(|page| *page == ZEROS) {
                self.file.write(page_offset(number), &ZEROS)?;
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let numbers = pages_of(offset, data.len());
        let start = offset as usize % PAGE_BYTES;
        if let (0, (pages, [])) = (start, data.as_chunks()) {
            return Ok(self.write_pages(numbers.start, pages)?);
        }

        let mut pages = self.read_pages(numbers.clone())?;
        pages.as_flattened_mut()[start..][..data.len()].copy_from_slice(data);
        Ok(self.write_pages(numbers.start, &pages)?)
    }
}

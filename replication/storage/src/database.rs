//! One database file, which holds a [write-ahead log](super::wal) and then the tables of redb: opening,
//! integrity check, reads and commits. Translates redb's errors and panics into
//! [`StorageError`].
//!
//! redb uses copy-on-write B-trees with one fsync per transaction, so it recovers from a power loss by
//! itself. The [mirror](super::mirror) hides the loss of one copy of a page. Other damage is detected when the file is
//! opened, by verifying the checksum of every page.
//!
//! A new database is created under a temporary name and renamed once it is complete. An empty file is
//! therefore reported as damaged, and never mistaken for a new database.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::Mutex;
use redb::{
    DatabaseError, Durability, ReadTransaction, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition, TableError, TableHandle as _,
};
use support::{private, supervisor};

use super::error::StorageError;
use super::medium::SharedBackend;
use super::mirror::{Prefer, Rewrite};
use super::overlay::Overlay;
use super::wal::{Changes, Found, LOG_BYTES, Logged, Space, Wal};

/// Version of the table format. Later formats must keep its row readable, so that this version can name them.
const FORMAT: u32 = 4;
/// The last format with only one copy of each page. Such a file is converted when it is opened.
const UNMIRRORED_FORMAT: u32 = 3;

/// Size of redb's page cache. Rows are read only once, when a node starts, so the default of 1 GiB is not
/// needed.
const CACHE_BYTES: usize = 2 * 1024 * 1024;

/// Values of these sizes are compressed in redb, which offsets the wear of storing each page twice. Larger ones are
/// manifests, which do not compress.
const COMPRESSED_VALUE_BYTES: std::ops::Range<usize> = 2048..8 * 1024 * 1024;
const RAW: u8 = 0;
const ZSTD: u8 = 1;

/// Name of the table with facts about the file itself, such as its format version and its owner.
pub(super) const META: &str = "meta";
const FORMAT_KEY: &[u8] = b"format";
/// The key under which redb stores the generation of the write-ahead log that continues its tables.
const GENERATION_KEY: &[u8] = b"generation";

/// The first bytes of redb's part of the file. Before format 3, the file had no other part. Since format 4,
/// the copies of the write-ahead log come before it.
const REDB_MAGIC: [u8; 4] = *b"redb";

/// The rows of several tables, by table and key. Empty tables are left out.
pub type Tables = BTreeMap<String, BTreeMap<Bytes, Bytes>>;

pub(super) struct Database {
    redb: redb::Database,
    pub(super) medium: SharedBackend,
    file: String,
    /// Locked during a commit. `None` in a file of an earlier format.
    wal: Mutex<Option<Wal>>,
    /// The generation of the write-ahead log, and the changes in it. They have their own lock, so that a read
    /// never waits for a commit.
    logged: Mutex<(u64, Logged)>,
}

fn merge<N: AsRef<str>>(logged: &mut Logged, changes: &BTreeMap<N, BTreeMap<Bytes, Option<Bytes>>>) {
    for (table, rows) in changes {
        let rows = rows.iter().map(|(key, value)| (key.clone(), value.clone()));
        logged.entry(table.as_ref().into()).or_default().extend(rows);
    }
}

type Table = redb::ReadOnlyTable<&'static [u8], &'static [u8]>;

fn rows(table: &str) -> TableDefinition<'_, &'static [u8], &'static [u8]> {
    TableDefinition::new(table)
}

/// Runs `operation`, and converts a panic into `StorageError::Damaged`. redb panics on some damaged files
/// instead of returning an error.
fn guarded<T>(file: &str, operation: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
    supervisor::contain("redb", operation).unwrap_or_else(|| {
        Err(StorageError::Damaged { file: file.into(), reason: "redb cannot read its content".into() })
    })
}

fn explain(file: &str, error: impl Into<redb::Error>) -> StorageError {
    let file = file.to_owned();
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => StorageError::InUse { file },
        redb::Error::UpgradeRequired(version) => {
            StorageError::OtherFormat { file, found: format!("redb {version}"), expected: FORMAT }
        }
        redb::Error::Io(error)
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
        {
            StorageError::Full { file }
        }
        redb::Error::Io(error)
            if !matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
        {
            StorageError::Io { file, reason: error.to_string() }
        }
        redb::Error::PreviousIo => StorageError::Io { file, reason: "an earlier write failed".into() },
        redb::Error::DatabaseClosed => StorageError::Closed { file },
        error => StorageError::Damaged { file, reason: error.to_string() },
    }
}

/// How a file is read.
#[derive(Debug, Clone, Copy)]
enum Layout {
    Unmirrored,
    Mirrored(Prefer),
}

impl Layout {
    fn view(self, file: SharedBackend) -> SharedBackend {
        match self {
            Self::Unmirrored => file,
            Self::Mirrored(prefer) => file.mirrored(prefer),
        }
    }
}

/// What happens if opening finds damage that the mirror cannot hide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDamage {
    Fail,
    /// Continue with what is readable, which may be an older state.
    Salvage,
}

/// Opens the existing file at `path`.
fn open_file(path: &Path) -> Result<SharedBackend, StorageError> {
    let file = path.display().to_string();
    let io = |error: std::io::Error| explain(&file, redb::Error::Io(error));
    // redb's locks need a file that is open for writing.
    let opened = private::open(path, fs::OpenOptions::new().read(true).write(true)).map_err(io)?;
    if opened.metadata().map_err(io)?.len() == 0 {
        return Err(StorageError::Damaged { file, reason: "it is empty".into() });
    }
    SharedBackend::of_file(opened).map_err(|error| explain(&file, error))
}

fn redb_starts_at(medium: &SharedBackend, offset: u64) -> bool {
    let mut magic = [0; 4];
    medium.read(offset, &mut magic).is_ok() && magic == REDB_MAGIC
}

impl Database {
    /// Opens the file, or creates it.
    pub(super) fn open(path: &Path) -> Result<Self, StorageError> {
        Self::make(path)?;
        let file = path.display().to_string();
        let mut layout = Self::layout(&open_file(path)?, &file)?;
        if let Layout::Unmirrored = layout {
            tracing::warn!(
                file,
                "converting the store, which needs free space of up to four times this file"
            );
            let old = Self::read_only(&open_file(path)?, layout, &file, OnDamage::Fail)?;
            Self::create(path, old.export()?)?;
            layout = Layout::Mirrored(Prefer::Copy);
        }
        Self::on(layout.view(open_file(path)?), file)?.rewritten()
    }

    /// Like [`open`](Self::open), for a file on a simulated disk.
    pub(super) fn open_simulated(medium: SharedBackend, file: String) -> Result<Self, StorageError> {
        if medium.len().is_ok_and(|length| length == 0) {
            return Self::on(medium.mirrored(Prefer::Copy), file);
        }
        Self::on(Self::layout(&medium, &file)?.view(medium), file)?.rewritten()
    }

    /// Opens the database without modifying the file.
    pub(super) fn inspect(path: &Path, on_damage: OnDamage) -> Result<Self, StorageError> {
        let file = path.display().to_string();
        let medium = open_file(path)?;
        let layout = match on_damage {
            OnDamage::Fail => Self::layout(&medium, &file)?,
            OnDamage::Salvage => Layout::Mirrored(Prefer::Copy),
        };
        Self::read_only(&medium, layout, &file, on_damage)
    }

    /// redb writes to every file that it opens, so this keeps those writes in memory.
    fn read_only(
        medium: &SharedBackend,
        layout: Layout,
        file: &str,
        on_damage: OnDamage,
    ) -> Result<Self, StorageError> {
        let overlay = Overlay::new(medium.clone()).map_err(|error| explain(file, redb::Error::Io(error)))?;
        Self::load_from(layout.view(medium.clone().through(overlay)), file.into(), on_damage)
    }

    /// Verifies the file without changing it, and returns the layout in which it has its newest intact state.
    fn layout(medium: &SharedBackend, file: &str) -> Result<Layout, StorageError> {
        let is_old = redb_starts_at(medium, 0) || redb_starts_at(medium, LOG_BYTES);
        let mirrored = [Prefer::Copy, Prefer::Page].map(Layout::Mirrored);

        let mut newest = None;
        let mut damage = None;
        for layout in is_old.then_some(Layout::Unmirrored).into_iter().chain(mirrored) {
            let database = match Self::read_only(medium, layout, file, OnDamage::Fail) {
                Err(StorageError::Damaged { reason, .. }) => {
                    damage.get_or_insert(reason);
                    continue;
                }
                Err(_) if newest.is_some() => break,
                opened => opened?,
            };

            let position = database.wal.lock().as_ref().map(Wal::position);
            if newest.is_none_or(|(_, other)| position > other) {
                newest = Some((layout, position));
            }
            if !database.medium.mirror.as_ref().is_some_and(|mirror| mirror.has_conflict()) {
                break;
            }
        }

        let damaged = || StorageError::Damaged { file: file.into(), reason: damage.unwrap_or_default() };
        newest.map(|(layout, _)| layout).ok_or_else(damaged)
    }

    /// Creates the file, unless it exists.
    pub(super) fn make(path: &Path) -> Result<(), StorageError> {
        let there = path.try_exists();
        let io = |error| explain(&path.display().to_string(), redb::Error::Io(error));
        if there.map_err(io)? { Ok(()) } else { Self::create(path, Tables::new()) }
    }

    /// Creates a complete database with the rows of `tables`, and only then renames it to its final name.
    fn create(path: &Path, tables: Tables) -> Result<(), StorageError> {
        let file = path.display().to_string();
        let io = |error: std::io::Error| explain(&file, redb::Error::Io(error));
        let mut unfinished = path.as_os_str().to_owned();
        unfinished.push(".new");
        let unfinished = PathBuf::from(unfinished);
        // Remove the temporary file if an interrupted start left it behind.
        match fs::remove_file(&unfinished) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(io(error)),
            _ => {}
        }
        let made = private::open(&unfinished, fs::OpenOptions::new().read(true).write(true).create_new(true));
        let medium = SharedBackend::of_file(made.map_err(io)?).map_err(|error| explain(&file, error))?;
        let filled =
            Self::on(medium.mirrored(Prefer::Copy), file.clone()).and_then(|new| new.import(&tables));
        filled.inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
        if !tables.is_empty() && Self::inspect(&unfinished, OnDamage::Fail)?.export()? != tables {
            return Err(io(std::io::Error::other("its converted copy differs")));
        }

        fs::rename(&unfinished, path).map_err(io)?;
        super::sync_parent(path).map_err(io)
    }

    /// Reads all rows, except those that describe the file.
    fn export(&self) -> Result<Tables, StorageError> {
        let mut names = self.table_names()?;
        names.extend(self.logged.lock().1.keys().cloned());
        let mut tables = self.dump(&Vec::from_iter(names.iter().map(String::as_str)))?;
        if let Some(meta) = tables.get_mut(META) {
            meta.remove(FORMAT_KEY);
            meta.remove(GENERATION_KEY);
        }
        Ok(tables)
    }

    fn import(&self, tables: &Tables) -> Result<(), StorageError> {
        for (table, rows) in tables {
            let rows = rows.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
            self.logged.lock().1.insert(table.clone(), rows.collect());
        }
        if tables.is_empty() { Ok(()) } else { self.commit_to_tables(&mut self.wal.lock(), &[]) }
    }

    /// Opens the database that is stored in `medium`, a file or a simulated disk. If `medium` is empty,
    /// creates a new database in it.
    pub(super) fn on(medium: SharedBackend, file: String) -> Result<Self, StorageError> {
        Self::load_from(medium, file, OnDamage::Fail)
    }

    fn load_from(medium: SharedBackend, file: String, on_damage: OnDamage) -> Result<Self, StorageError> {
        let name = file.clone();
        guarded(&name, || {
            let length = medium.len().map_err(|error| explain(&name, error))?;
            let has_wal = medium.mirror.is_some() || !redb_starts_at(&medium, 0);
            if has_wal && (1..=LOG_BYTES).contains(&length) {
                return Err(StorageError::Damaged { file, reason: "it is too short".into() });
            }

            let opened = builder().create_with_backend(medium.after(if has_wal { LOG_BYTES } else { 0 }));
            let mut redb = opened.map_err(|error: DatabaseError| explain(&file, error))?;
            // A result of `false` is not an error: it means that redb rebuilt its allocator state, which
            // affects no row.
            if on_damage == OnDamage::Fail {
                redb.check_integrity().map_err(|error| explain(&file, error))?;
            }

            let database = Self { redb, medium, file, wal: Mutex::default(), logged: Mutex::default() };
            if has_wal {
                database.open_wal(on_damage)?;
            }

            database.check_format()?;
            Ok(database)
        })
    }

    fn open_wal(&self, on_damage: OnDamage) -> Result<(), StorageError> {
        let io = |error| self.explain(redb::Error::Io(error));
        let generation = self.generation(&self.begin_read()?)?;
        let (mut wal, found) = Wal::open(self.medium.clone(), generation).map_err(io)?;

        let is_strict = on_damage == OnDamage::Fail;
        let damaged =
            |reason: &str| Err(StorageError::Damaged { file: self.file.clone(), reason: reason.into() });
        let mut logged = Logged::new();
        match found {
            Found::Gap(_) if is_strict => return damaged("its write-ahead log has a gap"),
            Found::Nothing if is_strict && generation > 0 && self.medium.mirror.is_some() => {
                return damaged("its write-ahead log is lost");
            }
            Found::Changes(changes) | Found::Gap(changes) => {
                changes.iter().for_each(|changes| merge(&mut logged, changes))
            }
            Found::Nothing | Found::PreviousGeneration => wal.restart(generation).map_err(io)?,
        }

        *self.wal.lock() = Some(wal);
        *self.logged.lock() = (generation, logged);
        Ok(())
    }

    /// Verifies and repairs one [group of pages](super::mirror). Returns false if the file has no such group. No
    /// commit may run meanwhile.
    pub(super) fn scrub(&self, group: u64, rewrite: Rewrite) -> Result<bool, StorageError> {
        let Some(mirror) = &self.medium.mirror else { return Ok(false) };
        let repaired = mirror.scrub(group, rewrite).map_err(|error| self.explain(redb::Error::Io(error)))?;
        if let Some(pages @ 1..) = repaired {
            tracing::warn!(
                file = self.file,
                pages,
                "repaired damaged or torn pages from their second copies"
            );
        }
        if repaired.is_none() {
            // Long reads and writes leave large folios in the cache, which each small commit would dirty as a whole.
            self.medium.uncache();
        }
        Ok(repaired.is_some())
    }

    /// Repairs the file, and makes sure that the device has what was read from it.
    fn rewritten(self) -> Result<Self, StorageError> {
        let mut group = 0;
        while self.scrub(group, Rewrite::All)? {
            group += 1;
        }
        Ok(self)
    }

    fn check_format(&self) -> Result<(), StorageError> {
        let meta = self.load(META)?;
        let format = meta.iter().find(|(key, _)| key[..] == *FORMAT_KEY).map(|(_, value)| value.clone());
        let expected = if self.medium.mirror.is_some() { FORMAT } else { UNMIRRORED_FORMAT };
        match format {
            Some(found) if found[..] == expected.to_le_bytes() => Ok(()),
            Some(found) => Err(StorageError::OtherFormat {
                file: self.file.clone(),
                found: found[..]
                    .try_into()
                    .map_or_else(|_| "unknown".into(), |bytes| u32::from_le_bytes(bytes).to_string()),
                expected: FORMAT,
            }),
            None if meta.is_empty() && self.table_names()?.is_empty() => {
                let format = Some(Bytes::copy_from_slice(&FORMAT.to_le_bytes()));
                let row = BTreeMap::from([(Bytes::from_static(FORMAT_KEY), format)]);
                self.commit_to_tables(&mut self.wal.lock(), &[&Changes::from([(META, row)])])
            }
            None => Err(StorageError::Damaged {
                file: self.file.clone(),
                reason: "it is a database of another program".into(),
            }),
        }
    }

    fn table_names(&self) -> Result<Vec<String>, StorageError> {
        let reading = self.begin_read()?;
        let tables = reading.list_tables().map_err(|error| self.explain(error))?;
        Ok(tables.map(|table| table.name().to_owned()).collect())
    }

    fn explain(&self, error: impl Into<redb::Error>) -> StorageError {
        explain(&self.file, error)
    }

    fn begin_read(&self) -> Result<ReadTransaction, StorageError> {
        self.redb.begin_read().map_err(|error| self.explain(error))
    }

    fn generation(&self, reading: &ReadTransaction) -> Result<u64, StorageError> {
        let stored = self.row(reading, META, GENERATION_KEY)?.and_then(|bytes| bytes[..].try_into().ok());
        Ok(stored.map_or(0, u64::from_le_bytes))
    }

    /// Returns a snapshot of redb, and the changes of `tables` that the write-ahead log adds to it.
    fn snapshot(&self, tables: &[&str]) -> Result<(ReadTransaction, Logged), StorageError> {
        let (reading, generation, mut logged) = {
            let (generation, logged) = &*self.logged.lock();
            let wanted = logged.iter().filter(|(table, _)| tables.contains(&table.as_str()));
            let wanted: Logged = wanted.map(|(table, rows)| (table.clone(), rows.clone())).collect();
            (self.begin_read()?, *generation, wanted)
        };
        // A commit may just have moved these changes to redb, together with newer ones.
        if self.generation(&reading)? != generation {
            logged.clear();
        }
        Ok((reading, logged))
    }

    /// Reads every row of a table, ordered by key.
    pub(super) fn load(&self, table: &str) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        Ok(self.dump(&[table])?.into_values().flatten().collect())
    }

    /// Reads `tables` in one transaction.
    pub(super) fn dump(&self, tables: &[&str]) -> Result<Tables, StorageError> {
        guarded(&self.file, || {
            let (reading, logged) = self.snapshot(tables)?;
            let mut dump = Tables::new();
            for name in tables {
                let Some(table) = self.table(&reading, name)? else { continue };
                for row in table.iter().map_err(|error| self.explain(error))? {
                    let (key, value) = row.map_err(|error| self.explain(error))?;
                    let rows = dump.entry((*name).to_owned()).or_default();
                    rows.insert(Bytes::copy_from_slice(key.value()), self.unpack(name, value.value())?);
                }
            }

            for (table, changes) in logged {
                let rows = dump.entry(table).or_default();
                for (key, value) in changes {
                    match value {
                        Some(value) => rows.insert(key, value),
                        None => rows.remove(&key),
                    };
                }
            }

            dump.retain(|_, rows| !rows.is_empty());
            Ok(dump)
        })
    }

    /// Reads one row.
    pub(super) fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        guarded(&self.file, || {
            let (reading, logged) = self.snapshot(&[table])?;
            match logged.get(table).and_then(|rows| rows.get(key)) {
                Some(value) => Ok(value.clone()),
                None => self.row(&reading, table, key),
            }
        })
    }

    fn row(&self, reading: &ReadTransaction, name: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(table) = self.table(reading, name)? else { return Ok(None) };
        let value = table.get(key).map_err(|error| self.explain(error))?;
        value.map(|value| self.unpack(name, value.value())).transpose()
    }

    /// Returns whether the values of `table` start with [`RAW`] or [`ZSTD`].
    fn packs(&self, table: &str) -> bool {
        table != META && self.medium.mirror.is_some()
    }

    fn pack(&self, table: &str, value: &[u8]) -> Vec<u8> {
        if !self.packs(table) {
            return value.to_vec();
        }
        match COMPRESSED_VALUE_BYTES.contains(&value.len()).then(|| zstd::bulk::compress(value, 1)) {
            Some(Ok(compressed)) if compressed.len() < value.len() => [&[ZSTD], &compressed[..]].concat(),
            _ => [&[RAW], value].concat(),
        }
    }

    fn unpack(&self, table: &str, stored: &[u8]) -> Result<Bytes, StorageError> {
        let value = match stored {
            _ if !self.packs(table) => Some(Bytes::copy_from_slice(stored)),
            [RAW, value @ ..] => Some(Bytes::copy_from_slice(value)),
            [ZSTD, compressed @ ..] => {
                let bytes = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten().unwrap_or(0);
                let capacity = COMPRESSED_VALUE_BYTES.end.min(bytes as usize);
                zstd::bulk::decompress(compressed, capacity).ok().map(Bytes::from)
            }
            _ => None,
        };
        value.ok_or_else(|| StorageError::Damaged {
            file: self.file.clone(),
            reason: format!("a row of {table} is malformed"),
        })
    }

    fn table(&self, reading: &ReadTransaction, name: &str) -> Result<Option<Table>, StorageError> {
        match reading.open_table(rows(name)) {
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            table => table.map(Some).map_err(|error| self.explain(error)),
        }
    }

    /// Commits all `changes` atomically, and blocks until they are on disk.
    pub(super) fn commit(&self, changes: &[&Changes], space: Space) -> Result<(), StorageError> {
        let mut wal = self.wal.lock();
        let appended = wal.as_mut().map_or(Ok(false), |wal| wal.append(changes, space));
        if !appended.map_err(|error| self.explain(redb::Error::Io(error)))? {
            return self.commit_to_tables(&mut wal, changes);
        }
        let (_, logged) = &mut *self.logged.lock();
        changes.iter().for_each(|changes| merge(logged, changes));
        Ok(())
    }

    /// Moves the write-ahead log's commits to redb. Damage to both copies of the last of them could not be told
    /// from a power failure, so a file should be closed with an empty log.
    pub(super) fn empty_wal(&self) -> Result<(), StorageError> {
        let mut wal = self.wal.lock();
        if wal.as_ref().is_none_or(Wal::is_empty) { Ok(()) } else { self.commit_to_tables(&mut wal, &[]) }
    }

    /// Commits the content of the write-ahead log and then `changes`, in one transaction of redb.
    fn commit_to_tables(&self, wal: &mut Option<Wal>, changes: &[&Changes]) -> Result<(), StorageError> {
        let (generation, mut all) = self.logged.lock().clone();
        let generation = generation.saturating_add(1);
        changes.iter().for_each(|changes| merge(&mut all, changes));
        let stored = Some(Bytes::copy_from_slice(&generation.to_le_bytes()));
        all.entry(META.into()).or_default().insert(Bytes::from_static(GENERATION_KEY), stored);

        guarded(&self.file, || {
            let mut writing = self.redb.begin_write().map_err(|error| self.explain(error))?;
            writing.set_durability(Durability::Immediate).map_err(|error| self.explain(error))?;
            for (name, changes) in &all {
                let mut table = writing.open_table(rows(name)).map_err(|error| self.explain(error))?;
                for (key, value) in changes {
                    let done = match value {
                        Some(value) => table.insert(&key[..], &self.pack(name, value)[..]).map(drop),
                        None => table.remove(&key[..]).map(drop),
                    };
                    done.map_err(|error| self.explain(error))?;
                }
            }
            writing.commit().map_err(|error| self.explain(error))
        })?;

        *self.logged.lock() = (generation, Logged::new());
        let restarted = wal.as_mut().map_or(Ok(()), |wal| wal.restart(generation));
        restarted.map_err(|error| self.explain(redb::Error::Io(error)))
    }
}

fn builder() -> redb::Builder {
    let mut builder = redb::Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

//! One database file, which holds a [write-ahead log](super::wal) and then the tables of redb: opening,
//! integrity check, reads and commits. Translates redb's errors and panics into
//! [`StorageError`].
//!
//! redb uses copy-on-write B-trees with one fsync per transaction, so it recovers from a power loss by
//! itself. Other damage is detected when the file is opened, by verifying the checksum of every page.
//!
//! A new database is created under a temporary name and renamed once it is complete. An empty file is
//! therefore reported as damaged, and never mistaken for a new database.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use redb::backends::FileBackend;
use redb::{
    DatabaseError, Durability, ReadTransaction, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition, TableError,
};

use super::error::StorageError;
use super::medium::SharedBackend;
use super::overlay::Overlay;
use super::wal::Changes;
use super::wal::{LOG_BYTES, Logged, Space, Wal};
use crate::support::private;

/// Version of the table format. Later formats must keep its row readable, so that this version can name them.
const FORMAT: u32 = 3;

/// Size of redb's page cache. Rows are read only once, when a node starts, so the default of 1 GiB is not
/// needed.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// Name of the table with facts about the file itself, such as its format version and its owner.
pub(super) const META: &str = "meta";
const FORMAT_KEY: &[u8] = b"format";
/// The key under which redb stores the generation of the write-ahead log that continues its tables.
const GENERATION_KEY: &[u8] = b"generation";

/// The first bytes of redb's part of the file. Before format 3, the file had no other part.
const REDB_MAGIC: [u8; 4] = *b"redb";

/// The rows of several tables, by table and key. Empty tables are left out.
pub(crate) type Tables = BTreeMap<String, BTreeMap<Bytes, Bytes>>;

pub(super) struct Database {
    redb: redb::Database,
    file: String,
    /// Locked during a commit. `None` in a file of an earlier format.
    wal: Mutex<Option<Wal>>,
    /// The generation of the write-ahead log, and the changes in it. They have their own lock, so that a read
    /// never waits for a commit.
    logged: Mutex<(u64, Logged)>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
    catch_unwind(AssertUnwindSafe(operation)).unwrap_or_else(|_| {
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

impl Database {
    /// Opens the file, or creates it. Also returns a handle to the underlying file, with which the database
    /// can be reopened after a full disk.
    pub(super) fn open(path: &Path) -> Result<(Self, SharedBackend), StorageError> {
        Self::make(path)?;
        Self::open_with(path, |file| Ok(SharedBackend::of_file(file)?))
    }

    /// Opens the database without modifying the file. Anything that redb writes is kept in memory.
    pub(super) fn inspect(path: &Path) -> Result<(Self, SharedBackend), StorageError> {
        Self::open_with(path, |file| Ok(SharedBackend::of(Box::new(Overlay::new(FileBackend::new(file)?)?))))
    }

    fn open_with(
        path: &Path,
        medium: fn(fs::File) -> Result<SharedBackend, redb::Error>,
    ) -> Result<(Self, SharedBackend), StorageError> {
        let file = path.display().to_string();
        let io = |error: std::io::Error| explain(&file, redb::Error::Io(error));
        // redb's locks need a file that is open for writing.
        let opened = private::open(path, fs::OpenOptions::new().read(true).write(true)).map_err(io)?;
        if opened.metadata().map_err(io)?.len() == 0 {
            return Err(StorageError::Damaged { file, reason: "it is empty".into() });
        }
        let medium = medium(opened).map_err(|error| explain(&file, error))?;
        Ok((Self::on(medium.clone(), file)?, medium))
    }

    /// Creates the file, unless it exists.
    pub(super) fn make(path: &Path) -> Result<(), StorageError> {
        let there = path.try_exists();
        let io = |error| explain(&path.display().to_string(), redb::Error::Io(error));
        if there.map_err(io)? { Ok(()) } else { Self::create(path) }
    }

    /// Creates a complete, empty database and only then renames it to its final name.
    fn create(path: &Path) -> Result<(), StorageError> {
        let file = path.display().to_string();
        let io = |error: std::io::Error| explain(&file, redb::Error::Io(error));
        let mut unfinished = path.as_os_str().to_owned();
        unfinished.push(".new");
        let unfinished = PathBuf::from(unfinished);
        // Remove the temporary file if an interrupted start left it behind. It holds no data.
        match fs::remove_file(&unfinished) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(io(error)),
            _ => {}
        }
        let made = private::open(&unfinished, fs::OpenOptions::new().read(true).write(true).create_new(true));
        let medium = SharedBackend::of_file(made.map_err(io)?).map_err(|error| explain(&file, error))?;
        drop(Self::on(medium, file.clone())?);
        fs::rename(&unfinished, path).map_err(io)?;
        super::sync_parent(path).map_err(io)
    }

    /// Opens the database that is stored in `medium`, a file or a simulated disk. If `medium` is empty,
    /// creates a new database in it.
    pub(super) fn on(medium: SharedBackend, file: String) -> Result<Self, StorageError> {
        let name = file.clone();
        guarded(&name, || {
            let io = |error| explain(&name, redb::Error::Io(error));
            let length = medium.len().map_err(io)?;
            let mut magic = [0; 4];
            if length > 0 {
                medium.read(0, &mut magic).map_err(io)?;
            }
            let has_wal = magic != REDB_MAGIC;
            if has_wal && (1..=LOG_BYTES).contains(&length) {
                return Err(StorageError::Damaged { file, reason: "it is too short".into() });
            }

            let opened = builder().create_with_backend(medium.after(if has_wal { LOG_BYTES } else { 0 }));
            let mut redb = opened.map_err(|error: DatabaseError| explain(&file, error))?;
            // A result of `false` is not an error: it means that redb rebuilt its allocator state, which
            // affects no row.
            redb.check_integrity().map_err(|error| explain(&file, error))?;

            let database = Self { redb, file, wal: Mutex::default(), logged: Mutex::default() };
            if has_wal {
                let generation = database.generation(&database.begin_read()?)?;
                let (wal, changes) = Wal::open(medium, generation).map_err(io)?;
                let mut logged = Logged::new();
                changes.iter().for_each(|changes| merge(&mut logged, changes));
                *locked(&database.wal) = Some(wal);
                *locked(&database.logged) = (generation, logged);
            }

            database.check_format()?;
            Ok(database)
        })
    }

    fn check_format(&self) -> Result<(), StorageError> {
        let meta = self.load(META)?;
        let format = meta.iter().find(|(key, _)| key[..] == *FORMAT_KEY).map(|(_, value)| value.clone());
        match format {
            Some(found) if found[..] == FORMAT.to_le_bytes() => Ok(()),
            Some(found) => Err(StorageError::OtherFormat {
                file: self.file.clone(),
                found: found[..]
                    .try_into()
                    .map_or_else(|_| "unknown".into(), |bytes| u32::from_le_bytes(bytes).to_string()),
                expected: FORMAT,
            }),
            None if meta.is_empty() && self.is_empty()? => {
                let format = Some(Bytes::copy_from_slice(&FORMAT.to_le_bytes()));
                let row = BTreeMap::from([(Bytes::from_static(FORMAT_KEY), format)]);
                self.commit_to_tables(&mut locked(&self.wal), &[&Changes::from([(META, row)])])
            }
            None => Err(StorageError::Damaged {
                file: self.file.clone(),
                reason: "it is a database of another program".into(),
            }),
        }
    }

    fn is_empty(&self) -> Result<bool, StorageError> {
        let reading = self.begin_read()?;
        Ok(reading.list_tables().map_err(|error| self.explain(error))?.next().is_none())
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
            let (generation, logged) = &*locked(&self.logged);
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
                    rows.insert(Bytes::copy_from_slice(key.value()), Bytes::copy_from_slice(value.value()));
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

    fn row(&self, reading: &ReadTransaction, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(table) = self.table(reading, table)? else { return Ok(None) };
        let value = table.get(key).map_err(|error| self.explain(error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn table(&self, reading: &ReadTransaction, name: &str) -> Result<Option<Table>, StorageError> {
        match reading.open_table(rows(name)) {
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            table => table.map(Some).map_err(|error| self.explain(error)),
        }
    }

    /// Commits all `changes` atomically, and blocks until they are on disk.
    pub(super) fn commit(&self, changes: &[&Changes], space: Space) -> Result<(), StorageError> {
        let mut wal = locked(&self.wal);
        let appended = wal.as_mut().map_or(Ok(false), |wal| wal.append(changes, space));
        if !appended.map_err(|error| self.explain(redb::Error::Io(error)))? {
            return self.commit_to_tables(&mut wal, changes);
        }
        let (_, logged) = &mut *locked(&self.logged);
        changes.iter().for_each(|changes| merge(logged, changes));
        Ok(())
    }

    /// Moves the write-ahead log's commits to redb. Damage to the last of them could not be told from a power
    /// failure, so a file should be closed with an empty log.
    pub(super) fn empty_wal(&self) -> Result<(), StorageError> {
        let mut wal = locked(&self.wal);
        if wal.as_ref().is_none_or(Wal::is_empty) { Ok(()) } else { self.commit_to_tables(&mut wal, &[]) }
    }

    /// Commits the content of the write-ahead log and then `changes`, in one transaction of redb.
    fn commit_to_tables(&self, wal: &mut Option<Wal>, changes: &[&Changes]) -> Result<(), StorageError> {
        let (generation, mut all) = locked(&self.logged).clone();
        let generation = generation.saturating_add(1);
        changes.iter().for_each(|changes| merge(&mut all, changes));
        let stored = Some(Bytes::copy_from_slice(&generation.to_le_bytes()));
        all.entry(META.into()).or_default().insert(Bytes::from_static(GENERATION_KEY), stored);

        guarded(&self.file, || {
            let mut writing = self.redb.begin_write().map_err(|error| self.explain(error))?;
            writing.set_durability(Durability::Immediate).map_err(|error| self.explain(error))?;
            for (table, changes) in &all {
                let mut table = writing.open_table(rows(table)).map_err(|error| self.explain(error))?;
                for (key, value) in changes {
                    let done = match value {
                        Some(value) => table.insert(&key[..], &value[..]).map(drop),
                        None => table.remove(&key[..]).map(drop),
                    };
                    done.map_err(|error| self.explain(error))?;
                }
            }
            writing.commit().map_err(|error| self.explain(error))
        })?;

        *locked(&self.logged) = (generation, Logged::new());
        wal.iter_mut().for_each(|wal| wal.restart(generation));
        Ok(())
    }
}

fn builder() -> redb::Builder {
    let mut builder = redb::Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

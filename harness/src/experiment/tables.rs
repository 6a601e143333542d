//! The CSV tables of an experiment. Each holds the rows of all trials, with the trial number in the first
//! column.
//!
//! A trial counts as recorded (committed) once its row in trials.csv is complete, so that row is written
//! last. If the controller is killed earlier, the trial's partial data is removed when the folder is
//! reopened.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use schema::exit::Usage;
use schema::files;
use schema::files::write_whole;

use crate::campaign::{Journal, complete_lines};

/// The table that lists the committed trials.
pub const TRIALS: &str = "trials.csv";
/// Per-run tables whose rows are collected into the experiment's tables.
const GATHERED: [&str; 7] = [
    "rounds.csv",
    "checkpoints.csv",
    "failovers.csv",
    "traffic.csv",
    "nodes.csv",
    "capture_totals.csv",
    "events.csv",
];
/// The first column of every table.
const KEY: &str = "trial";
/// Subfolder that holds the results folder of each trial.
const RAW: &str = "trials";

/// The CSV tables in an experiment's results folder, open for appending the rows of finished trials.
#[derive(Debug)]
pub struct Tables {
    dir: PathBuf,
    columns: Vec<String>,
    done: BTreeSet<u64>,
    /// Numbers of the recorded trials that failed.
    failed: BTreeSet<u64>,
    trials: Journal,
}

impl Tables {
    /// Creates the tables in the new folder `dir`. `columns` is the header of trials.csv.
    ///
    /// # Errors
    /// Fails if they cannot be written.
    pub fn create(dir: &Path, columns: Vec<String>) -> anyhow::Result<Self> {
        fs::create_dir(dir.join(RAW)).context("cannot create the trials folder")?;
        write_whole(dir, TRIALS, &line(&columns)?)?;
        Self::open(dir, columns)
    }

    /// Opens existing tables and removes the data of unfinished trials.
    ///
    /// # Errors
    /// Returns [`Usage`] if another process is writing to them or trials.csv has different columns. Also
    /// fails on I/O errors.
    pub fn open(dir: &Path, columns: Vec<String>) -> anyhow::Result<Self> {
        let (trials, text) = Journal::open(dir, TRIALS)?;
        let mut tables =
            Self { dir: dir.to_owned(), columns, done: BTreeSet::new(), failed: BTreeSet::new(), trials };
        tables.read_trials(&text)?;
        for name in GATHERED {
            files::decompress_table(dir, name)?;
            keep_rows(dir, name, &tables.done)?;
        }
        tables.remove_unfinished()?;
        Ok(tables)
    }

    fn read_trials(&mut self, text: &[u8]) -> anyhow::Result<()> {
        if !text.starts_with(&line(&self.columns)?) {
            let problem = "its trials.csv has the columns of another version of this program";
            let remedy = "use the program that wrote it, or start a new experiment";
            return Err(Usage::option("--resume", self.dir.display(), problem, remedy).into());
        }
        for (trial, row) in rows_of(&self.dir)? {
            self.insert(trial, &row);
        }
        Ok(())
    }

    /// Notes that trials.csv has `row` for `trial`.
    fn insert(&mut self, trial: u64, row: &[String]) {
        self.done.insert(trial);
        if !self.columns.iter().zip(row).any(|(column, value)| column == "outcome" && value == "completed") {
            self.failed.insert(trial);
        }
    }

    fn remove_unfinished(&self) -> anyhow::Result<()> {
        let raw = self.dir.join(RAW);
        let failed = || format!("cannot clear {}", raw.display());
        for entry in fs::read_dir(&raw).with_context(failed)? {
            let entry = entry.with_context(failed)?;
            let trial = entry.file_name().to_str().and_then(|name| name.parse().ok());
            if !trial.is_some_and(|trial| self.done.contains(&trial)) {
                fs::remove_dir_all(entry.path()).with_context(failed)?;
            }
        }
        Ok(())
    }

    /// Columns of trials.csv.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns the numbers of all recorded trials, including those that failed.
    #[must_use]
    pub fn done(&self) -> &BTreeSet<u64> {
        &self.done
    }

    /// Returns the numbers of the recorded trials that failed.
    #[must_use]
    pub fn failed(&self) -> &BTreeSet<u64> {
        &self.failed
    }

    /// Returns the subfolder that holds the full results of trial number `trial`.
    #[must_use]
    pub fn raw(&self, trial: u64) -> PathBuf {
        Self::raw_in(&self.dir, trial)
    }

    /// Returns the results folder of a trial of the experiment in `dir`.
    #[must_use]
    pub fn raw_in(dir: &Path, trial: u64) -> PathBuf {
        dir.join(RAW).join(trial.to_string())
    }

    /// Appends a finished trial's rows to the tables, then commits it by appending `row` to trials.csv.
    ///
    /// # Errors
    /// Fails on I/O errors, in which case the trial is not committed.
    pub fn commit(&mut self, trial: u64, row: &[String]) -> anyhow::Result<()> {
        for name in GATHERED {
            self.gather(trial, name).with_context(|| format!("cannot add trial {trial} to {name}"))?;
        }
        self.trials.append(&line(row)?)?;
        self.insert(trial, row);
        Ok(())
    }

    fn gather(&self, trial: u64, name: &str) -> anyhow::Result<()> {
        let text = match files::table(&self.raw(trial).join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            text => text?,
        };
        let mut reader = csv::ReaderBuilder::new().has_headers(false).from_reader(text.as_slice());
        let mut rows = reader.records();
        let Some(headers) = rows.next().transpose()? else { return Ok(()) };
        let path = self.dir.join(name);
        let headers = keyed(KEY, &headers)?;
        if !path.exists() {
            write_whole(&self.dir, name, &headers)?;
        }
        let mut gathered = Vec::new();
        for row in rows {
            gathered.extend(keyed(&trial.to_string(), &row?)?);
        }
        let mut file = OpenOptions::new().append(true).open(&path)?;
        file.write_all(&gathered)?;
        file.sync_data()?;
        Ok(())
    }
}

/// Reads trials.csv in `dir`, and returns each row with its trial number.
///
/// # Errors
/// If it cannot be read.
pub fn rows_of(dir: &Path) -> anyhow::Result<Vec<(u64, Vec<String>)>> {
    let path = dir.join(TRIALS);
    let text = files::table(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut reader = csv::Reader::from_reader(complete_lines(&text));
    let row = |row: csv::Result<csv::StringRecord>| {
        let row = row.with_context(|| format!("cannot parse {}", path.display()))?;
        let trial =
            trial_of(&row).with_context(|| format!("{} has a row without a trial", path.display()))?;
        Ok((trial, row.iter().map(str::to_owned).collect()))
    };
    reader.records().map(row).collect()
}

/// Rewrites the table `name` so that it keeps only the complete rows of the trials in `done`.
fn keep_rows(dir: &Path, name: &str, done: &BTreeSet<u64>) -> anyhow::Result<()> {
    let path = dir.join(name);
    let text = match files::table(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let mut reader = csv::ReaderBuilder::new().has_headers(false).from_reader(complete_lines(&text));
    let mut kept = Vec::new();
    for (index, row) in reader.records().enumerate() {
        let row = row.with_context(|| format!("cannot parse {}", path.display()))?;
        if index == 0 || trial_of(&row).is_some_and(|trial| done.contains(&trial)) {
            kept.extend(line(&row)?);
        }
    }
    if kept == text { Ok(()) } else { write_whole(dir, name, &kept) }
}

fn trial_of(row: &csv::StringRecord) -> Option<u64> {
    row.get(0)?.parse().ok()
}

fn keyed(key: &str, row: &csv::StringRecord) -> anyhow::Result<Vec<u8>> {
    line(std::iter::once(key).chain(row))
}

/// Encodes one CSV line. Line breaks in a field become spaces.
fn line<F: AsRef<str>>(fields: impl IntoIterator<Item = F>) -> anyhow::Result<Vec<u8>> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(fields.into_iter().map(|field| field.as_ref().replace(['\r', '\n'], " ")))?;
    Ok(writer.into_inner()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn columns() -> Vec<String> {
        ["trial", "outcome"].map(String::from).into()
    }

    fn finish(tables: &mut Tables, trial: u64, outcome: &str) {
        let raw = tables.raw(trial);
        fs::create_dir(&raw).unwrap();
        fs::write(raw.join("rounds.csv"), format!("round,digest\n1,a{trial}\n2,\"b,\"\n")).unwrap();
        tables.commit(trial, &[trial.to_string(), outcome.into()]).unwrap();
    }

    /// Reopens the tables, retrying while they are locked. If another test forks at the wrong moment, its
    /// child inherits the locked file and holds the lock until it calls exec.
    fn reopened(dir: &Path) -> Tables {
        loop {
            match Tables::open(dir, columns()) {
                Err(error) if error.to_string().contains("another process") => std::thread::yield_now(),
                opened => return opened.unwrap(),
            }
        }
    }

    fn read(dir: &Path, name: &str) -> String {
        fs::read_to_string(dir.join(name)).unwrap()
    }

    #[test]
    fn rows_of_all_trials_are_in_one_table() {
        let dir = tempfile::tempdir().unwrap();
        let mut tables = Tables::create(dir.path(), columns()).unwrap();
        finish(&mut tables, 1, "completed");
        finish(&mut tables, 3, "failed");
        assert_eq!(
            read(dir.path(), "rounds.csv"),
            "trial,round,digest\n1,1,a1\n1,2,\"b,\"\n3,1,a3\n3,2,\"b,\"\n"
        );
        assert_eq!(read(dir.path(), TRIALS), "trial,outcome\n1,completed\n3,failed\n");
        drop(tables);
        let tables = reopened(dir.path());
        assert_eq!((tables.done(), tables.failed()), (&BTreeSet::from([1, 3]), &BTreeSet::from([3])));
        let second = Tables::open(dir.path(), columns()).unwrap_err().to_string();
        assert!(second.contains("another process"), "{second}");
    }

    #[test]
    fn an_experiment_with_compressed_tables_can_be_resumed() {
        let dir = tempfile::tempdir().unwrap();
        finish(&mut Tables::create(dir.path(), columns()).unwrap(), 1, "completed");
        for name in [TRIALS, "rounds.csv"] {
            files::compress_table(dir.path(), name).unwrap();
        }
        finish(&mut reopened(dir.path()), 2, "completed");
        assert_eq!(read(dir.path(), TRIALS), "trial,outcome\n1,completed\n2,completed\n");
        assert_eq!(read(dir.path(), "rounds.csv").lines().count(), 5);
        assert!(!dir.path().join("rounds.csv.gz").exists());
    }

    #[test]
    fn uncommitted_data_is_removed_on_reopening() {
        for cut in 0.."2,completed\n".len() {
            let dir = tempfile::tempdir().unwrap();
            let mut tables = Tables::create(dir.path(), columns()).unwrap();
            finish(&mut tables, 1, "completed");
            let (before, rounds) = (read(dir.path(), TRIALS), read(dir.path(), "rounds.csv"));
            finish(&mut tables, 2, "completed");
            drop(tables);
            fs::write(dir.path().join(TRIALS), format!("{before}{}", &"2,completed\n"[..cut])).unwrap();
            let whole = read(dir.path(), "rounds.csv");
            fs::write(dir.path().join("rounds.csv"), &whole[..whole.len() - cut.min(3)]).unwrap();
            let mut tables = reopened(dir.path());
            assert_eq!(tables.done(), &BTreeSet::from([1]));
            assert_eq!((read(dir.path(), TRIALS), read(dir.path(), "rounds.csv")), (before, rounds));
            assert!(tables.raw(1).exists() && !tables.raw(2).exists());
            finish(&mut tables, 2, "completed");
            assert_eq!(read(dir.path(), "rounds.csv"), whole);
        }
    }

    #[test]
    fn other_columns_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(Tables::create(dir.path(), columns()).unwrap());
        let mut other = Tables { columns: vec!["trial".into()], ..reopened(dir.path()) };
        let error = other.read_trials(read(dir.path(), TRIALS).as_bytes()).unwrap_err().to_string();
        assert!(error.contains("another version"), "{error}");
    }
}

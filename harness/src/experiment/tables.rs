//! The CSV tables of an experiment. Each holds the rows of all trials, with the trial number in the first
//! column.
//!
//! A trial counts as recorded (committed) once its row in trials.csv is complete, so that row is written
//! last. If the controller is killed earlier, the trial's partial data is removed when the folder is
//! reopened.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use files::write_whole;
use schema::exit::Usage;
use schema::experiment::{TRIALS, TrialOutcome, TrialRow};
use schema::rows::Row as _;

use super::journal::{Journal, complete_lines};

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
/// How the folder of a running trial begins. It lies among those of the finished ones.
pub(super) const SCRATCH_PREFIX: &str = ".tmp";
/// The first column of every table.
const KEY: &str = "trial";
/// The columns of trials.csv that a table of version 0.1.0 lacks.
const ADDED_COLUMNS: [&str; 2] = ["needless_elections", "synthetic_data"];
/// Subfolder that holds the results folder of each trial.
pub(super) const RAW: &str = "trials";

/// The CSV tables in an experiment's results folder, open for appending the rows of finished trials.
#[derive(Debug)]
pub struct Tables {
    dir: PathBuf,
    outcomes: BTreeMap<u64, TrialOutcome>,
    trials: Journal,
    /// The columns of trials.csv.
    columns: Vec<&'static str>,
}

impl Tables {
    /// Creates the tables in the new folder `dir`.
    ///
    /// # Errors
    /// Fails if they cannot be written.
    pub fn create(dir: &Path) -> anyhow::Result<Self> {
        write_whole(dir, TRIALS, &line(TrialRow::header())?)?;
        Self::open(dir)
    }

    /// Opens existing tables and removes the data of unfinished trials.
    ///
    /// # Errors
    /// Returns [`Usage`] if another process is writing to them or another program has saved them. Also
    /// fails on I/O errors.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        // Check first, because what looks like the rest of an unfinished trial is removed below.
        let mut columns = Vec::from_iter(TrialRow::header());
        if check_header(dir, TRIALS, &line(&columns)?).is_err() {
            columns.retain(|column| !ADDED_COLUMNS.contains(column));
            check_header(dir, TRIALS, &line(&columns)?)?;
        }
        for name in GATHERED.iter().filter(|name| files::has_table(&dir.join(name))) {
            check_header(dir, name, format!("{KEY},").as_bytes())?;
        }

        let trials = Journal::open(dir, TRIALS)?;
        let outcomes = rows_of(dir)?.iter().map(|row| (row.trial, row.outcome)).collect();
        let tables = Self { dir: dir.to_owned(), outcomes, trials, columns };
        for name in GATHERED {
            files::decompress_table(dir, name)?;
            keep_rows(dir, name, &tables.outcomes)?;
        }
        tables.remove_unfinished()?;
        Ok(tables)
    }

    fn remove_unfinished(&self) -> anyhow::Result<()> {
        let raw = self.dir.join(RAW);
        let failed = || format!("cannot clear {}", raw.display());
        fs::create_dir_all(&raw).with_context(failed)?;
        for entry in fs::read_dir(&raw).with_context(failed)? {
            let entry = entry.with_context(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_unfinished = name
                .parse()
                .is_ok_and(|trial: u64| trial.to_string() == name && !self.outcomes.contains_key(&trial));
            if is_unfinished || name.starts_with(SCRATCH_PREFIX) {
                fs::remove_dir_all(entry.path()).with_context(failed)?;
            }
        }
        Ok(())
    }

    /// Returns the outcomes of the recorded trials, by their numbers.
    #[must_use]
    pub fn outcomes(&self) -> &BTreeMap<u64, TrialOutcome> {
        &self.outcomes
    }

    /// Appends a finished trial's rows to the tables, then commits it by appending `row` to trials.csv.
    ///
    /// # Errors
    /// Fails on I/O errors, in which case the trial is not committed.
    pub fn commit(&mut self, row: &TrialRow) -> anyhow::Result<()> {
        let trial = row.trial;
        for name in GATHERED {
            self.gather(trial, name).with_context(|| format!("cannot add trial {trial} to {name}"))?;
        }

        let mut writer = csv::WriterBuilder::new().has_headers(false).from_writer(Vec::new());
        writer.serialize(row)?;
        let encoded = writer.into_inner()?;
        let mut fields = csv::StringRecord::new();
        csv::ReaderBuilder::new()
            .has_headers(false)
            .from_reader(encoded.as_slice())
            .read_record(&mut fields)?;

        let named = TrialRow::header().into_iter().zip(&fields);
        let kept = named.filter(|(column, _)| self.columns.contains(column));
        self.trials.append(&line(kept.map(|(_, field)| field))?)?;
        self.outcomes.insert(trial, row.outcome);
        Ok(())
    }

    fn gather(&self, trial: u64, name: &str) -> anyhow::Result<()> {
        let text = match files::table(&trial_dir(&self.dir, trial).join(name)) {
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

/// Returns the results folder of one trial of the experiment in `dir`.
pub(super) fn trial_dir(dir: &Path, trial: u64) -> PathBuf {
    dir.join(RAW).join(trial.to_string())
}

/// Checks that the table `name` begins with `start`, and has whole lines, as this program writes it.
fn check_header(dir: &Path, name: &str, start: &[u8]) -> anyhow::Result<()> {
    let path = dir.join(name);
    let text = files::table(&path).with_context(|| format!("cannot read {}", path.display()))?;
    if complete_lines(&text).starts_with(start) {
        return Ok(());
    }

    let problem = format!("its {name} was saved by a spreadsheet or by another version of this program");
    let remedy = "restore the file, use the program that wrote it, or start a new experiment";
    Err(Usage::option("experiment", dir.display(), problem, remedy).into())
}

/// Reads the complete rows of trials.csv in `dir`.
pub(super) fn rows_of(dir: &Path) -> anyhow::Result<Vec<TrialRow>> {
    let path = dir.join(TRIALS);
    let text = files::table(&path).with_context(|| format!("cannot read {}", path.display()))?;
    // Only a table that a crash has cut off lacks the end of its last line.
    let text = Some(complete_lines(&text)).filter(|lines| !lines.is_empty()).unwrap_or(&text);
    let rows = schema::table::parse(text);
    Ok(rows.map_err(|problem| Usage(format!("{}: {problem}; restore the file", path.display())))?)
}

/// Rewrites the table `name` so that it keeps only the complete rows of the trials in `done`.
fn keep_rows(dir: &Path, name: &str, done: &BTreeMap<u64, TrialOutcome>) -> anyhow::Result<()> {
    let path = dir.join(name);
    let text = match files::table(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let mut reader = csv::ReaderBuilder::new().has_headers(false).from_reader(complete_lines(&text));
    let mut kept = Vec::new();
    for (index, row) in reader.records().enumerate() {
        let row = row.with_context(|| format!("cannot parse {}", path.display()))?;
        if index == 0 || trial_of(&row).is_some_and(|trial| done.contains_key(&trial)) {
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
    use schema::experiment::TrialOutcome::{Completed, Failed};

    use super::*;

    fn finish(tables: &mut Tables, trial: u64, outcome: TrialOutcome) {
        let raw = trial_dir(&tables.dir, trial);
        fs::create_dir(&raw).unwrap();
        fs::write(raw.join("rounds.csv"), format!("round,digest\n1,a{trial}\n2,\"b,\"\n")).unwrap();
        tables.commit(&TrialRow { trial, outcome, ..TrialRow::default() }).unwrap();
    }

    /// Reopens the tables, retrying while they are locked. If another test forks at the wrong moment, its
    /// child inherits the locked file and holds the lock until it calls exec.
    fn reopened(dir: &Path) -> Tables {
        loop {
            match Tables::open(dir) {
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
        let mut tables = Tables::create(dir.path()).unwrap();
        finish(&mut tables, 1, Completed);
        finish(&mut tables, 3, Failed);
        assert_eq!(
            read(dir.path(), "rounds.csv"),
            "trial,round,digest\n1,1,a1\n1,2,\"b,\"\n3,1,a3\n3,2,\"b,\"\n"
        );
        drop(tables);
        let tables = reopened(dir.path());
        assert_eq!(tables.outcomes(), &[(1, Completed), (3, Failed)].into());
        let second = Tables::open(dir.path()).unwrap_err().to_string();
        assert!(second.contains("another process"), "{second}");
    }

    #[test]
    fn an_experiment_with_compressed_tables_can_be_resumed() {
        let dir = tempfile::tempdir().unwrap();
        finish(&mut Tables::create(dir.path()).unwrap(), 1, Completed);
        for name in [TRIALS, "rounds.csv"] {
            assert!(
                std::process::Command::new("gzip").arg(dir.path().join(name)).status().unwrap().success()
            );
        }
        finish(&mut reopened(dir.path()), 2, Completed);
        assert_eq!(rows_of(dir.path()).unwrap().len(), 2);
        assert_eq!(read(dir.path(), "rounds.csv").lines().count(), 5);
        assert!(!dir.path().join("rounds.csv.gz").exists());
    }

    #[test]
    fn uncommitted_data_is_removed_on_reopening() {
        for cut in 0..TrialRow::COLUMNS.len() {
            let dir = tempfile::tempdir().unwrap();
            let mut tables = Tables::create(dir.path()).unwrap();
            finish(&mut tables, 1, Completed);
            let before = read(dir.path(), TRIALS);
            let rounds = read(dir.path(), "rounds.csv");
            finish(&mut tables, 2, Completed);
            drop(tables);
            fs::write(dir.path().join(TRIALS), &read(dir.path(), TRIALS)[..before.len() + cut]).unwrap();
            let whole = read(dir.path(), "rounds.csv");
            fs::write(dir.path().join("rounds.csv"), &whole[..whole.len() - cut.min(3)]).unwrap();
            let mut tables = reopened(dir.path());
            assert_eq!(tables.outcomes(), &[(1, Completed)].into());
            assert_eq!((read(dir.path(), TRIALS), read(dir.path(), "rounds.csv")), (before, rounds));
            assert!(trial_dir(&tables.dir, 1).exists() && !trial_dir(&tables.dir, 2).exists());
            finish(&mut tables, 2, Completed);
            assert_eq!(read(dir.path(), "rounds.csv"), whole);
        }
    }

    #[test]
    fn reopening_removes_only_the_folders_of_unfinished_trials() {
        let dir = tempfile::tempdir().unwrap();
        finish(&mut Tables::create(dir.path()).unwrap(), 1, Completed);
        let raw = dir.path().join(RAW);
        let names = ["2", ".tmpAb12Cd", "plots", "1 copy", "02"];
        for name in names {
            fs::create_dir(raw.join(name)).unwrap();
        }

        reopened(dir.path());
        assert_eq!(names.map(|name| raw.join(name).exists()), [false, false, true, true, true]);
    }

    #[test]
    fn a_table_that_a_spreadsheet_has_saved_is_refused_and_not_emptied() {
        for (name, old, new) in [(TRIALS, "\n", "\r"), ("rounds.csv", "\n", "\r"), ("rounds.csv", ",", ";")] {
            let dir = tempfile::tempdir().unwrap();
            finish(&mut Tables::create(dir.path()).unwrap(), 1, Completed);
            let saved = read(dir.path(), name).replace(old, new);
            fs::write(dir.path().join(name), &saved).unwrap();

            let error = Tables::open(dir.path()).unwrap_err().to_string();
            assert!(error.contains(&format!("its {name} was saved by a spreadsheet")), "{error}");
            assert_eq!(read(dir.path(), name), saved);
        }
    }

    #[test]
    fn a_table_of_the_first_release_is_continued_with_its_own_columns() {
        let dir = tempfile::tempdir().unwrap();
        let columns = TrialRow::header().into_iter().filter(|column| !ADDED_COLUMNS.contains(column));
        write_whole(dir.path(), TRIALS, &line(columns).unwrap()).unwrap();

        let row = TrialRow { trial: 9, target_accuracy: Some(0.5), ..TrialRow::default() };
        Tables::open(dir.path())
            .unwrap()
            .commit(&TrialRow { synthetic_data: Some(true), ..row.clone() })
            .unwrap();
        assert_eq!(rows_of(dir.path()).unwrap(), [row]);
    }

    #[test]
    fn other_columns_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(TRIALS), "trial,outcome\n").unwrap();
        let error = Tables::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("another version"), "{error}");
    }
}

//! Merges the parts of an experiment from several machines into one folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use controller::data::Dataset;
use controller::host::machine::Program;
use report::load;
use schema::exit::Usage;
use schema::experiment::{Definition, ResolvedCell, TrialOutcome, TrialRow};

use super::manifest::{Manifest, Source};
use super::recorder::Recorder;
use super::tables::{rows_of, trial_dir};

/// A results folder that holds some of the trials of an experiment.
#[derive(Debug)]
pub(crate) struct Folder {
    dir: PathBuf,
    pub(crate) manifest: Manifest,
    pub(crate) definition: Definition,
    pub(crate) resolved: Vec<ResolvedCell>,
    rows: Vec<TrialRow>,
}

impl Folder {
    fn read(dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            dir: dir.into(),
            manifest: Manifest::read(dir)?,
            definition: load::definition(dir)?,
            resolved: load::resolved(dir)?,
            rows: rows_of(dir)?,
        })
    }

    fn check_matches(&self, first: &Self) -> Result<(), Usage> {
        let first_dir = first.dir.display();
        if first.definition != self.definition {
            let problem = format!("its experiment.toml differs from that of {first_dir}");
            return Err(self.refuse(&problem, "merge parts of one experiment, with the same --set"));
        }
        if !is_same_build(&first.manifest.program, &self.manifest.program) {
            let problem = format!("it was written by a different build than {first_dir}");
            return Err(self.refuse(&problem, "run all parts with the same program"));
        }
        if let Some(change) = ResolvedCell::first_change(&self.resolved, &first.resolved) {
            let problem = format!("it had other inputs than {first_dir}: {change}");
            return Err(self.refuse(&problem, "run all parts with the same files"));
        }
        Ok(())
    }

    /// Returns whether `other` is another attempt at the same part that got further, or as far but later.
    fn is_superseded_by(&self, other: &Self) -> bool {
        let rank =
            |folder: &Self| (folder.rows.len(), folder.manifest.started_utc.clone(), folder.dir.clone());
        self.manifest.part.is_some() && self.manifest.part == other.manifest.part && rank(self) < rank(other)
    }

    fn refuse(&self, problem: &str, remedy: &str) -> Usage {
        Usage(format!("{}: {problem}; {remedy}", self.dir.display()))
    }
}

fn is_same_build(a: &Program, b: &Program) -> bool {
    a.version == b.version
        && a.protocols == b.protocols
        && a.git_revision == b.git_revision
        && a.debug_build == b.debug_build
}

/// The folders to merge: at least one, all of the same experiment and build, with no trial in common.
#[derive(Debug)]
pub(crate) struct Parts {
    folders: Vec<Folder>,
    /// The folders that are left out, because their part was run again, as by a scheduler that requeues a task.
    pub(crate) superseded: Vec<PathBuf>,
}

impl Parts {
    /// Reads `dirs`. Fails if one does not match the others.
    pub(crate) fn read(dirs: &[PathBuf]) -> anyhow::Result<Self> {
        let mut folders = dirs.iter().map(|dir| Folder::read(dir)).collect::<anyhow::Result<Vec<_>>>()?;
        let first = folders.first().context("no folder was named")?;
        folders.iter().try_for_each(|folder| folder.check_matches(first))?;

        // Attempts are not combined, because the trials of a repetition must come from one machine.
        let is_superseded = |folder: &&Folder| folders.iter().any(|other| folder.is_superseded_by(other));
        let superseded: Vec<_> =
            folders.iter().filter(is_superseded).map(|folder| folder.dir.clone()).collect();
        folders.retain(|folder| !superseded.contains(&folder.dir));

        let mut dirs_by_trial = BTreeMap::new();
        for folder in &folders {
            for row in &folder.rows {
                if let Some(other) = dirs_by_trial.insert(row.trial, &folder.dir) {
                    let problem = format!("trial {} is in {}, too", row.trial, other.display());
                    return Err(folder.refuse(&problem, "name each part once").into());
                }
            }
        }
        Ok(Self { folders, superseded })
    }

    pub(crate) fn first(&self) -> &Folder {
        &self.folders[0]
    }

    pub(crate) fn datasets(&self) -> BTreeSet<Dataset> {
        self.folders.iter().flat_map(|folder| folder.manifest.datasets.iter().copied()).collect()
    }

    pub(crate) fn sources(&self) -> Vec<Source> {
        let source = |Folder { dir, manifest, rows, .. }: &Folder| Source {
            folder: dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            part: manifest.part,
            machine: manifest.machine.clone(),
            program: manifest.program.clone(),
            trials: rows.iter().map(|row| row.trial).collect(),
        };
        self.folders.iter().map(source).collect()
    }

    /// Records every trial in `recorder`, in order.
    pub(crate) fn copy_to(&self, recorder: &mut Recorder) -> anyhow::Result<()> {
        let mut trials = Vec::new();
        for folder in &self.folders {
            trials.extend(folder.rows.iter().map(|row| (folder, row)));
        }
        trials.sort_by_key(|(_, row)| row.trial);

        for (folder, row) in trials {
            if folder.definition.details && row.outcome != TrialOutcome::Error {
                let from = trial_dir(&folder.dir, row.trial);
                let to = trial_dir(&recorder.dir, row.trial);
                copy(&from, &to)
                    .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
            }
            recorder.record(row)?;
        }
        Ok(())
    }
}

/// Copies a folder recursively.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

//! Merges the parts of an experiment from several machines into one folder.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use runner::host::machine::Program;
use schema::exit::Usage;

use super::manifest::{Manifest, Source};
use super::tables::{Tables, rows_of};

/// The results folders to merge. Each folder holds some of the trials of the same experiment.
#[derive(Debug)]
pub(crate) struct Parts {
    manifests: Vec<(PathBuf, Manifest)>,
    /// For each trial number: the results folder that holds the trial, and the trial's row in trials.csv.
    trials: BTreeMap<u64, (PathBuf, Vec<String>)>,
}

impl Parts {
    /// Reads `dirs` and checks that they come from the same experiment and the same build.
    ///
    /// # Errors
    /// Fails if a folder does not match the others. The error names the folder and the mismatch.
    pub(crate) fn read(dirs: &[PathBuf]) -> anyhow::Result<Self> {
        let mut parts = Self { manifests: Vec::new(), trials: BTreeMap::new() };
        for dir in dirs {
            parts.add(dir)?;
        }
        Ok(parts)
    }

    fn add(&mut self, dir: &Path) -> anyhow::Result<()> {
        let manifest = Manifest::read(dir)?;
        let refuse = |problem: String, remedy: &str| Usage(format!("{}: {problem}; {remedy}", dir.display()));
        if let Some((first_dir, first)) = self.manifests.first() {
            let first_dir = first_dir.display();
            if first.definition != manifest.definition {
                let problem = format!("its experiment.toml differs from that of {first_dir}");
                return Err(refuse(problem, "merge parts of one experiment, with the same --set").into());
            }
            let build = |program: &Program| {
                (program.version.clone(), program.git_revision.clone(), program.debug_build)
            };
            if build(&first.program) != build(&manifest.program) {
                let problem = format!("it was written by a different build than {first_dir}");
                return Err(refuse(problem, "run all parts with the same program").into());
            }
        }
        for (trial, row) in rows_of(dir)? {
            if let Some((other, _)) = self.trials.insert(trial, (dir.to_owned(), row)) {
                let problem = format!("trial {trial} is in {}, too", other.display());
                return Err(refuse(problem, "name each part once").into());
            }
        }
        self.manifests.push((dir.to_owned(), manifest));
        Ok(())
    }

    /// Returns the manifest of the first part.
    #[must_use]
    pub(crate) fn first(&self) -> Option<&Manifest> {
        self.manifests.first().map(|(_, manifest)| manifest)
    }

    #[must_use]
    pub(crate) fn sources(&self) -> Vec<Source> {
        let trials = |dir: &Path| {
            self.trials.iter().filter(|(_, (of, _))| of == dir).map(|(trial, _)| *trial).collect()
        };
        let source = |(dir, manifest): &(PathBuf, Manifest)| Source {
            folder: dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            part: manifest.part,
            machine: manifest.machine.clone(),
            program: manifest.program.clone(),
            trials: trials(dir),
        };
        self.manifests.iter().map(source).collect()
    }

    /// Copies every trial into `tables`, in order.
    ///
    /// # Errors
    /// If something cannot be read or written.
    pub(crate) fn copy_to(&self, tables: &mut Tables) -> anyhow::Result<()> {
        for (trial, (dir, row)) in &self.trials {
            let (from, to) = (Tables::raw_in(dir, *trial), tables.raw(*trial));
            copy(&from, &to)
                .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
            tables.commit(*trial, row)?;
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

//! Reads the manifest and the tables of one results folder.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use schema::exit::Usage;
use schema::experiment::TRIALS;
use schema::results::{LAYOUT, PROTOCOLS};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::study::{Provenance, Trial};

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const SUMMARY: &str = "summary.json";
pub(super) const ELECTIONS: &str = "elections.csv";
const RESTORE: &str = "restore the file, or measure again";

/// What kind of results a folder holds, as its manifest says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Run,
    Experiment,
    Election,
}

/// Why a folder has no results.
pub(super) struct Lacking {
    pub(super) problem: &'static str,
    pub(super) remedy: &'static str,
}

/// A folder whose manifest has been read.
#[derive(Debug)]
pub(super) struct Folder {
    pub(super) dir: PathBuf,
    pub(super) kind: Kind,
    pub(super) manifest: Value,
}

/// The first column of an experiment's tables. The tables of a single run do not have it.
#[derive(Deserialize)]
struct Key {
    trial: Option<u64>,
}

impl Folder {
    /// Reads the manifest in `dir`. The inner error is a reason to skip the folder.
    pub(super) fn open(dir: &Path) -> Result<Result<Self, Lacking>, Usage> {
        if !dir.join(MANIFEST).exists() {
            let problem = "is not a results folder (no manifest.json) and contains none";
            let remedy = "name a folder made by `harness run`, `harness experiment` or `harness election`";
            // A path that does not exist is probably a typo, so do not skip it.
            return if dir.exists() {
                Ok(Err(Lacking { problem, remedy }))
            } else {
                Err(refuse(dir, problem, remedy))
            };
        }

        files::check_self_contained(dir).map_err(Usage)?;
        let manifest = read_json(dir, MANIFEST)?;
        if manifest["layout"] != LAYOUT {
            let problem =
                format!("uses layout {}, but this program reads layout {LAYOUT}", manifest["layout"]);
            return Err(refuse(dir, problem, "use the program that made it"));
        }
        let Ok(kind) = Kind::deserialize(&manifest["kind"]) else {
            let problem = format!("has the unknown kind {}", manifest["kind"]);
            return Err(refuse(dir, problem, "name a run, an experiment or an election"));
        };

        let folder = Self { dir: dir.to_owned(), kind, manifest };
        Ok(folder.lacking().map_or(Ok(folder), Err))
    }

    /// Returns why the folder has no results, if the controller stopped before writing them.
    fn lacking(&self) -> Option<Lacking> {
        match self.kind {
            Kind::Run if !self.dir.join(SUMMARY).exists() => Some(Lacking {
                problem: "holds an unfinished run (it has no summary.json)",
                remedy: "wait for it to finish, or run it again",
            }),
            Kind::Experiment if self.is_empty(TRIALS) => Some(Lacking {
                problem: "is empty (trials.csv has no trial)",
                remedy: "run the experiment first",
            }),
            Kind::Election if self.is_empty(ELECTIONS) => Some(Lacking {
                problem: "is empty (elections.csv has no election)",
                remedy: "run `harness election` first",
            }),
            _ => None,
        }
    }

    /// An unreadable table does not count as empty, so that reading it reports the real error.
    fn is_empty(&self, table: &str) -> bool {
        match files::table(&self.dir.join(table)) {
            Ok(text) => !text.trim_ascii().iter().any(|byte| b"\r\n".contains(byte)),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    pub(super) fn provenance(&self) -> Provenance {
        let manifest = &self.manifest;
        let machine = match manifest["parts"].as_array() {
            Some(parts) if !parts.is_empty() => {
                parts.iter().map(describe_part).collect::<Vec<_>>().join("; ")
            }
            _ => describe_machine(&manifest["machine"]),
        };

        let started_utc = text(&manifest["started_utc"]);
        Provenance {
            folder: folder_name(&self.dir),
            command: text(&manifest["command"]).into(),
            started_utc: (!started_utc.starts_with("1970-")).then(|| started_utc.into()),
            program: describe_program(&manifest["program"]),
            machine,
            debug_build: manifest["program"]["debug_build"] == true,
            is_outdated: manifest["program"]["protocols"] != PROTOCOLS,
            is_incomplete: manifest["trials_finished"].as_u64() < manifest["trials"].as_u64(),
        }
    }

    pub(super) fn rows<T: DeserializeOwned>(&self, table: &str) -> Result<Vec<T>, Usage> {
        let file = self.dir.join(table);
        let text = files::table(&file).map_err(|error| damaged(&self.dir, table, error))?;

        schema::table::parse(&text)
            .map_err(|problem| Usage(format!("{}: {problem}; {RESTORE}", file.display())))
    }

    /// Adds the rows of the other tables to `trials`, which are ordered by number.
    pub(super) fn add_details(&self, trials: &mut [Trial]) -> Result<(), Usage> {
        // A missing table would be misread as an empty one. If no trial completed, it may never have existed.
        let has_run = self.kind == Kind::Run || trials.iter().any(|trial| trial.row.is_completed());
        for table in ["rounds.csv", "checkpoints.csv"] {
            if has_run && !files::has_table(&self.dir.join(table)) {
                return Err(refuse(&self.dir, format!("has no {table}"), RESTORE));
            }
        }

        // Version 0.1.0 recorded this only in each trial's own summary.
        for Trial { row, .. } in trials.iter_mut().filter(|trial| trial.row.accuracy.is_some()) {
            let summary = || read_json(&self.dir.join(format!("trials/{}", row.trial)), SUMMARY).ok();
            row.synthetic_data = row.synthetic_data.or_else(|| summary()?["synthetic_data"].as_bool());
        }

        self.distribute("rounds.csv", trials, |trial| &mut trial.rounds)?;
        self.distribute("checkpoints.csv", trials, |trial| &mut trial.checkpoints)?;
        self.distribute("failovers.csv", trials, |trial| &mut trial.failovers)?;
        self.distribute("capture_totals.csv", trials, |trial| &mut trial.captures)?;
        self.distribute("nodes.csv", trials, |trial| &mut trial.nodes)
    }

    /// Appends each row of `table` to the `list` of its trial. Ignores the rows of unfinished trials.
    fn distribute<T: DeserializeOwned>(
        &self,
        table: &str,
        trials: &mut [Trial],
        list: fn(&mut Trial) -> &mut Vec<T>,
    ) -> Result<(), Usage> {
        if !files::has_table(&self.dir.join(table)) {
            return Ok(());
        }

        for (key, row) in self.rows::<Key>(table)?.into_iter().zip(self.rows(table)?) {
            let index = match key.trial {
                Some(number) => trials.binary_search_by_key(&number, |trial| trial.row.trial).ok(),
                None => Some(0),
            };
            if let Some(trial) = index.and_then(|index| trials.get_mut(index)) {
                list(trial).push(row);
            }
        }
        Ok(())
    }
}

pub(super) fn is_run(dir: &Path) -> bool {
    dir.join(MANIFEST).is_file() && read_json(dir, MANIFEST).is_ok_and(|manifest| manifest["kind"] == "run")
}

pub(super) fn read_json(dir: &Path, name: &str) -> Result<Value, Usage> {
    let text = common::text::read(&dir.join(name)).map_err(|error| damaged(dir, name, error))?;
    serde_json::from_str(&text).map_err(|error| damaged(dir, name, error))
}

fn damaged(dir: &Path, name: &str, error: impl Display) -> Usage {
    refuse(dir, format!("has a damaged {name} ({error})"), RESTORE)
}

pub(super) fn refuse(dir: &Path, problem: impl Display, remedy: &str) -> Usage {
    Usage(format!("{} {problem}; {remedy}", dir.display()))
}

/// Returns the last two components of `dir`, such as `<experiment>/<time>-<host>`. They identify the results
/// independently of where they are stored.
pub(super) fn folder_name(dir: &Path) -> String {
    let parts: Vec<_> = dir.iter().map(|part| part.to_string_lossy()).collect();
    parts[parts.len().saturating_sub(2)..].join("/")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("unknown")
}

fn describe_program(program: &Value) -> String {
    let changes = if program["git_dirty"] == true { " with uncommitted changes" } else { "" };
    format!("harness {}, revision {:.12}{changes}", text(&program["version"]), text(&program["git_revision"]))
}

fn describe_machine(machine: &Value) -> String {
    let kernel: Vec<&str> = text(&machine["kernel"]).split(' ').take(2).collect();
    format!("{} cores of {}, {}", machine["cpu_cores"], text(&machine["cpu_model"]), kernel.join(" "))
}

/// Describes one part of a merged experiment.
fn describe_part(part: &Value) -> String {
    let machine = &part["machine"];
    let trials = part["trials"].as_array().map_or(0, Vec::len);
    format!("{} ({}) ran {trials} trials", text(&machine["host"]), describe_machine(machine))
}

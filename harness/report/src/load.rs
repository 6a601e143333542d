//! Loads the results folders of runs, experiments and elections into a [`Study`]. A folder that cannot be
//! reported is rejected here, with its name and a remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use schema::exit::Usage;
use schema::files;
use schema::plan;
use schema::results::{LAYOUT, PROTOCOLS, figures_of};
use schema::rows::Election;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cell;
use super::study::{Elections, Experiment, Provenance, Study, Trial};
use crate::map::{self, Map};

/// Results of `harness run` are reported together as one experiment, which gets this name.
pub const RUNS: &str = "runs";
/// How many levels below a given folder to search for results folders. With two levels, the user can give
/// `results` to include every `results/<experiment>/<time>-<host>`.
const DEPTH: u32 = 2;

/// What kind of results a folder holds, as its manifest says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Run,
    Experiment,
    Election,
    Map,
}

/// Why a folder has no results, and the remedy.
struct Lacking {
    problem: &'static str,
    remedy: String,
}

/// A folder whose manifest has been read.
#[derive(Debug)]
struct Folder {
    dir: PathBuf,
    kind: Kind,
    manifest: Value,
}

/// Loads the results folders in `dirs`.
///
/// Folders from `harness run` are combined into one experiment. They must come from the same build and
/// machine, and cannot be mixed with folders from `harness experiment`. A folder without results, such as
/// that of a killed run, is skipped; it is an error only if no folder has results.
///
/// # Errors
/// Returns [`Usage`] if a folder cannot be reported, alone or together with the others. Also fails on I/O
/// errors.
pub fn read(dirs: &[PathBuf]) -> anyhow::Result<Study> {
    let dirs: Vec<PathBuf> = dirs.iter().flat_map(|dir| results_in(dir)).collect();
    let mut seen = BTreeSet::new();
    let (mut folders, mut bare) = (Vec::new(), Vec::new());
    for dir in &dirs {
        let folder = Folder::open(dir)?;
        if !seen.insert(fs::canonicalize(dir).unwrap_or_else(|_| dir.clone())) {
            return Err(refuse(dir, "is named twice", "name each folder once"));
        }
        match folder {
            Ok(folder) => folders.push(folder),
            Err(lacking) => bare.push((dir, lacking)),
        }
    }
    if let (true, Some((dir, Lacking { problem, remedy }))) = (folders.is_empty(), bare.first()) {
        return Err(refuse(dir, problem, remedy));
    }
    let of_kind = |kind| folders.iter().filter(move |folder: &&Folder| folder.kind == kind);
    if let (Some(run), Some(experiment)) = (of_kind(Kind::Run).next(), of_kind(Kind::Experiment).next()) {
        let problem = format!("is a single run, but {} is an experiment", experiment.dir.display());
        return Err(refuse(&run.dir, problem, "report them separately"));
    }
    let left_out = bare.into_iter().map(|(dir, lacking)| (folder_name(dir), lacking.problem));
    let mut study = Study { left_out: left_out.collect(), ..Study::default() };
    for folder in of_kind(Kind::Experiment) {
        let mut experiment = folder.experiment()?;
        // Figure files are named after their experiment, so names must be unique.
        let names = || study.experiments.iter().chain(&study.key_value).map(|known| &known.name);
        if names().any(|name| *name == experiment.name) {
            let mut numbered = (2..).map(|number| format!("{} {number}", experiment.name));
            experiment.name = numbered.find(|name| names().all(|known| known != name)).unwrap_or_default();
        }
        let key_value = experiment.trials.iter().any(Trial::is_key_value);
        if key_value { &mut study.key_value } else { &mut study.experiments }.push(experiment);
    }
    if let Some(mut federated) = runs(&of_kind(Kind::Run).collect::<Vec<_>>())? {
        let all = std::mem::take(&mut federated.trials);
        let (trials, rest) = all.into_iter().partition(Trial::is_key_value);
        let key_value = Experiment { trials, ..federated.clone() };
        federated.trials = rest;
        study.key_value.extend((!key_value.trials.is_empty()).then_some(key_value));
        study.experiments.extend((!federated.trials.is_empty()).then_some(federated));
    }
    for folder in of_kind(Kind::Map) {
        let map = folder.map()?;
        if study.maps.iter().any(|(other, _)| other.is_simulated() == map.is_simulated()) {
            return Err(refuse(&folder.dir, "is a second map of its kind", "report each map by itself"));
        }
        study.maps.push((map, folder.provenance()));
    }
    study.maps.sort_by_key(|(map, _)| !map.is_simulated());
    for folder in of_kind(Kind::Election) {
        study.elections.push(folder.elections()?);
    }
    Ok(study)
}

/// Combines single runs into one experiment.
fn runs(folders: &[&Folder]) -> anyhow::Result<Option<Experiment>> {
    let Some(first) = folders.first() else { return Ok(None) };
    let mut experiment = Experiment { name: RUNS.into(), ..Experiment::default() };
    for (index, folder) in folders.iter().enumerate() {
        for (what, at) in [
            ("program", "/program/git_revision"),
            ("program", "/program/debug_build"),
            ("host", "/machine/host"),
        ] {
            if folder.manifest.pointer(at) != first.manifest.pointer(at) {
                let problem = format!("comes from a different {what} than {}", first.dir.display());
                return Err(refuse(&folder.dir, problem, "report them separately, or use `harness compare`"));
            }
        }
        experiment.provenance.push(folder.provenance());
        experiment.trials.push(folder.run(index as u64 + 1)?);
    }
    Ok(Some(experiment))
}

impl Folder {
    fn open(dir: &Path) -> anyhow::Result<Result<Self, Lacking>> {
        let text = match files::text(&dir.join("manifest.json")) {
            Ok(text) => text,
            Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
                let problem = "is not a results folder (no manifest.json) and contains none";
                let remedy =
                    "name a folder made by `harness run`, `harness experiment` or `harness election`"
                        .to_owned();
                // A path that does not exist is probably a typo, so do not skip it.
                return if dir.exists() {
                    Ok(Err(Lacking { problem, remedy }))
                } else {
                    Err(refuse(dir, problem, remedy))
                };
            }
            Err(error) => {
                return Err(refuse(
                    dir,
                    format!("cannot be read ({error})"),
                    "check the path and its permissions",
                ));
            }
        };
        let manifest: Value = serde_json::from_str(&text).map_err(|error| {
            refuse(dir, format!("has a manifest.json that cannot be read ({error})"), "restore the file")
        })?;
        let layout = manifest.get("layout").and_then(Value::as_u64);
        if layout != Some(u64::from(LAYOUT)) {
            let layout = layout.map_or("an unknown layout".into(), |layout| format!("layout {layout}"));
            let problem = format!("uses {layout}, but this program reads layout {LAYOUT}");
            return Err(refuse(dir, problem, "use the program that made it"));
        }
        let kind = match manifest.get("kind").and_then(Value::as_str) {
            None | Some("run") => Kind::Run,
            Some("experiment") => Kind::Experiment,
            Some("election") => Kind::Election,
            Some("map") => Kind::Map,
            Some(other) => {
                return Err(refuse(
                    dir,
                    format!("has the unknown kind {other:?}"),
                    "name a run, an experiment, an election or a map",
                ));
            }
        };
        let folder = Self { dir: dir.to_path_buf(), kind, manifest };
        Ok(folder.lacking().map_or(Ok(folder), Err))
    }

    /// Returns why the folder has no results, if the controller stopped before writing them.
    fn lacking(&self) -> Option<Lacking> {
        let (there, problem, remedy) = match self.kind {
            Kind::Run => (
                self.dir.join("summary.json").exists(),
                "holds an unfinished run (it has no summary.json)",
                "wait for it to finish, or run it again",
            ),
            Kind::Experiment => (
                self.has_rows("trials.csv"),
                "is empty (trials.csv has no trial)",
                "run the experiment first",
            ),
            Kind::Map => {
                (self.has_rows(map::SAMPLES), "is empty (samples.csv has no run)", "run `harness map` first")
            }
            Kind::Election => (
                self.has_rows("elections.csv"),
                "is empty (elections.csv has no election)",
                "run `harness election` first",
            ),
        };
        (!there).then(|| Lacking { problem, remedy: remedy.into() })
    }

    /// Returns whether a table has rows after its header. Also returns true for an unreadable table, so that
    /// the caller goes on to read it and reports the real error.
    fn has_rows(&self, name: &str) -> bool {
        match files::table(&self.dir.join(name)) {
            Ok(text) => text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count() > 1,
            Err(error) => error.kind() != ErrorKind::NotFound,
        }
    }

    /// Returns the manifest string at `pointer`, or an empty string.
    fn text(&self, pointer: &str) -> &str {
        self.manifest.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    fn map(&self) -> anyhow::Result<Map> {
        let invalid = |error: &dyn std::fmt::Display| {
            refuse(&self.dir, format!("is not a valid map ({error})"), "restore its files")
        };
        let map = Map::deserialize(&self.manifest).map_err(|error| invalid(&error))?;
        let table = files::table(&self.dir.join(map::SAMPLES)).map_err(|error| invalid(&error))?;
        let samples: Result<_, _> = csv::Reader::from_reader(&table[..]).deserialize().collect();
        Ok(Map { samples: samples.map_err(|error| invalid(&error))?, ..map })
    }

    fn provenance(&self) -> Provenance {
        let revision = self.text("/program/git_revision");
        let revision = revision.get(..12).unwrap_or(revision);
        let dirty = self.manifest.pointer("/program/git_dirty").and_then(Value::as_bool) == Some(true);
        let debug_build =
            self.manifest.pointer("/program/debug_build").and_then(Value::as_bool) == Some(true);
        let cores = self.manifest.pointer("/machine/cpu_cores").and_then(Value::as_u64).unwrap_or(0);
        let kernel: Vec<&str> = self.text("/machine/kernel").split(' ').take(2).collect();
        Provenance {
            folder: folder_name(&self.dir),
            command: self.text("/command").to_owned(),
            started_utc: self.text("/started_utc").to_owned(),
            program: format!(
                "harness {}, revision {}{}{}",
                self.text("/program/version"),
                if revision.is_empty() { "unknown" } else { revision },
                if dirty { " with uncommitted changes" } else { "" },
                if debug_build { ", debug build" } else { "" },
            ),
            machine: match self.manifest.get("parts").and_then(Value::as_array) {
                Some(parts) if !parts.is_empty() => parts.iter().map(ran).collect::<Vec<_>>().join("; "),
                _ => format!("{cores} cores of {}, {}", self.text("/machine/cpu_model"), kernel.join(" ")),
            },
            setting: self.setting(),
            debug_build,
            is_outdated: self.manifest["program"]["protocols"] != PROTOCOLS,
            is_unfinished: self.manifest["ended_utc"].is_null(),
        }
    }

    /// Describes the placement and timers, from a run's plan or an experiment's fixed options.
    fn setting(&self) -> String {
        let mut words = Vec::new();
        let fixed = |option: &str| self.text(&format!("/definition/fixed/{option}"));
        match [self.text("/plan/placement"), fixed("placement")].concat().as_str() {
            "netns" => words.push("a network namespace per node".to_owned()),
            "process" => {
                words.push("processes on loopback (traffic is not representative)".to_owned());
            }
            "simulated" => words.push("simulated, in virtual time".to_owned()),
            _ => {}
        }
        let timer = |name: &str| self.manifest.pointer(&format!("/timers/{name}")).and_then(Value::as_u64);
        if let (Some(lo), Some(hi)) = (timer("detection_lo_ns"), timer("detection_hi_ns")) {
            let (lo, hi) = (schema::units::exact_ms(lo), schema::units::exact_ms(hi));
            words.push(format!("election timeout {lo} to {hi}"));
        }
        for option in ["election-timeout", "heartbeat", "rounds", "nodes", "link", "fault"] {
            if let Some(value) = self.manifest["definition"]["fixed"].get(option) {
                words.push(format!("{option} {}", plain(value)));
            }
        }
        if fixed("engine") == "none" {
            words.push("synthetic updates without training".to_owned());
        }
        words.join("; ")
    }

    fn run(&self, number: u64) -> anyhow::Result<Trial> {
        let damaged = |error: String| {
            refuse(
                &self.dir,
                format!("has a damaged summary.json ({error})"),
                "restore the file, or measure again",
            )
        };
        let text =
            files::bytes(&self.dir.join("summary.json")).map_err(|error| damaged(error.to_string()))?;
        let summary: Value = serde_json::from_slice(&text).map_err(|error| damaged(error.to_string()))?;
        let cell = match plan::Trial::deserialize(&self.manifest) {
            Ok(trial) => cell::of_trial(&trial),
            Err(_) => cell::of_command(self.text("/repeat")),
        };
        let figures = figures_of(&summary);
        let valid = summary.get("valid").or(summary.pointer("/traffic/valid"));
        let valid = valid.and_then(Value::as_bool).unwrap_or(false);
        let trial =
            Trial { number, cell, outcome: self.text("/outcome").into(), valid, figures, ..Trial::default() };
        let mut trials = vec![trial];
        self.fill(&mut trials, |_| Some(0))?;
        let mut trial = trials.pop().context("a run is one trial")?;
        // A resumed run evaluates the last finished round again. Drop that round's row, because the round
        // belongs to the earlier run.
        let before = self.manifest.get("rounds_before").and_then(Value::as_u64).unwrap_or(0);
        trial.rounds.retain(|row| row.round > before);
        Ok(trial)
    }

    fn experiment(&self) -> anyhow::Result<Experiment> {
        let table = Table::read(&self.dir, "trials.csv")?;
        let end = table.columns.iter().position(|name| name == "outcome").unwrap_or(table.columns.len());
        let mut trials = Vec::new();
        for row in &table.rows {
            let values: BTreeMap<String, String> =
                table.columns.iter().cloned().zip(row.iter().map(str::to_owned)).collect();
            let factors = table.columns.iter().take(end).zip(row);
            trials.push(Trial {
                number: values.get("trial").and_then(|number| number.parse().ok()).unwrap_or(0),
                cell: cell::of_columns(factors.map(|(name, value)| (name.as_str(), value))),
                outcome: values.get("outcome").cloned().unwrap_or_default(),
                valid: values.get("valid").is_some_and(|valid| valid == "true"),
                figures: values,
                ..Trial::default()
            });
        }
        trials.sort_by_key(|trial| trial.number);
        let places: BTreeMap<u64, usize> =
            trials.iter().enumerate().map(|(place, trial)| (trial.number, place)).collect();
        self.fill(&mut trials, |number| places.get(&number).copied())?;
        let name = self.text("/definition/name");
        let name = if name.is_empty() {
            self.dir.parent().map(folder_name).unwrap_or_default()
        } else {
            name.into()
        };
        Ok(Experiment { name, provenance: vec![self.provenance()], trials })
    }

    fn elections(&self) -> anyhow::Result<Elections> {
        let table = Table::read(&self.dir, "elections.csv")?;
        let rows: Vec<Election> = table.typed()?.into_iter().map(|(_, row)| row).collect();
        Ok(Elections { provenance: self.provenance(), rows })
    }

    /// Reads the folder's CSV tables and adds each row to the trial that it belongs to. `place` maps a trial
    /// number to its index in `trials`; a row is ignored if `place` returns `None`.
    fn fill(&self, trials: &mut [Trial], place: impl Fn(u64) -> Option<usize>) -> anyhow::Result<()> {
        // Reject a folder that lacks these tables, because a missing table would be misread as an empty one.
        // The exception is an experiment in which no trial completed, which may never have written them.
        let ran = self.kind == Kind::Run || trials.iter().any(Trial::completed);
        if let Some(name) = ["rounds.csv", "checkpoints.csv"]
            .iter()
            .find(|name| ran && !files::has_table(&self.dir.join(name)))
        {
            return Err(refuse(&self.dir, format!("has no {name}"), "restore the file, or measure again"));
        }
        self.rows("rounds.csv", trials, &place, |trial, row| trial.rounds.push(row))?;
        self.rows("checkpoints.csv", trials, &place, |trial, row| trial.checkpoints.push(row))?;
        self.rows("failovers.csv", trials, &place, |trial, row| trial.failovers.push(row))?;
        self.rows("traffic.csv", trials, &place, |trial, row| trial.traffic.push(row))?;
        self.rows("capture_totals.csv", trials, &place, |trial, row| trial.captures.push(row))?;
        self.rows("nodes.csv", trials, &place, |trial, row| trial.nodes.push(row))
    }

    fn rows<T: DeserializeOwned>(
        &self,
        name: &str,
        trials: &mut [Trial],
        place: impl Fn(u64) -> Option<usize>,
        push: impl Fn(&mut Trial, T),
    ) -> anyhow::Result<()> {
        if !files::has_table(&self.dir.join(name)) {
            return Ok(());
        }
        for (number, row) in Table::read(&self.dir, name)?.typed()? {
            if let Some(place) = place(number) {
                push(&mut trials[place], row);
            }
        }
        Ok(())
    }
}

/// A CSV file whose fields have been read as strings but not yet deserialized.
struct Table {
    file: PathBuf,
    columns: Vec<String>,
    rows: Vec<csv::StringRecord>,
}

impl Table {
    fn read(dir: &Path, name: &str) -> anyhow::Result<Self> {
        let file = dir.join(name);
        let damaged = |error: csv::Error| {
            refuse(dir, format!("has a damaged {name} ({error})"), "restore the file, or measure again")
        };
        let text = files::table(&file).map_err(|error| damaged(error.into()))?;
        let mut reader = csv::Reader::from_reader(text.as_slice());
        let columns = reader.headers().map_err(damaged)?.iter().map(str::to_owned).collect();
        let rows = reader.records().collect::<Result<_, _>>().map_err(damaged)?;
        Ok(Self { file, columns, rows })
    }

    /// Deserializes the rows, each with its trial number (1 if the file has no such column).
    fn typed<T: DeserializeOwned>(&self) -> anyhow::Result<Vec<(u64, T)>> {
        let headers = csv::StringRecord::from(self.columns.clone());
        let trial = self.columns.iter().position(|name| name == "trial");
        let rows = self.rows.iter().enumerate().map(|(index, row)| {
            let number = trial.and_then(|column| row.get(column)?.parse().ok()).unwrap_or(1);
            let row = row.deserialize(Some(&headers)).map_err(|error| {
                Usage(format!(
                    "{}: row {} cannot be read ({error}); restore the file, or measure again",
                    self.file.display(),
                    index + 1
                ))
            })?;
            Ok((number, row))
        });
        rows.collect()
    }
}

fn refuse(dir: &Path, problem: impl std::fmt::Display, remedy: impl std::fmt::Display) -> anyhow::Error {
    Usage(format!("{} {problem}; {remedy}", dir.display())).into()
}

/// Returns the results folders up to two levels below `dir`. Returns only `dir` if it is itself a results
/// folder, or if none is found. Single runs are skipped if there are experiments or elections, because they
/// cannot be reported together.
#[must_use]
pub fn results_in(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    collect(dir, DEPTH, &mut found);
    let is_run = |dir: &PathBuf| {
        let manifest = files::text(&dir.join("manifest.json")).unwrap_or_default();
        let manifest: Value = serde_json::from_str(&manifest).unwrap_or_default();
        matches!(manifest.get("kind").and_then(Value::as_str), None | Some("run"))
    };
    if !found.iter().all(is_run) {
        found.retain(|dir| !is_run(dir));
    }
    if found.is_empty() { vec![dir.to_owned()] } else { found }
}

fn collect(dir: &Path, depth: u32, found: &mut Vec<PathBuf>) {
    if dir.join("manifest.json").exists() {
        found.push(dir.to_owned());
    } else if depth > 0 {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut folders: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
        folders.sort();
        folders.iter().for_each(|folder| collect(folder, depth - 1, found));
    }
}

/// Returns the last two components of `dir`, such as `<experiment>/<time>-<host>`. They identify the results
/// independently of where they are stored.
fn folder_name(dir: impl AsRef<Path>) -> String {
    let parts: Vec<String> =
        dir.as_ref().components().map(|part| part.as_os_str().to_string_lossy().into_owned()).collect();
    parts[parts.len().saturating_sub(2)..].join("/")
}

/// Formats a JSON value without quotes and brackets.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(plain).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

/// Describes one part of a merged experiment: the machine that ran it, and its number of trials.
fn ran(part: &Value) -> String {
    let text = |path: &str| part.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let cores = part.pointer("/machine/cpu_cores").and_then(Value::as_u64).unwrap_or(0);
    let trials = part.get("trials").and_then(Value::as_array).map_or(0, Vec::len);
    let (host, model) = (text("/machine/host"), text("/machine/cpu_model"));
    format!("{host} ({cores} cores of {model}) ran {trials} trials")
}

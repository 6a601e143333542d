//! The `manifest.json` of an experiment's results folder, which records how the experiment was started and
//! how far it has got.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use controller::data::Dataset;
use controller::host::machine::{Machine, Program};
use controller::record::{Outcome, Versions};
use node::clock;
use schema::exit::Usage;
use schema::results::LAYOUT;
use schema::shell;
use serde::{Deserialize, Serialize};

use super::schedule::Schedule;
use crate::cli::Part;

/// Value of `kind` that distinguishes an experiment's manifest from a run's.
pub const KIND: &str = "experiment";

/// A record of one resumption of the experiment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumed {
    pub utc: String,
    pub command: String,
    pub program: Program,
}

/// The origin of one part of a merged experiment: the part's results folder, and the machine that ran it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Source {
    /// Name of the results folder that this part came from.
    pub folder: String,
    /// Which part of the experiment the folder holds, or `None` if it was run without `--part`.
    pub part: Option<Part>,
    pub machine: Machine,
    pub program: Program,
    pub trials: Vec<u64>,
}

/// The contents of an experiment's `manifest.json`, which is rewritten after every trial.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// Always [`KIND`], which marks this manifest as an experiment's.
    pub kind: String,
    /// Version of the results folder format; [`LAYOUT`] in new results.
    pub layout: u32,
    /// How the experiment ended. It counts as completed only if no trial failed unexpectedly.
    pub outcome: Outcome,
    /// The outcome in words, such as "4 of 4 trials finished, 0 of them failed".
    pub message: String,
    /// Exit code of the controller; none while it runs.
    pub exit_code: Option<u8>,
    /// The command line, as it was given.
    pub command: String,
    /// The working directory, against which relative paths in options are resolved.
    pub folder: PathBuf,
    /// Start in UTC, RFC 3339.
    pub started_utc: String,
    /// End in UTC, RFC 3339; none while it runs.
    pub ended_utc: Option<String>,
    pub resumed: Vec<Resumed>,
    /// Number of trials to run. With `--part`, only the trials of that part are counted.
    pub trials: u64,
    /// Number of trials that have finished, successfully or not.
    pub trials_finished: u64,
    /// Number of finished trials that failed.
    pub trials_failed: u64,
    pub program: Program,
    pub machine: Machine,
    /// What the files of `--data` are, if the trials read any on this machine.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub datasets: BTreeSet<Dataset>,
    /// The `--part` that this folder holds, or `None` if it holds the whole experiment.
    pub part: Option<Part>,
    /// The source of each part, if these results were merged.
    pub parts: Vec<Source>,
}

impl Manifest {
    #[must_use]
    pub(crate) fn starting(schedule: &Schedule) -> Self {
        Self {
            kind: KIND.into(),
            layout: LAYOUT,
            outcome: Outcome::Running,
            message: "the experiment has not ended, or its controller was killed".into(),
            exit_code: None,
            command: shell::own_command(),
            folder: schedule.folder.clone(),
            started_utc: clock::utc_rfc3339(clock::utc_now()),
            ended_utc: None,
            resumed: Vec::new(),
            trials: schedule.trials.len() as u64,
            trials_finished: 0,
            trials_failed: 0,
            program: Program::this(),
            machine: Machine::this(),
            datasets: BTreeSet::new(),
            part: None,
            parts: Vec::new(),
        }
    }

    /// Reads the experiment manifest in `dir`.
    ///
    /// # Errors
    /// Fails if it is missing, invalid or from an incompatible version.
    pub fn read(dir: &Path) -> Result<Self, Usage> {
        let refuse = |problem: String, remedy: &str| Usage(format!("{}: {problem}; {remedy}", dir.display()));
        let another = "name the folder of an experiment, with its manifest.json";
        if dir.join("manifest.json").exists() {
            files::check_self_contained(dir).map_err(Usage)?;
        }

        let text = common::text::read(&dir.join("manifest.json")).map_err(|error| {
            refuse(format!("not an experiment's folder (manifest.json: {error})"), another)
        })?;
        let damaged =
            |error: serde_json::Error| refuse(format!("its manifest is invalid ({error})"), another);
        let versions: Versions = serde_json::from_str(&text).map_err(damaged)?;
        if versions.kind.as_deref() != Some(KIND) {
            let kind = versions.kind.as_deref().unwrap_or("run");
            return Err(refuse(format!("the results of a single {kind}, not of an experiment"), another));
        }
        versions.check().map_err(|problem| refuse(problem, "use the program that wrote it"))?;
        serde_json::from_str(&text).map_err(damaged)
    }

    pub fn resume(&mut self) {
        let utc = clock::utc_rfc3339(clock::utc_now());
        self.resumed.push(Resumed { utc, command: shell::own_command(), program: Program::this() });
        self.outcome = Outcome::Running;
        self.exit_code = None;
        self.ended_utc = None;
    }

    pub fn end(&mut self, outcome: Outcome, message: String) {
        self.outcome = outcome;
        self.message = message;
        self.exit_code = Some(outcome.exit().code());
        self.ended_utc = Some(clock::utc_rfc3339(clock::utc_now()));
    }
}

//! A Flower app in a folder, and how one machine runs it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::config::{RunConfig, read_project};
use super::files::{self, Fingerprints, Origin, PROJECT_FILE};
use super::protocol::Code;
use super::settings::Settings;
use crate::BadInput;
use crate::jobs::{JobName, MAX_NAME_BYTES, Run};

/// How one machine runs Flower apps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Environment {
    /// The Python interpreter, which must have the packages `flwr` and `checkpoint_store`.
    pub python: PathBuf,
    /// This machine's node config, as `flower-supernode --node-config` takes it.
    pub node_config: Vec<String>,
    /// Whether this machine runs the ClientApp.
    pub trains: bool,
    /// The folder in which this machine keeps submitted apps and the ClientApp's `Context.state`. It must exist
    /// when the app starts.
    pub state_dir: PathBuf,
    /// The folder in which apps start, if that is not this process's working directory. It is created if necessary.
    pub work_dir: Option<PathBuf>,
}

/// What the user chooses for one run of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// The values that replace those in the app's `pyproject.toml`.
    pub overrides: RunConfig,
    /// The runtime's own options.
    pub settings: Settings,
}

/// The content of an app's folder at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Project {
    /// The job, which is named after the project unless the user has named it.
    pub(crate) code: Code,
    pub(super) run_config: RunConfig,
    pub(super) files: Fingerprints,
}

impl Project {
    /// Reads the app in `dir`. The files that the app has written are listed in `state_dir`, if it has run.
    fn read(
        dir: &Path,
        job: Option<JobName>,
        overrides: &RunConfig,
        state_dir: Option<&Path>,
    ) -> Result<Self, BadInput> {
        let table = read_project(&dir.join(PROJECT_FILE)).map_err(|problem| not_an_app(&problem))?;
        let listing = files::list(dir, |_| None)
            .map_err(|error| not_an_app(&format!("{} cannot be read ({error})", dir.display())))?;
        Self::new(table, Origin::Folder(dir), listing.files, job, overrides, state_dir)
    }

    /// Describes the app that has the `listed` files, and `table` as its `pyproject.toml`.
    pub(super) fn new(
        table: toml::Table,
        origin: Origin<'_>,
        listed: Vec<PathBuf>,
        job: Option<JobName>,
        overrides: &RunConfig,
        state_dir: Option<&Path>,
    ) -> Result<Self, BadInput> {
        let project = toml::Value::Table(table);
        let at = |path: &str| path.split('.').try_fold(&project, |table, key| table.get(key));
        let text = |path: &str| {
            let missing = || not_an_app(&format!("{PROJECT_FILE} has no {path}"));
            at(path).and_then(toml::Value::as_str).ok_or_else(missing)
        };

        text("tool.flwr.app.components.serverapp").and(text("tool.flwr.app.components.clientapp"))?;
        let job = job.unwrap_or(job_name(text("project.name")?));

        let mut defaults = RunConfig::default();
        if let Some(table) = at("tool.flwr.app.config").and_then(toml::Value::as_table) {
            defaults.add("", table).map_err(|problem| BadInput(format!("{PROJECT_FILE}: {problem}")))?;
        }
        let run_config = defaults.overridden(overrides)?;

        let outputs = state_dir.and_then(|dir| std::fs::read(dir.join(format!("{job}.outputs"))).ok());

        Ok(Self {
            code: Code { job, digest: files::code_digest(origin, &listed) },
            run_config,
            files: files::inputs(origin, listed, &String::from_utf8_lossy(&outputs.unwrap_or_default())),
        })
    }
}

fn not_an_app(problem: &str) -> BadInput {
    BadInput(format!("{problem}; name the folder that `flwr run` takes"))
}

/// Turns the name of a project into that of a job.
fn job_name(project: &str) -> JobName {
    let name = project.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
    let name: String = name.trim_start_matches(['.', '_', '-']).chars().take(MAX_NAME_BYTES).collect();
    name.parse().unwrap_or_else(|_| job_name("flower"))
}

/// A Flower app on one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct App {
    /// How this machine runs it.
    pub environment: Environment,
    /// The folder that contains the app's `pyproject.toml`.
    pub dir: PathBuf,
    pub(super) options: Options,
    pub(super) project: Project,
    /// The run in the cluster's queue, if the app was submitted.
    pub(super) run: Option<Run>,
}

impl App {
    /// Reads the app in `dir`, without importing it. `job` defaults to the name of the project.
    ///
    /// # Errors
    /// The folder has no valid app, or `options` override a key that it lacks.
    pub fn read(
        environment: Environment,
        dir: PathBuf,
        job: Option<JobName>,
        options: Options,
    ) -> Result<Self, BadInput> {
        let project = Project::read(&dir, job, &options.overrides, Some(&environment.state_dir))?;
        Ok(Self { environment, dir, options, project, run: None })
    }

    pub(super) fn job(&self) -> &JobName {
        &self.project.code.job
    }

    /// Returns where the app's files usually are: in the working directory, or next to its code.
    pub(super) fn output_folders(&self) -> Vec<String> {
        let work_dir = self.environment.work_dir.as_deref().unwrap_or(Path::new("."));
        let resolved = [work_dir, &self.dir].into_iter().flat_map(Path::canonicalize);
        let mut folders: Vec<String> = resolved.map(|folder| folder.display().to_string()).collect();
        folders.dedup();
        folders
    }

    /// Returns whether the code in the folder is still the one that was read.
    pub(super) async fn has_same_code(&self) -> bool {
        let dir = self.dir.clone();
        let digest =
            move || Some(files::code_digest(Origin::Folder(&dir), &files::list(&dir, |_| None).ok()?.files));
        tokio::task::spawn_blocking(digest).await.ok().flatten().as_ref() == Some(&self.project.code.digest)
    }

    /// Returns the current fingerprints of those files that were read with the app and for which `selects`
    /// holds.
    pub(super) async fn rescan(&self, selects: impl Fn(&str) -> bool) -> Fingerprints {
        let paths: Vec<String> = self.project.files.keys().filter(|path| selects(path)).cloned().collect();
        let dir = self.dir.clone();
        let outputs = self.environment.state_dir.join(format!("{}.outputs", self.job()));
        let scan = move || {
            let outputs = std::fs::read(outputs).unwrap_or_default();
            files::inputs(
                Origin::Folder(&dir),
                paths.into_iter().map(PathBuf::from).collect(),
                &String::from_utf8_lossy(&outputs),
            )
        };
        tokio::task::spawn_blocking(scan).await.unwrap_or_default()
    }
}

//! `submit`: queues a Flower app on the machines that accept runs.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use axum::http::Method;
use clap::Args;
use tokio::time::{Instant, sleep};

use super::{Connection, logs, print_line, progress_bar};
use crate::BadInput;
use crate::client::{Client, RETRY_INTERVAL, RETRY_TIMEOUT, code_of};
use crate::flower::package::{Contents, Package, Selection};
use crate::flower::{Inputs, Options, Reason, RunConfig, Settings};
use crate::folder::Exclude;
use crate::http::Code;
use crate::jobs::{JobName, JobState, JobStatus, MAX_NAME_BYTES, MachineState, RunFailure, Standing};
use crate::view::{list, size};

/// How long the command waits for the machines to import the app. The run does not depend on it.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(super) struct SubmitArgs {
    /// The folder that `flwr run` takes, or a file that `flwr build` has written.
    ///
    /// Every machine gets the files that `flwr build` packs, except for what git ignores, hidden files,
    /// environments, stores, backups and credentials.
    #[arg(value_name = "APP_DIR_OR_FAB")]
    app: PathBuf,
    /// Override the app's run config, as with `flwr run`. Repeatable.
    ///
    /// For secrets, name a TOML file instead. Every machine gets the values.
    #[arg(long, value_name = "KEY=VALUE")]
    run_config: Vec<String>,
    /// The name of the job [default: the project's name, with a number if that is taken].
    ///
    /// If the job exists, it continues from its newest checkpoint.
    #[arg(long, value_name = "NAME")]
    job: Option<JobName>,
    /// Continue the job although its run config or its files have changed.
    #[arg(long, requires = "job")]
    accept_changes: bool,
    /// Print the ServerApp's output until the job has finished or failed, like `logs --follow`.
    #[arg(long, short, visible_alias = "stream")]
    follow: bool,
    /// Only list the files that would be sent, and those that are left out.
    #[arg(long)]
    dry_run: bool,
    /// Also send this file or folder, given by its path from the app's folder. Repeatable.
    ///
    /// A file that git ignores is sent only if you name the file itself.
    #[arg(long, value_name = "PATH", value_parser = path_in_app)]
    include: Vec<PathBuf>,
    /// The Python interpreter whose Flower chooses the files of a folder.
    ///
    /// If this program is installed in a virtual environment, the default is that environment's Python.
    /// Otherwise it is python3.
    #[arg(long, value_name = "PATH")]
    python: Option<PathBuf>,
    #[command(flatten)]
    exclude: Exclude,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    connection: Connection,
}

impl SubmitArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let options = Options { overrides: RunConfig::parse(&self.run_config)?, settings: self.settings };
        let selection = Selection {
            python: self.python.clone().unwrap_or_else(common::flower::default_python),
            include: self.include.clone(),
            exclude: self.exclude.clone().with_environment()?,
        };
        let package = Package::new(&self.app, &selection, &options)?;
        let files = &package.contents.files;
        let total = format!("{} files, {}", files.len(), size(files.values().sum()));
        if self.dry_run {
            print_contents(&package.contents);
            print_line(format_args!("would submit {total}"));
            return Ok(());
        }

        let client = self.connection.client();
        if !standings(&client).await?.iter().any(|host| host.accepts_runs) {
            bail!(BadInput("no reachable host accepts runs; start them with `serve --accept-runs`".into()));
        }
        let job = self.queue(&client, &package).await?;
        print_contents(&package.contents);
        print_line(format_args!("submitted job {job}: {total}"));
        drop(package);

        report_start(&client, &job).await?;
        if self.follow {
            return logs::print(&client, &job, true).await;
        }
        print_line(format_args!("`checkpoint-store logs --job {job} --follow` shows its output"));
        Ok(())
    }

    /// Queues the app, and returns the name of its job.
    async fn queue(&self, client: &Client, package: &Package) -> anyhow::Result<JobName> {
        let random = transport::identity::secret()?;
        let id = u64::from_le_bytes(std::array::from_fn(|index| random[index]));
        let bar = progress_bar();
        let send = async |job: &JobName, replaces: bool| {
            let path = format!("/v1/jobs/{job}/app?id={id}&replaces={replaces}");
            client
                .retrying(RETRY_TIMEOUT)
                .send_source::<()>(Method::PUT, &path, package.source.clone(), &bar)
                .await
        };

        if let Some(job) = &self.job {
            let existing = client.retrying(RETRY_TIMEOUT).find_job(job).await?;
            if let Some(status) = &existing {
                self.check_changes(client, status, package).await?;
            }
            return send(job, existing.is_some()).await.map(|()| job.clone());
        }

        let mut refused = None;
        loop {
            let job = free_name(&package.project.code.job, &client.jobs().await?);
            match send(&job, false).await {
                // Somebody else has taken the name meanwhile.
                Err(error) if code_of(&error) == Some(Code::Refused) && refused.as_ref() != Some(&job) => {
                    refused = Some(job);
                }
                outcome => return outcome.map(|()| job),
            }
        }
    }

    async fn check_changes(
        &self,
        client: &Client,
        status: &JobStatus,
        package: &Package,
    ) -> anyhow::Result<()> {
        let job = &status.job;
        if let Some(host) = status.host {
            bail!(BadInput(format!(
                "job {job} is running on node {host}; run `checkpoint-store stop --job {job}` first"
            )));
        }

        let Some(round) = status.round else { return Ok(()) };
        let path = format!("/v1/jobs/{job}/inputs");
        let inputs: Option<Inputs> = client.retrying(RETRY_TIMEOUT).get(&path).await?;
        let changes = match inputs {
            Some(inputs) => inputs.changes(None, &package.project),
            None => Some("what it was started with is unknown".into()),
        };

        match changes {
            Some(changes) if !self.accept_changes => bail!(BadInput(format!(
                "job {job} has reached round {round}, but {changes}. To continue it, add --accept-changes. For a new \
                 run, leave out --job or name another"
            ))),
            Some(changes) => {
                print_line(format_args!("job {job} continues after round {round}, although {changes}"))
            }
            None => print_line(format_args!("job {job} continues after round {round}")),
        }
        Ok(())
    }
}

fn path_in_app(text: &str) -> Result<PathBuf, &'static str> {
    let path: PathBuf = Path::new(text).components().filter(|part| *part != Component::CurDir).collect();
    let is_inside = path.components().all(|part| matches!(part, Component::Normal(_)));
    if !is_inside || path.as_os_str().is_empty() {
        return Err("use a path inside the app's folder, such as conf/labels.txt");
    }
    Ok(path)
}

fn print_contents(Contents { files, left_out }: &Contents) {
    let shown = |path: &Path| path.to_string_lossy().replace(char::is_control, "?");

    if !left_out.is_empty() {
        print_line("left out:");
    }
    for (path, reason) in left_out {
        print_line(format_args!("{:>12}  {}", reason.to_string(), shown(path)));
    }
    if left_out.values().any(|reason| *reason == Reason::NotBundled) {
        print_line("if the app needs a file that `flwr build` leaves out, name it with --include");
    }

    print_line("every machine gets:");
    for (path, bytes) in files {
        print_line(format_args!("{:>12}  {}", size(*bytes), shown(path)));
    }
}

async fn standings(client: &Client) -> anyhow::Result<Vec<Standing>> {
    client.retrying(RETRY_TIMEOUT).get("/v1/runs/hosts").await
}

/// Returns `project`, or `project-N` with the lowest N from 2 that no job has.
fn free_name(project: &JobName, jobs: &[JobStatus]) -> JobName {
    let numbered = |number: usize| {
        let name = project.to_string();
        let suffix = format!("-{number}");
        format!("{}{suffix}", &name[..name.len().min(MAX_NAME_BYTES - suffix.len())]).parse().ok()
    };
    let mut names = std::iter::once(project.clone()).chain((2..).filter_map(numbered));
    names.find(|name| jobs.iter().all(|status| status.job != *name)).unwrap_or_else(|| project.clone())
}

/// Waits until `job` runs or has to wait for its turn, and says which machines cannot run it.
async fn report_start(client: &Client, job: &JobName) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    let status = loop {
        let status = client.job(job).await?;
        let is_loading = status.machines.iter().any(|machine| machine.state == MachineState::Loading);
        match status.state {
            JobState::Waiting if Instant::now() < deadline => {}
            JobState::Running if Instant::now() < deadline && (is_loading || status.machines.is_empty()) => {}
            // A host that cannot run the app leaves it to the others.
            JobState::Failed if Instant::now() < deadline && !status.needs_resume => {}
            _ => break status,
        }
        sleep(RETRY_INTERVAL).await;
    };

    match (status.state, status.host) {
        (JobState::Failed, _) => {
            let error = status.last_error.unwrap_or_default();
            ensure!(!error.contains("checkpoint-store resume"), "job {job} has failed: {error}");
            bail!(
                "job {job} has failed: {error}\nCorrect the cause. Then run `checkpoint-store resume --job {job}`, or \
                 submit the corrected app"
            )
        }
        (JobState::Queued, _) => {
            print_line("it is queued behind other runs; see `checkpoint-store jobs`");
            return Ok(());
        }
        (_, Some(host)) => print_line(format_args!("node {host} runs its ServerApp")),
        (state, None) => print_line(format_args!("it is {state}")),
    }

    for Standing { node, failure, .. } in standings(client).await? {
        if let Some(RunFailure { reason, .. }) = failure.filter(|failure| failure.run.job == *job) {
            print_line(format_args!("warning: node {node} cannot run the ServerApp: {reason}"));
        }
    }
    for machine in status.machines.iter().filter(|machine| machine.reason.is_some()) {
        print_line(format_args!("warning: {} does not train: {}", machine.name, list(&machine.reason)));
    }
    for machine in status.machines.iter().filter(|machine| machine.warning.is_some()) {
        print_line(format_args!("warning: on {}, {}", machine.name, list(&machine.warning)));
    }
    Ok(())
}

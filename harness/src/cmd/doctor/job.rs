//! The short job with which `harness doctor` tries the hosts' captures.

use std::fs::{self, File};
use std::path::Path;
use std::pin::pin;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use controller::host::reach::Problem;
use controller::record::{Outcome, Summary};
use node::process::dependent_command;
use rustix::process::{Pid, Signal, kill_process};
use schema::inventory::Inventory;
use schema::plan::MAX_NODES;
use schema::plan::options::host_options;
use schema::rows::CaptureTotal;
use tokio::process::Child;

use crate::cli::PortArgs;

/// Left to itself, a job whose packets do not arrive would wait for several minutes.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_PER_NODE: Duration = Duration::from_secs(5);

/// Runs the job with `folder` for its results. Returns its traffic counts, or why it has not completed.
pub(super) async fn run(
    inventory: &Inventory,
    ports: PortArgs,
    folder: &Path,
) -> anyhow::Result<Result<Vec<CaptureTotal>, Problem>> {
    let PortArgs { learning_port, replication_port } = ports;
    let placement = if inventory.launcher.is_some() { "command" } else { "ssh" };
    let nodes = MAX_NODES.min(inventory.hosts.len() as u64);
    let log = folder.join("job.txt");

    let mut command = dependent_command(&std::env::current_exe().context("cannot find this program")?, None);
    command.args(["run", "--engine=none", "--json", "--placement", placement, "--out"]).arg(folder);
    command.arg(format!("--nodes={nodes}"));
    command.arg(format!("--learning-port={learning_port}"));
    command.arg(format!("--replication-port={replication_port}"));
    for (name, value) in host_options(inventory) {
        command.arg(format!("--{name}={}", value.unwrap_or_default()));
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);
    let output = output_within(command.spawn()?, TIMEOUT + TIMEOUT_PER_NODE * nodes as u32).await?;

    let remedy = format!("read {}, or report this as a bug", log.display());
    let Ok(Summary { run, .. }) = serde_json::from_slice(&output.stdout) else {
        let cause = fs::read_to_string(&log)?.lines().next_back().unwrap_or_default().to_owned();
        return Ok(Err(Problem { problem: format!("a short job has not started ({cause})"), remedy }));
    };
    let cause = match run.outcome {
        Outcome::Completed => (run.unexpected_deaths > 0).then_some("a node has died"),
        Outcome::Terminated => Some("it took too long"),
        _ => Some(run.message.as_str()),
    };
    if let Some(cause) = cause {
        return Ok(Err(Problem { problem: format!("a short job has failed ({cause})"), remedy }));
    }

    let mut totals = csv::Reader::from_path(run.results.join("capture_totals.csv"))?;
    Ok(Ok(totals.deserialize().collect::<Result<_, _>>()?))
}

/// Waits for a run. After `timeout`, asks it to stop, so that it still cleans up its hosts and writes its results.
async fn output_within(run: Child, timeout: Duration) -> std::io::Result<Output> {
    let pid = run.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let mut output = pin!(run.wait_with_output());
    if let Ok(output) = tokio::time::timeout(timeout, &mut output).await {
        return output;
    }

    if let Some(pid) = pid {
        // This fails only if the process has just exited.
        let _ = kill_process(pid, Signal::TERM);
    }
    output.await
}

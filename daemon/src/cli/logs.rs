//! `logs`: prints a job's events, and the output that was stored with them.

use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use tokio::time::{Instant, sleep};

use super::checkpoints::JobArgs;
use super::print_line;
use crate::client::{Client, RETRY_TIMEOUT, code_of};
use crate::http::Code;
use crate::jobs::{JobName, JobState, JobStatus, LogPart};
use crate::view::{absence_warning, printable};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a job must stay failed. A new leader takes a moment to learn of the standbys.
const FAILED_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(super) struct LogsArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Keep printing new lines, also through failovers, until the job has finished or failed.
    #[arg(long, short)]
    follow: bool,
}

impl LogsArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        print(&self.job.connection.client(), &self.job.job, self.follow).await
    }
}

/// Prints the log of `job`. If `follow` is true, continues until the job has finished or failed.
pub(super) async fn print(client: &Client, job: &JobName, follow: bool) -> anyhow::Result<()> {
    let mut next = 0;
    let mut failed_since = None;
    loop {
        // Read the state first, so that the lines are complete if the job has ended.
        let status = match follow {
            false => None,
            true => match client.job(job).await {
                Err(error) if code_of(&error) == Some(Code::Unavailable) => None,
                status => Some(status?),
            },
        };

        let path = format!("/v1/jobs/{job}/log?from={next}");
        let retry_timeout = if follow { Duration::MAX } else { RETRY_TIMEOUT };
        let part: LogPart = client.retrying(retry_timeout).get(&path).await?;
        // Without the leader, lines could look dropped that are only out of reach.
        if part.is_current || !follow {
            let text: String = part.lines.iter().flat_map(|line| [line, "\n"]).collect();
            match io::stdout().write_all(printable(&text).as_bytes()) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
            next = part.next;
        }

        if !follow {
            if part.is_current {
                print_pending(&client.job(job).await?);
            } else {
                eprintln!("warning: no leader answers, so the newest lines may be missing");
            }
            return Ok(());
        }

        match status.filter(|_| part.is_current).map(|status| (status.state, status)) {
            Some((JobState::Finished, status)) => {
                if let Some(warning) = absence_warning(&status) {
                    eprintln!("warning: {warning}");
                }
                return Ok(());
            }
            Some((JobState::Failed, status)) => {
                if status.needs_resume
                    || failed_since.get_or_insert_with(Instant::now).elapsed() >= FAILED_AFTER
                {
                    print_pending(&status);
                    bail!("job {job} has failed: {}", status.last_error.unwrap_or_default());
                }
            }
            _ => failed_since = None,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints the end of a training program that has disappeared. The log gets it only when the job goes on.
fn print_pending(status: &JobStatus) {
    status.events.iter().filter(|event| event.version.is_none()).for_each(print_line);
}

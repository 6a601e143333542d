//! Tells the user why the cluster keeps `run` waiting, and what to do about it.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::log;
use crate::client::Client;
use crate::cluster::{Health, Status};
use crate::jobs::JobName;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Longer than an ordinary election, which needs no explanation.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// Runs forever, and logs an outage whenever its causes change.
pub(super) async fn explain_outages(client: &Client, job: &JobName) -> ! {
    let mut logged = None;
    loop {
        // One request to the leader costs less than the status, which polls every host.
        let answer = timeout(LEADER_TIMEOUT, client.retrying(LEADER_TIMEOUT).find_job(job)).await;

        if matches!(answer, Ok(Ok(_))) {
            if logged.take().is_some() {
                log("the cluster is available");
            }
        } else if let Ok(status) = client.get::<Status>("/v1/status").await
            && status.health == Health::Unavailable
        {
            let explanation = explain(&status);
            if logged.as_ref() != Some(&explanation) {
                log(logged.insert(explanation));
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn explain(status: &Status) -> String {
    let mut lines = vec![format!("the cluster is {}", status.verdict)];
    for host in &status.hosts {
        if let Some(problem) = &host.problem {
            lines.push(format!("node {} ({}): {problem}", host.node, host.address));
        }
    }
    lines.extend(status.remedy().map(String::from));
    lines.join("\n  ")
}

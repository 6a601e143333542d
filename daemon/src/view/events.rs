//! What has happened to the jobs, and how to go back.

use super::Table;
use crate::jobs::{GoodRounds, JobName, JobStatus};

/// How many events are shown if they are of all jobs.
const MAX_MIXED_EVENTS: usize = 12;

/// The newest events of the `wanted` job or else of all jobs, newest first, if there are any.
pub(crate) fn events(jobs: &[JobStatus], wanted: Option<&JobName>) -> Option<Table> {
    let shown = jobs.iter().filter(|status| wanted.is_none_or(|job| *job == status.job));
    let mut events =
        Vec::from_iter(shown.flat_map(|status| status.events.iter().map(|event| (&status.job, event))));
    if wanted.is_none() {
        // The sort is stable, so the events of one second keep their order.
        events.sort_by_key(|(_, event)| event.unix_s);
        events.drain(..events.len().saturating_sub(MAX_MIXED_EVENTS));
    }

    let rows = events.iter().rev().map(|(job, event)| [event.time(), job.to_string(), event.description()]);
    Some(Table::new(["Time", "Job", "Event"], rows)).filter(|table| !table.rows.is_empty())
}

/// Says why no standby takes over yet, and which rounds a job in trouble can go back to.
pub(super) fn advice(status: &JobStatus) -> Vec<String> {
    let job = &status.job;
    let wait = status.takeover_in_s.map(|left_s| {
        format!(
            "the host of {job} is silent, and the standbys wait {left_s} s more for its saves; to give them up: \
             checkpoint-store stop --force --job {job} && checkpoint-store resume --job {job}"
        )
    });

    let GoodRounds { before_failures, before_divergence } = status.good_rounds;
    let good_rounds =
        [(before_failures, "its failures"), (before_divergence, "its metric turned NaN or infinite")];
    let rollbacks = good_rounds.into_iter().filter_map(|(round, trouble)| {
        let round = round?;
        Some(format!(
            "round {round} of {job} is the last from before {trouble}: checkpoint-store rollback --job {job} {round}"
        ))
    });
    wait.into_iter().chain(rollbacks).collect()
}

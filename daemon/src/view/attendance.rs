//! Shows who was asked and who has answered in the rounds of Flower apps.

use std::cmp::Reverse;

use replication::NodeId;

use super::{Table, list, name_of};
use crate::cluster::Trainers;
use crate::jobs::{Attendance, JobName, JobStatus, Outcome, Step};

/// An overview has the rounds of only this many jobs, because each needs a read of its history.
const RECENT_JOBS: usize = 3;

/// The attendance of some jobs, each oldest first.
pub(crate) type JobsAttendance = Vec<(JobName, Vec<Attendance>)>;

/// Returns the jobs whose attendance to show: the `wanted` one, or else those with the latest rounds.
pub(crate) fn attended_jobs<'a>(jobs: &'a [JobStatus], wanted: Option<&JobName>) -> Vec<&'a JobName> {
    let mut jobs: Vec<_> = jobs.iter().filter_map(|status| Some((&status.job, status.attendance?))).collect();
    jobs.retain(|(job, _)| wanted.is_none_or(|wanted| wanted == *job));
    jobs.sort_by_key(|(_, summary)| Reverse(summary.unix_s));
    jobs.into_iter().take(RECENT_JOBS).map(|(job, _)| job).collect()
}

/// Returns a row for each stretch of rounds with the same machines, but only the last `max_rows` of each step.
pub(crate) fn attendance(jobs: &JobsAttendance, max_rows: usize) -> Option<Table> {
    let mut rows = Vec::new();
    for (job, all) in jobs {
        for step in [Step::Query, Step::Train, Step::Evaluate] {
            let rounds: Vec<&Attendance> = all.iter().filter(|round| round.step == step).collect();
            let stretches: Vec<_> =
                rounds.chunk_by(|a, b| a.round + 1 == b.round && a.machines == b.machines).collect();
            let shown = &stretches[stretches.len().saturating_sub(max_rows)..];
            rows.extend(shown.iter().map(|stretch| row(job, stretch)));
        }
    }
    (!rows.is_empty()).then(|| Table::new(["Job", "Step", "Rounds", "Asked", "Answered", "Missing"], rows))
}

fn row(job: &JobName, stretch: &[&Attendance]) -> [String; 6] {
    let first = stretch[0];
    let rounds = match stretch {
        [_, .., last] => format!("{}-{}", first.round, last.round),
        _ => first.round.to_string(),
    };

    let asked = first.outcomes().filter(|(_, outcome)| *outcome != Outcome::Offline).count();
    let answered = first.machines.get(&Outcome::Answered).map(|nodes| names(nodes));
    let causes = [(Outcome::Failed, "error"), (Outcome::Silent, "no reply"), (Outcome::Offline, "offline")];
    let missing = causes
        .iter()
        .filter_map(|(outcome, cause)| Some(format!("{} ({cause})", names(first.machines.get(outcome)?))));

    [job.to_string(), first.step.to_string(), rounds, asked.to_string(), list(answered), list(missing)]
}

/// Names the ascending `nodes` briefly, such as "node 2, trainer 1-5".
fn names(nodes: &[NodeId]) -> String {
    list(nodes.chunk_by(|a, b| a.0.checked_add(1) == Some(b.0)).map(|range| match *range {
        [first, .., last] => {
            format!("{}-{}", name_of(first), Trainers::number(last).map_or(last.0, u64::from))
        }
        _ => name_of(range[0]),
    }))
}

/// Warns if the result of a job lacks a machine.
pub(crate) fn absence_warning(JobStatus { job, attendance, .. }: &JobStatus) -> Option<String> {
    let round = attendance.as_ref()?.first_incomplete_round?;
    Some(format!(
        "job {job} lacked machines, first in round {round}; see `checkpoint-store jobs --job {job}`"
    ))
}

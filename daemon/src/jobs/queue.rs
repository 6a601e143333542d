//! The queue of submitted apps. This module does no I/O.
//!
//! The queue is not stored as a list. Each submitted job has an [`Attachment`] with its app and its position,
//! and the job's lease says whether it still has to run. Every host derives the queue from those records.

use std::collections::BTreeMap;

use replication::blobs::BlobRef;
use replication::checkpoint::RETAIN_KEY;
use replication::{Digest, Metadata, NodeId, Record, Slot};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::JobName;
use super::catalog::Content;
use super::lease::{Lease, Status};
use super::register::Versioned;

const ATTACHMENT_KEY: &str = "attachment";

/// What a job stores beside its checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// The folder of a submitted app.
    App,
    /// A description of what the job was started with, which only its trainers interpret.
    Inputs,
}

impl Kind {
    pub(super) fn slot(self, job: &JobName) -> Slot {
        Slot::named(&match self {
            Self::App => format!("{job}/app"),
            Self::Inputs => format!("{job}/inputs"),
        })
    }
}

/// A blob that belongs to a job. It is the data of the record that holds this value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attachment {
    pub(super) version: u64,
    /// `None` if the job has no such blob, or no longer has one.
    pub(super) content: Option<Content>,
    /// Set if the blob is an app.
    pub(super) submission: Option<Submission>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Submission {
    pub(super) job: JobName,
    /// Chosen by the submitter, so that a repeated request queues the app only once.
    pub(super) id: u64,
    pub(super) position: u64,
}

impl Versioned for Attachment {
    fn of(record: &Record) -> Option<Self> {
        serde_json::from_str(record.metadata.get(ATTACHMENT_KEY)?).ok()
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn metadata(&self, _data: Digest) -> Metadata {
        let Ok(json) = serde_json::to_string(self) else { unreachable!("plain data encodes") };
        [(ATTACHMENT_KEY.into(), json), (RETAIN_KEY.into(), String::new())].into()
    }
}

/// A submitted app that has to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The job under which it runs.
    pub job: JobName,
    /// The app's folder.
    pub app: BlobRef,
    /// Changes when an operator resumes the job or rolls it back, so that machines that have given up try
    /// again.
    pub attempt: u64,
}

/// Whether a host runs submitted apps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Standing {
    /// The host.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Whether it was started with `--accept-runs`.
    pub accepts_runs: bool,
    /// The run that it has given up, and why.
    #[schema(value_type = Option<Object>)]
    pub failure: Option<RunFailure>,
}

/// A run that a host has given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunFailure {
    /// The run.
    pub run: Run,
    /// Why the host cannot run it.
    pub reason: String,
}

impl Standing {
    /// Returns why this host cannot run `run`, if it has tried.
    pub(crate) fn failure_of(&self, run: &Run) -> Option<&str> {
        self.failure.as_ref().filter(|failure| failure.run == *run).map(|failure| failure.reason.as_str())
    }
}

/// Returns the reasons of the hosts if none of them can run `run`.
pub(crate) fn hopeless(standings: &[Standing], run: &Run) -> Option<String> {
    let mut nodes_by_reason = BTreeMap::<&str, Vec<String>>::new();
    for standing in standings.iter().filter(|standing| standing.accepts_runs) {
        nodes_by_reason.entry(standing.failure_of(run)?).or_default().push(standing.node.to_string());
    }
    let describe = |(reason, nodes): (&str, Vec<String>)| {
        format!("node{} {}: {reason}", if nodes.len() > 1 { "s" } else { "" }, nodes.join(", "))
    };
    Some(nodes_by_reason.into_iter().map(describe).collect::<Vec<_>>().join("; "))
}

/// A submission with its app and its job's lease.
pub(super) struct Submitted {
    pub(super) submission: Submission,
    app: Content,
    lease: Lease,
}

/// Returns the submissions in `records`, which are ordered oldest first.
pub(super) fn submissions(records: &[Record]) -> Vec<Submitted> {
    let newest: BTreeMap<Slot, &Record> = records.iter().map(|record| (record.id.slot, record)).collect();
    let with_lease = |Attachment { content, submission, .. }| {
        let submission: Submission = submission?;
        let lease = newest.get(&submission.job.lease_slot()).and_then(|record| Lease::of(record));
        Some(Submitted { submission, app: content?, lease: lease.unwrap_or_default() })
    };
    newest.values().filter_map(|record| Attachment::of(record)).filter_map(with_lease).collect()
}

/// Returns the runs that have to run, in order. A run that has started stays ahead of all that have not, so a
/// resumed job does not interrupt it.
pub(super) fn queue(mut submissions: Vec<Submitted>) -> Vec<Run> {
    submissions.retain(|submitted| submitted.lease.may_run());
    submissions.sort_by_key(|Submitted { submission, lease, .. }| {
        (lease.status == Status::Free, submission.position)
    });
    let run = |Submitted { submission, app, lease }| Run {
        job: submission.job,
        app: BlobRef { digest: app.digest, bytes: app.bytes },
        attempt: lease.attempt,
    };
    submissions.into_iter().map(run).collect()
}

#[cfg(test)]
mod tests {
    use super::super::lease::{Control, Release};
    use super::*;

    fn submitted(job: &str, position: u64, lease: Lease) -> Submitted {
        let content = Content { digest: Digest::of(b""), bytes: 0, is_folder: true };
        Submitted {
            submission: Submission { job: job.parse().unwrap(), id: 0, position },
            app: content,
            lease,
        }
    }

    #[test]
    fn a_started_run_stays_first_and_ended_runs_leave_the_queue() {
        let job = "j".parse().unwrap();
        let free = Lease::default();
        let failed = free.release(&Release::Failed("once".into()), None);
        let abandoned = failed.abandon(failed.attempt, "everywhere", false).unwrap();
        let runs = queue(vec![
            submitted("waits", 6, free.clone()),
            submitted("finished", 1, free.release(&Release::Finished, None)),
            submitted("stopped", 2, free.control(&job, Control::Stop { force: false }, false).unwrap()),
            submitted("resumed", 3, abandoned.control(&job, Control::Resume, false).unwrap()),
            submitted("abandoned", 4, abandoned),
            submitted("restarts", 5, failed),
        ]);
        assert_eq!(
            runs.iter().map(|run| run.job.to_string()).collect::<Vec<_>>(),
            ["restarts", "resumed", "waits"]
        );
        assert_ne!(runs[1].attempt, runs[0].attempt);
    }

    #[test]
    fn a_run_is_hopeless_once_every_accepting_host_has_given_up_this_attempt() {
        let run = queue(vec![submitted("j", 1, Lease::default())]).remove(0);
        let host = |node, accepts_runs, attempt: Option<u64>| Standing {
            node: NodeId(node),
            accepts_runs,
            failure: attempt
                .map(|attempt| RunFailure { run: Run { attempt, ..run.clone() }, reason: "no torch".into() }),
        };
        let mut hosts = [host(1, true, Some(0)), host(2, false, None), host(3, true, Some(9))];
        assert_eq!(hopeless(&hosts, &run), None);
        hosts[2] = host(3, true, Some(0));
        assert_eq!(hopeless(&hosts, &run).unwrap(), "nodes 1, 3: no torch");
    }
}

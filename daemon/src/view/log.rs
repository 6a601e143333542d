//! Turns changes of the cluster's status into log lines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use replication::NodeId;
use tokio::time::Instant;

use super::host_note;
use crate::cluster::{Health, Role, Status};

/// How long a problem must last before it is logged. This hides the brief problems during start-up and
/// elections.
const LOG_AFTER: Duration = Duration::from_secs(2);

/// A host's current problem.
struct Problem {
    since: Instant,
    /// The lines that were logged about it. Causes may alternate.
    logged: BTreeSet<String>,
}

/// Tracks what has been logged, so that only changes are reported.
#[derive(Default)]
pub(crate) struct StatusLog {
    is_ready: bool,
    /// The cluster's health, as last logged.
    health: Option<Health>,
    verdict: String,
    unhealthy_since: Option<Instant>,
    problems: BTreeMap<NodeId, Problem>,
}

impl StatusLog {
    /// Returns whether the cluster is healthy, or has been unhealthy for at least `LOG_AFTER`.
    fn is_lasting(&self, now: Instant) -> bool {
        self.unhealthy_since.is_none_or(|since| now - since >= LOG_AFTER)
    }

    /// Records `status`, and returns log lines for whatever has changed since the last call.
    pub(crate) fn update(&mut self, status: &Status, now: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        let peers = status.hosts.iter().filter(|host| host.node != status.node);
        let notes: BTreeMap<_, _> = peers.filter_map(|host| Some((host.node, host_note(host)?))).collect();
        self.problems.retain(|node, _| notes.contains_key(node));
        for (node, note) in notes {
            let problem =
                self.problems.entry(node).or_insert(Problem { since: now, logged: BTreeSet::new() });
            if now - problem.since >= LOG_AFTER && problem.logged.insert(note.clone()) {
                lines.push(note);
            }
        }
        let is_joining =
            status.hosts.iter().any(|host| host.node == status.node && host.role == Role::Joining);
        if !self.is_ready && status.obstacle().is_none() && !is_joining {
            self.is_ready = true;
            lines.push("ready for jobs".into());
        }
        self.unhealthy_since =
            (status.health != Health::Healthy).then(|| self.unhealthy_since.unwrap_or(now));

        if self.is_ready && self.is_lasting(now) && self.verdict != status.verdict {
            self.verdict.clone_from(&status.verdict);
            let was_healthy = self.health.replace(status.health).map(|health| health == Health::Healthy);
            let event = match (was_healthy, status.health) {
                (Some(true), Health::Degraded | Health::Unavailable) => "redundancy lost, ",
                (Some(false), Health::Healthy) => "redundancy restored, ",
                _ => "",
            };
            lines.push(format!("{event}{}", status.verdict));
        }
        lines
    }
}

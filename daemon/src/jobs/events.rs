//! What has happened to a job: who ran it when, and why that ended. This module does no I/O.
//!
//! The newest events are part of the lease's record, so they cost no write of their own, and no failover can separate
//! them from the change that they describe. The leader copies them to the job's log afterwards.

use std::collections::VecDeque;
use std::fmt;

use replication::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Control, Lag, Release};
use crate::error::error_line;

/// How many events a lease's record has.
const MAX_EVENTS: usize = 12;

/// Something that has happened to a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// Grows with each change of the job's lease, and is the fencing token if a training program has started. It is
    /// absent for the end of a program that no standby or operator has acted on yet.
    pub version: Option<u64>,
    /// The time on the leader's clock, in seconds since 1970.
    pub unix_s: u64,
    /// What has happened. It quotes nothing that a user's program has produced.
    pub text: String,
    /// The error of the training program, or of its last save.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The node on which a training program has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub started_on: Option<NodeId>,
}

/// How a lease has ended that its holder did not release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// Its host has reported that the claim is gone.
    Withdrawn,
    Silent,
    Revoked,
}

impl Event {
    pub(super) fn new(unix_s: u64, text: impl Into<String>) -> Self {
        Self { unix_s, text: text.into(), ..Self::default() }
    }

    pub(super) fn released(unix_s: u64, node: NodeId, release: &Release) -> Self {
        let (verb, error) = match release {
            Release::Finished => ("finished", None),
            Release::Stopped => ("stopped", None),
            Release::Failed(error) | Release::Abandoned(error) => ("failed", Some(error_line(error))),
        };
        Self { error, ..Self::new(unix_s, format!("{verb} on node {node}")) }
    }

    /// `lag` is the last one that `node` has reported.
    pub(super) fn ended(unix_s: u64, node: NodeId, ending: Ending, lag: Option<Lag>) -> Self {
        let cause = match ending {
            Ending::Withdrawn => format!("ended on node {node} without releasing the lease"),
            Ending::Silent => format!("node {node} fell silent"),
            Ending::Revoked => format!("the lease of node {node} was revoked"),
        };
        let loss = match lag {
            None => "no save is known to be lost".into(),
            Some(Lag { saves: ..=1, saved_round, .. }) => format!("1 save is lost, of round {saved_round}"),
            Some(Lag { saves, saved_round, .. }) => {
                format!("{saves} saves are lost, up to round {saved_round}")
            }
        };
        Self::new(unix_s, format!("{cause}; {loss}"))
    }

    pub(super) fn controlled(unix_s: u64, control: Control) -> Self {
        let text = match control {
            Control::Stop { .. } => "told to stop",
            Control::Resume => "resumed",
            Control::Finish => "marked as finished",
        };
        Self::new(unix_s, text)
    }

    /// Formats the time, in UTC.
    #[must_use]
    pub fn time(&self) -> String {
        let seconds = time::Duration::seconds(self.unix_s.try_into().unwrap_or(i64::MAX));
        let time = time::OffsetDateTime::UNIX_EPOCH.saturating_add(seconds);
        let (hour, minute, second) = time.to_hms();
        format!("{} {hour:02}:{minute:02}:{second:02} UTC", time.date())
    }

    /// Returns the text with the error.
    #[must_use]
    pub fn description(&self) -> String {
        match &self.error {
            Some(error) => format!("{}: {error}", self.text),
            None => self.text.clone(),
        }
    }
}

/// The event as a line of the job's log.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--- {}: {} ---", self.time(), self.description())
    }
}

/// The newest events of a job, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Events(VecDeque<Event>);

impl Events {
    /// Adds an event of the lease's record `version`.
    pub(super) fn push(&mut self, version: u64, event: Event) {
        self.0.push_back(Event { version: Some(version), ..event });
        if self.0.len() > MAX_EVENTS {
            self.0.pop_front();
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Event> {
        self.0.iter()
    }

    /// Returns the event of a training program that starts next, on `node`.
    pub(super) fn start(&self, unix_s: u64, node: NodeId) -> Event {
        let text = match self.0.iter().rev().find_map(|event| event.started_on) {
            None => format!("started on node {node}"),
            Some(previous) if previous == node => format!("restarted on node {node}"),
            Some(previous) => format!("failover from node {previous} to node {node}"),
        };
        Event { started_on: Some(node), ..Event::new(unix_s, text) }
    }

    /// Returns whether `node` has recently had the lease `token`.
    pub(super) fn has_started(&self, node: NodeId, token: u64) -> bool {
        self.0.iter().any(|event| event.started_on == Some(node) && event.version == Some(token))
    }
}

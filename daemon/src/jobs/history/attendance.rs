//! Which machines were asked in each round of a Flower app, and which have answered. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt;

use replication::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The kind of the messages that a machine is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Flower's message type `train`.
    Train,
    /// Flower's message type `evaluate`.
    Evaluate,
    /// Any other message type.
    Query,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Train => "train",
            Self::Evaluate => "evaluate",
            Self::Query => "query",
        })
    }
}

/// What a machine has contributed to a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It was asked, and has sent a result.
    Answered,
    /// It was asked, and has sent an error.
    Failed,
    /// It was asked, but no reply has arrived in time.
    Silent,
    /// It was not ready, so the app could not ask it.
    Offline,
}

/// The machines of one step of one round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attendance {
    /// The round, or 0 for messages before the first round.
    pub round: u64,
    /// The step.
    pub step: Step,
    /// The machines with each outcome, in ascending order. Those that the app chose not to ask are left out.
    pub machines: BTreeMap<Outcome, Vec<NodeId>>,
}

impl Attendance {
    /// Returns each machine with its outcome.
    pub fn outcomes(&self) -> impl Iterator<Item = (NodeId, Outcome)> {
        self.machines.iter().flat_map(|(outcome, nodes)| nodes.iter().map(|node| (*node, *outcome)))
    }

    /// Returns whether no machine is missing.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.outcomes().all(|(_, outcome)| outcome == Outcome::Answered)
    }
}

/// What a job's status says about the attendance of all its rounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttendanceSummary {
    /// When the latest step was recorded, in seconds since 1970.
    pub unix_s: u64,
    /// The first round in which a machine was offline, or sent no result when it was asked.
    pub first_incomplete_round: Option<u64>,
}

//! The input of a run.

use std::path::PathBuf;

use schema::identity::{self, Issue};
use schema::plan::{PlacementKind, Trial};

use super::timeouts::Timeouts;

/// Everything a run needs, validated.
#[derive(Debug)]
pub struct Setup {
    pub trial: Trial,
    /// The results folder of the run that this one resumes.
    pub resumed_from: Option<PathBuf>,
    /// The last round that earlier runs finished, or 0.
    pub rounds_before: u64,
    /// What the files of `--data` are, if this machine reads them.
    pub dataset: Option<crate::data::Dataset>,
    /// The user's clients, if they train the job.
    pub clients: Option<node::client::Clients>,
    /// The command line, as it was given.
    pub command: String,
    /// Creates the nodes' credentials.
    pub issue: Issue,
    pub timeouts: Timeouts,
}

impl Setup {
    /// Creates the setup of a new run. `command` is its command line.
    #[must_use]
    pub fn new(trial: Trial, command: String) -> Self {
        let timeouts = Timeouts::of(&trial.plan);
        let simulated = trial.plan.placement == PlacementKind::Simulated;
        Self {
            trial,
            resumed_from: None,
            rounds_before: 0,
            dataset: None,
            clients: None,
            command,
            issue: if simulated { identity::none } else { identity::issue },
            timeouts,
        }
    }
}

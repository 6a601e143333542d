//! What the controller and a workload know of each other.

use std::fmt;

use node::control::NodeEvent;
use replication::NodeId;
use replication::protocol::Shortfall;
use serde::Serialize;

use super::Controller;
use crate::record::{AnySummary, Outcome, RunSummary};

/// The workload-specific part of a run.
pub trait Workload {
    /// The contents of summary.json.
    type Summary: AnySummary + Serialize + AsMut<RunSummary>;

    /// Starts the nodes and monitors them until the run is over.
    ///
    /// # Errors
    /// If the run cannot continue.
    fn follow(&mut self, run: &mut Controller) -> impl Future<Output = anyhow::Result<Ending>>;

    /// Does the work that must not disturb the nodes, which have exited. Returns the signal that has cut it short.
    ///
    /// # Errors
    /// If that work fails.
    fn afterwards(
        &mut self,
        _run: &mut Controller,
        _ending: &Ending,
    ) -> impl Future<Output = anyhow::Result<Option<Stop>>> {
        async { Ok(None) }
    }

    /// Builds the summary. Called while the nodes are still running.
    fn summary(&mut self, run: &Controller, ending: &Ending) -> Self::Summary;

    /// Adds the figures from the nodes' final statuses, and writes the workload's own tables.
    ///
    /// # Errors
    /// If something cannot be written.
    fn finish(&mut self, run: &Controller, summary: &mut Self::Summary) -> anyhow::Result<()>;
}

/// Why a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    Completed,
    /// Too few nodes are alive for anything more to be acknowledged.
    TooFewNodes(Shortfall),
    Failed(String),
    /// The user stopped the run with a signal.
    Stopped(Stop),
}

/// The result of one controller step.
#[derive(Debug)]
pub enum Step {
    Stop(Stop),
    /// A node event, which the controller has already processed.
    Event {
        node: NodeId,
        /// When the event happened, on the controller's clock.
        at_ns: u64,
        event: Box<NodeEvent>,
    },
    /// Nothing happened that the workload has to react to.
    Nothing,
}

/// Runs `workload` on the controller `run` until it ends, and writes the results.
///
/// # Errors
/// If the manifest cannot be written. A failed run is reported in the summary, not as an error.
pub async fn carry_out<W: Workload>(mut run: Controller, mut workload: W) -> anyhow::Result<W::Summary> {
    let ending = workload.follow(&mut run).await;
    let ending = ending.unwrap_or_else(|error| Ending::Failed(format!("{error:#}")));
    run.conclude(workload, ending).await
}

/// A signal that ends the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// SIGINT.
    Interrupt,
    /// SIGTERM.
    Terminate,
}

impl Stop {
    /// Returns the outcome of a run that this signal has stopped.
    #[must_use]
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Interrupt => Outcome::Interrupted,
            Self::Terminate => Outcome::Terminated,
        }
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Interrupt => "SIGINT",
            Self::Terminate => "SIGTERM",
        })
    }
}

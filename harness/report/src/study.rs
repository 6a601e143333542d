//! The data of a report: recorded trials and elections in memory, independent of files and figures.

use std::collections::BTreeSet;

use schema::experiment::{Definition, ResolvedCell, TrialRow};
use schema::link::LinkKind;
use schema::rows::{CaptureTotal, Checkpoint, Direction, Election, Failover, Node, Round, Source};

use crate::reference::PARAMETER_BYTES;

/// One trial. Its lists are empty unless the experiment keeps details.
#[derive(Debug, Clone, Default)]
pub struct Trial {
    pub row: TrialRow,
    /// The trial's rows of rounds.csv, which records each round.
    pub rounds: Vec<Round>,
    /// The trial's rows of checkpoints.csv, which records each write of a checkpoint.
    pub checkpoints: Vec<Checkpoint>,
    /// The trial's rows of failovers.csv, which records the stages of each failover.
    pub failovers: Vec<Failover>,
    /// The trial's rows of capture_totals.csv, which holds each node's total bytes per port.
    pub captures: Vec<CaptureTotal>,
    /// The trial's rows of nodes.csv, which records each node's final state and resource usage.
    pub nodes: Vec<Node>,
}

/// Bytes sent on each plane since the job began, at the IP level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlaneBytes {
    /// Bytes of training traffic.
    pub learning: u64,
    /// Bytes of election, log and checkpoint traffic.
    pub replication: u64,
    pub source: Source,
}

impl From<TrialRow> for Trial {
    fn from(row: TrialRow) -> Self {
        Self { row, ..Self::default() }
    }
}

impl Trial {
    pub(crate) fn has_faults(&self) -> bool {
        self.row.faults_injected > Some(0)
    }

    /// Returns whether the trial can be compared with our measurements of the prototype by Dautov and Husom
    /// (2024): one round, with a model of the same size.
    pub(crate) fn matches_reference(&self) -> bool {
        self.row.rounds == Some(1) && self.row.parameter_bytes == Some(PARAMETER_BYTES)
    }

    /// Returns the bytes sent on each plane, if they were counted.
    pub(crate) fn plane_bytes(&self) -> Option<PlaneBytes> {
        let egress: Vec<&CaptureTotal> =
            self.captures.iter().filter(|row| row.direction == Direction::Egress).collect();
        let all_learning: u64 = egress.iter().map(|row| row.learning_bytes).sum();
        let all_replication: u64 = egress.iter().map(|row| row.replication_bytes).sum();

        // Only the nodes' own counters know when the job began.
        let TrialRow { all_bytes, replication_bytes, .. } = self.row;
        let learning_bytes = all_bytes.zip(replication_bytes).map(|(all, part)| all.saturating_sub(part));
        let learning = learning_bytes.unwrap_or(u64::MAX).min(all_learning);
        let replication = replication_bytes.unwrap_or(u64::MAX).min(all_replication);
        Some(PlaneBytes { learning, replication, source: egress.first()?.source })
    }

    /// Returns whether this is a completed training job with usable traffic counts. Counts from a packet
    /// capture are usable only if the trial is valid.
    pub(crate) fn has_traffic(&self) -> bool {
        let is_captured = self.captures.iter().any(|row| row.source == Source::Capture);
        let is_counted = !self.captures.is_empty() && self.row.all_bytes.is_some();
        let is_usable = if is_captured { self.row.valid == Some(true) } else { is_counted };
        self.row.is_completed() && self.row.rounds.is_some() && is_usable
    }

    /// Returns the failovers caused by a fault of the aggregator.
    pub(crate) fn aggregator_failovers(&self) -> impl Iterator<Item = &Failover> {
        self.failovers.iter().filter(|row| row.hit_aggregator)
    }

    pub(crate) fn has_failover(&self) -> bool {
        self.aggregator_failovers().next().is_some()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Provenance {
    /// The last two components of the results folder's path.
    pub folder: String,
    pub command: String,
    /// `None` for a simulated run, whose clock starts in 1970.
    pub started_utc: Option<String>,
    /// Version, revision and build of the program.
    pub program: String,
    /// Description of the machine that ran the trials, such as its processor and kernel.
    pub machine: String,
    /// Whether this was a debug build, whose timings are not representative.
    pub debug_build: bool,
    /// Whether another version of the protocols than this program's was measured.
    pub is_outdated: bool,
    /// Whether some trials of the experiment have not run yet.
    pub is_incomplete: bool,
}

/// A set of trials that are reported together: those of one experiment, or several single runs.
#[derive(Debug, Clone, Default)]
pub struct Experiment {
    pub definition: Definition,
    /// Where the trials came from: one entry for an experiment's folder, or one entry per run if single runs
    /// were combined.
    pub provenance: Vec<Provenance>,
    pub trials: Vec<Trial>,
    /// What the cells ran with, as far as that is known.
    pub resolved: Vec<ResolvedCell>,
    /// The kinds of link on which the simulator agrees with real processes. `None` if no other experiment of the
    /// study compares them.
    pub confirmed_links: Option<BTreeSet<LinkKind>>,
}

/// The contents of one results folder of `harness election`.
#[derive(Debug, Clone, Default)]
pub struct Elections {
    pub provenance: Provenance,
    pub rows: Vec<Election>,
}

/// All results that were loaded for one report.
#[derive(Debug, Clone, Default)]
pub struct Study {
    /// Skipped folders and the reason, such as `holds an unfinished run`.
    pub left_out: Vec<(String, String)>,
    /// The experiments, in the order in which their folders were given.
    pub experiments: Vec<Experiment>,
    /// Results of `harness election`, in the order in which their folders were given.
    pub elections: Vec<Elections>,
}

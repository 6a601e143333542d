//! The data of a report: recorded trials and elections in memory, independent of files and figures.

use std::collections::BTreeMap;

use schema::rows::{
    AsOf, CaptureTotal, Checkpoint, DATAGRAM_HEADER_BYTES, Direction, Election, Failover, Node, Round,
    Source, Traffic,
};

use crate::reference::PARAMETER_BYTES;

/// The settings (factors) of a trial by name, such as `backend`, `payload` and `workers`. Most names are
/// those of command-line options, with `_` in place of `-`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cell(pub BTreeMap<String, String>);

impl Cell {
    /// Returns a factor's value, or an empty string.
    #[must_use]
    pub fn get(&self, factor: &str) -> &str {
        self.0.get(factor).map_or("", String::as_str)
    }

    /// Returns the store's label, such as `raft digest`: the backend followed by the payload mode. The mode
    /// is omitted for backends that do not replicate.
    #[must_use]
    pub fn store(&self) -> String {
        let (backend, payload) = (self.get("backend"), self.get("payload"));
        let alone = replication::described(backend).is_some_and(|backend| !backend.elects);
        if alone { backend.to_owned() } else { [backend, payload].join(" ").trim().to_owned() }
    }

    #[must_use]
    pub fn number(&self, factor: &str) -> Option<f64> {
        self.get(factor).parse().ok()
    }
}

#[derive(Debug, Clone, Default)]
pub struct Trial {
    /// The trial's number in the experiment, starting at 1.
    pub number: u64,
    pub cell: Cell,
    /// How the trial ended: `completed` if the checkpoints of all rounds were acknowledged.
    pub outcome: String,
    /// Whether the trial's traffic counts can be trusted: the packet capture dropped nothing, and its counts
    /// agree with the transports' counts.
    pub valid: bool,
    /// The values of the trial's summary as unparsed text, by name, such as `round_ns_median`.
    pub figures: BTreeMap<String, String>,
    /// The trial's rows of rounds.csv, which records each round.
    pub rounds: Vec<Round>,
    /// The trial's rows of checkpoints.csv, which records each write of a checkpoint.
    pub checkpoints: Vec<Checkpoint>,
    /// The trial's rows of failovers.csv, which records the stages of each failover.
    pub failovers: Vec<Failover>,
    /// The trial's rows of traffic.csv, which holds the nodes' own traffic counters.
    pub traffic: Vec<Traffic>,
    /// The trial's rows of capture_totals.csv, which holds each node's total bytes per port.
    pub captures: Vec<CaptureTotal>,
    /// The trial's rows of nodes.csv, which records each node's final state and resource usage.
    pub nodes: Vec<Node>,
}

/// Whether a node was alive at the end of a run, and whether it reported its final state. The process's exit
/// status does not show this reliably, because a healthy node that shuts down slowly is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AtEnd {
    /// The node was alive and reported its latest checkpoint.
    Told,
    /// The node was alive but sent no final report. Its checkpoint is at least as new as the one that it last
    /// reported.
    Silent,
    /// The results do not show whether the node was alive.
    Unknown,
    /// The node had died or left the cluster.
    Gone,
}

/// Bytes sent on each plane, at the IP level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaneBytes {
    /// Bytes of training traffic.
    pub learning: u64,
    /// Bytes of election, log and checkpoint traffic.
    pub replication: u64,
    pub source: Source,
}

impl Trial {
    /// Returns the CPU time of all nodes per round, for completed trials without faults.
    pub(crate) fn job_cpu_ns_per_round(&self) -> Option<u64> {
        let spent: u64 = self.nodes.iter().filter_map(|node| node.job_cpu_ns).sum();
        (spent > 0 && self.completed() && self.faultless()).then(|| spent / self.rounds_finished().max(1))
    }

    #[must_use]
    pub fn figure(&self, name: &str) -> Option<u64> {
        self.figures.get(name)?.parse().ok()
    }

    #[must_use]
    pub fn is_key_value(&self) -> bool {
        self.figures.contains_key("writes_per_s")
    }

    /// Returns whether the trial completed successfully.
    #[must_use]
    pub fn completed(&self) -> bool {
        self.outcome == "completed"
    }

    /// Returns the state of `node` at the end of the run.
    #[must_use]
    pub fn at_end(&self, node: &Node) -> AtEnd {
        match node.latest_as_of {
            Some(AsOf::End) => AtEnd::Told,
            Some(AsOf::Earlier) => AtEnd::Silent,
            Some(AsOf::Gone) => AtEnd::Gone,
            // Older results lack the `latest_as_of` column, so infer the state. If a node exited cleanly and
            // its peak memory was recorded, the node must have sent its final status.
            None if node.state == "exit code 0" && node.rss_peak_bytes > Some(0) => AtEnd::Told,
            None if node.state.starts_with("killed") => AtEnd::Gone,
            // The run recorded no unexpected deaths, so a node that was not killed must have been alive at
            // the end.
            None if self.figure("unexpected_deaths") == Some(0) => AtEnd::Silent,
            None => AtEnd::Unknown,
        }
    }

    pub fn survivors(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| matches!(self.at_end(node), AtEnd::Told | AtEnd::Silent))
    }

    /// Returns whether no fault was injected.
    #[must_use]
    pub fn faultless(&self) -> bool {
        self.cell.get("fault").is_empty()
    }

    /// Returns the number of distinct finished rounds.
    #[must_use]
    pub fn rounds_finished(&self) -> u64 {
        let rounds: std::collections::BTreeSet<u64> = self.rounds.iter().map(|row| row.round).collect();
        rounds.len() as u64
    }

    /// Returns whether the trial can be compared with our measurements of the prototype by Dautov and Husom
    /// (2024): one round, with a model of the same size.
    pub(crate) fn matches_reference(&self) -> bool {
        self.cell.get("rounds_planned") == "1" && self.parameter_bytes() == Some(PARAMETER_BYTES)
    }

    /// Returns the size of the model parameters in bytes, if the trial recorded it.
    #[must_use]
    pub fn parameter_bytes(&self) -> Option<u64> {
        let of_rows = || {
            let global = self.checkpoints.iter().filter(|row| row.slot == "global");
            global.filter_map(|row| row.bytes).max()
        };
        self.figure("checkpoint_bytes").or_else(of_rows)
    }

    /// Returns the bytes sent on each plane during the whole trial, if they were counted.
    #[must_use]
    pub fn plane_bytes(&self) -> Option<PlaneBytes> {
        let egress: Vec<&CaptureTotal> =
            self.captures.iter().filter(|row| row.direction == Direction::Egress).collect();
        Some(PlaneBytes {
            source: egress.first()?.source,
            learning: egress.iter().map(|row| row.learning_bytes).sum(),
            replication: egress.iter().map(|row| row.replication_bytes).sum(),
        })
    }

    /// Returns the bytes that all nodes sent on a plane during `span` (`startup` or `job`), including
    /// headers, according to the transport counters. Returns `None` if there are no counts.
    #[must_use]
    pub fn sent_bytes(&self, span: &str, plane: &str) -> Option<u64> {
        let rows = self
            .traffic
            .iter()
            .filter(|row| row.unit == "datagrams" && row.span == span && row.plane == plane);
        rows.map(|row| row.sent_bytes + DATAGRAM_HEADER_BYTES * row.sent).reduce(|sum, bytes| sum + bytes)
    }

    /// Returns whether the trial completed and has usable traffic counts. Counts from a packet capture are
    /// usable only if the trial is marked valid. Counts from the transports are always usable, and the report
    /// names their source.
    #[must_use]
    pub fn has_traffic(&self) -> bool {
        let captured = self.captures.iter().any(|row| row.source == Source::Capture);
        self.completed() && !self.captures.is_empty() && (self.valid || !captured)
    }

    /// Returns the failovers caused by a fault of the aggregator.
    pub fn aggregator_failovers(&self) -> impl Iterator<Item = &Failover> {
        self.failovers.iter().filter(|row| row.hit_aggregator)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Provenance {
    /// The last two components of the results folder's path.
    pub folder: String,
    pub command: String,
    pub started_utc: String,
    /// Version, revision and build of the program.
    pub program: String,
    /// Description of the machine that ran the trials, such as its processor and kernel.
    pub machine: String,
    /// Description of the placement and timers.
    pub setting: String,
    /// Whether this was a debug build, whose timings are not representative.
    pub debug_build: bool,
    /// Whether another version of the protocols than this program's was measured.
    pub is_outdated: bool,
    /// Whether the command that recorded the results has not reached its end.
    pub is_unfinished: bool,
}

/// A set of trials that are reported together: those of one experiment, or several single runs.
#[derive(Debug, Clone, Default)]
pub struct Experiment {
    /// The experiment's name, which is also used in the file names of its figures.
    pub name: String,
    /// Where the trials came from: one entry for an experiment's folder, or one entry per run if single runs
    /// were combined.
    pub provenance: Vec<Provenance>,
    /// The experiment's trials, ordered by trial number.
    pub trials: Vec<Trial>,
}

/// The contents of one results folder of `harness election`.
#[derive(Debug, Clone, Default)]
pub struct Elections {
    pub provenance: Provenance,
    pub rows: Vec<Election>,
}

/// All results that were loaded for one report or for one side of a comparison.
#[derive(Debug, Clone, Default)]
pub struct Study {
    /// Skipped folders and the reason, such as `holds an unfinished run`.
    pub left_out: Vec<(String, &'static str)>,
    /// The experiments, in the order in which their folders were given.
    pub experiments: Vec<Experiment>,
    /// Experiments with the key-value workload, in the order in which their folders were given.
    pub key_value: Vec<Experiment>,
    /// Results of `harness election`, in the order in which their folders were given.
    pub elections: Vec<Elections>,
    /// The results of `harness map`: at most one simulated map, and then at most one of real processes.
    pub maps: Vec<(crate::map::Map, Provenance)>,
}

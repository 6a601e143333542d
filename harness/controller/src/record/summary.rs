//! The summary of a run, as written to summary.json and printed by `--json`. Numbers are not rounded, and are
//! in the unit that the field's name gives.

use std::fmt;
use std::path::PathBuf;

use node::flower_memory::FlowerMemory;
use replication::config::{Delivery, Payload};
use schema::results::QuorumLoss;
use serde::{Deserialize, Serialize};

use super::{Cost, FailoverSummary, Outcome, TrafficSummary};

/// The newest acknowledged global checkpoint of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalCheckpoint {
    pub round: u64,
    pub phase: String,
    pub epoch_counter: u64,
    pub epoch_node: u64,
    /// The checkpoint's digest, as 64 hexadecimal digits.
    pub digest: String,
    /// Live nodes that reported a replica, in ascending order.
    pub replicas: Vec<u64>,
}

/// The summary fields common to all workloads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RunSummary {
    pub outcome: Outcome,
    /// The outcome in a sentence.
    pub message: String,
    pub exit_code: u8,
    pub results: PathBuf,
    /// `federated`, `kv` or `leaderboard`.
    pub workload: String,
    /// The name of the backend, or of the external system, such as etcd, that stored the checkpoints.
    pub backend: String,
    /// How checkpoint bytes were replicated. `None` if they were not.
    pub payload: Option<Payload>,
    /// How the store delivered the bytes of checkpoints, if it did.
    pub delivery: Option<Delivery>,
    pub seed: u64,
    /// Nodes that were started.
    pub nodes: u64,
    /// Number of members that were alive at the end of the run, before the controller shut them down.
    pub nodes_alive: u64,
    /// Number of distinct epochs that nodes reported. An epoch is the tenure of one aggregator.
    pub epochs: u64,
    /// Statistics of the failovers, that is, the changes of aggregator after a fault hit the previous
    /// aggregator.
    pub failovers: FailoverSummary,
    /// Number of nodes that joined the cluster during the run.
    pub nodes_joined: u64,
    /// Number of nodes that left the cluster on request.
    pub nodes_left: u64,
    /// Nodes that lost their state and rejoined under a new id.
    pub nodes_replaced: u64,
    pub faults_injected: u64,
    /// Number of nodes that exited although no fault was injected on them.
    pub unexpected_deaths: u64,
    /// Events that nodes dropped because the controller did not read them in time. If nonzero, tables lack
    /// rows.
    pub events_lost: u64,
    pub voters_replaced: u64,
    /// How often a node suspected the aggregator of having failed although no fault had affected that node or
    /// the aggregator.
    pub false_suspicions: u64,
    /// Pairs of nodes that acted as aggregator at the same time, each counted once.
    pub rival_aggregators: u64,
    /// Number of times that a node received blob data that did not match its digest.
    pub corrupt_blobs: u64,
    /// How often a node claimed to store a blob that it did not have.
    pub false_claims: u64,
    /// Largest resident memory that any node reported.
    pub rss_peak_bytes: Option<u64>,
    /// Disk space that the stores of all nodes occupied at the end. `None` unless they were on this machine's disk.
    pub disk_bytes: Option<u64>,
    /// Bytes that the nodes and their child processes wrote to disk.
    pub written_bytes: u64,
    /// Total CPU time of the nodes and their child processes.
    pub cpu_ns: Option<u64>,
    /// Time from the start of the first node until every node was ready.
    pub start_ns: Option<u64>,
    /// Bytes sent, and how reliable the counts are.
    pub traffic: TrafficSummary,
    /// Number of nodes whose host throttled its CPU during the run, or is a Raspberry Pi that did not say. Their
    /// timings are unreliable.
    pub throttled_nodes: u64,
    /// Time from the start of the run to its end.
    pub elapsed_ns: u64,
    /// The command that repeats the trial, if there is one.
    pub repeat: Option<String>,
}

impl RunSummary {
    pub fn mark_failed(&mut self, message: String) {
        self.outcome = Outcome::Failed;
        self.message = message;
        self.exit_code = self.outcome.exit().code();
    }

    /// Records that a fault could not be injected. A completed run then counts as failed, because it did not
    /// test what was requested. Other outcomes are unchanged.
    pub fn record_missed_fault(&mut self, error: &anyhow::Error) {
        self.message = format!("{}; fault injection failed: {error:#}", self.message);
        if self.outcome == Outcome::Completed {
            self.mark_failed(self.message.clone());
        }
    }

    /// Records that some results could not be written, which fails the run regardless of its outcome.
    pub fn mark_incomplete(&mut self, error: &anyhow::Error) {
        let error = format!("{error:#}");
        let known = self.message.contains(&error);
        self.mark_failed(match known {
            true => self.message.clone(),
            false => format!("{}; results are incomplete: {error}", self.message),
        });
    }

    /// Records that a signal has stopped the run after its work was done, but before all of it was measured.
    pub(crate) fn mark_stopped(&mut self, outcome: Outcome) {
        self.outcome = outcome;
        self.exit_code = outcome.exit().code();
        self.message += "; a signal has stopped the evaluation";
    }
}

/// The summary of any workload.
pub trait AnySummary: fmt::Debug + Send {
    fn run(&self) -> &RunSummary;

    /// Formats the summary for the terminal.
    fn text(&self) -> String;

    /// Serializes the summary as JSON.
    ///
    /// # Errors
    /// If serialization fails.
    fn json(&self) -> anyhow::Result<Vec<u8>>;
}

/// The summary of a federated learning run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    #[serde(flatten)]
    pub run: RunSummary,
    /// How much the configuration can recover by itself after a crash, on the scale of Dautov and Husom
    /// (2024). It ranges from 0 (the job stops if the aggregator crashes) to 4 (a new aggregator resumes the
    /// job, and restarted workers recover their own state). See docs/RECOVERY.md.
    pub level: u8,
    /// Rounds that were asked for.
    pub rounds: u64,
    /// The last round that earlier runs finished, or 0 if this run was not resumed.
    pub rounds_before: u64,
    /// Rounds that were finished and acknowledged in this run, each counted once.
    pub rounds_finished: u64,
    /// The newest acknowledged global checkpoint; on completion the final one.
    pub checkpoint: Option<FinalCheckpoint>,
    /// Mean test loss of the last round.
    pub loss: Option<f64>,
    /// Fraction of test samples classified correctly after the last round.
    pub accuracy: Option<f64>,
    /// The value of `--target-accuracy`.
    pub target_accuracy: Option<f64>,
    /// Time from the start of the job until the model had that accuracy, if it ever had.
    pub to_target_ns: Option<u64>,
    /// Bytes that all nodes sent in that time.
    pub to_target_bytes: Option<u64>,
    /// The digest of the built-in job's last model, whichever checkpoints it writes.
    pub model_digest: Option<String>,
    /// Size of a global checkpoint's parameters.
    pub checkpoint_bytes: Option<u64>,
    /// Median time of an acknowledged `put` of a global checkpoint.
    pub put_ns_median: Option<u64>,
    /// Median time from the averaging of a round until its checkpoint was acknowledged. Unlike the put time, it
    /// includes failed puts, and an evaluation that precedes the put.
    pub unsafe_ns_median: Option<u64>,
    /// Median time of a round.
    pub round_ns_median: Option<u64>,
    /// Number of leadership transfers after which another node began to serve as aggregator.
    pub leadership_transfers: u64,
    /// Median time from the start of a leadership transfer until the next aggregator accepted its first
    /// worker.
    pub leadership_transfer_ns_median: Option<u64>,
    /// Number of times that a fault killed the aggregator and another aggregator then took over.
    pub crash_failovers: u64,
    /// Median time from the kill of an aggregator until the next aggregator accepted its first worker.
    pub crash_failover_ns_median: Option<u64>,
    /// UDP payload bytes that all nodes sent on the learning plane during the job, as counted by their
    /// transports.
    pub learning_sent_bytes: u64,
    /// UDP payload bytes that all nodes sent on the replication plane during the job, as counted by their
    /// transports.
    pub replication_sent_bytes: u64,
    /// Bytes sent on the learning plane per finished round, divided by (number of other nodes × model size). A
    /// value of 2 means that the model was sent once to and once from each of them.
    pub learning_ws_per_round: Option<f64>,
    /// The most bytes that any node sent per finished round, on both planes and with IP and UDP headers.
    pub busiest_node_bytes_per_round: Option<u64>,
    /// Replication traffic per acknowledged global checkpoint, as a multiple of the model size.
    pub replication_s_per_checkpoint: Option<f64>,
    /// Time that all nodes spent on hashing, per acknowledged global checkpoint.
    pub hash_ns_per_checkpoint: Option<u64>,
    /// Time that all nodes spent on encoding messages and parameters, per acknowledged global checkpoint.
    pub encode_ns_per_checkpoint: Option<u64>,
    /// Time that all nodes spent on decoding messages and parameters, per acknowledged global checkpoint.
    pub decode_ns_per_checkpoint: Option<u64>,
    /// Whether the loss and the accuracy are on the built-in synthetic data.
    pub synthetic_data: bool,
    /// Time from the moment when all nodes were ready and one led, to the end of the last round.
    pub job_ns: Option<u64>,
    /// The part of `job_ns` for work that was done twice, because a fault of the aggregator interrupted a round.
    pub repeated_ns: u64,
    /// The part of `job_ns` for rounds that were trained again, because their aggregator had started the next
    /// round and was replaced before their checkpoint was acknowledged. It is not part of `repeated_ns`.
    pub retrained_ns: u64,
    /// Number of acknowledged global checkpoints that were lost: the job went on from an older state, or from
    /// the other side of a partition.
    pub checkpoints_lost: u64,
    /// The traffic of the job, split into idle traffic, traffic per checkpoint and traffic per fault.
    /// `None` for stock Flower, whose traffic only a capture sees.
    pub cost: Option<Cost>,
    /// The step that took the quorum, if the job did not complete and the cluster ended without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum_loss: Option<QuorumLoss>,
    /// The peak memory of a Flower app's processes, over all nodes. `None` for other workloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flower: Option<FlowerMemory>,
}

impl AsMut<RunSummary> for Summary {
    fn as_mut(&mut self) -> &mut RunSummary {
        &mut self.run
    }
}

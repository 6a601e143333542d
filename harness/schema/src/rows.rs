//! Rows of the CSV files in a results folder. Writers and readers share one type per row. Its fields are the
//! columns, and the lists in docs/RESULTS.md are generated from their documentation.
//!
//! Integers are not rounded, and units are part of the names.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use workloads::keyvalue::history::Operation;

/// Size of the IPv4 and UDP headers of a datagram. A packet capture counts these bytes and a transport's
/// counters do not, so they are added to the latter for comparison.
pub const DATAGRAM_HEADER_BYTES: u64 = 28;

/// A column of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    /// Name of the column.
    pub name: &'static str,
    /// Description of its values.
    pub meaning: &'static str,
}

/// A row of a table.
pub trait Row: Serialize + DeserializeOwned {
    /// The columns, in order.
    const COLUMNS: &'static [Column];

    /// Returns the header line, which is written even if the table has no rows.
    #[must_use]
    fn header() -> Vec<&'static str> {
        Self::COLUMNS.iter().map(|column| column.name).collect()
    }
}

/// Declares a row type. Each field is a column, described by the field's documentation. A column with a user's text
/// needs `#[serde(with = "common::cell")]`.
#[macro_export]
macro_rules! row {
    ($(#[doc = $about:literal])+ pub struct $name:ident {
        $($(#[doc = $meaning:literal])+ $(#[serde(with = $with:literal)])? pub $column:ident: $type:ty,)+
    }) => {
        $(#[doc = $about])+
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        pub struct $name { $($(#[doc = $meaning])+ $(#[serde(with = $with)])? pub $column: $type,)+ }

        impl $crate::rows::Row for $name {
            const COLUMNS: &'static [$crate::rows::Column] = &[
                $($crate::rows::Column { name: stringify!($column), meaning: concat!($($meaning),+) },)+
            ];
        }
    };
}

/// Declares the columns of a row type that is defined elsewhere, in the order of its fields.
macro_rules! columns {
    ($name:ident { $($(#[doc = $meaning:literal])+ $column:ident,)+ }) => {
        impl Row for $name {
            const COLUMNS: &'static [Column] = {
                // Fails to compile unless every field has a column.
                let _ = |$name { $($column: _,)+ }: &$name| {};
                &[$(Column { name: stringify!($column), meaning: concat!($($meaning),+) },)+]
            };
        }
    };
}

/// The direction of a packet at an interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// Outgoing.
    #[default]
    Egress,
    /// Incoming.
    Ingress,
}

impl Direction {
    /// Returns the name used in result files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Egress => "egress",
            Self::Ingress => "ingress",
        }
    }
}

/// The source of a byte count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A packet capture on the node's own interface.
    Capture,
    /// A packet capture on the loopback interface. Packets can be as large as 64 KB there, so the counts
    /// understate the header overhead of a real network.
    Loopback,
    /// The transport's datagram counters, plus 28 bytes of headers per datagram.
    #[default]
    Transport,
}

/// How recent a node's last status report is, relative to the end of the run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AsOf {
    /// The node died or left before the run finished.
    #[default]
    Gone,
    /// The node was still a member at the end, but reported no final status.
    Earlier,
    /// The node reported its status after the run finished.
    End,
}

row! {
/// A row of rounds.csv: a completed round.
pub struct Round {
    /// Round number, from 1.
    pub round: u64,
    /// Counter of the epoch in which the round was completed.
    pub epoch_counter: u64,
    /// Aggregator of that epoch.
    pub epoch_node: u64,
    /// The node that reported the round.
    pub node: u64,
    /// Time of completion.
    pub at_ns: u64,
    /// Duration of the round, from the first training instruction to the last evaluation, including any wait
    /// for the store. Earlier attempts that got too few results are not counted. If a failover happened after
    /// averaging, the time counts from the failover.
    pub round_ns: u64,
    /// The part of `round_ns` until the workers had trained and their parameters were averaged. Empty, like
    /// the next three columns, if the round was trained under an earlier aggregator.
    pub fit_ns: Option<u64>,
    /// Number of workers whose parameters were averaged.
    pub fit_workers: Option<u32>,
    /// Total number of samples on which these workers trained.
    pub fit_examples: Option<u64>,
    /// Mean training loss over these samples, as reported by the workers; also empty with `--engine none`.
    pub train_loss: Option<f64>,
    /// Number of workers that received the average in the evaluation phase.
    pub evaluate_workers: u32,
    /// Size of the job's test set. Like the next two columns, it is filled in when the run has ended.
    pub evaluate_examples: u64,
    /// Mean test loss over these samples; empty if nothing is trained.
    pub loss: Option<f64>,
    /// Fraction of these samples classified correctly, 0 to 1.
    pub accuracy: Option<f64>,
    /// Digest of the round's parameters, 64 hexadecimal digits: their BLAKE3 hash or, above 256 KiB, the hash
    /// of their chunk list.
    pub digest: String,
    /// True for at most one row of each round, and for exactly one if the job has completed. The others were repeated
    /// or discarded after a failover. Like the next two columns, it is empty until the run has ended.
    pub counts: Option<bool>,
    /// Time from the start of the job to the completion of the round.
    pub job_ns: Option<u64>,
    /// Bytes that all nodes had sent in that time, on both planes and at IP level.
    pub job_bytes: Option<u64>,
}
}

impl Round {
    /// Returns whether the row includes training. A round that was only re-evaluated does not.
    #[must_use]
    pub fn was_trained(&self) -> bool {
        self.fit_workers.is_some_and(|workers| workers > 0)
    }
}

row! {
/// A row of checkpoints.csv: a write to the store that has returned.
pub struct Checkpoint {
    /// Round of the checkpoint.
    pub round: u64,
    /// Counter of its epoch.
    pub epoch_counter: u64,
    /// Aggregator of its epoch.
    pub epoch_node: u64,
    /// The step of the round: `configure_fit` (before training), `aggregate_fit` (after averaging) or
    /// `configure_evaluate` (before evaluation).
    pub phase: String,
    /// What the checkpoint holds: `global` (the state that the job resumes from), `part` (one tensor or
    /// metadata key of that state) or `worker` (written by a worker).
    pub slot: String,
    /// The worker, for a `worker` slot.
    pub slot_node: Option<u64>,
    /// The part number, for a `part` slot.
    pub slot_part: Option<u16>,
    /// The node that wrote the checkpoint.
    pub node: u64,
    /// When `put` returned.
    pub at_ns: u64,
    /// `acknowledged`, `failed` (certainly not written), `unknown` (may have been written).
    pub outcome: String,
    /// Digest of the parameters, 64 hexadecimal digits. Empty, like the next five columns, unless the write
    /// was acknowledged.
    pub digest: Option<String>,
    /// Size of the parameters.
    pub bytes: Option<u64>,
    /// Duration of `put`.
    pub put_ns: Option<u64>,
    /// Where the checkpoint was stored when `put` returned: `local_memory` or `local_disk` (on the writer
    /// only), `majority_of_N` (on a majority of N nodes) or `N_replicas` (on N nodes, without consensus).
    pub guarantee: Option<String>,
    /// Number of replicas known at that time; other nodes may also have the bytes.
    pub replicas: Option<usize>,
    /// The ids of these replicas, separated by spaces.
    pub replica_nodes: String,
    /// Why the write was not acknowledged.
    pub reason: Option<String>,
}
}

impl Checkpoint {
    /// Returns whether this is an acknowledged checkpoint of the global state, from which the job can resume.
    #[must_use]
    pub fn is_acknowledged_state(&self) -> bool {
        self.outcome == "acknowledged" && self.slot == "global"
    }

    /// Returns the position in the job: round, then phase.
    #[must_use]
    pub fn position(&self) -> (u64, u8) {
        (self.round, phase_rank(&self.phase))
    }
}

/// Returns the position of a phase within its round.
#[must_use]
pub fn phase_rank(phase: &str) -> u8 {
    match phase {
        "configure_fit" => 0,
        "aggregate_fit" => 1,
        _ => 2,
    }
}

row! {
/// A row of events.csv: an infrequent event, such as a change of voters, a disk problem or a leadership
/// transfer.
pub struct RareEvent {
    /// Time of the event.
    pub at_ns: u64,
    /// `at_ns` minus the manifest's `started_ns`.
    pub since_start_ns: u64,
    /// The node that reported the event.
    pub node: u64,
    /// `voters_changed` (at bootstrap, and when a node gains or loses its vote), `rival_aggregators` (two acted at the
    /// same time), `corrupt_blob` (a peer served bytes that do not match their digest), `false_claim` (a peer
    /// does not serve a blob that it claims to have), `admission` (a starting node waits for its peers, or
    /// rebuilds its store from them), `disk` (the node's disk is full, unresponsive, or `healthy` again),
    /// `slow_links` (the slow nodes have changed),
    /// `transferring_leadership` (because of `--policy` or a slow link), `leadership_transfer_failed`
    /// (the transfer failed, and the aggregator continues).
    pub event: String,
    /// Details of the event, mostly as `name=value` pairs separated by spaces. `voters_changed` has `lost`,
    /// `joined` and the new `voters` (joined by `+`). `rival_aggregators` has the epoch that `stays` and the
    /// one that `yields`. `corrupt_blob` and `false_claim` have the peer (`from`) and the `digest`. A
    /// leadership transfer has the `epoch` that it ends, its target (`to`) and, if it failed, a `reason` (the
    /// rest of the line).
    pub detail: String,
}
}

row! {
/// A row of nodes.csv: how a node exited and which resources it used, according to its last status.
pub struct Node {
    /// The node.
    pub node: u64,
    /// Incarnation of the node: 1 at its first start, plus 1 for each restart. Each incarnation has its own
    /// row, with the counters of that process. The last row describes the end of the run.
    pub incarnation: u32,
    /// How the process exited: `exit code 0` for a clean exit, `killed (SIGKILL)`, ...
    pub state: String,
    /// How current the next three columns are. `end`: the node reported them after the run finished.
    /// `earlier`: the node was still a member at the end but sent no final report, so it may also have had a
    /// newer checkpoint. `gone`: the node died or left the cluster before the end.
    pub latest_as_of: AsOf,
    /// Round of the newest acknowledged global checkpoint whose bytes the node had.
    pub latest_round: Option<u64>,
    /// Phase of that checkpoint.
    pub latest_phase: Option<String>,
    /// Digest of that checkpoint.
    pub latest_digest: Option<String>,
    /// Resident memory at the last status.
    pub rss_bytes: Option<u64>,
    /// Peak resident memory.
    pub rss_peak_bytes: Option<u64>,
    /// CPU time of all threads.
    pub cpu_ns: Option<u64>,
    /// CPU time since the node started its part of the job (span `job` of traffic.csv).
    pub job_cpu_ns: Option<u64>,
    /// Wall time spent hashing checkpoints and updates with BLAKE3. On shared cores it includes waiting for a
    /// core.
    pub hash_ns: Option<u64>,
    /// Wall time spent encoding message headers and parameters.
    pub encode_ns: Option<u64>,
    /// Wall time spent decoding and validating them.
    pub decode_ns: Option<u64>,
    /// UDP payload sent on the learning plane, over control and bulk connections together.
    pub learning_sent_bytes: Option<u64>,
    /// UDP payload received on the learning plane.
    pub learning_received_bytes: Option<u64>,
    /// Packets declared lost on the learning plane.
    pub learning_lost_packets: Option<u64>,
    /// UDP payload sent on the replication plane.
    pub replication_sent_bytes: Option<u64>,
    /// UDP payload received on the replication plane.
    pub replication_received_bytes: Option<u64>,
    /// Packets declared lost on the replication plane.
    pub replication_lost_packets: Option<u64>,
    /// Processor speed, in MB hashed with BLAKE3 per second. The node hashes 1 MiB many times on one core and
    /// takes the best speed, measured in CPU time. It rounds that to the nearest power of two, so that
    /// identical machines score the same, and multiplies it by the number of cores. A machine near a rounding
    /// boundary may get either value; use `--suitability` to set a fixed one. Values set with that option
    /// appear unchanged in this column and the next four.
    pub cpu_mb_per_s: Option<u64>,
    /// Main memory.
    pub memory_bytes: Option<u64>,
    /// Speed that the kernel reports for the node's interface; 1 Gbit/s if it reports none, as for loopback.
    pub bandwidth_bits_per_s: Option<u64>,
    /// Whether the machine has no battery, or is plugged in.
    pub mains_power: Option<bool>,
    /// Suitability score from 0 to 1000, computed from the four columns above. Nodes with a higher score are
    /// preferred as aggregator or voter.
    pub score: Option<u32>,
}
}

row! {
/// A row of traffic.csv: what a node sent and received, by class and by connection.
pub struct Traffic {
    /// Source of the counts: `transport` (the node's own counters).
    pub source: String,
    /// The node.
    pub node: u64,
    /// `learning` (training traffic) or `replication` (the store's traffic).
    pub plane: String,
    /// The period that the row covers: `startup` (connecting, the first election, joining) or `job`. `job`
    /// begins when the node sends or receives its first training instruction. For a node that misses the
    /// first round, it begins with the node's first status report during the job. It ends with the node's
    /// last status report, which on a clean exit is sent after the sockets are closed. A node that never
    /// started work has only `startup`.
    pub span: String,
    /// What the row counts. `frames`: encoded messages, without QUIC, TLS, UDP and IP overhead. `datagrams`:
    /// UDP payload, including QUIC and TLS overhead but not the UDP and IP headers (28 bytes per datagram).
    /// `stream`: TCP payload of liveness connections (`--fast-failover`), including TLS; not counted in any
    /// other row.
    pub unit: String,
    /// The type of traffic. For frames: `election`, `heartbeat`, `log` (entries and snapshots), `digest`
    /// (checkpoint ids and acknowledgements), `blob` (checkpoint bytes outside the log), `learning_control`
    /// (instructions and results) or `learning_bulk` (model parameters); a response counts in the class of
    /// its request. For datagrams: the connection, `control` or `bulk`. For streams: `liveness`.
    pub class: String,
    /// Number of frames or datagrams sent. For streams: liveness connections established, in either
    /// direction.
    pub sent: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Number of frames or datagrams received.
    pub received: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Packets that were declared lost; empty for frames.
    pub lost_packets: Option<u64>,
}
}

row! {
/// A row of clocks.csv: the offset of a node's clock from the controller's.
pub struct Clock {
    /// The node.
    pub node: u64,
    /// Time of the comparison.
    pub at_ns: u64,
    /// The node's CLOCK_MONOTONIC_RAW minus the controller's.
    pub offset_ns: i64,
    /// Error bound of the offset: half the round-trip time of the measurement, plus 100 ns of clock drift for
    /// every millisecond since the measurement.
    pub uncertainty_ns: u64,
}
}

/// The stages of a failover in chronological order, as in [`Failover::stages_ns`].
pub const STAGES: [&str; 6] = ["suspected", "elected", "agreed", "restored", "serving", "resumed"];

row! {
/// A row of failovers.csv: a change of aggregator after a fault.
pub struct Failover {
    /// The fault, as on the command line.
    pub fault: String,
    /// The affected nodes, separated by spaces.
    pub fault_nodes: String,
    /// Time just before the fault was injected into the first of them.
    pub injected_at_ns: u64,
    /// Whether the current aggregator was among them.
    pub hit_aggregator: bool,
    /// Counter of the epoch in which the fault was injected.
    pub from_epoch_counter: Option<u64>,
    /// Aggregator of that epoch.
    pub from_epoch_node: Option<u64>,
    /// Counter of the new epoch.
    pub to_epoch_counter: u64,
    /// Aggregator of the new epoch.
    pub to_epoch_node: u64,
    /// The first survivor that started an election or declared the aggregator dead. A survivor is a node that
    /// is not dead, stopped, or on the minority side of a partition.
    pub suspected_by: Option<u64>,
    /// Time from the fault until that suspicion.
    pub suspected_ns: Option<u64>,
    /// Time from the fault until the new aggregator knew that it was elected.
    pub elected_ns: u64,
    /// Time from the fault until every survivor knew the new aggregator, ignoring those that exited first.
    pub agreed_ns: Option<u64>,
    /// Time from the fault until the new aggregator had the parameters to resume from.
    pub restored_ns: Option<u64>,
    /// Time from the fault until the new aggregator accepted its first worker.
    pub serving_ns: Option<u64>,
    /// Time from the fault until the new aggregator's first checkpoint was acknowledged.
    pub resumed_ns: Option<u64>,
    /// The part of `elected_ns` spent waiting for an external system's lease although the system answered, or
    /// for the restart of a fixed aggregator.
    pub configured_wait_ns: Option<u64>,
    /// Error bound of the times above: 0 if nodes share the controller's clock, otherwise the largest clock
    /// uncertainty of a survivor plus that of an affected node (see BOARDS.md, clocks).
    pub uncertainty_ns: u64,
    /// Whether the error bound exceeds 5 % of `agreed_ns` (or of `elected_ns`, if that is empty).
    pub uncertain: bool,
}
}

impl Failover {
    /// Returns the time from the fault to each stage, in the order of [`STAGES`]; `None` for a stage that was
    /// not reached.
    #[must_use]
    pub fn stages_ns(&self) -> [Option<u64>; STAGES.len()] {
        [
            self.suspected_ns,
            Some(self.elected_ns),
            self.agreed_ns,
            self.restored_ns,
            self.serving_ns,
            self.resumed_ns,
        ]
    }
}

row! {
/// A row of capture.csv: the packets that a node captured in one second, for one port and direction.
pub struct Capture {
    /// The capturing node.
    pub node: u64,
    /// The captured interface.
    pub interface: String,
    /// Start of the second, on CLOCK_MONOTONIC_RAW.
    pub from_ns: u64,
    /// End of the second; the last interval is shorter.
    pub until_ns: u64,
    /// The port of the learning plane or the replication plane (UDP or TCP); 0 for everything else (ARP,
    /// ICMP). All fragments of a datagram count for the port in its first fragment.
    pub port: u16,
    /// `egress` or `ingress`.
    pub direction: Direction,
    /// Number of packets; each fragment counts as one.
    pub packets: u64,
    /// Bytes according to the IPv4 or IPv6 header; for other protocols, the Ethernet payload.
    pub bytes: u64,
    /// Packets that the kernel dropped in this second, over all ports and directions; repeated in every row
    /// of that second.
    pub dropped_packets: u64,
    /// `capture` (on the node's own interface) or `loopback`. Loopback packets can be as large as 64 KB, so
    /// loopback counts understate the header overhead of a real network.
    pub source: Source,
    /// Whether the capture saw the packets as they were on the wire, without the kernel merging any. True if
    /// segmentation offloads (TSO, GSO, GRO) were off and no captured packet has exceeded the MTU. Always
    /// false on loopback.
    pub exact: bool,
}
}

row! {
/// A row of capture_totals.csv: a node's traffic in one direction, counted in three ways.
pub struct CaptureTotal {
    /// The node.
    pub node: u64,
    /// Source of the counts: `capture`, `loopback` or `transport`. With `transport` nothing was captured, and
    /// the `learning_` and `replication_` columns hold the node's own counters instead.
    pub source: Source,
    /// The captured interface.
    pub interface: String,
    /// `egress` or `ingress`.
    pub direction: Direction,
    /// Packets on the learning port.
    pub learning_packets: u64,
    /// Their bytes at IP level.
    pub learning_bytes: u64,
    /// Packets on the replication port.
    pub replication_packets: u64,
    /// Their bytes at IP level.
    pub replication_bytes: u64,
    /// All other packets on the interface.
    pub other_packets: u64,
    /// Their bytes.
    pub other_bytes: u64,
    /// The interface's own packet counter since the capture started, for comparison with the sum of the three
    /// packet counts above.
    pub interface_packets: Option<u64>,
    /// The interface's own byte counter, minus 14 bytes of Ethernet header per packet. It is not checked, because
    /// drivers differ in the headers that they count.
    pub interface_bytes: Option<u64>,
    /// UDP payload that the transport sent or received on the learning plane, plus 28 bytes of headers per
    /// datagram. Packets outside of an established connection (abandoned handshakes, resets) are counted when
    /// sent, but not when received.
    pub transport_learning_bytes: Option<u64>,
    /// The same for the replication plane. Liveness connections count with their TCP payload, without headers
    /// and acknowledgements.
    pub transport_replication_bytes: Option<u64>,
    /// Packets that the kernel dropped, which are missing from the captured counts.
    pub dropped_packets: u64,
    /// Whether the capture finished cleanly.
    pub complete: bool,
    /// As in `capture.csv`, for the whole capture; false if nothing was captured.
    pub exact: bool,
}
}

row! {
/// A row of elections.csv: an election after a fault of the aggregator.
pub struct Election {
    /// The backend.
    #[serde(with = "common::cell")]
    pub backend: String,
    /// Number of nodes.
    pub nodes: u64,
    /// Trial number, from 1.
    pub trial: u64,
    /// The seed of all trials.
    pub seed: u64,
    /// Configured lower bound of the election timeout.
    pub election_timeout_lo_ns: u64,
    /// Configured upper bound of the election timeout.
    pub election_timeout_hi_ns: u64,
    /// Heartbeat interval; for gossip, the gossip interval.
    pub heartbeat_ns: u64,
    /// Whether nodes used liveness connections.
    pub fast_failover: bool,
    /// Whether all survivors had the aggregator's last entry.
    pub equal_logs: bool,
    /// `kill`, `stop` or `partition`.
    pub fault: String,
    /// The aggregator that the fault affected.
    pub killed_node: u64,
    /// The new aggregator that all survivors agreed on.
    pub new_node: u64,
    /// CLOCK_MONOTONIC_RAW right before the signal was sent.
    pub injected_at_ns: u64,
    /// How long before the fault the aggregator's last heartbeat reached the survivor that was first to
    /// suspect it; empty if the backend does not report this.
    pub heartbeat_age_ns: Option<u64>,
    /// The earliest time after the fault at which the election timeouts allow an election to start (see
    /// METHODOLOGY.md).
    pub floor_ns: u64,
    /// Number of survivors that could win the election. `floor_ns` is derived from the shortest of their
    /// election timeouts.
    pub eligible: u64,
    /// Time from the fault until the first survivor suspected the aggregator.
    pub suspected_ns: Option<u64>,
    /// Time from the fault until the new aggregator knew that it was elected.
    pub elected_ns: u64,
    /// Time from the fault until the last survivor knew the new aggregator.
    pub agreed_ns: u64,
    /// Increase of the epoch counter; more than 1 means that an election failed.
    pub terms: u64,
    /// How often survivors suspected an aggregator between the fault and their agreement on a new one.
    pub suspicions: u64,
    /// Number of suspicions before the fault, while the aggregator was healthy.
    pub false_suspicions: u64,
    /// Time from the survivors' agreement on a new aggregator until full recovery: the affected node is back,
    /// all nodes are connected, and a write has been replicated.
    pub recovered_ns: u64,
}
}

// The rows of operations.csv are the `Operation` values that the key-value clients record.
columns! { Operation {
    /// `fill` (writes every entry before the load), `load` (the measured stage), `verify` (reads every entry
    /// afterwards).
    stage,
    /// Client number, from 0.
    client,
    /// Entry number, from 0; for a leaderboard, the player.
    key,
    /// `get`, `set`, `delete`; a vote is `set`.
    kind,
    /// The unique number that identifies the value read or written, empty if there is no value; for a
    /// leaderboard, the number of the vote.
    value,
    /// When the operation was due: the scheduled time with `--rate`, otherwise `start_ns`.
    intended_ns,
    /// When it was sent.
    start_ns,
    /// When its outcome was known.
    end_ns,
    /// `ok`, `failed` (certainly not applied), `unknown` (includes operations in flight when the run was
    /// stopped).
    ended,
    /// The last node contacted; for a leaderboard, the node that answered behind HAProxy; 0 if unknown.
    node,
    /// Number of requests sent for the operation, including retries and requests that open a session.
    attempts,
} }

row! {
/// A row of clients.csv: one client's statistics for the load stage.
pub struct Client {
    /// Client number, from 0.
    pub client: u32,
    /// Number of operations started.
    pub operations: u64,
    /// Operations that were certainly not applied.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Number of requests sent, including retries and requests that open a session.
    pub attempts: u64,
    /// Mean latency of acknowledged operations, from `intended_ns` to `end_ns`. Empty, like the next three
    /// columns, if there are none.
    pub mean_ns: Option<u64>,
    /// Median latency.
    pub p50_ns: Option<u64>,
    /// 99th percentile of the latency.
    pub p99_ns: Option<u64>,
    /// Maximum latency.
    pub max_ns: Option<u64>,
}
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use workloads::keyvalue::history::{Ended, Kind, Stage};

    use super::*;
    use crate::experiment::TrialRow;

    fn list(columns: &[Column]) -> String {
        columns.iter().map(|column| format!("- `{}`: {}\n", column.name, column.meaning.trim())).collect()
    }

    #[test]
    fn an_operation_is_written_in_the_order_of_its_columns() {
        let operation = Operation {
            stage: Stage::Load,
            client: 0,
            key: 1,
            kind: Kind::Get,
            value: None,
            intended_ns: 2,
            start_ns: 3,
            end_ns: 4,
            ended: Ended::Ok,
            node: 5,
            attempts: 1,
        };
        let text = serde_json::to_string(&operation).unwrap();
        let places =
            Operation::header().into_iter().map(|column| text.find(&format!("\"{column}\":")).unwrap());
        assert!(places.is_sorted(), "{text}");
    }

    /// With `HARNESS_WRITE_DOCS=1`, regenerates the lists in the document.
    #[test]
    fn the_document_has_the_columns_as_they_are() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/RESULTS.md");
        let mut text = std::fs::read_to_string(&file).unwrap();
        for (name, columns) in [
            ("trials.csv", TrialRow::COLUMNS),
            ("rounds.csv", Round::COLUMNS),
            ("checkpoints.csv", Checkpoint::COLUMNS),
            ("events.csv", RareEvent::COLUMNS),
            ("nodes.csv", Node::COLUMNS),
            ("traffic.csv", Traffic::COLUMNS),
            ("clocks.csv", Clock::COLUMNS),
            ("failovers.csv", Failover::COLUMNS),
            ("capture.csv", Capture::COLUMNS),
            ("capture_totals.csv", CaptureTotal::COLUMNS),
            ("elections.csv", Election::COLUMNS),
            ("operations.csv", Operation::COLUMNS),
            ("clients.csv", Client::COLUMNS),
        ] {
            let heading = text.find(&format!("# {name}\n")).unwrap_or_else(|| panic!("no section of {name}"));
            let begin = heading + text[heading..].find("\n- `").unwrap() + 1;
            let end = text[begin..].find("\n\n").map_or(text.len(), |length| begin + length + 1);
            text.replace_range(begin..end, &list(columns));
        }
        if std::env::var_os("HARNESS_WRITE_DOCS").is_some() {
            std::fs::write(&file, &text).unwrap();
        }
        let now = std::fs::read_to_string(&file).unwrap();
        assert!(
            now == text,
            "docs/RESULTS.md is out of date; run HARNESS_WRITE_DOCS=1 cargo test -p checkpoint-store-schema columns_as_they_are"
        );
    }
}

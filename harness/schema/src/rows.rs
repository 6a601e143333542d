//! Rows of the CSV files in a results folder. Writers and readers share one type per row. Its fields are the
//! columns, and the tables in docs/RESULTS.md are generated from their documentation.
//!
//! Integers are not rounded, and units are part of the names. Files of older versions lack the columns that
//! were added later.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use workloads::keyvalue::history::Operation;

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

/// Declares a row type. Each field is a column, described by the field's documentation.
#[macro_export]
macro_rules! row {
    ($(#[doc = $about:literal])+ pub struct $name:ident {
        $($(#[doc = $meaning:literal])+ $(#[serde($($serde:tt)*)])? pub $column:ident: $type:ty,)+
    }) => {
        $(#[doc = $about])+
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        pub struct $name { $($(#[doc = $meaning])+ $(#[serde($($serde)*)])? pub $column: $type,)+ }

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
    /// A packet capture on the loopback interface. Packets are up to 64 KB there, so the counts are not valid
    /// results.
    Loopback,
    /// The transport's datagram counters, plus 28 bytes of headers per datagram.
    #[default]
    Transport,
}

/// Default for results of older versions, which have no `exact` column.
const fn exact_unless_told() -> bool {
    true
}

/// When a node's last status was taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AsOf {
    /// The node died or left before the run finished.
    #[default]
    Gone,
    /// The node was still a member at the end, but reported no final status.
    Earlier,
    /// After the run finished.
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
    /// Time from the first fit instruction (of the attempt that had enough workers) to the last evaluation,
    /// including the write to the store. If a failover happened after averaging, the time counts from the
    /// failover.
    pub round_ns: u64,
    /// Time from the first fit instruction to the averaged parameters, in the attempt that had enough
    /// workers. Empty, like the next three columns, if this node did not observe the training.
    pub fit_ns: Option<u64>,
    /// Number of workers whose parameters were averaged.
    pub fit_workers: Option<u32>,
    /// Number of training samples behind the average.
    pub fit_examples: Option<u64>,
    /// Mean training loss over these samples, as reported by the workers; also empty with `--engine none`.
    pub train_loss: Option<f64>,
    /// Number of workers that evaluated.
    pub evaluate_workers: u32,
    /// Number of their test samples.
    pub evaluate_examples: u64,
    /// Mean test loss over these samples; empty if no worker evaluated.
    pub loss: Option<f64>,
    /// Fraction of these samples classified correctly, 0 to 1; empty if no worker evaluated.
    pub accuracy: Option<f64>,
    /// Digest of the round's parameters, 64 hexadecimal digits: their BLAKE3 hash or, above 256 KiB, the hash
    /// of their chunk list.
    pub digest: String,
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
    /// `configure_fit`, `aggregate_fit`, `configure_evaluate`.
    pub phase: String,
    /// `global` (the state that the job resumes from), `part` (one tensor or metadata key of that state) or
    /// `worker` (written by a worker).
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
    /// The guarantee that held when `put` returned: `local_memory`, `local_disk`, `majority_of_N`,
    /// `N_holders`.
    pub guarantee: Option<String>,
    /// Number of replicas known at that time; other nodes may also have the bytes.
    pub holders: Option<usize>,
    /// The ids of these replicas, separated by spaces.
    pub holder_nodes: String,
    /// Why the write was not acknowledged.
    pub reason: Option<String>,
}
}

impl Checkpoint {
    /// Returns whether this is an acknowledged state that the job can resume from.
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
/// A row of events.csv: a rare event concerning a store or the choice of aggregator.
pub struct RareEvent {
    /// Time of the event.
    pub at_ns: u64,
    /// `at_ns` minus the manifest's `started_ns`.
    pub since_start_ns: u64,
    /// The node that reported the event.
    pub node: u64,
    /// `voters_changed` (at bootstrap, and when a voter was replaced), `rival_aggregators` (two acted at the
    /// same time), `corrupt_blob` (a peer served bytes that do not match their digest), `false_claim` (a peer
    /// does not serve a blob that it claims to have), `admission` (a node waits for its cluster, or is
    /// refilled), `disk` (the node's disk is full, unresponsive, or `well` again), `handing_over` (an
    /// aggregator starts a leadership transfer because of `--policy`), `hand_over_failed` (the transfer
    /// failed, and the aggregator continues).
    pub event: String,
    /// `name=value` pairs separated by spaces: `lost`, `joined`, `voters` (joined by `+`); `stays`, `yields`
    /// (epochs); `from` (the peer), `digest`; `epoch` (the one to end), `to` (the target of the transfer),
    /// `reason` (the rest of the line).
    pub detail: String,
}
}

row! {
/// A row of nodes.csv: how a node exited and which resources it used, according to its last status.
pub struct Node {
    /// The node.
    pub node: u64,
    /// Incarnation, from 1. A restarted node has one row per incarnation, with the counters of that process.
    /// The last row describes the end of the run.
    #[serde(default)]
    pub life: u32,
    /// How the process exited: `exit code 0` for a clean exit, `killed (SIGKILL)`, ...
    pub state: String,
    /// When the next three columns were recorded. `end`: after the run finished. `earlier`: the node was
    /// still a member but no longer answered, so it has this checkpoint or a newer one. `gone`: the node died
    /// or left before the end.
    #[serde(default)]
    pub latest_as_of: Option<AsOf>,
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
    #[serde(default)]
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
    /// MB of BLAKE3 per second: the best of many 1 MiB runs on one core, in CPU time, rounded to the nearest
    /// power of two (so that identical machines score the same) and multiplied by the number of cores. A
    /// machine near the boundary between two powers may measure either; use `--suitability` to fix the value.
    /// Values set with that option appear unchanged in this column and the next four.
    pub cpu_mb_per_s: Option<u64>,
    /// Main memory.
    pub memory_bytes: Option<u64>,
    /// Speed that the kernel reports for the node's interface; 1 Gbit/s if it reports none, as for loopback.
    pub bandwidth_bits_per_s: Option<u64>,
    /// Whether the machine has no battery, or is plugged in.
    pub mains_power: Option<bool>,
    /// The suitability score that the store computes from these resources, 0 to 1000.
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
    /// `learning`, `replication`.
    pub plane: String,
    /// `startup`: until the node started its part of the job (connecting, the first election, joining).
    /// `job`: from then until its last status, which on a clean exit follows the closing of its sockets. An
    /// aggregator starts its part just before it sends its first instruction, a worker when it receives its
    /// first one. A node that never started has only `startup`.
    pub span: String,
    /// `frames`: encoded messages, without QUIC, TLS, UDP and IP overhead. `datagrams`: UDP payload,
    /// including QUIC and TLS overhead but not the UDP and IP headers (28 bytes per datagram). `stream`: TCP
    /// payload of liveness connections (`--fast-failover`), including TLS; not counted in any other row.
    pub unit: String,
    /// For frames: `election`, `heartbeat`, `log`, `digest`, `blob`, `learning_control`, `learning_bulk` (a
    /// response counts in the class of its request). For datagrams: the connection, `control` or `bulk`. For
    /// streams: `lifeline`.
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
    /// The node's CLOCK_MONOTONIC minus the controller's.
    pub offset_ns: i64,
    /// Error bound of the offset: half the round trip of the measurement, plus 100 ns per ms of its age.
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
    #[serde(alias = "struck_nodes")]
    pub fault_nodes: String,
    /// Time just before the fault was injected into the first of them.
    #[serde(alias = "struck_at_ns")]
    pub injected_at_ns: u64,
    /// Whether the current aggregator was among them.
    #[serde(alias = "struck_aggregator")]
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
    /// Time from the fault until it accepted its first worker.
    pub serving_ns: Option<u64>,
    /// Time from the fault until its first checkpoint was acknowledged.
    pub resumed_ns: Option<u64>,
    /// Error bound of the times above: 0 if nodes share the controller's clock, otherwise the largest clock
    /// uncertainty of a survivor plus that of an affected node (see BOARDS.md, clocks).
    #[serde(default)]
    pub uncertainty_ns: u64,
    /// Whether the error bound exceeds 5 % of `agreed_ns` (or of `elected_ns`, if that is empty).
    #[serde(default)]
    pub uncertain: bool,
}
}

impl Failover {
    /// Returns the nanoseconds since the fault, in the order of [`STAGES`].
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
    /// Start of the second, on CLOCK_MONOTONIC.
    pub from_ns: u64,
    /// End of the second; the last interval is shorter.
    pub until_ns: u64,
    /// The learning or replication port (UDP or TCP); 0 for everything else (ARP, ICMP). All fragments of a
    /// datagram count for the port in its first fragment.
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
    /// `capture` or `loopback`. Loopback packets are up to 64 KB, so header overhead is missing and the
    /// counts are not valid results.
    pub source: Source,
    /// Whether the packets match those on the wire: since the capture started, TSO, GSO and GRO were off and
    /// no packet exceeded the MTU. Always false on loopback.
    pub exact: bool,
}
}

row! {
/// A row of capture_totals.csv: a node's traffic in one direction, counted in three ways.
pub struct CaptureTotal {
    /// The node.
    pub node: u64,
    /// `capture`, `loopback` or `transport`. With `transport` nothing was captured, and the plane columns
    /// repeat the transport's counts.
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
    /// The interface's own byte counter, minus 14 bytes of Ethernet header per packet.
    pub interface_bytes: Option<u64>,
    /// UDP payload that the transport sent or received on the learning plane, plus 28 bytes of headers per
    /// datagram. Excludes received packets outside of an established connection (abandoned handshakes,
    /// resets); older results also exclude such sent packets.
    pub transport_learning_bytes: Option<u64>,
    /// The same for the replication plane. Liveness connections count with their TCP payload, without headers
    /// and acknowledgements.
    pub transport_replication_bytes: Option<u64>,
    /// Packets that the kernel dropped, which are missing from the captured counts.
    pub dropped_packets: u64,
    /// Whether the capture finished cleanly.
    pub complete: bool,
    /// As in `capture.csv`, for the whole capture; false if nothing was captured.
    #[serde(default = "exact_unless_told")]
    pub exact: bool,
}
}

row! {
/// A row of elections.csv: an election after a fault of the aggregator.
pub struct Election {
    /// The backend.
    pub backend: String,
    /// Number of nodes.
    pub nodes: u64,
    /// Trial number, from 1.
    pub trial: u64,
    /// The seed of all trials.
    pub seed: u64,
    /// Configured lower bound of the election timeout.
    pub window_lo_ns: u64,
    /// Configured upper bound of the election timeout.
    pub window_hi_ns: u64,
    /// Heartbeat interval; for gossip, the gossip interval.
    pub heartbeat_ns: u64,
    /// Whether nodes used liveness connections.
    pub fast_failover: bool,
    /// Whether all survivors had the aggregator's last entry.
    pub equal_logs: bool,
    /// `kill`, `stop` or `partition`.
    #[serde(default)]
    pub fault: String,
    /// The aggregator that the fault affected.
    pub killed_node: u64,
    /// The new aggregator that all survivors agreed on.
    pub new_node: u64,
    /// CLOCK_MONOTONIC right before the signal was sent.
    #[serde(alias = "struck_at_ns")]
    pub injected_at_ns: u64,
    /// Age of the aggregator's last heartbeat at that time, on the survivor that suspected first; empty if
    /// the backend does not report it.
    pub heartbeat_age_ns: Option<u64>,
    /// Lower bound of the detection time (see METHODOLOGY.md).
    pub floor_ns: u64,
    /// Number of survivors considered for the floor, which is the earliest of their deadlines.
    pub eligible: u64,
    /// Time from the fault until the first survivor suspected the aggregator.
    pub suspected_ns: Option<u64>,
    /// Time from the fault until the new aggregator knew that it was elected.
    pub elected_ns: u64,
    /// Time from the fault until the last survivor knew the new aggregator.
    pub agreed_ns: u64,
    /// Increase of the epoch counter; more than 1 means that an election failed.
    pub terms: u64,
    /// Number of suspicions by survivors between the fault and the agreement.
    #[serde(default)]
    pub suspicions: u64,
    /// Number of suspicions before the fault, while the aggregator was healthy.
    pub false_suspicions: u64,
    /// Time from the agreement until full recovery: the affected node is back, all nodes are connected, and a
    /// write has been replicated.
    #[serde(default)]
    pub whole_ns: u64,
}
}

// A row of operations.csv is an entry of the clients' log.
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
    /// Number of the value read or written, empty if there is none; for a leaderboard, the number of the
    /// vote.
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
    /// Number of requests sent for the operation, including session requests.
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
    /// Number of requests sent, including session requests.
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

    fn table(columns: &[Column]) -> String {
        let rows =
            columns.iter().map(|column| format!("| `{}` | {} |\n", column.name, column.meaning.trim()));
        format!("| column | meaning |\n|---|---|\n{}", rows.collect::<String>())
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

    /// With `HARNESS_WRITE_DOCS=1`, regenerates the tables in the document.
    #[test]
    fn the_document_has_the_columns_as_they_are() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/RESULTS.md");
        let mut text = std::fs::read_to_string(&file).unwrap();
        for (name, columns) in [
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
            let begin = heading + text[heading..].find("| column |").unwrap();
            let end = begin + text[begin..].find("\n\n").unwrap() + 1;
            text.replace_range(begin..end, &table(columns));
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

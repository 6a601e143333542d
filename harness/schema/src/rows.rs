//! Rows of the CSV files in a results folder. A row is one type for who writes it and who reads it; its columns and what they
//! mean are its fields and their documentation, from which docs/RESULTS.md has its tables.
//!
//! Integers are raw, units are in the names. A column that a newer version has added is unknown in the files of older ones.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use workloads::keyvalue::history::Operation;

/// A column of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    /// Its name.
    pub name: &'static str,
    /// What its values mean.
    pub meaning: &'static str,
}

/// A row of a table.
pub trait Row: Serialize + DeserializeOwned {
    /// The columns, in order.
    const COLUMNS: &'static [Column];

    /// The first line of the file, which a table without rows has, too.
    #[must_use]
    fn header() -> Vec<&'static str> {
        Self::COLUMNS.iter().map(|column| column.name).collect()
    }
}

/// Declares the type of a row. Each field is a column, and its documentation the column's.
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

/// The columns of a row whose type is declared elsewhere, in the order of its fields.
macro_rules! columns {
    ($name:ident { $($(#[doc = $meaning:literal])+ $column:ident,)+ }) => {
        impl Row for $name {
            const COLUMNS: &'static [Column] = {
                // Compiles only with a column for each field.
                let _ = |$name { $($column: _,)+ }: &$name| {};
                &[$(Column { name: stringify!($column), meaning: concat!($($meaning),+) },)+]
            };
        }
    };
}

/// Where a packet goes, seen from the interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// It leaves.
    #[default]
    Egress,
    /// It comes in.
    Ingress,
}

impl Direction {
    /// As written in result files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Egress => "egress",
            Self::Ingress => "ingress",
        }
    }
}

/// Who counted bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The capture, on an interface of the node's own.
    Capture,
    /// The capture, on the loopback interface: packets of up to 64 KB, no result.
    Loopback,
    /// The transport, from its datagrams, with 28 bytes of headers added to each.
    #[default]
    Transport,
}

/// Folders of older versions do not say whether their packets were exact.
const fn exact_unless_told() -> bool {
    true
}

/// As of when a node's last status is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AsOf {
    /// It had died or left before the run was over.
    #[default]
    Gone,
    /// The node was there at the end, and has not told anything since.
    Earlier,
    /// The run was over.
    End,
}

row! {
/// A row of rounds.csv: a round that was finished.
pub struct Round {
    /// From 1.
    pub round: u64,
    /// Counter of the epoch in which it was finished.
    pub epoch_counter: u64,
    /// Aggregator of that epoch.
    pub epoch_node: u64,
    /// Who says so.
    pub node: u64,
    /// When.
    pub at_ns: u64,
    /// From the first fit instruction (of the attempt that had enough workers) to the last evaluation, the write to the store
    /// included. A round that was taken over after its averaging counts from the take-over.
    pub round_ns: u64,
    /// From the first fit instruction to the averaged parameters, of the attempt that had enough workers. Empty, like the next
    /// three, if this node did not see it.
    pub fit_ns: Option<u64>,
    /// Workers whose parameters were averaged.
    pub fit_workers: Option<u32>,
    /// Examples behind the average.
    pub fit_examples: Option<u64>,
    /// Mean training loss over these examples, as the workers reported it; empty with `--engine none`, too.
    pub train_loss: Option<f64>,
    /// Workers that evaluated.
    pub evaluate_workers: u32,
    /// Their test examples.
    pub evaluate_examples: u64,
    /// Mean test loss over these examples; empty if nobody evaluated.
    pub loss: Option<f64>,
    /// Share of them classified correctly, 0 to 1; empty if nobody evaluated.
    pub accuracy: Option<f64>,
    /// Digest of the round's parameters, 64 hexadecimal digits: their BLAKE3, or above 256 KiB that of their list of chunks.
    pub digest: String,
}
}

impl Round {
    /// Whether its training was seen: a round that was only evaluated again was trained before.
    #[must_use]
    pub fn was_trained(&self) -> bool {
        self.fit_workers.is_some_and(|workers| workers > 0)
    }
}

row! {
/// A row of checkpoints.csv: a write to the store that returned.
pub struct Checkpoint {
    /// Round of the checkpoint.
    pub round: u64,
    /// Counter of its epoch.
    pub epoch_counter: u64,
    /// Aggregator of its epoch.
    pub epoch_node: u64,
    /// `configure_fit`, `aggregate_fit`, `configure_evaluate`.
    pub phase: String,
    /// `global` (the state the job resumes from), `part` (one tensor or metadata key of it), `worker` (something a worker wrote).
    pub slot: String,
    /// Which worker.
    pub slot_node: Option<u64>,
    /// Which part.
    pub slot_part: Option<u16>,
    /// Who wrote.
    pub node: u64,
    /// When `put` returned.
    pub at_ns: u64,
    /// `acknowledged`, `failed` (certainly not written), `unknown` (may have been written).
    pub outcome: String,
    /// Digest of its parameters, 64 hexadecimal digits. Empty, like the next five, unless it was acknowledged.
    pub digest: Option<String>,
    /// Size of its parameters.
    pub bytes: Option<u64>,
    /// From the call of `put` to its return.
    pub put_ns: Option<u64>,
    /// What was true when it returned: `local_memory`, `local_disk`, `majority_of_N`, `N_holders`.
    pub guarantee: Option<String>,
    /// How many nodes were known to hold the bytes then; others may hold them, too.
    pub holders: Option<usize>,
    /// Which, separated by blanks.
    pub holder_nodes: String,
    /// Why it was not acknowledged.
    pub reason: Option<String>,
}
}

impl Checkpoint {
    /// Whether it is a state from which the job can be resumed, and acknowledged.
    #[must_use]
    pub fn is_acknowledged_state(&self) -> bool {
        self.outcome == "acknowledged" && self.slot == "global"
    }

    /// Position in the job: round, then phase.
    #[must_use]
    pub fn position(&self) -> (u64, u8) {
        (self.round, phase_rank(&self.phase))
    }
}

/// Where a phase is in its round.
#[must_use]
pub fn phase_rank(phase: &str) -> u8 {
    match phase {
        "configure_fit" => 0,
        "aggregate_fit" => 1,
        _ => 2,
    }
}

row! {
/// A row of events.csv: something rare, of a store or about who aggregates.
pub struct RareEvent {
    /// When.
    pub at_ns: u64,
    /// `at_ns` less the manifest's `started_ns`.
    pub since_start_ns: u64,
    /// Who says so.
    pub node: u64,
    /// `voters_changed` (at the founding, and when one was replaced), `rival_aggregators` (two acted at the same time), `corrupt_blob`
    /// (a peer served bytes that do not match their digest), `false_claim` (a peer does not serve what it claims to hold), `admission`
/// (a node waits for its cluster, or is refilled), `disk`
    /// (the node's disk is full or does not answer, or `well` again), `handing_over` (an aggregator hands over, as `--policy` has it),
    /// `hand_over_failed` (nobody took over, it goes on).
    pub event: String,
    /// `name=value` separated by blanks: `lost`, `joined`, `voters` (joined by `+`); `stays`, `yields` (epochs); `from` (the peer),
    /// `digest`; `epoch` (that shall end), `to` (who shall take over), `reason` (to the end of the line).
    pub detail: String,
}
}

row! {
/// A row of nodes.csv: how a node ended, and what it used, as far as it last told.
pub struct Node {
    /// The node.
    pub node: u64,
    /// From 1. A node that a fault restarts has a row for each of its lives, each with what that process counted. The last one
    /// counts for the run's end.
    #[serde(default)]
    pub life: u32,
    /// How it ended: `exit code 0` for a node that finished in order, `killed (SIGKILL)`, ...
    pub state: String,
    /// As of when the next three are: `end`, when the run was over; `earlier`, it was there then and did not answer any more, so it
    /// has that or something newer; `gone`, it had died or left before, with what it had.
    #[serde(default)]
    pub latest_as_of: Option<AsOf>,
    /// Round of the newest acknowledged global checkpoint whose bytes it had.
    pub latest_round: Option<u64>,
    /// Its phase.
    pub latest_phase: Option<String>,
    /// Its digest.
    pub latest_digest: Option<String>,
    /// Resident memory then.
    pub rss_bytes: Option<u64>,
    /// Resident memory at most.
    pub rss_peak_bytes: Option<u64>,
    /// Processor time, all threads.
    pub cpu_ns: Option<u64>,
    /// What of it was spent since the node's part of the job began (span `job` of traffic.csv).
    #[serde(default)]
    pub job_cpu_ns: Option<u64>,
    /// Time spent on BLAKE3 over checkpoints and updates. Time as it passes: where cores are shared, waiting for one is in it.
    pub hash_ns: Option<u64>,
    /// The same of encoding message heads and parameters.
    pub encode_ns: Option<u64>,
    /// The same of decoding them, with the tests of their values.
    pub decode_ns: Option<u64>,
    /// UDP payload that it sent on the learning plane, control and bulk connections together.
    pub learning_sent_bytes: Option<u64>,
    /// The same that it received.
    pub learning_received_bytes: Option<u64>,
    /// Packets that were declared lost there.
    pub learning_lost_packets: Option<u64>,
    /// UDP payload that it sent on the replication plane.
    pub replication_sent_bytes: Option<u64>,
    /// The same that it received.
    pub replication_received_bytes: Option<u64>,
    /// Packets that were declared lost there.
    pub replication_lost_packets: Option<u64>,
    /// MB of BLAKE3 per second: the fastest of many pieces of 1 MiB on one core, in processor time, rounded to the nearest power of
    /// two so that equal machines score alike, times the cores. A machine near the border of two powers may still measure either:
    /// `--suitability` settles it. Values that it gives are in this column and the next four as given.
    pub cpu_mb_per_s: Option<u64>,
    /// Main memory.
    pub memory_bytes: Option<u64>,
    /// As the kernel states it for the interface of the node's address; 1 Gbit/s where it does not, loopback included.
    pub bandwidth_bits_per_s: Option<u64>,
    /// Whether the machine has no battery of its own, or a supply that is plugged in.
    pub mains_power: Option<bool>,
    /// What the store makes of these, 0 to 1000.
    pub score: Option<u32>,
}
}

row! {
/// A row of traffic.csv: what a node sent and received, by class and by connection.
pub struct Traffic {
    /// Who counted: `transport`, the node's own transports.
    pub source: String,
    /// The node.
    pub node: u64,
    /// `learning`, `replication`.
    pub plane: String,
    /// `startup`: until the node's part of the job began (connections, the first election, joining). `job`: from then to its last
    /// status, which a node that ends in order tells after it has closed its sockets. The part begins, for an aggregator, before its
    /// first instruction is sent; for a worker, when it has received its first one. A node whose part never began has `startup` only.
    pub span: String,
    /// `frames`: messages of ours as encoded, without QUIC, TLS, UDP and IP. `datagrams`: UDP payload, with QUIC's and TLS's share,
    /// without the headers of UDP and IP (28 bytes each). `stream`: TCP payload of lifelines (`--fast-failover`), TLS included, in no
    /// other row.
    pub unit: String,
    /// Of frames: `election`, `heartbeat`, `log`, `digest`, `blob`, `learning_control`, `learning_bulk` (a response counts in the class
    /// of its request). Of datagrams: the connections, `control` or `bulk`. Of streams: `lifeline`.
    pub class: String,
    /// Frames or datagrams that were sent; of streams the lifelines that were made, of this node and of others to it.
    pub sent: u64,
    /// Their bytes.
    pub sent_bytes: u64,
    /// The same that were received.
    pub received: u64,
    /// Their bytes.
    pub received_bytes: u64,
    /// Packets that were declared lost; empty for frames.
    pub lost_packets: Option<u64>,
}
}

row! {
/// A row of clocks.csv: a node's clock beside the controller's.
pub struct Clock {
    /// Whose clock.
    pub node: u64,
    /// When it was compared.
    pub at_ns: u64,
    /// Its CLOCK_MONOTONIC less the controller's.
    pub offset_ns: i64,
    /// The offset is at most this wrong: half of the exchange's round trip, and 100 ns for each ms of its age.
    pub uncertainty_ns: u64,
}
}

/// Stages of a fail-over in the order in which they follow, as [`Failover::stages_ns`] has them.
pub const STAGES: [&str; 6] = ["suspected", "elected", "agreed", "restored", "serving", "resumed"];

row! {
/// A row of failovers.csv: a change of aggregator after a fault.
pub struct Failover {
    /// As on the command line.
    pub fault: String,
    /// The nodes that it affected, separated by blanks.
    #[serde(alias = "struck_nodes")]
    pub fault_nodes: String,
    /// Right before it was injected on the first of them.
    #[serde(alias = "struck_at_ns")]
    pub injected_at_ns: u64,
    /// Whether the aggregator then in force was among them.
    #[serde(alias = "struck_aggregator")]
    pub hit_aggregator: bool,
    /// Counter of the epoch in force when the fault was injected.
    pub from_epoch_counter: Option<u64>,
    /// Its aggregator.
    pub from_epoch_node: Option<u64>,
    /// Counter of the new epoch.
    pub to_epoch_counter: u64,
    /// Its aggregator.
    pub to_epoch_node: u64,
    /// The first survivor that started an election or held the aggregator for dead. Survivors are nodes that are neither dead, nor
    /// stopped, nor on the side of a partition that is no majority.
    pub suspected_by: Option<u64>,
    /// When it did.
    pub suspected_ns: Option<u64>,
    /// The new aggregator knows that it is.
    pub elected_ns: u64,
    /// Every survivor knows it; those that ended before they learned of it are left out.
    pub agreed_ns: Option<u64>,
    /// The new aggregator has the parameters to continue from.
    pub restored_ns: Option<u64>,
    /// It accepted its first worker.
    pub serving_ns: Option<u64>,
    /// Its first checkpoint was acknowledged.
    pub resumed_ns: Option<u64>,
    /// How wrong the times above may be: 0 where nodes share the controller's clock, otherwise the worst uncertainty of a survivor's
    /// clock plus that of an affected node's (see BOARDS.md, clocks).
    #[serde(default)]
    pub uncertainty_ns: u64,
    /// Whether that is more than 5 % of `agreed_ns` (of `elected_ns`, where that is empty).
    #[serde(default)]
    pub uncertain: bool,
}
}

impl Failover {
    /// Nanoseconds since the fault, in the order of [`STAGES`].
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
/// A row of capture.csv: packets of one port and direction that a node captured in a second.
pub struct Capture {
    /// Who captured.
    pub node: u64,
    /// Where.
    pub interface: String,
    /// Begin of the second, on CLOCK_MONOTONIC.
    pub from_ns: u64,
    /// Its end; the last one is shorter.
    pub until_ns: u64,
    /// The learning or the replication port, of UDP or TCP; 0 for everything else (ARP, ICMP). Later fragments belong to the port of
    /// their datagram's first one.
    pub port: u16,
    /// `egress` or `ingress`.
    pub direction: Direction,
    /// Each fragment is a packet.
    pub packets: u64,
    /// By the length in the header of IPv4 or IPv6, for other protocols what is behind the Ethernet header.
    pub bytes: u64,
    /// Packets that the kernel dropped in this second, of all ports and directions: the same in every row of the second.
    pub dropped_packets: u64,
    /// `capture`; `loopback`: packets are up to 64 KB there, so headers are missing and the figures are no result.
    pub source: Source,
    /// Whether these are the packets of the wire: TSO, GSO and GRO of the interface were off and no packet was longer than its MTU,
    /// since the capture began. On loopback always false.
    pub exact: bool,
}
}

row! {
/// A row of capture_totals.csv: a node's traffic in one direction, counted in three ways.
pub struct CaptureTotal {
    /// The node.
    pub node: u64,
    /// `capture`, `loopback`, or `transport`: nobody captured, and the planes' columns repeat the transport's.
    pub source: Source,
    /// Where was captured.
    pub interface: String,
    /// `egress` or `ingress`.
    pub direction: Direction,
    /// On the learning port.
    pub learning_packets: u64,
    /// Their bytes at IP level.
    pub learning_bytes: u64,
    /// On the replication port.
    pub replication_packets: u64,
    /// Their bytes at IP level.
    pub replication_bytes: u64,
    /// Everything else on the interface.
    pub other_packets: u64,
    /// Their bytes.
    pub other_bytes: u64,
    /// The interface's own counter since the capture began; to be compared with the sum of the three before.
    pub interface_packets: Option<u64>,
    /// The same in bytes, less 14 of Ethernet header for each packet.
    pub interface_bytes: Option<u64>,
    /// UDP payload that the transport has sent or received, with 28 bytes of headers for each datagram. Received packets that belong
    /// to no established connection are missing (handshakes that are given up, resets), and in older results sent ones, too.
    pub transport_learning_bytes: Option<u64>,
    /// The same on the replication plane. Lifelines are in it by their TCP payload, without headers and acknowledgements.
    pub transport_replication_bytes: Option<u64>,
    /// Packets that the kernel dropped, so that the capture's counts are too low.
    pub dropped_packets: u64,
    /// Whether the capture ended in order.
    pub complete: bool,
    /// As in `capture.csv`, for the whole capture; false if nobody captured.
    #[serde(default = "exact_unless_told")]
    pub exact: bool,
}
}

row! {
/// A row of elections.csv: an election after the aggregator was broken.
pub struct Election {
    /// Which backend.
    pub backend: String,
    /// How many nodes there are.
    pub nodes: u64,
    /// From 1.
    pub trial: u64,
    /// The seed of all trials.
    pub seed: u64,
    /// Earliest suspicion after the last contact, as asked for.
    pub window_lo_ns: u64,
    /// Latest suspicion after the last contact, as asked for.
    pub window_hi_ns: u64,
    /// Interval of heartbeats; with gossip that of gossip.
    pub heartbeat_ns: u64,
    /// Whether nodes had lifelines.
    pub fast_failover: bool,
    /// Whether all survivors had the aggregator's last entry.
    pub equal_logs: bool,
    /// `kill`, `stop` or `partition`.
    #[serde(default)]
    pub fault: String,
    /// The aggregator that it affected.
    pub killed_node: u64,
    /// The one that all survivors follow then.
    pub new_node: u64,
    /// CLOCK_MONOTONIC right before the signal was sent.
    #[serde(alias = "struck_at_ns")]
    pub injected_at_ns: u64,
    /// How old the last heartbeat of the aggregator was then, on the survivor that suspected first; empty where the backend does not
    /// say.
    pub heartbeat_age_ns: Option<u64>,
    /// The least that detection could take (see METHODOLOGY.md).
    pub floor_ns: u64,
    /// Survivors whose deadlines the floor is the earliest of.
    pub eligible: u64,
    /// Since the fault: the first survivor suspected the aggregator.
    pub suspected_ns: Option<u64>,
    /// Since the fault: the new aggregator knew that it is.
    pub elected_ns: u64,
    /// Since the fault: the last survivor knew it.
    pub agreed_ns: u64,
    /// By how much the epoch's counter grew; more than 1: an election failed.
    pub terms: u64,
    /// How often survivors suspected between fault and agreement.
    #[serde(default)]
    pub suspicions: u64,
    /// How often nodes suspected the aggregator before the fault, while it was well.
    pub false_suspicions: u64,
    /// From the agreement until the cluster was whole again: the affected node is back, all are connected, a write has arrived.
    #[serde(default)]
    pub whole_ns: u64,
}
}

// A row of operations.csv is what the clients' log has.
columns! { Operation {
    /// `fill` (before: every entry is written), `load` (what is measured), `verify` (after: every entry is read).
    stage,
    /// From 0.
    client,
    /// The entry's number, from 0; of a leaderboard the player.
    key,
    /// `get`, `set`, `delete`; a vote is `set`.
    kind,
    /// The number of the value that was read or written; empty: none. Of a leaderboard the vote's number.
    value,
    /// When it was due: with `--rate` by the schedule, otherwise `start_ns`.
    intended_ns,
    /// When it was sent.
    start_ns,
    /// When its outcome was known.
    end_ns,
    /// `ok`, `failed` (certainly not done), `unknown` (also what was under way when the run was ended).
    ended,
    /// The node asked last; of a leaderboard the one that answered, behind HAProxy; 0: not known.
    node,
    /// Requests sent for it, those for a session included.
    attempts,
} }

row! {
/// A row of clients.csv: what a client saw of the load.
pub struct Client {
    /// From 0.
    pub client: u32,
    /// How many it began.
    pub operations: u64,
    /// Certainly not done.
    pub failed: u64,
    /// Of unknown outcome.
    pub unknown: u64,
    /// Requests sent for them, those for a session included.
    pub attempts: u64,
    /// Mean latency of acknowledged operations, from `intended_ns` to `end_ns`; empty, like the next three, without any.
    pub mean_ns: Option<u64>,
    /// Half are below.
    pub p50_ns: Option<u64>,
    /// 99 of 100 are below.
    pub p99_ns: Option<u64>,
    /// The largest.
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

    /// `HARNESS_WRITE_DOCS=1` puts the tables in their places.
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
            "docs/RESULTS.md is of other columns: HARNESS_WRITE_DOCS=1 cargo test -p checkpoint-store-schema columns_as_they_are"
        );
    }
}

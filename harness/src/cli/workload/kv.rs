//! Options of the key-value workload, and their conversion to its part of a plan.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use replication::store::settings::Description;
use runtime::kv::voters::DEFAULT_RATE;
use schema::exit::Usage;
use schema::plan::kv::{Balancer, BoardPlan, KvPlan};
use schema::units::nanoseconds;
use workloads::keyvalue::Freshness;
use workloads::keyvalue::load::{Keys, Load};

use super::WorkloadArg;
use crate::cli::convert::word;
use crate::cli::values::{self, Span};

/// How often a retried write may be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DeliveryArg {
    /// A write is applied once, however often it is retried.
    ExactlyOnce,
    /// A retried write may be applied more than once.
    AtLeastOnce,
}

/// Options of the kv and leaderboard workloads. They have no clap defaults, so that their use with another
/// workload can be detected.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub struct ServiceArgs {
    /// Number of clients that generate load, 0 to 1024 [default: 64; 1 for the leaderboard].
    ///
    /// Each key-value client has its own connection, whereas a leaderboard client opens a connection per
    /// vote. With 0, no load is generated, and the cluster serves external clients until it is stopped.
    #[arg(long, value_name = "N", help_heading = "Workload kv")]
    pub clients: Option<u32>,
    /// Number of keys, or of leaderboard players [default: 1000 keys, 20 players].
    #[arg(long, value_name = "N", help_heading = "Workload kv")]
    pub entries: Option<u32>,
    /// Size of each value in bytes, 16 to 65536 [default: 100].
    #[arg(long, value_name = "BYTES", help_heading = "Workload kv")]
    pub value_size: Option<u32>,
    /// Fraction of operations that are reads, 0 to 1 [default: 0.5].
    #[arg(long, value_name = "SHARE", help_heading = "Workload kv")]
    pub read_ratio: Option<f64>,
    /// Fraction of operations that are deletes, 0 to 1 [default: 0].
    #[arg(long, value_name = "SHARE", help_heading = "Workload kv")]
    pub delete_ratio: Option<f64>,
    /// How clients choose keys: uniform, or zipf:S to make a few keys popular. With zipf:S, the k-th most
    /// popular key is chosen with a probability proportional to 1/k^S [default: uniform].
    #[arg(long, value_name = "uniform|zipf:S", help_heading = "Workload kv")]
    pub keys: Option<Keys>,
    /// Operations to start per second, summed over all clients (open loop) [default: each client starts its
    /// next operation when the previous one ends (closed loop); 200 for the leaderboard].
    #[arg(long, value_name = "PER_SECOND", help_heading = "Workload kv")]
    pub rate: Option<f64>,
    /// How long the clients generate load (seconds unless a unit is given) [default: 10s].
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, help_heading = "Workload kv")]
    pub duration: Option<Span>,
    /// How reads are served, which decides whether they can return stale values [default: index with raft and
    /// raft-subset, otherwise local].
    #[arg(long, value_enum, help_heading = "Workload kv")]
    pub reads: Option<Freshness>,
    /// Whether a retried write is applied only once [default: exactly-once].
    #[arg(long, value_enum, help_heading = "Workload kv")]
    pub delivery: Option<DeliveryArg>,
    /// How long a client waits for an operation before it gives up and records the outcome as unknown
    /// (seconds unless a unit is given) [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, help_heading = "Workload kv")]
    pub operation_timeout: Option<Span>,
    /// With --reads local, fail the run if a read returns data that has been out of date for longer than this
    /// (seconds unless a unit is given) [default: 2s].
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, help_heading = "Workload kv")]
    pub staleness: Option<Span>,
    /// Load balancer in front of the leaderboard. It listens on port 8000 at the .254 address of --network.
    /// With remote nodes, it listens on port 8000 of this machine [default: haproxy].
    #[arg(long, value_enum, help_heading = "Workload leaderboard")]
    pub balancer: Option<Balancer>,
    /// Write the connection details for `harness kv --cluster FILE` to this file during the run. It contains
    /// a private key.
    #[arg(long = "cluster", value_name = "FILE", help_heading = "Workload kv")]
    pub cluster_file: Option<PathBuf>,
}

/// Key-value options that do not apply to the leaderboard.
const NOT_OF_A_LEADERBOARD: [&str; 8] =
    ["value-size", "read-ratio", "delete-ratio", "keys", "reads", "delivery", "staleness", "cluster"];

impl ServiceArgs {
    /// Rejects options that do not apply to `workload`.
    ///
    /// # Errors
    /// Returns the first such option.
    pub(super) fn check_use(&self, workload: WorkloadArg) -> Result<(), Usage> {
        let foreign = |option: &&(&str, String)| match workload {
            WorkloadArg::Kv => option.0 == "balancer",
            WorkloadArg::Leaderboard => NOT_OF_A_LEADERBOARD.contains(&option.0),
            _ => true,
        };
        let given = self.given();
        let Some((option, value)) = given.iter().find(foreign) else { return Ok(()) };
        let (problem, remedy) = match workload {
            WorkloadArg::Kv => {
                ("only applies to the leaderboard", "use --workload leaderboard, or leave it out")
            }
            WorkloadArg::Leaderboard => ("does not apply to the leaderboard", "leave it out"),
            _ => ("only applies to the key-value workload", "add --workload kv, or leave it out"),
        };
        Err(Usage::option(&format!("--{option}"), value, problem, remedy))
    }

    /// Converts the options to the plan of a key-value or leaderboard workload.
    pub(super) fn to_plan(&self, workload: WorkloadArg, backend: &Description, seed: u64) -> KvPlan {
        let is_leaderboard = workload == WorkloadArg::Leaderboard;
        let ns = |span: Option<Span>, default| {
            nanoseconds(span.map_or(Duration::from_secs(default), |span| span.0))
        };
        let board =
            is_leaderboard.then(|| BoardPlan { balancer: self.balancer.unwrap_or(Balancer::Haproxy) });
        let (clients, entries) = if board.is_some() { (1, 20) } else { (64, 1000) };
        let load = Load {
            clients: self.clients.unwrap_or(clients),
            entries: self.entries.unwrap_or(entries),
            value_bytes: self.value_size.unwrap_or(100),
            read_ratio: self.read_ratio.unwrap_or(0.5),
            delete_ratio: self.delete_ratio.unwrap_or(0.0),
            keys: self.keys.unwrap_or(Keys::Uniform),
            rate: self.rate.or(board.map(|_| DEFAULT_RATE)),
            duration_ns: ns(self.duration, 10),
            operation_timeout_ns: ns(self.operation_timeout, 5),
            freshness: self.effective_reads(backend),
            exactly_once: self.delivery != Some(DeliveryArg::AtLeastOnce),
            seed,
        };
        KvPlan { load, board, staleness_ns: ns(self.staleness, 2) }
    }

    fn effective_reads(&self, backend: &Description) -> Freshness {
        let linear = backend.has_log;
        self.reads.unwrap_or(if linear { Freshness::Index } else { Freshness::Local })
    }

    /// Returns the name and value of each of these options that the user gave.
    fn given(&self) -> Vec<(&'static str, String)> {
        fn text<T: fmt::Display>(name: &'static str, value: Option<&T>) -> Option<(&'static str, String)> {
            value.map(|value| (name, value.to_string()))
        }
        let file = self.cluster_file.as_ref().map(|file| file.display().to_string());
        [
            text("clients", self.clients.as_ref()),
            text("entries", self.entries.as_ref()),
            text("value-size", self.value_size.as_ref()),
            text("read-ratio", self.read_ratio.as_ref()),
            text("delete-ratio", self.delete_ratio.as_ref()),
            text("keys", self.keys.as_ref()),
            text("rate", self.rate.as_ref()),
            text("duration", self.duration.as_ref()),
            self.reads.map(|reads| ("reads", word(reads))),
            self.delivery.map(|delivery| ("delivery", word(delivery))),
            text("operation-timeout", self.operation_timeout.as_ref()),
            text("staleness", self.staleness.as_ref()),
            self.balancer.map(|balancer| ("balancer", word(balancer))),
            text("cluster", file.as_ref()),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::convert::tests::{parse, repeated};

    fn refused(words: &str) -> String {
        parse(&words.split(' ').collect::<Vec<_>>()).to_trial(1).unwrap_err().to_string()
    }

    #[test]
    fn kv_options_require_the_kv_workload() {
        assert!(refused("--clients 4").starts_with("--clients 4: only applies to the key-value workload"));
        assert!(parse(&["--workload", "kv", "--clients", "4"]).to_trial(1).unwrap().plan.service().is_some());
    }

    #[test]
    fn bad_values_are_named_by_option() {
        for (words, start) in [
            ("--clients 1025", "--clients 1025: must be from 0 to 1024"),
            ("--value-size 8", "--value-size 8: must be from 16 to 65536"),
            ("--read-ratio 1.5", "--read-ratio 1.5: must be from 0 to 1"),
            ("--rate 0", "--rate 0: must be above 0"),
            ("--fault stop@random,every:5s", "--fault stop@random,every:5000ms: a repeated fault must end"),
            (
                "--fault stop@random,every:5s,for:5s",
                "--fault stop@random,every:5000ms,for:5000ms: a repeated fault must end",
            ),
            (
                "--fault restart@random,every:5s",
                "--fault restart@random,every:5000ms,after:1000ms: a node without a disk",
            ),
            ("--fault kill@majority,time:1s", "--fault kill@majority,time:1000ms: no majority is left"),
            ("--fault kill@aggregator,round:1", "--fault kill@aggregator,round:1: "),
            ("--balancer none", "--balancer none: only applies to the leaderboard"),
        ] {
            let message = refused(&format!("--workload kv {words}"));
            assert!(message.starts_with(start), "{words}: {message}");
        }
    }

    #[test]
    fn a_leaderboard_has_options_of_its_own() {
        for (words, start) in [
            ("--reads local", "--reads local: does not apply to the leaderboard"),
            ("--rate 0", "--rate 0: must be above 0"),
            ("--rate 2000", "--duration 10000ms: 20000 votes; nodes remember only 16384"),
            ("--fault kill@aggregator,round:1", "--fault kill@aggregator,round:1: leaderboard has no rounds"),
            ("--fault kill@aggregator,time:10s", "--fault kill@aggregator,time:10000ms: the load ends"),
            (
                "--fault restart@node:1,time:1s",
                "--fault restart@node:1,time:1000ms,after:1000ms: a node without a disk",
            ),
        ] {
            let message = refused(&format!("--workload leaderboard --nodes 3 {words}"));
            assert!(message.starts_with(start), "{words}: {message}");
        }
        let words = "--workload leaderboard --nodes 3 --rate 50 --balancer none --fault kill@aggregator,time:2s --seed 4";
        let args = parse(&words.split_whitespace().collect::<Vec<_>>());
        let trial = args.to_trial(4).unwrap();
        assert_eq!(repeated(&trial), trial);
    }

    #[test]
    fn the_repeating_command_describes_the_same_load() {
        let words = "--workload kv --nodes 5 --durability disk --clients 3 --rate 100 --keys zipf:0.9 --duration 2 \
            --fault stop@random,every:1s,for:300ms --reads lease --delete-ratio 0.1 --backend raft";
        let args = parse(&words.split_whitespace().collect::<Vec<_>>());
        let trial = args.to_trial(99).unwrap();
        assert_eq!(repeated(&trial), trial);
    }
}

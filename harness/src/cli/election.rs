//! Options of `harness election`: the store and placement options of a run, and the fault to inject.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::{Args, FromArgMatches as _};
use schema::exit::Usage;
use schema::plan::elections::{ElectionFault, Elections, Logs};
use schema::plan::{CaptureMode, Durability, PlacementKind, Trial, WorkloadPlan};

use super::values::Size;
use super::{BackendArgs, HostArgs, RunArgs};

const DEFAULT_NODES: u64 = 5;

/// Options of `harness election`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct ElectionArgs {
    /// Number of nodes, 3 to 244 [default: 5; on remote hosts, one per host].
    #[arg(long, value_name = "N", help_heading = "Elections")]
    pub nodes: Option<u64>,
    /// Number of elections to measure. Each is triggered by one fault of the aggregator.
    #[arg(long, value_name = "N", default_value_t = 100, help_heading = "Elections")]
    pub trials: u64,
    /// How to make the aggregator fail before each election.
    #[arg(long, value_enum, default_value_t = ElectionFault::Kill, help_heading = "Elections")]
    pub fault: ElectionFault,
    /// Whether all surviving nodes have the failed aggregator's last log entry. Nodes without that entry
    /// cannot win the election. Only for raft and raft-subset.
    #[arg(long, value_enum, default_value_t = Logs::Equal, help_heading = "Elections")]
    pub logs: Logs,
    /// Random seed for the election timeouts and the times of the faults. The seed is printed and saved with
    /// the results [default: random].
    #[arg(long, value_name = "N", help_heading = "Elections")]
    pub seed: Option<u64>,

    /// Store options.
    #[command(flatten)]
    pub store: BackendArgs,
    /// Folder in which the nodes keep their state, so that a killed node can restart [default: a temporary
    /// folder in /dev/shm; on remote hosts, in /var/tmp].
    #[arg(long = "store", value_name = "DIR", help_heading = "Replication")]
    pub store_dir: Option<PathBuf>,

    /// Where nodes run.
    #[arg(long, value_enum, default_value_t = PlacementKind::Process, help_heading = "Placement")]
    pub placement: PlacementKind,
    /// The remote hosts, if any.
    #[command(flatten, next_help_heading = "Placement")]
    pub hosts: HostArgs,
    /// The /24 network of the nodes. Node i (from 1) gets the address ending in 10+i [default: 127.0.0.0, or
    /// 10.0.0.0 with --placement netns].
    #[arg(long, value_name = "A.B.C.0", help_heading = "Placement")]
    pub network: Option<Ipv4Addr>,
    /// Emulate network links between nodes, such as lan, wifi-pi3 or delay_ms=25,loss=0.01. See
    /// docs/NETWORKS.md [default: no emulation].
    #[arg(long, value_name = "LINK", help_heading = "Placement")]
    pub link: Option<String>,
    /// Whether to measure traffic by capturing packets. Capturing slows the elections down.
    #[arg(long, value_enum, default_value_t = CaptureMode::Off, help_heading = "Placement")]
    pub capture: CaptureMode,
    /// UDP port for replication traffic (elections and checkpoints) on every node.
    #[arg(long, value_name = "PORT", default_value_t = 5000, help_heading = "Placement")]
    pub replication_port: u16,

    /// Where to write results. Each run creates a subfolder that is named after its start time and host.
    #[arg(long, value_name = "DIR", default_value = "results/election", help_heading = "Output")]
    pub out: PathBuf,
    /// Print the summary as JSON on standard output; progress goes to standard error.
    #[arg(long, help_heading = "Output")]
    pub json: bool,
    /// Hide progress; still print warnings and the summary.
    #[arg(long, help_heading = "Output")]
    pub quiet: bool,
}

impl ElectionArgs {
    /// Returns the trial that these options describe. Uses `random_seed` if no seed was given.
    ///
    /// # Errors
    /// Returns the first invalid option, with a remedy.
    pub fn to_trial(&self, random_seed: u64) -> Result<Trial, Usage> {
        let here = std::env::current_dir().unwrap_or_default();
        let mut trial = self.run_args()?.relative_to(&here).with_hosts()?.unchecked(random_seed)?;
        trial.durability = match (self.placement, &self.store_dir) {
            (PlacementKind::Simulated, None) => Durability::Memory,
            (_, dir) => Durability::Disk { dir: dir.clone() },
        };
        let (seed, trials, fault, logs) = (trial.plan.seed(), self.trials, self.fault, self.logs);
        trial.plan.workload = WorkloadPlan::Elections(Elections { seed, trials, fault, logs });
        // The trials must be independent, but an adaptive timeout would learn from each paused aggregator.
        trial.plan.backend.common.adaptive = self.store.adaptive_timeout;
        trial.validate()?;
        Ok(trial)
    }

    /// Translates these options into the `harness run` options for the same store and nodes.
    fn run_args(&self) -> Result<RunArgs, Usage> {
        let defaults = RunArgs::augment_args(clap::Command::new("run")).try_get_matches_from(["run"]);
        let defaults = defaults.and_then(|defaults| RunArgs::from_arg_matches(&defaults));
        let defaults = defaults.map_err(|error| Usage(error.to_string()))?;
        Ok(RunArgs {
            store: self.store.clone(),
            nodes: self.nodes.or((!self.placement.is_remote()).then_some(DEFAULT_NODES)),
            seed: self.seed,
            placement: self.placement,
            hosts: self.hosts.clone(),
            network: self.network,
            link: self.link.clone(),
            capture: self.capture,
            replication_port: self.replication_port,
            out: self.out.clone(),
            json: self.json,
            quiet: self.quiet,
            // An election benchmark has no model and writes only small entries, so give the smallest allowed
            // model size.
            parameter_bytes: Some(Size(4)),
            ..defaults
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::super::convert::tests::repeated;
    use super::super::{Cli, Command};
    use super::*;

    fn parse(words: &[&str]) -> ElectionArgs {
        match Cli::try_parse_from(["harness", "election"].iter().chain(words)).unwrap().command {
            Command::Election(args) => *args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_repeating_command_describes_the_same_elections() {
        for words in [
            "--backend raft --nodes 7 --trials 9 --election-timeout 150-300ms --heartbeat 30ms --logs unequal",
            "--backend gossip --election-timeout 150-300 --heartbeat 30 --fault stop --network 127.3.2.0 --fast-failover",
            "--backend raft-subset --link lan --placement netns --replication-port 6000 --fault partition",
            "--backend ledger --placement simulated --fault partition",
            "--placement ssh --hosts a=10.0.0.1,b=10.0.0.2,c=10.0.0.3 --fault stop",
        ] {
            let args = parse(&words.split(' ').collect::<Vec<_>>());
            let trial = args.to_trial(42).unwrap();
            assert_eq!(repeated(&trial), trial, "{}", trial.command());
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_a_remedy() {
        for (words, start) in [
            ("--nodes 2", "--nodes 2: too few to elect"),
            ("--trials 0", "--trials 0: out of range"),
            ("--backend none", "--backend none: it has no elections; use"),
            ("--backend gossip --replicas 3 --nodes 3", "--nodes 3: after one node fails, too few nodes"),
            (
                "--backend raft-subset --voters 2",
                "--nodes 5: after one node fails, no majority is left: 1 of 2 voters",
            ),
            ("--backend gossip --logs unequal", "--logs unequal: --backend gossip has no log; use"),
            ("--election-timeout 300-150ms", "--election-timeout 300ms-150ms:"),
            ("--election-timeout 50-100ms --heartbeat 30ms", "--heartbeat 30ms:"),
            ("--backend gossip --voters 3", "--voters 3: not supported by --backend gossip"),
            ("--network 127.0.0.7", "--network 127.0.0.7:"),
            ("--placement simulated", "--fault kill: a killed node restarts from its disk"),
            ("--placement simulated --fault stop --store x", "--store "),
            ("--placement ssh", "--placement ssh: no hosts given"),
            ("--placement ssh --hosts a=10.0.0.1,b=10.0.0.2", "--nodes 2: too few to elect"),
            (
                "--placement ssh --hosts a=10.0.0.1,b=10.0.0.2,c=10.0.0.3 --store x",
                "--store x: remote hosts keep no files after a run",
            ),
        ] {
            let message = parse(&words.split(' ').collect::<Vec<_>>()).to_trial(1).unwrap_err().to_string();
            assert!(message.starts_with(start), "{words}: {message}");
        }
    }
}

//! Defines the command line, and converts its options to a validated plan of a run (see `convert`). The
//! commands themselves are carried out in the module `cmd`.

mod backend;
mod cluster;
mod compare;
mod convert;
mod declared;
mod docs;
mod election;
mod experiment;
mod help;
mod hosts;
mod resume;
mod run;
#[cfg(test)]
mod tests;
mod values;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

pub(crate) use backend::description_of;
use clap::builder::PossibleValuesParser;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
pub(crate) use cluster::ClusterArgs;
pub use compare::CompareArgs;
pub use docs::Page;
pub use election::ElectionArgs;
pub use experiment::{
    ExperimentCommand, ExperimentMergeArgs, ExperimentRunArgs, ExperimentShowArgs, run_options,
};
pub use hosts::{HostArgs, PortArgs};
pub use run::RunArgs;
use support::options::parse_word;
pub use values::Part;
use workloads::federated::{Config, EngineKind, Partition};

use crate::kv::Action;

/// Benchmark replicated federated-learning jobs under injected faults.
///
/// Nodes train a small neural network together. The training state is replicated, so another node can resume
/// the job when the aggregator fails. `harness run` starts all nodes on this machine and records what
/// happens.
#[derive(Debug, Parser)]
#[command(name = schema::shell::program(), version, propagate_version = true, max_term_width = 110)]
#[command(
    after_help = "Exit codes: 0 done, 1 failed, 2 bad input, 3 too few nodes left,\n130 SIGINT, 143 SIGTERM.\n\
    `harness docs results` explains every file and column of a results folder."
)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the arguments of this process. Exits if they are invalid or ask for help.
    pub(crate) fn from_environment() -> Self {
        let words: Vec<String> =
            std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
        let matches = help::arrange(Self::command(), &words).try_get_matches();
        let matches = matches.unwrap_or_else(|error| compare::suggest_scan(error, &words).exit());
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a federated job on a replicated checkpoint store.
    Run(Box<RunArgs>),
    /// Run a federated job on a simulated network (up to 2000 nodes).
    ///
    /// Runs the same code and writes the same results as `harness run`, but in virtual time, so the same seed
    /// always gives the same results.
    ///
    /// Each worker takes --fit-time for a round. With --data or another option of the training, it trains the
    /// real model. Otherwise it sends a random update of --parameter-bytes. Computation takes no virtual time,
    /// so measured times reflect only the network and timeouts.
    ///
    /// To simulate an experiment, pass --set placement=simulated to `harness experiment
    /// run`.
    #[command(mut_arg("placement", |argument| argument.default_value("simulated")))]
    Simulate(Box<RunArgs>),
    /// Run a job on several stores, kill its aggregator, and rank them.
    ///
    /// Takes the options of `run`. The stores get the same timers, demotion, durability and reuse, and any
    /// difference that remains is named above the table. Their runs are interleaved and have the same seeds.
    /// --survive N kills N nodes at once, and --fault or --availability replaces the kill.
    ///
    /// Without options, it takes less than a minute and needs no root. External systems and link rates need
    /// network namespaces, and therefore root where the kernel forbids user namespaces.
    #[command(mut_arg("out", |argument| argument.default_value("results")))]
    Compare(Box<CompareArgs>),
    /// Run a built-in or custom experiment with many trials.
    Experiment {
        /// The experiment command to run.
        #[command(subcommand)]
        command: ExperimentCommand,
    },
    /// Install real systems, such as etcd, to compare with.
    ///
    /// Downloads their servers and clients into target/entrants, or $HARNESS_ENTRANTS. Needs no root, but Python
    /// 3.11 with venv. etcd and nats need apt. valkey and garage need micromamba. daemon needs checkpoint-store.
    Install {
        /// The systems to install [default: all].
        #[arg(value_name = "NAME", value_parser = PossibleValuesParser::new(external::BUILT_IN))]
        systems: Vec<String>,
    },
    /// Test the adapter of an external system, such as etcd.
    ///
    /// Starts the system on three nodes, and tests each guarantee in its store.toml with crashes, slow links,
    /// partitions and power cuts. Without root it only kills processes, and lists what it could not test.
    /// Exits with code 1 if a check fails or could not be made. See `harness docs add-a-system`.
    Check {
        /// The folder with the adapter and its store.toml, or one of etcd, nats, valkey, garage, pysyncobj and daemon.
        #[arg(value_name = "DIR|NAME")]
        system: PathBuf,
    },
    /// Measure election times by failing the aggregator repeatedly.
    ///
    /// The nodes only elect an aggregator and do not train. Each trial makes the aggregator fail and measures
    /// the time until the other nodes agree on a new one. A killed node is then restarted, and the next trial
    /// starts once all nodes are back. Writes one row of results per trial; Ctrl-C keeps the results so far.
    Election(Box<ElectionArgs>),
    /// Start a node on this host and relay messages between it and the controller over ssh.
    #[command(hide = true)]
    Agent,
    /// Run as a node, controlled over stdin and stdout. Started by `run`.
    #[command(hide = true)]
    Node,
    /// Check that remote hosts are ready to run nodes.
    ///
    /// Checks reachability, program version, free ports, clocks, capabilities, memory and disk, and that UDP passes
    /// between all hosts. Then runs a short job, and validates its packet captures. Connects to each host over ssh with your own
    /// configuration and keys, or with --launcher, and suggests a fix for each problem. Exits with code 1 if a
    /// problem would prevent a run. See `harness docs boards` for the inventory format.
    Doctor(DoctorArgs),
    /// Answer queries about this host over stdin and stdout. Started by `doctor`.
    #[command(hide = true)]
    Probe,
    /// Generate a report with figures and tables from recorded results.
    ///
    /// Writes the main results (index.html, report.md), all tables (details.html, details.md), all numbers
    /// (summary.csv) and each figure as SVG. Give either folders from `harness run`, which are reported together as one experiment, or
    /// any mix of folders from `harness experiment` and `harness election`. The same input gives a
    /// byte-identical report.
    Report(ReportArgs),
    /// Check, generate or download the training data.
    Data {
        /// The data command to run.
        #[command(subcommand)]
        command: DataCommand,
    },
    /// Query and administer a running key-value cluster.
    ///
    /// Start the cluster with `harness run --workload kv --cluster FILE`. Without a command, `harness kv`
    /// opens an interactive prompt.
    Kv(KvArgs),
    /// Run a replicated leaderboard behind a load balancer.
    Leaderboard {
        /// The leaderboard command to run.
        #[command(subcommand)]
        command: LeaderboardCommand,
    },
    /// Print a page of the reference documentation.
    Docs {
        /// The page to print.
        page: Page,
    },
    /// Print a completion script for a shell.
    ///
    /// For example:
    ///
    /// harness completions bash > ~/.local/share/bash-completion/completions/harness
    Completions {
        /// The shell to print the script for.
        shell: Shell,
    },
}

/// Options of `harness kv`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct KvArgs {
    /// File with the cluster's connection details, which `harness run --workload kv --cluster FILE` writes
    /// while it runs.
    #[arg(long, value_name = "FILE", global = true, required = false, default_value = "cluster.json")]
    pub cluster: PathBuf,
    /// Timeout for each command (seconds unless a unit is given).
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, default_value = "10s", global = true)]
    pub timeout: Duration,
    /// The command to run.
    #[command(subcommand)]
    pub command: Option<KvCommand>,
}

/// The commands of `harness kv`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum KvCommand {
    /// The commands that the interactive prompt has too.
    #[command(flatten)]
    Action(Action),
    /// Run a load test from this host, with the load options that the cluster was started with.
    Load {
        /// Number of clients, 1 to 1024 [default: as the cluster is configured].
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(workloads::keyvalue::load::MAX_CLIENTS)))]
        clients: Option<u32>,
    },
}

/// The subcommands of `harness leaderboard`.
#[derive(Debug, Subcommand)]
pub enum LeaderboardCommand {
    /// Serve a demo leaderboard until Ctrl-C.
    ///
    /// By default, runs 3 nodes on this machine for one day. Takes the options of `harness run`. Without
    /// --balancer, uses HAProxy if it is installed. Open one of the printed addresses in a browser.
    #[command(mut_arg("workload", |argument| argument.default_value("leaderboard")))]
    #[command(mut_arg("clients", |argument| argument.default_value("0")))]
    #[command(mut_arg("duration", |argument| argument.default_value("24h")))]
    #[command(mut_arg("nodes", |argument| argument.help("Number of nodes [default: 3; on remote hosts, one per host]")))]
    Serve(Box<RunArgs>),
}

/// Options of `harness doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct DoctorArgs {
    /// The hosts to check.
    #[command(flatten)]
    pub hosts: HostArgs,
    /// Also check that the dataset is at this path on every host. If the dataset was split with `harness data
    /// shards`, a wrong shard is detected only when a run starts.
    #[arg(long, value_name = "DIR|ARCHIVE")]
    pub data: Option<PathBuf>,
    /// Check that the hosts support this training engine: builtin, torch or none.
    #[arg(long, value_name = "NAME", value_parser = parse_word::<EngineKind>, default_value = "builtin")]
    pub engine: EngineKind,
    /// The ports that must be free.
    #[command(flatten)]
    pub ports: PortArgs,
}

/// Options of `harness report`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ReportArgs {
    /// Results folders, or folders that contain them. Results of `harness run` cannot be mixed with those of
    /// experiments.
    #[arg(value_name = "DIR", required = true)]
    pub dirs: Vec<PathBuf>,
    /// Output folder; an earlier report in it is replaced, and other files stay [default: DIR/report, or
    /// results/report with several DIRs].
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Also insert the main results into this file, between the lines `<!-- harness report -->` and
    /// `<!-- end of harness report -->`.
    #[arg(long, value_name = "FILE")]
    pub splice: Option<PathBuf>,
}

/// The subcommands of `harness data`.
#[derive(Debug, Subcommand)]
pub enum DataCommand {
    /// Check that the CIFAR-10 files are complete, and say whether they are the official ones.
    ///
    /// Exits with code 1 if a file is missing, has the wrong size or has an invalid label.
    Status {
        /// Location of CIFAR-10: a folder with its batch files, a folder that contains cifar-10-batches-bin
        /// or cifar-10-batches-py, or the .tar.gz archive.
        dir: PathBuf,
    },
    /// Split CIFAR-10 into one archive per node, for hosts with little disk space.
    ///
    /// Each archive holds only the examples that one node uses. Give the same --nodes, --seed, --partition
    /// and example counts as you will give to `harness run`; the archives do not work with other values.
    Shards {
        /// Output folder for node-1.tar.gz, node-2.tar.gz, ...
        dir: PathBuf,
        /// Name the archives after the hosts in this Ansible inventory (node i is the i-th host), so that
        /// a playbook can give each host its own.
        #[arg(long, value_name = "FILE")]
        inventory: Option<PathBuf>,
        /// Use only the hosts in this inventory group [default: all].
        #[arg(long, value_name = "NAME", requires = "inventory")]
        group: Option<String>,
        /// The CIFAR-10 dataset to split: a folder or the .tar.gz archive.
        #[arg(long, value_name = "DIR|ARCHIVE")]
        from: PathBuf,
        /// Number of nodes, including those that join later [default: the number of hosts in the inventory].
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=244), required_unless_present = "inventory")]
        nodes: Option<u64>,
        /// The --seed of the run that will use the archives. It decides which examples each node gets.
        #[arg(long, value_name = "N")]
        seed: u64,
        /// How examples are split among nodes: iid (uniformly at random), or dirichlet:ALPHA for uneven class
        /// shares.
        #[arg(long, value_name = "iid|dirichlet:ALPHA", default_value_t = Config::default().partition)]
        partition: Partition,
        /// Number of training examples per worker.
        #[arg(long, value_name = "N", default_value_t = Config::default().examples_per_node)]
        examples_per_node: u32,
        /// Number of test examples per worker.
        #[arg(long, value_name = "N", default_value_t = Config::default().test_examples_per_node)]
        test_examples_per_node: u32,
    },
    /// Write the built-in synthetic dataset in CIFAR-10's binary format (185 MB).
    Synthesize {
        /// Folder in which to create cifar-10-batches-bin.
        dir: PathBuf,
    },
    /// Download, verify and unpack CIFAR-10 (170 MB).
    ///
    /// The download resumes after a broken or silent connection, and when you run the command again. Files get
    /// their final names only after the archive's SHA-256 has been verified.
    Fetch {
        /// Folder in which to create cifar-10-batches-bin.
        dir: PathBuf,
        /// URL of the archive (http or https).
        #[arg(long, value_name = "URL", default_value = controller::data::OFFICIAL_URL)]
        url: String,
        /// Expected SHA-256 of the archive, 64 hexadecimal digits.
        #[arg(long, value_name = "HEX", default_value = controller::data::OFFICIAL_SHA256)]
        sha256: String,
        /// Hide progress; print only errors.
        #[arg(long)]
        quiet: bool,
    },
}

//! Options of `harness run`. Experiments and resumed runs use them too.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::Args;
use schema::fault::{Change, Fault};
use schema::plan::{CaptureMode, MetricsAt, PlacementKind};

use super::backend::BackendArgs;
use super::values::{self, PartitionArg, Size, Span};
use super::workload::WorkloadArgs;
use super::{DurabilityArg, EngineArg, HostArgs, ProfileArg};

/// `harness run`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct RunArgs {
    /// Number of nodes: 2 to 244, or up to 2000 with --placement simulated. One node aggregates and the
    /// others train [default: 10; on remote hosts, one per host].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub nodes: Option<u64>,
    /// Number of federated rounds.
    #[arg(long, value_name = "N", default_value_t = 5, help_heading = "Job")]
    pub rounds: u64,
    /// Minimum number of worker results for a round to count [default: half of the sampled workers, rounded up].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub min_fit_clients: Option<u32>,
    /// Fraction of the available workers that is sampled to train in each round, as in Flower.
    #[arg(long, value_name = "SHARE", default_value_t = 1.0, help_heading = "Job")]
    pub fraction_train: f64,
    /// Time after which a round continues without the missing results (seconds unless a unit is given). A
    /// round with too few results keeps waiting while parameters are still in transit [default: 120s, or the
    /// time to send the parameters to all workers and back at 1 MB/s if that is longer, plus --fit-time].
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, help_heading = "Job")]
    pub round_deadline: Option<Span>,
    /// Let the aggregator train, too.
    #[arg(long, help_heading = "Job")]
    pub aggregator_trains: bool,
    /// Send the parameters with every instruction, as Flower does, instead of only to workers that lack them.
    #[arg(long, help_heading = "Job")]
    pub resend: bool,
    /// Seed for the initial model, the data split and all other random choices; printed and recorded
    /// [default: random].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub seed: Option<u64>,

    /// Store options.
    #[command(flatten)]
    pub store: BackendArgs,
    /// Workload options.
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// What is written to the store in each round.
    #[arg(long, value_enum, default_value_t = ProfileArg::Once, help_heading = "Replication")]
    pub profile: ProfileArg,
    /// Make the store send its own copy of the parameters, even to nodes that already receive them for
    /// training. By default, one transfer serves both purposes. No effect with --payload inline.
    #[arg(long, help_heading = "Replication")]
    pub no_reuse: bool,
    /// Whether a node's store survives a restart [default: memory; disk with --backend local or a wipe
    /// fault].
    #[arg(long, value_enum, help_heading = "Replication")]
    pub durability: Option<DurabilityArg>,
    /// Folder for the stores with --durability disk, one node-N.redb per node. Nodes resume from stores that
    /// already exist there [default: store/ in the results folder].
    #[arg(long = "store", value_name = "DIR", help_heading = "Replication")]
    pub store_dir: Option<PathBuf>,

    /// Passes over a worker's examples per round.
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Training")]
    pub local_epochs: u32,
    /// Examples per SGD step.
    #[arg(long, value_name = "N", default_value_t = 32, help_heading = "Training")]
    pub batch_size: u32,
    /// Learning rate of SGD. The paper used 0.001, which needs many more rounds.
    #[arg(long, value_name = "RATE", default_value_t = 0.03, help_heading = "Training")]
    #[arg(allow_negative_numbers = true)]
    pub lr: f64,
    /// SGD momentum, at least 0 and less than 1.
    #[arg(long, value_name = "SHARE", default_value_t = 0.9, help_heading = "Training")]
    #[arg(allow_negative_numbers = true)]
    pub momentum: f64,
    /// Training engine.
    #[arg(long, value_enum, default_value_t = EngineArg::Builtin, help_heading = "Training")]
    pub engine: EngineArg,
    /// Size of the parameters with --engine none: a multiple of 4 from 4 B to 256 MiB, for example 64kB or
    /// 45MB [default: the size of the model, 248024].
    #[arg(long, value_name = "SIZE", help_heading = "Training")]
    pub parameter_bytes: Option<Size>,
    /// Emulated training time per worker and round with --engine none; use that of your target devices
    /// (seconds unless a unit is given).
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, default_value = "0s", help_heading = "Training")]
    pub fit_time: Span,

    /// CIFAR-10 in its binary or Python version, as a folder or the .tar.gz archive. With remote hosts, a
    /// path on each host [default: the built-in synthetic dataset].
    #[arg(long, value_name = "DIR|ARCHIVE", help_heading = "Data")]
    pub data: Option<PathBuf>,
    /// Initial parameters: an .npz or .safetensors file with the model's arrays, such as one from `harness
    /// export`. With remote hosts, a path on each host [default: random].
    #[arg(long, value_name = "FILE", help_heading = "Data")]
    pub initial: Option<PathBuf>,
    /// Training examples of each worker.
    #[arg(long, value_name = "N", default_value_t = 1000, help_heading = "Data")]
    pub examples_per_node: u32,
    /// Test examples of each worker.
    #[arg(long, value_name = "N", default_value_t = 200, help_heading = "Data")]
    pub test_examples_per_node: u32,
    /// How examples are split among workers: iid, or dirichlet:ALPHA for uneven class shares (a smaller ALPHA
    /// is more skewed).
    #[arg(long, value_name = "iid|dirichlet:ALPHA", default_value = "iid", help_heading = "Data")]
    pub partition: PartitionArg,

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
    /// Links between nodes: lan, wifi-pi3, cellular, a Mahimahi trace, a TOML file with rate, delay, jitter, loss and
    /// reordering, or its keys and values, such as delay_ms=25,loss=0.01. See docs/NETWORKS.md [default: as fast as this
    /// machine].
    #[arg(long, value_name = "LINK", help_heading = "Placement")]
    pub link: Option<String>,
    /// A radio mesh (JSON, simulation only), a matrix of round-trip times (a file or folder), or the example mesh or
    /// regions. Sets the default of --nodes. See docs/NETWORKS.md.
    #[arg(long, value_name = "PATH", help_heading = "Placement")]
    pub topology: Option<String>,
    /// Whether nodes capture their packets to count traffic (pnet).
    #[arg(long, value_enum, default_value_t = CaptureMode::Auto, help_heading = "Placement")]
    pub capture: CaptureMode,
    /// UDP port for training traffic (instructions, parameters and results) on every node.
    #[arg(long, value_name = "PORT", default_value_t = 8080, help_heading = "Placement")]
    pub learning_port: u16,
    /// UDP port for replication traffic (elections and checkpoints) on every node.
    #[arg(long, value_name = "PORT", default_value_t = 5000, help_heading = "Placement")]
    pub replication_port: u16,

    /// Inject a fault: KIND@WHO,WHEN or KIND@WHO,WHEN,for:T. Repeatable; faults are injected in the order given.
    ///
    /// KIND
    ///   kill            SIGKILL
    ///   restart         SIGKILL, then restart after 1 s (or ,after:T)
    ///   wipe            like restart, but the store on disk is deleted
    ///   stop            SIGSTOP, then SIGCONT when the fault ends
    ///   power-off       run the inventory's harness_power_off command
    ///   partition       drop all datagrams between WHO and the others
    ///   cut:A-B+C-D     cut these links only; written without @WHO
    ///   loss:P          drop P % of the datagrams to and from WHO
    ///   omit-send       drop everything that WHO sends
    ///   omit-receive    drop everything sent to WHO
    ///   corrupt:P       flip a bit in P % of the frames that WHO sends
    ///   byzantine:P     falsify P % of WHO's replication messages
    ///   delay:T         delay everything that WHO sends by T (ms)
    /// WHO
    ///   aggregator, worker, random, node:ID, all
    ///   majority        smallest majority, including the aggregator
    ///   minority        largest minority, including the aggregator
    /// WHEN
    ///   round:N         when a worker starts training in round N or later
    ///   random:N        at a random time in round N (N >= 2)
    ///   voters-changed  once a voter was replaced after the last fault
    ///   time:T          T after the load starts or all nodes are ready
    ///   every:T         once in each interval of T
    ///
    /// T is in seconds unless it has a unit. Workloads without rounds
    /// take time:T and every:T. A fault that leaves the node alive ends
    /// after for:T, or with the last round. Without --durability disk, a
    /// restarted node has forgotten its votes, so it rejoins as a new node
    /// with a new ID.
    #[arg(verbatim_doc_comment)]
    #[arg(long, value_name = "FAULT", help_heading = "Faults")]
    pub fault: Vec<Fault>,
    /// Replay the arrivals, departures and outages of a trace, or of the example spot. Sets the default of --nodes; with
    /// --nodes, only that many machines take part at a time. See docs/NETWORKS.md.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["fault", "member"], help_heading = "Faults")]
    pub availability: Option<String>,
    /// Replay the trace this many times as fast as it was recorded [default: 1].
    #[arg(long, value_name = "FACTOR", requires = "availability", help_heading = "Faults")]
    pub availability_speed: Option<f64>,

    /// Add or remove a node while the job runs: join@WHEN or leave@WHO,WHEN. Repeatable; changes are applied
    /// in the order given.
    ///
    /// WHEN is as for --fault. WHO is aggregator, worker, random or node:ID. A new node gets the next ID
    /// after --nodes and its own data. An aggregator transfers leadership before it leaves. Requires a
    /// backend with elections. With gossip and backup, enough nodes must remain to replicate a checkpoint.
    #[arg(long, value_name = "join@WHEN|leave@WHO,WHEN", help_heading = "Membership")]
    pub member: Vec<Change>,

    /// Serve Prometheus metrics at /metrics on every node. With PORT (for example 9464), each node listens on
    /// its own address. With IP:PORT (--placement process only), node i listens on that IP at PORT + i - 1.
    /// Off by default.
    #[arg(long, value_name = "PORT|IP:PORT", help_heading = "Output")]
    pub metrics: Option<MetricsAt>,

    /// Resume a stopped or killed run from its last acknowledged checkpoint. The run must have used
    /// --durability disk. Its options are reused; you can add only --out, --json, --quiet, --fault and
    /// --store (for stores from `harness recover`).
    #[arg(long, value_name = "RESULTS_DIR", help_heading = "Job")]
    pub resume: Option<PathBuf>,

    /// Run the plan in this file: the manifest.json of a run, or an edited copy. You can add only --seed,
    /// --network, --store, --out, --json and --quiet.
    #[arg(long, value_name = "FILE", conflicts_with = "resume", help_heading = "Job")]
    pub plan: Option<PathBuf>,

    /// Parent folder of the results folder, which is named after the time and host.
    #[arg(long, value_name = "DIR", default_value = "results/run", help_heading = "Output")]
    pub out: PathBuf,
    /// Print the summary as JSON on standard output; progress goes to standard error.
    #[arg(long, help_heading = "Output")]
    pub json: bool,
    /// Hide progress; still print warnings and the summary.
    #[arg(long, help_heading = "Output")]
    pub quiet: bool,
}

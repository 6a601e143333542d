//! Options of `harness run`, which experiments and resumed runs read, too.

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
    /// Number of nodes, 2 to 244, or 2000 with --placement simulated: one aggregates, the others train [default: 10; on
    /// other hosts, all of them].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub nodes: Option<u64>,
    /// Federated rounds.
    #[arg(long, value_name = "N", default_value_t = 5, help_heading = "Job")]
    pub rounds: u64,
    /// Fewest workers whose results make a round count [default: half of the workers, rounded up].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub min_fit_clients: Option<u32>,
    /// Time after which a round goes on without the results that are missing (seconds unless a unit is given). A round
    /// with too few results waits while parameters are still moving [default:
    /// 120s, or the time for the parameters to go to all workers and back at 1 MB/s, if that is longer; and --fit-time].
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, help_heading = "Job")]
    pub round_deadline: Option<Span>,
    /// Let the aggregator train, too.
    #[arg(long, help_heading = "Job")]
    pub aggregator_trains: bool,
    /// Send the parameters with every instruction, as in Flower, instead of only to workers that lack them
    #[arg(long, help_heading = "Job")]
    pub resend: bool,
    /// Seed of the initial model, the data split and every other choice; printed and recorded [default: random].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub seed: Option<u64>,

    /// The store.
    #[command(flatten)]
    pub store: BackendArgs,
    /// What runs over the store.
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// What is written to the store in each round.
    #[arg(long, value_enum, default_value_t = ProfileArg::Once, help_heading = "Replication")]
    pub profile: ProfileArg,
    /// Let the store send bytes that the learning plane carries anyway; without it they are sent once. No effect with
    /// --payload inline.
    #[arg(long, help_heading = "Replication")]
    pub no_reuse: bool,
    /// Whether what nodes store survives their end [default: memory, disk for local and with a wipe fault].
    #[arg(long, value_enum, help_heading = "Replication")]
    pub durability: Option<DurabilityArg>,
    /// Folder of the stores with --durability disk, a file node-N.redb for each node. If it holds stores, nodes go on from
    /// them [default: the folder store in the results folder].
    #[arg(long = "store", value_name = "DIR", help_heading = "Replication")]
    pub store_dir: Option<PathBuf>,

    /// Passes of a worker over its examples in each round.
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Training")]
    pub local_epochs: u32,
    /// Examples per SGD step.
    #[arg(long, value_name = "N", default_value_t = 32, help_heading = "Training")]
    pub batch_size: u32,
    /// Learning rate of SGD. The paper used 0.001, which needs many more rounds.
    #[arg(long, value_name = "RATE", default_value_t = 0.03, help_heading = "Training")]
    #[arg(allow_negative_numbers = true)]
    pub lr: f64,
    /// Momentum of SGD, from 0 to below 1.
    #[arg(long, value_name = "SHARE", default_value_t = 0.9, help_heading = "Training")]
    #[arg(allow_negative_numbers = true)]
    pub momentum: f64,
    /// Training engine.
    #[arg(long, value_enum, default_value_t = EngineArg::Builtin, help_heading = "Training")]
    pub engine: EngineArg,
    /// Size of the parameters with --engine none, from 4 B to 256 MiB, for example 64kB or 45MB; a multiple of 4 [default:
    /// the size of the model, 248024].
    #[arg(long, value_name = "SIZE", help_heading = "Training")]
    pub parameter_bytes: Option<Size>,
    /// How long a worker takes for its part of a round with --engine none, in place of training: that of the devices that are
    /// meant (seconds unless a unit is given).
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, default_value = "0s", help_heading = "Training")]
    pub fit_time: Span,

    /// CIFAR-10, its binary or its Python version: a folder or the .tar.gz archive; where nodes run on other hosts, a path
    /// on each of them [default: the built-in synthetic set].
    #[arg(long, value_name = "DIR|ARCHIVE", help_heading = "Data")]
    pub data: Option<PathBuf>,
    /// Begin with these parameters: an .npz or .safetensors file with the model's arrays, such as `harness export` writes; where
    /// nodes run on other hosts, a path on each of them [default: random ones].
    #[arg(long, value_name = "FILE", help_heading = "Data")]
    pub initial: Option<PathBuf>,
    /// Training examples of each worker.
    #[arg(long, value_name = "N", default_value_t = 1000, help_heading = "Data")]
    pub examples_per_node: u32,
    /// Test examples of each worker.
    #[arg(long, value_name = "N", default_value_t = 200, help_heading = "Data")]
    pub test_examples_per_node: u32,
    /// How examples are spread: iid, or dirichlet:ALPHA for class shares per worker (a smaller ALPHA is more skewed).
    #[arg(long, value_name = "iid|dirichlet:ALPHA", default_value = "iid", help_heading = "Data")]
    pub partition: PartitionArg,

    /// Where nodes run.
    #[arg(long, value_enum, default_value_t = PlacementKind::Process, help_heading = "Placement")]
    pub placement: PlacementKind,
    /// The hosts, where nodes run on others than this one.
    #[command(flatten, next_help_heading = "Placement")]
    pub hosts: HostArgs,
    /// The /24 of the nodes: node i, from 1, gets the address ending in 10+i [default: 127.0.0.0, or 10.0.0.0 with
    /// --placement netns].
    #[arg(long, value_name = "A.B.C.0", help_heading = "Placement")]
    pub network: Option<Ipv4Addr>,
    /// Links between nodes: lan, wifi-pi3, a TOML file with rate, delay, jitter, loss and reordering, or its keys and values,
    /// for example delay_ms=25,loss=0.01 [default: as fast as this machine].
    #[arg(long, value_name = "NAME|FILE.toml|KEY=VALUE,...", help_heading = "Placement")]
    pub link: Option<String>,
    /// Whether nodes count their packets by capture (pnet).
    #[arg(long, value_enum, default_value_t = CaptureMode::Auto, help_heading = "Placement")]
    pub capture: CaptureMode,
    /// UDP port of the learning plane on every node.
    #[arg(long, value_name = "PORT", default_value_t = 8080, help_heading = "Placement")]
    pub learning_port: u16,
    /// UDP port of the replication plane (elections, checkpoints) on every node.
    #[arg(long, value_name = "PORT", default_value_t = 5000, help_heading = "Placement")]
    pub replication_port: u16,

    /// Inject a fault: KIND@WHO,WHEN or KIND@WHO,WHEN,for:T. Repeatable; faults are injected in the order given.
    ///
    /// KIND
    ///   kill            SIGKILL
    ///   restart         SIGKILL, and a new start 1 s later, or ,after:T
    ///   wipe            like restart, but the store on disk is deleted
    ///   stop            SIGSTOP, at the end SIGCONT
    ///   power-off       harness_power_off of the inventory
    ///   partition       no datagram passes between WHO and the others
    ///   loss:P          P % of the datagrams to and from WHO are lost
    ///   omit-send       what WHO sends is lost
    ///   omit-receive    what is sent to WHO is lost
    ///   corrupt:P       a bit flips in P % of the frames that WHO sends
    ///   lie:P           WHO lies to other stores in P % of its messages
    ///   delay:T         what WHO sends leaves T later (milliseconds)
    /// WHO
    ///   aggregator, worker, random, node:ID, all
    ///   majority        the aggregator and others, just a majority
    ///   minority        the aggregator and others, just no majority
    /// WHEN
    ///   round:N         a worker begins to train in round N, or later
    ///   random:N        a random moment of round N, from 2 on
    ///   voters-changed  a voter was replaced since the last fault
    ///   time:T          T after the load began, or all nodes were ready
    ///   every:T         once in each interval of T
    ///
    /// T is in seconds unless it has a unit. Workloads without rounds
    /// take time:T and every:T. A fault that leaves the node alive ends
    /// after for:T, at the latest with the last round. Without --durability
    /// disk a restarted node has lost its votes: another one, with a new
    /// id, takes its place.
    #[arg(verbatim_doc_comment)]
    #[arg(long, value_name = "FAULT", help_heading = "Faults")]
    pub fault: Vec<Fault>,

    /// Have a node join or leave while the job runs: join@WHEN or leave@WHO,WHEN. Repeatable; changes happen in the order given.
    ///
    /// WHEN is that of --fault. WHO is aggregator, worker, random or node:ID. A new node gets the next id after --nodes and data
    /// of its own. An aggregator that leaves hands over first. This needs a backend that elects. With gossip and backup enough nodes
    /// must stay to hold a checkpoint.
    #[arg(long, value_name = "join@WHEN|leave@WHO,WHEN", help_heading = "Membership")]
    pub member: Vec<Change>,

    /// Have every node show its metrics over HTTP at /metrics, in Prometheus' text format: with PORT (for example 9464) each at its
    /// own address, with IP:PORT all at that address, node i at PORT + i - 1, with --placement process only. Without it no node
    /// shows any.
    #[arg(long, value_name = "PORT|IP:PORT", help_heading = "Output")]
    pub metrics: Option<MetricsAt>,

    /// Continue the run of a results folder that was stopped or killed, with --durability disk, from its last acknowledged
    /// checkpoint. Its options hold; only --out, --json, --quiet, --fault and --store (stores made by `harness recover`) may
    /// be given beside.
    #[arg(long, value_name = "RESULTS_DIR", help_heading = "Job")]
    pub resume: Option<PathBuf>,

    /// Do what a file says: the manifest.json of a run, or a copy of it that you changed. Only --seed, --network, --store,
    /// --out, --json and --quiet may be given beside.
    #[arg(long, value_name = "FILE", conflicts_with = "resume", help_heading = "Job")]
    pub plan: Option<PathBuf>,

    /// Folder that receives a results folder named after time and host.
    #[arg(long, value_name = "DIR", default_value = "results/run", help_heading = "Output")]
    pub out: PathBuf,
    /// Print the summary as JSON on standard output; progress goes to standard error.
    #[arg(long, help_heading = "Output")]
    pub json: bool,
    /// Leave progress out; warnings and the summary stay.
    #[arg(long, help_heading = "Output")]
    pub quiet: bool,
}

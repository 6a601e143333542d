//! Options of `harness run`. Experiments and resumed runs use them too.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::Args;
use schema::fault::{Change, Fault};
use schema::plan::{CaptureMode, PlacementKind};
use workloads::federated::{EngineKind, FitTime, Partition, Profile, Training};

use super::backend::BackendArgs;
use super::values::{self, Size, Span};
use super::workload::WorkloadArgs;
use super::{DurabilityArg, HostArgs};

/// Options of `harness run` and `harness simulate`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct RunArgs {
    /// Number of nodes: 2 to 244, or up to 2000 with --placement simulated. One node aggregates and the
    /// others train [default: 10; on remote hosts, one per host].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub nodes: Option<u64>,
    /// Number of federated rounds. In each round the workers train, and the aggregator averages their
    /// updates.
    #[arg(long, value_name = "N", default_value_t = 5, help_heading = "Job")]
    pub rounds: u64,
    /// Minimum number of workers that must deliver an update for a round to complete [default: half of the
    /// sampled workers, rounded up].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub min_fit_clients: Option<u32>,
    /// Fraction of the available workers that is sampled to train in each round, above 0 and at most 1.
    #[arg(long, value_name = "SHARE", default_value_t = 1.0, help_heading = "Job")]
    pub fraction_train: f64,
    /// How long the aggregator waits for slow workers before it completes a round without them (seconds
    /// unless a unit is given) [default: 120s, or the time to send the parameters to all workers and back at
    /// 1 MB/s if that is longer, plus the longest --fit-time].
    ///
    /// If fewer than --min-fit-clients updates have arrived by then, the aggregator keeps waiting as long as
    /// parameters are still being transferred.
    #[arg(long, value_name = "DURATION", value_parser = values::seconds, help_heading = "Job")]
    pub round_deadline: Option<Span>,
    /// Let the aggregator also train, like a worker. By default it only coordinates and averages.
    #[arg(long, help_heading = "Job")]
    pub aggregator_trains: bool,
    /// Send the model parameters with every request to train or evaluate, as the Flower framework does. By
    /// default, they are sent only to workers that do not have them yet.
    #[arg(long, help_heading = "Job")]
    pub resend: bool,
    /// Seed for the initial model, the data split and all other random choices. The seed is printed and saved
    /// with the results [default: random].
    #[arg(long, value_name = "N", help_heading = "Job")]
    pub seed: Option<u64>,

    /// Store options.
    #[command(flatten)]
    pub store: BackendArgs,
    /// Workload options.
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// Which checkpoints are written to the store in each round.
    #[arg(long, value_enum, default_value_t = Profile::Once, help_heading = "Replication")]
    pub profile: Profile,
    /// Send the model parameters separately for training and for replication. By default, a node that
    /// receives them for training also keeps them as its copy of the checkpoint, which saves one transfer. No
    /// effect with --payload inline.
    #[arg(long, help_heading = "Replication")]
    pub no_reuse: bool,
    /// Whether a node's store survives a restart [default: memory; disk with --backend local or a wipe fault].
    #[arg(long, value_enum, help_heading = "Replication")]
    pub durability: Option<DurabilityArg>,
    /// Folder for the stores with --durability disk, one node-N.redb per node. Nodes resume from stores that
    /// already exist there [default: store/ in the results folder].
    #[arg(long = "store", value_name = "DIR", help_heading = "Replication")]
    pub store_dir: Option<PathBuf>,

    /// Hyperparameters of the workers' training.
    #[command(flatten, next_help_heading = "Training")]
    pub training: Training,
    /// Which implementation trains the model. torch needs a binary built with --features torch. With none,
    /// workers send random updates of --parameter-bytes, and training and data options have no effect.
    #[arg(long, value_enum, default_value_t = EngineKind::Builtin, help_heading = "Training")]
    pub engine: EngineKind,
    /// Size of the model to emulate with --engine none, for example 64kB or 45MB. It must be a multiple of 4
    /// bytes, from 4 B to 256 MiB, or to 16 GiB in a simulation
    /// [default: 248024 bytes, the size of the built-in model].
    #[arg(long, value_name = "SIZE", help_heading = "Training")]
    pub parameter_bytes: Option<Size>,
    /// With --engine none, how long each worker waits per round in place of training. Set it to the training
    /// time of your real devices.
    ///
    /// A time such as 30s (seconds unless a unit is given) applies to all. The distributions uniform:LOW:HIGH
    /// and lognormal:MEDIAN:SIGMA, such as lognormal:30s:0.5, are sampled for each worker in each round. With
    /// per-node:10s,10s,1m each node keeps its own time, and the list repeats if there are more nodes. Its
    /// entries may be distributions, which are then sampled once per node. Samples follow --seed.
    #[arg(long, value_name = "TIME", default_value = "0s", help_heading = "Training")]
    pub fit_time: FitTime,

    /// Train on the CIFAR-10 dataset at this path: a folder or the .tar.gz archive, in the binary or the
    /// Python format. `harness data fetch` downloads it. With remote hosts, a path on each host [default: the
    /// built-in synthetic dataset].
    #[arg(long, value_name = "DIR|ARCHIVE", help_heading = "Data")]
    pub data: Option<PathBuf>,
    /// Initial parameters: an .npz or .safetensors file with the model's arrays, such as the
    /// model.safetensors of a run. With remote hosts, a path on each host [default: random].
    #[arg(long, value_name = "FILE", help_heading = "Data")]
    pub initial: Option<PathBuf>,
    /// Number of training examples per worker.
    #[arg(long, value_name = "N", default_value_t = 1000, help_heading = "Data")]
    pub examples_per_node: u32,
    /// Number of test examples on which each worker evaluates the model.
    #[arg(long, value_name = "N", default_value_t = 200, help_heading = "Data")]
    pub test_examples_per_node: u32,
    /// How examples are split among workers: iid (uniformly at random), or dirichlet:ALPHA to give each
    /// worker an uneven mix of classes (the smaller ALPHA, the more uneven).
    #[arg(long, value_name = "iid|dirichlet:ALPHA", default_value = "iid", help_heading = "Data")]
    pub partition: Partition,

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
    /// Emulate network links between nodes: lan, wifi-pi3, cellular, a file or KEY=VALUE,... [default: no
    /// emulation].
    ///
    /// lan is 1 Gbit/s Ethernet, wifi-pi3 is 20 Mbit/s shared by all nodes, and cellular is a mobile network
    /// with outages. For another link, give settings such as delay_ms=25,loss=0.01, a .toml file with such
    /// settings, or a bandwidth trace in Mahimahi format. Rate limits need --placement netns or a simulation,
    /// and traces need a simulation. See docs/NETWORKS.md.
    #[arg(long, value_name = "LINK", help_heading = "Placement")]
    pub link: Option<String>,
    /// Emulate a network layout: mesh, chain, regions, or the path of your own layout.
    ///
    /// The built-in examples are mesh (a multi-hop radio network), chain (radios in a row, with one bad link)
    /// and regions (ten cloud regions). Your own
    /// layout is either a radio mesh (JSON) or a matrix of round-trip times between nodes (a file or folder).
    /// Meshes work only in a simulation. --nodes defaults to the number of nodes in the layout. See
    /// docs/NETWORKS.md.
    #[arg(long, value_name = "PATH", help_heading = "Placement")]
    pub topology: Option<String>,
    /// Whether to measure traffic by capturing each node's packets, instead of relying on the nodes' own
    /// counters.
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
    ///   cut:A-B+C-D     cut the links A-B and C-D; written without @WHO
    ///   loss:P          drop P % of the datagrams to and from WHO
    ///   omit-send       drop everything that WHO sends
    ///   omit-receive    drop everything sent to WHO
    ///   corrupt:P       flip a bit in P % of the frames that WHO sends
    ///   byzantine:P     falsify P % of WHO's replication messages
    ///   delay:T         delay everything that WHO sends, as in delay:40ms
    /// WHO
    ///   aggregator, worker, random, node:ID, all
    ///   majority        smallest majority, including the aggregator
    ///   minority        largest minority, including the aggregator
    /// WHEN
    ///   round:N         when a worker starts training in round N or later
    ///   random:N        at a random time in round N (N >= 2)
    ///   voters-changed  once raft-subset has replaced a failed voter
    ///   time:T          T after all nodes are ready (or the load starts)
    ///   every:T         once in each interval of T, one fault at a time
    ///   poisson:T       on average every T; faults may overlap
    ///
    /// A time without a unit is in seconds, but a delay is in ms.
    /// Workloads without rounds accept only the last three.
    /// A fault that leaves the node alive, such as a partition, lasts
    /// for the time given with for:T, or else until the last round.
    /// Without --durability disk, a restarted node has forgotten its
    /// votes, so it rejoins as a new node with a new ID.
    #[arg(verbatim_doc_comment)]
    #[arg(long, value_name = "FAULT", help_heading = "Faults")]
    pub fault: Vec<Fault>,
    /// Replay a trace of when machines joined and failed, instead of giving --fault and --member.
    ///
    /// --availability spot replays a built-in example, in which a cloud provider reclaims spot instances
    /// every few minutes. By default the trace decides the number of nodes; with --nodes N, at most N
    /// machines take part at a time. See docs/NETWORKS.md for the file format.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["fault", "member"], help_heading = "Faults")]
    pub availability: Option<String>,
    /// Speed up the replay of the --availability trace by this factor [default: 1].
    #[arg(long, value_name = "FACTOR", requires = "availability", help_heading = "Faults")]
    pub availability_speed: Option<f64>,

    /// Add or remove a node while the job runs: join@WHEN or leave@WHO,WHEN. Repeatable; changes are applied
    /// in the order given.
    ///
    /// WHEN is as for --fault, but does not repeat. WHO is aggregator, worker, random or node:ID. A joining node gets the next
    /// unused ID and its own training data. An aggregator transfers leadership before it leaves. Requires a
    /// backend with elections. With gossip, enough nodes must remain to replicate a
    /// checkpoint.
    #[arg(long, value_name = "join@WHEN|leave@WHO,WHEN", help_heading = "Membership")]
    pub member: Vec<Change>,

    /// Resume a stopped or killed run from its last acknowledged checkpoint. The run must have used
    /// --durability disk. The original run's options are reused; you can add only --out, --json, --quiet,
    /// --fault, --accept-loss with its options, and --store (if the stores were moved).
    #[arg(long, value_name = "RESULTS_DIR", help_heading = "Job")]
    pub resume: Option<PathBuf>,

    /// With --resume, continue although stores are lost or damaged. Every node gets a copy of the most up-to-date
    /// remaining store. Acknowledged writes that never reached that store are lost. The old stores are not
    /// changed.
    #[arg(long, requires = "resume", help_heading = "Job")]
    pub accept_loss: bool,
    /// With --accept-loss, copy the store of this node instead of the most up-to-date one.
    #[arg(long, value_name = "NODE", requires = "accept_loss", help_heading = "Job")]
    pub from: Option<u64>,
    /// With --accept-loss, only show what each store holds and what would be lost. Nothing is written or started.
    #[arg(long, requires = "accept_loss", help_heading = "Job")]
    pub dry_run: bool,

    /// Run with the settings in this file: the manifest.json from the results of an earlier run, or an edited
    /// copy. You can add only --seed, --network, --store, --out, --json and --quiet.
    #[arg(long, value_name = "FILE", conflicts_with = "resume", help_heading = "Job")]
    pub plan: Option<PathBuf>,

    /// Where to write results. Each run creates a subfolder that is named after its start time and host.
    #[arg(long, value_name = "DIR", default_value = "results/run", help_heading = "Output")]
    pub out: PathBuf,
    /// Print the summary as JSON on standard output; progress goes to standard error.
    #[arg(long, help_heading = "Output")]
    pub json: bool,
    /// Hide progress; still print warnings and the summary.
    #[arg(long, help_heading = "Output")]
    pub quiet: bool,

    /// What [`with_hosts`](Self::with_hosts) left out of the input files.
    #[arg(skip)]
    pub warnings: Vec<String>,
}

//! Options of `harness run`. Experiments and resumed runs use them too.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use schema::fault::{Change, Fault};

use super::cluster::ClusterArgs;
use super::workload::WorkloadArgs;

/// The value of `--durability`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum DurabilityArg {
    Memory,
    Disk,
}

/// Options of `harness run` and `harness simulate`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub(crate) workload: WorkloadArgs,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,

    /// Where nodes keep their store. Without a disk, a restarted node rejoins under a new ID [default: memory;
    /// disk with wipe, power-cycle, --availability, or a backend that needs it].
    #[arg(long, value_enum, value_name = "memory|disk", hide_possible_values = true)]
    #[arg(help_heading = "Replication")]
    pub(super) durability: Option<DurabilityArg>,

    /// Inject a fault: KIND@WHO,WHEN[,for:T]. Repeatable, in order.
    /// KIND
    ///   kill            SIGKILL
    ///   restart         SIGKILL, then restart after 1 s (or ,after:T)
    ///   wipe            like restart, but the store on disk is deleted
    ///   power-cycle     like restart, but unflushed writes are lost (root)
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
    ///   round:N         once round N trains and round N-1 is acknowledged
    ///   random:N        at a random time in round N (N >= 2)
    ///   put:N           halfway through the put of round N
    ///   ack:N           right after the put of round N is acknowledged
    ///   voters-changed  once raft-subset has replaced a failed voter
    ///   time:T          T after all nodes are ready (or the load starts)
    ///   every:T         once in each interval of T, one fault at a time
    ///   poisson:T       on average every T; faults may overlap
    /// Times are in seconds, delays in ms, unless a unit is given.
    /// Without for:T, a fault such as a partition lasts to the last round.
    #[arg(long, value_name = "FAULT", verbatim_doc_comment, help_heading = "Faults")]
    pub(super) fault: Vec<Fault>,
    /// Add or remove a node, with WHO and WHEN as for --fault. Repeatable.
    #[arg(long, value_name = "join@WHEN|leave@WHO,WHEN", help_heading = "Faults")]
    pub(super) member: Vec<Change>,
    /// Replay a trace of when machines joined and failed, with at most --nodes at a time. spot is built in.
    /// See `harness docs networks`.
    #[arg(long, value_name = "spot|FILE", conflicts_with_all = ["fault", "member"], help_heading = "Faults")]
    pub(super) availability: Option<String>,
    /// Replay the trace this many times as fast [default: 1].
    #[arg(long, value_name = "FACTOR", requires = "availability", help_heading = "Faults")]
    pub(super) availability_speed: Option<f64>,

    /// Resume a run that used --durability disk. Only --fault, --store, --out, --json and --quiet may differ.
    #[arg(long, value_name = "RESULTS_DIR", help_heading = "Run")]
    pub(crate) resume: Option<PathBuf>,
    /// Repeat the run of this manifest.json. Only --seed, --network, --store, --out, --json and --quiet may differ.
    #[arg(long, value_name = "FILE", conflicts_with = "resume", help_heading = "Run")]
    pub(crate) plan: Option<PathBuf>,
    /// Use the programs, hosts and files that --plan or --resume names.
    #[arg(long, help_heading = "Run")]
    pub(crate) trust: bool,

    /// The folder at which the workload's relative paths start.
    #[arg(skip)]
    pub(super) folder: PathBuf,
    /// What [`with_hosts`](Self::with_hosts) left out of the input files.
    #[arg(skip)]
    pub warnings: Vec<String>,
}

impl RunArgs {
    /// Returns the options of a new run on `cluster`, without faults or membership changes.
    pub(super) fn without_faults(cluster: ClusterArgs, durability: DurabilityArg) -> Self {
        Self {
            workload: WorkloadArgs::default(),
            cluster,
            durability: Some(durability),
            fault: Vec::new(),
            member: Vec::new(),
            availability: None,
            availability_speed: None,
            resume: None,
            plan: None,
            trust: false,
            folder: PathBuf::new(),
            warnings: Vec::new(),
        }
    }
}

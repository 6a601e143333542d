//! The contents of a run's manifest.json: the plan, the machine, the program version and the outcome.

use std::path::PathBuf;

use node::board::Board;
use node::clock;
use replication::NodeId;
use schema::exit::Exit;
use schema::plan::{Inputs, PlacementKind, Resolved, Trial};
use schema::results::LAYOUT;
use serde::{Deserialize, Serialize};

use crate::data::Dataset;
use crate::host::machine::{Machine, Program};
use crate::place::HostRecord;

/// How a run ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The run has not ended, or its controller was killed.
    #[default]
    Running,
    /// Every round is acknowledged, and every living node has the final checkpoint.
    Completed,
    /// The run could not continue, or a fault could not be injected.
    Failed,
    /// Too few nodes are alive to acknowledge a write.
    NoMajority,
    /// SIGINT.
    Interrupted,
    /// SIGTERM.
    Terminated,
}

impl Outcome {
    #[must_use]
    pub const fn exit(self) -> Exit {
        match self {
            Self::Completed => Exit::Success,
            Self::NoMajority => Exit::NoMajority,
            Self::Interrupted => Exit::Interrupted,
            Self::Terminated => Exit::Terminated,
            Self::Failed | Self::Running => Exit::Failed,
        }
    }
}

/// The timeouts and intervals of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timers {
    /// Lower bound of the failure detection timeout: a node suspects the aggregator after at least this long
    /// without contact. This is the value that the backend really uses.
    pub detection_lo_ns: u64,
    /// Upper bound of the failure detection timeout: a node suspects the aggregator after at most this long
    /// without contact.
    pub detection_hi_ns: u64,
    /// Interval of heartbeats or gossip.
    pub heartbeat_ns: u64,
    /// After this time a round continues without the missing results.
    pub round_deadline_ns: u64,
    /// The run fails if a node is not ready within this time.
    pub start_timeout_ns: u64,
    /// The run fails if the job makes no progress for this long.
    pub stall_timeout_ns: u64,
    /// The run fails if a live node lacks the final checkpoint this long after the last round.
    pub settle_timeout_ns: u64,
}

/// The offset of a node's clock from the controller's, measured by one probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffset {
    pub node: replication::NodeId,
    /// The node's CLOCK_MONOTONIC_RAW minus the controller's.
    pub offset_ns: i64,
    /// Half of the probe's round-trip time, which bounds the error of the offset.
    pub uncertainty_ns: u64,
}

/// The kind of results in a folder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    #[default]
    Run,
    /// Repeated elections.
    Election,
}

/// The version fields of a manifest.json. Every manifest has them, so they can be checked before the rest is
/// parsed.
#[derive(Debug, Deserialize)]
pub struct Versions {
    /// The kind of results in the folder, such as those of an election benchmark. `None` for an ordinary run.
    pub kind: Option<String>,
    layout: u32,
    program: ProgramVersion,
}

#[derive(Debug, Deserialize)]
struct ProgramVersion {
    version: String,
}

impl Versions {
    /// Checks that this version of the program wrote the manifest.
    ///
    /// # Errors
    /// A message that names both versions.
    pub fn check(&self) -> Result<(), String> {
        let Self { layout, program: ProgramVersion { version }, .. } = self;
        let this = env!("CARGO_PKG_VERSION");
        if *layout == LAYOUT && version == this {
            return Ok(());
        }
        Err(format!(
            "version {version} wrote it, in layout {layout}; this is version {this} with layout {LAYOUT}"
        ))
    }
}

/// Contents of manifest.json.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub kind: Kind,
    /// Version of the results folder's layout; see [`LAYOUT`].
    pub layout: u32,
    pub outcome: Outcome,
    /// The outcome in a sentence.
    pub message: String,
    /// Exit code of the controller; none while it runs.
    pub exit_code: Option<u8>,
    /// The command line, as it was given.
    pub command: String,
    /// A command that repeats this run, with every option and the seed spelled out. `None` for a simulation that its
    /// program cannot repeat.
    pub repeat: Option<String>,
    /// The results folder of the run that this one resumes.
    pub resumed_from: Option<PathBuf>,
    /// The last round that earlier runs finished, or 0.
    pub rounds_before: u64,
    /// The seed from which all random choices of the run are derived.
    pub seed: u64,
    /// What the files of `--data` are on this machine. Other hosts have their own entries in `hosts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataset: Option<Dataset>,
    /// Start in UTC, RFC 3339.
    pub started_utc: String,
    /// Start of the run on the controller's CLOCK_MONOTONIC_RAW.
    pub started_ns: u64,
    /// End in UTC, RFC 3339; none while it runs.
    pub ended_utc: Option<String>,
    /// End of the run on the controller's CLOCK_MONOTONIC_RAW; `None` while the run is in progress.
    pub ended_ns: Option<u64>,
    pub timers: Timers,
    pub clocks: Vec<ClockOffset>,
    pub program: Program,
    /// The remote hosts that nodes ran on.
    pub hosts: Vec<HostRecord>,
    pub machine: Machine,
    /// The effective options, with the digests of the input files. Empty in the results of version 0.1.0.
    #[serde(default)]
    pub resolved: Resolved,
    /// The full description of the run, which is sufficient to repeat or resume it.
    #[serde(flatten)]
    pub trial: Trial,
}

impl Manifest {
    /// Records the hardware status of the host of `node`. Returns a warning the first time that the host
    /// reports CPU throttling.
    pub fn board(&mut self, node: NodeId, board: Board, throttled: bool) -> Option<String> {
        let host = self.hosts.iter_mut().find(|host| host.node == node)?;
        let problem =
            if board.lacks_throttling_flags() { "does not report throttling" } else { "is throttling" };
        let news = (throttled && !host.throttled)
            .then(|| format!("{} (node {node}) {problem}: its timings are unreliable", host.name));
        host.throttled |= throttled;
        host.after = Some(board);
        news
    }

    #[must_use]
    pub fn starting(trial: &Trial, timers: Timers, command: String) -> Self {
        let program = Program::this();
        Self {
            resolved: Resolved::with_digests(trial, &mut Inputs::default()),
            kind: if trial.plan.is_idle() { Kind::Election } else { Kind::Run },
            layout: LAYOUT,
            outcome: Outcome::Running,
            message: "the run has not ended, or its controller was killed".into(),
            exit_code: None,
            command,
            repeat: repeat_command(trial, &program),
            resumed_from: None,
            rounds_before: 0,
            seed: trial.plan.seed(),
            dataset: None,
            started_utc: clock::utc_rfc3339(clock::utc_now()),
            started_ns: clock::monotonic_ns(),
            ended_utc: None,
            ended_ns: None,
            timers,
            clocks: Vec::new(),
            program,
            hosts: Vec::new(),
            machine: Machine::this(),
            trial: trial.clone(),
        }
    }

    pub fn ended(&mut self, outcome: Outcome, message: String, exit_code: u8) {
        self.outcome = outcome;
        self.message = message;
        self.exit_code = Some(exit_code);
        self.ended_utc = Some(clock::utc_rfc3339(clock::utc_now()));
        self.ended_ns = Some(clock::monotonic_ns());
    }
}

/// A simulation promises identical results, which only some builds can keep.
fn repeat_command(trial: &Trial, program: &Program) -> Option<String> {
    let is_simulated = trial.plan.placement == PlacementKind::Simulated;
    (!is_simulated || program.repeats_simulations == Some(true)).then(|| trial.command())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::record) fn manifest() -> Manifest {
        let plan = schema::example::plan(3);
        let faults = vec!["kill@aggregator,round:2".parse().unwrap()];
        let durability = schema::plan::Durability::Memory;
        let changes = Vec::new();
        let out = "out".into();
        let trial = Trial { plan, durability, faults, changes, inventory: None, out };
        Manifest::starting(&trial, Timers::default(), "harness run".into())
    }

    #[test]
    fn a_simulation_has_no_repeating_command_if_its_build_cannot_repeat_it() {
        let mut trial = manifest().trial;
        for (placement, repeats_simulations, has_command) in [
            (PlacementKind::Simulated, true, true),
            (PlacementKind::Simulated, false, false),
            (PlacementKind::Process, false, true),
        ] {
            trial.plan.placement = placement;
            let program = Program { repeats_simulations: Some(repeats_simulations), ..Program::default() };
            assert_eq!(repeat_command(&trial, &program).is_some(), has_command, "{placement:?}");
        }
    }

    #[test]
    fn a_manifest_is_read_back_as_written() {
        let mut manifest = manifest();
        assert_eq!(
            (manifest.seed, manifest.trial.faults[0].to_string().as_str()),
            (7, "kill@aggregator,round:2")
        );
        manifest.ended(Outcome::NoMajority, "5 of 10".into(), 3);
        let text = serde_json::to_string_pretty(&manifest).unwrap();
        assert!(text.contains("\"no_majority\""));
        assert_eq!(serde_json::from_str::<Manifest>(&text).unwrap(), manifest);
    }
}

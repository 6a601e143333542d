//! One run: starts the nodes, monitors them, injects faults, shuts them down and records the results.
//!
//! ```text
//!   Controller      starts, monitors and stops nodes, injects and repairs faults, records events
//!      ^
//!   Workload        decides when the run is over, builds its summary, writes its own tables
//!                   (implementations are in `workload`)
//! ```
//!
//! The controller bases its decisions on the nodes' reports, which [`cluster`](crate::cluster) collects, and
//! on [`Timeouts`]. It starts and signals nodes through a [`Placement`], so it does not need to know where
//! they run.

mod active;
mod clocks;
mod conclude;
mod inject;
pub(crate) mod launch;
mod leaderless;
mod members;
mod puts;
mod quorum;
mod restart;
#[cfg(test)]
mod tests;
mod timeline;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{self, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, bail};
use node::board::Board;
use node::clock;
use node::control::controller_end::{Incoming, Links};
use node::control::{
    Captured, Entry, FromNode, Impair, Lifecycle, NodeEvent, Signal, Start, ToNode, VERSION,
};
use replication::NodeId;
use replication::event::StoreEvent;
use replication::protocol::Shortfall;
use schema::identity::{self, Identity, Issue};
use schema::plan::{PlacementKind, Trial};
use schema::results::{MODEL, QuorumLoss};
use schema::units::{nanoseconds, show_ns};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};
use transport::identity::CLIENT;

use self::clocks::ClockBook;
use self::leaderless::LeaderlessSpans;
use self::timeline::Timeline;
pub(crate) use self::timeouts::Awake;
pub use self::timeouts::Timeouts;
use crate::cluster::{Cluster, list};
use crate::host::machine::Machine;
use crate::place::Placement;
use crate::progress::Progress;
use crate::record::{
    AnySummary, CaptureBook, ControllerEvent, Failovers, Manifest, Outcome, OwnerGuard, Recorder, RunSummary,
    make_folder,
};
use crate::store::disk::{self, Folder};
use crate::store::volume::Volume;

/// How often the controller checks its timeouts.
const TICK: Duration = Duration::from_millis(100);
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// After a node's output stream ends, the controller waits up to `REAP_TIMEOUT` for its process to exit, and
/// checks every `REAP_INTERVAL`.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);
const REAP_INTERVAL: Duration = Duration::from_millis(1);

/// A signal that ends the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// SIGINT.
    Interrupt,
    /// SIGTERM.
    Terminate,
}

impl Stop {
    /// Returns the outcome of a run that this signal has stopped.
    #[must_use]
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Interrupt => Outcome::Interrupted,
            Self::Terminate => Outcome::Terminated,
        }
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Interrupt => "SIGINT",
            Self::Terminate => "SIGTERM",
        })
    }
}

/// Everything a run needs, validated.
#[derive(Debug)]
pub struct Setup {
    pub trial: Trial,
    /// The results folder of the run that this one resumes.
    pub resumed_from: Option<PathBuf>,
    /// The last round that earlier runs finished, or 0.
    pub rounds_before: u64,
    /// The command line, as it was given.
    pub command: String,
    /// Creates the nodes' credentials.
    pub issue: Issue,
    pub timeouts: Timeouts,
}

impl Setup {
    /// Creates the setup of a new run. `command` is its command line.
    #[must_use]
    pub fn new(trial: Trial, command: String) -> Self {
        let timeouts = Timeouts::of(&trial.plan);
        let simulated = trial.plan.placement == PlacementKind::Simulated;
        Self {
            trial,
            resumed_from: None,
            rounds_before: 0,
            command,
            issue: if simulated { identity::none } else { identity::issue },
            timeouts,
        }
    }
}

/// The workload-specific part of a run.
pub trait Workload {
    /// The contents of summary.json.
    type Summary: AnySummary + Serialize + AsMut<RunSummary>;

    /// Starts the nodes and monitors them until the run is over.
    ///
    /// # Errors
    /// If the run cannot continue.
    fn follow(&mut self, run: &mut Controller) -> impl Future<Output = anyhow::Result<Ending>>;

    /// Builds the summary. Called while the nodes are still running.
    fn summary(&mut self, run: &Controller, ending: &Ending) -> Self::Summary;

    /// Adds the figures from the nodes' final statuses, and writes the workload's own tables.
    ///
    /// # Errors
    /// If something cannot be written.
    fn finish(&mut self, run: &Controller, summary: &mut Self::Summary) -> anyhow::Result<()>;
}

/// Why a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    Completed,
    /// Too few nodes are alive for anything more to be acknowledged.
    TooFewNodes(Shortfall),
    Failed(String),
    /// The user stopped the run with a signal.
    Stopped(Stop),
}

/// The result of one controller step.
#[derive(Debug)]
pub enum Step {
    Stop(Stop),
    /// A node event, which the controller has already processed.
    Event {
        node: NodeId,
        /// When the event happened, on the controller's clock.
        at_ns: u64,
        event: Box<NodeEvent>,
    },
    /// Nothing happened that the workload has to react to.
    Nothing,
}

/// Runs `workload` on the controller `run` until it ends, and writes the results.
///
/// # Errors
/// If the manifest cannot be written. A failed run is reported in the summary, not as an error.
pub async fn carry_out<W: Workload>(mut run: Controller, mut workload: W) -> anyhow::Result<W::Summary> {
    let ending = workload.follow(&mut run).await;
    let ending = ending.unwrap_or_else(|error| Ending::Failed(format!("{error:#}")));
    run.conclude(workload, ending).await
}

/// Creates the results folder of a trial, and opens its stores. The first manifest can then name
/// the stores, so a run that is killed at any later point can be resumed.
fn open_folders(trial: &mut Trial) -> anyhow::Result<(PathBuf, Option<Folder>)> {
    let dir = make_folder(&trial.out, clock::utc_of_names(), &Machine::this().host)?;
    match disk::open_stores(trial, &dir) {
        Ok(folder) => Ok((dir, folder)),
        Err(refused) => {
            // Remove the results folder again, which is still empty.
            let _ = fs::remove_dir(&dir);
            Err(refused)
        }
    }
}

/// Returns whether the trial trains a model that the nodes can write to this machine's disk.
fn learns_here(trial: &Trial) -> bool {
    let here = matches!(trial.plan.placement, PlacementKind::Process | PlacementKind::Netns);
    here && trial.plan.workload.settings().learns_model(trial)
}

/// Controls the nodes of a run and tracks their state.
#[derive(Debug)]
pub struct Controller {
    pub(crate) trial: Trial,
    identities: BTreeMap<NodeId, Identity>,
    pub(crate) timeouts: Timeouts,
    pub(crate) manifest: Manifest,
    pub(crate) recorder: Recorder,
    pub(crate) progress: Progress,
    pub(crate) placement: Box<dyn Placement>,
    /// The locked store folder. The lock is held until all nodes have exited.
    folder: Option<Folder>,
    /// The file system of each node's store, if the run has a `power-cycle`.
    volumes: BTreeMap<NodeId, Volume>,
    /// Nodes that a `power-cycle` has struck, until they restart.
    unpowered: BTreeSet<NodeId>,
    /// The output file for the trained model.
    model: Option<PathBuf>,
    stops: mpsc::Receiver<Stop>,
    ticks: Interval,
    links: Links,
    pub(crate) cluster: Cluster,
    pub(crate) timeline: Timeline,
    pub(crate) leaderless: LeaderlessSpans,
    /// Nodes whose current process has sent `Hello`, the first message of the control protocol.
    introduced: BTreeSet<NodeId>,
    /// Nodes whose stream has ended, with the deadline for their process to exit.
    reaping: BTreeMap<NodeId, Instant>,
    /// When killed nodes are started again.
    restarting: BTreeMap<NodeId, Instant>,
    /// Killed nodes whose store is deleted before they start again.
    to_wipe: BTreeSet<NodeId>,
    /// How each node entered the cluster, except for the initial members.
    entries: BTreeMap<NodeId, Entry>,
    /// When to start replacements for killed nodes that lost their state.
    pub(crate) replacing: BTreeMap<NodeId, Instant>,
    /// Unused node ids, for nodes that replace a node that lost its state.
    spares: VecDeque<NodeId>,
    /// Nodes that were killed by a fault.
    affected: BTreeSet<NodeId>,
    /// Power-off commands in progress.
    power_cuts: JoinSet<inject::Cut>,
    faults_injected: u64,
    /// The step that took the quorum, for as long as the cluster has none.
    pub(crate) quorum_loss: Option<QuorumLoss>,
    /// How many nodes have left the cluster on request.
    leavers: u64,
    /// The nodes that were asked to leave, and have not reported the outcome.
    leaving: BTreeSet<NodeId>,
    clocks: ClockBook,
    pub(crate) requests: u64,
    captures: CaptureBook,
    pub(crate) failovers: Failovers,
    started: Instant,
    /// When nodes were last asked for their status.
    asked: Instant,
    /// The time of the last fault before which the nodes were asked for their status.
    asked_before_ns: Option<u64>,
    /// How long it took until all nodes were ready.
    pub(crate) start_ns: Option<u64>,
    /// Set once nodes were asked to finish, so their exits are expected.
    ending: bool,
    /// Dropped last, when the nodes have exited and their volumes are unmounted.
    _owner: OwnerGuard,
}

impl Controller {
    /// Prepares the credentials, the results folder and the stores. Starts no nodes.
    ///
    /// # Errors
    /// If any of them cannot be created.
    pub fn prepare(
        setup: Setup,
        placement: Box<dyn Placement>,
        progress: Progress,
        stops: mpsc::Receiver<Stop>,
    ) -> anyhow::Result<Self> {
        let Setup { mut trial, resumed_from, rounds_before, command, issue, timeouts } = setup;
        let mut all_nodes = trial.plan.nodes();
        all_nodes.extend(trial.plan.workload.settings().learning_plane().clients.then_some(CLIENT));
        all_nodes.extend(schema::identity::trainers_of(&trial.plan));
        let identities = issue(&all_nodes).context("cannot create the nodes' credentials")?;

        let (dir, folder) = open_folders(&mut trial)?;
        let owner = OwnerGuard(dir.clone());
        let volumes = disk::mount_volumes(&trial)?;
        let model = learns_here(&trial).then(|| path::absolute(dir.join(MODEL)));

        let mut manifest = Manifest::starting(&trial, timeouts.timers(&trial.plan), command);
        manifest.resumed_from = resumed_from;
        manifest.rounds_before = rounds_before;
        manifest.hosts = placement.hosts();
        if let Some(folder) = &folder {
            manifest.trial.plan.disk = Some(folder.relative_to(&dir));
        }
        let recorder = Recorder::create_in(&dir, &manifest)?;
        progress.note(&format!("results go to {}", dir.display()));
        if let Some(folder) = &folder {
            progress.note(&format!("stores are in {}", folder.disk().dir.display()));
        }

        let mut cluster = Cluster::new(&trial.plan.initial_members());
        cluster.rounds_before = rounds_before;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let plan = &trial.plan;
        Ok(Self {
            cluster,
            timeline: Timeline::of(&trial),
            entries: BTreeMap::new(),
            replacing: BTreeMap::new(),
            spares: plan.spare_nodes().into(),
            links: Links::default(),
            leaderless: LeaderlessSpans::default(),
            introduced: BTreeSet::new(),
            reaping: BTreeMap::new(),
            restarting: BTreeMap::new(),
            to_wipe: BTreeSet::new(),
            affected: BTreeSet::new(),
            power_cuts: JoinSet::new(),
            faults_injected: 0,
            quorum_loss: None,
            leavers: 0,
            leaving: BTreeSet::new(),
            clocks: ClockBook::default(),
            requests: 0,
            captures: CaptureBook::default(),
            failovers: Failovers::default(),
            started: Instant::now(),
            asked: Instant::now(),
            asked_before_ns: None,
            start_ns: None,
            ending: false,
            _owner: owner,
            trial,
            identities,
            timeouts,
            manifest,
            recorder,
            folder,
            volumes,
            unpowered: BTreeSet::new(),
            model: model.transpose()?,
            progress,
            placement,
            stops,
            ticks,
        })
    }

    pub(crate) fn identity(&self, node: NodeId) -> anyhow::Result<Identity> {
        self.identities
            .get(&node)
            .cloned()
            .with_context(|| format!("there are no credentials for node {node}"))
    }

    /// Describes the expected duration of the run. Returns an empty string if it cannot be estimated: for
    /// remote hosts, simulations, services that run until stopped, and resumed runs.
    fn expected(&self) -> String {
        let plan = &self.trial.plan;
        let here = matches!(plan.placement, PlacementKind::Process | PlacementKind::Netns);
        let ends = plan.service().is_none_or(|service| service.load.clients > 0);
        if !here || !ends || self.manifest.resumed_from.is_some() {
            return String::new();
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        match self.trial.estimate_ns(cores).div_ceil(1_000_000_000) {
            seconds @ 0..120 => format!("; about {seconds} s in all"),
            seconds => format!("; about {} min in all", seconds.div_ceil(60)),
        }
    }

    /// Starts the initial members.
    pub(crate) fn start_nodes(&mut self) -> anyhow::Result<()> {
        if let Some(folder) = &self.folder {
            folder.make_stores(&self.trial.plan)?;
        }
        let nodes = self.trial.plan.initial_members();
        self.progress.note(&self.trial.plan.describe_server());
        let count = nodes.len();
        let seed = self.manifest.seed;
        let takes = self.expected();
        self.progress.note(&format!("starting {count} nodes, seed {seed}{takes}"));
        for node in nodes {
            self.launch(node, 1)?;
        }
        Ok(())
    }

    /// Starts a node, for the first time or again.
    fn launch(&mut self, node: NodeId, incarnation: u32) -> anyhow::Result<()> {
        let pipes = self.placement.start(node, &self.recorder.node_log(node))?;
        self.recorder.controller_event(&ControllerEvent::NodeStarted { target: node, incarnation })?;
        self.links.add(node, pipes);
        Ok(())
    }

    /// Waits for the next message, timer or signal and handles it. Cancel safe.
    ///
    /// # Errors
    /// If the run cannot continue.
    pub(crate) async fn step(&mut self) -> anyhow::Result<Step> {
        self.reap()?;
        self.restart_due_nodes()?;
        let next_ns = self.timeline.next_ns().filter(|_| !self.cluster.is_over());
        let status_ns = next_ns.and_then(|due_ns| self.status_due_ns(due_ns));
        tokio::select! {
            biased;
            Some(stop) = self.stops.recv() => return Ok(Step::Stop(stop)),
            _ = self.ticks.tick() => self.tick()?,
            () = inject::until(next_ns) => {
                let actions = self.timeline.advance(clock::monotonic_ns());
                self.carry_out(actions)?;
            }
            () = inject::until(status_ns) => {
                self.asked_before_ns = next_ns;
                self.ask_all();
            }
            Some(cut) = self.power_cuts.join_next() => self.power_is_cut(cut?)?,
            Some((node, incoming)) = self.links.next() => return self.take(node, incoming),
            () = sleep(REAP_INTERVAL), if !self.reaping.is_empty() => {}
        }
        Ok(Step::Nothing)
    }

    fn take(&mut self, node: NodeId, incoming: Incoming) -> anyhow::Result<Step> {
        match incoming {
            Incoming::Message(FromNode::Hello { version, pid }) => {
                tracing::debug!("node {node} is process {pid}");
                self.greet(node, version)?;
            }
            Incoming::Message(FromNode::Event { at_ns: node_ns, event }) => {
                let at_ns = self.on_controller_clock(node, node_ns);
                self.event(node, at_ns, node_ns, &event)?;
                return Ok(Step::Event { node, at_ns, event: Box::new(event) });
            }
            Incoming::Message(FromNode::Status(status)) => self.cluster.status(node, *status),
            Incoming::Message(FromNode::Clock { request_id, at_ns }) => {
                self.clock(node, request_id, at_ns)?
            }
            Incoming::Message(FromNode::Capture(mut captured)) => {
                let interval = &mut captured.interval;
                interval.from_ns = self.on_controller_clock(node, interval.from_ns);
                interval.until_ns = self.on_controller_clock(node, interval.until_ns);
                self.captured(node, &captured)?;
            }
            Incoming::Message(FromNode::Signalled { signal, at_ns }) => {
                let at_ns = self.on_controller_clock(node, at_ns);
                tracing::debug!("node {node} was sent {signal:?}");
                if signal != Signal::Continue {
                    self.failovers.reached(at_ns, node);
                }
                if signal == Signal::Kill {
                    self.leaderless.reached(at_ns, node);
                }
            }
            Incoming::Message(FromNode::Board { board, throttled }) => self.board(node, *board, throttled),
            Incoming::Unreadable(reason) => {
                self.progress.warn(&format!("node {node} sent an invalid message: {reason}"));
                self.recorder.controller_event(&ControllerEvent::UnreadableLine { target: node, reason })?;
            }
            Incoming::Gone => {
                self.links.close(node);
                self.reaping.insert(node, Instant::now() + REAP_TIMEOUT);
                self.reap()?;
            }
        }
        Ok(Step::Nothing)
    }

    fn greet(&mut self, node: NodeId, version: u32) -> anyhow::Result<()> {
        if version != VERSION {
            bail!("node {node} speaks version {version} of the control protocol, not {VERSION}");
        }
        if !self.introduced.insert(node) {
            bail!("node {node} introduced itself twice");
        }
        if self.placement.shares_clock() {
            // Send the clock probe before the start command, because a starting node is too busy to respond
            // promptly.
            self.probe_clock(node);
            self.order_start(node)
        } else {
            self.compare_clock_first(node);
            Ok(())
        }
    }

    /// Sends the start command to a node that has sent `Hello`, followed by any network faults that are
    /// already active.
    fn order_start(&mut self, node: NodeId) -> anyhow::Result<()> {
        let start = Start {
            version: VERSION,
            node,
            plan: self.plan_for(node),
            identity: self.identity(node)?,
            peers: self.peers(),
            entry: self.entry(node),
            bootstrap: Default::default(),
            model: self.model.clone(),
        };
        self.links.send(node, ToNode::Start(Box::new(start)));

        let impair = self.timeline.impairment(node);
        // The simulated network remembers the faults of a node's last incarnation, which may have ended since.
        if impair != Impair::default() || self.has_injected() {
            self.links.send(node, ToNode::Impair(impair));
        }
        Ok(())
    }

    fn board(&mut self, node: NodeId, board: Board, throttled: bool) {
        if let Some(throttles) = self.manifest.board(node, board, throttled) {
            self.progress.warn(&throttles);
        }
    }

    fn captured(&mut self, node: NodeId, captured: &Captured) -> anyhow::Result<()> {
        self.recorder.captured(node, captured)?;
        if let Some(failure) = &captured.interval.failure {
            self.progress.warn(&format!("the capture of node {node} ended: {failure}"));
        }
        self.captures.captured(node, captured);
        Ok(())
    }

    /// Records an event of `node`, updates the controller's view of the cluster, and injects any faults that
    /// the event triggers. `at_ns` is the event's time on the controller's clock, and `node_ns` its time on
    /// the reporting node's clock.
    fn event(&mut self, node: NodeId, at_ns: u64, node_ns: u64, event: &NodeEvent) -> anyhow::Result<()> {
        self.recorder.node_event(node, at_ns, node_ns, event)?;
        let aggregator = self.cluster.aggregator;
        self.cluster.observe(node, event);
        self.failovers.observe(at_ns, node, event);
        match event {
            NodeEvent::Federated(event) => self.leaderless.observe(at_ns, event),
            NodeEvent::Store(StoreEvent::TransferringLeadership { epoch, .. }) => {
                self.leaderless.transfers_leadership(at_ns, *epoch);
            }
            NodeEvent::Store(StoreEvent::LeadershipTransferFailed { epoch, .. }) => {
                self.leaderless.keeps_leadership(*epoch);
            }
            NodeEvent::Node(Lifecycle::Left) => self.left(node)?,
            NodeEvent::Node(Lifecycle::LeaveFailed { reason }) => self.stays(node, reason),
            _ => {}
        }

        self.note_if_ready()?;
        self.progress.event(node, event, &self.cluster, aggregator);
        // No faults are injected after the job is over.
        if !(self.cluster.completed || self.cluster.is_over()) {
            let actions = self.timeline.observe(clock::monotonic_ns(), node, event);
            self.carry_out(actions)?;
        }
        Ok(())
    }

    /// Records the time at which all live nodes are ready, unless the run is already over.
    fn note_if_ready(&mut self) -> anyhow::Result<()> {
        if self.start_ns.is_some() || self.cluster.is_over() || !self.cluster.starting().is_empty() {
            return Ok(());
        }
        // A power cut is to strike the job's writes, and not the installation of a store.
        let mut powered = self.volumes.iter().filter(|(node, _)| !self.unpowered.contains(node));
        powered.try_for_each(|(_, volume)| volume.flush())?;

        let start_ns = nanoseconds(self.started.elapsed());
        self.start_ns = Some(start_ns);
        if self.trial.plan.service().is_none() {
            self.timeline.begin_load(clock::monotonic_ns());
        }
        self.progress.note(&format!("all nodes are ready after {}", show_ns(start_ns)));
        self.recorder.controller_event(&ControllerEvent::AllReady { start_ns })
    }

    /// Marks nodes as gone once both their stream and their process have ended. Kills a process that outlives
    /// its stream for too long.
    fn reap(&mut self) -> anyhow::Result<()> {
        for (node, deadline) in self.reaping.clone() {
            let how = match self.placement.ended(node) {
                Some(how) => how,
                None if Instant::now() < deadline => continue,
                None => {
                    self.placement.kill(node)?;
                    "closed its control stream; killed".into()
                }
            };
            self.reaping.remove(&node);
            self.gone(node, how)?;
        }
        Ok(())
    }

    fn gone(&mut self, node: NodeId, how: String) -> anyhow::Result<()> {
        let expected = self.ending || self.affected.contains(&node) || self.cluster.has_departed(node);
        self.timeline.died(node);
        self.failovers.gone(node);
        if self.restarting.contains_key(&node) && !self.ending {
            self.cluster.record_pending_restart(node, how.clone());
        } else {
            self.cluster.gone(node, how.clone(), expected);
        }
        if !expected {
            self.check_quorum(&[node]);
            let reason =
                self.cluster.failure_of(node).map(|reason| format!(" ({reason})")).unwrap_or_default();
            self.progress.warn(&format!("node {node} exited unexpectedly: {how}{reason}"));
        }

        self.recorder.controller_event(&ControllerEvent::NodeGone { target: node, how, expected })?;
        if self.cluster.has_departed(node) && !self.ending {
            self.send_members(None);
        }
        // The node may have been the last one that was still starting. If its exit was expected, the cluster
        // is ready now. An unexpected exit must fail the startup instead.
        if expected && !self.ending {
            self.note_if_ready()?;
        }
        Ok(())
    }

    fn tick(&mut self) -> anyhow::Result<()> {
        self.take_captures()?;
        self.replace()?;
        if !self.placement.shares_clock() {
            self.compare_clocks();
        }
        if self.quorum_loss.is_some() {
            self.check_quorum(&[]);
        }
        self.progress.update(&self.cluster);
        // No periodic status requests in election runs, because they could delay an election.
        let due = !self.trial.plan.is_idle() && self.asked.elapsed() >= STATUS_INTERVAL;
        if self.cluster.completed || due {
            self.ask_all();
        }
        Ok(())
    }

    /// Records the new packet counts from the captures that the placement runs.
    fn take_captures(&mut self) -> anyhow::Result<()> {
        let captured = self.placement.captured();
        captured.iter().try_for_each(|(node, captured)| self.captured(*node, captured))
    }

    /// Queues a command. Returns false if the node is gone or not reading.
    pub(crate) fn send(&self, node: NodeId, order: ToNode) -> bool {
        self.links.send(node, order)
    }

    /// Requests every node's status.
    pub(crate) fn ask_all(&mut self) {
        self.asked = Instant::now();
        self.requests += 1;
        for node in self.cluster.running().into_iter().filter(|node| !self.timeline.is_stopped(*node)) {
            self.links.send(node, ToNode::Status { request_id: self.requests });
        }
    }

    /// Returns why startup has failed, or `None` if all nodes are ready or may still become ready.
    pub(crate) fn start_failure(&self) -> Option<String> {
        if self.start_ns.is_some() {
            return None;
        }
        if let Some((node, view)) = self.cluster.unexpectedly_gone().first() {
            let why = view.failure.clone().unwrap_or_else(|| view.state());
            let log = self.recorder.node_log(*node);
            return Some(format!("node {node} exited during startup: {why}; see {}", log.display()));
        }
        (self.started.elapsed() > self.timeouts.start).then(|| {
            let waiting = list(&self.cluster.starting());
            let timeout = show_ns(nanoseconds(self.timeouts.start));
            format!("{waiting} not ready after {timeout}{}", self.cluster.describe())
        })
    }
}

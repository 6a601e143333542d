//! One run: starts the nodes, monitors them, injects faults, shuts them down and records the results.
//!
//! ```text
//!   Controller      starts, monitors and stops nodes, injects and repairs faults, records events
//!      ^
//!   Workload        decides when the run is over, builds its summary, writes its own tables
//!                   (implementations are in `workload`)
//! ```
//!
//! Its state is in parts, most of which do no I/O:
//!
//! ```text
//!   timeline       which faults are due and active       incarnations   which processes may exit or restart
//!   roster         who joins, leaves and replaces whom   stores         the stores on disk, and their power
//!   requests       when the nodes are asked              clocks         the offsets of their clocks
//! ```
//!
//! `messages`, `inject`, `members`, `restart` and `conclude` carry out what follows from them.
//!
//! The controller bases its decisions on the nodes' reports, which [`cluster`](crate::cluster) collects, and
//! on [`Timeouts`]. It starts and signals nodes through a [`Placement`], so it does not need to know where
//! they run.

mod active;
mod clocks;
mod conclude;
mod incarnations;
mod inject;
pub(crate) mod launch;
mod leaderless;
mod members;
mod messages;
mod puts;
mod quorum;
mod requests;
mod restart;
mod roster;
mod setup;
mod stores;
#[cfg(test)]
mod tests;
mod timeline;
mod timeouts;
mod workload;

use std::collections::BTreeMap;
use std::fs;
use std::path::{self, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use node::clock;
use node::control::ToNode;
use node::control::controller_end::Links;
use replication::NodeId;
use schema::identity::Identity;
use schema::plan::{PlacementKind, Trial};
use schema::results::{MODEL, QuorumLoss};
use schema::units::{nanoseconds, show_ns};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};
use transport::identity::CLIENT;

use self::clocks::ClockBook;
use self::incarnations::Incarnations;
use self::leaderless::LeaderlessSpans;
use self::requests::Requests;
use self::roster::Roster;
pub use self::setup::Setup;
use self::stores::Stores;
use self::timeline::Timeline;
pub(crate) use self::timeouts::Awake;
pub use self::timeouts::Timeouts;
pub use self::workload::{Ending, Step, Stop, Workload, carry_out};
use crate::cluster::{Cluster, list};
use crate::host::machine::Machine;
use crate::place::Placement;
use crate::progress::Progress;
use crate::record::{CaptureBook, ControllerEvent, Failovers, Manifest, OwnerGuard, Recorder, make_folder};
use crate::store::disk::{self, Folder};

/// How often the controller checks its timeouts.
const TICK: Duration = Duration::from_millis(100);
/// How often the controller checks whether a process has exited, after its output stream has ended.
const REAP_INTERVAL: Duration = Duration::from_millis(1);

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
    stores: Stores,
    /// The output file for the trained model.
    model: Option<PathBuf>,
    /// The folder in which nodes leave models for their evaluation.
    pub(crate) spool: Option<PathBuf>,
    /// The text of the file of `--client`.
    pub(crate) client_source: Option<String>,
    stops: mpsc::Receiver<Stop>,
    ticks: Interval,
    links: Links,
    pub(crate) cluster: Cluster,
    pub(crate) timeline: Timeline,
    pub(crate) leaderless: LeaderlessSpans,
    incarnations: Incarnations,
    roster: Roster,
    /// Power-off commands in progress.
    power_cuts: JoinSet<inject::Cut>,
    faults_injected: u64,
    /// The step that took the quorum, for as long as the cluster has none.
    pub(crate) quorum_loss: Option<QuorumLoss>,
    clocks: ClockBook,
    pub(crate) requests: Requests,
    captures: CaptureBook,
    pub(crate) failovers: Failovers,
    started: Instant,
    /// How long it took until all nodes were ready.
    pub(crate) start_ns: Option<u64>,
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
        let Setup { mut trial, resumed_from, rounds_before, dataset, command, issue, timeouts, clients: _ } =
            setup;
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
        manifest.dataset = dataset;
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

        Ok(Self {
            cluster,
            timeline: Timeline::of(&trial),
            roster: Roster::new(trial.plan.spare_nodes()),
            links: Links::default(),
            leaderless: LeaderlessSpans::default(),
            incarnations: Incarnations::default(),
            power_cuts: JoinSet::new(),
            faults_injected: 0,
            quorum_loss: None,
            clocks: ClockBook::default(),
            requests: Requests::new(Instant::now()),
            captures: CaptureBook::default(),
            failovers: Failovers::default(),
            started: Instant::now(),
            start_ns: None,
            _owner: owner,
            trial,
            identities,
            timeouts,
            manifest,
            recorder,
            stores: Stores::new(folder, volumes),
            model: model.transpose()?,
            spool: None,
            client_source: None,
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
    /// remote hosts, simulations, services that run until stopped, users' clients, and resumed runs.
    fn expected(&self) -> String {
        let plan = &self.trial.plan;
        let here = matches!(plan.placement, PlacementKind::Process | PlacementKind::Netns);
        let ends = plan.service().is_none_or(|service| service.load.clients > 0);
        if !here || !ends || self.client_source.is_some() || self.manifest.resumed_from.is_some() {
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
        self.stores.create(&self.trial.plan)?;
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
                self.requests.asked_before(next_ns);
                self.ask_all();
            }
            Some(cut) = self.power_cuts.join_next() => self.power_is_cut(cut?)?,
            Some((node, incoming)) = self.links.next() => return self.take(node, incoming),
            () = sleep(REAP_INTERVAL), if !self.incarnations.reaping().is_empty() => {}
        }
        Ok(Step::Nothing)
    }

    /// Records the time at which all live nodes are ready, unless the run is already over.
    fn note_if_ready(&mut self) -> anyhow::Result<()> {
        if self.start_ns.is_some() || self.cluster.is_over() || !self.cluster.starting().is_empty() {
            return Ok(());
        }
        // A power cut is to strike the job's writes, and not the installation of a store.
        self.stores.flush()?;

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
        for (node, deadline) in self.incarnations.reaping().clone() {
            let how = match self.placement.ended(node) {
                Some(how) => how,
                None if Instant::now() < deadline => continue,
                None => {
                    self.placement.kill(node)?;
                    "closed its control stream; killed".into()
                }
            };
            self.incarnations.reaped(node);
            self.gone(node, how)?;
        }
        Ok(())
    }

    fn gone(&mut self, node: NodeId, how: String) -> anyhow::Result<()> {
        let expected = self.incarnations.expects_exit(node) || self.cluster.has_departed(node);
        self.timeline.died(node);
        self.failovers.gone(node);
        if self.incarnations.will_restart(node) {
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
        if self.cluster.has_departed(node) && !self.incarnations.is_finishing() {
            self.send_members(None);
        }
        // The node may have been the last one that was still starting. If its exit was expected, the cluster
        // is ready now. An unexpected exit must fail the startup instead.
        if expected && !self.incarnations.is_finishing() {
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
        let due = !self.trial.plan.is_idle() && self.requests.is_status_due(Instant::now());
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
        let request_id = self.requests.ask_status(Instant::now());
        for node in self.cluster.running().into_iter().filter(|node| !self.timeline.is_stopped(*node)) {
            self.links.send(node, ToNode::Status { request_id });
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

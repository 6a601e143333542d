//! Wraps a [`replication::Node`] so that the controller can drive it. Builds the node's configuration from
//! the plan, executes the controller's commands, and reports the node's status.
//!
//! Commands arrive on a channel and events leave through an [`Outbox`], so this module handles no streams.

mod links;
mod system;

use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use external::External;
use parking_lot::Mutex;
use replication::config::Resources;
use replication::event::{Observer, StoreEvent};
use replication::node::{Disk, Network, Planes};
use replication::{CheckpointStoreExt as _, NodeConfig, StoreConfig, StoreError};
use schema::plan::{CaptureMode, PlacementKind, Plan, WorkloadPlan};
use support::work::{self, WorkTime};
use tokio::sync::mpsc;
use workloads::federated::{self, Policy, Profile};
use workloads::tensors;

use self::links::Links;
use self::system::LocalSystem;
use crate::capture::{Capture, Settings};
use crate::control::node_end::{Command, Outbox};
use crate::control::{Captured, Counted, Entry, Lifecycle, NodeEvent, Start, Status, UNASKED};
use crate::flower_memory::FlowerMemory;
use crate::simulation::Simulation;
use crate::{meter, resources};

/// How long a node waits for its store to connect to the other nodes before it starts the job anyway.
const PEERS_TIMEOUT: Duration = Duration::from_secs(1);

/// The interface that all node processes of a host share.
const LOOPBACK_INTERFACE: &str = "lo";

/// How often a node reports [`Lifecycle::Transferring`] during a long transfer. This is shorter than the
/// controller's timeouts, so the controller does not mistake the transfer for a stall.
const TRANSFER_REPORT_INTERVAL: Duration = Duration::from_secs(20);

/// Starts capturing this node's packets, if the plan asks for it.
pub(crate) fn capture(start: &Start, outbox: &Outbox) -> anyhow::Result<Option<Capture>> {
    let plan = &start.plan;
    let ports = [plan.learning_port, plan.replication_port];
    // When nodes run in network namespaces, the controller's process captures their packets instead.
    if (plan.capture, plan.placement) != (CaptureMode::Required, PlacementKind::Process) {
        return Ok(None);
    }
    let member = plan.members.iter().find(|member| member.node == start.node);
    let own = member.with_context(|| format!("the plan has no node {}", start.node))?.ip;
    let settings =
        Settings { others: false, only_from: Some(own), ..Settings::everything(LOOPBACK_INTERFACE, &ports) };
    let outbox = outbox.clone();
    let started = Capture::start(&settings, move |interval| {
        outbox.captured(Captured { interface: LOOPBACK_INTERFACE.into(), loopback: true, interval });
    });
    started.map(Some).context("cannot capture packets (--capture required)")
}

/// A running node, together with the state that is needed to execute the controller's commands and report to
/// it.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) inner: replication::Node,
    pub(crate) links: Links,
    /// Where to write the trained model if this node is the final aggregator.
    model: Option<PathBuf>,
    /// A score, computed from this node's resources, that rates how suitable the node is as aggregator.
    pub(crate) score: u32,
    /// The time that this process had spent on hashing, encoding and decoding before the store was opened. It
    /// is subtracted from later readings, so that startup work is not reported.
    work_before: WorkTime,
    /// The peak memory of a Flower app's processes on this node.
    pub(crate) flower_memory: Arc<Mutex<FlowerMemory>>,
    /// The external system that stores the checkpoints, if any.
    system: Option<LocalSystem>,
}

/// Returns this node's resources: measured values, unless the plan overrides them.
async fn resources_of(start: &Start) -> anyhow::Result<Resources> {
    let own = start.plan.replication_address(start.node).context("the plan has no address of this node")?;
    let mut measured = if start.plan.is_idle() || start.plan.placement == PlacementKind::Simulated {
        // Skip measuring, so that the node starts quickly and the same nodes are chosen in every run.
        Resources::default()
    } else {
        tokio::task::spawn_blocking(move || resources::measure(*own.ip())).await?
    };
    if let Some(bits_per_s) = known_rate_bits_per_s(start) {
        measured.bandwidth_bits_per_s = bits_per_s;
    }

    let given = start.plan.override_of(start.node);
    Ok(given.map_or(measured, |given| given.apply(measured)))
}

/// Returns the rate of this node's uplink, if the plan lets the node know it.
fn known_rate_bits_per_s(Start { plan, node, .. }: &Start) -> Option<u64> {
    if !plan.link.known_rate {
        return None;
    }

    let place = plan.members.iter().position(|member| member.node == *node)?;
    let link = plan.link.at(place, plan.members.len(), plan.seed());
    link.uplink().rate_bits_per_s()
}

/// Builds the store configuration from the plan.
fn store_of(start: &Start, local: Option<&LocalSystem>) -> StoreConfig {
    let plan = &start.plan;
    // Configure the store with the initial members plus this node, which is not one of them if it joins
    // later.
    let mut store =
        StoreConfig::new(plan.backend.clone(), plan.initial_members().into_iter().chain([start.node]));
    store.seed = plan.seed();
    store.settings.common.exchange = plan.exchange();
    // Any other policy chooses the aggregator itself.
    store.settings.common.ignore_links |= plan.job().is_some_and(|job| job.policy != Policy::First);
    store.settings.common.ignore_links |= plan.backend.description().is_ideal;
    if let Some((system, local)) = plan.system().zip(local) {
        store.settings.options = External { system: system.clone(), host: Some(local.host.clone()) }.into();
        return store.retaining(1);
    }

    // Choose how many checkpoints to retain from the model's size. `--profile prototype` keeps the default,
    // because there a checkpoint is not one whole model: it is an index of separately stored parts.
    if let Some(job) = plan.job().filter(|job| job.profile != Profile::Prototype) {
        store.retained = plan.backend.retained(job.parameter_bytes, plan.disk.is_some());
    }
    store
}

/// Builds the configuration of the node that `start` describes.
fn node_config(
    start: &Start,
    network: Network,
    resources: Resources,
    system: Option<&LocalSystem>,
    outbox: &Outbox,
) -> NodeConfig {
    let plan = &start.plan;
    NodeConfig {
        store: store_of(start, system),
        network,
        // An external system writes to the disk itself. A second copy would slow it down.
        disk: plan.disk.as_ref().filter(|_| system.is_none()).map(|disk| match Simulation::current() {
            Some(simulation) => Disk::Simulated(simulation.disk(start.node)),
            None => Disk::File(disk.file(start.node)),
        }),
        cluster: plan.disk.as_ref().map(|disk| disk.cluster.clone()).unwrap_or_default(),
        bootstrap: start.bootstrap,
        joins: start.entry != Entry::Bootstraps,
        replaces: match start.entry {
            Entry::Bootstraps | Entry::Joins => None,
            Entry::Replaces { node, .. } => Some(node),
        },
        resources,
        carries_checkpoints: matches!(plan.workload, WorkloadPlan::Federated(_)),
        observer: Arc::new(Changes { outbox: outbox.clone(), without_batches: plan.service().is_some() }),
        // In a simulation `rand::random` is seeded, so the nonce is reproducible.
        nonce: Some(rand::random()),
    }
}

/// Forwards store events to the controller.
struct Changes {
    outbox: Outbox,
    /// Suppresses `Applied` events, which the key-value workload would emit for each of its many batches.
    without_batches: bool,
}

impl Observer for Changes {
    fn observe(&self, event: StoreEvent) {
        // A job's lease and log have named slots too, and their records are neither checkpoints nor progress.
        if matches!(event, StoreEvent::Applied { id, .. } if matches!(id.slot, replication::Slot::Named(_))) {
            return;
        }
        if !(self.without_batches && matches!(event, StoreEvent::Applied { .. })) {
            self.outbox.observe(event);
        }
    }
}

/// Executes the controller's commands while the store is still opening, and rejects those that need the
/// store. Returns when the controller tells the node to finish, or disconnects.
async fn serve_without_store(
    plan: &Plan,
    planes: &Planes,
    links: &Links,
    outbox: &Outbox,
    commands: &mut mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    loop {
        let reason = "the store is not open yet".to_owned();
        match commands.recv().await {
            Some(Command::Status { request_id }) => outbox.status(Status { request_id, ..Status::default() }),
            Some(Command::Impair(impair)) => links.impair(plan, &impair),
            Some(Command::Peers { nodes, .. }) => planes.set_peers(&nodes)?,
            Some(Command::Put { round }) => {
                outbox.event(NodeEvent::Node(Lifecycle::Written { round, failure: Some(reason) }))
            }
            Some(Command::Leave) => outbox.event(NodeEvent::Node(Lifecycle::LeaveFailed { reason })),
            Some(Command::Finish) | None => return Ok(()),
        }
    }
}

impl Node {
    /// Opens the transports of the learning and the replication plane, waits until the cluster admits this
    /// node, and opens the store. Returns `None` if the controller tells the node to finish before then.
    pub(crate) async fn open(
        start: &Start,
        outbox: &Outbox,
        commands: &mut mpsc::Receiver<Command>,
    ) -> anyhow::Result<Option<Self>> {
        let plan = &start.plan;
        let resources = resources_of(start).await?;
        // Measuring the CPU speed hashes data. Take the baseline now, so that this hashing does not count as
        // work of the store.
        if crate::clock::virtual_time().is_none() {
            work::start();
        }
        let work_before = work::spent();

        let (network, links) = links::network(start)?;
        let system = LocalSystem::start(start).await?;
        let config = node_config(start, network, resources, system.as_ref(), outbox);
        let starting = replication::Node::bind(config).await?;

        let address = |at: Option<SocketAddrV4>| at.map(|at| at.to_string()).unwrap_or_default();
        outbox.event(NodeEvent::Node(Lifecycle::Listening {
            learning: address(plan.learning_address(start.node)),
            replication: address(plan.replication_address(start.node)),
        }));
        let score = resources.score();
        outbox.event(NodeEvent::Node(Lifecycle::Resources { resources, score }));

        let planes = starting.planes.clone();
        let mut served = Ok(());
        if let Some(LocalSystem { host, .. }) = &system {
            tokio::select! {
                biased;
                connected = host.connect() => connected?,
                served = serve_without_store(plan, &planes, &links, outbox, commands) => {
                    host.kill().await;
                    return served.map(|()| None);
                }
            }
        }
        let finish = Box::pin(async {
            served = serve_without_store(plan, &planes, &links, outbox, commands).await;
        });

        let Some(inner) = starting.open_unless(finish).await? else { return served.map(|()| None) };
        if let Some(simulation) = Simulation::current() {
            simulation.keeps(start.node, inner.store.clone());
        }
        Ok(Some(Self {
            inner,
            links,
            model: start.model.clone(),
            score,
            work_before,
            flower_memory: Arc::default(),
            system,
        }))
    }

    /// Executes the controller's commands until `job` ends, or the node is asked to finish or has left. Then
    /// closes the node. For each [`Command::Put`], calls `put` with the command's round.
    pub(crate) async fn work(
        self,
        plan: &Plan,
        outbox: &Outbox,
        mut commands: mpsc::Receiver<Command>,
        put: impl Fn(u64),
        job: impl Future<Output = anyhow::Result<()>> + Send,
    ) -> anyhow::Result<()> {
        let mut job = Box::pin(self.supervise(outbox, Box::pin(job)));

        // Pending until a `Leave` command arrives.
        let mut leaving: Pin<Box<dyn Future<Output = Result<(), StoreError>> + Send>> =
            Box::pin(std::future::pending());
        let outcome = loop {
            tokio::select! {
                left = &mut leaving => {
                    let Err(error) = left else {
                        outbox.event(NodeEvent::Node(Lifecycle::Left));
                        break Ok(());
                    };
                    outbox.event(NodeEvent::Node(Lifecycle::LeaveFailed { reason: error.to_string() }));
                    leaving = Box::pin(std::future::pending());
                }
                ended = &mut job => break self.prefer_disk_error(ended).await,
                command = commands.recv() => match command {
                    Some(Command::Put { round }) => put(round),
                    Some(Command::Status { request_id }) => outbox.status(self.status(request_id)),
                    Some(Command::Impair(impair)) => self.links.impair(plan, &impair),
                    Some(Command::Peers { nodes, .. }) => self.inner.planes.set_peers(&nodes)?,
                    Some(Command::Leave) => {
                        let store = self.inner.store.clone();
                        leaving = Box::pin(async move { store.leave().await });
                    }
                    Some(Command::Finish) | None => break Ok(()),
                },
            }
        };
        drop((leaving, job));
        self.close(plan, outbox).await;
        outcome
    }

    /// Runs `job` until it ends or the store fails. Meanwhile reports ongoing transfers, which the controller
    /// would otherwise mistake for a stall.
    pub(crate) async fn supervise(
        &self,
        outbox: &Outbox,
        job: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let report_transfers = async {
            let mut seen = 0;
            loop {
                tokio::time::sleep(TRANSFER_REPORT_INTERVAL).await;
                let external = self.system.as_ref().map_or(0, |_| self.inner.progress());
                let progress = self.inner.planes.learning.progress(None)
                    + self.inner.planes.replication.progress(None)
                    + external;
                if std::mem::replace(&mut seen, progress) != progress {
                    outbox.event(NodeEvent::Node(Lifecycle::Transferring));
                }
            }
        };
        tokio::select! {
            biased;
            reason = self.inner.failure() => Err(anyhow::Error::msg(reason)),
            ended = job => ended,
            never = report_transfers => never,
        }
    }

    /// Waits briefly until this node is connected to the other nodes. Otherwise the job could begin first,
    /// and the connection handshakes would be counted as replication traffic of the job. The handshakes can
    /// be up to seven times the replication traffic of a short run.
    pub(crate) async fn await_peers(&self, start: &Start) {
        if Simulation::current().is_none() {
            let mut connected = self.inner.planes.replication.connected();
            let are_all = |connected: &Vec<_>| {
                start.peers.iter().all(|peer| *peer == start.node || connected.contains(peer))
            };
            let _ = tokio::time::timeout(PEERS_TIMEOUT, connected.wait_for(are_all)).await;
        }
    }

    /// Tells the controller that this node has begun to work on the job, and sends the current counters as
    /// the baseline for the job's traffic.
    pub(crate) fn begins_job(&self, outbox: &Outbox) {
        let counted = Box::new(Counted::of(&self.status(UNASKED)));
        outbox.event(NodeEvent::Node(Lifecycle::JobBegun { counted }));
    }

    /// Returns the newest checkpoint that this node stores. The checkpoints of the built-in workloads are
    /// tried first, and then those of users' named jobs, such as a Flower app.
    pub(crate) fn held(&self) -> Option<replication::checkpoint::HeldCheckpoint> {
        let held = self.inner.store.held();
        #[cfg(feature = "flower")]
        let held = held.or_else(|| checkpoint_store::jobs::held(&*self.inner.store));
        held
    }

    pub(crate) fn status(&self, request_id: u64) -> Status {
        let mut status = Status {
            request_id,
            latest: self.held(),
            epoch: *self.inner.store.aggregator().borrow(),
            usage: meter::usage(self.work_before),
            flower_memory: *self.flower_memory.lock(),
            learning: self.inner.planes.learning.traffic(),
            replication: self.inner.planes.replication.traffic(),
            liveness: self.inner.planes.liveness_count(),
        };
        if let Some(system) = &self.system {
            system.add_usage(&mut status);
            system.add_traffic(&mut status);
        }
        status
    }

    /// Returns the node's disk error if there is one, otherwise the job's result `ended`. A disk failure also
    /// makes the job fail, but the job's error would not name the cause.
    pub(crate) async fn prefer_disk_error(&self, ended: anyhow::Result<()>) -> anyhow::Result<()> {
        self.inner.check_disk().await?;
        ended
    }

    /// Writes the newest model parameters to the new file `file`, if this node is the aggregator.
    async fn write_model(&self, plan: &Plan, file: &Path) -> anyhow::Result<()> {
        let leader = self.inner.store.aggregator().borrow().map(|epoch| epoch.node);
        if leader != Some(self.inner.id()) {
            return Ok(());
        }

        // Read the checkpoint by its id. Unlike asking for the latest checkpoint, this needs no majority, and
        // the other nodes may have exited by now.
        let Some(held) = self.held() else { return Ok(()) };
        let newest = self
            .inner
            .store
            .open(replication::Query::Named(held.id))
            .await?
            .context("the newest checkpoint is gone")?;
        let model = newest.blob().range_of(common::flower::MODEL_FILE).unwrap_or(0..newest.blob().size());
        let mut bytes = newest.blob().load().await?.bytes().slice(model.start as usize..model.end as usize);
        if plan.job().is_some_and(|job| job.profile == Profile::Prototype) {
            bytes = federated::assemble(&*self.inner.store, &bytes).await?.bytes().clone();
        }

        tensors::write(file, &bytes)?;
        Ok(())
    }

    /// Closes the node, and sends its status both before and after. The first status reports the newest
    /// checkpoint early, because closing may be slow. The second includes the traffic of closing, so that its
    /// counts can be compared with those of the packet capture and the interface.
    pub(crate) async fn close(self, plan: &Plan, outbox: &Outbox) {
        let before = self.status(UNASKED);
        outbox.status(before.clone());
        if let Some(file) = &self.model
            && let Err(error) = self.write_model(plan, file).await
        {
            tracing::warn!("cannot write {}: {error:#}", file.display());
        }
        self.inner.close().await;
        let Status { learning, replication, liveness, .. } = self.status(UNASKED);
        outbox.status(Status { learning, replication, liveness, ..before });
    }
}

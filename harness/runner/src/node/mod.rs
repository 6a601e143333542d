//! What every node has, whatever runs over its store: its ends of the two planes, the store, metrics, faults.
//!
//! Knows no stream and no controller: commands come in over a channel, news go out through an [`Outbox`].

pub(crate) mod simulated;
mod sockets;

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use replication::lifeline::{Lifeline, LifelineCount};
use replication::suitability::Resources;
use replication::transport::Transport;
use replication::work::{self, Spent};
use replication::{
    AdmissionState, AnyStore, NodeId, Observer, Site, Storage, StorageError, StoreError, StoreEvent,
    Supervisor,
};
use schema::plan::{CaptureMode, PlacementKind, Plan, WorkloadPlan};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use workloads::federated::Profile;
use workloads::tensors;

use self::simulated::Simulation;
pub use self::sockets::IdleTimeouts;
use crate::capture::{Capture, Settings};
use crate::control::node_end::{Command, Outbox};
use crate::control::{Captured, Counted, Entry, Impair, Lifecycle, NodeEvent, Start, Status, UNASKED};
use crate::meter;
use crate::metrics::{self, Observed};
use crate::resources;

/// Where all processes of a host meet.
const LOOPBACK_INTERFACE: &str = "lo";

/// How often a node reports [`Lifecycle::Transferring`]: well within the controller's timeouts.
const TRANSFER_REPORT_INTERVAL: Duration = Duration::from_secs(20);
/// Begins to capture this node's packets, as the plan says.
pub(crate) fn capture(start: &Start, outbox: &Outbox) -> anyhow::Result<Option<Capture>> {
    let plan = &start.plan;
    let ports = [plan.learning_port, plan.replication_port];
    // In a namespace it is the placement that captures.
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
    started.map(Some).context("no capture, which --capture required asks for")
}

/// A node's ends of the network.
pub(crate) struct Planes {
    pub(crate) learning: Arc<dyn Transport>,
    pub(crate) replication: Arc<dyn Transport>,
    /// To whoever aggregates, if the plan has them.
    pub(crate) lifeline: Option<Arc<dyn Lifeline>>,
    pub(crate) links: Arc<dyn Links>,
}

/// What changes about the links of a node while it runs.
pub(crate) trait Links: fmt::Debug + Send + Sync {
    /// From now on what it sends is impaired like this.
    fn impair(&self, plan: &Plan, impair: &Impair);

    /// From now on `nodes` are there.
    fn meet(&self, plan: &Plan, nodes: &[NodeId]) -> anyhow::Result<()>;

    fn lifeline_count(&self) -> LifelineCount;

    /// Ends the lifelines. The planes close by themselves.
    fn close(&self);
}

/// A node's ends of the two planes, and its store.
#[derive(Clone)]
pub(crate) struct Node {
    id: NodeId,
    pub(crate) learning: Arc<dyn Transport>,
    pub(crate) replication: Arc<dyn Transport>,
    pub(crate) store: AnyStore,
    pub(crate) links: Arc<dyn Links>,
    storage: Option<Storage>,
    supervisor: Supervisor,
    /// Where to write what was learned, if this node leads at the end.
    model: Option<PathBuf>,
    /// This node's suitability.
    pub(crate) score: u32,
    /// What was spent before the store was opened.
    work_before: Spent,
    /// What metrics need, if they are shown.
    pub(crate) observed: Option<Arc<Observed>>,
}

/// What this node has to offer: measured, except for what the plan says.
async fn resources_of(start: &Start) -> anyhow::Result<Resources> {
    let own = start.plan.replication_address(start.node).context("the plan has no address of this node")?;
    let measured = if start.plan.is_idle() || start.plan.placement == PlacementKind::Simulated {
        // So that it starts at once, and the same nodes are chosen each time.
        Resources::default()
    } else {
        tokio::task::spawn_blocking(move || resources::measure(*own.ip())).await?
    };
    let given = start.plan.override_of(start.node);
    Ok(given.map_or(measured, |given| given.apply(measured)))
}

/// This node's file, if stores are on disk.
async fn storage_of(plan: &Plan, node: NodeId) -> anyhow::Result<Option<Storage>> {
    let Some(disk) = &plan.disk else { return Ok(None) };
    let file = disk.file(node);
    let failed = || format!("cannot use the store in {}", disk.dir.display());
    let storage = match Simulation::current() {
        Some(simulation) => simulation.disk(node).open()?,
        None => tokio::task::spawn_blocking(|| Storage::open(file)).await?.with_context(failed)?,
    };
    storage.identify(node, &disk.cluster).await.with_context(failed)?;
    Ok(Some(storage))
}

/// Tells of what a store does.
struct Changes {
    outbox: Outbox,
    /// Not that it has one more of the key-value workload's many batches.
    without_batches: bool,
    admission: watch::Sender<Option<AdmissionState>>,
    observed: Option<Arc<Observed>>,
}

impl Observer for Changes {
    fn observe(&self, event: StoreEvent) {
        if let Some(observed) = &self.observed {
            observed.observe(event.clone());
        }
        if let StoreEvent::Admission { state } = &event {
            self.admission.send_replace(Some(state.clone()));
        }
        if !(self.without_batches && matches!(event, StoreEvent::Applied { .. })) {
            self.outbox.observe(event);
        }
    }
}

/// Carries out commands while the store is not open yet. Returns when the node is to finish.
async fn obey_without_store(
    plan: &Plan,
    links: &dyn Links,
    outbox: &Outbox,
    commands: &mut mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    loop {
        let reason = "the store is not open yet".to_owned();
        match commands.recv().await {
            Some(Command::Status { request_id }) => outbox.status(Status { request_id, ..Status::default() }),
            Some(Command::Impair(impair)) => links.impair(plan, &impair),
            Some(Command::Peers { nodes, .. }) => links.meet(plan, &nodes)?,
            Some(Command::Put { round }) => {
                outbox.event(NodeEvent::Node(Lifecycle::Written { round, failure: Some(reason) }))
            }
            Some(Command::Leave) => outbox.event(NodeEvent::Node(Lifecycle::LeaveFailed { reason })),
            Some(Command::Finish) | None => return Ok(()),
        }
    }
}

impl Node {
    /// Opens both planes and, once the node is admitted to its cluster, the store. Returns `None` if it is told to
    /// finish before that.
    pub(crate) async fn open(
        start: &Start,
        outbox: &Outbox,
        commands: &mut mpsc::Receiver<Command>,
    ) -> anyhow::Result<Option<Self>> {
        Self::open_observed(start, outbox, commands, watch::Sender::default()).await
    }

    /// Like [`open`](Self::open), and publishes what it waits for in `admission`.
    pub(crate) async fn open_observed(
        start: &Start,
        outbox: &Outbox,
        commands: &mut mpsc::Receiver<Command>,
        admission: watch::Sender<Option<AdmissionState>>,
    ) -> anyhow::Result<Option<Self>> {
        let plan = &start.plan;
        let simulation = Simulation::current();
        let planes = match &simulation {
            Some(simulation) => simulation.join(start),
            None => sockets::open(start).await?,
        };
        let Planes { learning, replication, lifeline, links } = planes;
        let address = |at: Option<SocketAddrV4>| at.map(|at| at.to_string()).unwrap_or_default();
        outbox.event(NodeEvent::Node(Lifecycle::Listening {
            learning: address(plan.learning_address(start.node)),
            replication: address(plan.replication_address(start.node)),
        }));
        let resources = resources_of(start).await?;
        // Measuring the processor hashes, too, which is nobody's work.
        let work_before = work::spent();
        let score = resources.score();
        outbox.event(NodeEvent::Node(Lifecycle::Resources { resources, score }));
        // Whoever joins knows of those that were there first, and of itself.
        let nodes: BTreeSet<NodeId> = plan.founders().into_iter().chain([start.node]).collect();
        let nodes: Vec<NodeId> = nodes.into_iter().collect();
        let mut backend = plan.backend.backend(&nodes, plan.seed());
        // The index of profile `prototype` names parts that later epochs write again.
        if let Some(job) = plan.job().filter(|job| job.profile != Profile::Prototype) {
            backend = backend.retaining(plan.backend.retained(job.parameter_bytes, plan.disk.is_some()));
        }
        let observed: Option<Arc<Observed>> = plan.metrics.map(|_| Arc::default());
        let observer = Arc::new(Changes {
            outbox: outbox.clone(),
            without_batches: plan.service().is_some(),
            admission,
            observed: observed.clone(),
        });
        let storage = storage_of(plan, start.node).await?;
        let site = Site {
            resources,
            storage: storage.clone(),
            lifeline,
            exchange: plan.exchange(),
            carrier: matches!(plan.workload, WorkloadPlan::Federated(_)).then(|| learning.clone()),
            adaptive: plan.backend.shared.adaptive,
            joins: start.entry != Entry::Founds,
            replaces: match start.entry {
                Entry::Founds | Entry::Joins => None,
                Entry::Replaces { node, .. } => Some(node),
            },
            ..Site::new(replication.clone(), observer)
        };
        let supervisor = site.supervisor.clone();

        let site = tokio::select! {
            biased;
            site = replication::admit(&backend, site, start.bootstrap, rand::random()) => site?,
            finished = obey_without_store(plan, links.as_ref(), outbox, commands) => {
                tokio::join!(learning.close(), replication.close());
                links.close();
                return finished.map(|()| None);
            }
        };
        let store = replication::open(backend, site).await?;
        tracing::info!(node = %start.node, %store, "store open");
        if let Some(simulation) = simulation {
            simulation.keeps(start.node, store.clone());
        }
        Ok(Some(Self {
            id: start.node,
            supervisor,
            learning,
            replication,
            store,
            links,
            storage,
            model: start.model.clone(),
            score,
            work_before,
            observed,
        }))
    }

    /// Does what the controller wants until `job` is over, or the node is told to finish or has left; then closes everything.
    /// Orders to write go to `put`, by their round.
    pub(crate) async fn work(
        self,
        plan: &Plan,
        outbox: &Outbox,
        mut commands: mpsc::Receiver<Command>,
        put: impl Fn(u64),
        job: impl Future<Output = anyhow::Result<()>> + Send,
    ) -> anyhow::Result<()> {
        let mut job = Box::pin(self.supervise(outbox, Box::pin(job)));
        // Never ready until it is to leave.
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
                ended = &mut job => break self.because_of_its_disk(ended).await,
                command = commands.recv() => match command {
                    Some(Command::Put { round }) => put(round),
                    Some(Command::Status { request_id }) => outbox.status(self.status(request_id)),
                    Some(Command::Impair(impair)) => self.links.impair(plan, &impair),
                    Some(Command::Peers { nodes, .. }) => self.links.meet(plan, &nodes)?,
                    Some(Command::Leave) => {
                        let store = self.store.clone();
                        leaving = Box::pin(async move { store.leave().await });
                    }
                    Some(Command::Finish) | None => break Ok(()),
                },
            }
        };
        drop((leaving, job));
        self.close(outbox).await;
        outcome
    }

    /// Runs `job` until it ends or the store fails. Meanwhile tells the controller of transfers, which it would otherwise
    /// take for a stall.
    pub(crate) async fn supervise(
        &self,
        outbox: &Outbox,
        job: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let report_transfers = async {
            let mut seen = 0;
            loop {
                tokio::time::sleep(TRANSFER_REPORT_INTERVAL).await;
                let progress = self.learning.progress(None) + self.replication.progress(None);
                if std::mem::replace(&mut seen, progress) != progress {
                    outbox.event(NodeEvent::Node(Lifecycle::Transferring));
                }
            }
        };
        tokio::select! {
            biased;
            Some(reason) = self.supervisor.failure() => Err(anyhow::Error::msg(reason)),
            ended = job => ended,
            never = report_transfers => never,
        }
    }

    /// Shows this node's metrics until what is returned is dropped, if the plan says where. `round` counts where no job does.
    pub(crate) fn show_metrics(
        &self,
        start: &Start,
        runtime: &Handle,
        round: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> anyhow::Result<Option<metrics::Serving>> {
        let (Some(at), Some(observed)) = (start.plan.metrics, &self.observed) else { return Ok(None) };
        let at = at.of(&start.plan, self.id).with_context(|| format!("the plan has no node {}", self.id))?;
        let node = self.clone();
        let source = Arc::new(move || metrics::Snapshot {
            status: node.status(UNASKED),
            round: round(),
            suspicions: node.store.suspicions(),
            connected: [&node.learning, &node.replication].map(|plane| plane.connected().borrow().len()),
        });
        let shown = metrics::shown(&start.plan, self.id, source, observed.clone());
        metrics::serve(at, shown, runtime).map(Some)
    }

    /// Tells what was counted until now, because the node's part of the job begins.
    pub(crate) fn begins_job(&self, outbox: &Outbox) {
        let Status { learning, replication, lifeline, usage, .. } = self.status(UNASKED);
        let counted = Box::new(Counted { learning, replication, lifeline, cpu_ns: usage.cpu_ns });
        outbox.event(NodeEvent::Node(Lifecycle::JobBegun { counted }));
    }

    pub(crate) fn status(&self, request_id: u64) -> Status {
        Status {
            request_id,
            latest: self.store.held(),
            epoch: *self.store.aggregator().borrow(),
            usage: meter::usage(self.work_before),
            learning: self.learning.traffic(),
            replication: self.replication.traffic(),
            lifeline: self.links.lifeline_count(),
        }
    }

    /// Why the job ended: a store whose disk failed stops, which says less than the disk's own words.
    pub(crate) async fn because_of_its_disk(&self, ended: anyhow::Result<()>) -> anyhow::Result<()> {
        match &self.storage {
            Some(storage) => match storage.flush().await {
                Ok(()) | Err(StorageError::Closed { .. }) => ended,
                Err(error) => Err(error.into()),
            },
            None => ended,
        }
    }

    /// Writes the newest parameters to the new `file`, if this node leads.
    async fn write_model(&self, file: &Path) -> anyhow::Result<()> {
        let leader = self.store.aggregator().borrow().map(|epoch| epoch.node);
        if leader != Some(self.id) {
            return Ok(());
        }
        // By name: that needs no majority, which may have ended by now.
        let Some(held) = self.store.held() else { return Ok(()) };
        let newest = self.store.get(held.id).await?.context("the newest checkpoint is gone")?;
        tensors::write(file, &tensors::of_checkpoint(newest.parameters()))?;
        Ok(())
    }

    /// Closes everything. What this node holds it says before, however long that takes; what was sent, once nothing is any more:
    /// transport, capture and interface are compared by that.
    pub(crate) async fn close(self, outbox: &Outbox) {
        let before = self.status(UNASKED);
        outbox.status(before.clone());
        if let Some(file) = &self.model
            && let Err(error) = self.write_model(file).await
        {
            tracing::warn!("{} is not written: {error:#}", file.display());
        }
        self.store.close().await;
        tokio::join!(self.learning.close(), self.replication.close());
        self.links.close();
        outbox.status(Status {
            learning: self.learning.traffic(),
            replication: self.replication.traffic(),
            lifeline: self.links.lifeline_count(),
            ..before
        });
    }
}

//! Runs all nodes of a run in this process, over a simulated network, in virtual time.
//!
//! ```text
//!   Simulation      the network between the nodes, their disks, and the faults of both
//!   scheduler       a seeded single-threaded runtime whose clock jumps to the next timer
//!   ideal, oracle   the ideal store, which is the baseline of simulations, and its state
//! ```
//!
//! The stores, workloads and controller are the same as in a real run. The result depends only on the plan.
//!
//! CPU time and memory are not simulated: computation takes no time. A stopped node neither sends nor
//! receives, but its timers keep running.

mod ideal;
mod oracle;
mod scheduler;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use replication::backend::falsify;
use replication::checkpoint::MAX_PARAMETER_BYTES;
use replication::node::Planes;
use replication::{AnyStore, NodeId};
use schema::exit::Usage;
use schema::plan::Plan;
use storage::SimulatedDisk;
use transport::channel::{ChannelNetwork, NodeFaults};
use transport::identity::Plane;
use transport::liveness::SimulatedLiveness;
use workloads::federated::{PooledModels, SizedLearner};

use self::oracle::Oracle;
pub use self::scheduler::{IS_REPEATABLE, block_on};
use crate::client::Clients;
use crate::control::{Impair, Start, Status};
use crate::link::{Routes, link_spec};

/// Combined with the run's seed, so that the replication plane's network gets other random numbers than the
/// learning plane's.
const REPLICATION_SEED: u64 = 1 << 32;

thread_local! {
    static CURRENT: RefCell<Option<Simulation>> = const { RefCell::new(None) };
}

/// The network and the disks of a simulated run. Clones share them.
#[derive(Clone)]
pub struct Simulation {
    learning: ChannelNetwork,
    replication: ChannelNetwork,
    liveness: SimulatedLiveness,
    /// The transports of the running nodes.
    joined: Arc<Mutex<BTreeMap<NodeId, Planes>>>,
    stores: Arc<Mutex<BTreeMap<NodeId, AnyStore>>>,
    disks: Arc<Mutex<BTreeMap<NodeId, SimulatedDisk>>>,
    oracle: Arc<Mutex<Oracle>>,
    /// The models of the job, if they are large.
    pub(crate) models: Option<PooledModels>,
    /// The user's clients, if they train the job.
    pub(crate) clients: Option<Clients>,
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Simulation")
    }
}

impl Simulation {
    /// Creates the network that `plan` describes and makes it current for this thread.
    pub fn begin(plan: &Plan, clients: Option<Clients>) -> Result<Self, Usage> {
        let spec = link_spec(&plan.link);
        let initial_members = plan.initial_members();
        let seed = plan.seed();
        let needs = plan.workload.settings().learning_plane();
        let most = needs.max_body_bytes;
        let nodes = plan.members.len() as u64;
        let [of_learning, of_replication] = [Plane::Learning, Plane::Replication]
            .map(|plane| needs.idle_timeouts(plane, &plan.backend, nodes));
        let learning =
            ChannelNetwork::with_limits(seed, spec, initial_members, of_learning.idle_timeout, most);
        let replication =
            learning.beside(seed ^ REPLICATION_SEED, of_replication.idle_timeout, MAX_PARAMETER_BYTES);

        let routes = Arc::new(Routes::of(plan)?);
        for (network, timeouts) in [(&learning, of_learning), (&replication, of_replication)] {
            network.imitate_quic(timeouts);
            network.set_routes(routes.clone());
        }

        // Ranking takes quadratic time, and only the ideal store needs it.
        let mut ranked = Vec::new();
        if plan.backend.description().is_ideal {
            ranked = plan.nodes();
            ranked.sort_by_cached_key(|node| routes.time_to_reach(*node, &plan.initial_members(), most));
        }
        let oracle = Oracle::new(ranked, plan.initial_members().into_iter().collect());

        let simulation = Self {
            learning,
            replication,
            liveness: SimulatedLiveness::default(),
            joined: Arc::default(),
            stores: Arc::default(),
            disks: Arc::default(),
            oracle: Arc::new(Mutex::new(oracle)),
            models: plan.job().and_then(SizedLearner::pooled_models),
            clients,
        };
        CURRENT.set(Some(simulation.clone()));
        Ok(simulation)
    }

    /// Returns this thread's simulation, if any.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Ends this thread's simulation, if any.
    fn end() {
        CURRENT.take();
    }

    /// Connects a node to both planes.
    pub(crate) fn join(&self, start: &Start) -> Planes {
        let node = start.node;
        let liveness = start.plan.backend.common.fast_failover.then(|| self.liveness.of(node));
        let planes = Planes::new(self.learning.join(node), self.replication.join(node), liveness);
        self.joined().insert(node, planes.clone());
        planes
    }

    fn joined(&self) -> MutexGuard<'_, BTreeMap<NodeId, Planes>> {
        self.joined.lock()
    }

    /// Replaces the traffic in `status` with what `node` has counted until now, if it is running.
    pub fn update_traffic(&self, node: NodeId, status: &mut Status) {
        if let Some(planes) = self.joined().get(&node) {
            status.learning = planes.learning.traffic();
            status.replication = planes.replication.traffic();
            status.liveness = planes.liveness_count();
        }
    }

    /// Replaces the faults on the outgoing traffic of `node` with `impair`.
    pub(crate) fn impair(&self, node: NodeId, impair: &Impair) {
        let faults = NodeFaults {
            losses: impair.losses.iter().map(|loss| (loss.to, loss.share)).collect(),
            delay: Duration::from_nanos(impair.delay_ns),
            corruption: impair.corrupt,
        };
        self.planes().for_each(|plane| plane.set_faults(node, faults.clone()));
        self.replication.set_byzantine(node, impair.byzantine, falsify);

        let lost = impair.losses.iter().filter(|loss| loss.share >= 1.0);
        self.oracle().set_unreachable(node, lost.map(|loss| loss.to).collect());
    }

    fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock()
    }

    /// Registers a node's store, so that its tasks can be stopped when the node crashes.
    pub(crate) fn keeps(&self, node: NodeId, store: AnyStore) {
        self.stores().insert(node, store);
    }

    fn stores(&self) -> MutexGuard<'_, BTreeMap<NodeId, AnyStore>> {
        self.stores.lock()
    }

    /// Returns the disk of `node`, which survives restarts.
    pub fn disk(&self, node: NodeId) -> SimulatedDisk {
        self.disks.lock().entry(node).or_default().clone()
    }

    /// Returns the bytes that all nodes have written to their disks.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.disks.lock().values().map(SimulatedDisk::written_bytes).sum()
    }

    /// Crashes `node`: its unsynced writes are lost, it sends nothing more, and its peers notice the silence.
    pub fn crash(&self, node: NodeId) {
        self.joined().remove(&node);
        self.disk(node).cut_power();
        self.learning.crash(node);
        self.replication.crash(node);
        self.liveness.crash(node);
        self.oracle().stopped(node);
        if let Some(store) = self.stores().remove(&node) {
            tokio::spawn(async move { store.close().await });
        }
    }

    /// Holds back traffic to and from `node` until it resumes.
    pub fn pause(&self, node: NodeId) {
        self.planes().for_each(|plane| plane.pause(node));
        self.oracle().stopped(node);
    }

    pub fn resume(&self, node: NodeId) {
        self.planes().for_each(|plane| plane.resume(node));
        self.oracle().started(node);
    }

    fn planes(&self) -> impl Iterator<Item = &ChannelNetwork> {
        [&self.learning, &self.replication].into_iter()
    }
}

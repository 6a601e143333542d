//! A node's ends of the two planes on the simulated network of its thread, and its simulated disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use replication::MAX_PARAMETER_BYTES;
use replication::lies::falsify;
use replication::lifeline::SimulatedLifelines;
use replication::node::{IdleTimeouts, Planes};
use replication::storage::SimulatedDisk;
use replication::transport::channel::{ChannelNetwork, LinkSpec, NodeFaults};
use replication::transport::identity::Plane;
use replication::{AnyStore, NodeId};
use schema::plan::Plan;

use crate::clock;
use crate::control::{Impair, Start};

/// One way: the time of a local network, and the shortest that tokio's timers tell from none.
const LEAST_DELAY: Duration = Duration::from_millis(1);
/// Gives the replication plane a seed of its own.
const REPLICATION_SEED: u64 = 1 << 32;

thread_local! {
    static CURRENT: RefCell<Option<Simulation>> = const { RefCell::new(None) };
}

/// The network and the disks of a simulated run. Clones share them.
#[derive(Clone)]
pub(crate) struct Simulation {
    learning: ChannelNetwork,
    replication: ChannelNetwork,
    lifelines: SimulatedLifelines,
    stores: Arc<Mutex<BTreeMap<NodeId, AnyStore>>>,
    disks: Arc<Mutex<BTreeMap<NodeId, SimulatedDisk>>>,
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Simulation")
    }
}

impl Simulation {
    /// The network that `plan` describes, from now on that of this thread.
    pub(crate) fn begin(plan: &Plan) -> Self {
        let link = &plan.link;
        let milliseconds = |value: f64| Duration::from_secs_f64(value / 1000.0);
        let bytes_per_s = |bits: u64| bits / 8;
        let spec = LinkSpec {
            delay: milliseconds(link.delay_ms).max(LEAST_DELAY),
            jitter: milliseconds(link.jitter_ms),
            loss: link.loss,
            duplication: 0.0,
            bandwidth_bytes_per_s: link.rate_bits_per_s().map(bytes_per_s),
        };
        let founders = plan.founders();
        let seed = plan.seed();
        let needs = plan.workload.settings().learning_plane();
        let (most, nodes) = (needs.max_body_bytes, plan.members.len() as u64);
        let [of_learning, of_replication] = [Plane::Learning, Plane::Replication]
            .map(|plane| IdleTimeouts::of(plane, needs, &plan.backend, nodes));
        let learning = ChannelNetwork::with_limits(seed, spec, founders, of_learning.idle_timeout, most);
        let replication =
            learning.beside(seed ^ REPLICATION_SEED, of_replication.idle_timeout, MAX_PARAMETER_BYTES);
        learning.count_as_quic(of_learning.keep_alive);
        replication.count_as_quic(of_replication.keep_alive);
        if link.shared_air {
            learning.share_medium();
        }
        for (place, node) in plan.nodes().into_iter().enumerate() {
            let own = link.at(place, plan.members.len()).rate_bits_per_s();
            if let Some(rate) = own.filter(|_| link.slow_nodes > 0) {
                learning.set_bandwidth(node, bytes_per_s(rate));
            }
        }
        let simulation = Self {
            learning,
            replication,
            lifelines: SimulatedLifelines::default(),
            stores: Arc::default(),
            disks: Arc::default(),
        };
        CURRENT.set(Some(simulation.clone()));
        simulation
    }

    /// That of this thread, if it has one.
    pub(crate) fn current() -> Option<Self> {
        // One that is over stays until the next one.
        clock::virtual_time().and_then(|_| CURRENT.with_borrow(Clone::clone))
    }

    /// A node's ends of it.
    pub(crate) fn join(&self, start: &Start) -> Planes {
        let node = start.node;
        let lifeline = start.plan.backend.shared.fast_failover.then(|| self.lifelines.of(node));
        Planes::new(self.learning.join(node), self.replication.join(node), lifeline)
    }

    /// Replaces the faults in what `node` sends by `impair`.
    pub(super) fn impair(&self, node: NodeId, impair: &Impair) {
        let faults = NodeFaults {
            losses: impair.losses.iter().map(|loss| (loss.to, loss.share)).collect(),
            delay: Duration::from_nanos(impair.delay_ns),
            corruption: impair.corrupt,
        };
        self.planes().for_each(|plane| plane.set_faults(node, faults.clone()));
        self.replication.set_byzantine(node, impair.lie, falsify);
    }

    /// Takes note of a node's store: its tasks end with the node.
    pub(crate) fn keeps(&self, node: NodeId, store: AnyStore) {
        self.stores().insert(node, store);
    }

    fn stores(&self) -> MutexGuard<'_, BTreeMap<NodeId, AnyStore>> {
        self.stores.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The disk of `node`, which survives its restarts.
    pub(crate) fn disk(&self, node: NodeId) -> SimulatedDisk {
        self.disks.lock().unwrap_or_else(PoisonError::into_inner).entry(node).or_default().clone()
    }

    /// `node` is gone: its unsynced writes are lost, nothing leaves it any more, and its peers notice that it is silent.
    pub(crate) fn crash(&self, node: NodeId) {
        self.disk(node).cut_power();
        self.learning.crash(node);
        self.replication.crash(node);
        self.lifelines.crash(node);
        if let Some(store) = self.stores().remove(&node) {
            tokio::spawn(async move { store.close().await });
        }
    }

    /// Holds what is sent to and by `node`, until it resumes.
    pub(crate) fn pause(&self, node: NodeId) {
        self.planes().for_each(|plane| plane.pause(node));
    }

    pub(crate) fn resume(&self, node: NodeId) {
        self.planes().for_each(|plane| plane.resume(node));
    }

    fn planes(&self) -> impl Iterator<Item = &ChannelNetwork> {
        [&self.learning, &self.replication].into_iter()
    }
}

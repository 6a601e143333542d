//! The network of a node: the transports of both planes, their timeouts, and the lifeline.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::NodeError;
use crate::backend::{Settings, StoreConfig};
use crate::checkpoint::{MAX_PARAMETER_BYTES, NodeId};
use crate::lifeline::{Lifeline, LifelineCount, TcpLifeline};
use crate::transport::Transport;
use crate::transport::identity::{Identity, Plane};
use crate::transport::quic::corrupt::Corruption;
use crate::transport::quic::impair::{self, Impairment, InjectedFaults};
use crate::transport::quic::{BindError, HANDSHAKE_TIMEOUT, QuicConfig, QuicTransport};

/// Stores detect a silent peer by their own heartbeats, so their connections may be quiet for longer. That matters because every
/// pair of nodes has two, and keep-alives count as replication traffic.
const STORES_SILENCE: Duration = Duration::from_secs(7);
/// The same for workloads that need no fast failure detection: their rounds take minutes, on links that may be metered.
const STORES_SILENCE_BESIDE_JOBS: Duration = Duration::from_secs(20);
/// Lower bound of all idle timeouts, so that a busy machine is not taken for a dead one.
const LEAST_SILENCE: Duration = Duration::from_secs(1);
/// Lower bound of timeouts per node: a hundred nodes on few cores answer late, and have ten thousand connections to maintain.
const TIMEOUT_PER_NODE: Duration = Duration::from_millis(100);

/// How a node reaches its peers.
#[derive(Debug, Clone)]
pub enum Network {
    /// The node binds its own sockets.
    Quic(Box<QuicNetwork>),
    /// The caller provides the transports, for example simulated ones.
    Provided(Planes),
}

/// QUIC on both planes, and TCP lifelines on the replication port if the settings ask for fast failover.
#[derive(Debug, Clone)]
pub struct QuicNetwork {
    /// The id and the credentials of this node.
    pub identity: Identity,
    /// The address of every node, including this one and those that may join later.
    pub hosts: BTreeMap<NodeId, IpAddr>,
    /// The hosts to connect to at the start. [`Planes::set_peers`] changes them.
    pub peers: BTreeSet<NodeId>,
    /// UDP port of the learning plane on every host.
    pub learning_port: u16,
    /// UDP port of the replication plane on every host.
    pub replication_port: u16,
    /// What the workload needs of the learning plane.
    pub learning: LearningPlane,
    /// See [`QuicConfig::bulk_unused_after`].
    pub bulk_unused_after: Option<Duration>,
    /// Faults to inject; none by default.
    pub faults: Faults,
}

/// What a workload needs of the learning plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LearningPlane {
    /// Whether nodes connect to each other on it.
    pub peers: bool,
    /// Whether nodes accept clients on it, which have certificates of their own.
    pub clients: bool,
    /// Limit on the body of a frame, in bytes.
    pub max_body_bytes: u64,
    /// Whether the workload relies on it to notice quickly that a node is gone. If not, both planes get longer idle timeouts.
    pub detects_failures: bool,
}

/// Faults in what a node sends. Clones share the handles, so faults can be changed while the node runs.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// Constant delay and loss of the link.
    pub link: Impairment,
    /// Additional delay and loss, on both planes.
    pub injected: InjectedFaults,
    /// Corruption of frames on the learning plane.
    pub learning: Corruption,
    /// Corruption of frames on the replication plane.
    pub replication: Corruption,
}

impl QuicNetwork {
    /// A network that connects to all `hosts` on the replication plane, and to none on the learning plane.
    #[must_use]
    pub fn new(
        identity: Identity,
        hosts: BTreeMap<NodeId, IpAddr>,
        learning_port: u16,
        replication_port: u16,
    ) -> Self {
        Self {
            identity,
            peers: hosts.keys().copied().collect(),
            hosts,
            learning_port,
            replication_port,
            learning: LearningPlane {
                peers: false,
                clients: false,
                max_body_bytes: MAX_PARAMETER_BYTES,
                detects_failures: true,
            },
            bulk_unused_after: None,
            faults: Faults::default(),
        }
    }

    pub(super) async fn bind(&self, store: &StoreConfig) -> Result<Planes, NodeError> {
        let node = self.identity.node();
        let ip = *self.hosts.get(&node).ok_or(NodeError::NoAddress(node))?;
        let replication = QuicTransport::bind(self.config(Plane::Replication, ip, store))?;
        let learning = QuicTransport::bind(self.config(Plane::Learning, ip, store))?;
        let mut planes = Planes::new(learning.clone(), replication.clone(), None);
        if store.settings.shared.fast_failover {
            // Hosts that have not joined yet do no harm here: only the aggregator is dialled.
            let others = self.addresses(self.replication_port, |other| *other != node);
            let own = SocketAddr::new(ip, self.replication_port);
            planes.lifeline = Some(TcpLifeline::bind(self.identity.clone(), own, others).await?);
        }
        planes.sockets = Some(Arc::new(Sockets { network: self.clone(), learning, replication }));
        Ok(planes)
    }

    fn config(&self, plane: Plane, ip: IpAddr, store: &StoreConfig) -> QuicConfig {
        let (port, corruption) = match plane {
            Plane::Learning => (self.learning_port, &self.faults.learning),
            Plane::Replication => (self.replication_port, &self.faults.replication),
        };
        let nodes = self.hosts.len() as u32;
        let timeouts = IdleTimeouts::of(plane, self.learning, &store.settings, nodes.into());
        let seed = store.seed ^ self.identity.node().0;
        // The port gives each plane its own schedule of losses.
        let impaired =
            impair::wrapper(self.faults.link, seed ^ (u64::from(port) << 32), self.faults.injected.clone());
        let mut config = QuicConfig {
            peers: self.addresses(port, |node| self.peers.contains(node)),
            keep_alive: timeouts.keep_alive,
            control_idle_timeout: timeouts.idle_timeout,
            bulk_unused_after: self.bulk_unused_after,
            probe_after: Duration::from_nanos(store.settings.shared.heartbeat_ns),
            handshake_timeout: HANDSHAKE_TIMEOUT.max(TIMEOUT_PER_NODE * nodes),
            seed,
            corruption: corruption.clone(),
            wrap_socket: Some(impaired),
            ..QuicConfig::new(self.identity.clone(), plane, SocketAddr::new(ip, port))
        };
        if plane == Plane::Learning {
            if !self.learning.peers {
                config.peers.clear();
            }
            config.clients = self.learning.clients;
            config.max_body_bytes = self.learning.max_body_bytes;
        }
        config
    }

    fn addresses(&self, port: u16, wanted: impl Fn(&NodeId) -> bool) -> BTreeMap<NodeId, SocketAddr> {
        let hosts = self.hosts.iter().filter(|(node, _)| wanted(node));
        hosts.map(|(node, ip)| (*node, SocketAddr::new(*ip, port))).collect()
    }
}

/// The transports of a node. Clones share them.
#[derive(Debug, Clone)]
pub struct Planes {
    /// For the messages of the workload.
    pub learning: Arc<dyn Transport>,
    /// For the messages of the store.
    pub replication: Arc<dyn Transport>,
    pub(super) lifeline: Option<Arc<dyn Lifeline>>,
    sockets: Option<Arc<Sockets>>,
}

#[derive(Debug)]
struct Sockets {
    network: QuicNetwork,
    learning: Arc<QuicTransport>,
    replication: Arc<QuicTransport>,
}

impl Planes {
    /// Transports for [`Network::Provided`].
    #[must_use]
    pub fn new(
        learning: Arc<dyn Transport>,
        replication: Arc<dyn Transport>,
        lifeline: Option<Arc<dyn Lifeline>>,
    ) -> Self {
        Self { learning, replication, lifeline, sockets: None }
    }

    /// Connects to those [`QuicNetwork::hosts`] that are among `nodes`, and to no others. Has no effect on provided transports.
    ///
    /// # Errors
    /// See [`QuicTransport::set_peers`].
    pub fn set_peers(&self, nodes: &[NodeId]) -> Result<(), BindError> {
        let Some(Sockets { network, learning, replication }) = self.sockets.as_deref() else { return Ok(()) };
        let addresses = |port| network.addresses(port, |node| nodes.contains(node));
        if network.learning.peers {
            learning.set_peers(addresses(network.learning_port))?;
        }
        replication.set_peers(addresses(network.replication_port))
    }

    /// The traffic of the lifelines so far.
    #[must_use]
    pub fn lifeline_count(&self) -> LifelineCount {
        self.lifeline.as_ref().map(|lifeline| lifeline.count()).unwrap_or_default()
    }

    pub(super) async fn close(&self) {
        tokio::join!(self.learning.close(), self.replication.close());
        if let Some(lifeline) = &self.lifeline {
            lifeline.close();
        }
    }
}

/// How long connections may be quiet.
#[derive(Debug, Clone, Copy)]
pub struct IdleTimeouts {
    /// Until a keep-alive is sent.
    pub keep_alive: Duration,
    /// Until the connection is given up.
    pub idle_timeout: Duration,
}

impl IdleTimeouts {
    /// The timeouts of `plane` in a cluster of `nodes` nodes.
    #[must_use]
    pub fn of(plane: Plane, learning: LearningPlane, store: &Settings, nodes: u64) -> Self {
        match plane {
            Plane::Learning if learning.detects_failures => Self::within(silence(store, nodes)),
            Plane::Replication if !learning.detects_failures => {
                Self::within(silence(store, nodes).max(STORES_SILENCE_BESIDE_JOBS))
            }
            _ => Self::of_stores(store, nodes),
        }
    }

    /// The usual timeouts of the replication plane in a cluster of `nodes` nodes.
    #[must_use]
    pub fn of_stores(store: &Settings, nodes: u64) -> Self {
        Self::within(silence(store, nodes).max(STORES_SILENCE))
    }

    fn within(silence: Duration) -> Self {
        // The last packet may be up to one keep-alive interval old when the peer fails.
        let keep_alive = silence / 4;
        Self { keep_alive, idle_timeout: silence - keep_alive }
    }
}

/// How long a peer may be silent before its connections are given up: as long as the aggregator may be.
fn silence(store: &Settings, nodes: u64) -> Duration {
    let suspected_ns = match store.detection_ns() {
        // This backend has no failure detector.
        (_, 0) => store.shared.window_hi_ns,
        (_, latest_ns) => latest_ns,
    };
    let least = LEAST_SILENCE.max(TIMEOUT_PER_NODE * nodes as u32);
    Duration::from_nanos(suspected_ns).max(least)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Scheme;

    #[test]
    fn a_node_may_be_silent_for_as_long_as_an_aggregator() {
        let silence_ms = |nodes, scheme, window_ms: u64| {
            let mut settings = Settings::new(scheme);
            settings.shared.window_hi_ns = window_ms * 1_000_000;
            silence(&settings, nodes).as_millis()
        };
        assert_eq!(silence_ms(5, Scheme::Raft, 2000), 2000);
        assert_eq!(silence_ms(5, Scheme::Raft, 20_000), 20_000);
        assert_eq!(silence_ms(5, Scheme::None, 2000), 2000, "nobody takes over");
        assert_eq!(silence_ms(5, Scheme::Raft, 300), 1000, "a busy machine is no dead one");
        assert_eq!(silence_ms(100, Scheme::Raft, 2000), 10_000, "nor are many nodes");
    }
}

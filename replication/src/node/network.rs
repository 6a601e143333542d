//! The network of a node: the transports of both planes, their timeouts, and the lifeline.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::NodeError;
use crate::backend::{Settings, StoreConfig};
use crate::checkpoint::{MAX_PARAMETER_BYTES, NodeId};
use crate::lifeline::{Lifeline, LifelineCount, TcpLifeline};
use crate::transport::Transport;
use crate::transport::identity::{Identity, Plane};
use crate::transport::quic::corrupt::Corruption;
use crate::transport::quic::impair::{self, Impairment, InjectedFaults};
use crate::transport::quic::{BindError, ConnectFailure, HANDSHAKE_TIMEOUT, QuicConfig, QuicTransport};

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
    /// The addresses of every node, including those that may join later. This node binds its own.
    pub hosts: BTreeMap<NodeId, Addresses>,
    /// The hosts to connect to at the start. [`Planes::set_peers`] changes them.
    pub peers: BTreeSet<NodeId>,
    /// Other nodes that may connect on the learning plane. They are never dialled.
    pub guests: BTreeSet<NodeId>,
    /// What the workload needs of the learning plane.
    pub learning: LearningPlane,
    /// See [`QuicConfig::bulk_unused_after`].
    pub bulk_unused_after: Option<Duration>,
    /// Faults to inject; none by default.
    pub faults: Faults,
}

/// The UDP addresses of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// On the learning plane.
    pub learning: SocketAddr,
    /// On the replication plane. Lifelines use the same address with TCP.
    pub replication: SocketAddr,
}

impl Addresses {
    /// For a node whose address is not known. It may connect, but is not dialled.
    pub const UNKNOWN: Self = Self::new(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 0, 0);

    /// Two ports of one IP address.
    #[must_use]
    pub const fn new(ip: IpAddr, learning_port: u16, replication_port: u16) -> Self {
        Self {
            learning: SocketAddr::new(ip, learning_port),
            replication: SocketAddr::new(ip, replication_port),
        }
    }

    fn on(self, plane: Plane) -> SocketAddr {
        match plane {
            Plane::Learning => self.learning,
            Plane::Replication => self.replication,
        }
    }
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
            hosts: hosts
                .into_iter()
                .map(|(node, ip)| (node, Addresses::new(ip, learning_port, replication_port)))
                .collect(),
            guests: BTreeSet::new(),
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
        let own = *self.hosts.get(&node).ok_or(NodeError::NoAddress(node))?;
        let replication = QuicTransport::bind(self.config(Plane::Replication, own.replication, store))?;
        let learning = QuicTransport::bind(self.config(Plane::Learning, own.learning, store))?;
        let mut lifeline = None;
        if store.settings.shared.fast_failover {
            lifeline =
                Some(TcpLifeline::bind(self.identity.clone(), own.replication, self.lifeline_peers()).await?);
        }
        let planes = Planes::new(learning.clone(), replication.clone(), lifeline.clone().map(|tcp| tcp as _));
        let sockets = Sockets { network: Mutex::new(self.clone()), learning, replication, lifeline };
        Ok(Planes { sockets: Some(Arc::new(sockets)), ..planes })
    }

    fn config(&self, plane: Plane, bind: SocketAddr, store: &StoreConfig) -> QuicConfig {
        let corruption = match plane {
            Plane::Learning => &self.faults.learning,
            Plane::Replication => &self.faults.replication,
        };
        let nodes = self.hosts.len() as u32;
        let timeouts = IdleTimeouts::of(plane, self.learning, &store.settings, nodes.into());
        let seed = store.seed ^ self.identity.node().0;
        // The port gives each plane its own schedule of losses.
        let impaired = impair::wrapper(
            self.faults.link,
            seed ^ (u64::from(bind.port()) << 32),
            self.faults.injected.clone(),
        );
        let mut config = QuicConfig {
            peers: self.peers_on(plane),
            keep_alive: timeouts.keep_alive,
            control_idle_timeout: timeouts.idle_timeout,
            bulk_unused_after: self.bulk_unused_after,
            probe_after: Duration::from_nanos(store.settings.shared.heartbeat_ns),
            handshake_timeout: HANDSHAKE_TIMEOUT.max(TIMEOUT_PER_NODE * nodes),
            seed,
            corruption: corruption.clone(),
            wrap_socket: Some(impaired),
            ..QuicConfig::new(self.identity.clone(), plane, bind)
        };
        if plane == Plane::Learning {
            config.clients = self.learning.clients;
            config.max_body_bytes = self.learning.max_body_bytes;
        }
        config
    }

    fn peers_on(&self, plane: Plane) -> BTreeMap<NodeId, SocketAddr> {
        if plane == Plane::Learning && !self.learning.peers {
            return BTreeMap::new();
        }
        let guests =
            self.guests.iter().filter(|_| plane == Plane::Learning).map(|node| (node, &Addresses::UNKNOWN));
        let peers = self.hosts.iter().filter(|(node, _)| self.peers.contains(node));
        guests.chain(peers).map(|(node, addresses)| (*node, addresses.on(plane))).collect()
    }

    /// Hosts that have not joined yet do no harm here: only the aggregator is dialled.
    fn lifeline_peers(&self) -> BTreeMap<NodeId, SocketAddr> {
        let others = self.hosts.iter().filter(|(node, _)| **node != self.identity.node());
        others.map(|(node, addresses)| (*node, addresses.replication)).collect()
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
    network: Mutex<QuicNetwork>,
    learning: Arc<QuicTransport>,
    replication: Arc<QuicTransport>,
    lifeline: Option<Arc<TcpLifeline>>,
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
        self.reconfigure(|network| network.peers = nodes.iter().copied().collect())
    }

    /// Applies a `change` of the identity, the hosts, the peers or the guests to the running network. Connections to nodes
    /// that remain stay open. Has no effect on provided transports.
    ///
    /// # Errors
    /// See [`QuicTransport::reconfigure`].
    pub fn reconfigure(&self, change: impl FnOnce(&mut QuicNetwork)) -> Result<(), BindError> {
        let Some(Sockets { network, learning, replication, lifeline }) = self.sockets.as_deref() else {
            return Ok(());
        };
        let mut network = network.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut network);
        if let Some(lifeline) = lifeline {
            lifeline.reconfigure(network.identity.clone(), network.lifeline_peers())?;
        }
        learning.reconfigure(network.identity.clone(), network.peers_on(Plane::Learning))?;
        replication.reconfigure(network.identity.clone(), network.peers_on(Plane::Replication))
    }

    /// Why `peer` is not connected on `plane`; see [`QuicTransport::failure`].
    #[must_use]
    pub fn failure(&self, plane: Plane, peer: NodeId) -> Option<ConnectFailure> {
        let sockets = self.sockets.as_deref()?;
        match plane {
            Plane::Learning => sockets.learning.failure(peer),
            Plane::Replication => sockets.replication.failure(peer),
        }
    }

    /// The traffic of the lifelines so far.
    #[must_use]
    pub fn lifeline_count(&self) -> LifelineCount {
        self.lifeline.as_ref().map(|lifeline| lifeline.count()).unwrap_or_default()
    }

    /// Closes both transports and the lifeline. Idempotent.
    pub async fn close(&self) {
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

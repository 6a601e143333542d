//! The network of a node: the transports of both planes, their timeouts, and the liveness connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use support::NodeId;
use transport::identity::{Identity, Plane};
use transport::liveness::{Liveness, LivenessCount, TcpLiveness};
use transport::quic::corrupt::Corruption;
use transport::quic::impair::{self, Impairment, InjectedFaults};
use transport::quic::{BindError, HANDSHAKE_TIMEOUT, Peers, QuicConfig, QuicTransport};
use transport::{IdleTimeouts, Transport};

use super::NodeError;
use crate::backend::{Settings, StoreConfig};
use crate::checkpoint::MAX_PARAMETER_BYTES;

/// Minimum time without any packet from a peer before a connection on the replication plane is closed. The
/// time can be long, because stores detect failures with their own heartbeats.
const STORES_SILENCE: Duration = Duration::from_secs(7);
/// Replaces [`STORES_SILENCE`] on the replication plane if the workload does not need fast failure detection.
/// The longer timeout needs fewer keep-alive packets, which suits training jobs whose rounds take minutes and
/// whose links may be metered.
const STORES_SILENCE_BESIDE_JOBS: Duration = Duration::from_secs(20);
/// Lower bound of all idle timeouts, so that a busy machine is not mistaken for a dead one.
const LEAST_SILENCE: Duration = Duration::from_secs(1);
/// Idle timeouts are at least this duration times the number of nodes. Large clusters need the extra time:
/// 100 nodes on a few cores maintain 10,000 connections and respond slowly.
const TIMEOUT_PER_NODE: Duration = Duration::from_millis(100);
/// The keep-alive interval of an unused connection is this duration times the number of nodes. A node
/// therefore sends about two pings per second on each plane, whatever the size of the cluster.
const QUIET_KEEP_ALIVE_PER_NODE: Duration = Duration::from_millis(500);
const MIN_QUIET_KEEP_ALIVE: Duration = Duration::from_secs(5);

/// How a node reaches its peers.
#[derive(Debug, Clone)]
pub enum Network {
    /// The node binds its own sockets.
    Quic(Box<QuicNetwork>),
    /// The caller provides the transports, for example simulated ones.
    Provided(Planes),
}

/// A network that uses QUIC on both planes. With fast failover enabled, it also accepts liveness connections
/// over TCP on the replication port.
#[derive(Debug, Clone)]
pub struct QuicNetwork {
    /// The id and the credentials of this node.
    pub identity: Identity,
    /// The addresses of every node, including those that may join later. This node binds its own.
    pub hosts: BTreeMap<NodeId, Addresses>,
    /// Which of the `hosts` to connect to at startup. Change the set later with [`Planes::set_peers`].
    pub peers: BTreeSet<NodeId>,
    /// Nodes that are not peers but may connect to this node on the learning plane. This node never connects
    /// to them itself.
    pub guests: BTreeSet<NodeId>,
    /// The workload's requirements for the learning plane.
    pub learning: LearningPlane,
    /// How long a connection for large messages (a bulk connection) stays open while it is unused. Applies
    /// only in large clusters; see [`QuicConfig::bulk_unused_after`].
    pub bulk_unused_after: Option<Duration>,
    /// Faults to inject; none by default.
    pub faults: Faults,
}

/// The UDP addresses of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The address on the learning plane.
    pub learning: SocketAddr,
    /// The address on the replication plane. Liveness connections use the same address with TCP.
    pub replication: SocketAddr,
}

impl Addresses {
    /// Placeholder for a node whose address is unknown. That node may connect, but is never dialled.
    pub const UNKNOWN: Self = Self::new(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 0, 0);

    /// Creates the addresses from one IP address and two ports.
    #[must_use]
    pub const fn new(ip: IpAddr, learning_port: u16, replication_port: u16) -> Self {
        Self {
            learning: SocketAddr::new(ip, learning_port),
            replication: SocketAddr::new(ip, replication_port),
        }
    }

    /// Returns the address on `plane`.
    #[must_use]
    pub fn on(self, plane: Plane) -> SocketAddr {
        match plane {
            Plane::Learning => self.learning,
            Plane::Replication => self.replication,
        }
    }
}

/// A workload's requirements for the learning plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LearningPlane {
    /// Whether nodes connect to each other on this plane.
    pub peers: bool,
    /// Whether nodes accept connections from clients, which have their own key.
    pub clients: bool,
    /// Limit on the body of a frame, in bytes.
    pub max_body_bytes: u64,
    /// Whether the workload relies on this plane to detect node failures quickly. If not, both planes get
    /// longer idle timeouts.
    pub detects_failures: bool,
}

/// Faults to inject into a node's outgoing traffic. Clones share the handles, so faults can be changed while
/// the node runs.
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
    /// Creates a network that connects to all `hosts` on the replication plane, and to none on the learning
    /// plane.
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
        let mut liveness = None;
        if store.settings.common.fast_failover {
            let tcp =
                TcpLiveness::bind(self.identity.clone(), own.replication, self.liveness_peers()).await?;
            tcp.follow(replication.clone());
            liveness = Some(tcp);
        }
        let planes = Planes::new(learning.clone(), replication.clone(), liveness.clone().map(|tcp| tcp as _));
        let sockets = Sockets { network: self.clone(), learning, replication, liveness };
        Ok(Planes { sockets: Some(Arc::new(sockets)), ..planes })
    }

    fn config(&self, plane: Plane, bind: SocketAddr, store: &StoreConfig) -> QuicConfig {
        let corruption = match plane {
            Plane::Learning => &self.faults.learning,
            Plane::Replication => &self.faults.replication,
        };
        let nodes = self.hosts.len() as u32;
        let timeouts = self.learning.idle_timeouts(plane, &store.settings, nodes.into());

        let seed = store.seed ^ self.identity.node().0;
        // Mixing in the port gives each plane a different sequence of packet losses.
        let impaired = impair::wrapper(
            self.faults.link,
            seed ^ (u64::from(bind.port()) << 32),
            self.faults.injected.clone(),
        );

        let mut config = QuicConfig {
            peers: self.peers_on(plane),
            keep_alive: timeouts.keep_alive,
            quiet_keep_alive: Some(timeouts.quiet_keep_alive).filter(|quiet| *quiet > timeouts.keep_alive),
            control_idle_timeout: timeouts.idle_timeout,
            bulk_unused_after: self.bulk_unused_after,
            probe_after: store.settings.common.retry_pause(),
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

    /// Returns the addresses of all other hosts, for liveness connections. Including hosts that have not
    /// joined yet is harmless, because a node opens a liveness connection only to the aggregator.
    fn liveness_peers(&self) -> BTreeMap<NodeId, SocketAddr> {
        let others = self.hosts.iter().filter(|(node, _)| **node != self.identity.node());
        others.map(|(node, addresses)| (*node, addresses.replication)).collect()
    }
}

/// The transports of a node. Clones share them.
#[derive(Debug, Clone)]
pub struct Planes {
    /// Carries the workload's messages.
    pub learning: Arc<dyn Transport>,
    /// Carries the store's messages.
    pub replication: Arc<dyn Transport>,
    pub(super) liveness: Option<Arc<dyn Liveness>>,
    sockets: Option<Arc<Sockets>>,
}

#[derive(Debug)]
struct Sockets {
    network: QuicNetwork,
    learning: Arc<QuicTransport>,
    replication: Arc<QuicTransport>,
    liveness: Option<Arc<TcpLiveness>>,
}

impl Planes {
    /// Bundles existing transports for [`Network::Provided`].
    #[must_use]
    pub fn new(
        learning: Arc<dyn Transport>,
        replication: Arc<dyn Transport>,
        liveness: Option<Arc<dyn Liveness>>,
    ) -> Self {
        Self { learning, replication, liveness, sockets: None }
    }

    /// Changes the peers: this node connects to `nodes` and disconnects from all others. Nodes without an
    /// address in [`QuicNetwork::hosts`] are ignored. Has no effect with [`Network::Provided`].
    ///
    /// # Errors
    /// See [`QuicTransport::set_peers`].
    pub fn set_peers(&self, nodes: &[NodeId]) -> Result<(), BindError> {
        let Some(sockets) = &self.sockets else { return Ok(()) };
        let network = QuicNetwork { peers: nodes.iter().copied().collect(), ..sockets.network.clone() };
        sockets.learning.set_peers(network.peers_on(Plane::Learning))?;
        sockets.replication.set_peers(network.peers_on(Plane::Replication))
    }

    /// Replaces the known keys, and the `peers` of each plane. Connections to nodes that are still peers stay open.
    /// Has no effect with [`Network::Provided`].
    ///
    /// # Errors
    /// See [`QuicTransport::reconfigure`].
    pub fn reconfigure(&self, identity: &Identity, peers: impl Fn(Plane) -> Peers) -> Result<(), BindError> {
        let Some(sockets) = &self.sockets else { return Ok(()) };
        if let Some(liveness) = &sockets.liveness {
            let nodes = peers(Plane::Replication).into_keys();
            liveness.reconfigure(
                identity.clone(),
                nodes.map(|node| (node, Addresses::UNKNOWN.replication)).collect(),
            )?;
        }
        sockets.learning.reconfigure(identity.clone(), peers(Plane::Learning))?;
        sockets.replication.reconfigure(identity.clone(), peers(Plane::Replication))
    }

    /// Returns the transport of `plane`, or `None` with [`Network::Provided`].
    #[must_use]
    pub fn quic(&self, plane: Plane) -> Option<&Arc<QuicTransport>> {
        let sockets = self.sockets.as_deref()?;
        Some(match plane {
            Plane::Learning => &sockets.learning,
            Plane::Replication => &sockets.replication,
        })
    }

    /// Returns the traffic of the liveness connections so far.
    #[must_use]
    pub fn liveness_count(&self) -> LivenessCount {
        self.liveness.as_ref().map(|liveness| liveness.count()).unwrap_or_default()
    }

    /// Closes both transports and the liveness connections. Idempotent.
    pub async fn close(&self) {
        tokio::join!(self.learning.close(), self.replication.close());
        if let Some(liveness) = &self.liveness {
            liveness.close();
        }
    }
}

impl LearningPlane {
    /// Returns the timeouts of `plane` in a cluster of `nodes` nodes with this learning plane.
    #[must_use]
    pub fn idle_timeouts(self, plane: Plane, store: &Settings, nodes: u64) -> IdleTimeouts {
        let silence = silence(store, nodes).max(match plane {
            Plane::Learning if self.detects_failures => Duration::ZERO,
            Plane::Replication if !self.detects_failures => STORES_SILENCE_BESIDE_JOBS,
            _ => STORES_SILENCE,
        });
        // A failed peer is noticed after up to one keep-alive interval plus the idle timeout, so the two must
        // add up to `silence`.
        let keep_alive = silence / 4;
        let quiet_keep_alive =
            MIN_QUIET_KEEP_ALIVE.max(QUIET_KEEP_ALIVE_PER_NODE * nodes as u32).max(keep_alive);
        IdleTimeouts { keep_alive, idle_timeout: silence - keep_alive, quiet_keep_alive }
    }
}

/// Returns how long a peer may be silent before its connections are closed: the longest election timeout, but
/// at least `LEAST_SILENCE`, and at least `TIMEOUT_PER_NODE` for each node.
fn silence(store: &Settings, nodes: u64) -> Duration {
    let (_, longest_detection_ns) = store.detection_ns();
    silence_after(longest_detection_ns, store.common.election_timeout.hi_ns(), nodes)
}

fn silence_after(detection_ns: u64, election_timeout_ns: u64, nodes: u64) -> Duration {
    // A backend without a failure detector falls back on the configured election timeout.
    let suspected_ns = if detection_ns == 0 { election_timeout_ns } else { detection_ns };
    let least = LEAST_SILENCE.max(TIMEOUT_PER_NODE * nodes as u32);
    Duration::from_nanos(suspected_ns).max(least)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_timeout_follows_the_election_timeout() {
        let silence_ms = |nodes, detection_ms: u64| {
            silence_after(detection_ms * 1_000_000, 2_000_000_000, nodes).as_millis()
        };
        assert_eq!(silence_ms(5, 2000), 2000);
        assert_eq!(silence_ms(5, 20_000), 20_000);
        assert_eq!(silence_ms(5, 0), 2000, "a backend without failover");
        assert_eq!(silence_ms(5, 300), 1000, "at least one second");
        assert_eq!(silence_ms(100, 2000), 10_000, "at least 100 ms per node");
    }
}

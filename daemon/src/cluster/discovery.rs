//! Finds the running hosts of a cluster on behalf of a host whose daemon is stopped.
//!
//! That host's roster may be outdated, so it also listens at its own address: members that it has never heard of
//! keep dialling it. It cannot authenticate them, but their presence is reason enough not to recover.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use replication::net::transport::Transport;
use replication::net::transport::identity::{Plane, PrivateKey};
use replication::net::transport::quic::{
    ConnectFailure, HANDSHAKE_TIMEOUT, MAX_OUTAGE_BACKOFF, QuicConfig, QuicTransport,
};
use tokio::time::{sleep, timeout};

use super::network::{bind_addresses, resolve};
use super::{Address, Host, PeerState, REQUEST_TAG, RecoveryRefused, Request, Roster};
use crate::rpc;

/// How long the hosts of the roster may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connected host may take to tell the state of its store.
const STATE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Discovery {
    transport: Arc<QuicTransport>,
    /// Refuses everybody on the replication plane, which only hosts dial.
    listener: Arc<QuicTransport>,
}

impl Discovery {
    /// Within this time, every running member dials this host.
    pub(crate) const LISTEN_TIME: Duration = MAX_OUTAGE_BACKOFF.saturating_add(HANDSHAKE_TIMEOUT);

    /// Connects as the host `own` to those hosts of the roster that are running. `bind` is the option of `serve`.
    pub(crate) async fn start(
        roster: &Roster,
        own: &Host,
        key: PrivateKey,
        bind: Option<&Address>,
    ) -> anyhow::Result<Self> {
        let address = |host: &Host| {
            let ip = *resolve(host.address.host()).first()?;
            Some((host.node, SocketAddr::new(ip, host.address.ports(roster.ports).learning)))
        };
        let known: BTreeMap<_, _> =
            roster.hosts.iter().filter(|host| host.node != own.node).filter_map(address).collect();

        let identity = roster.identity(own.node, key);
        let bind = bind_addresses(roster, own, bind);
        let listener =
            QuicTransport::bind(QuicConfig::new(identity.clone(), Plane::Replication, bind.replication))?;
        let config = QuicConfig::new(identity, Plane::Learning, bind.learning);
        let transport = QuicTransport::bind(QuicConfig { peers: known.clone(), ..config })?;

        let _ = timeout(CONNECT_TIMEOUT, transport.ready(&Vec::from_iter(known.into_keys()))).await;
        Ok(Self { transport, listener })
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.transport.connected().borrow().is_empty() && self.obstacle().is_none()
    }

    /// Returns the sign of a cluster that has moved on without this host, if there is one.
    fn obstacle(&self) -> Option<RecoveryRefused> {
        let has_revoked =
            |peer: &NodeId| matches!(self.transport.failure(*peer), Some(ConnectFailure::Revoked { .. }));
        let removal = self.transport.peers().into_iter().find(has_revoked).map(RecoveryRefused::Removed);
        let stranger = self.listener.refusals().borrow().stranger;
        removal.or(stranger.map(|address| RecoveryRefused::Stranger(address.ip().to_canonical())))
    }

    /// Waits until a host connects, for at most [`LISTEN_TIME`](Self::LISTEN_TIME).
    pub(crate) async fn listen(&self) {
        let mut connected = self.transport.connected();
        let mut refusals = self.listener.refusals();
        tokio::select! {
            _ = connected.wait_for(|peers| !peers.is_empty()) => {}
            _ = refusals.wait_for(|refusals| refusals.stranger.is_some()) => {}
            () = sleep(Self::LISTEN_TIME) => {}
        }
    }

    /// Returns the state of each connected host.
    pub(crate) async fn finish(self) -> Result<BTreeMap<NodeId, PeerState>, RecoveryRefused> {
        let connected = self.transport.connected().borrow().clone();
        let ask = async |node| {
            let state = timeout(STATE_TIMEOUT, self.known_state(node)).await;
            (node, state.unwrap_or(PeerState::Unknown))
        };
        let peers = join_all(connected.into_iter().map(ask)).await;

        let obstacle = self.obstacle();
        tokio::join!(self.transport.close(), self.listener.close());
        obstacle.map_or_else(|| Ok(peers.into_iter().collect()), Err)
    }

    /// Asks `peer` until it knows the state of its store.
    async fn known_state(&self, peer: NodeId) -> PeerState {
        loop {
            let reply = rpc::send(&*self.transport, peer, rpc::encode(REQUEST_TAG, &Request::State)).await;
            match reply.and_then(rpc::typed) {
                Ok(PeerState::Unknown) | Err(_) => sleep(RETRY_INTERVAL).await,
                Ok(state) => return state,
            }
        }
    }
}

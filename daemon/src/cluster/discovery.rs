//! Asks the running hosts whether this one may recover the cluster, or for a roster that lists it.
//!
//! A survivor's roster may be outdated, so it also listens for [strangers](super::founding). Their presence is reason
//! enough not to recover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::bail;
use futures_util::future::join_all;
use replication::NodeId;
use replication::node::Addresses;
use replication::protocol::LogEnd;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use transport::Transport;
use transport::identity::{Identity, Plane};
use transport::quic::{ConnectFailure, Peers, QuicConfig, QuicTransport};

use super::catch_up::Poll;
use super::dialling::Dialler;
use super::founding::{LISTEN_TIME, stranger};
use super::network::{any_interface, peers_of};
use super::survey::{CONNECT_TIME, Report};
use super::{
    Cluster, PeerState, REQUEST_TAG, Recovery, RecoveryPlan, RecoveryRefused, Request, Roster, Trainers,
};
use crate::{BadInput, Error, rpc};

/// How long a connected host may take to tell the state of its store. The connections of a dead one end sooner.
const STATE_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

fn dial(identity: Identity, bind: SocketAddr, peers: Peers) -> anyhow::Result<Arc<QuicTransport>> {
    let transport = QuicTransport::bind(QuicConfig::new(identity.clone(), Plane::Learning, bind))?;
    transport.reconfigure(identity, peers)?;
    Ok(transport)
}

/// Returns a host that has revoked the key of `transport`.
fn revoker(transport: &QuicTransport) -> Option<NodeId> {
    transport
        .peers()
        .into_iter()
        .find(|peer| matches!(transport.failure(*peer), Some(ConnectFailure::Revoked { .. })))
}

/// Asks the hosts of `old` until they have a roster with the host `identity`, which was added later.
pub(crate) async fn ask_for_roster(
    old: &Roster,
    identity: Identity,
    print: fn(String),
) -> anyhow::Result<Roster> {
    let node = identity.node();
    let quic = dial(identity, SocketAddr::new(any_interface(), 0), peers_of(old, old, Plane::Learning))?;
    let transport: Arc<dyn Transport> = quic.clone();
    let ask = async |peer| {
        let request = rpc::encode(REQUEST_TAG, &Request::Survey(old.position()));
        let report: Report =
            rpc::typed(rpc::ask(&transport, peer, request, rpc::REPLY_TIMEOUT).await).ok()?;
        Some((peer, report.roster?))
    };

    let mut logged = BTreeMap::new();
    loop {
        let _ = timeout(CONNECT_TIME, quic.ready(&quic.peers())).await;
        let newer: BTreeMap<_, _> =
            join_all(quic.peers().into_iter().map(ask)).await.into_iter().flatten().collect();
        // This host has no store that a recovery could have fenced.
        let recoveries = newer.values().map(|roster| roster.recoveries).min().unwrap_or_default();
        let poll = Poll { newer, is_complete: true, ..Poll::default() };
        if let Some(roster) = poll.next_roster(node, &Roster { recoveries, ..old.clone() }) {
            quic.close().await;
            return Ok(roster);
        } else if let Some(peer) = revoker(&quic) {
            bail!(BadInput(RecoveryRefused::Removed(peer).to_string()));
        }

        for peer in quic.peers() {
            if let Some(problem) = Dialler::Host.explain(&quic.failures(peer))
                && logged.insert(peer, problem.clone()).as_ref() != Some(&problem)
            {
                print(format!("node {peer}: {problem}"));
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// The transports of a host that wants to recover.
pub(crate) struct Discovery {
    learning: Arc<QuicTransport>,
    replication: Arc<QuicTransport>,
    bound_at: Instant,
    /// This host's own vote.
    recoverer: Arc<OnceLock<NodeId>>,
}

impl Discovery {
    /// Binds the ports of a host whose daemon is stopped. `seed` is the roster of its cluster file.
    pub(crate) fn bind(
        roster: &Roster,
        seed: &Roster,
        identity: Identity,
        bind: Addresses,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            learning: dial(identity.clone(), bind.learning, peers_of(roster, seed, Plane::Learning))?,
            replication: QuicTransport::bind(QuicConfig::new(
                identity,
                Plane::Replication,
                bind.replication,
            ))?,
            bound_at: Instant::now(),
            recoverer: Arc::default(),
        })
    }

    pub(crate) async fn close(self) {
        tokio::join!(self.learning.close(), self.replication.close());
    }

    /// Decides for this host, whose log ends with `log`, in a roster of so many `hosts`. If the decision `is_final` and
    /// no host answers, it first waits until every running member must have dialled.
    pub(crate) async fn decide(
        &self,
        log: &LogEnd,
        hosts: usize,
        is_final: bool,
    ) -> Result<Recovery, String> {
        let _ = timeout_at(self.bound_at + CONNECT_TIME, self.learning.ready(&self.learning.peers())).await;
        while is_final && self.is_alone() && self.bound_at.elapsed() < LISTEN_TIME {
            sleep(RETRY_INTERVAL).await;
        }

        let ask = async |node| {
            let state = timeout(STATE_TIMEOUT, self.known_state(node)).await;
            Some((node, state.unwrap_or(Some(PeerState::Unknown))?))
        };
        let peers: BTreeMap<_, _> =
            join_all(self.connected().into_iter().map(ask)).await.into_iter().flatten().collect();
        if let Some(obstacle) = self.obstacle() {
            return Err(obstacle.to_string());
        }

        let recovery = Recovery::decide(self.learning.local(), log, &peers, hosts).map_err(|refused| {
            let running = Vec::from_iter(peers.keys().map(NodeId::to_string)).join(", ");
            format!("other hosts are running (nodes: {running}): {refused}")
        })?;
        if is_final {
            self.collect_votes(&peers).await.map_err(|refused| refused.to_string())?;
        }
        Ok(recovery)
    }

    /// Gets the votes of all survivors. Everybody asks in the same order, so one of several concurrent requests wins.
    async fn collect_votes(&self, peers: &BTreeMap<NodeId, PeerState>) -> Result<(), RecoveryRefused> {
        let local = self.learning.local();
        let others = peers.iter().filter(|(_, state)| **state != PeerState::Lost).map(|(peer, _)| *peer);
        for survivor in BTreeSet::from_iter(others.chain([local])) {
            let chosen = if survivor == local {
                *self.recoverer.get_or_init(|| local)
            } else {
                let request = rpc::encode(REQUEST_TAG, &Request::VoteForRecovery);
                let reply = rpc::send(&*self.learning, survivor, request).await;
                reply.and_then(rpc::typed).map_err(|_| RecoveryRefused::Unknown(survivor))?
            };
            if chosen != local {
                return Err(RecoveryRefused::Begun(chosen));
            }
        }
        Ok(())
    }

    /// Returns the hosts that are connected on either plane.
    fn connected(&self) -> BTreeSet<NodeId> {
        let planes = [&self.learning, &self.replication].map(|plane| plane.connected().borrow().clone());
        planes.into_iter().flatten().filter(|node| Trainers::number(*node).is_none()).collect()
    }

    fn is_alone(&self) -> bool {
        self.connected().is_empty() && self.obstacle().is_none()
    }

    /// Returns the sign of a cluster that has moved on without this host, if there is one.
    fn obstacle(&self) -> Option<RecoveryRefused> {
        let removal = revoker(&self.learning).map(RecoveryRefused::Removed);
        removal.or(stranger(&self.replication).map(RecoveryRefused::Stranger))
    }

    /// Asks `peer` until it knows the state of its store. Returns `None` if it disconnects.
    async fn known_state(&self, peer: NodeId) -> Option<PeerState> {
        while self.connected().contains(&peer) {
            let reply = rpc::send(&*self.learning, peer, rpc::encode(REQUEST_TAG, &Request::State)).await;
            match reply.and_then(rpc::typed) {
                Ok(PeerState::Unknown) | Err(_) => sleep(RETRY_INTERVAL).await,
                Ok(state) => return Some(state),
            }
        }
        None
    }
}

impl Cluster {
    /// Returns what a recovery on this running host does. If the operator `accepts_loss`, also has the daemon begin it.
    pub(crate) async fn recover(&self, accepts_loss: bool) -> Result<RecoveryPlan, Error> {
        let jobs = self.jobs()?;
        let hosts = self.roster().hosts.len();
        if hosts == 1 {
            return Err(Error::Invalid("this host is the whole cluster, and needs no recovery".into()));
        }

        let discovery = Discovery {
            learning: self.quic(Plane::Learning).clone(),
            replication: self.quic(Plane::Replication).clone(),
            bound_at: self.started,
            recoverer: self.recoverer.clone(),
        };
        let recovery =
            discovery.decide(&jobs.log_end(), hosts, accepts_loss).await.map_err(Error::Invalid)?;
        let survivor =
            jobs.node().preview_recovery().await.map_err(|error| Error::Unavailable(error.to_string()))?;
        let survivor =
            survivor.ok_or_else(|| Error::Invalid("this host's store is empty; use another host".into()))?;

        if accepts_loss {
            self.recovery.send_replace(Some(recovery));
        }
        Ok(RecoveryPlan { recovery, salvage: survivor.into() })
    }

    /// Waits until an operator has accepted a recovery.
    pub(crate) async fn accepted_recovery(&self) -> Option<Recovery> {
        *self.recovery.subscribe().wait_for(Option::is_some).await.ok()?
    }
}

//! Decides when a daemon that was told to stop may exit.
//!
//! It stays while a trainer needs it: a trainer on this host, or any trainer if the hosts that keep running are no
//! quorum. Whether that trainer is stopping too does not matter, because its signal may come later, or may not reach
//! its daemon.
//!
//! Each host marks itself as draining before it asks the others. So of two hosts that stop at once, at least one
//! knows that it cannot count on the other.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use replication::protocol::LogEnd;
use tokio::time::{sleep, timeout};

use super::claims::DrainState;
use super::{JobName, Jobs, REQUEST_TAG, Request};
use crate::rpc;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After its grace period, a daemon gives up on saves that have not moved for this long.
pub const FLUSH_PATIENCE: Duration = Duration::from_secs(5);

/// The trainers that a draining host waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dependent {
    /// Those on this host.
    Local,
    /// One on this other host, which would lose its quorum.
    Remote(NodeId),
}

impl fmt::Display for Dependent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("this host's training programs to save and stop"),
            Self::Remote(node) => {
                write!(f, "the training program on node {node}, whose quorum needs this host")
            }
        }
    }
}

/// Returns who still needs the host `local`. `peers` are the other reachable hosts, and `log` says who votes. A put also
/// needs `replicas` hosts.
fn dependent(
    local: NodeId,
    own: DrainState,
    peers: &BTreeMap<NodeId, DrainState>,
    log: &LogEnd,
    replicas: usize,
) -> Option<Dependent> {
    let staying = peers.values().filter(|peer| !peer.is_draining).count();
    let has_quorum =
        peers.len() + 1 >= replicas && log.has_quorum(|voter| voter == local || peers.contains_key(&voter));
    let leaves_quorum = staying >= replicas
        && log.has_quorum(|voter| peers.get(&voter).is_some_and(|peer| !peer.is_draining));

    if own.may_save || (own.holds_lease && has_quorum) {
        return Some(Dependent::Local);
    }
    let (holder, _) = peers.iter().find(|(_, peer)| peer.holds_lease)?;
    (has_quorum && !leaves_quorum).then_some(Dependent::Remote(*holder))
}

impl Jobs {
    /// Asks the lease holders on this host to save and stop, takes no more leases, and waits until no trainer needs
    /// this host. Calls `on_wait` whenever the reason for waiting changes. The caller must limit the time.
    pub async fn drain(&self, on_wait: &(dyn Fn(Dependent) + Sync)) {
        self.claims.drain();

        let mut peers = BTreeMap::new();
        let mut reported = None;
        loop {
            self.update_drain_states(&mut peers).await;
            let own = self.claims.drain_state();
            let replicas = self.store().guarantees().replicas.unwrap_or(0) as usize;
            let Some(dependent) = dependent(self.node.id(), own, &peers, &self.log_end(), replicas) else {
                return;
            };

            if reported.replace(dependent) != Some(dependent) {
                on_wait(dependent);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`drain`](Self::drain), for at most `grace`. Stays longer while the saves of stopping hosts are on their way,
    /// because a standby would resume without them.
    pub async fn drain_within(&self, grace: Duration, on_wait: &(dyn Fn(Dependent) + Sync)) {
        let limit = async {
            sleep(grace).await;
            let mut had_saves = self.claims.drain_state().awaits_saves;
            self.flush_all().await;
            self.claims.stop_awaiting_saves();

            let mut peers = BTreeMap::new();
            self.update_drain_states(&mut peers).await;
            while peers.values().any(|peer| peer.awaits_saves) {
                had_saves = true;
                sleep(POLL_INTERVAL).await;
                self.update_drain_states(&mut peers).await;
            }

            if had_saves {
                // Their trainers could not release their leases until now.
                sleep(FLUSH_PATIENCE).await;
            }
        };

        tokio::select! {
            biased;
            () = self.drain(on_wait) => {}
            () = limit => {}
        }
    }

    /// Waits for the saves so far of all jobs, as long as bytes move.
    async fn flush_all(&self) {
        let flush = |(job, token): (JobName, u64)| async move { self.flush(&job, token).await };
        let mut flushing = pin!(join_all(self.claims.pending().into_iter().map(flush)));
        loop {
            let before = self.node.progress();
            if timeout(FLUSH_PATIENCE, &mut flushing).await.is_ok() || self.node.progress() == before {
                return;
            }
        }
    }

    /// Asks the connected hosts. One that is slow to answer, as during a large save, keeps its previous state.
    async fn update_drain_states(&self, peers: &mut BTreeMap<NodeId, DrainState>) {
        let connected = self.connected().borrow().clone();
        peers.retain(|peer, _| connected.contains(peer));

        let ask = |peer| async move {
            let request = rpc::encode(REQUEST_TAG, &Request::DrainState);
            let reply = rpc::ask(&self.node.planes.learning, peer, request, rpc::REPLY_TIMEOUT).await;
            Some((peer, rpc::typed::<DrainState>(reply).ok()?))
        };
        peers.extend(join_all(connected.into_iter().map(ask)).await.into_iter().flatten());
    }
}

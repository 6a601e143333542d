//! Decides whether a stopped host may recover its cluster, and how. This module does no I/O.
//!
//! A recovery fences every other intact store. The host's own log may be far behind, so the decision rests on the
//! newest log among the hosts that answer, and never on the cluster file.

use std::collections::BTreeMap;

use replication::{LogEnd, NodeId};
use serde::{Deserialize, Serialize};

/// What another running host says about its store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerState {
    /// The host is starting, or is connected but does not answer.
    Unknown,
    /// The host waits for a refill.
    Lost,
    /// The host has opened its store.
    Intact {
        /// The end of its log.
        log: LogEnd,
        /// The leader, if it answers this host now.
        leader: Option<NodeId>,
    },
}

/// How a cluster is recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// This host becomes a cluster of its own.
    Alone,
    /// The hosts that have lost their stores are refilled, and stay members.
    Refill,
}

/// Why a host must not recover its cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefused {
    /// The cluster needs no recovery.
    #[error("enough voters have intact stores; start this host again")]
    EnoughVoters,
    /// This host leads, and a recovery would fence it.
    #[error(
        "node {0} leads a running cluster; start this host again. If the cluster accepts no writes, stop node {0} and recover there"
    )]
    Leader(NodeId),
    /// This host has entries that a recovery would lose.
    #[error("node {0} is running with a newer log; stop it, and recover there")]
    NewerLog(NodeId),
    /// This host may have an intact store.
    #[error("node {0} is starting or does not answer; try again, or stop it")]
    Unknown(NodeId),
    /// This host has revoked the key of the one that wants to recover.
    #[error("node {0} is running, and has removed this host from the cluster; use the remaining hosts")]
    Removed(NodeId),
    /// A host with an unknown key runs at this address.
    #[error(
        "{0} is running, and may have joined while this host was off; copy its cluster file here and try again. If it is not yours, block it"
    )]
    Stranger(std::net::IpAddr),
}

impl Recovery {
    /// Decides for the stopped host `node`, whose log ends with `own`, given the running `peers` and the number of
    /// `hosts` in the roster.
    ///
    /// # Errors
    /// A recovery is needless, or would discard what a running host has.
    pub fn decide(
        node: NodeId,
        own: &LogEnd,
        peers: &BTreeMap<NodeId, PeerState>,
        hosts: usize,
    ) -> Result<Self, RecoveryRefused> {
        let mut newest = own;
        let mut newer_peer = None;
        for (peer, state) in peers {
            match state {
                PeerState::Unknown => return Err(RecoveryRefused::Unknown(*peer)),
                PeerState::Intact { leader: Some(leader), .. } => {
                    return Err(RecoveryRefused::Leader(*leader));
                }
                PeerState::Intact { log, .. } if log.position() > newest.position() => {
                    newest = log;
                    newer_peer = Some(*peer);
                }
                PeerState::Intact { .. } | PeerState::Lost => {}
            }
        }

        let is_lost = |host| peers.get(&host) == Some(&PeerState::Lost);
        let is_intact = |host| host == node || matches!(peers.get(&host), Some(PeerState::Intact { .. }));
        // If all hosts run, half of the voters can refill the other half.
        let refills_itself = peers.len() + 1 >= hosts && !newest.has_quorum(is_lost);
        if !peers.is_empty() && (newest.has_quorum(is_intact) || refills_itself) {
            return Err(RecoveryRefused::EnoughVoters);
        }

        // A refill starts from the newest running store, wherever that is.
        if !peers.is_empty() && newest.has_quorum(|host| host == node || is_lost(host)) {
            return Ok(Self::Refill);
        }
        newer_peer.map_or(Ok(Self::Alone), |peer| Err(RecoveryRefused::NewerLog(peer)))
    }
}

//! Decides whether a host may recover its cluster, and how. This module does no I/O.
//!
//! A recovery fences every other intact store. The host's own log may be far behind, so the decision rests on the
//! newest log among the hosts that answer, and never on the cluster file.

use std::collections::BTreeMap;

use replication::NodeId;
use replication::protocol::LogEnd;
use replication::store::Survivor;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::jobs::{Catalog, JobName, Stored, surviving_catalogs};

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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Recovery {
    /// This host becomes a cluster of its own.
    Alone,
    /// The hosts that have lost their stores are refilled, and stay members.
    Refill,
}

/// What a recovery on one host does.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct RecoveryPlan {
    pub(crate) recovery: Recovery,
    pub(crate) salvage: Salvage,
}

/// What one host's store has left.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Salvage {
    /// The term of the last entry of its log.
    pub(crate) term: u64,
    /// The index of that entry.
    pub(crate) index: u64,
    /// The checkpoint from which each job would continue.
    pub(crate) newest: Vec<JobRound>,
    /// The retained checkpoints of which the host has no intact copy.
    pub(crate) lost: Vec<JobRound>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct JobRound {
    pub(crate) job: JobName,
    pub(crate) round: u64,
    pub(crate) bytes: u64,
}

impl From<Survivor> for Salvage {
    fn from(survivor: Survivor) -> Self {
        let describe = |job: &JobName, stored: &Stored| JobRound {
            job: job.clone(),
            round: stored.round,
            bytes: stored.content.bytes,
        };
        let catalogs = surviving_catalogs(&survivor);
        let newest =
            catalogs.iter().filter_map(|(job, catalog)| Some(describe(job, catalog.newest()?))).collect();

        let mut records = survivor.records();
        records.extend(survivor.lacking());
        records.sort_by_key(|record| record.id);
        let mut lost = Vec::new();
        for Catalog { job, checkpoints, .. } in Catalog::all(records) {
            let lacking = checkpoints.iter().filter(|stored| survivor.bytes(stored.content.digest).is_none());
            lost.extend(lacking.map(|stored| describe(&job, stored)));
        }

        let (term, index) = survivor.position();
        Self { term, index, newest, lost }
    }
}

/// Why a host must not recover its cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefused {
    /// The cluster needs no recovery.
    #[error("enough voters have intact stores, so it is enough that their daemons run")]
    EnoughVoters,
    /// This host leads, and a recovery would fence it.
    #[error("node {0} leads a running cluster. If it accepts no writes, recover there")]
    Leader(NodeId),
    /// This host has entries that a recovery would lose.
    #[error("node {0} is running with a newer log; recover there")]
    NewerLog(NodeId),
    /// This host may have an intact store.
    #[error("node {0} is starting or does not answer; try again, or stop it")]
    Unknown(NodeId),
    /// This host has begun a recovery. A second one would result in two clusters.
    #[error(
        "node {0} has begun to recover the cluster; if that has failed, repeat it there, or restart the survivors"
    )]
    Begun(NodeId),
    /// This host has revoked the key of the one that wants to recover.
    #[error("node {0} is running, and has removed this host from the cluster; use the remaining hosts")]
    Removed(NodeId),
    /// A host with an unknown key runs at this address.
    #[error(
        "{0} is running, and may have joined while this host was off; restart with its cluster file and try again. If it is not yours, block it"
    )]
    Stranger(std::net::IpAddr),
}

impl Recovery {
    /// Decides for the host `node`, whose log ends with `own`, given the running `peers` and the number of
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
                PeerState::Intact { leader: Some(leader), .. } if *leader != node => {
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

//! A node's state as a single value. It is served as JSON at `/status` for `harness watch`, and feeds the
//! gauges at `/metrics`.

use std::collections::BTreeMap;

use replication::net::transport::{FrameCount, Traffic};
use replication::{Epoch, Suspicion};
use schema::plan::Plan;
use schema::units::nanoseconds;
use serde::{Deserialize, Serialize};

use super::observed::Last;
use crate::control::Status;

/// A node's state at the time of a scrape.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// The same status that the controller can request.
    pub status: Status,
    /// The value of the `round` metric for workloads that have no training rounds. A key-value store reports
    /// the number of its newest batch of writes.
    pub round: u64,
    /// For each peer, how close the failure detector is to suspecting it. At a level of 1 or more, the peer
    /// is suspected.
    pub suspicions: Vec<Suspicion>,
    /// Number of connected peers on the learning plane and on the replication plane, in that order.
    pub connected: [usize; 2],
}

/// A node at one moment, as it sees itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub node: u64,
    pub backend: String,
    pub workload: String,
    /// The current epoch, if the node knows one.
    pub epoch: Option<Epoch>,
    /// The newest round that the node started, trained in or stored. A key-value store has no rounds, and
    /// reports the number of its newest batch of writes instead.
    pub round: u64,
    /// Time since the node learned of the newest acknowledged checkpoint that it stores.
    pub checkpoint_age_ns: Option<u64>,
    /// Number of nodes known to store the last checkpoint that this node wrote, at the time when the write
    /// was acknowledged.
    #[serde(rename = "holders")]
    pub replicas: Option<usize>,
    /// Bytes that the node has sent, by message class.
    pub sent_bytes: BTreeMap<String, u64>,
    /// For each monitored peer, how close the failure detector is to suspecting it. At 1000 or more, the peer
    /// is suspected.
    pub suspicion_milli: BTreeMap<u64, u64>,
    /// Duration of the last operation of each kind.
    pub last_took_ns: BTreeMap<String, u64>,
}

impl NodeStatus {
    /// Builds the status of `node` from a snapshot and the recorded values.
    pub(super) fn of(plan: &Plan, node: u64, snapshot: &Snapshot, last: &Last) -> Self {
        let status = &snapshot.status;
        let held = status.latest.map_or(0, |held| held.id.round);
        Self {
            node,
            backend: plan.server(),
            workload: plan.workload.settings().name().into(),
            epoch: status.epoch,
            round: snapshot.round.max(last.round).max(held),
            checkpoint_age_ns: last.checkpoint.map(|(_, at)| nanoseconds(at.elapsed())),
            replicas: last.replicas,
            sent_bytes: sent_bytes([&status.learning, &status.replication], status.liveness.sent_bytes),
            // The cast to `u64` saturates, so even an infinite suspicion level is safe.
            suspicion_milli: snapshot
                .suspicions
                .iter()
                .map(|suspicion| (suspicion.node.0, (suspicion.level * 1000.0) as u64))
                .collect(),
            last_took_ns: last.took.iter().map(|(name, took)| ((*name).into(), nanoseconds(*took))).collect(),
        }
    }

    /// Returns whether the node considers itself the aggregator.
    #[must_use]
    pub fn aggregates(&self) -> bool {
        self.epoch.is_some_and(|epoch| epoch.node.0 == self.node)
    }
}

fn sent_bytes(planes: [&Traffic; 2], liveness: u64) -> BTreeMap<String, u64> {
    let mut sent = BTreeMap::from([("lifeline".to_owned(), liveness)]);
    for (class, FrameCount { sent_bytes, .. }) in planes.into_iter().flat_map(|traffic| &traffic.frames) {
        *sent.entry(class.name().to_owned()).or_default() += sent_bytes;
    }
    sent.retain(|_, bytes| *bytes > 0);
    sent
}

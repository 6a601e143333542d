//! Tracks the nodes' events during one election, and derives from them when the failure was suspected, when
//! the new aggregator was elected and when all survivors agreed. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use node::control::{Lifecycle, NodeEvent};
use replication::event::StoreEvent;
use replication::{CheckpointId, Epoch, NodeId};

/// A node's report that it suspects the aggregator of having failed, and how long it had not heard from the
/// aggregator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Suspicion {
    pub(super) at_ns: u64,
    pub(super) by: NodeId,
    pub(super) silence_ns: Option<u64>,
}

/// The state of a node, from the events of its current incarnation.
#[derive(Debug, Clone, Default)]
struct View {
    /// Number of connected peers.
    peers: u64,
    /// The epoch that the node follows.
    epoch: Option<Epoch>,
    /// The round of the newest write that the node has applied.
    applied: u64,
}

/// The controller's view of the cluster.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    views: BTreeMap<NodeId, View>,
    /// When each node learned of each epoch.
    learned: BTreeMap<Epoch, BTreeMap<NodeId, u64>>,
    suspicions: BTreeSet<Suspicion>,
    /// The newest round that an aggregator wrote.
    written: u64,
    /// Why the last write request failed.
    failure: Option<String>,
}

/// A fault of the aggregator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Injection {
    /// When the fault was requested; none of its effects is earlier.
    pub(super) at_ns: u64,
    /// The epoch that the fault ends.
    pub(super) epoch: Epoch,
    pub(super) survivors: Vec<NodeId>,
}

/// A finished election. Its times are timestamps on the controller's clock. They are not relative to the
/// fault, because a remote host reports the exact time of the fault only later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Election {
    pub(super) epoch: Epoch,
    /// When the survivor that first suspected the aggregator had last heard from the aggregator. `None` if
    /// the survivor did not report that time.
    pub(super) heard_at_ns: Option<u64>,
    pub(super) suspected_at_ns: Option<u64>,
    pub(super) suspicions: u64,
    pub(super) elected_at_ns: u64,
    pub(super) agreed_at_ns: u64,
}

impl Cluster {
    /// Resets the view of a node that starts or restarts.
    pub(super) fn begin(&mut self, node: NodeId) {
        self.views.insert(node, View::default());
    }

    pub(super) fn observe(&mut self, node: NodeId, at_ns: u64, event: &NodeEvent) {
        let Some(view) = self.views.get_mut(&node) else { return };
        match event {
            NodeEvent::Store(StoreEvent::AggregatorChanged { epoch }) => {
                view.epoch = *epoch;
                if let Some(epoch) = epoch {
                    self.learned.entry(*epoch).or_default().entry(node).or_insert(at_ns);
                }
            }
            NodeEvent::Store(StoreEvent::Suspected { silence_ns, .. }) => {
                self.suspicions.insert(Suspicion { at_ns, by: node, silence_ns: *silence_ns });
            }
            NodeEvent::Store(StoreEvent::Applied { id: CheckpointId { round, .. }, .. }) => {
                view.applied = view.applied.max(*round);
            }
            NodeEvent::Store(StoreEvent::SnapshotInstalled { latest }) => {
                view.applied = view.applied.max(latest.map_or(0, |id| id.round));
            }
            NodeEvent::Node(Lifecycle::Connected { peers }) => view.peers = *peers,
            NodeEvent::Node(Lifecycle::Written { round, failure: None }) => {
                self.written = self.written.max(*round);
            }
            NodeEvent::Node(Lifecycle::Written { failure: Some(failure), .. }) => {
                self.failure = Some(failure.clone());
            }
            _ => {}
        }
    }

    /// Returns the current epoch if all nodes agree on it and are connected to each other.
    pub(super) fn recovered_epoch(&self) -> Option<Epoch> {
        let epoch = self.views.values().next()?.epoch?;
        let others = self.views.len() as u64 - 1;
        let whole = self.views.values().all(|view| view.epoch == Some(epoch) && view.peers == others);
        whole.then_some(epoch)
    }

    /// Returns whether `round` was acknowledged and all `replicas` have applied it.
    pub(super) fn holds(&self, round: u64, replicas: &[NodeId]) -> bool {
        let applied = |node: &NodeId| self.views.get(node).is_some_and(|view| view.applied >= round);
        self.written >= round && replicas.iter().all(applied)
    }

    /// Takes the reason why the last write request failed, if any.
    pub(super) fn take_failure(&mut self) -> Option<String> {
        self.failure.take()
    }

    /// Describes the state of every node, for error messages.
    pub(super) fn describe(&self) -> String {
        let words = self.views.iter().map(|(node, view)| {
            let aggregator = Epoch::describe(view.epoch);
            format!("node {node}: aggregator {aggregator}, {} peers, round {}", view.peers, view.applied)
        });
        words.collect::<Vec<_>>().join("; ")
    }

    /// Clears the events of earlier trials.
    pub(super) fn forget(&mut self) {
        self.learned.clear();
        self.suspicions.clear();
    }

    /// Counts the false suspicions: those between the last call of [`forget`](Self::forget) and the fault at
    /// `at_ns`, while the aggregator was still healthy.
    pub(super) fn suspicions_before(&self, at_ns: u64) -> u64 {
        self.suspicions.iter().filter(|suspicion| suspicion.at_ns < at_ns).count() as u64
    }

    /// Returns the election that followed `injection`, once every survivor follows the same new aggregator.
    pub(super) fn election(&self, injection: &Injection) -> Option<Election> {
        let survivors =
            injection.survivors.iter().map(|node| self.views.get(node)).collect::<Option<Vec<_>>>()?;
        let epoch = survivors.first()?.epoch.filter(|epoch| *epoch > injection.epoch)?;
        if survivors.iter().any(|view| view.epoch != Some(epoch)) {
            return None;
        }

        let learned = self.learned.get(&epoch)?;
        let agreed = injection.survivors.iter().filter_map(|node| learned.get(node)).max()?;
        let after: Vec<&Suspicion> = self
            .suspicions
            .iter()
            .filter(|suspicion| {
                suspicion.at_ns >= injection.at_ns && injection.survivors.contains(&suspicion.by)
            })
            .collect();
        let heard = |suspicion: &&Suspicion| suspicion.at_ns.checked_sub(suspicion.silence_ns?);
        Some(Election {
            epoch,
            heard_at_ns: after.first().and_then(heard),
            suspected_at_ns: after.first().map(|suspicion| suspicion.at_ns),
            suspicions: after.len() as u64,
            elected_at_ns: *learned.get(&epoch.node)?,
            agreed_at_ns: *agreed,
        })
    }
}

#[cfg(test)]
mod tests {
    use replication::{Digest, Phase, Slot};

    use super::*;

    fn epoch(counter: u64, node: u64) -> Epoch {
        Epoch { counter, node: NodeId(node) }
    }

    fn follows(cluster: &mut Cluster, node: u64, at_ns: u64, epoch: Epoch) {
        let event = StoreEvent::AggregatorChanged { epoch: Some(epoch) };
        cluster.observe(NodeId(node), at_ns, &NodeEvent::Store(event));
    }

    fn suspects(cluster: &mut Cluster, node: u64, at_ns: u64, silence_ns: u64) {
        let silence_ns = Some(silence_ns);
        let event = StoreEvent::Suspected { epoch: None, silence_ns, connection_closed: false };
        cluster.observe(NodeId(node), at_ns, &NodeEvent::Store(event));
    }

    fn cluster() -> Cluster {
        let mut cluster = Cluster::default();
        for node in 1..=3 {
            cluster.begin(NodeId(node));
            follows(&mut cluster, node, 10, epoch(1, 1));
        }
        cluster
    }

    fn injection() -> Injection {
        Injection { at_ns: 1000, epoch: epoch(1, 1), survivors: vec![NodeId(2), NodeId(3)] }
    }

    #[test]
    fn a_cluster_is_healthy_when_all_nodes_are_connected_and_agree() {
        let mut cluster = cluster();
        for node in 1..=3 {
            assert_eq!(cluster.recovered_epoch(), None);
            let connected = Lifecycle::Connected { peers: 2 };
            cluster.observe(NodeId(node), 20, &NodeEvent::Node(connected));
        }
        assert_eq!(cluster.recovered_epoch(), Some(epoch(1, 1)));
        cluster.begin(NodeId(1));
        assert_eq!(cluster.recovered_epoch(), None, "node 1 restarted");
    }

    #[test]
    fn a_round_is_held_when_it_was_acknowledged_and_applied() {
        let mut cluster = cluster();
        let written = Lifecycle::Written { round: 4, failure: None };
        cluster.observe(NodeId(1), 20, &NodeEvent::Node(written));
        assert!(cluster.holds(4, &[]) && !cluster.holds(4, &[NodeId(2)]) && !cluster.holds(5, &[]));
        let id =
            CheckpointId { epoch: epoch(1, 1), round: 4, phase: Phase::AggregateFit, slot: Slot::Global };
        let applied = StoreEvent::Applied { id, digest: Digest::of(b""), bytes: 0 };
        cluster.observe(NodeId(2), 21, &NodeEvent::Store(applied));
        assert!(cluster.holds(4, &[NodeId(2)]));
    }

    #[test]
    fn an_election_ends_when_every_survivor_follows_the_same_new_aggregator() {
        let mut cluster = cluster();
        suspects(&mut cluster, 3, 900, 5);
        suspects(&mut cluster, 2, 1170, 185);
        follows(&mut cluster, 2, 1180, epoch(2, 2));
        assert_eq!(cluster.election(&injection()), None);
        suspects(&mut cluster, 3, 1181, 190);
        follows(&mut cluster, 3, 1190, epoch(2, 2));
        let election = cluster.election(&injection()).unwrap();
        assert_eq!(
            election,
            Election {
                epoch: epoch(2, 2),
                heard_at_ns: Some(985),
                suspected_at_ns: Some(1170),
                suspicions: 2,
                elected_at_ns: 1180,
                agreed_at_ns: 1190,
            }
        );
        assert_eq!(cluster.suspicions_before(1000), 1, "the aggregator was still healthy");
    }

    #[test]
    fn the_winner_is_the_aggregator_that_all_survivors_follow() {
        let mut cluster = cluster();
        follows(&mut cluster, 2, 1180, epoch(2, 2));
        follows(&mut cluster, 3, 1185, epoch(3, 3));
        assert_eq!(cluster.election(&injection()), None);
        follows(&mut cluster, 2, 1200, epoch(3, 3));
        let election = cluster.election(&injection()).unwrap();
        let Election { elected_at_ns, agreed_at_ns, .. } = election;
        assert_eq!((election.epoch, elected_at_ns, agreed_at_ns), (epoch(3, 3), 1185, 1200));
        assert_eq!((election.suspected_at_ns, election.heard_at_ns), (None, None));
    }
}

//! Builds failovers.csv from the nodes' events. Each row describes one failover and the time from the fault
//! to each of its stages, such as suspicion, election and the first new checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use node::control::NodeEvent;
use replication::event::StoreEvent;
use replication::{Epoch, NodeId, Phase};
use schema::rows::{Failover, STAGES};
use serde::{Deserialize, Serialize};
use workloads::federated::Event;

/// A failover measurement is marked as uncertain if its timing error may exceed this percentage of the
/// failover's duration. The duration runs from the fault until all nodes agreed on the new aggregator or, if
/// they never agreed, until the new aggregator was elected.
pub const UNCERTAIN_SHARE_PERCENT: u64 = 5;

/// Summary of all failovers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverSummary {
    /// Number of failovers that followed a fault on the aggregator.
    pub count: u64,
    /// Number of failovers whose timing error may exceed [`UNCERTAIN_SHARE_PERCENT`] of their duration.
    pub uncertain: u64,
    /// For each stage of a failover, the lower median of the time from the fault to that stage, in ns.
    /// Failovers that never reached a stage are left out of its median.
    pub median_ns: BTreeMap<String, u64>,
    /// The lower median of [`Failover::configured_wait_ns`].
    pub configured_wait_ns: Option<u64>,
}

impl FailoverSummary {
    /// Summarizes `rows`.
    #[must_use]
    pub fn of(rows: &[Failover]) -> Self {
        let rows: Vec<&Failover> = rows.iter().filter(|row| row.hit_aggregator).collect();
        let median = |column: &dyn Fn(&Failover) -> Option<u64>| {
            let mut values: Vec<u64> = rows.iter().filter_map(|row| column(row)).collect();
            values.sort_unstable();
            values.get(values.len().saturating_sub(1) / 2).copied()
        };
        let medians = STAGES.iter().enumerate();
        let median_ns = medians
            .filter_map(|(stage, name)| Some(((*name).to_owned(), median(&|row| row.stages_ns()[stage])?)))
            .collect();
        let uncertain = rows.iter().filter(|row| row.uncertain).count() as u64;
        let configured_wait_ns = median(&|row| row.configured_wait_ns);
        Self { count: rows.len() as u64, uncertain, median_ns, configured_wait_ns }
    }
}

#[derive(Debug, Clone)]
struct Injection {
    at_ns: u64,
    /// The fault may have taken effect up to this long after its recorded time.
    uncertainty_ns: u64,
    /// The target nodes whose remote host has reported when the fault took effect.
    reached: BTreeSet<NodeId>,
    fault: String,
    nodes: Vec<NodeId>,
    /// The nodes that were healthy after the fault. They must all learn of the new aggregator.
    survivors: Vec<NodeId>,
    /// The delay of a restart for which the job has to wait.
    downtime_ns: u64,
}

/// When the aggregator of one epoch first reached each stage of taking over the job.
#[derive(Debug, Clone, Default)]
struct Leadership {
    /// When each node learned of this epoch.
    known: BTreeMap<NodeId, u64>,
    /// For how long an external system had answered before it granted this epoch's lease.
    lease_wait_ns: u64,
    restored: Option<u64>,
    serving: Option<u64>,
    resumed: Option<u64>,
    /// When this epoch's aggregator last wrote a checkpoint.
    last_put: Option<u64>,
    /// When this epoch's aggregator first started each round, by the round's number.
    round_starts: BTreeMap<u64, u64>,
    /// When the averaged model of each of these rounds was acknowledged.
    round_ends: BTreeMap<u64, u64>,
    /// The newest round that this epoch's aggregator finished.
    finished_round: u64,
    /// When this epoch's aggregator started to transfer leadership.
    transferring_leadership: Option<u64>,
}

impl Leadership {
    /// Returns the newest round that had started at `at_ns`, and when it started.
    fn round_at(&self, at_ns: u64) -> Option<(u64, u64)> {
        let (round, start_ns) = self.round_starts.iter().rfind(|(_, start_ns)| **start_ns <= at_ns)?;
        Some((*round, *start_ns))
    }

    /// Returns the time from the start of `round` until it was acknowledged or the next round started.
    fn round_ns(&self, round: u64) -> Option<u64> {
        let ends = [self.round_ends.get(&round), self.round_starts.get(&(round + 1))];
        let end_ns = ends.into_iter().flatten().min()?;
        Some(end_ns.saturating_sub(*self.round_starts.get(&round)?))
    }

    /// Returns whether this aggregator started `round`, but never finished it.
    fn is_unfinished(&self, round: u64) -> bool {
        self.round_starts.contains_key(&round) && round > self.finished_round
    }
}

/// Collects the events for the failover timeline. Events may arrive in any order.
#[derive(Debug, Clone, Default)]
pub struct Failovers {
    injections: Vec<Injection>,
    leaderships: BTreeMap<Epoch, Leadership>,
    suspicions: BTreeSet<(u64, NodeId)>,
    suspected: Vec<Suspicion>,
    gone: BTreeSet<NodeId>,
}

/// A node's suspicion of an aggregator that it knew.
#[derive(Debug, Clone, Copy)]
struct Suspicion {
    at_ns: u64,
    by: NodeId,
    of: Epoch,
}

impl Failovers {
    pub fn observe(&mut self, at_ns: u64, node: NodeId, event: &NodeEvent) {
        let earliest = |moment: &mut Option<u64>| *moment = Some(moment.map_or(at_ns, |was| was.min(at_ns)));
        match event {
            NodeEvent::Store(StoreEvent::Suspected { epoch, .. }) => {
                self.suspicions.insert((at_ns, node));
                self.suspected.extend(epoch.map(|of| Suspicion { at_ns, by: node, of }));
            }
            NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: Some(epoch) }) => {
                let known = self.leadership(*epoch).known.entry(node).or_insert(at_ns);
                *known = at_ns.min(*known);
            }
            NodeEvent::Store(StoreEvent::LeaseAcquired { epoch, waited_ns }) => {
                self.leadership(*epoch).lease_wait_ns = *waited_ns;
            }
            NodeEvent::Federated(Event::Restored { epoch, .. }) => {
                earliest(&mut self.leadership(*epoch).restored);
            }
            NodeEvent::Federated(Event::Serving { epoch, .. }) => {
                earliest(&mut self.leadership(*epoch).serving)
            }
            NodeEvent::Federated(Event::RoundStarted { epoch, round, .. }) => {
                self.leadership(*epoch).round_starts.entry(*round).or_insert(at_ns);
            }
            NodeEvent::Federated(Event::RoundFinished { epoch, round, .. }) => {
                let leadership = self.leadership(*epoch);
                leadership.finished_round = leadership.finished_round.max(*round);
            }
            // Workers also write checkpoints, so count only writes by the epoch's aggregator, which writes
            // the global state.
            NodeEvent::Federated(Event::CheckpointPut { id, .. }) if node == id.epoch.node => {
                let leadership = self.leadership(id.epoch);
                earliest(&mut leadership.resumed);
                leadership.last_put = leadership.last_put.max(Some(at_ns));
                if id.phase == Phase::AggregateFit {
                    leadership.round_ends.insert(id.round, at_ns);
                }
            }
            NodeEvent::Federated(Event::TransferringLeadership { epoch, .. })
            | NodeEvent::Store(StoreEvent::TransferringLeadership { epoch, .. }) => {
                self.leadership(*epoch).transferring_leadership = Some(at_ns);
            }
            NodeEvent::Federated(Event::LeadershipTransferFailed { epoch, .. })
            | NodeEvent::Store(StoreEvent::LeadershipTransferFailed { epoch, .. }) => {
                self.leadership(*epoch).transferring_leadership = None;
            }
            _ => {}
        }
    }

    /// Records that a fault was injected on `nodes` at `at_ns`. `survivors` are the nodes that are still
    /// healthy.
    pub fn injected(&mut self, at_ns: u64, fault: String, nodes: &[NodeId], survivors: Vec<NodeId>) {
        let nodes = nodes.to_vec();
        let reached = BTreeSet::new();
        let uncertainty_ns = 0;
        self.injections.push(Injection {
            at_ns,
            uncertainty_ns,
            reached,
            fault,
            nodes,
            survivors,
            downtime_ns: 0,
        });
    }

    /// Records that no other node can replace those of the last fault, which restart after `after_ns`.
    pub fn awaits_restart(&mut self, after_ns: u64) {
        if let Some(injection) = self.injections.last_mut() {
            injection.downtime_ns = after_ns;
        }
    }

    /// Records how long it took to inject the last fault on `node`. This duration is the uncertainty of the
    /// time at which the fault took effect.
    pub fn record_injection_time(&mut self, duration_ns: u64, node: NodeId) {
        if let Some(injection) = self.injections.iter_mut().rfind(|injection| injection.nodes.contains(&node))
        {
            injection.uncertainty_ns = injection.uncertainty_ns.max(duration_ns);
        }
    }

    /// Records that the last fault on `node` took effect at `at_ns`. On a remote host this is later than the
    /// time at which the controller sent the command. If the fault affects several nodes, the earliest time
    /// counts.
    pub fn reached(&mut self, at_ns: u64, node: NodeId) {
        let injection = self.injections.iter_mut().rfind(|injection| injection.nodes.contains(&node));
        if let Some(injection) = injection.filter(|injection| !injection.reached.contains(&node)) {
            injection.at_ns = if injection.reached.is_empty() { at_ns } else { injection.at_ns.min(at_ns) };
            injection.reached.insert(node);
        }
    }

    /// Returns when the last fault on `node` took effect, if reported, or else when it was injected.
    #[must_use]
    pub fn injected_ns(&self, node: NodeId) -> Option<u64> {
        let injection = self.injections.iter().rfind(|injection| injection.nodes.contains(&node))?;
        Some(injection.at_ns)
    }

    /// Records that the aggregator of `epoch` was asked to leave at `at_ns`, which starts a leadership
    /// transfer.
    pub fn transfers_leadership(&mut self, at_ns: u64, epoch: Epoch) {
        self.leadership(epoch).transferring_leadership = Some(at_ns);
    }

    /// Records that a node has exited. A failover normally ends when all survivors know the new aggregator,
    /// but it does not wait for a node that has exited.
    pub fn gone(&mut self, node: NodeId) {
        self.gone.insert(node);
    }

    /// Returns how often a node suspected the aggregator of having failed although no fault had affected that
    /// node or the aggregator.
    #[must_use]
    pub fn false_suspicions(&self) -> u64 {
        let affected = |node: NodeId, at_ns: u64| {
            self.injections
                .iter()
                .any(|injection| injection.at_ns <= at_ns && injection.nodes.contains(&node))
        };
        let is_false = |it: &&Suspicion| !affected(it.by, it.at_ns) && !affected(it.of.node, it.at_ns);
        self.suspected.iter().filter(is_false).count() as u64
    }

    /// Returns the time spent on work that was done twice, because a fault of the aggregator interrupted a round.
    /// That is the shorter of the round's two attempts: the second one is short if the workers had finished training.
    #[must_use]
    pub fn repeated_ns(&self) -> u64 {
        let lost_ns = |(epoch, fault_ns): (Epoch, u64)| {
            let (round, start_ns) = self.leaderships.get(&epoch)?.round_at(fault_ns)?;
            let retry = self.successors(epoch).find(|it| it.round_starts.contains_key(&round))?;
            Some(retry.round_ns(round).unwrap_or(u64::MAX).min(fault_ns - start_ns))
        };
        self.deposing_faults().into_iter().filter_map(lost_ns).sum()
    }

    /// Returns the time spent on training rounds again whose put was still in flight when the next round was
    /// interrupted. A job that waits for its puts has no such rounds.
    #[must_use]
    pub fn retrained_ns(&self) -> u64 {
        let faults = self.deposing_faults();
        let lost_ns = |(epoch, leadership): (&Epoch, &Leadership)| {
            let (interrupted, _) = leadership.round_at(faults.get(epoch).copied().unwrap_or(u64::MAX))?;
            let round = interrupted.checked_sub(1).filter(|round| leadership.is_unfinished(*round))?;
            self.successors(*epoch).find_map(|successor| successor.round_ns(round))
        };
        self.leaderships.iter().filter_map(lost_ns).sum()
    }

    /// Returns the epochs that a fault of their aggregator ended, and the times of these faults. An epoch counts
    /// once, even if several elections followed.
    fn deposing_faults(&self) -> BTreeMap<Epoch, u64> {
        let rows = self.rows(&BTreeMap::new());
        let deposed = rows.iter().filter(|row| row.hit_aggregator).filter_map(|row| {
            let epoch = Epoch { counter: row.from_epoch_counter?, node: NodeId(row.from_epoch_node?) };
            Some((epoch, row.injected_at_ns))
        });
        deposed.collect()
    }

    fn successors(&self, epoch: Epoch) -> impl Iterator<Item = &Leadership> {
        self.leaderships.range(epoch..).skip(1).map(|(_, successor)| successor)
    }

    /// Returns a row for each change of aggregator after a fault. Leadership transfers are excluded.
    ///
    /// A change is attributed to the most recent fault that affected the previous aggregator after its last
    /// write. If there is none, it is attributed to the most recent fault on any node.
    ///
    /// `uncertainties_ns` is the maximum timestamp error per node. It omits nodes that share the controller's
    /// clock.
    #[must_use]
    pub fn rows(&self, uncertainties_ns: &BTreeMap<NodeId, u64>) -> Vec<Failover> {
        // The election time is the time at which the new aggregator itself learned of its epoch.
        let elected = self.leaderships.iter().filter_map(|(epoch, leadership)| {
            let at_ns = leadership.known.get(&epoch.node)?;
            Some((*at_ns, *epoch))
        });
        let elected: BTreeSet<(u64, Epoch)> = elected.collect();
        elected
            .iter()
            .filter_map(|(at_ns, epoch)| self.row(&elected, *at_ns, *epoch, uncertainties_ns))
            .collect()
    }

    fn row(
        &self,
        elected: &BTreeSet<(u64, Epoch)>,
        elected_ns: u64,
        epoch: Epoch,
        uncertainties_ns: &BTreeMap<NodeId, u64>,
    ) -> Option<Failover> {
        let before = |at_ns: u64| elected.iter().rfind(|(at, other)| *at <= at_ns && *other < epoch);
        let predecessor = before(elected_ns).and_then(|(_, epoch)| self.leaderships.get(epoch));
        if predecessor
            .is_some_and(|leadership| leadership.transferring_leadership.is_some_and(|at| at <= elected_ns))
        {
            return None;
        }

        let earlier = || self.injections.iter().filter(|injection| injection.at_ns <= elected_ns);
        let on_predecessor = before(elected_ns).and_then(|(_, previous)| {
            let active_ns = predecessor?.last_put?;
            earlier().rfind(|fault| fault.at_ns >= active_ns && fault.nodes.contains(&previous.node))
        });
        let injection = on_predecessor.or_else(|| earlier().next_back())?;

        let leadership = self.leaderships.get(&epoch)?;
        let since = |at_ns: u64| at_ns.saturating_sub(injection.at_ns);
        let survived = |node: &NodeId| injection.survivors.contains(node);
        let suspicion = self
            .suspicions
            .range((injection.at_ns, NodeId(0))..)
            .take_while(|(at_ns, _)| *at_ns <= elected_ns)
            .find(|(_, node)| survived(node));
        let from = before(injection.at_ns).map(|(_, epoch)| *epoch);

        let worst = |nodes: &[NodeId]| {
            nodes.iter().filter_map(|node| uncertainties_ns.get(node)).max().copied().unwrap_or(0)
        };
        // The time of each stage is a timestamp from a surviving node minus a timestamp from a faulty node,
        // so the errors of the two clocks add up.
        let uncertainty_ns = worst(&injection.survivors) + worst(&injection.nodes) + injection.uncertainty_ns;
        let agreed_ns = self.agreed(injection, leadership).map(since);
        let whole_ns = agreed_ns.unwrap_or(since(elected_ns));
        // If the fault did not interrupt the system, the new aggregator has been waiting since before it.
        let configured_wait_ns =
            leadership.lease_wait_ns.saturating_add(injection.downtime_ns).min(since(elected_ns));

        Some(Failover {
            fault: injection.fault.clone(),
            fault_nodes: injection.nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" "),
            injected_at_ns: injection.at_ns,
            hit_aggregator: from.is_some_and(|from| injection.nodes.contains(&from.node)),
            from_epoch_counter: from.map(|from| from.counter),
            from_epoch_node: from.map(|from| from.node.0),
            to_epoch_counter: epoch.counter,
            to_epoch_node: epoch.node.0,
            suspected_by: suspicion.map(|(_, node)| node.0),
            suspected_ns: suspicion.map(|(at_ns, _)| since(*at_ns)),
            elected_ns: since(elected_ns),
            agreed_ns,
            restored_ns: leadership.restored.map(since),
            serving_ns: leadership.serving.map(since),
            resumed_ns: leadership.resumed.map(since),
            configured_wait_ns: Some(configured_wait_ns),
            uncertainty_ns,
            uncertain: uncertainty_ns.saturating_mul(100) > whole_ns.saturating_mul(UNCERTAIN_SHARE_PERCENT),
        })
    }

    /// Returns when the last survivor learned of the new aggregator, or `None` if a survivor never did.
    /// Ignores survivors that exited before learning of it.
    fn agreed(&self, injection: &Injection, leadership: &Leadership) -> Option<u64> {
        let awaited = injection
            .survivors
            .iter()
            .filter(|node| leadership.known.contains_key(node) || !self.gone.contains(node));
        let learned: Option<Vec<u64>> = awaited.map(|node| leadership.known.get(node).copied()).collect();
        learned?.into_iter().max()
    }

    fn leadership(&mut self, epoch: Epoch) -> &mut Leadership {
        self.leaderships.entry(epoch).or_default()
    }
}

#[cfg(test)]
mod tests {
    use replication::{CheckpointId, Digest, Guarantee, Phase, Slot};

    use super::*;

    fn epoch(counter: u64, node: u64) -> Epoch {
        Epoch { counter, node: NodeId(node) }
    }

    fn changed(epoch: Epoch) -> NodeEvent {
        NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: Some(epoch) })
    }

    fn suspected() -> NodeEvent {
        NodeEvent::Store(StoreEvent::Suspected { epoch: None, silence_ns: None, connection_closed: false })
    }

    fn put(epoch: Epoch, round: u64) -> NodeEvent {
        NodeEvent::Federated(Event::CheckpointPut {
            id: CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global },
            digest: Digest::of(b""),
            bytes: 1,
            put_ns: 1,
            guarantee: Guarantee::Majority { of: 4 },
            replicas: vec![],
        })
    }

    fn observe(failovers: &mut Failovers, events: &[(u64, u64, NodeEvent)]) {
        events.iter().for_each(|(at_ns, node, event)| failovers.observe(*at_ns, NodeId(*node), event));
    }

    /// Sets up four nodes, with node 1 as aggregator until a fault at time 1000.
    fn affected() -> Failovers {
        let mut failovers = Failovers::default();
        let first = epoch(1, 1);
        let known = [1, 2, 3, 4].map(|node| (100 + node, node, changed(first)));
        observe(&mut failovers, &known);
        observe(&mut failovers, &[(50, 3, suspected()), (900, 1, put(first, 1))]);
        let survivors = [2, 3, 4].map(NodeId).to_vec();
        failovers.injected(1000, "kill@aggregator,round:2".into(), &[NodeId(1)], survivors);
        failovers
    }

    fn failover_events(at_ns: u64, epoch: Epoch) -> Vec<(u64, u64, NodeEvent)> {
        let digest = Digest::of(b"");
        let restored = Event::Restored { epoch, from: None, digest };
        let node = epoch.node.0;
        vec![
            (at_ns, node, changed(epoch)),
            (at_ns + 300, node, NodeEvent::Federated(restored)),
            (at_ns + 400, node, NodeEvent::Federated(Event::Serving { epoch, worker: NodeId(4) })),
            (at_ns + 900, node, put(epoch, 3)),
            (at_ns + 600, node, put(epoch, 2)),
        ]
    }

    #[test]
    fn every_stage_counts_from_the_fault() {
        let mut failovers = affected();
        observe(&mut failovers, &[(2500, 4, suspected()), (2400, 2, suspected()), (2000, 1, suspected())]);
        observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
        observe(&mut failovers, &[(2700, 3, changed(epoch(2, 2))), (2650, 4, changed(epoch(2, 2)))]);
        let rows = failovers.rows(&BTreeMap::new());
        let [row] = &rows[..] else { panic!("{rows:?}") };
        assert_eq!((row.fault_nodes.as_str(), row.injected_at_ns, row.hit_aggregator), ("1", 1000, true));
        assert_eq!((row.from_epoch_counter, row.from_epoch_node), (Some(1), Some(1)));
        assert_eq!((row.to_epoch_counter, row.to_epoch_node), (2, 2));
        assert_eq!(row.suspected_by, Some(2), "a node that was affected is no witness");
        let stages: Vec<u64> = row.stages_ns().into_iter().flatten().collect();
        assert_eq!(stages, [1400, 1600, 1700, 1900, 2000, 2200]);
        let summary = FailoverSummary::of(&rows);
        assert_eq!((summary.count, summary.median_ns["agreed"]), (1, 1700));
    }

    #[test]
    fn waits_for_a_lease_or_a_restart_are_recorded_apart() {
        let configured_wait_ns = |waited_ns, after_ns| {
            let mut failovers = affected();
            failovers.awaits_restart(after_ns);
            let acquired = StoreEvent::LeaseAcquired { epoch: epoch(2, 2), waited_ns };
            observe(
                &mut failovers,
                &[(2600, 2, NodeEvent::Store(acquired)), (2600, 2, changed(epoch(2, 2)))],
            );
            FailoverSummary::of(&failovers.rows(&BTreeMap::new())).configured_wait_ns
        };
        assert_eq!(configured_wait_ns(300, 0), Some(300));
        assert_eq!(configured_wait_ns(0, 1000), Some(1000));
        assert_eq!(configured_wait_ns(2500, 0), Some(1600), "the time before the fault does not count");
    }

    #[test]
    fn the_first_election_and_one_without_a_fault_have_no_row() {
        let mut failovers = Failovers::default();
        observe(&mut failovers, &failover_events(100, epoch(1, 1)));
        assert_eq!(failovers.rows(&BTreeMap::new()), []);
        failovers.injected(1000, "kill@worker,round:1".into(), &[NodeId(3)], vec![NodeId(1), NodeId(2)]);
        assert_eq!(failovers.rows(&BTreeMap::new()), [], "a change that was before the fault");
        assert_eq!(FailoverSummary::of(&failovers.rows(&BTreeMap::new())), FailoverSummary::default());
    }

    #[test]
    fn agreement_needs_every_survivor_that_has_not_exited() {
        let mut failovers = affected();
        observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
        observe(&mut failovers, &[(2700, 3, changed(epoch(2, 2)))]);
        assert_eq!(failovers.rows(&BTreeMap::new())[0].agreed_ns, None);
        failovers.gone(NodeId(4));
        assert_eq!(failovers.rows(&BTreeMap::new())[0].agreed_ns, Some(1700));
    }

    #[test]
    fn each_change_belongs_to_the_last_fault_before_it() {
        let mut failovers = affected();
        observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
        // There is no fault in between, so the second change also belongs to the first fault.
        observe(&mut failovers, &failover_events(3000, epoch(3, 3)));
        failovers.injected(4000, "stop@aggregator,round:3".into(), &[NodeId(3)], vec![NodeId(2), NodeId(4)]);
        observe(&mut failovers, &failover_events(5000, epoch(4, 4)));
        let rows = failovers.rows(&BTreeMap::new());
        let changes: Vec<_> =
            rows.iter().map(|row| (row.injected_at_ns, row.to_epoch_counter, row.elected_ns)).collect();
        assert_eq!(changes, [(1000, 2, 1600), (1000, 3, 2000), (4000, 4, 1000)]);
        assert_eq!(rows[2].from_epoch_counter, Some(3));
        assert!(rows[2].hit_aggregator);
    }

    #[test]
    fn a_fault_on_a_worker_during_a_failover_is_not_its_cause() {
        let mut failovers = affected();
        failovers.injected(1200, "kill@node:4".into(), &[NodeId(4)], vec![NodeId(2), NodeId(3)]);
        observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
        let cause = |failovers: &Failovers| failovers.rows(&BTreeMap::new())[0].injected_at_ns;
        assert_eq!(cause(&failovers), 1000);
        // A later write shows that the aggregator had survived the first fault.
        observe(&mut failovers, &[(1100, 1, put(epoch(1, 1), 2))]);
        assert_eq!(cause(&failovers), 1200);
    }

    #[test]
    fn the_shorter_attempt_at_an_interrupted_round_counts_as_repeated() {
        let started = |epoch, round| NodeEvent::Federated(Event::RoundStarted { epoch, round, workers: 3 });
        let repeated_ns = |next_round: u64, takes_ns: u64| {
            // The fault strikes at 1000 ns.
            let mut failovers = affected();
            observe(&mut failovers, &[(900, 1, started(epoch(1, 1), 9))]);
            observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
            let end = (5000 + takes_ns, 2, put(epoch(2, 2), next_round));
            observe(&mut failovers, &[(5000, 2, started(epoch(2, 2), next_round)), end]);
            failovers.repeated_ns()
        };
        assert_eq!([repeated_ns(9, 700), repeated_ns(9, 30), repeated_ns(10, 700)], [100, 30, 0]);
    }

    #[test]
    fn suspicions_of_a_healthy_aggregator_are_counted() {
        let suspects = |epoch| {
            NodeEvent::Store(StoreEvent::Suspected {
                epoch: Some(epoch),
                silence_ns: None,
                connection_closed: true,
            })
        };
        let mut failovers = affected();
        observe(&mut failovers, &[(900, 2, suspects(epoch(1, 1)))]);
        observe(&mut failovers, &[(1100, 2, suspects(epoch(1, 1))), (1100, 1, suspects(epoch(2, 2)))]);
        observe(&mut failovers, &[(1200, 3, suspects(epoch(2, 2)))]);
        assert_eq!(failovers.false_suspicions(), 2, "of node 1 before it was affected, and of node 2");
    }

    #[test]
    fn a_leadership_transfer_is_not_a_failover_unless_it_fails() {
        let plan = |epoch, to| NodeEvent::Federated(Event::TransferringLeadership { epoch, to: NodeId(to) });
        let mut failovers = affected();
        observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
        observe(&mut failovers, &[(3900, 2, plan(epoch(2, 2), 3))]);
        observe(&mut failovers, &failover_events(4000, epoch(3, 3)));
        assert_eq!(failovers.rows(&BTreeMap::new()).len(), 1);
        let failed = Event::LeadershipTransferFailed {
            epoch: epoch(2, 2),
            to: NodeId(3),
            reason: "no new aggregator".into(),
        };
        observe(&mut failovers, &[(3950, 2, NodeEvent::Federated(failed))]);
        assert_eq!(failovers.rows(&BTreeMap::new()).len(), 2);
    }

    #[test]
    fn a_fault_counts_from_when_it_reached_its_first_node_and_wrong_clocks_are_flagged() {
        let mut failovers = affected();
        failovers.reached(1100, NodeId(1));
        failovers.reached(1300, NodeId(1));
        failovers.reached(1050, NodeId(2));
        assert_eq!((failovers.injected_ns(NodeId(1)), failovers.injected_ns(NodeId(2))), (Some(1100), None));
        observe(&mut failovers, &failover_events(2600, epoch(2, 2)));
        observe(&mut failovers, &[(2700, 3, changed(epoch(2, 2))), (2650, 4, changed(epoch(2, 2)))]);
        failovers.record_injection_time(30, NodeId(1));
        failovers.record_injection_time(20, NodeId(1));
        let row = |uncertainty_ns| {
            let all = [1, 2, 3, 4].map(|node| (NodeId(node), uncertainty_ns + node));
            failovers.rows(&all.into()).remove(0)
        };
        let exact = row(6);
        assert_eq!((exact.injected_at_ns, exact.agreed_ns), (1100, Some(1600)));
        assert_eq!((exact.uncertainty_ns, exact.uncertain), (10 + 7 + 30, false), "5 % are 80");
        let rows = vec![row(40), exact];
        assert!(rows[0].uncertain);
        assert_eq!((FailoverSummary::of(&rows).count, FailoverSummary::of(&rows).uncertain), (2, 1));
    }
}

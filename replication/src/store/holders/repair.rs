//! The leader's background work: it counts the copies, releases those that are not needed, and restores missing ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use support::{Epoch, NodeId};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::holder::{Holder, Request};
use super::plan::{Census, CensusId, Plan, Repair, Retention, plan};
use crate::checkpoint::{CheckpointId, Slot};
use crate::checkpoint_store::Confirmation;
use crate::protocol::members::Answer;

/// Pause between two censuses of all slots while nothing changes. They find damaged copies and quick restarts.
const CENSUS_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after a census that has left work undone. It doubles up to [`CENSUS_INTERVAL`].
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A plan that is older starts no further repair, so that a long queue does not hold up releases and urgent repairs.
const PLAN_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct State {
    /// The last write of each slot for which this node has got a receipt.
    receipts: BTreeMap<Slot, CheckpointId>,
    /// The slots that were written since their last census.
    written: BTreeSet<Slot>,
    is_full_census_due: bool,
    censuses: u64,
    /// When the running repair began.
    repairing_since: Option<Instant>,
    repaired_at: Option<Instant>,
}

/// What a census has left to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Left {
    Nothing,
    Untried,
    Failed,
}

pub(super) struct Repairer {
    holder: Arc<Holder>,
    state: Mutex<State>,
    has_work: Notify,
}

impl Repairer {
    pub(super) fn new(holder: Arc<Holder>) -> Self {
        Self { holder, state: Mutex::default(), has_work: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns whether any checkpoint may depend on holders. Some do for a while after the setting was removed.
    pub(super) fn is_needed(&self) -> bool {
        let Holder { context, protocol, .. } = &*self.holder;
        context.config.replicas.is_some()
            || !context.blobs().list_holds(None, None).is_empty()
            || protocol.records().iter().any(|record| record.pointer().is_some())
    }

    pub(super) fn record_receipt(&self, id: CheckpointId) {
        let mut state = self.state();
        state.receipts.insert(id.slot, id);
        state.written.insert(id.slot);
        // Under some protocols the leader does not see the writes of a job's workers.
        state.is_full_census_due |= id.slot == Slot::Global;
        self.has_work.notify_one();
    }

    /// Runs until the protocol stops.
    pub(super) async fn run(&self) {
        while !self.is_needed() {
            sleep(CENSUS_INTERVAL).await;
        }

        let mut epochs = self.holder.protocol.leader();
        loop {
            let own = epochs.borrow_and_update().filter(|epoch| epoch.node == self.holder.context.local());
            let work = async {
                match own {
                    Some(epoch) => self.lead(epoch).await,
                    None => self.follow().await,
                }
            };
            tokio::select! {
                biased;
                changed = epochs.changed() => if changed.is_err() { return },
                () = Box::pin(work) => {}
            }
        }
    }

    /// Releases what this node's own log shows to be obsolete, in case no leader takes a census any more.
    async fn follow(&self) {
        let Holder { context, protocol, has_log, .. } = &*self.holder;
        loop {
            sleep(CENSUS_INTERVAL).await;
            let retention = Retention::of(&protocol.records(), |_| *has_log);
            let mut holds = context.blobs().list_holds(None, None);
            holds.retain(|hold| retention.is_obsolete(*hold));
            holds.into_iter().for_each(|hold| context.blobs().release(hold));
        }
    }

    async fn lead(&self, epoch: Epoch) {
        self.state().repairing_since = None;
        let mut connected = self.holder.context.transport.connected();
        let mut retry_pause = FIRST_RETRY_PAUSE;
        // Let the failover finish first.
        let mut due = Instant::now() + FIRST_RETRY_PAUSE;
        loop {
            let is_due = tokio::select! {
                biased;
                () = sleep_until(due) => true,
                Ok(()) = connected.changed() => {
                    retry_pause = FIRST_RETRY_PAUSE;
                    due = due.min(Instant::now() + retry_pause);
                    continue;
                }
                () = self.has_work.notified() => false,
            };

            let written = std::mem::take(&mut self.state().written);
            let is_full = std::mem::take(&mut self.state().is_full_census_due) || is_due;
            let scopes = if is_full { vec![None] } else { written.into_iter().map(Some).collect() };
            for slot in scopes {
                // A census of all slots includes the rest.
                if slot.is_some() && Instant::now() >= due {
                    break;
                }
                let left = self.reconcile(epoch, slot).await;
                let pause = match left {
                    Left::Nothing => CENSUS_INTERVAL,
                    Left::Untried => Duration::ZERO,
                    Left::Failed => retry_pause,
                };
                let next = Instant::now() + pause;
                due = if is_full { next } else { due.min(next) };
                if is_full {
                    let doubled = CENSUS_INTERVAL.min(2 * retry_pause);
                    retry_pause = if left == Left::Failed { doubled } else { FIRST_RETRY_PAUSE };
                }
            }
        }
    }

    /// Returns what the leader of `epoch` needs, or `None` if it cannot confirm that it leads.
    async fn retention(&self, epoch: Epoch) -> Option<Retention> {
        let Holder { protocol, has_log, .. } = &*self.holder;
        protocol.confirm(epoch, Confirmation::Lease).await.ok()?;

        // Without a log, a record may not be acknowledged. A worker's slot retains one more for that reason.
        let receipts = self.state().receipts.clone();
        let is_acknowledged = |id: CheckpointId| {
            *has_log || matches!(id.slot, Slot::Worker { .. }) || receipts.get(&id.slot) == Some(&id)
        };
        let mut retention = Retention::of(&protocol.records(), is_acknowledged);
        retention.confirmed = has_log.then_some(epoch);
        // A node that has just lost its vote lists no records.
        protocol.status().knows_all_records.then_some(retention)
    }

    fn plan(&self, census: &Census, retention: &Retention) -> Plan {
        let replicas = self.holder.replicas().unwrap_or_else(|| staying(census).max(1));
        plan(census, retention, replicas, self.holder.context.local())
    }

    /// Takes a census of `slot`, or of all slots, and acts on it.
    async fn reconcile(&self, epoch: Epoch, slot: Option<Slot>) -> Left {
        let holder = &self.holder;
        self.state().censuses += 1;
        let id = CensusId { epoch, number: self.state().censuses };
        let census = holder.census(Some(id), slot).await;
        let Some(retention) = self.retention(epoch).await else { return Left::Failed };
        let Plan { releases, repairs } = self.plan(&census, &retention);

        let releasing = join_all(releases.into_iter().map(|(node, holds)| holder.release(node, id, holds)));
        let decided = retention.acknowledged.get(&slot.unwrap_or(Slot::Global)).copied();
        let (released, ()) = tokio::join!(releasing, self.tell_non_voters(&census, decided));
        let mut has_failed = released.contains(&false);
        has_failed |= holder.connected().iter().any(|peer| !census.contains_key(peer));

        let expires = Instant::now() + PLAN_LIFETIME;
        let mut has_repaired = false;
        for repair in repairs {
            if has_repaired && Instant::now() >= expires {
                return Left::Untried;
            }
            let is_repaired = self.repair(repair).await;
            has_repaired |= is_repaired;
            has_failed |= !is_repaired;
        }
        if has_failed { Left::Failed } else { Left::Nothing }
    }

    async fn tell_non_voters(&self, census: &Census, decided: Option<CheckpointId>) {
        let Some(decided) = decided.filter(|_| self.holder.has_log) else { return };
        let voters = self.holder.protocol.status().voters;
        let others = census.keys().filter(|node| !voters.contains(node));
        join_all(others.map(|node| self.holder.ask::<()>(*node, Request::Decided(decided)))).await;
    }

    /// Returns whether the blob now has all its copies.
    async fn repair(&self, Repair { hold, mut sources, mut candidates, missing_copies }: Repair) -> bool {
        let context = &self.holder.context;
        let slow = context.slow_nodes();
        // A node that has got the bytes for training, or a leader that is reading them, needs no transfer.
        let is_free = |node: NodeId| match node == context.local() {
            true => context.blobs().incoming(hold.digest).is_some(),
            false => context.blobs().outbound().is_served(hold.digest, node),
        };
        candidates.sort_by_cached_key(|node| (!is_free(*node), slow.contains(node)));
        sources.sort_by_key(|node| slow.contains(node));

        self.state().repairing_since = Some(Instant::now());
        let holders = self.holder.recruit(hold, &sources, &candidates, missing_copies).await;
        tracing::debug!(id = %hold.write, ?holders, missing_copies, "restored copies");

        let mut state = self.state();
        state.repairing_since = None;
        if !holders.is_empty() {
            state.repaired_at = Some(Instant::now());
        }
        holders.len() == missing_copies
    }

    /// Returns whether copies are moving. A repair that cannot succeed ends quickly.
    pub(super) fn is_busy(&self) -> bool {
        let state = self.state();
        state.repaired_at.is_some_and(|at| at.elapsed() < PLAN_LIFETIME)
            || state.repairing_since.is_some_and(|since| since.elapsed() > PLAN_LIFETIME)
    }

    /// On the leader of `epoch`, has other nodes take over the copies of the departing `node`. Answers
    /// [`Answer::Done`] once it may go.
    pub(super) async fn evacuate(&self, epoch: Epoch, node: NodeId) -> Answer {
        if !self.is_needed() || !self.holder.connected().contains(&node) {
            return Answer::Done;
        }
        let census = self.holder.census(None, None).await;
        let Some(retention) = self.retention(epoch).await else { return Answer::UnderWay };
        if !census.get(&node).is_some_and(|inventory| inventory.is_departing) {
            return Answer::UnderWay;
        }
        if let Some(needed) = self.holder.replicas().filter(|needed| staying(&census) < *needed) {
            return Answer::TooFew { left: staying(&census) as u32, needed: needed as u32 };
        }
        if !self.plan(&census, &retention).repairs.iter().any(|repair| repair.sources.contains(&node)) {
            return Answer::Done;
        }

        self.state().is_full_census_due = true;
        self.has_work.notify_one();
        // The request is repeated at every heartbeat, which would be too often for a census.
        sleep(FIRST_RETRY_PAUSE).await;
        Answer::UnderWay
    }
}

fn staying(census: &Census) -> usize {
    census.values().filter(|inventory| !inventory.is_departing).count()
}

//! Chooses a leader: when chitchat declares the old one dead, the live node with the lowest id takes over.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures_util::future::join_all;
use replication::prelude::*;
use replication::{CheckpointId, Slot};
use tokio::time::sleep;

use crate::node::{Claim, Message, Node, Stage};

/// Each live node has this many heartbeats to take over before the next one tries.
const HEARTBEATS_PER_TURN: u32 = 3;

impl Node {
    /// Returns whether the leader has been missing for so long that it is the turn of `candidate`.
    pub(crate) fn is_turn_of(&self, candidate: NodeId) -> bool {
        let turn = self.context.timers.reply_timeout(self.context.paced_heartbeat() * HEARTBEATS_PER_TURN);
        let state = self.state();
        let rank = state.live.range(..candidate).count() + usize::from(self.context.local() < candidate);
        state.vacant_since.is_some_and(|since| since.elapsed() >= turn * rank as u32)
    }

    /// Takes over whenever it is this node's turn, and leads until it is deposed or cut off.
    pub(crate) async fn run_elections(self: Arc<Self>) {
        loop {
            let ended = self.await_turn().await;
            let epoch = Epoch { counter: ended.counter + 1, node: self.context.local() };
            drop(self.enter(epoch));
            self.unless(|state| state.promised != epoch, self.lead(epoch)).await;
        }
    }

    async fn lead(&self, epoch: Epoch) {
        // Before the claim, because the others wait for a live node that has made one, even if its disk hangs.
        if self.archive.flush_state().await.is_ok() {
            self.claim(epoch, Stage::Preparing);
            if self.prepare(epoch).await.is_some() {
                self.claim(epoch, Stage::Leading);
                self.await_partial_partition().await;
            }
            self.claim(epoch, Stage::Resigned);
        }
        // This node may fail again, so let the next one have its turn.
        sleep(3 * self.context.timers.reply_timeout(self.timeout)).await;
    }

    fn claim(&self, epoch: Epoch, stage: Stage) {
        let Ok(mut state) = self.enter(epoch) else { return };
        state.claim = Some(Claim { epoch, stage });
        match stage {
            Stage::Leading => self.context.publish_leader(&self.leader, epoch),
            Stage::Preparing | Stage::Resigned => self.context.clear_leader(&self.leader),
        }
        self.refresh.notify_one();
    }

    /// Waits until this node should take over, and returns the epoch that has ended.
    async fn await_turn(&self) -> Epoch {
        let local = self.context.local();
        loop {
            let is_due = || self.state().succeeds.is_some() || self.is_turn_of(local);
            self.changes.until(|| is_due().then_some(())).await;
            let ended = self.state().promised;
            if self.state().succeeds.take() == Some(ended) {
                return ended;
            }

            let peers = self.reachable();
            let is_member = !self.context.is_leaving() && !self.state().left.contains(&local);
            if is_member && self.is_quorum(peers.len()) {
                // Most live nodes must agree, so that one with a bad link does not depose a healthy leader.
                let needed = peers.len().div_ceil(2);
                let agreed = self.ask(&peers, &Message::PreVote(ended), needed).await;
                if agreed.len() == needed && self.state().promised == ended {
                    return ended;
                }
            }
            self.unless(|state| state.promised != ended, sleep(self.context.paced_heartbeat())).await;
        }
    }

    /// Waits until enough nodes are alive but too few are reachable. Nobody would declare this node dead then.
    async fn await_partial_partition(&self) {
        let is_cut_off =
            || !self.is_quorum(self.reachable().len()) && self.is_quorum(self.state().live.len());
        loop {
            self.changes.until(|| is_cut_off().then_some(())).await;
            let recovery = self.changes.until(|| (!is_cut_off()).then_some(()));
            if self.context.timers.reply(2 * self.timeout, recovery).await.is_err() {
                return;
            }
        }
    }

    /// Fences the earlier epochs, and fetches their newest checkpoints. Gossip is not enough for that, because a leader
    /// can die between an acknowledgement and the spreading of its pointer.
    async fn prepare(&self, epoch: Epoch) -> Option<()> {
        // With this node, so many peers include a replica of every write.
        let enough = self.state().members().saturating_sub(self.write_quorum).max(self.write_quorum - 1);
        let responses = self.ask(&self.reachable(), &Message::Prepare(epoch), enough).await;
        if !self.is_quorum(responses.len()) {
            return None;
        }

        let mut records: Vec<Record> = self.state().retained.all().records().cloned().collect();
        let mut holders: BTreeMap<CheckpointId, BTreeSet<NodeId>> = BTreeMap::new();
        for (peer, response) in responses {
            for record in wire::decode::<Vec<Record>>(&response.into_body()).ok()? {
                holders.entry(record.id).or_default().insert(peer);
                records.push(record);
            }
        }

        let fetch = |record: Record| {
            let holders = holders.remove(&record.id).unwrap_or_default();
            async move {
                let fetching = self.context.fetch(&record, holders.clone(), None);
                let blob = self.unless(|state| state.live.is_disjoint(&holders), fetching).await?.ok()?;
                Some(Checkpoint::of_record(record, blob))
            }
        };
        let newest = apply_retention(records, self.context.config.retained);
        for checkpoint in join_all(newest.into_iter().map(fetch)).await {
            let checkpoint = checkpoint?;
            let mut state = self.enter(epoch).ok()?;
            state.store(&checkpoint);
            state.retained.acknowledge(checkpoint.id());
        }
        Some(())
    }
}

/// Returns those of `records` that a node would keep if it had them all, oldest first within each slot.
fn apply_retention(mut records: Vec<Record>, retained: usize) -> Vec<Record> {
    records.sort_by_key(|record| record.id);
    records.dedup_by_key(|record| record.id);
    let mut rows: BTreeMap<Slot, VecDeque<Record>> = BTreeMap::new();
    for record in records {
        rows.entry(record.id.slot).or_default().push_back(record);
    }

    let newest: Vec<_> = rows.values().filter_map(VecDeque::back).map(|record| record.id).collect();
    let mut all = Acknowledged::of_rows(retained, rows);
    for id in newest {
        all.replace_older(id, retained);
    }
    all.records().cloned().collect()
}

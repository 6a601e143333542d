//! The aggregator's main loop. It runs the job from the newest acknowledged checkpoint until the last round
//! finishes or the epoch ends.
//!
//! This module does not depend on how the aggregator is elected or how checkpoints are replicated. All state
//! needed to resume is in the store; nothing is kept in memory across epochs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, try_join};
use replication::net::transport::Class;
use replication::{
    CheckpointId, CheckpointStoreExt as _, Epoch, HeldCheckpoint, Metadata, NodeId, Phase, Slot, StoreError,
    Timers,
};
use tokio::time::Instant;

use super::checkpoint::{self, Writer};
use super::dispatch::{Evaluated, Fitted};
use super::event::Event;
use super::leadership::{Aggregator, Leadership, RETRY_PAUSE, START_GRACE, Stopped};
use super::policy::Fitness;
use super::probe::{self, REACH_TIMEOUT};
use super::protocol;
use super::registrations::{Failover, Registrations};
use super::resume::{self, Position, Step};

/// How long to wait for the successor to acknowledge the announcement of a leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

impl Aggregator {
    /// Runs the job as the aggregator of `epoch`. `failover` says which previous aggregators may have
    /// crashed, and which rounds are known to be finished.
    pub(crate) async fn lead(&self, epoch: Epoch, failover: &Failover) -> Result<(), Stopped> {
        self.registrations.send_modify(|registrations| registrations.open(epoch));
        loop {
            let restored = if self.config.stateless {
                Ok(None)
            } else {
                checkpoint::restore(self.store.as_ref(), self.config.profile).await
            };
            let restored = match restored {
                Err(StoreError::Unavailable { .. } | StoreError::Missing { .. }) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                restored => restored?,
            };

            let from = restored.as_ref().map(|restored| restored.held);
            let global = match restored {
                Some(restored) => restored.parameters,
                None => self.initial.parameters(&self.config, &self.worker).ok_or_else(|| {
                    Stopped::Failed("cannot regenerate the initial parameters from the seed".into())
                })?,
            };
            (self.events)(Event::Restored { epoch, from: from.map(|held| held.id), digest: global.digest() });

            let mut leadership = Leadership::new(self, epoch, &failover.suspected, from.is_some(), global);
            let is_starting =
                from.is_none() && failover.suspected.is_empty() && !self.worker.was_instructed();
            let outcome = tokio::select! {
                biased;
                outcome = leadership.rounds(from, failover.finished_round) => outcome,
                () = self.yield_if_cut_off(epoch, is_starting) => return Err(Stopped::Deposed),
            };

            match outcome {
                // The store has a newer checkpoint than expected, because an earlier write with an unknown
                // outcome took effect. Start over from that checkpoint.
                Err(Interruption::Superseded) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(Interruption::Stopped(stopped)) => return Err(stopped),
                Ok(()) => return Ok(()),
            }
        }
    }

    /// Transfers leadership if this node reaches too few workers for a round and another candidate reaches
    /// enough. An election would not fix this, because under a partial partition the leader may still reach a
    /// quorum of the store. Returns after the transfer.
    async fn yield_if_cut_off(&self, epoch: Epoch, is_starting: bool) {
        let needed = self.config.min_fit_clients.saturating_sub(self.config.aggregator_trains.into());
        let mut connected = self.learning.connected();
        let mut registrations = self.registrations.subscribe();
        let is_enough = |registrations: &Registrations| registrations.joined.len() >= needed as usize;

        // Wait for enough workers to register, then wait until too few of them are connected. A broken link
        // soon shows up as a disconnect, because registered workers get regular requests. At the start of the
        // job, allow more time to register, because workers may still be loading their data.
        let grace = if is_starting { START_GRACE } else { REACH_TIMEOUT };
        loop {
            if tokio::time::timeout(grace, registrations.wait_for(is_enough)).await.is_ok() {
                let is_short = |peers: &Vec<NodeId>| {
                    let joined = &self.registrations.borrow().joined;
                    peers.iter().filter(|peer| joined.contains(peer)).count() < needed as usize
                };
                let _ = connected.wait_for(is_short).await;
            }

            if let Some(to) = self.better_connected(needed).await {
                (self.events)(Event::TransferringLeadership { epoch, to });
                match self.store.step_down(Some(to)).await {
                    Ok(_) => return,
                    Err(error) => (self.events)(Event::LeadershipTransferFailed {
                        epoch,
                        to,
                        reason: error.to_string(),
                    }),
                }
            }
            tokio::time::sleep(REACH_TIMEOUT).await;
        }
    }

    /// Returns the node to transfer leadership to, if this node reaches fewer than `needed` peers.
    ///
    /// Normally this is the reachable candidate with the most peers, provided that it has at least `needed`.
    /// If only an unreachable candidate has that many, this returns a common neighbour, which will pass
    /// leadership on to that candidate.
    async fn better_connected(&self, needed: u32) -> Option<NodeId> {
        let is_enough = |peers: &[NodeId]| peers.len() >= needed as usize;
        let own = probe::reachable(&self.learning).await;
        if is_enough(&own) {
            return None;
        }

        let candidates = self.store.candidates();
        let (near, far): (Vec<NodeId>, Vec<NodeId>) = candidates.iter().partition(|node| own.contains(node));
        let ask = async |node| Some((node, probe::reachable_from(&self.learning, node, None).await?));
        let mut near: Vec<_> = join_all(near.into_iter().map(ask)).await.into_iter().flatten().collect();
        near.sort_by_key(|(node, peers)| Reverse((peers.len(), *node)));
        if let Some((node, _)) = near.first().filter(|(_, peers)| is_enough(peers)) {
            return Some(*node);
        }

        // Keep only the neighbours that could win an election. Such a neighbour, this node and the candidates
        // that the neighbour reaches must together form a majority.
        near.retain(|(_, peers)| {
            2 * (2 + peers.iter().filter(|peer| candidates.contains(peer)).count()) > candidates.len() + 1
        });

        let ask_through_neighbour = async |node| {
            let rank = near.iter().position(|(_, peers)| peers.contains(&node))?;
            let peers = probe::reachable_from(&self.learning, node, Some(near[rank].0)).await?;
            is_enough(&peers).then_some(rank)
        };
        let rank = join_all(far.into_iter().map(ask_through_neighbour)).await.into_iter().flatten().min()?;
        Some(near[rank].0)
    }
}

/// Why the rounds of an epoch stop.
enum Interruption {
    Superseded,
    Stopped(Stopped),
}

impl<E: Into<Stopped>> From<E> for Interruption {
    fn from(error: E) -> Self {
        Self::Stopped(error.into())
    }
}

impl Leadership<'_> {
    async fn rounds(
        &mut self,
        mut written: Option<HeldCheckpoint>,
        finished: u64,
    ) -> Result<(), Interruption> {
        let mut position = resume::after(written.map(|held| (held.id.round, held.id.phase)), finished);
        while position.round <= self.config().rounds {
            let begun = Instant::now();
            let mut fitted = None;
            if position.step == Step::Fit {
                self.write(position.round, Phase::ConfigureFit, &mut written, Metadata::new()).await?;
                self.aggregator.worker.forget_before(self.global.digest());
                let outcome = self.fit(position.round).await?;
                self.global = outcome.parameters.clone();
                // Give the new global parameters to this node's worker too. It needs them if another node
                // becomes the aggregator for the next round.
                self.aggregator.worker.keep(self.global.clone()).await;
                fitted = Some(outcome);
            }

            let storing = self.store_averaged(position.round, fitted.as_ref(), &mut written);
            let evaluated = if self.aggregator.reuses() && self.config().fraction_train < 1.0 {
                // Evaluate first. The evaluation sends the parameters to the sampled workers, so the store
                // only has to send them to the remaining replicas.
                let evaluated = self.evaluate(position.round).await;
                storing.await?;
                evaluated
            } else if self.aggregator.reuses() {
                // Store and evaluate concurrently. The replicas get the checkpoint's bytes with the
                // evaluation request, so the write would stall if the evaluation waited for it.
                let evaluating = async { Ok(self.evaluate(position.round).await) };
                let ((), evaluated) = try_join(storing, evaluating).await?;
                evaluated
            } else {
                storing.await?;
                self.evaluate(position.round).await
            };

            let fitness = fitted.as_ref().map(|fitted| fitted.fitness.clone()).unwrap_or_default();
            self.finished(position.round, begun, fitted, evaluated);
            if position.round < self.config().rounds {
                self.transfer_leadership_if_due(position.round, fitness).await?;
            }
            position = Position { round: position.round + 1, step: Step::Fit };
        }

        self.emit(Event::Completed {
            epoch: self.epoch,
            rounds: self.config().rounds,
            last: written,
            digest: self.global.digest(),
        });
        Ok(())
    }

    /// Transfers leadership to another node if the policy asks for it after this round.
    async fn transfer_leadership_if_due(
        &mut self,
        finished: u64,
        mut fitness: BTreeMap<NodeId, Fitness>,
    ) -> Result<(), Stopped> {
        let candidates = self.aggregator.store.candidates();
        fitness.retain(|node, _| candidates.contains(node));
        let own = self.aggregator.worker.fitness();
        let Some(to) = self.selector.select(self.begun.elapsed(), own, &fitness) else { return Ok(()) };

        let epoch = self.epoch;
        self.emit(Event::TransferringLeadership { epoch, to });
        let learning = &self.aggregator.learning;
        let notice = learning.request(
            to,
            Class::LearningControl,
            protocol::frame(protocol::TRANSFER_LEADERSHIP, &finished),
        );
        let transferred = match Timers::new(learning.clone()).reply(LEADERSHIP_TRANSFER_TIMEOUT, notice).await
        {
            Ok(Ok(_)) => self.aggregator.store.step_down(Some(to)).await.map_err(|error| error.to_string()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("the successor did not respond within {LEADERSHIP_TRANSFER_TIMEOUT:?}")),
        };

        match transferred {
            Ok(_) => Err(Stopped::Deposed),
            Err(reason) => {
                self.emit(Event::LeadershipTransferFailed { epoch, to, reason });
                Ok(())
            }
        }
    }

    /// Writes the checkpoints that follow the averaging of a round.
    async fn store_averaged(
        &self,
        round: u64,
        fitted: Option<&Fitted>,
        written: &mut Option<HeldCheckpoint>,
    ) -> Result<(), Interruption> {
        if let Some(fitted) = fitted {
            let mut metadata = Metadata::from([("examples".to_owned(), fitted.examples.to_string())]);
            metadata.extend(fitted.loss.map(|loss| ("train_loss".to_owned(), loss.to_string())));
            self.write(round, Phase::AggregateFit, written, metadata).await?;
        }
        self.write(round, Phase::ConfigureEvaluate, written, Metadata::new()).await
    }

    /// Writes the global parameters as the checkpoint of `phase`, unless the configuration skips that phase
    /// or the checkpoint is already written. Retries a write with an unknown outcome until it is acknowledged
    /// or the epoch ends.
    async fn write(
        &self,
        round: u64,
        phase: Phase,
        written: &mut Option<HeldCheckpoint>,
        metadata: Metadata,
    ) -> Result<(), Interruption> {
        let profile = self.config().profile;
        if self.config().stateless
            || !resume::writes_at(profile, phase)
            || written.is_some_and(|held| (held.id.round, held.id.phase) >= (round, phase))
        {
            return Ok(());
        }

        let writer = Writer { store: self.aggregator.store.as_ref(), events: &self.aggregator.events };
        // Unless workers are sampled, the instructions bring these parameters to every node.
        let _announcement = (self.config().fraction_train >= 1.0)
            .then(|| self.aggregator.courier.announce(self.global.digest()));

        loop {
            let id = CheckpointId { epoch: self.epoch, round, phase, slot: Slot::Global };
            let put = writer.put_global(profile, id, &self.global, metadata.clone());
            match put.await {
                Ok(held) => {
                    *written = Some(held);
                    return Ok(());
                }
                // Both errors can be temporary: the store may recover, or disk space may be freed.
                Err(StoreError::Unavailable { .. } | StoreError::DiskFull { .. }) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(StoreError::Superseded { .. }) => return Err(Interruption::Superseded),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn finished(&self, round: u64, begun: Instant, fitted: Option<Fitted>, evaluated: Evaluated) {
        let Evaluated { workers: evaluate_workers, total: evaluation } = evaluated;
        let examples = evaluation.examples;
        let mean = |sum: f64| (examples > 0).then(|| sum / examples as f64);
        self.emit(Event::RoundFinished {
            epoch: self.epoch,
            round,
            round_ns: fitted.as_ref().map_or(begun, |fitted| fitted.begun).elapsed().as_nanos() as u64,
            fit_ns: fitted.as_ref().map_or(0, |fitted| fitted.fit_ns),
            fit_workers: fitted.as_ref().map_or(0, |fitted| fitted.workers),
            fit_examples: fitted.as_ref().map_or(0, |fitted| fitted.examples),
            train_loss: fitted.as_ref().and_then(|fitted| fitted.loss),
            evaluate_workers,
            evaluate_examples: examples,
            loss: mean(evaluation.loss_sum),
            accuracy: mean(evaluation.correct as f64),
            digest: self.global.digest(),
        });
    }
}

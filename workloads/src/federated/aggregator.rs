//! The aggregator's main loop. It runs the job from the newest acknowledged checkpoint until the last round
//! finishes or the epoch ends.
//!
//! This module does not depend on how the aggregator is elected or how checkpoints are replicated. All state
//! needed to resume is in the store; nothing is kept in memory across epochs.
//!
//! Unless the job is configured to wait, the workers train a round while the previous round's checkpoint is
//! written. The put uses the links while the job leaves them idle: after the evaluation has delivered the
//! model, and before the updates are downloaded. So at most one put is in flight.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::future::{FutureExt as _, join_all, ok, try_join};
use replication::net::Timers;
use replication::{CheckpointId, CheckpointStoreExt as _, Epoch, Metadata, NodeId, Phase, Slot, StoreError};
use tokio::time::Instant;
use transport::Class;

use super::checkpoint::{self, Resumption, Writer};
use super::dispatch::Fitted;
use super::event::Event;
use super::leadership::{Aggregator, Leadership, RETRY_PAUSE, START_GRACE, Stopped};
use super::policy::SuccessorSelector;
use super::probe::{self, REACH_TIMEOUT};
use super::protocol;
use super::registrations::{Failover, Registrations};
use super::resume::{self, Step};

/// How long to wait for the successor to acknowledge the announcement of a leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

impl Aggregator {
    /// Runs the job as the aggregator of `epoch`. `failover` says which previous aggregators may have
    /// crashed, and which rounds are known to be finished.
    pub(crate) async fn lead(&self, epoch: Epoch, failover: &Failover) -> Result<(), Stopped> {
        self.registrations.send_modify(|registrations| registrations.open(epoch));
        loop {
            let restored = if self.config.stateless {
                Ok(Resumption::default())
            } else {
                checkpoint::restore(self.store.as_ref(), self.config.profile).await
            };
            let Resumption { restored, lost } = match restored {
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

            let mut leadership = Leadership::new(self, epoch, &failover.suspected, from, global);
            leadership.lost = lost;
            let is_starting =
                from.is_none() && failover.suspected.is_empty() && !self.worker.was_instructed();
            let outcome = tokio::select! {
                biased;
                outcome = leadership.rounds(failover.finished_round) => outcome,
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
#[derive(Clone)]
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
    /// Runs the remaining rounds. All rounds up to `finished` are known to be evaluated.
    async fn rounds(&mut self, finished: u64) -> Result<(), Interruption> {
        let rounds = self.config().rounds;
        let first = resume::after(self.written().map(|held| (held.id.round, held.id.phase)), finished);
        let mut selector = SuccessorSelector::new(self.config().policy, self.epoch.node);

        let mut fitted = None;
        if first.step == Step::Fit && first.round <= rounds {
            fitted = Some(self.train(first.round, ok(())).await?);
        }

        for round in first.round..=rounds {
            if let Some(fitted) = &fitted {
                self.global = fitted.parameters.clone();
                // Give the new global parameters to this node's worker too. It needs them if another node
                // becomes the aggregator for the next round.
                self.aggregator.worker.keep(self.global.clone()).await;
            }
            fitted = self.advance(round, fitted.as_ref(), &mut selector).await?;
        }

        // If the last round was lost, its place is taken. The same model is also the start of the round after it.
        if let Some(lost) =
            self.lost.filter(|_| self.written().is_none_or(|held| held.id.epoch != self.epoch))
        {
            self.put(lost.round + 1, Phase::ConfigureFit, Metadata::new()).await?;
        }

        self.emit(Event::Completed {
            epoch: self.epoch,
            rounds,
            last: self.written(),
            digest: self.global.digest(),
        });
        Ok(())
    }

    /// Evaluates and stores the average of `round`, and trains the next round if there is one. `fitted` is
    /// `None` if an earlier aggregator averaged `round`.
    async fn advance(
        &self,
        round: u64,
        fitted: Option<&Fitted>,
        selector: &mut SuccessorSelector,
    ) -> Result<Option<Fitted>, Interruption> {
        let begun = fitted.map_or_else(Instant::now, |fitted| fitted.begun);
        let is_last = round == self.config().rounds;
        let waits = is_last || !self.config().overlaps_put();

        // The next round will wait for missing workers anyway, and this phase brings them the model.
        if fitted.is_none() && !is_last {
            self.workers(self.config().min_fit_clients).await?;
        }

        // The put starts when one of the clones is first awaited.
        let storing = self.store_averaged(round, fitted).shared();
        if waits && !self.aggregator.reuses() {
            storing.clone().await?;
        }
        let evaluated = if self.aggregator.reuses() && self.config().fraction_train >= 1.0 {
            // The evaluation brings the bytes to every replica, so the put sends none and can start now.
            tokio::select! {
                biased;
                Err(interruption) = storing.clone() => return Err(interruption),
                evaluated = self.evaluate(round) => evaluated,
            }
        } else {
            self.evaluate(round).await
        };

        // A successor resumes from the store, so a leadership transfer waits for the put too.
        let successor = if is_last { None } else { self.successor(fitted, selector) };
        if waits || successor.is_some() {
            storing.clone().await?;
        }

        let duration = begun.elapsed();
        let finishing = async {
            let unsafe_for = storing.await?;
            self.finished(round, duration, unsafe_for, fitted, evaluated);
            Ok(())
        };

        if is_last {
            finishing.await?;
            return Ok(None);
        }
        if let Some(successor) = successor {
            finishing.await?;
            self.transfer_leadership(round, successor).await?;
            return self.train(round + 1, ok(())).await.map(Some);
        }
        self.train(round + 1, finishing).await.map(Some)
    }

    /// Trains and averages `round`, while `finishing` completes the previous round.
    async fn train(
        &self,
        round: u64,
        finishing: impl Future<Output = Result<(), Interruption>>,
    ) -> Result<Fitted, Interruption> {
        self.is_writing.send_replace(true);
        let writing = async {
            finishing.await?;
            self.write(round, Phase::ConfigureFit, Metadata::new()).await?;
            self.is_writing.send_replace(false);
            Ok::<(), Interruption>(())
        };
        let training = async {
            if !self.config().overlaps_put() {
                self.acknowledged().await;
            }
            self.aggregator.worker.forget_before(self.global.digest());
            Ok(self.fit(round).await?)
        };

        let ((), fitted) = try_join(writing, training).await?;
        Ok(fitted)
    }

    /// Returns the node that should lead the next round, if the policy asks for another one.
    fn successor(&self, fitted: Option<&Fitted>, selector: &mut SuccessorSelector) -> Option<NodeId> {
        let candidates = self.aggregator.store.candidates();
        let mut fitness = fitted.map(|fitted| fitted.fitness.clone()).unwrap_or_default();
        fitness.retain(|node, _| candidates.contains(node));
        selector.select(self.begun.elapsed(), self.aggregator.worker.fitness(), &fitness)
    }

    /// Transfers leadership after the round `finished`. Returns `Ok` if that fails and this node still leads.
    async fn transfer_leadership(&self, finished: u64, to: NodeId) -> Result<(), Stopped> {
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

    /// Writes the checkpoints that follow the averaging of a round. If that includes the average, returns how
    /// long it remained unacknowledged.
    async fn store_averaged(
        &self,
        round: u64,
        fitted: Option<&Fitted>,
    ) -> Result<Option<Duration>, Interruption> {
        let mut unsafe_for = None;
        if let Some(fitted) = fitted.filter(|_| !self.config().stateless) {
            let mut metadata = Metadata::from([("examples".to_owned(), fitted.examples.to_string())]);
            metadata.extend(fitted.loss.map(|loss| ("train_loss".to_owned(), loss.to_string())));
            self.write(round, Phase::AggregateFit, metadata).await?;
            let is_stored = self.written().is_some_and(|held| held.id.round >= round);
            unsafe_for = is_stored.then(|| fitted.averaged.elapsed());
        }

        self.write(round, Phase::ConfigureEvaluate, Metadata::new()).await?;
        Ok(unsafe_for)
    }

    /// Writes the global parameters as the checkpoint of `phase`, unless the configuration skips that phase
    /// or the checkpoint is already written, even if it was lost since.
    async fn write(&self, round: u64, phase: Phase, metadata: Metadata) -> Result<(), Interruption> {
        let profile = self.config().profile;
        if self.config().stateless
            || !resume::writes_at(profile, phase)
            || self.written().is_some_and(|held| (held.id.round, held.id.phase) >= (round, phase))
            || self.lost.is_some_and(|lost| (lost.round, lost.phase) >= (round, phase))
        {
            return Ok(());
        }
        self.put(round, phase, metadata).await
    }

    /// Retries a write with an unknown outcome until it is acknowledged or the epoch ends.
    async fn put(&self, round: u64, phase: Phase, metadata: Metadata) -> Result<(), Interruption> {
        let profile = self.config().profile;
        let next_trained = if phase == Phase::ConfigureFit { round } else { round + 1 };
        let writer = Writer { store: self.aggregator.store.as_ref(), events: &self.aggregator.events };
        // Unless workers are sampled, the instructions bring these parameters to every node.
        let _announcement = (self.config().fraction_train >= 1.0)
            .then(|| self.aggregator.courier.announce(self.global.digest()));

        loop {
            let id = CheckpointId { epoch: self.epoch, round, phase, slot: Slot::Global };
            let put =
                writer.put_global(profile, id, &self.global, metadata.clone(), self.holders(next_trained));
            match put.await {
                Ok(held) => {
                    *self.written.lock() = Some(held);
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

    fn finished(
        &self,
        round: u64,
        duration: Duration,
        unsafe_for: Option<Duration>,
        fitted: Option<&Fitted>,
        evaluate_workers: u32,
    ) {
        (self.aggregator.models)(&self.global);
        self.emit(Event::RoundFinished {
            epoch: self.epoch,
            round,
            round_ns: duration.as_nanos() as u64,
            fit_ns: fitted.map_or(0, |fitted| (fitted.averaged - fitted.begun).as_nanos() as u64),
            unsafe_ns: unsafe_for.map(|time| time.as_nanos() as u64),
            fit_workers: fitted.map_or(0, |fitted| fitted.workers),
            fit_examples: fitted.map_or(0, |fitted| fitted.examples),
            train_loss: fitted.and_then(|fitted| fitted.loss),
            evaluate_workers,
            digest: self.global.digest(),
        });
    }
}

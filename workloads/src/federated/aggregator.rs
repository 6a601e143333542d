//! The aggregator: one epoch of the job, from the newest acknowledged checkpoint to the last round or the end
//! of the epoch.
//!
//! This module knows neither how the aggregator was elected nor how checkpoints are replicated. All state
//! needed to continue is in the store: none is kept in memory across epochs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join;
use replication::transport::Class;
use replication::{Carrier, Epoch, Held, Metadata, NodeId, Phase, StoreError, Timers};
use tokio::time::Instant;

use super::checkpoint::{self, Writer};
use super::dispatch::Fitted;
use super::event::Event;
use super::leadership::{Aggregator, Leadership, RETRY_PAUSE, Stopped};
use super::policy::Fitness;
use super::protocol;
use super::registrations::Takeover;
use super::resume::{self, Position, Step};
use super::train::Evaluation;

/// Timeout of the successor's response before a leadership transfer.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Aggregator {
    /// `takeover` is what this node knows of earlier aggregators.
    pub(crate) async fn lead(&self, epoch: Epoch, takeover: &Takeover) -> Result<(), Stopped> {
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
                    Stopped::Failed("the seed does not give the initial parameters again".into())
                })?,
            };
            (self.events)(Event::Restored { epoch, from: from.map(|held| held.id), digest: global.digest() });
            let mut leadership = Leadership::new(self, epoch, &takeover.suspected, from.is_some(), global);
            match leadership.rounds(from, takeover.finished_round).await {
                // An earlier write of unknown outcome took effect: continue from the newest acknowledged
                // state.
                Err(Interruption::Superseded) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(Interruption::Stopped(stopped)) => return Err(stopped),
                Ok(()) => return Ok(()),
            }
        }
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
    async fn rounds(&mut self, mut written: Option<Held>, finished: u64) -> Result<(), Interruption> {
        let mut position = resume::after(written.map(|held| (held.id.round, held.id.phase)), finished);
        while position.round <= self.config().rounds {
            let begun = Instant::now();
            let mut fitted = None;
            if position.step == Step::Fit {
                self.write(position.round, Phase::ConfigureFit, &mut written, Metadata::new()).await?;
                self.aggregator.worker.forget_before(self.global.digest());
                let outcome = self.fit(position.round).await?;
                self.global = outcome.parameters.clone();
                // In the next round this node may be a worker.
                self.aggregator.worker.keep(self.global.clone());
                fitted = Some(outcome);
            }
            let storing = self.store_averaged(position.round, fitted.as_ref(), &mut written);
            let (workers, evaluation) = if self.aggregator.reuses() {
                // The write waits for parameters that the evaluation sends, so both run concurrently.
                try_join(storing, async { Ok(self.evaluate(position.round).await) }).await?.1
            } else {
                storing.await?;
                self.evaluate(position.round).await
            };
            let fitness = fitted.as_ref().map(|fitted| fitted.fitness.clone()).unwrap_or_default();
            self.finished(position.round, begun, fitted, workers, evaluation);
            if position.round < self.config().rounds {
                self.hand_over_if_due(position.round, fitness).await?;
            }
            position = Position { round: position.round + 1, step: Step::Fit };
        }
        let (epoch, rounds) = (self.epoch, self.config().rounds);
        self.emit(Event::Completed { epoch, rounds, last: written, digest: self.global.digest() });
        Ok(())
    }

    /// Transfers leadership to another node if the policy asks for it after this round.
    async fn hand_over_if_due(
        &mut self,
        finished: u64,
        mut fitness: BTreeMap<NodeId, Fitness>,
    ) -> Result<(), Stopped> {
        let candidates = self.aggregator.store.candidates();
        fitness.retain(|node, _| candidates.contains(node));
        let own = self.aggregator.worker.fitness();
        let Some(to) = self.selector.select(self.begun.elapsed(), own, &fitness) else { return Ok(()) };
        let epoch = self.epoch;
        self.emit(Event::HandingOver { epoch, to });
        let learning = &self.aggregator.learning;
        let notice =
            learning.request(to, Class::LearningControl, protocol::frame(protocol::HAND_OVER, &finished));
        let transferred = match Timers::new(learning.clone()).reply(HAND_OVER_TIMEOUT, notice).await {
            Ok(Ok(_)) => self.aggregator.store.step_down(Some(to)).await.map_err(|error| error.to_string()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("it did not respond within {HAND_OVER_TIMEOUT:?}")),
        };
        match transferred {
            Ok(_) => Err(Stopped::Deposed),
            Err(reason) => {
                self.emit(Event::HandOverFailed { epoch, to, reason });
                Ok(())
            }
        }
    }

    /// Writes the checkpoints that follow the averaging of a round.
    async fn store_averaged(
        &self,
        round: u64,
        fitted: Option<&Fitted>,
        written: &mut Option<Held>,
    ) -> Result<(), Interruption> {
        if let Some(fitted) = fitted {
            let mut metadata = Metadata::from([("examples".to_owned(), fitted.examples.to_string())]);
            metadata.extend(fitted.loss.map(|loss| ("train_loss".to_owned(), loss.to_string())));
            self.write(round, Phase::AggregateFit, written, metadata).await?;
        }
        self.write(round, Phase::ConfigureEvaluate, written, Metadata::new()).await
    }

    /// Writes the global state of a phase, if the profile includes it and it is not written yet. Repeats a
    /// write of unknown outcome until it is acknowledged or the epoch ends.
    async fn write(
        &self,
        round: u64,
        phase: Phase,
        written: &mut Option<Held>,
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
        let carrier = if self.aggregator.reuses() { Carrier::Caller } else { Carrier::Store };
        loop {
            let at = (self.epoch, round, phase);
            let put = writer.put_global(profile, at, &self.global, metadata.clone(), carrier);
            match put.await {
                Ok(held) => {
                    *written = Some(held);
                    return Ok(());
                }
                // Nothing is lost: the store may become available, or the disk may be given space.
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
        begun: Instant,
        fitted: Option<Fitted>,
        evaluate_workers: u32,
        evaluation: Evaluation,
    ) {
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

//! Sends the aggregator's instructions to the workers and collects their results.
//!
//! Writing checkpoints and choosing the next round are left to `aggregator`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use replication::swarm::Transfer;
use replication::transport::{Class, Frame, TransportError};
use replication::{Blob, NodeId, Timers};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::average::Average;
use super::event::Event;
use super::leadership::{Aggregator, Leadership, RETRY_PAUSE, Stopped};
use super::model;
use super::policy::Fitness;
use super::protocol::{self, Answer, Contribution, FitResult, Instruction, Missing, Why};
use super::slices;
use super::train::Evaluation;
use super::worker::Worker;

/// How many times the aggregator attempts a round that fails because workers refuse to train, before it gives
/// up.
const FIT_ATTEMPTS: u32 = 3;

/// Why a worker returned no usable result.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The worker cannot train, or its result is invalid. Changing the aggregator would not help.
    #[error("{0}")]
    Unable(String),
    /// The worker refused the request, or sent an invalid response.
    #[error("{0}")]
    Refused(String),
    /// The worker or its connection failed.
    #[error("{0}")]
    Lost(String),
}

impl From<TransportError> for Failure {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::Refused { reason, .. } => Self::Refused(reason),
            error => Self::Lost(error.to_string()),
        }
    }
}

impl From<Missing> for Failure {
    fn from(Missing { why, reason, .. }: Missing) -> Self {
        match why {
            Why::Unusable => Self::Unable(reason),
            Why::Refused => Self::Refused(reason),
            Why::Unreachable | Why::Late => Self::Lost(reason),
        }
    }
}

/// The results of one attempt at a round.
#[derive(Default)]
struct Collected {
    /// The results included in the average.
    results: BTreeMap<NodeId, FitResult>,
    /// The encoded average, or `None` if there are no results.
    average: Option<Bytes>,
    /// Number of workers that failed with [`Failure::Unable`], which a different aggregator would not fix.
    unable: u32,
    /// The last error from a worker that is alive but did not train.
    refused: Option<String>,
    fitness: BTreeMap<NodeId, Fitness>,
}

/// The result of the fit phase of a round.
pub(super) struct Fitted {
    pub(super) parameters: Blob,
    pub(super) examples: u64,
    /// When the first instruction was sent.
    pub(super) begun: Instant,
    pub(super) fit_ns: u64,
    pub(super) workers: u32,
    /// Mean training loss, or `None` if the engine does not train.
    pub(super) loss: Option<f64>,
    pub(super) fitness: BTreeMap<NodeId, Fitness>,
}

/// The deadline of one phase of a round.
///
/// The deadline cuts off stragglers. If too few workers have responded by then but transfers are still making
/// progress, the links are slow, and a retry would only resend the same bytes. In that case the phase is
/// extended until the transfers stall.
struct Deadline {
    timers: Timers,
    length: Duration,
    min_results: u32,
    /// When the phase ends, or `None` once it has been extended because transfers are still making progress.
    at: Option<Instant>,
}

impl Deadline {
    /// Returns the next of `answers`, or `None` when the phase is over. `results` is the number of usable
    /// results so far.
    async fn next<T>(&mut self, answers: &mut (impl Stream<Item = T> + Unpin), results: u32) -> Option<T> {
        if let Some(at) = self.at {
            let progress = (results < self.min_results).then(|| self.timers.progress(None));
            match tokio::time::timeout_at(at, answers.next()).await {
                Ok(answer) => return answer,
                Err(_) if progress.is_none_or(|before| before == self.timers.progress(None)) => return None,
                Err(_) => self.at = None,
            }
        }
        self.timers.transfer(None, self.length, answers.next()).await.ok()?
    }
}

impl Leadership<'_> {
    fn deadline(&self) -> Deadline {
        let length = Duration::from_millis(self.config().round_deadline_ms);
        Deadline {
            timers: Timers::new(self.aggregator.learning.clone()),
            length,
            min_results: self.config().min_fit_clients,
            at: Some(Instant::now() + length),
        }
    }

    /// Runs the fit phase until enough workers have trained, and averages their updates. Fails if too many
    /// workers cannot train, or if live workers refuse repeatedly.
    pub(super) async fn fit(&self, round: u64) -> Result<Fitted, Stopped> {
        let enough = self.config().min_fit_clients;
        let mut failures = 0;
        loop {
            let workers = self.config().sample(round, self.workers(enough).await?);
            let (begun, asked) = (Instant::now(), workers.len() as u32);
            let epoch = self.epoch;
            self.emit(Event::RoundStarted { epoch, round, workers: asked });
            let Collected { results, average, unable, refused, fitness } = self.collect(round, workers).await;
            let workers = results.len() as u32;
            if let Some(average) = average.filter(|_| workers >= enough) {
                let parameters = Blob::new(average);
                let fit_ns = begun.elapsed().as_nanos() as u64;
                let examples = results.values().map(|result| result.examples).sum();
                let losses = results.values().map(|result| Some(result.loss? * result.examples as f64));
                let loss = losses.sum::<Option<f64>>().map(|sum| sum / examples as f64);
                return Ok(Fitted { parameters, examples, begun, fit_ns, workers, loss, fitness });
            }
            if let Some(reason) = refused {
                if asked - unable < enough {
                    let words =
                        format!("round {round}: {unable} of {asked} workers cannot train, {enough} required");
                    return Err(Stopped::JobFailed(format!("{words}; last error: {reason}")));
                }
                failures += 1;
                if failures == FIT_ATTEMPTS {
                    let words = format!("round {round} failed on the workers {FIT_ATTEMPTS} times");
                    return Err(Stopped::Failed(format!("{words}; last error: {reason}")));
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends fit instructions to `workers` and collects results until all have responded or the deadline has
    /// passed. Normally this node averages the updates as they arrive. If workers exchange parameters with
    /// each other (swarm exchange), they share the averaging afterwards; see the module `slices`.
    async fn collect(&self, round: u64, workers: Vec<NodeId>) -> Collected {
        let mut deadline = self.deadline();
        let Aggregator { config, courier, .. } = self.aggregator;
        let in_slices = !config.resend && courier.is_swarm_worthwhile(config.parameter_bytes, workers.len());
        let sending = self.send_global(&workers).await;
        let transfer = sending.as_ref();
        let mut missing: BTreeSet<NodeId> = workers.iter().copied().collect();
        let mut asked: FuturesUnordered<_> = workers
            .into_iter()
            .map(|worker| async move { (worker, self.fit_one(worker, round, transfer, in_slices).await) })
            .collect();
        let mut collected = Collected::default();
        let mut average = Average::new(if in_slices { 0 } else { self.config().parameters() });
        let fail = |collected: &mut Collected, worker: NodeId, failure: Failure| {
            let reason = failure.to_string();
            collected.unable += u32::from(matches!(failure, Failure::Unable(_)));
            if !matches!(failure, Failure::Lost(_)) {
                collected.refused = Some(format!("worker {worker}: {reason}"));
            }
            self.emit(Event::WorkerFailed { epoch: self.epoch, round, worker, reason });
        };
        while let Some((worker, fitted)) = deadline.next(&mut asked, collected.results.len() as u32).await {
            missing.remove(&worker);
            let added = fitted.and_then(|(result, update)| {
                collected.fitness.insert(worker, result.fitness);
                if let Some(update) = update {
                    let unable = |error: &dyn std::fmt::Display| Failure::Unable(error.to_string());
                    let update = model::decode_sized(&update, self.config().parameters());
                    let update = update.map_err(|error| unable(&error))?;
                    average.add(&update, result.examples).map_err(|error| unable(&error))?;
                }
                Ok(result)
            });
            match added {
                Ok(result) => drop(collected.results.insert(worker, result)),
                Err(failure) => fail(&mut collected, worker, failure),
            }
        }
        drop(asked);
        // Stop the transfer of the global parameters: workers that missed the deadline no longer need
        // them.
        drop(sending);
        for worker in missing {
            let reason = "no result before the round's deadline".to_owned();
            self.emit(Event::WorkerFailed { epoch: self.epoch, round, worker, reason });
        }
        collected.average = if in_slices {
            let mut results = std::mem::take(&mut collected.results);
            let leave_out = |missing: Missing| fail(&mut collected, missing.worker, missing.into());
            let average = self.average_in_slices(&mut results, leave_out).await;
            collected.results = results;
            average
        } else {
            let average = average.finish().ok();
            // Never fails: the mean of finite numbers is finite.
            average.and_then(|average| model::encode_sized(average, self.config().parameters()).ok())
        };
        collected
    }

    /// Starts to send the global parameters to those `workers` that may lack them. Returns `None` if the
    /// parameters are to be attached to the instructions instead.
    async fn send_global(&self, workers: &[NodeId]) -> Option<Transfer> {
        if self.config().resend {
            return None;
        }
        let may_lack = |worker: &&NodeId| {
            **worker != self.epoch.node && self.has().get(worker) != Some(&self.global.digest())
        };
        self.aggregator.courier.send(&self.global, workers.iter().filter(may_lack).copied().collect()).await
    }

    /// Waits until `worker` has received the global parameters or is unreachable.
    async fn reached(&self, worker: NodeId, transfer: &Transfer) {
        let mut connected = self.aggregator.learning.connected();
        tokio::select! {
            () = transfer.reached(worker) => {}
            _ = connected.wait_for(|peers| !peers.contains(&worker)) => {}
        }
    }

    /// Asks `worker` to train and returns its result. Also downloads the trained parameters, unless
    /// `in_slices` says that the workers will average them among themselves.
    async fn fit_one(
        &self,
        worker: NodeId,
        round: u64,
        transfer: Option<&Transfer>,
        in_slices: bool,
    ) -> Result<(FitResult, Option<Bytes>), Failure> {
        let result: FitResult = self.instruct(worker, protocol::FIT, round, transfer).await?;
        if in_slices {
            return Ok((result, None));
        }
        if worker == self.epoch.node {
            let update = self.aggregator.worker.update(result.update);
            let update = update.ok_or_else(|| Failure::Lost("the update is no longer available".into()))?;
            return Ok((result, Some(update.bytes().clone())));
        }
        let update = {
            let _permit = self.uploads.acquire().await.map_err(|error| Failure::Lost(error.to_string()))?;
            let update = Contribution { worker, update: result.update, examples: result.examples };
            let all = 0..self.config().parameters() as u64;
            let fetched = slices::fetch(&self.aggregator.learning, update, &all).await;
            fetched.map_err(|(why, reason)| Failure::from(Missing { worker, why, reason }))?
        };
        if Blob::verified(result.update, update.clone()).is_none() {
            return Err(Failure::Refused(format!("the update does not match digest {}", result.update)));
        }
        Ok((result, Some(update)))
    }

    /// Sends an instruction to `worker` and returns the result. If a `transfer` is delivering the
    /// parameters, first waits for it to reach the worker. If the worker may already have the parameters, the
    /// instruction carries only their digest, and is sent again with the parameters if the worker lacks them.
    async fn instruct<T: DeserializeOwned + LocalAnswer>(
        &self,
        worker: NodeId,
        tag: u8,
        round: u64,
        transfer: Option<&Transfer>,
    ) -> Result<T, Failure> {
        let instruction = Instruction { epoch: self.epoch, round, parameters: self.global.digest() };
        if worker == self.epoch.node {
            let answer = T::local(&self.aggregator.worker, instruction, self.global.bytes().clone()).await;
            let done = Self::done(answer.map_err(Failure::Refused)?)?;
            return done.ok_or_else(|| Failure::Refused("parameters missing".into()));
        }
        let known = self.has().get(&worker).copied();
        let mut send = self.config().resend || known.is_some_and(|known| known != self.global.digest());
        if let Some(transfer) = transfer.filter(|_| known != Some(self.global.digest())) {
            self.reached(worker, transfer).await;
            send = false;
        }
        loop {
            let frame = protocol::frame(tag, &instruction);
            let (class, frame) = if send {
                (Class::LearningBulk, frame.with_segment(self.global.bytes().clone()))
            } else {
                (Class::LearningControl, frame)
            };
            let response = self.aggregator.learning.request(worker, class, frame).await;
            let response: Frame = response.map_err(Failure::from)?;
            let answer = protocol::head(&response).map_err(|refusal| Failure::Refused(refusal.0))?;
            match Self::done(answer)? {
                Some(done) => {
                    self.has().insert(worker, self.global.digest());
                    return Ok(done);
                }
                None if send => {
                    return Err(Failure::Refused(
                        "the worker did not keep the parameters it was sent".into(),
                    ));
                }
                None => send = true,
            }
        }
    }

    fn done<T>(answer: Answer<T>) -> Result<Option<T>, Failure> {
        match answer {
            Answer::Done(done) => Ok(Some(done)),
            Answer::ParametersMissing => Ok(None),
            Answer::Stale(epoch) => Err(Failure::Lost(format!("the worker is in epoch {epoch}"))),
            Answer::Failed(reason) => Err(Failure::Unable(reason)),
        }
    }

    /// Runs the evaluation phase. Returns the number of workers that responded before the deadline and the
    /// sum of their results.
    pub(super) async fn evaluate(&self, round: u64) -> (u32, Evaluation) {
        let Ok(workers) = self.workers(0).await else { return (0, Evaluation::default()) };
        // Evaluate on the workers that are sampled for the next round, because they need these parameters for
        // that round anyway.
        let workers = self.config().sample(round + 1, workers);
        let mut deadline = self.deadline();
        let transfer = self.send_global(&workers).await;
        let transfer = transfer.as_ref();
        let mut results: FuturesUnordered<_> = workers
            .into_iter()
            .map(|worker| async move {
                let evaluation: Result<Evaluation, Failure> =
                    self.instruct(worker, protocol::EVALUATE, round, transfer).await;
                (worker, evaluation)
            })
            .collect();
        let (mut count, mut total) = (0, Evaluation::default());
        while let Some((worker, result)) = deadline.next(&mut results, count).await {
            match result {
                Ok(result) => {
                    count += 1;
                    total.loss_sum += result.loss_sum;
                    total.correct = total.correct.saturating_add(result.correct);
                    total.examples = total.examples.saturating_add(result.examples);
                }
                Err(failure) => {
                    let reason = failure.to_string();
                    self.emit(Event::WorkerFailed { epoch: self.epoch, round, worker, reason });
                }
            }
        }
        (count, total)
    }
}

/// The result type of an instruction (fit or evaluate). The trait lets the aggregator run that instruction on
/// its own node's worker by a direct call instead of a network request.
#[async_trait::async_trait]
trait LocalAnswer: Sized {
    async fn local(
        worker: &Worker,
        instruction: Instruction,
        parameters: Bytes,
    ) -> Result<Answer<Self>, String>;
}

#[async_trait::async_trait]
impl LocalAnswer for FitResult {
    async fn local(
        worker: &Worker,
        instruction: Instruction,
        parameters: Bytes,
    ) -> Result<Answer<Self>, String> {
        worker.on_fit(instruction, parameters).await.map_err(|refusal| refusal.0)
    }
}

#[async_trait::async_trait]
impl LocalAnswer for Evaluation {
    async fn local(
        worker: &Worker,
        instruction: Instruction,
        parameters: Bytes,
    ) -> Result<Answer<Self>, String> {
        worker.on_evaluate(instruction, parameters).await.map_err(|refusal| refusal.0)
    }
}

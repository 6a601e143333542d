//! Sends the aggregator's instructions to the workers and collects their results.
//!
//! Writing checkpoints and choosing the next round are left to `aggregator`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{Stream, StreamExt};
use replication::blobs::Transfer;
use replication::net::Timers;
use replication::{Blob, NodeId};
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use transport::{Class, Refusal, TransportError};

use super::event::{Event, MISSED_DEADLINE};
use super::leadership::{Aggregator, Leadership, RETRY_PAUSE, Stopped};
use super::policy::Fitness;
use super::protocol::{self, Answer, Cause, Contribution, FitResult, Instruction, Missing};
use super::slices;
use super::train::Evaluation;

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

impl From<Refusal> for Failure {
    fn from(Refusal(reason): Refusal) -> Self {
        Self::Refused(reason)
    }
}

impl From<Missing> for Failure {
    fn from(Missing { cause, reason, .. }: Missing) -> Self {
        match cause {
            Cause::Unusable => Self::Unable(reason),
            Cause::Refused => Self::Refused(reason),
            Cause::Unreachable | Cause::Late => Self::Lost(reason),
        }
    }
}

/// A worker, and its answer to a fit instruction.
type FitAnswer = (NodeId, Result<FitResult, Failure>);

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
    /// When the average was ready.
    pub(super) averaged: Instant,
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
    fn postpone(&mut self, by: Duration) {
        self.at = self.at.map(|at| at + by);
    }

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
            let begun = Instant::now();
            let asked = workers.len() as u32;
            let epoch = self.epoch;
            self.emit(Event::RoundStarted { epoch, round, workers: asked });

            let Collected { results, average, unable, refused, fitness } = self.collect(round, workers).await;
            let workers = results.len() as u32;
            if let Some(average) = average.filter(|_| workers >= enough) {
                let parameters = Blob::new(average);
                let averaged = Instant::now();
                let examples = results.values().map(|result| result.examples).sum();
                let losses = results.values().map(|result| Some(result.loss? * result.examples as f64));
                let loss = losses.sum::<Option<f64>>().map(|sum| sum / examples as f64);
                return Ok(Fitted { parameters, examples, begun, averaged, workers, loss, fitness });
            }

            if let Some(reason) = refused {
                if asked - unable < enough {
                    let problem =
                        format!("round {round}: {unable} of {asked} workers cannot train, {enough} required");
                    return Err(Stopped::JobFailed(format!("{problem}; last error: {reason}")));
                }
                failures += 1;
                if failures == FIT_ATTEMPTS {
                    let problem = format!("round {round} failed on the workers {FIT_ATTEMPTS} times");
                    return Err(Stopped::Failed(format!("{problem}; last error: {reason}")));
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
        // This node's own update needs no download, so slices save nothing on it.
        let remote = Vec::from_iter(workers.iter().copied().filter(|worker| *worker != self.epoch.node));
        let in_slices = slices::is_worthwhile(courier, config.parameter_bytes, &remote);
        let sending = self.send_global(&workers).await;
        let transfer = sending.as_ref();
        let mut missing: BTreeSet<NodeId> = workers.iter().copied().collect();
        let mut answers: FuturesUnordered<_> = workers
            .into_iter()
            .map(
                |worker| async move { (worker, self.instruct(worker, protocol::FIT, round, transfer).await) },
            )
            .collect();

        let early = self.answers_during_put(&mut answers, &mut deadline).await;
        let mut asked = stream::iter(early)
            .chain(answers)
            .map(
                |(worker, result)| async move { (worker, self.with_update(worker, result, in_slices).await) },
            )
            .buffer_unordered(missing.len().max(1));

        let mut collected = Collected::default();
        let parameters = if in_slices { 0 } else { config.parameters() };
        let mut average = self.aggregator.worker.learner().average(0..parameters);
        while let Some((worker, fitted)) = deadline.next(&mut asked, collected.results.len() as u32).await {
            missing.remove(&worker);
            let added = fitted.and_then(|(result, update)| {
                collected.fitness.insert(worker, result.fitness);
                if let Some(update) = update {
                    average.add_encoded(update, result.update, result.examples).map_err(Failure::Unable)?;
                }
                Ok(result)
            });
            match added {
                Ok(result) => drop(collected.results.insert(worker, result)),
                Err(failure) => self.record_failure(&mut collected, round, worker, failure),
            }
        }

        drop(asked);
        // Stop the transfer of the global parameters: workers that missed the deadline no longer need
        // them.
        drop(sending);
        for worker in missing {
            let reason = MISSED_DEADLINE.to_owned();
            self.emit(Event::WorkerFailed { epoch: self.epoch, round, worker, reason });
        }

        collected.average = if in_slices {
            let mut results = std::mem::take(&mut collected.results);
            let on_excluded =
                |missing: Missing| self.record_failure(&mut collected, round, missing.worker, missing.into());
            let average = self.average_in_slices(&mut results, on_excluded).await;
            collected.results = results;
            average
        } else {
            average.finish_encoded()
        };
        collected
    }

    /// Collects the `answers` that arrive while the previous round's put is in flight. Their updates must wait,
    /// because downloading them would slow down that put, which the next put has to wait for anyway. That is
    /// not the workers' fault, so the `deadline` is postponed by as long.
    async fn answers_during_put(
        &self,
        answers: &mut (impl Stream<Item = FitAnswer> + Unpin),
        deadline: &mut Deadline,
    ) -> Vec<FitAnswer> {
        let mut early = Vec::new();
        let mut waiting_since = None;
        loop {
            tokio::select! {
                biased;
                () = self.acknowledged() => break,
                Some((worker, result)) = answers.next() => {
                    if result.is_ok() {
                        waiting_since.get_or_insert_with(Instant::now);
                    }
                    early.push((worker, result));
                }
            }
        }

        if let Some(since) = waiting_since {
            deadline.postpone(since.elapsed());
        }
        early
    }

    fn record_failure(&self, collected: &mut Collected, round: u64, worker: NodeId, failure: Failure) {
        let reason = failure.to_string();
        collected.unable += u32::from(matches!(failure, Failure::Unable(_)));
        if !matches!(failure, Failure::Lost(_)) {
            collected.refused = Some(format!("worker {worker}: {reason}"));
        }
        self.emit(Event::WorkerFailed { epoch: self.epoch, round, worker, reason });
    }

    /// Starts to send the global parameters to those `workers` that may lack them. Returns `None` if the
    /// disk is full, so that they must be attached to the instructions.
    async fn send_global(&self, workers: &[NodeId]) -> Option<Transfer> {
        let may_lack = |worker: &&NodeId| {
            **worker != self.epoch.node && self.delivered().get(worker) != Some(&self.global.digest())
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

    /// Downloads the trained parameters that belong to the `result` of `worker`, unless `in_slices` says that
    /// the workers will average them among themselves.
    async fn with_update(
        &self,
        worker: NodeId,
        result: Result<FitResult, Failure>,
        in_slices: bool,
    ) -> Result<(FitResult, Option<Bytes>), Failure> {
        let result = result?;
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
            slices::fetch(&self.aggregator.learning, update, &all).await?
        };
        if Blob::verified(result.update, update.clone()).is_none() {
            return Err(Failure::Refused(format!("the update does not match digest {}", result.update)));
        }
        Ok((result, Some(update)))
    }

    /// Sends an instruction to `worker` and returns the result. If a `transfer` is delivering the
    /// parameters, first waits for it to reach the worker. If the worker may already have the parameters, the
    /// instruction carries only their digest, and is sent again with the parameters if the worker lacks them.
    async fn instruct<T: DeserializeOwned>(
        &self,
        worker: NodeId,
        tag: u8,
        round: u64,
        transfer: Option<&Transfer>,
    ) -> Result<T, Failure> {
        let instruction = Instruction { epoch: self.epoch, round, parameters: self.global.digest() };
        let is_local = worker == self.epoch.node;
        let known = self.delivered().get(&worker).copied();
        let mut attach = is_local;
        match transfer {
            _ if attach || known == Some(self.global.digest()) => {}
            Some(transfer) => self.reached(worker, transfer).await,
            None => attach = known.is_some(),
        }

        loop {
            let frame = protocol::frame(tag, &instruction);
            let (class, frame) = if attach {
                (Class::LearningBulk, frame.with_segment(self.global.bytes().clone()))
            } else {
                (Class::LearningControl, frame)
            };
            let response = if is_local {
                self.aggregator.worker.on_instruction(worker, frame).await?
            } else {
                self.aggregator.learning.request(worker, class, frame).await?
            };

            match protocol::head(&response)? {
                Answer::Done(done) => {
                    self.delivered().insert(worker, self.global.digest());
                    return Ok(done);
                }
                Answer::ParametersMissing if attach => {
                    return Err(Failure::Refused(
                        "the worker did not keep the parameters it was sent".into(),
                    ));
                }
                Answer::ParametersMissing => attach = true,
                Answer::Stale(epoch) => return Err(Failure::Lost(format!("the worker is in epoch {epoch}"))),
                Answer::Failed(reason) => return Err(Failure::Unable(reason)),
            }
        }
    }

    /// Runs the evaluation phase, which delivers the average. Returns how many workers responded in time.
    pub(super) async fn evaluate(&self, round: u64) -> u32 {
        let Ok(workers) = self.workers(0).await else { return 0 };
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

        let mut count = 0;
        while let Some((worker, result)) = deadline.next(&mut results, count).await {
            match result {
                Ok(_) => count += 1,
                Err(failure) => {
                    let reason = failure.to_string();
                    self.emit(Event::WorkerFailed { epoch: self.epoch, round, worker, reason });
                }
            }
        }
        count
    }
}

//! The worker: it registers with the aggregator, and trains on instruction.
//!
//! A worker does not track the progress of the job. Each instruction carries the aggregator's epoch, so that
//! the worker can refuse a stale aggregator, and the digest of the parameters to work on.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use replication::blobs::{Courier, PinnedBlob};
use replication::net::Timers;
use replication::{
    AnyStore, Blob, Checkpoint, CheckpointId, CheckpointStoreExt as _, Digest, Epoch, Metadata, NodeId,
    Phase, Slot,
};
use tokio::sync::watch;
use transport::{Class, Frame, Handler, Refusal, Transport};

use super::checkpoint::{Writer, tensors};
use super::config::Profile;
use super::event::{Event, Events};
use super::learner::Learner;
use super::participant::Participant;
use super::policy::Fitness;
use super::probe::Probes;
use super::protocol::{self, Answer, FitResult, Instruction, Missing, SliceOrder};
use super::registrations::{Predecessors, Registrations};
use super::train::Evaluation;

/// Number of versions of the global parameters that a worker keeps in memory: one to train from and one to
/// evaluate.
const KEPT_PARAMETERS: usize = 2;

/// The value of `part` in the store slot (`Slot::Worker`) to which a worker writes its trained parameters.
const OWN_UPDATE: u16 = 0;

/// Metadata keys of a worker's checkpointed update: the digest of the global parameters that it trained from,
/// the number of examples, and the mean loss.
const START: &str = "start";
const EXAMPLES: &str = "examples";
const LOSS: &str = "train_loss";

/// How long a restarted worker waits for its stored update before it trains again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Initial and maximum backoff between registration attempts.
const MIN_JOIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_JOIN_BACKOFF: Duration = Duration::from_millis(500);

/// How long a worker delays an instruction from an epoch that its store has not reported yet. The instruction
/// may simply have arrived before the result of the election.
const EPOCH_TIMEOUT: Duration = Duration::from_secs(2);

const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// One version of the global parameters.
struct Global {
    blob: Blob,
    /// Keeps the parameters in the chunk store, so that neither the courier nor the store receives them again.
    /// `None` if the disk had no room for them.
    _pinned: Option<PinnedBlob>,
}

#[derive(Default)]
struct State {
    /// Global parameters, newest last.
    parameters: VecDeque<Global>,
    /// The last update that this worker trained.
    update: Option<Arc<FinishedUpdate>>,
    /// Whether this worker has already looked in the store for an update that it wrote before a restart.
    asked_store: bool,
}

#[derive(Debug)]
struct FinishedUpdate {
    round: u64,
    /// The digest of the global parameters that the update was trained from.
    start: Digest,
    parameters: Blob,
    examples: u64,
    loss: Option<f64>,
}

impl FinishedUpdate {
    /// Returns the metadata to checkpoint with this update.
    fn metadata(&self) -> Metadata {
        let required = [(START, self.start.to_hex()), (EXAMPLES, self.examples.to_string())];
        let loss = self.loss.map(|loss| (LOSS, loss.to_string()));
        required.into_iter().chain(loss).map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Restores an update from its checkpoint. Returns `None` if the metadata is incomplete.
    fn recovered(checkpoint: Checkpoint) -> Option<Arc<Self>> {
        let metadata = checkpoint.metadata();
        let start = Digest::from_hex(metadata.get(START)?)?;
        let examples = metadata.get(EXAMPLES)?.parse().ok()?;
        let loss = metadata.get(LOSS).map(|loss| loss.parse()).transpose().ok()?;
        let round = checkpoint.id().round;
        Some(Arc::new(Self { round, start, parameters: checkpoint.into_blob(), examples, loss }))
    }
}

pub(crate) struct Worker {
    node: NodeId,
    learner: Arc<dyn Learner>,
    store: AnyStore,
    /// The checkpoint profile, which decides what this worker writes to the store. `None` for a stateless
    /// job, which writes nothing.
    writes: Option<Profile>,
    courier: Arc<Courier>,
    learning: Arc<dyn Transport>,
    score: u32,
    events: Events,
    probes: Probes,
    /// The newest epoch that this node's store reported.
    epoch: watch::Sender<Epoch>,
    state: Mutex<State>,
    /// Locked while an instruction runs, so that a new instruction starts only after the cancelled one has
    /// stopped.
    working: tokio::sync::Mutex<()>,
    instructions: Instructions,
}

/// Gives each instruction an increasing number, so that a new instruction can cancel all earlier
/// instructions.
#[derive(Default)]
struct Instructions(watch::Sender<u64>);

impl Instructions {
    fn start(&self) -> u64 {
        let mut number = 0;
        self.0.send_modify(|newest| {
            *newest += 1;
            number = *newest;
        });
        number
    }

    /// Waits until there is a newer instruction than `number`; returns at once if there is one.
    async fn superseded(&self, number: u64) {
        // Never fails: `self` has the sender.
        let _ = self.0.subscribe().wait_for(|newest| *newest > number).await;
    }
}

impl Worker {
    /// Returns whether this worker has received an instruction, which shows that the job has started.
    pub(crate) fn was_instructed(&self) -> bool {
        *self.instructions.0.borrow() > 0
    }

    pub(crate) fn new(participant: &Participant, courier: Arc<Courier>) -> Self {
        let Participant { config, store, learning, learner, score, events, .. } = participant;
        Self {
            node: learning.local(),
            learner: learner.clone(),
            store: store.clone(),
            writes: (!config.stateless).then_some(config.profile),
            courier,
            learning: learning.clone(),
            score: *score,
            events: events.clone(),
            probes: Probes::new(learning.clone()),
            epoch: watch::Sender::new(Epoch::default()),
            state: Mutex::default(),
            working: tokio::sync::Mutex::new(()),
            instructions: Instructions::default(),
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn learning(&self) -> &Arc<dyn Transport> {
        &self.learning
    }

    pub(super) fn learner(&self) -> &dyn Learner {
        self.learner.as_ref()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Measures round-trip times to the peers until the future is dropped.
    pub(crate) async fn probe(&self) {
        self.probes.run().await;
    }

    pub(crate) fn fitness(&self) -> Fitness {
        Fitness::new(&self.probes.round_trips(), self.score)
    }

    /// Records `epoch` if it is newer than the current one, which cancels the work of older epochs.
    pub(crate) fn observe_epoch(&self, epoch: Epoch) {
        self.epoch.send_if_modified(|known| {
            let newer = epoch > *known;
            if newer {
                *known = epoch;
            }
            newer
        });
    }

    /// Registers with the aggregator of `epoch`, and again after every reconnect.
    pub(crate) async fn join(&self, epoch: Epoch) {
        let learning = self.learning.as_ref();
        let mut pause = MIN_JOIN_BACKOFF;
        let mut connected = learning.connected();
        loop {
            if connected.wait_for(|peers| peers.contains(&epoch.node)).await.is_err() {
                return;
            }
            let request =
                learning.request(epoch.node, Class::LearningControl, protocol::frame(protocol::JOIN, &epoch));
            if let Ok(Ok(_)) = Timers::new(self.learning.clone()).reply(JOIN_TIMEOUT, request).await {
                // Registered. Wait for a disconnect, then register again.
                if connected.wait_for(|peers| !peers.contains(&epoch.node)).await.is_err() {
                    return;
                }
                pause = MIN_JOIN_BACKOFF;
            } else {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(MAX_JOIN_BACKOFF);
            }
        }
    }

    /// Returns the global parameters with the digest `wanted`: from memory, from the bytes `sent` with the
    /// instruction, or from the courier. Returns `None` if none has them, and fails if `sent` has a different
    /// digest.
    async fn parameters(&self, wanted: Digest, sent: Bytes) -> Result<Option<Bytes>, Refusal> {
        let received = self.courier.received(wanted);
        if let Some(kept) = self.kept(wanted) {
            return Ok(Some(kept.bytes().clone()));
        }
        let blob = match &received {
            _ if !sent.is_empty() => Blob::verified(wanted, sent)
                .ok_or_else(|| Refusal(format!("the parameters do not match digest {wanted}")))?,
            Some(pinned) if let Ok(blob) = pinned.load().await => blob,
            _ => return Ok(None),
        };
        self.keep(blob.clone()).await;
        Ok(Some(blob.bytes().clone()))
    }

    /// Returns the global parameters with this digest, if they are still in memory.
    pub(super) fn kept(&self, digest: Digest) -> Option<Blob> {
        self.state().parameters.iter().map(|kept| &kept.blob).find(|blob| blob.digest() == digest).cloned()
    }

    /// Keeps the global parameters in memory and in the courier's chunk store.
    pub(super) async fn keep(&self, blob: Blob) {
        let pinned = self.courier.blobs().import(&blob).await.ok();
        let mut state = self.state();
        state.parameters.push_back(Global { blob, _pinned: pinned });
        if state.parameters.len() > KEPT_PARAMETERS {
            state.parameters.pop_front();
        }
    }

    /// Drops the global parameters that are older than the ones with this digest.
    pub(super) fn forget_before(&self, digest: Digest) {
        let mut state = self.state();
        let at = state.parameters.iter().position(|kept| kept.blob.digest() == digest).unwrap_or(0);
        state.parameters.drain(..at);
    }

    /// Runs `work` for an instruction, unless its epoch has ended or a newer instruction replaces it.
    async fn execute<T, F>(
        &self,
        instruction: Instruction,
        sent: Bytes,
        work: F,
    ) -> Result<Answer<T>, Refusal>
    where
        F: AsyncFnOnce(Bytes) -> Result<T, String>,
    {
        let Instruction { epoch, round, parameters } = instruction;
        // Accept only an epoch that this node's store has reported, because the store decides who is the
        // aggregator. Wait briefly, since an instruction may arrive before that report.
        let mut known = self.epoch.subscribe();
        let known_here =
            tokio::time::timeout(EPOCH_TIMEOUT, known.wait_for(|known| *known >= epoch)).await.is_ok();
        let current = *self.epoch.borrow();
        if !known_here {
            return Err(Refusal(format!("unknown epoch {epoch}; this worker's newest is {current}")));
        }
        if current > epoch {
            return Ok(Answer::Stale(current));
        }

        let number = self.instructions.start();
        let Some(parameters) = self.parameters(parameters, sent).await? else {
            return Ok(Answer::ParametersMissing);
        };

        let mut newer = self.epoch.subscribe();
        let dropped = tokio::select! {
            biased;
            now = newer.wait_for(|now| *now > epoch) => now.map_or(epoch, |now| *now),
            () = self.instructions.superseded(number) => epoch,
            done = async {
                let _one_at_a_time = self.working.lock().await;
                work(parameters).await
            } => return Ok(done.map_or_else(Answer::Failed, Answer::Done)),
        };

        (self.events)(Event::WorkDropped { epoch, round });
        Ok(if dropped > epoch {
            Answer::Stale(dropped)
        } else {
            Answer::Failed("superseded by a newer instruction".into())
        })
    }

    /// Trains on `parameters`. If this worker has already trained this round from the same parameters,
    /// returns the earlier result instead.
    async fn fit(&self, instruction: Instruction, parameters: Bytes) -> Result<FitResult, String> {
        let Instruction { epoch, round, parameters: start } = instruction;
        self.forget_before(start);
        if self.writes == Some(Profile::Prototype) {
            self.write_received(instruction, &parameters).await;
        }

        let known = |update: &Arc<FinishedUpdate>| update.round == round && update.start == start;
        if self.writes == Some(Profile::Workers) && !std::mem::replace(&mut self.state().asked_store, true) {
            let recovered = self.recover().await;
            if recovered.as_ref().is_some_and(known) {
                (self.events)(Event::UpdateRecovered { epoch, round });
                self.state().update = recovered;
            }
        }

        let finished = self.state().update.clone().filter(known);
        let finished = match finished {
            Some(finished) => finished,
            None => {
                (self.events)(Event::FitStarted { epoch, round });
                // Free the previous round's update, which is no longer needed.
                self.state().update = None;
                let begun = tokio::time::Instant::now();
                let update = match self.learner.fit(round, parameters).await {
                    Ok(update) => update,
                    Err(error) if self.learner.fails_job() => {
                        let reason =
                            format!("round {round}: the client of node {} failed: {error}", self.node);
                        (self.events)(Event::JobFailed { epoch, reason });
                        // With an answer, the aggregator could finish the round or report a failure of its own.
                        return std::future::pending().await;
                    }
                    Err(error) => return Err(error.to_string()),
                };
                let train_ns = begun.elapsed().as_nanos() as u64;
                let examples = update.examples;
                let loss = update.loss;
                (self.events)(Event::FitFinished { epoch, round, examples, loss, train_ns });
                let parameters = Blob::new(update.parameters);
                let finished = Arc::new(FinishedUpdate { round, start, parameters, examples, loss });
                self.state().update = Some(finished.clone());
                finished
            }
        };

        if self.writes == Some(Profile::Workers) {
            self.write_own(instruction, &finished).await;
        }
        Ok(FitResult {
            update: finished.parameters.digest(),
            examples: finished.examples,
            loss: finished.loss,
            fitness: self.fitness(),
        })
    }

    fn writer(&self) -> Writer<'_> {
        Writer { store: self.store.as_ref(), events: &self.events }
    }

    fn own_slot(&self, instruction: Instruction, phase: Phase, part: u16) -> CheckpointId {
        let slot = Slot::Worker { node: self.node, part };
        CheckpointId { epoch: instruction.epoch, round: instruction.round, phase, slot }
    }

    /// Writes this worker's update, with the metadata needed to recover it after a restart (profile
    /// `workers`).
    async fn write_own(&self, instruction: Instruction, finished: &FinishedUpdate) {
        let id = self.own_slot(instruction, Phase::AggregateFit, OWN_UPDATE);
        let checkpoint = Checkpoint::of_blob(id, finished.parameters.clone(), finished.metadata());
        // A failure is reported as an event; the round does not depend on this write.
        let _ = self.writer().put(checkpoint).await;
    }

    /// Reads the last update that this worker wrote to the store, possibly before a restart.
    async fn recover(&self) -> Option<Arc<FinishedUpdate>> {
        let own = Slot::Worker { node: self.node, part: OWN_UPDATE };
        let read = tokio::time::timeout(RECOVERY_TIMEOUT, self.store.newest(own)).await;
        match read {
            Ok(Ok(checkpoint)) => FinishedUpdate::recovered(checkpoint?),
            Ok(Err(error)) => {
                tracing::warn!(%error, "this worker's last update cannot be read; training again");
                None
            }
            Err(_) => {
                tracing::warn!("reading this worker's last update timed out; training again");
                None
            }
        }
    }

    /// Writes the received global parameters to the store, one checkpoint per tensor. Only profile
    /// `prototype` does this.
    async fn write_received(&self, instruction: Instruction, parameters: &Bytes) {
        for (part, tensor) in tensors(parameters) {
            let id = self.own_slot(instruction, Phase::ConfigureFit, part);
            // A failure is reported as an event; the round does not depend on this write.
            let _ = self.writer().put(Checkpoint::new(id, tensor, [].into())).await;
        }
    }

    /// Answers a request to train or to evaluate.
    pub(crate) async fn on_instruction(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let instruction: Instruction = protocol::head(&request)?;
        check_sender(instruction.epoch, from)?;
        let tag = request.tag;
        let sent = request.into_body();
        if tag == protocol::FIT {
            let fit = async |parameters| self.fit(instruction, parameters).await;
            return Ok(protocol::frame(tag, &self.execute(instruction, sent, fit).await?));
        }
        // The model is scored outside the job. The answer is an empty result, so that the traffic is still that of a
        // federated evaluation.
        let evaluate = async |parameters| {
            let checked = self.learner.check(parameters).await;
            checked.map(|()| Evaluation::default()).map_err(|error| error.to_string())
        };
        Ok(protocol::frame(tag, &self.execute(instruction, sent, evaluate).await?))
    }

    /// Returns the parameters of the last update if they have this digest.
    pub(crate) fn update(&self, digest: Digest) -> Option<Blob> {
        let state = self.state();
        let finished = state.update.as_ref()?;
        (finished.parameters.digest() == digest).then(|| finished.parameters.clone())
    }

    /// Rejects a range that is empty or exceeds the global parameters.
    fn check_slice(&self, slice: &Range<u64>) -> Result<(), Refusal> {
        let bytes = self.state().parameters.back().map_or(0, |global| global.blob.bytes().len());
        if slice.start < slice.end && slice.end <= (bytes / size_of::<f32>()) as u64 {
            Ok(())
        } else {
            Err(Refusal(format!("invalid parameter range {slice:?}")))
        }
    }

    /// Returns the encoded bytes of the index range `slice` of this worker's most recently trained
    /// parameters.
    pub(super) fn update_slice(&self, digest: Digest, slice: &Range<u64>) -> Result<Bytes, String> {
        let update = self.update(digest).ok_or_else(|| format!("update {digest} not found"))?;
        let bytes = |parameters: u64| usize::try_from(parameters).ok()?.checked_mul(size_of::<f32>());
        match (bytes(slice.start), bytes(slice.end)) {
            (Some(begin), Some(end)) if begin <= end && end <= update.bytes().len() => {
                Ok(update.bytes().slice(begin..end))
            }
            _ => Err(format!("update {digest} has no parameters {slice:?}")),
        }
    }
}

/// Refuses a message of `epoch` unless it comes from the aggregator of that epoch.
fn check_sender(epoch: Epoch, from: NodeId) -> Result<(), Refusal> {
    if epoch.node == from {
        Ok(())
    } else {
        Err(Refusal(format!("node {from} is not the aggregator of epoch {epoch}")))
    }
}

/// Handles incoming requests on the learning plane, for both the worker and the aggregator role.
pub(crate) struct Inbox {
    pub(crate) worker: Arc<Worker>,
    pub(crate) registrations: watch::Sender<Registrations>,
    pub(crate) predecessors: Arc<Mutex<Predecessors>>,
}

#[async_trait]
impl Handler for Inbox {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if Courier::takes(&request) {
            return self.worker.courier.handle(from, request).await;
        }
        match request.tag {
            protocol::JOIN => {
                let epoch: Epoch = protocol::head(&request)?;
                let accepted =
                    self.registrations.send_if_modified(|registrations| registrations.accept(epoch, from));
                if accepted || self.registrations.borrow().has(epoch, from) {
                    Ok(Frame::default())
                } else {
                    Err(Refusal(format!("this node is not the aggregator of epoch {epoch}")))
                }
            }
            protocol::FIT | protocol::EVALUATE => self.worker.on_instruction(from, request).await,
            protocol::TRANSFER_LEADERSHIP => {
                let finished_round: u64 = protocol::head(&request)?;
                self.predecessors.lock().announce_transfer(from, finished_round);
                Ok(Frame::default())
            }
            protocol::PROBE => Ok(Frame::default()),
            protocol::REACHABLE_PEERS => {
                let learning = &self.worker.learning;
                let peers = match protocol::head(&request)? {
                    None => super::probe::reachable(learning).await,
                    Some(node) => super::probe::reachable_from(learning, node, None)
                        .await
                        .ok_or_else(|| Refusal(format!("node {node} does not answer")))?,
                };
                Ok(protocol::frame(protocol::REACHABLE_PEERS, &peers))
            }
            protocol::FETCH_UPDATE => {
                let (digest, slice): (Digest, Range<u64>) = protocol::head(&request)?;
                let update = self.worker.update_slice(digest, &slice).map_err(Refusal)?;
                Ok(Frame::default().with_segment(update))
            }
            protocol::AVERAGE => {
                let order: SliceOrder = protocol::head(&request)?;
                check_sender(order.epoch, from)?;
                self.worker.check_slice(&order.slice)?;
                Ok(match self.worker.average(&order).await {
                    Ok(averaged) => {
                        protocol::frame(protocol::AVERAGE, &Vec::<Missing>::new()).with_segment(averaged)
                    }
                    Err(missing) => protocol::frame(protocol::AVERAGE, &missing),
                })
            }
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_later_instruction_cancels_a_concurrent_earlier_one() {
        let instructions = Instructions::default();
        // Start both instructions before either one checks whether it was superseded.
        let earlier = instructions.start();
        let later = instructions.start();
        assert_eq!(instructions.superseded(earlier).now_or_never(), Some(()));
        assert_eq!(instructions.superseded(later).now_or_never(), None);
    }
}

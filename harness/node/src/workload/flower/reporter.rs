//! Translates the checkpoints and messages of a Flower app into the events of a federated job.

use std::collections::BTreeSet;
use std::sync::Once;

use checkpoint_store::jobs::{JobName, Source, Use};
use parking_lot::{Mutex, MutexGuard};
use replication::checkpoint::HeldCheckpoint;
use replication::{Digest, Epoch, NodeId};
use schema::plan::workload::flower::Flower;
use tokio::time::Instant;
use workloads::federated::Event;

use crate::control::node_end::Outbox;
use crate::control::{Lifecycle, NodeEvent, UNASKED};
use crate::driver::Node;

/// Reports the job's progress to the controller.
pub(crate) struct Reporter {
    node: Node,
    outbox: Outbox,
    rounds: u64,
    metric: Option<String>,
    worker_count: usize,
    begun: Once,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The last epoch in which this node's ServerApp has sent a message to a worker.
    serving: Option<Epoch>,
    /// The current training round and its epoch.
    training: Option<(u64, Epoch)>,
    /// The nodes that were asked to train in that round.
    workers: BTreeSet<NodeId>,
    /// The name of the first job on this node that used the store. Only this job's progress is reported; any
    /// other jobs are assumed to be its helpers. A round is timed from one of this job's store accesses to
    /// the next.
    job: Option<JobName>,
    used: Option<Instant>,
}

fn nanoseconds(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

impl Reporter {
    pub(super) fn new(node: Node, outbox: Outbox, flower: &Flower, worker_count: usize) -> Self {
        Self {
            node,
            outbox,
            rounds: flower.job.rounds,
            metric: flower.metric.clone(),
            worker_count,
            begun: Once::new(),
            seen: Mutex::default(),
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock()
    }

    /// Returns the round that follows this node's newest checkpoint, or 1 if the node has none.
    fn next_round(&self) -> u64 {
        self.node.held().map_or(1, |held| held.id.round + 1)
    }

    fn epoch(&self) -> Epoch {
        self.node.inner.store.aggregator().borrow().unwrap_or_default()
    }

    /// Records that the local ServerApp sent a message to `worker`. `trains` is set for a training message.
    pub(super) fn sent(&self, worker: NodeId, trains: bool) {
        let epoch = self.epoch();
        let mut seen = self.seen();
        let round = self.next_round();
        if seen.serving.replace(epoch) != Some(epoch) {
            self.outbox.federated(Event::Serving { epoch, worker });
        }
        if !trains {
            return;
        }
        if seen.training.replace((round, epoch)) != Some((round, epoch)) {
            seen.workers.clear();
            self.outbox.federated(Event::RoundStarted { epoch, round, workers: 0 });
        }
        seen.workers.insert(worker);
    }

    /// Records that the local ClientApp received a training message.
    pub(super) fn trains(&self) {
        let epoch = self.epoch();
        self.outbox.federated(Event::FitStarted { epoch, round: self.next_round() });
    }

    /// Reports the accuracy among the `values` of an evaluation.
    pub(super) fn measured(&self, round: u64, source: Source, values: &[(String, Option<f64>)]) {
        let is_accuracy = |name: &str| match &self.metric {
            Some(metric) => name == metric,
            None => name.to_lowercase().contains("acc"),
        };
        if source != Source::Train
            && let Some(&(_, Some(accuracy))) = values.iter().find(|(name, _)| is_accuracy(name))
        {
            let is_central = source == Source::ServerEvaluation;
            self.outbox.event(NodeEvent::Node(Lifecycle::Evaluated { round, is_central, accuracy }));
        }
    }

    pub(super) fn begin(&self) {
        self.begun.call_once(|| self.node.begins_job(&self.outbox));
    }

    /// Called when the job on this node, the aggregator, has resumed from the store or written a checkpoint.
    /// Reports that to the controller; a write also counts as the end of a round.
    pub(super) fn used(&self, used: Use) {
        let (Use::Resumed { job, .. } | Use::Put { job, .. }) = &used;
        let (before, seen) = {
            let mut seen = self.seen();
            if seen.job.get_or_insert_with(|| job.clone()) != job {
                return;
            }
            (seen.used.replace(Instant::now()), seen.workers.len())
        };
        self.begin();

        // Unmodified Flower sends its messages directly, so this node sees no workers. In that case assume
        // that all workers trained, because unmodified Flower is configured to use every node.
        let fit_workers = if seen == 0 { self.worker_count } else { seen };
        match used {
            Use::Resumed { from, .. } => {
                let Some(epoch) = *self.node.inner.store.aggregator().borrow() else { return };
                let digest = from.map(|(_, digest)| digest);
                let from = from.map(|(id, _)| id);
                let digest = digest.unwrap_or_else(|| Digest::of(&[]));
                self.outbox.federated(Event::Restored { epoch, from, digest });
            }
            Use::Put { receipt, bytes, put_ns, .. } => {
                let id = receipt.id;
                let digest = receipt.digest;
                let guarantee = receipt.guarantee;
                let replicas = receipt.replicas;
                self.outbox.federated(Event::CheckpointPut {
                    id,
                    digest,
                    bytes,
                    put_ns,
                    guarantee,
                    replicas,
                });
                let round_ns = before.map_or(put_ns, nanoseconds);
                // Report the status now, so that this round's traffic is known even if the node is killed
                // right afterwards.
                self.outbox.status(self.node.status(UNASKED));
                self.outbox.federated(Event::RoundFinished {
                    epoch: id.epoch,
                    round: id.round,
                    round_ns,
                    fit_ns: round_ns.saturating_sub(put_ns),
                    unsafe_ns: Some(put_ns),
                    fit_workers: u32::try_from(fit_workers).unwrap_or(u32::MAX),
                    fit_examples: 0,
                    train_loss: None,
                    evaluate_workers: 0,
                    digest,
                });
                if id.round == self.rounds {
                    let last = Some(HeldCheckpoint { id, digest });
                    self.outbox.federated(Event::Completed {
                        epoch: id.epoch,
                        rounds: self.rounds,
                        last,
                        digest,
                    });
                }
            }
        }
    }
}

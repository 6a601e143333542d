//! The events of a federated job, as its nodes report them. Events carry neither a timestamp nor the
//! reporting node; the callback that receives them adds both.

use std::sync::Arc;

use replication::checkpoint::HeldCheckpoint;
use replication::{CheckpointId, Digest, Epoch, Guarantee, NodeId};
use serde::{Deserialize, Serialize};

/// Receives the events of a node, in order, from any thread. Must not block.
pub type Events = Arc<dyn Fn(Event) + Send + Sync>;

/// The `reason` of [`Event::WorkerFailed`] for a worker that the round went on without.
pub const MISSED_DEADLINE: &str = "no result before the round's deadline";

/// A progress report from one node of a federated job. Fields ending in `_ns` are in nanoseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Event {
    /// This node has loaded its data and engine, and is ready for work.
    Ready {
        /// Number of training examples on this node, or 0 if they are a client's.
        train_examples: u64,
        /// Number of test examples on this node, or 0 if they are a client's.
        test_examples: u64,
        /// Whether the examples are the built-in synthetic ones.
        synthetic: bool,
        engine: String,
    },
    /// This node became the aggregator and loaded the parameters to resume from.
    Restored {
        epoch: Epoch,
        /// The checkpoint it resumes from, or `None` if it starts from the initial model.
        from: Option<CheckpointId>,
        /// Digest of the loaded parameters.
        digest: Digest,
    },
    /// The first worker registered with this aggregator in this epoch.
    Serving { epoch: Epoch, worker: NodeId },
    /// The aggregator waits because fewer workers are available than a round needs.
    WaitingForWorkers { epoch: Epoch, present: u32, needed: u32 },
    /// The aggregator starts to send fit instructions.
    RoundStarted {
        epoch: Epoch,
        /// The round, from 1.
        round: u64,
        /// Number of workers that are asked to train.
        workers: u32,
    },
    /// A worker started to train (reported by the worker).
    FitStarted {
        /// The epoch of the instruction.
        epoch: Epoch,
        round: u64,
    },
    /// A worker finished training (reported by the worker).
    FitFinished {
        /// The epoch of the instruction.
        epoch: Epoch,
        round: u64,
        /// Number of training examples on this worker, which is its weight in the average.
        examples: u64,
        /// Mean training loss, or `None` if the engine does not train.
        loss: Option<f64>,
        train_ns: u64,
    },
    /// A restarted worker found its trained parameters for this round in the store, so it does not train
    /// again (reported by the worker).
    UpdateRecovered {
        /// The epoch of the instruction.
        epoch: Epoch,
        round: u64,
    },
    /// A worker cancelled work because its epoch has ended or a newer instruction arrived (reported by the
    /// worker).
    WorkDropped {
        /// The epoch of the cancelled work.
        epoch: Epoch,
        round: u64,
    },
    /// A worker returned no result before the deadline, or failed (reported by the aggregator).
    WorkerFailed { epoch: Epoch, round: u64, worker: NodeId, reason: String },
    /// A checkpoint is handed to the store.
    CheckpointStarted { id: CheckpointId },
    /// A checkpoint was acknowledged by the store.
    CheckpointPut {
        id: CheckpointId,
        /// Digest of its parameters.
        digest: Digest,
        /// Size of its parameters.
        bytes: u64,
        /// Duration of the `put` call.
        put_ns: u64,
        /// The guarantee that held when `put` returned.
        guarantee: Guarantee,
        /// Nodes known to hold the parameters at that time.
        replicas: Vec<NodeId>,
    },
    /// A checkpoint was not acknowledged.
    CheckpointFailed {
        id: CheckpointId,
        reason: String,
        /// Whether the write may have taken effect despite the error.
        may_have_happened: bool,
    },
    /// A round is trained, averaged and delivered, and its checkpoint is acknowledged. The next round may have
    /// started already.
    RoundFinished {
        epoch: Epoch,
        round: u64,
        /// Time from the first fit instruction until the job could go on. If a failover happened after the
        /// round was averaged, time since the failover.
        round_ns: u64,
        /// Time from the first fit instruction to the averaged parameters. 0 if a previous aggregator
        /// averaged this round.
        fit_ns: u64,
        /// Time from the averaged parameters until their checkpoint was acknowledged, or `None` if this
        /// aggregator did not write it.
        unsafe_ns: Option<u64>,
        /// Number of workers whose parameters were averaged. 0 if a previous aggregator averaged this round.
        fit_workers: u32,
        /// Total number of training examples of the workers whose parameters were averaged.
        fit_examples: u64,
        /// Mean training loss over the examples, as reported by the workers, or `None` if unknown.
        train_loss: Option<f64>,
        /// Number of workers that received the average in the evaluation phase.
        evaluate_workers: u32,
        /// Digest of the round's parameters.
        digest: Digest,
    },
    /// This aggregator transfers its leadership, because the policy requires it or because it reaches too few
    /// workers.
    TransferringLeadership {
        /// The epoch that the transfer will end.
        epoch: Epoch,
        to: NodeId,
    },
    /// The leadership transfer failed, and this aggregator continues.
    LeadershipTransferFailed { epoch: Epoch, to: NodeId, reason: String },
    /// This node is no longer the aggregator, because another epoch is current.
    Deposed {
        /// The epoch that ended.
        epoch: Epoch,
    },
    /// The workers cannot train, whichever node is the aggregator. The job has failed.
    JobFailed { epoch: Epoch, reason: String },
    /// The job is complete. Its last round is finished, and acknowledged if the profile writes checkpoints.
    Completed {
        epoch: Epoch,
        rounds: u64,
        /// The final checkpoint, or `None` if the job writes no checkpoints.
        last: Option<HeldCheckpoint>,
        /// Digest of the final global parameters.
        digest: Digest,
    },
}

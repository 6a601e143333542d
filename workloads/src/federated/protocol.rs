//! The messages between the aggregator and the workers on the learning plane. As in the Flower framework,
//! *fit* means to train.
//!
//! Every instruction carries the epoch of its aggregator, so that workers refuse a stale aggregator and
//! cancel work of an old epoch. Both sides name parameters by digest; the parameters themselves are sent only
//! if the receiver may not have them: large ones by the courier, and small ones in the body of the instruction.
//! The aggregator fetches a worker's update when
//! it is ready to receive it, which limits concurrent uploads.

use std::ops::Range;

use replication::{Digest, Epoch, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::{Frame, Refusal, head};

use super::policy::Fitness;

/// A worker registers with the aggregator of an epoch.
pub(crate) const JOIN: u8 = 64;
/// Asks a worker to train. The worker responds when training has finished.
pub(crate) const FIT: u8 = 65;
/// Fetches a worker's trained parameters (its update). The request's header holds the update's digest and the
/// range of parameters to return.
pub(crate) const FETCH_UPDATE: u8 = 66;
/// Delivers a round's average, as a federated evaluation does. The response holds an empty result.
pub(crate) const EVALUATE: u8 = 67;

/// Sent by an aggregator to its successor to announce a leadership transfer, with the last round that the
/// sender finished. The sender then continues as a worker.
pub(crate) const TRANSFER_LEADERSHIP: u8 = 68;

/// Measures the round-trip time. The receiver responds immediately.
pub(crate) const PROBE: u8 = 69;

/// Asks a worker to average one range of parameter indices (a slice) over the updates of all workers. The
/// response holds the averaged slice, or lists the updates that the worker could not fetch.
pub(crate) const AVERAGE: u8 = 70;

/// Asks which peers a node can reach. If the request's header is `None`, the receiver answers for itself. If
/// it names another node, the receiver forwards the request to that node. The response lists the peers.
pub(crate) const REACHABLE_PEERS: u8 = 71;

/// The header of a [`FIT`] or [`EVALUATE`] request. The request's body contains the global parameters, or is
/// empty if the aggregator expects the worker to have them already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Instruction {
    pub(crate) epoch: Epoch,
    pub(crate) round: u64,
    /// Digest of the global parameters.
    pub(crate) parameters: Digest,
}

/// The response of a worker to an instruction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Answer<T> {
    Done(T),
    /// The worker does not have the parameters, so the aggregator must send them.
    ParametersMissing,
    /// The instruction's epoch has ended. Holds the current epoch.
    Stale(Epoch),
    Failed(String),
}

/// A worker's response to [`FIT`]. The trained parameters are fetched separately.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct FitResult {
    /// Digest of the trained parameters.
    pub(crate) update: Digest,
    /// Number of training examples on the worker, which is the weight of its update in the average.
    pub(crate) examples: u64,
    /// Mean training loss, or `None` if the engine does not train.
    pub(crate) loss: Option<f64>,
    pub(crate) fitness: Fitness,
}

/// The header of an [`AVERAGE`] request: which slice of which updates the worker must average.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SliceOrder {
    pub(crate) epoch: Epoch,
    /// The range of parameter indices to average.
    pub(crate) slice: Range<u64>,

    /// The updates to average, sorted by worker.
    pub(crate) updates: Vec<Contribution>,
}

/// Identifies one worker's trained parameters (its update) that are to be included in the average.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contribution {
    pub(crate) worker: NodeId,
    pub(crate) update: Digest,
    /// Number of training examples on the worker, which is the weight of its update in the average.
    pub(crate) examples: u64,
}

/// An update that could not be included in the average.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missing {
    pub(crate) worker: NodeId,
    pub(crate) cause: Cause,
    pub(crate) reason: String,
}

impl Missing {
    pub(crate) fn new(worker: NodeId, cause: Cause, reason: impl ToString) -> Self {
        Self { worker, cause, reason: reason.to_string() }
    }
}

/// Why an update is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// The worker that produced the update is down or unreachable.
    Unreachable,
    Late,
    /// The worker that produced the update no longer has it.
    Refused,
    /// The update is invalid, so fetching it from another node would not help.
    Unusable,
}

/// Builds a frame with `value` encoded in its head.
pub(crate) fn frame<T: Serialize>(tag: u8, value: &T) -> Frame {
    Frame::new(tag, head::encode(value))
}

pub(crate) fn head<T: DeserializeOwned>(frame: &Frame) -> Result<T, Refusal> {
    head::decode(&frame.head)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::federated::Evaluation;

    proptest! {
        #[test]
        fn messages_round_trip(
            counter: u64, node: u64, round: u64, bytes: Vec<u8>, loss in prop::num::f64::NORMAL, reason: String,
        ) {
            let epoch = Epoch { counter, node: NodeId(node) };
            let parameters = Digest::of(&bytes);
            let instruction = Instruction { epoch, round, parameters };
            prop_assert_eq!(head::<Instruction>(&frame(FIT, &instruction)).unwrap(), instruction);
            let evaluation = Evaluation { loss_sum: loss, correct: round, examples: counter };
            for answer in
                [Answer::Done(evaluation), Answer::ParametersMissing, Answer::Stale(epoch), Answer::Failed(reason)]
            {
                prop_assert_eq!(&head::<Answer<Evaluation>>(&frame(EVALUATE, &answer)).unwrap(), &answer);
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes: Vec<u8>) {
            let frame = Frame::new(FIT, bytes);
            let _ = head::<Instruction>(&frame);
            let _ = head::<Answer<FitResult>>(&frame);
            let _ = head::<Answer<Evaluation>>(&frame);
        }
    }
}

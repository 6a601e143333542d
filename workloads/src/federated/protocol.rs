//! The messages of the learning plane, in Flower's terms.
//!
//! Every instruction carries the epoch of its aggregator, so that workers refuse a stale aggregator and
//! cancel work of an old epoch. Both sides name parameters by digest; the parameters themselves travel in the
//! body of a frame, and only if the receiver may not have them. The aggregator fetches a worker's update when
//! it is ready to receive it, which limits concurrent uploads.

use std::ops::Range;

use replication::transport::{Frame, Refusal, head};
use replication::{Digest, Epoch, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::policy::Fitness;

/// A worker registers with the aggregator of an epoch.
pub(crate) const JOIN: u8 = 64;
/// Train. The response follows when training has ended.
pub(crate) const FIT: u8 = 65;
/// Fetch parameters of a finished training: the head has the update's digest and the range of its parameters.
pub(crate) const FETCH_UPDATE: u8 = 66;
/// Evaluate. The response is the result.
pub(crate) const EVALUATE: u8 = 67;

/// An aggregator announces a leadership transfer to its successor, with the last round it finished. It
/// continues as a worker.
pub(crate) const HAND_OVER: u8 = 68;

/// Measures the round-trip time. The response follows at once.
pub(crate) const PROBE: u8 = 69;

/// Average a slice of the workers' updates. The response has those that are missing, or the encoded slice.
pub(crate) const AVERAGE: u8 = 70;

/// Head of [`FIT`] and [`EVALUATE`]. The body has the parameters, or is empty if the worker should have them.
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
    /// The worker does not have the parameters: the aggregator sends them.
    ParametersMissing,
    /// The instruction's epoch has ended; this one is current.
    Stale(Epoch),
    Failed(String),
}

/// The parameters are fetched separately.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct FitResult {
    /// Digest of the trained parameters.
    pub(crate) update: Digest,
    /// Examples in the worker's shard: its weight in the average.
    pub(crate) examples: u64,
    /// Mean training loss; none where nothing is trained.
    pub(crate) loss: Option<f64>,
    pub(crate) fitness: Fitness,
}

/// Head of [`AVERAGE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SliceOrder {
    pub(crate) epoch: Epoch,
    /// Indices of parameters.
    pub(crate) slice: Range<u64>,

    /// In ascending order of workers.
    pub(crate) updates: Vec<Contribution>,
}

/// An update that counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contribution {
    pub(crate) worker: NodeId,
    pub(crate) update: Digest,
    /// Its weight in the average.
    pub(crate) examples: u64,
}

/// An update that is not in an average.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missing {
    pub(crate) worker: NodeId,
    pub(crate) why: Why,
    pub(crate) reason: String,
}

/// Why an update could not be had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Why {
    /// Its worker or the connection failed.
    Unreachable,
    Late,
    /// Its worker does not have it.
    Refused,
    /// It is invalid, whoever asks for it.
    Unusable,
}

/// A frame with an encoded head.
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
        fn messages_are_read_back_as_written(
            counter: u64, node: u64, round: u64, bytes: Vec<u8>, loss in prop::num::f64::NORMAL, reason: String,
        ) {
            let (epoch, parameters) = (Epoch { counter, node: NodeId(node) }, Digest::of(&bytes));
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
        fn any_bytes_are_messages_or_refused(bytes: Vec<u8>) {
            let frame = Frame::new(FIT, bytes);
            let _ = head::<Instruction>(&frame);
            let _ = head::<Answer<FitResult>>(&frame);
            let _ = head::<Answer<Evaluation>>(&frame);
        }
    }
}

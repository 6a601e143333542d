//! Targets for frames and for the messages between nodes.

use bytes::Bytes;
use protocols::{chitchat, gossip, ledger, local, raft};
use replication::fuzz::{again, greeting, stable};
use replication::{Checkpoint, CheckpointId, Epoch, Metadata, NodeId, Phase, Slot};
use serde::Serialize;
use serde::de::DeserializeOwned;
use transport::frame::{
    Decoder, HEADER_BYTES, MAX_UNPROVEN_BYTES, encode, encoded_len, refusal, refusal_text,
};
use transport::{Frame, Refusal};
use workloads::federated::{fuzz as learning_plane, model};
use workloads::keyvalue::journal::{Batch, Snapshot};
use workloads::keyvalue::machine::Machine;
use workloads::keyvalue::message::{self, Change, Command, Request, Response};

use super::selected;

/// Limit on a frame's body size. It is far larger than any fuzz input, so that the decoder accepts headers
/// that announce more bytes than ever arrive.
const MAX_BODY_BYTES: u64 = 256 * 1024 * 1024;
/// The selector bit that marks a response rather than a request.
const ANSWER: u8 = 0x80;
const EPOCH: Epoch = Epoch { counter: 1, node: NodeId(1) };

/// Fuzzes the frame decoder. The input is a control byte followed by a frame. The low seven bits of the
/// control byte set how many bytes the decoder gets at a time. If the high bit is set, the frame's checksum
/// is corrected first, so that mutated frames get past the checksum test.
pub(crate) fn frame(bytes: &[u8]) -> bool {
    let Some((how, rest)) = selected(bytes) else { return false };
    let mut wire = rest.to_vec();
    if how & 0x80 != 0 && wire.len() >= HEADER_BYTES {
        let mut sum = crc32fast::Hasher::new();
        sum.update(&wire[..HEADER_BYTES - 4]);
        sum.update(&wire[HEADER_BYTES..]);
        wire[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&sum.finalize().to_be_bytes());
    }
    let mut decoder = Decoder::new(MAX_BODY_BYTES);
    let mut arrived = 0;
    for piece in wire.chunks(usize::from(how & 0x7f).max(1)) {
        arrived += piece.len();
        let outcome = decoder.push(piece);
        // The decoder must not reserve much more memory than has arrived. The margin allows for the allocator
        // rounding up the buffers of the frame's head and body.
        assert!(decoder.reserved() <= 2 * arrived.max(MAX_UNPROVEN_BYTES) + 4096, "{}", decoder.reserved());
        if outcome.is_err() {
            return false;
        }
    }
    let Ok((header, frame)) = decoder.finish() else { return false };
    assert_eq!(encoded_len(&frame), wire.len() as u64);
    let again = encode(header.status, header.class, &frame, MAX_BODY_BYTES)
        .expect("an accepted frame is within limits");
    assert_eq!(again.concat(), wire);
    let reason = refusal_text(&frame);
    assert!(reason.starts_with(&refusal_text(&refusal(&reason))));
    true
}

/// Fuzzes the messages of the replication plane. The input is a message tag (with the [`ANSWER`] bit set for
/// a response), the length of the frame's head, the head and the body. Tag 0 selects the greeting that opens
/// a connection.
pub(crate) fn replication(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    if selector == 0 {
        return greeting(rest).is_ok();
    }
    let Some((length, rest)) = rest.split_at_checked(2) else { return false };
    let length = usize::from(u16::from_le_bytes([length[0], length[1]]));
    let (head, body) = rest.split_at(length.min(rest.len()));
    let frame = Frame::new(selector & !ANSWER, head.to_vec());
    let frame = if body.is_empty() { frame } else { frame.with_segment(body.to_vec().into()) };
    let decoders: &[Decode] = if selector & ANSWER == 0 { &REQUESTS } else { &RESPONSES };
    // Each decoder refuses the tags of the others.
    let read = |frame: &Frame| decoders.iter().find_map(|decode| decode(frame).ok()).ok_or(());
    read(&frame).is_ok()
}

/// Fuzzes the messages of the learning plane. The input is a message tag as in [`replication`], then the
/// frame's head. Two tags are special: 0 decodes a checkpoint's index of tensors, and 1 decodes model
/// parameters, which are formed by repeating the remaining bytes.
pub(crate) fn learning(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    let frame = Frame::new(selector & !ANSWER, rest.to_vec());
    match selector {
        0 => learning_plane::index(&frame).is_ok(),
        1 => parameters(rest),
        _ if selector & ANSWER == 0 => learning_plane::request(&frame).is_ok(),
        _ => learning_plane::response(&frame).is_ok(),
    }
}

fn parameters(pattern: &[u8]) -> bool {
    assert!(model::decode(pattern).is_err(), "too short for a model");
    let encoded: Bytes = pattern.iter().copied().cycle().take(model::ENCODED_BYTES).collect();
    let Ok(parameters) = model::decode(&encoded) else { return false };
    assert!(parameters.iter().all(|parameter| parameter.is_finite()));
    let again = model::encode(parameters.into_owned()).expect("finite parameters");
    assert_eq!(again, encoded);
    true
}

/// Fuzzes the key-value store's decoders. The first byte selects the type of message or checkpoint to decode
/// from the remaining bytes.
pub(crate) fn keyvalue(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    match selector {
        0 => match said::<Request>(rest) {
            Some(Request::Write(command)) => {
                Machine::default().apply(&command);
                true
            }
            request => request.is_some(),
        },
        1 => said::<Response>(rest).is_some(),
        3 => Batch::of(&checkpoint(rest)).is_ok_and(|batch| {
            assert_eq!(Batch::of(&batch.to_checkpoint(EPOCH, 1)).as_ref().ok(), Some(&batch));
            let mut machine = Machine::default();
            for command in &batch.commands {
                machine.apply(command);
            }
            machine.index() == batch.commands.len() as u64 && machine.adds_up()
        }),
        4 => Snapshot::of(&checkpoint(rest)).is_ok_and(|snapshot| {
            assert_eq!(Snapshot::of(&snapshot.to_checkpoint(EPOCH)).as_ref().ok(), Some(&snapshot));
            let mut machine = snapshot.machine;
            let keys: Vec<String> = machine.entries_after(None).map(|(key, _)| key.clone()).collect();
            for key in keys {
                machine.apply(&Command::Change { origin: None, change: Change::Delete { key } });
            }
            assert_eq!((machine.len(), machine.bytes()), (0, 0));
            true
        }),
        _ => false,
    }
}

/// Decodes a message and asserts that it round-trips.
fn said<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(bytes: &[u8]) -> Option<T> {
    let frame = Frame::new(message::TAG, Bytes::new()).with_segment(bytes.to_vec().into());
    let message: T = message::decode(frame).ok()?;
    let written = message::encode(&message);
    assert!(written.body_len() <= bytes.len(), "a longer encoding of {message:?}");
    assert_eq!(message::decode::<T>(written).as_ref().ok(), Some(&message));
    Some(message)
}

fn checkpoint(bytes: &[u8]) -> Checkpoint {
    let id = CheckpointId { epoch: EPOCH, round: 1, phase: Phase::AggregateFit, slot: Slot::Global };
    Checkpoint::new(id, bytes.to_vec().into(), Metadata::new())
}

type Decode = fn(&Frame) -> Result<(), Refusal>;

const REQUESTS: [Decode; 6] = [
    replication::fuzz::request,
    raft::fuzz::request,
    gossip::fuzz::request,
    chitchat::fuzz::request,
    ledger::fuzz::request,
    |frame| match frame.tag {
        local::EPOCH => stable(frame, again::<replication::Epoch>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    },
];

const RESPONSES: [Decode; 5] = [
    replication::fuzz::response,
    raft::fuzz::response,
    gossip::fuzz::response,
    chitchat::fuzz::response,
    ledger::fuzz::response,
];

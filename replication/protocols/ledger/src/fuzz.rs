//! Decoders of the messages of this backend, for `tests/fuzz/`.

use replication::Digest;
use replication::net::wire::{self, again, stable};
use transport::{Frame, Refusal};

use super::chain::Chain;
use super::heartbeat::{Heartbeat, HeartbeatAnswer};
use super::message::{BLOCKS, CONSENSUS, Certified, HEARTBEAT, Message, SNAPSHOT};

/// Decodes the body of `frame` as a `T` and encodes it again, for the round-trip checks of the fuzz tests.
fn body<T: serde::Serialize + serde::de::DeserializeOwned>(frame: Frame) -> Result<Frame, Refusal> {
    let body: T = wire::decode(&frame.body.concat())?;
    Ok(Frame { body: vec![wire::encode(&body)], ..frame })
}

pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        CONSENSUS => stable(frame, body::<Message>),
        HEARTBEAT => stable(frame, again::<Heartbeat>),
        BLOCKS => stable(frame, again::<u64>),
        SNAPSHOT => stable(frame, again::<bool>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        CONSENSUS => stable(frame, again::<u64>),
        HEARTBEAT => stable(frame, again::<HeartbeatAnswer>),
        BLOCKS => stable(frame, body::<Vec<Certified>>),
        SNAPSHOT if frame.body_len() > 0 => stable(frame, body::<Chain>),
        SNAPSHOT => stable(frame, again::<Option<(u64, Digest)>>),
        unknown => Err(Refusal(format!("message {unknown} has no response"))),
    }
}

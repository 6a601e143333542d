//! Exposes the decoders of this backend's messages to the fuzz tests in `tests/fuzz/`.

use replication::net::wire::{again, stable};
use replication::prelude::*;

use crate::node::{self, Message};
use crate::socket;

pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        socket::TAG => socket::decode(frame).map(drop),
        node::TAG => stable(frame, again::<Message>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        node::TAG => wire::decode::<Vec<Record>>(&frame.clone().into_body()).map(drop),
        _ => request(frame),
    }
}

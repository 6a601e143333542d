//! Decoders of the messages of this backend, for `fuzz/`.

use replication::acknowledged::Query;
use replication::checkpoint::{Epoch, Record};
use replication::error::StoreError;
use replication::net::transport::{Frame, Refusal};
use replication::net::wire::{self, again, stable};
use replication::store::members::Place;

use super::network::{Heartbeat, MembersUpdate, Status, StoreRequest};
use super::tag;

pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::HEARTBEAT => stable(frame, again::<Heartbeat>),
        tag::MEMBERS => stable(frame, again::<MembersUpdate>),
        tag::STORE => stable(frame, again::<StoreRequest>),
        tag::TRANSFER_LEADERSHIP => stable(frame, again::<Epoch>),
        tag::READ => stable(frame, again::<Query>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::HEARTBEAT => stable(frame, again::<Heartbeat>),
        tag::MEMBERS => stable(frame, again::<Result<Place, StoreError>>),
        tag::STORE => stable(frame, again::<Result<(), StoreError>>),
        tag::READ => stable(frame, again::<Option<Record>>),
        tag::ENQUIRE => stable(frame, |frame| {
            let records: Vec<Record> = wire::decode(&frame.body.concat())?;
            Ok(Frame { body: vec![wire::encode(&records)], ..again::<Status>(frame)? })
        }),
        unknown => Err(Refusal(format!("message {unknown} has no response"))),
    }
}

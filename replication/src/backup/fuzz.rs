//! Decoders of the messages of this backend, for [`crate::fuzz`].

use super::network::{Heartbeat, MembersUpdate, Status, StoreRequest};
use crate::acknowledged::Query;
use crate::checkpoint::{Epoch, Record};
use crate::error::StoreError;
use crate::members::Place;
use crate::transport::{Frame, Refusal};
use crate::wire::{self, again, stable};

pub(crate) fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::BACKUP_HEARTBEAT => stable(frame, again::<Heartbeat>),
        wire::BACKUP_MEMBERS => stable(frame, again::<MembersUpdate>),
        wire::BACKUP_STORE => stable(frame, again::<StoreRequest>),
        wire::BACKUP_TRANSFER_LEADERSHIP => stable(frame, again::<Epoch>),
        wire::BACKUP_READ => stable(frame, again::<Query>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub(crate) fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::BACKUP_HEARTBEAT => stable(frame, again::<Heartbeat>),
        wire::BACKUP_MEMBERS => stable(frame, again::<Result<Place, StoreError>>),
        wire::BACKUP_STORE => stable(frame, again::<Result<(), StoreError>>),
        wire::BACKUP_ENQUIRE => stable(frame, |frame| {
            let records: Vec<Record> = wire::decode(&frame.body.concat())?;
            Ok(Frame { body: vec![wire::encode(&records)], ..again::<Status>(frame)? })
        }),
        unknown => Err(Refusal(format!("message {unknown} has no response"))),
    }
}

//! The state of a server, which its request handlers and its leader share.

use std::time::Duration;

use parking_lot::Mutex;
use replication::{AnyStore, NodeId, Outcome, StoreError};
use tokio::sync::{mpsc, oneshot, watch};

use super::machine::Machine;
use super::message::{Command, Freshness, PAGE_BYTES, Response};
use super::rates::Rates;
use super::replica::Replica;

/// Pause before a retry.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// The channel on which to respond to a [`Request::AddNode`](super::message::Request::AddNode).
pub type Admission = oneshot::Sender<Response>;

pub(super) struct Shared {
    pub(super) node: NodeId,
    pub(super) store: AnyStore,
    /// The response to [`Request::Configuration`](super::message::Request::Configuration).
    pub(super) configuration: String,
    /// Receives [`Request::AddNode`](super::message::Request::AddNode) requests.
    pub(super) admissions: Option<mpsc::Sender<Admission>>,
    pub(super) replica: Mutex<Replica>,
    pub(super) leadership: Mutex<Option<Leadership>>,
    pub(super) rates: Mutex<Rates>,
    pub(super) left: watch::Sender<bool>,
}

/// The queues of the leader during one epoch.
#[derive(Clone)]
pub(super) struct Leadership {
    pub(super) writes: mpsc::Sender<Write>,
    pub(super) reads: mpsc::Sender<Read>,
}

pub(super) struct Write {
    pub(super) command: Command,
    pub(super) reply: oneshot::Sender<Response>,
}

pub(super) struct Read {
    pub(super) query: Query,
    pub(super) freshness: Freshness,
    pub(super) reply: oneshot::Sender<Response>,
}

pub(super) enum Query {
    Key(String),
    After(Option<String>),
}

pub(super) fn unavailable(error: &StoreError) -> Response {
    Response::Unavailable { maybe: error.outcome() == Outcome::Unknown, reason: error.to_string() }
}

pub(super) fn look_up(machine: &Machine, query: &Query) -> Response {
    let index = machine.index();
    match query {
        Query::Key(key) => Response::Value { value: machine.get(key).cloned(), index },
        Query::After(after) => {
            let mut rest = machine.entries_after(after.as_deref());
            let mut entries = Vec::new();
            let mut bytes = 0;
            for (key, value) in rest.by_ref() {
                bytes += key.len() + value.len();
                entries.push((key.clone(), value.clone()));
                if bytes >= PAGE_BYTES {
                    break;
                }
            }
            Response::Page { entries, more: rest.next().is_some(), index }
        }
    }
}

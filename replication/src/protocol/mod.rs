//! For authors of protocols: the trait [`Protocol`], the [`Context`] that it gets, and parts to build it from.
//!
//! docs/ADD-A-PROTOCOL.md is a tutorial, and the [`prelude`](crate::prelude) has the names that it uses.

mod archive;
mod context;
pub mod handover;
mod log_end;
pub mod members;
mod quorum;
pub mod records;
mod retained;
mod site;

use std::any::Any;
use std::fmt;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
/// The tables of a node's disk, for a protocol with a log of its own.
#[doc(no_inline)]
pub use storage;
use support::{Epoch, NodeId};
use tokio::sync::watch;
use transport::{Frame, Refusal};

pub use self::archive::{Archive, CHECKPOINTS, NODE_STATE, Opened};
pub use self::context::Context;
pub(crate) use self::context::Tasks;
pub use self::log_end::LogEnd;
pub use self::quorum::{Membership, Quorum, QuorumRule, Replicas, Shortfall, majority_of};
pub use self::retained::Retained;
pub(crate) use self::site::Site;
use crate::acknowledged::Query;
pub use crate::acknowledged::{Acknowledged, Admission, may_write};
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, Record, Slot};
use crate::checkpoint_store::{Confirmation, Receipt};
use crate::config::ConfigError;
use crate::error::StoreError;
use crate::guarantees::Guarantees;
use crate::protocol::members::{Answer, Request};
use crate::status::Status;

/// A replication protocol on one node. It elects a leader and decides which records are acknowledged.
///
/// The [`Store`](crate::store::Store) that owns the protocol checks limits, fences and forwards writes, applies
/// timeouts, [delivers](Context::deliver) checkpoint bytes, drives joining and leaving, and watches the disk.
/// docs/ADD-A-PROTOCOL.md builds a protocol step by step.
///
/// The store may cancel any of the asynchronous methods by dropping its future.
#[async_trait]
pub trait Protocol: Any + fmt::Display + Send + Sync {
    /// Subscribes to the current epoch as this node sees it. The value is `None` while no leader is known.
    fn leader(&self) -> watch::Receiver<Option<Epoch>>;

    /// Replicates `checkpoint`, and returns once it is as safe as [`guarantees`](Self::guarantees) says.
    ///
    /// The store has checked that the checkpoint's epoch is the current one, and that this node leads it or
    /// [may write itself](crate::config::Description::forwards_writes). It cancels the call when the epoch
    /// ends or the write stalls, so the protocol may retry without a limit.
    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError>;

    /// Returns the retained checkpoints that this node knows to be acknowledged, grouped by slot, oldest first.
    fn records(&self) -> Vec<Record>;

    /// Like [`records`](Self::records), for one slot. Override it if your store is to hold thousands of slots.
    fn records_in(&self, slot: Slot) -> Vec<Record> {
        self.records().into_iter().filter(|record| record.id.slot == slot).collect()
    }

    /// Finds an acknowledged checkpoint and fetches its bytes. Before a leader reads the newest checkpoint of a
    /// slot, the store calls [`confirm`](Self::confirm).
    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError>;

    /// As [`CheckpointStore::confirm`](crate::CheckpointStore::confirm). By default, checks only this node's view.
    async fn confirm(&self, epoch: Epoch, _by: Confirmation) -> Result<(), StoreError> {
        let current = *self.leader().borrow();
        if current == Some(epoch) { Ok(()) } else { Err(StoreError::NotAggregator { current }) }
    }

    /// On the leader of `epoch`, transfers leadership to `to`, or to a suitable node if that is `None`. Returns
    /// the new epoch once it is current.
    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError>;

    /// On the leader of `epoch`, performs the next step of the request to add or remove `node`. The store
    /// runs one step at a time, and repeats the request while the answer is [`Answer::UnderWay`].
    async fn change_members(&self, _epoch: Epoch, _node: NodeId, _request: Request) -> Answer {
        Answer::Rejected("this backend does not support membership changes".into())
    }

    /// On a node that was started to join or was demoted, returns its request, or `None` while it votes.
    async fn join_request(&self) -> Option<Request> {
        None
    }

    /// Returns how many of `voters` nodes it would take to acknowledge a write. By default, a majority.
    fn quorum_of(&self, voters: usize) -> usize {
        majority_of(voters)
    }

    /// Returns the end of this node's log, if the protocol has a [`READ_LOG`](crate::backend::Options::READ_LOG).
    fn log_end(&self) -> Option<LogEnd> {
        None
    }

    /// Answers a peer's request whose tag is not one of the store's own in [`wire`](crate::net::wire).
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal>;

    /// Returns what the protocol guarantees with its current members.
    fn guarantees(&self) -> Guarantees;

    /// Returns this node's view of its role and its peers.
    fn status(&self) -> Status;

    /// Releases the protocol's resources. The tasks from [`Context::spawn`] have already stopped, and the store
    /// closes the disk afterwards. May be called more than once.
    async fn close(&self) {}
}

/// The future that opens a store.
///
/// It is boxed to save compile time: a crate that awaits another crate's `async fn` compiles its body again,
/// which here would include entire backends.
pub type Opening<S> = BoxFuture<'static, Result<S, ConfigError>>;

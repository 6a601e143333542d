//! What the runs of the ServerApp on this host share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use replication::blobs::Courier;
use replication::{Digest, NodeId};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::gate::{self, Downloads, MAX_ANSWER_BYTES};
use super::protocol::{REQUEST_TAG, Request};
use super::worker::Worker;
use super::{App, Observer, Participants};
use crate::cluster::Log;
use crate::jobs::Jobs;
use crate::{Error, rpc};

/// A node may fetch the model arrays of this many of its most recent messages. It needs two: the current
/// message, and the previous one as the base for delta compression.
pub(super) const KEPT_MESSAGES: usize = 2;

/// The state that all runs of the ServerApp on this host share.
pub(super) struct Host {
    pub(super) app: App,
    pub(super) jobs: Arc<Jobs>,
    pub(super) courier: Arc<Courier>,
    pub(super) worker: Arc<Worker>,
    pub(super) participants: watch::Receiver<Participants>,
    pub(super) log: Log,
    pub(super) observer: Observer,
    /// For each node, the digests of the arrays in its most recent messages, oldest first. A training-only
    /// machine may fetch only these. Other hosts learn them from the server; see [`super::sharing`].
    pub(super) sent: Mutex<BTreeMap<NodeId, VecDeque<Digest>>>,
    pub(super) downloads: Downloads,
}

impl Host {
    /// Sends `request` to the worker of `node`.
    pub(super) async fn ask<T: DeserializeOwned>(&self, node: NodeId, request: Request) -> Result<T, Error> {
        let own = self.jobs.node();
        if gate::is_trainer(node) {
            return Ok(gate::ask(&*own.planes.learning, node, &request, MAX_ANSWER_BYTES).await?);
        }

        rpc::typed(if node == own.id() {
            self.worker.answer(node, request).await
        } else {
            rpc::send(&*own.planes.learning, node, rpc::encode(REQUEST_TAG, &request)).await?
        })
    }

    pub(super) fn record_sent(&self, node: NodeId, digest: Digest) {
        self.downloads.renew(node);
        let mut sent = self.sent.lock();
        let digests = sent.entry(node).or_default();
        digests.retain(|other| *other != digest);
        digests.push_back(digest);
        digests.drain(..digests.len().saturating_sub(KEPT_MESSAGES));
    }

    /// Returns the digests of the arrays that `node` may read: none once it was removed.
    pub(super) fn sent_to(&self, node: NodeId) -> VecDeque<Digest> {
        let is_member = self.participants.borrow().nodes.contains(&node);
        self.sent.lock().get(&node).filter(|_| is_member).cloned().unwrap_or_default()
    }

    /// Returns the blobs that `trainer` may download: the arrays of its recent messages, and the submitted app.
    pub(super) fn readable_by(&self, trainer: NodeId) -> Vec<Digest> {
        let app = self.app.run.as_ref().map(|run| run.app.digest);
        self.sent_to(trainer).into_iter().chain(app).collect()
    }

    pub(super) fn has_sent(&self, node: NodeId, digest: Digest) -> bool {
        self.sent_to(node).contains(&digest)
    }
}

//! The blobs that this node is sending or has sent, on either plane. A store and a courier that share a chunk
//! store look here, so that they do not both send the same blob to one node.
//!
//! Everything here is a hint: a replica counts only once it has confirmed a write itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use support::NodeId;

use crate::checkpoint::Digest;

/// Number of blobs whose receivers are remembered.
const REMEMBERED_BLOBS: usize = 16;

/// Which part of a node sends a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    Store,
    Courier,
}

#[derive(Debug, Default)]
pub(crate) struct Outbound {
    /// The blobs that the application is sending to all nodes.
    pub(crate) announced: Vec<Digest>,
    /// The running transfers.
    pub(crate) sending: BTreeMap<(Digest, NodeId), Sender>,
    sent: VecDeque<(Digest, BTreeSet<NodeId>)>,
}

impl Outbound {
    /// Returns whether `node` probably has `digest`, or will get it without another transfer.
    pub(crate) fn is_served(&self, digest: Digest, node: NodeId) -> bool {
        self.announced.contains(&digest)
            || self.sending.contains_key(&(digest, node))
            || self.was_sent(digest, node)
    }

    pub(crate) fn was_sent(&self, digest: Digest, node: NodeId) -> bool {
        self.sent.iter().any(|(blob, nodes)| *blob == digest && nodes.contains(&node))
    }

    pub(crate) fn record_sent(&mut self, digest: Digest, node: NodeId) {
        match self.sent.iter_mut().find(|(blob, _)| *blob == digest) {
            Some((_, nodes)) => _ = nodes.insert(node),
            None => self.sent.push_front((digest, BTreeSet::from([node]))),
        }
        self.sent.truncate(REMEMBERED_BLOBS);
    }
}

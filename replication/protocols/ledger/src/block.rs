//! Blocks and their signatures.

use std::collections::BTreeSet;

use replication::net::wire;
use replication::{Digest, Epoch, NodeId, Record};
use serde::{Deserialize, Serialize};
use transport::signer::{Signature, Signer};

/// The content of a block, without its signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) previous: Digest,
    /// The epoch, and thus the aggregator, from this block on.
    pub(crate) epoch: Epoch,
    /// The checkpoints that this block acknowledges.
    pub(crate) puts: Vec<Record>,
    /// The members from the next block on, if they change.
    pub(crate) members: Option<BTreeSet<NodeId>>,
}

/// A block: content with the signature of its author.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(crate) content: Content,
    pub(crate) author: NodeId,
    pub(super) signature: Signature,
}

pub(super) fn signed_bytes(content: &Content, author: NodeId) -> Vec<u8> {
    [&b"ledger block "[..], &wire::encode(&(content, author))].concat()
}

impl Content {
    pub(super) fn signed_by(self, author: NodeId, signer: &dyn Signer) -> Block {
        let signature = signer.sign(&signed_bytes(&self, author));
        Block { content: self, author, signature }
    }
}

//! The chain of blocks as a pure state machine: which block may come next, and what it changes.
//!
//! A block carries the digest of the one before it, who leads from then on, and either checkpoints that are acknowledged
//! with it or new members. Its author signs it, so that nobody can write in the name of another node, whoever proposes
//! the block. This module knows neither votes nor the bytes of checkpoints.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::context::{Turns, Value};
use crate::acknowledged::{Acknowledged, Admission};
use crate::checkpoint::{Digest, Epoch, MAX_CHECKPOINT_BYTES, MAX_METADATA_BYTES, NodeId, Record};
use crate::transport::signer::{Signature, Signer};
use crate::wire;

/// Fewest members: with fewer, one that lies could not be outvoted.
pub(crate) const LEAST_MEMBERS: usize = 4;

/// Most checkpoints in one block.
pub(super) const MAX_PUTS: usize = 64;

/// How many of `members` have to agree: more than two thirds.
pub(crate) fn quorum_of(members: usize) -> usize {
    members * 2 / 3 + 1
}

/// What a block says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) previous: Digest,
    /// Who leads from this block on.
    pub(crate) epoch: Epoch,
    /// Checkpoints that it acknowledges.
    pub(crate) puts: Vec<Record>,
    /// The members from the next block on, if they change.
    pub(crate) members: Option<BTreeSet<NodeId>>,
}

/// A block: content with the signature of its author.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(crate) content: Content,
    pub(crate) author: NodeId,
    signature: Signature,
}

fn signed_bytes(content: &Content, author: NodeId) -> Vec<u8> {
    [&b"ledger block "[..], &wire::encode(&(content, author))].concat()
}

impl Content {
    pub(super) fn signed_by(self, author: NodeId, signer: &dyn Signer) -> Block {
        let signature = signer.sign(&signed_bytes(&self, author));
        Block { content: self, author, signature }
    }
}

/// Whether one block can hold these checkpoints. A single one always fits.
pub(super) fn fits(puts: &[Record]) -> bool {
    let metadata =
        |record: &Record| record.metadata.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    let bytes: usize = puts.iter().map(metadata).sum();
    puts.len() <= MAX_PUTS && bytes as u64 <= MAX_METADATA_BYTES
}

/// The state after the newest block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chain {
    height: u64,
    last: Digest,
    epoch: Option<Epoch>,
    members: BTreeSet<NodeId>,
    acknowledged: Acknowledged,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Changes {
    /// The verdict on each of its checkpoints, in order.
    pub(super) admissions: Vec<Admission>,
    /// Digests that no retained checkpoint refers to any more.
    pub(super) released: Vec<Digest>,
    pub(super) new_epoch: bool,
}

impl Chain {
    /// A chain without blocks. It may begin with the checkpoints and the epoch of an earlier one.
    pub(super) fn founded(
        members: BTreeSet<NodeId>,
        epoch: Option<Epoch>,
        acknowledged: Acknowledged,
    ) -> Self {
        let last = Digest::of(&wire::encode(&(&members, epoch)));
        Self { height: 0, last, epoch, members, acknowledged }
    }

    pub(super) fn at((height, last, epoch, members): Position, acknowledged: Acknowledged) -> Self {
        Self { height, last, epoch, members, acknowledged }
    }

    /// The state without its checkpoints.
    pub(super) fn position(&self) -> Position {
        (self.height, self.last, self.epoch, self.members.clone())
    }

    /// Number of blocks.
    pub(super) fn height(&self) -> u64 {
        self.height
    }

    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.epoch
    }

    pub(super) fn members(&self) -> &BTreeSet<NodeId> {
        &self.members
    }

    pub(super) fn acknowledged(&self) -> &Acknowledged {
        &self.acknowledged
    }

    /// Who proposes the next block, in which order.
    pub(super) fn turns(&self) -> Turns {
        Turns::of(&self.members, self.epoch)
    }

    /// The next epoch, if `node` leads in it.
    pub(super) fn next_epoch(&self, node: NodeId) -> Epoch {
        Epoch { counter: self.epoch.map_or(0, |epoch| epoch.counter).saturating_add(1), node }
    }

    /// Content for the next block that changes nothing.
    pub(super) fn continued(&self, epoch: Epoch) -> Content {
        Content { previous: self.last, epoch, puts: Vec::new(), members: None }
    }

    /// Checks everything about the next block but the bytes of its checkpoints.
    ///
    /// # Errors
    /// Why it cannot be the next one.
    pub(super) fn check(&self, block: &Block, signer: &dyn Signer) -> Result<(), &'static str> {
        let Block { content, author, signature } = block;
        let Content { previous, epoch, puts, members } = content;
        if *previous != self.last {
            return Err("it does not follow the last block");
        }
        if !signer.verifies(*author, &signed_bytes(content, *author), signature) {
            return Err("its author has not signed it");
        }
        let leads = self.epoch.is_some_and(|epoch| epoch.node == *author);
        if self.epoch == Some(*epoch) {
            if !leads {
                return Err("only the aggregator writes in its epoch");
            }
        } else if *epoch != self.next_epoch(epoch.node) || !self.members.contains(&epoch.node) {
            return Err("it begins an epoch that cannot be the next one");
        } else if epoch.node != *author && !leads {
            return Err("only the aggregator hands over");
        } else if !puts.is_empty() || members.is_some() {
            return Err("the first block of an epoch changes nothing else");
        }
        let of_epoch = |record: &Record| record.id.epoch == *epoch && record.bytes <= MAX_CHECKPOINT_BYTES;
        if !puts.iter().all(of_epoch) || (puts.len() > 1 && !fits(puts)) {
            return Err("its checkpoints are of another epoch, or too large");
        }
        let change_by_one = |members: &BTreeSet<NodeId>| {
            members.symmetric_difference(&self.members).count() == 1
                && members.len() >= LEAST_MEMBERS
                && members.contains(&epoch.node)
        };
        match members {
            Some(members) if !change_by_one(members) || !puts.is_empty() => {
                Err("one member comes or goes at a time, and not the aggregator")
            }
            _ => Ok(()),
        }
    }

    /// Appends a block on which the members have agreed.
    pub(super) fn append(&mut self, value: &Value) -> Changes {
        let Content { epoch, puts, members, .. } = &value.block().content;
        let new_epoch = self.epoch != Some(*epoch);
        self.height += 1;
        self.last = value.id();
        self.epoch = Some(*epoch);
        let (mut admissions, mut released) = (Vec::new(), Vec::new());
        for record in puts {
            let (admission, dropped) = self.acknowledged.insert(record.clone());
            admissions.push(admission);
            released.extend(dropped);
        }
        if let Some(members) = members {
            self.members.clone_from(members);
        }
        Changes { admissions, released, new_epoch }
    }
}

/// Number of blocks, the last one, the epoch and the members.
pub(super) type Position = (u64, Digest, Option<Epoch>, BTreeSet<NodeId>);

//! The block chain as a pure state machine: validates the next block and applies it.
//!
//! A block contains the digest of its predecessor and the epoch that applies from this block on. It may also
//! contain either checkpoints to acknowledge or a new member set. Its author signs it, so that a proposer
//! cannot write in another node's name. This module handles neither votes nor the bytes of checkpoints.

use std::collections::BTreeSet;

use replication::checkpoint::{MAX_CHECKPOINT_BYTES, MAX_METADATA_BYTES};
use replication::net::wire;
use replication::protocol::{Acknowledged, Admission};
use replication::{Digest, Epoch, NodeId, Record};
use serde::{Deserialize, Serialize};
use transport::signer::Signer;

use super::block::{Block, Content, signed_bytes};
use super::context::{Turns, Value};

/// Minimum number of members. With fewer, a single Byzantine node could not be outvoted.
pub(crate) const LEAST_MEMBERS: usize = 4;

/// Maximum number of checkpoints in one block.
pub(super) const MAX_PUTS: usize = 64;

/// Returns the quorum size: more than two thirds of `members`.
pub(crate) fn quorum_of(members: usize) -> usize {
    members * 2 / 3 + 1
}

/// Returns whether these checkpoints stay within a block's limits on their number and on the size of their
/// metadata. Callers do not apply the limits to a block with a single checkpoint.
pub(super) fn fits(puts: &[Record]) -> bool {
    let metadata =
        |record: &Record| record.metadata.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    let bytes: usize = puts.iter().map(metadata).sum();
    puts.len() <= MAX_PUTS && bytes as u64 <= MAX_METADATA_BYTES
}

/// The state that results from applying all decided blocks: the epoch, the members and the acknowledged
/// checkpoints.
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
    /// For each checkpoint of the block, in order, whether the order rules accepted it.
    pub(super) admissions: Vec<Admission>,
    /// Digests that no retained checkpoint refers to any more.
    pub(super) released: Vec<Digest>,
    pub(super) new_epoch: bool,
}

impl Chain {
    /// Creates a chain without blocks. It may inherit the checkpoints and the epoch of an earlier chain.
    pub(super) fn bootstrap(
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

    /// Returns the height, last block digest, epoch and members: the chain's state without its checkpoints.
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

    /// Returns the order of proposers for the next block.
    pub(super) fn turns(&self) -> Turns {
        Turns::of(&self.members, self.epoch)
    }

    /// Returns the next epoch, with `node` as its aggregator.
    pub(super) fn next_epoch(&self, node: NodeId) -> Epoch {
        Epoch { counter: self.epoch.map_or(0, |epoch| epoch.counter).saturating_add(1), node }
    }

    /// Returns the content for the next block, in `epoch`, with no checkpoints and no membership change.
    pub(super) fn continued(&self, epoch: Epoch) -> Content {
        Content { previous: self.last, epoch, puts: Vec::new(), members: None }
    }

    /// Checks that `block` is a valid next block. Does not check the bytes of its checkpoints.
    ///
    /// # Errors
    /// Returns the rule that the block violates.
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
            return Err("it starts an epoch that is not a valid next epoch");
        } else if epoch.node != *author && !leads {
            return Err("only the aggregator may transfer leadership");
        } else if !puts.is_empty() || members.is_some() {
            return Err("the first block of an epoch must not contain checkpoints or membership changes");
        }

        let of_epoch = |record: &Record| record.id.epoch == *epoch && record.bytes <= MAX_CHECKPOINT_BYTES;
        if !puts.iter().all(of_epoch) || (puts.len() > 1 && !fits(puts)) {
            return Err("its checkpoints are of another epoch, or too large");
        }

        let change_by_one = |members: &BTreeSet<NodeId>| {
            let added = members.difference(&self.members).count();
            let removed = self.members.difference(members).count();
            added.max(removed) == 1 && members.len() >= LEAST_MEMBERS && members.contains(&epoch.node)
        };
        match members {
            Some(members) if !change_by_one(members) || !puts.is_empty() => {
                Err("it must add, remove or replace exactly one member other than the aggregator")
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
        let mut admissions = Vec::new();
        let mut released = Vec::new();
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

/// The state of a chain without its checkpoints: the height, the digest of the last block, the epoch and the
/// members.
pub(super) type Position = (u64, Digest, Option<Epoch>, BTreeSet<NodeId>);

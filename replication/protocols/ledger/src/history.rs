//! Recent blocks and a snapshot, kept for members that fell behind. Performs no I/O.
//!
//! All members take snapshots at the same heights, so their snapshots are identical. A node that needs
//! discarded blocks can therefore compare the snapshots of several members. It trusts a snapshot that more
//! than a third of the members report.

use std::collections::BTreeMap;

use bytes::Bytes;
use replication::Digest;
use replication::net::wire;
use serde::{Deserialize, Serialize};
use support::limit::Limit;

use super::chain::Chain;
use super::message::Certified;

/// A snapshot is taken whenever the chain's height is a multiple of this number.
const SNAPSHOT_BLOCKS: Limit<u64> = Limit::new("blocks per snapshot", 64, 4);

/// Size limit of a response to a member that is catching up, in bytes. The last block may exceed the limit,
/// so that even a very large block can be sent.
const MAX_ANSWER_BYTES: Limit<usize> = Limit::new("catch-up bytes", 512 * 1024, 256);

/// The encoded [`Chain`] at one height. A member installs it if its peers no longer have the blocks that it
/// lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(super) height: u64,
    pub(super) digest: Digest,
    pub(super) state: Bytes,
}

impl Snapshot {
    fn of(chain: &Chain) -> Self {
        let state = wire::encode(chain);
        Self { height: chain.height(), digest: Digest::of(&state), state }
    }
}

/// The newest blocks and the last snapshot.
#[derive(Debug, Default)]
pub(super) struct History {
    blocks: BTreeMap<u64, Certified>,
    snapshot: Option<Snapshot>,
}

impl History {
    pub(super) fn of(blocks: Vec<Certified>, snapshot: Option<Snapshot>) -> Self {
        Self { blocks: blocks.into_iter().map(|block| (block.height(), block)).collect(), snapshot }
    }

    /// Adds the newest block. `chain` must already include that block. If a snapshot is due, takes it and
    /// discards old blocks. Returns the heights of the discarded blocks, and the new snapshot.
    pub(super) fn add(&mut self, block: Certified, chain: &Chain) -> (Vec<u64>, Option<Snapshot>) {
        let height = block.height();
        self.blocks.insert(height, block);
        if !height.is_multiple_of(SNAPSHOT_BLOCKS.get()) {
            return (Vec::new(), None);
        }
        self.snapshot = Some(Snapshot::of(chain));
        // Keep the blocks just before the snapshot for members that lag only slightly.
        let kept = self.blocks.split_off(&(height + 1).saturating_sub(SNAPSHOT_BLOCKS.get()));
        let discarded = std::mem::replace(&mut self.blocks, kept);
        (discarded.into_keys().collect(), self.snapshot.clone())
    }

    /// Replaces the history with another member's snapshot. Returns the discarded heights.
    pub(super) fn replace(&mut self, snapshot: Snapshot) -> Vec<u64> {
        self.snapshot = Some(snapshot);
        std::mem::take(&mut self.blocks).into_keys().collect()
    }

    pub(super) fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// Returns as many blocks after `height` as fit into one response, or none if the next block is missing.
    pub(super) fn after(&self, height: u64) -> Vec<Certified> {
        let mut bytes = 0;
        let first = height.saturating_add(1);
        let next = self.blocks.range(first..).zip(first..=u64::MAX);
        let next =
            next.take_while(|((height, _), expected)| *height == expected).map(|((_, block), _)| block);
        next.take_while(|block| {
            let fits = bytes < MAX_ANSWER_BYTES.get();
            bytes += wire::encode(block).len();
            fits
        })
        .cloned()
        .collect()
    }
}

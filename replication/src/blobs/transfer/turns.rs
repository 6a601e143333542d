//! Decides which chunks the sender of a swarm transfer sends to each receiver, and to which nodes that
//! receiver relays them. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::protocol::MAX_PIECE_BYTES;
use crate::checkpoint::{Manifest, NodeId};

/// The sender stops assigning pieces to a node after this many pieces have failed to reach that node.
const MAX_FAILURES: u32 = 3;

/// The sender sizes its batches of chunks (pieces) so that each receiver gets about this many. With larger
/// pieces, the receivers would wait longer before they can start relaying. Smaller pieces would need more
/// round trips.
pub(super) const PIECES_PER_RECEIVER: u64 = 16;

#[derive(Debug, Default)]
struct Receiver {
    /// The chunks that this receiver lacks and that no node is sending to it yet.
    missing: BTreeSet<u32>,
    piece_bytes: u64,
    has_base: bool,
    failures: u32,
}

/// One piece of a swarm transfer: the chunks that the sender sends to one receiver, and where that receiver
/// relays them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Turn {
    pub(super) chunks: Vec<u32>,
    /// The other nodes that lack all of these chunks.
    pub(super) relay_to: Vec<NodeId>,
    /// Whether the receiver and all nodes in `relay_to` have the base blob, so that the chunks can be sent as
    /// deltas.
    pub(super) has_base: bool,
}

/// The chunks that each receiver of one blob still needs.
#[derive(Debug)]
pub(super) struct Turns<'a> {
    manifest: &'a Manifest,
    expected: u64,
    receivers: BTreeMap<NodeId, Receiver>,
}

impl<'a> Turns<'a> {
    /// Creates the schedule for `expected` receivers, none of which has reported its missing chunks yet.
    pub(super) fn new(manifest: &'a Manifest, expected: usize) -> Self {
        Self { manifest, expected: expected as u64, receivers: BTreeMap::new() }
    }

    pub(super) fn misses(&mut self, node: NodeId, chunks: Vec<u32>, has_base: bool) {
        let bytes = self.manifest.size_of(&chunks).unwrap_or(0);
        let piece_bytes = (bytes / (PIECES_PER_RECEIVER * self.expected)).min(MAX_PIECE_BYTES);
        self.receivers.insert(
            node,
            Receiver { missing: chunks.into_iter().collect(), piece_bytes, has_base, failures: 0 },
        );
    }

    /// Returns the next piece for `node`, or `None` if it gets no more.
    pub(super) fn next(&mut self, node: NodeId) -> Option<Turn> {
        let receiver = self.receivers.get(&node).filter(|receiver| receiver.failures < MAX_FAILURES)?;
        let lacking = |index: &u32| -> Vec<NodeId> {
            self.receivers
                .iter()
                .filter(|(_, other)| other.missing.contains(index))
                .map(|(node, _)| *node)
                .collect()
        };

        let mut missing = receiver.missing.iter();
        let first = missing.next()?;
        let size = |index: &u32| u64::from(self.manifest.chunks()[*index as usize].bytes);
        let mut nodes = lacking(first);
        let mut bytes = size(first);
        let more = missing.take_while(|index| {
            bytes += size(index);
            bytes <= receiver.piece_bytes && lacking(index) == nodes
        });
        let chunks: Vec<u32> = [first].into_iter().chain(more).copied().collect();

        let mut has_base = true;
        for (_, receiver) in self.receivers.iter_mut().filter(|(other, _)| nodes.binary_search(other).is_ok())
        {
            for index in &chunks {
                receiver.missing.remove(index);
            }
            has_base &= receiver.has_base;
        }

        nodes.retain(|other| *other != node);
        Some(Turn { chunks, relay_to: nodes, has_base })
    }

    /// Records that the piece `turn` did not arrive at `node`. Its chunks count as missing again, so that
    /// they are sent with a later piece.
    pub(super) fn failed(&mut self, node: NodeId, turn: &Turn) {
        for (other, receiver) in &mut self.receivers {
            if *other == node || turn.relay_to.contains(other) {
                receiver.missing.extend(&turn.chunks);
            }
            receiver.failures += u32::from(*other == node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::Chunk;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn manifest(chunks: usize) -> Manifest {
        Manifest::new(None, vec![Chunk::of(&[0; 10], [0; 4]); chunks])
    }

    #[test]
    fn a_chunk_leaves_the_sender_once_and_goes_only_to_nodes_that_lack_it() {
        let manifest = manifest(128);
        let mut turns = Turns::new(&manifest, 2);
        turns.misses(A, (0..128).collect(), false);
        turns.misses(B, vec![2, 100], true);
        assert_eq!(turns.next(B), Some(Turn { chunks: vec![2], relay_to: vec![A], has_base: false }));
        assert_eq!(turns.next(A), Some(Turn { chunks: vec![0, 1, 3, 4], relay_to: vec![], has_base: false }));
        let rest: Vec<Turn> = std::iter::from_fn(|| turns.next(A)).collect();
        let relayed: Vec<&Vec<u32>> =
            rest.iter().filter(|turn| turn.relay_to == [B]).map(|turn| &turn.chunks).collect();
        assert_eq!(relayed, [&[100]]);
        assert_eq!(rest.iter().map(|turn| turn.chunks.len()).sum::<usize>(), 123);
        assert_eq!(turns.next(B), None);
    }

    #[test]
    fn a_failed_piece_goes_to_the_next_node_and_a_failing_node_gets_no_more() {
        let manifest = manifest(1);
        let mut turns = Turns::new(&manifest, 2);
        [A, B].into_iter().for_each(|node| turns.misses(node, vec![0], true));
        for _ in 0..MAX_FAILURES {
            let turn = turns.next(A).unwrap();
            assert_eq!(turns.next(B), None);
            turns.failed(A, &turn);
        }
        assert_eq!(turns.next(A), None);
        assert_eq!(turns.next(B), Some(Turn { chunks: vec![0], relay_to: vec![A], has_base: true }));
    }
}

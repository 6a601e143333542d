//! Fetches missing blocks from peers, for members that fell behind and for joining nodes.
//!
//! Each block comes with the signatures of the quorum that decided it, so any single peer can supply it. If
//! the peers have discarded the blocks, the node downloads a snapshot instead. It trusts a snapshot only if
//! more than a third of the members report the same one, because at least one of those members is not
//! Byzantine.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use replication::net::wire;
use replication::{Digest, NodeId};
use tokio::sync::mpsc;
use transport::{Class, Frame};

use super::chain::Chain;
use super::history::Snapshot;
use super::message::{BLOCKS, Certified, SNAPSHOT};
use super::node::{Caught, Node};

/// Fetches blocks whenever a peer reports a greater height than this node's.
pub(super) async fn run(node: Arc<Node>, caught: mpsc::Sender<Caught>) {
    let mut tip = node.tip.subscribe();
    loop {
        if tip.wait_for(|tip| tip.0 > node.state().chain.height()).await.is_err() {
            return;
        }
        // Wait one heartbeat interval before fetching, because this node is usually about to decide the block
        // itself.
        tokio::time::sleep(node.context.retry_pause()).await;
        let (height, from) = *tip.borrow_and_update();
        if height > node.state().chain.height() && !fetch(&node, from, &caught).await {
            // The peer is Byzantine or unreachable. Forget its height and wait for reports from others.
            let own = node.state().chain.height();
            node.tip.send_if_modified(|tip| {
                let unchanged = *tip == (height, from);
                if unchanged {
                    tip.0 = own;
                }
                unchanged
            });
        }
    }
}

/// Fetches missing blocks from `from`. Returns whether they were appended to the local chain.
async fn fetch(node: &Node, from: NodeId, caught: &mpsc::Sender<Caught>) -> bool {
    let own = node.state().chain.height();
    let Some(answer) = ask(node, from, Frame::new(BLOCKS, wire::encode(&own))).await else { return false };
    let Ok(blocks) = wire::decode::<Vec<Certified>>(&answer.into_body()) else { return false };
    let mut heights = node.heights.subscribe();
    let mut wanted = own + 1;
    if blocks.is_empty() {
        let Some((snapshot, chain)) = snapshot(node).await else { return false };
        wanted = snapshot.height;
        if caught.send(Caught::Snapshot(snapshot, chain)).await.is_err() {
            return false;
        }
    }
    for block in blocks {
        wanted = block.height();
        if caught.send(Caught::Block(block)).await.is_err() {
            return false;
        }
    }
    // Wait until the consensus task has appended the blocks. It ignores blocks that a quorum has not signed,
    // so this wait needs a timeout.
    tokio::time::timeout(node.suspicion_timeout(), heights.wait_for(|height| *height >= wanted)).await.is_ok()
}

async fn ask(node: &Node, peer: NodeId, frame: Frame) -> Option<Frame> {
    let request = node.context.transport.request(peer, Class::Log, frame);
    node.context.timers.transfer(Some(peer), node.context.put_timeout(0), request).await.ok()?.ok()
}

/// Downloads the newest snapshot that more than a third of the members report.
async fn snapshot(node: &Node) -> Option<(Snapshot, Chain)> {
    let connected = node.context.transport.connected().borrow().clone();
    // Require reports from more than a third of the known members or of the connected peers, whichever number
    // is larger. Neither count is safe alone: in a partition the few connected peers may all be Byzantine,
    // and this node's member list may be outdated.
    let peers = node.state().chain.members().len().saturating_sub(1).max(connected.len());
    let needed = peers / 3 + 1;

    let name = |peer| async move {
        let answer = ask(node, peer, Frame::new(SNAPSHOT, wire::encode(&false))).await?;
        let named: Option<(u64, Digest)> = wire::decode(&answer.head).ok()?;
        named.map(|named| (named, peer))
    };
    let mut named: BTreeMap<(u64, Digest), Vec<NodeId>> = BTreeMap::new();
    let mut answers: FuturesUnordered<_> = connected.into_iter().map(name).collect();
    while let Some(answer) = answers.next().await {
        if let Some((snapshot, peer)) = answer {
            named.entry(snapshot).or_default().push(peer);
        }
    }

    let ((height, digest), replicas) = named.into_iter().rfind(|(_, replicas)| replicas.len() >= needed)?;
    for replica in replicas {
        let Some(answer) = ask(node, replica, Frame::new(SNAPSHOT, wire::encode(&true))).await else {
            continue;
        };
        let state = answer.into_body();
        if Digest::of(&state) == digest
            && let Ok(chain) = wire::decode::<Chain>(&state)
            && chain.height() == height
        {
            return Some((Snapshot { height, digest, state }, chain));
        }
    }
    None
}

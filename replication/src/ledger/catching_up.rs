//! Members that were away, and nodes that are about to join, ask others for the blocks that they lack.
//!
//! A block comes with the signatures of those who decided. Where blocks were discarded, a snapshot takes their place: it counts
//! if more members name the same one than can lie.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::chain::Chain;
use super::history::Snapshot;
use super::message::{BLOCKS, Certified, SNAPSHOT};
use super::node::{Caught, Node};
use crate::checkpoint::{Digest, NodeId};
use crate::transport::{Class, Frame};
use crate::wire;

/// Asks whoever has more blocks, whenever this node hears of one.
pub(super) async fn run(node: Arc<Node>, caught: mpsc::Sender<Caught>) {
    let mut tip = node.tip.subscribe();
    loop {
        if tip.wait_for(|tip| tip.0 > node.state().chain.height()).await.is_err() {
            return;
        }
        // Mostly the decision is on its way.
        tokio::time::sleep(node.heartbeat()).await;
        let (height, from) = *tip.borrow_and_update();
        if height > node.state().chain.height() && !fetch(&node, from, &caught).await {
            // It may have lied, or is gone. Others will be heard of.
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

/// Fetches blocks of `from` that this node lacks; true if it has more of them afterwards.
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
    // What is not proven is not taken over.
    tokio::time::timeout(node.suspicion_timeout(), heights.wait_for(|height| *height >= wanted)).await.is_ok()
}

async fn ask(node: &Node, peer: NodeId, frame: Frame) -> Option<Frame> {
    let request = node.transport.request(peer, Class::Log, frame);
    node.timers.transfer(Some(peer), node.put_timeout(0), request).await.ok()?.ok()
}

/// The newest snapshot that enough of the connected nodes name.
async fn snapshot(node: &Node) -> Option<(Snapshot, Chain)> {
    let connected = node.transport.connected().borrow().clone();
    let needed = connected.len() / 3 + 1;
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
    let ((height, digest), holders) = named.into_iter().rfind(|(_, holders)| holders.len() >= needed)?;
    for holder in holders {
        let Some(answer) = ask(node, holder, Frame::new(SNAPSHOT, wire::encode(&true))).await else {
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

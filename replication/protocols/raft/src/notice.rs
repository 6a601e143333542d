//! Sends [notices](super::group) to the nodes outside the Raft group.

use std::collections::BTreeSet;
use std::sync::Arc;

use replication::NodeId;
use replication::net::wire;
use tokio::sync::Notify;
use tokio::time::Instant;
use transport::{Class, Frame};

use super::proposer::Proposer;
use super::tag;

/// The leader repeats its [`Notice`] after this many heartbeat intervals, in case it was lost.
const REPEATED_AFTER_HEARTBEATS: u32 = 10;

/// While this node leads, sends a [`Notice`] of the leader and voters to all connected nodes outside the
/// group. It is sent when its content changes, when a node connects, and periodically. `changed` signals that
/// the Raft state has changed.
pub(crate) async fn run(proposer: Arc<Proposer>, changed: Arc<Notify>) {
    let mut last = None;
    let mut repeat_at = Instant::now();
    let mut notified = BTreeSet::new();

    loop {
        tokio::select! {
            biased;
            () = changed.notified() => {}
            () = tokio::time::sleep(proposer.context.retry_pause()) => {}
        }
        let Some((notice, members)) = proposer.group.notice() else {
            last = None;
            continue;
        };

        let now = Instant::now();
        let again = proposer.context.paced_heartbeat() * REPEATED_AFTER_HEARTBEATS;
        if last.as_ref() != Some(&notice) || now >= repeat_at {
            notified.clear();
            repeat_at = now + again;
        }

        let connected = proposer.context.transport.connected().borrow().clone();
        let outside: BTreeSet<NodeId> =
            connected.into_iter().filter(|peer| !members.contains(peer)).collect();
        let frame = Frame::new(tag::NOTICE, wire::encode(&notice));
        for peer in outside.difference(&notified).copied() {
            let transport = proposer.context.transport.clone();
            let timers = proposer.context.timers.clone();
            let frame = frame.clone();
            proposer.context.spawn(async move {
                let request = transport.request(peer, Class::Heartbeat, frame);
                if !matches!(timers.reply(again, request).await, Ok(Ok(_))) {
                    tracing::debug!(%peer, "a notice was not answered");
                }
            });
        }

        notified = outside;
        last = Some(notice);
    }
}

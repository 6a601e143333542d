//! Polls etcd members and translates their status into node events: that a member is serving, and which
//! leader it follows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use replication::{Epoch, NodeId, StoreEvent};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::Connection;
use super::message::{MemberStatus, status_of, version_of};
use crate::clock;
use crate::control::{Lifecycle, NodeEvent};

/// How often each etcd member is polled. A change of its state is therefore noticed up to this much later.
const INTERVAL: Duration = Duration::from_millis(10);
/// Capacity of the queue of status responses.
const WAITING_ANSWERS: usize = 64;

/// An event that was derived from polling an etcd member.
#[derive(Debug)]
pub struct Observation {
    pub node: NodeId,
    /// When it was observed, on CLOCK_MONOTONIC.
    pub at_ns: u64,
    pub event: NodeEvent,
}

/// A member's status response.
#[derive(Debug)]
struct Answer {
    node: NodeId,
    at_ns: u64,
    /// The etcd version. It is set only in the first response on each connection, so it also signals that the
    /// member has started or restarted.
    version: Option<String>,
    status: MemberStatus,
}

/// Polls `members` and sends their events to `tell` until the receiver is dropped. If the run injects no
/// `faults`, stops as soon as every member has answered, so that polling does not affect the measurement.
pub(super) async fn watch(
    members: Vec<(NodeId, SocketAddr)>,
    faults: bool,
    tell: mpsc::UnboundedSender<Observation>,
) {
    let (answers, mut answered) = mpsc::channel(WAITING_ANSWERS);
    // The polling tasks are aborted when this function returns.
    let mut asking = JoinSet::new();
    let mut awaited = BTreeSet::new();
    for (node, address) in members {
        awaited.insert(node);
        asking.spawn(ask(node, address, answers.clone()));
    }
    let mut view = View::default();
    while faults || !awaited.is_empty() {
        let answer = tokio::select! {
            () = tell.closed() => return,
            Some(answer) = answered.recv() => answer,
        };
        let Answer { node, at_ns, .. } = answer;
        awaited.remove(&node);
        for event in view.take(&answer) {
            // Sending fails only after the run is over, so the error is ignored.
            let _ = tell.send(Observation { node, at_ns, event });
        }
    }
}

/// Polls the status of one member, and reconnects if the member restarts. A suspended member answers when it
/// resumes.
async fn ask(node: NodeId, address: SocketAddr, answers: mpsc::Sender<Answer>) {
    loop {
        if let Ok(connection) = Connection::open(address).await {
            let mut is_first = true;
            while let Ok(answer) = connection.call("Maintenance/Status", &[]).await {
                let at_ns = clock::monotonic_ns();
                if let Some(status) = status_of(&answer) {
                    let version = is_first.then(|| version_of(&answer).unwrap_or_else(|| "unknown".into()));
                    if answers.send(Answer { node, at_ns, version, status }).await.is_err() {
                        return;
                    }
                    is_first = false;
                }
                sleep(INTERVAL).await;
            }
        }
        sleep(INTERVAL).await;
    }
}

/// The known state of the members.
#[derive(Debug, Default)]
struct View {
    /// Nodes by etcd member id.
    nodes: BTreeMap<u64, NodeId>,
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The epoch that each member follows, if any.
    followed: BTreeMap<NodeId, Option<Epoch>>,
}

impl View {
    /// Records a response and returns the resulting events.
    fn take(&mut self, answer: &Answer) -> Vec<NodeEvent> {
        let Answer { node, status, ref version, .. } = *answer;
        self.nodes.insert(status.member, node);
        let mut news = Vec::new();
        if let Some(version) = version.clone() {
            self.followed.remove(&node);
            news.push(NodeEvent::Node(Lifecycle::Answering { version }));
        }
        let epoch = match (status.leader, self.nodes.get(&status.leader).copied()) {
            (0, _) => None,
            // The leader has not answered a poll yet, so its etcd member id cannot be mapped to a node id.
            // Try again after the next response.
            (_, None) => return news,
            (_, Some(leader)) => {
                // A term has only one leader, so a different leader means that the reported term is out of
                // date: the member has not yet applied an entry from the new leader's term. Ignore the
                // response.
                if *self.leaders.entry(status.term).or_insert(leader) != leader {
                    return news;
                }
                Some(Epoch { counter: status.term, node: leader })
            }
        };
        if self.followed.insert(node, epoch).flatten() != epoch {
            news.push(NodeEvent::Store(StoreEvent::AggregatorChanged { epoch }));
        }
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a response in which member `10 * node` follows `leader`.
    fn answer_of(node: u64, is_first: bool, leader: u64, term: u64) -> Answer {
        let status = MemberStatus { member: 10 * node, leader, term };
        Answer { node: NodeId(node), at_ns: 0, version: is_first.then(|| "3.4.23".into()), status }
    }

    fn follows(counter: u64, node: u64) -> NodeEvent {
        let epoch = Some(Epoch { counter, node: NodeId(node) });
        NodeEvent::Store(StoreEvent::AggregatorChanged { epoch })
    }

    #[test]
    fn member_statuses_become_node_events() {
        let mut view = View::default();
        let answering = || NodeEvent::Node(Lifecycle::Answering { version: "3.4.23".into() });
        assert_eq!(view.take(&answer_of(1, true, 20, 2)), [answering()], "member 20 is not known yet");
        assert_eq!(view.take(&answer_of(2, true, 20, 2)), [answering(), follows(2, 2)]);
        assert_eq!(view.take(&answer_of(1, false, 20, 2)), [follows(2, 2)]);
        assert!(view.take(&answer_of(1, false, 20, 2)).is_empty());
        let no_leader = NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: None });
        assert_eq!(view.take(&answer_of(1, false, 0, 2)), [no_leader]);
        assert!(
            view.take(&answer_of(1, false, 10, 2)).is_empty(),
            "it leads, but not in the term of its last entry"
        );
        assert_eq!(view.take(&answer_of(1, false, 10, 3)), [follows(3, 1)]);
        assert_eq!(
            view.take(&answer_of(2, true, 10, 3)),
            [answering(), follows(3, 1)],
            "member 20 restarted"
        );
    }
}

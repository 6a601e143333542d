//! Waits for a machine that is cut off, and repeats its message when it has reconnected.
//!
//! A machine is awaited only if it was ready in this session and its process may still be running. So a new
//! server never waits for its predecessor, and a machine that dies silently is awaited once, not in every
//! round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use replication::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use transport::Transport;

use crate::Error;

/// How often a delivery may fail while its node stays connected. A short cut can stall a transfer without
/// breaking the connection.
const MAX_FAILURES: u32 = 3;
/// Pause before a delivery is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A node that is ready to train, or was ready when its connection broke.
#[derive(Debug, Clone, Copy)]
struct Contact {
    /// See [`Transport::incarnation`].
    incarnation: u64,
    /// How often the connection has broken.
    cuts: u64,
    away_since: Option<Instant>,
}

/// What it means that a node has not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Absence {
    /// From now on, the node is awaited for this long.
    Begun(Duration),
    Awaited,
    /// The node was awaited for this long, in vain.
    Overdue(Duration),
    /// The node was not ready, or its process has certainly ended.
    Gone,
}

impl Contact {
    /// `incarnation` is that of the node's last process, unless that has certainly ended.
    fn unanswered(&mut self, incarnation: Option<u64>, limit: Duration, now: Instant) -> Absence {
        match self.away_since {
            _ if incarnation != Some(self.incarnation) || limit.is_zero() => Absence::Gone,
            Some(since) if now - since >= limit => Absence::Overdue(limit),
            Some(_) => Absence::Awaited,
            None => {
                self.away_since = Some(now);
                self.cuts += 1;
                Absence::Begun(limit)
            }
        }
    }
}

/// The nodes that one session waits for if they are cut off.
pub(super) struct Contacts {
    transport: Arc<dyn Transport>,
    reconnect_timeout: Duration,
    nodes: watch::Sender<BTreeMap<NodeId, Contact>>,
}

impl Contacts {
    pub(super) fn new(transport: Arc<dyn Transport>, reconnect_timeout: Duration) -> Self {
        Self { transport, reconnect_timeout, nodes: watch::Sender::default() }
    }

    /// Stops waiting for nodes that were removed from the cluster.
    pub(super) fn retain(&self, members: &[NodeId]) {
        self.nodes.send_modify(|nodes| nodes.retain(|node, _| members.contains(node)));
    }

    /// Returns whether `node` is cut off, and still counts as ready.
    pub(super) fn is_awaited(&self, node: NodeId) -> bool {
        self.nodes.borrow().get(&node).is_some_and(|contact| contact.away_since.is_some())
    }

    /// Records that `node` has answered. If the same process was awaited, returns for how long.
    pub(super) fn answered(&self, node: NodeId, is_ready: bool, now: Instant) -> Option<Duration> {
        let incarnation = self.transport.incarnation(node);
        let mut before = None;
        self.nodes.send_modify(|nodes| {
            before = nodes.remove(&node).filter(|contact| Some(contact.incarnation) == incarnation);
            if let Some(incarnation) = incarnation.filter(|_| is_ready) {
                let cuts = before.map_or(0, |contact| contact.cuts);
                nodes.insert(node, Contact { incarnation, cuts, away_since: None });
            }
        });
        Some(now - before?.away_since?)
    }

    /// Records that a request to `node` has failed. Call this regularly while the node is away.
    pub(super) fn unanswered(&self, node: NodeId, now: Instant) -> Absence {
        let incarnation = self.transport.incarnation(node);
        let mut absence = Absence::Gone;
        self.nodes.send_if_modified(|nodes| {
            let Some(contact) = nodes.get_mut(&node) else { return false };
            absence = contact.unanswered(incarnation, self.reconnect_timeout, now);
            if matches!(absence, Absence::Gone | Absence::Overdue(_)) {
                nodes.remove(&node);
            }
            absence != Absence::Awaited
        });
        absence
    }

    /// Runs `attempt`, and repeats it whenever `node` returns from a cut. Never repeats it for a restarted
    /// node, which would not recognise the message and might apply it to its state a second time.
    pub(super) async fn persist<T, F: Future<Output = Result<T, Error>>>(
        &self,
        node: NodeId,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        let incarnation = self.transport.incarnation(node);
        let mut nodes = self.nodes.subscribe();
        let is_same_process = || incarnation.is_some() && self.transport.incarnation(node) == incarnation;
        let mut cuts = 0;
        let mut failures = 0;
        loop {
            let error = match attempt().await {
                Err(error @ Error::Unavailable(_)) if is_same_process() => error,
                outcome => return outcome,
            };
            sleep(RETRY_PAUSE).await;
            let is_decided =
                |all: &BTreeMap<_, Contact>| all.get(&node).is_none_or(|it| it.away_since.is_none());
            let contact = nodes.wait_for(is_decided).await.ok().and_then(|all| all.get(&node).copied());
            let Some(contact) = contact.filter(|_| is_same_process()) else { return Err(error) };
            failures = if std::mem::replace(&mut cuts, contact.cuts) == cuts { failures + 1 } else { 0 };
            if failures == MAX_FAILURES {
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_may_be_running_is_awaited_and_only_until_the_limit() {
        let start = Instant::now();
        let limit = Duration::from_secs(60);
        let ready = Contact { incarnation: 7, cuts: 0, away_since: None };
        let mut contact = ready;
        let absences =
            [0, 59, 60].map(|s| contact.unanswered(Some(7), limit, start + Duration::from_secs(s)));
        assert_eq!(absences, [Absence::Begun(limit), Absence::Awaited, Absence::Overdue(limit)]);
        for (incarnation, limit) in [(None, limit), (Some(8), limit), (Some(7), Duration::ZERO)] {
            for mut contact in [ready, contact] {
                assert_eq!(contact.unanswered(incarnation, limit, start), Absence::Gone);
            }
        }
    }
}

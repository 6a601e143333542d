//! Measures round-trip times to the other nodes with small requests.
//!
//! The transport has its own estimate, but updates it only when messages flow, and workers rarely talk to
//! each other. With these stale estimates, every worker would seem closer to its peers than the aggregator
//! is, and the latency policy would transfer leadership for no reason.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use replication::NodeId;
use replication::net::Timers;
use tokio::time::{Instant, MissedTickBehavior};
use transport::{Class, Transport};

use super::protocol;

/// Interval of probes to each peer.
const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Number of recent samples kept per peer: a minute's worth. Their minimum is the round-trip time, so they must
/// outlast the queues that a round's transfers build up, above all at the aggregator.
const MAX_SAMPLES: usize = 240;
/// A peer is ignored until it has this many samples, because at startup all nodes are busy with handshakes.
const MIN_SAMPLES: usize = 8;
/// How long a peer has to answer to count as reachable.
pub(super) const REACH_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the peers that answer a probe now. The list of connections is not enough, because an idle
/// connection can look open for seconds after its link has failed.
pub(super) async fn reachable(learning: &Arc<dyn Transport>) -> Vec<NodeId> {
    let timers = Timers::new(learning.clone());
    let peers = learning.connected().borrow().clone();
    let probe = async |peer| {
        let request = learning.request(peer, Class::LearningControl, protocol::frame(protocol::PROBE, &()));
        matches!(timers.reply(REACH_TIMEOUT, request).await, Ok(Ok(_))).then_some(peer)
    };
    join_all(peers.into_iter().map(probe)).await.into_iter().flatten().collect()
}

/// Asks `node` which peers it can reach. If `via` is set, the request is relayed through that node. Returns
/// `None` if there is no answer.
pub(super) async fn reachable_from(
    learning: &Arc<dyn Transport>,
    node: NodeId,
    via: Option<NodeId>,
) -> Option<Vec<NodeId>> {
    let timers = Timers::new(learning.clone());
    let frame = protocol::frame(protocol::REACHABLE_PEERS, &via.map(|_| node));
    let request = learning.request(via.unwrap_or(node), Class::LearningControl, frame);
    // `node` may take one full timeout to probe its peers. Allow half a timeout more for each hop on the way
    // to `node`.
    let timeout = timers.reply_timeout(REACH_TIMEOUT) * (3 + u32::from(via.is_some())) / 2;
    protocol::head(&timers.reply(timeout, request).await.ok()?.ok()?).ok()
}

/// Round-trip times from one node to its peers.
pub(crate) struct Probes {
    learning: Arc<dyn Transport>,
    samples: Mutex<BTreeMap<NodeId, VecDeque<Duration>>>,
}

impl Probes {
    pub(crate) fn new(learning: Arc<dyn Transport>) -> Self {
        Self { learning, samples: Mutex::default() }
    }

    /// Probes all peers until the future is dropped.
    pub(crate) async fn run(&self) {
        let mut due = tokio::time::interval(INTERVAL);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            due.tick().await;
            let peers = self.learning.connected().borrow().clone();
            self.samples().retain(|peer, _| peers.contains(peer));
            join_all(peers.into_iter().map(|peer| self.probe(peer))).await;
        }
    }

    async fn probe(&self, peer: NodeId) {
        let begun = Instant::now();
        let request =
            self.learning.request(peer, Class::LearningControl, protocol::frame(protocol::PROBE, &()));
        if let Ok(Ok(_)) = tokio::time::timeout(TIMEOUT, request).await {
            let mut samples = self.samples();
            let samples = samples.entry(peer).or_default();
            samples.push_back(begun.elapsed());
            if samples.len() > MAX_SAMPLES {
                samples.pop_front();
            }
        }
    }

    /// Returns the round-trip time to each connected peer that has enough samples, sorted by peer.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let samples = self.samples();
        let enough = samples.iter().filter(|(_, times)| times.len() >= MIN_SAMPLES);
        enough.filter_map(|(peer, times)| Some((*peer, *times.iter().min()?))).collect()
    }

    fn samples(&self) -> MutexGuard<'_, BTreeMap<NodeId, VecDeque<Duration>>> {
        self.samples.lock()
    }
}

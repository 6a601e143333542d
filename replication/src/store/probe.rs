//! Finds out whether a suspicion of the leader was false, so that the election timeout can learn from it.
//!
//! A protocol reports a suspicion with [`Timers::suspect`](crate::net::Timers::suspect). The store then probes the
//! suspect. If the same process answers, and only after a delay, the link was down and a longer timeout would have
//! outlasted the outage. A node that has crashed never answers, or answers as a new process, and so teaches nothing.
//! Neither does a pause of either process, as by SIGSTOP or swapping: it says nothing about the links, and a leader
//! that stalls should be replaced.
//!
//! While the timeout is lengthened, the store keeps probing the leader. Further outages, which no longer cause
//! suspicions, thus keep the timeout from decaying. On a link without outages, no probe is sent until the leader fails.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use support::{Epoch, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use transport::{Class, Frame};

use crate::net::timers::MAX_GROWTH;
use crate::net::wire;
use crate::protocol::Context;

/// An answer counts as delayed if it takes this much longer than two round trips.
const ANSWER_SLACK: Duration = Duration::from_millis(10);

/// For how long this process has run without a pause.
#[derive(Debug)]
struct Uptime {
    since: Instant,
    last_tick: Instant,
}

/// Sends and answers one node's probes.
pub(super) struct Prober {
    context: Context,
    leader: watch::Receiver<Option<Epoch>>,
    /// The shortest time after which the protocol is configured to suspect the leader.
    timeout: Duration,
    uptime: Mutex<Uptime>,
}

impl Prober {
    pub(super) fn new(context: Context, leader: watch::Receiver<Option<Epoch>>, timeout: Duration) -> Self {
        let now = Instant::now();
        Self { context, leader, timeout, uptime: Mutex::new(Uptime { since: now, last_tick: now }) }
    }

    /// Records that this process runs now. Returns the time since its start or its last pause.
    fn tick(&self) -> Duration {
        let now = Instant::now();
        let mut uptime = self.uptime.lock();
        if now - uptime.last_tick > self.timeout {
            uptime.since = now;
        }
        uptime.last_tick = now;
        now - uptime.since
    }

    /// Ticks often enough that only a pause leaves a gap. Runs until the future is dropped.
    pub(super) async fn detect_pauses(&self) {
        while !self.timeout.is_zero() {
            sleep(self.timeout / 2).await;
            self.tick();
        }
    }

    /// Returns the node whose link to this one is watched: the leader, or on the leader the peer after `previous`.
    /// The leader needs the longer timeout too, or it may resign during an outage that its followers sit out.
    fn watched(&self, previous: Option<NodeId>) -> Option<NodeId> {
        let leader = self.leader.borrow().map(|epoch| epoch.node)?;
        if leader != self.context.local() {
            return Some(leader);
        }
        let peers = self.context.transport.connected().borrow().clone();
        peers.iter().copied().min_by_key(|peer| (Some(*peer) <= previous, *peer))
    }

    /// Probes suspects, and the leader while the timeout is lengthened. Runs until the future is dropped.
    pub(super) async fn run(&self) {
        let timers = &self.context.timers;
        let mut probes = FuturesUnordered::new();
        let mut probed = BTreeSet::new();
        let mut next_probe = Instant::now();
        let mut watched = None;

        loop {
            let is_lengthened = timers.learned_timeout() > self.timeout;
            let target = tokio::select! {
                biased;
                Some(node) = probes.next() => {
                    probed.remove(&node);
                    None
                }
                suspicion = timers.next_suspicion() => Some(suspicion),
                () = sleep_until(next_probe), if is_lengthened => {
                    next_probe = Instant::now() + self.timeout.mul_f64(timers.stretch());
                    watched = self.watched(watched);
                    watched.map(|node| (node, Duration::ZERO))
                }
            };

            if let Some((node, silence)) = target.filter(|(node, _)| *node != self.context.local())
                && probed.insert(node)
            {
                probes.push(async move {
                    self.measure_outage(node, silence)
                        .await
                        .into_iter()
                        .for_each(|outage| timers.learn(outage));
                    node
                });
            }
        }
    }

    /// Probes `node`, which has been silent for `silence`. Returns how long its link was down, if it was.
    async fn measure_outage(&self, node: NodeId, silence: Duration) -> Option<Duration> {
        let Context { transport, timers, .. } = &self.context;
        let begun = Instant::now();
        let usual = timers.round_trip(node) * 2 + ANSWER_SLACK;
        // No timeout would outlast a longer outage, so there is nothing to learn from it.
        let deadline = begun + (self.timeout * MAX_GROWTH).checked_sub(silence)?;
        let probe = Frame::new(wire::PROBE, wire::encode(&()));
        let answer = async {
            loop {
                match transport.request(node, Class::Heartbeat, probe.clone()).await {
                    Ok(answer) => return answer,
                    Err(_) => sleep(self.context.retry_pause()).await,
                }
            }
        };
        let uptime =
            Duration::from_millis(wire::decode(&timeout_at(deadline, answer).await.ok()?.head).ok()?);
        let outage = silence + begun.elapsed();
        // A node that answers at once was silent for another reason, for example because it had lost its quorum.
        let was_cut_off = begun.elapsed() > usual && outage >= self.timeout / 2;
        // The margin allows for `silence` being an estimate.
        let was_stopped = uptime.min(self.tick()) < outage + self.timeout;
        (was_cut_off && !was_stopped).then_some(outage)
    }

    /// Answers a probe with this store's [`Uptime`] in milliseconds.
    pub(super) fn on_probe(&self) -> Frame {
        wire::response(&(self.tick().as_millis() as u64))
    }
}

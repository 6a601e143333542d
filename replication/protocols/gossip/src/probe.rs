//! Probes peers, to detect failures and to find out whether [anti-entropy](super::anti_entropy) is needed.
//!
//! An idle node pings one peer per interval, so its traffic does not depend on the size of the cluster. It
//! alternates between a random peer and the live node with the next higher id. Probing the next id ensures
//! that every node is probed regularly, which bounds the time until a crash is noticed. If the target does
//! not answer, the node asks other peers to ping it (an indirect probe). If they fail too, it suspects the
//! target and notifies all peers; see [`super::detector`]. A crowded network causes false suspicions, and
//! broadcasts would crowd it further. There, only a suspicion of the aggregator is broadcast, and the regular probes
//! carry the others. Nor does a node with news probe extra peers there.
//!
//! Because of indirect probes, an aggregator counts as alive even if it reaches too few nodes directly to
//! complete a write. So an aggregator resigns while it cannot reach a majority directly, like Raft's
//! check-quorum. Likewise, a candidate first checks that it can reach a quorum, like Raft's pre-vote.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::RngExt;
use rand::seq::IndexedRandom;
use replication::NodeId;
use replication::net::wire;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use transport::{Class, Frame};

use super::core::{Core, MESSAGE_TIMEOUT, State};
use super::detector::{Health, Incarnations, Suspicions};
use super::messages::{Ack, Ping};
use super::{MAX_NODES, tag};

/// Number of peers that are asked to ping a node that did not answer a direct probe.
const HELPERS: usize = 3;

/// In a cluster with at most this many peers, a node probes each peer as soon as it connects. In a larger
/// cluster, it does so only for suspected peers.
const MAX_GREETED: usize = 16;

/// Whether to exchange state with a peer when a ping shows that the peer's state differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StateSync {
    IfDifferent,
    /// Do not start an exchange. Used when pinging many peers at once, because they would all send the same
    /// updates.
    Never,
}

/// Probes peers until the store closes.
pub(super) async fn run(core: Arc<Core>) {
    let mut next_probe = Instant::now();
    let mut successor_is_next = true;
    loop {
        let now = Instant::now();
        if now >= next_probe {
            core.context.timers.adapt_pace();
        }
        let interval = core.context.paced_heartbeat();
        core.update_health();

        if now >= next_probe {
            let (targets, jitter) = {
                let state = &mut *core.state();
                let had_news = state.news_at.is_some_and(|at| now < at + interval * 2);
                let count = if had_news && !core.is_crowded() { core.fan_out() } else { 1 };
                let mut targets = state.probe_targets(core.local, count, successor_is_next);
                targets.retain(|target| state.take_probe(*target, now, interval));
                (targets, state.rng.random_range(0.9..1.1))
            };
            targets.into_iter().for_each(|peer| core.probe(peer, StateSync::IfDifferent));
            core.fetch_missing();
            next_probe = now + interval.mul_f64(jitter);
            successor_is_next = !successor_is_next;
        }

        if core.state().take_broadcast(now, interval) {
            core.probe_all();
        }

        let change = core.state().suspicions.next_change(now);
        tokio::select! {
            biased;
            () = core.suspicions_changed.notified() => {}
            () = sleep_until(change.map_or(next_probe, |at| at.min(next_probe))) => {}
        }
    }
}

/// Tracks which peers are connected, and greets those that connect. Runs until the store closes.
pub(super) async fn watch_connections(core: Arc<Core>) {
    let mut connected = core.context.transport.connected();
    connected.mark_changed();
    while connected.changed().await.is_ok() {
        let now: BTreeSet<NodeId> = connected.borrow_and_update().iter().copied().collect();
        let (new, greeted) = {
            let mut state = core.state();
            let new = &now - &state.connected();
            for node in &new {
                // Track the node even if it is not a member, because it may be about to join.
                if state.peers.len() < MAX_NODES {
                    state.peers.entry(*node).or_default();
                }
            }
            for (node, peer) in &mut state.peers {
                peer.connected = now.contains(node);
                peer.seen |= peer.connected;
            }
            let is_small = state.peers.len() <= MAX_GREETED;
            let greeted = new.iter().copied().filter(|node| is_small || state.suspicions.is_suspected(*node));
            let greeted: Vec<NodeId> = greeted.collect();
            (new, greeted)
        };

        greeted.into_iter().for_each(|node| core.probe(node, StateSync::IfDifferent));
        core.announce_leadership(new);
        core.changes.notify();
    }
}

/// Resigns while this node is the aggregator and cannot reach a majority. Runs until the store closes.
pub(super) async fn check_quorum(core: Arc<Core>) {
    loop {
        let began = Instant::now();
        let due = || {
            let state = core.state();
            let epoch = state.election.current().filter(|epoch| epoch.node == core.local)?;
            (state.election.has_resigned() || state.probe_failed_at >= Some(began)).then_some(epoch)
        };
        let epoch = core.changes.until(due).await;

        let has_quorum = core.reaches_quorum().await;
        {
            let state = &mut *core.state();
            if state.election.current() == Some(epoch)
                && state.suspicions.is_awake(Instant::now())
                && state.election.set_resigned(!has_quorum)
            {
                state.news_at = Some(Instant::now());
            }
        }
        if has_quorum {
            sleep(core.config.effective_timeout()).await;
        }
    }
}

impl State {
    /// Chooses up to `count` peers to probe. They are chosen at random, but if `with_successor` is set, one
    /// of them is the live peer with the next higher id. A peer that is considered dead is chosen only if it
    /// is still connected.
    fn probe_targets(&mut self, local: NodeId, count: usize, with_successor: bool) -> BTreeSet<NodeId> {
        let peers = self.peers.iter().filter(|(_, peer)| peer.connected || peer.lives());
        let peers: Vec<NodeId> = peers.map(|(node, _)| *node).collect();
        let ring = self.peers.range(local..).chain(&self.peers);
        let successor = ring.filter(|(_, peer)| with_successor && peer.lives()).map(|(node, _)| *node).next();
        let random = peers.sample(&mut self.rng, count - usize::from(successor.is_some()));
        random.copied().chain(successor).collect()
    }

    /// Returns whether a regular probe of `target` may start. Peers that take more than two intervals to answer
    /// are probed about one at a time, so that probes do not pile up on a bad link.
    fn take_probe(&mut self, target: NodeId, now: Instant, interval: Duration) -> bool {
        let slowest = self.suspicions.slowest_answer_of(target);
        if slowest <= interval * 2 {
            return true;
        }
        let due = now >= self.slow_probe_due;
        if due {
            self.slow_probe_due = now + slowest;
        }
        due
    }

    /// Returns whether to broadcast a suspicion or refutation now. That happens at most once per interval,
    /// and not before the slowest peer can have answered the previous broadcast.
    fn take_broadcast(&mut self, now: Instant, interval: Duration) -> bool {
        let pause = interval.max(self.suspicions.slowest_answer());
        let due = self.must_broadcast && self.broadcast_at.is_none_or(|at| now >= at + pause);
        if due {
            self.must_broadcast = false;
            self.broadcast_at = Some(now);
        }
        due
    }

    fn is_led_by(&self, node: NodeId) -> bool {
        self.election.current().is_some_and(|epoch| epoch.node == node)
    }

    fn has_answered(&self, peer: NodeId, since: Instant) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.answered_at >= Some(since))
    }

    /// Chooses the peers that are asked to ping `target` on this node's behalf. They are picked at random
    /// among those that did not miss their last probe.
    fn helpers(&mut self, target: NodeId) -> Vec<NodeId> {
        let helpers = self.peers.iter().filter(|(node, peer)| **node != target && peer.is_direct());
        let helpers: Vec<NodeId> = helpers.map(|(node, _)| *node).collect();
        helpers.sample(&mut self.rng, HELPERS).copied().collect()
    }
}

impl Core {
    /// Probes `peer` in the background.
    pub(super) fn probe(self: &Arc<Self>, peer: NodeId, exchange: StateSync) {
        if self.may_probe() {
            self.spawn(self.clone().run_probe(peer, exchange));
        }
    }

    fn is_crowded(&self) -> bool {
        self.context.timers.stretch() > 1.0
    }

    fn probe_all(self: &Arc<Self>) {
        let peers = {
            let state = self.state();
            &state.live(self.local) | &state.connected()
        };
        for peer in peers.into_iter().filter(|peer| *peer != self.local) {
            self.probe(peer, StateSync::Never);
        }
    }

    /// Whether a quorum of the members, including this node, answers within the detection timeout.
    pub(super) async fn reaches_quorum(self: &Arc<Self>) -> bool {
        let began = Instant::now();
        self.probe_all();
        let answered = || {
            let state = self.state();
            let reached = |node: &&NodeId| **node == self.local || state.has_answered(**node, began);
            let reached = state.members.nodes().iter().filter(reached).count();
            (reached >= state.election.quorum()).then_some(())
        };
        let limit = self.state().suspicions.timeout();
        self.context.timers.reply(limit, self.answers.until(answered)).await.is_ok()
    }

    async fn run_probe(self: Arc<Self>, peer: NodeId, exchange: StateSync) {
        let began = Instant::now();
        let round_trip = self.context.timers.round_trip(peer);
        let (step, limit, was_suspected) = {
            let suspicions = &self.state().suspicions;
            let step = suspicions.probe_timeout(peer, round_trip);
            (step, step * 2 + suspicions.max_probe_timeout(), suspicions.is_suspected(peer))
        };

        let unanswered = async {
            sleep(step).await;
            let helpers = {
                let mut state = self.state();
                if was_suspected || state.has_answered(peer, began) {
                    return;
                }
                state.probe_failed_at = Some(Instant::now());
                state.peers.entry(peer).and_modify(|peer| peer.missed_probe = true);
                state.helpers(peer)
            };
            self.changes.notify();

            // If a suspicion has arisen meanwhile, the helpers probe the peer anyway.
            if self.state().suspicions.is_suspected(peer) {
                return;
            }
            if timeout(step, self.probe_through(helpers, peer)).await.is_err() {
                self.suspect(peer, began);
            }
        };

        // Keep the ping open well beyond its timeout, because a late answer still shows that the peer is alive,
        // and how slow it is.
        let direct = async {
            let answered = timeout(limit, self.ping(peer, exchange)).await == Ok(true);
            if answered {
                self.state().suspicions.record_answer(peer, began.elapsed(), step);
            }
            answered
        };

        let mut direct = pin!(direct);
        let mut unanswered = pin!(unanswered);
        tokio::select! {
            biased;
            // Treat a refused or undeliverable ping like a lost one, so that only the timeout leads to a
            // suspicion.
            answered = &mut direct => {
                if !answered {
                    unanswered.await;
                }
            }
            () = &mut unanswered => {
                direct.await;
            }
        }
    }

    /// Returns once one of `helpers` has reached `target`.
    async fn probe_through(&self, helpers: Vec<NodeId>, target: NodeId) {
        let frame = Frame::new(tag::PING_FOR, wire::encode(&target));
        let request = |helper| self.context.transport.request(helper, Class::Heartbeat, frame.clone());
        let mut requests: FuturesUnordered<_> = helpers.into_iter().map(request).collect();
        while let Some(response) = requests.next().await {
            if response.is_ok_and(|response| wire::decode(&response.head).unwrap_or(false)) {
                return;
            }
        }
        std::future::pending().await
    }

    fn suspect(&self, peer: NodeId, probed_at: Instant) {
        let state = &mut *self.state();
        let now = Instant::now();
        if state.suspicions.is_awake(now)
            && !state.has_answered(peer, probed_at)
            && state.suspicions.suspect(peer, now)
        {
            tracing::debug!(node = %self.local, %peer, waited = ?now - probed_at, "suspected");
            state.must_broadcast |= state.is_led_by(peer) || !self.is_crowded();
            state.suspicions_changed_at = Some(now);
            self.suspicions_changed.notify_one();
        }
    }

    /// Pings `peer`, and exchanges tables of suspicions with it if they differ. Returns whether the peer
    /// answered.
    async fn ping(self: &Arc<Self>, peer: NodeId, exchange: StateSync) -> bool {
        let is_recent = |state: &State| {
            state.suspicions_changed_at.is_some_and(|at| at.elapsed() < state.suspicions.timeout())
        };
        let with_table = is_recent(&self.state());
        let Some(ack) = self.send_ping(peer, with_table).await else { return false };
        if let Some(theirs) = ack.state
            && let StateSync::IfDifferent = exchange
        {
            self.reconcile(peer, theirs);
        }
        let theirs = ack.incarnations.as_deref().map(Suspicions::fingerprint_of);
        if theirs.is_some_and(|theirs| theirs != self.state().suspicions.fingerprint()) {
            self.send_ping(peer, true).await;
        }
        true
    }

    async fn send_ping(self: &Arc<Self>, peer: NodeId, with_table: bool) -> Option<Ack> {
        let ping = {
            let mut state = self.state();
            let incarnations = if with_table { state.suspicions.table() } else { Vec::new() };
            Ping { state: state.fingerprint(), suspicions: state.suspicions.fingerprint(), incarnations }
        };
        let frame = Frame::new(tag::PING, wire::encode(&ping));
        let response = self.context.timers.send_timed(peer, Class::Heartbeat, frame).await.ok()?;
        let ack: Ack = wire::decode(&response.head).ok()?;
        if let Some(peer) = self.state().peers.get_mut(&peer) {
            peer.answered_at = Some(Instant::now());
            peer.missed_probe = false;
        }
        // Only the aggregator may notice that its link is crowded, but it is the others who would replace it.
        let announced = Duration::from_millis(ack.interval_ms);
        if self.state().is_led_by(peer) && announced > self.context.paced_heartbeat() {
            self.context.timers.follow_pace(announced);
        }
        if let Some(incarnations) = &ack.incarnations {
            self.merge(incarnations);
        }
        self.answers.notify();
        Some(ack)
    }

    fn merge(self: &Arc<Self>, incarnations: &Incarnations) {
        let merged = {
            let state = &mut *self.state();
            let now = Instant::now();
            let mut merged = state.suspicions.merge(incarnations, now);
            if merged.changed {
                state.suspicions_changed_at = Some(now);
                state.news_at = Some(now);
                // Peers ping a node as soon as they suspect it, and get the refutation in the answer. Only the
                // aggregator cannot wait for gossip to reach those whose ping was lost.
                state.must_broadcast |= merged.refuted && state.election.is_aggregator();
                self.suspicions_changed.notify_one();
            }
            merged.suspected.retain(|peer| state.is_led_by(*peer) || !self.is_crowded());
            merged
        };
        // Probe the newly suspected peers. A peer that is alive refutes the suspicion in its answer.
        merged.suspected.into_iter().for_each(|peer| self.probe(peer, StateSync::Never));
    }

    pub(super) fn on_ping(self: &Arc<Self>, ping: &Ping) -> Ack {
        self.merge(&ping.incarnations);
        let mut state = self.state();
        let fingerprint = state.fingerprint();
        let suspicions = &state.suspicions;
        Ack {
            state: (ping.state != fingerprint).then_some(fingerprint),
            incarnations: (ping.suspicions != suspicions.fingerprint()).then(|| suspicions.table()),
            interval_ms: self.context.paced_heartbeat().as_millis() as u64,
        }
    }

    /// Pings `target` for another node. Returns whether it answered.
    pub(super) async fn on_ping_for(self: &Arc<Self>, target: NodeId) -> bool {
        timeout(MESSAGE_TIMEOUT, self.ping(target, StateSync::Never)).await.unwrap_or(false)
    }

    /// Updates each peer's health from the failure detector, and wakes the waiting tasks if any has changed.
    fn update_health(&self) {
        let leader = self.aggregator.borrow().map(|epoch| epoch.node);
        let scale = self.context.timers.election_scale(self.config.effective_timeout(), leader);
        let mut changed = false;
        {
            let state = &mut *self.state();
            let now = Instant::now();
            state.election.set_interval(self.config.interval().mul_f64(scale));
            state.suspicions.set_timeout(self.config.effective_timeout().mul_f64(scale));
            state.suspicions.is_awake(now);

            for (node, peer) in &mut state.peers {
                // A node's profile can arrive before the news that it is a member.
                if !peer.seen && state.profiles.contains_key(node) {
                    peer.seen = true;
                    changed = true;
                }
                let health = state.suspicions.health(*node, now);
                // The aggregator notices an outage of its own link as the silence of its peers.
                if (leader == Some(*node) || leader == Some(self.local))
                    && peer.health == Health::Alive
                    && health != Health::Alive
                {
                    self.context.timers.suspect(*node, state.suspicions.timeout());
                }
                changed |= std::mem::replace(&mut peer.health, health) != health;
            }
        }

        if changed {
            self.report_suspicion();
            self.changes.notify();
        }
    }
}

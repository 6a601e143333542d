//! Chooses the leader and the voters of a running cluster, in the same way for every protocol.
//!
//! ```text
//!   voters   decides when a voter is dead
//!   change   checks that a change of the voters makes the cluster depend on no further node
//!   links    decides which nodes are slow, and whether the leader or a voter gives way
//!   survey   measures the links
//! ```
//!
//! The [`Pilot`] carries the decisions out, one at a time. The protocol makes each change safe by its own rules, so a
//! wrong measurement cannot lose a checkpoint.

mod change;
mod links;
pub(crate) mod survey;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use support::{Epoch, NodeId};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep};
use transport::{Frame, Refusal};

pub use self::change::VoterChange;
use self::links::{
    Change, Group, MIN_BYTES_PER_CHECK, Ranking, SLOW_RATIO, SLOW_WRITE, SURVEY_PAUSE, SlowVoters,
};
use self::survey::{LinkRequest, Report};
use self::voters::{Presence, Timeouts, VoterMonitor};
use crate::config::{DEMOTION_GRACE_NS, Description};
use crate::error::StoreError;
use crate::event::StoreEvent;
use crate::net::wire;
use crate::protocol::members::{self, Answer, Progress, Request};
use crate::protocol::{Context, Protocol};

/// How often per grace period the leader looks for dead voters, and a node checks whether it was demoted.
const CHECKS_PER_GRACE: u32 = 10;
/// The longest pause between two of those checks, unless heartbeats are rarer.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Before a replacement, an outage of this many round trips is expected even if none has been seen yet. Mobile
/// links with round trips of 70 ms fall silent for 6 s.
const ROUND_TRIPS_PER_OUTAGE: u32 = 100;
/// How long a demoted node must have been back before its vote may raise the quorum, unless the grace period is
/// shorter. Consul's `server_stabilization_time` has the same default.
const STABILIZATION: Duration = Duration::from_secs(10);

/// For how long a node is not chosen for its link, after it has stepped down or this node has asked it to lead.
const HOLD_DOWN: Duration = Duration::from_secs(600);
/// How long a ranking with slow nodes is used before their links are measured again.
const RANKING_LIFETIME: Duration = Duration::from_secs(600);
/// An epoch that begins within this time of an [appointment](LinkRequest::Appoint) is taken to result from it.
const APPOINTMENT_LIFETIME: Duration = Duration::from_secs(30);
/// The factor by which each large write lowers the time of the slowest one, so that an outage is forgotten.
const SLOWEST_WRITE_DECAY: f64 = 0.9;

/// Makes one node's changes of leader and voters: its own, and those that peers or the application request.
pub(super) struct Pilot {
    protocol: Arc<dyn Protocol>,
    description: &'static Description,
    context: Context,
    /// Held during a step of a membership change.
    changing: Mutex<()>,
    /// Held during a leadership transfer.
    transferring: Mutex<()>,
    state: parking_lot::Mutex<State>,
    /// Notified when a large or slow write ends, and when the application announces writes.
    writes_changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The size of the checkpoints that the application has announced.
    expected_bytes: u64,
    /// The bytes of the slow writes since the last check of the links.
    slow_bytes: u64,
    /// The size of the last large write, which may have no record yet.
    written_bytes: u64,
    /// The time per byte of the slowest recent large write.
    slowest_s_per_byte: Option<f64>,
    /// Whether a write was far slower than the recent ones, since the last check began.
    has_slowed_down: bool,
    large_writes_in_flight: u32,
    is_unfit: bool,
    appointed_at: Option<Instant>,
    /// When the [`HOLD_DOWN`] of each node began.
    held_down: BTreeMap<NodeId, Instant>,
    /// On the leader, the dead voter that has been silent longest.
    dead_voter: Option<NodeId>,
    /// The demoted nodes that have asked this node for their votes.
    returned: BTreeMap<NodeId, Presence>,
}

impl State {
    fn record_large_write(&mut self, bytes: u64, took: Duration) {
        let s_per_byte = took.as_secs_f64() / bytes as f64;
        let is_far_slower = self.slowest_s_per_byte.is_some_and(|slowest| s_per_byte > SLOW_RATIO * slowest);
        let remembered = self.slowest_s_per_byte.unwrap_or(0.0) * SLOWEST_WRITE_DECAY;
        self.slowest_s_per_byte = Some(remembered.max(s_per_byte));

        self.has_slowed_down |= is_far_slower && took >= SLOW_WRITE;
        self.written_bytes = bytes;
        self.large_writes_in_flight -= 1;
    }
}

/// Times a write on the leader until it is dropped.
pub(crate) struct TimedWrite<'a> {
    pilot: &'a Pilot,
    bytes: u64,
    begun: Instant,
}

impl Drop for TimedWrite<'_> {
    fn drop(&mut self) {
        let is_large = self.bytes >= MIN_BYTES_PER_CHECK;
        let is_slow = self.begun.elapsed() >= SLOW_WRITE;
        if is_large || is_slow {
            let mut state = self.pilot.state();
            if is_large {
                state.record_large_write(self.bytes, self.begun.elapsed());
            }
            state.slow_bytes += if is_slow { self.bytes } else { 0 };
            self.pilot.writes_changed.notify_waiters();
        }
    }
}

impl Pilot {
    pub(super) fn new(
        protocol: Arc<dyn Protocol>,
        description: &'static Description,
        context: Context,
    ) -> Self {
        Self {
            protocol,
            description,
            context,
            changing: Mutex::default(),
            transferring: Mutex::default(),
            state: parking_lot::Mutex::default(),
            writes_changed: Notify::new(),
        }
    }

    /// Starts the tasks that run until the store closes.
    ///
    /// A store that `supports_autopilot` gives votes back even while the autopilot is off, because nodes may have
    /// been demoted under earlier settings.
    pub(super) fn spawn_tasks(self: &Arc<Self>, supports_autopilot: bool) {
        let context = &self.context;
        if context.joins || supports_autopilot {
            context.spawn(self.clone().request_vote(supports_autopilot));
        }
        if supports_autopilot {
            context.spawn(self.clone().watch_voters());
        }
        if self.measures_links() {
            context.spawn(self.clone().avoid_slow_links());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn current(&self) -> Option<Epoch> {
        *self.protocol.leader().borrow()
    }

    /// Returns the current epoch, provided that this node leads it.
    pub(super) fn own_epoch(&self) -> Result<Epoch, StoreError> {
        let current = self.current();
        current
            .filter(|epoch| epoch.node == self.context.local())
            .ok_or(StoreError::NotAggregator { current })
    }

    /// Waits until this node leads. Returns `None` once the protocol has stopped.
    async fn await_own_epoch(&self) -> Option<Epoch> {
        let is_own = |epoch: &Option<Epoch>| epoch.is_some_and(|epoch| epoch.node == self.context.local());
        *self.protocol.leader().wait_for(is_own).await.ok()?
    }

    /// Transfers leadership for the application, whose decision the links must not undo.
    pub(super) async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        self.own_epoch()?;
        self.hold_down(self.context.local());

        // An unfit leader names a successor only to get rid of its role.
        if let Some(to) = to.filter(|_| self.measures_links() && !self.state().is_unfit) {
            let context = self.context.clone();
            self.context.spawn(async move {
                survey::ask::<()>(&context, to, LinkRequest::Appoint).await;
            });
        }
        self.transfer_leadership(to).await
    }

    /// Transfers leadership, if this node still leads after any transfer that is under way. Two transfers at once
    /// could name different successors, who would split the vote.
    pub(super) async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let _transferring = self.transferring.lock().await;
        self.protocol.transfer_leadership(self.own_epoch()?, to).await
    }

    /// Performs the next step of the request of `node`, if this node leads.
    pub(super) async fn step(&self, node: NodeId, request: Request) -> Answer {
        let Ok(epoch) = self.own_epoch() else { return Answer::Elsewhere(self.current()) };
        let is_stable = matches!(request, Request::Promote(_)) && self.record_presence(node);

        // One change at a time. A node that is turned away repeats its request.
        let Ok(_changing) = self.changing.try_lock() else { return Answer::UnderWay };
        match request {
            Request::Promote(progress) => return self.promote(epoch, node, progress, is_stable).await,
            Request::Join { .. } => self.context.set_removed(node, false),
            _ => {}
        }
        self.protocol.change_members(epoch, node, request).await
    }

    /// Records that the demoted `node` asks for its vote. Returns whether it has done so for the [`STABILIZATION`].
    fn record_presence(&self, node: NodeId) -> bool {
        let now = Instant::now();
        let max_gap = self.check_interval() + self.context.unresponsive_after();
        let present_for =
            self.state().returned.entry(node).or_insert(Presence::new(now)).record(max_gap, now);
        present_for >= STABILIZATION.min(self.dead_after())
    }

    /// Performs the next step of giving `node` its vote back. If one more voter would be unsafe, the node takes the
    /// vote of a dead one.
    async fn promote(&self, epoch: Epoch, node: NodeId, progress: Progress, is_stable: bool) -> Answer {
        if self.context.was_removed(node) {
            return Answer::Rejected(format!("node {node} was removed from the cluster"));
        }
        if !self.group(BTreeSet::new()).may_promote(node, &self.context.slow_nodes()) {
            return Answer::UnderWay;
        }

        let voters = self.protocol.status().voters;
        let raises_quorum = self.protocol.quorum_of(voters.len() + 1) > self.protocol.quorum_of(voters.len());
        let dead_voter = self.state().dead_voter;
        let request = if voters.contains(&node) || !raises_quorum {
            Request::Promote(progress)
        } else if !is_stable {
            return Answer::UnderWay;
        } else if self.is_safe(Some(node), None).await {
            Request::Promote(progress)
        } else if let Some(voter) = dead_voter
            && self.is_safe(Some(node), Some(voter)).await
        {
            Request::Swap { voter, progress }
        } else {
            return Answer::UnderWay;
        };
        self.protocol.change_members(epoch, node, request).await
    }

    async fn is_safe(&self, added: Option<NodeId>, removed: Option<NodeId>) -> bool {
        let status = self.protocol.status();
        let change = VoterChange { voters: status.voters.into_iter().collect(), added, removed };
        change.is_safe(&self.context, &status.last_contact, |voters| self.protocol.quorum_of(voters)).await
    }

    fn grace(&self) -> Option<Duration> {
        self.context.config.autopilot.map(|autopilot| Duration::from_nanos(autopilot.voter_grace_ns))
    }

    /// Returns the pause between two checks of the autopilot.
    fn check_interval(&self) -> Duration {
        let interval = self.grace().map_or(MAX_CHECK_INTERVAL, |grace| grace / CHECKS_PER_GRACE);
        interval.min(MAX_CHECK_INTERVAL).max(self.context.retry_pause())
    }

    /// Asks the leader for a vote whenever this node lacks one: at first to join, and later after a demotion.
    async fn request_vote(self: Arc<Self>, supports_autopilot: bool) {
        let context = &self.context;
        let mut has_joined = !self.context.joins;
        loop {
            let may_be_demoted = has_joined && supports_autopilot;
            let request = match self.protocol.join_request().await {
                None => {
                    has_joined = true;
                    None
                }
                Some(_) if context.is_leaving() => None,
                Some(request) if may_be_demoted => {
                    self.current().and(request.progress()).map(Request::Promote)
                }
                request => request,
            };

            if let Some(request) = request
                && let Answer::Rejected(reason) =
                    members::ask(&*context.transport, self.current(), request).await
            {
                return tracing::error!(reason, "the cluster rejects this node");
            }

            sleep(if may_be_demoted { self.check_interval() } else { context.retry_pause() }).await;
        }
    }

    /// Looks for dead voters whenever this node leads, and demotes them if the settings allow it.
    async fn watch_voters(self: Arc<Self>) {
        while let Some(epoch) = self.await_own_epoch().await {
            let mut monitor = VoterMonitor::new(self.context.local(), Instant::now());
            while self.current() == Some(epoch) {
                let pause = self.demote_one(epoch, &mut monitor).await;
                sleep(pause).await;
            }
            self.state().dead_voter = None;
        }
    }

    /// Performs the next step of demoting a dead voter, if there is one. Returns the time until the next check.
    async fn demote_one(&self, epoch: Epoch, monitor: &mut VoterMonitor) -> Duration {
        let context = &self.context;
        let unresponsive = context.unresponsive_after();
        let dead = self.dead_after();
        let status = self.protocol.status();
        let voter = monitor.dead_voter(&status, Timeouts { unresponsive, dead }, Instant::now());
        self.state().dead_voter = voter;

        let may_demote = context.config.autopilot.is_some_and(|autopilot| {
            status.voters.len() > autopilot.min_voters as usize || self.description.replaces_voters
        });
        let Some(voter) = voter.filter(|_| may_demote) else { return self.check_interval() };

        // Queue for the lock, so that the repeated requests of other nodes cannot starve this change.
        let _changing = self.changing.lock().await;
        match self.protocol.change_members(epoch, voter, Request::Demote).await {
            // An attempt may contact every voter, so do not repeat a refused one soon.
            Answer::TooFew { .. } | Answer::Rejected(_) => dead,
            _ => context.retry_pause(),
        }
    }

    /// Returns [`Timeouts::dead`].
    fn dead_after(&self) -> Duration {
        let grace = self.grace().unwrap_or_default().max(self.context.unresponsive_after());
        if !self.description.replaces_voters {
            return grace;
        }

        // The short grace period of a replacement would not outlast the outages of a mobile link.
        let timers = &self.context.timers;
        let outage = timers.learned_timeout().max(timers.median_round_trip() * ROUND_TRIPS_PER_OUTAGE);
        grace.max(outage.min(Duration::from_nanos(DEMOTION_GRACE_NS)))
    }
}

/// The choice by links.
impl Pilot {
    fn measures_links(&self) -> bool {
        self.description.elects && !self.description.is_external && !self.context.config.ignore_links
    }

    pub(super) fn expect_writes(&self, bytes: u64) {
        self.state().expected_bytes = bytes;
        self.writes_changed.notify_waiters();
    }

    pub(super) fn set_fit(&self, is_fit: bool) {
        self.state().is_unfit = !is_fit;
    }

    pub(super) fn time_write(&self, bytes: u64) -> TimedWrite<'_> {
        if bytes >= MIN_BYTES_PER_CHECK {
            self.state().large_writes_in_flight += 1;
        }
        TimedWrite { pilot: self, bytes, begun: Instant::now() }
    }

    fn hold_down(&self, node: NodeId) {
        self.state().held_down.insert(node, Instant::now());
    }

    fn is_held_down(&self, node: NodeId) -> bool {
        self.state().held_down.get(&node).is_some_and(|since| since.elapsed() < HOLD_DOWN)
    }

    fn is_fit(&self) -> bool {
        let context = &self.context;
        let has_disk_trouble = context.supervisor.disk().trouble.is_some();
        let is_unfit = self.state().is_unfit;
        !(is_unfit || has_disk_trouble || context.is_leaving() || self.is_held_down(context.local()))
    }

    pub(super) async fn answer(&self, from: NodeId, request: LinkRequest) -> Result<Frame, Refusal> {
        match request {
            LinkRequest::Report => Ok(wire::response(&Report::new(&self.context, self.is_fit()))),
            LinkRequest::Measure { peer, bytes } => {
                if self.current().is_none_or(|epoch| epoch.node != from) {
                    return Err(Refusal("only the leader has links measured".into()));
                }
                Ok(wire::response(&survey::measure(&self.context, peer, bytes).await))
            }
            LinkRequest::Ping => match self.context.supervisor.disk().trouble {
                Some(_) => Err(Refusal("the disk cannot store checkpoints".into())),
                None => Ok(wire::response(&())),
            },
            // The transfer may overtake this request, so its sender need not be the leader any more.
            LinkRequest::Appoint => {
                self.state().appointed_at = Some(Instant::now());
                Ok(wire::response(&()))
            }
        }
    }

    /// Returns this leader's view of its cluster, given the nodes that report that they are `fit`.
    fn group(&self, mut fit: BTreeSet<NodeId>) -> Group {
        fit.retain(|node| !self.is_held_down(*node) && !self.context.was_removed(*node));

        let leader = self.context.local();
        let status = self.protocol.status();
        let timeout = self.dead_after();
        let is_live =
            |voter: &NodeId| status.last_contact.get(voter).is_some_and(|at| at.elapsed() <= timeout);
        let live_voters = status.voters.iter().copied().filter(is_live).chain([leader]).collect();

        let slow_voters = match self.context.config.autopilot {
            None => SlowVoters::Stay,
            Some(_) if self.description.replaces_voters => SlowVoters::AreReplaced,
            Some(autopilot) => SlowVoters::AreDemoted { min_voters: autopilot.min_voters as usize },
        };
        let is_byzantine_tolerant = self.description.is_byzantine_tolerant;
        Group { leader, candidates: status.candidates, live_voters, fit, slow_voters, is_byzantine_tolerant }
    }

    /// Returns the size of the largest checkpoint that is retained, announced or being written.
    fn checkpoint_bytes(&self) -> u64 {
        let expected = self.state().expected_bytes;
        let written = self.state().written_bytes;
        self.protocol
            .records()
            .iter()
            .map(|record| record.content_bytes())
            .fold(expected.max(written), u64::max)
    }

    /// Moves leadership and votes away from slow nodes whenever this node leads.
    async fn avoid_slow_links(self: Arc<Self>) {
        while let Some(epoch) = self.await_own_epoch().await {
            let mut epochs = self.protocol.leader();
            tokio::select! {
                biased;
                has_stopped = async { epochs.wait_for(|now| *now != Some(epoch)).await.is_err() } => {
                    if has_stopped {
                        return;
                    }
                }
                () = Box::pin(self.watch_links(epoch)) => {}
            }
            self.context.transfers.set_slow_nodes(BTreeSet::new());
        }
    }

    /// Checks the links whenever that is due, and acts on the results. Runs until the future is dropped.
    async fn watch_links(&self, epoch: Epoch) {
        // Let the failover finish first.
        sleep(SURVEY_PAUSE).await;
        let appointed_at = self.state().appointed_at.take();
        if appointed_at.is_some_and(|at| at.elapsed() < APPOINTMENT_LIFETIME) {
            return std::future::pending().await;
        }
        if self.checkpoint_bytes() < MIN_BYTES_PER_CHECK {
            self.until(|state| state.slow_bytes.max(state.expected_bytes) >= MIN_BYTES_PER_CHECK).await;
        }

        let mut rng = self.context.rng();
        let mut unchanged_checks = 0;
        loop {
            // From the third check on, checks are rare enough for large probes.
            let has_slowed_down = std::mem::take(&mut self.state().has_slowed_down);
            let is_thorough = has_slowed_down || unchanged_checks >= 2;
            let bytes = self.checkpoint_bytes();
            let ranking =
                survey::rank(&self.context, bytes, is_thorough, |fit| self.group(fit), &mut rng).await;
            self.state().slow_bytes = 0;
            if ranking.slow == self.context.slow_nodes() {
                unchanged_checks += 1;
            } else {
                unchanged_checks = 0;
                self.context.transfers.set_slow_nodes(ranking.slow.clone());
                self.context
                    .observer
                    .observe(StoreEvent::SlowLinks { nodes: ranking.slow.iter().copied().collect() });
            }

            let due_bytes = links::bytes_until_check(bytes, unchanged_checks);
            if ranking.slow.is_empty() {
                self.until(|state| state.has_slowed_down || state.slow_bytes >= due_bytes).await;
            } else {
                self.act_on(epoch, &ranking, due_bytes).await;
            }
        }
    }

    async fn until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.writes_changed.notified();
            if condition(&self.state()) {
                return;
            }
            changed.await;
        }
    }

    /// Makes the changes that `ranking` calls for, also after later failures, until it expires or `due_bytes`
    /// have been written slowly in spite of it.
    async fn act_on(&self, epoch: Epoch, ranking: &Ranking, due_bytes: u64) {
        let expires = Instant::now() + RANKING_LIFETIME;
        while Instant::now() < expires && self.state().slow_bytes < due_bytes {
            let pause = match self.next_change(ranking).await {
                Some(Change::Transfer(to)) => {
                    self.give_way(epoch, to).await;
                    SURVEY_PAUSE
                }
                Some(Change::Demote(voter)) => {
                    let _changing = self.changing.lock().await;
                    // A protocol that replaces the voter checks the change itself, once it has chosen a spare.
                    if self.description.replaces_voters || self.is_safe(None, Some(voter)).await {
                        self.protocol.change_members(epoch, voter, Request::Demote).await;
                    }
                    self.context.unresponsive_after()
                }
                None => SURVEY_PAUSE,
            };
            sleep(pause).await;
        }
    }

    /// Returns the change to make now. Asks the peers whether they are fit only if there may be one.
    async fn next_change(&self, ranking: &Ranking) -> Option<Change> {
        let planned = self.group(ranking.fast.iter().copied().collect()).next_change(ranking)?;

        // A transfer would abort the write. Wait only for one, because there may always be a next one.
        let write_ended = self.writes_changed.notified();
        let is_writing = self.state().large_writes_in_flight > 0;
        if is_writing && matches!(planned, Change::Transfer(_)) {
            write_ended.await;
        }

        self.group(survey::fit_nodes(&self.context).await).next_change(ranking)
    }

    /// Transfers leadership to the faster node `to`.
    async fn give_way(&self, epoch: Epoch, to: NodeId) {
        // Do this first, because the end of the epoch cancels this future, even if the transfer has failed.
        self.hold_down(self.context.local());
        self.hold_down(to);

        let observer = &self.context.observer;
        observer.observe(StoreEvent::TransferringLeadership { epoch, to });
        if let Err(error) = self.transfer_leadership(Some(to)).await {
            observer.observe(StoreEvent::LeadershipTransferFailed { epoch, to, reason: error.to_string() });
        }
    }
}

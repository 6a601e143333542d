//! Decides when this node starts an election: the election timer, and the task that acts on it.
//!
//! openraft's own election timer is disabled, because it cannot express most timeout ranges: given `min` and
//! `max`, it fires between `max + min` and `2 * max` after the last contact. This module triggers elections
//! instead. openraft still handles votes, terms and log comparison.
//!
//! When the liveness connection reports that the leader has crashed, a voter does not wait for the election
//! timeout. It releases its lease (the period in which it refuses to vote because it recently heard from the
//! leader), and starts an election after a short delay that differs per voter. A candidate wins only if a
//! majority has released its leases, so one broken liveness connection cannot depose a healthy leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use replication::config::ElectionTimeout;
use replication::event::{Observer, StoreEvent, publish_epoch};
use replication::net::Timers;
use replication::{Epoch, NodeId};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use transport::Transport;
use transport::liveness::{self, ELECTION_ATTEMPTS, Follower};

use super::group::{GroupView, current_epoch};
use super::lease::Lease;
use super::machine::RaftCore;

/// The election timer. After every contact with the leader, it draws a new random timeout from the configured
/// range.
#[derive(Debug)]
pub(crate) struct Deadline {
    election_timeout: ElectionTimeout,
    rng: ChaCha8Rng,
    at: Instant,
    /// The timeout sampled at the last reset.
    drawn: Duration,
    /// Time of the last reset.
    since: Instant,
}

impl Deadline {
    pub(crate) fn new(election_timeout: ElectionTimeout, rng: ChaCha8Rng, now: Instant) -> Self {
        let mut deadline = Self { election_timeout, rng, at: now, drawn: Duration::ZERO, since: now };
        deadline.reset(now);
        deadline
    }

    /// Restarts the timeout after a contact with the leader or the start of an election.
    pub(crate) fn reset(&mut self, now: Instant) {
        let ElectionTimeout { from_ms, to_ms } = self.election_timeout;
        let draw_us = self.rng.random_range(from_ms * 1000..to_ms * 1000);
        self.drawn = Duration::from_micros(draw_us);
        self.at = now + self.drawn;
        self.since = now;
    }

    /// Stretches the current timeout by `scale`, to allow for slow round trips. Returns whether the stretched
    /// timeout has expired.
    fn expires_with(&mut self, scale: f64, now: Instant) -> bool {
        self.at = self.since + self.drawn.mul_f64(scale);
        self.at <= now
    }

    fn silence_ns(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// The parts of this node that the election task uses.
pub(crate) struct Voter {
    pub(crate) raft: RaftCore,
    pub(crate) group: GroupView,
    pub(crate) lease: Arc<Lease>,
    pub(crate) timers: Timers,
    pub(crate) transport: Arc<dyn Transport>,
    /// The term found on disk at startup. A leader of this or an earlier term may be gone, so it is reported
    /// as the aggregator only after it has contacted this node again.
    pub(crate) restored_term: u64,
    pub(crate) observer: Arc<dyn Observer>,
}

/// Publishes the current epoch on `aggregator` and triggers elections, until openraft stops. Signals
/// `changed` whenever the Raft state changes on the leader.
pub(crate) async fn run(
    voter: Voter,
    changed: Arc<Notify>,
    mut deadline: Deadline,
    aggregator: watch::Sender<Option<Epoch>>,
    mut liveness: Follower,
) {
    let Voter { raft, group, lease, timers, restored_term, observer, .. } = &voter;
    let _withdrawal = Withdrawal(&aggregator);
    let mut contact = lease.contact();
    let mut metrics = raft.server_metrics();
    let mut notices = group.subscribe();
    let mut was_eligible = false;
    let mut had_contact = false;
    let mut attempts: Option<Attempts> = None;

    loop {
        let notified_epoch = notices.borrow_and_update().as_ref().map(|notice| notice.epoch);
        let (leads, term, own) = {
            let metrics = metrics.borrow_and_update();
            let leads = metrics.current_leader == Some(metrics.id);
            let term = metrics.vote.leader_id.term;
            // Term 0 has only the leader that `adopt_first_entry` makes up.
            let leader = metrics.current_leader.filter(|_| term > 0);
            let own = leader.map(|node| Epoch { counter: term, node: NodeId(node) });
            (leads, term, own.filter(|epoch| had_contact || epoch.counter > *restored_term))
        };
        let votes = group.votes();
        let eligible = votes && !leads;
        let epoch = current_epoch(own, term, votes, notified_epoch);
        publish(&aggregator, epoch, observer.as_ref());
        if leads {
            changed.notify_one();
        }

        liveness.follow(aggregator.borrow().filter(|_| eligible));
        attempts = attempts.filter(|attempts| eligible && *aggregator.borrow() <= Some(attempts.epoch));
        // Restart the election timeout when this node becomes a voting follower: it does not run on a leader
        // or non-voter.
        if eligible && !was_eligible {
            deadline.reset(Instant::now());
        }
        was_eligible = eligible;

        let next_attempt = attempts.as_ref().and_then(Attempts::next);
        tokio::select! {
            biased;
            contacted = contact.changed() => {
                if contacted.is_err() { return }
                had_contact = true;
                deadline.reset(*contact.borrow_and_update());
                // After a reported crash, release the lease again: a delayed message from the crashed leader
                // has just renewed it.
                if attempts.is_some() && lease.release().await.is_err() { return }
            }
            changed = metrics.changed() => if changed.is_err() { return },
            // Ignore the result: the channel cannot close, because `group` owns its sender.
            _ = notices.changed() => {}
            ended = liveness.ended() => {
                let silence_ns = Some(deadline.silence_ns());
                let event = StoreEvent::Suspected { epoch: Some(ended), silence_ns, connection_closed: true };
                observer.observe(event);
                if lease.release().await.is_err() { return }
                attempts = Some(voter.attempts(ended));
            }
            () = tokio::time::sleep_until(next_attempt.unwrap_or(deadline.at)), if next_attempt.is_some() => {
                attempts = attempts.map(Attempts::advance);
                if lease.release().await.is_err() || raft.trigger().elect(true).await.is_err() { return }
                deadline.reset(Instant::now());
            }
            () = tokio::time::sleep_until(deadline.at), if eligible => {
                let shortest = Duration::from_millis(deadline.election_timeout.from_ms);
                let scale = timers.election_scale(shortest, epoch.map(|epoch| epoch.node));
                if !deadline.expires_with(scale, Instant::now()) { continue }
                if let Some(epoch) = epoch {
                    timers.suspect(epoch.node, lease.silence());
                }
                if lease.expire_after(shortest).await.is_err() { return }
                let silence_ns = Some(deadline.silence_ns());
                observer.observe(StoreEvent::Suspected { epoch, silence_ns, connection_closed: false });
                timers.adapt_pace();
                if raft.trigger().elect(true).await.is_err() { return }
                deadline.reset(Instant::now());
            }
        }
    }
}

/// Withdraws the published epoch when the election task ends, so that a stopped node does not claim to lead.
struct Withdrawal<'a>(&'a watch::Sender<Option<Epoch>>);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

/// After a leader crash, the voters start elections one after another, separated by a delay (the stagger). If
/// all have tried and none has won, the delay is multiplied by this factor. The initial delay covers only
/// network latency, so it can be too short to prevent split votes when disks or processors are slow.
const STAGGER_BACKOFF: u32 = 4;

/// The schedule of a voter's elections after its liveness connection to the leader closed. The voters take
/// turns to avoid split votes.
struct Attempts {
    /// The epoch whose leader seems to have crashed.
    epoch: Epoch,
    /// This voter's position in the order of turns.
    rank: u32,
    voters: u32,
    /// When the current pass starts. In one pass, each voter has one turn to start an election.
    pass_start: Instant,
    /// Time between two turns in the current pass.
    stagger: Duration,
    /// How many more elections this voter starts.
    remaining: u32,
}

impl Attempts {
    fn new(epoch: Epoch, rank: u32, voters: u32, stagger: Duration, now: Instant) -> Self {
        Self { epoch, rank, voters, pass_start: now, stagger, remaining: ELECTION_ATTEMPTS }
    }

    /// Returns the time of this voter's next election, if there is one.
    fn next(&self) -> Option<Instant> {
        (self.remaining > 0).then(|| self.pass_start + self.stagger * self.rank)
    }

    fn advance(self) -> Self {
        Self {
            pass_start: self.pass_start + self.stagger * self.voters,
            stagger: self.stagger * STAGGER_BACKOFF,
            remaining: self.remaining.saturating_sub(1),
            ..self
        }
    }
}

impl Voter {
    /// Schedules this voter's elections. The surviving voters take turns in ascending order of id.
    fn attempts(&self, epoch: Epoch) -> Attempts {
        let local = self.transport.local();
        let survivors: Vec<NodeId> =
            self.group.voters().into_iter().filter(|node| *node != epoch.node).collect();
        let rank = survivors.iter().position(|node| *node == local).unwrap_or(survivors.len());
        let stagger = liveness::stagger(self.transport.as_ref());
        Attempts::new(epoch, rank as u32, survivors.len() as u32, stagger, Instant::now())
    }
}

/// Publishes `epoch` if it has changed. An epoch older than the published one is ignored, because openraft's
/// metrics can lag behind.
fn publish(aggregator: &watch::Sender<Option<Epoch>>, epoch: Option<Epoch>, observer: &dyn Observer) {
    publish_epoch(aggregator, observer, epoch, |known| epoch.is_none() || epoch > known);
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn survivors_take_turns_and_back_off() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let epoch = Epoch { counter: 3, node: NodeId(1) };
        let mut times = Vec::new();
        for rank in 0..4 {
            let mut attempts = Attempts::new(epoch, rank, 4, ms(10), now);
            while let Some(at) = attempts.next() {
                times.push((at - now).as_millis());
                attempts = attempts.advance();
            }
        }
        times.sort_unstable();
        assert_eq!(times, [0, 10, 20, 30, 40, 80, 120, 160, 200, 360, 520, 680]);
    }

    #[test]
    fn election_timeouts_cover_the_configured_range() {
        let now = Instant::now();
        let election_timeout = ElectionTimeout { from_ms: 150, to_ms: 300 };
        let mut deadline = Deadline::new(election_timeout, ChaCha8Rng::seed_from_u64(1), now);
        let mut draws = Vec::new();
        for _ in 0..1000 {
            deadline.reset(now);
            draws.push((deadline.at - now).as_millis());
        }
        assert!(draws.iter().all(|draw| (150..300).contains(draw)));
        assert!(draws.iter().min() < Some(&155) && draws.iter().max() > Some(&294));
    }
}

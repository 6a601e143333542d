//! Decides whether this host can store checkpoints, and what it gives up if it cannot. This module does no
//! I/O.
//!
//! A host needs its disk and both planes. The store's watchdog checks the disk. The planes are checked by
//! comparing them: a port is blocked if peers answer on one plane but not on the other. If they answer on
//! neither, they are down or the network is partitioned, which elections and lease timeouts already handle.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use replication::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long a disk problem must last before the host gives up its leases. Leadership moves at once, because
/// that is cheap. A trainer that loses its lease loses its work since the last checkpoint.
const DISK_GRACE: Duration = Duration::from_secs(5);
/// For how many reply timeouts one plane must be silent before its port counts as blocked.
const SILENT_TIMEOUTS: u32 = 3;
/// How long a host must be free of problems before it takes leases or leadership from others again. A disk
/// that completes a write only now and then has a problem again within this time.
const HOLD_DOWN: Duration = Duration::from_secs(10);

/// A disk is slow if its flushes take at least this long, and [`SLOW_FACTOR`] times as long as those of other hosts.
const SLOW_FLUSH: Duration = Duration::from_millis(250);
const SLOW_FACTOR: u32 = 4;
/// How long a disk must be slow before its host passes leadership on.
const SLOW_GRACE: Duration = Duration::from_secs(10);
/// How long such a host is then not chosen as a faster leader. Its disk may be slow only under a leader's load.
const SLOW_HOLD_DOWN: Duration = Duration::from_secs(600);

/// Returns whether a disk whose flushes take `own` is slow, compared with one whose flushes take `other`.
pub(crate) fn is_slow_disk(own: Duration, other: Duration) -> bool {
    own >= SLOW_FLUSH && own / SLOW_FACTOR >= other
}

/// What a host tells its peers about itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Condition {
    pub(super) has_problem: bool,
    /// Whether the host has had no problem for [`HOLD_DOWN`].
    pub(super) is_fit: bool,
    /// Whether the host is the leader and reaches a quorum of working hosts.
    pub(super) commits: bool,
    /// See [`Node::progress`](replication::Node::progress).
    pub(super) progress: u64,
    /// See [`Node::flush_time`](replication::Node::flush_time).
    pub(super) flush_us: Option<u64>,
    /// See [`Fitness::wants_to_lead`].
    pub(super) wants_to_lead: bool,
}

/// How a peer responded to a survey.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Contact {
    /// Whether the peer can become the leader, and counts towards the quorum.
    pub(super) is_candidate: bool,
    pub(super) on_replication: bool,
    pub(super) on_learning: bool,
    /// The peer's answer on the learning plane. A peer that is starting refuses to give one.
    pub(super) condition: Option<Condition>,
}

/// One round of requests to the peers. A follower whose leader answers on both planes asks nobody else.
#[derive(Debug)]
pub(super) struct Survey {
    pub(super) begun: Instant,
    /// How long each peer had to answer.
    pub(super) timeout: Duration,
    /// How many hosts it takes to acknowledge a write.
    pub(super) quorum: usize,
    pub(super) contacts: BTreeMap<NodeId, Contact>,
}

/// Why a host cannot store checkpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    Disk(String),
    /// This leader works, but answers this host only on the learning plane.
    CutFromLeader(NodeId),
    /// The peers answer only on the learning plane, and none of them leads. The fault may be theirs.
    NoReplication,
    /// The peers answer only on the replication plane.
    NoLearning,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (who, plane, port) = match self {
            Self::Disk(trouble) => return f.write_str(trouble),
            Self::CutFromLeader(leader) => {
                (format!("the leader (node {leader}) does not answer"), "replication", 5000)
            }
            Self::NoReplication => ("no host answers".into(), "replication", 5000),
            Self::NoLearning => ("no host answers".into(), "learning", 8080),
        };
        write!(f, "{who} on the {plane} port: check that it is open on all hosts (UDP {port} by default)")
    }
}

#[derive(Debug, Default)]
pub(super) struct Fitness {
    /// The disk's problem, and since when it has had one.
    disk: Option<DiskTrouble>,
    survey: Option<Survey>,
    /// Since when each peer has answered only on the learning plane.
    no_replication: BTreeMap<NodeId, Instant>,
    /// Since when the peers have answered only on the replication plane.
    no_learning: Option<Instant>,
    /// Whether this host has transferred leadership since then, without knowing its successor's condition.
    has_transferred_blindly: bool,
    leads: bool,
    problem: Option<Problem>,
    /// The last time that this host had a problem.
    troubled_at: Option<Instant>,
    flush_time: Option<Duration>,
    /// Since when this host has led with a disk that is slow, compared with those of a quorum.
    slow_since: Option<Instant>,
    /// The last time that this had lasted for [`SLOW_GRACE`].
    too_slow_at: Option<Instant>,
}

#[derive(Debug)]
struct DiskTrouble {
    reason: String,
    since: Instant,
}

impl Fitness {
    pub(super) fn record(&mut self, survey: Survey) {
        let is_cut = |contact: &Contact| contact.condition.is_some() && !contact.on_replication;
        let since = |peer: &NodeId| self.no_replication.get(peer).copied().unwrap_or(survey.begun);
        let cut = survey.contacts.iter().filter(|(_, contact)| is_cut(contact));
        self.no_replication = cut.map(|(peer, _)| (*peer, since(peer))).collect();
        let lacks_learning = survey.contacts.values().all(|contact| !contact.on_learning)
            && survey.contacts.values().any(|contact| contact.on_replication);
        self.no_learning = lacks_learning.then(|| self.no_learning.unwrap_or(survey.begun));
        self.has_transferred_blindly &= lacks_learning;
        self.survey = Some(survey);
    }

    /// Decides on the host's problem, from the last survey, the disk's trouble, and whether the store
    /// considers this host the leader.
    pub(super) fn update(&mut self, disk: Option<String>, leads: bool, now: Instant) {
        let since = self.disk.as_ref().map_or(now, |trouble| trouble.since);
        self.disk = disk.map(|reason| DiskTrouble { reason, since });
        self.leads = leads;
        let disk = self.disk.as_ref().map(|trouble| Problem::Disk(trouble.reason.clone()));
        self.problem = disk.or_else(|| self.blocked_port());
        if self.problem.is_some() {
            self.troubled_at = Some(now);
        }
    }

    /// Compares the duration of this host's flushes with those in the last survey.
    pub(super) fn update_flush_time(&mut self, flush_time: Option<Duration>, now: Instant) {
        self.flush_time = flush_time;
        self.slow_since = self.faster_host().map(|_| self.slow_since.unwrap_or(now));
        if self.is_too_slow(now) {
            self.too_slow_at = Some(now);
        }
    }

    /// Returns a host of a quorum whose disks are all much faster than that of this leader.
    fn faster_host(&self) -> Option<NodeId> {
        let own = self.flush_time.filter(|_| self.leads)?;
        let is_faster = |peer: Condition| {
            peer.is_fit && peer.flush_us.is_some_and(|us| is_slow_disk(own, Duration::from_micros(us)))
        };
        self.among(|condition| condition.is_some_and(is_faster))?;
        self.candidates(|condition| condition.is_some_and(|peer| is_faster(peer) && peer.wants_to_lead))
            .next()
    }

    fn is_too_slow(&self, now: Instant) -> bool {
        self.slow_since.is_some_and(|since| now - since >= SLOW_GRACE)
    }

    /// Returns whether leadership may move to this host to make puts faster.
    pub(super) fn wants_to_lead(&self, now: Instant) -> bool {
        self.is_fit(now) && self.too_slow_at.is_none_or(|at| now - at >= SLOW_HOLD_DOWN)
    }

    fn blocked_port(&self) -> Option<Problem> {
        let survey = self.survey.as_ref()?;
        // Count the last survey's own timeout, during which its requests went unanswered.
        let lasts = |since: Instant| survey.begun - since >= survey.timeout * (SILENT_TIMEOUTS - 1);
        let mut cut = self.no_replication.iter().filter(|(_, since)| lasts(**since)).map(|(peer, _)| *peer);
        if self.no_learning.is_some_and(lasts) {
            // A leader can store its own trainers' checkpoints without the learning plane. That is the best
            // that it can do if it has no successor, or if leadership has already come back to it.
            let stays = self.leads && (self.has_transferred_blindly || self.among(|_| true).is_none());
            (!stays).then_some(Problem::NoLearning)
        } else if self.commits() {
            None
        } else if let Some((leader, _)) =
            self.leader().filter(|(leader, _)| cut.clone().any(|peer| peer == *leader))
        {
            Some(Problem::CutFromLeader(leader))
        } else {
            let is_alone = self.contacts().all(|(_, contact)| !contact.on_replication);
            (is_alone && cut.next().is_some()).then_some(Problem::NoReplication)
        }
    }

    fn contacts(&self) -> impl Iterator<Item = (NodeId, Contact)> {
        self.survey.iter().flat_map(|survey| &survey.contacts).map(|(peer, contact)| (*peer, *contact))
    }

    /// Returns whether `peer` answered the last survey on both planes.
    pub(super) fn reached(&self, peer: NodeId) -> bool {
        self.contacts().any(|(other, contact)| other == peer && contact.on_learning && contact.on_replication)
    }

    /// Returns the candidates that answer on the replication plane and are `wanted`.
    fn candidates(&self, wanted: impl Fn(Option<Condition>) -> bool) -> impl Iterator<Item = NodeId> {
        let counts = move |contact: &Contact| {
            contact.is_candidate && contact.on_replication && wanted(contact.condition)
        };
        self.contacts().filter(move |(_, contact)| counts(contact)).map(|(peer, _)| peer)
    }

    /// Returns one of the `wanted` candidates, if they form a quorum without this host.
    fn among(&self, wanted: impl Fn(Option<Condition>) -> bool) -> Option<NodeId> {
        let candidates: Vec<NodeId> = self.candidates(wanted).collect();
        candidates
            .first()
            .copied()
            .filter(|_| self.survey.as_ref().is_some_and(|survey| candidates.len() >= survey.quorum))
    }

    fn commits(&self) -> bool {
        let working = self.candidates(|condition| condition.is_none_or(|peer| !peer.has_problem)).count();
        self.leads && self.survey.as_ref().is_some_and(|survey| working + 1 >= survey.quorum)
    }

    /// Returns the peer that leads a quorum, and its condition.
    pub(super) fn leader(&self) -> Option<(NodeId, Condition)> {
        self.contacts().find_map(|(peer, contact)| Some((peer, contact.condition.filter(|it| it.commits)?)))
    }

    /// Returns whether another host leads in place of this one, whose store may not have noticed: it cannot
    /// record a new epoch on a hung disk, and does not hear of one through a blocked port.
    pub(super) fn is_replaced(&self) -> bool {
        self.problem.is_some() && self.leader().is_some()
    }

    pub(super) fn cluster_has_quorum(&self) -> bool {
        self.commits() || self.leader().is_some()
    }

    pub(super) fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref()
    }

    /// Returns whether this host may take leases and leadership.
    pub(super) fn is_fit(&self, now: Instant) -> bool {
        self.problem.is_none() && self.troubled_at.is_none_or(|at| now - at >= HOLD_DOWN)
    }

    pub(super) fn condition(&self, progress: u64, now: Instant) -> Condition {
        Condition {
            has_problem: self.problem.is_some(),
            is_fit: self.is_fit(now),
            commits: self.commits(),
            progress,
            wants_to_lead: self.wants_to_lead(now),
            flush_us: self.flush_time.map(|time| time.as_micros() as u64),
        }
    }

    /// Returns the problem because of which this host must give up its leases.
    pub(super) fn ends_leases(&self, now: Instant) -> Option<&Problem> {
        // A cluster's only host keeps them, because no trainer elsewhere could take over.
        self.contacts().next()?;
        self.problem().filter(|problem| match problem {
            Problem::Disk(_) => self.disk.as_ref().is_some_and(|trouble| now - trouble.since >= DISK_GRACE),
            Problem::CutFromLeader(_) | Problem::NoLearning => true,
            Problem::NoReplication => false,
        })
    }

    /// Returns the host to which this leader should transfer leadership. There is none if too few hosts are
    /// fit, so a fault that all hosts share does not pass leadership around.
    pub(super) fn successor(&self, now: Instant) -> Option<NodeId> {
        if self.problem.is_none() {
            return self.faster_host().filter(|_| self.is_too_slow(now));
        }
        match self.problem().filter(|_| self.leads && !self.is_replaced())? {
            Problem::NoLearning => self.among(|_| true),
            _ => self.among(|condition| condition.is_some_and(|peer| peer.is_fit)),
        }
    }

    pub(super) fn transferred_leadership(&mut self) {
        self.has_transferred_blindly = self.no_learning.is_some();
    }
}

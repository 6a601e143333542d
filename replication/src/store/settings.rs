//! Store settings, and the cluster-wide rules that follow from them: how many nodes must be alive, and which
//! nodes must hold a checkpoint. This module does no I/O.
//!
//! Each backend defines its name, options and defaults ([`Description`]) and its [`Rules`] in its own folder.
//! Callers query these instead of matching on the backend.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::checkpoint::NodeId;
pub use crate::store::config::InvalidSetting;
use crate::store::config::{Autopilot, Compression, Delivery, ElectionTimeout, Exchange, Payload};
use crate::support::duration::NS_PER_MS;
pub use crate::support::duration::exact_ms;

/// Default time for which a `put` may make no progress before it fails with an unknown outcome, in
/// milliseconds.
pub const PUT_TIMEOUT_MS: u64 = 10_000;
/// Timers have a resolution of one millisecond, so a shorter election timeout would be too imprecise.
const MIN_ELECTION_TIMEOUT_NS: u64 = 10 * NS_PER_MS;
const MAX_TIMER_NS: u64 = 3_600_000 * NS_PER_MS;

/// The static properties of a backend: its name, options, defaults and capabilities.
///
/// See [`backends`](crate::backends) for the list, and [`Rules`] for properties that depend on the settings.
#[derive(Debug)]
pub struct Description {
    /// The name used on command lines and in results.
    pub name: &'static str,
    /// A short summary for help texts.
    pub about: &'static str,
    /// The backend-specific options.
    pub flags: &'static [Flag],
    /// The position in lists and figures. Backends with the same position are sorted by name.
    pub position: u8,
    /// The default payload mode for workloads that write small values, such as the key-value store. Workloads
    /// that write checkpoints default to [`Payload::Digest`] instead. A backend whose default is `Digest` does not
    /// support `Inline`.
    pub payload: Payload,
    /// The default heartbeat interval per second of the shortest election timeout, in nanoseconds.
    pub heartbeat_ns: u64,
    /// Whether a new aggregator is elected when the current one fails.
    pub elects: bool,
    /// Where the backend can keep its state.
    pub medium: StorageMedium,
    /// Whether the backend orders all writes in one replicated log. If so, reads can be linearizable, and a
    /// node's copy of the log can lag behind the leader's.
    pub has_log: bool,
    /// Whether the backend selects nodes by their [resources](crate::store::suitability::Resources).
    pub ranks_nodes: bool,
    /// Whether the backend supports the [`Autopilot`]: it reports [`Status::voters`](crate::Status::voters), and
    /// handles [`Request::Demote`](crate::store::members::Request::Demote), `Promote` and `Swap`.
    pub demotes_voters: bool,
    /// Whether a spare node takes the place of a demoted voter.
    pub replaces_voters: bool,
    /// Whether nodes can join and leave.
    pub changes_members: bool,
    /// Whether a store can be reopened with a different set of nodes.
    pub removes_members: bool,
    /// Whether the backend tolerates Byzantine nodes: `f` of `3f + 1`.
    pub is_byzantine_tolerant: bool,
    /// Whether the backend stores signatures, in which case the nodes' signing keys must never change.
    pub stores_signatures: bool,
    /// Whether the store forwards a worker's writes to the leader. If not, the worker proposes them itself.
    pub forwards_writes: bool,
    /// The default delivery.
    pub delivery: Delivery,
    /// Whether other processes do the replication, over their own connections. Such a backend cannot be simulated.
    pub is_external: bool,
    /// Whether this is the baseline of a simulation, which learns of faults from the simulator.
    pub is_ideal: bool,
}

impl Description {
    /// Describes a protocol with failover and fixed members, no log and no options. Override other properties
    /// with struct update syntax.
    #[must_use]
    pub const fn new(name: &'static str, about: &'static str) -> Self {
        Self {
            name,
            about,
            flags: &[],
            position: u8::MAX,
            payload: Payload::Digest,
            heartbeat_ns: 100 * NS_PER_MS,
            elects: true,
            medium: StorageMedium::Either,
            has_log: false,
            ranks_nodes: false,
            demotes_voters: false,
            replaces_voters: false,
            changes_members: false,
            removes_members: false,
            is_byzantine_tolerant: false,
            stores_signatures: false,
            forwards_writes: true,
            delivery: Delivery::Relay,
            is_external: false,
            is_ideal: false,
        }
    }
}

/// Where a backend keeps its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageMedium {
    /// In memory only.
    Memory,
    /// On disk only; the backend requires storage.
    Disk,
    /// In memory or on disk, as configured.
    Either,
}

/// The help text for one field of a backend's [`Options`](crate::Options).
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// The field's name with dashes, as on the command line.
    pub name: &'static str,
    /// The placeholder for the value, for example `DURATION`.
    pub value: &'static str,
    /// What the option does, including its default.
    pub about: &'static str,
}

impl Flag {
    /// `--write-quorum`, which several backends share.
    pub const WRITE_QUORUM: Self = Self {
        name: "write-quorum",
        value: "N",
        about: "Nodes that must acknowledge a checkpoint, including the writer; also for chitchat, which alone \
                allows a minority [default: a majority].",
    };
}

/// Properties of the cluster and its network from which default settings are derived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Number of nodes in the cluster.
    pub nodes: u64,
    /// Number of simultaneous node failures that the store should survive.
    pub losses: u64,
    /// Expected time until a request is answered while the links are busy, in nanoseconds, or 0 if it is
    /// unknown. The default timers grow with it.
    pub answer_ns: u64,
}

impl Conditions {
    /// Returns the time within which nearly all requests are answered, in whole milliseconds.
    fn answered_ns(&self) -> u64 {
        (self.answer_ns / NS_PER_MS * 3 / 2) * NS_PER_MS
    }
}

/// The settings that all backends share: timers, and how checkpoint bytes are transferred.
///
/// [`CommonOptions::of`] computes the defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommonOptions {
    /// Whether checkpoint bytes are replicated in the log or separately.
    pub payload: Payload,
    /// See [`Settings::with_replicas`](crate::Settings::with_replicas).
    // In older manifests, `replicas` is gossip's write quorum.
    #[serde(default, rename = "holders", skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// How bytes that are not part of the log reach the replicas.
    #[serde(default)]
    pub delivery: Delivery,
    /// Number of peers to which a node passes a checkpoint on under [`Delivery::Epidemic`]. At least 1.
    /// `None` chooses the fastest for each checkpoint.
    #[serde(default)]
    pub fan_out: Option<u32>,
    /// How the application's own blobs are sent to several nodes.
    pub exchange: Exchange,
    /// When large checkpoints are sent as compressed deltas.
    pub compression: Compression,
    /// Configured lower bound of the election timeout, in nanoseconds. For the effective value, see
    /// [`Rules::detection_ns`].
    pub election_timeout_lo_ns: u64,
    /// Configured upper bound of the election timeout, in nanoseconds.
    pub election_timeout_hi_ns: u64,
    /// Interval between the aggregator's heartbeats, or between each node's gossip rounds, in nanoseconds.
    pub heartbeat_ns: u64,
    /// Whether nodes keep a [liveness connection](crate::net::liveness) to the aggregator, to detect a crash
    /// before the election timeout expires.
    pub fast_failover: bool,
    /// Whether the election timeout grows with measured round trips and false suspicions; see
    /// [`Site::adaptive`](crate::Site::adaptive).
    pub adaptive: bool,
    /// When dead voters lose their vote. `None` if they keep it. Has no effect unless
    /// [`Settings::supports_autopilot`](crate::Settings::supports_autopilot).
    pub autopilot: Option<Autopilot>,
    /// Whether the leader and the voters keep their roles however slow their links are.
    #[serde(default)]
    pub ignore_links: bool,
}

/// The default grace period before a demotion is at least this many nanoseconds.
pub(super) const DEMOTION_GRACE_NS: u64 = 10_000 * NS_PER_MS;
/// The same before a replacement. It is shorter, because few voters soon lose their majority, and because a needless
/// replacement costs only traffic.
const REPLACEMENT_GRACE_NS: u64 = 3_000 * NS_PER_MS;

impl Autopilot {
    /// Returns the default settings for `backend`. They leave time for an election before a voter is demoted, and
    /// keep enough voters to tolerate `losses` failures, and at least one.
    #[must_use]
    pub fn of(backend: &Description, election_timeout_hi_ns: u64, losses: u64) -> Self {
        let voters_per_loss = if backend.is_byzantine_tolerant { 3 } else { 2 };
        let voter_grace_ns = if backend.replaces_voters {
            REPLACEMENT_GRACE_NS.max(election_timeout_hi_ns)
        } else {
            DEMOTION_GRACE_NS.max(election_timeout_hi_ns.saturating_mul(2))
        };
        Self { voter_grace_ns, min_voters: (voters_per_loss * losses.max(1) + 1) as u32 }
    }

    pub(crate) fn check(self, common: &CommonOptions) -> Result<(), InvalidSetting> {
        let least = common.heartbeat_ns.saturating_mul(2);
        if self.voter_grace_ns < least {
            let problem = "one late heartbeat would cost a voter its vote";
            let remedy = format!("use {} or more", exact_ms(least));
            return Err(InvalidSetting::new("voter-grace", exact_ms(self.voter_grace_ns), problem, remedy));
        }
        if self.min_voters == 0 {
            return Err(InvalidSetting::new("min-voters", 0, "no node would vote", "use 1 or more"));
        }
        Ok(())
    }
}

/// Cluster size above which [`CommonOptions::of`] scales up the timers.
const USUAL_NODES: u64 = 100;

/// Upper bound of a heartbeat interval that is derived from the election timeout. Protocols also retry requests at
/// this interval, so a longer one would slow them down for a negligible saving.
const MAX_DERIVED_HEARTBEAT_MS: u64 = 2000;

impl CommonOptions {
    /// Returns the default settings of `backend` under `conditions`. On fast links, the election timeout is
    /// 1-2 s.
    ///
    /// Above 100 nodes, all timers grow with the square root of the cluster size. This is a compromise: fixed
    /// timers would let heartbeat traffic grow in proportion to the cluster, and proportional timers would do
    /// the same to failover time.
    ///
    /// On slow links, the heartbeat interval is at least 1.5 times the expected response time, and the election
    /// timeout at least five times that.
    #[must_use]
    pub fn of(backend: &Description, conditions: &Conditions) -> Self {
        let stretch = (conditions.nodes.max(USUAL_NODES) as f64 / USUAL_NODES as f64).sqrt();
        let stretched_ns = (1000.0 * stretch).round() as u64 * NS_PER_MS;
        let election_timeout_lo_ns = stretched_ns.max(5 * conditions.answered_ns());
        Self {
            payload: backend.payload,
            replicas: None,
            delivery: backend.delivery,
            fan_out: None,
            exchange: Exchange::default(),
            compression: Compression::default(),
            election_timeout_lo_ns,
            election_timeout_hi_ns: 2 * election_timeout_lo_ns,
            heartbeat_ns: Self::default_heartbeat_ns(backend, conditions, election_timeout_lo_ns),
            fast_failover: false,
            adaptive: true,
            ignore_links: false,
            // Fewer voters tolerate fewer Byzantine nodes, and such nodes can make others look dead.
            autopilot: (backend.demotes_voters && !backend.is_byzantine_tolerant)
                .then(|| Autopilot::of(backend, 2 * election_timeout_lo_ns, conditions.losses)),
        }
    }

    /// Returns the heartbeat interval that goes with an election timeout whose lower bound is `timeout_ns`.
    ///
    /// It is a fixed share of the timeout, for most backends a tenth, as in etcd. A slow link lengthens it, but never
    /// to half of the timeout.
    #[must_use]
    pub(super) fn default_heartbeat_ns(
        backend: &Description,
        conditions: &Conditions,
        timeout_ns: u64,
    ) -> u64 {
        let share_ms = (timeout_ns / NS_PER_MS).saturating_mul(backend.heartbeat_ns / NS_PER_MS) / 1000;
        let answered_ns = conditions.answered_ns().min((timeout_ns / 2).saturating_sub(NS_PER_MS));
        (share_ms.clamp(1, MAX_DERIVED_HEARTBEAT_MS) * NS_PER_MS).max(answered_ns)
    }

    /// Checks the election timeout and the heartbeat interval. The messages name no other option, because a
    /// configuration file spells options differently from a command line.
    pub(crate) fn check_timers(&self, rules: &dyn Rules) -> Result<(), InvalidSetting> {
        let low_ns = self.election_timeout_lo_ns;
        let high_ns = self.election_timeout_hi_ns;
        let bad_timeout = |problem: &str, remedy: &str| {
            Err(InvalidSetting::new("election-timeout", self.election_timeout_text(), problem, remedy))
        };
        if low_ns == 0 || low_ns >= high_ns {
            let problem = "the low end must be greater than 0 and below the high end";
            return bad_timeout(problem, "use for example 1000 to 2000ms");
        }
        if high_ns > MAX_TIMER_NS || (low_ns < MIN_ELECTION_TIMEOUT_NS && rules.uses_election_timeout()) {
            return bad_timeout("out of range", "use 10ms to 1h");
        }

        let bad_heartbeat = |problem: &str, remedy: &str| {
            Err(InvalidSetting::new("heartbeat", exact_ms(self.heartbeat_ns), problem, remedy))
        };
        if self.heartbeat_ns > MAX_TIMER_NS {
            return bad_heartbeat("above 1h", "use for example 100ms");
        }
        if self.heartbeat_ns < NS_PER_MS {
            return bad_heartbeat("below 1ms", "use for example 100ms");
        }
        // A backend that counts missed heartbeats instead validates its own limit.
        if rules.uses_election_timeout() && self.heartbeat_ns >= low_ns / 2 {
            let problem = "not below half of the shortest election timeout, so one late heartbeat would \
                           start an election";
            let remedy = format!("use less than {}, or a longer election timeout", exact_ms(low_ns / 2));
            return bad_heartbeat(problem, &remedy);
        }
        Ok(())
    }

    /// Formats the election timeout as on a command line.
    pub(super) fn election_timeout_text(&self) -> String {
        format!("{}-{}", exact_ms(self.election_timeout_lo_ns), exact_ms(self.election_timeout_hi_ns))
    }

    /// Returns the configured election timeout, in whole milliseconds.
    pub fn election_timeout(&self) -> ElectionTimeout {
        ElectionTimeout {
            from_ms: self.election_timeout_lo_ns / NS_PER_MS,
            to_ms: self.election_timeout_hi_ns / NS_PER_MS,
        }
    }

    /// Returns the heartbeat interval, in whole milliseconds.
    pub fn heartbeat_ms(&self) -> u64 {
        self.heartbeat_ns / NS_PER_MS
    }

    /// Formats the election timeout and the heartbeat interval for display.
    pub fn timers(&self) -> String {
        format!(
            "election timeout {}, heartbeat {}",
            self.election_timeout_text(),
            exact_ms(self.heartbeat_ns)
        )
    }
}

/// The properties of a backend that depend on its settings: validation, quorums and failure detection.
///
/// The defaults describe a protocol that stores each checkpoint on a majority. Obtain the rules with [`Settings::rules`](crate::Settings::rules).
pub trait Rules: fmt::Debug {
    /// Validates the settings for a cluster of the given size.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    fn check(&self, _common: &CommonOptions, _nodes: u64) -> Result<(), InvalidSetting> {
        Ok(())
    }

    /// Returns the effective shortest and longest time from the last contact with the aggregator until it is
    /// suspected, in nanoseconds. Both are 0 for backends without failover.
    fn detection_ns(&self, common: &CommonOptions) -> (u64, u64) {
        (common.election_timeout_lo_ns, common.election_timeout_hi_ns)
    }

    /// Returns whether failures are detected by the election timeout, rather than by a number of missed
    /// heartbeats.
    fn uses_election_timeout(&self) -> bool {
        true
    }

    /// Formats the effective settings for display.
    fn describe(&self, common: &CommonOptions) -> String {
        common.timers()
    }

    /// Returns the nodes that must be alive for a write to be acknowledged.
    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let of = &membership.members;
        Quorum { of, what: "nodes", needed: majority_of(of.len()), why: QuorumRule::Majority }
    }

    /// Returns the live nodes that are expected to hold an acknowledged checkpoint.
    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::AnyOf(self.quorum(membership).needed.min(membership.alive.len()))
    }

    /// Returns those of `members` that are voters, assuming that no voter has failed and been replaced.
    fn electorate<'a>(&self, members: &'a [NodeId]) -> &'a [NodeId] {
        members
    }

    /// Returns whether every node stores checkpoints.
    fn stores_everywhere(&self) -> bool {
        false
    }

    /// Returns the smallest size to which a cluster with the given number of initial members can shrink and
    /// still keep its guarantees.
    fn least_members(&self, _initial_members: u64) -> u64 {
        1
    }

    /// Returns whether acknowledged checkpoints survive every network partition of a cluster of `nodes`
    /// nodes.
    fn is_partition_safe(&self, _nodes: u64) -> bool {
        true
    }

    /// Returns the nodes that hold a checkpoint once background replication has finished. Unlike
    /// [`replicas`](Self::replicas), these include nodes that usually get a copy but are not guaranteed one.
    fn eventual_replicas(&self, membership: &Membership) -> Replicas {
        self.replicas(membership)
    }

    /// Returns whether the backend's fault tolerance is temporarily reduced, because it has not yet replaced
    /// a dead node.
    fn is_repairing(&self, _membership: &Membership) -> bool {
        false
    }

    /// Returns how many nodes can fail at once while the rest continue without losing acknowledged
    /// checkpoints.
    fn tolerated_losses(&self, nodes: u64) -> u64 {
        let members: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let membership = Membership {
            alive: members.clone(),
            members,
            voters: Vec::new(),
            initial_members: nodes as usize,
        };
        let Quorum { of, needed, .. } = self.quorum(&membership);
        (self.electorate(of).len().saturating_sub(needed)) as u64
    }

    /// Returns a one-line warning for each setting that is valid but not advisable.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A cluster's membership as seen by an outside observer, such as the controller. Each list is in ascending
/// order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Nodes that belong to the cluster, dead ones included.
    pub members: Vec<NodeId>,
    /// Nodes that have not failed permanently.
    pub alive: Vec<NodeId>,
    /// The voters, as the cluster last reported them. Empty until the first report.
    pub voters: Vec<NodeId>,
    /// Number of initial members.
    pub initial_members: usize,
}

impl Membership {
    pub fn lives(&self, node: NodeId) -> bool {
        self.alive.binary_search(&node).is_ok()
    }

    /// Returns the voters, or all members until the cluster has reported its voters.
    #[must_use]
    pub fn voters_or_members(&self) -> &[NodeId] {
        if self.voters.is_empty() { &self.members } else { &self.voters }
    }

    /// Returns the word for [`voters_or_members`](Self::voters_or_members) in messages.
    #[must_use]
    pub fn voters_noun(&self) -> &'static str {
        if self.voters_or_members() == self.members { "nodes" } else { "voters" }
    }

    /// Returns a slice with only the member that has the lowest id.
    pub fn lowest(&self) -> &[NodeId] {
        self.members.get(..1).unwrap_or_default()
    }

    /// Returns the live subset of `nodes`.
    pub fn living(&self, nodes: &[NodeId]) -> Replicas {
        Replicas::Nodes(nodes.iter().copied().filter(|node| self.lives(*node)).collect())
    }
}

/// The condition for acknowledging a write: at least `needed` of the nodes in `of` are alive.
#[derive(Debug, Clone, Copy)]
pub struct Quorum<'a> {
    /// The nodes that count towards the quorum.
    pub of: &'a [NodeId],
    /// The word for these nodes in messages: "nodes" or "voters".
    pub what: &'static str,
    /// How many of them must be alive.
    pub needed: usize,
    /// The rule that determines `needed`.
    pub why: QuorumRule,
}

impl Quorum<'_> {
    /// Returns `None` if enough of the quorum's nodes are alive. Otherwise returns how many are alive and how
    /// many are needed.
    pub fn shortfall(self, membership: &Membership) -> Option<Shortfall> {
        let Self { of, what, needed, why } = self;
        let alive = of.iter().filter(|node| membership.lives(**node)).count();
        (alive < needed).then_some(Shortfall { alive, of: of.len(), what, needed, why })
    }
}

/// The live nodes that are expected to hold a replica of an acknowledged checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Replicas {
    /// These nodes, in ascending order.
    Nodes(Vec<NodeId>),
    /// Any set of this many live nodes.
    AnyOf(usize),
}

/// Describes a cluster in which too few nodes are alive to make progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortfall {
    /// Number of live nodes among the nodes that count towards the quorum.
    pub alive: usize,
    /// Total number of nodes that count towards the quorum, alive or not.
    pub of: usize,
    /// The word for these nodes in messages: "nodes", "voters" or "workers".
    pub what: &'static str,
    /// How many must be alive.
    pub needed: usize,
    /// The rule that determines `needed`.
    pub why: QuorumRule,
}

/// The rule that determines how many nodes must be alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumRule {
    /// The aggregator must be alive, because there is no failover.
    Aggregator,
    /// A write needs a majority.
    Majority,
    /// Byzantine agreement needs more than two thirds of the nodes.
    TwoThirds,
    /// Each checkpoint needs a fixed number of replicas.
    Replicas,
    /// Each round needs a minimum number of workers.
    Workers,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { alive, of, what, needed, why } = self;
        match why {
            QuorumRule::Aggregator => f.write_str("the aggregator is down, and this backend has no failover"),
            QuorumRule::Majority => {
                write!(f, "no majority is left: {alive} of {of} {what} alive, {needed} needed")
            }
            QuorumRule::TwoThirds => {
                write!(f, "fewer than two thirds are left: {alive} of {of} {what} alive, {needed} needed")
            }
            QuorumRule::Replicas => write!(
                f,
                "too few {what} are left to hold a checkpoint: {alive} of {of} {what} alive, {needed} needed"
            ),
            QuorumRule::Workers => write!(
                f,
                "too few {what} are left to train a round: {alive} of {of} {what} alive, {needed} needed \
                 (--min-fit-clients)"
            ),
        }
    }
}

/// Returns the size of the smallest majority of `count` nodes.
#[must_use]
pub fn majority_of(count: usize) -> usize {
    count / 2 + 1
}

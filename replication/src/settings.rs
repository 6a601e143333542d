//! What a user decides about a store, and what follows from it for a whole cluster: when it cannot go on, and which nodes have
//! to hold a checkpoint. Pure.
//!
//! Each backend describes itself in its own folder: its name, its options and their defaults ([`Description`]), and its rules
//! ([`Rules`]). Callers ask; they never match on a backend.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::checkpoint::NodeId;
use crate::config::{Compression, Exchange, Payload, Window};

/// How long a `put` may make no progress before its outcome counts as unknown, in milliseconds.
pub const PUT_TIMEOUT_MS: u64 = 10_000;
pub(crate) const NS_PER_MS: u64 = 1_000_000;

/// What a backend is, whatever its settings.
#[derive(Debug)]
pub struct Description {
    /// Its name, on command lines and in results.
    pub name: &'static str,
    /// What it does, in a sentence.
    pub about: &'static str,
    /// The options that only it has.
    pub options: &'static [Setting],
    /// How small values travel, unless asked for otherwise. Checkpoints go by digest.
    pub payload: Payload,
    /// Interval of signs of life, unless asked for otherwise.
    pub heartbeat_ns: u64,
    /// Memory of a node without checkpoints and peers, as measured on x86-64.
    pub idle_memory_bytes: u64,
    /// Round trips until a checkpoint is acknowledged, beside the time that its bytes need. Measured with
    /// `harness experiment run network`.
    pub put_round_trips: f64,
    /// Whether another node takes over when the aggregator is gone.
    pub elects: bool,
    pub medium: Medium,
    /// Whether all nodes agree on one log: reads can be linearizable, and a node can lack its end.
    pub has_log: bool,
    /// Whether it chooses nodes by what they have to offer.
    pub ranks_nodes: bool,
    /// Whether it replaces voters that are away.
    pub replaces_voters: bool,
    /// Whether it implements [`CheckpointStore::remove`](crate::CheckpointStore::remove), and a store may be opened again with
    /// other nodes.
    pub removes_members: bool,
    /// Whether it stores signatures, so that the nodes' signing keys can never change.
    pub stores_signatures: bool,
}

/// Where a backend keeps its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// In memory only.
    Memory,
    /// On disk only: it is nothing without.
    Disk,
    /// Wherever it is told to.
    Either,
}

/// An option that only some backends have.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Its long name.
    pub name: &'static str,
    /// What its value stands for.
    pub value: &'static str,
    pub about: &'static str,
    pub kind: Kind,
    /// Why another backend has no use for it.
    pub elsewhere: &'static str,
}

/// The kind of a setting's value. Every value is a whole number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A whole number.
    Count,
    /// A duration in nanoseconds; a bare number means seconds.
    Duration,
    Thousandths,
    /// One of these words, by its place.
    Word(&'static [&'static str]),
}

impl Kind {
    #[must_use]
    pub fn show(self, value: u64) -> String {
        match self {
            Self::Count => value.to_string(),
            Self::Duration => exact_ms(value),
            Self::Thousandths => (value as f64 / 1000.0).to_string(),
            Self::Word(words) => words.get(value as usize).copied().unwrap_or_default().into(),
        }
    }
}

/// Options of a backend that were given, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Given(pub BTreeMap<&'static str, u64>);

impl Given {
    /// The value of `name` as a number of things, or the `default`, of which there are at most `most`.
    pub(crate) fn count(&self, name: &str, default: u64, most: u64) -> u32 {
        u32::try_from(self.0.get(name).copied().unwrap_or(default.min(most))).unwrap_or(u32::MAX)
    }
}

/// What defaults follow from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Conditions {
    pub nodes: u64,
    /// How many nodes the store should survive the loss of, at once.
    pub losses: u64,
    /// How long a node waits for an answer when links are busy; 0 if nothing is known of them.
    pub answer_ns: u64,
}

/// What a user decides about every backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shared {
    pub payload: Payload,
    /// How bytes reach several nodes, where they do not travel in the log.
    #[serde(default)]
    pub exchange: Exchange,
    /// Whether large checkpoints travel as compressed deltas.
    #[serde(default)]
    pub compression: Compression,
    /// Earliest suspicion after the last contact with the aggregator, as asked for.
    pub window_lo_ns: u64,
    /// Latest suspicion after the last contact, as asked for.
    pub window_hi_ns: u64,
    /// Interval of signs of life: the aggregator's heartbeats; with gossip, every node's gossip.
    pub heartbeat_ns: u64,
    /// Whether the end of a lifeline to the aggregator tells that it crashed, before the window is over.
    #[serde(default)]
    pub fast_failover: bool,
    /// Whether the window grows with measured round trips; see [`Site::adaptive`](crate::Site::adaptive).
    #[serde(default)]
    pub adaptive: bool,
}

/// Nodes up to which the timers of [`Shared::of`] are the same.
const USUAL_NODES: u64 = 100;

impl Shared {
    /// Those of a backend, unless asked for otherwise.
    ///
    /// What a node sends to show that it lives grows with the number of nodes. Above a hundred all timers grow with the square root
    /// of that number, so that neither the bytes nor the time without an aggregator takes all of the growth.
    ///
    /// On slow links a heartbeat interval is one and a half times an answer, and the window begins after
    /// five of these.
    #[must_use]
    pub fn of(backend: &Description, conditions: &Conditions) -> Self {
        let stretch = (conditions.nodes.max(USUAL_NODES) as f64 / USUAL_NODES as f64).sqrt();
        let stretched = |usual_ms: u64| (usual_ms as f64 * stretch).round() as u64 * NS_PER_MS;
        let answered_ns = (conditions.answer_ns / NS_PER_MS * 3 / 2) * NS_PER_MS;
        let window_lo_ns = stretched(1000).max(5 * answered_ns);
        Self {
            payload: backend.payload,
            exchange: Exchange::default(),
            compression: Compression::default(),
            window_lo_ns,
            window_hi_ns: 2 * window_lo_ns,
            heartbeat_ns: stretched(backend.heartbeat_ns / NS_PER_MS).max(answered_ns),
            fast_failover: false,
            adaptive: true,
        }
    }

    /// Checks that the window and the heartbeat fit each other.
    pub(crate) fn check_timers(&self, rules: &dyn Rules) -> Result<(), Refusal> {
        let Self { window_lo_ns: low, window_hi_ns: high, heartbeat_ns: heartbeat, .. } = *self;
        let window = format!("{}-{}", exact_ms(low), exact_ms(high));
        if low == 0 || low >= high {
            let wrong = "the low end must be greater than 0 and below the high end";
            return Err(Refusal::new("window", window, wrong, "use for example 1000-2000ms"));
        }
        if heartbeat < NS_PER_MS {
            return Err(Refusal::new("heartbeat", exact_ms(heartbeat), "below 1ms", "use for example 100ms"));
        }
        // A backend that suspects after a number of heartbeats checks that number itself.
        if rules.suspects_within_window() && heartbeat >= low / 2 {
            let wrong = format!(
                "not below half of the low end of --window {window}: one late heartbeat would start an election"
            );
            let remedy = format!("use less than {} or a later --window", exact_ms(low / 2));
            return Err(Refusal::new("heartbeat", exact_ms(heartbeat), wrong, remedy));
        }
        Ok(())
    }

    pub(crate) fn window(&self) -> Window {
        Window { from_ms: self.window_lo_ns / NS_PER_MS, to_ms: self.window_hi_ns / NS_PER_MS }
    }

    pub(crate) fn heartbeat_ms(&self) -> u64 {
        self.heartbeat_ns / NS_PER_MS
    }

    /// The election timeout and the heartbeat, in words.
    pub(crate) fn timers(&self) -> String {
        let (low, high) = (exact_ms(self.window_lo_ns), exact_ms(self.window_hi_ns));
        format!("election window {low}-{high}, heartbeat {}", exact_ms(self.heartbeat_ns))
    }
}

/// A setting that cannot be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--{option} {value}: {wrong}; {remedy}")]
pub struct Refusal {
    /// The option's long name.
    pub option: &'static str,
    pub value: String,
    pub wrong: String,
    pub remedy: String,
}

impl Refusal {
    pub(crate) fn new(
        option: &'static str,
        value: impl ToString,
        wrong: impl ToString,
        remedy: impl ToString,
    ) -> Self {
        Self { option, value: value.to_string(), wrong: wrong.to_string(), remedy: remedy.to_string() }
    }

    /// Checks that a number of nodes is possible: from 1 to `most`. `none` says what 0 would mean.
    pub(crate) fn unless_possible(
        option: &'static str,
        count: u32,
        (most, nodes): (u64, u64),
        none: &str,
    ) -> Result<(), Self> {
        if (1..=most).contains(&u64::from(count)) {
            return Ok(());
        }
        let wrong = if count == 0 { none.into() } else { format!("there are only {nodes} nodes") };
        Err(Self::new(option, count, wrong, format_args!("use 1 to {most}")))
    }

    /// Checks that the bytes of checkpoints travel by their digest. `why` says why the backend wants that.
    pub(crate) fn unless_by_digest(payload: Payload, backend: &Description, why: &str) -> Result<(), Self> {
        if payload == Payload::Digest {
            return Ok(());
        }
        let wrong = format!("{} does not carry checkpoints in its own messages: {why}", backend.name);
        Err(Self::new("payload", payload, wrong, "use --payload digest, where bytes go by digest"))
    }
}

/// What a store sends while nothing fails, in messages of the whole cluster. Requests and responses each count.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Messages {
    /// A second, while nothing is written.
    pub idle_per_s: f64,
    /// Mean bytes of these.
    pub idle_bytes: f64,
    /// Pairs of nodes that these keep in touch. The others exchange pings.
    pub idle_pairs: f64,
    /// For each checkpoint, whose bytes come with what the workers are sent anyway.
    pub per_checkpoint: f64,
    /// Mean bytes of these.
    pub checkpoint_bytes: f64,
}

impl Messages {
    /// Of an aggregator that sends heartbeats to `followers`, with messages of so many bytes.
    pub(crate) fn of_heartbeats(shared: &Shared, followers: f64, bytes: f64) -> Self {
        let idle_per_s = 2.0 * followers * 1e9 / shared.heartbeat_ns as f64;
        Self { idle_per_s, idle_bytes: bytes, idle_pairs: followers, ..Self::default() }
    }
}

/// Median time from an aggregator's death until the first of `nodes` suspects it, if each draws a moment of the window and the last
/// heartbeat was sent half an interval before.
pub(crate) fn first_suspicion_ns(shared: &Shared, nodes: f64) -> u64 {
    let (low, high) = (shared.window_lo_ns as f64, shared.window_hi_ns as f64);
    let median_of_first = 1.0 - 0.5_f64.powf(1.0 / nodes);
    (low + (high - low) * median_of_first - shared.heartbeat_ns as f64 / 2.0).max(0.0) as u64
}

pub trait Rules: fmt::Debug {
    fn options(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Checks the settings for a cluster of so many nodes.
    ///
    /// # Errors
    /// The first that cannot be.
    fn check(&self, _shared: &Shared, _nodes: u64) -> Result<(), Refusal> {
        Ok(())
    }

    /// Earliest and latest suspicion after the last contact with the aggregator, as it is really set; 0 where nobody takes over.
    fn detection_ns(&self, shared: &Shared) -> (u64, u64) {
        (shared.window_lo_ns, shared.window_hi_ns)
    }

    /// Whether a node is suspected at a moment of the detection window, rather than after a number of heartbeats.
    fn suspects_within_window(&self) -> bool {
        true
    }

    /// The settings that are in force, in words.
    fn describe(&self, shared: &Shared) -> String;

    /// Whom it needs alive to acknowledge anything.
    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a>;

    /// Which living nodes hold a checkpoint that was acknowledged.
    fn holders(&self, membership: &Membership) -> Holders;

    /// Those of `members` that vote, as long as nobody was replaced.
    fn electorate<'a>(&self, members: &'a [NodeId]) -> &'a [NodeId] {
        members
    }

    /// Whether every node stores checkpoints.
    fn stores_everywhere(&self) -> bool {
        false
    }

    /// Fewest nodes that a cluster may shrink to from `founders`: those that a promise takes.
    fn least_members(&self, _founders: u64) -> u64 {
        1
    }

    /// What it sends in a cluster of so many nodes while nothing fails.
    fn messages(&self, _shared: &Shared, _nodes: u64) -> Messages {
        Messages::default()
    }

    /// Median time from the aggregator's death until another node leads, if messages take no time; none if nobody takes over.
    fn succession_ns(&self, _shared: &Shared, _nodes: u64) -> Option<u64> {
        None
    }

    /// How many nodes may be lost at once, so that the others go on with all that was acknowledged.
    fn tolerated_losses(&self, nodes: u64) -> u64 {
        let members: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let membership =
            Membership { alive: members.clone(), members, voters: Vec::new(), founders: nodes as usize };
        let Quorum { of, needed, .. } = self.quorum(&membership);
        (self.electorate(of).len().saturating_sub(needed)) as u64
    }

    /// What is allowed but unwise, a line each.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Who there is, as far as somebody outside of the cluster was told; each in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Nodes that belong to the cluster, dead ones included.
    pub members: Vec<NodeId>,
    /// Nodes that are not gone for good.
    pub alive: Vec<NodeId>,
    /// Who votes, as was told last; none: nobody told yet.
    pub voters: Vec<NodeId>,
    /// How many nodes the cluster began with.
    pub founders: usize,
}

impl Membership {
    fn lives(&self, node: NodeId) -> bool {
        self.alive.binary_search(&node).is_ok()
    }

    /// The lowest member, alone.
    pub(crate) fn lowest(&self) -> &[NodeId] {
        self.members.get(..1).unwrap_or_default()
    }

    /// Those of `nodes` that are alive.
    pub(crate) fn living(&self, nodes: &[NodeId]) -> Holders {
        Holders::Nodes(nodes.iter().copied().filter(|node| self.lives(*node)).collect())
    }
}

/// Who has to be alive for a write to be acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Quorum<'a> {
    /// Those among whom it is counted.
    pub of: &'a [NodeId],
    /// What they are: nodes or voters.
    pub what: &'static str,
    pub needed: usize,
    pub why: Why,
}

impl Quorum<'_> {
    /// Whether too few of them are alive.
    pub(crate) fn shortfall(self, membership: &Membership) -> Option<Shortfall> {
        let Self { of, what, needed, why } = self;
        let alive = of.iter().filter(|node| membership.lives(**node)).count();
        (alive < needed).then_some(Shortfall { alive, of: of.len(), what, needed, why })
    }
}

/// Which living nodes hold an acknowledged checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holders {
    /// These nodes, in ascending order.
    Nodes(Vec<NodeId>),
    /// Any so many.
    AnyOf(usize),
}

/// Too few nodes are alive to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortfall {
    pub alive: usize,
    /// How many there were.
    pub of: usize,
    /// What they are: nodes, voters or workers.
    pub what: &'static str,
    pub needed: usize,
    pub why: Why,
}

/// Why so many nodes have to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// Nobody takes over from the aggregator.
    Aggregator,
    Majority,
    TwoThirds,
    /// Each checkpoint has so many holders.
    Holders,
    /// A round takes so many workers.
    Workers,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { alive, of, what, needed, why } = self;
        match why {
            Why::Aggregator => f.write_str("the aggregator is gone, and nobody takes over"),
            Why::Majority => {
                write!(f, "no majority is left: {alive} of {of} {what} alive, {needed} needed")
            }
            Why::TwoThirds => {
                write!(f, "fewer than two thirds are left: {alive} of {of} {what} alive, {needed} needed")
            }
            Why::Holders => write!(
                f,
                "too few {what} are left to hold a checkpoint: {alive} of {of} {what} alive, {needed} needed"
            ),
            Why::Workers => write!(
                f,
                "too few {what} are left to train a round: {alive} of {of} {what} alive, {needed} needed \
                 (--min-fit-clients)"
            ),
        }
    }
}

#[must_use]
pub fn majority_of(count: usize) -> usize {
    count / 2 + 1
}

/// Milliseconds with as many digits as they need: `100ms`, `1.5ms`.
#[must_use]
pub fn exact_ms(ns: u64) -> String {
    if ns.is_multiple_of(NS_PER_MS) {
        format!("{}ms", ns / NS_PER_MS)
    } else {
        format!("{}ms", ns as f64 / NS_PER_MS as f64)
    }
}

//! A backend with all its settings, and what follows from them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use support::duration::{NS_PER_MS, exact_ms};

use crate::backend::registry::{AnyOptions, Backend};
use crate::backend::rules::Rules;
use crate::checkpoint::DEFAULT_RETAINED;
use crate::config::{
    Autopilot, CommonOptions, Compression, Conditions, Delivery, Description, ElectionTimeout,
    InvalidSetting, Payload,
};
use crate::protocol::{Membership, Quorum, QuorumRule, Replicas, Shortfall};

/// A backend and its settings. They must be the same on every node of a cluster.
///
/// Start from [`Settings::new`] and adjust it with the `with_*` methods. [`Node::start`](crate::Node::start)
/// validates the result with [`Settings::check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The backend and its backend-specific settings.
    #[serde(flatten)]
    pub options: AnyOptions,
    /// The settings that all backends share.
    #[serde(flatten)]
    pub common: CommonOptions,
}

impl Settings {
    /// Creates settings for the backend of `options`, with default timers for a small cluster on fast links and
    /// [`Payload::Digest`].
    #[must_use]
    pub fn new(options: impl Into<AnyOptions>) -> Self {
        let options = options.into();
        let defaults = CommonOptions::of(options.description(), &Conditions::default());
        Self { options, common: CommonOptions { payload: Payload::Digest, ..defaults } }
    }

    /// Like [`new`](Self::new), with the default options of the registered backend `name` for `nodes` nodes.
    #[must_use]
    pub fn named(name: &str, nodes: u64) -> Option<Self> {
        let backend = Backend::named(name)?;
        let conditions = Conditions { nodes, losses: 1, answer_ns: 0 };
        Some(Self::new((backend.defaults)(&CommonOptions::of(backend.description, &conditions), &conditions)))
    }

    /// Sets how checkpoint bytes are replicated.
    #[must_use]
    pub fn with_payload(mut self, payload: Payload) -> Self {
        self.common.payload = payload;
        self
    }

    /// Keeps the bytes of each checkpoint on `replicas` nodes, its *holders*, instead of on all voters. The writer is
    /// one of them, and may [suggest](crate::Checkpoint::with_holders) the others.
    ///
    /// A write fails while fewer nodes are alive. In a cluster with fewer members, all of them are holders.
    #[must_use]
    pub fn with_replicas(mut self, replicas: u32) -> Self {
        self.common.replicas = Some(replicas);
        self
    }

    /// Sets how checkpoint bytes reach the replicas.
    #[must_use]
    pub fn with_delivery(mut self, delivery: Delivery) -> Self {
        self.common.delivery = delivery;
        self
    }

    /// Sets the election timeout, and the heartbeat interval that goes with it. For another interval, call
    /// [`with_heartbeat_ms`](Self::with_heartbeat_ms) afterwards.
    #[must_use]
    pub fn with_election_timeout(mut self, election_timeout: ElectionTimeout) -> Self {
        self.common.election_timeout = election_timeout;
        self.common.heartbeat_ns = CommonOptions::default_heartbeat_ns(
            self.description(),
            &Conditions::default(),
            election_timeout.lo_ns(),
        );
        self
    }

    /// Sets the interval between heartbeats, or between gossip rounds. It then stays fixed.
    #[must_use]
    pub fn with_heartbeat_ms(mut self, heartbeat_ms: u64) -> Self {
        self.common.heartbeat_ns = heartbeat_ms.saturating_mul(NS_PER_MS);
        self.common.adaptive_heartbeat = false;
        self
    }

    /// Turns on the [`Autopilot`], with this grace period and the default minimum of voters.
    #[must_use]
    pub fn with_voter_grace(mut self, grace: Duration) -> Self {
        let default = Autopilot::of(self.description(), self.common.election_timeout.hi_ns(), 1);
        self.common.autopilot = Some(Autopilot { voter_grace_ns: grace.as_nanos() as u64, ..default });
        self
    }

    /// Returns whether the [`Autopilot`] can work in a cluster that starts with `nodes` nodes. Its changes are
    /// safe only if any two quorums overlap.
    #[must_use]
    pub fn supports_autopilot(&self, nodes: u64) -> bool {
        self.description().demotes_voters && self.rules().is_partition_safe(nodes)
    }

    /// Returns the static description of the backend.
    #[must_use]
    pub fn description(&self) -> &'static Description {
        self.options.description()
    }

    /// Returns the name of the backend, as used on the command line.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.description().name
    }

    /// Returns the quorum and failure detection rules of the backend.
    #[must_use]
    pub fn rules(&self) -> &dyn Rules {
        self.options.rules()
    }

    /// Returns how many checkpoints per slot a node should retain if each is `bytes` long. The larger the
    /// checkpoints, the fewer are retained, to save memory.
    #[must_use]
    pub fn retained(&self, bytes: u64, on_disk: bool) -> usize {
        // Without its bytes in a log, a checkpoint replaces the previous one only once it is safely replicated.
        let one_is_enough = self.description().elects && self.common.payload == Payload::Digest;
        // On disk, keep the previous checkpoint too, as a fallback for disaster recovery (`recover`).
        let least = if one_is_enough && !on_disk { 1 } else { 2 };
        ((RETAINED_BYTES / bytes.max(1)) as usize).clamp(least, DEFAULT_RETAINED)
    }

    /// Validates the settings for a cluster of `nodes` nodes.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self, nodes: u64) -> Result<(), InvalidSetting> {
        self.common.check_timers(self.rules().uses_election_timeout())?;
        self.rules().check(&self.common, nodes)?;
        self.common.autopilot.map_or(Ok(()), |autopilot| autopilot.check(self.common.heartbeat_ns))?;
        if self.common.fan_out == Some(0) {
            return Err(InvalidSetting::new("fan-out", 0, "no node would pass anything on", "use 1 or more"));
        }
        if self.common.payload == Payload::Inline && self.description().payload == Payload::Digest {
            let problem = format!("{} does not carry checkpoints in its own messages", self.name());
            return Err(InvalidSetting::new("payload", Payload::Inline, problem, "use --payload digest"));
        }
        self.check_replicas()
    }

    fn check_replicas(&self) -> Result<(), InvalidSetting> {
        let Some(replicas) = self.common.replicas else { return Ok(()) };
        let invalid =
            |problem: &str, remedy: &str| Err(InvalidSetting::new("replicas", replicas, problem, remedy));
        let backend = self.description();
        if replicas == 0 {
            invalid("no node would store a checkpoint", "use 1 or more")
        } else if !backend.elects || backend.is_external || backend.is_ideal {
            invalid("the store makes no copies with this backend", "leave it out")
        } else if self.common.payload == Payload::Inline {
            invalid("an inline payload reaches all voters", "leave it out, or use --payload digest")
        } else if backend.is_byzantine_tolerant {
            invalid("a Byzantine holder could claim a copy that it lacks", "leave it out")
        } else {
            Ok(())
        }
    }

    /// Returns how many of `nodes` nodes can fail at once while the rest continue without losing a checkpoint.
    #[must_use]
    pub fn tolerated_losses(&self, nodes: u64) -> u64 {
        let by_votes = self.rules().tolerated_losses(nodes);
        let Some(replicas) = self.common.replicas.map(u64::from) else { return by_votes };
        by_votes.min(replicas.saturating_sub(1)).min(nodes.saturating_sub(replicas))
    }

    /// Like [`Rules::replicas`], but considers a fixed number of replicas.
    #[must_use]
    pub fn replicas(&self, membership: &Membership) -> Replicas {
        self.fixed_replicas(membership).unwrap_or_else(|| self.rules().replicas(membership))
    }

    /// Like [`Rules::eventual_replicas`], but considers a fixed number of replicas.
    #[must_use]
    pub fn eventual_replicas(&self, membership: &Membership) -> Replicas {
        self.fixed_replicas(membership).unwrap_or_else(|| self.rules().eventual_replicas(membership))
    }

    fn fixed_replicas(&self, membership: &Membership) -> Option<Replicas> {
        Some(Replicas::AnyOf(membership.alive.len().min(self.common.replicas? as usize)))
    }

    /// Returns the shortest and the longest time, in nanoseconds, from a node's last contact with the
    /// aggregator until the node suspects that the aggregator has failed.
    ///
    /// These values can differ from the configured election timeout. For gossip, both are roughly the gossip
    /// interval multiplied by the `suspicion` option. For backends without failover, both are 0.
    #[must_use]
    pub fn detection_ns(&self) -> (u64, u64) {
        self.rules().detection_ns(&self.common)
    }

    /// Returns how the store delivers checkpoints. `None` if they are not replicated, or if the log or an external
    /// system carries them.
    #[must_use]
    pub fn delivery(&self) -> Option<Delivery> {
        let backend = self.description();
        let delivers = backend.elects && !backend.is_external && self.common.payload == Payload::Digest;
        delivers.then_some(self.common.delivery)
    }

    /// Returns a one-line summary of the effective settings.
    #[must_use]
    pub fn describe(&self) -> String {
        let summary = self.rules().describe(&self.common);
        if !self.description().elects {
            return format!("backend {}: {summary}", self.name());
        }
        let compression = match self.common.compression {
            Compression::Off => String::new(),
            used => format!(", compression {used}"),
        };
        let autopilot = self.common.autopilot.map_or_else(String::new, |autopilot| {
            let fate = if self.description().replaces_voters { "replaced" } else { "demoted" };
            format!("; dead voters {fate} after {}", exact_ms(autopilot.voter_grace_ns))
        });
        let delivery = match (self.delivery(), self.common.fan_out) {
            (Some(Delivery::Epidemic), Some(fan_out)) => format!("; epidemic delivery, fan-out {fan_out}"),
            (Some(delivery), _) => format!("; {delivery} delivery"),
            (None, _) => String::new(),
        };
        let replicas = self.common.replicas.map_or_else(String::new, |count| format!(", replicas {count}"));
        format!(
            "backend {}, payload {}{replicas}{compression}: {summary}{autopilot}{delivery}",
            self.name(),
            self.common.payload
        )
    }

    /// Checks whether enough nodes are alive to acknowledge writes. If not, returns how many are alive and
    /// how many are needed.
    #[must_use]
    pub fn shortfall(&self, membership: &Membership) -> Option<Shortfall> {
        self.rules().quorum(membership).shortfall(membership)
    }

    /// Like [`shortfall`](Self::shortfall), for a fixed number of replicas. New nodes can make up for this one.
    #[must_use]
    pub fn shortfall_of_holders(&self, membership: &Membership) -> Option<Shortfall> {
        let needed = self.common.replicas? as usize;
        Quorum { of: &membership.members, what: "nodes", needed, why: QuorumRule::Replicas }
            .shortfall(membership)
    }
}

/// Memory budget for the retained checkpoints of one slot, in bytes.
const RETAINED_BYTES: u64 = 16 << 20;

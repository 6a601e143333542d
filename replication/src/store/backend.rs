//! The registry of backends, their [`Options`], and the [`Settings`] of a store.
//!
//! This crate names no protocol. A program has the backends of the protocol crates that it links.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::config::{
    Autopilot, Compression, Config, Delivery, ElectionTimeout, InvalidSetting, Opening, Payload,
};
use super::protocol::{Context, Protocol};
use super::refill::Refill;
use super::settings::{
    CommonOptions, Conditions, Description, Membership, PUT_TIMEOUT_MS, Quorum, QuorumRule, Replicas, Rules,
    Shortfall, exact_ms,
};
use super::survivor::ReadLog;
use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::net::transport::Frame;
use crate::net::transport::signer::Signer;
use crate::support::duration::NS_PER_MS;

/// Falsifies one of a protocol's own messages for Byzantine faults, or returns `None` for any other frame.
pub type Contradict = fn(&Frame, &dyn Signer, &mut ChaCha8Rng) -> Option<Frame>;

/// The options of one backend: a struct that flags, experiments and manifests all deserialize into. A field
/// that users may set needs an entry in [`Description::flags`]. Add the type to the registry with [`register!`](crate::register).
pub trait Options: Rules + Serialize + DeserializeOwned + Any + Send + Sync {
    /// The backend's name and static properties.
    const DESCRIPTION: Description;
    /// For a protocol that signs its messages: how a Byzantine node contradicts itself.
    const CONTRADICT: Option<Contradict> = None;
    /// For a protocol that keeps its records in a log: how a disaster recovery reads that log.
    const READ_LOG: Option<ReadLog> = None;

    /// Returns the options that apply if the user gives none.
    fn defaults(common: &CommonOptions, conditions: &Conditions) -> Self;

    /// Starts the protocol on one node. The settings have passed [`Rules::check`].
    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>>;

    /// Returns how a node rebuilds a lost disk from its peers before it starts. Without this, a node with a wiped
    /// disk takes part as if it had never stored anything.
    fn refill(&self, config: Config) -> Option<Box<dyn Refill>>;
}

/// The object-safe part of [`Options`].
trait ErasedOptions: Rules + Any + Send + Sync {
    fn description(&self) -> &'static Description;
    fn to_json(&self) -> Value;
    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>>;
    fn refill(&self, config: Config) -> Option<Box<dyn Refill>>;
}

impl<O: Options> ErasedOptions for O {
    fn description(&self) -> &'static Description {
        const { &O::DESCRIPTION }
    }

    fn to_json(&self) -> Value {
        serde_json::to_value(self).expect("options are plain data")
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Options::start(self, context)
    }

    fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        Options::refill(self, config)
    }
}

/// A backend that is chosen at run time, with its [`Options`]. Serialized as the options' fields and `backend`,
/// the backend's name.
#[derive(Debug, Clone)]
pub struct AnyOptions(Arc<dyn ErasedOptions>);

impl<O: Options> From<O> for AnyOptions {
    fn from(options: O) -> Self {
        Self(Arc::new(options))
    }
}

impl AnyOptions {
    /// Returns the options if they have the type `O`.
    #[must_use]
    pub fn downcast<O: Options>(&self) -> Option<&O> {
        (&*self.0 as &dyn Any).downcast_ref()
    }

    /// Returns each flag's name and its value as written on the command line.
    pub(super) fn flags(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let fields = self.fields();
        self.0.description().flags.iter().map(move |flag| match &fields[&field_name(flag.name)] {
            Value::String(text) => (flag.name, text.clone()),
            value => {
                (flag.name, value.as_f64().map_or_else(|| value.to_string(), |number| number.to_string()))
            }
        })
    }

    /// Returns these options with `flag` set to `value`, as written on the command line.
    ///
    /// # Errors
    /// The backend has no such flag, or the value does not have its type.
    pub fn with_flag(&self, flag: &'static str, value: &str) -> Result<Self, InvalidSetting> {
        let name = self.0.description().name;
        let mut fields = self.fields();
        let Some(field) = fields.get_mut(&field_name(flag)) else {
            let has_flag = |other: &&&Backend| other.description.flags.iter().any(|known| known.name == flag);
            let others: Vec<_> =
                backends().iter().filter(has_flag).map(|other| other.description.name).collect();
            let remedy = format!("leave it out, or use --backend {}", others.join(" or "));
            return Err(InvalidSetting::new(
                flag,
                value,
                format!("not supported by --backend {name}"),
                remedy,
            ));
        };

        let example = field.as_f64().map_or_else(|| field.to_string(), |number| number.to_string());
        let invalid =
            |problem: &str| InvalidSetting::new(flag, value, problem, format!("use for example {example}"));
        *field = parse_like(field, value).map_err(invalid)?;
        Self::parse(name, fields).map_err(|error| invalid(&error.to_string()))
    }

    fn fields(&self) -> Map<String, Value> {
        match self.0.to_json() {
            Value::Object(fields) => fields,
            _ => Map::new(),
        }
    }

    fn parse(name: &str, fields: Map<String, Value>) -> serde_json::Result<Self> {
        let backend =
            backends().iter().find(|backend| field_name(backend.description.name) == field_name(name));
        let backend = backend.ok_or_else(|| {
            serde_json::Error::custom(format!(
                "this program lacks the backend `{name}`: use the one that ran it"
            ))
        })?;
        // Options without fields may be a unit struct.
        (backend.parse)(Value::Null).or_else(|_| (backend.parse)(fields.into()))
    }

    pub(super) fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        self.0.start(context)
    }
}

/// Parses `text` as a value of the same JSON type as `current`.
fn parse_like(current: &Value, text: &str) -> Result<Value, &'static str> {
    let parsed = serde_json::from_str::<Value>(text).ok();
    match current {
        Value::String(_) => Ok(text.into()),
        Value::Number(number) if number.is_f64() => parsed.filter(Value::is_number).ok_or("not a number"),
        Value::Number(_) => parsed.filter(Value::is_i64).ok_or("not a whole number"),
        _ => Ok(parsed.unwrap_or_else(|| text.into())),
    }
}

fn field_name(flag: &str) -> String {
    flag.replace('-', "_")
}

impl PartialEq for AnyOptions {
    fn eq(&self, other: &Self) -> bool {
        self.0.description().name == other.0.description().name && self.fields() == other.fields()
    }
}

impl Eq for AnyOptions {}

impl Serialize for AnyOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let name = ("backend".to_owned(), field_name(self.0.description().name).into());
        serializer.collect_map(std::iter::once(name).chain(self.fields()))
    }
}

impl<'de> Deserialize<'de> for AnyOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        let Some(Value::String(name)) = fields.remove("backend") else {
            return Err(D::Error::missing_field("backend"));
        };
        Self::parse(&name, fields).map_err(D::Error::custom)
    }
}

/// An entry of the registry.
pub struct Backend {
    /// The backend's name, flags and capabilities.
    pub description: &'static Description,
    /// See [`Options::defaults`].
    pub defaults: fn(&CommonOptions, &Conditions) -> AnyOptions,
    parse: fn(Value) -> serde_json::Result<AnyOptions>,
    pub(super) contradict: Option<Contradict>,
    pub(crate) read_log: Option<ReadLog>,
}

impl Backend {
    /// Returns the registered backend called `name`.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        backends().iter().copied().find(|backend| backend.description.name == name)
    }

    /// Returns the entry for `O`.
    #[must_use]
    pub const fn of<O: Options>() -> Self {
        Self {
            description: const { &O::DESCRIPTION },
            defaults: |common, conditions| O::defaults(common, conditions).into(),
            parse: |fields| O::deserialize(fields).map(AnyOptions::from),
            contradict: O::CONTRADICT,
            read_log: O::READ_LOG,
        }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description.name)
    }
}

inventory::collect!(Backend);

#[doc(hidden)]
pub use inventory::submit;

/// Adds the backend with the [`Options`] type `$options` to the registry of every program that links this crate.
#[macro_export]
macro_rules! register {
    ($options:ty) => {
        $crate::store::backend::submit!($crate::Backend::of::<$options>());
    };
}

/// Returns the backends of this program, in display order.
#[must_use]
pub fn backends() -> &'static [&'static Backend] {
    static SORTED: LazyLock<Vec<&Backend>> = LazyLock::new(|| {
        let mut backends: Vec<&Backend> = inventory::iter::<Backend>.into_iter().collect();
        backends.sort_by_key(|backend| (backend.description.position, backend.description.name));
        backends
    });
    &SORTED
}

/// Returns the description of the backend called `name`.
#[must_use]
pub fn described(name: &str) -> Option<&'static Description> {
    Backend::named(name).map(|backend| backend.description)
}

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
        let defaults = CommonOptions::of(options.0.description(), &Conditions::default());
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
        self.common.election_timeout_lo_ns = election_timeout.from_ms.saturating_mul(NS_PER_MS);
        self.common.election_timeout_hi_ns = election_timeout.to_ms.saturating_mul(NS_PER_MS);
        self.common.heartbeat_ns = CommonOptions::default_heartbeat_ns(
            self.description(),
            &Conditions::default(),
            self.common.election_timeout_lo_ns,
        );
        self
    }

    /// Sets the interval between heartbeats, or between gossip rounds.
    #[must_use]
    pub fn with_heartbeat_ms(mut self, heartbeat_ms: u64) -> Self {
        self.common.heartbeat_ns = heartbeat_ms.saturating_mul(NS_PER_MS);
        self
    }

    /// Turns on the [`Autopilot`], with this grace period and the default minimum of voters.
    #[must_use]
    pub fn with_voter_grace(mut self, grace: Duration) -> Self {
        let default = Autopilot::of(self.description(), self.common.election_timeout_hi_ns, 1);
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
        self.options.0.description()
    }

    /// Returns the name of the backend, as used on the command line.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.description().name
    }

    /// Returns the quorum and failure detection rules of the backend.
    #[must_use]
    pub fn rules(&self) -> &dyn Rules {
        &*self.options.0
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
        self.common.check_timers(self.rules())?;
        self.rules().check(&self.common, nodes)?;
        self.common.autopilot.map_or(Ok(()), |autopilot| autopilot.check(&self.common))?;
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

/// The configuration of a cluster's store: the user's [`Settings`], plus values that depend on the cluster
/// and its workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreConfig {
    /// The backend and its timers.
    pub settings: Settings,
    /// The initial members. A node that joins later lists itself and the nodes that it knows.
    pub nodes: BTreeSet<NodeId>,
    /// How long a `put` or a read may make no progress before it fails, in milliseconds. Large checkpoints
    /// get more time. Defaults to [`PUT_TIMEOUT_MS`].
    pub min_put_timeout_ms: u64,
    /// Number of checkpoints kept per slot; see [`Settings::retained`]. Defaults to [`DEFAULT_RETAINED`].
    pub retained: usize,
    /// Seed for timers and other random choices. Each node mixes in its id.
    pub seed: u64,
}

impl StoreConfig {
    /// Validates the settings for the initial members. A node that `joins` is among `nodes` whether or not it was one
    /// of those.
    pub(crate) fn check(&self, joins: bool) -> Result<(), InvalidSetting> {
        let nodes = self.nodes.len() as u64;
        if joins && nodes > 1 && self.settings.check(nodes - 1).is_ok() {
            return Ok(());
        }
        self.settings.check(nodes)
    }

    /// Creates the configuration of a cluster of `nodes`, with defaults for the other fields.
    #[must_use]
    pub fn new(settings: Settings, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            settings,
            nodes: nodes.into_iter().collect(),
            min_put_timeout_ms: PUT_TIMEOUT_MS,
            retained: DEFAULT_RETAINED,
            seed: 0,
        }
    }

    /// Sets [`retained`](Self::retained).
    #[must_use]
    pub fn retaining(self, retained: usize) -> Self {
        Self { retained, ..self }
    }

    pub(super) fn resolve(&self) -> Config {
        let common = &self.settings.common;
        Config {
            nodes: self.nodes.clone(),
            payload: common.payload,
            delivery: common.delivery,
            replicas: common.replicas,
            fan_out: common.fan_out,
            election_timeout: common.election_timeout(),
            heartbeat_ms: common.heartbeat_ms(),
            min_put_timeout_ms: self.min_put_timeout_ms,
            retained: self.retained,
            seed: self.seed,
            autopilot: common.autopilot,
            ignore_links: common.ignore_links,
        }
    }

    pub(crate) fn refill(&self) -> Option<Box<dyn Refill>> {
        self.settings.options.0.refill(self.resolve())
    }
}

/// Memory budget for the retained checkpoints of one slot, in bytes.
const RETAINED_BYTES: u64 = 16 << 20;

//! The list of backends, their [`Settings`], and [`open`], which starts the store of one node.
//!
//! This is the only file that matches on the backend. Each backend defines its options, defaults and rules in
//! its own folder.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backup::{self, BackupStore};
use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::config::{ConfigError, ElectionTimeout, Opening, Payload, Resolved, Site};
use crate::gossip::{self, GossipStore};
use crate::ledger::{self, LedgerStore};
use crate::local::{self, LocalStore};
use crate::raft::{self, Electorate, RaftStore, Voting};
use crate::refill::Refill;
use crate::settings::{
    Conditions, Description, GivenOptions, InvalidSetting, Membership, NS_PER_MS, PUT_TIMEOUT_MS, Rules,
    Shared, Shortfall,
};
use crate::storage::Storage;
use crate::store::AnyStore;

use crate::watchdog;

/// An entry of [`BACKENDS`]: a backend that the user can select.
#[derive(Debug)]
pub struct BackendChoice {
    /// The backend's name, options and capabilities.
    pub description: &'static Description,
    /// Builds the backend's [`Scheme`] from the given options, using defaults for the rest.
    pub with: fn(given: &GivenOptions, shared: &Shared, conditions: &Conditions) -> Scheme,
}

/// All backends, in display order.
pub static BACKENDS: &[BackendChoice] = &[
    BackendChoice { description: &local::NONE, with: |_, _, _| Scheme::None },
    BackendChoice { description: &local::LOCAL, with: |_, _, _| Scheme::Local },
    BackendChoice { description: &raft::RAFT, with: |_, _, _| Scheme::Raft },
    BackendChoice {
        description: &raft::SUBSET,
        with: |given, shared, conditions| Scheme::RaftSubset(raft::Subset::with(given, shared, conditions)),
    },
    BackendChoice {
        description: &gossip::GOSSIP,
        with: |given, shared, conditions| {
            Scheme::Gossip(gossip::Gossip::with(given, shared, conditions.nodes))
        },
    },
    BackendChoice {
        description: &backup::BACKUP,
        with: |given, _, conditions| Scheme::Backup(backup::Backup::with(given, conditions)),
    },
    BackendChoice { description: &ledger::LEDGER, with: |_, _, _| Scheme::Ledger },
];

/// Returns the description of the backend called `name`.
#[must_use]
pub fn described(name: &str) -> Option<&'static Description> {
    BACKENDS.iter().map(|choice| choice.description).find(|backend| backend.name == name)
}

/// The selected backend, with the settings that apply only to that backend.
///
/// Settings that apply to every backend are in [`Shared`]. [`Settings`] combines the two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "backend", rename_all = "snake_case")]
pub enum Scheme {
    /// No replication and no failover. The node with the lowest id is the aggregator and keeps all
    /// checkpoints in memory.
    None,
    /// Like [`None`](Self::None), but the aggregator keeps checkpoints on disk and resumes from them after a
    /// restart.
    Local,
    /// Raft in which every node votes and stores checkpoints. A write is acknowledged by a majority.
    Raft,
    /// Raft among the most suitable nodes (see [`suitability`](crate::suitability)). The other nodes store
    /// nothing.
    RaftSubset(raft::Subset),
    /// Nodes announce checkpoints by gossip and pull the bytes from any replica, without a log.
    Gossip(gossip::Gossip),
    /// Primary-backup replication, without consensus.
    Backup(backup::Backup),
    /// A Byzantine fault tolerant ledger (Tendermint consensus). Requires at least four nodes.
    Ledger,
}

impl Scheme {
    /// Returns the backend's description and rules.
    pub(crate) fn parts(&self) -> (&'static Description, &dyn Rules) {
        match self {
            Self::None => (&local::NONE, &local::Alone),
            Self::Local => (&local::LOCAL, &local::Alone),
            Self::Raft => (&raft::RAFT, &raft::RaftRules),
            Self::RaftSubset(subset) => (&raft::SUBSET, subset),
            Self::Gossip(gossip) => (&gossip::GOSSIP, gossip),
            Self::Backup(backup) => (&backup::BACKUP, backup),
            Self::Ledger => (&ledger::LEDGER, &ledger::LedgerRules),
        }
    }
}

/// A backend and its settings. They must be the same on every node of a cluster.
///
/// Start from [`Settings::new`] and adjust it with the `with_*` methods. [`Node::start`](crate::Node::start)
/// validates the result with [`Settings::check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The backend and its backend-specific settings.
    #[serde(flatten)]
    pub scheme: Scheme,
    /// The settings that all backends share.
    #[serde(flatten)]
    pub shared: Shared,
}

impl Settings {
    /// Creates settings for `scheme`, with default timers for a small cluster on fast links and
    /// [`Payload::Digest`].
    #[must_use]
    pub fn new(scheme: Scheme) -> Self {
        let defaults = Shared::of(scheme.parts().0, &Conditions::default());
        Self { scheme, shared: Shared { payload: Payload::Digest, ..defaults } }
    }

    /// Sets how checkpoint bytes are replicated.
    #[must_use]
    pub fn with_payload(mut self, payload: Payload) -> Self {
        self.shared.payload = payload;
        self
    }

    /// Sets the election timeout.
    #[must_use]
    pub fn with_election_timeout(mut self, election_timeout: ElectionTimeout) -> Self {
        self.shared.election_timeout_lo_ns = election_timeout.from_ms.saturating_mul(NS_PER_MS);
        self.shared.election_timeout_hi_ns = election_timeout.to_ms.saturating_mul(NS_PER_MS);
        self
    }

    /// Sets the interval between heartbeats, or between gossip rounds.
    #[must_use]
    pub fn with_heartbeat_ms(mut self, heartbeat_ms: u64) -> Self {
        self.shared.heartbeat_ns = heartbeat_ms.saturating_mul(NS_PER_MS);
        self
    }

    /// Returns the static description of the backend.
    #[must_use]
    pub fn description(&self) -> &'static Description {
        self.scheme.parts().0
    }

    /// Returns the name of the backend, as used on the command line.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.description().name
    }

    /// Returns the quorum and failure detection rules of the backend.
    #[must_use]
    pub fn rules(&self) -> &dyn Rules {
        self.scheme.parts().1
    }

    /// Returns how many checkpoints per slot a node should retain if each is `bytes` long. The larger the
    /// checkpoints, the fewer are retained, to save memory.
    #[must_use]
    pub fn retained(&self, bytes: u64, on_disk: bool) -> usize {
        // Retaining only the newest checkpoint is safe if the previous one is never discarded too early.
        // Under Raft with digest payloads and under the ledger, the new checkpoint is on a majority before it
        // replaces the previous one. Under gossip and backup, a node keeps the previous checkpoint anyway
        // until the newest is safely replicated.
        let one_is_enough = match self.scheme {
            Scheme::Raft | Scheme::RaftSubset(_) => self.shared.payload == Payload::Digest,
            Scheme::Gossip(_) | Scheme::Backup(_) | Scheme::Ledger => true,
            Scheme::None | Scheme::Local => false,
        };
        // On disk, keep the previous checkpoint too, as a fallback for disaster recovery (`recover`).
        let least = if one_is_enough && !on_disk { 1 } else { 2 };
        ((RETAINED_BYTES / bytes.max(1)) as usize).clamp(least, DEFAULT_RETAINED)
    }

    /// Validates the settings for a cluster of `nodes` nodes.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self, nodes: u64) -> Result<(), InvalidSetting> {
        self.shared.check_timers(self.rules())?;
        self.rules().check(&self.shared, nodes)
    }

    /// Returns the shortest and the longest time, in nanoseconds, from a node's last contact with the
    /// aggregator until the node suspects that the aggregator has failed.
    ///
    /// These values can differ from the configured election timeout. For gossip, both are roughly the gossip
    /// interval multiplied by the `suspicion` option. For backup, they are the timeouts of the node that is
    /// first in line to take over. For backends without failover, both are 0.
    #[must_use]
    pub fn detection_ns(&self) -> (u64, u64) {
        self.rules().detection_ns(&self.shared)
    }

    /// Returns a one-line summary of the effective settings.
    #[must_use]
    pub fn describe(&self) -> String {
        let said = self.rules().describe(&self.shared);
        if !self.description().elects {
            return format!("backend {}: {said}", self.name());
        }
        let compression = match self.shared.compression {
            crate::Compression::Off => String::new(),
            used => format!(", compression {used}"),
        };
        format!("backend {}, payload {}{compression}: {said}", self.name(), self.shared.payload)
    }

    /// Checks whether enough nodes are alive to acknowledge writes. If not, returns how many are alive and
    /// how many are needed.
    #[must_use]
    pub fn shortfall(&self, membership: &Membership) -> Option<Shortfall> {
        self.rules().quorum(membership).shortfall(membership)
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

    fn resolve<Own>(&self, own: Own) -> Resolved<Own> {
        let shared = &self.settings.shared;
        Resolved {
            own,
            nodes: self.nodes.clone(),
            payload: shared.payload,
            election_timeout: shared.election_timeout(),
            heartbeat_ms: shared.heartbeat_ms(),
            min_put_timeout_ms: self.min_put_timeout_ms,
            retained: self.retained,
            seed: self.seed,
        }
    }

    /// Returns the backend's procedure for rebuilding a node's lost store from its peers, or `None` if the
    /// backend does not replicate.
    pub(crate) fn refill(&self) -> Option<Box<dyn Refill>> {
        Some(match self.settings.scheme {
            Scheme::None | Scheme::Local => return None,
            Scheme::Raft => Box::new(self.resolve(ALL_VOTE)),
            Scheme::RaftSubset(subset) => Box::new(self.resolve(subset.voting())),
            Scheme::Gossip(gossip) => Box::new(self.resolve(gossip)),
            Scheme::Backup(backup) => Box::new(self.resolve(backup)),
            Scheme::Ledger => Box::new(self.resolve(ledger::LedgerRules)),
        })
    }

    fn other_backend<S: Send + 'static>(&self) -> Opening<S> {
        Box::pin(std::future::ready(Err(ConfigError::OtherBackend(self.settings.name()))))
    }
}

/// Memory budget for the retained checkpoints of one slot, in bytes.
const RETAINED_BYTES: u64 = 16 << 20;
const ALL_VOTE: Voting = Voting { electorate: Electorate::AllNodes };

impl RaftStore {
    /// Opens the Raft backend directly. Unlike [`open`], this function does not monitor the disk,
    /// and does not close the store after a fatal failure.
    ///
    /// # Errors
    /// As [`open`], and [`ConfigError::OtherBackend`].
    pub fn open(config: StoreConfig, site: Site) -> Opening<Arc<Self>> {
        match config.settings.scheme {
            Scheme::Raft => Self::open_with(config.resolve(ALL_VOTE), site),
            Scheme::RaftSubset(subset) => Self::open_with(config.resolve(subset.voting()), site),
            _ => config.other_backend(),
        }
    }
}

impl GossipStore {
    /// Opens the gossip backend directly. Unlike [`open`], this function does not monitor the disk,
    /// and does not close the store after a fatal failure.
    ///
    /// # Errors
    /// As [`open`], and [`ConfigError::OtherBackend`].
    pub fn open(config: StoreConfig, site: Site) -> Opening<Arc<Self>> {
        let Scheme::Gossip(own) = config.settings.scheme else { return config.other_backend() };
        Self::open_with(config.resolve(own), site)
    }
}

impl BackupStore {
    /// Opens the primary-backup backend directly. Unlike [`open`], this function does not monitor the disk,
    /// and does not close the store after a fatal failure.
    ///
    /// # Errors
    /// As [`open`], and [`ConfigError::OtherBackend`].
    pub fn open(config: StoreConfig, site: Site) -> Opening<Arc<Self>> {
        let Scheme::Backup(own) = config.settings.scheme else { return config.other_backend() };
        Self::open_with(config.resolve(own), site)
    }
}

/// Opens this node's store. Most callers use [`Node::start`](crate::Node::start) instead.
///
/// If the node has storage, call [`admit`](crate::admit) first and pass the [`Site`] that it returns.
/// Otherwise a node that has lost its stored data would vote as if that data were intact.
///
/// # Errors
/// Fails if the configuration is invalid or the storage cannot be used.
pub fn open(config: StoreConfig, site: Site) -> Opening<AnyStore> {
    Box::pin(start(config, site))
}

async fn start(config: StoreConfig, site: Site) -> Result<AnyStore, ConfigError> {
    let (failure, supervisor) = (site.supervisor.failure(), site.supervisor.clone());
    let (node, disk) = (site.transport.local(), site.storage.as_ref().map(Storage::disk));
    let (observer, timeout) = (site.observer.clone(), Duration::from_millis(config.min_put_timeout_ms));
    let store: AnyStore = match config.settings.scheme {
        Scheme::None | Scheme::Local => LocalStore::open_with(config.resolve(local::Alone), site).await?,
        Scheme::Raft | Scheme::RaftSubset(_) => RaftStore::open(config, site).await?,
        Scheme::Gossip(_) => GossipStore::open(config, site).await?,
        Scheme::Backup(_) => BackupStore::open(config, site).await?,
        Scheme::Ledger => LedgerStore::open_with(config.resolve(ledger::LedgerRules), site).await?,
    };
    if let Some(disk) = disk {
        tokio::spawn(watchdog::run(node, disk, Arc::downgrade(&store), observer, supervisor, timeout));
    }
    let supervised = Arc::downgrade(&store);
    tokio::spawn(async move {
        if failure.await.is_some()
            && let Some(store) = supervised.upgrade()
        {
            store.close().await;
        }
    });
    Ok(store)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Backup;
    use crate::config::Exchange;
    use crate::gossip::{Detector, Gossip};
    use crate::raft::Subset;
    use crate::settings::Replicas;

    fn plan(scheme: Scheme) -> Settings {
        Settings {
            scheme,
            shared: Shared {
                adaptive: false,
                payload: Payload::Inline,
                exchange: Exchange::Star,
                compression: Default::default(),
                election_timeout_lo_ns: 1_000_000_000,
                election_timeout_hi_ns: 2_000_000_000,
                heartbeat_ns: 100_000_000,
                fast_failover: false,
            },
        }
    }

    fn ids(nodes: impl IntoIterator<Item = u64>) -> Vec<NodeId> {
        nodes.into_iter().map(NodeId).collect()
    }

    fn membership(
        members: impl IntoIterator<Item = u64>,
        alive: impl IntoIterator<Item = u64>,
        voters: impl IntoIterator<Item = u64>,
    ) -> Membership {
        let members = ids(members);
        Membership { initial_members: members.len(), members, alive: ids(alive), voters: ids(voters) }
    }

    const SUBSET: Scheme = Scheme::RaftSubset(Subset { voters: 3, voter_grace_ns: 10_000_000_000 });
    const GOSSIP: Scheme =
        Scheme::Gossip(Gossip { replicas: 6, fan_out: 2, suspicion_milli: 6000, detector: Detector::Swim });

    #[test]
    fn a_shortfall_is_reported_once_the_backend_cannot_acknowledge() {
        let short = |scheme, alive: u64, voters: &[u64]| {
            plan(scheme).shortfall(&membership(1..=10, 1..=alive, voters.iter().copied()))
        };
        assert_eq!(short(Scheme::Raft, 6, &[]), None);
        let words = short(Scheme::Raft, 5, &[]).unwrap().to_string();
        assert_eq!(words, "no majority is left: 5 of 10 nodes alive, 6 needed");
        assert_eq!(short(SUBSET, 2, &[]), None, "the voters are not known yet");
        assert_eq!(short(SUBSET, 2, &[1, 2, 9]), None);
        let words = short(SUBSET, 5, &[1, 8, 9]).unwrap().to_string();
        assert_eq!(words, "no majority is left: 1 of 3 voters alive, 2 needed");
        assert_eq!(short(GOSSIP, 6, &[]), None);
        let words = short(GOSSIP, 5, &[]).unwrap().to_string();
        assert!(words.starts_with("too few nodes are left to hold a checkpoint: 5 of 10"), "{words}");
        assert_eq!(short(Scheme::Backup(Backup { backups: 2 }), 3, &[]), None);
        assert_eq!(short(Scheme::Backup(Backup { backups: 2 }), 2, &[]).unwrap().needed, 3);
    }

    #[test]
    fn a_ledger_needs_four_nodes_and_more_than_two_thirds_alive() {
        let mut ledger = plan(Scheme::Ledger);
        ledger.shared.payload = Payload::Digest;
        let short = |nodes, alive: u64| ledger.shortfall(&membership(1..=nodes, 1..=alive, []));
        for (nodes, needed) in [(4, 3), (5, 4), (7, 5), (10, 7)] {
            assert_eq!(short(nodes, needed), None);
            assert_eq!(short(nodes, needed - 1).map(|short| short.needed as u64), Some(needed));
        }
        let words = short(4, 2).unwrap().to_string();
        assert_eq!(words, "fewer than two thirds are left: 2 of 4 nodes alive, 3 needed");
        let refused = ledger.check(3).unwrap_err().to_string();
        assert!(refused.starts_with("--nodes 3: ") && ledger.check(4).is_ok(), "{refused}");
        assert!(plan(Scheme::Ledger).check(4).is_err(), "a ledger rejects inline payloads");
    }

    #[test]
    fn quorums_follow_membership_changes() {
        // The cluster started with five nodes. Nodes 1 and 2 have left, and node 3 is dead.
        let after = membership([3, 4, 5], [4, 5], [3, 4, 5]);
        assert_eq!(plan(Scheme::Raft).shortfall(&after), None);
        assert_eq!(plan(Scheme::Raft).rules().replicas(&after), Replicas::Nodes(ids([4, 5])));
        // Gossip still requires a majority after the cluster has grown.
        let grown = Membership { initial_members: 10, ..membership(1..=13, 1..=6, []) };
        assert_eq!(plan(GOSSIP).shortfall(&grown).map(|short| (short.alive, short.needed)), Some((6, 7)));
        // A node that is still joining does not count towards the quorum.
        let joining = membership(1..=6, [1, 2, 6], 1..=5);
        assert_eq!(plan(Scheme::Raft).shortfall(&joining).map(|short| (short.alive, short.of)), Some((2, 5)));
    }

    #[test]
    fn without_replication_only_the_lowest_node_is_required() {
        for scheme in [Scheme::None, Scheme::Local] {
            assert_eq!(plan(scheme).shortfall(&membership(1..=4, [1], [])), None);
            let words = plan(scheme).shortfall(&membership(1..=4, [2, 3, 4], [])).unwrap().to_string();
            assert_eq!(words, "the aggregator is down, and this backend has no failover");
            assert_eq!(
                plan(scheme).rules().replicas(&membership(1..=4, [1, 2], [])),
                Replicas::Nodes(ids([1]))
            );
            assert_eq!(plan(scheme).detection_ns(), (0, 0));
        }
    }

    #[test]
    fn expected_replicas_depend_on_the_backend() {
        let expected = |scheme, voters: &[u64]| {
            plan(scheme).rules().replicas(&membership(1..=4, [1, 2, 4], voters.iter().copied()))
        };
        assert_eq!(expected(Scheme::Raft, &[]), Replicas::Nodes(ids([1, 2, 4])));
        assert_eq!(expected(SUBSET, &[2, 3, 4]), Replicas::Nodes(ids([2, 4])));
        assert_eq!(expected(SUBSET, &[]), Replicas::AnyOf(2));
        assert_eq!(expected(GOSSIP, &[]), Replicas::AnyOf(3));
        assert_eq!(expected(Scheme::Backup(Backup { backups: 1 }), &[]), Replicas::AnyOf(2));
    }

    #[test]
    fn gossip_reports_its_effective_timeout() {
        let mut gossip = plan(GOSSIP);
        gossip.shared.heartbeat_ns = 250_000_000;
        assert_eq!(gossip.detection_ns(), (1_500_000_000, 1_500_000_000));
        assert!(gossip.describe().contains("about 1500ms"), "{}", gossip.describe());
        assert_eq!(plan(SUBSET).detection_ns(), (1_000_000_000, 2_000_000_000));
    }

    #[test]
    fn only_one_large_checkpoint_is_retained_in_memory() {
        let mut raft = plan(Scheme::Raft);
        assert_eq!(raft.retained(16_000_000, false), 2, "the log also holds the bytes");
        raft.shared.payload = Payload::Digest;
        let backup = plan(Scheme::Backup(Backup { backups: 2 }));
        for plan in [raft, plan(GOSSIP), backup, plan(Scheme::Ledger)] {
            let retained = [(16_000_000, false), (16_000_000, true), (248_024, false)]
                .map(|(bytes, on_disk)| plan.retained(bytes, on_disk));
            assert_eq!(retained, [1, 2, DEFAULT_RETAINED], "{}", plan.name());
        }
    }

    #[test]
    fn an_even_number_of_voters_causes_a_warning() {
        assert!(plan(SUBSET).rules().warnings().is_empty());
        let even = plan(Scheme::RaftSubset(Subset { voters: 4, voter_grace_ns: 1 }));
        assert!(
            even.rules().warnings()[0].starts_with("--voters 4: an even number"),
            "{:?}",
            even.rules().warnings()
        );
    }

    #[test]
    fn every_scheme_round_trips_through_json() {
        let backup = Scheme::Backup(Backup { backups: 2 });
        for scheme in [Scheme::None, Scheme::Local, Scheme::Raft, SUBSET, GOSSIP, backup, Scheme::Ledger] {
            let plan = plan(scheme);
            let text = serde_json::to_string(&plan).unwrap();
            assert_eq!(serde_json::from_str::<Settings>(&text).unwrap(), plan, "{text}");
            let word = plan.name().replace('-', "_");
            assert!(text.contains(&format!("\"backend\":\"{word}\"")), "{text}");
        }
    }
}

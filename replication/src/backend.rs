//! The list of backends. This is the only file that matches on one: what is said and decided of it is in its folder.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backup::{self, BackupStore};
use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::config::{ConfigError, Opening, Payload, Resolved, Site, Window};
use crate::gossip::{self, GossipStore};
use crate::ledger::{self, LedgerStore};
use crate::local::{self, LocalStore};
use crate::raft::{self, Electorate, RaftStore, Voting};
use crate::refill::Refill;
use crate::settings::{
    Conditions, Description, Given, Membership, NS_PER_MS, PUT_TIMEOUT_MS, Refusal, Rules, Shared, Shortfall,
};
use crate::storage::Storage;
use crate::store::AnyStore;

use crate::watchdog;

/// A backend that can be chosen.
#[derive(Debug)]
pub struct Choice {
    pub description: &'static Description,
    /// The backend with the options that were given, and defaults for the others.
    pub with: fn(given: &Given, shared: &Shared, conditions: &Conditions) -> Scheme,
}

/// Every backend, in the order in which they are shown.
pub static BACKENDS: &[Choice] = &[
    Choice { description: &local::NONE, with: |_, _, _| Scheme::None },
    Choice { description: &local::LOCAL, with: |_, _, _| Scheme::Local },
    Choice { description: &raft::EVERYONE, with: |_, _, _| Scheme::Raft },
    Choice {
        description: &raft::SUBSET,
        with: |given, shared, conditions| Scheme::RaftSubset(raft::Subset::with(given, shared, conditions)),
    },
    Choice {
        description: &gossip::GOSSIP,
        with: |given, shared, conditions| {
            Scheme::Gossip(gossip::Gossip::with(given, shared, conditions.nodes))
        },
    },
    Choice {
        description: &backup::BACKUP,
        with: |given, _, conditions| Scheme::Backup(backup::Backup::with(given, conditions)),
    },
    Choice { description: &ledger::LEDGER, with: |_, _, _| Scheme::Ledger },
];

/// The description of the backend with this name.
#[must_use]
pub fn described(name: &str) -> Option<&'static Description> {
    BACKENDS.iter().map(|choice| choice.description).find(|backend| backend.name == name)
}

/// A backend as a user chooses it, with the settings that only it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "backend", rename_all = "snake_case")]
pub enum Scheme {
    /// The lowest node aggregates and keeps everything in memory; nobody takes over.
    None,
    /// The same, from its own disk.
    Local,
    /// Raft: every node votes and stores.
    Raft,
    /// Raft among the most suitable nodes.
    RaftSubset(raft::Subset),
    Gossip(gossip::Gossip),
    /// Primary and backups, without consensus.
    Backup(backup::Backup),
    /// A ledger by Byzantine agreement.
    Ledger,
}

impl Scheme {
    /// What the backend is, and its rules.
    pub(crate) fn parts(&self) -> (&'static Description, &dyn Rules) {
        match self {
            Self::None => (&local::NONE, &local::Alone),
            Self::Local => (&local::LOCAL, &local::Alone),
            Self::Raft => (&raft::EVERYONE, &raft::Everyone),
            Self::RaftSubset(subset) => (&raft::SUBSET, subset),
            Self::Gossip(gossip) => (&gossip::GOSSIP, gossip),
            Self::Backup(backup) => (&backup::BACKUP, backup),
            Self::Ledger => (&ledger::LEDGER, &ledger::Everyone),
        }
    }
}

/// A backend with its settings, the same on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The backend, with the settings that only it has.
    #[serde(flatten)]
    pub scheme: Scheme,
    #[serde(flatten)]
    pub shared: Shared,
}

impl Settings {
    /// `scheme` with its default timers for a small cluster on fast links. Bytes travel by digest.
    #[must_use]
    pub fn new(scheme: Scheme) -> Self {
        let defaults = Shared::of(scheme.parts().0, &Conditions::default());
        Self { scheme, shared: Shared { payload: Payload::Digest, ..defaults } }
    }

    /// Sets how the bytes of checkpoints travel.
    #[must_use]
    pub fn with_payload(mut self, payload: Payload) -> Self {
        self.shared.payload = payload;
        self
    }

    /// Sets the election timeout.
    #[must_use]
    pub fn with_window(mut self, window: Window) -> Self {
        self.shared.window_lo_ns = window.from_ms.saturating_mul(NS_PER_MS);
        self.shared.window_hi_ns = window.to_ms.saturating_mul(NS_PER_MS);
        self
    }

    /// Sets the interval between heartbeats, or between rounds of gossip.
    #[must_use]
    pub fn with_heartbeat_ms(mut self, heartbeat_ms: u64) -> Self {
        self.shared.heartbeat_ns = heartbeat_ms.saturating_mul(NS_PER_MS);
        self
    }

    #[must_use]
    pub fn description(&self) -> &'static Description {
        self.scheme.parts().0
    }

    #[must_use]
    pub fn name(&self) -> &'static str {
        self.description().name
    }

    #[must_use]
    pub fn rules(&self) -> &dyn Rules {
        self.scheme.parts().1
    }

    /// How many checkpoints of a slot a node should keep if each has so many `bytes`.
    #[must_use]
    pub fn retained(&self, bytes: u64, on_disk: bool) -> usize {
        // Whether nobody needs the one before the newest: what Raft or a ledger has applied is on a majority, and under gossip and
        // backup a node has the one before until the newest takes its place.
        let one_is_enough = match self.scheme {
            Scheme::Raft | Scheme::RaftSubset(_) => self.shared.payload == Payload::Digest,
            Scheme::Gossip(_) | Scheme::Backup(_) | Scheme::Ledger => true,
            Scheme::None | Scheme::Local => false,
        };
        // A disk keeps it for `recover`.
        let least = if one_is_enough && !on_disk { 1 } else { 2 };
        ((RETAINED_BYTES / bytes.max(1)) as usize).clamp(least, DEFAULT_RETAINED)
    }

    /// Checks the settings for a cluster of so many nodes.
    ///
    /// # Errors
    /// The first that cannot be.
    pub fn check(&self, nodes: u64) -> Result<(), Refusal> {
        self.shared.check_timers(self.rules())?;
        self.rules().check(&self.shared, nodes)
    }

    /// Earliest and latest suspicion after the last contact with the aggregator, as the backend really sets it: with gossip about
    /// `interval x phi`; with backup for the first successor. 0 where nobody is suspected, because nobody takes over.
    #[must_use]
    pub fn detection_ns(&self) -> (u64, u64) {
        self.rules().detection_ns(&self.shared)
    }

    /// The effective settings in a line.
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

    /// Whether too few nodes are alive for anything more to be acknowledged.
    #[must_use]
    pub fn shortfall(&self, membership: &Membership) -> Option<Shortfall> {
        self.rules().quorum(membership).shortfall(membership)
    }
}

/// The store of one cluster: the [`Settings`] that a user chooses, and what follows from the cluster and its workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreConfig {
    /// The backend and its timers.
    pub settings: Settings,
    /// The founding nodes. A node that joins later lists the nodes that it knows, and itself.
    pub nodes: BTreeSet<NodeId>,
    /// How long a `put` may make no progress, in milliseconds. A large checkpoint is given more time. Reads wait as long.
    pub min_put_timeout_ms: u64,
    /// Checkpoints kept per slot; see [`Settings::retained`].
    pub retained: usize,
    /// Seed of timers and other random choices. Each node mixes in its id.
    pub seed: u64,
}

impl StoreConfig {
    /// A store among `nodes`, with defaults for the other fields.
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
            window: shared.window(),
            heartbeat_ms: shared.heartbeat_ms(),
            min_put_timeout_ms: self.min_put_timeout_ms,
            retained: self.retained,
            seed: self.seed,
        }
    }

    /// How a lost store is rebuilt; `None` without replicas.
    pub(crate) fn refill(&self) -> Option<Box<dyn Refill>> {
        Some(match self.settings.scheme {
            Scheme::None | Scheme::Local => return None,
            Scheme::Raft => Box::new(self.resolve(ALL_VOTE)),
            Scheme::RaftSubset(subset) => Box::new(self.resolve(subset.voting())),
            Scheme::Gossip(gossip) => Box::new(self.resolve(gossip)),
            Scheme::Backup(backup) => Box::new(self.resolve(backup)),
            Scheme::Ledger => Box::new(self.resolve(ledger::Everyone)),
        })
    }

    fn other_backend<S: Send + 'static>(&self) -> Opening<S> {
        Box::pin(std::future::ready(Err(ConfigError::OtherBackend(self.settings.name()))))
    }
}

/// Memory for the checkpoints of a slot, in bytes.
const RETAINED_BYTES: u64 = 16 << 20;
const ALL_VOTE: Voting = Voting { electorate: Electorate::Everyone };

impl RaftStore {
    /// Opens the bare backend, without the swarm and the supervision that [`open`] adds.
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
    /// Opens the bare backend, without the swarm and the supervision that [`open`] adds.
    ///
    /// # Errors
    /// As [`open`], and [`ConfigError::OtherBackend`].
    pub fn open(config: StoreConfig, site: Site) -> Opening<Arc<Self>> {
        let Scheme::Gossip(own) = config.settings.scheme else { return config.other_backend() };
        Self::open_with(config.resolve(own), site)
    }
}

impl BackupStore {
    /// Opens the bare backend, without the swarm and the supervision that [`open`] adds.
    ///
    /// # Errors
    /// As [`open`], and [`ConfigError::OtherBackend`].
    pub fn open(config: StoreConfig, site: Site) -> Opening<Arc<Self>> {
        let Scheme::Backup(own) = config.settings.scheme else { return config.other_backend() };
        Self::open_with(config.resolve(own), site)
    }
}

/// Opens this node's store. With storage, pass the site that [`admit`](crate::admit) returns:
/// otherwise a node that has lost its store votes as if it were intact.
///
/// # Errors
/// An invalid configuration, or a storage that cannot be used.
pub fn open(config: StoreConfig, site: Site) -> Opening<AnyStore> {
    Box::pin(start(config, site))
}

async fn start(config: StoreConfig, site: Site) -> Result<AnyStore, ConfigError> {
    let failure = site.supervisor.failure();
    let disk = site.storage.as_ref().map(Storage::disk);
    let (observer, timeout) = (site.observer.clone(), Duration::from_millis(config.min_put_timeout_ms));
    let store: AnyStore = match config.settings.scheme {
        Scheme::None | Scheme::Local => LocalStore::open_with(config.resolve(local::Alone), site).await?,
        Scheme::Raft | Scheme::RaftSubset(_) => RaftStore::open(config, site).await?,
        Scheme::Gossip(_) => GossipStore::open(config, site).await?,
        Scheme::Backup(_) => BackupStore::open(config, site).await?,
        Scheme::Ledger => LedgerStore::open_with(config.resolve(ledger::Everyone), site).await?,
    };
    if let Some(disk) = disk {
        tokio::spawn(watchdog::run(disk, Arc::downgrade(&store), observer, timeout));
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
    use crate::settings::Holders;

    fn plan(scheme: Scheme) -> Settings {
        Settings {
            scheme,
            shared: Shared {
                adaptive: false,
                payload: Payload::Inline,
                exchange: Exchange::Star,
                compression: Default::default(),
                window_lo_ns: 1_000_000_000,
                window_hi_ns: 2_000_000_000,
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
        Membership { founders: members.len(), members, alive: ids(alive), voters: ids(voters) }
    }

    const SUBSET: Scheme = Scheme::RaftSubset(Subset { voters: 3, voter_grace_ns: 10_000_000_000 });
    const GOSSIP: Scheme =
        Scheme::Gossip(Gossip { holders: 6, fan_out: 2, phi_milli: 6000, detector: Detector::Phi });

    #[test]
    fn a_run_goes_on_while_its_backend_can_acknowledge() {
        let short = |scheme, alive: u64, voters: &[u64]| {
            plan(scheme).shortfall(&membership(1..=10, 1..=alive, voters.iter().copied()))
        };
        assert_eq!(short(Scheme::Raft, 6, &[]), None);
        let words = short(Scheme::Raft, 5, &[]).unwrap().to_string();
        assert_eq!(words, "no majority is left: 5 of 10 nodes alive, 6 needed");
        assert_eq!(short(SUBSET, 2, &[]), None, "nobody told of voters yet");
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
    fn a_ledger_takes_more_than_two_thirds_of_four_or_more() {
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
        assert!(plan(Scheme::Ledger).check(4).is_err(), "its blocks carry no parameters");
    }

    #[test]
    fn members_that_came_and_went_are_counted_as_they_are() {
        // Of five, 1 and 2 have left; of those that are left 3 is dead.
        let after = membership([3, 4, 5], [4, 5], [3, 4, 5]);
        assert_eq!(plan(Scheme::Raft).shortfall(&after), None);
        assert_eq!(plan(Scheme::Raft).rules().holders(&after), Holders::Nodes(ids([4, 5])));
        // Gossip's holders remain a majority.
        let grown = Membership { founders: 10, ..membership(1..=13, 1..=6, []) };
        assert_eq!(plan(GOSSIP).shortfall(&grown).map(|short| (short.alive, short.needed)), Some((6, 7)));
        // The group votes as it is, whatever is about to join.
        let joining = membership(1..=6, [1, 2, 6], 1..=5);
        assert_eq!(plan(Scheme::Raft).shortfall(&joining).map(|short| (short.alive, short.of)), Some((2, 5)));
    }

    #[test]
    fn without_replication_everything_is_with_the_lowest_node() {
        for scheme in [Scheme::None, Scheme::Local] {
            assert_eq!(plan(scheme).shortfall(&membership(1..=4, [1], [])), None);
            let words = plan(scheme).shortfall(&membership(1..=4, [2, 3, 4], [])).unwrap().to_string();
            assert_eq!(words, "the aggregator is gone, and nobody takes over");
            assert_eq!(
                plan(scheme).rules().holders(&membership(1..=4, [1, 2], [])),
                Holders::Nodes(ids([1]))
            );
            assert_eq!(plan(scheme).detection_ns(), (0, 0));
        }
    }

    #[test]
    fn only_nodes_that_promised_to_hold_have_to_show() {
        let expected = |scheme, voters: &[u64]| {
            plan(scheme).rules().holders(&membership(1..=4, [1, 2, 4], voters.iter().copied()))
        };
        assert_eq!(expected(Scheme::Raft, &[]), Holders::Nodes(ids([1, 2, 4])));
        assert_eq!(expected(SUBSET, &[2, 3, 4]), Holders::Nodes(ids([2, 4])));
        assert_eq!(expected(SUBSET, &[]), Holders::AnyOf(2));
        assert_eq!(expected(GOSSIP, &[]), Holders::AnyOf(3));
        assert_eq!(expected(Scheme::Backup(Backup { backups: 1 }), &[]), Holders::AnyOf(2));
    }

    #[test]
    fn gossip_states_the_timeout_that_is_in_force() {
        let mut gossip = plan(GOSSIP);
        gossip.shared.heartbeat_ns = 250_000_000;
        assert_eq!(gossip.detection_ns(), (1_500_000_000, 1_500_000_000));
        assert!(gossip.describe().contains("about 1500ms (250ms x phi 6)"), "{}", gossip.describe());
        assert_eq!(plan(SUBSET).detection_ns(), (1_000_000_000, 2_000_000_000));
    }

    #[test]
    fn a_large_checkpoint_is_in_memory_once() {
        let mut raft = plan(Scheme::Raft);
        assert_eq!(raft.retained(16_000_000, false), 2, "its log has the bytes, too");
        raft.shared.payload = Payload::Digest;
        let backup = plan(Scheme::Backup(Backup { backups: 2 }));
        for plan in [raft, plan(GOSSIP), backup, plan(Scheme::Ledger)] {
            let retained = [(16_000_000, false), (16_000_000, true), (248_024, false)]
                .map(|(bytes, on_disk)| plan.retained(bytes, on_disk));
            assert_eq!(retained, [1, 2, DEFAULT_RETAINED], "{}", plan.name());
        }
    }

    #[test]
    fn an_even_number_of_voters_is_warned_of() {
        assert!(plan(SUBSET).rules().warnings().is_empty());
        let even = plan(Scheme::RaftSubset(Subset { voters: 4, voter_grace_ns: 1 }));
        assert!(
            even.rules().warnings()[0].starts_with("--voters 4: an even number"),
            "{:?}",
            even.rules().warnings()
        );
    }

    #[test]
    fn every_scheme_is_read_back() {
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

//! The configuration of a cluster's store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use support::NodeId;

use crate::backend::settings::Settings;
use crate::checkpoint::DEFAULT_RETAINED;
use crate::config::{Config, ConfigError, InvalidSetting};
use crate::protocol::{Context, Opening, Site};
use crate::store::Store;
use crate::store::refill::Refill;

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

    fn config(&self) -> Config {
        Config {
            nodes: self.nodes.clone(),
            min_put_timeout_ms: self.min_put_timeout_ms,
            retained: self.retained,
            seed: self.seed,
            common: self.settings.common,
        }
    }

    pub(crate) fn refill(&self) -> Option<Box<dyn Refill>> {
        self.settings.options.refill(self.config())
    }

    /// Opens this node's store. If the node has storage, `site` must have passed admission. Otherwise a node that has
    /// lost its data would vote as if that data were intact.
    pub(crate) fn open(self, site: Site) -> Opening<Arc<Store>> {
        Box::pin(async move {
            let config = self.config_at(&site)?;
            let settings = &self.settings;
            let description = settings.description();
            let supports_autopilot = settings.supports_autopilot(config.nodes.len() as u64);
            let (min_detection_ns, _) = settings.detection_ns();

            let tasks = Arc::default();
            let context = Context::new(config, site, description.has_log, &tasks)?;
            let protocol = settings.options.start(context.clone()).await?;
            let detection = Duration::from_nanos(min_detection_ns);
            Ok(Store::start(protocol, description, context, tasks, detection, supports_autopilot))
        })
    }

    /// Returns the validated configuration of the protocol on the node at `site`.
    fn config_at(&self, site: &Site) -> Result<Config, ConfigError> {
        let local = site.transport.local();
        self.check(site.joins)?;
        if !self.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if site.joins && !self.settings.description().changes_members {
            return Err(ConfigError::FixedMembers);
        }

        let mut config = self.config();
        if site.joins {
            // All nodes must count the same initial members, because quorums may depend on their number.
            config.nodes.remove(&local);
        }
        if !self.settings.supports_autopilot(config.nodes.len() as u64) {
            config.common.autopilot = None;
        }
        Ok(config)
    }
}

/// Default time for which a `put` may make no progress before it fails with an unknown outcome, in
/// milliseconds.
pub const PUT_TIMEOUT_MS: u64 = 10_000;

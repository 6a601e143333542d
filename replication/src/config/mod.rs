//! The settings that all backends share ([`CommonOptions`]), their types, and what their defaults depend on.

mod autopilot;
mod common_options;
mod conditions;
mod description;
mod election_timeout;
mod error;
mod payload;
mod resources;

use std::collections::BTreeSet;
use std::ops::Deref;

use support::NodeId;
pub use support::options::InvalidSetting;

pub use self::autopilot::Autopilot;
pub(crate) use self::autopilot::{DEMOTION_GRACE_NS, NEVER};
pub use self::common_options::{COMMON_OPTIONS, CommonOptions};
pub use self::conditions::Conditions;
pub use self::description::{Description, Flag, StorageMedium};
pub use self::election_timeout::ElectionTimeout;
pub use self::error::ConfigError;
pub use self::payload::Payload;
pub use self::resources::{Resources, ranked};
pub use crate::blobs::transfer::{Compression, Delivery, Exchange};

/// What a protocol sees of a [`StoreConfig`](crate::StoreConfig). It dereferences to the [`CommonOptions`], as in
/// `config.election_timeout`.
#[derive(Debug, Clone)]
pub struct Config {
    /// The initial members.
    pub nodes: BTreeSet<NodeId>,
    /// How long a write or read may make no progress. Large checkpoints get more time.
    pub min_put_timeout_ms: u64,
    /// Number of checkpoints kept per slot.
    pub retained: usize,
    /// The cluster's seed.
    pub seed: u64,
    pub(crate) common: CommonOptions,
}

impl Deref for Config {
    type Target = CommonOptions;

    fn deref(&self) -> &CommonOptions {
        &self.common
    }
}

impl Config {
    /// Returns a configuration with nodes 1 to `nodes`, for tests and benchmarks of a protocol's components.
    #[must_use]
    pub fn example(nodes: u64) -> Self {
        let election_timeout = ElectionTimeout { from_ms: 300, to_ms: 600 };
        Self {
            nodes: (1..=nodes).map(NodeId).collect(),
            min_put_timeout_ms: 1000,
            retained: crate::checkpoint::DEFAULT_RETAINED,
            seed: 1,
            common: CommonOptions { election_timeout, ..CommonOptions::default() },
        }
    }
}

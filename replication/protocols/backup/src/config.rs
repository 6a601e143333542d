//! Configuration of the primary-backup backend.

use std::ops::Deref;

use replication::store::config::Config;
use replication::store::retained::Retained;

/// Nodes succeed the aggregator in ascending order of id. The configured election timeout applies to the first
/// successor; later successors wait longer.
#[derive(Debug)]
pub(crate) struct BackupConfig {
    pub(crate) backups: u32,
    pub(crate) common: Config,
}

impl Deref for BackupConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.common
    }
}

impl BackupConfig {
    /// Returns how many records a node keeps per slot.
    pub(super) fn known(&self) -> usize {
        Retained::capacity(self.retained)
    }
}

//! Finds out how far a program's checkpoint has come, from the files that it writes again. This module does no I/O.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use tokio::time::Instant;

/// When the last two writes of a file began.
#[derive(Debug, Clone, Copy)]
struct Writes {
    previous: Option<Instant>,
    last: Instant,
}

/// The files that the program has written, and not removed.
#[derive(Debug, Default)]
pub(super) struct Cycle(BTreeMap<PathBuf, Writes>);

impl Cycle {
    pub(super) fn begin_write(&mut self, path: &Path, now: Instant) {
        let previous = self.0.get(path).map(|writes| writes.last);
        self.0.insert(path.into(), Writes { previous, last: now });
    }

    pub(super) fn remove(&mut self, path: &Path) {
        self.0.remove(path);
    }

    /// Returns whether a file that is written repeatedly was last written `after` one time and `until` another.
    pub(super) fn has_last_write(&self, after: Instant, until: Instant) -> bool {
        self.0.values().any(|writes| writes.previous.is_some() && after < writes.last && writes.last <= until)
    }

    /// Returns the latest time since which each file was written twice. Once is not enough, because the checkpoint
    /// may have further files that have not appeared yet.
    pub(super) fn begun_at(&self) -> Option<Instant> {
        self.0.values().map(|writes| writes.previous).min()?
    }
}

//! Knows what the command has written into its folder, and warns if it never has that stored.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

use super::every::{Every, PAUSES_PER_LISTING};
use super::{Runner, log};
use crate::folder::{ChangeKind, Exclude, Listing, walk};
use crate::http::FileInfo;
use crate::jobs::JobStatus;

/// Without `--every`, the folder is checked at this interval, and so many changes without a save cause a warning.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SUSPICIOUS_CHANGES: u32 = 4;

/// The clock that stamps files advances only with the kernel's tick.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(10);

/// The folder during one run of the command.
pub(super) struct Watch<'a> {
    runner: &'a Runner,
    restored_round: Option<u64>,
    restored: Listing,
    started: SystemTime,
    pub(super) every: Option<Every<'a>>,
}

impl<'a> Watch<'a> {
    /// Call this after the restore, and before the command starts.
    pub(super) fn new(runner: &'a Runner, token: u64, restored_round: Option<u64>) -> Self {
        let restored = Listing::of(&runner.dir.path, &runner.dir.exclude).unwrap_or_default();
        let every = Every::new(runner, token, &restored);
        Self { runner, restored_round, restored, started: SystemTime::now(), every }
    }

    pub(super) async fn run(&self) -> ! {
        if let Some(every) = &self.every {
            every.run().await;
        }
        self.warn_unless_saved().await;
        std::future::pending().await
    }

    /// Returns whether the command has left the restored files as they were, as one with a Python adapter does.
    /// Logs do not count, because such a command writes them too.
    pub(super) fn is_unused(&self) -> bool {
        self.every.is_none() && self.list().changes_since(&self.restored).is_empty()
    }

    /// Returns the files and links that are no longer as they were restored, by their paths from the top of the folder.
    pub(super) fn written(&self, exclude: &Exclude) -> io::Result<BTreeMap<PathBuf, Metadata>> {
        let root = &self.runner.dir.path;
        let entries = if root.exists() { walk(root, &|path| !exclude.matches(path))? } else { Vec::new() };
        let files = entries.into_iter().filter(|(_, entry)| entry.is_file() || entry.is_symlink());
        Ok(files.filter(|(path, file)| !self.restored.has(path, file)).collect())
    }

    /// Returns whether `file` of `round` is only carried along from an earlier run, like that run's final model.
    pub(super) fn is_carried_along(&self, round: u64, file: &FileInfo) -> bool {
        let modified = file.modified_ns.map(|time| SystemTime::UNIX_EPOCH + Duration::from_nanos(time));
        self.restored_round.is_some_and(|restored| restored < round)
            && modified.is_some_and(|modified| modified + FILE_CLOCK_LAG < self.started)
    }

    /// An unreadable folder looks empty. The attempt to save it then finds out why.
    fn list(&self) -> Listing {
        Listing::of(&self.runner.dir.path, &self.runner.dir.exclude).unwrap_or_default()
    }

    /// Lists the folder, and then waits for at least `pause`.
    async fn list_and_wait(&self, pause: Duration) -> Listing {
        let begun = Instant::now();
        let listing = self.list();
        sleep(pause.max(PAUSES_PER_LISTING * begun.elapsed())).await;
        listing
    }

    /// Returns when the command has saved, or has been warned that it does not.
    async fn warn_unless_saved(&self) {
        let mut earlier = self.restored.clone();
        let mut changes = 0;
        while changes < SUSPICIOUS_CHANGES {
            let now = self.list_and_wait(CHECK_INTERVAL).await;
            // A file that only grows may be one long save.
            let mut files =
                now.changes_since(&earlier).into_iter().filter(|change| change.file_bytes.is_some());
            if files.any(|change| matches!(change.kind, ChangeKind::Written | ChangeKind::Shrunk)) {
                match self.runner.status().await {
                    Some(JobStatus { round, lag: None, .. }) if round == self.restored_round => changes += 1,
                    Some(_) => return,
                    None => {}
                }
            }
            earlier = now;
        }

        log(format_args!(
            "warning: {0} keeps changing, but nothing is stored, so the loss of this host would lose that work. Make \
             the command run `checkpoint-store put {0}`, or start `run` with --every SECONDS",
            self.runner.args.dir.display()
        ));
    }
}

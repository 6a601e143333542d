//! Carries out the saves of `--every`, when [`Pace`] says so.

mod cycle;
mod laps;
mod pace;
mod pauses;
mod series;
mod ticks;

use std::cell::{Ref, RefCell};

use anyhow::anyhow;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

pub(super) use self::pace::Exit;
use self::pace::{MAX_UNREST, Pace};
use self::pauses::SHORT_REST;
use super::{Runner, log};
use crate::cli::checkpoints::report_failed_put;
use crate::folder::{Changed, Listing, Source};

/// A large folder is listed less often, so that this takes at most one in this many seconds.
pub(super) const PAUSES_PER_LISTING: u32 = 10;

/// The saves during one run of the command.
pub(super) struct Every<'a> {
    runner: &'a Runner,
    token: u64,
    pace: RefCell<Pace>,
    /// The folder at the last look.
    listing: RefCell<Listing>,
    /// A save begins right after a look, because restless files are copied as they are at that instant.
    looked: Notify,
}

impl<'a> Every<'a> {
    /// Returns `None` without `--every`.
    pub(super) fn new(runner: &'a Runner, token: u64, restored: &Listing) -> Option<Self> {
        let every = runner.args.every?;
        let entries = restored.changes_since(&Listing::default());
        let files = entries.into_iter().filter(|entry| entry.file_bytes.is_some()).map(|entry| entry.path);
        let pace = Pace::new(every, files.collect(), Instant::now());
        Some(Self {
            runner,
            token,
            pace: RefCell::new(pace),
            listing: RefCell::new(restored.clone()),
            looked: Notify::new(),
        })
    }

    fn pace(&self) -> Ref<'_, Pace> {
        self.pace.borrow()
    }

    /// The looks go on during a save, so that no pause seems shorter than it was.
    pub(super) async fn run(&self) -> ! {
        let looking = async {
            loop {
                let begun = Instant::now();
                self.look();
                self.looked.notify_waiters();
                sleep(SHORT_REST.max(PAUSES_PER_LISTING * begun.elapsed())).await;
            }
        };
        tokio::select! {
            biased;
            never = looking => never,
            never = self.keep_saving() => never,
        }
    }

    pub(super) fn look(&self) {
        let dir = &self.runner.dir;
        let mut pace = self.pace.borrow_mut();
        let Ok(listing) = Listing::of(&dir.path, &dir.exclude) else {
            // The attempt to save the folder finds out why it cannot be read.
            return pace.observe(&[], false, Instant::now());
        };

        let mut earlier = self.listing.borrow_mut();
        pace.observe(&listing.changes_since(&earlier), listing == *earlier, Instant::now());
        *earlier = listing;
    }

    pub(super) fn on_stop(&self) {
        self.pace.borrow_mut().on_stop(Instant::now());
    }

    async fn keep_saving(&self) -> ! {
        let mut reported_at: Option<Instant> = None;
        loop {
            self.looked.notified().await;
            if self.pace().wants_save() {
                self.attempt().await;
            }

            if self.pace().is_overdue() && reported_at.is_none_or(|at| at.elapsed() >= MAX_UNREST) {
                reported_at = Some(Instant::now());
                let path = self.runner.dir.path.join(self.pace().obstacle().unwrap_or("".as_ref()));
                let unrest = anyhow!(
                    "{} does not rest long enough to be read; write it less often, or let the program call \
                     `checkpoint-store put`; use --exclude only for files that no restart needs",
                    path.display()
                );
                self.report(&unrest).await;
            }
        }
    }

    async fn attempt(&self) {
        let begun = Instant::now();
        let scanned = self.scan();
        // A restless file's next write may have begun before it was copied.
        self.look();
        if scanned.is_ok() && !self.pace().wants_save() {
            return;
        }

        let Err(error) = self.save(scanned).await else {
            return self.pace.borrow_mut().on_saved(begun, Instant::now());
        };

        if let Some(Changed(path)) = error.downcast_ref() {
            let file_bytes =
                path.symlink_metadata().ok().filter(std::fs::Metadata::is_file).map(|file| file.len());
            let relative = path.strip_prefix(&self.runner.dir.path).unwrap_or(path);
            self.pace.borrow_mut().on_interrupted(relative, file_bytes, begun.elapsed());
        } else {
            self.pace.borrow_mut().on_failed(Instant::now());
            self.report(&error).await;
        }
    }

    /// Saves the folder of a command that has ended, unless the end may have cut off a write.
    pub(super) async fn conclude(&self, exit: Exit) {
        self.look();
        if self.pace().wants_last_save(exit) {
            if let Err(error) = self.save(self.scan()).await {
                self.report(&error).await;
            }
        } else if self.pace().has_unsaved_writes() {
            log("the last changes are not saved, because they may be an unfinished checkpoint");
        }
    }

    fn scan(&self) -> anyhow::Result<Source> {
        let dir = &self.runner.dir;
        let listing = self.listing.borrow().clone();
        Source::scan_live(&dir.path, &dir.exclude, listing, self.pace().restless())
    }

    async fn save(&self, scanned: anyhow::Result<Source>) -> anyhow::Result<()> {
        let source = scanned?;
        if source.bytes() > 0 {
            self.runner.save(self.token, source).await?;
        }
        Ok(())
    }

    async fn report(&self, error: &anyhow::Error) {
        report_failed_put(&self.runner.client, self.runner.job(), self.token, error).await;
    }
}

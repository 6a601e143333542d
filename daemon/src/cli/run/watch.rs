//! Watches the folder of a command that may never call `put`: saves it with `--every`, and otherwise warns.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Runner, log};
use crate::cli::checkpoints::report_failed_put;
use crate::folder::{Changed, Listing, Source};
use crate::jobs::JobStatus;

/// A folder is at rest once it has not changed for this long.
const REST: Duration = Duration::from_secs(1);
/// If it keeps changing for [`PATIENCE`], a shorter pause has to do.
const SHORT_REST: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(5);
/// A folder that keeps changing for this long is reported as a failed save.
const MAX_UNREST: Duration = Duration::from_secs(30);

/// Without `--every`, the folder is checked at this interval, and so many changes without a save cause a warning.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SUSPICIOUS_CHANGES: u32 = 4;

/// A large folder is listed less often, so that this takes at most one in this many seconds.
const PAUSES_PER_LISTING: u32 = 10;

/// The folder during one run of the command.
pub(super) struct Watch<'a> {
    runner: &'a Runner,
    token: u64,
    restored_round: Option<u64>,
    /// The folder as it was restored or last saved.
    saved: RefCell<Listing>,
}

impl<'a> Watch<'a> {
    /// Call this after the restore, and before the command starts.
    pub(super) fn new(runner: &'a Runner, token: u64, restored_round: Option<u64>) -> Self {
        let restored = Listing::of(&runner.dir.path, &runner.dir.exclude).unwrap_or_default();
        Self { runner, token, restored_round, saved: RefCell::new(restored) }
    }

    pub(super) async fn run(&self) -> Infallible {
        let Some(every) = self.runner.args.every else {
            self.warn_unless_saved().await;
            return std::future::pending().await;
        };
        loop {
            sleep(every).await;
            self.report(self.save_at_rest().await).await;
        }
    }

    /// With `--every`, saves the folder of a command that has exited. An unchanged one adds no round.
    pub(super) async fn conclude(&self) {
        if self.runner.args.every.is_some() {
            self.report(self.save(self.list()).await).await;
        }
    }

    /// Returns whether the command has left the restored files as they were, as one with a Python adapter does.
    /// Logs do not count, because such a command writes them too.
    pub(super) fn is_unused(&self) -> bool {
        self.runner.args.every.is_none() && self.list().difference(&self.saved.borrow()).is_none()
    }

    async fn report(&self, saved: anyhow::Result<()>) {
        if let Err(error) = saved {
            report_failed_put(&self.runner.client, self.runner.job(), self.token, &error).await;
        }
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

    async fn save_at_rest(&self) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut resting = self.list_and_wait(SHORT_REST).await;
        let mut changed_at = begun;
        loop {
            let listed_at = Instant::now();
            let now = self.list();
            if now == *self.saved.borrow() && now != Listing::default() {
                return Ok(());
            }
            let pause = SHORT_REST.max(PAUSES_PER_LISTING * listed_at.elapsed());
            let rest = if begun.elapsed() < PATIENCE { REST } else { SHORT_REST };

            let mut changed = now.difference(&resting).map(|path| self.runner.dir.path.join(path));
            if changed.is_none() && changed_at.elapsed() >= rest {
                match self.save(now.clone()).await {
                    Ok(()) => return Ok(()),
                    Err(error) => changed = Some(error.downcast::<Changed>()?.0),
                }
            }

            if let Some(path) = changed {
                anyhow::ensure!(
                    begun.elapsed() < MAX_UNREST,
                    "{} does not rest long enough to be read; write it less often, or if it is not needed to \
                     resume, leave it out with --exclude",
                    path.display()
                );
                changed_at = Instant::now();
            }
            resting = now;
            sleep(pause).await;
        }
    }

    async fn save(&self, listing: Listing) -> anyhow::Result<()> {
        let dir = &self.runner.dir;
        let source = Source::scan_live(&dir.path, &dir.exclude, listing.clone())?;
        if source.bytes() > 0 {
            self.runner.save(self.token, source).await?;
            self.saved.replace(listing);
        }
        Ok(())
    }

    /// Returns when the command has saved, or has been warned that it does not.
    async fn warn_unless_saved(&self) {
        let mut earlier = self.saved.borrow().clone();
        let mut changes = 0;
        while changes < SUSPICIOUS_CHANGES {
            let now = self.list_and_wait(CHECK_INTERVAL).await;
            if now.is_rewritten_since(&earlier) {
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

//! The saves of a lease holder that are only on its own host, and which of them a newer one replaces. This module does
//! no I/O.
//!
//! Nobody but the holder adds rounds to a job. So its host can number and check a save without asking the leader, by
//! applying it to the last catalog that it has seen.

use std::collections::VecDeque;
use std::time::Duration;

use replication::Epoch;
use replication::blobs::PinnedBlob;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::catalog::{BASE_FILE, Catalog, Change, Content, PutOptions, Stored};
use crate::Error;
use crate::error::error_line;

/// A save waits while this many earlier ones do. Only saves that must not be replaced can be so many.
const MAX_SAVES: usize = 8;

/// A save that the cluster has refused is sent again after this time, unless somebody waits for it.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The time that any save may take to be replicated. It covers an election.
const COPY_BASE_S: u64 = 10;
/// A larger save may also take as long as it would at this rate, which is that of poor Wi-Fi.
const COPY_BYTES_PER_S: u64 = 1_000_000;

/// Returns the time after which the replication of `bytes` is overdue.
pub(super) fn copy_allowance_s(bytes: u64) -> u64 {
    COPY_BASE_S + bytes / COPY_BYTES_PER_S
}

/// A checkpoint in this host's chunk store that the leader has yet to commit.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) blob: PinnedBlob,
    pub(super) options: PutOptions,
    /// The start of its lag on the wall clock, from which a restarted daemon counts on.
    pub(super) since_unix_s: u64,
}

impl Upload {
    pub(super) fn change(&self, unix_s: u64, nonce: u64) -> Change {
        let is_base = self.blob.range_of(BASE_FILE).is_some();
        Change::Put { options: self.options, content: Content::of(&self.blob), unix_s, is_base, nonce }
    }

    /// Returns what `catalog` would be after this upload.
    pub(super) fn added_to(&self, catalog: &Catalog) -> Result<Catalog, Error> {
        catalog.apply(self.change(catalog.put_unix_s, 0), Epoch::default())
    }
}

/// A checkpoint that is on the disk of its training program's host, and not replicated yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Saved {
    /// The checkpoint's round.
    pub round: u64,
    /// Identifies its content.
    pub digest: String,
    /// Size of the file, or of all files of the folder.
    pub bytes: u64,
    /// Whether it is a folder.
    pub folder: bool,
    /// The newest round that is known to be replicated.
    pub stored_round: Option<u64>,
    /// Why the replication of an earlier save has failed, unless a later one has succeeded.
    pub failure: Option<String>,
}

/// How far the replicas of a job are behind its training program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Lag {
    /// The newest round on the training program's host.
    pub saved_round: u64,
    /// The time since the first save after the newest replicated round.
    pub age_s: u64,
    /// The size of the save that is replicated next.
    #[serde(default)]
    pub bytes: u64,
    /// How many saves are not replicated, including those that a newer one has replaced.
    #[serde(default)]
    pub saves: u64,
    /// How long the training program has worked for these saves.
    #[serde(default)]
    pub work_s: u64,
}

impl Lag {
    /// Returns whether the saves have waited longer than a copy normally takes. Every save waits for a while, and
    /// that must raise no alert.
    ///
    /// Only the age counts, because the counters of traffic also move with retransmissions and with other jobs.
    pub(crate) fn is_overdue(self) -> bool {
        self.age_s > copy_allowance_s(self.bytes)
    }
}

#[derive(Debug)]
struct Save {
    round: u64,
    upload: Upload,
    /// The time of this save, or of the oldest one that it has replaced. Unlike the wall clock, it does not jump.
    since: Instant,
    /// How many saves it stands for, with those that it has replaced.
    count: u64,
    /// The time that the training program has taken for them.
    work: Duration,
    /// Whether the leader may have committed it.
    was_sent: bool,
    /// Whether a request, such as for a pin, waits for exactly this round.
    is_wanted: bool,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Oldest first.
    saves: VecDeque<Save>,
    catalog: Option<Catalog>,
    /// The result of the last put, which names its replicas.
    pub(super) last_put: Option<Stored>,
    failure: Option<String>,
    /// Set after a refusal, until a new save arrives.
    paused_until: Option<Instant>,
    /// When the work for the next save began.
    working_since: Option<Instant>,
}

impl Backlog {
    /// Takes over the numbered `uploads` of an earlier run of the daemon, oldest first.
    pub(super) fn recovered(uploads: Vec<Upload>, now: Instant, unix_s: u64) -> Self {
        let save = |upload: Upload| {
            let age = Duration::from_secs(unix_s.saturating_sub(upload.since_unix_s));
            let since = now.checked_sub(age).unwrap_or(now);
            let round = upload.options.round?;
            Some(Save {
                round,
                upload,
                since,
                count: 1,
                work: Duration::ZERO,
                was_sent: true,
                is_wanted: false,
            })
        };
        Self { saves: uploads.into_iter().filter_map(save).collect(), ..Self::default() }
    }

    /// Records that the work for the next save begins. Returns how long the previous work has taken.
    pub(super) fn begin_work(&mut self, now: Instant) -> Duration {
        self.working_since.replace(now).map_or(Duration::ZERO, |since| now - since)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.saves.is_empty()
    }

    /// Returns whether a save should be sent although nobody waits for it.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        !self.is_empty() && self.paused_until <= Some(now)
    }

    /// Returns the round that must be stored before there is room for another save, if any.
    pub(super) fn blocking_round(&self) -> Option<u64> {
        self.saves.front().filter(|_| self.saves.len() >= MAX_SAVES).map(|save| save.round)
    }

    pub(super) fn uploads(&self) -> impl Iterator<Item = &Upload> {
        self.saves.iter().map(|save| &save.upload)
    }

    pub(super) fn saved_round(&self) -> Option<u64> {
        self.saves.back().map(|save| save.round)
    }

    pub(super) fn knows_catalog(&self) -> bool {
        self.catalog.is_some()
    }

    /// Returns the newest round that is known to be replicated.
    pub(super) fn stored_round(&self) -> Option<u64> {
        self.catalog.as_ref()?.newest_round()
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.clone()
    }

    pub(super) fn lag(&self, now: Instant) -> Option<Lag> {
        let oldest = self.saves.front()?;
        Some(Lag {
            saved_round: self.saved_round()?,
            age_s: (now - oldest.since).as_secs(),
            bytes: Content::of(&oldest.upload.blob).bytes,
            saves: self.saves.iter().map(|save| save.count).sum(),
            work_s: self.saves.iter().map(|save| save.work).sum::<Duration>().as_secs(),
        })
    }

    /// Records a `catalog` that the leader has returned.
    pub(super) fn learn(&mut self, catalog: &Catalog) {
        if self.catalog.as_ref().is_none_or(|known| known.version < catalog.version) {
            self.catalog = Some(catalog.clone());
        }
    }

    /// Adds `upload`. `replica` is this host's own copy of the catalog, and `is_sending` says whether the oldest
    /// save is on its way.
    ///
    /// # Errors
    /// Those with which the leader would refuse it.
    pub(super) fn push(
        &mut self,
        mut upload: Upload,
        replica: Catalog,
        is_sending: bool,
        now: Instant,
    ) -> Result<Saved, Error> {
        // An operator may have changed the retention or a pin on another host.
        if self.catalog.as_ref().is_none_or(|known| known.newest_round() == replica.newest_round()) {
            self.learn(&replica);
        }
        let known = self.catalog.clone().unwrap_or(replica);
        let stored_round = known.newest_round();

        let before = self.applied_to(known);
        let after = upload.added_to(&before)?;
        let Some(&Stored { round, content, .. }) = after.newest() else { unreachable!("a put adds a round") };
        upload.options.round = Some(round);

        let is_repeat = after.version == before.version && !self.is_empty();
        if !is_repeat {
            let work = self.begin_work(now);
            self.saves.push_back(Save {
                round,
                upload,
                since: now,
                count: 1,
                work,
                was_sent: false,
                is_wanted: false,
            });
            self.drop_replaced(usize::from(is_sending));
        }
        self.paused_until = None;

        let Content { digest, bytes, is_folder: folder } = content;
        Ok(Saved { round, digest: digest.to_hex(), bytes, folder, stored_round, failure: self.failure() })
    }

    fn applied_to(&self, catalog: Catalog) -> Catalog {
        self.uploads().fold(catalog, |catalog, upload| upload.added_to(&catalog).unwrap_or(catalog))
    }

    /// Drops the saves from position `first` on that are neither the newest nor retained for another reason.
    fn drop_replaced(&mut self, first: usize) {
        let Some(mut known) = self.catalog.clone().filter(|known| !known.retention.every_round) else {
            return;
        };
        known.retention.last = 1;
        let needed = self.applied_to(known);

        for at in (first..self.saves.len().saturating_sub(1)).rev() {
            let Save { round, is_wanted, .. } = self.saves[at];
            if !is_wanted && needed.find(Some(round)).is_none() && self.pass_on_unpin(at) {
                self.replace_by_next(at);
            }
        }
    }

    /// Drops the save at position `at`. The next one inherits its lag.
    fn replace_by_next(&mut self, at: usize) {
        let Some(replaced) = self.saves.remove(at) else { return };
        let next = &mut self.saves[at];
        next.since = replaced.since;
        next.upload.since_unix_s = replaced.upload.since_unix_s;
        next.count += replaced.count;
        next.work += replaced.work;
    }

    /// If the save at position `at` removes a pin, leaves that to the save that removes its own pin. Returns false
    /// if that is not possible.
    fn pass_on_unpin(&mut self, at: usize) -> bool {
        let Save { round, was_sent, .. } = self.saves[at];
        let Some(unpin) = self.saves[at].upload.options.unpin else { return true };

        let mut later = self.saves.range_mut(at + 1..).map(|save| &mut save.upload.options.unpin);
        let Some(heir) = later.find(|heir| **heir == Some(round)).filter(|_| !was_sent) else { return false };
        *heir = Some(unpin);
        true
    }

    /// Keeps the save of `round` from being replaced. Returns false if there is none.
    pub(super) fn keep(&mut self, round: u64) -> bool {
        let Some(save) = self.saves.iter_mut().find(|save| save.round == round) else { return false };
        save.is_wanted = true;
        true
    }

    /// Returns whether `round`, or a save that has replaced it, has yet to be stored.
    pub(super) fn awaits(&self, round: u64) -> bool {
        self.saves.front().is_some_and(|oldest| oldest.round <= round || self.stored_round() < Some(round))
    }

    /// Returns the save to send now, if `round` is still [awaited](Self::awaits).
    pub(super) fn next_up_to(&mut self, round: u64) -> Option<Upload> {
        self.drop_replaced(0);
        let save = self.awaits(round).then(|| &mut self.saves[0])?;
        save.was_sent = true;
        Some(save.upload.clone())
    }

    /// Records that the oldest save is stored, with the result `catalog`.
    pub(super) fn on_stored(&mut self, catalog: &Catalog) {
        self.saves.pop_front();
        self.on_put(catalog);
    }

    /// Records a put that has resulted in `catalog`. It replaces the saves that can no longer follow it.
    pub(super) fn on_put(&mut self, catalog: &Catalog) {
        self.saves.retain(|save| !matches!(save.upload.added_to(catalog), Err(Error::OldRound { .. })));
        self.last_put = catalog.newest().cloned();
        self.learn(catalog);
        self.failure = None;
        self.paused_until = None;
    }

    /// Records that the cluster has refused the oldest save. Returns whether a newer one has taken its place.
    pub(super) fn on_refused(&mut self, error: &Error, now: Instant) -> bool {
        let Some(&Save { round, .. }) = self.saves.front() else { return false };
        self.failure = Some(error_line(&format!("the replication of round {round} failed: {error}")));

        // Only a lack of space can pass.
        if self.saves.len() > 1 && !matches!(error, Error::DiskFull(_)) {
            self.replace_by_next(0);
        }
        self.drop_replaced(0);

        let is_replaced = self.saves[0].round != round;
        self.paused_until = (!is_replaced).then(|| now + RETRY_INTERVAL);
        is_replaced
    }
}

#[cfg(test)]
mod tests {
    use replication::Blob;
    use replication::blobs::Blobs;

    use super::*;
    use crate::jobs::Retention;

    /// Returns the backlog after a save with each of `options`, one per second, while the first is on its way.
    fn after(retention: Retention, options: impl IntoIterator<Item = PutOptions>, start: Instant) -> Backlog {
        let mut catalog = Catalog::empty("a".parse().unwrap());
        catalog.retention = retention;
        let mut backlog = Backlog::default();
        for (options, round) in options.into_iter().zip(1_u64..) {
            let blob = Blobs::default().insert(&Blob::new(round.to_string().into())).unwrap();
            let now = start + Duration::from_secs(round);
            assert_eq!(
                backlog
                    .push(Upload { blob, options, since_unix_s: round }, catalog.clone(), true, now)
                    .unwrap()
                    .round,
                round
            );
        }
        backlog
    }

    fn rounds(retention: Retention, options: impl IntoIterator<Item = PutOptions>) -> Vec<u64> {
        after(retention, options, Instant::now()).saves.iter().map(|save| save.round).collect()
    }

    #[test]
    fn a_waiting_save_is_replaced_unless_it_is_pinned_or_the_best_or_all_are_wanted() {
        let plain = PutOptions::default();
        let scored = [0.9, 0.5, 0.2, 0.4, 0.3].map(|metric| PutOptions { metric: Some(metric), ..plain });
        let default = Retention::default();
        let diverged =
            [0.9, 0.5, 0.2, f64::NAN, f64::NAN].map(|metric| PutOptions::with_metric(Some(metric)));

        assert_eq!(rounds(default, scored), [1, 5]);
        assert_eq!(rounds(default, diverged), [1, 3, 5]);
        assert_eq!(rounds(Retention { best: 1, ..default }, scored), [1, 3, 5]);
        assert_eq!(rounds(Retention { every_round: true, ..default }, scored), [1, 2, 3, 4, 5]);
        assert_eq!(rounds(default, [plain, PutOptions { pin: true, ..plain }, plain, plain]), [1, 2, 4]);
    }

    #[test]
    fn a_moving_pin_keeps_only_its_last_save() {
        let moving = [None, Some(1), Some(2), Some(3)].map(|unpin| PutOptions {
            pin: true,
            unpin,
            ..PutOptions::default()
        });
        let backlog = after(Retention::default(), moving, Instant::now());
        let left: Vec<_> = backlog.saves.iter().map(|save| (save.round, save.upload.options.unpin)).collect();
        assert_eq!(left, [(1, None), (4, Some(1))]);
    }

    #[test]
    fn a_save_that_must_be_kept_waits_for_space_on_the_replicas() {
        let now = Instant::now();
        let full = Error::DiskFull(String::new());
        let options = [false, true, false].map(|pin| PutOptions { pin, ..PutOptions::default() });
        let mut backlog = after(Retention::default(), options, now);

        assert!(backlog.on_refused(&full, now));
        assert!(!backlog.on_refused(&full, now));
        assert_eq!([now, now + RETRY_INTERVAL].map(|time| backlog.has_work(time)), [false, true]);
        assert_eq!(backlog.next_up_to(3).unwrap().options.round, Some(2));
    }

    #[test]
    fn the_lag_counts_from_the_first_save_that_no_replica_has() {
        let start = Instant::now();
        let mut backlog = after(Retention::default(), [PutOptions::default(); 5], start);
        let catalog = backlog.saves[0].upload.added_to(backlog.catalog.as_ref().unwrap()).unwrap();
        backlog.on_stored(&catalog);
        let lag = Lag { saved_round: 5, age_s: 8, bytes: 1, saves: 4, work_s: 4 };
        assert_eq!(backlog.lag(start + Duration::from_secs(10)), Some(lag));

        let restarted = Backlog::recovered(backlog.uploads().cloned().collect(), start, 60);
        assert_eq!(restarted.lag(start).map(|lag| lag.age_s), Some(58));
    }
}

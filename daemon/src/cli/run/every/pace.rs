//! Decides when `--every` saves the folder, from the changes that were seen and the time. This module does no I/O.
//!
//! A save waits for the [files of a checkpoint](super::cycle), and for one of the program's longest
//! [pauses](super::pauses). A small file that never pauses, such as a progress report, is *restless*: it does not hide
//! the pauses of the others, and a save copies it at one instant.
//!
//! A small file that changes only every few seconds still cuts up the long pauses. So the large files must also be in
//! one of their own.
//!
//! A quick program's small checkpoint files are restless too. So a save also waits for a long pause of the restless
//! files, except for those that *chatter*: they change far more often than another restless one.

mod exit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use self::exit::Exit;
use self::exit::Stop;
use super::cycle::Cycle;
use super::pauses::{Aging, Pauses, REST, SHORT_REST, max_rest};
use super::series::{WRITE_GAP, is_large, is_small};
use crate::folder::{Change, ChangeKind};

/// A file is restless after an activity of this length that is more than one write.
const RESTLESS_AFTER: Duration = Duration::from_secs(5);
/// So many rewrites of a file, or writes of other files meanwhile, show that its activity is more than one write.
const REPEATS: u32 = 3;
/// A restless file chatters if it was rewritten this many times as often as another one within [`RHYTHM_WINDOW`].
const CHATTER_FACTOR: usize = 3;
const RHYTHM_WINDOW: Duration = Duration::from_secs(10);
/// Restless files must also be small, because they are copied into memory.
const MAX_RESTLESS_FILES: usize = 32;
/// A save is overdue once it has waited this much longer than the program's pauses explain.
pub(super) const MAX_UNREST: Duration = Duration::from_secs(30);
/// A file that is empty in every pause for this long is meant to be, as a lock file is.
const MAX_EMPTY_WAIT: Duration = Duration::from_secs(10);

/// The changes of one file since its last pause.
#[derive(Debug)]
struct Activity {
    since: Instant,
    changed_at: Instant,
    last_kind: ChangeKind,
    /// Whether the last change has emptied the file. Until the activity ends, its writer is probably only held up.
    is_emptied: bool,
    rewrites: u32,
    /// The value of [`Pace::bursts`] at its start.
    bursts_before: u32,
}

#[derive(Debug)]
pub(super) struct Pace {
    every: Duration,
    /// The pauses of the large files, of those that are not restless, and of all that do not chatter. Logs never count.
    large: Pauses,
    calm: Pauses,
    all: Pauses,
    activities: BTreeMap<PathBuf, Activity>,
    cycle: Cycle,
    restless: BTreeSet<PathBuf>,
    /// When each restless file was recently rewritten.
    rewrites: BTreeMap<PathBuf, VecDeque<Instant>>,
    /// How often files have begun to change after none had for a while, and when one last began.
    bursts: u32,
    begun_at: Option<Instant>,
    started_at: Instant,
    observed_at: Instant,
    /// Whether a file looked half-written at the last change.
    was_left_unfinished: bool,
    /// When the last save began or failed, or else when the command started.
    saved_at: Instant,
    /// When the first and the last change were seen that no save has.
    unsaved: Option<(Instant, Instant)>,
    /// The longest rest that was required since the last save. It explains a wait even once it is forgotten.
    awaited_rest: Duration,
    /// How long a save reads at least. The folder rests meanwhile, so the save may begin that much earlier.
    read_time: Duration,
    last_interrupter: Option<PathBuf>,
    stop: Option<Stop>,
}

impl Pace {
    /// The folder has the `restored` files, besides logs.
    pub(super) fn new(every: Duration, restored: BTreeSet<PathBuf>, now: Instant) -> Self {
        Self {
            every,
            large: Pauses::new(Aging::ByPauses, every, now),
            calm: Pauses::new(Aging::ByPauses, every, now),
            all: Pauses::new(Aging::ByTime, every, now),
            activities: BTreeMap::new(),
            cycle: Cycle::new(restored, max_rest(every), now),
            restless: BTreeSet::new(),
            rewrites: BTreeMap::new(),
            bursts: 0,
            begun_at: None,
            started_at: now,
            observed_at: now,
            was_left_unfinished: false,
            saved_at: now,
            unsaved: None,
            awaited_rest: Duration::ZERO,
            read_time: Duration::ZERO,
            last_interrupter: None,
            stop: None,
        }
    }

    pub(super) fn restless(&self) -> &BTreeSet<PathBuf> {
        &self.restless
    }

    /// Returns a file that keeps a save waiting.
    pub(super) fn obstacle(&self) -> Option<&Path> {
        let calm = self.activities.iter().filter(|(path, _)| !self.restless.contains(*path));
        let newest = calm.max_by_key(|(_, activity)| activity.changed_at).map(|(path, _)| path);
        newest.or(self.last_interrupter.as_ref()).or(self.restless.first()).map(PathBuf::as_path)
    }

    /// Records a look at the folder. Its `changes` leave out logs, so `is_same` may be false without any.
    pub(super) fn observe(&mut self, changes: &[Change], is_same: bool, now: Instant) {
        self.observed_at = now;
        // The change that makes a file restless still counts, because its pauses among those files are not known yet.
        let has_calm_change = changes.iter().any(|change| !self.restless.contains(&change.path));
        for change in changes {
            self.track(change, now);
        }
        self.activities.retain(|_, activity| now < activity.changed_at + WRITE_GAP);

        for times in self.rewrites.values_mut() {
            times.retain(|time| now < *time + RHYTHM_WINDOW);
        }

        let is_inside = self.awaits_next_file();
        self.cycle.observe(changes, now);

        let has_large_change = changes.iter().any(|change| is_large(change.file_bytes));
        let is_between_large = has_large_change && self.calm.changed_at == self.large.changed_at;
        if is_between_large && self.large.rest < self.large.required_rest() {
            // This pause lay inside a checkpoint, even if the small files allow no longer one.
            self.calm.interrupt(now);
        } else {
            self.calm.observe(has_calm_change, is_inside, now);
        }
        self.large.observe(has_large_change, is_inside, now);

        if has_calm_change {
            self.large.observe_cycle(&self.cycle);
            self.calm.observe_cycle(&self.cycle);
            // A progress report pauses longest while the checkpoint is written.
            self.all.interrupt(now);
        } else {
            let has_change = changes.iter().any(|change| !self.chatters(&change.path));
            self.all.observe(has_change, is_inside, now);
            if has_change {
                self.all.observe_cycle(&self.cycle);
            }
        }
        if !changes.is_empty() {
            let required_rest = self.calm.required_rest().max(self.large.required_rest());
            self.awaited_rest = self.awaited_rest.max(required_rest);
            self.was_left_unfinished = self.has_unfinished_file(REST);
        }
        self.awaited_rest = self.awaited_rest.max(self.cycle.waited().unwrap_or_default());
        if !is_same {
            self.unsaved = Some((self.unsaved.map_or(now, |(first, _)| first), now));
        }
    }

    fn track(&mut self, Change { path, kind, file_bytes }: &Change, now: Instant) {
        let is_new = !self.activities.contains_key(path);
        if is_new {
            self.bursts += u32::from(self.begun_at.replace(now).is_none_or(|begun| now >= begun + REST));
        }
        let new = Activity {
            since: now,
            changed_at: now,
            last_kind: *kind,
            is_emptied: false,
            rewrites: 0,
            bursts_before: self.bursts,
        };
        let activity = self.activities.entry(path.clone()).or_insert(new);
        activity.changed_at = now;
        activity.last_kind = *kind;
        activity.is_emptied = *kind == ChangeKind::Shrunk && *file_bytes == Some(0);
        activity.rewrites += u32::from(*kind != ChangeKind::Grown);

        let is_repeated = activity.rewrites > REPEATS || self.bursts >= activity.bursts_before + REPEATS;
        if !is_small(*file_bytes) {
            self.restless.remove(path);
            self.rewrites.remove(path);
        } else if is_repeated && now >= activity.since + RESTLESS_AFTER {
            self.add_restless(path);
        }
        if self.restless.contains(path) && *kind != ChangeKind::Grown {
            self.rewrites.entry(path.clone()).or_default().push_back(now);
        }
    }

    /// A file that only grows is no part of a checkpoint whose other files are rewritten.
    fn chatters(&self, path: &Path) -> bool {
        let own = self.rewrites.get(path).map_or(0, VecDeque::len);
        let mut counts = self.rewrites.values().map(VecDeque::len);
        counts.any(|other| other > 0 && (own == 0 || own > CHATTER_FACTOR * other))
    }

    fn add_restless(&mut self, path: &Path) {
        if self.restless.len() < MAX_RESTLESS_FILES && self.restless.insert(path.into()) {
            self.calm.lose_file(self.observed_at);
        }
    }

    /// Returns whether a file looks half-written: its size has changed `within` this time, and it has not been
    /// changing all along, as a log does.
    fn has_unfinished_file(&self, within: Duration) -> bool {
        self.activities.values().any(|activity| {
            matches!(activity.last_kind, ChangeKind::Grown | ChangeKind::Shrunk)
                && self.observed_at < activity.changed_at + within
                && self.bursts < activity.bursts_before + REPEATS
        })
    }

    /// Returns whether a save should begin now.
    pub(super) fn wants_save(&self) -> bool {
        if self.unsaved.is_none()
            || self.observed_at < self.saved_at + self.every
            || self.calm.rest < SHORT_REST
            || self.awaits_emptied_file()
            || self.awaits_next_file()
        {
            return false;
        }

        let has_rested = |pauses: &Pauses| pauses.rest + self.read_time >= pauses.required_rest();
        let are_restless_ready = self.restless.is_empty()
            || (self.all.rest >= self.all.required_rest() && !self.has_unfinished_file(SHORT_REST));

        has_rested(&self.large) && has_rested(&self.calm) && are_restless_ready
    }

    /// Records that the folder was saved as it was seen at `begun`.
    pub(super) fn on_saved(&mut self, begun: Instant, now: Instant) {
        self.saved_at = begun;
        self.awaited_rest = Duration::ZERO;
        self.unsaved = self.unsaved.filter(|(_, last)| *last > begun).map(|(_, last)| (begun, last));
        self.read_time = self.read_time.min(now - begun);
        self.last_interrupter = None;
    }

    /// Records that a change of `path` has spoilt a save. A small file that does so twice in a row is restless too.
    pub(super) fn on_interrupted(&mut self, path: &Path, file_bytes: Option<u64>, took: Duration) {
        self.read_time = self.read_time.max(took);
        if self.last_interrupter.replace(path.into()).as_deref() == Some(path) && is_small(file_bytes) {
            self.add_restless(path);
        }
    }

    /// Records that a save has failed for another reason. The next one waits for the interval.
    pub(super) fn on_failed(&mut self, now: Instant) {
        self.saved_at = now;
    }

    /// Returns whether the folder has kept a save waiting for too long.
    pub(super) fn is_overdue(&self) -> bool {
        self.has_waited(MAX_UNREST)
    }

    /// Returns whether a save has waited `longer` than the program's pauses explain.
    fn has_waited(&self, longer: Duration) -> bool {
        let Some((first, _)) = self.unsaved else { return false };
        let due = first.max(self.saved_at + self.every);
        self.observed_at >= due + longer + 4 * self.awaited_rest
    }

    fn awaits_next_file(&self) -> bool {
        self.cycle.waited().is_some()
    }

    fn awaits_emptied_file(&self) -> bool {
        self.activities.values().any(|activity| activity.is_emptied) && !self.has_waited(MAX_EMPTY_WAIT)
    }
}

#[cfg(test)]
mod tests;

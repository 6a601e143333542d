//! Records a program's writes, and sorts them into *series*: the versions of one file, whether they overwrite each other
//! or have numbered names. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::ticks::Ticks;
use crate::folder::{Change, ChangeKind, without_numbers};

/// So many of a file's last writes are remembered.
pub(super) const LAST_WRITES: usize = 16;
/// A file that grows after a pause of this length is written again.
pub(super) const WRITE_GAP: Duration = Duration::from_secs(2);
/// A small file may be written in steps, as a database is, so that a few looks see one write.
const MAX_SMALL_WRITE: Duration = Duration::from_millis(250);
/// A file that is removed after less rest may have been a temporary one.
const TEMPORARY: Duration = Duration::from_secs(1);
/// The pauses between the shards of one checkpoint add up to less.
const MAX_SHARD_SPAN: Duration = Duration::from_secs(120);
/// A larger file is no mere report.
const MAX_SMALL_BYTES: u64 = 4 << 20;
/// A file of up to this size is written in one piece.
const PAGE_BYTES: u64 = 4096;
const SIZE_TOLERANCE_DIVISOR: u64 = 1000;
const MAX_FILES: usize = 1024;

pub(super) fn is_small(file_bytes: Option<u64>) -> bool {
    file_bytes.is_some_and(|bytes| bytes <= MAX_SMALL_BYTES)
}

pub(super) fn is_large(file_bytes: Option<u64>) -> bool {
    file_bytes > Some(MAX_SMALL_BYTES)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    pub(super) begun_at: Instant,
    /// The value of [`History::rested`] then.
    pub(super) rested: Duration,
    /// The file's size at its end.
    bytes: u64,
    /// Tells apart the writes of one look.
    number: usize,
}

impl Write {
    pub(super) fn is_small(&self) -> bool {
        is_small(Some(self.bytes))
    }

    fn has_size_of(&self, other: &Self) -> bool {
        self.bytes.abs_diff(other.bytes) <= other.bytes / SIZE_TOLERANCE_DIVISOR
    }
}

/// Oldest first, and never empty.
pub(super) type Series = Vec<Write>;

#[derive(Debug)]
struct File {
    /// Its path [`without_versions`].
    name: Vec<u8>,
    writes: Series,
    changed_at: Instant,
    /// In values of [`History::rested`].
    ticks: Ticks,
    /// How long it had rested since its last write, if it was removed.
    lifetime: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct History {
    /// Also those that were removed, because a program may keep only the newest of a series.
    files: BTreeMap<PathBuf, File>,
    observed_at: Instant,
    /// The time since the program's start, without that in which it has written large or new files.
    pub(super) rested: Duration,
    /// Whether no file was forgotten for lack of room.
    pub(super) is_complete: bool,
}

impl History {
    pub(super) fn new(now: Instant) -> Self {
        Self { files: BTreeMap::new(), observed_at: now, rested: Duration::ZERO, is_complete: true }
    }

    pub(super) fn observe(&mut self, changes: &[Change], now: Instant) {
        let is_work = |change: &Change| is_large(change.file_bytes) || !self.files.contains_key(&change.path);
        if !changes.iter().any(is_work) {
            self.rested += now - self.observed_at;
        }
        for (number, change) in changes.iter().filter(|change| change.file_bytes.is_some()).enumerate() {
            match change.kind {
                ChangeKind::Removed => self.record_removal(change),
                _ => self.record(change, number, now),
            }
        }
        if changes.iter().any(|change| change.kind == ChangeKind::Removed) {
            self.forget_temporary_files();
        }
        self.observed_at = now;

        if self.files.len() > MAX_FILES {
            let mut times: Vec<Instant> = self.files.values().map(|file| file.changed_at).collect();
            let (_, forgotten, _) = times.select_nth_unstable(self.files.len() - MAX_FILES - 1);
            self.files.retain(|_, file| file.changed_at > *forgotten);
            self.is_complete = false;
        }
    }

    fn record_removal(&mut self, Change { path, .. }: &Change) {
        if let Some(file) = self.files.get_mut(path) {
            file.lifetime = file.writes.last().map(|last| self.rested - last.rested);
        }
    }

    /// A quick program's numbered files are as short-lived as temporary ones, but one of their versions remains.
    fn forget_temporary_files(&mut self) {
        let present = self.files.values().filter(|file| file.lifetime.is_none());
        let names: BTreeSet<_> = present.map(|file| file.name.clone()).collect();
        self.files.retain(|_, file| names.contains(&file.name) || file.lifetime >= Some(TEMPORARY));
    }

    fn record(&mut self, Change { path, kind, file_bytes }: &Change, number: usize, now: Instant) {
        let new = || File {
            name: without_versions(path),
            writes: Vec::new(),
            changed_at: now,
            ticks: Ticks::default(),
            lifetime: None,
        };
        let file = self.files.entry(path.clone()).or_insert_with(new);
        let may_grow =
            file.writes.last().is_some_and(|last| last.bytes == 0) || now < file.changed_at + WRITE_GAP;
        let is_continued = match kind {
            ChangeKind::Grown => may_grow || file.changed_at == self.observed_at,
            _ if is_large(*file_bytes) => file.changed_at == self.observed_at,
            // A small file that changes at every look is rewritten again and again.
            _ => file.writes.last().is_some_and(|last| now < last.begun_at + MAX_SMALL_WRITE),
        };

        let bytes = file_bytes.unwrap_or_default();
        match file.writes.last_mut().filter(|_| is_continued) {
            Some(last) => last.bytes = bytes,
            None => file.writes.push(Write { begun_at: now, rested: self.rested, bytes, number }),
        }
        file.writes.drain(..file.writes.len().saturating_sub(LAST_WRITES));
        file.changed_at = now;
        file.lifetime = None;
        if is_small(*file_bytes) {
            file.ticks.record(self.rested);
        }
    }

    pub(super) fn ticks(&self) -> impl Iterator<Item = &Ticks> {
        self.files.values().map(|file| &file.ticks)
    }

    pub(super) fn writes_of(&self, path: &Path) -> &[Write] {
        self.files.get(path).map_or(&[], |file| &file.writes)
    }

    /// Returns how often each file was written `since` then.
    pub(super) fn counts_since(&self, since: Instant) -> impl Iterator<Item = usize> {
        self.files.values().map(move |file| file.writes.iter().filter(|write| write.begun_at > since).count())
    }

    /// Returns whether no file that has changed `since` then seems cut short, because each has the size of an earlier
    /// version. A file without one passes if it `is_trusted`.
    pub(super) fn has_usual_sizes(&self, since: Instant, is_trusted: impl Fn(&Write) -> bool) -> bool {
        let mut versions: BTreeMap<_, Vec<Write>> = BTreeMap::new();
        for file in self.files.values() {
            versions.entry(&file.name).or_default().extend(&file.writes);
        }

        self.files.values().filter(|file| file.changed_at >= since).all(|file| {
            let last = file.writes[file.writes.len() - 1];
            let mut earlier =
                versions[&file.name].iter().filter(|write| write.begun_at < last.begun_at).peekable();
            let is_first = earlier.peek().is_none();
            (1..=PAGE_BYTES).contains(&last.bytes)
                || (is_first && is_trusted(&last))
                || earlier.any(|write| last.has_size_of(write))
        })
    }

    pub(super) fn series(&self) -> Vec<Series> {
        let mut series = Vec::new();
        let mut namesakes: BTreeMap<_, BTreeMap<_, Series>> = BTreeMap::new();
        for (path, file) in &self.files {
            if file.writes.len() > 1 {
                series.push(file.writes.clone());
            } else {
                let by_file_name = namesakes.entry(&file.name).or_default();
                by_file_name.entry(path.file_name()).or_default().extend(&file.writes);
            }
        }

        for by_file_name in namesakes.into_values() {
            // `step-500/shard-1` is followed by `step-1000/shard-1`, and not by `step-500/shard-2`.
            if by_file_name.values().any(|writes| writes.len() > 1) {
                series.extend(by_file_name.into_values().flat_map(join));
            } else {
                series.extend(join(by_file_name.into_values().flatten().collect()));
            }
        }
        series
    }
}

/// A version may be a number, a hash or a UUID.
fn without_versions(path: &Path) -> Vec<u8> {
    let is_hash = |word: &str| word.len() >= 4 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let path = path.to_string_lossy();
    let words = path.split(['/', '-', '_', '.']).map(|word| if is_hash(word) { "0" } else { word });
    without_numbers(&words.collect::<PathBuf>())
}

/// Makes a series of files whose names differ only in numbers. While they follow each other faster than the first has
/// come, they may also be the shards of one checkpoint, so each is a series of its own too.
fn join(mut writes: Vec<Write>) -> Vec<Series> {
    writes.sort();
    writes.dedup_by_key(|write| write.begun_at);
    let [first, .., last] = writes[..] else { return vec![writes] };

    let may_be_shards = last.rested - first.rested < first.rested.min(MAX_SHARD_SPAN);
    let shards = writes.iter().filter(|_| may_be_shards).map(|write| vec![*write]);
    shards.chain([writes.clone()]).collect()
}

//! Checks the properties of a history, one function per property.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::history::{History, Life, Read, Write};
use crate::{CheckpointId, Digest, Epoch, NodeId};

/// Evidence in a history that the store broke a safety property.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Violation(String);

/// Like `assert!`, but returns a [`Violation`], which no panic of the store can be mistaken for.
macro_rules! ensure {
    ($holds:expr, $($evidence:tt)+) => {
        if !$holds {
            return Err(Violation(format!($($evidence)+)));
        }
    };
}

/// Counts the anomalies in a history. For a backend that does not guarantee their absence, they are reported
/// instead of failing the test.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Score {
    pub(crate) acknowledged: usize,
    /// Acknowledged checkpoints that should still be retained, but were not found at the end.
    pub(crate) lost: usize,
    /// Rounds that were acknowledged with different bytes.
    pub(crate) repeated: usize,
    /// How long two nodes acted as aggregator at the same time.
    pub(crate) two_aggregators: Duration,
}

impl std::ops::AddAssign for Score {
    fn add_assign(&mut self, other: Self) {
        self.acknowledged += other.acknowledged;
        self.lost += other.lost;
        self.repeated += other.repeated;
        self.two_aggregators += other.two_aggregators;
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, lost, repeated, two_aggregators } = self;
        let seconds = two_aggregators.as_secs_f64();
        write!(
            f,
            "{acknowledged} checkpoints acknowledged, {lost} lost, {repeated} rounds repeated, {seconds:.1} s with two aggregators"
        )
    }
}

pub(crate) fn score(history: &History, retained: u64) -> Score {
    Score {
        acknowledged: history.names().len(),
        lost: lost(history, retained).len(),
        repeated: repeated(history).len(),
        two_aggregators: two_aggregators(history),
    }
}

fn latest(history: &History) -> impl Iterator<Item = &Read> {
    history.last.iter().filter(|read| read.named.is_none())
}

fn latest_round(history: &History) -> u64 {
    let rounds = latest(history).filter_map(|read| read.found.as_ref().ok().copied().flatten());
    rounds.map(|found| found.id.round).max().unwrap_or(0)
}

/// Returns the acknowledged checkpoints that should still be retained, but that no node returned from `get`
/// at the end of the run.
fn lost(history: &History, retained: u64) -> Vec<CheckpointId> {
    let oldest = (latest_round(history) + 1).saturating_sub(retained);
    let found: BTreeSet<CheckpointId> = history
        .last
        .iter()
        .filter_map(|read| read.named.filter(|_| matches!(read.found, Ok(Some(_)))))
        .collect();
    history.names().into_iter().filter(|id| id.round >= oldest && !found.contains(id)).collect()
}

/// Durability: acknowledged checkpoints are still there, and no node returns an older one as the newest.
pub(crate) fn acknowledged_survives(history: &History, retained: u64) -> Result<(), Violation> {
    let lost = lost(history, retained);
    ensure!(lost.is_empty(), "acknowledged, and lost: {lost:?}");
    let newest = history.names().into_iter().max_by_key(|id| (id.round, id.phase));
    let Some(newest) = newest else { return Ok(()) };
    for read in latest(history) {
        let found = read.found.as_ref().ok().copied().flatten();
        ensure!(
            found.is_some_and(|found| (found.id.round, found.id.phase) >= (newest.round, newest.phase)),
            "{newest} was acknowledged, {read:?}"
        );
    }
    Ok(())
}

fn repeated(history: &History) -> Vec<u64> {
    let mut contents: BTreeMap<u64, BTreeSet<Digest>> = BTreeMap::new();
    for write in history.acknowledged() {
        contents.entry(write.id.round).or_default().insert(write.digest);
    }
    contents.into_iter().filter(|(_, digests)| digests.len() > 1).map(|(round, _)| round).collect()
}

/// No round was acknowledged twice with different bytes.
pub(crate) fn no_round_is_repeated(history: &History) -> Result<(), Violation> {
    let repeated = repeated(history);
    ensure!(repeated.is_empty(), "rounds acknowledged with different bytes: {repeated:?}");
    Ok(())
}

/// Monotonic reads: between two restarts of a node, `latest` never returns an older checkpoint than it did
/// before.
pub(crate) fn reads_are_monotonic(history: &History) -> Result<(), Violation> {
    // Compare each read only with the reads that ended before it started, because overlapping reads have no
    // defined order.
    let mut reads: BTreeMap<Life, Vec<(&Read, CheckpointId)>> = BTreeMap::new();
    for read in history.reads.iter().chain(&history.last).filter(|read| read.named.is_none()) {
        let Ok(found) = &read.found else { continue };
        let earlier = reads.entry(read.by).or_default();
        let newest = earlier.iter().filter(|(before, _)| before.end <= read.start).map(|(_, id)| *id).max();
        match found {
            Some(found) => {
                ensure!(Some(found.id) >= newest, "a read went back from {newest:?}: {read:?}");
                earlier.push((read, found.id));
            }
            None => ensure!(newest.is_none(), "a read went back from {newest:?}: {read:?}"),
        }
    }
    Ok(())
}

/// Integrity: a read returns the bytes and the digest that were written under the checkpoint's ID. Unless the
/// store is `linear`, it may instead return a round that an earlier epoch acknowledged and handed over.
pub(crate) fn nothing_is_corrupt(history: &History, linear: bool) -> Result<(), Violation> {
    let written: BTreeMap<CheckpointId, Digest> =
        history.writes.iter().map(|write| (write.id, write.digest)).collect();
    for read in history.reads.iter().chain(&history.last) {
        let Ok(Some(found)) = &read.found else { continue };
        ensure!(read.named.is_none_or(|named| named == found.id), "not the requested checkpoint: {read:?}");
        if !found.intact {
            let is_origin = |write: &Write| {
                write.id.epoch < found.id.epoch
                    && (write.id.round, write.digest) == (found.id.round, found.digest)
            };
            ensure!(
                !linear && history.acknowledged().any(is_origin),
                "not the bytes of this round: {read:?}"
            );
            ensure!(history.acknowledged().all(|write| write.id != found.id), "also acknowledged: {read:?}");
            continue;
        }
        // The write may be missing from the history, if its writer crashed before the `put` returned.
        ensure!(
            written.get(&found.id).is_none_or(|digest| *digest == found.digest),
            "not the written digest: {read:?}"
        );
    }
    Ok(())
}

/// The epochs that a node observes only increase.
pub(crate) fn epochs_grow(history: &History) -> Result<(), Violation> {
    let mut known: BTreeMap<Life, Epoch> = BTreeMap::new();
    for learned in &history.learned {
        let Some(epoch) = learned.epoch else { continue };
        let before = known.insert(learned.by, epoch);
        ensure!(before <= Some(epoch), "an epoch went back from {before:?}: {learned:?}");
    }
    Ok(())
}

/// No two nodes are aggregators with the same epoch counter (in Raft's terms, there is at most one leader per
/// term).
pub(crate) fn one_aggregator_per_counter(history: &History) -> Result<(), Violation> {
    let mut aggregators: BTreeMap<u64, NodeId> = BTreeMap::new();
    for epoch in history.learned.iter().filter_map(|learned| learned.epoch) {
        let aggregator = *aggregators.entry(epoch.counter).or_insert(epoch.node);
        ensure!(aggregator == epoch.node, "two nodes aggregated in epoch {}", epoch.counter);
    }
    Ok(())
}

/// Agreement: at the end every node returns the same newest checkpoint.
pub(crate) fn all_agree(history: &History) -> Result<(), Violation> {
    let named: BTreeSet<String> = latest(history)
        .map(|read| {
            format!("{:?}", read.found.as_ref().map(|found| found.map(|found| (found.id, found.digest))))
        })
        .collect();
    ensure!(named.len() == 1, "different newest checkpoints: {named:?}");
    Ok(())
}

/// How long two or more nodes acted as aggregator at the same time.
fn two_aggregators(history: &History) -> Duration {
    let mut changes: Vec<(Duration, Life, bool)> = history
        .learned
        .iter()
        .map(|learned| {
            (learned.at, learned.by, learned.epoch.is_some_and(|epoch| epoch.node == learned.by.node))
        })
        .collect();
    changes.extend(history.deaths.iter().map(|(life, at)| (*at, *life, false)));
    changes.sort_by_key(|(at, _, _)| *at);

    let mut acting = BTreeSet::new();
    let mut since = Duration::ZERO;
    let mut total = Duration::ZERO;
    for (at, life, acts) in changes {
        if acting.len() > 1 {
            total += at - since;
        }
        since = at;
        if acts {
            acting.insert(life);
        } else {
            acting.remove(&life);
        }
    }
    total
}

//! A job's catalog (the list of its retained checkpoints), and how each request changes it. This module does
//! no I/O.
//!
//! Every change writes the whole catalog to the job's slot in the store, as one new record. The record's data
//! is the newest checkpoint, and its metadata lists the older checkpoints to retain. Storing a checkpoint,
//! rolling back and deleting a job therefore each take a single write, which is atomic with every backend.
//!
//! A record cannot hold only the change, because a gossip replica may miss any record but the newest, and a
//! recovery may continue from any older one. Instead the list is compact: about 95 bytes per checkpoint.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use replication::blobs::PinnedBlob;
use replication::checkpoint::{Holders, RETAIN_KEY};
use replication::{CheckpointId, Digest, Epoch, Metadata, NodeId, Record};
use serde::{Deserialize, Serialize};

use super::JobName;
use super::identity::Lineage;
use super::register::Versioned;
use super::retention::{GoodRounds, MAX_RETAINED, Probation, Retention};
use crate::Error;

/// The metadata key of the catalog without its checkpoints, as JSON.
const CATALOG_KEY: &str = "catalog";
/// The metadata key of the catalog's checkpoints: a list of [`Listed`], encoded with postcard and Base64.
const CHECKPOINTS_KEY: &str = "checkpoints";

/// The folder, inside a checkpoint, with the files of earlier rounds that the Flower runtime keeps for a replay.
pub const REPLAY_FOLDER: &str = ".replay/";
/// An empty file that makes a checkpoint a *base*: the later checkpoints, up to the next base, rely on its
/// [`REPLAY_FOLDER`]. The mark is part of the data, so that it survives a backup.
pub const BASE_FILE: &str = ".replay/base";
/// Maximum number of bases that are retained only for the sake of other checkpoints.
const MAX_EXTRA_BASES: usize = 4;

/// The highest allowed round. It is 2^53, because some JSON parsers round larger integers.
pub const MAX_ROUND: u64 = 1 << 53;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Describes the data of a checkpoint: a file or a folder in the chunk store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The hash that identifies the data in the chunk store.
    pub digest: Digest,
    /// Size in bytes. For a folder, the total size of its files.
    pub bytes: u64,
    /// Whether the checkpoint is a folder rather than a single file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_folder: bool,
}

impl Content {
    pub(super) fn of(blob: &PinnedBlob) -> Self {
        Self { digest: blob.digest(), bytes: blob.size(), is_folder: blob.files().is_some() }
    }
}

/// A retained checkpoint.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Stored {
    /// The checkpoint's round. Rounds count from 1.
    pub round: u64,
    /// The epoch in which the checkpoint was last written.
    pub epoch: Epoch,
    /// The digest and size of the checkpoint's data.
    #[serde(flatten)]
    pub content: Content,
    /// The finite value, such as a loss, by which [`Retention::best`] ranks the checkpoint.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metric: Option<f64>,
    /// Whether the checkpoint is kept regardless of the job's [`Retention`] policy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// The nodes that are known to store the checkpoint. Empty except in the result of a put or of
    /// [`Jobs::catalog_with_replicas`](super::Jobs::catalog_with_replicas).
    #[serde(default, skip_serializing_if = "is_default")]
    pub replicas: Vec<NodeId>,
}

/// What a writer says about a new checkpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PutOptions {
    /// The checkpoint's round, or `None` for the round after the job's newest checkpoint.
    pub round: Option<u64>,
    /// A score, such as the loss, by which the retention policy ranks the checkpoint.
    pub metric: Option<f64>,
    /// Whether the writer's metric is NaN or infinite, which `metric` cannot be.
    #[serde(skip_serializing_if = "is_default")]
    pub has_diverged: bool,
    /// An earlier round and its finite metric, for a writer that evaluates a round after it has stored it.
    #[serde(skip_serializing_if = "is_default")]
    pub earlier_metric: Option<(u64, f64)>,
    /// Whether to pin the checkpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub pin: bool,
    /// An earlier round that loses its pin in the same write, if the job still has it.
    #[serde(skip_serializing_if = "is_default")]
    pub unpin: Option<u64>,
    /// The digest of the newest checkpoint. The data then takes its place, and keeps its round, metric and pin.
    #[serde(skip_serializing_if = "is_default")]
    pub amend: Option<Digest>,
}

impl PutOptions {
    /// Returns the options of a put with the given `metric`, which may be NaN or infinite.
    #[must_use]
    pub fn with_metric(metric: Option<f64>) -> Self {
        let finite = metric.filter(|metric| metric.is_finite());
        Self { metric: finite, has_diverged: metric.is_some() && finite.is_none(), ..Self::default() }
    }
}

/// A request that changes a job's catalog. All changes are idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a checkpoint.
    Put {
        /// The checkpoint's round, metric and pins.
        #[serde(flatten)]
        options: PutOptions,
        /// The checkpoint's data. The requesting node must keep it pinned in its chunk store, so that the
        /// leader can fetch it.
        content: Content,
        /// The time of the put, in seconds since 1970.
        #[serde(default)]
        unix_s: u64,
        /// Whether the data has the [`BASE_FILE`].
        #[serde(default)]
        is_base: bool,
        /// A random number, from which the first put of a job derives its [`Lineage`].
        nonce: u64,
    },
    /// Gives a job without checkpoints the lineage of a backup.
    Restore(Lineage),
    /// Pins or unpins a checkpoint. The retention policy never deletes a pinned checkpoint.
    Pin {
        /// The checkpoint's round.
        round: u64,
        /// True to pin the checkpoint, false to unpin it.
        pinned: bool,
    },
    /// Replaces the retention policy, and at once drops the checkpoints that the new policy does not keep.
    Retain(Retention),
    /// Drops all checkpoints after a round, and ends the lease.
    Rollback {
        /// The round that becomes the newest.
        round: u64,
    },
    /// Drops all checkpoints, resets the retention policy and ends the job's lease.
    Delete,
}

/// The retained checkpoints of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Catalog {
    /// The job.
    pub job: JobName,
    /// The catalog's version, which increases with every change. It is used as the round number of the
    /// catalog's record, because the store orders records by round. The version equals the newest
    /// checkpoint's round at first, and runs ahead of it after a change such as a pin or a rollback.
    pub version: u64,
    /// The rule that selects which checkpoints the job retains.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retention: Retention,
    /// The time of the last put, in seconds since 1970, or 0 if it is unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub put_unix_s: u64,
    /// Tells the job from others of the same name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lineage: Option<Lineage>,
    /// The rounds of the retained checkpoints that have the [`BASE_FILE`], newest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bases: Vec<u64>,
    /// Whether the last metric was NaN or infinite.
    #[serde(default, skip_serializing_if = "is_default")]
    has_diverged: bool,
    /// The round before the first such metric. It is the good one of a job that reports only those.
    #[serde(default, skip_serializing_if = "is_default")]
    before_divergence: Option<u64>,
    /// How many failures of training programs `probation` takes into account.
    #[serde(default, skip_serializing_if = "is_default")]
    failures: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    probation: Option<Probation>,
    /// The retained checkpoints, newest first.
    pub checkpoints: Vec<Stored>,
}

/// A [`Stored`] in a record. It omits the digest, which the record has anyway.
#[derive(Serialize, Deserialize)]
struct Listed {
    round: u64,
    epoch: Epoch,
    /// Whether the digest is that of the record's data. Otherwise it is the next one under [`RETAIN_KEY`].
    is_data: bool,
    bytes: u64,
    is_folder: bool,
    metric: Option<f64>,
    pinned: bool,
}

impl Versioned for Catalog {
    fn of(record: &Record) -> Option<Self> {
        let listed = BASE64.decode(record.metadata.get(CHECKPOINTS_KEY)?).ok()?;
        let listed: Vec<Listed> = postcard::from_bytes(&listed).ok()?;
        let mut older = record.metadata.get(RETAIN_KEY)?.split(',');
        let stored = |Listed { round, epoch, is_data, bytes, is_folder, metric, pinned }| {
            let digest = if is_data { record.digest } else { Digest::from_hex(older.next()?)? };
            let content = Content { digest, bytes, is_folder };
            Some(Stored { round, epoch, content, metric, pinned, replicas: Vec::new() })
        };
        let checkpoints = listed.into_iter().map(stored).collect::<Option<_>>()?;
        Some(Self { checkpoints, ..serde_json::from_str(record.metadata.get(CATALOG_KEY)?).ok()? })
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn holders(&self) -> Holders {
        Holders::default()
    }

    fn metadata(&self, data: Digest) -> Metadata {
        let digests = self.checkpoints.iter().map(|stored| stored.content.digest);
        let older: Vec<String> =
            digests.filter(|digest| *digest != data).map(|digest| digest.to_hex()).collect();
        let listed = |stored: &Stored| {
            let Stored { round, epoch, content, metric, pinned, replicas: _ } = *stored;
            let Content { digest, bytes, is_folder } = content;
            Listed { round, epoch, is_data: digest == data, bytes, is_folder, metric, pinned }
        };
        let Ok(listed) = postcard::to_vec(&Vec::from_iter(self.checkpoints.iter().map(listed))) else {
            unreachable!("plain data encodes")
        };
        let Ok(catalog) = serde_json::to_string(&Self { checkpoints: Vec::new(), ..self.clone() }) else {
            unreachable!("plain data encodes")
        };

        [(CATALOG_KEY, catalog), (CHECKPOINTS_KEY, BASE64.encode(listed)), (RETAIN_KEY, older.join(","))]
            .map(|(key, value)| (key.into(), value))
            .into()
    }
}

impl Catalog {
    pub(super) fn empty(job: JobName) -> Self {
        Self {
            job,
            version: 0,
            retention: Retention::default(),
            put_unix_s: 0,
            lineage: None,
            bases: Vec::new(),
            has_diverged: false,
            before_divergence: None,
            failures: 0,
            probation: None,
            checkpoints: Vec::new(),
        }
    }

    /// Returns the newest catalog of each job in `records`, sorted by job name. `records` must be ordered
    /// oldest first. Jobs without checkpoints are omitted.
    pub fn all<'a>(records: impl IntoIterator<Item = &'a Record>) -> Vec<Self> {
        let newest: BTreeMap<_, _> = records.into_iter().map(|record| (record.id.slot, record)).collect();
        let mut all: Vec<Self> = newest.into_values().filter_map(Self::of).collect();
        all.retain(|catalog| !catalog.checkpoints.is_empty());
        all.sort_by(|a, b| a.job.cmp(&b.job));
        all
    }

    /// The checkpoint from which the job resumes.
    #[must_use]
    pub fn newest(&self) -> Option<&Stored> {
        self.checkpoints.first()
    }

    pub(super) fn newest_round(&self) -> Option<u64> {
        self.newest().map(|newest| newest.round)
    }

    /// Returns the checkpoint of `round`, or the newest one if `round` is `None`.
    pub(super) fn find(&self, round: Option<u64>) -> Option<&Stored> {
        self.checkpoints.iter().find(|stored| round.is_none_or(|round| stored.round == round))
    }

    /// Returns the round of the newest base that is not newer than `round`.
    #[must_use]
    pub fn base_of(&self, round: u64) -> Option<u64> {
        self.bases.iter().copied().find(|base| *base <= round)
    }

    /// Returns the rounds to which a job in trouble can be rolled back.
    #[must_use]
    pub fn good_rounds(&self) -> GoodRounds {
        let before_failures = self.probation.map(|probation| probation.good_round);
        GoodRounds {
            before_failures: before_failures.filter(|round| Some(*round) < self.newest_round()),
            before_divergence: self.last_finite_round().filter(|_| self.has_diverged),
        }
    }

    fn last_finite_round(&self) -> Option<u64> {
        let with_metric = self.checkpoints.iter().find(|stored| stored.metric.is_some());
        with_metric.map(|stored| stored.round).or(self.before_divergence)
    }

    /// Takes into account that the job's training programs have failed `failures` times. A failure needs no write of
    /// its own, because only the next change can drop a checkpoint.
    pub(super) fn after_failures(mut self, failures: u64) -> Self {
        if std::mem::replace(&mut self.failures, failures) != failures {
            self.probation = Probation::after_failure(self.probation, &self.checkpoints);
        }
        self
    }

    /// Returns the next version for a job that has finished, if that ends its probation.
    pub(super) fn after_finish(mut self) -> Option<Self> {
        self.probation.take_if(|probation| probation.has_enough_rounds())?;
        self.version += 1;
        self.discard_unretained();
        Some(self)
    }

    /// Returns the id under which the leader of `epoch` writes this version of the catalog to the store.
    #[must_use]
    pub fn id(&self, epoch: Epoch) -> CheckpointId {
        CheckpointId { slot: self.job.slot(), ..CheckpointId::of_round(self.version, epoch) }
    }

    /// Lists the retained rounds, for a message.
    pub(super) fn rounds(&self) -> String {
        let rounds: Vec<String> = self.checkpoints.iter().map(|stored| stored.round.to_string()).collect();
        rounds.join(", ")
    }

    fn position(&self, round: u64) -> Result<usize, Error> {
        self.checkpoints
            .iter()
            .position(|stored| stored.round == round)
            .ok_or_else(|| self.lacks(Some(round)))
    }

    /// Returns the error for a request for `round` when the job has no such checkpoint. `None` stands for a
    /// request for the newest checkpoint.
    pub(crate) fn lacks(&self, round: Option<u64>) -> Error {
        Error::NoCheckpoint(match round.filter(|_| self.newest().is_some()) {
            Some(round) => {
                format!("job {} has no checkpoint of round {round}; it retains {}", self.job, self.rounds())
            }
            None => format!("job {} has no checkpoint yet", self.job),
        })
    }

    /// Returns the catalog that results from `change`. `epoch` is the epoch of the leader that will write it.
    pub(super) fn apply(&self, change: Change, epoch: Epoch) -> Result<Self, Error> {
        let mut next = Self { version: self.version + 1, ..self.clone() };
        match change {
            Change::Put { options: PutOptions { amend: Some(digest), .. }, content, .. } => {
                next.amend(digest, content, epoch)?;
            }
            Change::Put { options, content, unix_s, is_base, nonce } => {
                let PutOptions { round, metric, has_diverged, earlier_metric, pin, unpin, .. } = options;
                let newest = self.newest().map_or(0, |newest| newest.round);
                let has_same_bytes = self.newest().is_some_and(|newest| newest.content == content);
                let is_repeat = has_same_bytes && (metric.is_none() || metric == self.checkpoints[0].metric);
                let round = round.unwrap_or(newest + u64::from(!is_repeat));
                check_put(round, metric)?;

                if round == newest && has_same_bytes {
                    // This put is a retry of the newest checkpoint. Write that checkpoint again in the
                    // current epoch, because an earlier leader may have failed before replicating it fully.
                    next.checkpoints[0].epoch = epoch;
                } else if round <= newest {
                    return Err(Error::OldRound { newest });
                } else {
                    let stored =
                        Stored { round, epoch, content, metric, pinned: false, replicas: Vec::new() };
                    next.checkpoints.insert(0, stored);
                    if is_base {
                        next.bases.insert(0, round);
                    }
                    next.put_unix_s = unix_s;
                    let has_metric = metric.is_some() || earlier_metric.is_some();
                    next.has_diverged = has_diverged || (self.has_diverged && !has_metric);
                    if next.has_diverged != self.has_diverged {
                        next.before_divergence = self.newest_round().filter(|_| has_diverged);
                    }
                    if let Some((earlier, metric)) = earlier_metric
                        && let Ok(position) = next.position(earlier)
                    {
                        next.checkpoints[position].metric = Some(metric);
                    }
                    next.probation = self.probation.and_then(|probation| probation.after_round(unix_s));
                    // The version tells apart the jobs that one daemon starts under the same name.
                    next.lineage.get_or_insert(Lineage(nonce.wrapping_add(self.version)));
                }

                let has_unpinned = unpin.is_some_and(|earlier| next.set_pinned(earlier, false) == Ok(true));
                let has_pinned = pin && next.set_pinned(round, true)?;
                next.version = self.version + (round - newest).max((has_pinned || has_unpinned).into());
            }
            Change::Restore(lineage) => next.set_lineage(lineage)?,
            Change::Pin { round, pinned } => _ = next.set_pinned(round, pinned)?,
            Change::Retain(retention) => next.set_retention(retention)?,
            Change::Rollback { round } => next.roll_back(round)?,
            Change::Delete => next = Self { version: next.version, ..Self::empty(next.job) },
        }

        next.discard_unretained();
        Ok(next)
    }

    /// Returns the next version, for when no checkpoint relies on a base any more.
    pub(super) fn without_bases(mut self) -> Self {
        self.version += 1;
        self.bases.clear();
        self.discard_unretained();
        self
    }

    /// Gives the newest checkpoint the data `content`, unless its data is neither that nor has the `expected` digest.
    fn amend(&mut self, expected: Digest, content: Content, epoch: Epoch) -> Result<(), Error> {
        let Some(newest) = self.checkpoints.first_mut() else { return Err(self.lacks(None)) };
        if newest.content.digest != expected && newest.content != content {
            return Err(Error::OldRound { newest: newest.round });
        }
        newest.content = content;
        newest.epoch = epoch;
        Ok(())
    }

    fn set_lineage(&mut self, lineage: Lineage) -> Result<(), Error> {
        if self.newest().is_some() && self.lineage != Some(lineage) {
            return Err(Error::Refused(format!(
                "the cluster has a different job {}; delete it first",
                self.job
            )));
        }
        self.lineage = Some(lineage);
        Ok(())
    }

    /// Returns whether that is a change.
    fn set_pinned(&mut self, round: u64, pinned: bool) -> Result<bool, Error> {
        let position = self.position(round)?;
        let was_pinned = std::mem::replace(&mut self.checkpoints[position].pinned, pinned);
        if self.checkpoints.iter().filter(|stored| stored.pinned).count() > MAX_RETAINED {
            return Err(Error::Invalid(format!("a job has at most {MAX_RETAINED} pins; remove one first")));
        }
        Ok(was_pinned != pinned)
    }

    fn set_retention(&mut self, retention: Retention) -> Result<(), Error> {
        if !(1..=MAX_RETAINED).contains(&retention.last) || retention.best > MAX_RETAINED {
            let limits = format!("last must be from 1 to {MAX_RETAINED}, and best from 0 to {MAX_RETAINED}");
            return Err(Error::Invalid(limits));
        }
        self.retention = retention;
        Ok(())
    }

    fn roll_back(&mut self, round: u64) -> Result<(), Error> {
        if self.last_finite_round() >= Some(round) {
            self.has_diverged = false;
            self.before_divergence = None;
        }
        self.probation.take_if(|probation| probation.good_round > round);

        let mut dropped = self.checkpoints.drain(..self.position(round)?);
        if let Some(Stored { round, .. }) = dropped.find(|stored| stored.pinned) {
            return Err(Error::Refused(format!(
                "the rollback would drop the pinned round {round}; unpin it first"
            )));
        }
        Ok(())
    }

    fn discard_unretained(&mut self) {
        let mut kept: Vec<u64> = self.retention.select(&self.checkpoints).collect();
        kept.extend(self.probation.map(|probation| probation.good_round));
        // The next metric may be NaN, and come many rounds later.
        kept.extend(self.last_finite_round());
        kept.sort_unstable_by(|a, b| b.cmp(a));

        let mut bases: Vec<u64> = kept.iter().filter_map(|round| self.base_of(*round)).collect();
        bases.dedup();
        bases.retain(|base| !kept.contains(base));
        kept.extend(bases.into_iter().take(MAX_EXTRA_BASES));
        self.checkpoints.retain(|stored| kept.contains(&stored.round));
        self.bases.retain(|base| kept.contains(base));
    }
}

fn check_put(round: u64, metric: Option<f64>) -> Result<(), Error> {
    if !(1..=MAX_ROUND).contains(&round) {
        return Err(Error::Invalid(format!("round {round}: rounds count from 1 to {MAX_ROUND}")));
    } else if metric.is_some_and(|metric| !metric.is_finite()) {
        return Err(Error::Invalid("the metric must be a finite number; leave it out otherwise".into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::Mode;

    fn put(round: u64, metric: f64) -> Change {
        let content = Content { digest: Digest::of(&round.to_le_bytes()), bytes: u64::MAX, is_folder: true };
        Change::Put {
            options: PutOptions { round: Some(round), metric: Some(metric), ..PutOptions::default() },
            content,
            unix_s: u64::MAX,
            is_base: true,
            nonce: 0,
        }
    }

    #[test]
    fn a_base_is_retained_while_a_retained_checkpoint_relies_on_it() {
        let up_to = |last: u64| {
            (1..=last).map(|round| match put(round, 0.0) {
                Change::Put { options, content, unix_s, .. } => {
                    Change::Put { options, content, unix_s, is_base: round % 5 == 1, nonce: 0 }
                }
                other => other,
            })
        };
        assert_eq!(rounds(up_to(6)), [6, 5, 1]);
        assert_eq!(rounds(up_to(7)), [7, 6]);
        let rolled_back = after(up_to(6).chain([Change::Rollback { round: 5 }])).unwrap();
        assert_eq!((rolled_back.checkpoints.len(), rolled_back.bases), (2, vec![1]));
        assert!(after(up_to(9).chain([Change::Delete])).unwrap().bases.is_empty());
    }

    fn after(changes: impl IntoIterator<Item = Change>) -> Result<Catalog, Error> {
        let epoch = Epoch { counter: u64::MAX, node: NodeId(u64::MAX) };
        changes
            .into_iter()
            .try_fold(Catalog::empty("a".parse().unwrap()), |catalog, change| catalog.apply(change, epoch))
    }

    fn rounds(changes: impl IntoIterator<Item = Change>) -> Vec<u64> {
        after(changes).unwrap().checkpoints.iter().map(|stored| stored.round).collect()
    }

    #[test]
    fn the_newest_the_best_and_the_pinned_are_retained() {
        let run = |mode| {
            let pin = Change::Pin { round: 1, pinned: true };
            let retain = Change::Retain(Retention { last: 1, best: 1, mode, every_round: false });
            rounds([retain, put(1, 0.5), pin, put(2, 0.1), put(3, 0.9), put(4, 0.4), put(5, 0.4)])
        };
        assert_eq!((run(Mode::Min), run(Mode::Max)), (vec![5, 2, 1], vec![5, 3, 1]));
        assert_eq!(rounds([put(1, 0.0), put(2, 0.0), put(3, 0.0), put(3, 0.0)]), [3, 2]);
    }

    /// Stores the next round at `unix_s`.
    fn store(catalog: &Catalog, metric: Option<f64>, unix_s: u64) -> Catalog {
        let content =
            Content { digest: Digest::of(&catalog.version.to_le_bytes()), bytes: 1, is_folder: false };
        let options = PutOptions::with_metric(metric);
        catalog
            .apply(Change::Put { options, content, unix_s, is_base: false, nonce: 0 }, Epoch::default())
            .unwrap()
    }

    fn with_rounds(count: u64) -> Catalog {
        (0..count).fold(after([]).unwrap(), |catalog, _| store(&catalog, None, 0))
    }

    fn retained(catalog: &Catalog) -> Vec<u64> {
        catalog.checkpoints.iter().map(|stored| stored.round).collect()
    }

    #[test]
    fn the_last_finite_metric_is_kept_however_rarely_a_job_has_one() {
        let metrics = [Some(0.5), Some(0.4), None, None, None, Some(f64::NAN), None, Some(f64::INFINITY)];
        let diverged = metrics.into_iter().fold(with_rounds(0), |catalog, metric| store(&catalog, metric, 0));
        assert_eq!(retained(&diverged), [8, 7, 2]);
        assert_eq!(diverged.good_rounds().before_divergence, Some(2));

        let recovered = store(&diverged, Some(0.3), 0);
        assert_eq!(retained(&recovered), [9, 8]);
        assert_eq!(recovered.good_rounds(), GoodRounds::default());

        let rolled_back = diverged.apply(Change::Rollback { round: 2 }, Epoch::default()).unwrap();
        assert_eq!(store(&rolled_back, None, 0).good_rounds(), GoodRounds::default());
    }

    #[test]
    fn a_job_that_reports_only_that_it_has_diverged_keeps_the_round_before_that() {
        let diverge = |catalog| (0..4).fold(catalog, |catalog, _| store(&catalog, Some(f64::NAN), 0));
        let diverged = diverge(with_rounds(3));
        assert_eq!(retained(&diverged), [7, 6, 3]);
        assert_eq!(diverged.good_rounds().before_divergence, Some(3));
        assert_eq!(retained(&diverge(with_rounds(0))), [4, 3]);
    }

    #[test]
    fn a_crash_loop_keeps_the_round_from_before_it_however_slow_or_busy_it_is() {
        const DAY_S: u64 = 86_400;
        for (rounds_per_start, round_s) in [(1, DAY_S), (2, DAY_S), (100, 1)] {
            let mut catalog = with_rounds(4);
            let mut unix_s = 0;
            for failures in 1..10 {
                for _ in 0..rounds_per_start {
                    unix_s += round_s;
                    catalog = store(&catalog.after_failures(failures), None, unix_s);
                }
            }
            assert_eq!(retained(&catalog)[2..], [3]);
            assert_eq!(catalog.good_rounds().before_failures, Some(3));
        }
    }

    #[test]
    fn a_job_that_runs_well_again_gives_up_its_good_round() {
        let failed = with_rounds(4).after_failures(1);
        let after_two = store(&store(&failed, None, 0), None, 1800);
        assert_eq!(after_two.clone().after_finish(), None);
        assert_eq!(retained(&store(&after_two, None, 3600)), [7, 6]);

        let early = store(&after_two, None, 3599);
        assert_eq!(retained(&early), [7, 6, 3]);
        assert_eq!(retained(&early.after_finish().unwrap()), [7, 6]);
    }

    #[test]
    fn an_amendment_changes_only_the_data_of_the_checkpoint_that_it_names() {
        let content = Content { digest: Digest::of(b"amended"), bytes: 7, is_folder: true };
        let amend = |round: u64| Change::Put {
            options: PutOptions { amend: Some(Digest::of(&round.to_le_bytes())), ..PutOptions::default() },
            content,
            unix_s: 0,
            is_base: false,
            nonce: 0,
        };
        let before = [put(1, 0.1), put(2, 0.2), Change::Pin { round: 2, pinned: true }];
        let mut expected = after(before).unwrap().checkpoints;
        expected[0].content = content;

        assert_eq!(after(before.into_iter().chain([amend(2), amend(2)])).unwrap().checkpoints, expected);
        assert_eq!(after(before.into_iter().chain([amend(1)])), Err(Error::OldRound { newest: 2 }));
    }

    #[test]
    fn rounds_may_repeat_after_a_rollback_but_versions_only_grow() {
        let rolled_back = [put(4, 0.0), put(9, 0.0), Change::Rollback { round: 4 }, put(5, 0.0)];
        assert_eq!((rounds(rolled_back), after(rolled_back).unwrap().version), (vec![5, 4], 11));
        assert!(matches!(after([put(4, 0.0), Change::Rollback { round: 3 }]), Err(Error::NoCheckpoint(_))));
        let pinned =
            [put(1, 0.0), put(2, 0.0), Change::Pin { round: 2, pinned: true }, Change::Rollback { round: 1 }];
        assert!(matches!(after(pinned), Err(Error::Refused(_))));
    }

    #[test]
    fn a_catalog_is_read_back_whichever_data_its_record_has() {
        let pin = Change::Pin { round: 1, pinned: true };
        let mut catalog = after([put(1, 0.1), pin, put(2, 0.2), put(3, 0.3)]).unwrap();
        catalog.checkpoints[2].content = catalog.checkpoints[0].content;
        for digest in catalog.checkpoints.iter().map(|stored| stored.content.digest).chain([Digest::of(&[])])
        {
            let record = Record {
                id: catalog.id(Epoch::default()),
                digest,
                bytes: 0,
                metadata: catalog.metadata(digest),
            };
            assert_eq!(Catalog::of(&record).as_ref(), Some(&catalog));
        }
    }

    #[test]
    fn the_largest_catalog_fits_into_a_record() {
        let most = MAX_RETAINED as u64;
        let mut changes = vec![Change::Retain(Retention {
            last: MAX_RETAINED,
            best: MAX_RETAINED,
            mode: Mode::Min,
            every_round: true,
        })];
        for (index, round) in (0..3 * most).zip(MAX_ROUND - 3 * most..) {
            changes.push(put(round, if index / most == 1 { -f64::MAX } else { f64::MAX }));
            changes.extend((index < most).then_some(Change::Pin { round, pinned: true }));
        }
        let catalog = after(changes).unwrap();
        let bytes: usize =
            catalog.metadata(Digest::of(&[])).iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!(catalog.checkpoints.len(), 3 * MAX_RETAINED);
        assert!(bytes as u64 <= replication::checkpoint::MAX_METADATA_BYTES, "{bytes}");
    }
}

//! A job's history: its log, its metrics and its failovers. The leader adds the job's events and what its lease holders
//! send. It has a slot of its own, so it outlives any host.
//!
//! ```text
//!   journal   what a process has produced since the last write      segment   the content, and its limits
//!   attendance   who has answered in each round
//! ```
//!
//! Each write adds a record whose data is one segment, and whose metadata lists the earlier segments to retain.
//! As in a log-structured merge tree, the new segment absorbs its predecessors while they are less than twice
//! its size. A history therefore has few segments, and most writes are as small as the lines that they add.

mod attendance;
mod journal;
mod segment;

use std::time::Duration;

use replication::checkpoint::{EPOCH_BOUND_KEY, RETAIN_KEY};
use replication::net::Timers;
use replication::{Digest, Metadata, Node, NodeId, Record, StoreError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use utoipa::ToSchema;

pub use self::attendance::{Attendance, AttendanceSummary, Outcome, Step};
pub(super) use self::journal::Batch;
pub use self::journal::Journal;
use self::segment::Segment;
pub use self::segment::{Failover, MAX_LOG_BYTES, MAX_POINTS, MAX_SERIES, Metrics, Series, Source};
use super::events::{Event, Events};
use super::register::{Versioned, Writer};
use super::{Content, JobName, Jobs, Request, fetch};
use crate::Error;
use crate::rpc::REPLY_TIMEOUT;

/// The metadata key of the [`Index`], as JSON. Its number is the version of the segments' format.
const INDEX_KEY: &str = "history-1";
/// How long a write waits for the lines that follow the first one.
const GATHER: Duration = Duration::from_millis(200);
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// To spare disks and links, a job that prints all the time gets one write in this interval, and
/// [`SUSTAINED_BYTES_PER_S`]. It may be ahead of that schedule by [`BURST`].
const SUSTAINED_INTERVAL: Duration = Duration::from_secs(12);
const SUSTAINED_BYTES_PER_S: u64 = 8 * 1024;
const BURST: Duration = Duration::from_secs(150);
/// How long the end of a process waits for its last lines to be stored.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The lease holder that has written last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Author {
    node: NodeId,
    token: u64,
    sequence: u64,
    has_closed: bool,
    /// The host from which it has taken over, until the round of that failover is known.
    replaces: Option<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Extent {
    bytes: u64,
    /// The number of the line that follows the segment.
    end_line: u64,
}

/// Where the ServerApp that ran last has left its own files, which are not replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OutputLocation {
    /// The host.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The absolute paths of its working directory and, if that is another one, of the app's folder.
    pub folders: Vec<String>,
}

/// An [`Index`] as a reader has found it.
struct Snapshot {
    index: Index,
    /// Whether it is from the leader.
    is_current: bool,
}

/// Lists the segments of a history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Index {
    version: u64,
    /// The number of the job's first line. Numbers keep growing when a job is deleted, so that a reader never
    /// mistakes the lines of a new job for ones that it has seen.
    first_line: u64,
    next_line: u64,
    /// The size and the end of each segment, oldest first.
    segments: Vec<Extent>,
    /// The digest of each segment. A record omits them here, because it has them anyway.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    digests: Vec<Digest>,
    author: Option<Author>,
    /// The [version](Event::version) of the last event in the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_event: Option<u64>,
    /// The lease of the last command whose output was added after it had failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_output: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) output: Option<OutputLocation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) attendance: Option<AttendanceSummary>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<String>,
}

impl Versioned for Index {
    fn of(record: &Record) -> Option<Self> {
        let index: Self = serde_json::from_str(record.metadata.get(INDEX_KEY)?).ok()?;
        let older = record.metadata.get(RETAIN_KEY)?.split(',').filter_map(Digest::from_hex);
        Some(Self { digests: older.chain([record.digest]).take(index.segments.len()).collect(), ..index })
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn metadata(&self, data: Digest) -> Metadata {
        let older: Vec<String> =
            self.digests.iter().filter(|digest| **digest != data).map(|digest| digest.to_hex()).collect();
        let index = serde_json::to_string(&Self { digests: Vec::new(), ..self.clone() });
        let Ok(index) = index else { unreachable!("plain data encodes") };
        [(INDEX_KEY, index), (RETAIN_KEY, older.join(",")), (EPOCH_BOUND_KEY, String::new())]
            .map(|(key, value)| (key.into(), value))
            .into()
    }
}

/// What to add to a history after the job's new events.
pub(super) enum Addition<'a> {
    Nothing,
    /// What the holder of the lease `token` has produced.
    Batch {
        node: NodeId,
        token: u64,
        batch: Box<Batch>,
        unix_s: u64,
    },
    /// The last output of the failed command that had the lease `token`.
    Output {
        node: NodeId,
        token: u64,
        output: &'a str,
    },
}

impl Index {
    /// Returns the segment with the new ones of `events` and with `addition`, or `None` if nothing is new.
    fn admit(&mut self, events: &Events, addition: Addition<'_>) -> Option<Segment> {
        let before = self.clone();
        let mut segment = Segment::default();
        for event in events.iter().filter(|event| event.version > before.last_event) {
            self.admit_event(&mut segment, event.clone());
        }
        match addition {
            Addition::Nothing => {}
            Addition::Batch { node, token, batch, unix_s } => {
                self.admit_batch(&mut segment, node, token, *batch, unix_s)
            }
            Addition::Output { node, token, output } => self.admit_output(&mut segment, node, token, output),
        }

        let is_new = *self != before;
        self.version += 1;
        is_new.then_some(segment)
    }

    fn push(&mut self, segment: &mut Segment, line: String) {
        segment.lines.push(self.next_line, line, MAX_LOG_BYTES);
        self.next_line += 1;
    }

    fn push_batch(&mut self, segment: &mut Segment, batch: &mut Batch) {
        for (number, text) in batch.content.lines.kept.drain(..) {
            segment.lines.push(self.next_line + number, text, MAX_LOG_BYTES);
        }
        self.next_line += batch.line_count;
    }

    fn admit_event(&mut self, segment: &mut Segment, mut event: Event) {
        if let Some(author) =
            self.author.as_mut().filter(|author| event.started_on.is_some() && !author.has_closed)
        {
            author.has_closed = true;
            event.text += "; the last lines before this may be missing";
        }
        self.last_event = event.version;
        self.push(segment, event.to_string());
    }

    fn admit_output(&mut self, segment: &mut Segment, node: NodeId, token: u64, output: &str) {
        if self.last_output.replace(token) != Some(token) {
            self.push(segment, format!("--- the last output of the command that failed on node {node} ---"));
            self.push_batch(segment, &mut Batch::of_last_lines(output));
        }
    }

    /// Ignores a repeated batch.
    fn admit_batch(
        &mut self,
        segment: &mut Segment,
        node: NodeId,
        token: u64,
        mut batch: Batch,
        unix_s: u64,
    ) {
        let mut replaces = match self.author {
            Some(author) if author.token == token && author.sequence >= batch.sequence => return,
            Some(author) if author.token == token => author.replaces,
            previous => previous.map(|previous| previous.node).filter(|previous| *previous != node),
        };
        self.push_batch(segment, &mut batch);
        let Batch { sequence, content, is_last, folders, warnings, .. } = batch;

        segment.metrics = content.metrics;
        if let Some(round) = segment.metrics.resumed {
            segment.metrics.failovers.extend(replaces.take().map(|from| Failover { round, from, to: node }));
        }
        if let Some(folders) = folders {
            self.output = Some(OutputLocation { node, folders });
        }
        warnings.into_iter().for_each(|warning| journal::add_warning(&mut self.warnings, warning));
        self.summarize_attendance(&segment.metrics, unix_s);
        self.author = Some(Author { node, token, sequence, has_closed: is_last, replaces });
    }

    fn summarize_attendance(&mut self, new: &Metrics, unix_s: u64) {
        // A ServerApp that resumes reports all stored rounds again.
        if new.resumed.is_some() {
            self.attendance = None;
        }
        if !new.attendance.is_empty() {
            let earlier = self.attendance.and_then(|summary| summary.first_incomplete_round);
            let first_incomplete_round = earlier.or(new.first_incomplete_round());
            self.attendance = Some(AttendanceSummary { unix_s, first_incomplete_round });
        }
    }
}

async fn load(node: &Node, job: &JobName, digest: Digest, bytes: u64) -> Result<Segment, StoreError> {
    let blob = fetch(node, job.history_slot(), Content { digest, bytes, is_folder: false }, &[]).await?;
    postcard::from_bytes(blob.load().await?.bytes()).map_err(|_| StoreError::Missing { digest })
}

/// Adds the new ones of `events` and then `addition` to the history of `job`, on the leader. The caller has checked the
/// author's lease.
pub(super) async fn append(
    node: &Node,
    job: &JobName,
    writer: &mut Writer<'_, Index>,
    events: &Events,
    addition: Addition<'_>,
) -> Result<(), Error> {
    let mut index = writer.read().await?;
    let Some(mut segment) = index.admit(events, addition) else { return Ok(()) };

    let mut encoded = segment.encode();
    while let Some(Extent { bytes, .. }) =
        index.segments.pop_if(|older| older.bytes < 2 * encoded.len() as u64)
        && let Some(digest) = index.digests.pop()
    {
        let mut older = match load(node, job, digest, bytes).await {
            // A lost segment must not end the log. Readers see the gap.
            Err(StoreError::Missing { .. }) => continue,
            older => older?,
        };
        older.extend(segment);
        encoded = older.encode();
        segment = older;
    }

    let mut upload = node.store.blobs().upload_file();
    upload.write(&encoded).await?;
    let blob = upload.finish().await?;

    index.segments.push(Extent { bytes: blob.size(), end_line: index.next_line });
    index.digests.push(blob.digest());
    Ok(writer.write(index, blob).await.map(drop)?)
}

/// Deletes a history, on the leader.
pub(super) async fn clear(node: &Node, writer: &mut Writer<'_, Index>) -> Result<(), Error> {
    // Do not wait for an earlier write with an unknown outcome, which may never complete if the disks are full.
    let (current, is_settled) = match writer.unsettled() {
        Some(unsettled) => (unsettled, false),
        None => (writer.read().await?, true),
    };
    if !is_settled || !current.segments.is_empty() {
        let Index { version, next_line, .. } = current;
        let empty = Index { version: version + 1, first_line: next_line, next_line, ..Index::default() };
        writer.write(empty, node.store.blobs().upload_file().finish().await?).await?;
    }
    Ok(())
}

/// A part of a job's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogPart {
    /// The lines, with the job's events and notices of dropped lines.
    pub lines: Vec<String>,
    /// The position from which to read the lines that follow.
    pub next: u64,
    /// Whether the leader has answered. Otherwise the lines are from this host's replica, which may be behind.
    pub is_current: bool,
}

impl Jobs {
    /// Runs forever, and adds what `journal` collects to the history of `job`, under the lease `token`. A journal
    /// must be used with only one lease.
    pub async fn store_history(&self, job: &JobName, token: u64, journal: &Journal) -> ! {
        // The time by which the writes so far would be done at the sustained rate.
        let mut schedule = Instant::now();
        loop {
            sleep(GATHER).await;
            let written = self.write_journal(job, token, journal, false).await;
            let now = Instant::now();
            if let Ok(Some(bytes)) = written {
                let transfer = Duration::from_millis(bytes * 1000 / SUSTAINED_BYTES_PER_S);
                schedule = schedule.max(now) + SUSTAINED_INTERVAL + transfer;
            }
            if written != Ok(None) {
                sleep_until(now + (schedule - now).saturating_sub(BURST).max(MIN_INTERVAL - GATHER)).await;
            }
            if written.is_ok() {
                journal.changed.notified().await;
            }
        }
    }

    /// Stores the rest of `journal`. Call this before the lease is released. Gives up if the lease is lost, or
    /// after a few seconds, because a log must not hold up its job.
    pub async fn close_history(&self, job: &JobName, token: u64, journal: &Journal) {
        let closing = async {
            while let Err(Error::Unavailable(_) | Error::NotLeader { .. }) =
                self.write_journal(job, token, journal, true).await
            {
                sleep(GATHER).await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, closing).await;
    }

    /// Adds the last lines of `output` to the log of `job`. It is from the failed command that has, or recently had,
    /// the lease `token` on this host.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] or [`Error::Unavailable`].
    pub async fn log_failed_output(&self, job: &JobName, token: u64, output: String) -> Result<(), Error> {
        self.call(Request::AppendOutput { job: job.clone(), token, output }).await
    }

    /// Repeats an unacknowledged write, and then writes what is new. Returns its size, if there was any.
    async fn write_journal(
        &self,
        job: &JobName,
        token: u64,
        journal: &Journal,
        is_last: bool,
    ) -> Result<Option<u64>, Error> {
        let mut unacknowledged = journal.unacknowledged.lock().await;
        let mut has_taken = false;
        let mut bytes = None;
        loop {
            if unacknowledged.is_none() && !std::mem::replace(&mut has_taken, true) {
                *unacknowledged = journal.take(is_last);
            }
            let Some(batch) = unacknowledged.clone() else { return Ok(bytes) };
            *bytes.get_or_insert(0) += batch.content.encode().len() as u64;
            Box::pin(self.call::<()>(Request::Append { job: job.clone(), token, batch })).await?;
            *unacknowledged = None;
        }
    }

    /// Returns the index of the history of `job`, from the leader if that answers.
    async fn history_index(&self, job: &JobName) -> Snapshot {
        let timers = Timers::new(self.node.planes.learning.clone());
        let asked = timers.reply(REPLY_TIMEOUT, self.try_call(Request::History { job: job.clone() }));
        if let Ok(Some(Ok(index))) = Box::pin(asked).await {
            return Snapshot { index, is_current: true };
        }
        let index = self.store().known_in(job.history_slot()).last().and_then(Index::of);
        Snapshot { index: index.unwrap_or_default(), is_current: false }
    }

    /// Merges the segments that have lines from number `from` on, or all segments if that is `None`.
    async fn history(&self, job: &JobName, from: Option<u64>) -> Result<(Segment, Snapshot), Error> {
        let Snapshot { mut index, mut is_current } = self.history_index(job).await;
        'read: loop {
            let mut all = Segment::default();
            let segments = index.digests.iter().zip(&index.segments);
            for (digest, Extent { bytes, .. }) in segments.filter(|(_, extent)| Some(extent.end_line) > from)
            {
                match Box::pin(load(&self.node, job, *digest, *bytes)).await {
                    Ok(segment) => all.extend(segment),
                    // The segment is not lost if a newer one has absorbed it in the meantime.
                    Err(StoreError::Missing { .. }) => {
                        let newer = self.history_index(job).await;
                        if !newer.index.digests.contains(digest) {
                            Snapshot { index, is_current } = newer;
                            continue 'read;
                        }
                        is_current &= newer.is_current;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            return Ok((all, Snapshot { index, is_current }));
        }
    }

    /// Returns the log of `job` from the position `from`, which is 0 or an earlier [`LogPart::next`].
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn log(&self, job: &JobName, from: u64) -> Result<LogPart, Error> {
        let (all, Snapshot { index, is_current }) = self.history(job, Some(from)).await?;
        let lines = all.lines.render(from.max(index.first_line)..index.next_line);
        Ok(LogPart { lines, next: from.max(index.next_line), is_current })
    }

    /// Returns the metrics and failovers of `job`.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn metrics(&self, job: &JobName) -> Result<Metrics, Error> {
        let (all, _) = self.history(job, None).await?;
        Ok(all.metrics)
    }
}

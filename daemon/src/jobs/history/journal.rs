//! Collects a process's output and metrics in memory until they are stored. Adding to a journal never waits.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::attendance::Attendance;
use super::segment::{Segment, Source};
use crate::error::error_line;

/// Between two writes, a journal keeps its newest lines up to this total size.
const MAX_PENDING_BYTES: usize = 256 * 1024;
/// The rest of a longer line is dropped.
const MAX_LINE_BYTES: usize = 8 * 1024;
/// A job's status has this many warnings, the newest ones.
const MAX_WARNINGS: usize = 12;

/// How much of the output of a failed command is kept.
const MAX_LAST_LINES: usize = 50;

/// What a lease holder adds to its job's history with one write.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::jobs) struct Batch {
    /// Counts the batches of one lease, so that a repeated write adds nothing.
    pub(super) sequence: u64,
    /// The number of lines, including dropped ones. They are numbered from 0.
    pub(super) line_count: u64,
    pub(super) content: Segment,
    /// Whether the process has ended, so that nothing will follow.
    pub(super) is_last: bool,
    /// The folders in which the process writes its files. Only one batch has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) folders: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<String>,
}

pub(super) fn add_warning(warnings: &mut Vec<String>, warning: String) {
    warnings.retain(|earlier| *earlier != warning);
    warnings.push(warning);
    warnings.drain(..warnings.len().saturating_sub(MAX_WARNINGS));
}

impl Batch {
    /// Returns a batch with the last lines of `output`.
    pub(super) fn of_last_lines(output: &str) -> Self {
        let lines: Vec<&str> = output.split_terminator('\n').collect();
        let mut batch = Self::default();
        for line in &lines[lines.len().saturating_sub(MAX_LAST_LINES)..] {
            Splitter::default().feed(format!("{line}\n").as_bytes(), &mut batch);
        }
        batch
    }

    fn push(&mut self, text: String) {
        self.content.lines.push(self.line_count, text, MAX_PENDING_BYTES);
        self.line_count += 1;
    }
}

/// Cuts a stream of bytes into lines of plain text.
#[derive(Debug, Default)]
struct Splitter {
    line: Vec<u8>,
    dropped_bytes: usize,
    /// Whether further text replaces the line, as when a progress bar redraws itself.
    has_returned: bool,
}

impl Splitter {
    fn feed(&mut self, bytes: &[u8], batch: &mut Batch) {
        for piece in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            let end = piece.last().filter(|byte| matches!(byte, b'\n' | b'\r'));
            let text = &piece[..piece.len() - usize::from(end.is_some())];
            if self.has_returned && !text.is_empty() {
                *self = Self::default();
            }
            let kept = text.len().min(MAX_LINE_BYTES - self.line.len());
            self.line.extend_from_slice(&text[..kept]);
            self.dropped_bytes += text.len() - kept;
            match end {
                Some(b'\n') => batch.push(std::mem::take(self).into_text()),
                Some(_) => self.has_returned = true,
                None => {}
            }
        }
    }

    /// Returns the line without control characters and escape sequences, with which a message from an untrusted
    /// trainer could command the reader's terminal.
    fn into_text(self) -> String {
        let line = String::from_utf8_lossy(&self.line);
        let mut text = String::with_capacity(self.line.len());
        let mut chars = line.chars();
        while let Some(c) = chars.next() {
            match c {
                '\x1b' if chars.next() == Some('[') => drop(chars.find(|c| ('@'..='~').contains(c))),
                '\x08' => drop(text.pop()),
                c if c == '\t' || !c.is_control() => text.push(c),
                _ => {}
            }
        }
        if self.dropped_bytes > 0 { format!("{text} [{} more bytes]", self.dropped_bytes) } else { text }
    }
}

/// The part of a job's history that one process has produced and that is not stored yet. See
/// [`Jobs::store_history`](crate::jobs::Jobs::store_history).
#[derive(Debug, Default)]
pub struct Journal {
    pending: Mutex<(Splitter, Batch)>,
    pub(super) changed: Notify,
    /// The batch that is being written. It stays here until the leader has acknowledged it.
    pub(super) unacknowledged: tokio::sync::Mutex<Option<Batch>>,
}

impl Journal {
    fn change(&self, change: impl FnOnce(&mut Splitter, &mut Batch)) {
        let (splitter, batch) = &mut *self.pending.lock();
        change(splitter, batch);
        self.changed.notify_one();
    }

    /// Adds output of the process, which may end anywhere in a line.
    pub fn write(&self, bytes: &[u8]) {
        self.change(|splitter, batch| splitter.feed(bytes, batch));
    }

    /// Adds lines of the daemon about the process.
    pub fn note(&self, text: &str) {
        let text = format!("checkpoint-store: {}\n", text.trim_end());
        self.change(|_, batch| Splitter::default().feed(text.as_bytes(), batch));
    }

    /// Records that the process continues after `round`, which is 0 if the job has no checkpoint.
    pub fn resume(&self, round: u64) {
        self.change(|_, batch| batch.content.metrics.rewind(round));
    }

    /// Records the folders of this host in which the process writes its files.
    pub fn locate(&self, folders: Vec<String>) {
        self.change(|_, batch| batch.folders = Some(folders));
    }

    /// Adds a warning to the job's status, where it stays after the job has ended.
    pub fn warn(&self, text: &str) {
        self.change(|_, batch| add_warning(&mut batch.warnings, error_line(text)));
    }

    /// Adds metrics of `round`. `None` stands for NaN or infinity.
    pub fn measure(&self, round: u64, source: Source, values: &[(String, Option<f64>)]) {
        self.change(|_, batch| {
            values.iter().for_each(|(name, value)| batch.content.metrics.insert(round, source, name, *value));
        });
    }

    /// Adds or replaces the attendance of a step.
    pub fn attend(&self, attendance: Attendance) {
        self.change(|_, batch| batch.content.metrics.attend(attendance));
    }

    /// Completes a line that the process has left unfinished.
    pub fn end_line(&self) {
        self.change(|splitter, batch| {
            if !splitter.line.is_empty() {
                splitter.feed(b"\n", batch);
            }
        });
    }

    /// Takes what has been added. Returns `None` if there is nothing to write.
    pub(super) fn take(&self, is_last: bool) -> Option<Batch> {
        let (_, batch) = &mut *self.pending.lock();
        let next = Batch { sequence: batch.sequence + 1, ..Batch::default() };
        (is_last || batch.content != next.content || !batch.warnings.is_empty())
            .then(|| Batch { is_last, ..std::mem::replace(batch, next) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_becomes_plain_lines_wherever_it_is_cut() {
        let long = "x".repeat(MAX_LINE_BYTES);
        let output: [&[u8]; 4] = [
            b"\x1b[92mINFO\x1b[0m:\tcaf\xc3\xa9 \xff\x00\r\n\n\r 10%\r 50%\r100%\r\r\nab\x08c\x1b]0;\x07\xc2\x9b\n",
            long.as_bytes(),
            b"yyy\n",
            b"unfinished",
        ];
        let output = output.concat();
        for size in [1, 2, 7, output.len()] {
            let journal = Journal::default();
            output.chunks(size).for_each(|piece| journal.write(piece));
            journal.end_line();
            let batch = journal.take(false).unwrap();
            let cut = format!("{long} [3 more bytes]");
            let expected = ["INFO:\tcaf\u{e9} \u{fffd}", "", "100%", "ac0;", &cut, "unfinished"];
            assert_eq!(batch.content.lines.render(0..batch.line_count), expected);
            journal.write(b"\r 10%");
            assert_eq!(journal.take(false), None);
        }
    }
}

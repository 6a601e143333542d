//! Passes the command's output on, and remembers its end for the job's log.
//!
//! The command must not notice: it gets a terminal where `run` has one, so that it buffers and draws as it would have.
//! If `run`'s standard output and standard error are the same file, they share one channel, which keeps their order.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::termios::{self, OptionalActions, OutputModes};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

const TAIL_BYTES: usize = 16 * 1024;
/// The rest of a longer line is left out, so that it cannot push out its own start and the lines before it.
const MAX_LINE_BYTES: usize = 2048;
/// The capacity of a pipe.
const BUFFER_BYTES: usize = 64 * 1024;
/// How long the output may stay silent but open once the command's processes have exited. It may have been passed to a
/// service that outlives them.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// The unfinished line of one stream. It is held back, so that the other stream cannot get into the middle of it.
#[derive(Debug, Default)]
struct Line(Vec<u8>);

impl Line {
    /// Adds `bytes`, and moves the lines that they complete to `tail`.
    fn push(&mut self, bytes: &[u8], tail: &mut VecDeque<u8>) {
        let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
        for piece in bytes.split_inclusive(is_end) {
            let end = piece.last().copied().filter(is_end);
            let text = &piece[..piece.len() - usize::from(end.is_some())];
            if let Some(room) = MAX_LINE_BYTES.checked_sub(self.0.len()) {
                self.0.extend(&text[..text.len().min(room)]);
                if text.len() > room {
                    self.0.extend(b" [...]");
                }
            }
            if end.is_some() {
                tail.extend(self.0.drain(..).chain(end));
            }
        }
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
}

#[derive(Debug, Default)]
struct Progress {
    tail: VecDeque<u8>,
    /// How many reads are being passed on, or have been.
    begun: u64,
    done: u64,
}

/// The output of one start of the command.
#[derive(Debug, Default)]
pub(super) struct Output {
    progress: Arc<Mutex<Progress>>,
    copies: Vec<JoinHandle<()>>,
}

impl Output {
    /// Returns the standard output and the standard error for the command.
    pub(super) fn open(&mut self) -> io::Result<[OwnedFd; 2]> {
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        let is_shared = identity(&stdout)? == identity(&stderr)?;

        let first = self.lead_to(stdout)?;
        let second = if is_shared { first.try_clone()? } else { self.lead_to(stderr)? };
        Ok([first, second])
    }

    fn lead_to(&mut self, target: File) -> io::Result<OwnedFd> {
        let (reader, writer) = if target.is_terminal() {
            terminal_like(&target)?
        } else {
            io::pipe().map(|(reader, writer)| (reader.into(), writer.into()))?
        };
        let progress = self.progress.clone();
        self.copies.push(spawn_blocking(move || copy(reader.into(), target, &progress)));
        Ok(writer)
    }

    /// Waits until all output is passed on, and returns its end. The command's processes must have exited.
    pub(super) async fn finish(self) -> String {
        let has_stalled = |done_before: u64| {
            let Progress { begun, done, .. } = *self.progress.lock();
            begun == done && done == done_before
        };
        for mut copy in self.copies {
            loop {
                let done_before = self.progress.lock().done;
                if timeout(END_TIMEOUT, &mut copy).await.is_ok() || has_stalled(done_before) {
                    break;
                }
            }
        }
        String::from_utf8_lossy(self.progress.lock().tail.make_contiguous()).into_owned()
    }
}

/// Returns the two ends of a new pseudoterminal with the size of `terminal`.
fn terminal_like(terminal: &File) -> io::Result<(OwnedFd, OwnedFd)> {
    let mut ends = [0; 2];
    let [reader, writer] = &mut ends;
    // SAFETY: The first two pointers are valid for writes, and the others may be null.
    if unsafe { libc::openpty(reader, writer, std::ptr::null_mut(), std::ptr::null(), std::ptr::null()) } != 0
    {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: `openpty` has just opened both descriptors, and nothing else owns them.
    let [reader, writer] = ends.map(|end| unsafe { OwnedFd::from_raw_fd(end) });
    fcntl_setfd(&reader, FdFlags::CLOEXEC)?;
    fcntl_setfd(&writer, FdFlags::CLOEXEC)?;

    // The real terminal turns a newline into two characters.
    let mut settings = termios::tcgetattr(&writer)?;
    settings.output_modes.remove(OutputModes::OPOST);
    termios::tcsetattr(&writer, OptionalActions::Now, &settings)?;
    termios::tcsetwinsize(&writer, termios::tcgetwinsize(terminal)?)?;
    Ok((reader, writer))
}

fn copy(mut source: File, mut target: File, progress: &Mutex<Progress>) {
    let is_terminal = target.is_terminal();
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut line = Line::default();
    loop {
        let bytes = match source.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            // A pseudoterminal ends with an error.
            Ok(0) | Err(_) => break,
            Ok(length) => &buffer[..length],
        };
        {
            let Progress { tail, begun, .. } = &mut *progress.lock();
            line.push(bytes, tail);
            *begun += 1;
        }

        // Training goes on if the terminal has closed, or the disk of a log file is full.
        let _ = target.write_all(bytes);
        if is_terminal {
            let _ = termios::tcgetwinsize(&target).and_then(|size| termios::tcsetwinsize(&source, size));
        }
        progress.lock().done += 1;
    }

    if !line.0.is_empty() {
        line.push(b"\n", &mut progress.lock().tail);
    }
}

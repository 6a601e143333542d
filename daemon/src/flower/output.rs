//! Copies the output of a ServerApp's process to this host's standard error and to a [`Journal`].

use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::jobs::{JobName, Jobs, Journal};

/// The capacity of a pipe on kernels with the largest pages, so that one read empties it.
const PIPE_BYTES: usize = 1 << 20;
/// How long [`Output::catch_up`] waits for a standard error that is blocked.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub(super) struct Output {
    pub(super) journal: Arc<Journal>,
    requests: mpsc::Sender<oneshot::Sender<()>>,
}

impl Output {
    /// Returns the output, and the descriptor to which the process must write. Copying ends when all processes
    /// have closed that descriptor.
    pub(super) fn new() -> io::Result<(Self, OwnedFd)> {
        let (writer, reader) = pipe::pipe()?;
        let (requests, asked) = mpsc::channel(1);
        let journal = Arc::<Journal>::default();
        tokio::spawn(copy(reader, journal.clone(), asked));
        Ok((Self { journal, requests }, writer.into_blocking_fd()?))
    }

    /// Waits until what the process has printed so far is copied. Its messages on the socket can overtake that.
    pub(super) async fn catch_up(&self) {
        let (done, copied) = oneshot::channel();
        // Both steps fail only if everything has been copied.
        let _ = timeout(CATCH_UP_TIMEOUT, async { (self.requests.send(done).await, copied.await) }).await;
    }

    /// Stores the rest of the output, followed by `reason`, which says why the process ends. The lease `token`
    /// must not have been released yet.
    pub(super) async fn close(&self, jobs: &Jobs, job: &JobName, token: u64, reason: &str) {
        self.catch_up().await;
        self.journal.end_line();
        self.journal.note(reason);
        Box::pin(jobs.close_history(job, token, &self.journal)).await;
    }
}

/// Holds back an unfinished line. Python's `print` writes the text and the newline separately, and a line of this
/// host's own log must not get between them.
#[derive(Debug, Default)]
struct LineBuffer(Vec<u8>);

impl LineBuffer {
    /// Adds `bytes`, and returns the lines that are complete now. A carriage return ends a line of a progress bar.
    fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.0.extend_from_slice(bytes);
        if self.0.len() >= PIPE_BYTES {
            return self.take_all();
        }
        let unfinished = bytes.iter().rev().position(|byte| matches!(byte, b'\n' | b'\r'));
        let Some(unfinished) = unfinished else { return Vec::new() };
        self.0.drain(..self.0.len() - unfinished).collect()
    }

    fn take_all(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.0)
    }
}

async fn copy(reader: pipe::Receiver, journal: Arc<Journal>, mut asked: mpsc::Receiver<oneshot::Sender<()>>) {
    let mut buffer = vec![0; PIPE_BYTES];
    let mut lines = LineBuffer::default();
    loop {
        let (read, done) = tokio::select! {
            // Ask the kernel, because the runtime may not know yet that there is output.
            Some(done) = asked.recv() => (rustix::io::read(&reader, &mut buffer).map_err(Into::into), Some(done)),
            ready = reader.readable() => (ready.and_then(|()| reader.try_read(&mut buffer)), None),
        };
        match read {
            Ok(length @ 1..) => {
                journal.write(&buffer[..length]);
                print(lines.push(&buffer[..length])).await;
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            _ => return print(lines.take_all()).await,
        }
        if let Some(done) = done {
            print(lines.take_all()).await;
            drop(done);
        }
    }
}

async fn print(bytes: Vec<u8>) {
    if !bytes.is_empty() {
        // A standard error that is closed must not stop the app.
        let _ = spawn_blocking(move || io::stderr().write_all(&bytes)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_passed_on_in_one_piece() {
        let mut lines = LineBuffer::default();
        assert_eq!(lines.push(b"sum 0.5"), b"");
        assert_eq!(lines.push(b"\nround 2\n10 %"), b"sum 0.5\nround 2\n");
        assert_eq!(lines.push(b"\r20 %"), b"10 %\r");
        assert_eq!(lines.take_all(), b"20 %");
    }

    #[test]
    fn an_endless_line_is_not_held_back() {
        let mut lines = LineBuffer::default();
        assert_eq!(lines.push(&vec![b'.'; PIPE_BYTES - 1]), b"");
        assert_eq!(lines.push(b".").len(), PIPE_BYTES);
    }
}

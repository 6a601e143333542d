//! Lends files of the chunk store to a Python process, which then reads only what it needs, and keeps no copy.
//!
//! The process and its forked children connect to a socket of their own. A request is three big-endian 64-bit numbers:
//! a loan, an offset and a length. The answer is those bytes. A length of zero ends the loan, and gets no answer.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use common::user::own_uid;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use replication::Digest;
use replication::blobs::PinnedBlob;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use transport::identity::secret;

/// Pause after a connection could not be accepted, as when too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct Loans {
    last_id: u64,
    /// The folder of each lent file, and the file's place in it.
    files: BTreeMap<u64, (PinnedBlob, Range<u64>)>,
}

/// Dropping it ends all loans.
#[derive(Debug)]
pub(super) struct Lender {
    /// The socket's address, in Linux's abstract namespace.
    pub(super) address: String,
    loans: Arc<Mutex<Loans>>,
    _serving: JoinSet<()>,
}

impl Lender {
    pub(super) fn bind() -> io::Result<Self> {
        let name = Digest::of(&secret().map_err(io::Error::other)?).to_hex();
        let address = format!("\0checkpoint-store-{name}");
        let loans = Arc::<Mutex<Loans>>::default();

        let mut serving = JoinSet::new();
        serving.spawn(accept(UnixListener::bind(&address)?, loans.clone()));
        Ok(Self { address, loans, _serving: serving })
    }

    /// Lends the bytes `file` of `folder`, and returns the loan. Returns `None` if the loans would take more of the
    /// disk than is free, because the next messages and checkpoints need that space.
    pub(super) fn lend(
        &self,
        folder: &PinnedBlob,
        file: Range<u64>,
        has_room_for: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let Loans { last_id, files } = &mut *self.loans.lock();
        let lent = files.values().map(|(_, range)| range).chain([&file]);
        let lent_bytes: u64 = lent.map(|range| range.end - range.start).sum();
        if !has_room_for(lent_bytes) {
            return None;
        }

        *last_id += 1;
        files.insert(*last_id, (folder.clone(), file));
        Some(*last_id)
    }
}

async fn accept(listener: UnixListener, loans: Arc<Mutex<Loans>>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.try_join_next().is_some() {}

        // An abstract socket has no permissions.
        if socket.peer_cred().is_ok_and(|peer| peer.uid() == own_uid()) {
            connections.spawn(serve(socket, loans.clone()));
        }
    }
}

/// Answers requests until one fails, which closes the connection.
async fn serve(socket: UnixStream, loans: Arc<Mutex<Loans>>) -> anyhow::Result<()> {
    let mut socket = BufReader::new(socket);
    loop {
        let id = socket.read_u64().await?;
        let offset = socket.read_u64().await?;
        let length = socket.read_u64().await?;
        if length == 0 {
            loans.lock().files.remove(&id);
            continue;
        }

        let (folder, file) = loans.lock().files.get(&id).cloned().context("the loan has ended")?;
        ensure!(offset.saturating_add(length) <= file.end - file.start, "the file is shorter");
        let start = file.start + offset;
        let mut chunks = pin!(folder.read(start..start + length));
        while let Some(bytes) = chunks.try_next().await? {
            socket.write_all(&bytes).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use replication::Blob;
    use replication::blobs::Blobs;

    use super::*;

    /// Sends `requests` on one connection, and returns all answers.
    async fn ask(lender: &Lender, requests: &[[u64; 3]]) -> String {
        let bytes: Vec<u8> = requests.iter().flatten().flat_map(|number| number.to_be_bytes()).collect();
        let mut socket = UnixStream::connect(&lender.address).await.unwrap();
        socket.write_all(&bytes).await.unwrap();
        socket.shutdown().await.unwrap();

        let mut answers = String::new();
        socket.read_to_string(&mut answers).await.unwrap();
        answers
    }

    #[tokio::test]
    async fn only_a_lent_file_can_be_read_and_loans_leave_room_on_the_disk() {
        let folder = Blobs::default().insert(&Blob::new("0123456789".into())).unwrap();
        let lender = Lender::bind().unwrap();
        let loan = lender.lend(&folder, 2..6, |bytes| bytes <= 5).unwrap();
        assert_eq!(lender.lend(&folder, 6..10, |bytes| bytes <= 5), None);

        assert_eq!(ask(&lender, &[[loan, 1, 3], [loan, 1, 4]]).await, "345");
        assert_eq!(ask(&lender, &[[loan, u64::MAX, 2]]).await, "");
        assert_eq!(ask(&lender, &[[loan, 0, 0], [loan, 0, 1]]).await, "");
        assert!(lender.lend(&folder, 6..10, |bytes| bytes <= 5).is_some());
    }
}

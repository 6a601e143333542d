//! The folder in which a job's models wait for their evaluation.
//!
//! The aggregator puts each round's model there before it reports the round, so a model outlives its aggregator.
//! Nodes on the controller's machine share the controller's spool. On a remote host, the agent has a spool of its
//! own, and sends it in [`Piece`]s after the run, when that no longer competes with the job for the link.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use replication::{Blob, Digest, NodeId};

use crate::control::Piece;
use crate::control::codec::MAX_LINE_BYTES;
use crate::meter;

/// Leaves room for base64 in a line of the control protocol.
const PIECE_BYTES: usize = MAX_LINE_BYTES / 2;

/// Splits the file `name`, which has the content `bytes`.
pub(crate) fn pieces<'a>(name: &'a str, bytes: &'a [u8]) -> impl Iterator<Item = Piece> + 'a {
    let piece = |(bytes, offset)| Piece { name: name.into(), offset, base64: STANDARD.encode(bytes) };
    bytes.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)).map(piece)
}

/// Returns the name of the file with the test examples of `node`, which only a remote host sends.
pub(crate) fn test_examples_name(node: NodeId) -> String {
    format!("test{node}")
}

/// The path of a spool.
#[derive(Debug, Clone)]
pub struct Spool(pub PathBuf);

impl Spool {
    /// Adds `model`. The write is no cost of the job, so it is left out of this process's usage.
    pub(crate) fn put(&self, model: &Blob) -> io::Result<()> {
        meter::uncounted(|| self.write(&model.digest().to_hex(), 0, model.bytes()))
    }

    /// Adds a piece from a remote host.
    ///
    /// # Errors
    /// If the piece is invalid or cannot be written.
    pub fn receive(&self, Piece { name, offset, base64 }: &Piece) -> io::Result<()> {
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(io::Error::other("invalid file name"));
        }
        self.write(name, *offset, &STANDARD.decode(base64).map_err(io::Error::other)?)
    }

    /// Never truncates, because several aggregators may write the same model.
    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = File::options().create(true).write(true).truncate(false).open(self.0.join(name))?;
        file.write_all_at(bytes, offset)
    }

    /// Removes and returns the model with `digest`. Returns `None` if it is missing or incomplete.
    #[must_use]
    pub fn take(&self, digest: Digest) -> Option<Blob> {
        let path = self.0.join(digest.to_hex());
        let bytes = fs::read(&path).ok()?;
        // The whole folder is removed later.
        let _ = fs::remove_file(path);
        Blob::verified(digest, bytes.into())
    }

    /// Returns the test examples that `node` has sent.
    ///
    /// # Errors
    /// If it has sent none.
    pub fn test_examples(&self, node: NodeId) -> io::Result<Vec<u8>> {
        fs::read(self.0.join(test_examples_name(node)))
    }

    /// Returns the names of all files.
    pub(crate) fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_taken_only_if_all_its_pieces_have_arrived() {
        let folder = tempfile::tempdir().unwrap();
        let spool = Spool(folder.path().into());
        let model = Blob::new(Vec::from_iter((0..3 * PIECE_BYTES).map(|at| (at % 251) as u8)).into());
        let name = model.digest().to_hex();
        let sent = Vec::from_iter(pieces(&name, model.bytes()));

        sent[..2].iter().for_each(|piece| spool.receive(piece).unwrap());
        assert!(spool.take(model.digest()).is_none());

        // A second host that has the model loses its connection after one piece.
        sent.iter().chain(&sent[..1]).for_each(|piece| spool.receive(piece).unwrap());
        assert_eq!(spool.take(model.digest()).unwrap().bytes(), model.bytes());
        assert!(spool.names().is_empty());
    }

    #[test]
    fn a_host_cannot_write_outside_of_the_spool() {
        let folder = tempfile::tempdir().unwrap();
        let spool = Spool(folder.path().join("spool"));
        fs::create_dir(&spool.0).unwrap();
        assert!(spool.receive(&pieces("../outside", b"x").next().unwrap()).is_err());
        assert!(!folder.path().join("outside").exists());
    }
}

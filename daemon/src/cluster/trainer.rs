//! The configuration file of a trainer, a machine that trains but stores no replica.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use transport::identity::{Identity, PrivateKey, PublicKey};

use super::file::{FORMAT, parse_file, write_private};
use super::{ClusterFile, Directory, Trainers};
use crate::BadInput;

/// The key and the host list that a trainer needs to take part.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrainerFile {
    /// The trainer's number.
    pub number: u32,
    /// The trainer's key, which is valid until the trainer is removed or renewed.
    pub private_key: PrivateKey,
    /// The hosts at the time that the file was written. The trainer keeps later ones in its own folder.
    pub directory: Directory,
}

/// The layout of a trainer's file in TOML, for parsing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    #[serde(default, rename = "format")]
    _format: u32,
    number: u32,
    private_key: PrivateKey,
    directory: Directory,
}

/// The directory that a trainer has learned from the hosts.
#[derive(Serialize, Deserialize)]
struct Learned {
    /// The trainer's key. A new file from the operator overrules what was learned with the old one.
    public_key: PublicKey,
    directory: Directory,
}

impl TrainerFile {
    /// The name of the file with the learned directory, in the trainer's folder.
    pub(crate) const LEARNED: &str = "hosts.toml";

    /// Takes the directory that [`remember`](Self::remember) has left in `state_dir`, unless this file's is newer.
    pub(crate) fn recall(&mut self, state_dir: &Path) {
        let text = std::fs::read_to_string(state_dir.join(Self::LEARNED)).unwrap_or_default();
        if let Ok(Learned { public_key, directory }) = parse_file(&text)
            && public_key == self.private_key.public_key()
            && directory.position >= self.directory.position
        {
            self.directory = directory;
        }
    }

    pub(crate) fn remember(&self, state_dir: &Path) -> io::Result<()> {
        let learned =
            Learned { public_key: self.private_key.public_key(), directory: self.directory.clone() };
        let text = toml::to_string(&learned).map_err(io::Error::other)?;
        write_private(&state_dir.join(Self::LEARNED), &text, true)
    }

    /// Returns the default name of the file of trainer `number`.
    pub(crate) fn name(number: u32) -> String {
        format!("trainer-{number}.toml")
    }

    /// Returns the trainer's identity, which accepts exactly the hosts of its directory.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity::new(Trainers::node(self.number), self.private_key.clone(), self.directory.public_keys())
    }

    /// Returns the directory of the cluster file at `path`, unless this file has a newer one.
    pub(crate) fn newer_directory(&self, path: &Path) -> Result<Directory, BadInput> {
        let ClusterFile { roster, .. } = ClusterFile::read(path)?;
        if roster.trainers.public_keys.get(&self.number) != Some(&self.private_key.public_key()) {
            return Err(BadInput(format!(
                "--cluster {}: it does not list this trainer's key; if it is current, get a new trainer file with `checkpoint-store trainer add`",
                path.display()
            )));
        }

        let is_newer = roster.position() > self.directory.position;
        Ok(if is_newer { Directory::from(&roster) } else { self.directory.clone() })
    }

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The error message never contains the private key.
    pub fn read(path: &Path) -> Result<Self, BadInput> {
        let text = common::text::read(path).map_err(|error| error.to_string());
        text.and_then(|text| Self::parse(&text)).map_err(|problem| {
            let remedy = "name a file that `checkpoint-store trainer add` has written";
            BadInput(format!("--trainer {}: {problem}; {remedy}", path.display()))
        })
    }

    /// Parses the TOML text of a trainer's file.
    ///
    /// # Errors
    /// The text is not a valid trainer file.
    pub fn parse(text: &str) -> Result<Self, String> {
        let Written { number, private_key, directory, .. } = parse_file(text)?;
        Ok(Self { number, private_key, directory })
    }

    /// Writes the file durably, so that only its owner can read it.
    ///
    /// # Errors
    /// The folder of `path` is not writable, or the file exists and `replace` is false.
    pub fn write(&self, path: &Path, replace: bool) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        let heading = "# A trainer of checkpoint-store. Keep this file secret: anyone who has it can impersonate the trainer.";
        write_private(path, &format!("{heading}\nformat = {FORMAT}\n{text}"), replace)
    }
}

//! A host's key file, and the warnings about keys that others could use.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use replication::NodeId;
use rustix::fs::{StatVfsMountFlags, statvfs};
use serde::{Deserialize, Serialize};
use transport::identity::PrivateKey;

use super::file::{FORMAT, check_format, parse_file, write_private};
use super::{Host, Roster, TrainerFile};
use crate::BadInput;

/// The file with a host's private key. It never changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeyFile {
    /// The key.
    pub private_key: PrivateKey,
}

impl KeyFile {
    /// Returns where the key of `node` lies, given the path of the cluster file.
    #[must_use]
    pub fn path(cluster_file: &Path, node: NodeId) -> PathBuf {
        cluster_file.with_file_name(format!("node-{node}.key"))
    }

    /// Reads the key of `host`, which lies next to `cluster_file`.
    ///
    /// # Errors
    /// The file is unreadable or invalid, or has another key than the cluster file lists.
    pub fn read(cluster_file: &Path, host: &Host) -> Result<Self, BadInput> {
        Self::read_at(&Self::path(cluster_file, host.node), host)
    }

    /// Like [`read`](Self::read), for the key file at `path`.
    pub(crate) fn read_at(path: &Path, host: &Host) -> Result<Self, BadInput> {
        let Host { node, address, .. } = host;
        // Replacing the host is no remedy for this.
        let text = common::text::read(path).unwrap_or_default();
        check_format(&text).map_err(|problem| BadInput(format!("{}: {problem}", path.display())))?;

        let problem = match Self::read_any(path) {
            Ok(file) if file.private_key.public_key() == host.public_key => return Ok(file),
            Ok(_) => format!("is not the key that the cluster has for node {node}"),
            Err(problem) => format!("cannot be read ({problem})"),
        };

        Err(BadInput(format!(
            "{} {problem}; move it here from where `cluster` or `member add` wrote it. If it is lost, run \
             `checkpoint-store member replace {node} {address}` on another host",
            path.display()
        )))
    }

    /// Reads the key from a host's or a trainer's file.
    pub(crate) fn read_any(path: &Path) -> Result<Self, String> {
        let text = common::text::read(path).map_err(|error| error.to_string())?;
        parse_file(&text)
    }

    /// Writes the file durably, so that only its owner can read it.
    ///
    /// # Errors
    /// The folder of `path` is not writable, or the file exists.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        let heading = "# The key of one checkpoint-store host. Keep it secret, and only on that host.";
        write_private(path, &format!("{heading}\nformat = {FORMAT}\n{text}"), false)
    }
}

/// Returns a warning if other users can read or change the file at `path`.
pub(crate) fn exposure_warning(path: &Path) -> Option<String> {
    let mode = path.metadata().ok()?.permissions().mode();
    // A read-only mount, such as that of a Kubernetes Secret, grants access through the group.
    let is_read_only = statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY));
    let forbidden = if is_read_only { 0o006 } else { 0o066 };

    let path = path.display();
    (mode & forbidden != 0)
        .then(|| format!("warning: other users have access to {path}; run `chmod 600 {path}`"))
}

/// Returns a warning if valid keys of other machines than `own` still lie next to `cluster_file`.
pub(crate) fn leftover_warning(cluster_file: &Path, roster: &Roster, own: NodeId) -> Option<String> {
    // The whole cluster is on this machine.
    if roster.host(own)?.address.first().is_loopback() {
        return None;
    }

    let others = roster.hosts.iter().filter(|host| host.node != own);
    let hosts = others.map(|host| (KeyFile::path(cluster_file, host.node), host.public_key));
    let trainers = roster.trainers.public_keys.iter();
    let trainers =
        trainers.map(|(number, key)| (cluster_file.with_file_name(TrainerFile::name(*number)), *key));
    let mut leftovers = hosts.chain(trainers).filter(|(path, key)| {
        KeyFile::read_any(path).is_ok_and(|file| file.private_key.public_key() == *key)
    });

    let (first, _) = leftovers.next()?;
    let more = match leftovers.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "warning: this host has the keys of other machines ({}{more}); delete each here once its machine has it",
        first.display()
    ))
}

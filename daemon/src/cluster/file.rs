//! The cluster file: the machines, their public keys and the shared options. It holds no secret.
//!
//! It tells a host with an empty store where to ask, and may be old or read-only. The store's folder has the roster that
//! the host has adopted last, in a file of the same format.

use std::fmt::Write as _;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use common::user::is_own_or_root;
use replication::{Digest, NodeId};
use serde::Deserialize;
use transport::identity::{self, PublicKey};

use super::{Host, Ports, Roster, StoreOptions, Trainers, options};
use crate::BadInput;
use crate::durable::{self, IfExists};

/// The version of the format of the cluster file, the key files and the trainers' files.
pub(super) const FORMAT: u32 = 1;

/// The content of the cluster file: the configuration that all hosts of a cluster share.
#[derive(Debug, Clone, PartialEq)]
pub struct ClusterFile {
    /// The cluster's id, which keeps a host from using the stored data of another cluster. It never changes.
    pub id: String,
    /// When the first version of the file was written, or 0 if that is unknown.
    pub created_unix_s: u64,
    /// The list of the cluster's hosts.
    pub roster: Roster,
    /// The options of the store.
    pub store: StoreOptions,
}

/// The layout of the cluster file in TOML, for parsing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    id: String,
    #[serde(default, rename = "format")]
    _format: u32,
    #[serde(default)]
    created_unix_s: u64,
    #[serde(default)]
    version: u64,
    #[serde(default)]
    recoveries: u32,
    #[serde(default)]
    removed: Vec<WrittenRemoval>,
    #[serde(default)]
    trainer: Vec<WrittenTrainer>,
    #[serde(default)]
    last_trainer: u32,
    replication_port: Option<u16>,
    learning_port: Option<u16>,
    #[serde(default)]
    store: toml::Table,
    #[serde(default)]
    host: Vec<Host>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRemoval {
    node: NodeId,
    public_key: PublicKey,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenTrainer {
    number: u32,
    public_key: PublicKey,
}

impl ClusterFile {
    /// Creates the configuration of a new cluster, with a random id.
    ///
    /// # Errors
    /// Returns [`BadInput`] if the addresses are inconsistent. Also fails if the system's random
    /// number generator fails.
    pub fn new(roster: Roster) -> anyhow::Result<Self> {
        roster.check().map_err(BadInput)?;
        roster.hosts.iter().try_for_each(|host| roster.check_ports(host)).map_err(BadInput)?;
        let id = Digest::of(&identity::secret()?).to_string();
        Ok(Self { id, created_unix_s: unix_s(), roster, store: StoreOptions::default() })
    }

    /// Returns for how long the cluster can have existed. A clock that is behind proves nothing.
    pub(crate) fn age(&self) -> Duration {
        unix_s().checked_sub(self.created_unix_s).map_or(Duration::MAX, Duration::from_secs)
    }

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, BadInput> {
        let text = common::text::read(path).map_err(|error| {
            let remedy =
                "copy it from another host. For a new cluster, move old stores and keys away, and run `checkpoint-store cluster ADDRESS...`";
            BadInput(format!("{} cannot be read ({error}); {remedy}", path.display()))
        })?;
        Self::parse(&text).map_err(|problem| BadInput(format!("{}: {problem}", path.display())))
    }

    /// Parses the TOML text of a cluster file.
    ///
    /// # Errors
    /// The text is not a valid cluster file.
    pub fn parse(text: &str) -> Result<Self, String> {
        // A key file may have been named by mistake.
        let written: Written = parse_file(text)?;
        let Written { id, created_unix_s, host: hosts, version, recoveries, store, .. } = written;
        let removed = written.removed.iter().map(|host| (host.node, host.public_key)).collect();
        let trainers = Trainers {
            public_keys: written.trainer.iter().map(|trainer| (trainer.number, trainer.public_key)).collect(),
            last: written.last_trainer,
        };
        let ports = Ports {
            replication: written.replication_port.unwrap_or(Ports::default().replication),
            learning: written.learning_port.unwrap_or(Ports::default().learning),
        };
        let roster = Roster { recoveries, version, ports, hosts, removed, trainers };
        roster.check()?;
        let store = StoreOptions::try_from(store)?;
        Ok(Self { id, created_unix_s, roster, store })
    }

    /// Returns the content of the cluster file as TOML, with explanatory comments.
    #[must_use]
    pub fn text(&self) -> String {
        let Self { id, created_unix_s, roster, store } = self;
        let Roster { recoveries, version, ports, hosts, removed, trainers } = roster;

        let mut text = format!(
            "# A cluster of checkpoint-store. Only the machines whose public keys are listed here can connect.\n\
             # The daemon reads this file when it starts. If it can, it updates the machines here when they change.\n\
             id = {}\nformat = {FORMAT}\ncreated_unix_s = {created_unix_s}\n\n\
             # Maintained by the commands `member`, `trainer` and `recover`.\n\
             version = {version}\nrecoveries = {recoveries}\nlast_trainer = {}\n\n\
             # UDP ports of hosts whose address has none. A host with port P uses P and P + 1.\n\
             replication_port = {}\nlearning_port = {}\n\n\
             # The same on every host: {}.\n\
             [store]\n{}",
            toml::Value::from(id.as_str()),
            trainers.last,
            ports.replication,
            ports.learning,
            options::KEYS.join(", "),
            toml::to_string(store).unwrap_or_default(),
        );

        for Host { node, address, seen_at, public_key, joining, replaces, reminder } in hosts {
            let seen_at = seen_at.map(|ip| format!("seen_at = \"{ip}\"\n")).unwrap_or_default();
            let joining = if *joining { "joining = true\n" } else { "" };
            let replaces = replaces.map(|old| format!("replaces = {old}\n")).unwrap_or_default();
            let reminder =
                reminder.map(|reminder| format!("reminder = \"{reminder}\"\n")).unwrap_or_default();
            let _ = write!(text, "\n[[host]]\nnode = {node}\naddress = \"{address}\"\n{seen_at}");
            let _ = write!(text, "public_key = \"{public_key}\"\n{joining}{replaces}{reminder}");
        }
        for (number, key) in &trainers.public_keys {
            let _ = write!(text, "\n[[trainer]]\nnumber = {number}\npublic_key = \"{key}\"\n");
        }
        for (node, key) in removed {
            let _ = write!(text, "\n[[removed]]\nnode = {node}\npublic_key = \"{key}\"\n");
        }
        text
    }

    /// Writes the cluster file durably and atomically. This function blocks.
    ///
    /// # Errors
    /// The folder of `path` is not writable, or the file exists and `replace` is false.
    pub fn write(&self, path: &Path, replace: bool) -> io::Result<()> {
        write_private(path, &self.text(), replace)
    }
}

fn unix_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// The two files in which a host finds a roster. All methods block.
#[derive(Debug, Clone)]
pub(crate) struct RosterFiles {
    pub(crate) cluster_file: PathBuf,
    /// The file in the store's folder.
    pub(crate) adopted: PathBuf,
}

impl RosterFiles {
    pub(crate) fn new(cluster_file: PathBuf, store_dir: &Path, node: NodeId) -> Self {
        Self { cluster_file, adopted: store_dir.join(format!("node-{node}.roster")) }
    }

    /// Returns the roster that the host has adopted last in the cluster `id`. If that file is lost or damaged, the
    /// store and the peers still have the roster.
    pub(crate) fn read_adopted(&self, id: &str) -> Option<Roster> {
        ClusterFile::read(&self.adopted).ok().filter(|file| file.id == id).map(|file| file.roster)
    }

    /// Records that the host once knew `node`, so that it does not start again with a roster from before that.
    pub(super) fn record_forgotten(&self, node: NodeId) -> io::Result<()> {
        durable::write(&self.forgotten_path(), node.to_string().as_bytes(), IfExists::Replace)
    }

    /// Fails if `roster` lacks a node that was [recorded](Self::record_forgotten).
    pub(crate) fn check_forgotten(&self, roster: &Roster) -> Result<(), BadInput> {
        let recorded = std::fs::read_to_string(self.forgotten_path()).ok().and_then(|text| text.parse().ok());
        match recorded.map(NodeId) {
            Some(node) if node > roster.last_node() => Err(self.second_cluster(node)),
            _ => Ok(()),
        }
    }

    pub(super) fn second_cluster(&self, forgotten: NodeId) -> BadInput {
        BadInput(format!(
            "this host has formed a second cluster, because {} is older than node {forgotten}. `checkpoint-store backup \
             DIR --store STORE` saves its checkpoints. Then move its store away, and start it with the current cluster \
             file of the first cluster",
            self.cluster_file.display()
        ))
    }

    fn forgotten_path(&self) -> PathBuf {
        self.adopted.with_extension("forgotten")
    }

    /// Records the roster of `file` as adopted.
    pub(crate) fn save(&self, file: &ClusterFile) -> io::Result<()> {
        if self.read_adopted(&file.id).as_ref() == Some(&file.roster) {
            return Ok(());
        }

        // The cluster file may be read-only. A current one is merely the better start for an empty store.
        if let Ok(old) = ClusterFile::read(&self.cluster_file)
            && old.id == file.id
            && old.roster.position() < file.roster.position()
        {
            let _ = ClusterFile { roster: file.roster.clone(), ..old }.write(&self.cluster_file, true);
        }

        durable::write(&self.adopted, file.text().as_bytes(), IfExists::Replace)
    }
}

/// Fails if `text` declares another format than [`FORMAT`].
pub(super) fn check_format(text: &str) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Versioned {
        format: u32,
    }

    match toml::from_str(text) {
        Ok(Versioned { format }) if format != FORMAT => Err(format!(
            "it has format {format}, but this program reads format {FORMAT}; use the version that wrote it"
        )),
        _ => Ok(()),
    }
}

/// Parses one of the cluster's files, which may contain a secret. Errors give the line number but, unlike the
/// parser's own errors, do not quote the line.
pub(super) fn parse_file<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, String> {
    // First, because another format may have other keys.
    check_format(text)?;
    common::text::parse_toml(text)
}

/// Writes `text` to `path` durably and atomically, so that only the file's owner can read it. Overwrites an
/// existing file only if `replace` is true.
pub(super) fn write_private(path: &Path, text: &str, replace: bool) -> io::Result<()> {
    // The user's own link stays, and its target is replaced. Another user's link must not choose that target.
    let is_trusted = path.symlink_metadata().is_ok_and(|metadata| is_own_or_root(metadata.uid()));
    let resolved = is_trusted.then(|| path.canonicalize().ok()).flatten();
    let path = resolved.map_or_else(|| std::path::absolute(path), Ok)?;
    durable::write(&path, text.as_bytes(), if replace { IfExists::Replace } else { IfExists::Fail })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::roster::example_key;

    #[test]
    #[ignore = "needs root"]
    fn only_the_users_own_link_is_followed() {
        for (owner, content) in [(0, "new"), (65534, "marker")] {
            let folder = tempfile::tempdir().unwrap();
            let target = folder.path().join("target");
            let link = folder.path().join("cluster.toml");
            std::fs::write(&target, "marker").unwrap();
            std::os::unix::fs::symlink(&target, &link).unwrap();
            std::os::unix::fs::lchown(&link, Some(owner), None).unwrap();

            write_private(&link, "new", true).unwrap();

            assert_eq!(std::fs::read_to_string(&target).unwrap(), content);
        }
    }

    #[test]
    fn a_file_is_read_back_as_written_and_no_error_quotes_a_value() {
        let addresses = ["10.0.0.1", "pi-2", "[fd00::3]:7000"].map(|text| text.parse().unwrap());
        let roster =
            Roster::new(addresses.into_iter().zip((1..).map(example_key))).without(NodeId(2)).unwrap();
        let roster = roster.with("pi-2".parse().unwrap(), example_key(4), Some(NodeId(1))).unwrap();
        let roster = roster.with_trainer(1, example_key(5)).unwrap().with_trainer(2, example_key(6)).unwrap();
        let mut file = ClusterFile::new(roster.without_trainer(1).unwrap()).unwrap();
        file.store = toml::from_str("election_timeout_ms = [500, 900]\nheartbeat_ms = 50").unwrap();
        assert_eq!(ClusterFile::parse(&file.text()), Ok(file.clone()));

        for (was, is, problem) in [
            ("pi-2", "pi-2,224.0.0.1", "not the address of a host"),
            ("public_key = \"", "public_key = \"abab", "a key must be 32 bytes"),
            ("id = ", "private_key = 'abab'\nid = ", "line 3"),
            ("learning_port", "learning_prot", "unknown field"),
            ("[500, 900]", "[900, 500]", "election_timeout_ms = [900, 500]: the low end"),
            ("heartbeat_ms = 50", "heartbeat_ms = 250", "heartbeat_ms = 250: not below half"),
            ("heartbeat_ms = 50", "secret = 'abab'", "unknown key \"secret\""),
        ] {
            let message = ClusterFile::parse(&file.text().replacen(was, is, 1)).unwrap_err();
            assert!(message.contains(problem) && !message.contains("abab"), "{message}");
        }
    }
}

//! The configuration file of a trainer, a machine that trains but stores no replica. The file contains a
//! certificate for that trainer only, not the cluster's secret.

use std::io;
use std::path::Path;

use replication::NodeId;
use replication::net::transport::identity::Identity;
use serde::{Deserialize, Serialize};

use super::file::{parse_secret_toml, write_secret};
use super::{Address, ClusterFile, Ports, Roster, Trainers};
use crate::BadInput;

/// The addresses of the cluster's hosts, which a trainer needs in order to connect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Directory {
    /// The [version](Roster::position) of the roster from which this list was copied. A trainer uses it to
    /// recognise a newer list.
    pub position: (u32, u64),
    /// The default ports, for hosts whose address does not specify a port.
    pub ports: Ports,
    /// The node id and address of each host.
    pub hosts: Vec<(NodeId, Address)>,
}

impl From<&Roster> for Directory {
    fn from(roster: &Roster) -> Self {
        let hosts = roster.hosts.iter().filter(|host| !roster.is_displaced(host));
        let hosts = hosts.map(|host| (host.node, host.address.clone())).collect();
        Self { position: roster.position(), ports: roster.ports, hosts }
    }
}

/// The credential and host list that a trainer needs to take part.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrainerFile {
    /// The hosts' addresses. The trainer updates them in its file when the cluster's membership changes.
    pub directory: Directory,
    /// The trainer's certificate and private key. They are valid until the trainer is removed or the
    /// cluster's secret is rotated.
    pub identity: Identity,
}

impl TrainerFile {
    /// A new credential for trainer `number` of `cluster`.
    ///
    /// # Errors
    /// The system provides no random numbers.
    pub fn issue(cluster: &ClusterFile, number: u32) -> anyhow::Result<Self> {
        let identity = cluster.secrets.identity(Trainers::node(number), &Roster::new(Vec::new()))?;
        Ok(Self { directory: Directory::from(&cluster.roster), identity })
    }

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The error message never contains the private key.
    pub fn read(path: &Path) -> Result<Self, BadInput> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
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
        let file: Self = parse_secret_toml(text)?;
        Trainers::number(file.identity.node()).map(|_| file).ok_or_else(|| "it is not a trainer file".into())
    }

    /// Writes the file; see [`ClusterFile::write`].
    ///
    /// # Errors
    /// The folder of `path` is not writable, or the file exists and `replace` is false.
    pub fn write(&self, path: &Path, replace: bool) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        let heading = "# A trainer of checkpoint-store. Keep this file secret: anyone who has it can impersonate the trainer.";
        write_secret(path, &format!("{heading}\n{text}"), replace)
    }
}

//! The cluster file: the secret, the hosts and the shared options. Every daemon keeps its copy up to date.

use std::fmt::{self, Write as _};
use std::io;
use std::path::Path;

use replication::net::transport::identity::{self, Authority, Identity, IdentityError};
use replication::{Digest, NodeId};
use serde::{Deserialize, Serialize};

use super::{Address, Host, Ports, Roster, StoreOptions, Trainers, options};
use crate::BadInput;
use crate::durable::{self, IfExists};

/// The name of the certificate authority. All clusters use the same name and differ only in their secrets.
const AUTHORITY: &str = "cluster";

/// A cluster's shared secret, from which the hosts derive their certificates. It has 32 random bytes, written
/// as 64 hexadecimal digits. Its `Debug` output is redacted.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(redacted)")
    }
}

impl From<Secret> for String {
    fn from(secret: Secret) -> Self {
        secret.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl TryFrom<String> for Secret {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let problem = "the secret must have 64 hexadecimal digits";
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(problem);
        }
        let mut bytes = [0; 32];
        for (place, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * place..2 * place + 2], 16).map_err(|_| problem)?;
        }
        Ok(Self(bytes))
    }
}

/// The cluster secrets that a host currently uses. Anyone who has one of them can impersonate any host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The secret with which this host authenticates itself.
    pub own: Secret,
    /// A second secret that this host accepts from its peers while the secret is being rotated.
    pub accepted: Option<Secret>,
}

impl Secrets {
    pub(crate) fn identity(&self, node: NodeId, roster: &Roster) -> Result<Identity, IdentityError> {
        let nodes: Vec<NodeId> = roster.hosts.iter().map(|host| host.node).collect();
        let authority = Authority::shared(AUTHORITY, &self.own.0)?;
        let identity = authority.issue(node)?.with_public_keys(authority.public_keys(&nodes)?);
        Ok(match self.accepted {
            Some(accepted) => identity.also_trusting(&Authority::shared(AUTHORITY, &accepted.0)?),
            None => identity,
        })
    }
}

/// The content of the cluster file: the configuration that all hosts of a cluster share.
#[derive(Debug, Clone, PartialEq)]
pub struct ClusterFile {
    /// The cluster's id, which keeps a host from using the stored data of another cluster. It never changes,
    /// and is not secret.
    pub id: String,
    /// The secrets with which the hosts authenticate each other.
    pub secrets: Secrets,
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
    secret: Secret,
    accepted_secret: Option<Secret>,
    #[serde(default)]
    version: u64,
    #[serde(default)]
    recoveries: u32,
    #[serde(default)]
    removed: Vec<NodeId>,
    #[serde(default)]
    trainers: Trainers,
    replication_port: Option<u16>,
    learning_port: Option<u16>,
    #[serde(default)]
    store: toml::Table,
    #[serde(default)]
    host: Vec<Host>,
}

impl ClusterFile {
    /// Creates the configuration of a new cluster, with a random secret.
    ///
    /// # Errors
    /// Returns [`BadInput`] if the addresses are inconsistent. Also fails if the system's random
    /// number generator fails.
    pub fn new(addresses: Vec<Address>) -> anyhow::Result<Self> {
        let own = Secret(identity::secret()?);
        let roster = Roster::new(addresses);
        roster.check().map_err(BadInput)?;
        let id = Digest::of(&own.0).to_string();
        let secrets = Secrets { own, accepted: None };
        Ok(Self { id, secrets, roster, store: StoreOptions::default() })
    }

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The error message never contains the secret.
    pub fn read(path: &Path) -> Result<Self, BadInput> {
        let text = std::fs::read_to_string(path).map_err(|error| {
            let remedy =
                "copy it from another host. For a new cluster, run `checkpoint-store cluster ADDRESS...`, and start without old stores";
            BadInput(format!("{} cannot be read ({error}); {remedy}", path.display()))
        })?;
        Self::parse(&text).map_err(|problem| BadInput(format!("{}: {problem}", path.display())))
    }

    /// Parses the TOML text of a cluster file.
    ///
    /// # Errors
    /// The text is not a valid cluster file.
    pub fn parse(text: &str) -> Result<Self, String> {
        let written: Written = parse_secret_toml(text)?;
        let Written { id, host: hosts, secret, version, recoveries, removed, trainers, store, .. } = written;
        let ports = Ports {
            replication: written.replication_port.unwrap_or(Ports::default().replication),
            learning: written.learning_port.unwrap_or(Ports::default().learning),
        };
        let roster = Roster { recoveries, version, ports, hosts, removed, trainers };
        roster.check()?;
        let store = StoreOptions::try_from(store)?;
        let secrets = Secrets { own: secret, accepted: written.accepted_secret };
        Ok(Self { id, secrets, roster, store })
    }

    /// Returns the content of the cluster file as TOML, with explanatory comments.
    #[must_use]
    pub fn text(&self) -> String {
        let Self {
            id,
            secrets,
            roster: Roster { recoveries, version, ports, hosts, removed, trainers },
            store,
        } = self;
        let accepted =
            secrets.accepted.map(|secret| format!("accepted_secret = \"{}\"\n", String::from(secret)));
        let Trainers { numbers, last } = trainers;
        let trainers = if *last == 0 {
            String::new()
        } else {
            format!("trainers = {{ numbers = {numbers:?}, last = {last} }}\n")
        };
        let mut text = format!(
            "# A cluster of checkpoint-store. Keep this file secret: anyone who has it can act as any host.\n\
             # The daemon rewrites it when hosts or the secret change, so edit it only while the daemon is stopped.\n\
             id = {}\nsecret = \"{}\"\n{}\n\
             # Maintained by the commands `member`, `trainer` and `recover`.\n\
             version = {version}\nrecoveries = {recoveries}\nremoved = {:?}\n{trainers}\n\
             # UDP ports of hosts whose address has none. A host with port P uses P and P + 1.\n\
             replication_port = {}\nlearning_port = {}\n\n\
             # The same on every host: {}.\n\
             [store]\n{}",
            toml::Value::from(id.as_str()),
            String::from(secrets.own),
            accepted.unwrap_or_default(),
            removed.iter().map(|node| node.0).collect::<Vec<_>>(),
            ports.replication,
            ports.learning,
            options::KEYS.join(", "),
            toml::to_string(store).unwrap_or_default(),
        );
        for Host { node, address, joining, replaces } in hosts {
            let joining = if *joining { "joining = true\n" } else { "" };
            let replaces = replaces.map(|old| format!("replaces = {old}\n")).unwrap_or_default();
            let _ = write!(text, "\n[[host]]\nnode = {node}\naddress = \"{address}\"\n{joining}{replaces}");
        }
        text
    }

    /// Writes the cluster file durably and atomically. Only its owner can read it, because it contains the
    /// secret. This function blocks.
    ///
    /// # Errors
    /// The folder of `path` is not writable, or the file exists and `replace` is false.
    pub fn write(&self, path: &Path, replace: bool) -> io::Result<()> {
        write_secret(path, &self.text(), replace)
    }
}

/// Parses TOML that contains a secret. Errors give the line number but, unlike the parser's own errors, do
/// not quote the line.
pub(super) fn parse_secret_toml<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| {
        let line = error
            .span()
            .and_then(|span| text.get(..span.start))
            .map_or(0, |before| before.matches('\n').count());
        format!("line {}: {}", line + 1, error.message().trim_end())
    })
}

/// Writes `text` to `path` durably and atomically, so that only the file's owner can read it. Overwrites an
/// existing file only if `replace` is true.
pub(super) fn write_secret(path: &Path, text: &str, replace: bool) -> io::Result<()> {
    // Resolve symlinks, so that the target is replaced and not the link.
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    durable::write(&path, text.as_bytes(), if replace { IfExists::Replace } else { IfExists::Fail })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_back_as_written_and_no_error_shows_its_secret() {
        let addresses = ["10.0.0.1", "pi-2", "[fd00::3]:7000"].map(|text| text.parse().unwrap());
        let mut file = ClusterFile::new(addresses.into()).unwrap();
        file.store = toml::from_str("election_timeout_ms = [500, 900]\nheartbeat_ms = 50").unwrap();
        file.secrets = Secrets { own: Secret([0xab; 32]), accepted: Some(Secret([0xcd; 32])) };
        file.roster =
            file.roster.without(NodeId(2)).unwrap().with("pi-2".parse().unwrap(), Some(NodeId(1))).unwrap();
        file.roster =
            file.roster.with_trainer(1).unwrap().with_trainer(2).unwrap().without_trainer(1).unwrap();
        assert_eq!(ClusterFile::parse(&file.text()), Ok(file.clone()));
        assert!(!format!("{:?}", file.secrets).contains("171"));
        for (was, is, problem) in [
            ("pi-2", "[fd00::3]:7001", "uses a port of node 3"),
            ("abababab", "abababxx", "line 4: the secret must have 64 hexadecimal digits"),
            ("abababab", "ababab\"ab", "line 4"),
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

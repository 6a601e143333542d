//! The file that the hosts of `harness serve` share: who they are, and the secret by which they know each other.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::Path;

use replication::{NodeId, Settings};
use serde::{Deserialize, Serialize};

use crate::exit::Usage;
use crate::plan::validate::{is_of_host, validate_ports, validate_suitability};
use crate::plan::{MAX_NODES, Member};
use crate::resources::Override;

/// UDP port of the learning plane, unless the file says otherwise.
pub const LEARNING_PORT: u16 = 8080;
/// UDP port of the replication plane, unless the file says otherwise.
pub const REPLICATION_PORT: u16 = 5000;

/// A cluster whose nodes nobody starts together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// Whoever has it can be any of the nodes.
    pub secret: Secret,
    /// Address of each node, from node 1 on.
    pub nodes: Vec<Ipv4Addr>,
    /// UDP port of the learning plane on every node.
    #[serde(default = "learning_port")]
    pub learning_port: u16,
    /// UDP port of the replication plane on every node.
    #[serde(default = "replication_port")]
    pub replication_port: u16,
}

const fn learning_port() -> u16 {
    LEARNING_PORT
}

const fn replication_port() -> u16 {
    REPLICATION_PORT
}

/// 32 random bytes, written as 64 hexadecimal digits. Its `Debug` says nothing.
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
        let wrong = "the secret has to have 64 hexadecimal digits";
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(wrong);
        }
        let mut bytes = [0; 32];
        for (place, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * place..2 * place + 2], 16).map_err(|_| wrong)?;
        }
        Ok(Self(bytes))
    }
}

impl ClusterFile {
    /// A cluster of these nodes.
    ///
    /// # Errors
    /// If there are too few of them, or two are the same.
    pub fn new(nodes: Vec<Ipv4Addr>, secret: Secret) -> Result<Self, Usage> {
        let file = Self { secret, nodes, learning_port: LEARNING_PORT, replication_port: REPLICATION_PORT };
        file.check().map_err(Usage)?;
        Ok(file)
    }

    /// Reads `file`.
    ///
    /// # Errors
    /// What is wrong with it. The secret is in no message.
    pub fn read(file: &Path) -> Result<Self, Usage> {
        let refuse = |wrong: String, remedy: &str| Usage::option("--cluster", file.display(), wrong, remedy);
        let text = std::fs::read_to_string(file).map_err(|error| {
            refuse(
                format!("cannot be read ({error})"),
                "`harness cluster ADDRESS...` writes one; copy it to every host",
            )
        })?;
        let read = |text: &str| -> Result<Self, String> {
            // A message with the line in which the error is could show the secret.
            let read: Self = toml::from_str(text).map_err(|error| error.message().to_owned())?;
            read.check().map(|()| read)
        };
        read(&text).map_err(|wrong| {
            refuse(wrong, "correct it on every host, or write a new one with `harness cluster`")
        })
    }

    /// The file's text, with what a reader should know.
    #[must_use]
    pub fn text(&self) -> String {
        let nodes: String = self.nodes.iter().map(|ip| format!("    \"{ip}\",\n")).collect();
        format!(
            "# The hosts of a cluster, for `harness serve --cluster`. Copy this file to each of them, and keep it secret:\n\
             # whoever has it can be any of them.\n\
             secret = \"{}\"\n\
             # Node 1, node 2, and so on.\n\
             nodes = [\n{nodes}]\n\
             # UDP ports between the hosts.\n\
             learning_port = {}\n\
             replication_port = {}\n",
            String::from(self.secret),
            self.learning_port,
            self.replication_port
        )
    }

    /// A name that no other cluster has, and that does not tell the secret.
    #[must_use]
    pub fn name(&self) -> String {
        replication::Digest::of(&self.secret.0).to_hex()[..16].to_owned()
    }

    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        (1..).zip(&self.nodes).map(|(node, ip)| Member { node: NodeId(node), ip: *ip }).collect()
    }

    /// Checks that these hosts can run a store with `settings` and `suitability`.
    ///
    /// # Errors
    /// The first contradiction, with its remedy.
    pub fn validate(&self, settings: &Settings, suitability: &[Override]) -> Result<(), Usage> {
        let nodes: Vec<NodeId> = self.members().iter().map(|member| member.node).collect();
        settings.check(nodes.len() as u64).map_err(|refusal| Usage(refusal.to_string()))?;
        validate_suitability(suitability, &nodes)?;
        validate_ports(self.learning_port, self.replication_port)?;
        let invalid = self.nodes.iter().find(|ip| !is_of_host(ip));
        invalid.map_or(Ok(()), |ip| {
            Err(Usage(format!("{ip}: no address of a host; correct the cluster's file")))
        })
    }

    fn check(&self) -> Result<(), String> {
        let count = self.nodes.len() as u64;
        if !(2..=MAX_NODES).contains(&count) {
            return Err(format!(
                "{count} nodes; a cluster has 2 to {MAX_NODES}, and survives a loss from 3 on"
            ));
        }
        let twice = self.nodes.iter().enumerate().find(|(place, ip)| self.nodes[..*place].contains(ip));
        twice.map_or(Ok(()), |(_, ip)| {
            Err(format!("{ip} is there twice; every node has an address of its own"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_read_back_as_written_and_tells_no_secret() {
        let nodes = (1..=3).map(|host| Ipv4Addr::new(10, 0, 0, host)).collect();
        let cluster = ClusterFile::new(nodes, Secret([0xab; 32])).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("cluster.toml");
        std::fs::write(&file, cluster.text()).unwrap();
        assert_eq!(ClusterFile::read(&file).unwrap(), cluster);
        assert_eq!(cluster.members()[2], Member { node: NodeId(3), ip: Ipv4Addr::new(10, 0, 0, 3) });
        assert!(!format!("{cluster:?}").contains("ab"));
        for (was, is, wrong) in [
            ("\"10.0.0.2\"", "\"10.0.0.1\"", "10.0.0.1 is there twice"),
            ("abab", "abxx", "64 hexadecimal digits"),
            ("abab", "ab\"ab", ""),
            ("learning_port", "learning_prot", "unknown field"),
            ("    \"10.0.0.2\",\n    \"10.0.0.3\",\n", "", "1 nodes"),
        ] {
            std::fs::write(&file, cluster.text().replacen(was, is, 1)).unwrap();
            let message = ClusterFile::read(&file).unwrap_err().to_string();
            assert!(message.contains(wrong) && message.contains("cluster.toml"), "{message}");
            assert!(!message.contains("abab"), "{message}");
        }
    }
}

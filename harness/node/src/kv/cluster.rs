//! The cluster file, which lets clients outside the harness connect to a running key-value store. It holds
//! the nodes' addresses and client credentials. It is readable only by its owner and exists only during the
//! run.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use replication::NodeId;
use schema::exit::Usage;
use schema::identity::Identity;
use schema::plan::Plan;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use transport::identity::Plane;
use transport::quic::{QuicConfig, QuicTransport};
use workloads::keyvalue::message::MAX_MESSAGE_BYTES;

/// Version of the file format.
const LAYOUT: u32 = 1;
/// Time limit for reaching the first node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// What a client needs to connect to a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterAddress {
    layout: u32,
    /// The client-facing address of each node.
    pub nodes: BTreeMap<NodeId, SocketAddr>,
    /// The credentials with which clients connect, including the private key.
    identity: Identity,
}

impl ClusterAddress {
    /// Lists the addresses of the initial members of `plan`, for clients that connect with the credentials
    /// `identity`.
    #[must_use]
    pub fn new(plan: &Plan, identity: Identity) -> Self {
        let mut cluster = Self { layout: LAYOUT, nodes: BTreeMap::new(), identity };
        cluster.set_nodes(plan, &plan.initial_members());
        cluster
    }

    /// Replaces the list of nodes.
    pub fn set_nodes(&mut self, plan: &Plan, nodes: &[NodeId]) {
        let address = |node: &NodeId| plan.learning_address(*node).map(|address| (*node, address.into()));
        self.nodes = nodes.iter().filter_map(address).collect();
    }

    /// Returns the node ids in ascending order.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Reads a file written by [`AddressFile::write`].
    ///
    /// # Errors
    /// If the file is unreadable, malformed, or from another version.
    pub fn read(file: &Path) -> Result<Self, Usage> {
        let refuse = |problem: String| {
            let remedy = "name the file that `harness run --workload kv --cluster FILE` writes while it runs";
            Usage::option("--cluster", file.display(), problem, remedy)
        };
        let text = common::text::read(file).map_err(|error| refuse(format!("cannot be read ({error})")))?;
        // Discard the parse error, which could quote the private key.
        let cluster: Self = serde_json::from_str(&text)
            .map_err(|error| refuse(format!("is not a cluster file (line {})", error.line())))?;
        if cluster.layout != LAYOUT || cluster.nodes.is_empty() {
            return Err(refuse("was written by another version of this program".into()));
        }
        Ok(cluster)
    }

    /// Opens a new transport without waiting for a connection.
    ///
    /// # Errors
    /// If no socket can be opened or the credentials are invalid.
    pub fn connect(&self) -> anyhow::Result<Arc<QuicTransport>> {
        Ok(QuicTransport::bind(self.config()?)?)
    }

    /// Opens `count` transports on one socket, without waiting for connections.
    ///
    /// # Errors
    /// As [`ClusterAddress::connect`].
    pub fn connect_many(&self, count: usize) -> anyhow::Result<Vec<Arc<QuicTransport>>> {
        Ok(QuicTransport::bind_clients(&self.config()?, count)?)
    }

    fn config(&self) -> anyhow::Result<QuicConfig> {
        let local = self.nodes.values().all(|address| address.ip().is_loopback());
        let bind = if local { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        let mut config =
            QuicConfig::new(self.identity.decode()?, Plane::Learning, (IpAddr::from(bind), 0).into());
        config.peers = self.nodes.clone();
        config.max_body_bytes = MAX_MESSAGE_BYTES;
        Ok(config)
    }

    /// Opens a new transport and waits until a node answers.
    ///
    /// # Errors
    /// If no node answers in time. The error gives the reason, if it is known.
    pub async fn reach(&self) -> anyhow::Result<Arc<QuicTransport>> {
        let transport = self.connect()?;
        if timeout(CONNECT_TIMEOUT, transport.any_ready()).await.is_ok() {
            return Ok(transport);
        }
        let last = transport.refusals().borrow().last.clone();
        match last {
            Some(reason) => anyhow::bail!(
                "the nodes refuse the credentials ({reason}): the cluster file is from another run"
            ),
            None => anyhow::bail!(
                "no node answered within {CONNECT_TIMEOUT:?}: the run is over, or cannot be reached"
            ),
        }
    }
}

/// A cluster file, which is removed on drop.
#[derive(Debug)]
pub struct AddressFile(PathBuf);

impl AddressFile {
    /// Checks that `file` is missing, or was left by an earlier run. A run replaces it, and removes it at its end.
    ///
    /// # Errors
    /// If it is any other file.
    pub fn check(file: &Path) -> Result<(), Usage> {
        if file.symlink_metadata().is_err() || ClusterAddress::read(file).is_ok() {
            return Ok(());
        }
        Err(Usage::option(
            "--cluster",
            file.display(),
            "it exists, and is no cluster file",
            "name a new file",
        ))
    }

    /// Writes `cluster` to `file`, readable only by its owner.
    ///
    /// # Errors
    /// [`Usage`] if the file cannot be written.
    pub fn write(file: &Path, cluster: &ClusterAddress) -> anyhow::Result<Self> {
        write_private(file, cluster)?;
        Ok(Self(file.to_owned()))
    }

    /// Replaces the file's contents with `cluster`.
    ///
    /// # Errors
    /// As [`AddressFile::write`].
    pub fn replace(&self, cluster: &ClusterAddress) -> anyhow::Result<()> {
        write_private(&self.0, cluster)
    }
}

/// Writes `cluster` to `file` atomically.
fn write_private(file: &Path, cluster: &ClusterAddress) -> anyhow::Result<()> {
    let refuse = |error: std::io::Error| {
        let problem = format!("cannot be written ({error})");
        Usage::option("--cluster", file.display(), problem, "use a file in a writable folder")
    };
    let folder = match file.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let mut temporary = tempfile::NamedTempFile::new_in(folder).map_err(refuse)?;
    temporary.as_file().set_permissions(fs::Permissions::from_mode(0o600)).map_err(refuse)?;
    let text = serde_json::to_vec_pretty(cluster).context("cannot encode the cluster's address")?;
    temporary.write_all(&text).map_err(refuse)?;
    temporary.persist(file).map_err(|error| refuse(error.error))?;
    Ok(())
}

impl Drop for AddressFile {
    fn drop(&mut self) {
        // Remove the file, because its credentials are useless once the run is over.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_back_by_its_owner_and_removed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("cluster.json");
        let plan = schema::example::plan(3);
        let cluster = ClusterAddress::new(&plan, Identity(serde_json::json!({"key": "secret"})));
        let written = AddressFile::write(&file, &cluster).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(ClusterAddress::read(&file).unwrap().nodes, cluster.nodes);
        drop(written);
        assert!(ClusterAddress::read(&file).unwrap_err().to_string().contains("cannot be read"));
        fs::write(&file, "{\"key\": \"secret\"}").unwrap();
        let error = ClusterAddress::read(&file).unwrap_err().to_string();
        assert!(error.contains("is not a cluster file") && !error.contains("secret"), "{error}");
    }
}

//! Finds out which host this machine is, and the newest roster that it has. Nothing is written.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use replication::NodeId;
use replication::node::Bootstrap;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use transport::identity::PrivateKey;

use super::paths::{check_own, own_path};
use super::{CLUSTER_FILE, print_line};
use crate::BadInput;
use crate::cluster::network::{is_local, resolve};
use crate::cluster::{Address, AddressList, ClusterFile, Host, KeyFile, Roster, RosterFiles, ask_for_roster};
use crate::daemon::{Daemon, REJOIN};
use crate::http::Monitor;
use crate::view::list;

const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// Where a host keeps its files, which node it is, and which address it binds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(super) struct HostArgs {
    /// The file with the cluster's options and machines [default: cluster.toml].
    ///
    /// Create it with the `cluster` command. It may be old or read-only, because the store keeps the current list
    /// of machines.
    ///
    /// With --trainer, the trainer takes the hosts from this file if it is newer than its own list.
    #[arg(long, value_name = "FILE")]
    pub(super) cluster: Option<PathBuf>,
    /// This host's private key [default: node-N.key, next to the cluster file].
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The folder for this host's checkpoints [default: "store", next to the cluster file].
    #[arg(long, value_name = "DIR", value_parser = own_path())]
    pub(super) store: Option<PathBuf>,
    /// This host's node id [default: detected].
    ///
    /// The id is taken from the store, or else from the only key that is here, or else from the address that belongs
    /// to this machine.
    #[arg(long, value_name = "N")]
    node: Option<u64>,
    /// The local address to bind [default: all interfaces].
    #[arg(long, value_name = "IP[:PORT]")]
    bind: Option<Address>,
}

impl HostArgs {
    pub(super) fn file_path(&self) -> PathBuf {
        self.cluster.clone().unwrap_or_else(|| CLUSTER_FILE.into())
    }

    pub(super) fn key_path(&self, node: NodeId) -> PathBuf {
        self.key.clone().unwrap_or_else(|| KeyFile::path(&self.file_path(), node))
    }

    pub(super) fn store_dir(&self) -> PathBuf {
        self.store.clone().unwrap_or_else(|| self.file_path().with_file_name("store"))
    }

    /// Returns the ids of the nodes that have a database file in the store folder.
    pub(super) fn stored_nodes(&self) -> Vec<NodeId> {
        nodes_with_files(&self.store_dir(), ".redb")
    }

    /// Returns the ids of the nodes that have a key file next to the cluster file.
    fn keyed_nodes(&self) -> Vec<NodeId> {
        nodes_with_files(&self.file_path().with_file_name("."), ".key")
    }

    /// Returns whether neither an option nor a file refers to a cluster, so that no file can be missing by mistake.
    pub(super) fn has_no_cluster(&self) -> bool {
        self.cluster.is_none()
            && self.key.is_none()
            && !self.file_path().exists()
            && self.node.is_none_or(|node| node == 1)
            && self.stored_nodes().is_empty()
            && self.keyed_nodes().is_empty()
    }

    /// Returns the configuration of a daemon that runs as `node` and serves no HTTP requests.
    pub(super) fn daemon(
        &self,
        file: ClusterFile,
        node: NodeId,
        key: PrivateKey,
    ) -> Result<Daemon, BadInput> {
        if let Some(bind) = self.bind.as_ref().filter(|bind| !bind.ip().is_some_and(is_local)) {
            return Err(BadInput(format!(
                "--bind {bind}: not an IP address of this host; use one, or 0.0.0.0 or ::"
            )));
        }
        Ok(Daemon {
            seed: file.roster.clone(),
            age: file.age(),
            file,
            files: RosterFiles::new(self.file_path(), &self.store_dir(), node),
            advertised: None,
            node,
            key,
            store_dir: self.store_dir(),
            bootstrap: Bootstrap::Unanimous,
            bind: self.bind.clone(),
            listen: None,
            listener: OnceCell::new(),
            guests: Vec::new(),
            monitor: Monitor::default(),
            page: None,
            grace: Duration::ZERO,
        })
    }

    /// Like [`daemon`](Self::daemon), from this host's files. Waits for the name service or the peers if the files do
    /// not say who it is.
    pub(super) async fn load(&self, advertised: Option<&AddressList>) -> anyhow::Result<Daemon> {
        let file = ClusterFile::read(&self.file_path())?;
        let seed = file.roster.clone();
        // The folder has a roster, which says whom to trust.
        check_own(&self.store_dir())?;
        let node = self.own_node(&seed, advertised).await?;

        let files = RosterFiles::new(self.file_path(), &self.store_dir(), node);
        let adopted = files.read_adopted(&file.id);
        let mut roster =
            adopted.filter(|roster| roster.position() >= seed.position()).unwrap_or_else(|| seed.clone());
        if node >= roster.next_node()
            && let Ok(KeyFile { private_key }) = KeyFile::read_any(&self.key_path(node))
        {
            print_line(format_args!(
                "{} is older than node {node}; asking its hosts",
                self.file_path().display()
            ));
            roster = ask_for_roster(&roster, roster.identity(node, private_key), print_line).await?;
        }

        files.check_forgotten(&roster)?;
        let own = self.member(&roster, node)?;
        let key = KeyFile::read_at(&self.key_path(node), own)?.private_key;
        // Two rosters of one version differ only if somebody has edited the cluster file.
        let edited =
            seed.host(node).filter(|_| seed.position() == roster.position()).map(|host| &host.address);
        let advertised = advertised.or(edited.filter(|address| **address != own.address)).cloned();
        if let Some(address) = &advertised {
            check_advertised(&roster, node, address)?;
        }
        Ok(Daemon { seed, advertised, ..self.daemon(ClusterFile { roster, ..file }, node, key)? })
    }

    fn member<'a>(&self, roster: &'a Roster, node: NodeId) -> Result<&'a Host, BadInput> {
        match roster.host(node) {
            Some(host) if !roster.is_displaced(host) => Ok(host),
            _ if (NodeId(1)..roster.next_node()).contains(&node) => {
                Err(BadInput(format!("node {node} was removed from the cluster. {REJOIN}")))
            }
            _ => Err(BadInput(format!(
                "{} has no node {node}, only {}; correct --node, or bring its key here",
                self.file_path().display(),
                list(roster.hosts.iter().map(|host| host.node))
            ))),
        }
    }

    async fn own_node(&self, roster: &Roster, advertised: Option<&AddressList>) -> anyhow::Result<NodeId> {
        let hosts = roster.hosts.iter().filter(|host| !roster.is_displaced(host));
        let has_key = |host: &&Host| KeyFile::read_at(&self.key_path(host.node), host).is_ok();
        let keyed = hosts.clone().filter(has_key).map(|host| host.node);
        let newer =
            self.keyed_nodes().into_iter().filter(|node| self.key.is_none() && *node >= roster.next_node());
        let is_advertised = |host: &&Host| Some(&host.address) == advertised;

        let candidates: [Vec<NodeId>; 4] = [
            Vec::from_iter(self.node.map(NodeId)),
            self.stored_nodes(),
            keyed.chain(newer).collect(),
            hosts.clone().filter(is_advertised).map(|host| host.node).collect(),
        ];
        if let Some(only) = candidates.iter().find(|nodes| nodes.len() == 1) {
            return Ok(only[0]);
        } else if let Some(path) = &self.key {
            let problem = KeyFile::read_any(path).err();
            let problem =
                problem.unwrap_or("the cluster file does not list it; if it is newer, add --node N".into());
            bail!(BadInput(format!("--key {}: {problem}", path.display())));
        }
        self.node_by_address(&Vec::from_iter(hosts)).await
    }

    /// Waits while a name does not resolve, as that of a new pod does not.
    async fn node_by_address(&self, hosts: &[&Host]) -> anyhow::Result<NodeId> {
        let path = self.file_path();
        let path = path.display();
        let mut has_logged = false;
        loop {
            let mut local = Vec::new();
            let mut unresolved = Vec::new();
            for host in hosts {
                let address = host.current_address();
                let found = spawn_blocking(move || resolve(address.host())).await?;
                if found.is_empty() && self.key_path(host.node).exists() {
                    unresolved.push(host.current_address());
                }
                local.extend(found.into_iter().any(is_local).then_some(host.node));
            }

            match local[..] {
                [node] => return Ok(node),
                [] if unresolved.is_empty() => bail!(BadInput(format!(
                    "no address in {path} is this host's; bring only its own key here, or add --node N"
                ))),
                [] => {}
                _ => bail!(BadInput(format!("several addresses in {path} are this host's; add --node N"))),
            }
            if !std::mem::replace(&mut has_logged, true) {
                print_line(format_args!(
                    "waiting until one of {} resolves to this host; or add --node N",
                    list(unresolved)
                ));
            }
            sleep(RESOLVE_INTERVAL).await;
        }
    }
}

fn check_advertised(roster: &Roster, node: NodeId, address: &AddressList) -> Result<(), BadInput> {
    let refuse = |problem: String| BadInput(format!("--advertise {address}: {problem}"));
    if let Some(new) =
        roster.hosts.iter().find(|host| host.joining && host.node != node && host.address == *address)
    {
        return Err(refuse(format!(
            "node {} is to join there, but this is node {node}; move its store and its key away, or correct the address",
            new.node
        )));
    }
    roster.with_address(node, address).map(drop).map_err(|error| refuse(error.to_string()))
}

/// Returns each N for which `dir` has a file named `node-N` and `suffix`.
fn nodes_with_files(dir: &Path, suffix: &str) -> Vec<NodeId> {
    let node = |name: &str| name.strip_prefix("node-")?.strip_suffix(suffix)?.parse().ok().map(NodeId);
    let entries = dir.read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| node(entry.file_name().to_str()?)).collect()
}

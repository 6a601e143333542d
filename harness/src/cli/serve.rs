//! Options of `harness serve` and `harness cluster`, and those that say which Flower app runs.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};

use clap::Args;
use replication::{Bootstrap, NodeId};
use runner::daemon::Daemon;
use schema::cluster_file::ClusterFile;
use schema::exit::Usage;
use schema::link::Link;
use schema::plan::workload::flower::{FLEET_PORT, FlowerApp, HTTP_PORT, SUPERLINK_PORT};
use schema::plan::{DiskStore, Member};
use workloads::federated::Policy;

use super::BackendArgs;

/// `harness cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ClusterArgs {
    /// The address of each host, by which the others reach it: node 1, node 2, and so on.
    #[arg(value_name = "ADDRESS", required = true, num_args = 2..)]
    pub nodes: Vec<Ipv4Addr>,
    /// The file; it must not be there yet.
    #[arg(long, value_name = "FILE", default_value = "cluster.toml")]
    pub out: PathBuf,
}

/// `harness serve`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct ServeArgs {
    /// The file of the cluster, the same on every host; `harness cluster` writes it.
    #[arg(long, value_name = "FILE", default_value = "cluster.toml", help_heading = "Cluster")]
    pub cluster: PathBuf,
    /// Which node this host is [default: the one whose address this host has].
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    pub node: Option<u64>,
    /// Folder for this node's store, which has to survive a restart [default: the folder store beside the file of the cluster].
    #[arg(long = "store", value_name = "DIR", help_heading = "Cluster")]
    pub store_dir: Option<PathBuf>,
    /// Start a new cluster once a majority of the hosts is reachable and empty, instead of all. Give it once, on one host,
    /// and only if the missing hosts hold no checkpoints.
    #[arg(long, help_heading = "Cluster")]
    pub bootstrap: bool,
    /// Continue from the intact stores that are reachable, after too many were lost. Give it once, on one host with an intact
    /// store. Checkpoints that none of these stores has are lost.
    #[arg(long, conflicts_with = "bootstrap", help_heading = "Cluster")]
    pub recover: bool,
    /// TCP port of the HTTP interface for the jobs of this host, on loopback.
    #[arg(long, value_name = "PORT", default_value_t = HTTP_PORT, help_heading = "Jobs")]
    pub http_port: u16,
    /// Run this Flower app on whichever host leads: the folder with its pyproject.toml, the same on every host.
    #[arg(long, value_name = "APP_DIR", help_heading = "Jobs")]
    pub flower: Option<PathBuf>,
    /// TCP port, on loopback, that the SuperNodes of this host are given as their SuperLink.
    #[arg(long, value_name = "PORT", default_value_t = FLEET_PORT, requires = "flower", help_heading = "Jobs")]
    pub fleet_port: u16,
    /// TCP port, on loopback, of this host's own SuperLink.
    #[arg(long, value_name = "PORT", default_value_t = SUPERLINK_PORT, requires = "flower", help_heading = "Jobs")]
    pub superlink_port: u16,
    /// How the app is run.
    #[command(flatten)]
    pub app: AppArgs,
    /// The store; the same on every host.
    #[command(flatten)]
    pub store: BackendArgs,
}

/// How a Flower app is run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct AppArgs {
    /// The Python that has the packages flwr and checkpoint-store, on each host [default: python3].
    #[arg(long, value_name = "PROGRAM", help_heading = "Flower")]
    pub python: Option<PathBuf>,
    /// Change the app's run config, as with `flwr run`, for example "num-server-rounds=10". Repeatable.
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Flower")]
    pub run_config: Vec<String>,
}

/// A path that is right in any working directory. A mere name stays one: each host looks for it on its own PATH.
fn absolute(program: &Path) -> Result<PathBuf, Usage> {
    if program.components().count() < 2 {
        return Ok(program.to_path_buf());
    }
    std::path::absolute(program)
        .map_err(|error| Usage::option("--python", program.display(), error, "name a program"))
}

impl AppArgs {
    /// The app in `dir`.
    ///
    /// # Errors
    /// A path that cannot be one.
    pub(super) fn to_plan(&self, dir: PathBuf, supernodes: bool) -> Result<FlowerApp, Usage> {
        Ok(FlowerApp {
            dir,
            python: absolute(self.python.as_deref().unwrap_or(Path::new("python3")))?,
            run_config: self.run_config.clone(),
            fleet_port: FLEET_PORT,
            superlink_port: SUPERLINK_PORT,
            supernodes,
        })
    }
}

impl ServeArgs {
    /// When this host may form a cluster.
    fn bootstrap(&self) -> Bootstrap {
        match (self.recover, self.bootstrap) {
            (true, _) => Bootstrap::Recover,
            (_, true) => Bootstrap::Majority,
            _ => Bootstrap::Unanimous,
        }
    }

    /// The configuration of this host of `cluster`.
    ///
    /// # Errors
    /// The first contradiction, by option, with its remedy.
    pub fn to_daemon(&self, cluster: ClusterFile) -> Result<Daemon, Usage> {
        let members = cluster.members();
        let node = self.own_node(&members)?;
        let (policy, stateless) = (self.store.policy.0, self.store.stateless);
        if policy != Policy::First || stateless {
            let option = if stateless { "--stateless" } else { "--policy" };
            return Err(Usage::option(
                option,
                "",
                "jobs of one's own decide that themselves",
                "leave it out",
            ));
        }
        let mut backend = self.store.to_plan(members.len() as u64, &Link::default(), Some(0))?;
        if self.store.compression.is_none() {
            backend.shared.compression = replication::Compression::Auto;
        }
        if self.bootstrap && backend.description().replaces_voters {
            let wrong = format!("--backend {} chooses its first voters among all hosts", backend.name());
            return Err(Usage::option("--bootstrap", "", wrong, "start all hosts without it"));
        }
        let app = self.flower.as_ref().map(|dir| self.app(dir)).transpose()?;
        let here = self.cluster.parent().unwrap_or(Path::new(""));
        let dir = self.store_dir.clone().unwrap_or_else(|| here.join("store"));
        cluster.validate(&backend, &self.store.suitability)?;
        Ok(Daemon {
            node,
            settings: backend,
            disk: DiskStore { dir, cluster: cluster.name() },
            cluster,
            bootstrap: self.bootstrap(),
            suitability: self.store.suitability.iter().find(|given| given.node == node).copied(),
            http_port: self.http_port,
            app,
        })
    }

    fn app(&self, dir: &Path) -> Result<FlowerApp, Usage> {
        let dir = std::path::absolute(dir).map_err(|error| {
            Usage::option("--flower", dir.display(), error, "name the folder that `flwr run` takes")
        })?;
        let app = self.app.to_plan(dir, false)?;
        Ok(FlowerApp { fleet_port: self.fleet_port, superlink_port: self.superlink_port, ..app })
    }

    /// The node that was named, or the one with an address of this host.
    fn own_node(&self, members: &[Member]) -> Result<NodeId, Usage> {
        if let Some(node) = self.node {
            let found = members.iter().find(|member| member.node.0 == node);
            return found.map(|member| member.node).ok_or_else(|| {
                let wrong = format!("the cluster has nodes 1 to {}", members.len());
                Usage::option("--node", node, wrong, "name one of them")
            });
        }
        let here = |member: &&Member| UdpSocket::bind((member.ip, 0)).is_ok();
        let own: Vec<&Member> = members.iter().filter(here).collect();
        match own[..] {
            [own] => Ok(own.node),
            [] => Err(Usage(
                "no address of the cluster's file is this host's; correct the file, or add --node N".into(),
            )),
            _ => Err(Usage("several addresses of the cluster's file are this host's; add --node N".into())),
        }
    }
}

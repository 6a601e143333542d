//! The options that `run`, `simulate` and `election` share: the nodes, their store, their network and the output.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use clap::Args;
use replication::NodeId;
use schema::exit::Usage;
use schema::inventory::Inventory;
use schema::link::{self, Topology};
use schema::plan::{CaptureMode, Member, PlacementKind, Plan};
use support::options::word;

use super::backend::BackendArgs;
use super::hosts::{HostArgs, PortArgs};

/// The options of every command that starts a cluster.
#[derive(Debug, Clone, PartialEq, Args)]
pub(crate) struct ClusterArgs {
    /// 2 to 244 nodes, or 2000 simulated [default: 10; one per remote host].
    #[arg(long, value_name = "N", help_heading = "Run")]
    pub(crate) nodes: Option<u64>,
    /// Seed for all random choices, saved with the results [default: random].
    #[arg(long, value_name = "N", help_heading = "Run")]
    pub(crate) seed: Option<u64>,

    #[command(flatten)]
    pub(super) store: BackendArgs,
    /// Folder for the stores on disk. Nodes resume from stores that exist there [default: store/ in the results
    /// folder].
    #[arg(long = "store", value_name = "DIR", help_heading = "Replication")]
    pub(crate) store_dir: Option<PathBuf>,

    /// Where nodes run.
    #[arg(long, value_enum, default_value_t = PlacementKind::Process, help_heading = "Hosts and network")]
    pub(crate) placement: PlacementKind,
    #[command(flatten, next_help_heading = "Hosts and network")]
    hosts: HostArgs,

    /// Emulate links: lan, wifi-pi3, cellular, settings such as delay_ms=25,loss=0.01, a .toml file or a Mahimahi
    /// trace. Rates need --placement netns or a simulation. See `harness docs networks`.
    #[arg(long, value_name = "LINK", help_heading = "Hosts and network")]
    pub(super) link: Option<String>,
    /// Emulate a layout, which also sets --nodes: regions, the radio networks mesh and chain (simulated only), or
    /// your own file.
    #[arg(long, value_name = "NAME|PATH", help_heading = "Hosts and network")]
    pub(super) topology: Option<String>,
    /// Let the seed assign the ids of --topology, --availability and --fault.
    #[arg(long, help_heading = "Hosts and network")]
    pub(super) shuffle_ids: bool,
    /// The /24 network; node i has the address 10+i [default: 127.0.0.0; 10.0.0.0 with netns].
    #[arg(long, value_name = "A.B.C.0", help_heading = "Hosts and network")]
    pub(super) network: Option<Ipv4Addr>,
    #[command(flatten, next_help_heading = "Hosts and network")]
    pub(super) ports: PortArgs,

    /// Measure traffic from packets instead of the nodes' own counters; auto does so with --placement netns.
    #[arg(long, value_enum, value_name = "off|auto|required", hide_possible_values = true)]
    #[arg(default_value_t, help_heading = "Output")]
    pub(super) capture: CaptureMode,
    /// Where each run creates its results folder.
    #[arg(long, value_name = "DIR", default_value = "results/run", help_heading = "Output")]
    pub(crate) out: PathBuf,
    /// Print the summary as JSON; progress goes to standard error.
    #[arg(long, help_heading = "Output")]
    pub(crate) json: bool,
    /// Hide progress; still print warnings and the summary.
    #[arg(long, help_heading = "Output")]
    pub(crate) quiet: bool,
}

impl ClusterArgs {
    /// Resolves the relative paths of input files against `folder`.
    pub(super) fn resolve_paths(&mut self, folder: &Path) {
        self.store.backend.resolve_path(folder);
        for file in self.hosts.inventory.iter_mut().chain(&mut self.hosts.ssh_config) {
            *file = folder.join(&*file);
        }

        let link = self.link.as_mut().filter(|link| link::is_file(link, folder));
        let topology = self.topology.as_mut().filter(|name| Topology::is_path(name));
        for path in link.into_iter().chain(topology) {
            *path = folder.join(&*path).display().to_string();
        }
    }

    /// Reads the hosts if the placement is remote.
    pub(super) fn inventory(&self) -> Result<Option<Inventory>, Usage> {
        let placement = word(self.placement);
        let unsupported = format!("not supported by --placement {placement}");
        if let Some(launcher) = &self.hosts.launcher
            && self.placement != PlacementKind::Command
        {
            return Err(Usage::option("--launcher", launcher, unsupported, "add --placement command"));
        }
        if let Some(file) = &self.hosts.ssh_config
            && self.placement != PlacementKind::Ssh
        {
            return Err(Usage::option("--ssh-config", file.display(), unsupported, "add --placement ssh"));
        }

        let Some(source) = self.hosts.source() else {
            if self.placement.is_remote() {
                let remedy = "add --inventory FILE, or --hosts NAME,NAME";
                return Err(Usage::option("--placement", placement, "no hosts given", remedy));
            }
            return Ok(None);
        };

        if !self.placement.is_remote() {
            let (option, listed) = source.option();
            return Err(Usage::option(option, listed, unsupported, "add --placement ssh"));
        }
        if self.placement == PlacementKind::Command && self.hosts.launcher.is_none() {
            let remedy = "add --launcher, for example 'srun --overlap -N1 -n1 -w {host}'";
            return Err(Usage::option("--placement", placement, "no launcher given", remedy));
        }
        self.check_network(self.placement)?;
        self.hosts.read(source).map(Some)
    }

    /// Checks that `--network`, if given, is the first address of a /24 and has a use with `placement`.
    pub(super) fn check_network(&self, placement: PlacementKind) -> Result<(), Usage> {
        let Some(network) = self.network else { return Ok(()) };
        if placement.is_remote() {
            return Err(Usage::option(
                "--network",
                network,
                "remote hosts use their own addresses",
                "leave it out",
            ));
        }
        if network.octets()[3] != 0 {
            let remedy = "use an address that ends in .0, for example 127.0.0.0";
            return Err(Usage::option("--network", network, "not the first address of a /24", remedy));
        }
        Ok(())
    }

    /// Gives `count` nodes their addresses: those of the first hosts of `inventory`, or else in `--network`.
    pub(super) fn members(&self, inventory: Option<&Inventory>, count: u64) -> Result<Vec<Member>, Usage> {
        let Some(inventory) = inventory else {
            self.check_network(self.placement)?;
            let first_octet = if self.placement == PlacementKind::Netns { 10 } else { 127 };
            let network = self.network.unwrap_or(Ipv4Addr::new(first_octet, 0, 0, 0));
            return Ok(Plan::members_in(network, count));
        };

        let hosts = inventory.hosts.len() as u64;
        if hosts < count {
            let problem = format!(
                "it lists {hosts} hosts, and the run needs {count} (including nodes that join or rejoin)"
            );
            let (option, listed) = inventory.source.option();
            return Err(Usage::option(option, listed, problem, "use fewer --nodes, or add hosts"));
        }
        let nodes = (1..=count).map(NodeId).zip(&inventory.hosts);
        Ok(nodes.map(|(node, host)| Member { node, ip: host.address }).collect())
    }
}

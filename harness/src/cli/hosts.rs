//! Options that list the remote hosts and how to reach them.

use std::path::PathBuf;

use clap::Args;
use parking_lot::Mutex;
use schema::exit::Usage;
use schema::inventory::{DEFAULT_PROGRAM, Inventory, Launcher, Source};

/// Hosts that nodes run on.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct HostArgs {
    /// Ansible inventory (INI or YAML); node i runs on the i-th host. See `harness docs boards`.
    #[arg(long, value_name = "FILE")]
    pub inventory: Option<PathBuf>,
    /// Use only the hosts in this inventory group [default: all].
    #[arg(long, value_name = "NAME", requires = "inventory", conflicts_with = "hosts")]
    pub group: Option<String>,
    /// The remote hosts, with optional addresses, instead of --inventory.
    #[arg(long, value_name = "NAME[=A.B.C.D],...", conflicts_with = "inventory")]
    pub hosts: Option<String>,
    /// Path of this program on the --hosts.
    #[arg(long, value_name = "PATH", requires = "hosts", conflicts_with = "inventory", default_value = DEFAULT_PROGRAM)]
    pub host_program: String,
    /// ssh configuration file for the remote hosts.
    #[arg(long, value_name = "FILE", conflicts_with = "launcher")]
    pub ssh_config: Option<PathBuf>,
    /// Command that starts a program on a host and forwards its standard streams, such as 'srun --overlap -N1 -n1
    /// -w {host}'.
    #[arg(long, value_name = "COMMAND")]
    pub launcher: Option<Launcher>,
}

/// The ports of every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct PortArgs {
    /// UDP port for the workload's traffic.
    #[arg(long, value_name = "PORT", default_value_t = 8080)]
    pub learning_port: u16,
    /// UDP port for elections and checkpoints.
    #[arg(long, value_name = "PORT", default_value_t = 5000)]
    pub replication_port: u16,
}

impl HostArgs {
    /// Returns the source of the host list, if one was given.
    pub(super) fn source(&self) -> Option<Source> {
        let names = self.hosts.as_ref().map(|names| Source::names(names, self.host_program.clone()));
        names.or_else(|| Some(Source::File { file: self.inventory.clone()?, group: self.group.clone() }))
    }

    /// Reads the hosts from `source` and adds the connection options.
    pub(super) fn read(&self, source: Source) -> Result<Inventory, Usage> {
        // An experiment plans hundreds of runs, and listing the hosts can start Ansible.
        static LISTED: Mutex<Option<(HostArgs, Inventory)>> = Mutex::new(None);
        let mut listed = LISTED.lock();
        if let Some((_, inventory)) = listed.as_ref().filter(|(args, _)| args == self) {
            return Ok(inventory.clone());
        }

        let mut inventory = Inventory {
            source,
            ssh_config: self.ssh_config.clone(),
            launcher: self.launcher.clone(),
            hosts: Vec::new(),
        };
        inventory.list()?;
        *listed = Some((self.clone(), inventory.clone()));
        Ok(inventory)
    }

    /// Returns the hosts that these options name.
    ///
    /// # Errors
    /// Fails if no hosts were given or the list is invalid.
    pub fn listed(&self) -> Result<Inventory, Usage> {
        let none = || Usage("no hosts given: add --inventory FILE, or --hosts NAME,NAME".into());
        self.read(self.source().ok_or_else(none)?)
    }
}

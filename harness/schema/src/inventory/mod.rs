//! The hosts of a run, their variables, and how they are reached. Hosts come from an Ansible inventory or
//! from a list of names.
//!
//! ```text
//!   ansible     runs `ansible-inventory`, which reads the file
//!   listing     parses its output: groups, hosts in order, and each host's variables
//!   host        interprets the variables of a host
//!   launcher    a command that replaces ssh for starting programs on hosts
//! ```
//!
//! Only static INI and YAML files are read; inventory scripts and plugins are not run.

mod ansible;
mod host;
mod launcher;
mod listing;

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};

use host::is_host_name;
pub use host::{DEFAULT_PROGRAM, Host};
pub use launcher::Launcher;
use listing::Listing;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::exit::Usage;
use crate::resources::Override;

/// The group that every host is in.
const ALL: &str = "all";
/// Maximum number of hosts in an inventory, equal to the maximum number of nodes.
pub const MAX_HOSTS: usize = 244;

/// Variables of a host or a group.
type Variables = BTreeMap<String, Value>;

/// The reason why an inventory is invalid or unreadable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InventoryError(String);

fn error(text: impl Into<String>) -> InventoryError {
    InventoryError(text.into())
}

/// Where the hosts of a run are listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Source {
    /// In an Ansible inventory file.
    File {
        file: PathBuf,
        /// The group to use; `None` means all hosts.
        group: Option<String>,
    },
    Names {
        /// Comma-separated `NAME` or `NAME=ADDRESS` entries.
        names: String,
        /// Path of the `harness` binary on every host.
        program: String,
    },
}

impl Source {
    /// Reads the current list of hosts.
    ///
    /// # Errors
    /// If the source is unreadable or invalid.
    pub fn hosts(&self) -> Result<Vec<Host>, Usage> {
        match self {
            Self::File { file, group } => load(file, group.as_deref()),
            Self::Names { names, program } => by_name(names, program).map_err(|error| {
                let remedy = "write NAME or NAME=A.B.C.D for each, separated by commas";
                Usage::option("--hosts", names, error, remedy)
            }),
        }
    }

    /// Creates a source from host names separated by commas or whitespace.
    #[must_use]
    pub fn names(text: &str, program: String) -> Self {
        let names = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|name| !name.is_empty());
        Self::Names { names: names.collect::<Vec<_>>().join(","), program }
    }

    /// Returns the command-line option and value that select this source.
    #[must_use]
    pub fn option(&self) -> (&'static str, String) {
        match self {
            Self::File { file, .. } => ("--inventory", file.display().to_string()),
            Self::Names { names, .. } => ("--hosts", names.clone()),
        }
    }
}

/// The hosts of a run and how they are reached. Node i runs on the i-th host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    #[serde(flatten)]
    pub source: Source,
    /// The ssh configuration file; `None` uses ssh's default.
    #[serde(default)]
    pub ssh_config: Option<PathBuf>,
    /// The command that starts programs on the hosts; `None` uses ssh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub launcher: Option<Launcher>,
    /// The hosts, in the order of the source. Never serialized, because an inventory may contain secrets.
    #[serde(skip)]
    pub hosts: Vec<Host>,
}

impl Inventory {
    /// Reloads the hosts from the source.
    ///
    /// # Errors
    /// If the source is unreadable or invalid, or if a host does not use ssh and there is no launcher.
    pub fn list(&mut self) -> Result<(), Usage> {
        let hosts = self.source.hosts()?;
        if self.launcher.is_none()
            && let Some(host) = hosts.iter().find(|host| host.connection.is_some())
        {
            let (option, listed) = self.source.option();
            let connection = host.connection.as_deref().unwrap_or_default();
            let problem = format!(
                "host {}: ansible_connection is {connection}, but nodes are reached over ssh",
                host.name
            );
            return Err(Usage::option(
                option,
                listed,
                problem,
                "choose a --group without it, or add a --launcher",
            ));
        }
        self.hosts = hosts;
        Ok(())
    }

    /// Returns the hardware values, such as `harness_memory_bytes`, that the inventory sets in place of the
    /// nodes' own measurements.
    #[must_use]
    pub fn resources(&self) -> Vec<Override> {
        let given = (1..).map(NodeId).zip(&self.hosts).map(|(node, host)| Override {
            node,
            cpu_mb_per_s: host.cpu_mb_per_s,
            memory_bytes: host.memory_bytes,
            bandwidth_bits_per_s: host.bandwidth_bits_per_s,
            mains_power: host.mains_power,
        });
        given.filter(Override::has_values).collect()
    }
}

/// Returns the hosts of `group` (default: all) in the output of `ansible-inventory --list`, in Ansible's order.
///
/// # Errors
/// If the listing is invalid. The error names the host.
pub fn of_ansible(listing: &[u8], group: Option<&str>) -> Result<Vec<Host>, InventoryError> {
    hosts(&ansible::parse(listing)?, group)
}

fn hosts(listing: &Listing, group: Option<&str>) -> Result<Vec<Host>, InventoryError> {
    checked(&listing.hosts(group.unwrap_or(ALL))?)
}

/// Builds hosts from their names and variables, and rejects duplicate addresses.
fn checked(listed: &[(&str, Variables)]) -> Result<Vec<Host>, InventoryError> {
    if listed.len() > MAX_HOSTS {
        return Err(error(format!("more than {MAX_HOSTS} hosts")));
    }
    let hosts = listed.iter().map(|(name, variables)| Host::of(name, variables));
    let hosts: Vec<Host> = hosts.collect::<Result<_, _>>()?;
    if hosts.is_empty() {
        return Err(error("it lists no host"));
    }
    let mut seen = BTreeMap::new();
    for host in &hosts {
        if let Some(other) = seen.insert(host.address, &host.name) {
            let address = host.address;
            return Err(error(format!("hosts {other} and {} have the same address {address}", host.name)));
        }
    }
    Ok(hosts)
}

/// Builds hosts from a list of names. Resolves names that have no address.
fn by_name(names: &str, program: &str) -> Result<Vec<Host>, InventoryError> {
    let mut listing = Vec::new();
    for word in names.split(',').filter(|word| !word.is_empty()) {
        let (name, address) = word.split_once('=').unwrap_or((word, ""));
        if !is_host_name(name) {
            return Err(error(format!("{name:?} is not a valid host name")));
        }
        let address = if address.is_empty() { look_up(name)?.to_string() } else { address.to_owned() };
        let known = [("harness_address", address), ("harness_program", program.to_owned())];
        listing.push((name, known.map(|(key, value)| (key.to_owned(), value.into())).into()));
    }
    checked(&listing)
}

fn look_up(name: &str) -> Result<Ipv4Addr, InventoryError> {
    let found =
        (name, 0).to_socket_addrs().map_err(|cause| error(format!("cannot resolve {name} ({cause})")))?;
    let addresses = found.map(|found| found.ip());
    let mut usable = addresses.filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None });
    // Many systems resolve their own name to a loopback address, which other hosts cannot reach.
    let found = usable.find(|ip| !ip.is_loopback());
    found.ok_or_else(|| error(format!("{name} resolves to no IPv4 address that other hosts can reach")))
}

/// Reads an inventory file with `ansible-inventory`.
///
/// # Errors
/// If the file cannot be read or is invalid, or if Ansible is not installed.
pub fn load(path: &Path, group: Option<&str>) -> Result<Vec<Host>, Usage> {
    let remedy = "`harness docs boards` has an example";
    let invalid = |error: InventoryError| Usage::option("--inventory", path.display(), error, remedy);
    let rejected = |error: InventoryError| invalid(blame_encoding(path, error));

    // Check the path first, because Ansible would accept a folder, and gives no clear error for a missing
    // file.
    let metadata = fs::metadata(path).map_err(|cause| invalid(error(format!("cannot be read ({cause})"))))?;
    if !metadata.is_file() {
        return Err(invalid(error("not a file")));
    }

    let listing = ansible::list(path, is_yaml(path)).map_err(rejected)?.ok_or_else(|| {
        let remedy = "install Ansible (apt-get install ansible-core), or list the hosts with --hosts";
        Usage::option("--inventory", path.display(), "ansible-inventory was not found", remedy)
    })?;
    hosts(&listing, group).map_err(rejected)
}

/// Names the cause of `problem` if it is how the file was saved, because Ansible takes such bytes for host names.
fn blame_encoding(path: &Path, problem: InventoryError) -> InventoryError {
    match common::text::read_verbatim(path) {
        Err(cause) => error(format!("{cause} ({problem})")),
        Ok(text) if text.starts_with('\u{feff}') && !is_yaml(path) => {
            error("Ansible cannot read its byte order mark; save it as UTF-8 without a BOM")
        }
        Ok(_) => problem,
    }
}

/// Returns whether the file extension indicates YAML, which includes JSON.
fn is_yaml(path: &Path) -> bool {
    ["yml", "yaml", "json"].iter().any(|extension| common::text::has_extension(path, extension))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts_can_be_listed_by_name() {
        let named = |names| Source::names(names, "/h".into()).hosts().map_err(|error| error.to_string());
        let hosts = named("a=10.0.0.1\nb=10.0.0.2 ").unwrap();
        let found: Vec<_> = hosts.iter().map(|host| (host.name.as_str(), host.address.octets()[3])).collect();
        assert_eq!((found, hosts[1].program.as_str()), (vec![("a", 1), ("b", 2)], "/h"));
        for (names, problem) in [
            ("-a=10.0.0.1", "\"-a\" is not a valid host name"),
            ("a=b", "\"b\" is not an IPv4 address"),
            ("a=10.0.0.1,b=10.0.0.1", "have the same address"),
            ("localhost", "localhost resolves to no IPv4 address that other hosts can reach"),
            (",", "it lists no host"),
        ] {
            let error = named(names).unwrap_err();
            assert!(error.starts_with("--hosts") && error.contains(problem), "{names}: {error}");
        }
    }

    #[test]
    fn a_group_can_be_chosen() {
        let variables = |last: u8| json!({ "ansible_host": format!("10.0.0.{last}") });
        let listing = json!({
            "_meta": { "hostvars": { "a": variables(1), "b": variables(2), "c": variables(3) } },
            "all": { "children": ["ungrouped", "shelf", "slow", "empty"] },
            "ungrouped": { "hosts": ["c"] },
            "shelf": { "children": ["boards"] },
            "boards": { "hosts": ["a", "b"] },
            "slow": { "hosts": ["b"] },
        });
        let names = |group| {
            let hosts = of_ansible(listing.to_string().as_bytes(), Some(group));
            hosts.map(|hosts| hosts.into_iter().map(|host| host.name).collect::<Vec<_>>())
        };
        assert_eq!(names("all").unwrap(), ["c", "b", "a"], "level by level");
        assert_eq!(names("shelf").unwrap(), ["a", "b"]);
        assert_eq!(names("empty").unwrap_err().to_string(), "it lists no host");
        assert_eq!(names("fast").unwrap_err().to_string(), "there is no group fast");
    }

    #[test]
    fn errors_name_the_line_or_host() {
        for (key, value, expected) in [
            ("harness_adress", "10.0.0.1", "unknown variable harness_adress; use one of harness_address,"),
            ("HARNESS_PROGRAM", "/bin/harness", "unknown variable HARNESS_PROGRAM; use one of"),
            ("ansible_host", "a", "no node address; set harness_address=A.B.C.D"),
            ("harness_address", "x", "harness_address \"x\" is not an IPv4 address"),
            ("ansible_host", "-oProxyCommand=x", "ansible_host \"-oProxyCommand=x\" is not a valid host"),
            ("ansible_ssh_host", "a b", "ansible_ssh_host \"a b\" is not a valid host name"),
            ("ansible_user", "-x y", "ansible_user \"-x y\" is not a valid user name"),
            ("ansible_host", "{{ ip }}", "ansible_host \"{{ ip }}\" is a template"),
            ("ansible_port", "http", "ansible_port \"http\" is not a port"),
            ("harness_mains_power", "maybe", "is not yes or no"),
            ("harness_power_off", "", "harness_power_off is empty"),
            ("harness_power_off", "plug 'off", "harness_power_off has an unclosed quote"),
        ] {
            let message =
                Host::of("10.0.0.1", &[(key.to_owned(), value.into())].into()).unwrap_err().to_string();
            assert!(message.starts_with("host 10.0.0.1: ") && message.contains(expected), "{message}");
        }
    }
}

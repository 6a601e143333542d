//! Interprets the inventory variables of a host. No I/O.

use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{InventoryError, Variables, error};

/// A host that runs one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Name in the inventory.
    pub name: String,
    /// Name or address for ssh.
    pub destination: String,
    /// Ansible's connection type, if it is not ssh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// User for ssh; `None` uses the ssh configuration.
    pub user: Option<String>,
    /// Port for ssh; `None` uses the ssh configuration.
    pub port: Option<u16>,
    /// Address of the node on this host.
    pub address: Ipv4Addr,
    /// Network interface; `None` uses the interface that has `address`.
    pub interface: Option<String>,
    /// Path of the `harness` binary on the host.
    pub program: String,
    /// Overrides the host's measured CPU speed, in MB hashed with BLAKE3 per second.
    pub cpu_mb_per_s: Option<u64>,
    /// Overrides the measured main memory.
    pub memory_bytes: Option<u64>,
    /// Overrides the bandwidth that the kernel reports.
    pub bandwidth_bits_per_s: Option<u64>,
    /// Overrides whether the host is detected to be on mains power.
    pub mains_power: Option<bool>,
    /// Command and arguments that the controller runs to cut the host's power.
    pub power_off: Option<Vec<String>>,
}

/// Default path of the `harness` binary on a host.
pub const DEFAULT_PROGRAM: &str = "/usr/local/bin/harness";

const PREFIX: &str = "harness_";
/// Connection types that use ssh.
const OVER_SSH: [&str; 4] = ["ssh", "smart", "paramiko", "ansible.builtin.ssh"];
const KEYS: [&str; 8] = [
    "harness_address",
    "harness_interface",
    "harness_program",
    "harness_cpu_mb_per_s",
    "harness_memory_bytes",
    "harness_bandwidth_bits_per_s",
    "harness_mains_power",
    "harness_power_off",
];

impl Host {
    pub(crate) fn of(name: &str, variables: &Variables) -> Result<Self, InventoryError> {
        let problem = |what: String| error(format!("host {name}: {what}"));
        let is_ours = |key: &&String| key.to_ascii_lowercase().starts_with(PREFIX);
        let unknown = variables.keys().filter(is_ours).find(|key| !KEYS.contains(&key.as_str()));
        if let Some(key) = unknown {
            return Err(problem(format!("unknown variable {key}; use one of {}", KEYS.join(", "))));
        }
        let given = |keys: &[&str]| look_up(variables, keys).map_err(problem);
        let text = |key: &str| Ok(given(&[key])?.map(|(_, text)| text));

        let itself = ("its name".to_owned(), name.to_owned());
        let reached = given(&["ansible_ssh_host", "ansible_host"])?.unwrap_or_else(|| itself.clone());
        if let Some((key, value)) = [&itself, &reached].into_iter().find(|(_, value)| !is_host_name(value)) {
            return Err(problem(format!("{key} {value:?} is not a valid host name or address")));
        }
        let (_, destination) = reached;

        let user = given(&["ansible_ssh_user", "ansible_user"])?;
        if let Some((key, user)) = user.as_ref().filter(|(_, user)| !is_user_name(user)) {
            return Err(problem(format!("{key} {user:?} is not a valid user name")));
        }

        let address = match given(&["harness_address"])? {
            None => destination.parse().ok(),
            given => parsed(name, given, "an IPv4 address")?,
        };
        let address =
            address.ok_or_else(|| problem("no node address; set harness_address=A.B.C.D".to_owned()))?;

        let program = text("harness_program")?.unwrap_or_else(|| DEFAULT_PROGRAM.into());
        if program.is_empty() || program.contains('\0') {
            return Err(problem("harness_program is not a valid path".into()));
        }

        let unclosed = || problem("harness_power_off has an unclosed quote".into());
        let power_off =
            text("harness_power_off")?.map(|line| shlex::split(&line).ok_or_else(unclosed)).transpose()?;
        if power_off.as_ref().is_some_and(Vec::is_empty) {
            return Err(problem("harness_power_off is empty; write a command".into()));
        }

        Ok(Self {
            name: name.into(),
            connection: text("ansible_connection")?.filter(|kind| !OVER_SSH.contains(&kind.as_str())),
            user: user.map(|(_, user)| user),
            port: parsed(name, given(&["ansible_ssh_port", "ansible_port"])?, "a port")?,
            address,
            interface: text("harness_interface")?,
            program,
            cpu_mb_per_s: parsed(name, given(&["harness_cpu_mb_per_s"])?, "a number of MB/s")?,
            memory_bytes: parsed(name, given(&["harness_memory_bytes"])?, "a number of bytes")?,
            bandwidth_bits_per_s: parsed(
                name,
                given(&["harness_bandwidth_bits_per_s"])?,
                "a number of bit/s",
            )?,
            mains_power: parsed::<YesNo>(name, given(&["harness_mains_power"])?, "yes or no")?
                .map(|yes| yes.0),
            power_off,
            destination,
        })
    }
}

/// Returns the name and the value of the first of the synonymous Ansible variables `keys` that is set.
fn look_up(variables: &Variables, keys: &[&str]) -> Result<Option<(String, String)>, String> {
    let found =
        keys.iter().find_map(|key| Some((*key, variables.get(*key).filter(|value| !value.is_null())?)));
    let Some((key, value)) = found else { return Ok(None) };

    let text = match value {
        Value::String(text) if text.contains("{{") => {
            return Err(format!(
                "{key} {text:?} is a template, which is not supported; write the literal value"
            ));
        }
        Value::String(text) => text.clone(),
        // Spell booleans as Python does.
        Value::Bool(value) => if *value { "True" } else { "False" }.into(),
        Value::Number(number) => number.to_string(),
        _ => return Err(format!("{key} is not a string")),
    };
    Ok(Some((key.into(), text)))
}

/// A boolean in Ansible's notation.
struct YesNo(bool);

impl FromStr for YesNo {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.to_ascii_lowercase().as_str() {
            "yes" | "true" => Ok(Self(true)),
            "no" | "false" => Ok(Self(false)),
            _ => Err(()),
        }
    }
}

fn parsed<T: FromStr>(
    host: &str,
    given: Option<(String, String)>,
    what: &str,
) -> Result<Option<T>, InventoryError> {
    let parse = |(key, value): (String, String)| {
        value.parse().map_err(|_| error(format!("host {host}: {key} {value:?} is not {what}")))
    };
    given.map(parse).transpose()
}

/// Returns whether `text` is a plain host name or address that is safe to pass to ssh. This rejects text that
/// ssh could interpret as an option, or as `user@host`.
pub(super) fn is_host_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-:".contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(plain)
}

fn is_user_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(plain)
}

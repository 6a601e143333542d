//! Reads an inventory with `ansible-inventory --list`, which takes about a second.
//!
//! Letting Ansible parse the file means that `group_vars/`, `host_vars/` and the user's Ansible configuration
//! apply as usual. Templates in values are not evaluated. Only static files are allowed: dynamic inventory
//! scripts are not run.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;

use super::listing::Listing;
use super::{InventoryError, error};
use crate::exit::print_warning;

const PROGRAM: &str = "ansible-inventory";
const SETTINGS: [(&str, &str); 7] = [
    ("ANSIBLE_INVENTORY_ENABLED", "yaml,ini"),
    ("ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED", "1"),
    ("ANSIBLE_INVENTORY_EXPORT", "0"),
    ("ANSIBLE_DEPRECATION_WARNINGS", "0"),
    ("ANSIBLE_NOCOLOR", "1"),
    ("PYTHONWARNINGS", "ignore"),
    // Ansible refuses to start in a locale without UTF-8.
    ("LC_ALL", "C.UTF-8"),
];
/// Prefixes of Ansible's warnings and errors, across versions.
const WARNING: &str = "[WARNING]: ";
const ERRORS: [&str; 2] = ["ERROR! ", "[ERROR]: "];

/// Returns the listing of an inventory, or `None` if Ansible is not installed. The result is cached per file,
/// because an experiment needs the inventory for every trial.
pub(super) fn list(path: &Path, is_yaml: bool) -> Result<Option<Listing>, InventoryError> {
    static KNOWN: Mutex<BTreeMap<PathBuf, Listing>> = Mutex::new(BTreeMap::new());
    let mut known = KNOWN.lock();
    if let Some(listing) = known.get(path) {
        return Ok(Some(listing.clone()));
    }

    // Pass `--inventory=PATH` as a single argument, so that the path cannot be mistaken for an option.
    let mut inventory = OsString::from("--inventory=");
    inventory.push(path);
    let mut command = Command::new(PROGRAM);
    command.arg("--list").arg(inventory).envs(SETTINGS).stdin(Stdio::null());
    if is_yaml {
        // Ansible knows these extensions only in lower case.
        let extension = path.extension().unwrap_or_default().display();
        command.env("ANSIBLE_INVENTORY_PLUGIN_EXTS", format!(".{extension}"));
    }
    let output = match command.output() {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(cause) => return Err(error(format!("{PROGRAM} cannot be started ({cause})"))),
        Ok(output) => output,
    };

    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(error(format!("{PROGRAM} rejected it: {}", complaint(&stderr, is_yaml))));
    }
    for warning in warnings(&stderr) {
        print_warning(&format!("{PROGRAM} of {}: {warning}", path.display()));
    }

    let listing = parse(&output.stdout)?;
    known.insert(path.to_owned(), listing.clone());
    Ok(Some(listing))
}

pub(super) fn parse(listing: &[u8]) -> Result<Listing, InventoryError> {
    serde_json::from_slice(listing)
        .map_err(|cause| error(format!("cannot parse the output of {PROGRAM} ({cause})")))
}

/// Extracts the warnings from Ansible's standard error, each as a single line.
fn warnings(stderr: &str) -> Vec<String> {
    let words: Vec<&str> = stderr.split_whitespace().collect();
    let line = words.join(" ");
    let until_error = |part: &str| {
        let end = ERRORS.iter().filter_map(|error| part.find(error)).min();
        part[..end.unwrap_or(part.len())].trim().to_owned()
    };
    line.split(WARNING).skip(1).map(until_error).collect()
}

/// Extracts the reason why Ansible rejected an inventory. Ansible tries YAML (unless the file name rules it
/// out), then INI, and prints a warning for each failure.
fn complaint(stderr: &str, is_yaml: bool) -> String {
    let mut failures = warnings(stderr).into_iter().filter_map(|warning| {
        let (_, failure) = warning.split_once("Failed to parse ")?;
        let (_, why) = failure.split_once(" plugin: ")?;
        // Newer versions of Ansible repeat the message, so keep only the first copy.
        Some(why.split(" Failed to parse ").next().unwrap_or(why).to_owned())
    });
    let failure = if is_yaml { failures.next() } else { failures.next_back() };
    failure.unwrap_or_else(|| {
        let words: Vec<&str> = stderr.split_whitespace().collect();
        let line = words.join(" ");
        ERRORS
            .iter()
            .find_map(|error| line.split_once(error).map(|(_, message)| message.to_owned()))
            .unwrap_or(line)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ansible_errors_are_reduced_to_one_line() {
        // `older` is the output of Ansible 2.14, and `newer` that of 2.19.
        let older = "[WARNING]:  * Failed to parse /x/a.ini with ini plugin:\n/x/a.ini:3: Expected key=value host variable \
                     assignment, got: x\nERROR! Completely failed to parse inventory source /x/a.ini\n";
        assert_eq!(
            complaint(older, false),
            "/x/a.ini:3: Expected key=value host variable assignment, got: x"
        );
        let newer = "[WARNING]: Failed to parse inventory with 'yaml' plugin: YAML parsing failed: no.\n\nFailed to parse \
                     inventory with 'yaml' plugin.\n\n<<< caused by >>>\n\nYAML parsing failed: no.\n\n[WARNING]: Failed to parse \
                     inventory with 'ini' plugin: Failed to parse inventory: Invalid host pattern 'all:'\n\nFailed to parse \
                     inventory with 'ini' plugin.\n\n[ERROR]: Completely failed to parse inventory source /x/a.yml\n";
        assert_eq!(complaint(newer, true), "YAML parsing failed: no.");
        assert_eq!(complaint("ERROR! no vault\nsecrets found\n", false), "no vault secrets found");
        assert_eq!(warnings("[WARNING]: Skipping\nx\n[WARNING]: y\n"), ["Skipping x", "y"]);
    }
}

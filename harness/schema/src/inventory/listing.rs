//! Parses the output of `ansible-inventory --list`. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::{InventoryError, Variables, error};

/// The groups, and the effective variables of each host.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Listing {
    #[serde(rename = "_meta")]
    meta: Meta,
    #[serde(flatten)]
    groups: BTreeMap<String, Group>,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct Meta {
    hostvars: BTreeMap<String, Variables>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Group {
    hosts: Vec<String>,
    children: Vec<String>,
}

impl Listing {
    /// Returns the hosts of `group` with their variables: direct members first, then those of its
    /// descendants, breadth first.
    pub(super) fn hosts(&self, group: &str) -> Result<Vec<(&str, Variables)>, InventoryError> {
        // Ansible gives an empty group no entry of its own, so also look for it among the children of other
        // groups.
        let is_child =
            || self.groups.values().any(|parent| parent.children.iter().any(|child| child == group));
        if !self.groups.contains_key(group) && !is_child() {
            return Err(error(format!("there is no group {group}")));
        }
        let variables = |host| self.meta.hostvars.get(host).cloned().unwrap_or_default();
        Ok(self.names(group).into_iter().map(|host| (host, variables(host))).collect())
    }

    fn names(&self, group: &str) -> Vec<&str> {
        let mut names = Vec::new();
        let mut seen = BTreeSet::new();
        let groups = self.within(group).into_iter().filter_map(|name| self.groups.get(name));
        for host in groups.flat_map(|group| &group.hosts) {
            if seen.insert(host) {
                names.push(host.as_str());
            }
        }
        names
    }

    /// Returns `group` and its descendants, each once.
    fn within<'a>(&'a self, group: &'a str) -> Vec<&'a str> {
        let mut found = vec![group];
        let mut seen = BTreeSet::from([group]);
        let mut at = 0;
        while let Some(name) = found.get(at) {
            let children = self.groups.get(*name).into_iter().flat_map(|group| &group.children);
            found.extend(children.map(String::as_str).filter(|child| seen.insert(child)));
            at += 1;
        }
        found
    }
}

//! Finds the nodes to poll, from the results folder of a run in progress or from a list of addresses.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use replication::NodeId;
use runner::record::{Manifest, Outcome};
use schema::exit::Usage;
use schema::files;
use schema::plan::PlacementKind;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Address of the node's metrics endpoint.
    pub at: SocketAddr,
    /// The ID of the node at this address, if the ID is known before the node responds.
    pub node: Option<NodeId>,
    /// Whether this address is reserved for a node that may join later. The table hides such a node until it
    /// first responds.
    pub joins_later: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Targets {
    pub all: Vec<Target>,
    /// Advice to show if no node responds.
    pub hint: Option<String>,
}

impl Targets {
    #[must_use]
    pub fn at(addresses: &[SocketAddr]) -> Self {
        let target = |at: &SocketAddr| Target { at: *at, node: None, joins_later: false };
        Self { all: addresses.iter().map(target).collect(), hint: None }
    }

    /// Returns the nodes of the run in `dir`, or of the newest run below it.
    ///
    /// # Errors
    /// Fails if there is no run in progress, or if the run serves no metrics.
    pub fn of_run(dir: &Path) -> Result<Self, Usage> {
        let refuse = |problem: String, remedy: &str| Usage(format!("{}: {problem}; {remedy}", dir.display()));
        let another = "name the results folder of a run in progress, or addresses with --metrics";
        let folder = if dir.join("manifest.json").exists() {
            dir.to_owned()
        } else {
            newest(dir).ok_or_else(|| refuse("no results folder found".into(), another))?
        };
        let text = files::bytes(&folder.join("manifest.json"))
            .map_err(|error| refuse(format!("manifest.json cannot be read ({error})"), another))?;
        let manifest: Manifest = serde_json::from_slice(&text)
            .map_err(|error| refuse(format!("its manifest is invalid ({error})"), another))?;
        if manifest.outcome != Outcome::Running {
            let folder = folder.file_name().unwrap_or_default().display();
            return Err(refuse(format!("the run {folder} has finished ({})", manifest.message), another));
        }
        Self::of_manifest(&manifest)
            .ok_or_else(|| refuse("its nodes serve no metrics".into(), "start the run with --metrics 9464"))
    }

    fn of_manifest(manifest: &Manifest) -> Option<Self> {
        let plan = &manifest.trial.plan;
        let initial_members = plan.initial_members();
        let target = |(node, at): (NodeId, SocketAddr)| Target {
            at: reachable(at),
            node: Some(node),
            joins_later: !initial_members.contains(&node),
        };
        let all = plan.metrics?.all(plan).into_iter().map(target).collect();
        let hint = (plan.placement == PlacementKind::Netns).then(|| {
            "the nodes are in network namespaces: run this in one of them (nsenter --net --target PID harness watch ...)"
                .to_owned()
        });
        Some(Self { all, hint })
    }
}

/// Replaces a wildcard listen address with loopback.
fn reachable(at: SocketAddr) -> SocketAddr {
    let ip = match at.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, at.port())
}

/// Returns the newest results folder in `dir`. Folder names start with a timestamp.
fn newest(dir: &Path) -> Option<PathBuf> {
    let folders = fs::read_dir(dir).ok()?.filter_map(Result::ok).map(|entry| entry.path());
    folders.filter(|folder| folder.join("manifest.json").exists()).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_reached_on_loopback() {
        let at = |text: &str| reachable(text.parse().unwrap()).to_string();
        assert_eq!(
            (at("0.0.0.0:9"), at("[::]:9"), at("10.0.0.1:9")),
            ("127.0.0.1:9".into(), "[::1]:9".into(), "10.0.0.1:9".into())
        );
    }

    #[test]
    fn a_folder_without_a_run_is_refused_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let refused = |dir: &Path| Targets::of_run(dir).unwrap_err().to_string();
        assert!(refused(dir.path()).contains("no results folder found; name the results folder"));
        let run = dir.path().join("20260101T000000Z-host");
        fs::create_dir(&run).unwrap();
        fs::write(run.join("manifest.json"), "{}").unwrap();
        for dir in [dir.path(), run.as_path()] {
            assert!(refused(dir).contains("its manifest is invalid"), "{}", refused(dir));
        }
    }
}

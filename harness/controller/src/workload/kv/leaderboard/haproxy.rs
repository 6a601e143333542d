//! Configures and runs HAProxy. The configuration template is shared with scripts/haproxy/start.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use node::kv::voters::SERVER_PREFIX;
use replication::NodeId;
use schema::exit::Usage;
use tokio::process::Child;

use crate::place::process::child_command;

const PROGRAM: &str = "haproxy";
const TEMPLATE: &str = include_str!("../../../../../../scripts/haproxy/haproxy.cfg");

/// An HAProxy process, which is killed on drop.
#[derive(Debug)]
pub(super) struct Haproxy(Child);

impl Haproxy {
    /// Starts HAProxy in front of `nodes`, in the namespace `network` if given. Writes its configuration and
    /// log to `dir`.
    pub(super) fn start(
        dir: &Path,
        at: SocketAddr,
        nodes: &BTreeMap<NodeId, SocketAddr>,
        network: Option<OwnedFd>,
    ) -> anyhow::Result<Self> {
        let file = dir.join("haproxy.cfg");
        fs::write(&file, configuration(at, nodes))
            .with_context(|| format!("cannot write {}", file.display()))?;
        let arguments = ["-db".into(), "-f".into(), file.display().to_string()];
        let mut command = child_command(Path::new(PROGRAM), &arguments, &dir.join("haproxy.log"), network)?;
        let child = command.spawn().with_context(|| format!("cannot start {PROGRAM}"))?;
        Ok(Self(child))
    }

    /// Waits until HAProxy exits, which is always a failure, and returns the reason.
    pub(super) async fn ended(&mut self) -> String {
        match self.0.wait().await {
            Ok(status) => format!("the load balancer exited ({status}); see haproxy.log"),
            Err(error) => format!("the load balancer is gone ({error})"),
        }
    }
}

/// Returns the HAProxy version, or `None` if it is not installed.
#[must_use]
pub fn version() -> Option<String> {
    let output = Command::new(PROGRAM).arg("-v").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().next()?.split_whitespace().nth(2)?.to_owned();
    Some(format!("{PROGRAM} {version}"))
}

/// Checks that HAProxy is installed.
///
/// # Errors
/// If it is not on the PATH.
pub fn check() -> Result<(), Usage> {
    let remedy = "install it (Debian: apt-get install haproxy), or use --balancer none";
    let missing =
        || Usage::option("--balancer", PROGRAM, "there is no program of this name on the PATH", remedy);
    version().map(drop).ok_or_else(missing)
}

fn configuration(at: SocketAddr, nodes: &BTreeMap<NodeId, SocketAddr>) -> String {
    let mut text = TEMPLATE.replace("\"${BOARD_BIND}\"", &at.to_string());
    for (node, address) in nodes {
        // Writing to a string does not fail.
        let _ = writeln!(text, "    server {SERVER_PREFIX}{node} {address}");
    }
    text
}

#[cfg(test)]
mod tests {
    use node::kv::voters::node_of;

    use super::*;

    #[test]
    fn the_template_is_filled_in() {
        let nodes = [(1, "127.0.0.1:8080"), (2, "127.0.0.2:8080")];
        let nodes = nodes.map(|(node, address)| (NodeId(node), address.parse().unwrap())).into();
        let text = configuration("127.0.0.254:8000".parse().unwrap(), &nodes);
        assert!(text.contains("    bind 127.0.0.254:8000\n") && !text.contains("BOARD_BIND}\""), "{text}");
        assert!(
            text.ends_with("    server node-1 127.0.0.1:8080\n    server node-2 127.0.0.2:8080\n"),
            "{text}"
        );
        assert_eq!((node_of("node-7"), node_of("other")), (Some(7), None));
    }
}

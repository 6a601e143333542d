//! Runs etcd instead of the harness's own nodes, under the same load and checks, for comparison. Each node
//! process execs an etcd member that listens at the node's address (TCP, without TLS) and keeps its data in
//! the store folder. The process stays the same, so the code that starts, kills, stops, measures and cleans
//! up nodes also works for members, locally and remotely.
//!
//! ```text
//!   message     the protobuf messages of the etcd API
//!   client      an etcd client
//!   watch       polls members and translates their state into node events
//!   this file   replaces a node process with etcd
//! ```

mod client;
pub mod message;
mod watch;

use std::env::consts::ARCH;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::Context as _;
use replication::NodeId;
use schema::plan::Plan;
use schema::plan::kv::Peer;
use workloads::keyvalue::history::Log;
use workloads::keyvalue::load::Load;

use self::client::Members;
pub use self::watch::Observation;
use super::load::{Clients, StoreClients};
use super::thread::ClientThread;
use crate::control::Start;
use crate::control::node_end::Outbox;

/// Starts clients of the etcd `members`, as [`Clients::of_nodes`] does for the harness's own nodes.
///
/// # Errors
/// If their thread cannot be started.
pub fn start_clients(
    load: Load,
    members: Vec<(NodeId, SocketAddr)>,
    log: Log,
    network: Option<OwnedFd>,
) -> anyhow::Result<Clients> {
    Clients::start(StoreClients::new(load, Members(members), log), network)
}

/// Starts to poll `members` from the namespace `network`. Without `faults`, polling ends once all have answered.
///
/// # Errors
/// If the thread cannot be started.
pub fn start_polling(
    members: Vec<(NodeId, SocketAddr)>,
    faults: bool,
    network: Option<OwnedFd>,
) -> anyhow::Result<ClientThread<Observation>> {
    ClientThread::start(1, network, move |events| watch::watch(members, faults, events))
}

/// Replaces this process with the etcd member for the node in `start`. Must be called on the main thread. An
/// exec from another thread would lose the parent-death signal, so etcd could outlive the controller.
///
/// # Errors
/// If etcd cannot be started. On success this function does not return.
pub(crate) async fn exec_etcd(start: &Start, outbox: &Outbox) -> anyhow::Result<()> {
    let arguments = arguments(&start.plan, start.node);
    let arguments =
        arguments.with_context(|| format!("the plan lacks node {} or a data folder", start.node))?;
    // Send all queued messages now, because the exec ends the task that writes them.
    outbox.flush().await;
    let mut command = Command::new(Peer::Etcd.name());
    // etcd before 3.5 (as in Debian 12) starts on ARM only if ETCD_UNSUPPORTED_ARCH is set to Go's name for
    // the architecture.
    let board = match ARCH {
        "aarch64" => Some("arm64"),
        "arm" => Some("arm"),
        _ => None,
    };
    command.args(arguments).envs(board.map(|name| ("ETCD_UNSUPPORTED_ARCH", name)));
    Err::<(), _>(command.exec()).context("cannot start etcd")
}

/// Returns the etcd arguments for `node`, or `None` if the plan has no such node or no data folder.
fn arguments(plan: &Plan, node: NodeId) -> Option<Vec<String>> {
    let url = |at: SocketAddrV4| format!("http://{at}");
    let (client, peer) = (url(plan.learning_address(node)?), url(plan.replication_address(node)?));
    let named = |node: NodeId| Some(format!("node-{node}={}", url(plan.replication_address(node)?)));
    let cluster: Vec<String> = plan.nodes().into_iter().filter_map(named).collect();
    let metrics = plan.metrics.and_then(|at| at.of(plan, node));
    let metrics = metrics.map(|at| ("listen-metrics-urls", format!("http://{at}")));
    let options = [
        ("name", format!("node-{node}")),
        ("data-dir", plan.disk.as_ref()?.folder(node).display().to_string()),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer.clone()),
        ("initial-advertise-peer-urls", peer),
        ("initial-cluster", cluster.join(",")),
        ("initial-cluster-state", "new".into()),
        ("logger", "zap".into()),
        ("log-level", "warn".into()),
    ];
    let options = options.into_iter().chain(metrics);
    Some(options.map(|(name, value)| format!("--{name}={value}")).collect())
}

#[cfg(test)]
mod tests {
    use schema::plan::DiskStore;

    use super::*;

    #[test]
    fn members_know_each_other_and_have_separate_data_folders() {
        let disk = Some(DiskStore { dir: "/stores".into(), cluster: String::new() });
        let plan = Plan { metrics: "9464".parse().ok(), disk, ..schema::example::plan(3) };
        for node in plan.nodes() {
            let words = arguments(&plan, node).unwrap();
            let cluster = words.iter().find(|word| word.starts_with("--initial-cluster=")).unwrap();
            assert_eq!(cluster.matches("=http://").count(), 3, "{cluster}");
            assert!(words.contains(&format!("--data-dir=/stores/node-{node}")), "{words:?}");
            let metrics = format!("--listen-metrics-urls=http://127.9.9.{}:9464", 10 + node.0);
            assert!(words.contains(&metrics), "{words:?}");
        }
        assert_eq!(arguments(&plan, NodeId(4)), None);
        assert_eq!(arguments(&schema::example::plan(3), NodeId(1)), None, "there is no data folder");
    }
}

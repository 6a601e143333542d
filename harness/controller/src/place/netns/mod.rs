//! Nodes as child processes, each in a network namespace of its own.
//!
//! The namespaces are anonymous, so they and their interfaces disappear when the controller and the nodes
//! exit, for whatever reason. Concurrent runs can use the same addresses.
//!
//! Captures run in this process, with one thread in each node's namespace, so they start before the node and
//! outlive it.

pub mod network;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::mpsc;

use anyhow::Context as _;
pub use network::CLIENTS_HOST;
use network::{NODE_INTERFACE, Network};
use node::capture::{Capture, Settings};
use node::control::Captured;
pub use node::namespace::Namespace;
use replication::NodeId;
use schema::plan::CaptureMode;
use schema::plan::Plan;

use super::process::Processes;
use super::{Pipes, Placement};

/// Capacity of the queue of packet counts. Each node's capture adds one entry per second, so with 244 nodes
/// the queue holds about a minute. When it is full, the captures block.
const WAITING_INTERVALS: usize = 16_384;

/// A placement that runs each node as a child process in its own network namespace, connected by a virtual
/// link.
#[derive(Debug)]
pub struct Namespaces {
    // Drop order matters: nodes and captures must stop before their network is released.
    processes: Processes,
    captures: Vec<Capture>,
    captured: mpsc::Receiver<(NodeId, Captured)>,
    network: Network,
}

impl Namespaces {
    /// Creates the virtual network that `plan` describes. `processes` is used later to start the nodes in it.
    ///
    /// # Errors
    /// If the network cannot be created, or if captures are required and cannot start.
    pub fn build(plan: &Plan, processes: Processes) -> anyhow::Result<Self> {
        let clients = plan.workload.settings().learning_plane().clients;
        let network = Network::build(&plan.members, &plan.link, plan.seed(), clients);
        let network = network.context("cannot create the nodes' network")?;
        let (tell, captured) = mpsc::sync_channel(WAITING_INTERVALS);
        let captures = match plan.capture {
            CaptureMode::Off => Vec::new(),
            CaptureMode::Auto | CaptureMode::Required => match capture(plan, &network, &tell) {
                Err(error) if plan.capture == CaptureMode::Auto => {
                    tracing::warn!("cannot capture: {error:#}");
                    Vec::new()
                }
                captures => captures.context("cannot capture packets (--capture required)")?,
            },
        };
        Ok(Self { processes, captures, captured, network })
    }
}

/// Starts a capture on every node's interface.
fn capture(
    plan: &Plan,
    network: &Network,
    tell: &mpsc::SyncSender<(NodeId, Captured)>,
) -> anyhow::Result<Vec<Capture>> {
    let settings = Settings::everything(NODE_INTERFACE, &[plan.learning_port, plan.replication_port]);
    let begin = |node: NodeId| {
        let namespace = network.namespace(node).with_context(|| format!("node {node} has no namespace"))?;
        let tell = tell.clone();
        let tell = move |interval| {
            // Sending fails only after the run is over, so the error is ignored.
            let captured = Captured { interface: NODE_INTERFACE.into(), loopback: false, interval };
            let _ = tell.send((node, captured));
        };
        // The capture thread inherits the namespace of the thread that starts it.
        let capture = namespace.run(|| Capture::start(&settings, tell).map_err(io::Error::other))?;
        anyhow::Ok(capture)
    };
    plan.nodes().into_iter().map(begin).collect()
}

impl Placement for Namespaces {
    fn start(&mut self, node: NodeId, log: &Path) -> anyhow::Result<Pipes> {
        let namespace = self.network.namespace(node);
        let namespace = namespace.with_context(|| format!("node {node} has no namespace"))?;
        self.processes.start_in(node, log, Some(namespace))
    }

    fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.processes.kill(node)
    }

    fn stop(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.processes.stop(node)
    }

    fn resume(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.processes.resume(node)
    }

    fn cut(&self, node: NodeId, others: &[NodeId]) -> anyhow::Result<()> {
        self.network.cut(node, others)
    }

    fn ended(&mut self, node: NodeId) -> Option<String> {
        self.processes.ended(node)
    }

    fn kill_all(&mut self) {
        self.processes.kill_all();
    }

    fn clients_network(&self) -> io::Result<Option<OwnedFd>> {
        self.network.clients().map(Namespace::handle).transpose()
    }

    fn captured(&mut self) -> Vec<(NodeId, Captured)> {
        self.captured.try_iter().collect()
    }

    fn end_captures(&mut self) {
        self.captures.iter().for_each(Capture::stop);
        self.captures.drain(..).for_each(Capture::finish);
    }
}

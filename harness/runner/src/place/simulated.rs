//! Nodes as tasks of this process, in virtual time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use replication::NodeId;
use schema::plan::{DiskStore, Plan};
use tokio::io::{BufReader, DuplexStream, duplex};
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::{Pipes, Placement};
use crate::node::simulated::Simulation;

/// A function that runs a node until it exits, given the node's input and output control streams.
pub(crate) type Serve =
    fn(BufReader<DuplexStream>, DuplexStream) -> LocalBoxFuture<'static, anyhow::Result<()>>;

/// Buffer size of a control stream, the same as a pipe's.
const PIPE_BYTES: usize = 64 * 1024;
/// Timeout for reading a node's last messages, in virtual time.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct NodeHandle {
    /// Kills the node. `None` if it was already killed.
    kill: Option<oneshot::Sender<()>>,
    ended: Rc<RefCell<Option<String>>>,
}

/// The nodes of a simulation.
#[derive(Debug)]
pub(crate) struct Tasks {
    simulation: Simulation,
    serve: Serve,
    handles: BTreeMap<NodeId, NodeHandle>,
}

impl Tasks {
    /// Creates the simulation without starting any node.
    pub(crate) fn new(plan: &Plan, serve: Serve) -> anyhow::Result<Self> {
        Ok(Self { simulation: Simulation::begin(plan)?, serve, handles: BTreeMap::new() })
    }
}

impl Placement for Tasks {
    fn start(&mut self, node: NodeId, log: &Path) -> anyhow::Result<Pipes> {
        let (stdin, orders) = duplex(PIPE_BYTES);
        let (said, told) = duplex(PIPE_BYTES);
        let (mut heard, stdout) = duplex(PIPE_BYTES);
        let (kill, killed) = oneshot::channel();
        let ended = Rc::new(RefCell::new(None));
        let (how, simulation, log) = (ended.clone(), self.simulation.clone(), log.to_owned());
        let serving = (self.serve)(BufReader::new(orders), said);
        spawn_local(async move {
            // Relay the output through this task, so that nothing from a killed node reaches the controller.
            let mut told = told;
            let mut passing = std::pin::pin!(tokio::io::copy(&mut told, &mut heard));
            let mut serving = std::pin::pin!(serving);
            let living = async {
                let outcome = tokio::select! {
                    biased;
                    outcome = &mut serving => outcome,
                    // The controller has closed its end of the stream. Let the node run until it exits.
                    _ = &mut passing => return serving.await,
                };
                let _ = timeout(DRAIN_TIMEOUT, passing).await;
                outcome
            };
            let outcome = tokio::select! {
                biased;
                _ = killed => return,
                outcome = living => outcome,
            };
            simulation.crash(node);
            let code = u8::from(outcome.is_err());
            if let Err(error) = outcome {
                // Write the error where a process's stderr would go.
                let _ = fs::write(log, format!("{error:#}\n"));
            }
            *how.borrow_mut() = Some(format!("exit code {code}"));
        });
        self.handles.insert(node, NodeHandle { kill: Some(kill), ended });
        Ok(Pipes { stdin: Box::new(stdin), stdout: Box::new(stdout) })
    }

    fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        let Some(handle) = self.handles.get_mut(&node) else { return Ok(()) };
        if let Some(kill) = handle.kill.take().filter(|_| handle.ended.borrow().is_none()) {
            self.simulation.crash(node);
            *handle.ended.borrow_mut() = Some("killed".into());
            let _ = kill.send(());
        }
        Ok(())
    }

    fn wipe(&mut self, node: NodeId, _disk: &DiskStore) -> anyhow::Result<()> {
        self.simulation.disk(node).wipe();
        Ok(())
    }

    fn stop(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.simulation.pause(node);
        Ok(())
    }

    fn resume(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.simulation.resume(node);
        Ok(())
    }

    fn ended(&mut self, node: NodeId) -> Option<String> {
        self.handles.get(&node)?.ended.borrow().clone()
    }

    fn kill_all(&mut self) {
        let nodes: Vec<NodeId> = self.handles.keys().copied().collect();
        for node in nodes {
            // Killing a simulated node never fails.
            let _ = self.kill(node);
        }
    }
}

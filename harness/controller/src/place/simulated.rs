//! Nodes as tasks of this process, in virtual time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use node::client::Clients;
use node::control::Status;
use node::simulation::Simulation;
use node::workload::serve_over;
use replication::NodeId;
use schema::plan::{DiskStore, Plan};
use tokio::io::duplex;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::{Pipes, Placement};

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
    handles: BTreeMap<NodeId, NodeHandle>,
}

impl Tasks {
    /// Creates the simulation without starting any node.
    pub(crate) fn new(plan: &Plan, clients: Option<Clients>) -> anyhow::Result<Self> {
        Ok(Self { simulation: Simulation::begin(plan, clients)?, handles: BTreeMap::new() })
    }
}

impl Placement for Tasks {
    fn start(&mut self, node: NodeId, log: &Path) -> anyhow::Result<Pipes> {
        let (stdin, orders) = duplex(PIPE_BYTES);
        let (node_output, relayed) = duplex(PIPE_BYTES);
        let (mut relay_output, stdout) = duplex(PIPE_BYTES);

        let (kill, killed) = oneshot::channel();
        let ended = Rc::new(RefCell::new(None));
        let how = ended.clone();
        let simulation = self.simulation.clone();
        let log = log.to_owned();
        let serving = serve_over(Box::new(orders), Box::new(node_output));
        spawn_local(async move {
            // Relay the output through this task, so that nothing from a killed node reaches the controller.
            let mut relayed = relayed;
            let mut passing = std::pin::pin!(tokio::io::copy(&mut relayed, &mut relay_output));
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

    fn update_traffic(&self, node: NodeId, status: &mut Status) {
        self.simulation.update_traffic(node, status);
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use node::simulation::block_on;
    use schema::example;
    use schema::plan::PlacementKind;
    use tokio::time::Instant;
    use tracing::subscriber::Interest;
    use tracing::{Event, Metadata, Subscriber, span};
    use workloads::federated::EngineKind;

    use crate::progress::Progress;
    use crate::record::Outcome;
    use crate::run::Setup;

    /// A `tracing` subscriber that causes a panic inside openraft. It panics once, when one of the leader's
    /// heartbeat tasks first logs after the given time.
    struct Saboteur(Instant, AtomicBool);

    impl Subscriber for Saboteur {
        fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
            Interest::sometimes()
        }
        fn enabled(&self, metadata: &Metadata) -> bool {
            let due = metadata.target() == "openraft::core::heartbeat::worker" && Instant::now() >= self.0;
            assert!(!due || self.1.swap(true, Ordering::Relaxed), "a harmless panic");
            false
        }
        fn new_span(&self, _: &span::Attributes) -> span::Id {
            span::Id::from_u64(1)
        }
        fn record(&self, _: &span::Id, _: &span::Record) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn event(&self, _: &Event) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    #[test]
    fn a_panic_in_a_library_ends_one_node_and_the_run_has_an_outcome() {
        let out = tempfile::tempdir().unwrap();
        let mut trial = example::trial(example::plan(5));
        trial.out = out.path().into();
        trial.plan.placement = PlacementKind::Simulated;
        let job = example::job(&mut trial.plan);
        job.engine = EngineKind::None;
        job.fit_time = "1s".parse().unwrap();
        job.rounds = 5;
        job.min_fit_clients = 1;
        let (_stop, stops) = tokio::sync::mpsc::channel(1);
        let running = async {
            let saboteur = Saboteur(Instant::now() + Duration::from_secs(2), AtomicBool::new(false));
            let _installed = tracing::subscriber::set_default(saboteur);
            crate::workload::run(Setup::new(trial, String::new()), None, Progress::silent(), stops).await
        };
        let summary = block_on(1, running).unwrap();
        let run = summary.run();
        assert_eq!(run.outcome, Outcome::Completed, "{}", run.message);
        let log = std::fs::read_to_string(run.results.join("nodes/1.log")).unwrap();
        assert_eq!(log, "a task of openraft panicked: a harmless panic\n");
    }
}

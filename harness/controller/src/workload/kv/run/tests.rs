//! Tests the controller against in-process fake nodes that speak the real control protocol over in-memory
//! pipes.

use std::path::Path;
use std::sync::{Arc, Mutex};

use node::control::Start;
use node::control::node_end::{self, Command, Outbox};
use schema::plan::{Durability, Trial, WorkloadPlan};
use tokio::io::{AsyncWriteExt as _, BufReader, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep;
use workloads::keyvalue::history::{Ended, Kind, Operation, Stage};

use super::*;
use crate::place::{Pipes, Placement};
use crate::progress::Progress;
use crate::record::Outcome;
use crate::run::{Setup, Stop, Timeouts, carry_out};

/// Delay until the controller sees the end of a killed node's output.
const LATE: Duration = Duration::from_millis(300);

const PIPE_BYTES: usize = 64 * 1024;

/// Nodes that do nothing until they are told to finish.
#[derive(Debug, Clone, Default)]
struct Idle {
    running: BTreeMap<NodeId, AbortHandle>,
    /// The exit reasons of the nodes that were not killed.
    ends: Arc<Mutex<Vec<String>>>,
}

impl Placement for Idle {
    fn start(&mut self, node: NodeId, _log: &Path) -> anyhow::Result<Pipes> {
        let (near, far) = duplex(PIPE_BYTES);
        let (process, pipe) = duplex(PIPE_BYTES);
        let (stdout, stdin) = split(near);
        let (node_output, relayed) = split(far);
        let (says, hears) = split(pipe);
        tokio::spawn(carry(node_output, hears, Duration::ZERO));
        tokio::spawn(carry(says, relayed, LATE));
        let ends = self.ends.clone();
        let serving = tokio::spawn(async move {
            let (read, write) = split(process);
            let body = |_: Start, outbox: Outbox, mut commands: mpsc::Receiver<Command>| async move {
                outbox.event(NodeEvent::Node(Lifecycle::JobBegun { counted: Box::default() }));
                let end = loop {
                    match commands.recv().await {
                        Some(Command::Finish) => break "finished",
                        None => break "its controller is gone",
                        Some(_) => {}
                    }
                };
                ends.lock().unwrap().push(end.to_owned());
                Ok(())
            };
            let _ = node_end::serve(BufReader::new(read), write, body).await;
        });
        self.running.insert(node, serving.abort_handle());
        Ok(Pipes { stdin: Box::new(stdin), stdout: Box::new(stdout) })
    }

    fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.running.get(&node).into_iter().for_each(AbortHandle::abort);
        Ok(())
    }

    fn stop(&mut self, _: NodeId) -> anyhow::Result<()> {
        Ok(())
    }

    fn resume(&mut self, _: NodeId) -> anyhow::Result<()> {
        Ok(())
    }

    fn ended(&mut self, node: NodeId) -> Option<String> {
        self.running.get(&node)?.is_finished().then(|| "ended".into())
    }

    fn kill_all(&mut self) {
        self.running.values().for_each(AbortHandle::abort);
    }
}

/// Copies `from` to `to`, and delays the end of the stream by `late`.
async fn carry(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>, late: Duration) {
    let _ = tokio::io::copy(&mut from, &mut to).await;
    sleep(late).await;
    let _ = to.shutdown().await;
}

/// Prepares a run that serves until it is interrupted after `time`.
fn serving(dir: &Path, nodes: Idle, faults: &[&str], time: Duration) -> (Controller, Service) {
    let mut plan = schema::example::plan(3);
    let kv = schema::example::service();
    plan.workload = WorkloadPlan::Service(kv.clone());
    let timeout = Duration::from_secs(10);
    let setup = Setup {
        resumed_from: None,
        rounds_before: 0,
        dataset: None,
        clients: None,
        trial: Trial {
            plan,
            durability: Durability::Disk { dir: None },
            faults: faults.iter().map(|fault| fault.parse().unwrap()).collect(),
            changes: Vec::new(),
            inventory: None,
            out: dir.into(),
        },
        command: "harness run".into(),
        issue: schema::identity::issue,
        timeouts: Timeouts {
            start: timeout,
            stall: timeout,
            settle: timeout,
            survey: timeout,
            finish: timeout,
        },
    };
    let (stop, stops) = mpsc::channel(1);
    tokio::spawn(async move {
        sleep(time).await;
        let _ = stop.send(Stop::Interrupt).await;
    });
    let run = Controller::prepare(setup, Box::new(nodes), Progress::silent(), stops).unwrap();
    let service = Service::new(&run, kv, None).unwrap();
    (run, service)
}

#[test]
fn the_late_exit_of_a_killed_node_is_not_attributed_to_its_restart() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = Idle::default();
    let ends = nodes.ends.clone();
    let faults = [200, 1000, 1800].map(|ms| format!("restart@node:2,time:{ms}ms,after:50ms"));
    let faults = faults.each_ref().map(String::as_str);
    let running = async {
        let (run, service) = serving(dir.path(), nodes, &faults, Duration::from_secs(3));
        Box::pin(carry_out(run, service)).await
    };
    let summary = node::simulation::block_on(1, running).unwrap().run;
    assert_eq!((summary.outcome, summary.message.as_str()), (Outcome::Interrupted, "ended by SIGINT"));
    assert_eq!((summary.faults_injected, summary.unexpected_deaths), (3, 0));
    let nodes = std::fs::read_to_string(summary.results.join("nodes.csv")).unwrap();
    assert_eq!(nodes.lines().filter(|row| row.starts_with("2,")).count(), 4, "{nodes}");
    assert_eq!(*ends.lock().unwrap(), ["finished"; 3]);
}

#[tokio::test(start_paused = true)]
async fn operations_are_summarized_even_if_results_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let (run, service) = serving(dir.path(), Idle::default(), &[], Duration::from_secs(1));
    service.observations.history.log.add(Operation {
        stage: Stage::Load,
        client: 0,
        key: 0,
        kind: Kind::Set,
        value: Some(1),
        intended_ns: 1,
        start_ns: 1,
        end_ns: 2,
        ended: Ended::Ok,
        node: 1,
        attempts: 1,
    });
    // A folder at this path makes the write fail.
    std::fs::create_dir(run.recorder.dir().join("clients.csv")).unwrap();
    let summary = Box::pin(carry_out(run, service)).await.unwrap();
    assert_eq!((summary.run.outcome, summary.operations), (Outcome::Failed, 1));
    assert!(summary.run.message.contains("cannot write clients.csv"), "{}", summary.run.message);
}

//! Runs `examples/three_nodes.rs` as three processes, and kills the one that writes checkpoints.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use replication::NodeId;

// Cargo builds examples only if no test target is selected, so the test binary includes the example and
// starts copies of itself.
#[expect(dead_code, reason = "the example's `main` is not called")]
#[path = "../../examples/three_nodes.rs"]
mod three_nodes;

/// The environment variable that makes a copy of this test run the given node.
const NODE_VARIABLE: &str = "THREE_NODES_NODE";

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn another_process_resumes_from_the_last_checkpoint() {
    if let Ok(node) = std::env::var(NODE_VARIABLE) {
        let node = three_nodes::run(NodeId(node.parse().unwrap()));
        return tokio::runtime::Runtime::new().unwrap().block_on(node).unwrap();
    }
    let (lines, output) = mpsc::channel();
    let start = |node: usize| {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "example::another_process_resumes_from_the_last_checkpoint", "--nocapture"])
            .env(NODE_VARIABLE, node.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines().map(Result::unwrap);
        let lines = lines.clone();
        thread::spawn(move || {
            // Skips the output of the test runner.
            let from_node = output.filter(|line| line.contains(&format!("node {node} ")));
            from_node.for_each(|line| lines.send((node, line)).unwrap_or_default())
        });
        Process(process)
    };
    let mut processes: Vec<Process> = [1, 2, 3].map(start).into();
    let next = || output.recv_timeout(Duration::from_secs(30)).unwrap();
    let (first, _) = next();
    let (_, second) = next();
    assert!(second.contains("wrote round 2 "), "{second}");
    processes[first - 1].0.kill().unwrap();
    // Skip output that the first process printed before it was killed.
    let (successor, line) = loop {
        let (node, line) = next();
        if node != first {
            break (node, line);
        }
    };
    assert!(
        successor != first && (line.contains("wrote round 3 ") || line.contains("wrote round 4 ")),
        "{line}"
    );
}

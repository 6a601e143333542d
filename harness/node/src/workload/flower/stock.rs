//! Runs stock (unmodified) Flower as a baseline for comparison. Flower's server (the SuperLink) runs on the
//! node with the lowest id, and its client (a SuperNode) runs on every node. These processes exit with their
//! node, even if the node is killed.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use checkpoint_store::flower::App;
use replication::NodeId;
use schema::plan::Plan;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

use crate::process::dependent_command;

/// The port on which a SuperNode serves its child processes.
const SUPERNODE_PORT: u16 = 9094;
/// How often a SuperNode polls for tasks, in seconds. Flower's default is 1. The shorter interval speeds up
/// its rounds, so the comparison errs in Flower's favour.
const SUPERNODE_POLL_S: &str = "0.5";
const CONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the loopback address at which `node` serves `port`. Nodes that share a machine have different
/// addresses.
pub(super) fn loopback(plan: &Plan, node: NodeId, port: u16) -> SocketAddr {
    let ip = plan.members.iter().find(|member| member.node == node).map(|member| member.ip);
    SocketAddr::from((ip.filter(Ipv4Addr::is_loopback).unwrap_or(Ipv4Addr::LOCALHOST), port))
}

/// Runs this node's Flower processes until one fails. The kernel kills them if the thread that started them
/// exits. The ServerApp reports its rounds to the store at `http`.
pub(super) async fn run(
    plan: &Plan,
    node: NodeId,
    app: &App,
    run_config: &[String],
    http: SocketAddr,
) -> anyhow::Result<()> {
    let server = plan.members.iter().min_by_key(|member| member.node).context("no members")?;

    // The SuperLink listens on the learning plane's port, so that packet captures count Flower's traffic as
    // learning traffic.
    let superlink = SocketAddr::from((server.ip, plan.learning_port));
    let listening = async || {
        while TcpStream::connect(superlink).await.is_err() {
            sleep(CONNECT_INTERVAL).await;
        }
    };
    let supernode = async {
        let place = plan.members.iter().position(|member| member.node == node).unwrap_or(0);
        let mut command =
            flower_command(app, http, "from flwr.supernode.cli import flower_supernode; flower_supernode()")?;
        command.args(["--insecure", "--superlink", &superlink.to_string()]);
        command.args(["--host", &http.ip().to_string(), "--port", &SUPERNODE_PORT.to_string()]);
        command.args([
            "--node-config",
            &format!("partition-id={place} num-partitions={}", plan.initial_members),
        ]);
        command.env("FLWR_SUPEREXEC_TASK_POLL_INTERVAL", SUPERNODE_POLL_S);
        listening().await;
        keep("the SuperNode", command).await
    };
    if server.node != node {
        return supernode.await;
    }

    let mut serve = flower_command(
        app,
        http,
        "from flwr.superlink.cli.flower_superlink import flower_superlink; flower_superlink()",
    )?;
    serve.args(["--insecure", "--host", &server.ip.to_string(), "--port", &superlink.port().to_string()]);
    let submit = async {
        let config = format!("[superlink.here]\naddress = \"{superlink}\"\ninsecure = true\n");
        std::fs::write(app.environment.state_dir.join("config.toml"), config)?;
        let mut command = flower_command(app, http, "from flwr.cli.app import app; app()")?;
        command.arg("run").arg(&app.dir).arg("here");
        // Require all nodes. FedAvg decides how many nodes to sample before it waits for them to connect, so
        // the first round would otherwise train on only two.
        command.arg(format!("--run-config=min-nodes={}", plan.initial_members));
        command.args(run_config.iter().map(|change| format!("--run-config={change}")));
        listening().await;
        ensure!(command.status().await?.success(), "`flwr run` failed; its output is in this node's log");
        Ok(())
    };
    tokio::try_join!(keep("the SuperLink", serve), submit, supernode).map(drop)
}

/// Returns a command that runs the Python `script` in the environment of `app`. `http` is the address of the job service.
fn flower_command(app: &App, http: SocketAddr, script: &str) -> anyhow::Result<Command> {
    // Put the folder of the Python interpreter first on the PATH, because Flower looks up its own executables
    // there.
    let folder = app.environment.python.parent().filter(|folder| !folder.as_os_str().is_empty());
    let others = std::env::var_os("PATH").unwrap_or_default();
    let path: OsString = std::env::join_paths(
        folder.map(Path::to_path_buf).into_iter().chain(std::env::split_paths(&others)),
    )?;

    let mut command = dependent_command(&app.environment.python, None);
    command
        .args(["-c", script])
        .env("PATH", &path)
        .env("FLWR_HOME", &app.environment.state_dir)
        .env("CHECKPOINT_STORE_URL", format!("http://{http}"))
        .env("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION", "1")
        .env("FLWR_DISABLE_UPDATE_CHECK", "1")
        .env("FLWR_TELEMETRY_ENABLED", "0")
        .stdin(Stdio::null())
        // Redirect the output to stderr, because a node's stdout is reserved for the control protocol.
        .stdout(std::io::stderr());
    Ok(command)
}

async fn keep(name: &str, mut command: Command) -> anyhow::Result<()> {
    let status = command.status().await.with_context(|| format!("cannot start {name}"))?;
    bail!("{name} exited ({status}); its output is in this node's log")
}

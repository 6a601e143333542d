//! `harness node`: runs one node. The controller talks to it over stdin and stdout; it logs to stderr.

use std::io;
use std::time::Duration;

use anyhow::Context as _;
use node::workload;
use rustix::process::{Signal, set_parent_process_death_signal};
use schema::exit::Exit;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Number of tokio worker threads, which handle the node's I/O. Training runs on separate threads, so that it
/// never delays a heartbeat.
const IO_THREADS: usize = 2;
/// Time allowed for background work to stop at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Log filter used if `RUST_LOG` is not set.
const DEFAULT_LOG: &str =
    "info,openraft=warn,openraft::raft::raft_inner=off,quinn=warn,arc_malachitebft=warn";

pub(super) fn log_to_stderr() {
    let filter = std::env::var("RUST_LOG").ok().and_then(|levels| levels.parse::<Targets>().ok());
    let filter = filter.unwrap_or_else(|| DEFAULT_LOG.parse().expect("the default filter is valid"));
    let format = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(io::stderr);
    tracing_subscriber::registry().with(filter).with(format).init();
}

pub(super) fn run() -> anyhow::Result<Exit> {
    log_to_stderr();
    // Ask the kernel to kill this node when its parent exits. The request must be repeated here, because exec
    // clears it if the executable has file capabilities. If the parent has already exited, the node still
    // stops, because its standard input is closed.
    set_parent_process_death_signal(Some(Signal::KILL)).context("cannot set the parent-death signal")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(IO_THREADS)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(workload::serve_controller());
    // Shut down with a timeout, because the thread that reads stdin may be blocked forever.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome.map(|()| Exit::Success)
}

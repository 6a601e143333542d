//! `harness node`: a node as a process. Its controller speaks to it over stdin and stdout; the log goes to stderr.

use std::io;
use std::time::Duration;

use anyhow::Context as _;
use runner::workload;
use rustix::process::{Signal, set_parent_process_death_signal};
use schema::exit::Exit;
use tracing_subscriber::EnvFilter;

/// Threads for IO. Training has its own: they must never take the turn of a heartbeat.
const IO_THREADS: usize = 2;
/// How long background work may take to stop at the end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// What is logged where `RUST_LOG` does not say otherwise.
pub(super) const DEFAULT_LOG: &str =
    "info,openraft=warn,openraft::raft::raft_inner=off,quinn=warn,arc_malachitebft=warn";

pub(super) fn run() -> anyhow::Result<Exit> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_LOG));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(io::stderr).init();
    // Whoever starts a node asks for this before exec, where the kernel forgets it if the program's file has capabilities. Where
    // the parent is gone already, so is the other end of standard input.
    set_parent_process_death_signal(Some(Signal::KILL)).context("cannot end with the parent")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(IO_THREADS)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(workload::serve_controller());
    // The thread that reads stdin may be in the middle of a read that never ends.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome.map(|()| Exit::Success)
}

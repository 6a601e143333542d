//! `harness agent`: the process that the controller starts on each remote host to launch that host's node. It
//! talks to the controller over stdin and stdout (see [`agent::run`]) and logs to stderr.

use std::io;

use anyhow::Context as _;
use runner::agent;
use schema::exit::Exit;
use tracing_subscriber::EnvFilter;

use super::node::DEFAULT_LOG;
use super::run::block_on;

pub(super) fn run() -> anyhow::Result<Exit> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_LOG));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(io::stderr).init();
    let program = std::env::current_exe().context("cannot find the path of this executable")?;
    // The node is killed when the thread that spawned it exits, so spawn it from the main thread.
    block_on(async {
        let code = agent::run(&program, tokio::io::stdin()).await?;
        // Exit immediately: I/O threads may be blocked forever.
        std::process::exit(i32::from(code));
    })
}

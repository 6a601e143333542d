//! `harness agent`: the process that the controller starts on each remote host to launch that host's node. It
//! talks to the controller over stdin and stdout (see [`agent::run`]) and logs to stderr.

use anyhow::Context as _;
use node::agent;
use schema::exit::Exit;

use super::node::log_to_stderr;
use crate::signals::block_on;

pub(super) fn run() -> anyhow::Result<Exit> {
    log_to_stderr();
    let program = std::env::current_exe().context("cannot find the path of this executable")?;
    // The node is killed when the thread that spawned it exits, so spawn it from the main thread.
    block_on(async {
        let code = agent::run(&program, tokio::io::stdin()).await?;
        // Exit immediately: I/O threads may be blocked forever.
        std::process::exit(i32::from(code));
    })
}

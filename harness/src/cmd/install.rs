//! `harness install`: installs the real systems whose adapters are built in.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::path::{self, PathBuf};

use anyhow::Context as _;
use schema::exit::Exit;

const DAEMON: &str = "checkpoint-store";

/// Replaces this process by the installer, so that it gets the user's signals.
pub(super) fn run(systems: &[String]) -> anyhow::Result<Exit> {
    let named: Vec<&str> = systems.iter().map(String::as_str).collect();
    let names = if named.is_empty() { external::BUILT_IN } else { &named };

    let error = external::installer(names, find_daemon().as_deref()).exec();
    Err(error).context("cannot start bash")
}

/// Looks next to this program first, because the daemon there has the same version.
fn find_daemon() -> Option<PathBuf> {
    let sibling = env::current_exe().ok().map(|program| program.with_file_name(DAEMON));
    let search_path = env::var_os("PATH").unwrap_or_default();
    let others = env::split_paths(&search_path).map(|dir| dir.join(DAEMON));
    let found = sibling.into_iter().chain(others).find(|file| file.is_file())?;
    path::absolute(found).ok()
}

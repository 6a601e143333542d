//! Starts processes that do not outlive their parent.

use std::os::fd::OwnedFd;
use std::path::Path;

use common::child::tie_to_parent;
use rustix::process::Signal;
use tokio::process::Command;

use crate::namespace::enter;

/// Builds a command whose process dies with this thread and runs in `namespace`, if given.
#[must_use]
pub fn dependent_command(program: &Path, namespace: Option<OwnedFd>) -> Command {
    let mut command = Command::new(program);
    command.kill_on_drop(true);
    // Use a separate process group, so that Ctrl-C reaches only the controller, which then shuts the nodes
    // down.
    command.process_group(0);
    tie_to_parent(command.as_std_mut(), Signal::KILL);

    if let Some(namespace) = namespace {
        // SAFETY: between fork and exec only async-signal-safe calls are allowed. setns is a plain system call.
        unsafe { command.pre_exec(move || enter(&namespace)) };
    }
    command
}

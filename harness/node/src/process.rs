//! Starts processes that do not outlive their parent.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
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
    let controller = getpid();

    // SAFETY: between fork and exec only async-signal-safe calls are allowed. prctl, setns and getppid are
    // plain system calls, and making an error from a number does not allocate.
    unsafe {
        command.pre_exec(move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            namespace.as_ref().map_or(Ok(()), enter)?;
            // If the parent died before the parent-death signal was set up, the signal will never come, so
            // check that the parent is still alive.
            if getppid() == Some(controller) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
        });
    }
    command
}

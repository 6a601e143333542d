//! Ties a child process to its parent.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};

/// Makes the kernel send `signal` to the process of `command` when the *thread* that spawns it ends, even if this
/// program is killed.
pub fn tie_to_parent(command: &mut Command, signal: Signal) {
    let parent = getpid();
    let tie = move || {
        set_parent_process_death_signal(Some(signal))?;
        // If the parent died before that call, the signal will never come.
        if getppid() == Some(parent) { Ok(()) } else { Err(Errno::SRCH.into()) }
    };

    // SAFETY: between fork and exec only async-signal-safe calls are allowed. prctl and getppid are plain system
    // calls, and making an error from a number does not allocate.
    unsafe { command.pre_exec(tie) };
}

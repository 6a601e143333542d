//! The `harness` command: turns options into a plan, runs it, and reports the results.
//!
//! ```text
//!   harness      cli: options to a plan    cmd: one file per subcommand    experiment: many runs from a file
//!                preflight    trust: what recorded results may name
//!   report       recorded files to rankings, pages and figures
//!   controller   starts and places the nodes, injects faults, records the results
//!   node         nodes, packet capture, load generators, the simulator
//!   schema       plans, rows, quantities
//!   stats        medians and intervals    files: bounded reads, atomic writes
//! ```
//!
//! Each layer is a crate that depends only on those below it; `report` and `controller` are independent of each
//! other. See docs/ARCHITECTURE.md for the full picture.

pub mod cli;
mod cmd;
pub mod experiment;
pub mod kv;
pub mod preflight;
mod signals;
mod trust;

use std::process::ExitCode;

#[cfg(feature = "flower")]
use clap::Parser as _;
pub use common::use_allocator;
// Registers the backends.
use protocols as _;
use schema::exit;

/// Runs the `harness` command with the arguments of this process. Another crate can call this to build the
/// same program with further protocols, because nodes and trials are started from the current executable.
///
/// Call it on the main thread, before any other thread is started. Invoke [`use_allocator!`] in the same
/// program, or its measurements are not comparable with those of `harness`.
pub fn main() -> ExitCode {
    support::supervisor::silence_supervised_panics();
    // The trainers of a Flower run are daemons, which the controller starts from this executable.
    #[cfg(feature = "flower")]
    if std::env::args_os().next().is_some_and(|name| name == controller::workload::flower::DAEMON_NAME) {
        configure_allocator_for_node();
        return checkpoint_store::cli::Cli::parse().run();
    }
    schema::shell::adopt_program_name();
    let cli = cli::Cli::from_environment();
    if matches!(cli.command, cli::Command::Node) {
        configure_allocator_for_node();
    }
    let outcome = cmd::run(cli);
    if let Err(error) = &outcome {
        exit::print_error(error);
    }
    exit::code_of(&outcome).into()
}

fn configure_allocator_for_node() {
    #[cfg(target_pointer_width = "64")]
    // SAFETY: `main` calls this before any thread is started.
    unsafe {
        common::allocator::configure_for_node();
    }
}

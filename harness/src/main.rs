//! The `harness` command.

use std::process::ExitCode;

use clap::Parser as _;
use harness::{cli::Cli, cmd};
use schema::exit;

#[cfg(target_pointer_width = "64")]
#[global_allocator]
static ALLOCATOR: common::allocator::Allocator = common::allocator::Allocator;

/// Sets up the allocator before `main` runs, because Rust's runtime may allocate memory before then.
#[cfg(target_pointer_width = "64")]
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = common::allocator::before_main;

fn main() -> ExitCode {
    replication::supervisor::silence_supervised_panics();
    let cli = Cli::parse();
    #[cfg(target_pointer_width = "64")]
    if matches!(cli.command, harness::cli::Command::Node) {
        // SAFETY: no thread has been started yet.
        unsafe { common::allocator::configure_for_node() };
    }
    let outcome = cmd::run(cli);
    if let Err(error) = &outcome {
        exit::print_error(error);
    }
    exit::code_of(&outcome).into()
}

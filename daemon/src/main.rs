//! The `checkpoint-store` command.

use std::process::ExitCode;

use checkpoint_store::cli::Cli;
use clap::Parser as _;

#[cfg(target_pointer_width = "64")]
#[global_allocator]
static ALLOCATOR: common::allocator::Allocator = common::allocator::Allocator;

/// Configures the allocator from `.init_array`, because Rust's runtime may allocate before `main` starts.
#[cfg(target_pointer_width = "64")]
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = common::allocator::before_main;

fn main() -> ExitCode {
    replication::supervisor::silence_supervised_panics();
    #[cfg(target_pointer_width = "64")]
    // SAFETY: no thread has been started yet.
    unsafe {
        common::allocator::configure_for_node();
    }
    Cli::parse().run()
}

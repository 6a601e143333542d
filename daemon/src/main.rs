//! The `checkpoint-store` command.

use std::process::ExitCode;

use checkpoint_store::cli::Cli;

common::use_allocator!();

fn main() -> ExitCode {
    support::supervisor::silence_supervised_panics();
    #[cfg(target_pointer_width = "64")]
    // SAFETY: no thread has been started yet.
    unsafe {
        common::allocator::configure_for_node();
    }
    Cli::from_arguments().run()
}

//! The `harness` program, with the backend `chain`.

use chain as _;

harness::use_allocator!();

fn main() -> std::process::ExitCode {
    harness::main()
}

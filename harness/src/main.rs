//! The `harness` command.

harness::use_allocator!();

fn main() -> std::process::ExitCode {
    harness::main()
}

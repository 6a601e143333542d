//! One fuzz target per decoder. Each takes arbitrary bytes, asserts the invariants that must hold for any
//! input, and returns whether the input was accepted.
//!
//! ```text
//!   planes    frames and messages between nodes
//!   lines     messages between controller, nodes and hosts; HTTP requests
//!   stores    node storage and datasets
//!   texts     user input: inventories, experiments, options
//!   packets   captured packets
//!   results   results folders
//! ```
//!
//! `fuzz_targets/` passes the targets to libFuzzer. `tests/suite/fuzz/` in the workspace runs them on the seeds in
//! `corpus/` and on mutations of those seeds.

use std::path::PathBuf;

use tempfile::TempDir;

mod lines;
mod packets;
mod planes;
mod results;
mod stores;
mod texts;

/// A fuzz target. Returns whether the input was accepted.
pub type Target = fn(&[u8]) -> bool;

/// All targets by name. The name is also that of the target's folder in `corpus/`.
pub const TARGETS: [(&str, Target); 18] = [
    ("frame", planes::frame),
    ("replication_plane", planes::replication),
    ("learning_plane", planes::learning),
    ("keyvalue", planes::keyvalue),
    ("storage", stores::storage),
    ("cifar", stores::cifar),
    ("layout", replication::fuzz::layout),
    ("rest", lines::rest),
    ("control", lines::control),
    ("flower", lines::flower),
    ("manifest", results::manifest),
    ("results", results::report),
    ("tables", results::tables),
    ("cluster_file", texts::cluster_file),
    ("experiment", texts::experiment),
    ("link", texts::link),
    ("words", texts::words),
    ("packet", packets::packet),
];

/// Runs a target by its name.
///
/// # Panics
/// If there is no such target, or a check fails.
pub fn run(name: &str, bytes: &[u8]) -> bool {
    let target = TARGETS.iter().find(|(known, _)| *known == name);
    let (_, target) = target.unwrap_or_else(|| panic!("there is no target {name}"));
    target(bytes)
}

/// Returns a thread-local scratch folder, for decoders that read from disk.
fn scratch(name: &str) -> PathBuf {
    thread_local! {
        static FOLDER: TempDir = tempfile::tempdir().expect("a folder for files");
    }
    let folder = FOLDER.with(|folder| folder.path().join(name));
    std::fs::create_dir_all(&folder).expect("a folder for files");
    folder
}

/// Runs `future` on a new runtime in virtual time.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(future)
}

/// Splits off the first byte of the input (the selector), which a target uses to choose what to decode from
/// the remaining bytes.
fn selected(bytes: &[u8]) -> Option<(u8, &[u8])> {
    bytes.split_first().map(|(first, rest)| (*first, rest))
}

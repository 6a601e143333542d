//! End-to-end tests of the built binary.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod backends;
mod boards;
mod browser;
mod capture;
mod cli;
mod compare;
mod data;
mod docs;
mod durability;
mod elections;
mod experiment;
mod external;
mod fairness;
mod faults;
mod federated;
mod foreign;
mod fuzz;
mod guarantees;
mod inputs;
mod inventories;
mod keyvalue;
mod leaderboard;
mod learning;
mod levels;
mod links;
mod members;
mod mutants;
mod netns;
mod networks;
mod overlap;
mod packets;
mod policy;
mod protocol_version;
mod replicas;
mod reports;
mod schedule;
mod signals;
mod simulation;
mod soak;
mod structure;
mod testbed;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;

/// Returns a loopback /24 for one run, so that tests can run in parallel. It is unique within this process
/// and rarely collides with other processes.
fn network() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    let run = NEXT.fetch_add(1, Ordering::Relaxed);
    let process = std::process::id();
    format!("127.{}.{}.0", 100 + (u32::from(run) + 16 * (process >> 8)) % 150, process & 0xff)
}

/// Returns the path of `program`, and fails the test if it is not installed. A test that calls this is marked
/// `#[ignore = "needs ..."]`.
fn require(program: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    let found = std::env::split_paths(&path).map(|folder| folder.join(program)).find(|file| file.exists());
    found.unwrap_or_else(|| panic!("this test needs {program}, which is not on the PATH"))
}

/// Reads the rows of a CSV file as maps from column to value.
fn rows(file: &Path) -> Vec<BTreeMap<String, String>> {
    let text = files::table(file).unwrap();
    csv::Reader::from_reader(text.as_slice()).deserialize().map(Result::unwrap).collect()
}

/// Runs `check` for all `cases` concurrently, because their runs mostly wait.
fn side_by_side<T: Send>(cases: impl IntoIterator<Item = T>, check: impl Fn(T) + Sync) {
    thread::scope(|threads| {
        for case in cases {
            threads.spawn(|| check(case));
        }
    });
}

/// Returns whether a run with `options` trains, and so takes the options of its data.
fn trains(options: &[&str]) -> bool {
    !options.windows(2).any(|pair| pair == ["--engine", "none"])
}

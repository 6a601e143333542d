//! End-to-end tests of the `checkpoint-store` executable. Each simulated host is a folder on this machine
//! with its own processes.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod backup;
mod cluster;
mod damage;
mod failures;
mod folders;
mod formats;
mod hosts;
mod isolation;
mod keys;
mod local;
mod moves;
mod remedies;
mod run;
mod runbook;
mod saves;
mod status;
mod stops;
mod supervisor;
mod syncs;
mod terminal;
mod trainer;
mod users;

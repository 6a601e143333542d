//! The built `checkpoint-store`, as operators and trainers use it. Every host is a folder with processes of its own.

#![allow(clippy::unwrap_used, reason = "tests")]

mod cluster;
mod hosts;
mod run;
mod runbook;
mod trainer;

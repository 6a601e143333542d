//! Runs the trials of an experiment, and records them in one results folder.
//!
//! ```text
//!   schedule   a definition -> validated cells, and the order of their trials
//!   conditions gives the stores of a point the same timers, durability and so on
//!   executor   runs each trial as a `harness run` child process, and returns its row
//!   recorder   keeps the folder's tables and manifest up to date
//!   merge      combines the folders of several machines
//! ```
//!
//! The trials, their seeds and their order depend only on the definition, so an interrupted experiment can
//! resume where it stopped.

mod conditions;
pub(crate) mod executor;
mod journal;
pub mod manifest;
pub(crate) mod merge;
pub(crate) mod options;
mod progress;
pub(crate) mod recorder;
pub(crate) mod schedule;
pub(crate) mod shipped;
pub mod tables;

//! Data types and file formats shared by the runner, the reports and the command line.
//!
//! ```text
//!   plan, fault, link, inventory   the description of a run
//!   rows, results                  the tables and summaries of a results folder
//!   stats                          medians, confidence intervals and histograms
//!   units, shell, files, exit      parsing and formatting, file access, usage errors and exit codes
//! ```
//!
//! This crate does not start nodes or execute runs.

#[cfg(any(test, feature = "example"))]
pub mod example;
pub mod exit;
pub mod fault;
pub mod files;
pub mod inventory;
pub mod link;
pub mod plan;
pub mod resources;
pub mod results;
pub mod rows;
pub mod shell;
pub mod stats;
pub mod units;

// Registers the backends.
#[cfg(test)]
use protocols as _;

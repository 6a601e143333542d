//! What runs, reports and the command line share: what people and programs write down, and how it is read.
//!
//! ```text
//!   plan, fault, link, inventory   what a run is, as data
//!   rows, results                  the tables and summaries of a results folder
//!   stats                          medians, intervals and histograms of samples
//!   units, shell, files, exit      quantities and commands in words; files; errors that name the option and the remedy
//! ```
//!
//! It starts nothing and knows no run.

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

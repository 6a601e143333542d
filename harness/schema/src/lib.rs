//! Data types and file formats shared by the controller, the reports and the command line.
//!
//! ```text
//!   plan, fault, link, inventory   the description of a run
//!   experiment                     the description of many runs, and their table
//!   control, identity              the controller's commands to a node, and the node's credentials
//!   rows, table, results           the tables and summaries of a results folder
//!   units, shell, exit             the notation of quantities and commands, usage errors and exit codes
//! ```
//!
//! This crate does not start nodes or execute runs. Release builds do not optimise it, so code whose speed
//! affects measurements belongs in `node`.

pub mod control;
#[cfg(any(test, feature = "example"))]
pub mod example;
pub mod exit;
pub mod experiment;
pub mod fault;
pub mod identity;
mod input;
pub mod inventory;
pub mod link;
pub mod plan;
pub mod resources;
pub mod results;
pub mod rows;
pub mod shell;
pub mod table;
pub mod units;

// Registers the backends.
#[cfg(test)]
use protocols as _;

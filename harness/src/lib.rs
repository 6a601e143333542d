//! The `harness` command: turns options into a plan, runs it, and reports the results.
//!
//! ```text
//!   harness      cli: options to a plan    cmd: one file per subcommand    experiment: many runs from a file
//!                map: stores side by side    watch    preflight
//!   report       recorded files to pages, figures and comparisons
//!   runner       the controller, the nodes, and their placement
//!   schema       plans, rows, quantities, statistics
//! ```
//!
//! Each layer is a crate that depends only on those below it; `report` and `runner` are independent of each
//! other. See docs/ARCHITECTURE.md for the full picture.

mod campaign;
pub mod cli;
pub mod cmd;
pub mod experiment;
pub mod map;
pub mod preflight;
mod signals;
pub mod watch;

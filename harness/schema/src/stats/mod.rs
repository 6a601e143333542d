//! Deterministic statistics of integer samples: medians, confidence intervals and significance tests.
//!
//! Only `histogram` does I/O; it writes files for other tools.

pub mod availability;
mod bootstrap;
pub mod difference;
pub mod histogram;

pub use bootstrap::{Estimate, Ratio, estimate, median, quantile, ratio};

//! Deterministic statistics: medians, means and their confidence intervals.

pub mod availability;
mod bootstrap;
mod interval;

pub use bootstrap::{Estimate, Ratio, estimate, median, quantile, ratio};
pub use interval::Interval;

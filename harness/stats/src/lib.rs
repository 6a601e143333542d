//! Deterministic statistics: medians, means and their confidence intervals.

mod bootstrap;
mod interval;

pub use bootstrap::{Estimate, Ratio, estimate, median, quantile, ratio};
pub use interval::Interval;

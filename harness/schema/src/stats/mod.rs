//! Deterministic statistics of integer samples: medians and confidence intervals.

pub mod availability;
mod bootstrap;

pub use bootstrap::{Estimate, Ratio, estimate, median, quantile, ratio};

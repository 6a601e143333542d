//! Deterministic statistics of integer samples: medians, confidence intervals and significance tests.

pub mod availability;
mod bootstrap;
pub mod difference;

pub use bootstrap::{Estimate, Ratio, estimate, median, quantile, ratio};

//! Tests for any store, and an in-process store for the tests of applications.

#[cfg(feature = "conformance")]
pub mod cluster;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "conformance")]
pub mod faults;
pub mod memory;
#[cfg(feature = "conformance")]
pub mod replacement;

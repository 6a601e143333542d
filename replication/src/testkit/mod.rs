//! Tests for any store, and an in-process store for the tests of applications.

#[cfg(all(feature = "conformance", tokio_unstable))]
pub mod cluster;
#[cfg(all(feature = "conformance", tokio_unstable))]
pub mod conformance;
#[cfg(all(feature = "conformance", tokio_unstable))]
pub mod faults;
pub mod memory;
#[cfg(all(feature = "conformance", tokio_unstable))]
pub mod replacement;

#[cfg(all(feature = "conformance", not(tokio_unstable)))]
compile_error!(
    "the `conformance` feature needs tokio's seeded scheduler: set RUSTFLAGS='--cfg tokio_unstable', \
     or add to .cargo/config.toml: [build] rustflags = [\"--cfg\", \"tokio_unstable\"]"
);

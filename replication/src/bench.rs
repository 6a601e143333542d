//! Exposes internals to this project's benchmarks. Not part of the public API.

pub use crate::gossip::bench::Neighbourhood;
pub use crate::raft::bench::Proposal;

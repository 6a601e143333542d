//! The network layer: authenticated requests between nodes, their encoding and their timeouts.

pub mod liveness;
pub mod timers;
pub mod transport;
pub mod wire;

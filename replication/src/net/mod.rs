//! The network layer: authenticated requests between nodes, their encoding and their timeouts.

mod handshake_slots;
pub mod liveness;
pub mod timers;
pub mod transport;
pub mod wire;

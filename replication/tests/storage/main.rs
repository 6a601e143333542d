//! Tests that stored data survives restarts and power losses, and that damaged files are detected.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod chunks;
mod damage;
mod flushes;
mod fsync;
mod full;
mod group;
mod nodes;
mod power;
mod recover;
mod restart;
mod simulated;
mod slow;
mod solo;

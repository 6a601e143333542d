//! Tests that stored data survives restarts and power losses, and that damaged files are detected.

#![allow(clippy::unwrap_used, reason = "a failed test is what unwrap is for; helpers are not seen as tests")]

mod chunks;
mod damage;
mod disk;
mod full;
mod group;
mod nodes;
mod power;
mod recover;
mod restart;
mod simulated;
mod slow;

//! Tests of several backends beyond the conformance suite. They run their nodes in one process, mostly in virtual
//! time. The tests of a single protocol are in its crate.
#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod autopilot;
mod bootstrap;
mod delivery;
mod example;
mod holders;
mod joining;
mod outages;
mod settings;

//! Backend-specific tests beyond the conformance suite. They run several nodes in one process, mostly in
//! virtual time.
#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod autopilot;
mod bootstrap;
mod chitchat;
mod delivery;
mod detectors;
mod example;
mod gossip;
mod holders;
mod joining;
mod ledger;
mod members;
mod outages;
mod raft;
mod settings;
mod subset;

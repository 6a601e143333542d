//! Backend-specific tests beyond the conformance suite. They run several nodes in one process, mostly in
//! virtual time.
#![allow(clippy::unwrap_used, reason = "a failed test is what unwrap is for; helpers are not seen as tests")]

mod backup;
mod detectors;
mod example;
mod gossip;
mod joining;
mod ledger;
mod members;
mod raft;
mod subset;
mod swarm;

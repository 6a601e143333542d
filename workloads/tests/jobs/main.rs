//! Runs whole federated jobs in one process, with real stores and the real protocol, on the simulated network
//! in virtual time. Training is faked: it takes seconds of virtual time and adds a constant to every
//! parameter. The module `levels` tests the five levels of self-recovery defined by Dautov and Husom (2024,
//! Table 1), with nodes that restart from their disks.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod forgeries;
mod holders;
mod job;
mod levels;
mod members;
mod overlap;
mod policies;
mod rounds;
mod swarm;
mod traffic;

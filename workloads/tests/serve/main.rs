//! The job interface of `harness serve`, with its default options, on simulated networks and disks. No controller
//! helps these hosts: they are only ever started, with the same arguments.

#![allow(clippy::unwrap_used, reason = "tests")]

mod chunks;
mod cluster;
mod disks;
mod links;
mod schedules;
mod writes;

//! The job interface of `checkpoint-store serve`, with its default options, on simulated networks and disks. No controller
//! helps these hosts: they are only ever started, with the same arguments.

#![allow(clippy::unwrap_used, reason = "tests")]

mod chunks;
mod cluster;
mod disks;
mod http;
mod jobs;
mod leases;
mod links;
mod schedules;
mod writes;

//! Tests the job interface of `checkpoint-store serve`, with its default options, on simulated networks and
//! disks. Unlike in benchmark runs, no controller coordinates the hosts: a test only starts or restarts them,
//! always with the same arguments.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod chunks;
mod cluster;
mod copies;
mod damage;
mod disks;
mod fencing;
mod health;
mod history;
mod holders;
mod http;
mod jobs;
mod lagging;
mod leases;
mod links;
mod saves;
mod schedules;
mod situations;
mod stops;
mod takeover;
mod wear;
mod writes;

// Registers the backends.
use protocols as _;

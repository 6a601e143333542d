//! Runs an external system, such as etcd, as the checkpoint store of a benchmark run.
//!
//! A [`System`] is a folder with an adapter, a program that speaks the JSON-lines protocol of docs/ADD-A-SYSTEM.md.
//! On each node, a [`Host`] runs the adapter and the system's servers. The backend [`External`] turns the system's
//! lease into the aggregator's epoch, and its `put` and `latest` into the store's writes and reads.

mod backend;
mod host;
mod polling;
mod system;

pub use backend::External;
pub use host::{Host, HostError, Lease, Peer, Setup, Tuning};
pub use system::{BUILT_IN, Declared, PREFIX, Share, System, SystemError, Tolerance, installer};

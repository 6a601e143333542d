//! Where nodes run. A placement starts a node, provides its two control streams, terminates it and cleans up.
//!
//! A placement does not interpret the messages on the control streams.

pub mod hosts;
pub mod netns;
pub mod process;
pub(crate) mod simulated;

use std::fmt;
use std::fs;
use std::future::{self, Future};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;

use anyhow::Context as _;
use node::board::Board;
pub use node::control::controller_end::Pipes;
use node::control::{Captured, Status};
use node::spool::Spool;
use replication::NodeId;
use schema::plan::DiskStore;
use serde::{Deserialize, Serialize};

use crate::host::info::HostInfo;

/// The state of a node's host before and after the run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    pub node: NodeId,
    pub name: String,
    pub address: Option<Ipv4Addr>,
    pub before: HostInfo,
    /// The last hardware status that the host reported, if any.
    pub after: Option<Board>,
    /// Whether the host's CPU was throttled during the run, or a Raspberry Pi did not say.
    pub throttled: bool,
}

/// A future that cuts the power of a host.
pub type PowerCut = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// Starts and controls nodes. Dropping a placement kills all its nodes and waits for them to exit.
pub trait Placement: fmt::Debug {
    /// Starts `node`, whose standard error is appended to `log`.
    ///
    /// # Errors
    /// If it cannot be started.
    fn start(&mut self, node: NodeId, log: &Path) -> anyhow::Result<Pipes>;

    /// Names the spool for the files that nodes send. Only nodes on other hosts do that.
    fn receive_into(&mut self, _spool: Spool) {}

    /// Brings the traffic in the last `status` of `node` up to date, if that is possible without asking the node.
    fn update_traffic(&self, _node: NodeId, _status: &mut Status) {}

    /// Kills `node` immediately. Succeeds if the node is already gone.
    ///
    /// # Errors
    /// If it could not be killed.
    fn kill(&mut self, node: NodeId) -> anyhow::Result<()>;

    /// Deletes the store of `node`, whose process has ended. By default the store is a file on this host.
    ///
    /// # Errors
    /// If the store exists and cannot be deleted.
    fn wipe(&mut self, node: NodeId, disk: &DiskStore) -> anyhow::Result<()> {
        let remove =
            |path: &Path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        let database = disk.file(node);
        // Only external systems have no cluster name. Beside our stores, a folder of that name is the user's.
        let paths = if disk.cluster.is_empty() {
            vec![disk.folder(node)]
        } else {
            vec![storage::Storage::chunk_file(&database), database]
        };
        paths.iter().try_for_each(|path| match remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot delete {}", path.display())),
        })
    }

    /// Suspends `node` without notifying it, until [`resume`](Placement::resume). Succeeds if the node is
    /// already gone.
    ///
    /// # Errors
    /// If it could not be stopped.
    fn stop(&mut self, node: NodeId) -> anyhow::Result<()>;

    /// Resumes a suspended `node`. Succeeds if the node is already gone.
    ///
    /// # Errors
    /// If it could not be resumed.
    fn resume(&mut self, node: NodeId) -> anyhow::Result<()>;

    /// Drops all traffic from `node` to `others` from now on, and restores its other links. Used for members
    /// of an external system such as etcd, which cannot drop their own traffic on command.
    ///
    /// # Errors
    /// If the placement does not support this.
    fn cut(&self, node: NodeId, _others: &[NodeId]) -> anyhow::Result<()> {
        anyhow::bail!("node {node} has no network of its own")
    }

    /// Returns a future that cuts the power of the host of `node` within a bounded time. Several such futures
    /// may run concurrently. Call [`without_power`](Placement::without_power) after the future succeeds.
    ///
    /// # Errors
    /// If its power cannot be cut.
    fn power_off(&mut self, node: NodeId) -> anyhow::Result<PowerCut> {
        anyhow::bail!("this placement cannot cut the power of node {node}")
    }

    /// Records that the host of `node` has lost power.
    fn without_power(&mut self, _node: NodeId) {}

    /// Returns how `node` exited, if it has. Does not wait.
    fn ended(&mut self, node: NodeId) -> Option<String>;

    /// Kills every node that is left, and waits until they are gone.
    fn kill_all(&mut self);

    /// Like [`kill_all`](Placement::kill_all), but also waits for remote nodes to exit. The wait for
    /// unreachable hosts is bounded.
    fn end_all(&mut self) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        self.kill_all();
        Box::pin(future::ready(()))
    }

    /// Returns whether nodes share the controller's CLOCK_MONOTONIC_RAW.
    fn shares_clock(&self) -> bool {
        true
    }

    /// Returns the remote hosts that nodes run on.
    fn hosts(&self) -> Vec<HostRecord> {
        Vec::new()
    }

    /// Returns the packet counts since the last call, for placements that capture the nodes' packets
    /// themselves. Does not wait.
    fn captured(&mut self) -> Vec<(NodeId, Captured)> {
        Vec::new()
    }

    /// Returns the network namespace for clients of the nodes, or `None` for the namespace of this process.
    ///
    /// # Errors
    /// If the process has no descriptor left.
    fn clients_network(&self) -> io::Result<Option<OwnedFd>> {
        Ok(None)
    }

    /// Stops the placement's captures. [`captured`](Placement::captured) returns their remaining counts.
    fn end_captures(&mut self) {}
}

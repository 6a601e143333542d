//! The static properties of a backend. Callers query these instead of matching on its name.

use support::duration::NS_PER_MS;

use crate::config::Delivery;
use crate::config::payload::Payload;

/// The static properties of a backend: its name, options, defaults and capabilities.
///
/// See [`backends`](crate::backend::backends) for the list, and [`Rules`](crate::backend::Rules) for properties that
/// depend on the settings.
#[derive(Debug)]
pub struct Description {
    /// The name used on command lines and in results.
    pub name: &'static str,
    /// A short summary for help texts.
    pub about: &'static str,
    /// The backend-specific options.
    pub flags: &'static [Flag],
    /// The position in lists and figures. Backends with the same position are sorted by name.
    pub position: u8,
    /// The default payload mode for workloads that write small values, such as the key-value store. Workloads
    /// that write checkpoints default to [`Payload::Digest`] instead. A backend whose default is `Digest` does not
    /// support `Inline`.
    pub payload: Payload,
    /// The default heartbeat interval per second of the shortest election timeout, in nanoseconds. Unless a backend
    /// says otherwise, it is a tenth, as in etcd.
    pub heartbeat_ns: u64,
    /// Whether a new aggregator is elected when the current one fails.
    pub elects: bool,
    /// Where the backend can keep its state.
    pub medium: StorageMedium,
    /// Whether the backend orders all writes in one replicated log. If so, reads can be linearizable, and a
    /// node's copy of the log can lag behind the leader's.
    pub has_log: bool,
    /// Whether the backend selects nodes by their [resources](crate::config::resources::Resources).
    pub ranks_nodes: bool,
    /// Whether the backend supports the [`Autopilot`](super::Autopilot): it reports
    /// [`Status::voters`](crate::Status::voters), and handles
    /// [`Request::Demote`](crate::protocol::members::Request::Demote), `Promote` and `Swap`.
    pub demotes_voters: bool,
    /// Whether a spare node takes the place of a demoted voter.
    pub replaces_voters: bool,
    /// Whether nodes can join and leave.
    pub changes_members: bool,
    /// Whether a store can be reopened with a different set of nodes.
    pub removes_members: bool,
    /// Whether the backend tolerates Byzantine nodes: `f` of `3f + 1`.
    pub is_byzantine_tolerant: bool,
    /// Whether the backend stores signatures, in which case the nodes' signing keys must never change.
    pub stores_signatures: bool,
    /// Whether the store forwards a worker's writes to the leader. If not, the worker proposes them itself.
    pub forwards_writes: bool,
    /// The default delivery.
    pub delivery: Delivery,
    /// Whether other processes do the replication, over their own connections. Such a backend cannot be simulated.
    pub is_external: bool,
    /// Whether this is the baseline of a simulation, which learns of faults from the simulator.
    pub is_ideal: bool,
}

impl Description {
    /// The [`heartbeat_ns`](Self::heartbeat_ns) of a protocol that needs only two heartbeats per timeout. The transport
    /// resends a lost packet within a round trip, so more of them would add traffic but no evidence.
    pub const SPARSE_HEARTBEAT_NS: u64 = 400 * NS_PER_MS;

    /// Describes a protocol with failover and fixed members, no log and no options. Override other properties
    /// with struct update syntax.
    #[must_use]
    pub const fn new(name: &'static str, about: &'static str) -> Self {
        Self {
            name,
            about,
            flags: &[],
            position: u8::MAX,
            payload: Payload::Digest,
            heartbeat_ns: 100 * NS_PER_MS,
            elects: true,
            medium: StorageMedium::Either,
            has_log: false,
            ranks_nodes: false,
            demotes_voters: false,
            replaces_voters: false,
            changes_members: false,
            removes_members: false,
            is_byzantine_tolerant: false,
            stores_signatures: false,
            forwards_writes: true,
            delivery: Delivery::Relay,
            is_external: false,
            is_ideal: false,
        }
    }
}

/// Where a backend keeps its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageMedium {
    /// In memory only.
    Memory,
    /// On disk only; the backend requires storage.
    Disk,
    /// In memory or on disk, as configured.
    Either,
}

/// The help text for one field of a backend's [`Options`](crate::backend::Options).
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// The field's name with dashes, as on the command line.
    pub name: &'static str,
    /// The placeholder for the value, for example `DURATION`.
    pub value: &'static str,
    /// What the option does, including its default.
    pub about: &'static str,
}

impl Flag {
    /// `--write-quorum`, which several backends share.
    pub const WRITE_QUORUM: Self = Self {
        name: "write-quorum",
        value: "N",
        about: "Nodes that must acknowledge a checkpoint, including the writer; also for chitchat, which alone \
                allows a minority [default: a majority].",
    };
}

//! What the default settings depend on.

use support::duration::NS_PER_MS;

/// Properties of the cluster and its network from which default settings are derived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Number of nodes in the cluster.
    pub nodes: u64,
    /// Number of simultaneous node failures that the store should survive.
    pub losses: u64,
    /// Expected time until a request is answered while the links are busy, in nanoseconds, or 0 if it is
    /// unknown. The default timers grow with it.
    pub answer_ns: u64,
}

impl Conditions {
    /// Returns the time within which nearly all requests are answered, in whole milliseconds.
    pub(super) fn answered_ns(&self) -> u64 {
        (self.answer_ns / NS_PER_MS * 3 / 2) * NS_PER_MS
    }
}

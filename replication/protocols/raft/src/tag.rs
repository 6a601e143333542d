//! The types of this protocol's messages.

pub(crate) const PRE_VOTE: u8 = 1;
pub(crate) const VOTE: u8 = 2;
pub(crate) const APPEND: u8 = 3;
pub(crate) const SNAPSHOT: u8 = 4;
pub(crate) const TRANSFER: u8 = 5;
/// Asks a Raft node for its hardware resources and its replication progress.
pub(crate) const REPORT: u8 = 7;
/// Asks one of the nodes that were chosen as voters to initialise the Raft group with those voters.
pub(crate) const BOOTSTRAP: u8 = 8;
/// Asks a node to accept the voters of a new group, or to say which ones it has accepted.
pub(crate) const FIRST_VOTERS: u8 = 20;
/// Announces the current leader and voters to the nodes outside the Raft group.
pub(crate) const NOTICE: u8 = 9;
/// An `APPEND` without entries, which also announces the time until the next one.
pub(crate) const HEARTBEAT: u8 = 32;

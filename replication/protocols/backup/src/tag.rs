//! The types of this protocol's messages.

/// The aggregator's heartbeat.
pub(crate) const HEARTBEAT: u8 = 48;
/// A checkpoint, from the aggregator to one of its backups.
pub(crate) const STORE: u8 = 49;
/// Before a failover, the would-be aggregator asks a peer for its epoch, members and checkpoints.
pub(crate) const ENQUIRE: u8 = 50;
/// Leadership transfer, from the aggregator to its successor.
pub(crate) const TRANSFER_LEADERSHIP: u8 = 51;
/// Reads the newest checkpoint, or one by id, from the aggregator.
pub(crate) const READ: u8 = 52;
/// The cluster's members, from the aggregator.
pub(crate) const MEMBERS: u8 = 57;

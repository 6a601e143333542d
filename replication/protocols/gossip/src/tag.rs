//! The types of this protocol's messages.

/// Anti-entropy: summarises the sender's state. The response has what the sender lacks.
pub(crate) const SUMMARY: u8 = 32;
/// Announces a new checkpoint by its record, without the bytes.
pub(crate) const RUMOUR: u8 = 33;
/// Acknowledges a checkpoint: the sender has stored its bytes and accepted its record.
pub(crate) const HAVE: u8 = 34;
/// Asks for the metadata of a checkpoint that the sender knows only from an announcement.
pub(crate) const DESCRIBE: u8 = 36;
/// A candidate asks the receiver to promise support for its epoch, similar to a vote request in Raft.
pub(crate) const PROMISE: u8 = 37;
/// Announces that the sender has become the aggregator.
pub(crate) const CLAIM: u8 = 38;
/// Leadership transfer: the aggregator asks the receiver to take over.
pub(crate) const TRANSFER_LEADERSHIP: u8 = 39;
/// The cluster's members, from the aggregator.
pub(crate) const MEMBERS: u8 = 41;
/// Checks that the receiver is alive (a direct probe of the SWIM failure detector).
pub(crate) const PING: u8 = 42;
/// Asks the receiver to check that another node is alive (an indirect probe of the SWIM failure detector).
pub(crate) const PING_FOR: u8 = 43;

//! The protocols of this project. Linking this crate registers all their backends.
//!
//! | options | a write is acknowledged once it is | failover |
//! |---|---|---|
//! | [`Raft`] | committed by a majority of all nodes | yes |
//! | [`RaftSubset`] | committed by a majority of the most suitable nodes | yes |
//! | [`Gossip`] | on a majority of all nodes, or more | yes |
//! | [`Chitchat`] | on a configured number of replicas, which may be a minority | yes |
//! | [`Ledger`] | committed by more than two thirds (Byzantine fault tolerant) | yes |
//! | [`Local`] | on the aggregator's disk | no |
//! | [`Memory`] | in the aggregator's memory | no |
//!
//! Only programs and tests depend on this crate, so that a change to one protocol recompiles no library.

pub use chitchat_backend::{self as chitchat, Chitchat};
pub use gossip::{self, Gossip};
pub use ledger::{self, Ledger};
pub use local::{self, Local, Memory};
pub use raft::{self, Raft, RaftSubset};

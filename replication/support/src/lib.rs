//! Ids and small tools that the crates of the checkpoint store share. Programs that embed a store use the crate
//! `replication` instead.

pub mod changes;
pub mod duration;
pub mod encoding;
pub mod hash;
mod ids;
pub mod limit;
pub mod options;
pub mod pool;
pub mod private;
pub mod supervisor;
pub mod work;

pub use ids::{Epoch, NodeId};

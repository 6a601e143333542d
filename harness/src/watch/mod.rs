//! Polls the nodes of a cluster and shows their status as a table.
//!
//! ```text
//!   targets   the nodes to poll, from a results folder or a list of addresses
//!   ask       polls all nodes concurrently, with a timeout
//!   table     formats the responses as a table
//! ```
//!
//! An unreachable node is listed with its error. This module uses only the status that nodes report, and is
//! independent of the run and the backend.

pub mod ask;
pub mod table;
pub mod targets;

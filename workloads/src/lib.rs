//! The workloads of the benchmark suite: federated learning, a key-value store and a leaderboard. They see a store only as a
//! [`replication::CheckpointStore`]: this crate knows no backend, no process and no result file.

pub mod federated;
pub mod keyvalue;
pub mod leaderboard;
pub mod tensors;

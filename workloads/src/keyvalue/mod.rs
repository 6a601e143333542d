//! A key-value store replicated over any checkpoint store. It exercises a backend with many small writes,
//! whereas federated learning writes a few large checkpoints. The store's aggregator acts as the leader.
//!
//! ```text
//!   client  -- request -->  server (any node)  -- redirect -->  server on the leader
//!                                                                  |  queued writes become one batch
//!                                                                  v
//!                                                       store.put(batch)   acknowledged by the backend
//!                                                                  |
//!                                                                  v
//!                                                       machine.apply      the same on every node
//! ```
//!
//! # Writes
//! The leader collects queued writes into a [`journal::Batch`], puts it as a checkpoint, applies it once it
//! is acknowledged, and responds to the clients. The next batch fills while one is in flight (group commit).
//! Only one batch is in flight at a time, so the sequence has no gaps, and each batch names its predecessor.
//!
//! A store retains only the newest few checkpoints of each slot, so batches are spread over 64 slots: batch n
//! goes into `Part(n mod 64)`. With 8 checkpoints per slot, the store retains 512 batches. The leader
//! periodically writes a snapshot of the whole state to `Slot::Global`. A new leader loads the newest
//! snapshot and replays the batches after it, which restores every acknowledged write, subject to the
//! guarantees of the backend.
//!
//! # Exactly once
//! A client opens a session, which is itself a replicated command, and numbers its writes. The state machine
//! remembers the result of each session's last write and returns it again for the same number. A client
//! without a session sends an idempotency key instead ([`idempotency`]).
//!
//! # Reads
//! The leader answers linearizable reads after [`CheckpointStore::confirm`](replication::CheckpointStore::confirm). Any node
//! answers local reads from its own replica; these may be stale.
//!
//! # Modules
//! | Role | Modules |
//! |---|---|
//! | Server | [`server`], [`replica`], [`journal`], [`machine`], [`idempotency`] |
//! | Client | [`client`], [`cache`] |
//! | Wire protocol | [`message`] |
//! | Benchmark | [`load`], [`history`], [`check`] |

pub mod cache;
pub mod check;
pub mod client;
pub mod history;
pub mod idempotency;
pub mod journal;
mod leadership;
pub mod load;
pub mod machine;
pub mod message;
mod rates;
pub mod replica;
pub mod server;
mod shared;

pub use client::{Client, ClientError, Delivery};
pub use message::{Freshness, MAX_KEY_BYTES, MAX_VALUE_BYTES};
pub use server::Server;

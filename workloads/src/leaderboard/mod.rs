//! A leaderboard web service on top of the replicated key-value store. Every node serves the HTTP API.
//!
//! ```text
//!   browser, load balancer  -- HTTP -->  rest (any node)  -->  service  -- to leader -->  keyvalue::Server
//!                                          |
//!                                          +--> ranking, from this node's replica
//! ```
//!
//! A vote is one key-value command that adds 1 to the player's entry under an idempotency key
//! ([`keyvalue::idempotency`](crate::keyvalue::idempotency)). An acknowledged vote is therefore as durable as
//! the store, and a retried vote counts once, whichever node receives it. The ranking is read from the local
//! replica, so it may be stale but is available without a leader.
//!
//! Create a [`VoteService`] on each node and serve its [`router`].

pub mod board;
pub mod check;
pub mod rest;
pub mod service;

pub use board::{MAX_NAME_CHARS, MAX_PLAYERS, RankingEntry};
pub use rest::router;
pub use service::{VoteError, VoteService};

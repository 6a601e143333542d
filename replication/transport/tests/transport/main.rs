//! Tests of the two transports, QUIC and the simulated network. The tests in `suite` run on both; `quic` and
//! `channel` test what is specific to each, and `links` tests QUIC on difficult links.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod bottleneck;
mod channel;
mod dialling;
mod links;
mod quic;
mod suite;
mod support;
mod untrusted;

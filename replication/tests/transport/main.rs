//! Tests of the two transports, QUIC and the simulated network. The tests in `suite` run on both; `quic` and
//! `channel` test what is specific to each.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod channel;
mod quic;
mod suite;
mod support;

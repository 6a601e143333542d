//! The configurations with which the backends run the conformance suite.

use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local, Raft, RaftSubset};
use replication::config::{ElectionTimeout, Payload};
use replication::{Settings, StoreConfig};

use super::five;

/// Returns a Raft configuration in which all five nodes vote.
pub(crate) fn raft(payload: Payload) -> StoreConfig {
    raft_among(Raft, payload)
}

/// Returns a `raft-subset` configuration, in which only the three highest-ranked of five nodes vote.
pub(crate) fn raft_subset(payload: Payload) -> StoreConfig {
    let config = raft_among(RaftSubset { voters: 3 }, payload);
    StoreConfig { settings: config.settings.with_voter_grace(Duration::from_secs(5)), ..config }
}

fn raft_among(options: impl Into<replication::backend::AnyOptions>, payload: Payload) -> StoreConfig {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// Returns a gossip configuration with `replicas` copies of every write. Its timeouts tolerate a node that
/// gets no CPU time for a second, because the QUIC tests run in real time and share the cores with other
/// tests.
pub(crate) fn gossip(replicas: u32, interval_ms: u64) -> StoreConfig {
    let settings = Settings::new(Gossip { write_quorum: replicas, suspicion: Thousandths(8000) })
        .with_heartbeat_ms(interval_ms);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// Returns a chitchat configuration with `replicas` copies of every write.
pub(crate) fn chitchat(replicas: u32) -> StoreConfig {
    let settings = Settings::new(Chitchat { write_quorum: replicas }).with_heartbeat_ms(100);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, five()) }
}

/// A ledger of five nodes, which tolerates one crashed or Byzantine node.
pub(crate) fn ledger() -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, five()) }
}

/// Returns a configuration of the `local` backend, which does not replicate checkpoints.
pub(crate) fn local() -> StoreConfig {
    let settings = Settings::new(Local::default()).with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, five()) }
}

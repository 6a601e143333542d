//! Code shared by the cluster and socket benches.

#![allow(dead_code, reason = "each benchmark uses only some of this module")]

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use protocols::Raft;
use quinn::{Connection, Endpoint};
use replication::config::{ElectionTimeout, Payload};
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{NodeId, Settings, StoreConfig};
use tokio::runtime::Runtime;

pub(crate) const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 1000, to_ms: 2000 };
pub(crate) const HEARTBEAT_MS: u64 = 100;
pub(crate) const PUT_TIMEOUT_MS: u64 = 10_000;

/// Builds a runtime with two threads, the core count of the smallest target machine.
pub(crate) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

/// Returns a loopback address with port 0, so that the system picks a free port.
pub(crate) fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// Returns a Raft configuration in which all `nodes` vote.
pub(crate) fn raft(nodes: BTreeSet<NodeId>, payload: Payload) -> StoreConfig {
    let settings = Settings::new(Raft)
        .with_payload(payload)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed: 1, ..StoreConfig::new(settings, nodes) }
}

/// Starts `cluster`, and waits for its connections and its leader.
pub(crate) async fn ready(cluster: TestCluster) -> TestCluster {
    let cluster = cluster.start().await;
    let peers = cluster.running().len() - 1;
    until("all connections", || cluster.transports().all(|end| end.connected().borrow().len() == peers))
        .await;
    cluster.agreed(None).await;
    cluster
}

/// Writes the next round, with `size` new bytes.
pub(crate) async fn put(cluster: &TestCluster, size: usize) {
    cluster.put_next(parameters(cluster.next_round(), size)).await.expect("acknowledged");
}

/// Sends `bytes` over a plain quinn connection to [`read_streams`], and waits for the reply.
pub(crate) async fn send(connection: &Connection, bytes: Bytes) {
    let (mut send, mut receive) = connection.open_bi().await.expect("a stream");
    send.write_chunk(bytes).await.expect("sent");
    send.finish().expect("open");
    receive.read_to_end(1).await.expect("answered");
}

/// Accepts one connection, reads each of its streams (at most `bytes` long), and replies with one byte.
pub(crate) async fn read_streams(server: Endpoint, bytes: usize) {
    let connection = server.accept().await.expect("a connection").await.expect("a handshake");
    while let Ok((mut send, mut receive)) = connection.accept_bi().await {
        tokio::spawn(async move {
            receive.read_to_end(bytes).await.expect("whole");
            send.write_all(&[1]).await.expect("answered");
        });
    }
}

pub(crate) fn median(samples: &mut [u128]) -> u128 {
    samples.sort_unstable();
    samples[samples.len() / 2]
}

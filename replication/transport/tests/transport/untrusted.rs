//! Tests that a peer with a budget, or a stranger, cannot use up what other peers need.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream};
use tokio::net::UdpSocket;
use transport::frame::{self, HEADER_BYTES, Header, Status};
use transport::identity::{Identity, Plane, server_name};
use transport::quic::{MAX_BULK_STREAMS, QuicConfig, QuicTransport};
use transport::{Budget, Class, Frame, Handler, Lane, NodeId, Refusal, Transport, TransportError};

use crate::quic::{decoded, dial, exchange, greeted, refused};
use crate::support::{Actor, ECHO, HANG, MEASURE, Mesh, QuicNetwork, body, ids, localhost, within};

const HOST: NodeId = NodeId(1);
const NEVER: Duration = Duration::from_secs(3600);
const REQUESTS: usize = 2;
const CONNECTIONS: usize = 3;

/// Trusts nobody, and forbids `MEASURE`.
struct Guard {
    actor: Arc<Actor>,
    timeout: Duration,
}

#[async_trait]
impl Handler for Guard {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        self.actor.handle(from, request).await
    }

    fn budget(&self, _: NodeId) -> Option<Budget> {
        Some(Budget { connections: CONNECTIONS, requests: REQUESTS, timeout: self.timeout })
    }

    fn permit(&self, _: NodeId, header: &Header) -> Result<(), Refusal> {
        if header.tag == MEASURE { Err(Refusal("forbidden".into())) } else { Ok(()) }
    }
}

/// A guarded node, to which the nodes 2 to 5 may connect.
struct Host {
    network: QuicNetwork,
    transport: Arc<QuicTransport>,
    actor: Arc<Actor>,
}

impl Host {
    fn new(timeout: Duration) -> Self {
        let network = QuicNetwork::new(ids(5));
        let config = QuicConfig::new(network.keys.identity(HOST).unwrap(), Plane::Replication, localhost());
        let peers = ids(5).into_iter().map(|id| (id, localhost())).collect();
        let transport =
            QuicTransport::bind(QuicConfig { peers, handshake_timeout: NEVER, ..config }).unwrap();

        let actor = Arc::<Actor>::default();
        transport.serve(Arc::new(Guard { actor: actor.clone(), timeout }));
        Self { network, transport, actor }
    }

    fn identity(&self, node: u64) -> Identity {
        self.network.keys.identity(NodeId(node)).unwrap()
    }

    async fn connect(&self, node: u64) -> (Endpoint, Connection) {
        greeted(&self.identity(node), self.transport.local_addr(), HOST, Lane::Bulk).await
    }

    async fn assert_serves(&self, node: u64) {
        let (_endpoint, connection) = self.connect(node).await;
        assert_eq!(decoded(&exchange(&connection, &request(ECHO, 10)).await).0, Status::Response);
    }
}

fn request(tag: u8, body_bytes: usize) -> Vec<u8> {
    let request = Frame::new(tag, "").with_segment(body(body_bytes));
    frame::encode(Status::Request, Class::Blob, &request, u64::MAX).unwrap().concat()
}

/// Sends `bytes` on a new stream, and leaves it open.
async fn begin(connection: &Connection, bytes: &[u8]) -> (SendStream, RecvStream) {
    let (mut send, recv) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    (send, recv)
}

async fn refusal_of(connection: &Connection, bytes: &[u8]) -> String {
    let (_send, mut recv) = begin(connection, bytes).await;
    let response = within("a refusal", recv.read_to_end(4096)).await.unwrap();
    frame::refusal_text(&decoded(&response).1)
}

#[tokio::test]
async fn three_peers_cannot_take_the_request_slots_of_a_fourth() {
    let host = Host::new(NEVER);
    let mut streams = Vec::new();
    for node in 2..=4 {
        let (_endpoint, connection) = host.connect(node).await;
        for _ in 1..MAX_BULK_STREAMS {
            let (mut send, recv) = begin(&connection, &request(HANG, 0)).await;
            send.finish().unwrap();
            streams.push(recv);
        }
    }

    host.assert_serves(5).await;
    host.actor.until_hanging(3 * REQUESTS as i64).await;
}

#[tokio::test]
async fn a_forbidden_request_is_refused_before_its_body_arrives() {
    let host = Host::new(NEVER);
    let (_endpoint, connection) = host.connect(2).await;
    assert_eq!(refusal_of(&connection, &request(MEASURE, 1000)[..HEADER_BYTES]).await, "forbidden");
}

#[tokio::test]
async fn an_unfinished_request_times_out() {
    let host = Host::new(Duration::from_millis(50));
    let (_endpoint, connection) = host.connect(2).await;
    for sent in [1, HEADER_BYTES + 1] {
        assert!(refusal_of(&connection, &request(ECHO, 10)[..sent]).await.contains("did not arrive"));
    }
}

#[tokio::test]
async fn a_response_that_is_not_read_times_out() {
    let host = Host::new(Duration::from_secs(3));
    let (_endpoint, connection) = host.connect(2).await;
    // The response exceeds quinn's default window of 1.25 MB.
    let (mut send, _recv) = begin(&connection, &request(ECHO, 1_300_000)).await;
    send.finish().unwrap();
    refused(&mut host.transport.refusals(), "does not read").await;
}

#[tokio::test]
async fn a_peer_has_a_limited_number_of_connections() {
    let host = Host::new(NEVER);
    let identity = host.identity(2);
    let mut connections = Vec::new();
    for _ in 0..=CONNECTIONS {
        let config = identity.client_config(Plane::Replication, Lane::Bulk).unwrap();
        connections.push(dial(config, host.transport.local_addr(), &server_name(HOST)).await);
    }

    refused(&mut host.transport.refusals(), "node 2 has too many connections").await;
    host.assert_serves(3).await;
}

/// Begins a handshake with `host` through a relay on `ip`, which drops all of the host's packets except, if
/// `validates`, a retry. Returns whether the host has asked for a retry.
async fn abandon_handshake(host: &Host, identity: &Identity, ip: [u8; 4], validates: bool) -> bool {
    let relay = UdpSocket::bind(SocketAddr::from((ip, 0))).await.unwrap();
    let tls = identity.client_config(Plane::Replication, Lane::Bulk).unwrap();
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client(localhost()).unwrap();
    let _connecting = endpoint.connect_with(config, relay.local_addr().unwrap(), &server_name(HOST));

    let mut was_retried = false;
    let mut packet = [0; 2048];
    loop {
        let (length, from) = within("a packet", relay.recv_from(&mut packet)).await.unwrap();
        let mut to = host.transport.local_addr();
        if from == to {
            // A long header of type 3 (RFC 9000, section 17.2.5).
            let is_retry = packet[0] & 0xb0 == 0xb0;
            was_retried |= is_retry;
            if !(is_retry && validates) {
                return was_retried;
            }
            to = endpoint.local_addr().unwrap();
        }
        relay.send_to(&packet[..length], to).await.unwrap();
    }
}

#[tokio::test]
async fn abandoned_handshakes_do_not_keep_a_peer_out() {
    // An address that is not validated may be forged, and so may be that of the honest peer.
    for (addresses, validates) in [(1..=1, false), (2..=2, true), (2..=100, true)] {
        let host = Host::new(NEVER);
        let identity = host.identity(2);
        let mut retries = Vec::new();
        for address in addresses.cycle().take(300) {
            retries.push(abandon_handshake(&host, &identity, [127, 0, 0, address], validates).await);
        }

        assert!(!retries[0] && retries.contains(&true), "only a busy host asks for a retry");
        host.assert_serves(3).await;
    }
}

#[tokio::test]
async fn a_response_beyond_the_callers_limit_is_not_read() {
    let mesh = Mesh::quic(2).await;
    let request = Frame::new(ECHO, "head").with_segment(body(96));
    let ask = |limit| mesh.node(2).transport.request_within(HOST, Class::Digest, request.clone(), limit);

    assert!(matches!(ask(99).await, Err(TransportError::TooLarge { bytes: 100, limit: 99 })));
    assert_eq!(ask(100).await.unwrap(), request);
    mesh.close().await;
}

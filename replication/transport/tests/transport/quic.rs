//! Tests of what is specific to QUIC: keys, invalid bytes and sockets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::rustls::client::AlwaysResolvesClientRawPublicKeys;
use quinn::rustls::server::AlwaysResolvesServerRawPublicKeys;
use quinn::rustls::sign::CertifiedKey;
use quinn::{ClientConfig, Connection, Endpoint, SendStream, VarInt};
use tokio::sync::watch;
use tokio::time::Instant;
use transport::frame::{self, Decoder, FrameError, HEADER_BYTES, MAX_HEAD_BYTES, Status};
use transport::identity::{Identity, KeySet, Plane, generate_key, server_name};
use transport::quic::{BindError, ConnectFailure, MAX_BULK_MESH, QuicConfig, QuicTransport, Refusals};
use transport::{Class, Frame, Lane, NodeId, Transport, TransportError};

use crate::support::{
    Actor, ECHO, HANG, IDLE, MAX_BODY_BYTES, MEASURE, Mesh, NO_PEER, QuicNetwork, body, close_all, ids,
    localhost, quic_config, until, within,
};

pub(crate) async fn refused(refusals: &mut watch::Receiver<Refusals>, words: &str) {
    let named = |refusals: &Refusals| refusals.last.as_ref().is_some_and(|last| last.contains(words));
    let seen = within(&format!("a refusal that says {words:?}"), refusals.wait_for(named)).await;
    drop(seen);
}

/// Opens a plain quinn connection, bypassing this crate's transport, so that a test can send arbitrary bytes.
pub(crate) async fn dial(
    config: quinn::rustls::ClientConfig,
    addr: SocketAddr,
    name: &str,
) -> Result<(Endpoint, Connection), quinn::ConnectionError> {
    let endpoint = Endpoint::client(localhost()).unwrap();
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()));
    let connection = endpoint.connect_with(config, addr, name).unwrap().await?;
    Ok((endpoint, connection))
}

/// Opens a plain quinn connection to the node `to` with a valid key, and sends the greeting that the
/// transport expects first on every connection.
pub(crate) async fn greeted(
    identity: &Identity,
    addr: SocketAddr,
    to: NodeId,
    lane: Lane,
) -> (Endpoint, Connection) {
    let config = identity.client_config(Plane::Replication, lane).unwrap();
    let (endpoint, connection) = dial(config, addr, &server_name(to)).await.unwrap();
    let answer = exchange(&connection, &greeting()).await;
    assert_eq!(answer.len(), greeting().len());
    (endpoint, connection)
}

fn greeting() -> Vec<u8> {
    [&frame::MAGIC[..], &[frame::VERSION], &7_u64.to_be_bytes(), &1_u64.to_be_bytes()].concat()
}

pub(crate) async fn exchange(connection: &Connection, bytes: &[u8]) -> Vec<u8> {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    // Ignore write errors, because the peer may stop reading an invalid request.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    within("an answer", recv.read_to_end(1 << 20)).await.unwrap()
}

pub(crate) fn decoded(bytes: &[u8]) -> (Status, Frame) {
    let mut decoder = Decoder::new(MAX_BODY_BYTES);
    decoder.push(bytes).unwrap();
    let (header, frame) = decoder.finish().unwrap();
    (header.status, frame)
}

fn one_node() -> (QuicNetwork, Arc<QuicTransport>) {
    let mut network = QuicNetwork::new(ids(3));
    let transport = network.open(NodeId(2));
    transport.serve(Arc::new(Actor::default()));
    // Nothing listens at these addresses, so node 2 dials in vain.
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 9));
    transport.set_peers(ids(3).into_iter().map(|id| (id, nowhere)).collect()).unwrap();
    (network, transport)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_a_key_is_refused() {
    let (network, transport) = one_node();
    let mut refusals = transport.refusals();
    let identity = network.keys.identity(NodeId(1)).unwrap();
    let mut config = identity.client_config(Plane::Replication, Lane::Control).unwrap();
    config.client_auth_cert_resolver = Arc::new(NoCertificate);
    if let Ok((_endpoint, connection)) = dial(config, transport.local_addr(), "node-2").await {
        within("the connection to be closed", connection.closed()).await;
    }
    refused(&mut refusals, "certificate").await;
    assert!(transport.connected().borrow().is_empty());
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_connection_attempts_are_counted() {
    let silent = std::net::UdpSocket::bind(localhost()).unwrap();
    silent.set_nonblocking(true).unwrap();
    let transport = QuicNetwork::new(ids(2)).open(NodeId(1));
    transport.set_peers([(NodeId(2), silent.local_addr().unwrap())].into()).unwrap();
    let tried = async {
        while transport.traffic().unconnected.sent_datagrams == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within("an attempt", tried).await;
    transport.close().await;
    let sent = transport.traffic().unconnected;
    let mut buffer = [0; 2048];
    let arrived: Vec<u64> =
        std::iter::from_fn(|| silent.recv(&mut buffer).ok()).map(|bytes| bytes as u64).collect();
    let arrived = (arrived.len() as u64, arrived.iter().sum::<u64>());
    assert_eq!((sent.sent_datagrams, sent.sent_bytes), arrived);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reason_for_a_failed_connection_is_known_until_it_succeeds() {
    let [ours, theirs] = [1, 2].map(|_| KeySet::generate(ids(3)).unwrap());
    let bind = |keys: &KeySet, node, plane| {
        QuicTransport::bind(QuicConfig::new(keys.identity(NodeId(node)).unwrap(), plane, localhost()))
            .unwrap()
    };
    // Both peers must be refused. Node 2 has another key, and node 3 is on the other
    // plane. Node 3 also covers the case of a wrong wire version, because the plane and the version are both
    // checked through the TLS application protocol name (ALPN).
    let own = bind(&ours, 1, Plane::Replication);
    let stranger = bind(&theirs, 2, Plane::Replication);
    let other_plane = bind(&ours, 3, Plane::Learning);
    let peers = [(NodeId(2), stranger.local_addr()), (NodeId(3), other_plane.local_addr())];
    own.set_peers(peers.into()).unwrap();
    let failures = async {
        while [2, 3].map(|node| own.failure(NodeId(node)))
            != [Some(ConnectFailure::WrongKey), Some(ConnectFailure::Protocol)]
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within("both reasons", failures).await;
    stranger
        .reconfigure(ours.identity(NodeId(2)).unwrap(), [(NodeId(1), vec![own.local_addr().into()])].into())
        .unwrap();
    within("a connection", own.ready(&[NodeId(2)])).await;
    assert_eq!(own.failure(NodeId(2)), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn knowing_a_public_key_is_not_enough_to_connect() {
    let (network, transport) = one_node();
    let config_of = |node| {
        let identity = network.keys.identity(NodeId(node)).unwrap();
        identity.client_config(Plane::Replication, Lane::Control).unwrap()
    };
    let key_of = |node| config_of(node).client_auth_cert_resolver.resolve(&[], &[]).unwrap();

    // Node 3 presents the public key of node 1.
    let mismatched = CertifiedKey::new(key_of(1).cert.clone(), key_of(3).key.clone());
    let mut config = config_of(3);
    config.client_auth_cert_resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(mismatched.into()));
    let _dialled = dial(config, transport.local_addr(), "node-2").await;

    refused(&mut transport.refusals(), "BadSignature").await;
    transport.close().await;
}

#[tokio::test]
async fn a_client_with_an_unknown_key_does_not_complete_the_handshake() {
    let keys = KeySet::generate(ids(2)).unwrap();
    let config = keys.identity(NodeId(2)).unwrap().server_config(Plane::Replication).unwrap();
    let config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(config).unwrap()));
    let server = Endpoint::server(config, localhost()).unwrap();

    let mut stranger = keys.identity(NodeId(1)).unwrap();
    stranger.private_key = generate_key().unwrap();
    let config = stranger.client_config(Plane::Replication, Lane::Control).unwrap();

    let dialling = dial(config, server.local_addr().unwrap(), "node-2");
    let accepting = async { server.accept().await.unwrap().await };
    let (_, accepted) = within("the handshake", async { tokio::join!(dialling, accepting) }).await;
    let error = accepted.unwrap_err().to_string();
    assert!(error.contains("UnknownIssuer"), "{error}");
}

#[tokio::test]
async fn knowing_a_public_key_is_not_enough_to_be_dialled() {
    let keys = KeySet::generate(ids(3)).unwrap();
    let identity = |node| keys.identity(NodeId(node)).unwrap();
    let config_of = |node| identity(node).client_config(Plane::Replication, Lane::Control).unwrap();
    let key_of = |node| config_of(node).client_auth_cert_resolver.resolve(&[], &[]).unwrap();

    // Node 3 presents the public key of node 2.
    let mismatched = CertifiedKey::new(key_of(2).cert.clone(), key_of(3).key.clone());
    let mut config = identity(3).server_config(Plane::Replication).unwrap();
    config.cert_resolver = Arc::new(AlwaysResolvesServerRawPublicKeys::new(mismatched.into()));
    let config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(config).unwrap()));
    let impostor = Endpoint::server(config, localhost()).unwrap();

    let dialling = dial(config_of(1), impostor.local_addr().unwrap(), "node-2");
    let accepting = async { impostor.accept().await.unwrap().await };
    let (dialled, _) = within("the handshake", async { tokio::join!(dialling, accepting) }).await;
    let error = dialled.unwrap_err().to_string();
    assert!(error.contains("BadSignature"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_a_key_closes_its_connections_including_unfinished_ones() {
    let (network, transport) = one_node();
    let old = network.keys.identity(NodeId(1)).unwrap();
    let config = old.client_config(Plane::Replication, Lane::Control).unwrap();
    let (_endpoint, unfinished) = dial(config, transport.local_addr(), "node-2").await.unwrap();
    let (_endpoint, established) = greeted(&old, transport.local_addr(), NodeId(2), Lane::Bulk).await;

    let mut identity = network.keys.identity(NodeId(2)).unwrap();
    identity.public_keys.insert(NodeId(1), generate_key().unwrap().public_key());
    transport.reconfigure(identity, [(NodeId(1), Vec::new())].into()).unwrap();
    if let Ok((mut send, _)) = unfinished.open_bi().await {
        let _ = send.write_all(&greeting()).await;
    }

    for connection in [established, unfinished] {
        let reason = within("the connection to be closed", connection.closed()).await;
        assert!(reason.to_string().contains(" a peer"), "{reason}");
    }
    transport.close().await;
}

#[derive(Debug)]
struct NoCertificate;

impl quinn::rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(
        &self,
        _: &[&[u8]],
        _: &[quinn::rustls::SignatureScheme],
    ) -> Option<Arc<quinn::rustls::sign::CertifiedKey>> {
        None
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_different_clusters_refuse_each_other() {
    let transports: Vec<_> = ids(2)
        .into_iter()
        .map(|id| {
            let identity = KeySet::generate([1, 2].map(NodeId)).unwrap().identity(id).unwrap();
            QuicTransport::bind(quic_config(identity, localhost())).unwrap()
        })
        .collect();
    let addrs: BTreeMap<_, _> = transports.iter().map(|node| (node.local(), node.local_addr())).collect();
    for transport in &transports {
        transport.set_peers(addrs.clone()).unwrap();
    }
    for transport in &transports {
        refused(&mut transport.refusals(), "unknown key").await;
        let both = |refusals: &Refusals| refusals.connections + refusals.by_peers > 1;
        drop(within("both refusals", transport.refusals().wait_for(both)).await);
    }
    assert!(transports.iter().all(|transport| transport.connected().borrow().is_empty()));
    close_all(transports).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dialled_node_with_another_nodes_key_is_refused() {
    let mut network = QuicNetwork::new(ids(5));
    let one = network.open(NodeId(1));
    let five = network.open(NodeId(5));
    // Tell node 1 that node 4 is at node 5's address. Node 1 must refuse the connection, because the
    // key belongs to the wrong node.
    one.set_peers([(NodeId(4), five.local_addr())].into()).unwrap();
    five.set_peers([(NodeId(1), one.local_addr())].into()).unwrap();
    refused(&mut one.refusals(), "unknown key").await;
    assert!(one.refusals().borrow().connections > 0);
    assert!(!one.is_live(NodeId(4), Lane::Control));
    close_all([one, five]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_with_this_nodes_own_or_a_strangers_id_is_refused() {
    let (network, transport) = one_node();
    let mut refusals = transport.refusals();
    for (id, words) in [(2, "which is this node"), (NO_PEER.0, "does not belong to a peer")] {
        let identity = network.keys.identity(NodeId(id)).unwrap();
        let config = identity.client_config(Plane::Replication, Lane::Control).unwrap();
        let dialled = dial(config, transport.local_addr(), "node-2").await;
        let (_endpoint, connection) = dialled.unwrap();
        let reason = within("the connection to be closed", connection.closed()).await;
        assert!(reason.to_string().contains(words), "{reason}");
        refused(&mut refusals, words).await;
    }
    assert!(transport.connected().borrow().is_empty());
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_plane_or_protocol_is_refused() {
    let (network, transport) = one_node();
    let mut refusals = transport.refusals();
    let identity = network.keys.identity(NodeId(1)).unwrap();
    let other_plane = identity.client_config(Plane::Learning, Lane::Control).unwrap();
    let mut other_protocol = identity.client_config(Plane::Replication, Lane::Control).unwrap();
    other_protocol.alpn_protocols = vec![b"h3".to_vec()];
    for (count, config) in (1..).zip([other_plane, other_protocol]) {
        let dialled = dial(config, transport.local_addr(), "node-2").await;
        assert!(dialled.is_err(), "{dialled:?}");
        drop(within("the refusal", refusals.wait_for(|refusals| refusals.connections == count)).await);
        refused(&mut refusals, "protocol").await;
    }
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_version_in_the_greeting_is_reported() {
    let (network, transport) = one_node();
    let identity = network.keys.identity(NodeId(1)).unwrap();
    let config = identity.client_config(Plane::Replication, Lane::Control).unwrap();
    let (_endpoint, connection) = dial(config, transport.local_addr(), "node-2").await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&[&frame::MAGIC[..], &[99; 17]].concat()).await.unwrap();
    send.finish().unwrap();

    let reason = within("the connection to be closed", connection.closed()).await;
    let quinn::ConnectionError::ApplicationClosed(close) = reason else { panic!("{reason}") };
    assert_eq!(close.error_code, OTHER_VERSION);
    assert_eq!(close.reason, frame::VERSION.to_string());
    refused(&mut transport.refusals(), &format!("version 99, this node speaks {}", frame::VERSION)).await;
    transport.close().await;
}

/// The close code with which every release refuses another version of the wire format.
const OTHER_VERSION: VarInt = VarInt::from_u32(6);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_learns_the_version_of_the_peer_that_refuses_it() {
    let (network, transport) = one_node();
    let tls = network.keys.identity(NodeId(1)).unwrap().server_config(Plane::Replication).unwrap();
    let crypto = QuicServerConfig::try_from(tls).unwrap();
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    let later = Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap();
    transport.set_peers([(NodeId(1), later.local_addr().unwrap())].into()).unwrap();

    let expected = ConnectFailure::Version { ours: frame::VERSION, theirs: 99 };
    let refusing = async {
        loop {
            let connection = later.accept().await.unwrap().await.unwrap();
            let _greeting = connection.accept_bi().await.unwrap();
            connection.close(OTHER_VERSION, b"99");
        }
    };
    tokio::select! {
        () = until("both versions", || transport.failure(NodeId(1)).as_ref() == Some(&expected)) => {}
        never = refusing => never,
    }
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_is_refused_and_the_connection_stays_open() {
    let (network, transport) = one_node();
    let identity = network.keys.identity(NodeId(1)).unwrap();
    let (_endpoint, connection) = greeted(&identity, transport.local_addr(), NodeId(2), Lane::Bulk).await;
    let good =
        frame::encode(Status::Request, Class::Blob, &Frame::new(ECHO, "still here"), 0).unwrap().concat();
    let mut other_version = good.clone();
    other_version[2] = 99;
    let both_versions = format!("version 99, this node speaks {}", frame::VERSION);
    let encoded = |status, class| frame::encode(status, class, &Frame::new(ECHO, ""), 0).unwrap().concat();
    let wrong_lane = encoded(Status::Request, Class::Election);
    let no_request = encoded(Status::Response, Class::Blob);
    let mut flipped = good.clone();
    flipped[HEADER_BYTES + 1] ^= 4;
    let mut too_long = good.clone();
    too_long[10..18].copy_from_slice(&u64::MAX.to_be_bytes());
    let garbage: Vec<u8> = (0..100_000_u32).map(|at| (at * 7919) as u8).collect();
    let cases: [(&[u8], &str); 9] = [
        (&garbage, "not a frame"),
        (b"", "early"),
        (&good[..HEADER_BYTES + 2], "8 bytes early"),
        (&[&good[..], b"!"].concat(), "after the end"),
        (&other_version, both_versions.as_str()),
        (&wrong_lane, "lane"),
        (&no_request, "not a request"),
        (&too_long, "exceeds the limit"),
        (&flipped, "corrupted"),
    ];
    for (count, (bytes, words)) in (1..).zip(cases) {
        let (status, answer) = decoded(&exchange(&connection, bytes).await);
        assert_eq!(status, Status::Refusal);
        assert!(frame::refusal_text(&answer).contains(words), "{}", frame::refusal_text(&answer));
        assert_eq!(transport.refusals().borrow().frames, count);
        let (status, answer) = decoded(&exchange(&connection, &good).await);
        assert_eq!((status, &answer.head[..]), (Status::Response, &b"still here"[..]));
    }
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_with_a_flipped_bit_is_never_accepted() {
    let keys = KeySet::generate([1, 2].map(NodeId)).unwrap();
    let bind = |id| {
        let config = quic_config(keys.identity(NodeId(id)).unwrap(), localhost());
        let corruption = config.corruption.clone();
        (QuicTransport::bind(config).unwrap(), corruption)
    };
    let (one, outwards) = bind(1);
    let (other, back) = bind(2);
    other.serve(Arc::new(Actor::default()));
    one.set_peers([(NodeId(2), other.local_addr())].into()).unwrap();
    other.set_peers([(NodeId(1), one.local_addr())].into()).unwrap();
    within("the connection", one.any_ready()).await;
    outwards.set(0.3, 1);
    back.set(0.3, 2);
    let mut right = 0;
    let mut refused = 0;
    let mut unusable = 0;
    for number in 0..200_u32 {
        let request = Frame::new(ECHO, number.to_be_bytes().to_vec());
        match one.request(NodeId(2), Class::Election, request).await {
            Ok(answer) => {
                assert_eq!(&answer.head[..], number.to_be_bytes());
                right += 1;
            }
            Err(TransportError::Refused { .. }) => refused += 1,
            Err(TransportError::Interrupted { .. }) => unusable += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(right > 60 && refused > 20 && unusable > 20, "{right} {refused} {unusable}");
    assert_eq!(other.refusals().borrow().frames, refused);
    one.close().await;
    other.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_response_interrupts_the_request() {
    let keys = KeySet::generate([1, 2].map(NodeId)).unwrap();
    let [honest, faulty] = [1, 2].map(|id| keys.identity(NodeId(id)).unwrap());
    let transport = QuicTransport::bind(quic_config(honest, localhost())).unwrap();
    transport.set_peers([(NodeId(2), SocketAddr::from(([127, 0, 0, 1], 9)))].into()).unwrap();
    let (_endpoint, connection) = greeted(&faulty, transport.local_addr(), NodeId(1), Lane::Control).await;
    let live = async {
        while !transport.is_live(NodeId(2), Lane::Control) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within("the connection", live).await;
    let answer = async {
        let (mut send, mut recv) = connection.accept_bi().await.unwrap();
        recv.read_to_end(1 << 20).await.unwrap();
        send.write_all(&vec![0xAA; 4000]).await.unwrap();
        send.finish().unwrap();
    };
    let request = transport.request(NodeId(2), Class::Election, Frame::new(ECHO, ""));
    let (result, ()) = within("the invalid answer", async { tokio::join!(request, answer) }).await;
    let Err(TransportError::Interrupted { reason, .. }) = result else { panic!("{result:?}") };
    assert!(reason.contains(&FrameError::Foreign.to_string()), "{reason}");
    transport.close().await;
}

#[tokio::test]
async fn the_error_for_an_occupied_port_names_it() {
    let (network, transport) = one_node();
    let addr = transport.local_addr();
    let identity = network.keys.identity(NodeId(1)).unwrap();
    let error = QuicTransport::bind(QuicConfig::new(identity, Plane::Replication, addr)).unwrap_err();
    assert!(matches!(error, BindError::AddressInUse { addr: named } if named == addr), "{error}");
    let text = error.to_string();
    assert!(text.contains(&addr.port().to_string()) && text.contains("in use"), "{text}");
    transport.close().await;
}

#[tokio::test]
async fn closing_releases_the_port_and_leaves_no_task() {
    let metrics = tokio::runtime::Handle::current().metrics();
    let before = metrics.num_alive_tasks();
    let mesh = Mesh::quic(3).await;
    assert!(metrics.num_alive_tasks() > before);
    mesh.close().await;
    drop(mesh);
    let begin = Instant::now();
    // quinn's connection tasks end by themselves when their connection has drained.
    while metrics.num_alive_tasks() > before {
        assert!(
            begin.elapsed() < Duration::from_secs(10),
            "{} tasks left",
            metrics.num_alive_tasks() - before
        );
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn dropping_an_unclosed_transport_leaves_no_task() {
    let metrics = tokio::runtime::Handle::current().metrics();
    let before = metrics.num_alive_tasks();
    let network = {
        let mut network = QuicNetwork::new(ids(2));
        ids(2).into_iter().for_each(|id| drop(network.open(id)));
        network.introduce();
        network.ready().await;
        network
    };
    drop(network);
    let begin = Instant::now();
    while metrics.num_alive_tasks() > before {
        assert!(
            begin.elapsed() < Duration::from_secs(10),
            "{} tasks left",
            metrics.num_alive_tasks() - before
        );
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crossing_connections_settle_on_one() {
    // All nodes connect to each other at the same time, so two nodes may each open a connection to the other.
    // Every node must still be able to send requests to every other node. Repeated to cover different orders.
    for _ in 0..5 {
        let mesh = Mesh::quic(4).await;
        let asked =
            (1..=4).flat_map(|from| (1..=4).map(move |to| (from, to))).filter(|(from, to)| from != to);
        for (from, to) in asked {
            for class in [Class::Election, Class::Blob] {
                let asker = &mesh.node(from).transport;
                let answer = asker.request(NodeId(to), class, Frame::new(MEASURE, "")).await.unwrap();
                assert_eq!(answer.head, format!("{from} 0"));
            }
        }
        mesh.close().await;
    }
}

/// Starts node 2. Also returns the raw endpoint and the identity with which the test plays node 1.
fn dialling_a_test() -> (Arc<QuicTransport>, Endpoint, Identity) {
    let keys = KeySet::generate([1, 2].map(NodeId)).unwrap();
    let [lower, higher] = [1, 2].map(|id| keys.identity(NodeId(id)).unwrap());
    let tls = lower.server_config(Plane::Replication).unwrap();
    let server = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::server(server, localhost()).unwrap();
    let transport = QuicTransport::bind(quic_config(higher, localhost())).unwrap();
    transport.serve(Arc::new(Actor::default()));
    transport.set_peers([(NodeId(1), endpoint.local_addr().unwrap())].into()).unwrap();
    (transport, endpoint, lower)
}

/// Accepts a connection from node 2 and reads its greeting. The caller answers on the returned stream.
async fn accepted(endpoint: &Endpoint) -> (Lane, Connection, SendStream) {
    let connection = endpoint.accept().await.unwrap().await.unwrap();
    let data = connection.handshake_data().unwrap().downcast::<HandshakeData>().unwrap();
    let bulk = data.protocol.unwrap() == Plane::Replication.protocol(Lane::Bulk);
    let (send, mut recv) = connection.accept_bi().await.unwrap();
    recv.read_to_end(100).await.unwrap();
    (if bulk { Lane::Bulk } else { Lane::Control }, connection, send)
}

async fn answer_greeting(mut send: SendStream) {
    let answer = [&frame::MAGIC[..], &[frame::VERSION], &7_u64.to_be_bytes(), &0_u64.to_be_bytes()].concat();
    send.write_all(&answer).await.unwrap();
    send.finish().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_was_not_kept_still_handles_requests() {
    let (transport, endpoint, lower) = dialling_a_test();
    // Make the two nodes dial each other at once: node 2 dials and sends its greeting, and node 1 opens its
    // own connection before it responds.
    let (lane, loser, greeting) = within("node 2 to dial", accepted(&endpoint)).await;
    let (_winning_endpoint, winner) = greeted(&lower, transport.local_addr(), NodeId(2), lane).await;
    // Now node 1 responds to the greeting, and sends a request on the same connection at once.
    answer_greeting(greeting).await;
    let class = if lane == Lane::Bulk { Class::Blob } else { Class::Digest };
    let ask = frame::encode(Status::Request, class, &Frame::new(ECHO, "in time"), 0).unwrap().concat();
    for connection in [&loser, &winner] {
        let (status, answer) = decoded(&exchange(connection, &ask).await);
        assert_eq!((status, &answer.head[..]), (Status::Response, &b"in time"[..]));
    }
    within("the loser to be closed", loser.closed()).await;
    let (status, _) = decoded(&exchange(&winner, &ask).await);
    assert_eq!(status, Status::Response);
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_crosses_the_end_of_an_unused_connection_is_repeated() {
    /// The close code for an unused connection.
    const UNUSED: VarInt = VarInt::from_u32(4);
    let (transport, endpoint, _) = dialling_a_test();
    let mut connections = BTreeMap::new();
    while connections.len() < 2 {
        let (lane, connection, greeting) = within("node 2 to dial", accepted(&endpoint)).await;
        answer_greeting(greeting).await;
        connections.insert(lane, connection);
    }
    let live = async {
        while ![Lane::Control, Lane::Bulk].into_iter().all(|lane| transport.is_live(NodeId(1), lane)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within("both connections", live).await;
    let asked = transport.request(NodeId(1), Class::Blob, Frame::new(ECHO, "once"));
    let answered = async {
        let unused = &connections[&Lane::Bulk];
        let unread = unused.accept_bi().await.unwrap();
        unused.close(UNUSED, b"");
        drop(unread);
        let (lane, connection, greeting) = accepted(&endpoint).await;
        assert_eq!(lane, Lane::Bulk);
        answer_greeting(greeting).await;
        let (mut send, mut recv) = connection.accept_bi().await.unwrap();
        let (status, request) = decoded(&recv.read_to_end(1 << 20).await.unwrap());
        assert_eq!(status, Status::Request);
        let answer = frame::encode(Status::Response, Class::Blob, &request, 0).unwrap().concat();
        send.write_all(&answer).await.unwrap();
        send.finish().unwrap();
        connection
    };
    let (answer, _connection) = within("the answer", async { tokio::join!(asked, answered) }).await;
    assert_eq!(answer.unwrap().head, "once");
    transport.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_longer_than_the_idle_timeout_heals() {
    let mut network = QuicNetwork::new(ids(2));
    let one = network.open(NodeId(1));
    let two = network.open(NodeId(2));
    two.serve(Arc::new(Actor::default()));
    network.introduce();
    network.ready().await;
    network.silence(NodeId(2), true);
    for (transport, peer) in [(&one, NodeId(2)), (&two, NodeId(1))] {
        let mut connected = transport.connected();
        drop(within("the loss to be noticed", connected.wait_for(|connected| connected.is_empty())).await);
        assert!(!transport.is_live(peer, Lane::Bulk), "its own timeout is much later");
    }
    network.silence(NodeId(2), false);
    let begin = Instant::now();
    // Retry, because the control connection may be re-established before the bulk connection.
    let answered = async {
        loop {
            network.ready().await;
            let asked = one.request(NodeId(2), Class::Blob, Frame::new(ECHO, "again"));
            if let Ok(answer) = asked.await {
                return answer;
            }
        }
    };
    assert_eq!(within("an answer after the cut", answered).await.head, "again");
    println!("connected again after {:?}", begin.elapsed());
    close_all([one, two]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_nodes_reset_is_faster_than_the_idle_timeout() {
    // Node 2 restarts without knowing any peers, so it never dials. Node 1 can then learn of the restart only
    // from QUIC's stateless reset.
    let mut network = QuicNetwork::new(ids(2));
    network.idle_timeout = Duration::from_secs(600);
    let one = network.open(NodeId(1));
    network.open(NodeId(2)).serve(Arc::new(Actor::default()));
    network.introduce();
    network.ready().await;
    network.kill(NodeId(2)).await;
    let two = network.open(NodeId(2));
    let result = within("the reset", one.request(NodeId(2), Class::Election, Frame::new(ECHO, ""))).await;
    assert!(matches!(result, Err(TransportError::Interrupted { .. } | TransportError::Unreachable { .. })));
    close_all([one, two]).await;
}

/// The packet that closes a connection can be lost (RFC 9000, section 10.2.1). quinn-proto 0.11.19 does not even send
/// it while congestion control holds back other frames (quinn-rs/quinn#2785).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_that_is_announced_on_one_lane_ends_both() {
    for (announced, other) in [(Lane::Bulk, Lane::Control), (Lane::Control, Lane::Bulk)] {
        let (network, transport) = one_node();
        let peer = network.keys.identity(NodeId(1)).unwrap();
        let (_endpoint, first) = greeted(&peer, transport.local_addr(), NodeId(2), announced).await;
        let (_endpoint, second) = greeted(&peer, transport.local_addr(), NodeId(2), other).await;

        first.close(VarInt::from_u32(0), b"closed");

        let reason = within("the other connection to be closed", second.closed()).await;
        assert!(matches!(reason, quinn::ConnectionError::ApplicationClosed(_)), "{other:?}: {reason}");
        transport.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pending_request_detects_that_the_peer_process_exited() {
    let mut network = QuicNetwork::new(ids(2));
    // Make the idle timeout longer than the test, so that it cannot be what detects the exit.
    network.idle_timeout = Duration::from_secs(600);
    let one = network.open(NodeId(1));
    let actor = Arc::new(Actor::default());
    network.open(NodeId(2)).serve(actor.clone());
    network.introduce();
    network.ready().await;
    let asker = one.clone();
    let asked = Frame::new(HANG, "").with_segment(body(100));
    let request = tokio::spawn(async move { asker.request(NodeId(2), Class::Blob, asked).await });
    actor.until_hanging(1).await;
    network.kill(NodeId(2)).await;
    let result = within("the end to be noticed", request).await.unwrap();
    let Err(TransportError::Interrupted { reason, .. }) = result else { panic!("{result:?}") };
    assert_eq!(reason, "its process has ended");
    let ended = async {
        while [Lane::Control, Lane::Bulk].into_iter().any(|lane| one.is_live(NodeId(2), lane)) {
            tokio::task::yield_now().await;
        }
    };
    within("both connections to end", ended).await;
    one.close().await;
}

async fn quiet_pair() -> (QuicNetwork, [Arc<QuicTransport>; 2], Arc<Actor>) {
    let mut network = QuicNetwork::new(ids(2));
    // Make the keep-alive interval longer than the test, so that only on-demand pings can detect that the
    // peer is silent.
    network.quiet_keep_alive = Some(Duration::from_secs(600));
    let one = network.open(NodeId(1));
    let two = network.open(NodeId(2));
    let actor = Arc::new(Actor::default());
    two.serve(actor.clone());
    network.introduce();
    network.ready().await;
    (network, [one, two], actor)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_connection_outlives_the_idle_timeout() {
    let (network, [one, two], _) = quiet_pair().await;
    network.silence(NodeId(2), true);
    let mut connected = one.connected();
    let lost = tokio::time::timeout(2 * IDLE, connected.wait_for(|peers| peers.is_empty())).await.is_ok();
    assert!(!lost, "no request was waiting");
    network.silence(NodeId(2), false);
    close_all([one, two]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_connection_notices_silence_while_a_request_waits() {
    let (network, [one, two], actor) = quiet_pair().await;
    let asker = one.clone();
    let mut request =
        tokio::spawn(async move { asker.request(NodeId(2), Class::Blob, Frame::new(HANG, "")).await });
    actor.until_hanging(1).await;
    assert!(tokio::time::timeout(2 * IDLE, &mut request).await.is_err(), "a slow peer answers the pings");
    network.silence(NodeId(2), true);
    let result = within("the silence to be noticed", request).await.unwrap();
    assert!(matches!(result, Err(TransportError::Interrupted { .. })), "{result:?}");
    close_all([one, two]).await;
}

/// Starts a cluster large enough that bulk connections are opened on demand. They close after being idle for
/// `unused_after`.
async fn large_cluster(unused_after: Option<Duration>) -> (QuicNetwork, Vec<Arc<QuicTransport>>) {
    let count = MAX_BULK_MESH as u64 + 2;
    let mut network = QuicNetwork::new(ids(count));
    network.bulk_unused_after = unused_after;
    let nodes: Vec<Arc<QuicTransport>> = ids(count).into_iter().map(|id| network.open(id)).collect();
    nodes.iter().for_each(|node| node.serve(Arc::new(Actor::default())));
    network.introduce();
    network.ready().await;
    (network, nodes)
}

#[tokio::test]
async fn a_large_cluster_opens_bulk_connections_on_demand() {
    let (_network, nodes) = large_cluster(None).await;
    let one = &nodes[0];
    let two = &nodes[1];
    let three = &nodes[2];
    assert!(!one.is_live(NodeId(2), Lane::Bulk));
    // Both nodes send at once, so their connection attempts may cross.
    let ask = |from: &Arc<QuicTransport>, to| {
        let from = from.clone();
        async move { from.request(to, Class::Blob, Frame::new(ECHO, "").with_segment(body(100_000))).await }
    };
    let answers = within("both answers", async { tokio::join!(ask(one, NodeId(2)), ask(two, NodeId(1))) });
    let (first, second) = answers.await;
    assert_eq!([first.unwrap().body_len(), second.unwrap().body_len()], [100_000; 2]);
    assert!(one.is_live(NodeId(2), Lane::Bulk) && two.is_live(NodeId(1), Lane::Bulk));
    assert!(!three.is_live(NodeId(1), Lane::Bulk) && !three.is_live(NodeId(2), Lane::Bulk));
    join_all(nodes.iter().map(|node| node.close())).await;
}

/// Waits until two nodes have no connection for bulk data.
async fn bulk_ended(one: &QuicTransport, other: &QuicTransport) {
    let ended = async {
        while one.is_live(other.local(), Lane::Bulk) || other.is_live(one.local(), Lane::Bulk) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within("the unused connection to end", ended).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_cluster_closes_unused_bulk_connections_and_reopens_them() {
    let (_network, nodes) = large_cluster(Some(Duration::from_millis(500))).await;
    let [one, two, three, four] = [0, 1, 2, 3].map(|at| &nodes[at]);
    let actor = Arc::new(Actor::default());
    [one, four].into_iter().for_each(|node| node.serve(actor.clone()));
    let ask = async |from: &Arc<QuicTransport>, to: &Arc<QuicTransport>| {
        let asked = from.request(to.local(), Class::Blob, Frame::new(ECHO, "again"));
        assert_eq!(within("an answer", asked).await.unwrap().head, "again");
    };
    let hang = |from: &Arc<QuicTransport>, to: NodeId| {
        let from = from.clone();
        tokio::spawn(async move { from.request(to, Class::Blob, Frame::new(HANG, "")).await })
    };
    // Check that a pending request in either direction keeps a bulk connection open. Node 1 dials nodes 2 and
    // 4. Then one request hangs from node 2 to node 1, and another from node 1 to node 4.
    ask(one, two).await;
    let pending = [hang(two, NodeId(1)), hang(one, NodeId(4))];
    actor.until_hanging(2).await;
    for (from, to) in [(one, three), (three, one), (one, three)] {
        ask(from, to).await;
        bulk_ended(one, three).await;
    }
    for waiting in [two, four] {
        assert!(one.is_live(waiting.local(), Lane::Bulk), "an answer is due to or from {}", waiting.local());
    }
    pending.iter().for_each(tokio::task::JoinHandle::abort);
    bulk_ended(one, two).await;
    bulk_ended(one, four).await;
    assert!(!one.is_live(NodeId(3), Lane::Bulk), "it was redialled without need");
    assert!(one.is_live(NodeId(3), Lane::Control));
    join_all(nodes.iter().map(|node| node.close())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_data_never_goes_to_the_earlier_process_of_a_restarted_node() {
    let (mut network, nodes) = large_cluster(None).await;
    let ask = || nodes[0].request(NodeId(2), Class::Blob, Frame::new(ECHO, "").with_segment(body(1000)));
    within("the first answer", ask()).await.unwrap();
    network.kill(NodeId(2)).await;
    let restarted = network.open(NodeId(2));
    restarted.serve(Arc::new(Actor::default()));
    network.introduce();
    within("it to be back", restarted.ready(&[NodeId(1)])).await;
    // Wait on node 1 too. If node 1 opened the connection, node 2 considers it ready first, because node 1
    // must still receive the response to its greeting.
    within("node 1 to be connected", nodes[0].ready(&[NodeId(2)])).await;
    within("an answer of the new process", ask()).await.unwrap();
    restarted.close().await;
    join_all(nodes.iter().map(|node| node.close())).await;
}

#[tokio::test]
async fn an_oversized_head_is_not_encoded() {
    let frame = Frame::new(ECHO, body(MAX_HEAD_BYTES as usize + 1));
    assert!(frame::encode(Status::Request, Class::Blob, &frame, MAX_BODY_BYTES).is_err());
}

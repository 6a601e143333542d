//! Tests how a peer is found: at one of several targets, behind a NAT, over TCP and through a proxy.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use transport::identity::{KeySet, Plane};
use transport::quic::{ConnectFailure, Proxy, QuicConfig, QuicTransport, Target, Via};
use transport::{Class, Frame, Lane, NodeId, Transport};

use crate::support::{Actor, ECHO, HANG, body, ids, localhost, until, within};

const SITE: NodeId = NodeId(1);
const HOST: NodeId = NodeId(2);
const KNOCK_BYTES: usize = 22;

/// A host that never dials, and a site that does.
struct Pair {
    keys: KeySet,
    site: Arc<QuicTransport>,
    host: Arc<QuicTransport>,
    tcp_address: SocketAddr,
}

impl Pair {
    async fn new() -> Self {
        let keys = KeySet::generate(ids(2)).unwrap();
        let [site, host] = [SITE, HOST].map(|node| {
            let config = QuicConfig::new(keys.identity(node).unwrap(), Plane::Learning, localhost());
            // No test may pass by a timeout.
            let config = QuicConfig { control_idle_timeout: Duration::from_secs(600), ..config };
            let transport = QuicTransport::bind(config).unwrap();
            transport.serve(Arc::new(Actor::default()));
            transport
        });
        host.set_peers([(SITE, localhost())].into()).unwrap();

        let listener = TcpListener::bind(localhost()).await.unwrap();
        let tcp_address = listener.local_addr().unwrap();
        tokio::spawn(host.listen_on_tcp(listener));
        Self { keys, site, host, tcp_address }
    }

    fn dial(&self, targets: &[Target]) {
        self.site.reconfigure(self.keys.identity(SITE).unwrap(), [(HOST, targets.to_vec())].into()).unwrap();
    }

    async fn connect(&self, targets: &[Target]) {
        self.dial(targets);
        within("a connection", self.site.ready(&[HOST])).await;
    }

    /// Runs `test` with the address of a NAT in front of the host, which forwards the datagrams that it `passes`.
    async fn behind_nat<T>(&self, passes: impl Fn(&[u8]) -> bool, test: impl AsyncFnOnce(Target) -> T) -> T {
        let outer = UdpSocket::bind(localhost()).await.unwrap();
        let inner = UdpSocket::bind(localhost()).await.unwrap();
        outer.connect(self.site.local_addr()).await.unwrap();
        inner.connect(self.host.local_addr()).await.unwrap();
        let forward = async |from: &UdpSocket, to: &UdpSocket| {
            let mut datagram = [0; 1500];
            while let Ok(bytes) = from.recv(&mut datagram).await {
                if passes(&datagram[..bytes]) {
                    to.send(&datagram[..bytes]).await.unwrap();
                }
            }
        };

        tokio::select! {
            output = test(outer.local_addr().unwrap().into()) => output,
            _ = async { tokio::join!(forward(&outer, &inner), forward(&inner, &outer)) } => panic!("the NAT has failed"),
        }
    }

    fn over_tcp(&self, proxy: Option<Proxy>) -> Target {
        Target { via: Via::Tcp(proxy), ..self.tcp_address.into() }
    }
}

/// Starts a proxy that serves one connection at a time, and demands the credentials `Basic open`.
async fn proxy(credentials: &str) -> (Proxy, JoinHandle<()>) {
    let listener = TcpListener::bind(localhost()).await.unwrap();
    let Target { host, port, .. } = listener.local_addr().unwrap().into();
    let serving = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut client = BufReader::new(client);
            let mut request = String::new();
            while client.read_line(&mut request).await.unwrap() > 2 {}

            if request.contains("Proxy-Authorization: Basic open\r\n") {
                let mut server = TcpStream::connect(request.split(' ').nth(1).unwrap()).await.unwrap();
                client.write_all(b"HTTP/1.0 200 Connection established\r\n\r\n").await.unwrap();
                let _ = copy_bidirectional(&mut client, &mut server).await;
            } else {
                client.write_all(b"HTTP/1.1 407 Who are you?\r\n\r\n").await.unwrap();
            }
        }
    });
    (Proxy { host, port, authorization: Some(credentials.into()) }, serving)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_target_has_its_own_failure_and_one_good_target_is_enough() {
    let pair = Pair::new().await;
    let other = Pair::new().await;
    let silent = UdpSocket::bind(localhost()).await.unwrap();
    let closed = Target::from(SocketAddr::from(([127, 0, 0, 1], 1)));
    let expected = [
        (Target { host: "no such name".into(), ..closed.clone() }, ConnectFailure::NoSuchName),
        (Target { host: "::1".into(), ..closed.clone() }, ConnectFailure::OtherIpVersion),
        (Target { via: Via::Tcp(None), ..closed.clone() }, ConnectFailure::PortClosed),
        (closed, ConnectFailure::PortClosed),
        (silent.local_addr().unwrap().into(), ConnectFailure::NoAnswer),
        (other.host.local_addr().into(), ConnectFailure::WrongKey),
        (pair.over_tcp(Some(proxy("Basic secret").await.0)), ConnectFailure::ProxyStatus(407)),
    ];
    let mut targets = Vec::from_iter(expected.iter().map(|(target, _)| target.clone()));
    assert!(!format!("{targets:?}").contains("secret"));

    pair.dial(&targets);
    until("all failures", || pair.site.failures(HOST) == expected).await;

    targets
        .extend([pair.over_tcp(None), Target { host: "localhost".into(), ..pair.host.local_addr().into() }]);
    pair.connect(&targets).await;
    assert_eq!(pair.site.udp_address_of(HOST), Some(pair.host.local_addr()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_lanes_share_one_tunnel_through_a_proxy_and_end_with_it() {
    let pair = Pair::new().await;
    let (proxy, serving) = proxy("Basic open").await;
    pair.connect(&[pair.over_tcp(Some(proxy))]).await;

    let model = body(8_000_000);
    let request =
        pair.host.request(SITE, Class::LearningBulk, Frame::new(ECHO, "").with_segment(model.clone()));
    assert!(within("the echo", request).await.unwrap().into_body() == model);

    serving.abort();
    until("the end", || !pair.host.is_live(SITE, Lane::Control) && !pair.site.is_live(HOST, Lane::Control))
        .await;
    assert!(!pair.host.has_exited(SITE), "only the proxy has died");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_is_announced_through_a_tunnel() {
    let pair = Pair::new().await;
    pair.connect(&[pair.over_tcp(None)]).await;
    pair.site.close().await;
    until("the announcement", || pair.host.has_exited(SITE)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tunnel_without_a_key_is_limited_in_bytes_and_time() {
    let pair = Pair::new().await;
    let connect = async || TcpStream::connect(pair.tcp_address).await.unwrap();
    let until_closed = async |mut stream: TcpStream| drop(stream.read_to_end(&mut Vec::new()).await);
    let mut idle = tokio::spawn(until_closed(connect().await));

    for sent in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), [0, 1, 0].repeat(40_000)] {
        let mut stream = connect().await;
        let _ = stream.write_all(&sent).await;
        until_closed(stream).await;
    }

    assert!(timeout(Duration::from_millis(100), &mut idle).await.is_err(), "the others have only timed out");
    within("the timeout", idle).await.unwrap();
}

#[tokio::test]
async fn idle_tunnels_are_limited_in_number_and_keep_no_peer_at_their_address_out() {
    let pair = Pair::new().await;
    let mut crowd = Vec::new();
    for _ in 0..257 {
        crowd.push(TcpStream::connect(pair.tcp_address).await.unwrap());
    }
    pair.connect(&[pair.over_tcp(None)]).await;

    let is_open = |stream: &TcpStream| stream.try_read(&mut [0]).is_err();
    assert!(!is_open(&crowd[0]));
    assert!(is_open(&crowd[256]), "the peer has had to wait for their timeout");
}

/// Like Linux's NAT, a connected socket rejects the datagrams of other senders with ICMP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_answers_is_not_taken_for_dead_when_its_nat_rejects_a_probe() {
    let pair = Pair::new().await;
    let wait = async |nat| {
        pair.connect(&[nat]).await;
        let request = pair.site.request(HOST, Class::LearningControl, Frame::new(HANG, ""));
        timeout(Duration::from_secs(2), request).await
    };
    let ended = pair.behind_nat(|_| true, wait).await;
    assert!(ended.is_err(), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_peer_is_redialled_with_few_bytes_and_found_when_it_returns() {
    let pair = Pair::new().await;
    let is_up = Cell::new(false);
    let redial_bytes = RefCell::new(Vec::new());
    let passes = |datagram: &[u8]| {
        if !pair.site.failures(HOST).is_empty() {
            redial_bytes.borrow_mut().push(datagram.len());
        }
        is_up.get()
    };

    let outage = async |nat| {
        pair.dial(&[nat]);
        until("five more datagrams", || redial_bytes.borrow().len() >= 5).await;
        // Each lane ends its first attempt with a full packet.
        let bytes: usize = redial_bytes.borrow()[2..5].iter().sum();
        assert!(bytes < 100, "{redial_bytes:?}");

        is_up.set(true);
        within("a connection", pair.site.ready(&[HOST])).await;
        let knocks = redial_bytes.borrow().iter().filter(|bytes| **bytes == KNOCK_BYTES).count();
        assert!(knocks < 10, "no knock was answered");
    };
    pair.behind_nat(passes, outage).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_is_found_again_behind_a_firewall_that_drops_knocks() {
    let pair = Pair::new().await;
    let is_up = Cell::new(false);
    let passes = |datagram: &[u8]| is_up.get() && datagram.len() > KNOCK_BYTES;

    let outage = async |nat| {
        pair.dial(&[nat]);
        until("a failure", || !pair.site.failures(HOST).is_empty()).await;
        is_up.set(true);
        within("a connection", pair.site.ready(&[HOST])).await;
    };
    pair.behind_nat(passes, outage).await;
}

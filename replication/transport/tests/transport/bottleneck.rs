//! Real QUIC endpoints in virtual time. Their datagrams pass through one shared drop-tail queue in memory.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::join_all;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use transport::identity::{KeySet, Plane};
use transport::quic::{QuicConfig, QuicTransport};
use transport::{Class, Frame, Lane, NodeId, Transport};

use crate::support::{Actor, ECHO, MEASURE, ids, localhost};

/// Ethernet, IPv4 and UDP headers of a datagram.
const HEADERS_BYTES: u64 = 42;

/// The limit on socket buffers in Debian 12 and 13.
pub(crate) const STOCK_BUFFER_BYTES: usize = 212_992;

/// A transfer consists of this many concurrent requests.
const PIECES: usize = 8;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    pub(crate) mbit_per_s: u64,
    /// One-way delay.
    pub(crate) delay_ms: u64,
    pub(crate) queue_ms: u64,
    /// Fraction of the datagrams that are lost at random.
    pub(crate) loss: f64,
    pub(crate) jitter: Jitter,
    pub(crate) socket_buffer_bytes: usize,
}

/// How the delay varies between datagrams.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Jitter {
    None,
    /// A uniformly distributed additional delay. A datagram also waits for the earlier ones of its sender.
    InOrder {
        max_ms: u64,
    },
    /// A uniformly distributed additional delay.
    Reordering {
        max_ms: u64,
    },
    /// This fraction of the datagrams skips the link's delay.
    Early {
        fraction: f64,
    },
}

struct Datagram {
    from: SocketAddr,
    to: SocketAddr,
    arrival: Instant,
    contents: Vec<u8>,
}

#[derive(Debug)]
struct Bottleneck {
    link: Link,
    rng: ChaCha8Rng,
    busy_until: Instant,
    sent_bytes: u64,
    inboxes: BTreeMap<SocketAddr, mpsc::UnboundedSender<Datagram>>,
}

impl Bottleneck {
    /// Returns when a datagram that is sent now arrives, or `None` if it is lost.
    fn enqueue(&mut self, payload_bytes: usize) -> Option<Instant> {
        let bytes = payload_bytes as u64 + HEADERS_BYTES;
        self.sent_bytes += bytes;

        let now = Instant::now();
        let is_full = self.busy_until > now + Duration::from_millis(self.link.queue_ms);
        if is_full || self.rng.random_bool(self.link.loss) {
            return None;
        }

        self.busy_until =
            self.busy_until.max(now) + Duration::from_nanos(bytes * 8000 / self.link.mbit_per_s);
        Some(self.busy_until + self.draw_delay())
    }

    fn draw_delay(&mut self) -> Duration {
        let delay = Duration::from_millis(self.link.delay_ms);
        match self.link.jitter {
            Jitter::Early { fraction } if self.rng.random_bool(fraction) => Duration::ZERO,
            Jitter::None | Jitter::Early { .. } => delay,
            Jitter::InOrder { max_ms } | Jitter::Reordering { max_ms } => {
                delay + Duration::from_millis(max_ms).mul_f64(self.rng.random())
            }
        }
    }
}

#[derive(Debug)]
struct Socket {
    /// The real socket only reserves the address.
    real: Arc<dyn AsyncUdpSocket>,
    bottleneck: Arc<Mutex<Bottleneck>>,
    outbox: mpsc::UnboundedSender<Datagram>,
    inbox: Mutex<mpsc::UnboundedReceiver<Datagram>>,
}

impl Socket {
    fn new(real: Arc<dyn AsyncUdpSocket>, bottleneck: Arc<Mutex<Bottleneck>>) -> Self {
        let (arrivals, inbox) = mpsc::unbounded_channel();
        bottleneck.lock().unwrap().inboxes.insert(real.local_addr().unwrap(), arrivals);

        let (outbox, travelling) = mpsc::unbounded_channel();
        tokio::spawn(deliver(travelling, bottleneck.clone()));
        Self { real, bottleneck, outbox, inbox: Mutex::new(inbox) }
    }
}

async fn deliver(mut travelling: mpsc::UnboundedReceiver<Datagram>, bottleneck: Arc<Mutex<Bottleneck>>) {
    let keeps_order = matches!(bottleneck.lock().unwrap().link.jitter, Jitter::InOrder { .. });
    let mut waiting = VecDeque::<Datagram>::new();
    loop {
        let next_arrival = waiting.front().map(|datagram| datagram.arrival);
        tokio::select! {
            biased;
            () = sleep_until(next_arrival.unwrap_or_else(Instant::now)), if next_arrival.is_some() => {
                let datagram = waiting.pop_front().unwrap();
                let _ = bottleneck.lock().unwrap().inboxes[&datagram.to].send(datagram);
            }
            sent = travelling.recv() => {
                let Some(datagram) = sent else { return };
                let place = waiting.partition_point(|other| keeps_order || other.arrival <= datagram.arrival);
                waiting.insert(place, datagram);
            }
        }
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let from = self.local_addr()?;
        if let Some(arrival) = self.bottleneck.lock().unwrap().enqueue(transmit.contents.len()) {
            let contents = transmit.contents.to_vec();
            let _ = self.outbox.send(Datagram { from, to: transmit.destination, arrival, contents });
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let datagram = ready!(self.inbox.lock().unwrap().poll_recv(cx)).unwrap();
        let len = datagram.contents.len();
        bufs[0][..len].copy_from_slice(&datagram.contents);
        meta[0] = RecvMeta { addr: datagram.from, len, stride: len, ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.real.local_addr()
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// The measurements of [`Cluster::fan_out`].
#[derive(Debug)]
pub(crate) struct FanOut {
    pub(crate) seconds: f64,
    /// All traffic, including dropped datagrams, as a multiple of the payload.
    pub(crate) traffic: f64,
    pub(crate) mean_heartbeat_ms: u128,
}

/// Nodes that share one link.
pub(crate) struct Cluster {
    nodes: Vec<Arc<QuicTransport>>,
    bottleneck: Arc<Mutex<Bottleneck>>,
}

impl Cluster {
    /// Starts `count` nodes at once. The clock must be paused.
    ///
    /// `seed` fixes only the link's losses and delays. quinn has its own randomness, so no two runs are equal.
    pub(crate) fn start(count: u64, link: Link, seed: u64) -> Self {
        let bottleneck = Arc::new(Mutex::new(Bottleneck {
            link,
            rng: ChaCha8Rng::seed_from_u64(seed),
            busy_until: Instant::now(),
            sent_bytes: 0,
            inboxes: BTreeMap::new(),
        }));

        let keys = KeySet::generate(ids(count)).unwrap();
        let bind = |id| {
            let bottleneck = bottleneck.clone();
            let config = QuicConfig {
                socket_buffer_bytes: link.socket_buffer_bytes,
                quiet_keep_alive: Some(Duration::from_secs(10)),
                // Probes for exited processes would use real sockets.
                probe_after: Duration::from_secs(3600),
                wrap_socket: Some(Arc::new(move |real| Arc::new(Socket::new(real, bottleneck.clone())))),
                ..QuicConfig::new(keys.identity(id).unwrap(), Plane::Replication, localhost())
            };
            QuicTransport::bind(config).unwrap()
        };
        let nodes: Vec<_> = ids(count).into_iter().map(bind).collect();

        let addrs: BTreeMap<_, _> = nodes.iter().map(|node| (node.local(), node.local_addr())).collect();
        for node in &nodes {
            node.serve(Arc::new(Actor::default()));
            node.set_peers(addrs.clone()).unwrap();
        }
        Self { nodes, bottleneck }
    }

    pub(crate) fn sent_bytes(&self) -> u64 {
        self.bottleneck.lock().unwrap().sent_bytes
    }

    pub(crate) fn set_delay_ms(&self, delay_ms: u64) {
        self.bottleneck.lock().unwrap().link.delay_ms = delay_ms;
    }

    pub(crate) fn set_loss(&self, loss: f64) {
        self.bottleneck.lock().unwrap().link.loss = loss;
    }

    /// Waits until all pairs of nodes are connected on `lane`.
    pub(crate) async fn connected(&self, lane: Lane) {
        for node in &self.nodes {
            while !node.peers().into_iter().all(|peer| node.is_live(peer, lane)) {
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Sends one message of `bytes` from node 1 to `peer`, and waits for the answer.
    pub(crate) async fn send(&self, peer: NodeId, bytes: usize) {
        let request = Frame::new(MEASURE, "").with_segment(vec![0; bytes].into());
        self.nodes[0].request(peer, Class::Blob, request).await.unwrap();
    }

    /// Sends `bytes` from node 1 to every other node, and heartbeats to node 2 meanwhile.
    pub(crate) async fn fan_out(&self, bytes: usize) -> FanOut {
        let sender = &self.nodes[0];
        let peers = sender.peers();
        let pieces = peers.repeat(PIECES).into_iter().map(|peer| self.send(peer, bytes / PIECES));

        let mut heartbeats_ms = Vec::new();
        let heartbeats = async {
            loop {
                let sent = Instant::now();
                sender.request(NodeId(2), Class::Heartbeat, Frame::new(ECHO, "")).await.unwrap();
                heartbeats_ms.push(sent.elapsed().as_millis());
                sleep(Duration::from_millis(100)).await;
            }
        };

        let start = Instant::now();
        let bytes_before = self.sent_bytes();
        tokio::select! {
            biased;
            _ = join_all(pieces) => {}
            () = heartbeats => {}
        }
        let traffic = (self.sent_bytes() - bytes_before) as f64 / (bytes * peers.len()) as f64;
        let mean_heartbeat_ms = heartbeats_ms.iter().sum::<u128>() / heartbeats_ms.len() as u128;
        FanOut { seconds: start.elapsed().as_secs_f64(), traffic, mean_heartbeat_ms }
    }
}

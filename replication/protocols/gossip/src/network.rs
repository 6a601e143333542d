//! Connects chitchat to a [`Transport`], in both directions.
//!
//! chitchat expects a UDP socket, and gossips in three messages: Syn, SynAck and Ack. Here the Syn travels as
//! a request, the SynAck as its response, and the Ack as a second request. chitchat replies to the address
//! that a message came from. So each incoming Syn gets a virtual source address of its own, by which the
//! reply is matched to the request.
//!
//! chitchat also starts occasional exchanges with peers that it picks with an unseeded random generator.
//! These would make runs irreproducible, so a Syn is dropped unless this backend requested it by using a
//! [`gossip_address`](Addresses::gossip_address).
//!
//! chitchat is pinned to version 0.11, because later versions do not let a custom transport encode their
//! messages.
//!
//! chitchat adds every node that a message names, without any check. Messages cannot be checked against a
//! fixed list of members, because nodes may join at any time. So a message is refused only if it gives a node
//! the wrong address, or names more nodes than a cluster can have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use replication::checkpoint::NodeId;
use replication::net::transport::{Class, Frame, Refusal, Transport};
use replication::store::Context;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;

use super::tag;

/// Maximum number of messages queued for chitchat or for the transport. Further ones are dropped.
const MAX_QUEUED: usize = 64;

/// Maximum number of exchanges in flight that this node started.
const MAX_IN_FLIGHT: usize = 32;

/// How long to wait for the response to a gossip message, from the local chitchat instance or from a peer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Port in the virtual address by which chitchat knows each node. Acks are sent to this port.
const NODE_PORT: u16 = 5000;
/// Virtual port that marks an exchange as started by this backend. chitchat sends the Syn messages of its own
/// exchanges to another port, and those are dropped.
const GOSSIP_PORT: u16 = 5001;
/// First virtual port for incoming Syn requests. Each gets a port of its own (a ticket), so that chitchat's
/// response can be matched to the request.
const FIRST_TICKET: u16 = 10_000;

/// Size of the heartbeat and version numbers that follow each node id in a chitchat Syn or SynAck, in bytes.
const NODE_DIGEST_BYTES: usize = 24;

/// Maximum number of remembered node addresses. This is far more than a cluster has members, because the
/// addresses of nodes that have left are kept too.
pub(super) const MAX_NODES: usize = 4096;

/// Maps nodes to the virtual IPv4 addresses by which chitchat knows them. An address is the lower 32 bits of
/// the node id. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Addresses(Arc<Mutex<BTreeMap<u32, NodeId>>>);

impl Addresses {
    pub(super) fn new(nodes: &BTreeSet<NodeId>) -> Self {
        let addresses = Self(Arc::default());
        nodes.iter().for_each(|node| {
            addresses.learn(*node);
        });
        addresses
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u32, NodeId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn host(node: NodeId) -> u32 {
        (node.0 & u64::from(u32::MAX)) as u32
    }

    /// Registers the address of `node`. Returns false if too many nodes are known or another node has that
    /// address.
    pub(super) fn learn(&self, node: NodeId) -> bool {
        let mut known = self.known();
        let full = known.len() >= MAX_NODES;
        match known.get(&Self::host(node)) {
            Some(there) => *there == node,
            None if full => false,
            None => known.insert(Self::host(node), node).is_none(),
        }
    }

    fn with_port(node: NodeId, port: u16) -> SocketAddr {
        (Ipv4Addr::from(Self::host(node)), port).into()
    }

    fn node(&self, addr: SocketAddr) -> Option<NodeId> {
        let SocketAddr::V4(addr) = addr else { return None };
        self.known().get(&u32::from(*addr.ip())).copied()
    }

    /// Returns the id by which chitchat knows `node`. It includes the node's restart counter, `life`, so it
    /// changes when the counter does.
    pub(super) fn id(node: NodeId, life: u64) -> ChitchatId {
        ChitchatId::new(node.to_string(), life, Self::with_port(node, NODE_PORT))
    }

    /// Returns the node and the restart counter in a chitchat id, or `None` if the id is invalid.
    pub(super) fn named(&self, id: &ChitchatId) -> Option<(NodeId, u64)> {
        let (name, life) = (&id.node_id, id.generation_id);
        let node = NodeId(name.parse().ok()?);
        // Reject spellings such as "+7" or "07", so that each node has only one name. Formatting the number
        // and comparing the strings would be too slow, because this runs for every node in every Syn and
        // SynAck.
        let as_written = &**name == "0" || !name.starts_with(['+', '0']);
        let addressed = id.gossip_advertise_addr == Self::with_port(node, NODE_PORT);
        (as_written && addressed && self.learn(node)).then_some((node, life))
    }

    /// The address that starts a round of gossip with `node`.
    pub(super) fn gossip_address(&self, node: NodeId) -> SocketAddr {
        Self::with_port(node, GOSSIP_PORT)
    }

    /// Decodes a chitchat message. Refuses a message that is malformed or names a node with an invalid id or
    /// address.
    pub(super) fn decode(&self, bytes: &[u8]) -> Result<ChitchatMessage, Refusal> {
        self.names_nodes_only(bytes).ok_or_else(|| Refusal("gossip about an impossible node".into()))?;
        let mut rest = bytes;
        match ChitchatMessage::deserialize(&mut rest) {
            Ok(message) if rest.is_empty() => Ok(message),
            Ok(_) => Err(Refusal(format!("{} bytes after a gossip message", rest.len()))),
            Err(error) => Err(Refusal(format!("malformed gossip: {error}"))),
        }
    }

    /// Checks that all node ids in the message's digest (chitchat's list of known nodes and their versions)
    /// are valid, because chitchat adds every node that it finds there.
    ///
    /// Only Syn (type 0) and SynAck (type 1) have a digest. It starts after four bytes of magic number,
    /// version and type. It consists of a count and the ids, each followed by a heartbeat and versions.
    fn names_nodes_only(&self, bytes: &[u8]) -> Option<()> {
        let (head, mut rest) = bytes.split_at_checked(4)?;
        if head[3] > 1 {
            return Some(());
        }
        let (count, digests) = rest.split_at_checked(2)?;
        rest = digests;
        for _ in 0..u16::from_le_bytes([count[0], count[1]]) {
            self.named(&ChitchatId::deserialize(&mut rest).ok()?)?;
            rest = rest.get(NODE_DIGEST_BYTES..)?;
        }
        Some(())
    }
}

type Inbound = (SocketAddr, ChitchatMessage);

#[derive(Debug)]
struct Outgoing {
    to: NodeId,
    message: Vec<u8>,
    /// Whether the message is a Syn. Only the response to a Syn is passed back to chitchat.
    is_syn: bool,
}

#[derive(Debug, Default)]
struct Tickets {
    last: u16,
    waiting: BTreeMap<u16, oneshot::Sender<Bytes>>,
}

/// Passes messages between chitchat and a transport.
#[derive(Debug, Clone)]
pub(super) struct Bridge {
    addresses: Addresses,
    inbound: mpsc::Sender<Inbound>,
    tickets: Arc<Mutex<Tickets>>,
    /// Notified when chitchat has processed a message.
    processed: Arc<Notify>,
}

/// The channel ends that [`start`] needs to connect a [`Bridge`] to chitchat's socket and to the task that
/// sends chitchat's messages.
#[derive(Debug)]
pub(super) struct Ends {
    inbox: mpsc::Receiver<Inbound>,
    outbox: mpsc::Sender<Outgoing>,
    outgoing: mpsc::Receiver<Outgoing>,
}

impl Bridge {
    pub(super) fn new(addresses: Addresses) -> (Self, Ends) {
        let (inbound, inbox) = mpsc::channel(MAX_QUEUED);
        let (outbox, outgoing) = mpsc::channel(MAX_QUEUED);
        let bridge = Self { addresses, inbound, tickets: Arc::default(), processed: Arc::default() };
        (bridge, Ends { inbox, outbox, outgoing })
    }

    fn tickets(&self) -> MutexGuard<'_, Tickets> {
        self.tickets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until chitchat has processed another message.
    pub(super) async fn processed(&self) {
        self.processed.notified().await;
    }

    /// Passes a peer's gossip message to chitchat. Answers a Syn with chitchat's SynAck, and an Ack with an
    /// empty frame.
    pub(super) async fn on_message(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let message = self.addresses.decode(&request.head)?;
        let busy = || Refusal("too many gossip messages at once".into());
        let is_syn = match message {
            ChitchatMessage::Syn { .. } => true,
            ChitchatMessage::Ack { .. } => false,
            _ => return Err(Refusal("a response without a request".into())),
        };
        let (port, answer) = if is_syn { self.ticket().ok_or_else(busy)? } else { (NODE_PORT, None) };
        if !self.addresses.learn(from) {
            return Err(Refusal(format!("too many nodes are known to add node {from}")));
        }
        let addr = Addresses::with_port(from, port);
        self.inbound.try_send((addr, message)).map_err(|_| busy())?;
        let Some(answer) = answer else { return Ok(Frame::default()) };
        let answered = tokio::time::timeout(ANSWER_TIMEOUT, answer).await;
        self.tickets().waiting.remove(&port);
        match answered {
            Ok(Ok(answer)) => Ok(Frame::new(0, answer)),
            _ => Err(Refusal("chitchat has stopped".into())),
        }
    }

    fn ticket(&self) -> Option<(u16, Option<oneshot::Receiver<Bytes>>)> {
        let mut tickets = self.tickets();
        tickets.waiting.retain(|_, waiting| !waiting.is_closed());
        if tickets.waiting.len() >= MAX_QUEUED {
            return None;
        }
        tickets.last = tickets.last.checked_add(1).unwrap_or(0).max(FIRST_TICKET);
        let (sender, receiver) = oneshot::channel();
        let port = tickets.last;
        tickets.waiting.insert(port, sender);
        Some((port, Some(receiver)))
    }

    /// Sends chitchat's messages until it ends.
    async fn send_all(self, mut queue: mpsc::Receiver<Outgoing>, transport: Arc<dyn Transport>) {
        let mut in_flight = JoinSet::new();
        while let Some(outgoing) = queue.recv().await {
            while in_flight.try_join_next().is_some() {}
            if in_flight.len() < MAX_IN_FLIGHT {
                in_flight.spawn(self.clone().exchange(outgoing, transport.clone()));
            }
        }
    }

    async fn exchange(self, outgoing: Outgoing, transport: Arc<dyn Transport>) {
        let request = Frame::new(tag::MESSAGE, outgoing.message);
        let request = transport.request(outgoing.to, Class::Digest, request);
        let Ok(Ok(response)) = tokio::time::timeout(ANSWER_TIMEOUT, request).await else { return };
        if !outgoing.is_syn {
            return;
        }
        let addr = Addresses::with_port(outgoing.to, NODE_PORT);
        if let Ok(message @ ChitchatMessage::SynAck { .. }) = self.addresses.decode(&response.head) {
            let _ = self.inbound.try_send((addr, message));
        }
    }
}

/// The transport given to chitchat. It hands out its one prepared socket, and fails if it is opened again.
struct Opener(Mutex<Option<Socket>>);

struct Socket {
    bridge: Bridge,
    inbox: mpsc::Receiver<Inbound>,
    outbox: mpsc::Sender<Outgoing>,
}

/// Starts chitchat on `bridge`, and a task that sends its messages.
pub(super) async fn start(
    config: chitchat::ChitchatConfig,
    values: Vec<(String, String)>,
    bridge: Bridge,
    ends: Ends,
    context: &Context,
) -> Result<chitchat::ChitchatHandle, String> {
    let Ends { inbox, outbox, outgoing } = ends;
    context.spawn(bridge.clone().send_all(outgoing, context.transport.clone()));
    let opener = Opener(Mutex::new(Some(Socket { bridge, inbox, outbox })));
    chitchat::spawn_chitchat(config, values, &opener).await.map_err(|error| error.to_string())
}

#[async_trait]
impl chitchat::transport::Transport for Opener {
    async fn open(&self, _addr: SocketAddr) -> Result<Box<dyn chitchat::transport::Socket>, anyhow::Error> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let socket = socket.ok_or_else(|| anyhow::anyhow!("opened twice"))?;
        Ok(Box::new(socket))
    }
}

#[async_trait]
impl chitchat::transport::Socket for Socket {
    /// Queues a message, or drops it if the queue is full. This must not block, because it would stall
    /// chitchat.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> Result<(), anyhow::Error> {
        let is_syn = matches!(message, ChitchatMessage::Syn { .. });
        if is_syn && to.port() != GOSSIP_PORT {
            return Ok(());
        }
        let message = message.serialize_to_vec();
        if to.port() >= FIRST_TICKET {
            if let Some(waiting) = self.bridge.tickets().waiting.remove(&to.port()) {
                let _ = waiting.send(message.into());
            }
        } else if let Some(to) = self.bridge.addresses.node(to) {
            let _ = self.outbox.try_send(Outgoing { to, message, is_syn });
        }
        Ok(())
    }

    async fn recv(&mut self) -> Result<Inbound, anyhow::Error> {
        // chitchat calls `recv` only after it has processed the previous message, so signal that now.
        self.bridge.processed.notify_one();
        self.inbox.recv().await.ok_or_else(|| anyhow::anyhow!("closed"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn addresses() -> Addresses {
        Addresses::new(&[3, 70_000, u64::MAX].map(NodeId).into())
    }

    #[test]
    fn every_node_has_exactly_one_address() {
        let addresses = addresses();
        for node in [3, 70_000, u64::MAX].map(NodeId) {
            let id = Addresses::id(node, 7);
            assert_eq!(addresses.named(&id), Some((node, 7)));
            for other in ["4".to_owned(), format!("0{node}"), format!("+{node}")] {
                assert_eq!(addresses.named(&ChitchatId { node_id: other.into(), ..id.clone() }), None);
            }
        }
        let joins = Addresses::id(NodeId(4), 0);
        assert_eq!(addresses.named(&joins), Some((NodeId(4), 0)));
        assert!(!addresses.learn(NodeId(4 + (1 << 32))), "its address is another node's");
    }

    #[test]
    fn the_number_of_known_nodes_is_limited() {
        let addresses = Addresses::new(&(0..MAX_NODES as u64).map(NodeId).collect());
        assert!(addresses.learn(NodeId(7)) && !addresses.learn(NodeId(MAX_NODES as u64)));
        assert_eq!(addresses.named(&Addresses::id(NodeId(70_000), 0)), None);
    }

    #[test]
    fn a_message_that_names_an_impossible_node_is_refused() {
        let syn = |id: &ChitchatId| {
            let mut bytes = vec![0x53, 0xb0, 0, 0, 1, 0];
            id.serialize(&mut bytes);
            bytes.extend([0; NODE_DIGEST_BYTES]);
            "run".to_owned().serialize(&mut bytes);
            bytes
        };
        let member = Addresses::id(NodeId(3), 0);
        assert!(addresses().decode(&syn(&member)).is_ok());
        let impossible = ChitchatId::new("4", 0, member.gossip_advertise_addr);
        assert!(addresses().decode(&syn(&impossible)).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_message_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = addresses().decode(&bytes);
            let _ = addresses().decode(&[&[0x53, 0xb0, 0, 1][..], &bytes].concat());
        }
    }
}

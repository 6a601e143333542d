//! Carries chitchat's datagrams over the store's authenticated transport.
//!
//! A handshake is a SYN, a SYN-ACK and an ACK. The first two travel as a request and its response. Like UDP, the
//! socket drops what it cannot deliver. The library's interval is fixed, so on a crowded network the socket also drops
//! whole rounds of gossip.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use replication::prelude::*;
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

/// The tag of the library's messages.
pub(crate) const TAG: u8 = 48;
/// The library fills at most one UDP datagram.
const MAX_MESSAGE_BYTES: usize = 64 * 1024;
const MAX_QUEUED_MESSAGES: usize = 1024;
const MAX_REQUESTS_PER_PEER: usize = 4;

/// Returns the made-up address by which the library knows `node`. Every digest lists it, so it is short if possible.
pub(crate) fn address_of(node: NodeId) -> SocketAddr {
    match u32::try_from(node.0) {
        Ok(id) => (Ipv4Addr::from_bits(id), 0).into(),
        Err(_) => (Ipv6Addr::from_bits(node.0.into()), 0).into(),
    }
}

/// The inverse of [`address_of`].
pub(crate) fn node_at(address: SocketAddr) -> NodeId {
    match address.ip() {
        IpAddr::V4(ip) => NodeId(ip.to_bits().into()),
        IpAddr::V6(ip) => NodeId(ip.to_bits() as u64),
    }
}

/// Compresses the message. chitchat 0.13 compresses its digests itself, and only our transport keeps us from using it.
fn encode(message: &ChitchatMessage) -> std::io::Result<Frame> {
    Ok(Frame::new(TAG, zstd::bulk::compress(&message.serialize_to_vec(), 1)?))
}

pub(crate) fn decode(frame: &Frame) -> Result<ChitchatMessage, Refusal> {
    let bytes =
        zstd::bulk::decompress(&frame.head, MAX_MESSAGE_BYTES).map_err(|error| Refusal(error.to_string()))?;
    ChitchatMessage::deserialize(&mut &bytes[..]).map_err(|error| Refusal(error.to_string()))
}

struct Incoming {
    from: NodeId,
    message: ChitchatMessage,
    response: Option<oneshot::Sender<Frame>>,
}

/// Passes the requests of peers to the library.
pub(crate) struct Inbox(mpsc::Sender<Incoming>);

impl Inbox {
    /// Returns the library's response, or an empty frame if it has none.
    pub(crate) async fn handle(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let (sender, response) = oneshot::channel();
        _ = self.0.try_send(Incoming { from, message: decode(request)?, response: Some(sender) });
        Ok(response.await.unwrap_or_default())
    }
}

/// Returns a node's inbox, and the transport on which the library reads it. Requests end after `timeout`.
pub(crate) fn open(context: Context, timeout: Duration) -> (Inbox, impl Transport) {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let inbox = Inbox(sender.clone());
    let socket = StoreSocket {
        context,
        timeout,
        sender,
        receiver,
        response: None,
        requests: BTreeMap::new(),
        round: None,
    };
    (inbox, SingleSocket(Mutex::new(Some(socket))))
}

struct SingleSocket(Mutex<Option<StoreSocket>>);

#[async_trait]
impl Transport for SingleSocket {
    async fn open(&self, _address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.0.lock().await.take().context("the socket is already open")?))
    }
}

struct StoreSocket {
    context: Context,
    timeout: Duration,
    sender: mpsc::Sender<Incoming>,
    receiver: mpsc::Receiver<Incoming>,
    /// Takes the response to the last message. The library sends it before it receives again.
    response: Option<oneshot::Sender<Frame>>,
    requests: BTreeMap<NodeId, Arc<Semaphore>>,
    /// When the last round of gossip began that was not dropped.
    round: Option<Instant>,
}

impl StoreSocket {
    /// Returns whether a handshake may begin now, and starts a round if one is due.
    fn keeps_pace(&mut self) -> bool {
        // The library begins all handshakes of a round at once, so half an interval tells its rounds apart.
        let half = self.context.heartbeat() / 2;
        match self.round.map(|round| round.elapsed()) {
            Some(age) if age < half => true,
            Some(age) if age + half < self.context.paced_heartbeat() => false,
            _ => {
                self.round = Some(Instant::now());
                self.context.timers.adapt_pace();
                true
            }
        }
    }
}

#[async_trait]
impl Socket for StoreSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if let Some(response) = self.response.take() {
            _ = response.send(encode(&message)?);
            return Ok(());
        }

        let class = match &message {
            // An empty ACK says nothing, and a request costs far more than the datagram would.
            ChitchatMessage::Ack { delta } if *delta == Default::default() => return Ok(()),
            ChitchatMessage::Ack { .. } => Class::Digest,
            _ if self.keeps_pace() => Class::Heartbeat,
            _ => return Ok(()),
        };
        let peer = node_at(to);
        let requests =
            self.requests.entry(peer).or_insert_with(|| Semaphore::new(MAX_REQUESTS_PER_PEER).into());
        let Ok(permit) = requests.clone().try_acquire_owned() else { return Ok(()) };

        let request = encode(&message)?;
        let context = self.context.clone();
        let timeout = self.timeout;
        let sender = self.sender.clone();
        self.context.spawn(async move {
            let response =
                context.timers.reply(timeout, context.timers.send_timed(peer, class, request)).await;
            drop(permit);
            if let Ok(Ok(response)) = response
                && let Ok(message) = decode(&response)
            {
                _ = sender.try_send(Incoming { from: peer, message, response: None });
            }
        });
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let Incoming { from, message, response } =
            self.receiver.recv().await.context("the inbox is closed")?;
        self.response = response.filter(|_| matches!(message, ChitchatMessage::Syn { .. }));
        Ok((address_of(from), message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_has_an_address() {
        for node in [0, 1, u32::MAX.into(), 1 << 32, u64::MAX].map(NodeId) {
            assert_eq!(node_at(address_of(node)), node);
        }
    }

    #[test]
    fn a_message_above_the_size_of_a_datagram_is_refused() {
        let padded = |length| {
            let mut bytes = ChitchatMessage::BadCluster.serialize_to_vec();
            bytes.resize(length, 0);
            decode(&Frame::new(TAG, zstd::bulk::compress(&bytes, 1).unwrap()))
        };
        assert!(padded(MAX_MESSAGE_BYTES).is_ok());
        assert!(padded(MAX_MESSAGE_BYTES + 1).is_err());
    }
}

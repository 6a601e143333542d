//! The UDP socket, and the QUIC parameters that depend on it.
//!
//! # Buffers and windows
//! Datagrams that overflow the socket's receive buffer are lost and sent again, and Linux's default buffer
//! (212,992 B) is smaller than one checkpoint. The node therefore requests [`SOCKET_BUFFER_BYTES`], reads
//! back the size that the kernel has granted, and divides it among the peers. On a short path,
//! [congestion control](super::congestion) keeps each connection within that share, on the assumption that
//! the peer's buffer is as large as this node's.
//!
//! If the full size is granted, 32 peers can send at once without overflowing the buffer. With the default
//! buffer only one can, so the caller must pace simultaneous uploads.
//!
//! The receive windows do not depend on the buffer. They limit memory, and throughput to one window per round
//! trip: 14 MB/s at 300 ms.

use std::fmt;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{
    ClientConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    ServerConfig, TransportConfig, VarInt,
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;
use socket2::{Domain, Protocol, Socket, Type};

use super::{BindError, QuicConfig, congestion};
use crate::{Lane, identity};

/// Default size of the send and receive buffers, in bytes. `net.core.rmem_max` may limit it.
pub const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Limits on a connection's share of the socket buffer, in bytes.
const MIN_BUFFER_SHARE_BYTES: u64 = 128 * 1024;
const MAX_BUFFER_SHARE_BYTES: u64 = 2 * 1024 * 1024;

/// Receive window of a bulk connection, in bytes.
pub const BULK_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Receive window of one request or response on a bulk connection, in bytes. quinn allows 1,024 gaps in a
/// stream, which heavy loss could exceed in a larger window.
pub const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;

/// Receive window of a control connection, in bytes. Control messages are small, so a small window suffices,
/// and it leaves the socket's buffer free for bulk data.
pub const CONTROL_WINDOW_BYTES: u32 = 64 * 1024;

/// Smallest step of path MTU discovery, which searches for the largest packet size between 1200 and 1452
/// bytes. The step exceeds half of that range, so the first probe already tests Ethernet's maximum. This
/// saves traffic: with small steps the search needs five probes, which made up 90% of a cluster's start-up
/// traffic.
const LEAST_MTU_STEP_BYTES: u16 = 127;

/// Maximum number of concurrent requests of a peer on a control connection. Further ones wait at the sender.
pub const MAX_CONTROL_STREAMS: u32 = 256;
/// Maximum number of concurrent requests of a peer on a bulk connection. Further ones wait at the sender.
pub const MAX_BULK_STREAMS: u32 = 32;

/// Size of the buffers for QUIC's unreliable datagrams. They can be tiny, because the only such datagrams are
/// one-byte [pings](super::silence).
const PING_BUFFER_BYTES: usize = 256;

const CONNECTION_ID_BYTES: usize = 8;

/// Binds a UDP socket to `addr` and requests send and receive buffers of `wanted` bytes. Returns the socket
/// and the size of the receive buffer that the kernel granted.
pub(super) fn open(addr: SocketAddr, wanted: usize) -> Result<(UdpSocket, usize), BindError> {
    let failed = |error: std::io::Error| BindError::Socket { addr, error };
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP)).map_err(failed)?;
    for (what, result) in
        [("receive", socket.set_recv_buffer_size(wanted)), ("send", socket.set_send_buffer_size(wanted))]
    {
        if let Err(error) = result {
            tracing::debug!(%addr, %error, "the kernel keeps its default {what} buffer");
        }
    }
    socket.bind(&addr.into()).map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => BindError::AddressInUse { addr },
        _ => BindError::Socket { addr, error },
    })?;
    // Linux reports twice the granted size. The other half is for its own bookkeeping.
    let granted = socket.recv_buffer_size().map_err(failed)? / 2;
    if granted < wanted {
        tracing::info!(%addr, granted, "receive buffer below {wanted} B: raise net.core.rmem_max");
    }
    Ok((socket.into(), granted))
}

/// Returns each connection's share of a socket buffer of `granted` bytes, in bytes.
pub(crate) fn buffer_share(granted: usize, peers: usize) -> u64 {
    let share = (granted / peers.max(1)) as u64;
    share.clamp(MIN_BUFFER_SHARE_BYTES, MAX_BUFFER_SHARE_BYTES)
}

/// Returns a QUIC endpoint configuration with which a restarted node can end the connections of its previous
/// process at once, by sending stateless resets.
///
/// Two settings make this work. The reset key is derived from the node's identity, so it is the same after a
/// restart and peers accept the resets. Connection ids are not validated (see `RandomIds`), so the node
/// answers packets of old connections instead of dropping them.
pub(super) fn endpoint_config(config: &QuicConfig) -> Result<EndpointConfig, BindError> {
    let key = ResetKey(config.identity.derive_key("checkpoint transport, stateless reset key, 1"));
    let mut endpoint = EndpointConfig::new(Arc::new(key));
    let mut seed = [0; 32];
    identity::random(&mut seed).map_err(|error| BindError::Crypto(error.to_string()))?;
    endpoint.cid_generator(move || Box::new(RandomIds(ChaCha20Rng::from_seed(seed))));
    Ok(endpoint)
}

/// Creates the TLS and transport parameters of an endpoint's connections.
pub(super) struct ConnectionConfigs {
    server: ServerConfig,
    control: ClientConfig,
    bulk: ClientConfig,
    control_idle_timeout: IdleTimeout,
    bulk_idle_timeout: IdleTimeout,
    control_keep_alive: Duration,
    congestion: Arc<congestion::Factory>,
}

impl ConnectionConfigs {
    pub(super) fn new(config: &QuicConfig, buffer_share_bytes: u64) -> Result<Self, BindError> {
        let idle_timeout = |lane: Lane| {
            IdleTimeout::try_from(lane.idle_time(config.quic_idle_timeout()))
                .map_err(|_| BindError::Config("the idle timeout is too long for QUIC".into()))
        };

        Ok(Self {
            server: server_config(config)?,
            control: client_config(config, Lane::Control)?,
            bulk: client_config(config, Lane::Bulk)?,
            control_idle_timeout: idle_timeout(Lane::Control)?,
            bulk_idle_timeout: idle_timeout(Lane::Bulk)?,
            control_keep_alive: config.quic_keep_alive(),
            congestion: Arc::new(congestion::Factory { buffer_share_bytes }),
        })
    }

    /// Returns the parameters of an accepted connection. Its lane is known only after the handshake, so it
    /// starts as a bulk connection, and `link` adjusts it later. Until it is admitted, its window is small.
    pub(super) fn accepting(&self, initial_rtt: Duration) -> ServerConfig {
        let mut transport = self.transport(Lane::Bulk, initial_rtt);
        transport.receive_window(VarInt::from_u32(CONTROL_WINDOW_BYTES));

        let mut server = self.server.clone();
        server.transport_config(Arc::new(transport));
        server
    }

    /// Returns the parameters of a dialled connection.
    pub(super) fn dialling(&self, lane: Lane, initial_rtt: Duration) -> ClientConfig {
        // A ping and its acknowledgement keep both ends alive. If the accepting end sent pings too, the timers
        // would expire together, and an idle connection would cause 1.7 times as much traffic.
        let mut transport = self.transport(lane, initial_rtt);
        transport.keep_alive_interval(Some(lane.idle_time(self.control_keep_alive)));

        let mut client = match lane {
            Lane::Control => self.control.clone(),
            Lane::Bulk => self.bulk.clone(),
        };
        client.transport_config(Arc::new(transport));
        client
    }

    fn transport(&self, lane: Lane, initial_rtt: Duration) -> TransportConfig {
        let (window, streams, idle_timeout) = match lane {
            Lane::Control => (CONTROL_WINDOW_BYTES, MAX_CONTROL_STREAMS, self.control_idle_timeout),
            Lane::Bulk => (BULK_WINDOW_BYTES, MAX_BULK_STREAMS, self.bulk_idle_timeout),
        };

        let mut mtu_discovery = MtuDiscoveryConfig::default();
        mtu_discovery.minimum_change(LEAST_MTU_STEP_BYTES);
        let mut transport = TransportConfig::default();
        transport
            .mtu_discovery_config(Some(mtu_discovery))
            .congestion_controller_factory(self.congestion.clone())
            .packet_threshold(u32::MAX)
            .time_threshold(congestion::LOSS_ROUND_TRIPS)
            .max_concurrent_bidi_streams(VarInt::from_u32(streams))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .stream_receive_window(VarInt::from_u32(window.min(STREAM_WINDOW_BYTES)))
            .receive_window(VarInt::from_u32(window))
            .send_window(BULK_WINDOW_BYTES.into())
            .max_idle_timeout(Some(idle_timeout))
            .initial_rtt(initial_rtt)
            .datagram_send_buffer_size(PING_BUFFER_BYTES)
            .datagram_receive_buffer_size(Some(PING_BUFFER_BYTES));
        transport
    }
}

fn server_config(config: &QuicConfig) -> Result<ServerConfig, BindError> {
    let tls = config.identity.server_config(config.plane)?;
    let crypto = QuicServerConfig::try_from(tls).map_err(|error| BindError::Crypto(error.to_string()))?;
    let mut server = ServerConfig::with_crypto(Arc::new(crypto));
    server.migration(false);
    Ok(server)
}

fn client_config(config: &QuicConfig, lane: Lane) -> Result<ClientConfig, BindError> {
    let tls = config.identity.client_config(config.plane, lane)?;
    let crypto = QuicClientConfig::try_from(tls).map_err(|error| BindError::Crypto(error.to_string()))?;
    Ok(ClientConfig::new(Arc::new(crypto)))
}

/// Signs stateless resets with keyed BLAKE3.
struct ResetKey([u8; 32]);

impl ResetKey {
    fn signature(&self, data: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(&self.0, data).as_bytes()
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(&self.signature(data));
    }

    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        // Comparing `blake3::Hash` takes constant time.
        let expected = blake3::Hash::from(self.signature(data));
        if expected == *signature { Ok(()) } else { Err(CryptoError) }
    }
}

/// Generates random connection ids. quinn's default ids are validated with a per-process key, so a restarted
/// node would drop the packets of its old connections instead of answering them with a stateless reset.
#[derive(Debug)]
struct RandomIds(ChaCha20Rng);

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; CONNECTION_ID_BYTES];
        self.0.fill_bytes(&mut id);
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

impl fmt::Debug for ResetKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetKey")
    }
}

#[cfg(test)]
mod tests {
    use quinn::{Endpoint, TokioRuntime};
    use support::NodeId;

    use super::*;
    use crate::identity::{KeySet, Plane, server_name};

    #[tokio::test]
    async fn one_probe_finds_the_mtu_of_ethernet() {
        let keys = KeySet::generate([1, 2].map(NodeId)).unwrap();
        let [dialler, listener] = [1, 2].map(|node| {
            let identity = keys.identity(NodeId(node)).unwrap();
            let config = QuicConfig::new(identity, Plane::Replication, SocketAddr::from(([127, 0, 0, 1], 0)));
            let (socket, granted) = open(config.bind, config.socket_buffer_bytes).unwrap();
            let configs = ConnectionConfigs::new(&config, buffer_share(granted, 1)).unwrap();
            let initial_rtt = Duration::from_millis(100);
            let server = configs.accepting(initial_rtt);
            let parameters = endpoint_config(&config).unwrap();
            let mut endpoint =
                Endpoint::new(parameters, Some(server), socket, Arc::new(TokioRuntime)).unwrap();
            endpoint.set_default_client_config(configs.dialling(Lane::Control, initial_rtt));
            endpoint
        });
        let name = server_name(NodeId(2));
        let dialled = dialler.connect(listener.local_addr().unwrap(), &name).unwrap();
        let accepted = async { listener.accept().await.unwrap().await };
        let (dialled, accepted) = tokio::try_join!(dialled, accepted).unwrap();
        for connection in [&dialled, &accepted] {
            let found = async {
                while connection.stats().path.current_mtu < 1452 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), found).await.unwrap();
            assert_eq!(connection.stats().path.sent_plpmtud_probes, 1);
        }
    }

    #[test]
    fn connections_share_the_buffer() {
        assert_eq!(buffer_share(212_992, 9), MIN_BUFFER_SHARE_BYTES);
        assert_eq!(buffer_share(212_992, 1), 212_992);
        assert_eq!(buffer_share(SOCKET_BUFFER_BYTES, 8), 512 * 1024);
        assert_eq!(buffer_share(SOCKET_BUFFER_BYTES, 0), MAX_BUFFER_SHARE_BYTES);
    }
}

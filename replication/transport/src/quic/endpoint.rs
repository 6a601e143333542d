//! Owns a transport's UDP socket, its QUIC endpoint and its background tasks, and shuts them down. Several
//! client transports can share one socket.
//!
//! Dialling and accepting connections is left to the `link` module.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quinn::{AsyncUdpSocket, Connection, Endpoint, Runtime as _, ServerConfig, TokioRuntime};
use support::NodeId;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::release::Releasable;
use super::tunnel::Tunnels;
use super::{BindError, CLOSE_TIMEOUT, QuicConfig, closing, link, socket};

/// A bound socket and the endpoint on it. Closes its connections when dropped.
pub(super) struct Bound {
    pub(super) endpoint: Endpoint,
    pub(super) socket: Arc<Releasable>,
    pub(super) tunnels: Arc<Tunnels>,
    /// The operating system's socket, without wrappers.
    bare_socket: Weak<dyn AsyncUdpSocket>,
    pub(super) addr: SocketAddr,
    /// Size of the socket's receive buffer that the kernel granted, in bytes.
    pub(super) granted_buffer: usize,
    /// Limits how many peers are dialled at the same time. Retries after a failure are not limited.
    pub(super) first_attempts: Arc<Semaphore>,
}

impl Bound {
    /// Binds the socket of `config`. It accepts no connections yet.
    pub(super) fn open(config: &QuicConfig) -> Result<Self, BindError> {
        tokio::runtime::Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let failed = |error| BindError::Socket { addr: config.bind, error };
        let (socket, granted_buffer) = socket::open(config.bind, config.socket_buffer_bytes)?;
        let mut socket = TokioRuntime.wrap_udp_socket(socket).map_err(failed)?;
        let bare_socket = Arc::downgrade(&socket);
        if let Some(wrap) = &config.wrap_socket {
            socket = wrap(socket);
        }
        let addr = socket.local_addr().map_err(failed)?;
        let (tunnels, socket) = Tunnels::beside(socket, addr.is_ipv6());
        let socket = Releasable::new(socket).map_err(failed)?;
        let parameters = socket::endpoint_config(config)?;
        let endpoint =
            Endpoint::new_with_abstract_socket(parameters, None, socket.clone(), Arc::new(TokioRuntime));
        Ok(Self {
            endpoint: endpoint.map_err(failed)?,
            socket,
            tunnels,
            bare_socket,
            addr,
            granted_buffer,
            first_attempts: Arc::new(Semaphore::new(link::MAX_FIRST_ATTEMPTS)),
        })
    }

    fn close(&self) {
        self.endpoint.close(closing::code::CLOSING, closing::ENDPOINT_CLOSED);
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        self.close();
    }
}

/// The socket and the tasks of an open transport. Dropping it stops them.
pub(super) struct Running {
    /// The socket. Client transports created by one call of `QuicTransport::bind_clients` share it.
    pub(super) bound: Arc<Bound>,
    pub(super) accepting: JoinSet<()>,
    pub(super) keeping: BTreeMap<NodeId, JoinSet<()>>,
}

impl Running {
    pub(super) fn accept(&self, server: ServerConfig) {
        self.bound.endpoint.set_server_config(Some(server));
    }

    /// Closes `connections` and notifies their peers, then stops the tasks. Unless other clients share the
    /// socket, also waits until the socket is released.
    pub(super) async fn shut_down(mut self, connections: Vec<Connection>) {
        if Arc::strong_count(&self.bound) == 1 {
            self.bound.close();
            for connection in connections {
                // Once this wait ends, the peer's notification is on its way, because quinn marks a
                // connection as closed and sends its last packet in one step.
                connection.closed().await;
            }
        }

        for tasks in self.keeping.values_mut() {
            tasks.shutdown().await;
        }
        self.accepting.shutdown().await;

        let Some(bound) = Arc::into_inner(self.bound) else { return };
        bound.socket.release();
        bound.tunnels.close();
        // Poll until the socket is dropped. A socket with injected delay first sends its delayed datagrams,
        // and does not signal when it is done.
        let released = async {
            while bound.bare_socket.strong_count() > 0 {
                sleep(Duration::from_millis(1)).await;
            }
        };
        if timeout(CLOSE_TIMEOUT, released).await.is_err() {
            tracing::warn!("socket not released after {CLOSE_TIMEOUT:?}");
        }
    }
}

//! Detects that a peer's process has exited while a request to it is pending.
//!
//! The probe is an empty UDP datagram to the peer's port. If the process has exited, its host responds with
//! ICMP "port unreachable" (RFC 1122, 4.1.3.1), which Linux reports to a connected socket. The exit is thus
//! detected within about half a second, long before the idle timeout.
//!
//! A live process ignores the probe. A host that is down, partitioned or behind a firewall does not respond
//! either; in that case the idle timeout detects the failure.
//!
//! A NAT or a firewall may pass only the packets of the connection, and reject the probe. So a peer counts as dead
//! only if it has also stopped answering pings. If it does answer, it is not probed again. A peer that is never
//! dialled, such as a trainer, is likely to be behind a NAT, and must also have let an earlier probe through.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use quinn::Connection;
use support::NodeId;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

use super::target::is_alias;
use super::{Shared, closing};
use crate::{Lane, TransportError};

/// Maximum number of probes in flight per endpoint. Further ones are postponed.
pub(super) const MAX_PROBES: usize = 32;

/// How long a probe waits for the host's "port unreachable" response, in addition to the round-trip time.
const GRACE: Duration = Duration::from_millis(20);

/// What probes have shown about the port of a running process. A later variant overrides an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port {
    Unknown,
    /// A probe was not rejected.
    Open,
    /// A probe was rejected although the process was running.
    Shielded,
}

/// Awaits `request` to `peer`, or fails as soon as the peer's process has exited.
pub(super) async fn unless_ended<T>(
    shared: &Shared,
    peer: NodeId,
    request: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    tokio::select! {
        biased;
        answer = request => answer,
        () = process_ended(shared, peer) => {
            Err(shared.gone(TransportError::Interrupted { peer, reason: "its process has ended".into() }))
        }
    }
}

/// Returns when the host of `peer` reports that the process is gone. Closes the connections to it.
async fn process_ended(shared: &Shared, peer: NodeId) {
    loop {
        sleep(shared.config.probe_after).await;
        let Ok(_permit) = shared.probes.try_acquire() else { continue };

        // Collect the connections before probing, so that a new connection to a restarted peer is not closed
        // by mistake.
        let lanes = [Lane::Control, Lane::Bulk];
        let connections: Vec<Connection> =
            lanes.into_iter().filter_map(|lane| shared.pool.live(peer, lane)).collect();
        let Some(connection) = connections.first() else { continue };
        if is_alias(connection.remote_address()) {
            continue;
        }
        let Some(process) = shared.pool.process(peer).filter(|process| process.port != Port::Shielded) else {
            continue;
        };

        let closed =
            port_is_closed(shared.config.bind.ip(), connection.remote_address(), connection.rtt() + GRACE);
        match closed.await {
            Ok(false) => shared.pool.probed(peer, process, Some(Port::Open)),
            Ok(true) => {
                // The last packets of a dead process must not count as its answer.
                sleep(connection.rtt() + GRACE).await;
                if join_all(connections.iter().map(closing::answers_pings)).await.contains(&true) {
                    shared.pool.probed(peer, process, Some(Port::Shielded));
                }
                match shared.pool.process(peer).map(|process| process.port) {
                    Some(Port::Shielded) => continue,
                    Some(Port::Unknown) if shared.targets_of(peer).is_empty() => continue,
                    _ => {}
                }

                shared.pool.probed(peer, process, None);
                tracing::debug!(%peer, "the process has ended");
                connections.iter().for_each(|connection| connection.close(closing::code::CLOSING, b""));
                return;
            }
            Err(error) => tracing::debug!(%peer, %error, "probe failed"),
        }
    }
}

/// Whether the host at `address` reports within `limit` that the port is closed.
pub(super) async fn port_is_closed(from: IpAddr, address: SocketAddr, limit: Duration) -> io::Result<bool> {
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.connect(address).await?;
    socket.send(&[]).await?;
    let answer = timeout(limit, socket.recv(&mut [0])).await;
    Ok(matches!(answer, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    async fn a_port_is_closed_once_its_socket_is_gone() {
        let local = IpAddr::from(Ipv4Addr::LOCALHOST);
        let socket = std::net::UdpSocket::bind((local, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        assert!(!port_is_closed(local, address, GRACE).await.unwrap());
        drop(socket);
        assert!(port_is_closed(local, address, Duration::from_secs(10)).await.unwrap());
    }
}

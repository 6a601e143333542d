//! Why a connection was closed, and whether it still works.

use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError};
use tokio::time::sleep;

/// How often, and at which minimum interval, a connected process is pinged to confirm another sign of its
/// death.
const PINGS: u32 = 4;

const PING_INTERVAL: Duration = Duration::from_millis(100);

/// The reason with which an endpoint closes its connections when it shuts down.
pub(super) const ENDPOINT_CLOSED: &[u8] = b"closed";

/// Error codes of closed connections.
pub(super) mod code {
    use quinn::VarInt;

    pub(in super::super) const CLOSING: VarInt = VarInt::from_u32(0);
    pub(in super::super) const DUPLICATE: VarInt = VarInt::from_u32(1);
    pub(in super::super) const REFUSED: VarInt = VarInt::from_u32(2);
    pub(in super::super) const REPLACED: VarInt = VarInt::from_u32(3);
    pub(in super::super) const UNUSED: VarInt = VarInt::from_u32(4);
    /// The reason is the generation of the revocation, in decimal.
    pub(in super::super) const REVOKED: VarInt = VarInt::from_u32(5);
    /// The reason is the closing node's version of the wire format, in decimal.
    pub(in super::super) const OTHER_VERSION: VarInt = VarInt::from_u32(6);
}

/// Returns whether the peer closed `connection` because it was unused. In that case the peer has not read any
/// request that was still open, so the request can be retried.
pub(super) fn ended_unused(connection: &Connection) -> bool {
    matches!(
        connection.close_reason(),
        Some(ConnectionError::ApplicationClosed(close)) if close.error_code == code::UNUSED
    )
}

/// Pings the peer a few times, and returns whether anything arrives from it meanwhile.
pub(super) async fn answers_pings(connection: &Connection) -> bool {
    let received = || connection.stats().udp_rx.datagrams;
    let before = received();
    let pause = connection.rtt().max(PING_INTERVAL);
    for _ in 0..PINGS {
        // The peer acknowledges a datagram. Sending fails once the connection is closed.
        if connection.send_datagram(Bytes::from_static(&[0])).is_err() {
            break;
        }
        sleep(pause).await;
        if received() != before && connection.close_reason().is_none() {
            return true;
        }
    }
    false
}

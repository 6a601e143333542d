//! A model of QUIC's overhead, so that simulated datagram counts match a packet capture.
//!
//! Measured with [`quic`](crate::quic) between ten nodes in network namespaces (`harness run
//! --placement netns`):
//! - A packet of [`PACKET_BYTES`] carries 1424 bytes of bulk data.
//! - Each control message uses a separate packet. An acknowledgement is piggybacked on it if one is pending,
//!   or if it is the first message after a pause.
//! - An acknowledgement needs a separate packet if no message is sent within [`MAX_ACK_DELAY`], or if it
//!   covers two messages.
//! - An idle connection costs a ping and its acknowledgement per keep-alive interval.
//! - Closing a connection takes one packet.
//!
//! Handshakes are not counted.

use std::ops::AddAssign;
use std::time::Duration;

use support::NodeId;
use support::hash::FastMap;
use tokio::time::Instant;

use crate::{DatagramCount, IdleTimeouts, Lane};

/// The UDP payload of a full packet, which QUIC's path MTU discovery finds on Ethernet.
const PACKET_BYTES: u64 = 1452;
/// QUIC's overhead per data packet: the short header, the authentication tag and the header of a stream
/// frame.
const HEADER_BYTES: u64 = 28;
/// Size of a piggybacked acknowledgement.
const ACKNOWLEDGEMENT_BYTES: u64 = 10;
/// Size of a packet without data: a ping, an acknowledgement, or a connection close.
const BARE_BYTES: u64 = 36;
/// Size of the UDP, IP and Ethernet headers of a packet. They use up bandwidth on a link, but are not
/// included in the reported byte counts.
const OUTER_HEADER_BYTES: u64 = 42;

/// Size of a full packet on a link.
pub(super) const LINK_PACKET_BYTES: u64 = PACKET_BYTES + OUTER_HEADER_BYTES;
/// Size of a separate acknowledgement on a link.
pub(super) const LINK_ACK_BYTES: u64 = BARE_BYTES + OUTER_HEADER_BYTES;

/// How long an acknowledgement waits for a message to piggyback on.
pub(super) const MAX_ACK_DELAY: Duration = Duration::from_millis(25);

/// An amount of traffic: a number of datagrams and their total size in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) datagrams: u64,
    pub(super) bytes: u64,
}

impl Cost {
    pub(super) fn link_bytes(self) -> u64 {
        self.bytes + self.datagrams * OUTER_HEADER_BYTES
    }

    /// The inverse of [`link_bytes`](Self::link_bytes).
    pub(super) fn of_link_bytes(datagrams: u64, link_bytes: u64) -> Self {
        Self { datagrams, bytes: link_bytes.saturating_sub(datagrams * OUTER_HEADER_BYTES) }
    }

    /// Returns the cost of packets without data.
    pub(super) fn bare(datagrams: u64) -> Self {
        Self { datagrams, bytes: datagrams * BARE_BYTES }
    }

    /// Adds this cost to the sent counters of `count`.
    pub(super) fn add_to(self, count: &mut DatagramCount) {
        count.sent_datagrams += self.datagrams;
        count.sent_bytes += self.bytes;
    }
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Self) {
        self.datagrams += other.datagrams;
        self.bytes += other.bytes;
    }
}

pub(super) fn of_frame(bytes: u64) -> Cost {
    let datagrams = bytes.div_ceil(PACKET_BYTES - HEADER_BYTES);
    Cost { datagrams, bytes: bytes + datagrams * HEADER_BYTES }
}

/// Tracks when each connection of a node was last used. The pings and acknowledgements that QUIC would send
/// are computed from these times instead of being simulated.
#[derive(Debug, Default)]
pub(super) struct KeepAlive(FastMap<NodeId, Peer>);

#[derive(Debug, Default)]
struct Peer {
    /// When the connection of each lane was last used, if it is open.
    last_used: [Option<Instant>; 2],
    /// The number of open requests from or to this peer.
    requests: u32,
    /// The number of relays through which this peer is reached. The pings that the relays forward are added
    /// to this node's counters.
    relays: u64,
    /// The arrival time of the control message that this node has not acknowledged yet, if any.
    unacknowledged: Option<Instant>,
}

impl Peer {
    /// Returns the cost of the keep-alives that this node has sent on the connection of `lane` since its last
    /// use. Each end sends one packet per interval: the ping or its acknowledgement.
    fn pings(&self, lane: Lane, now: Instant, timeouts: IdleTimeouts) -> Cost {
        let is_waiting = lane == Lane::Control && self.requests > 0;
        let interval =
            if is_waiting { timeouts.keep_alive } else { lane.idle_time(timeouts.quiet_keep_alive) };
        let idle = self.last_used[lane as usize].map(|last| now - last).filter(|idle| *idle >= interval);
        let pings = idle.map_or(0, |idle| (idle.as_nanos() / interval.as_nanos().max(1)) as u64);
        Cost::bare(pings * (1 + self.relays))
    }
}

impl KeepAlive {
    fn peer(&mut self, peer: NodeId) -> &mut Peer {
        self.0.entry(peer).or_default()
    }

    pub(super) fn set_relays(&mut self, peer: NodeId, relays: u64) {
        self.peer(peer).relays = relays;
    }

    /// Records a control message from `peer`. Returns the cost of a standalone acknowledgement, if one was
    /// needed.
    pub(super) fn received(&mut self, peer: NodeId, now: Instant) -> Cost {
        let peer = self.peer(peer);
        let Some(first) = peer.unacknowledged.replace(now) else { return Cost::default() };
        if now < first + MAX_ACK_DELAY {
            // One acknowledgement covers both messages.
            peer.unacknowledged = None;
        }
        Cost::bare(1)
    }

    /// Records a control message to `peer`. Must be called before [`Self::used`]. Returns the cost of the
    /// piggybacked acknowledgement, plus that of a standalone one if it was overdue.
    pub(super) fn sent(&mut self, peer: NodeId, now: Instant) -> Cost {
        let since = |then: Instant| now.saturating_duration_since(then);
        let peer = self.peer(peer);
        let waited = peer.unacknowledged.take().map(since);
        let paused = peer.last_used[Lane::Control as usize].is_none_or(|last| since(last) >= MAX_ACK_DELAY);
        let alone = Cost::bare(u64::from(waited >= Some(MAX_ACK_DELAY)));
        let along = if waited.is_some() || paused { ACKNOWLEDGEMENT_BYTES } else { 0 };
        Cost { bytes: alone.bytes + along, ..alone }
    }

    /// Adds `by` to the number of open requests from or to `peer`, which determines the keep-alive interval.
    /// Returns the cost of the pings that were sent before this change.
    pub(super) fn change_requests(
        &mut self,
        peer: NodeId,
        by: i32,
        now: Instant,
        timeouts: IdleTimeouts,
    ) -> Cost {
        let peer = self.peer(peer);
        let pings = peer.pings(Lane::Control, now, timeouts);
        if let Some(last) = &mut peer.last_used[Lane::Control as usize] {
            // Move the last use forward, so that these pings are not counted again. Keep it `MAX_ACK_DELAY`
            // in the past, so that the next message still counts as the first one after a pause.
            *last = (*last).max(now - MAX_ACK_DELAY);
        }
        peer.requests = peer.requests.saturating_add_signed(by);
        pings
    }

    pub(super) fn opened(&mut self, peer: NodeId, lane: Lane, now: Instant) {
        self.peer(peer).last_used[lane as usize] = Some(now);
    }

    /// Records the loss of the `lane` connection to `peer`. Returns the cost of its keep-alives since its
    /// last use.
    pub(super) fn lost(&mut self, peer: NodeId, lane: Lane, now: Instant, timeouts: IdleTimeouts) -> Cost {
        let peer = self.peer(peer);
        if lane == Lane::Control {
            // A lost connection needs no acknowledgement.
            peer.unacknowledged = None;
        }
        let pings = peer.pings(lane, now, timeouts);
        peer.last_used[lane as usize] = None;
        pings
    }

    /// Records a message to or from `peer`. Returns the cost of the keep-alives since the previous message.
    pub(super) fn used(&mut self, peer: NodeId, lane: Lane, now: Instant, timeouts: IdleTimeouts) -> Cost {
        let peer = self.peer(peer);
        let pings = peer.pings(lane, now, timeouts);
        peer.last_used[lane as usize] = Some(now);
        pings
    }

    /// Returns the cost of the keep-alives on all connections of `lane` since their last use.
    pub(super) fn since(&self, lane: Lane, now: Instant, timeouts: IdleTimeouts) -> Cost {
        Cost::bare(self.0.values().map(|peer| peer.pings(lane, now, timeouts).datagrams).sum())
    }

    /// Returns the cost of closing all connections of `lane`.
    pub(super) fn close(&self, lane: Lane) -> Cost {
        Cost::bare(self.0.values().filter(|peer| peer.last_used[lane as usize].is_some()).count() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every(interval: Duration) -> IdleTimeouts {
        IdleTimeouts { keep_alive: interval / 10, idle_timeout: interval, quiet_keep_alive: interval }
    }

    #[test]
    fn a_connection_is_pinged_more_often_while_a_request_is_open() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let peer = NodeId(2);
        let mut keeps = KeepAlive::default();
        keeps.opened(peer, Lane::Control, start);
        keeps.change_requests(peer, 1, start, every(second));
        assert_eq!(keeps.since(Lane::Control, start + second, every(second)).datagrams, 10);
    }

    #[test]
    fn frames_have_headers_and_fill_their_packets() {
        assert_eq!(of_frame(28), Cost { datagrams: 1, bytes: 56 });
        assert_eq!(of_frame(14_240), Cost { datagrams: 10, bytes: 14_520 });
    }

    #[test]
    fn an_acknowledgement_is_piggybacked_unless_overdue_or_for_two_messages() {
        let start = Instant::now();
        let peer = NodeId(2);
        let hour = Duration::from_secs(3600);
        let at = |ms| start + Duration::from_millis(ms);
        let along = Cost { datagrams: 0, bytes: ACKNOWLEDGEMENT_BYTES };
        let both = Cost { datagrams: 1, bytes: BARE_BYTES + ACKNOWLEDGEMENT_BYTES };
        let mut keeps = KeepAlive::default();
        keeps.used(peer, Lane::Control, at(0), every(hour));
        assert_eq!([keeps.received(peer, at(0)), keeps.sent(peer, at(20))], [Cost::default(), along]);
        assert_eq!(keeps.sent(peer, at(21)), Cost::default(), "nothing was left to be acknowledged");
        assert_eq!(
            [keeps.received(peer, at(100)), keeps.received(peer, at(101))],
            [Cost::default(), Cost::bare(1)]
        );
        assert_eq!(keeps.sent(peer, at(200)), along, "the first after a pause");
        assert_eq!([keeps.received(peer, at(300)), keeps.sent(peer, at(325))], [Cost::default(), both]);
        assert_eq!(
            [keeps.received(peer, at(400)), keeps.received(peer, at(500))],
            [Cost::default(), Cost::bare(1)]
        );
        assert_eq!(keeps.sent(peer, at(510)), along);
    }

    #[test]
    fn a_new_connection_does_not_acknowledge_messages_of_a_lost_one() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let peer = NodeId(2);
        let mut keeps = KeepAlive::default();
        keeps.received(peer, start);
        keeps.lost(peer, Lane::Control, start, every(second));
        keeps.opened(peer, Lane::Control, start + second);
        assert_eq!(keeps.sent(peer, start + second), Cost::default());
    }

    #[test]
    fn only_quiet_connections_are_kept_alive() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let peer = NodeId(2);
        let mut keeps = KeepAlive::default();
        keeps.opened(peer, Lane::Control, start);
        keeps.opened(peer, Lane::Bulk, start);
        assert_eq!(keeps.used(peer, Lane::Control, start + second / 2, every(second)), Cost::default());
        assert_eq!(keeps.used(peer, Lane::Control, start + second * 3, every(second)).datagrams, 2);
        let now = start + second * 19;
        let quiet = [Lane::Control, Lane::Bulk].map(|lane| keeps.since(lane, now, every(second)).datagrams);
        assert_eq!(quiet, [16, 2], "the bulk keep-alive interval is eight times as long");
        assert_eq!(keeps.close(Lane::Bulk).datagrams, 1);
        assert_eq!(keeps.lost(peer, Lane::Bulk, now, every(second)).datagrams, 2);
        assert_eq!(keeps.since(Lane::Bulk, now + second, every(second)), Cost::default());
    }
}

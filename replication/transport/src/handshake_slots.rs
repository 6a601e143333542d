//! Limits a listener's incoming handshakes, so that strangers who never finish theirs cannot keep a peer out.
//!
//! Each source has its own limit. If many sources fill all slots, a new handshake displaces the oldest one of
//! the source that has the most.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use tokio::sync::oneshot;

/// Maximum number of concurrent incoming handshakes.
const MAX_HANDSHAKES: usize = 256;
/// From this many running handshakes on, the listener is [busy](HandshakeSlots::is_busy).
const BUSY_THRESHOLD: usize = 64;
/// Maximum number of concurrent handshakes from one IPv4 address or IPv6 subnet, while the listener is busy.
const MAX_HANDSHAKES_PER_SOURCE: usize = 16;

/// Counts as a running handshake until it is dropped.
#[derive(Debug)]
pub(super) struct HandshakeSlot {
    displaced: oneshot::Receiver<!>,
}

impl HandshakeSlot {
    /// Awaits `handshake`. Returns `None` if a newer handshake takes the slot first.
    pub(super) async fn run<T>(self, handshake: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            outcome = handshake => Some(outcome),
            _ = self.displaced => None,
        }
    }
}

#[derive(Debug)]
struct Running {
    source: Option<IpAddr>,
    /// Dropping it ends the handshake.
    slot: oneshot::Sender<!>,
}

/// The running incoming handshakes, oldest first.
#[derive(Debug, Default)]
pub(super) struct HandshakeSlots(Vec<Running>);

impl HandshakeSlots {
    /// Returns whether a dialler must prove its address before it gets a slot.
    pub(super) fn is_busy(&mut self) -> bool {
        self.forget_ended();
        self.0.len() >= BUSY_THRESHOLD
    }

    /// Returns a slot, unless the dialler's source has used up its share.
    ///
    /// `address` is `None` if it is not validated. It may then be forged, and must not count against its owner.
    pub(super) fn admit(&mut self, address: Option<IpAddr>) -> Option<HandshakeSlot> {
        let source = address.map(source_of);
        if self.is_busy() {
            let of_source = self.0.iter().filter(|running| running.source == source).count();
            if of_source >= MAX_HANDSHAKES_PER_SOURCE {
                return None;
            }
        }
        Some(self.admit_shared(address))
    }

    /// Like [`admit`](Self::admit), for an address that peers may share with strangers, such as a proxy's. It refuses
    /// nobody, so idle strangers at that address keep nobody out.
    pub(super) fn admit_shared(&mut self, address: Option<IpAddr>) -> HandshakeSlot {
        self.forget_ended();
        if self.0.len() >= MAX_HANDSHAKES {
            self.displace_one();
        }

        let (slot, displaced) = oneshot::channel();
        self.0.push(Running { source: address.map(source_of), slot });
        HandshakeSlot { displaced }
    }

    fn forget_ended(&mut self) {
        self.0.retain(|running| !running.slot.is_closed());
    }

    fn displace_one(&mut self) {
        let mut counts = BTreeMap::<_, usize>::new();
        for running in &self.0 {
            *counts.entry(running.source).or_default() += 1;
        }

        let most = counts.values().max();
        if let Some(oldest) = self.0.iter().position(|running| counts.get(&running.source) == most) {
            self.0.remove(oldest);
        }
    }
}

/// One machine usually controls a whole /64 subnet of IPv6.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;

    use super::*;

    fn is_displaced(slot: HandshakeSlot) -> bool {
        slot.run(pending::<()>()).now_or_never().is_some()
    }

    #[test]
    fn strangers_displace_each_other_and_not_an_older_handshake_of_a_peer() {
        let mut slots = HandshakeSlots::default();
        let peer = slots.admit(Some([10, 0, 0, 1].into())).unwrap();

        let addresses = (1..=100).cycle().take(1000).map(|host| IpAddr::from([10, 0, 1, host]));
        let strangers: Vec<_> = addresses.filter_map(|address| slots.admit(Some(address))).collect();

        assert!(!is_displaced(peer));
        let running = strangers.into_iter().map(is_displaced).filter(|displaced| !displaced);
        assert_eq!(running.count(), MAX_HANDSHAKES - 1);
    }
}

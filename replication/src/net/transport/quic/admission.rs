//! Shares an endpoint's handshakes, connections and request slots, so that no peer can use up those of others.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pool::lock;
use crate::checkpoint::NodeId;
use crate::net::transport::{Budget, Lane};

/// Maximum number of concurrent incoming handshakes. Further ones are refused, and their diallers retry.
const MAX_HANDSHAKES: usize = 256;
/// While this many handshakes are running, a dialler must first prove its address (RFC 9000, section 8.1.2).
const RETRY_THRESHOLD: usize = 64;
/// Maximum number of concurrent handshakes from one validated IPv4 address or IPv6 subnet.
const MAX_HANDSHAKES_PER_SOURCE: usize = 16;

/// Maximum number of requests handled concurrently on the control lane, over all trusted peers. Further ones
/// wait before their body is read.
const MAX_CONTROL_HANDLERS: usize = 1024;
/// The same for the bulk lane. It is lower, because each bulk request may hold a large body in memory.
const MAX_BULK_HANDLERS: usize = 64;

/// What happens to an incoming connection attempt.
#[derive(Debug)]
pub(super) enum Verdict {
    Accept(HandshakeSlot),
    /// The dialler must repeat its attempt with a token that is sent to its address.
    Retry,
    Refuse,
}

/// Counts as a running handshake until it is dropped.
#[derive(Debug)]
pub(super) struct HandshakeSlot {
    _source: Arc<Option<IpAddr>>,
}

/// The running incoming handshakes, each with its source if that is validated. Other addresses may be forged,
/// so they must not count against their owners.
#[derive(Debug, Default)]
pub(super) struct HandshakeSlots(Vec<Arc<Option<IpAddr>>>);

impl HandshakeSlots {
    pub(super) fn admit(&mut self, address: IpAddr, is_validated: bool) -> Verdict {
        self.0.retain(|source| Arc::strong_count(source) > 1);
        let source = is_validated.then(|| source_of(address));

        if self.0.len() >= RETRY_THRESHOLD {
            if !is_validated {
                return Verdict::Retry;
            }
            let of_source = self.0.iter().filter(|other| ***other == source).count();
            if self.0.len() >= MAX_HANDSHAKES || of_source >= MAX_HANDSHAKES_PER_SOURCE {
                return Verdict::Refuse;
            }
        }

        let source = Arc::new(source);
        self.0.push(source.clone());
        Verdict::Accept(HandshakeSlot { _source: source })
    }
}

/// One machine usually controls a whole /64 subnet of IPv6.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Limits how many requests are handled at once. The lanes have separate limits, so that bulk requests never
/// delay a vote.
#[derive(Debug)]
pub(super) struct RequestSlots {
    control: Semaphore,
    bulk: Semaphore,
}

impl RequestSlots {
    fn new(control: usize, bulk: usize) -> Self {
        Self { control: Semaphore::new(control), bulk: Semaphore::new(bulk) }
    }

    pub(super) fn of(&self, lane: Lane) -> &Semaphore {
        match lane {
            Lane::Control => &self.control,
            Lane::Bulk => &self.bulk,
        }
    }
}

/// The slots of one untrusted peer. They outlast its connections, so that it gains nothing by reconnecting.
#[derive(Debug)]
pub(super) struct PeerSlots {
    pub(super) requests: RequestSlots,
    connections: Arc<Semaphore>,
}

impl PeerSlots {
    pub(super) fn try_connect(&self) -> Option<OwnedSemaphorePermit> {
        self.connections.clone().try_acquire_owned().ok()
    }
}

/// The slots of all peers.
#[derive(Debug)]
pub(super) struct Slots {
    pub(super) trusted: RequestSlots,
    untrusted: Mutex<BTreeMap<NodeId, Arc<PeerSlots>>>,
}

impl Slots {
    pub(super) fn new() -> Self {
        Self {
            trusted: RequestSlots::new(MAX_CONTROL_HANDLERS, MAX_BULK_HANDLERS),
            untrusted: Mutex::default(),
        }
    }

    pub(super) fn of(&self, peer: NodeId, budget: Budget) -> Arc<PeerSlots> {
        let create = || {
            Arc::new(PeerSlots {
                requests: RequestSlots::new(budget.requests, budget.requests),
                connections: Arc::new(Semaphore::new(budget.connections)),
            })
        };
        lock(&self.untrusted).entry(peer).or_insert_with(create).clone()
    }
}

//! The live connections of an endpoint: at most one per peer and lane, whichever node dialled.
//!
//! # Which of two connections is kept
//! Normally a new connection replaces the old one. But if both nodes dial at the same time, they must agree
//! on which connection to keep. [`Origin::supersedes`] therefore uses only facts that both nodes know:
//!
//! - A connection to a restarted peer wins over a connection to its previous process.
//! - If the same node dialled both, the later attempt wins.
//! - If each node dialled one, the connection dialled by the lower node id wins.
//!
//! To avoid deadlocks, no lock is held across an await, and no watch channel is updated while the pool's
//! state is locked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError};
use support::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::closing::{ENDPOINT_CLOSED, code};
use super::probe::Port;
use super::silence::Requests;
use crate::{DatagramCount, Lane};

/// If two connections to the same peer are established within this time, they may result from both nodes
/// dialling at once.
const MAX_CROSSING_TIME: Duration = Duration::from_secs(5);

/// Which node dialled a connection, and in which attempt. Both nodes know these facts, so they agree on which
/// of two connections to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) dialled_by: NodeId,
    /// Sequence number of the dialling node's connection attempt. Later attempts have higher numbers.
    pub(super) attempt: u64,
    /// A random number that the peer's process chose at startup. A different value shows that the peer has
    /// restarted.
    pub(super) peer_incarnation: u64,
}

impl Origin {
    /// Returns whether a new connection with this origin should replace the live connection, whose origin is
    /// `current`.
    fn supersedes(&self, current: &Self) -> bool {
        if self.peer_incarnation != current.peer_incarnation {
            true
        } else if self.dialled_by == current.dialled_by {
            self.attempt > current.attempt
        } else {
            self.dialled_by < current.dialled_by
        }
    }
}

/// The connection to one peer on one lane.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) peer: NodeId,
    pub(super) lane: Lane,
    pub(super) origin: Origin,
    pub(super) connection: Connection,
    pub(super) requests: Arc<Requests>,
    established: Instant,
}

impl Link {
    pub(super) fn new(peer: NodeId, lane: Lane, origin: Origin, connection: Connection) -> Self {
        Self { peer, lane, origin, connection, requests: Arc::default(), established: Instant::now() }
    }

    /// Returns whether this connection is so recent that a new one may have been dialled at the same time. If
    /// it is older, a new connection means that the peer has abandoned this one.
    fn is_recent(&self) -> bool {
        self.established.elapsed() < MAX_CROSSING_TIME
    }

    fn has_peer_shut_down(&self) -> bool {
        matches!(
            self.connection.close_reason(),
            Some(ConnectionError::ApplicationClosed(close)) if close.reason == ENDPOINT_CLOSED
        )
    }
}

/// The process of a peer that is connected or was connected last, and is not known to have exited.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    pub(super) incarnation: u64,
    pub(super) port: Port,
}

/// An entry of the pool. When it is dropped, the connection is closed and removed.
#[derive(Debug)]
pub(super) struct PoolEntry {
    pool: Arc<Pool>,
    pub(super) link: Link,
    _counting: Counting,
}

impl Drop for PoolEntry {
    fn drop(&mut self) {
        // Close the connection only if it is still open. Closing it again would overwrite the reason why it
        // was lost.
        if self.link.connection.close_reason().is_none() {
            self.link.connection.close(code::CLOSING, b"");
        }
        self.pool.remove(&self.link);
    }
}

/// A connection that was not added to the pool, because an existing connection to the same peer takes
/// precedence. The peer may have accepted it nevertheless, and may send requests on it.
#[derive(Debug)]
pub(super) struct Duplicate(pub(super) PoolEntry);

#[derive(Debug, Default)]
struct State {
    links: BTreeMap<(NodeId, Lane), Link>,
    processes: BTreeMap<NodeId, Process>,
    /// The peers that have ever been connected.
    seen: BTreeSet<NodeId>,
    /// Connections whose datagrams quinn is still counting.
    counting: BTreeMap<u64, (Lane, Connection)>,
    next_serial: u64,
    /// Datagrams of closed connections.
    past: (DatagramCount, DatagramCount),
}

impl State {
    fn live(&self, peer: NodeId, lane: Lane) -> Option<&Link> {
        self.links.get(&(peer, lane)).filter(|link| link.connection.close_reason().is_none())
    }
}

/// The live connections of an endpoint: at most one per peer and lane.
#[derive(Debug)]
pub(super) struct Pool {
    state: Mutex<State>,
    connected: watch::Sender<Vec<NodeId>>,
    /// Incremented whenever a connection is added or removed, to wake the tasks that wait for one.
    changes: watch::Sender<u64>,
}

impl Pool {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::default(),
            connected: watch::Sender::new(Vec::new()),
            changes: watch::Sender::new(0),
        }
    }

    pub(super) fn live(&self, peer: NodeId, lane: Lane) -> Option<Connection> {
        self.state.lock().live(peer, lane).map(|link| link.connection.clone())
    }

    /// Returns the live control connection to the peer of `link`, if it leads to another process of that node.
    pub(super) fn of_other_process(&self, link: &Link) -> Option<Connection> {
        let state = self.state.lock();
        let current = state.live(link.peer, Lane::Control)?;
        (current.origin.peer_incarnation != link.origin.peer_incarnation).then(|| current.connection.clone())
    }

    pub(super) fn process(&self, peer: NodeId) -> Option<Process> {
        let state = self.state.lock();
        // Requests fail before the closed connection is removed, and their callers may ask at once.
        let has_shut_down = state.links.get(&(peer, Lane::Control)).is_some_and(Link::has_peer_shut_down);
        state.processes.get(&peer).copied().filter(|_| !has_shut_down)
    }

    pub(super) fn has_exited(&self, peer: NodeId) -> bool {
        let was_seen = self.state.lock().seen.contains(&peer);
        was_seen && self.process(peer).is_none()
    }

    /// Records what a probe has shown about the port of `process`. `None` means that the process has exited.
    pub(super) fn probed(&self, peer: NodeId, process: Process, port: Option<Port>) {
        let processes = &mut self.state.lock().processes;
        let Some(current) = processes.get_mut(&peer).filter(|it| it.incarnation == process.incarnation)
        else {
            return;
        };
        match port {
            Some(port) => current.port = current.port.max(port),
            None => drop(processes.remove(&peer)),
        }
    }

    /// Returns the tracker of the open requests to `peer`, or `None` if the peer is not connected.
    pub(super) fn requests(&self, peer: NodeId) -> Option<Arc<Requests>> {
        self.state.lock().links.get(&(peer, Lane::Control)).map(|link| link.requests.clone())
    }

    /// Round-trip times of the live control connections, by one of quinn's `estimate`s.
    pub(super) fn round_trips(
        &self,
        estimate: fn(&quinn::Connection) -> Duration,
    ) -> Vec<(NodeId, Duration)> {
        let state = self.state.lock();
        let peers = state.links.keys().filter(|(_, lane)| *lane == Lane::Control).map(|(peer, _)| *peer);
        peers
            .filter_map(|peer| Some((peer, estimate(&state.live(peer, Lane::Control)?.connection))))
            .collect()
    }

    /// Returns the number of STREAM frames sent and received on the bulk connections to `peer`, or to all
    /// peers if `peer` is `None`. The number grows only while data gets through: keep-alives do not count,
    /// and congestion control stops a sender whose frames do not arrive.
    pub(super) fn bulk_stream_frames(&self, peer: Option<NodeId>) -> u64 {
        let state = self.state.lock();
        let wanted = |link: &&Link| link.lane == Lane::Bulk && peer.is_none_or(|peer| peer == link.peer);
        let stats = state.links.values().filter(wanted).map(|link| link.connection.stats());
        stats.map(|stats| stats.frame_tx.stream + stats.frame_rx.stream).sum()
    }

    /// Adds an authenticated connection. Returns its entry, and the connection that it replaces, if that is
    /// still open.
    pub(super) fn admit(
        self: &Arc<Self>,
        link: Link,
        counting: Counting,
    ) -> Result<(PoolEntry, Option<Link>), Duplicate> {
        let current = {
            let mut state = self.state.lock();
            let current = state.live(link.peer, link.lane).cloned();
            let stays = |current: &Link| current.is_recent() && !link.origin.supersedes(&current.origin);
            if current.as_ref().is_some_and(stays) {
                drop(state);
                return Err(Duplicate(PoolEntry { pool: self.clone(), link, _counting: counting }));
            }

            state.links.insert((link.peer, link.lane), link.clone());
            state.seen.insert(link.peer);
            let incarnation = link.origin.peer_incarnation;
            if state.processes.get(&link.peer).is_none_or(|process| process.incarnation != incarnation) {
                state.processes.insert(link.peer, Process { incarnation, port: Port::Unknown });
            }

            // A new control connection can show that the peer has restarted or abandoned its old connections.
            // Close the old bulk connection now in that case, because it would time out much later.
            let earlier = state.live(link.peer, Lane::Bulk).filter(|bulk| {
                let given_up = current.as_ref().is_some_and(|old| !old.is_recent()) && !bulk.is_recent();
                link.lane == Lane::Control
                    && (given_up || bulk.origin.peer_incarnation != link.origin.peer_incarnation)
            });
            if let Some(earlier) = earlier {
                earlier.connection.close(code::REPLACED, b"");
            }
            current
        };

        self.publish();
        Ok((PoolEntry { pool: self.clone(), link, _counting: counting }, current))
    }

    /// Removes `link`, unless another connection has replaced it.
    ///
    /// Also closes the connection on the other lane, instead of waiting for its timeout, if `link` was the control
    /// connection or the peer has shut down. QUIC does not retransmit the packet that closes a connection, so the
    /// shutdown may be announced on one lane only.
    fn remove(&self, link: &Link) {
        {
            let mut state = self.state.lock();
            let key = (link.peer, link.lane);
            let same = |current: &Link| current.connection.stable_id() == link.connection.stable_id();
            let removed = state.links.get(&key).is_some_and(same) && state.links.remove(&key).is_some();

            let incarnation = link.origin.peer_incarnation;
            let has_shut_down = link.has_peer_shut_down();
            let process = state.processes.get(&link.peer).map(|process| process.incarnation);
            if has_shut_down && process == Some(incarnation) {
                state.processes.remove(&link.peer);
            }

            if has_shut_down || (removed && link.lane == Lane::Control) {
                let others = [Lane::Control, Lane::Bulk].map(|lane| state.live(link.peer, lane));
                for other in others.into_iter().flatten() {
                    if other.origin.peer_incarnation == incarnation {
                        other.connection.close(code::CLOSING, b"");
                    }
                }
            }
        }
        self.publish();
    }

    /// Removes the connections to all peers for which `keep` is false, and returns them.
    pub(super) fn remove_unless(&self, keep: impl Fn(NodeId) -> bool) -> Vec<Link> {
        let removed = {
            let mut state = self.state.lock();
            let (kept, removed) =
                std::mem::take(&mut state.links).into_iter().partition(|((id, _), _)| keep(*id));
            state.links = kept;
            state.processes.retain(|id, _| keep(*id));
            state.seen.retain(|id| keep(*id));
            let removed: BTreeMap<_, _> = removed;
            removed.into_values().collect()
        };
        self.publish();
        removed
    }

    /// Watches which peers have control connections.
    pub(super) fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.connected.subscribe()
    }

    /// Returns a receiver that is notified whenever a connection is added or removed. Call [`Pool::live`] to
    /// see the new state.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn publish(&self) {
        self.connected.send_if_modified(|connected| {
            let state = self.state.lock();
            let control = state.links.keys().filter(|(_, lane)| *lane == Lane::Control);
            let now: Vec<NodeId> = control.map(|(id, _)| *id).collect();
            let changed = *connected != now;
            *connected = now;
            changed
        });
        self.changes.send_modify(|changes| *changes = changes.wrapping_add(1));
    }

    /// Adds the datagrams of `connection` to the pool's traffic counters. Must be called once per connection.
    /// When the returned guard is dropped, the connection's final counts stay in the totals.
    pub(super) fn count(self: &Arc<Self>, lane: Lane, connection: Connection) -> Counting {
        let mut state = self.state.lock();
        let serial = state.next_serial;
        state.next_serial += 1;
        state.counting.insert(serial, (lane, connection));
        Counting { pool: self.clone(), serial }
    }

    /// Returns all open connections, including replaced ones.
    pub(super) fn connections(&self) -> Vec<Connection> {
        self.state.lock().counting.values().map(|(_, connection)| connection.clone()).collect()
    }

    /// Datagrams of the control and the bulk connections, closed ones included.
    pub(super) fn datagrams(&self) -> (DatagramCount, DatagramCount) {
        let state = self.state.lock();
        let mut sum = state.past;
        for (lane, connection) in state.counting.values() {
            add(&mut sum, *lane, connection);
        }
        sum
    }
}

/// A guard that adds the final datagram counts of a connection to the pool's totals when it is dropped.
#[derive(Debug)]
pub(super) struct Counting {
    pool: Arc<Pool>,
    serial: u64,
}

impl Drop for Counting {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        if let Some((lane, connection)) = state.counting.remove(&self.serial) {
            add(&mut state.past, lane, &connection);
        }
    }
}

fn add(sum: &mut (DatagramCount, DatagramCount), lane: Lane, connection: &Connection) {
    let stats = connection.stats();
    let sum = match lane {
        Lane::Control => &mut sum.0,
        Lane::Bulk => &mut sum.1,
    };
    sum.sent_datagrams += stats.udp_tx.datagrams;
    sum.sent_bytes += stats.udp_tx.bytes;
    sum.received_datagrams += stats.udp_rx.datagrams;
    sum.received_bytes += stats.udp_rx.bytes;
    sum.lost_packets += stats.path.lost_packets;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(dialled_by: u64, attempt: u64, peer_incarnation: u64) -> Origin {
        Origin { dialled_by: NodeId(dialled_by), attempt, peer_incarnation }
    }

    #[test]
    fn both_nodes_keep_the_same_one_of_two_crossing_connections() {
        // Checking one node's view is enough. The other node sees the same origins except for
        // `peer_incarnation`, which is the same for both connections.
        let by_lower = origin(1, 1, 7);
        let by_higher = origin(2, 5, 7);
        assert!(by_lower.supersedes(&by_higher));
        assert!(!by_higher.supersedes(&by_lower));
    }

    #[test]
    fn a_restarted_peer_and_a_later_attempt_win() {
        assert!(origin(2, 1, 8).supersedes(&origin(1, 9, 7)));
        assert!(origin(1, 2, 7).supersedes(&origin(1, 1, 7)));
        assert!(!origin(1, 1, 7).supersedes(&origin(1, 2, 7)));
    }
}

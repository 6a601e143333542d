//! Finds the target at which a peer answers.
//!
//! An attempt races all targets, the preferred ones with a head start, as in Happy Eyeballs (RFC 8305). The address
//! from which the peer has last proved its key is one of them, as in WireGuard. TCP is the last resort.

use std::collections::BTreeSet;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use quinn::{Connection, Endpoint};
use support::NodeId;
use tokio::time::{Instant, sleep};

use super::Shared;
use super::failure::Failure;
use super::probe::port_is_closed;
use super::target::{ConnectFailure, Target, Via, canonical, is_alias};
use super::tcp::{self, STAGGER};
use crate::Lane;
use crate::identity::server_name;

/// After this long without an answer over UDP, TCP is tried, and the port is probed.
const UDP_PATIENCE: Duration = Duration::from_secs(1);
/// Hosts limit the rate of their ICMP errors, so a closed port may be silent for this long.
const REFUSAL_MEMORY: Duration = Duration::from_secs(60);
/// One in so many attempts does not wait for a knock to be answered, which a firewall that inspects QUIC may drop.
const ATTEMPTS_PER_BLIND_DIAL: u32 = 8;

/// What earlier attempts and connections have shown about a peer.
#[derive(Debug, Default)]
pub(super) struct Contact {
    last_address: Option<SocketAddr>,
    /// Those of the last attempt, unless the peer has connected since.
    failures: Vec<(Target, ConnectFailure, Instant)>,
}

impl Contact {
    pub(super) fn connected(&mut self, address: SocketAddr) {
        self.failures.clear();
        if !is_alias(address) {
            self.last_address = Some(canonical(address));
        }
    }

    pub(super) fn failures(&self) -> Vec<(Target, ConnectFailure)> {
        self.failures.iter().map(|(target, cause, _)| (target.clone(), cause.clone())).collect()
    }

    fn failed(&mut self, causes: impl Iterator<Item = (Target, ConnectFailure)>) {
        let mut refusals = std::mem::take(&mut self.failures);
        refusals
            .retain(|(_, cause, at)| *cause == ConnectFailure::PortClosed && at.elapsed() < REFUSAL_MEMORY);

        for (target, cause) in causes {
            let refusal = refusals.iter().find(|(refusing, ..)| *refusing == target);
            let refusal = refusal.filter(|_| cause == ConnectFailure::NoAnswer).cloned();
            self.failures.push(refusal.unwrap_or((target, cause, Instant::now())));
        }
    }
}

/// A connection whose peer has proved its key, and the index of the target that led to it.
type Connected = (usize, Connection);

/// Returns the first success of `attempts`, which start [`STAGGER`] apart.
async fn race<T>(attempts: Vec<impl Future<Output = Option<T>>>) -> Option<T> {
    let mut running = FuturesUnordered::new();
    for (attempt, place) in attempts.into_iter().zip(0..) {
        running.push(async move {
            if place > 0 {
                sleep(STAGGER * place).await;
            }
            attempt.await
        });
    }
    loop {
        if let Some(won) = running.next().await? {
            return Some(won);
        }
    }
}

/// One attempt to connect to a peer.
pub(super) struct Attempt<'a> {
    shared: &'a Shared,
    endpoint: &'a Endpoint,
    pub(super) peer: NodeId,
    pub(super) lane: Lane,
    targets: Vec<Target>,
    /// Whether a handshake over UDP begins only after a [knock](super::knock) was answered.
    knocks: bool,
    /// For each target. `None` if it only repeats the address of another.
    failures: Mutex<Vec<Option<Failure>>>,
}

impl<'a> Attempt<'a> {
    /// It follows `failed` attempts in a row.
    pub(super) fn new(
        shared: &'a Shared,
        endpoint: &'a Endpoint,
        peer: NodeId,
        lane: Lane,
        failed: u32,
    ) -> Self {
        let control = shared.pool.live(peer, Lane::Control);
        let is_missing = control.is_none() && shared.contacts.lock().contains_key(&peer);
        let knocks = is_missing && !(failed + 1).is_multiple_of(ATTEMPTS_PER_BLIND_DIAL);

        let targets = match control {
            // The bulk connection takes the same way, and so shares a tunnel.
            Some(control) => vec![control.remote_address().into()],
            None => {
                let mut targets = shared.targets_of(peer);
                targets.retain(|target| lane == Lane::Control || target.via == Via::Udp);
                let last = shared.contacts.lock().get(&peer).and_then(|contact| contact.last_address);
                targets.extend(last.map(Target::from).filter(|last| !targets.contains(last)));
                targets
            }
        };

        let failures = vec![Some(Failure::Unreachable(ConnectFailure::NoAnswer)); targets.len()];
        Self { shared, endpoint, peer, lane, targets, knocks, failures: Mutex::new(failures) }
    }

    pub(super) fn record(&self, target: usize, failure: Failure) {
        self.failures.lock()[target] = Some(failure);
    }

    fn unreachable(&self, target: usize, cause: ConnectFailure) {
        self.record(target, Failure::Unreachable(cause));
    }

    /// Ends a failed attempt: publishes its failures, and returns them.
    pub(super) fn conclude(self) -> Vec<Failure> {
        let failures = std::mem::take(&mut *self.failures.lock());
        let is_connected = self.shared.pool.live(self.peer, Lane::Control).is_some();
        if self.lane == Lane::Control && !is_connected {
            let causes = self.targets.into_iter().zip(&failures);
            let causes = causes.filter_map(|(target, failure)| Some((target, failure.as_ref()?.cause()?)));
            self.shared.contacts.lock().entry(self.peer).or_default().failed(causes);
        }
        failures.into_iter().flatten().collect()
    }

    pub(super) async fn connect(&self) -> Option<Connected> {
        let over_tcp = (0..self.targets.len())
            .filter(|target| self.targets[*target].via != Via::Udp)
            .map(|target| self.over_tcp(target))
            .collect();
        let connected = tokio::select! {
            biased;
            Some(connected) = self.over_udp() => connected,
            Some(connected) = race(over_tcp) => connected,
            else => return None,
        };

        // If the greeting fails, the other targets are not the reason.
        self.failures.lock().fill(None);
        self.unreachable(connected.0, ConnectFailure::NoAnswer);
        Some(connected)
    }

    async fn over_udp(&self) -> Option<Connected> {
        let dialled = Mutex::default();
        let targets = (0..self.targets.len()).filter(|target| self.targets[*target].via == Via::Udp);
        race(targets.map(|target| self.resolve_and_dial(target, &dialled)).collect()).await
    }

    /// Dials those addresses of `target` that are not `dialled` yet.
    async fn resolve_and_dial(
        &self,
        target: usize,
        dialled: &Mutex<BTreeSet<SocketAddr>>,
    ) -> Option<Connected> {
        let Target { host, port, .. } = &self.targets[target];
        // This stays the cause if the name server does not answer.
        self.unreachable(target, ConnectFailure::NoSuchName);
        let mut addresses = tcp::resolve(host, *port).await.ok()?;

        let own = self.shared.config.bind.ip();
        let is_dual_stack = own == Ipv6Addr::UNSPECIFIED;
        addresses.retain(|address| is_dual_stack || address.is_ipv4() == own.is_ipv4() || is_alias(*address));
        if addresses.is_empty() {
            self.unreachable(target, ConnectFailure::OtherIpVersion);
            return None;
        }

        addresses.retain(|address| dialled.lock().insert(*address));
        self.failures.lock()[target] =
            addresses.first().map(|_| Failure::Unreachable(ConnectFailure::NoAnswer));
        race(addresses.into_iter().map(|address| self.dial_and_probe(target, address)).collect()).await
    }

    async fn dial_and_probe(&self, target: usize, address: SocketAddr) -> Option<Connected> {
        let probe = async {
            sleep(UDP_PATIENCE).await;
            if port_is_closed(self.shared.config.bind.ip(), address, UDP_PATIENCE).await.unwrap_or(false) {
                self.unreachable(target, ConnectFailure::PortClosed);
            }
            std::future::pending().await
        };
        let dial = async {
            if self.knocks {
                let Shared { handshakes, socket, .. } = self.shared;
                let answer = socket.listeners.knock(&**socket, address, handshakes.initial_rtt());
                handshakes.first_reply(answer).await?;
            }
            self.handshake(target, address).await
        };
        tokio::select! {
            biased;
            connected = dial => connected,
            never = probe, if self.lane == Lane::Control => never,
        }
    }

    async fn over_tcp(&self, target: usize) -> Option<Connected> {
        sleep(UDP_PATIENCE).await;
        let stream = tcp::open(&self.targets[target]).await;
        let stream = stream.map_err(|cause| self.unreachable(target, cause)).ok()?;

        // The peer may have started only now, so UDP gets another chance.
        let through_tunnel = async {
            sleep(UDP_PATIENCE).await;
            self.handshake(target, self.shared.tunnels.open(stream, None).ok()?).await
        };
        tokio::select! {
            biased;
            Some(connected) = self.over_udp() => Some(connected),
            connected = through_tunnel => connected,
        }
    }

    async fn handshake(&self, target: usize, address: SocketAddr) -> Option<Connected> {
        let timers = &self.shared.handshakes;
        let config = self.shared.routes.lock().configs.dialling(self.lane, timers.initial_rtt());
        let name = match self.shared.routes.lock().identity.labels.get(&self.peer) {
            Some(label) => format!("{}.{label}", server_name(self.peer)),
            None => server_name(self.peer),
        };
        let mut connecting = self.endpoint.connect_with(config, address, &name).ok()?;

        let first_reply = timers.first_reply(connecting.handshake_data()).await?.map(drop);
        let connected = match first_reply {
            Ok(()) => connecting.await,
            Err(error) => Err(error),
        };
        let connection = connected.map_err(|error| self.record(target, error.into())).ok()?;
        Some((target, connection))
    }
}

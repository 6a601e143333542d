//! Injects delay, jitter, loss and reordering into the datagrams that an endpoint sends. A seed determines
//! all random choices. Bandwidth is not limited.
//!
//! [`Schedule`] decides what happens to each datagram, without any I/O. [`wrapper`] applies these decisions
//! between the endpoint and its socket. A lost datagram never reaches the operating system, so packet
//! captures do not show it. [`InjectedFaults`] adds faults while the endpoint runs: packet loss on single
//! links (total loss simulates a partition), or a delay of all datagrams.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::SocketWrapper;

/// Capacity of the delay queue, in datagrams. Further ones are dropped.
pub const MAX_DELAYED_DATAGRAMS: usize = 16_384;

/// Constant delay, jitter, loss and reordering of an endpoint's outgoing datagrams.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Impairment {
    /// Delay of every datagram.
    pub delay: Duration,
    /// Upper bound of a uniformly distributed additional delay. Jitter does not reorder datagrams.
    pub jitter: Duration,
    /// Share of datagrams that are lost, from 0 to 1.
    pub loss: f64,
    /// Share of datagrams that skip the delay and so overtake earlier ones, from 0 to 1.
    pub reorder: f64,
}

/// Decides what happens to each datagram. The decisions are a function of the seed.
#[derive(Debug)]
pub struct Schedule {
    impairment: Impairment,
    rng: ChaCha8Rng,
}

/// What happens to a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatagramFate {
    Lost,
    /// The datagram is sent at once, ahead of those in the delay queue.
    Overtakes,
    /// The datagram is sent after this delay, but never ahead of earlier datagrams.
    Leaves(Duration),
}

impl Schedule {
    #[must_use]
    pub fn new(impairment: Impairment, seed: u64) -> Self {
        Self { impairment, rng: ChaCha8Rng::seed_from_u64(seed) }
    }

    /// Decides whether the next datagram is lost, delayed or reordered. `link_loss` is the loss probability
    /// of the datagram's link, in addition to the endpoint's own. Always consumes three random numbers, so
    /// that changing one setting does not affect the decisions for another.
    pub fn next_fate(&mut self, link_loss: f64) -> DatagramFate {
        let [loss, reorder, jitter]: [f64; 3] = self.rng.random();
        let Impairment { delay, jitter: most, loss: all_loss, .. } = self.impairment;
        if loss < 1.0 - (1.0 - all_loss) * (1.0 - link_loss) {
            DatagramFate::Lost
        } else if reorder < self.impairment.reorder {
            DatagramFate::Overtakes
        } else {
            DatagramFate::Leaves(delay + most.mul_f64(jitter))
        }
    }
}

/// A handle for changing an endpoint's packet loss and delay while it runs. These faults apply in addition to
/// the endpoint's constant [`Impairment`]. Clones control the same faults.
#[derive(Debug, Clone, Default)]
pub struct InjectedFaults(Arc<Mutex<Faults>>);

#[derive(Debug, Default)]
struct Faults {
    /// A fixed delay for each destination, which simulates its distance. `InjectedFaults::set` does not
    /// change it.
    distances: BTreeMap<SocketAddr, Duration>,
    /// Share of lost datagrams by destination, from 0 to 1.
    losses: BTreeMap<SocketAddr, f64>,
    /// Additional delay of all datagrams.
    delay: Duration,
}

impl InjectedFaults {
    /// Sets the share of lost datagrams by destination, from 0 to 1, and an additional delay of all
    /// datagrams. Replaces the previous faults. Datagrams to other destinations are not lost.
    pub fn set(&self, losses: BTreeMap<SocketAddr, f64>, delay: Duration) {
        let faults = &mut *self.0.lock();
        faults.losses = losses;
        faults.delay = delay;
    }

    /// Sets a permanent delay for each destination. Later calls of [`set`](Self::set) do not change these
    /// delays.
    pub fn set_distances(&self, distances: BTreeMap<SocketAddr, Duration>) {
        self.0.lock().distances = distances;
    }

    /// Returns the share of datagrams to `destination` that are lost, and the additional delay.
    fn towards(&self, destination: SocketAddr) -> (f64, Duration) {
        let faults = self.0.lock();
        let distance = faults.distances.get(&destination).copied().unwrap_or_default();
        (faults.losses.get(&destination).copied().unwrap_or(0.0), faults.delay + distance)
    }

    fn is_none(&self) -> bool {
        let faults = self.0.lock();
        faults.losses.is_empty() && faults.distances.is_empty() && faults.delay.is_zero()
    }
}

/// Returns a socket wrapper for [`QuicConfig::wrap_socket`](super::QuicConfig::wrap_socket) that applies
/// `impairment` and `faults` to outgoing datagrams. While both are empty, datagrams pass unchanged. The
/// wrapper must be called inside a tokio runtime.
#[must_use]
pub fn wrapper(impairment: Impairment, seed: u64, faults: InjectedFaults) -> SocketWrapper {
    Arc::new(move |inner| {
        let schedule = Schedule::new(impairment, seed);
        Arc::new(ImpairedSocket::new(inner, schedule, faults.clone()))
    })
}

/// A datagram in the delay queue.
struct Delayed {
    due: Instant,
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    contents: Bytes,
    segment_size: Option<usize>,
    src_ip: Option<IpAddr>,
}

impl Delayed {
    fn transmit(&self) -> Transmit<'_> {
        Transmit {
            destination: self.destination,
            ecn: self.ecn,
            contents: &self.contents,
            segment_size: self.segment_size,
            src_ip: self.src_ip,
        }
    }
}

struct ImpairedSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    faults: InjectedFaults,
    decided: Mutex<Decided>,
    /// Whether a constant impairment is configured. If so, datagrams always go through the delay queue, even
    /// while no fault is injected.
    always: bool,
    delayed: mpsc::Sender<Delayed>,
}

struct Decided {
    schedule: Schedule,
    /// When the last delayed datagram to each destination is sent.
    last_due: BTreeMap<SocketAddr, Instant>,
}

impl ImpairedSocket {
    fn new(inner: Arc<dyn AsyncUdpSocket>, schedule: Schedule, faults: InjectedFaults) -> Self {
        let always = schedule.impairment != Impairment::default();
        let (delayed, waiting) = mpsc::channel(MAX_DELAYED_DATAGRAMS);
        // The task ends after the socket was dropped and the queue is empty.
        tokio::spawn(release(inner.clone(), waiting));
        let decided = Mutex::new(Decided { schedule, last_due: BTreeMap::new() });
        Self { inner, faults, decided, always, delayed }
    }
}

/// Sends the delayed datagrams when they are due.
async fn release(socket: Arc<dyn AsyncUdpSocket>, mut arriving: mpsc::Receiver<Delayed>) {
    let mut poller = socket.clone().create_io_poller();
    // The sequence number in the key keeps datagrams with the same due time in order.
    let mut waiting = BTreeMap::<(Instant, u64), Delayed>::new();
    let mut number = 0;
    loop {
        let due = waiting.first_key_value().map(|((due, _), _)| *due);
        tokio::select! {
            biased;
            Some(datagram) = arriving.recv(), if waiting.len() < MAX_DELAYED_DATAGRAMS => {
                number += 1;
                waiting.insert((datagram.due, number), datagram);
                continue;
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            else => return,
        }

        let Some((_, datagram)) = waiting.pop_first() else { continue };
        // Retry while the socket is full. On any other error, drop the datagram.
        while socket
            .try_send(&datagram.transmit())
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        {
            if std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.is_err() {
                return;
            }
        }
    }
}

impl fmt::Debug for ImpairedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImpairedSocket").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for ImpairedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (link_loss, delay) = self.faults.towards(transmit.destination);
        let mut decided = self.decided.lock();
        let now = Instant::now();

        // Bypass the delay queue only if no earlier datagram to this destination is still in it. Otherwise
        // datagrams would be reordered when an injected delay ends.
        if !self.always && delay.is_zero() && decided.last_due.get(&transmit.destination) <= Some(&now) {
            let lost = link_loss > 0.0 && decided.schedule.next_fate(link_loss) == DatagramFate::Lost;
            return if lost { Ok(()) } else { self.inner.try_send(transmit) };
        }

        let due = match decided.schedule.next_fate(link_loss) {
            DatagramFate::Lost => return Ok(()),
            // If the socket is full, queue the datagram without deciding its fate again.
            DatagramFate::Overtakes => match self.inner.try_send(transmit) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => now,
                outcome => return outcome,
            },
            DatagramFate::Leaves(after) => now + after + delay,
        };

        decided.last_due.retain(|_, last| *last > now);
        let last_due = decided.last_due.entry(transmit.destination).or_insert(due);
        *last_due = due.max(*last_due);

        let delayed = Delayed {
            due: *last_due,
            destination: transmit.destination,
            ecn: transmit.ecn,
            contents: Bytes::copy_from_slice(transmit.contents),
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        // Enqueue while holding the lock, so that datagrams enter the queue in order. If the queue is full,
        // the datagram is lost.
        let _ = self.delayed.try_send(delayed);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        // Disable batching while faults are active, so that each datagram is lost or delayed independently. A
        // batch that was assembled just before a fault was injected is lost or sent as a whole.
        if !self.always && self.faults.is_none() { self.inner.max_transmit_segments() } else { 1 }
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use quinn::{Runtime as _, TokioRuntime};

    use super::*;

    fn fates(impairment: Impairment, seed: u64, count: usize) -> Vec<DatagramFate> {
        let mut schedule = Schedule::new(impairment, seed);
        (0..count).map(|_| schedule.next_fate(0.0)).collect()
    }

    const ROUGH: Impairment = Impairment {
        delay: Duration::from_millis(20),
        jitter: Duration::from_millis(10),
        loss: 0.1,
        reorder: 0.05,
    };

    #[test]
    fn the_seed_determines_the_schedule() {
        assert_eq!(fates(ROUGH, 1, 1000), fates(ROUGH, 1, 1000));
        assert_ne!(fates(ROUGH, 1, 1000), fates(ROUGH, 2, 1000));
    }

    #[test]
    fn loss_reordering_and_delay_match_the_settings() {
        let fates = fates(ROUGH, 7, 10_000);
        let count = |fate| fates.iter().filter(|other| **other == fate).count();
        assert!((900..1100).contains(&count(DatagramFate::Lost)), "{}", count(DatagramFate::Lost));
        // About 450 datagrams overtake: 5% of the 9,000 that are not lost.
        assert!((380..520).contains(&count(DatagramFate::Overtakes)), "{}", count(DatagramFate::Overtakes));
        let spans = || {
            fates
                .iter()
                .filter_map(|fate| if let DatagramFate::Leaves(span) = fate { Some(*span) } else { None })
        };
        assert!(spans().min().unwrap() < ROUGH.delay + Duration::from_millis(1));
        assert!(spans().max().unwrap() > ROUGH.delay + Duration::from_millis(9));
        assert!(spans().all(|span| (ROUGH.delay..=ROUGH.delay + ROUGH.jitter).contains(&span)));
    }

    #[test]
    fn one_setting_does_not_affect_the_results_of_another() {
        let lost = |impairment| -> Vec<bool> {
            fates(impairment, 3, 1000).into_iter().map(|fate| fate == DatagramFate::Lost).collect()
        };
        assert_eq!(lost(ROUGH), lost(Impairment { jitter: Duration::ZERO, reorder: 0.0, ..ROUGH }));
    }

    /// Sends numbered datagrams through an impaired socket and returns those that arrived, with the time each
    /// took.
    async fn through(impairment: Impairment, count: u32) -> Vec<(u32, Duration)> {
        let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let sender = TokioRuntime.wrap_udp_socket(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let sender = wrapper(impairment, 5, InjectedFaults::default())(sender);
        assert_eq!(sender.max_transmit_segments(), 1);
        let mut poller = sender.clone().create_io_poller();
        std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        let begun = Instant::now();
        for number in 0..count {
            let transmit = Transmit {
                destination: receiver.local_addr().unwrap(),
                ecn: None,
                contents: &number.to_be_bytes(),
                segment_size: None,
                src_ip: None,
            };
            sender.try_send(&transmit).unwrap();
        }
        // The lost datagrams are known in advance, so the test does not wait for them.
        let expected =
            fates(impairment, 5, count as usize).iter().filter(|fate| **fate != DatagramFate::Lost).count();
        let mut arrived = Vec::new();
        let mut buffer = [0; 4];
        while arrived.len() < expected {
            let receive = tokio::time::timeout(Duration::from_secs(10), receiver.recv(&mut buffer));
            assert_eq!(receive.await.expect("a delayed datagram should arrive").unwrap(), 4);
            arrived.push((u32::from_be_bytes(buffer), begun.elapsed()));
        }
        arrived
    }

    #[tokio::test]
    async fn datagrams_that_are_not_lost_arrive_delayed_and_in_order() {
        let impairment = Impairment { reorder: 0.0, ..ROUGH };
        let arrived = through(impairment, 100).await;
        let expected = fates(impairment, 5, 100);
        let kept: Vec<u32> =
            (0..100).filter(|number| expected[*number as usize] != DatagramFate::Lost).collect();
        assert_eq!(arrived.iter().map(|(number, _)| *number).collect::<Vec<_>>(), kept);
        assert!(arrived.iter().all(|(_, took)| *took >= ROUGH.delay), "{arrived:?}");
    }

    #[tokio::test]
    async fn overtaking_datagrams_arrive_first() {
        let impairment = Impairment { loss: 0.0, ..ROUGH };
        let arrived = through(impairment, 100).await;
        let fates = fates(impairment, 5, 100);
        let ahead = fates.iter().filter(|fate| **fate == DatagramFate::Overtakes).count();
        assert!(ahead > 0);
        for (place, (number, _)) in arrived.iter().enumerate() {
            assert_eq!(
                fates[*number as usize] == DatagramFate::Overtakes,
                place < ahead,
                "{place}: {arrived:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_dropped_socket_is_released_after_the_last_datagram() {
        let sender = TokioRuntime.wrap_udp_socket(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let inner = Arc::downgrade(&sender);
        drop(wrapper(ROUGH, 1, InjectedFaults::default())(sender));
        let released = async {
            while inner.strong_count() > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), released).await.unwrap();
    }

    #[test]
    fn the_loss_of_a_link_adds_to_the_general_loss() {
        let lost = |link_loss| {
            let mut schedule = Schedule::new(ROUGH, 3);
            (0..10_000).filter(|_| schedule.next_fate(link_loss) == DatagramFate::Lost).count()
        };
        // Expect 55% loss: the endpoint drops 10% of the datagrams, and the link drops half of the rest.
        assert!((5350..5650).contains(&lost(0.5)), "{}", lost(0.5));
        assert_eq!(lost(1.0), 10_000);
    }

    #[tokio::test]
    async fn links_are_cut_and_repaired_while_the_socket_runs() {
        let [near, far] = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
        let sender = TokioRuntime.wrap_udp_socket(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let plain_segments = sender.max_transmit_segments();
        let faults = InjectedFaults::default();
        let sender = wrapper(Impairment::default(), 5, faults.clone())(sender);
        let mut poller = sender.clone().create_io_poller();
        std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        let send = |to: &std::net::UdpSocket, number: u8| {
            let destination = to.local_addr().unwrap();
            let contents = &[number];
            sender.try_send(&Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None })
        };
        assert_eq!(sender.max_transmit_segments(), plain_segments);
        faults.set(BTreeMap::from([(far.local_addr().unwrap(), 1.0)]), Duration::ZERO);
        assert_eq!(sender.max_transmit_segments(), 1);
        send(&far, 1).unwrap();
        send(&near, 2).unwrap();
        faults.set(BTreeMap::new(), Duration::ZERO);
        send(&far, 3).unwrap();
        let receive = |from: &std::net::UdpSocket| {
            from.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            let mut buffer = [0];
            from.recv(&mut buffer).map(|_| buffer[0]).unwrap()
        };
        // Datagram 1 to `far` must have been lost. Loopback keeps the order, so `far` would otherwise have
        // received it before datagram 3.
        assert_eq!((receive(&near), receive(&far)), (2, 3));
    }

    #[tokio::test]
    async fn an_injected_delay_keeps_the_order() {
        const DELAY: Duration = Duration::from_millis(50);
        let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let sender = TokioRuntime.wrap_udp_socket(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let faults = InjectedFaults::default();
        let sender = wrapper(Impairment::default(), 5, faults.clone())(sender);
        let mut poller = sender.clone().create_io_poller();
        std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        let destination = receiver.local_addr().unwrap();
        let send = |number: u8| {
            let contents = &[number];
            let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
            sender.try_send(&transmit).unwrap();
        };
        let begun = Instant::now();
        faults.set(BTreeMap::new(), DELAY);
        send(1);
        faults.set(BTreeMap::new(), Duration::ZERO);
        send(2);
        let mut arrived = Vec::new();
        let mut buffer = [0];
        for _ in 0..2 {
            let receive = tokio::time::timeout(Duration::from_secs(10), receiver.recv(&mut buffer));
            receive.await.expect("a delayed datagram should arrive").unwrap();
            arrived.push(buffer[0]);
        }
        assert_eq!(arrived, [1, 2]);
        assert!(begun.elapsed() >= DELAY);
    }
}

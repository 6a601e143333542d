//! A discrete-event simulation of the packets between all nodes. It does no I/O and reads no clock: times are
//! nanoseconds since the start of the network.
//!
//! A connection sends its messages as *trains*, which are a few consecutive packets that share their events. A
//! train waits in the queue of each bottleneck, and its acknowledgement does so on the way back. The connection's
//! window limits the unacknowledged bytes. How flows share a link, how long a heartbeat waits and what overflows
//! all follow from this.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::task::{Poll, Waker};
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use support::hash::FastMap;

use super::overhead::{LINK_ACK_BYTES, LINK_PACKET_BYTES, MAX_ACK_DELAY};
use super::queue::{Aggregate, Backlog, Passage};
use super::window::Window;
use crate::Lane;
use crate::quic::SMALL_MESSAGE_BYTES;
use crate::route::{Bottleneck, Queue};

/// A train occupies the slowest bottleneck for about this long. Longer trains are cheaper to simulate, but
/// delay other flows more than real packets would.
const TRAIN_NS: f64 = 3e6;
/// QUIC acknowledges every second packet.
const MIN_TRAIN_PACKETS: u64 = 2;
/// A window is divided into at least this many trains, so that the link stays busy between acknowledgements.
const TRAINS_PER_WINDOW: u64 = 4;

/// Identifies one direction between two nodes on one plane.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkId(usize);

impl LinkId {
    pub(super) fn reverse(self) -> Self {
        Self(self.0 ^ 1)
    }
}

/// Identifies a message. A connection sends its messages in the order of their ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct MessageId {
    is_large: bool,
    serial: u64,
}

/// How the senders on a link behave.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Senders {
    /// They know the link's rate and keep it just busy. Control messages overtake bulk data.
    #[default]
    Ideal,
    /// They have QUIC's congestion control and flow control.
    Quic { buffer_share_bytes: u64 },
}

/// The current conditions of a link.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    pub(super) delay_ns: u64,
    pub(super) jitter_ns: u64,
    pub(super) loss: f64,
    pub(super) bottlenecks: Vec<Bottleneck>,
    pub(super) senders: Senders,
}

/// What was sent for one message, including retransmissions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) packets: u64,
    pub(super) bytes: u64,
    pub(super) lost_packets: u64,
    /// The receiver's acknowledgements, except the last, which can travel with its next message.
    pub(super) acknowledgements: u64,
}

#[derive(Debug)]
struct Message {
    unsent_bytes: u64,
    missing_bytes: u64,
    usage: Usage,
    waker: Option<Waker>,
}

/// The sending half of a connection.
#[derive(Debug, Default)]
struct Sender {
    /// The messages with unsent bytes, which are sent in order, and possibly cancelled ones.
    waiting: VecDeque<MessageId>,
    in_flight_bytes: u64,
    /// `None` for an ideal sender.
    window: Option<Window>,
    /// Whether a [`Step::Resume`] is scheduled.
    is_paced: bool,
    last_sent_ns: u64,
}

impl Sender {
    fn enqueue(&mut self, id: MessageId) {
        let place = self.waiting.partition_point(|other| *other < id);
        self.waiting.insert(place, id);
    }
}

#[derive(Debug)]
struct Link {
    path: Conditions,
    /// For each bottleneck of the path, its index in [`Packets::backlogs`].
    backlogs: Vec<usize>,
    /// The rate of the slowest bottleneck; may be infinite.
    bytes_per_ns: f64,
    /// By lane. Most pairs of a large cluster never need one.
    senders: [Option<Box<Sender>>; 2],
    aggregate: Aggregate,
    /// The smoothed time that small messages have spent in queues.
    queueing_ns: u64,
    last_arrival_ns: u64,
    rng: Xoshiro256PlusPlus,
}

impl Link {
    fn new(seed: u64) -> Self {
        Self {
            path: Conditions::default(),
            backlogs: Vec::new(),
            bytes_per_ns: f64::INFINITY,
            senders: [None, None],
            aggregate: Aggregate::default(),
            queueing_ns: 0,
            last_arrival_ns: 0,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    fn sender(&mut self, lane: Lane) -> &mut Sender {
        self.senders[lane as usize].get_or_insert_default()
    }

    /// Returns the bytes of `train` that escape random loss.
    fn survivors(&mut self, train: &Train) -> u64 {
        if self.path.loss == 0.0 {
            return train.bytes;
        }

        let packet_bytes = if train.kind == Kind::Small { train.bytes } else { LINK_PACKET_BYTES };
        let packets = train.bytes.div_ceil(packet_bytes);
        let lost = (0..packets).filter(|_| self.rng.random::<f64>() < self.path.loss).count() as u64;
        train.bytes.saturating_sub(lost * packet_bytes)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A whole control message. It never fills a window, so its acknowledgement needs no events.
    Small,
    Data,
    /// Tells the sender the fate of a train. It is never lost, because a later one would replace it.
    Ack,
}

#[derive(Debug, Clone, Copy)]
struct Train {
    kind: Kind,
    link: LinkId,
    lane: Lane,
    message: MessageId,
    sent_ns: u64,
    sent_bytes: u64,
    /// The bytes that have not been lost. A train travels on without any, to time the detection of its loss.
    bytes: u64,
    /// The index of the next bottleneck.
    hop: u32,
    /// When the last byte has passed all earlier bottlenecks.
    last_byte_ns: u64,
}

impl Train {
    fn new(kind: Kind, link: LinkId, lane: Lane, message: MessageId, bytes: u64, now_ns: u64) -> Self {
        Self {
            kind,
            link,
            lane,
            message,
            sent_ns: now_ns,
            sent_bytes: bytes,
            bytes,
            hop: 0,
            last_byte_ns: now_ns,
        }
    }

    fn link_bytes(&self) -> u64 {
        if self.kind == Kind::Ack && self.bytes > 0 { LINK_ACK_BYTES } else { self.bytes }
    }
}

#[derive(Debug)]
enum Step {
    /// The first byte reaches the next bottleneck.
    Forward(Train),
    /// The last byte reaches the end of the link.
    Arrive(Train),
    /// The sender's probe timeout for a lost train expires.
    Timeout(Train),
    /// The pacer allows the next train.
    Resume(LinkId, Lane),
}

/// The earliest event is the greatest, and among simultaneous ones that which was scheduled first.
#[derive(Debug)]
struct Event {
    at_ns: u64,
    serial: u64,
    step: Step,
}

impl Ord for Event {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at_ns, other.serial).cmp(&(self.at_ns, self.serial))
    }
}

impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Event {
    fn eq(&self, other: &Self) -> bool {
        self.serial == other.serial
    }
}

impl Eq for Event {}

/// The state of one bottleneck.
#[derive(Debug, Default)]
struct Backlogs {
    all: Backlog,
    /// Only the packets of ideal senders that overtake bulk data.
    urgent: Backlog,
}

/// All links, queues and messages in flight.
#[derive(Debug, Default)]
pub(super) struct Packets {
    now_ns: u64,
    serial: u64,
    events: BinaryHeap<Event>,
    links: Vec<Link>,
    backlogs: Vec<Backlogs>,
    backlog_indices: BTreeMap<Queue, usize>,
    messages: FastMap<MessageId, Message>,
}

impl Packets {
    /// Adds a link and its [reverse](LinkId::reverse). Each has its own random numbers, so that the traffic on
    /// other links does not change its losses.
    pub(super) fn add_links(&mut self, seed: u64) -> LinkId {
        let id = LinkId(self.links.len());
        self.links.extend([Link::new(seed), Link::new(!seed)]);
        id
    }

    /// Replaces the conditions of a link, also for the messages in flight.
    pub(super) fn set_path(&mut self, id: LinkId, path: Conditions) {
        let link = &mut self.links[id.0];
        link.backlogs.clear();
        for bottleneck in &path.bottlenecks {
            let index = self.backlog_indices.entry(bottleneck.queue).or_insert_with(|| {
                self.backlogs.push(Backlogs::default());
                self.backlogs.len() - 1
            });
            link.backlogs.push(*index);
        }

        let rates = path.bottlenecks.iter().map(Bottleneck::mean_bytes_per_s);
        link.bytes_per_ns = rates.fold(f64::INFINITY, f64::min) / 1e9;
        link.path = path;
    }

    /// Forgets what the connections of a link have measured, because they were replaced.
    pub(super) fn reconnect(&mut self, id: LinkId) {
        let link = &mut self.links[id.0];
        link.queueing_ns = 0;
        for sender in link.senders.iter_mut().flatten() {
            sender.window = None;
        }
    }

    /// Returns the smoothed round-trip time of small messages.
    pub(super) fn round_trip(&self, id: LinkId) -> Duration {
        Duration::from_nanos(self.round_trip_ns(id))
    }

    fn round_trip_ns(&self, id: LinkId) -> u64 {
        let one_way_ns = |link: &Link| link.path.delay_ns + link.path.jitter_ns / 2 + link.queueing_ns;
        one_way_ns(&self.links[id.0]) + one_way_ns(&self.links[id.reverse().0])
    }

    /// Starts to send a message of `bytes`, headers included. The caller must [`finish`](Self::finish) it.
    pub(super) fn send(&mut self, link: LinkId, lane: Lane, bytes: u64) -> MessageId {
        self.serial += 1;
        let id = MessageId { is_large: bytes > SMALL_MESSAGE_BYTES, serial: self.serial };
        let message =
            Message { unsent_bytes: bytes, missing_bytes: bytes, usage: Usage::default(), waker: None };
        self.messages.insert(id, message);

        let is_ideal = self.links[link.0].path.senders == Senders::Ideal;
        if lane == Lane::Control && (is_ideal || bytes <= LINK_PACKET_BYTES) {
            self.launch(Train::new(Kind::Small, link, lane, id, bytes, self.now_ns));
        } else {
            self.links[link.0].sender(lane).enqueue(id);
            self.fill_window(link, lane);
        }
        id
    }

    /// Uses the capacity of a link for the separate acknowledgement of a small message.
    pub(super) fn acknowledge(&mut self, id: LinkId) {
        let link = &mut self.links[id.0];
        for (at, index) in link.path.bottlenecks.iter().zip(&link.backlogs) {
            let backlog = &mut self.backlogs[*index].all;
            let bytes = backlog.admits(at, self.now_ns, LINK_ACK_BYTES);
            backlog.access(at, &mut link.aggregate, self.now_ns, bytes);
            backlog.push(at, self.now_ns, bytes);
        }
    }

    /// Returns whether all bytes of a message have arrived. Otherwise `waker` is woken when they have.
    pub(super) fn poll_arrival(&mut self, id: MessageId, waker: &Waker) -> Poll<()> {
        match self.messages.get_mut(&id) {
            Some(message) if message.missing_bytes > 0 => {
                message.waker = Some(waker.clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Forgets a message. Its remaining bytes, if any, are not sent.
    pub(super) fn finish(&mut self, id: MessageId) -> Usage {
        self.messages.remove(&id).map(|message| message.usage).unwrap_or_default()
    }

    pub(super) fn next_event_ns(&self) -> Option<u64> {
        self.events.peek().map(|event| event.at_ns)
    }

    /// Handles all events up to `now_ns`.
    pub(super) fn advance(&mut self, now_ns: u64) {
        while self.next_event_ns().is_some_and(|at_ns| at_ns <= now_ns)
            && let Some(event) = self.events.pop()
        {
            self.now_ns = event.at_ns;
            match event.step {
                Step::Forward(train) => self.forward(train),
                Step::Arrive(train) if train.kind == Kind::Ack => self.receive_ack(train),
                Step::Arrive(train) => self.receive(train),
                Step::Timeout(train) if train.kind == Kind::Small => self.resend(train),
                Step::Timeout(train) => self.settle(train),
                Step::Resume(link, lane) => {
                    self.links[link.0].sender(lane).is_paced = false;
                    self.fill_window(link, lane);
                }
            }
        }
        self.now_ns = self.now_ns.max(now_ns);
    }

    fn schedule(&mut self, at_ns: u64, step: Step) {
        self.serial += 1;
        self.events.push(Event { at_ns: at_ns.max(self.now_ns), serial: self.serial, step });
    }

    /// Returns the window of a connection and the size of its trains, in bytes.
    fn limits(&mut self, id: LinkId, lane: Lane) -> (u64, u64) {
        let idle_round_trip_ns = self.links[id.0].path.delay_ns + self.links[id.reverse().0].path.delay_ns;
        let link = &mut self.links[id.0];
        let whole_packets =
            |bytes: u64| (bytes / LINK_PACKET_BYTES).max(MIN_TRAIN_PACKETS) * LINK_PACKET_BYTES;
        // The casts saturate if the rate is unlimited.
        let train_bytes = whole_packets((link.bytes_per_ns * TRAIN_NS) as u64);

        match link.path.senders {
            Senders::Ideal => {
                let pipe_bytes =
                    (link.bytes_per_ns * (idle_round_trip_ns + 2 * link.path.jitter_ns) as f64) as u64;
                (pipe_bytes.saturating_add(train_bytes.saturating_mul(2)), train_bytes)
            }
            Senders::Quic { buffer_share_bytes } => {
                // On average, each direction adds half of the jitter.
                let handshake_ns = idle_round_trip_ns + link.path.jitter_ns;
                let new = || Window::new(handshake_ns, buffer_share_bytes);
                let window_bytes = link.sender(lane).window.get_or_insert_with(new).bytes();
                (window_bytes, train_bytes.min(whole_packets(window_bytes / TRAINS_PER_WINDOW)))
            }
        }
    }

    /// Sends as many trains as the window and the pacer of a connection allow.
    fn fill_window(&mut self, link: LinkId, lane: Lane) {
        let (window_bytes, train_bytes) = self.limits(link, lane);
        loop {
            let sender = self.links[link.0].sender(lane);
            let Some(&id) = sender.waiting.front() else { return };
            let Some(message) = self.messages.get(&id) else {
                sender.waiting.pop_front();
                continue;
            };

            // Rounding to the nearest train keeps one window in flight on average.
            let bytes = message.unsent_bytes.min(train_bytes);
            if sender.is_paced || sender.in_flight_bytes + bytes / 2 > window_bytes {
                return;
            }
            if let Some(window) = &mut sender.window {
                let allowed_ns = window.paced_until_ns();
                if allowed_ns > self.now_ns {
                    sender.is_paced = true;
                    return self.schedule(allowed_ns, Step::Resume(link, lane));
                }
                window.on_sent(self.now_ns, bytes);
            }

            if bytes == message.unsent_bytes {
                sender.waiting.pop_front();
            }
            sender.in_flight_bytes += bytes;
            sender.last_sent_ns = self.now_ns;
            self.launch(Train::new(Kind::Data, link, lane, id, bytes, self.now_ns));
        }
    }

    fn launch(&mut self, mut train: Train) {
        let Some(message) = self.messages.get_mut(&train.message) else { return };
        message.unsent_bytes -= train.bytes;
        message.usage.bytes += train.bytes;
        message.usage.packets += train.bytes.div_ceil(LINK_PACKET_BYTES);

        train.bytes = self.links[train.link.0].survivors(&train);
        self.forward(train);
    }

    /// Moves a train through the bottlenecks, until it has to wait for one or has passed them all.
    fn forward(&mut self, mut train: Train) {
        let hops = self.links[train.link.0].backlogs.len() as u32;
        while train.hop < hops {
            let link = &self.links[train.link.0];
            let at = &link.path.bottlenecks[train.hop as usize];
            if let Some(turn_ns) = link.aggregate.next_turn_ns(at, self.now_ns, train.link_bytes()) {
                return self.schedule(turn_ns, Step::Forward(train));
            }

            let passage = self.enqueue(&mut train);
            train.hop += 1;
            train.last_byte_ns = train.last_byte_ns.max(passage.last_byte_ns);
            if passage.first_byte_ns > self.now_ns && train.hop < hops {
                return self.schedule(passage.first_byte_ns, Step::Forward(train));
            }
        }

        let link = &mut self.links[train.link.0];
        let jitter_ns = (link.rng.random::<f64>() * link.path.jitter_ns as f64) as u64;
        let mut arrives_ns = train.last_byte_ns + link.path.delay_ns + jitter_ns;
        if link.path.senders != Senders::Ideal {
            // Emulated jitter preserves the order of packets too.
            arrives_ns = arrives_ns.max(link.last_arrival_ns);
            link.last_arrival_ns = arrives_ns;
            if train.kind == Kind::Small && train.bytes > 0 {
                link.queueing_ns = (7 * link.queueing_ns + (train.last_byte_ns - train.sent_ns)) / 8;
            }
        }
        self.schedule(arrives_ns, Step::Arrive(train));
    }

    /// Queues a train at its next bottleneck, which drops the packets that it has no room for.
    fn enqueue(&mut self, train: &mut Train) -> Passage {
        let now_ns = self.now_ns;
        let link = &mut self.links[train.link.0];
        let at = &link.path.bottlenecks[train.hop as usize];
        let backlogs = &mut self.backlogs[link.backlogs[train.hop as usize]];

        match (link.path.senders, train.kind) {
            (Senders::Ideal, Kind::Ack) => Passage { first_byte_ns: now_ns, last_byte_ns: now_ns },
            (Senders::Ideal, Kind::Data) => backlogs.all.push(at, now_ns, train.bytes),
            (Senders::Ideal, Kind::Small) => {
                backlogs.all.push(at, now_ns, train.bytes);
                backlogs.urgent.push(at, now_ns, train.bytes)
            }
            (Senders::Quic { .. }, kind) => {
                let bytes = backlogs.all.admits(at, now_ns, train.link_bytes());
                if kind != Kind::Ack {
                    train.bytes = bytes;
                }
                backlogs.all.access(at, &mut link.aggregate, now_ns, bytes);
                backlogs.all.push(at, now_ns, bytes)
            }
        }
    }

    fn receive(&mut self, train: Train) {
        if let Some(message) = self.messages.get_mut(&train.message) {
            message.missing_bytes -= train.bytes;
            message.usage.lost_packets += (train.sent_bytes - train.bytes).div_ceil(LINK_PACKET_BYTES);
            if message.missing_bytes > 0 {
                message.usage.acknowledgements += u64::from(train.bytes > 0);
            } else if let Some(waker) = message.waker.take() {
                waker.wake();
            }
        }

        if train.kind == Kind::Data {
            let link = train.link.reverse();
            self.forward(Train { kind: Kind::Ack, link, hop: 0, last_byte_ns: self.now_ns, ..train });
        } else if train.bytes == 0 {
            let timeout_ns = self.round_trip_ns(train.link) + self.probe_margin_ns(train.link);
            self.schedule(train.sent_ns + timeout_ns, Step::Timeout(train));
        }
    }

    /// Returns by how much QUIC's probe timeout exceeds the round trip (RFC 9002, section 6.2.1).
    fn probe_margin_ns(&self, link: LinkId) -> u64 {
        self.links[link.0].path.jitter_ns + MAX_ACK_DELAY.as_nanos() as u64
    }

    fn resend(&mut self, lost: Train) {
        let Some(message) = self.messages.get_mut(&lost.message) else { return };
        message.unsent_bytes = lost.sent_bytes;
        self.launch(Train::new(lost.kind, lost.link, lost.lane, lost.message, lost.sent_bytes, self.now_ns));
    }

    fn receive_ack(&mut self, ack: Train) {
        let train = Train { kind: Kind::Data, link: ack.link.reverse(), ..ack };
        let is_last = self.links[train.link.0].sender(train.lane).last_sent_ns == train.sent_ns;
        if train.bytes == 0 && is_last {
            // No later packet reveals this loss.
            self.schedule(self.now_ns + self.probe_margin_ns(train.link), Step::Timeout(train));
        } else {
            self.settle(train);
        }
    }

    /// Updates the sender, which has learned how much of `train` arrived.
    fn settle(&mut self, train: Train) {
        let sender = self.links[train.link.0].sender(train.lane);
        let lost_bytes = train.sent_bytes - train.bytes;
        sender.in_flight_bytes -= train.sent_bytes;
        if let Some(window) = &mut sender.window {
            if train.bytes > 0 {
                window.on_ack(self.now_ns, train.sent_ns, train.bytes, sender.waiting.is_empty());
            }
            if lost_bytes > 0 {
                window.on_loss(self.now_ns, train.sent_ns, lost_bytes);
            }
        }

        if lost_bytes > 0
            && let Some(message) = self.messages.get_mut(&train.message)
        {
            if message.unsent_bytes == 0 {
                sender.enqueue(train.message);
            }
            message.unsent_bytes += lost_bytes;
        }
        self.fill_window(train.link, train.lane);
    }
}

//! Counts what a node sends and receives.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::class::Class;

/// Counts the frames that this node sent and received. Sizes are those of the encoded frames, without QUIC,
/// TLS and IP overhead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrameCount {
    /// Number of frames sent, counting both requests and responses.
    pub sent_frames: u64,
    pub sent_bytes: u64,
    pub received_frames: u64,
    pub received_bytes: u64,
}

/// Counts the UDP datagrams of all connections of one lane. Byte counts cover the UDP payload. To compare
/// them with a packet capture, add 28 bytes per datagram for the IPv4 and UDP headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatagramCount {
    pub sent_datagrams: u64,
    /// UDP payload bytes sent.
    pub sent_bytes: u64,
    pub received_datagrams: u64,
    /// UDP payload bytes received.
    pub received_bytes: u64,
    /// Number of sent packets that were detected as lost.
    pub lost_packets: u64,
}

/// The counters of a transport since it was opened, closed connections included.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Frame counts for each class, in the order of [`Class::ALL`]. A response is counted in the class of its
    /// request.
    pub frames: Vec<(Class, FrameCount)>,
    pub control: DatagramCount,
    pub bulk: DatagramCount,
    /// Datagrams sent outside established connections: connection attempts, responses to unknown senders, and
    /// the final packets of closed connections. Received datagrams of this kind are not counted.
    pub unconnected: DatagramCount,
}

/// The number and size of the frames sent and received since the transport was opened, by message class.
#[derive(Debug, Default)]
pub(crate) struct FrameCounters([Counter; Class::ALL.len()]);

#[derive(Debug, Default)]
struct Counter {
    sent_frames: AtomicU64,
    sent_bytes: AtomicU64,
    received_frames: AtomicU64,
    received_bytes: AtomicU64,
}

impl FrameCounters {
    /// Counts a frame of `bytes` encoded bytes that was sent.
    pub(crate) fn sent(&self, class: Class, bytes: u64) {
        let counter = &self.0[class as usize];
        counter.sent_frames.fetch_add(1, Ordering::Relaxed);
        counter.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a frame of `bytes` encoded bytes that arrived completely.
    pub(crate) fn received(&self, class: Class, bytes: u64) {
        let counter = &self.0[class as usize];
        counter.received_frames.fetch_add(1, Ordering::Relaxed);
        counter.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the counts of all classes, in the order of [`Class::ALL`].
    pub(crate) fn snapshot(&self) -> Vec<(Class, FrameCount)> {
        let count = |counter: &Counter| FrameCount {
            sent_frames: counter.sent_frames.load(Ordering::Relaxed),
            sent_bytes: counter.sent_bytes.load(Ordering::Relaxed),
            received_frames: counter.received_frames.load(Ordering::Relaxed),
            received_bytes: counter.received_bytes.load(Ordering::Relaxed),
        };
        Class::ALL.iter().map(|class| (*class, count(&self.0[*class as usize]))).collect()
    }
}

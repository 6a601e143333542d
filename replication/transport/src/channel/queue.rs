//! The drop-tail queue at a bottleneck. It stores no packets, only how much capacity they have reserved.

use super::overhead::LINK_PACKET_BYTES;
use crate::route::{Bottleneck, Capacity, TRACE_PACKET_BYTES};

/// The largest aggregate of frames (A-MPDU) in IEEE 802.11n.
const MAX_AGGREGATE_BYTES: f64 = 65_535.0;

const NS_PER_MS: u64 = 1_000_000;

/// When some packets leave a bottleneck, in nanoseconds since the start of the network.
#[derive(Debug, Clone, Copy)]
pub(super) struct Passage {
    pub(super) first_byte_ns: u64,
    pub(super) last_byte_ns: u64,
}

/// The packets between two nodes that a radio will send with one access to the channel.
#[derive(Debug, Default)]
pub(super) struct Aggregate {
    starts_ns: u64,
    bytes: f64,
}

impl Aggregate {
    /// Returns until when `bytes` of a slow station must wait outside the queue, because its next aggregate is full.
    ///
    /// Stations take turns, with one aggregate each. In a single queue, a slow station would instead get as many bytes
    /// through as the others, and take most of their airtime. Equal stations get equal shares either way.
    pub(super) fn next_turn_ns(&self, at: &Bottleneck, now_ns: u64, bytes: u64) -> Option<u64> {
        let is_slow = !at.access_time.is_zero() && at.transmissions > 1.0;
        let is_full = self.bytes + bytes as f64 * at.transmissions > MAX_AGGREGATE_BYTES;
        (is_slow && is_full && now_ns < self.starts_ns).then_some(self.starts_ns)
    }
}

/// The packets that wait at one bottleneck, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// When the last packet will have passed.
    busy_until_ns: u64,
    /// How much of a trace's capacity has been used or has expired.
    trace_bytes: u64,
}

impl Backlog {
    /// Returns how many of `bytes` fit into the buffer, in whole packets.
    pub(super) fn admits(&self, at: &Bottleneck, now_ns: u64, bytes: u64) -> u64 {
        let Some(buffer_bytes) = at.buffer_bytes else { return bytes };
        let waiting_bytes = match &at.capacity {
            Capacity::Rate { bytes_per_s } => {
                (self.busy_until_ns.saturating_sub(now_ns) as f64 * *bytes_per_s as f64 / 1e9) as u64
            }
            Capacity::Trace { trace, offset } => {
                let now_ms = now_ns / NS_PER_MS + offset.as_millis() as u64;
                self.trace_bytes.saturating_sub(trace.packets_before(now_ms) * TRACE_PACKET_BYTES)
            }
        };

        // The buffer limits airtime, so it holds fewer packets of a slow station. An empty one holds at least one.
        let least_bytes = if waiting_bytes == 0 { LINK_PACKET_BYTES } else { 0 };
        let free_bytes = buffer_bytes.saturating_sub(waiting_bytes) as f64;
        let room_bytes = ((free_bytes / at.transmissions) as u64).max(least_bytes);
        if bytes <= room_bytes { bytes } else { room_bytes / LINK_PACKET_BYTES * LINK_PACKET_BYTES }
    }

    /// Reserves the channel for one access, unless `bytes` can join an `aggregate` that is still waiting.
    pub(super) fn access(&mut self, at: &Bottleneck, aggregate: &mut Aggregate, now_ns: u64, bytes: u64) {
        if at.access_time.is_zero() || bytes == 0 {
            return;
        }

        let bytes = bytes as f64 * at.transmissions;
        if now_ns >= aggregate.starts_ns || aggregate.bytes + bytes > MAX_AGGREGATE_BYTES {
            self.busy_until_ns = self.busy_until_ns.max(now_ns) + at.access_time.as_nanos() as u64;
            *aggregate = Aggregate { starts_ns: self.busy_until_ns, bytes: 0.0 };
        }
        aggregate.bytes += bytes;
    }

    /// Appends `bytes` to the queue. `now_ns` must not decrease between calls.
    pub(super) fn push(&mut self, at: &Bottleneck, now_ns: u64, bytes: u64) -> Passage {
        let bytes = bytes as f64 * at.transmissions;
        match &at.capacity {
            Capacity::Rate { bytes_per_s } => {
                let first_byte_ns = now_ns.max(self.busy_until_ns);
                self.busy_until_ns = first_byte_ns + (bytes * 1e9 / (*bytes_per_s).max(1) as f64) as u64;
                Passage { first_byte_ns, last_byte_ns: self.busy_until_ns }
            }
            Capacity::Trace { trace, offset } => {
                let offset_ms = offset.as_millis() as u64;
                let expired = trace.packets_before(now_ns / NS_PER_MS + offset_ms) * TRACE_PACKET_BYTES;
                let first = expired.max(self.trace_bytes);
                self.trace_bytes = first + (bytes.ceil() as u64).max(1);

                let time_ns = |byte: u64| {
                    let time_ms = trace.time_ms(byte / TRACE_PACKET_BYTES).saturating_sub(offset_ms);
                    (time_ms * NS_PER_MS).max(now_ns)
                };
                Passage { first_byte_ns: time_ns(first), last_byte_ns: time_ns(self.trace_bytes - 1) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::route::{Queue, Trace};

    fn push_ms(backlog: &mut Backlog, capacity: &Capacity, now_ms: u64, bytes: u64) -> (u64, u64) {
        let passage = backlog.push(&Bottleneck::new(Queue::Air, capacity.clone()), now_ms * NS_PER_MS, bytes);
        (passage.first_byte_ns / NS_PER_MS, passage.last_byte_ns / NS_PER_MS)
    }

    #[test]
    fn packets_queue_behind_each_other_at_a_constant_rate() {
        let rate = Capacity::Rate { bytes_per_s: 1000 };
        let mut backlog = Backlog::default();
        assert_eq!(push_ms(&mut backlog, &rate, 0, 500), (0, 500));
        assert_eq!(push_ms(&mut backlog, &rate, 100, 500), (500, 1000));
        assert_eq!(push_ms(&mut backlog, &rate, 3000, 250), (3000, 3250));
    }

    #[test]
    fn a_full_buffer_drops_whole_packets() {
        let unlimited = Bottleneck::new(Queue::Air, Capacity::Rate { bytes_per_s: 1000 });
        let at = Bottleneck { buffer_bytes: Some(5000), ..unlimited };
        let mut backlog = Backlog::default();
        backlog.push(&at, 0, 3000);

        assert_eq!(backlog.admits(&at, 0, 4000), LINK_PACKET_BYTES);
        assert_eq!(backlog.admits(&at, 2000 * NS_PER_MS, 4000), 4000);
    }

    #[test]
    fn a_trace_passes_bytes_at_its_times_and_repeats() {
        let trace = Arc::new(Trace::new(vec![10, 10, 40, 100]).unwrap());
        let capacity = Capacity::Trace { trace: trace.clone(), offset: Duration::ZERO };
        let mut backlog = Backlog::default();
        assert_eq!(push_ms(&mut backlog, &capacity, 0, 3000), (10, 10));
        assert_eq!(push_ms(&mut backlog, &capacity, 0, 1), (40, 40));
        assert_eq!(push_ms(&mut backlog, &capacity, 40, 1500), (40, 100), "small messages share a packet");
        assert_eq!(push_ms(&mut backlog, &capacity, 241, 3001), (300, 310), "unused capacity is lost");

        let later = Capacity::Trace { trace: trace.clone(), offset: Duration::from_millis(50) };
        assert_eq!(push_ms(&mut Backlog::default(), &later, 0, 1), (50, 50));
        assert_eq!(trace.mean_bytes_per_s(), 60_000);
        assert_eq!([vec![], vec![0], vec![2, 1]].map(Trace::new), [None, None, None]);
    }
}

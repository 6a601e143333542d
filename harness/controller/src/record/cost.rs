//! Splits a run's replication traffic into three parts: idle traffic such as heartbeats, traffic per
//! checkpoint written, and traffic per fault. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use node::control::Counted;
use replication::NodeId;
use schema::rows::DATAGRAM_HEADER_BYTES;
use serde::{Deserialize, Serialize};
use transport::{Class, DatagramCount, Lane, Traffic};

use crate::cluster::NodeView;

/// Estimated bytes that a small message adds to its own size: the headers of its packet and its share of an
/// acknowledgement. An estimate is needed because transports count this overhead per connection, not per
/// message.
const MESSAGE_OVERHEAD_BYTES: u64 = 100;

/// The traffic of a job, summed over all nodes, including IP and UDP headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cost {
    /// Bytes on both planes.
    pub all_bytes: u64,
    /// Bytes on the replication plane.
    pub replication_bytes: u64,
    /// The most bytes that any single node sent on the replication plane.
    pub busiest_node_bytes: u64,
    /// Bytes per second of heartbeats, probes and keep-alives on the replication plane. `None` for an external system,
    /// whose messages cannot be told apart: the next two fields then include its idle traffic.
    pub idle_bytes_per_s: Option<u64>,
    /// Mean replication bytes per acknowledged checkpoint, without idle traffic. Measured only up to the
    /// first fault.
    pub bytes_per_checkpoint: Option<u64>,
    /// Mean replication bytes per fault, spent on elections and repair. Computed from the bytes that remain
    /// after subtracting idle traffic and the usual cost of the checkpoints.
    pub bytes_per_failure: Option<u64>,
}

/// The bytes that all nodes have sent since the job began, according to the latest status of each node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    learning_bytes: u64,
    replication_bytes: u64,
    /// The replication bytes that are not idle traffic.
    work_bytes: u64,
    busiest_node_bytes: u64,
    /// The most bytes that any single node sent on both planes together.
    pub(crate) busiest_sender_bytes: u64,
    checkpoints: u64,
}

fn wire_bytes(count: DatagramCount) -> u64 {
    count.sent_bytes + count.sent_datagrams * DATAGRAM_HEADER_BYTES
}

fn work_bytes(traffic: &Traffic) -> u64 {
    let frames = traffic
        .frames
        .iter()
        .filter(|(class, _)| class.lane() == Lane::Control && *class != Class::Heartbeat);
    let control: u64 =
        frames.map(|(_, count)| count.sent_bytes + count.sent_frames * MESSAGE_OVERHEAD_BYTES).sum();
    control.min(wire_bytes(traffic.control)) + wire_bytes(traffic.bulk)
}

impl Totals {
    /// Adds up the traffic of all `incarnations` of the nodes. `checkpoints` is the number of checkpoints
    /// acknowledged so far.
    pub(crate) fn of(incarnations: &[(NodeId, &NodeView)], checkpoints: u64) -> Self {
        let mut totals = Self { checkpoints, ..Self::default() };
        let mut by_node = BTreeMap::new();
        for (node, view) in incarnations {
            let Some(last) = view.status.as_ref().map(Counted::of) else { continue };
            // Count all traffic of a restarted node, including the traffic before it began to work on the
            // job, because the node fetches its missing data during that time.
            let job = match &view.begin {
                _ if view.count > 1 => last,
                Some(begin) => last.since(begin),
                None => continue,
            };
            let both_lanes = |traffic: &Traffic| wire_bytes(traffic.control) + wire_bytes(traffic.bulk);
            let replication_bytes = both_lanes(&job.replication) + job.liveness.sent_bytes;
            totals.learning_bytes += both_lanes(&job.learning);
            totals.replication_bytes += replication_bytes;
            totals.work_bytes += work_bytes(&job.replication);
            let own: &mut Self = by_node.entry(node).or_default();
            own.replication_bytes += replication_bytes;
            own.learning_bytes += both_lanes(&job.learning);
            totals.busiest_node_bytes = totals.busiest_node_bytes.max(own.replication_bytes);
            totals.busiest_sender_bytes =
                totals.busiest_sender_bytes.max(own.replication_bytes + own.learning_bytes);
        }
        totals
    }

    pub(crate) fn all_bytes(self) -> u64 {
        self.learning_bytes + self.replication_bytes
    }

    /// Returns the non-idle replication bytes and the number of checkpoints that were added since the totals
    /// `earlier`. Returns `None` if no checkpoint was written in that time.
    pub(crate) fn since(self, earlier: Self) -> Option<Self> {
        let checkpoints = self.checkpoints.saturating_sub(earlier.checkpoints);
        let work_bytes = self.work_bytes.saturating_sub(earlier.work_bytes);
        (checkpoints > 0).then_some(Self { work_bytes, checkpoints, ..self })
    }

    /// Returns the cost of a run that lasted `duration` and had `faults` faults. `before_fault` holds the
    /// totals of the rounds before the first fault.
    pub(crate) fn cost(self, duration: Duration, before_fault: Option<Self>, faults: u64) -> Cost {
        let undisturbed = before_fault.unwrap_or(self);
        let bytes_per_checkpoint = undisturbed.work_bytes.checked_div(undisturbed.checkpoints);
        let unexplained =
            bytes_per_checkpoint.map(|each| self.work_bytes.saturating_sub(each * self.checkpoints));
        let idle_bytes = self.replication_bytes - self.work_bytes;
        Cost {
            all_bytes: self.all_bytes(),
            replication_bytes: self.replication_bytes,
            busiest_node_bytes: self.busiest_node_bytes,
            idle_bytes_per_s: Some((idle_bytes as f64 / duration.as_secs_f64().max(1e-3)) as u64),
            bytes_per_checkpoint,
            bytes_per_failure: unexplained.and_then(|bytes| bytes.checked_div(faults)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_rounds_include_the_spreading_of_the_previous_checkpoint() {
        let totals = |work_bytes, checkpoints| Totals { work_bytes, checkpoints, ..Totals::default() };
        // Each checkpoint costs 400 B before it is acknowledged, and 600 B during the next round.
        let first = totals(400, 1);
        let second = totals(1400, 2);
        assert_eq!(second.since(first), Some(totals(1000, 1)));
        assert_eq!(first.since(first), None);
    }

    #[test]
    fn the_parts_add_up_to_the_replication_traffic() {
        let before = Totals { work_bytes: 2000, checkpoints: 2, ..Totals::default() };
        let end =
            Totals { replication_bytes: 75_000, work_bytes: 15_000, checkpoints: 5, ..Totals::default() };
        let cost = end.cost(Duration::from_secs(60), Some(before), 2);
        assert_eq!(
            (cost.idle_bytes_per_s, cost.bytes_per_checkpoint, cost.bytes_per_failure),
            (Some(1000), Some(1000), Some(5000))
        );
        let faultless = end.cost(Duration::from_secs(60), None, 0);
        assert_eq!((faultless.bytes_per_checkpoint, faultless.bytes_per_failure), (Some(3000), None));
        let early = end.cost(Duration::from_secs(60), Some(Totals::default()), 1);
        assert_eq!((early.bytes_per_checkpoint, early.bytes_per_failure), (None, None));
    }
}

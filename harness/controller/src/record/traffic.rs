//! Builds traffic.csv: what each node sent and received according to its own transport counters, by message
//! class and by connection.

use node::control::{Counted, Status};
use replication::NodeId;
use schema::rows;
use transport::liveness::LivenessCount;
use transport::{Class, Traffic};

/// Payload bytes of UDP and TCP that a node sent during the job, by plane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    pub learning_bytes: u64,
    pub replication_bytes: u64,
}

/// Returns the traffic.csv rows of `node`, for two periods. The startup period lasts until the node began to
/// work on the job, and the job period from then until the node's last status. A node that never began the
/// job has only startup rows. A node that never reported has no rows.
#[must_use]
pub fn traffic_of(node: NodeId, begin: Option<&Counted>, last: Option<&Status>) -> Vec<rows::Traffic> {
    let last = last.map(Counted::of);
    let (startup, job) = match (begin, &last) {
        (Some(begin), last) => (begin, last.as_ref().map(|last| last.since(begin))),
        (None, Some(last)) => (last, None),
        (None, None) => return Vec::new(),
    };
    let spans = [("startup", Some(startup)), ("job", job.as_ref())];
    let mut rows = Vec::new();
    for (span, counted) in spans.into_iter().filter_map(|(span, counted)| Some((span, counted?))) {
        for (plane, traffic) in [("learning", &counted.learning), ("replication", &counted.replication)] {
            rows.extend(rows_of(node, plane, span, traffic));
        }
        rows.extend(liveness_row(node, span, counted.liveness));
    }
    rows
}

/// Returns the row for liveness connections, if there were any. They use TCP, so no other row includes their
/// bytes.
fn liveness_row(node: NodeId, span: &'static str, count: LivenessCount) -> Option<rows::Traffic> {
    (count != LivenessCount::default()).then_some(rows::Traffic {
        source: "transport".into(),
        node: node.0,
        plane: "replication".into(),
        span: span.into(),
        unit: "stream".into(),
        class: "liveness".into(),
        sent: count.connections,
        sent_bytes: count.sent_bytes,
        received: count.connections,
        received_bytes: count.received_bytes,
        lost_packets: None,
    })
}

fn rows_of(node: NodeId, plane: &'static str, span: &'static str, traffic: &Traffic) -> Vec<rows::Traffic> {
    let row = rows::Traffic {
        source: "transport".into(),
        node: node.0,
        plane: plane.into(),
        span: span.into(),
        unit: "frames".into(),
        class: String::new(),
        sent: 0,
        sent_bytes: 0,
        received: 0,
        received_bytes: 0,
        lost_packets: None,
    };
    let of_plane =
        |class: Class| matches!(class, Class::LearningControl | Class::LearningBulk) == (plane == "learning");
    let frames =
        traffic.frames.iter().filter(|(class, _)| of_plane(*class)).map(|(class, count)| rows::Traffic {
            class: class.name().into(),
            sent: count.sent_frames,
            sent_bytes: count.sent_bytes,
            received: count.received_frames,
            received_bytes: count.received_bytes,
            ..row.clone()
        });
    let lanes = [("control", traffic.control), ("bulk", traffic.bulk)];
    let datagrams = lanes.into_iter().map(|(class, count)| rows::Traffic {
        unit: "datagrams".into(),
        class: class.into(),
        sent: count.sent_datagrams,
        sent_bytes: count.sent_bytes,
        received: count.received_datagrams,
        received_bytes: count.received_bytes,
        lost_packets: Some(count.lost_packets),
        ..row.clone()
    });
    frames.chain(datagrams).collect()
}

impl Sent {
    /// Returns the bytes that a node sent between the start of its part of the job and its last status.
    #[must_use]
    pub fn during_job(begin: Option<&Counted>, last: Option<&Status>) -> Self {
        let Some((begin, last)) = begin.zip(last) else { return Self::default() };
        let job = Counted::of(last).since(begin);
        Self {
            learning_bytes: job.learning.control.sent_bytes + job.learning.bulk.sent_bytes,
            replication_bytes: job.replication.control.sent_bytes
                + job.replication.bulk.sent_bytes
                + job.liveness.sent_bytes,
        }
    }
}

impl std::iter::Sum for Sent {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            learning_bytes: sum.learning_bytes + part.learning_bytes,
            replication_bytes: sum.replication_bytes + part.replication_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use transport::{DatagramCount, FrameCount};

    use super::*;

    fn traffic(bytes: u64) -> Traffic {
        let frames = FrameCount { sent_frames: bytes / 10, sent_bytes: bytes, ..FrameCount::default() };
        let lane = DatagramCount { sent_datagrams: 1, sent_bytes: bytes + 5, ..DatagramCount::default() };
        Traffic {
            frames: Class::ALL.iter().map(|class| (*class, frames)).collect(),
            control: lane,
            ..Traffic::default()
        }
    }

    #[test]
    fn startup_and_job_traffic_are_counted_separately() {
        let begin = Counted { learning: traffic(10), replication: traffic(100), ..Counted::default() };
        let last = Status { learning: traffic(50), replication: traffic(1000), ..Status::default() };
        let rows = traffic_of(NodeId(3), Some(&begin), Some(&last));
        // There are two periods (startup and job). Each has rows for 2 learning and 5 replication message
        // classes, and for the 2 connections (control and bulk) of each plane.
        assert_eq!(rows.len(), 2 * (2 + 5 + 2 * 2));
        let find = |span, plane, class| {
            let is = |row: &&rows::Traffic| (&*row.span, &*row.plane, &*row.class) == (span, plane, class);
            rows.iter().find(is).unwrap()
        };
        assert_eq!(find("startup", "replication", "log").sent_bytes, 100);
        assert_eq!(find("job", "replication", "log").sent_bytes, 900);
        assert_eq!(
            (find("job", "learning", "learning_bulk").sent, find("job", "learning", "control").sent),
            (4, 0)
        );
        assert_eq!(find("job", "learning", "control").lost_packets, Some(0));
        let sent = Sent::during_job(Some(&begin), Some(&last));
        assert_eq!((sent.learning_bytes, sent.replication_bytes), (40, 900));
    }

    #[test]
    fn liveness_connections_have_a_row_only_if_used() {
        let liveness = LivenessCount { connections: 2, sent_bytes: 5000, received_bytes: 4000 };
        let last = Status { liveness, ..Status::default() };
        let rows = traffic_of(NodeId(3), Some(&Counted::default()), Some(&last));
        let connections: Vec<_> = rows.iter().filter(|row| row.class == "liveness").collect();
        assert_eq!(connections.len(), 1, "none in the span without any");
        let row = connections[0];
        assert_eq!((&*row.span, &*row.unit, row.sent, row.sent_bytes), ("job", "stream", 2, 5000));
        assert_eq!(Sent::during_job(Some(&Counted::default()), Some(&last)).replication_bytes, 5000);
    }

    #[test]
    fn a_node_without_reports_has_no_job_traffic() {
        let status = Status { replication: traffic(7), ..Status::default() };
        assert!(traffic_of(NodeId(1), None, Some(&status)).iter().all(|row| row.span == "startup"));
        let begin = Counted { learning: traffic(10), replication: traffic(100), ..Counted::default() };
        assert!(traffic_of(NodeId(1), Some(&begin), None).iter().all(|row| row.span == "startup"));
        assert!(traffic_of(NodeId(1), None, None).is_empty());
        assert_eq!(Sent::during_job(None, Some(&status)), Sent::default());
        assert_eq!(
            Sent::during_job(Some(&begin), Some(&Status::default())),
            Sent::default(),
            "an older status"
        );
    }
}

//! The effect of a fault that lasts, on nodes and links.

use replication::NodeId;
use schema::fault::{Fault, Kind};

#[derive(Debug, Clone)]
pub(super) struct ActiveFault {
    pub(super) fault: Fault,
    pub(super) nodes: Vec<NodeId>,
    pub(super) ends_ns: Option<u64>,
}

impl ActiveFault {
    /// Returns whether this fault keeps `node` from taking part in a cluster of `size` nodes: it is stopped,
    /// cannot send or receive, or is on a side of a partition without a majority.
    pub(super) fn disables(&self, node: NodeId, size: usize) -> bool {
        let affected = self.nodes.contains(&node);
        match self.fault.kind {
            Kind::Kill
            | Kind::Restart { .. }
            | Kind::Wipe { .. }
            | Kind::PowerCycle { .. }
            | Kind::PowerOff
            | Kind::Stop
            | Kind::OmitSend
            | Kind::OmitReceive => affected,
            Kind::Partition => {
                let side = if affected { self.nodes.len() } else { size - self.nodes.len() };
                side * 2 <= size
            }
            Kind::Cut(_)
            | Kind::Loss { .. }
            | Kind::Corrupt { .. }
            | Kind::Byzantine { .. }
            | Kind::Delay { .. } => false,
        }
    }

    /// Returns the delay that this fault adds to traffic from `from`.
    pub(super) fn delay_ns(&self, from: NodeId) -> u64 {
        match self.fault.kind {
            Kind::Delay { by_ns } if self.nodes.contains(&from) => by_ns,
            _ => 0,
        }
    }

    /// Returns the fraction of frames from `from` in which this fault flips a bit.
    pub(super) fn corruption(&self, from: NodeId) -> f64 {
        match self.fault.kind {
            Kind::Corrupt { percent } if self.nodes.contains(&from) => f64::from(percent) / 100.0,
            _ => 0.0,
        }
    }

    /// Returns the fraction of messages from `from` to other stores that this fault falsifies.
    pub(super) fn byzantine_share(&self, from: NodeId) -> f64 {
        match self.fault.kind {
            Kind::Byzantine { percent } if self.nodes.contains(&from) => f64::from(percent) / 100.0,
            _ => 0.0,
        }
    }

    /// Returns the fraction of datagrams from `from` to `to` that this fault drops.
    pub(super) fn loss(&self, from: NodeId, to: NodeId) -> f64 {
        let affected = [from, to].map(|node| self.nodes.contains(&node));
        match self.fault.kind {
            Kind::Partition if affected[0] != affected[1] => 1.0,
            Kind::Loss { percent } if affected[0] || affected[1] => f64::from(percent) / 100.0,
            Kind::Cut(links) if links.separates(from, to) => 1.0,
            Kind::OmitSend if affected[0] => 1.0,
            Kind::OmitReceive if affected[1] => 1.0,
            _ => 0.0,
        }
    }
}

//! Reports the progress of bulk messages on the simulated network, so that a slow transfer does not time out.
//!
//! A message counts as making progress while it is in flight on a working link.

use parking_lot::Mutex;
use support::NodeId;
use support::hash::FastMap;

#[derive(Default)]
struct Flow {
    in_flight: u32,
    progress: u64,
}

/// For each node and each of its peers, the bulk messages in flight between the two and their progress
/// counter. Messages in both directions count.
#[derive(Default)]
pub(super) struct Flows(Mutex<FastMap<NodeId, FastMap<NodeId, Flow>>>);

/// A guard that counts one message as in flight until the guard is dropped.
pub(super) struct InFlight<'a> {
    flows: &'a Flows,
    ends: (NodeId, NodeId),
}

impl Flows {
    pub(super) fn begin(&self, from: NodeId, to: NodeId) -> InFlight<'_> {
        self.update((from, to), |flow| flow.in_flight += 1);
        InFlight { flows: self, ends: (from, to) }
    }

    /// Returns the progress counter of `node`; see
    /// [`Transport::progress`](crate::Transport::progress). `works` returns whether the link to a
    /// peer is working.
    pub(super) fn progress(&self, node: NodeId, peer: Option<NodeId>, works: impl Fn(NodeId) -> bool) -> u64 {
        let mut flows = self.0.lock();
        let flows = flows.entry(node).or_default();
        let advance = |(peer, flow): (&NodeId, &mut Flow)| {
            flow.progress += u64::from(flow.in_flight > 0 && works(*peer));
            flow.progress
        };
        match peer {
            Some(peer) => flows.get_mut(&peer).map_or(0, |flow| advance((&peer, flow))),
            None => flows.iter_mut().map(advance).sum(),
        }
    }

    fn update(&self, (a, b): (NodeId, NodeId), change: impl Fn(&mut Flow)) {
        let mut flows = self.0.lock();
        for (node, peer) in [(a, b), (b, a)] {
            change(flows.entry(node).or_default().entry(peer).or_default());
        }
    }
}

impl InFlight<'_> {
    pub(super) fn arrived(self) {
        self.flows.update(self.ends, |flow| flow.progress += 1);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.flows.update(self.ends, |flow| flow.in_flight -= 1);
    }
}

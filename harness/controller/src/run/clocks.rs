//! Probes the clocks of remote nodes periodically over the control streams, and translates their timestamps
//! to the controller's clock.
//!
//! [`ClockBook`] computes the offsets from the probes and their responses, without I/O. A probe's uncertainty
//! is half of its round trip, plus the drift that the clocks may have accumulated since. The probe with the
//! smallest uncertainty determines the offset.

use std::collections::{BTreeMap, VecDeque};

use node::clock::{self, ClockSample, Offset};
use node::control::ToNode;
use replication::NodeId;
use schema::rows;

use super::Controller;
use crate::record::ClockOffset;

/// Number of clock probes in the burst that is sent before a node starts.
const FIRST_EXCHANGES: u32 = 8;
/// Number of clock probes in each later burst.
const EXCHANGES: u32 = 4;
/// Interval between two bursts of clock probes to a node.
pub(super) const INTERVAL_NS: u64 = 2_000_000_000;
/// Number of recent clock probes whose results are kept per node. They cover about two minutes.
const KEPT: usize = 256;
/// Two clocks are assumed to drift apart by at most 1 ns in this many ns, that is, by 100 ppm. Real quartz
/// clocks drift less, and NTP does not slew the clock that we read.
const DRIFT_PER_NS: u64 = 10_000;

/// An unanswered probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Asked {
    request_id: u64,
    at_ns: u64,
    /// Probes remaining in this burst.
    left: u32,
    /// Whether the node is waiting for its start command, which is sent when this burst of probes ends.
    starts: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Clock {
    samples: VecDeque<ClockSample>,
    asked: Option<Asked>,
    /// When the last answer came.
    answered_ns: u64,
    /// Largest uncertainty of any translated timestamp.
    worst_ns: u64,
}

/// What the controller does after a node has answered a clock probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Send the next probe of the burst. `left` more probes follow that one.
    Ask { left: u32, starts: bool },
    /// The burst is complete. `starts` is set if the node is waiting for the start command.
    Over { starts: bool },
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ClockBook {
    nodes: BTreeMap<NodeId, Clock>,
}

impl ClockBook {
    /// Records a probe sent at `now_ns`, with `left` more to follow.
    fn asked(&mut self, node: NodeId, request_id: u64, now_ns: u64, left: u32, starts: bool) {
        self.nodes.entry(node).or_default().asked = Some(Asked { request_id, at_ns: now_ns, left, starts });
    }

    /// Records a response. Returns `None` if it matches no pending probe.
    fn answered(&mut self, node: NodeId, request_id: u64, node_ns: u64, now_ns: u64) -> Option<Next> {
        let clock = self.nodes.get_mut(&node)?;
        let asked = clock.asked.take_if(|asked| asked.request_id == request_id)?;
        if clock.samples.len() == KEPT {
            clock.samples.pop_front();
        }
        clock.samples.push_back(ClockSample { asked_ns: asked.at_ns, node_ns, answered_ns: now_ns });
        clock.answered_ns = now_ns;
        let starts = asked.starts;
        Some(asked.left.checked_sub(1).map_or(Next::Over { starts }, |left| Next::Ask { left, starts }))
    }

    /// Returns `None` if `node` needs no clock probe at `now_ns`. Otherwise returns whether the node is still
    /// waiting for the start command. A probe that was not answered is sent again.
    fn due(&self, node: NodeId, now_ns: u64) -> Option<bool> {
        let clock = self.nodes.get(&node)?;
        let last_ns = clock.asked.map_or(clock.answered_ns, |asked| asked.at_ns);
        (now_ns.saturating_sub(last_ns) >= INTERVAL_NS).then(|| clock.asked.is_some_and(|asked| asked.starts))
    }

    /// Returns the best estimate of the clock offset of `node` for the moment when its clock showed
    /// `node_ns`.
    fn offset(&self, node: NodeId, node_ns: u64) -> Option<Offset> {
        let samples = self.nodes.get(&node)?.samples.iter();
        let offsets = samples.filter_map(|sample| {
            let Offset { offset_ns, uncertainty_ns } = clock::offset(&[*sample])?;
            let age_ns = node_ns.abs_diff(sample.node_ns);
            Some(Offset { offset_ns, uncertainty_ns: uncertainty_ns + age_ns / DRIFT_PER_NS })
        });
        offsets.min_by_key(|offset| offset.uncertainty_ns)
    }

    /// Translates the timestamp `node_ns` of `node` to our clock. Returns it unchanged if the offset is
    /// unknown.
    pub(super) fn on_controller_clock(&mut self, node: NodeId, node_ns: u64) -> u64 {
        let Some(Offset { offset_ns, uncertainty_ns }) = self.offset(node, node_ns) else { return node_ns };
        if let Some(clock) = self.nodes.get_mut(&node) {
            clock.worst_ns = clock.worst_ns.max(uncertainty_ns);
        }
        node_ns.saturating_add_signed(offset_ns.saturating_neg())
    }

    /// Returns the maximum timestamp error of each node.
    pub(super) fn uncertainties_ns(&self) -> BTreeMap<NodeId, u64> {
        self.nodes.iter().map(|(node, clock)| (*node, clock.worst_ns)).collect()
    }
}

impl Controller {
    /// Starts the first burst of clock probes to `node`. The node gets its start command only after this
    /// burst.
    pub(super) fn compare_clock_first(&mut self, node: NodeId) {
        self.ask_clock(node, FIRST_EXCHANGES - 1, true);
    }

    /// Starts a burst of clock probes to every node whose last probe is at least [`INTERVAL_NS`] old.
    pub(super) fn compare_clocks(&mut self) {
        let now_ns = clock::monotonic_ns();
        for node in self.cluster.running() {
            if let Some(starts) = self.clocks.due(node, now_ns) {
                self.ask_clock(node, EXCHANGES - 1, starts);
            }
        }
    }

    fn ask_clock(&mut self, node: NodeId, left: u32, starts: bool) {
        let request_id = self.requests.next_id();
        self.clocks.asked(node, request_id, clock::monotonic_ns(), left, starts);
        self.links.send(node, ToNode::ClockProbe { request_id });
    }

    /// Records a node's response to a clock probe, and sends the next probe of the burst. After the last
    /// probe, records the node's clock offset and sends the start command if the node is waiting for it.
    pub(super) fn clock(&mut self, node: NodeId, request_id: u64, node_ns: u64) -> anyhow::Result<()> {
        let now_ns = clock::monotonic_ns();
        let starts = match self.clocks.answered(node, request_id, node_ns, now_ns) {
            None => return Ok(()),
            Some(Next::Ask { left, starts }) => {
                self.ask_clock(node, left, starts);
                return Ok(());
            }
            Some(Next::Over { starts }) => starts,
        };

        let Some(Offset { offset_ns, uncertainty_ns }) = self.clocks.offset(node, node_ns) else {
            return Ok(());
        };
        if !self.placement.shares_clock() {
            self.recorder.clock(rows::Clock { node: node.0, at_ns: now_ns, offset_ns, uncertainty_ns })?;
        }

        if starts {
            self.order_start(node)?;
        }
        if starts || self.placement.shares_clock() {
            if self.trial.plan.is_idle() {
                // Keep only the latest offset, because election runs restart a node thousands of times.
                self.manifest.clocks.retain(|clock| clock.node != node);
            }
            self.manifest.clocks.push(ClockOffset { node, offset_ns, uncertainty_ns });
        }
        Ok(())
    }

    /// Sends a single clock probe to a starting node on this machine. Its clock needs no correction, so the
    /// offset is only recorded in the manifest.
    pub(super) fn probe_clock(&mut self, node: NodeId) {
        self.ask_clock(node, 0, false);
    }

    /// Translates the timestamp `node_ns` of `node` to our clock.
    pub(super) fn on_controller_clock(&mut self, node: NodeId, node_ns: u64) -> u64 {
        if self.placement.shares_clock() { node_ns } else { self.clocks.on_controller_clock(node, node_ns) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    /// Records a clock probe that is sent at `asked_ns` and has a round trip of `span_ns`. The node's clock
    /// is a day ahead.
    fn sample(book: &mut ClockBook, asked_ns: u64, span_ns: u64) -> Option<Next> {
        book.asked(NODE, asked_ns, asked_ns, 1, false);
        book.answered(NODE, asked_ns, asked_ns + span_ns / 2 + DAY_NS, asked_ns + span_ns)
    }

    const DAY_NS: u64 = 86_400_000_000_000;

    #[test]
    fn remote_timestamps_are_translated_within_the_uncertainty() {
        let mut book = ClockBook::default();
        assert_eq!(book.on_controller_clock(NODE, 5), 5, "nothing is known of it");
        sample(&mut book, 1000, 400_000);
        sample(&mut book, 2000, 20_000);
        sample(&mut book, 3000, 600_000);
        assert_eq!(book.on_controller_clock(NODE, DAY_NS + 12_000), 12_000);
        assert_eq!(book.uncertainties_ns()[&NODE], 10_000, "half of the quickest");
        // A minute later, drift has made the fastest probe less accurate than a new, slower one.
        let minute_ns = 60_000_000_000;
        sample(&mut book, minute_ns, 600_000);
        assert_eq!(book.on_controller_clock(NODE, DAY_NS + minute_ns), minute_ns);
        assert_eq!(book.uncertainties_ns()[&NODE], 300_000 + 300_000 / DRIFT_PER_NS);
    }

    #[test]
    fn a_burst_sends_all_probes_and_repeats_unanswered_ones() {
        let mut book = ClockBook::default();
        assert_eq!(book.due(NODE, 5), None, "it has not said hello");
        book.asked(NODE, 1, 100, 1, true);
        assert_eq!(book.answered(NODE, 7, 100, 110), None, "another question's answer");
        assert_eq!(book.answered(NODE, 1, 100, 110), Some(Next::Ask { left: 0, starts: true }));
        assert_eq!(book.answered(NODE, 1, 100, 110), None, "answered already");
        book.asked(NODE, 2, 120, 0, true);
        assert_eq!((book.due(NODE, 130), book.due(NODE, 120 + INTERVAL_NS)), (None, Some(true)));
        assert_eq!(book.answered(NODE, 2, 100, 130), Some(Next::Over { starts: true }));
        assert_eq!((book.due(NODE, 140), book.due(NODE, 130 + INTERVAL_NS)), (None, Some(false)));
    }
}

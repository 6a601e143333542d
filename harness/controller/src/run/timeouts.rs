//! The controller's timeouts, derived from the plan.

use std::time::Duration;

use schema::plan::Plan;
use schema::units::nanoseconds;
use tokio::time::Instant;

use crate::record::Timers;

/// Time allowed per node for startup and (below) for shutdown. These timeouts grow with the number of nodes,
/// because many nodes may share few cores.
const START_PER_NODE: Duration = Duration::from_secs(4);
const FINISH_PER_NODE: Duration = Duration::from_millis(250);
/// Assumed worst-case throughput of the whole network. The wait for the final checkpoint is extended by the
/// time that sending it to all nodes takes at this rate.
const SLOWEST_BYTES_PER_MS: u64 = 5000;

/// If more than this time passes between two calls of [`Awake::at`], the controller is assumed to have been
/// suspended. The excess is not counted.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A stopwatch that leaves out the time during which the controller was suspended, for example by Ctrl-Z.
/// Otherwise a suspension would look as if the nodes had stalled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Awake {
    polled_at: Instant,
    spent: Duration,
}

impl Awake {
    pub(crate) fn since(now: Instant) -> Self {
        Self { polled_at: now, spent: Duration::ZERO }
    }

    /// Returns the time spent awake. Must be called at least every [`MAX_POLL_INTERVAL`].
    pub(crate) fn at(&mut self, now: Instant) -> Duration {
        self.spent += now.saturating_duration_since(self.polled_at).min(MAX_POLL_INTERVAL);
        self.polled_at = now;
        self.spent
    }
}

/// How long the controller waits before it gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// How long to wait until every node is ready.
    pub start: Duration,
    /// How long to wait for the job to make progress.
    pub stall: Duration,
    /// How long to wait, after the last round, until every live node has the final checkpoint.
    pub settle: Duration,
    /// How long to wait for the surviving nodes to report their status at the end of the run.
    pub survey: Duration,
    /// How long to wait for the nodes to shut down cleanly.
    pub finish: Duration,
}

impl Timeouts {
    /// Derives the timeouts from `plan`. They are long enough for a round in which both training and
    /// evaluation use the full round deadline. They also allow for a few failed elections, the slow startup
    /// of many nodes and the transfer of a large model.
    #[must_use]
    pub fn of(plan: &Plan) -> Self {
        let (deadline, parameter_bytes) = plan.job().map_or((Duration::ZERO, 0), |job| {
            (Duration::from_millis(job.round_deadline_ms), job.parameter_bytes)
        });
        let (_, longest_detection_ns) = plan.backend.detection_ns();
        let detection = Duration::from_nanos(longest_detection_ns);
        let nodes = plan.members.len() as u32;
        let spread_ms = parameter_bytes * u64::from(nodes) / SLOWEST_BYTES_PER_MS;
        Self {
            start: Duration::from_secs(120).max(START_PER_NODE * nodes),
            stall: deadline * 2 + detection * 10 + Duration::from_secs(30),
            settle: detection * 5 + Duration::from_secs(30) + Duration::from_millis(spread_ms),
            survey: Duration::from_secs(3),
            finish: Duration::from_secs(5).max(FINISH_PER_NODE * nodes),
        }
    }

    pub(crate) fn timers(&self, plan: &Plan) -> Timers {
        let (detection_lo_ns, detection_hi_ns) = plan.backend.detection_ns();
        Timers {
            detection_lo_ns,
            detection_hi_ns,
            heartbeat_ns: plan.backend.common.heartbeat_ns,
            round_deadline_ns: plan.job().map_or(0, |job| job.round_deadline_ms.saturating_mul(1_000_000)),
            start_timeout_ns: nanoseconds(self.start),
            stall_timeout_ns: nanoseconds(self.stall),
            settle_timeout_ns: nanoseconds(self.settle),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_is_not_awake_while_it_is_stopped() {
        let begun = Instant::now();
        let mut awake = Awake::since(begun);
        let ms = Duration::from_millis;
        let looks = [100, 300, 60_300, 60_400].map(|at| awake.at(begun + ms(at)));
        assert_eq!(looks, [ms(100), ms(300), ms(1300), ms(1400)]);
    }
}

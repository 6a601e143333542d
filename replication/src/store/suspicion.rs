//! The suspicion level: how close a failure detector is to suspecting a node. It is meant for monitoring and
//! alerts.
//!
//! All detectors share one scale: the time since the last heartbeat divided by the timeout after which the
//! detector suspects the node. A node is suspected at 1 and above.
//!
//! The level is only reported. No backend bases a decision on it.

use std::time::Duration;

use crate::checkpoint::NodeId;

/// How close this node is to suspecting another one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Suspicion {
    pub node: NodeId,
    /// Time since the last heartbeat divided by the timeout: 1 and above means suspected.
    pub level: f64,
}

impl Suspicion {
    /// Computes the level of `node` after `silence` without a heartbeat, for a detector with this `timeout`.
    #[must_use]
    pub fn of(node: NodeId, silence: Duration, timeout: Duration) -> Self {
        // Avoids a division by zero.
        let level = silence.as_secs_f64() / timeout.as_secs_f64().max(1e-9);
        Self { node, level }
    }

    /// Raises the level to at least 1, for a node that is suspected for another reason, such as a closed
    /// liveness connection.
    #[must_use]
    pub fn suspected(self) -> Self {
        Self { level: self.level.max(1.0), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_measured_in_timeouts() {
        let of = |silence_ms, timeout_ms| {
            let ms = Duration::from_millis;
            Suspicion::of(NodeId(2), ms(silence_ms), ms(timeout_ms))
        };
        assert_eq!(of(0, 1000).level, 0.0);
        assert_eq!(of(1500, 1000).level, 1.5);
        assert!(of(1, 0).level.is_finite());
        assert_eq!((of(10, 1000).suspected().level, of(1500, 1000).suspected().level), (1.0, 1.5));
    }
}

//! Why a session ends, and how often the ServerApp has failed. This module does no I/O.

use std::collections::BTreeSet;

use crate::Error;

/// Why a session has ended.
pub(in crate::flower) enum Ending {
    Finished,
    /// An operator has stopped the job, or this daemon is about to exit.
    Stopped,
    /// A restart on this host cannot help: the app has changed since the job started, or no machine can train.
    Hopeless(String),
    /// The result may be wrong, so no host goes on until a person has accepted `causes`.
    Unfaithful {
        reason: String,
        causes: BTreeSet<String>,
    },
    LeaseLost(String),
    /// The session was interrupted by a cause outside the app and this host.
    Interrupted(String),
    /// This host cannot run the app now, but another one may.
    Unfit(String),
    /// The app has raised an exception or died. If that `is_final`, no host restarts it.
    Failed {
        reason: String,
        details: String,
        is_final: bool,
    },
}

impl From<Error> for Ending {
    fn from(error: Error) -> Self {
        match error {
            Error::LeaseLost => Self::LeaseLost("another host has it, or the job was rolled back".into()),
            Error::DiskFull(reason) | Error::Unavailable(reason) => Self::Unfit(reason),
            error => Self::Failed { reason: error.to_string(), details: String::new(), is_final: false },
        }
    }
}

/// Records the failures of the ServerApp since the last checkpoint.
#[derive(Debug, Default)]
pub(in crate::flower) struct Failures {
    round: Option<u64>,
    reasons: Vec<String>,
}

pub(in crate::flower) struct FailureCount {
    /// The failures with the same reason as the last one.
    pub(in crate::flower) identical: usize,
    pub(in crate::flower) all: usize,
}

impl Failures {
    /// Records that the newest checkpoint is of `round`. Clears the failures if the round has changed.
    pub(super) fn reached(&mut self, round: Option<u64>) {
        if std::mem::replace(&mut self.round, round) != round {
            self.reasons.clear();
        }
    }

    /// Records a failure.
    pub(in crate::flower) fn record(&mut self, reason: &str) -> FailureCount {
        self.reasons.push(reason.into());
        FailureCount {
            identical: self.reasons.iter().filter(|other| *other == reason).count(),
            all: self.reasons.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_by_reason_until_the_next_checkpoint() {
        let mut failures = Failures::default();
        let counts = [(None, "a"), (None, "b"), (None, "a"), (Some(1), "a")].map(|(round, reason)| {
            failures.reached(round);
            let FailureCount { identical, all } = failures.record(reason);
            (identical, all)
        });
        assert_eq!(counts, [(1, 1), (1, 2), (2, 3), (1, 1)]);
    }
}

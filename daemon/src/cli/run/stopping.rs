//! Decides which signals the command gets, when it is killed, and what its exit means. This module does no I/O.

use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::every::Exit;
use super::process::stops;
use crate::jobs::{LeaseState, NO_PROGRESS, RELEASED};

/// How long the processes that a command has left may take to exit, unless the command was told to stop.
const LEFTOVER_GRACE: Duration = Duration::from_secs(5);
/// An exit within this time after SIGUSR1 or SIGUSR2, or within the grace period, is a reaction to that signal.
/// Schedulers send such a notice minutes before they stop a job.
const NOTICE_PERIOD: Duration = Duration::from_secs(600);

/// Why this host no longer runs the command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Training is complete.
    Completed,
    /// The command has itself marked the job as finished, and then failed with this error.
    FailedAfterFinish(String),
    /// The command failed or hung.
    Failed(String),
    /// The command exited with 0, but training is not complete.
    Incomplete(&'static str),
    /// An operator has stopped the job, or this host's daemon.
    Stopped,
    /// The lease was lost through no fault of the command.
    Lost(String),
    /// This signal has stopped the command, and stops `run`.
    Signalled(Signal),
}

/// What has happened to a running command. Each event returns the signal to send to the command, if any.
#[derive(Debug, Default)]
pub(super) struct Stopping {
    grace: Duration,
    explicit_finish: bool,
    /// When the command's processes are killed.
    pub(super) deadline: Option<Instant>,
    /// The signal that has told `run` to stop, or that the command has reacted to by exiting.
    signal: Option<Signal>,
    /// The last of the other signals, and its time.
    notice: Option<(Signal, Instant)>,
    is_stopped: bool,
    /// The final state of the lease.
    lease: Option<LeaseState>,
    status: Option<ExitStatus>,
}

/// Returns the signal with which `signal` is passed on. The command ignores SIGHUP.
fn for_command(signal: Signal) -> Signal {
    if signal == Signal::HUP { Signal::TERM } else { signal }
}

impl Stopping {
    pub(super) fn new(grace: Duration, explicit_finish: bool) -> Self {
        Self { grace, explicit_finish, ..Self::default() }
    }

    pub(super) fn has_lease(&self) -> bool {
        self.lease.is_none()
    }

    /// Starts the grace period, and returns `signal` unless the command has already been told to stop.
    fn stop(&mut self, signal: Signal, now: Instant) -> Option<Signal> {
        let is_first = self.deadline.is_none();
        self.deadline.get_or_insert(now + self.grace);
        is_first.then_some(signal)
    }

    pub(super) fn on_signal(&mut self, signal: Signal, now: Instant) -> Option<Signal> {
        if !stops(signal) {
            self.notice = Some((signal, now));
            return Some(signal);
        } else if self.signal.is_some() && signal == Signal::INT {
            // A second Ctrl-C. A second SIGTERM is only a scheduler that signals in several ways.
            self.deadline = Some(now);
        }
        self.signal.get_or_insert(signal);
        self.stop(for_command(signal), now)
    }

    pub(super) fn on_lease(&mut self, state: LeaseState, now: Instant) -> Option<Signal> {
        self.lease = Some(state.clone()).filter(LeaseState::is_final);
        match state {
            LeaseState::Held { stop: true, .. } => {
                self.is_stopped = true;
                self.stop(Signal::TERM, now)
            }
            // The command is about to exit by itself, and its status says why.
            LeaseState::Lost { reason } if reason == RELEASED => self.stop(Signal::TERM, now).and(None),
            LeaseState::Lost { .. } => self.stop(Signal::TERM, now),
            // A command that has finished the job may still have work to do.
            LeaseState::Finished | LeaseState::Held { .. } | LeaseState::Waiting => None,
        }
    }

    /// The main process has exited. The signal is for the processes that it has left, such as the trainer of a
    /// shell script that has died of the signal.
    pub(super) fn on_exit(&mut self, status: ExitStatus, now: Instant) -> Signal {
        self.status = Some(status);
        if let Some((signal, _)) =
            self.notice.filter(|(_, at)| self.signal.is_none() && now < *at + self.grace.max(NOTICE_PERIOD))
        {
            self.signal = Some(signal);
            self.stop(signal, now);
        }
        self.deadline.get_or_insert(now + self.grace.min(LEFTOVER_GRACE));
        self.signal.map_or(Signal::TERM, for_command)
    }

    /// Says how the command has ended, if all its processes have in time.
    pub(super) fn exit(&self) -> Exit {
        let was_told = self.signal.is_some() || self.is_stopped;
        match (self.status.map(|status| status.success()), was_told) {
            (Some(true), false) => Exit::Completed,
            (Some(true), true) => Exit::Obeyed,
            (Some(false), true) => Exit::Interrupted,
            _ => Exit::Crashed,
        }
    }

    pub(super) fn has_exited(&self) -> bool {
        self.status.is_some()
    }

    pub(super) fn outcome(self) -> Outcome {
        let failure = match self.status {
            Some(status) if status.success() => None,
            Some(status) => Some(format!("the command failed ({status})")),
            None => Some("the command was killed".into()),
        };

        match (self.lease, self.signal, failure) {
            (Some(LeaseState::Finished), _, None) => Outcome::Completed,
            (_, Some(signal), _) => Outcome::Signalled(signal),
            (Some(LeaseState::Finished), _, Some(failure)) => Outcome::FailedAfterFinish(failure),
            _ if self.is_stopped => Outcome::Stopped,
            (Some(LeaseState::Lost { reason }), ..) if reason.starts_with(NO_PROGRESS) => {
                Outcome::Failed(reason)
            }
            (Some(LeaseState::Lost { reason }), ..) if reason != RELEASED => Outcome::Lost(reason),
            (_, _, Some(failure)) => Outcome::Failed(failure),
            (Some(_), ..) => Outcome::Incomplete("the command released its lease"),
            _ if self.explicit_finish => {
                Outcome::Incomplete("the command did not call `checkpoint-store finish`")
            }
            _ => Outcome::Completed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    #[test]
    fn an_exit_counts_as_a_reaction_to_a_notice_only_for_a_while() {
        for (after, outcome) in
            [(GRACE * 4, Outcome::Signalled(Signal::USR1)), (NOTICE_PERIOD, Outcome::Completed)]
        {
            let mut stopping = Stopping::new(GRACE, false);
            let now = Instant::now();
            assert_eq!(
                (stopping.on_signal(Signal::USR1, now), stopping.deadline),
                (Some(Signal::USR1), None)
            );
            stopping.on_exit(ExitStatus::default(), now + after);
            assert_eq!(stopping.outcome(), outcome);
        }
    }

    #[test]
    fn only_a_second_interrupt_cuts_the_grace_period_short() {
        let mut stopping = Stopping::new(GRACE, false);
        let now = Instant::now();
        let sent = [Signal::TERM; 2].map(|signal| stopping.on_signal(signal, now));
        assert_eq!((sent, stopping.deadline), ([Some(Signal::TERM), None], Some(now + GRACE)));
        stopping.on_signal(Signal::INT, now);
        assert_eq!(stopping.deadline, Some(now));
    }
}

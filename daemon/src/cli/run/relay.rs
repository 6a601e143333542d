//! Passes signals on to the command, unless it has got them already. This module does no I/O.
//!
//! Slurm and systemd can *broadcast* a signal to every process of a job. A second one from `run` would interrupt the
//! save that the first has started. The keeper gets a broadcast too, though perhaps later than `run` or the daemon. So
//! each signal waits for a moment, and is dropped if the keeper gets it.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::process::stops;

/// How long a broadcast may take to reach all processes.
const BROADCAST_TIME: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Request {
    signal: Signal,
    made_at: Instant,
    is_waiting: bool,
}

#[derive(Debug)]
pub(super) struct Relay {
    delay: Duration,
    /// The latest request of each [`kind`].
    requests: BTreeMap<i32, Request>,
    /// The time of the latest broadcast of each [`kind`].
    broadcasts: BTreeMap<i32, Instant>,
}

/// Signals of one kind mean the same. For example, a daemon that gets SIGINT makes `run` request SIGTERM.
fn kind(signal: Signal) -> i32 {
    if stops(signal) { Signal::TERM.as_raw() } else { signal.as_raw() }
}

impl Relay {
    /// The delay leaves most of the `grace` period to the command.
    pub(super) fn new(grace: Duration) -> Self {
        Self { delay: BROADCAST_TIME.min(grace / 4), requests: BTreeMap::new(), broadcasts: BTreeMap::new() }
    }

    /// Requests that the command gets `signal`, if there is one. Like the kernel, merges it with one that waits.
    pub(super) fn request(&mut self, signal: Option<Signal>, now: Instant) {
        let Some(signal) = signal else { return };
        if self.requests.get(&kind(signal)).is_none_or(|request| !request.is_waiting) {
            self.requests.insert(kind(signal), Request { signal, made_at: now, is_waiting: true });
        }
    }

    /// Requests `signal` for the processes that the command has left. A broadcast that has stopped the command has
    /// reached them too, however long ago.
    pub(super) fn request_for_leftovers(&mut self, signal: Signal, now: Instant) {
        let made_at = self.requests.get(&kind(signal)).map_or(now, |request| request.made_at);
        self.requests.insert(kind(signal), Request { signal, made_at, is_waiting: true });
    }

    pub(super) fn on_broadcast(&mut self, signal: Signal, now: Instant) {
        self.broadcasts.insert(kind(signal), now);
    }

    /// Returns when to call [`take_due`](Self::take_due).
    pub(super) fn due_at(&self) -> Option<Instant> {
        let waiting = self.requests.values().filter(|request| request.is_waiting);
        waiting.map(|request| request.made_at + self.delay).min()
    }

    /// Ends the wait of the oldest request. Returns its signal, unless that was broadcast.
    pub(super) fn take_due(&mut self) -> Option<Signal> {
        let waiting = self.requests.values_mut().filter(|request| request.is_waiting);
        let request = waiting.min_by_key(|request| request.made_at)?;
        request.is_waiting = false;

        let broadcast_at = self.broadcasts.get(&kind(request.signal));
        let was_broadcast = broadcast_at.is_some_and(|at| *at + BROADCAST_TIME >= request.made_at);
        (!was_broadcast).then_some(request.signal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    #[test]
    fn only_a_recent_broadcast_of_the_same_kind_replaces_a_signal() {
        for (broadcast, age, sent) in [
            (Signal::TERM, BROADCAST_TIME, None),
            (Signal::INT, Duration::ZERO, None),
            (Signal::USR1, Duration::ZERO, Some(Signal::TERM)),
            (Signal::TERM, GRACE, Some(Signal::TERM)),
        ] {
            let mut relay = Relay::new(GRACE);
            let now = Instant::now();
            relay.on_broadcast(broadcast, now);
            relay.request(Some(Signal::TERM), now + age);
            assert_eq!(relay.take_due(), sent);

            relay.request_for_leftovers(Signal::TERM, now + age + GRACE);
            assert_eq!(relay.take_due(), sent);
            assert_eq!(relay.due_at(), None);
        }
    }
}

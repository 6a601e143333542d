//! Counts the failures of the command since it last made progress. This module does no I/O.

use std::collections::VecDeque;

use blake3::Hash;

/// How many states are remembered, so that a command that alternates between a few makes no progress either.
const REMEMBERED_STATES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Failures {
    count: u32,
    /// The states at the latest failures, newest first.
    states: VecDeque<Hash>,
}

impl Failures {
    /// Records a failure after which the newest checkpoint has this [`state`](crate::folder::Checksums::state), if it
    /// can be read. Returns how many failures there have been without a new state between them.
    pub(super) fn record(&mut self, state: Option<Hash>) -> u32 {
        if let Some(new) = state.filter(|state| !self.states.contains(state)) {
            self.count = 0;
            self.states.push_front(new);
            self.states.truncate(REMEMBERED_STATES);
        }
        self.count += 1;
        self.count
    }
}

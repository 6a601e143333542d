//! Decides whether to save what the command has left at its exit. This module does no I/O.

use std::time::Duration;

use tokio::time::Instant;

use super::Pace;
use crate::cli::run::every::pauses::{Pauses, REST, SHORT_REST};
use crate::cli::run::every::series::Write;

/// No single checkpoint is written for this long.
const MAX_WRITE: Duration = Duration::from_secs(600);

/// The folder at the moment at which the command was told to stop.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stop {
    at: Instant,
    /// For each of [`Pace::groups`].
    was_writing: [bool; 3],
    had_unfinished_file: bool,
    lacked_file: bool,
}

/// How the command has ended, after it was told to stop or by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// With 0, unasked.
    Completed,
    /// With 0, when it was told to stop.
    Obeyed,
    /// In another way, when it was told to stop. It may have saved, or died on the spot.
    Interrupted,
    /// It has failed, or was killed.
    Crashed,
}

impl Pace {
    fn groups(&self) -> [&Pauses; 3] {
        [&self.large, &self.calm, &self.all]
    }

    /// Records that the command gets a signal, after the last look at the folder.
    pub(crate) fn on_stop(&mut self, now: Instant) {
        let is_writing = |pauses: &Pauses| pauses.rest < pauses.required_rest().min(REST);
        self.stop = Some(Stop {
            at: now,
            was_writing: self.groups().map(is_writing),
            had_unfinished_file: self.has_unfinished_file(REST),
            lacked_file: self.cycle.lacks_file(),
        });
    }

    /// Returns whether more than logs has changed since the last save.
    pub(crate) fn has_unsaved_writes(&self) -> bool {
        self.unsaved.is_some_and(|(first, _)| self.all.changed_at >= first)
    }

    /// Returns whether to save what the command has left at its `exit`.
    pub(crate) fn wants_last_save(&self, exit: Exit) -> bool {
        let is_whole = match (exit, self.stop) {
            (Exit::Completed, _) => true,
            (Exit::Crashed, _) | (_, None) => false,
            (_, Some(stop)) => {
                !self.has_abandoned_checkpoint(stop)
                    && (self.has_whole_reply(stop, exit) || self.has_cut_off_nothing(stop, exit))
            }
        };
        self.unsaved.is_some() && (is_whole || self.is_starved())
    }

    /// Returns whether the command has begun a write in reply to the `stop`.
    fn has_replied(&self, stop: Stop) -> bool {
        let has_begun_write = self.cycle.history.counts_since(stop.at).any(|count| count > 0);
        // The changes of the first moments may have been made before the signal arrived.
        has_begun_write && self.all.changed_after >= stop.at + SHORT_REST
    }

    /// Returns whether the `stop` came between two files of a checkpoint, and the command left it at that.
    fn has_abandoned_checkpoint(&self, stop: Stop) -> bool {
        let has_added_nothing = self.awaits_next_file() && self.calm.changed_at <= stop.at;
        let still_lacks_file = stop.lacked_file && self.cycle.lacks_file();
        has_added_nothing || (still_lacks_file && !self.has_replied(stop))
    }

    /// Returns whether the files themselves show that the writes since the `stop` are a last save, however quick.
    fn has_whole_reply(&self, stop: Stop, exit: Exit) -> bool {
        let is_deliberate = exit == Exit::Obeyed;
        let is_trusted = |write: &Write| is_deliberate && write.begun_at > stop.at;
        self.has_replied(stop)
            && (is_deliberate || !self.cycle.lacks_file())
            && self.cycle.history.has_usual_sizes(stop.at - REST, is_trusted)
    }

    /// Returns whether the times of the writes show that the `stop` has cut off none of them.
    fn has_cut_off_nothing(&self, stop: Stop, exit: Exit) -> bool {
        let has_written_on = |pauses: &Pauses| pauses.changed_after > stop.at + REST;
        if stop.had_unfinished_file && !has_written_on(&self.all) {
            return false;
        }

        self.groups().into_iter().zip(stop.was_writing).all(|(pauses, was_writing)| {
            // Without a write, the stop was like a kill.
            if pauses.changed_at <= stop.at {
                return pauses.rest >= pauses.required_rest();
            }

            // The writes since are a last save, unless they are the end of one that the signal has cut off.
            !was_writing || has_written_on(pauses) || exit == Exit::Obeyed
        })
    }

    /// Returns whether the folder is busy by nature, and not with one long write. Then the command's end is the only
    /// chance to save it, and a restart by hand would find the same files.
    fn is_starved(&self) -> bool {
        let Some((first, _)) = self.unsaved else { return false };
        let has_mostly_waited = self.observed_at - first > (first - self.started_at).min(MAX_WRITE);
        self.is_overdue() && has_mostly_waited && !self.was_left_unfinished && !self.cycle.lacks_file()
    }
}

//! The blobs that this node has promised to keep for writes that may still commit. This module does no I/O.
//!
//! Under Raft and the ledger, the leader first collects acknowledgements for a checkpoint's bytes, and then
//! commits its record. Any amount of time can pass between the two, so no timer ends a promise. It ends only
//! when one of these is known:
//!
//! - This node has applied the write, or a later write of its slot.
//! - This node has applied an entry of a later epoch. No write of an earlier epoch commits after that entry.
//! - The leader has abandoned the write without proposing it.

use serde::{Deserialize, Serialize};
use support::Epoch;
use support::limit::Limit;

use crate::checkpoint::{CheckpointId, Digest};

/// Limit on the total size of the promised blobs of one epoch. Above it, a node refuses the bytes of a write
/// until the earlier writes of its slot are decided. The oldest write of a slot is never refused, so a
/// checkpoint may be larger than this.
const MAX_PROMISED_BYTES: Limit<u64> = Limit::new("promised bytes", 64 * 1024 * 1024, 1);

/// A write that may still commit, and its blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub(crate) write: CheckpointId,
    pub(crate) digest: Digest,
}

/// Identifies the last time that a promise was made. A leader may retry a write that it has abandoned, and
/// the news of the abandoned attempt must not end the promise for the retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Renewal(u64);

#[derive(Debug)]
struct Held {
    promise: Promise,
    bytes: u64,
    renewal: Renewal,
}

#[derive(Debug, Default)]
pub(super) struct Promises {
    held: Vec<Held>,
    last_renewal: Renewal,
    /// Writes of epochs with a lower counter can no longer commit.
    epoch_counter: u64,
}

impl Promises {
    /// Makes or renews `promise`, for a blob of size `bytes`. Returns its renewal if the promise is new.
    pub(super) fn insert(&mut self, promise: Promise, bytes: u64) -> Option<Renewal> {
        self.last_renewal.0 += 1;
        let renewal = self.last_renewal;
        if let Some(held) = self.held.iter_mut().find(|held| held.promise == promise) {
            held.renewal = renewal;
            return None;
        }
        self.held.push(Held { promise, bytes, renewal });
        Some(renewal)
    }

    pub(super) fn contains(&self, promise: Promise) -> bool {
        self.all().any(|held| held == promise)
    }

    pub(super) fn has_ended(&self, epoch: Epoch) -> bool {
        epoch.counter < self.epoch_counter
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Promise> {
        self.held.iter().map(|held| held.promise)
    }

    /// Returns the promises to the leader of `epoch`, oldest first.
    pub(super) fn of(&self, epoch: Epoch) -> impl Iterator<Item = (Promise, Renewal)> {
        self.held_in(epoch).map(|held| (held.promise, held.renewal))
    }

    fn held_in(&self, epoch: Epoch) -> impl Iterator<Item = &Held> {
        self.held.iter().filter(move |held| held.promise.write.epoch == epoch)
    }

    /// Returns whether `promise`, for a blob of size `bytes`, would take the total above the limit.
    pub(super) fn exceeds_limit(&self, promise: Promise, bytes: u64) -> bool {
        let others = self.held_in(promise.write.epoch).filter(|held| held.promise.digest != promise.digest);
        others.fold(bytes, |total, held| total.saturating_add(held.bytes)) > MAX_PROMISED_BYTES.get()
    }

    /// Returns whether this node can make `promise` now. Only earlier writes make it wait, so two concurrent
    /// writes never wait for each other.
    pub(super) fn has_room(&self, promise: Promise, bytes: u64) -> bool {
        let Promise { write, digest } = promise;
        let is_earlier = |Held { promise: other, .. }: &Held| {
            other.write.slot == write.slot && other.write <= write && other.digest != digest
        };
        self.contains(promise)
            || !self.held_in(write.epoch).any(is_earlier)
            || !self.exceeds_limit(promise, bytes)
    }

    /// Ends and returns the promises that are obsolete once this node has applied the checkpoint `id`.
    pub(super) fn end_up_to(&mut self, id: CheckpointId) -> Vec<Promise> {
        self.end(|held| held.promise.write.slot == id.slot && held.promise.write <= id)
    }

    /// Ends and returns the promises of the epochs before the one with this `counter`.
    pub(super) fn end_epochs_before(&mut self, counter: u64) -> Vec<Promise> {
        self.epoch_counter = self.epoch_counter.max(counter);
        self.end(|held| held.promise.write.epoch.counter < counter)
    }

    /// Ends and returns the promise with this `renewal`, unless it was renewed again.
    pub(super) fn withdraw(&mut self, renewal: Renewal) -> Vec<Promise> {
        self.end(|held| held.renewal == renewal)
    }

    /// Ends and returns `promise`, if it was made.
    pub(super) fn end_one(&mut self, promise: Promise) -> Vec<Promise> {
        self.end(|held| held.promise == promise)
    }

    fn end(&mut self, ends: impl Fn(&Held) -> bool) -> Vec<Promise> {
        self.held.extract_if(.., |held| ends(held)).map(|held| held.promise).collect()
    }
}

#[cfg(test)]
mod tests {
    use support::NodeId;

    use super::*;
    use crate::checkpoint::Slot;

    const LARGE: u64 = 35_000_000;

    fn promise(counter: u64, key: &str, round: u64) -> Promise {
        let id = CheckpointId::of_round(round, Epoch { counter, node: NodeId(1) });
        let digest = Digest::of(format!("{counter} {key} {round}").as_bytes());
        Promise { write: CheckpointId { slot: Slot::named(key), ..id }, digest }
    }

    #[test]
    fn above_the_limit_only_the_oldest_write_of_a_slot_is_accepted() {
        let mut promises = Promises::default();
        assert!(promises.has_room(promise(1, "a", 2), u64::MAX));
        promises.insert(promise(1, "a", 2), LARGE);
        assert!(promises.has_room(promise(1, "a", 3), 1000));
        assert!(!promises.has_room(promise(1, "a", 3), LARGE));
        for accepted in [promise(1, "a", 2), promise(1, "a", 1), promise(1, "b", 3), promise(2, "a", 3)] {
            assert!(promises.has_room(accepted, LARGE), "{accepted:?}");
        }
        assert_eq!(promises.end_up_to(promise(1, "a", 2).write), [promise(1, "a", 2)]);
        assert!(promises.has_room(promise(1, "a", 3), LARGE));
    }

    #[test]
    fn a_promise_ends_with_its_write_or_its_epoch() {
        let mut promises = Promises::default();
        let all = [promise(1, "a", 1), promise(1, "a", 2), promise(1, "b", 1), promise(2, "b", 1)];
        all.iter().for_each(|promise| _ = promises.insert(*promise, 1));
        assert_eq!(promises.end_up_to(all[0].write), [all[0]]);
        assert_eq!(promises.end_epochs_before(2), [all[1], all[2]]);
        assert!(promises.contains(all[3]) && promises.has_ended(all[2].write.epoch));
    }

    #[test]
    fn an_abandoned_attempt_does_not_end_the_promise_for_its_retry() {
        let mut promises = Promises::default();
        let write = promise(1, "a", 1);
        let first = promises.insert(write, 1).unwrap();
        assert_eq!(promises.insert(write, 1), None);
        assert_eq!(promises.withdraw(first), []);
        let (_, second) = promises.of(write.write.epoch).next().unwrap();
        assert_eq!(promises.withdraw(second), [write]);
    }
}

//! Lets the orders for one blob take turns at their receiver, so that it does not pull the same bytes twice.

use std::collections::VecDeque;

use parking_lot::MutexGuard;

use super::Blobs;
use crate::checkpoint::{Digest, Slot};

/// The running orders of both planes, each with a serial number. The first one of a blob has the turn.
#[derive(Debug, Default)]
pub(super) struct Intakes {
    queue: VecDeque<(Ordered, u64)>,
    last_serial: u64,
}

/// The blob that an order brings.
#[derive(Debug)]
pub(crate) struct Ordered {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    /// Set if the blob is a checkpoint with chunks.
    pub(crate) slot: Option<Slot>,
}

/// An order's place in the queue, until it is dropped.
#[derive(Debug)]
pub(crate) struct Intake {
    blobs: Blobs,
    digest: Digest,
    serial: u64,
}

impl Intake {
    pub(crate) fn has_turn(&self) -> bool {
        self.blobs.first_intake(self.digest) == Some(self.serial)
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.blobs.intakes().queue.retain(|(_, serial)| *serial != self.serial);
        self.blobs.0.changes.notify();
    }
}

impl Blobs {
    fn intakes(&self) -> MutexGuard<'_, Intakes> {
        self.0.intakes.lock()
    }

    fn first_intake(&self, digest: Digest) -> Option<u64> {
        self.intakes().queue.iter().find(|(blob, _)| blob.digest == digest).map(|(_, serial)| *serial)
    }

    /// Returns the digest and the size in bytes of the checkpoint that the latest running order for `slot` brings.
    pub(super) fn last_ordered(&self, slot: Slot) -> Option<(Digest, u64)> {
        let intakes = self.intakes();
        let orders = intakes.queue.iter().filter(|(blob, _)| blob.slot == Some(slot));
        orders.max_by_key(|(_, serial)| *serial).map(|(blob, _)| (blob.digest, blob.bytes))
    }

    /// Queues an order for `blob`. One that `preempts` gets the turn at once.
    pub(crate) fn intake(&self, blob: Ordered, preempts: bool) -> Intake {
        let digest = blob.digest;
        let mut intakes = self.intakes();
        intakes.last_serial += 1;
        let serial = intakes.last_serial;
        let place = if preempts { 0 } else { intakes.queue.len() };
        intakes.queue.insert(place, (blob, serial));
        drop(intakes);

        self.0.changes.notify();
        Intake { blobs: self.clone(), digest, serial }
    }

    /// Returns whether this node is carrying out an order for the blob `digest`.
    pub(crate) fn is_receiving(&self, digest: Digest) -> bool {
        self.first_intake(digest).is_some()
    }
}

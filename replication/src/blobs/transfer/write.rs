//! A write whose bytes are being delivered, and the steps that all kinds of delivery share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::protocol::Holding;
use super::push::{Opening, Outgoing};
use super::quorum::{History, Pace, Quorum};
use super::rate::MIN_SAMPLE_BYTES;
use super::{
    HEDGE_AFTER, MAX_PROVISION_TIMEOUT, RETRY_PAUSE, Transfers, locked, processing_time, stall_timeout,
};
use crate::blobs::Sender;
use crate::checkpoint::{CheckpointId, Digest, NodeId};
use crate::support::changes::Changes;

pub(super) struct Write {
    pub(super) transfers: Arc<Transfers>,
    pub(super) id: CheckpointId,
    pub(super) outgoing: Outgoing,
    /// Whether an earlier checkpoint has the same bytes.
    pub(super) is_repeated: bool,
    /// The nodes that stand in for failed or late receivers, best first. `None` if all receivers are to get a copy.
    pub(super) spares: Option<Vec<NodeId>>,
    /// The history at the start of the write.
    pub(super) history: History,
    pub(super) quorum: Mutex<Quorum>,
    /// Whether some copies have not started yet. Those of older writes wait for them.
    pub(super) is_queued: AtomicBool,
    pub(super) changes: Changes,
}

impl Write {
    pub(super) fn quorum(&self) -> MutexGuard<'_, Quorum> {
        locked(&self.quorum)
    }

    pub(super) fn digest(&self) -> Digest {
        self.outgoing.blob.digest()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.outgoing.blob.size()
    }

    /// Returns whether the copies take so little time that their order does not matter.
    pub(super) fn is_tiny(&self) -> bool {
        self.bytes() < MIN_SAMPLE_BYTES
    }

    /// Returns how long a healthy transfer may pause.
    pub(super) fn pause(&self) -> Duration {
        HEDGE_AFTER + processing_time(self.bytes())
    }

    /// Records that `peer` has confirmed the write, or has failed.
    pub(super) fn finish(&self, peer: NodeId, is_stored: bool) {
        if is_stored && !self.is_tiny() {
            self.transfers.blobs.outbound().record_sent(self.digest(), peer);
        }
        self.quorum().finish(peer, is_stored, Instant::now());
        self.changes.notify();
    }

    pub(super) async fn until(&self, condition: impl Fn(&Quorum) -> bool) {
        self.changes.until(|| condition(&self.quorum()).then_some(())).await;
    }

    /// Adds spare receivers whenever the current ones are late. Returns once the quorum is reached.
    pub(super) async fn hedge_until_quorum(&self, share_a_link: bool) {
        // No race precedes a single chunk, so its first receivers may all be slow.
        let is_blind = share_a_link && !self.is_tiny() && self.outgoing.blob.manifest().is_none();
        let has_spares = self.spares.is_some();
        let pace =
            self.history.pace.or_else(|| (is_blind || has_spares).then(|| Pace::assumed(self.bytes())));
        // A copy for a spare is extra traffic, so a little jitter must not cause one.
        let patience =
            if has_spares { self.transfers.timers.reply_timeout(HEDGE_AFTER) } else { Duration::ZERO };
        let deadline =
            |quorum: &Quorum| quorum.deadline(pace, share_a_link).map(|deadline| deadline + patience);

        while !self.quorum().is_reached() {
            let current = deadline(&self.quorum());
            let has_transfers = self.quorum().width() > 0;
            let late = async {
                match current {
                    Some(deadline) => sleep_until(deadline).await,
                    None if has_transfers => self.transfers.timers.stalled(None, self.pause()).await,
                    None => sleep(self.transfers.timers.reply_timeout(HEDGE_AFTER)).await,
                }
            };

            tokio::select! {
                biased;
                () = self.until(|quorum| quorum.is_reached() || deadline(quorum) != current) => {}
                () = late => {
                    self.quorum().hedge(Instant::now());
                    self.changes.notify();
                }
            }
        }
    }

    /// Waits until the quorum is reached and the protocol has committed the write, so that its messages do not
    /// queue behind further copies. The second wait is short, because the commit may need those copies.
    pub(super) async fn committed(&self) {
        self.until(Quorum::is_reached).await;
        let blobs = &self.transfers.blobs;
        let decided = blobs.until(|| blobs.is_decided(self.id).then_some(()));
        let _ = self.transfers.timers.reply(HEDGE_AFTER, decided).await;
    }

    /// Lets the quorums of newer writes of the slot go first. For a limited time, also lets their other copies
    /// and the application's transfers go first.
    pub(super) async fn give_way(&self) {
        let any_newer = |condition: fn(&Self) -> bool| {
            let writes = self.transfers.writes();
            writes.iter().any(|other| other.id.slot == self.id.slot && other.id > self.id && condition(other))
        };
        let has_courier =
            || self.transfers.blobs.outbound().sending.values().any(|sender| *sender == Sender::Courier);
        let is_busy = || has_courier() || any_newer(|other| other.is_queued.load(Ordering::Relaxed));

        let idle = async {
            while is_busy() {
                wait_while(is_busy).await;
                // The application often writes a blob one round trip after it has sent it.
                sleep(self.transfers.timers.reply_timeout(RETRY_PAUSE)).await;
            }
        };
        let _ = timeout(stall_timeout(self.bytes()), idle).await;
        wait_while(|| any_newer(|other| !other.quorum().is_reached())).await;
    }

    /// Waits until `peer` has got the bytes from any node, and has confirmed the write. Returns false if it
    /// refuses or is unreachable.
    pub(super) async fn confirmation(&self, peer: NodeId) -> bool {
        let wait = MAX_PROVISION_TIMEOUT.get();
        loop {
            let begun = Instant::now();
            let is_stored = self.transfers.wait_for_delivery(peer, &self.outgoing, wait).await;
            if is_stored || begun.elapsed() < wait {
                return is_stored;
            }
        }
    }

    /// Sends the bytes to `peer`, after any other transfer of them to it. `answer` is its response to a recent
    /// offer. Returns whether it has confirmed the write.
    pub(super) async fn send(&self, peer: NodeId, answer: Option<Holding>) -> bool {
        let blobs = &self.transfers.blobs;
        let _claim = match self.is_tiny() {
            true => None,
            false => Some(blobs.claim(self.digest(), peer, Sender::Store).await),
        };

        if self.is_repeated || blobs.outbound().was_sent(self.digest(), peer) {
            return self.send_if_missing(peer).await;
        }
        self.transfers.push(peer, &self.outgoing, answer.map_or(Opening::Offer, Opening::Answered)).await
    }

    /// Sends the bytes to `peer`, which may have them already. Returns whether it has confirmed the write.
    pub(super) async fn send_if_missing(&self, peer: NodeId) -> bool {
        // The offer of a small blob carries all its bytes, so ask first.
        let is_small = self.outgoing.blob.manifest().is_none();
        (is_small && self.transfers.wait_for_delivery(peer, &self.outgoing, Duration::ZERO).await)
            || self.transfers.push(peer, &self.outgoing, Opening::Offer).await
    }
}

async fn wait_while(condition: impl Fn() -> bool) {
    while condition() {
        sleep(RETRY_PAUSE / 4).await;
    }
}

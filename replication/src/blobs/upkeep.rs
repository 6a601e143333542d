//! Background work of a chunk store on disk: syncing chunks, collecting garbage, checking both files for
//! damage (the scrub), and requesting repairs.

use std::time::Duration;

use storage::GROUP_BYTES;
use support::limit::Limit;
use tokio::time::{sleep, timeout};

use super::{Blobs, Incoming};
use crate::checkpoint::{Chunk, Digest};

/// Interval for evicting expired blobs, for flushing queued rows, and for retrying garbage collection on a full disk.
const UPKEEP_INTERVAL: Limit<Duration> = Limit::new("upkeep interval", 5000, 1000);

/// Delay from start-up to the first scrub, which reads and verifies both files. By then the node has usually
/// caught up with its peers.
const FIRST_SCRUB_AFTER: Limit<Duration> = Limit::new("first scrub", 300_000, 1000);

const SCRUB_INTERVAL: Limit<Duration> = Limit::new("scrub interval", 24 * 3_600_000, 20_000);

/// Rate at which the scrub reads chunks to verify them. It is a fifth of the read rate of a slow SD card, so
/// that most of the disk's bandwidth remains for checkpoints.
const SCRUB_BYTES_PER_S: u64 = 4_000_000;

/// Tracks requests to repair damaged chunks, so that a reader can wait until a repair has been attempted.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Repairs {
    requested: u64,
    /// The number of the last request for which a repair attempt has finished, or `None` while no repair task
    /// is running.
    attempted: Option<u64>,
}

impl Blobs {
    /// Syncs new chunks, collects garbage and checks stored chunks for damage. Runs until the future is
    /// dropped. The backend must have loaded its records.
    pub(crate) async fn maintain(&self) {
        self.index().loaded();
        tokio::join!(self.collect_garbage(), self.scrub());
    }

    /// Syncs new chunks and collects garbage. Runs until the future is dropped.
    pub(crate) async fn collect_garbage(&self) {
        loop {
            self.update(|index, now| index.evict(now));
            let blobs = self.clone();
            let synced =
                self.index().unsynced.is_empty() || self.offload_write(move || blobs.sync()).await.is_ok();
            // Also flush the rows that no write waits for, so that a power cut loses only seconds of catching
            // up: the chunks of an unfinished transfer, fetched checkpoints, and applied log entries.
            if synced && self.flush_and_unload().await && self.free_garbage().await {
                let _ = timeout(UPKEEP_INTERVAL.get(), self.0.upkeep.notified()).await;
            } else {
                sleep(UPKEEP_INTERVAL.get()).await;
            }
        }
    }

    /// Flushes the storage, and drops the small blobs from memory that are then on disk. Returns false if that fails.
    async fn flush_and_unload(&self) -> bool {
        let queued = self.update(|index, _| index.queued.clone());
        if self.flush().await.is_err() {
            return false;
        }
        self.update(|index, _| queued.into_iter().for_each(|(digest, offset)| index.unload(digest, offset)));
        true
    }

    /// Frees the ranges of removed chunks. Returns false if their removal cannot be made durable now.
    async fn free_garbage(&self) -> bool {
        let mut garbage = std::mem::take(&mut self.index().garbage);
        if garbage.is_empty() {
            return true;
        }

        // This empty update queues any database changes that are left over from loading the index, so that
        // the flush below includes them.
        self.update(|_, _| ());
        if self.flush().await.is_err() {
            self.index().garbage.append(&mut garbage);
            return false;
        }

        garbage.sort_by_key(|range| range.start);
        garbage.dedup_by(|next, merged| {
            let is_adjacent = merged.end == next.start;
            if is_adjacent {
                merged.end = next.end;
            }
            is_adjacent
        });

        let blobs = self.clone();
        let free = move || {
            let Some(file) = blobs.0.storage.as_ref().map(|storage| storage.chunks()) else { return };
            garbage.iter().for_each(|range| file.discard(range));
            // Wait for any running sync before freeing the ranges. Otherwise a new chunk could be written to
            // one of the ranges, and the sync would record it as durable in place of the old chunk.
            let _syncing = blobs.0.syncing.lock();
            garbage.into_iter().for_each(|range| blobs.index().space.free(range));
            file.truncate(|| blobs.index().space.end());
        };
        self.offload_write(free).await;
        true
    }

    /// Reads both files once a day, so that damage is repaired while other copies are intact.
    async fn scrub(&self) {
        let Some(storage) = &self.0.storage else { return };
        let pace = |bytes: u64| sleep(Duration::from_micros(bytes * 1_000_000 / SCRUB_BYTES_PER_S));

        sleep(FIRST_SCRUB_AFTER.get()).await;
        loop {
            for group in 0.. {
                let storage = storage.clone();
                if !self.offload_write(move || storage.scrub(group)).await {
                    break;
                }
                pace(GROUP_BYTES).await;
            }

            let cached = storage.clone();
            self.offload(true, move || cached.chunks().uncache()).await;
            let mut after = None;
            while let Some(chunk) = self.update(|index, _| index.chunk_after(after)) {
                let blobs = self.clone();
                self.offload(true, move || drop(blobs.read_chunk(&chunk))).await;
                pace(chunk.bytes.into()).await;
                after = Some(chunk.digest);
            }
            sleep(SCRUB_INTERVAL.get()).await;
        }
    }

    /// Requests a repair and returns the number of the request.
    pub(super) fn request_repair(&self) -> u64 {
        self.0.repairs.send_modify(|repairs| repairs.requested += 1);
        self.0.repairs.borrow().requested
    }

    /// Requests a repair and waits until `chunk` of `blob` has been fetched from a peer. Returns false if that fails.
    pub(super) async fn repaired(&self, blob: Digest, chunk: &Chunk) -> bool {
        let request = self.request_repair();
        let mut repairs = self.0.repairs.subscribe();
        let is_here = || {
            let index = self.index();
            index.offset_of(chunk).is_some() || index.queued.contains_key(&blob)
        };
        let attempted = async {
            let _ = repairs
                .wait_for(|repairs| repairs.attempted.is_none_or(|attempted| attempted >= request))
                .await;
        };
        tokio::select! {
            biased;
            () = self.until(|| is_here().then_some(())) => true,
            () = attempted => is_here(),
        }
    }

    /// Calls `repair` for each damaged blob: at the start, when damage is found, and every `interval` while
    /// damage remains. Runs until it is dropped.
    pub(crate) async fn repair_with<F: Future>(&self, interval: Duration, repair: impl Fn(Incoming) -> F) {
        struct Running<'a>(&'a Blobs);

        impl Drop for Running<'_> {
            fn drop(&mut self) {
                self.0.0.repairs.send_modify(|repairs| repairs.attempted = None);
            }
        }

        let _running = Running(self);
        let mut repairs = self.0.repairs.subscribe();
        self.0.repairs.send_modify(|repairs| repairs.attempted = Some(0));
        loop {
            let request = repairs.borrow().requested;
            if !self.index().unreadable().is_empty() {
                let blobs = self.clone();
                self.offload(true, move || blobs.reread_chunks()).await;
            }

            let chunked = |(digest, entry): (_, &super::index::Entry)| entry.chunks().first().map(|_| digest);
            let digests: Vec<_> = self.index().complete().filter_map(chunked).collect();
            let mut is_intact = true;
            for blob in digests.into_iter().filter_map(|digest| self.incoming(digest)) {
                if !blob.missing().is_empty() {
                    repair(blob.clone()).await;
                    is_intact &= blob.missing().is_empty();
                }
            }

            self.0.repairs.send_modify(|repairs| repairs.attempted = Some(request));
            let requested = repairs.wait_for(|repairs| repairs.requested > request);
            let _ = timeout(if is_intact { SCRUB_INTERVAL.get() } else { interval }, requested).await;
        }
    }
}

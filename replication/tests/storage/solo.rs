//! Tests the flushes and digest checks that all backends share, on one store whose peers are played by the test.

use std::time::Duration;

use bytes::Bytes;
use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Local, Raft};
use replication::backend::AnyOptions;
use replication::blobs::Blobs;
use replication::node::recover::recover_storage;
use replication::prelude::*;
use replication::testkit::conformance::{parameters, until};
use replication::testkit::solo::{
    LOCAL, MOMENT, Solo, assert_waits_for_disk, epoch, frame, is_stored, order,
};
use replication::{Blob, CheckpointId, CheckpointStore as _, CheckpointStoreExt as _};
use storage::DiskFault;
use tokio::time::sleep;

/// The size of the chunks of a blob that is built in memory.
const CHUNK_BYTES: usize = 64 * 1024;
const LARGE_BYTES: usize = 5 * CHUNK_BYTES;

/// The backends without a log, with options for a single node.
fn without_log() -> [AnyOptions; 3] {
    let gossip = Gossip { write_quorum: 1, suspicion: Thousandths(4000) };
    [Local::default().into(), gossip.into(), Chitchat { write_quorum: 1 }.into()]
}

fn write_id() -> CheckpointId {
    CheckpointId::of_round(1, epoch(5, 2))
}

/// Returns an offer of `blob` under the name `digest`, for a write of node 2.
fn offer(digest: Digest, blob: &Blob) -> Frame {
    let root = blob.manifest().map_or(blob.bytes(), |manifest| manifest.encoded());
    order(digest, blob.bytes().len(), Some(write_id()), NodeId(2)).with_segment(root.clone())
}

/// Makes node 2 answer pulls with `bytes` as all chunks of a large blob.
fn serve(node: &Solo, bytes: Bytes) {
    let piece = 1_u8;
    let delay_us = 0_u32;
    let uncompressed = 0_u8;
    let parts: Vec<_> =
        (0..LARGE_BYTES / CHUNK_BYTES).map(|index| (index, uncompressed, CHUNK_BYTES)).collect();
    let base = None::<Digest>;
    node.set_answer(2, wire::BLOB_PULL, frame(0, &(piece, base, parts, delay_us)).with_segment(bytes));
}

async fn push(node: &Solo, blob: &Blob) {
    serve(node, blob.bytes().clone());
    assert!(is_stored(&node.ask(2, offer(blob.digest(), blob)).await.unwrap()));
    node.set_answer(2, wire::BLOB_PULL, Frame::default());
}

async fn is_readable(blobs: &Blobs, blob: &Blob) -> bool {
    let Some(pinned) = blobs.get(blob.digest()) else { return false };
    pinned.load().await.is_ok_and(|found| found.bytes() == blob.bytes())
}

#[tokio::test(start_paused = true)]
async fn acknowledged_bytes_survive_a_power_cut_and_a_long_wait_for_their_record() {
    for bytes in [100, LARGE_BYTES] {
        let node = Solo::start(Raft, 3).await;
        let blob = Blob::new(parameters(1, bytes));
        push(&node, &blob).await;
        node.disk.cut_power();

        let node = Solo::start_on(node.disk.image(), Raft, 3).await;
        // Longer than bytes are kept without a promise.
        tokio::time::advance(Duration::from_secs(3600)).await;
        sleep(MOMENT).await;
        assert!(is_readable(node.store.blobs(), &blob).await, "{bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_that_came_by_other_means_are_on_disk_before_they_are_acknowledged() {
    let node = Solo::start(Raft, 3).await;
    let checkpoint = node.checkpoint(write_id().epoch, 1).await;
    let timeout_ms = 1000_u64;
    let request = frame(wire::BLOB_AWAIT, &(checkpoint.digest(), write_id(), timeout_ms));
    assert_waits_for_disk(&node.disk, node.ask(2, request)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_offer_or_piece_that_does_not_match_its_digest_is_refused() {
    let node = Solo::start(Raft, 3).await;
    let blob = Blob::new(parameters(1, LARGE_BYTES));
    for bytes in [100, LARGE_BYTES] {
        node.assert_refuses(2, offer(blob.digest(), &Blob::new(parameters(2, bytes))), "not match").await;
    }

    serve(&node, parameters(2, LARGE_BYTES));
    assert!(!is_stored(&node.ask(2, offer(blob.digest(), &blob)).await.unwrap()));
    assert!(!node.store.holds(blob.digest()));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_chunk_is_not_acknowledged_for_another_write() {
    let node = Solo::start(Raft, 3).await;
    let blob = Blob::new(parameters(1, LARGE_BYTES));
    push(&node, &blob).await;
    let stored = node.ask(2, offer(blob.digest(), &blob)).await.unwrap();

    node.disk.damage(&blob.bytes()[..64]);
    assert_ne!(node.ask(2, offer(blob.digest(), &blob)).await.unwrap().head, stored.head);
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_can_be_read_again_counts_only_if_it_matches_its_digest() {
    for is_damaged in [false, true] {
        let node = Solo::start(Raft, 3).await;
        let blob = Blob::new(parameters(1, LARGE_BYTES));
        push(&node, &blob).await;
        node.disk.fail_chunk_reads(true);
        assert!(!is_readable(node.store.blobs(), &blob).await);

        if is_damaged {
            node.disk.damage(&blob.bytes()[..64]);
        }
        node.disk.fail_chunk_reads(false);
        // Long enough for a repair, but not for the first scrub.
        sleep(Duration::from_secs(120)).await;
        assert_eq!(node.store.blobs().is_intact(blob.digest()), !is_damaged);
    }
}

#[tokio::test(start_paused = true)]
async fn chunks_are_freed_only_after_the_removal_of_their_rows_is_on_disk() {
    let node = Solo::start(Raft, 3).await;
    let blob = Blob::new(parameters(1, LARGE_BYTES));
    let pinned = node.store.blobs().import(&blob).await.unwrap();

    // Release the blob just too late for the flush with which a garbage collection begins.
    node.disk.set_fault(Some(DiskFault::Hung));
    node.store.blobs().flush_soon();
    sleep(MOMENT).await;
    node.disk.set_fault(None);
    drop(pinned);

    let chunks = node.disk.chunk_file();
    node.disk.cut_power_before_next_sync();
    until("the next flush", || node.disk.has_lost_power()).await;
    assert!(node.disk.after_power_loss(1).chunk_file() == chunks);
}

#[tokio::test(start_paused = true)]
async fn bytes_that_no_write_waits_for_reach_the_disk_within_seconds() {
    let node = Solo::start(Raft, 3).await;
    let blob = Blob::new(parameters(1, LARGE_BYTES));
    let _pinned = node.store.blobs().import(&blob).await.unwrap();

    sleep(Duration::from_secs(6)).await;
    assert!(is_readable(&Blobs::open(node.disk.image().open().unwrap()).unwrap(), &blob).await);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_failed_cannot_be_read() {
    let node = Solo::start(Local::default(), 1).await;
    let epoch = node.store.await_aggregator().await.unwrap();
    let checkpoint = node.checkpoint(epoch, 1).await;
    node.fill_disk().await;

    node.store.commit(checkpoint).await.unwrap_err();
    assert_eq!(node.store.latest().await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn the_store_fences_an_earlier_epoch_of_the_same_aggregator() {
    let node = Solo::start(Local::default(), 1).await;
    let old = node.store.await_aggregator().await.unwrap();

    let node = Solo::start_on(node.disk.image(), Local::default(), 1).await;
    let outcome = node.store.commit(node.checkpoint(old, 1).await).await;
    assert!(matches!(outcome, Err(StoreError::Fenced { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_writer_flushes_its_own_record() {
    for options in without_log() {
        let node = Solo::start(options, 1).await;
        let epoch = node.store.await_aggregator().await.unwrap();
        let checkpoint = node.checkpoint(epoch, 1).await;
        assert_waits_for_disk(&node.disk, node.store.commit(checkpoint)).await.unwrap();
    }
}

/// Each start has a number, by which peers tell it from earlier ones.
#[tokio::test(start_paused = true)]
async fn a_start_is_on_disk_before_the_store_opens() {
    for options in without_log() {
        let disk = Solo::start(options.clone(), 1).await.disk.image();
        assert_waits_for_disk(&disk, Solo::start_on(disk.clone(), options, 1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_is_on_disk_before_it_returns() {
    let node = Solo::start(Raft, 1).await;
    let epoch = node.store.await_aggregator().await.unwrap();
    node.store.commit(node.checkpoint(epoch, 1).await).await.unwrap();

    let disk = node.disk.image();
    let storage = disk.open().unwrap();
    assert_waits_for_disk(&disk, Box::pin(recover_storage(&storage, LOCAL))).await.unwrap();
}

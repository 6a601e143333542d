//! Tests checkpoints that consist of several chunks, under power loss, full disks, garbage collection and
//! damaged files.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use replication::blobs::{PinnedBlob, UploadError};
use replication::config::Payload;
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{
    Checkpoint, CheckpointStoreExt as _, Metadata, NodeId, Query, Slot, StoreConfig, StoreError,
};
use storage::StorageError;
use tokio::time::sleep;

use super::nodes::{
    Value, after_blackout, assert_resumes, gossip, ledger, local, on_disks, raft, write_next,
};
use super::power::cut_everywhere_with;
use super::restart::id;

/// Each checkpoint has `FROZEN_BYTES` that all rounds share and `TRAINED_BYTES` that differ per round.
const FROZEN_BYTES: usize = 192 * 1024;
const TRAINED_BYTES: usize = 128 * 1024;

const RETAINED: usize = 2;

/// A wait that is long enough for a replica to discard the chunks of an uncommitted write.
const GRACE: Duration = Duration::from_secs(11 * 60);

fn value(round: u64) -> Bytes {
    [parameters(0, FROZEN_BYTES), parameters(round, TRAINED_BYTES)].concat().into()
}

fn replicated() -> [StoreConfig; 3] {
    [raft(Payload::Digest), gossip(), ledger()].map(|backend| backend.retaining(RETAINED))
}

/// Starts a cluster and writes `rounds` rounds. Returns the cluster and its leader.
async fn written(backend: &StoreConfig, rounds: u64) -> (TestCluster, NodeId) {
    println!("with {}", backend.settings.name());
    let cluster = on_disks(backend).start().await;
    for _ in 0..rounds {
        write_next(&cluster, value).await.unwrap().unwrap();
    }
    let leader = cluster.await_epoch(None).await.node;
    (cluster, leader)
}

async fn read(blob: &PinnedBlob) -> Result<Vec<u8>, StoreError> {
    Ok(blob.read(0..blob.size()).try_collect::<Vec<_>>().await?.concat())
}

/// For each node in `victims`, tests a power loss at every one of its disk operations in turn. Each run
/// writes four rounds, so that the last round reuses the disk space of the first.
async fn survives_power_loss(backend: StoreConfig, victims: &[u64]) {
    for victim in victims {
        let points =
            cut_everywhere_with(backend.clone().retaining(RETAINED), NodeId(*victim), 4, value).await;
        assert!(points > 60, "{points} points");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lone_node_keeps_its_chunks_wherever_power_fails() {
    survives_power_loss(local(), &[1]).await;
    let alone = StoreConfig { nodes: [NodeId(1)].into(), ..raft(Payload::Digest) };
    survives_power_loss(alone.clone(), &[1]).await;
    survives_power_loss(
        StoreConfig { settings: alone.settings.with_payload(Payload::Inline), ..alone },
        &[1],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn raft_keeps_its_chunks_wherever_power_fails() {
    survives_power_loss(raft(Payload::Digest), &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn gossip_keeps_its_chunks_wherever_power_fails() {
    survives_power_loss(gossip(), &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_ledger_keeps_its_chunks_wherever_power_fails() {
    survives_power_loss(ledger(), &[1]).await;
}

#[tokio::test(start_paused = true)]
async fn the_chunk_file_holds_common_chunks_once_and_does_not_grow_with_the_rounds() {
    for backend in replicated() {
        let (cluster, _) = written(&backend, 0).await;
        for _ in 0..30 {
            write_next(&cluster, value).await.unwrap().unwrap();
            sleep(Duration::from_secs(1)).await;
        }
        for (node, disk) in &cluster.disks {
            let bytes = disk.chunk_file().len();
            assert!(bytes <= FROZEN_BYTES + (RETAINED + 2) * TRAINED_BYTES, "node {node}: {bytes} bytes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn small_files_of_a_folder_share_pages() {
    let (cluster, leader) = written(&local(), 1).await;
    let files: Vec<Bytes> =
        (0..3000).map(|file| parameters(file, if file % 1000 == 500 { 300_000 } else { 100 })).collect();
    let before = cluster.disks[&leader].chunk_file().len();
    let mut upload = cluster.store(leader).blobs().upload_folder();
    for (name, bytes) in files.iter().enumerate() {
        upload.next_file(&name.to_string()).await.unwrap();
        upload.write(bytes).await.unwrap();
    }
    let folder = upload.finish().await.unwrap();
    assert!(read(&folder).await.unwrap() == files.concat());
    assert!(cluster.disks[&leader].chunk_file().len() - before < folder.size() as usize * 12 / 10);
}

#[tokio::test(start_paused = true)]
async fn a_reader_keeps_its_checkpoint_while_later_ones_replace_it() {
    for backend in replicated() {
        let (cluster, leader) = written(&backend, 1).await;
        let store = cluster.store(leader);
        let first = store.open(Query::Newest(Slot::Global)).await.unwrap().unwrap();
        for _ in 0..3 * RETAINED {
            write_next(&cluster, value).await.unwrap().unwrap();
            sleep(Duration::from_secs(10)).await;
        }
        assert_eq!(store.get(first.id()).await.unwrap(), None);
        assert!(read(first.blob()).await.unwrap() == value(1));
        drop(first);
        let retained_bytes = (FROZEN_BYTES + RETAINED * TRAINED_BYTES) as u64;
        until("its chunks to be freed", || store.blobs().total_bytes() == retained_bytes).await;
    }
}

/// An upload does not write chunks that the store already has. Those chunks must therefore survive even if
/// the only checkpoint that uses them is garbage-collected during the upload.
#[tokio::test(start_paused = true)]
async fn an_upload_keeps_the_chunks_that_it_shares_with_a_collected_checkpoint() {
    for backend in replicated() {
        let (mut cluster, leader) = written(&backend, 0).await;
        let store = cluster.store(leader).clone();
        let epoch = cluster.await_epoch(None).await;
        let upload = async |bytes: Bytes| {
            let mut upload = store.blobs().upload_file();
            upload.write(&bytes).await.unwrap();
            upload
        };
        let commit = async |round, blob| {
            let checkpoint = Checkpoint::pinned(id(epoch, round), blob, Metadata::new());
            store.commit(checkpoint).await.unwrap()
        };
        let value: Value = |round| parameters(round % 5, 3_000_000);
        commit(1, upload(value(1)).await.finish().await.unwrap()).await;
        let again = upload(value(6)).await;
        for round in 2..6 {
            commit(round, upload(value(round)).await.finish().await.unwrap()).await;
            sleep(Duration::from_secs(10)).await;
        }
        commit(6, again.finish().await.unwrap()).await;
        let cluster = after_blackout(&mut cluster, 0).await.start().await;
        assert_resumes(&cluster, value, 6, "after the collection").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_is_aborted_or_cut_off_by_a_power_loss_leaves_nothing() {
    let backend = local();
    let (mut cluster, leader) = written(&backend, 1).await;
    let blobs = cluster.store(leader).blobs().clone();
    let before = cluster.disks[&leader].chunk_file().len();
    let begin = async || {
        let mut upload = blobs.upload_file();
        upload.write(&parameters(7, 20_000_000)).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert!(cluster.disks[&leader].chunk_file().len() > 10_000_000, "it is streamed to the disk");
        upload
    };
    drop(begin().await);
    until("the space to be freed", || cluster.disks[&leader].chunk_file().len() == before).await;

    let _unfinished = begin().await;
    let cluster = after_blackout(&mut cluster, 1).await.start().await;
    sleep(GRACE).await;
    assert_eq!(cluster.disks[&leader].chunk_file().len(), before);
    assert_resumes(&cluster, value, 1, "after the power loss").await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_chunks_and_takes_them_once_there_is_room() {
    for backend in replicated() {
        let (mut cluster, leader) = written(&backend, 1).await;
        cluster.disks[&leader].fill();
        let mut upload = cluster.store(leader).blobs().upload_file();
        let uploaded = async {
            upload.write(&parameters(7, 5_000_000)).await?;
            upload.finish().await
        };
        assert!(matches!(uploaded.await, Err(UploadError::Storage(StorageError::Full { .. }))));
        assert!(matches!(write_next(&cluster, value).await, Some(Err(StoreError::DiskFull { .. }))));
        cluster.disks[&leader].make_room();

        // Fill the disks of all followers. No write may be acknowledged then, because it cannot be
        // replicated.
        cluster.disks.iter().filter(|(node, _)| **node != leader).for_each(|(_, disk)| disk.fill());
        match (backend.settings.name(), write_next(&cluster, value).await) {
            ("raft" | "ledger", failed) => {
                assert!(matches!(failed, Some(Err(StoreError::DiskFull { .. }))), "{failed:?}")
            }
            (_, failed) => assert!(!matches!(failed, Some(Ok(_)))),
        }
        cluster.disks.values().for_each(|disk| disk.make_room());
        sleep(Duration::from_secs(30)).await;
        let acknowledged = write_next(&cluster, value).await.unwrap().unwrap().id.round;
        let cluster = after_blackout(&mut cluster, 0).await.start().await;
        assert_resumes(&cluster, value, acknowledged, "after the full disk").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_chunk_is_fetched_from_a_peer_when_it_is_read() {
    for backend in replicated() {
        let (cluster, leader) = written(&backend, 1).await;
        cluster.disks[&leader].flip_chunk_bit(100_000);
        let latest = cluster.store(leader).latest().await.unwrap().unwrap();
        assert!(*latest.parameters() == value(1));
    }
}

#[tokio::test(start_paused = true)]
async fn the_scrub_repairs_a_chunk_that_is_never_read() {
    for backend in replicated() {
        let (mut cluster, leader) = written(&backend, 1).await;
        let blob =
            cluster.store(leader).open(Query::Newest(Slot::Global)).await.unwrap().unwrap().into_blob();
        cluster.disks[&leader].flip_chunk_bit(100_000);
        sleep(Duration::from_secs(6 * 60)).await;
        for node in backend.nodes.iter().filter(|node| **node != leader) {
            cluster.crash(*node).await;
        }
        assert!(read(&blob).await.unwrap() == value(1));
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_bytes_are_never_served() {
    let (cluster, leader) = written(&local(), 1).await;
    cluster.disks[&leader].flip_chunk_bit(100_000);
    assert!(cluster.store(leader).latest().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_build_on_damaged_chunks() {
    for backend in replicated() {
        let (mut cluster, leader) = written(&backend, 1).await;
        sleep(Duration::from_secs(10)).await;
        let first = cluster.store(leader).open(Query::Newest(Slot::Global)).await.unwrap().unwrap();
        let frozen = &value(0)[100_000..100_032];
        for disk in cluster.disks.values() {
            if let Some(offset) = disk.chunk_file().windows(frozen.len()).position(|bytes| bytes == frozen) {
                disk.flip_chunk_bit(offset);
            }
        }
        let second = Checkpoint::new(id(first.id().epoch, 2), value(2), Metadata::new());
        cluster.store(leader).put(second).await.unwrap();
        cluster.crash(leader).await;
        let successor = cluster.await_epoch(None).await.node;
        assert!(*cluster.store(successor).latest().await.unwrap().unwrap().parameters() == value(2));
    }
}

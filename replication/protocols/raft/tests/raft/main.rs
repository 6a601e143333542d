//! Tests specific to Raft: bounded memory, authentication of messages, how soon a crashed leader is
//! suspected, and catching up from a snapshot. They run on the simulated network in virtual time.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod members;
mod subset;

use std::time::Duration;

use bytes::Bytes;
use raft::{LogSize, Raft, RaftProtocol};
use replication::checkpoint::DEFAULT_RETAINED;
use replication::config::{ElectionTimeout, Payload};
use replication::event::StoreEvent;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt, Digest, Epoch, Metadata, NodeId, Phase, Query, Settings,
    Slot, StoreConfig, StoreError,
};
use tokio::time::Instant;
use transport::channel::LinkSpec;
use transport::{Class, Frame, TransportError};

/// Size in bytes of the CIFAR-10 model of Dautov and Husom (2024).
const CHECKPOINT_BYTES: usize = 248_024;
const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 300, to_ms: 600 };

async fn start(nodes: u64, payload: Payload, seed: u64) -> TestCluster {
    let settings = Settings::new(Raft)
        .with_payload(payload)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(60);
    let config =
        StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) };
    TestCluster::new(config).start().await
}

fn id(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

#[tokio::test(start_paused = true)]
async fn memory_stays_bounded_over_a_thousand_rounds() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = start(3, payload, 1).await;
        let epoch = cluster.agreed(None).await;
        for round in 1..=1000 {
            cluster.put(epoch, round, parameters(round, CHECKPOINT_BYTES)).await.unwrap();
        }
        for node in cluster.running() {
            // A node may hold only its retained checkpoints, plus checkpoint bytes that it received for
            // writes that are not yet acknowledged.
            let held = cluster.store(node).blobs().total_bytes();
            assert!(
                held <= 2 * (DEFAULT_RETAINED * CHECKPOINT_BYTES) as u64,
                "node {node} holds {held} bytes"
            );
            let LogSize { entries, inline_bytes: logged } =
                cluster.node(node).protocol::<RaftProtocol>().unwrap().log_size();
            assert!(
                entries <= 600 && logged <= 16_000_000,
                "node {node}: {entries} entries of {logged} bytes"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_catching_up_skips_checkpoints_that_its_peers_have_discarded() {
    let cluster = start(5, Payload::Digest, 2).await;
    let epoch = cluster.agreed(None).await;
    cluster.put(epoch, 1, parameters(1, 1000)).await.unwrap();
    let away = cluster.others(epoch.node).pop().unwrap();
    let store = cluster.store(away);
    cluster.network.isolate(away);
    // More entries than fit into one AppendEntries request, so that the node applies them in several steps.
    for round in 2..=400 {
        cluster.put(epoch, round, parameters(round, 1000)).await.unwrap();
    }
    cluster.network.repair();
    let mut misses = 0;
    let caught_up = async {
        loop {
            let (opened, latest) = tokio::join!(store.open(Query::Newest(Slot::Global)), store.latest());
            misses += u32::from(opened.is_err());
            if latest.unwrap().is_some_and(|latest| latest.id().round == 400) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), caught_up).await.expect("catches up");
    assert!(misses > 0, "the node never picked a discarded checkpoint");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_missed_the_log_catches_up_from_a_snapshot() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = start(5, payload, 2).await;
        let epoch = cluster.agreed(None).await;
        cluster.put(epoch, 1, parameters(1, CHECKPOINT_BYTES)).await.unwrap();
        let away = cluster.others(epoch.node).pop().unwrap();
        cluster.network.isolate(away);
        for round in 2..=700 {
            let bytes = if payload == Payload::Inline { CHECKPOINT_BYTES } else { 1000 };
            cluster.put(epoch, round, parameters(round, bytes)).await.unwrap();
            // Pause between writes for as long as a short training round takes.
            tokio::time::sleep(Duration::from_millis(200)).await;
            if payload == Payload::Inline && round == 150 {
                break;
            }
        }
        let LogSize { entries, inline_bytes: logged } =
            cluster.node(epoch.node).protocol::<RaftProtocol>().unwrap().log_size();
        assert!(
            entries <= 600 && logged <= 16_000_000,
            "an unreachable node keeps {entries} entries of {logged} bytes in the log"
        );
        cluster.network.repair();
        let newest = cluster.store(epoch.node).latest().await.unwrap().unwrap();
        let behind = cluster.node(away);
        let caught_up = async {
            while behind.store.held().map(|held| held.digest) != Some(newest.digest()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), caught_up).await.expect("catches up");
        let snapshots = cluster.count_on(away, |event| matches!(event, StoreEvent::SnapshotInstalled { .. }));
        assert!(snapshots >= 1, "{payload}");
        assert_eq!(*behind.store.aggregator().borrow(), Some(epoch), "its return causes no election");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_suspected_within_the_election_timeout() {
    let mut suspicions = Vec::new();
    for seed in 0..40 {
        let mut cluster = start(5, Payload::Inline, seed).await;
        let epoch = cluster.agreed(None).await;
        cluster.put(epoch, 1, parameters(1, 1000)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1000 + seed * 7)).await;
        let killed = Instant::now();
        cluster.crash(epoch.node).await;
        cluster.agreed(Some(epoch)).await;
        for node in cluster.running() {
            let early = |event: &StoreEvent| matches!(event, StoreEvent::Suspected { epoch: Some(old), .. } if *old == epoch);
            let first = cluster
                .events()
                .into_iter()
                .find(|seen| seen.node == node && seen.at >= killed && early(&seen.event));
            suspicions.extend(first.map(|seen| seen.at - killed));
        }
    }
    // A follower's election timer starts at the last heartbeat, which may be up to one heartbeat interval
    // before the crash. So it may suspect the leader that much earlier than the election timeout.
    let age = Duration::from_millis(60 + 2);
    let earliest = Duration::from_millis(ELECTION_TIMEOUT.from_ms) - age;
    let latest = Duration::from_millis(ELECTION_TIMEOUT.to_ms + 2);
    assert!(suspicions.iter().all(|after| (earliest..=latest).contains(after)), "{suspicions:?}");
    assert!(suspicions.len() >= 40);
}

#[tokio::test(start_paused = true)]
async fn a_healthy_leader_is_never_suspected() {
    let cluster = start(5, Payload::Inline, 3).await;
    let epoch = cluster.agreed(None).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    for node in cluster.running() {
        assert_eq!(cluster.count_on(node, |event| matches!(event, StoreEvent::Suspected { .. })), 0);
        assert_eq!(*cluster.store(node).aggregator().borrow(), Some(epoch));
    }
}

/// Message tags of the wire format. They are repeated here because the test plays a malicious peer, which
/// builds its own frames.
const VOTE: u8 = 2;
const FORWARD_PUT: u8 = 6;

#[tokio::test(start_paused = true)]
async fn bytes_that_do_not_match_their_digest_are_refused_and_reported() {
    let cluster = start(3, Payload::Digest, 4).await;
    let epoch = cluster.agreed(None).await;
    let byzantine = cluster.transport(cluster.others(epoch.node)[0]);
    let promised = Digest::of(b"promised");
    let push = replication::testkit::solo::order(promised, 6, None, byzantine.local())
        .with_segment(Bytes::from_static(b"served"));
    let refusal = byzantine.request(epoch.node, Class::Blob, push).await;
    assert!(matches!(refusal, Err(TransportError::Refused { .. })), "{refusal:?}");

    // Forward a write to the leader with bytes that do not match its digest. The head holds the checkpoint's
    // ID, digest, size and metadata.
    let slot = Slot::Worker { node: byzantine.local(), part: 0 };
    let named = CheckpointId { slot, ..id(epoch, 1) };
    let head = postcard::to_vec(&(named, promised, 6_u64, Metadata::new())).unwrap();
    let forward = async |put: Frame| {
        let answer = byzantine.request(epoch.node, Class::Blob, put).await.unwrap();
        postcard::from_bytes::<Result<replication::Receipt, replication::StoreError>>(&answer.head).unwrap()
    };
    let put = Frame::new(FORWARD_PUT, head);
    let outcome = forward(put.clone().with_segment(Bytes::from_static(b"served"))).await;
    assert!(
        matches!(outcome, Err(replication::StoreError::Corrupt { expected, .. }) if expected == promised)
    );
    // If a write carries no bytes, the leader pulls them from the sender, which has none.
    assert!(matches!(forward(put).await, Err(replication::StoreError::Unavailable { .. })));

    let from = byzantine.local();
    let reported = |event: &StoreEvent| *event == StoreEvent::CorruptBlob { from, digest: promised };
    assert_eq!(cluster.count_on(epoch.node, reported), 2);
    assert_eq!(cluster.store(epoch.node).get(named).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn forged_votes_are_refused_and_garbage_is_harmless() {
    let cluster = start(3, Payload::Inline, 5).await;
    let epoch = cluster.agreed(None).await;
    let others: Vec<NodeId> = cluster.others(epoch.node);
    let [byzantine, victim] = others[..] else { panic!("three nodes") };
    let transport = cluster.transport(byzantine);
    // Forge a vote request for term 99 in the name of the other follower. The encoded fields are the vote
    // (term, candidate, committed flag), the last log ID (none) and the leader that transfers (none).
    let head = postcard::to_vec(&((99_u64, Some(victim.0), false), None::<u8>, None::<u8>)).unwrap();
    let refusal = transport.request(epoch.node, Class::Election, Frame::new(VOTE, head)).await;
    assert!(
        matches!(&refusal, Err(TransportError::Refused { reason, .. }) if reason.contains("sent a message that claims to be from node")),
        "{refusal:?}"
    );
    let reported =
        |event: &StoreEvent| matches!(event, StoreEvent::Refused { from, .. } if *from == byzantine);
    assert_eq!(cluster.count_on(epoch.node, reported), 1);
    for tag in 0..=255 {
        for head in [&b""[..], b"\xff\xff\xff\xff\xff\xff\xff", &[0x80; 40], &[1; 40]] {
            let garbage = Frame::new(tag, head.to_vec()).with_segment(Bytes::from_static(&[7; 99]));
            let answer = transport.request(epoch.node, Class::Digest, garbage).await;
            assert!(!matches!(answer, Err(TransportError::Interrupted { .. })), "message {tag}: {answer:?}");
        }
    }
    assert_eq!(*cluster.store(epoch.node).aggregator().borrow(), Some(epoch));
    cluster.put(epoch, 1, parameters(1, 1000)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_takes_one_term_and_only_the_leader_can_start_it() {
    const TRANSFER: u8 = 5;
    let cluster = start(5, Payload::Inline, 6).await;
    let mut epoch = cluster.agreed(None).await;
    cluster.put(epoch, 1, parameters(1, 1000)).await.unwrap();
    for _ in 0..20 {
        let next = cluster.store(epoch.node).step_down(None).await.unwrap();
        assert_eq!(next.counter, epoch.counter + 1, "{epoch} -> {next}");
        assert_eq!(cluster.agreed(Some(epoch)).await, next);
        epoch = next;
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(cluster.count(|event| matches!(event, StoreEvent::Suspected { .. })), 0);
    let refused = cluster.store(epoch.node).step_down(Some(epoch.node)).await;
    assert!(refused.is_err(), "{refused:?}");

    let others: Vec<NodeId> = cluster.others(epoch.node);
    let head = ((epoch.counter, Some(epoch.node.0), true), others[0].0, None::<u8>);
    let order = Frame::new(TRANSFER, postcard::to_vec(&head).unwrap());
    let refusal = cluster.transport(others[1]).request(others[0], Class::Election, order).await;
    assert!(
        matches!(&refusal, Err(TransportError::Refused { reason, .. }) if reason.contains("claims to be from node")),
        "{refusal:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn two_leadership_transfers_at_once_do_not_split_the_vote() {
    let cluster = start(4, Payload::Digest, 6).await;
    let epoch = cluster.agreed(None).await;
    cluster.put(epoch, 1, parameters(1, 1000)).await.unwrap();
    let others: Vec<NodeId> = cluster.others(epoch.node);
    // A successor now needs the votes of all three remaining nodes.
    cluster.network.isolate(others[2]);

    let store = cluster.store(epoch.node);
    let (first, second) = tokio::join!(store.step_down(Some(others[0])), store.step_down(Some(others[1])));

    let next = Epoch { counter: epoch.counter + 1, node: others[0] };
    assert_eq!(first, Ok(next));
    assert_eq!(second, Err(StoreError::NotAggregator { current: Some(next) }));
}

#[tokio::test(start_paused = true)]
async fn the_same_bytes_are_sent_once() {
    let cluster = start(5, Payload::Digest, 7).await;
    let epoch = cluster.agreed(None).await;
    let sent = || -> u64 {
        let frames = cluster.transports().flat_map(|transport| transport.traffic().frames);
        frames.filter(|(class, _)| *class == Class::Blob).map(|(_, count)| count.sent_bytes).sum()
    };
    let bytes = parameters(1, CHECKPOINT_BYTES);
    cluster.put(epoch, 1, bytes.clone()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let once = sent();
    assert!(once >= 4 * CHECKPOINT_BYTES as u64 && once < 4 * CHECKPOINT_BYTES as u64 + 2000, "{once}");
    for round in 2..=20 {
        cluster.put(epoch, round, bytes.clone()).await.unwrap();
    }
    assert_eq!(sent(), once);
    for node in cluster.running() {
        assert!(
            cluster.store(node).latest().await.unwrap().is_some_and(|latest| *latest.parameters() == bytes)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_of_large_metadata_reaches_a_node_that_was_away() {
    let cluster = start(3, Payload::Digest, 8).await;
    let epoch = cluster.agreed(None).await;
    let away = cluster.others(epoch.node).pop().unwrap();
    cluster.network.isolate(away);
    let mut last = None;
    for round in 1..=40 {
        let metadata = Metadata::from([("note".to_owned(), "x".repeat(60_000))]);
        let checkpoint = Checkpoint::new(id(epoch, round), parameters(round, 1000), metadata);
        last = Some(cluster.store(epoch.node).put(checkpoint).await.unwrap().digest);
    }
    cluster.network.repair();
    let behind = cluster.store(away);
    let caught_up = async {
        while behind.held().map(|held| held.digest) != last {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), caught_up).await.expect("catches up");
}

#[tokio::test(start_paused = true)]
async fn a_link_slower_than_the_heartbeat_still_takes_writes() {
    let cluster = start(3, Payload::Inline, 9).await;
    let epoch = cluster.agreed(None).await;
    cluster.put(epoch, 1, parameters(1, 1000)).await.unwrap();
    cluster.network.set_link(LinkSpec { delay: Duration::from_millis(50), ..LinkSpec::default() });
    tokio::time::sleep(Duration::from_secs(5)).await;
    let checkpoint = Checkpoint::new(id(epoch, 2), parameters(2, 1000), Metadata::new());
    cluster.store(epoch.node).put(checkpoint).await.unwrap();
    assert_eq!(*cluster.store(epoch.node).aggregator().borrow(), Some(epoch), "the leader is healthy");
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_does_not_make_the_log_grow() {
    let cluster = start(3, Payload::Inline, 9).await;
    let epoch = cluster.agreed(None).await;
    let slow = cluster.others(epoch.node)[0];
    cluster.network.set_bandwidth(slow, 31_250);
    for round in 1..=100 {
        cluster.put(epoch, round, parameters(round, 1 << 20)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        let bytes = cluster.node(epoch.node).protocol::<RaftProtocol>().unwrap().log_size().inline_bytes;
        assert!(bytes < 40 << 20, "{bytes} bytes after round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_reaches_only_one_follower_is_replaced_by_it() {
    for seed in 1..=10 {
        let cluster = start(5, Payload::Inline, seed).await;
        let old = cluster.agreed(None).await;
        let hub = cluster.others(old.node)[0];
        let spokes: Vec<NodeId> = cluster.others(hub);
        for (index, one) in spokes.iter().enumerate() {
            spokes[..index].iter().for_each(|other| cluster.network.cut(*one, *other));
        }
        let mut aggregator = cluster.store(hub).aggregator();
        let elected = aggregator.wait_for(|now| now.is_some_and(|epoch| epoch.node == hub));
        let elected = tokio::time::timeout(Duration::from_secs(10), elected).await.is_ok();
        assert!(elected, "seed {seed}");
    }
}

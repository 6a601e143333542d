//! Tests specific to Raft: bounded memory, authentication of messages, how soon a crashed leader is
//! suspected, and catching up from a snapshot. They run on the simulated network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protocols::Raft;
use protocols::raft::{LogSize, RaftProtocol};
use replication::Store;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::net::transport::{Class, Frame, Transport, TransportError};
use replication::testkit::conformance::parameters;
use replication::{
    Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt, DEFAULT_RETAINED, Digest, ElectionTimeout,
    Epoch, Metadata, NodeId, Observer, Payload, Phase, Query, Settings, Site, Slot, StoreConfig, StoreError,
    StoreEvent,
};
use tokio::sync::watch;
use tokio::time::Instant;

/// Size in bytes of the CIFAR-10 model of Dautov and Husom (2024).
const CHECKPOINT_BYTES: usize = 248_024;
const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 300, to_ms: 600 };

/// Records the events of one store with their times.
#[derive(Clone)]
struct EventLog(watch::Sender<Vec<(Instant, StoreEvent)>>);

impl Observer for EventLog {
    fn observe(&self, event: StoreEvent) {
        self.0.send_modify(|events| events.push((Instant::now(), event)));
    }
}

impl EventLog {
    fn new() -> Self {
        Self(watch::Sender::new(Vec::new()))
    }

    fn first(&self, wanted: impl Fn(&StoreEvent) -> bool, after: Instant) -> Option<Instant> {
        self.0.borrow().iter().find(|(at, event)| *at >= after && wanted(event)).map(|(at, _)| *at)
    }

    fn count(&self, wanted: impl Fn(&StoreEvent) -> bool) -> usize {
        self.0.borrow().iter().filter(|(_, event)| wanted(event)).count()
    }
}

struct Member {
    store: Arc<Store>,
    transport: Arc<dyn Transport>,
    events: EventLog,
}

struct Cluster {
    network: ChannelNetwork,
    members: BTreeMap<NodeId, Member>,
}

impl Cluster {
    async fn start(nodes: u64, payload: Payload, seed: u64) -> Self {
        let ids: BTreeSet<NodeId> = (1..=nodes).map(NodeId).collect();
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(seed, link, ids.iter().copied());
        let mut members = BTreeMap::new();
        for node in &ids {
            let settings = Settings::new(Raft)
                .with_payload(payload)
                .with_election_timeout(ELECTION_TIMEOUT)
                .with_heartbeat_ms(60);
            let config =
                StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, ids.clone()) };
            let transport = network.join(*node);
            let events = EventLog::new();
            let store =
                Store::open(config, Site::new(transport.clone(), Arc::new(events.clone()))).await.unwrap();
            members.insert(*node, Member { store, transport, events });
        }
        Self { network, members }
    }

    async fn epoch(&self) -> Epoch {
        self.members.values().next().unwrap().store.await_aggregator().await.unwrap()
    }

    /// Waits until all live nodes know an epoch after `before`.
    async fn next_epoch(&self, before: Epoch) -> Epoch {
        let mut newest = before;
        for member in self.members.values() {
            let mut aggregator = member.store.aggregator();
            newest = aggregator.wait_for(|now| *now > Some(before)).await.unwrap().unwrap();
        }
        newest
    }

    async fn crash(&mut self, node: NodeId) {
        self.network.crash(node);
        self.members.remove(&node).unwrap().store.close().await;
    }

    fn leader(&self, epoch: Epoch) -> &Member {
        &self.members[&epoch.node]
    }

    async fn put(&self, epoch: Epoch, round: u64, bytes: Bytes) {
        let checkpoint = Checkpoint::new(id(epoch, round), bytes, Metadata::new());
        self.leader(epoch).store.put(checkpoint).await.unwrap();
    }
}

fn id(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

#[tokio::test(start_paused = true)]
async fn memory_stays_bounded_over_a_thousand_rounds() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = Cluster::start(3, payload, 1).await;
        let epoch = cluster.epoch().await;
        for round in 1..=1000 {
            cluster.put(epoch, round, parameters(round, CHECKPOINT_BYTES)).await;
        }
        for (node, member) in &cluster.members {
            // A node may hold only its retained checkpoints, plus checkpoint bytes that it received for
            // writes that are not yet acknowledged.
            let held = member.store.blobs().total_bytes();
            assert!(
                held <= 2 * (DEFAULT_RETAINED * CHECKPOINT_BYTES) as u64,
                "node {node} holds {held} bytes"
            );
            let LogSize { entries, inline_bytes: logged } =
                member.store.protocol::<RaftProtocol>().unwrap().log_size();
            assert!(
                entries <= 600 && logged <= 16_000_000,
                "node {node}: {entries} entries of {logged} bytes"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_catching_up_skips_checkpoints_that_its_peers_have_discarded() {
    let cluster = Cluster::start(5, Payload::Digest, 2).await;
    let epoch = cluster.epoch().await;
    cluster.put(epoch, 1, parameters(1, 1000)).await;
    let away = *cluster.members.keys().rev().find(|node| **node != epoch.node).unwrap();
    let store = &cluster.members[&away].store;
    cluster.network.isolate(away);
    // More entries than fit into one AppendEntries request, so that the node applies them in several steps.
    for round in 2..=400 {
        cluster.put(epoch, round, parameters(round, 1000)).await;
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
        let cluster = Cluster::start(5, payload, 2).await;
        let epoch = cluster.epoch().await;
        cluster.put(epoch, 1, parameters(1, CHECKPOINT_BYTES)).await;
        let away = *cluster.members.keys().rev().find(|node| **node != epoch.node).unwrap();
        cluster.network.isolate(away);
        for round in 2..=700 {
            let bytes = if payload == Payload::Inline { CHECKPOINT_BYTES } else { 1000 };
            cluster.put(epoch, round, parameters(round, bytes)).await;
            // Pause between writes for as long as a short training round takes.
            tokio::time::sleep(Duration::from_millis(200)).await;
            if payload == Payload::Inline && round == 150 {
                break;
            }
        }
        let LogSize { entries, inline_bytes: logged } =
            cluster.leader(epoch).store.protocol::<RaftProtocol>().unwrap().log_size();
        assert!(
            entries <= 600 && logged <= 16_000_000,
            "an unreachable node keeps {entries} entries of {logged} bytes in the log"
        );
        cluster.network.repair();
        let newest = cluster.leader(epoch).store.latest().await.unwrap().unwrap();
        let behind = &cluster.members[&away];
        let caught_up = async {
            while behind.store.held().map(|held| held.digest) != Some(newest.digest()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), caught_up).await.expect("catches up");
        let snapshots = behind.events.count(|event| matches!(event, StoreEvent::SnapshotInstalled { .. }));
        assert!(snapshots >= 1, "{payload}");
        assert_eq!(*behind.store.aggregator().borrow(), Some(epoch), "its return causes no election");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_suspected_within_the_election_timeout() {
    let mut suspicions = Vec::new();
    for seed in 0..40 {
        let mut cluster = Cluster::start(5, Payload::Inline, seed).await;
        let epoch = cluster.epoch().await;
        cluster.put(epoch, 1, parameters(1, 1000)).await;
        tokio::time::sleep(Duration::from_millis(1000 + seed * 7)).await;
        let killed = Instant::now();
        cluster.crash(epoch.node).await;
        cluster.next_epoch(epoch).await;
        for member in cluster.members.values() {
            let early = |event: &StoreEvent| matches!(event, StoreEvent::Suspected { epoch: Some(old), .. } if *old == epoch);
            suspicions.extend(member.events.first(early, killed).map(|at| at - killed));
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
    let cluster = Cluster::start(5, Payload::Inline, 3).await;
    let epoch = cluster.epoch().await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    for member in cluster.members.values() {
        assert_eq!(member.events.count(|event| matches!(event, StoreEvent::Suspected { .. })), 0);
        assert_eq!(*member.store.aggregator().borrow(), Some(epoch));
    }
}

/// Message tags of the wire format. They are repeated here because the test plays a malicious peer, which
/// builds its own frames.
const VOTE: u8 = 2;
const FORWARD_PUT: u8 = 6;
const BLOB_OFFER: u8 = 16;

#[tokio::test(start_paused = true)]
async fn bytes_that_do_not_match_their_digest_are_refused_and_reported() {
    let cluster = Cluster::start(3, Payload::Digest, 4).await;
    let epoch = cluster.epoch().await;
    let byzantine = cluster.members.values().find(|member| member.transport.local() != epoch.node).unwrap();
    let promised = Digest::of(b"promised");
    let head = postcard::to_stdvec(&(promised, None::<()>, None::<()>)).unwrap();
    let push = Frame::new(BLOB_OFFER, head).with_segment(Bytes::from_static(b"served"));
    let refusal = byzantine.transport.request(epoch.node, Class::Blob, push).await;
    assert!(matches!(refusal, Err(TransportError::Refused { .. })), "{refusal:?}");

    // Forward a write to the leader with bytes that do not match its digest. The head holds the checkpoint's
    // ID, digest, size and metadata.
    let slot = Slot::Worker { node: byzantine.transport.local(), part: 0 };
    let named = CheckpointId { slot, ..id(epoch, 1) };
    let head = postcard::to_stdvec(&(named, promised, 6_u64, Metadata::new())).unwrap();
    let forward = async |put: Frame| {
        let answer = byzantine.transport.request(epoch.node, Class::Blob, put).await.unwrap();
        postcard::from_bytes::<Result<replication::Receipt, replication::StoreError>>(&answer.head).unwrap()
    };
    let put = Frame::new(FORWARD_PUT, head);
    let outcome = forward(put.clone().with_segment(Bytes::from_static(b"served"))).await;
    assert!(
        matches!(outcome, Err(replication::StoreError::Corrupt { expected, .. }) if expected == promised)
    );
    // If a write carries no bytes, the leader pulls them from the sender, which has none.
    assert!(matches!(forward(put).await, Err(replication::StoreError::Unavailable { .. })));

    let leader = cluster.leader(epoch);
    let from = byzantine.transport.local();
    let reported = |event: &StoreEvent| *event == StoreEvent::CorruptBlob { from, digest: promised };
    assert_eq!(leader.events.count(reported), 2);
    assert_eq!(leader.store.get(named).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn forged_votes_are_refused_and_garbage_is_harmless() {
    let cluster = Cluster::start(3, Payload::Inline, 5).await;
    let epoch = cluster.epoch().await;
    let others: Vec<NodeId> = cluster.members.keys().copied().filter(|node| *node != epoch.node).collect();
    let [byzantine, victim] = others[..] else { panic!("three nodes") };
    let transport = &cluster.members[&byzantine].transport;
    // Forge a vote request for term 99 in the name of the other follower. The encoded fields are the vote
    // (term, candidate, committed flag), the last log ID (none) and the leader that transfers (none).
    let head = postcard::to_stdvec(&((99_u64, Some(victim.0), false), None::<u8>, None::<u8>)).unwrap();
    let refusal = transport.request(epoch.node, Class::Election, Frame::new(VOTE, head)).await;
    assert!(
        matches!(&refusal, Err(TransportError::Refused { reason, .. }) if reason.contains("sent a message that claims to be from node")),
        "{refusal:?}"
    );
    let reported =
        |event: &StoreEvent| matches!(event, StoreEvent::Refused { from, .. } if *from == byzantine);
    assert_eq!(cluster.leader(epoch).events.count(reported), 1);
    for tag in 0..=255 {
        for head in [&b""[..], b"\xff\xff\xff\xff\xff\xff\xff", &[0x80; 40], &[1; 40]] {
            let garbage = Frame::new(tag, head.to_vec()).with_segment(Bytes::from_static(&[7; 99]));
            let answer = transport.request(epoch.node, Class::Digest, garbage).await;
            assert!(!matches!(answer, Err(TransportError::Interrupted { .. })), "message {tag}: {answer:?}");
        }
    }
    assert_eq!(*cluster.leader(epoch).store.aggregator().borrow(), Some(epoch));
    cluster.put(epoch, 1, parameters(1, 1000)).await;
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_takes_one_term_and_only_the_leader_can_start_it() {
    const TRANSFER: u8 = 5;
    let cluster = Cluster::start(5, Payload::Inline, 6).await;
    let mut epoch = cluster.epoch().await;
    cluster.put(epoch, 1, parameters(1, 1000)).await;
    for _ in 0..20 {
        let next = cluster.leader(epoch).store.step_down(None).await.unwrap();
        assert_eq!(next.counter, epoch.counter + 1, "{epoch} -> {next}");
        assert_eq!(cluster.next_epoch(epoch).await, next);
        epoch = next;
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(cluster.members.values().map(|member| suspicions(&member.events)).sum::<usize>(), 0);
    let refused = cluster.leader(epoch).store.step_down(Some(epoch.node)).await;
    assert!(refused.is_err(), "{refused:?}");

    let others: Vec<NodeId> = cluster.members.keys().copied().filter(|node| *node != epoch.node).collect();
    let head = ((epoch.counter, Some(epoch.node.0), true), others[0].0, None::<u8>);
    let order = Frame::new(TRANSFER, postcard::to_stdvec(&head).unwrap());
    let refusal = cluster.members[&others[1]].transport.request(others[0], Class::Election, order).await;
    assert!(
        matches!(&refusal, Err(TransportError::Refused { reason, .. }) if reason.contains("claims to be from node")),
        "{refusal:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn two_leadership_transfers_at_once_do_not_split_the_vote() {
    let cluster = Cluster::start(4, Payload::Digest, 6).await;
    let epoch = cluster.epoch().await;
    cluster.put(epoch, 1, parameters(1, 1000)).await;
    let others: Vec<NodeId> = cluster.members.keys().copied().filter(|node| *node != epoch.node).collect();
    // A successor now needs the votes of all three remaining nodes.
    cluster.network.isolate(others[2]);

    let store = &cluster.leader(epoch).store;
    let (first, second) = tokio::join!(store.step_down(Some(others[0])), store.step_down(Some(others[1])));

    let next = Epoch { counter: epoch.counter + 1, node: others[0] };
    assert_eq!(first, Ok(next));
    assert_eq!(second, Err(StoreError::NotAggregator { current: Some(next) }));
}

fn suspicions(events: &EventLog) -> usize {
    events.count(|event| matches!(event, StoreEvent::Suspected { .. }))
}

#[tokio::test(start_paused = true)]
async fn the_same_bytes_are_sent_once() {
    let cluster = Cluster::start(5, Payload::Digest, 7).await;
    let epoch = cluster.epoch().await;
    let sent = || {
        let traffic = cluster.leader(epoch).transport.traffic();
        traffic.frames.iter().find(|(class, _)| *class == Class::Blob).unwrap().1.sent_bytes
    };
    let bytes = parameters(1, CHECKPOINT_BYTES);
    cluster.put(epoch, 1, bytes.clone()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let once = sent();
    assert!(once >= 4 * CHECKPOINT_BYTES as u64 && once < 4 * CHECKPOINT_BYTES as u64 + 2000, "{once}");
    for round in 2..=20 {
        cluster.put(epoch, round, bytes.clone()).await;
    }
    assert_eq!(sent(), once);
    for member in cluster.members.values() {
        assert!(member.store.latest().await.unwrap().is_some_and(|latest| *latest.parameters() == bytes));
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_of_large_metadata_reaches_a_node_that_was_away() {
    let cluster = Cluster::start(3, Payload::Digest, 8).await;
    let epoch = cluster.epoch().await;
    let away = *cluster.members.keys().rev().find(|node| **node != epoch.node).unwrap();
    cluster.network.isolate(away);
    let mut last = None;
    for round in 1..=40 {
        let metadata = Metadata::from([("note".to_owned(), "x".repeat(60_000))]);
        let checkpoint = Checkpoint::new(id(epoch, round), parameters(round, 1000), metadata);
        last = Some(cluster.leader(epoch).store.put(checkpoint).await.unwrap().digest);
    }
    cluster.network.repair();
    let behind = &cluster.members[&away].store;
    let caught_up = async {
        while behind.held().map(|held| held.digest) != last {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), caught_up).await.expect("catches up");
}

#[tokio::test(start_paused = true)]
async fn a_link_slower_than_the_heartbeat_still_takes_writes() {
    let cluster = Cluster::start(3, Payload::Inline, 9).await;
    let epoch = cluster.epoch().await;
    cluster.put(epoch, 1, parameters(1, 1000)).await;
    cluster.network.set_link(LinkSpec { delay: Duration::from_millis(50), ..LinkSpec::default() });
    tokio::time::sleep(Duration::from_secs(5)).await;
    let checkpoint = Checkpoint::new(id(epoch, 2), parameters(2, 1000), Metadata::new());
    cluster.leader(epoch).store.put(checkpoint).await.unwrap();
    assert_eq!(*cluster.leader(epoch).store.aggregator().borrow(), Some(epoch), "the leader is healthy");
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_does_not_make_the_log_grow() {
    let cluster = Cluster::start(3, Payload::Inline, 9).await;
    let epoch = cluster.epoch().await;
    let slow = *cluster.members.keys().find(|node| **node != epoch.node).unwrap();
    cluster.network.set_bandwidth(slow, 31_250);
    for round in 1..=100 {
        cluster.put(epoch, round, parameters(round, 1 << 20)).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let bytes = cluster.leader(epoch).store.protocol::<RaftProtocol>().unwrap().log_size().inline_bytes;
        assert!(bytes < 40 << 20, "{bytes} bytes after round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_reaches_only_one_follower_is_replaced_by_it() {
    for seed in 1..=10 {
        let cluster = Cluster::start(5, Payload::Inline, seed).await;
        let old = cluster.epoch().await;
        let hub = *cluster.members.keys().find(|node| **node != old.node).unwrap();
        let spokes: Vec<NodeId> = cluster.members.keys().copied().filter(|node| *node != hub).collect();
        for (index, one) in spokes.iter().enumerate() {
            spokes[..index].iter().for_each(|other| cluster.network.cut(*one, *other));
        }
        let mut aggregator = cluster.members[&hub].store.aggregator();
        let elected = aggregator.wait_for(|now| now.is_some_and(|epoch| epoch.node == hub));
        let elected = tokio::time::timeout(Duration::from_secs(10), elected).await.is_ok();
        assert!(elected, "seed {seed}");
    }
}

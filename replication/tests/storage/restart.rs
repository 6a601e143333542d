//! Tests restarts of single nodes and of the whole cluster, on the simulated network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protocols::Raft;
use replication::Store;
use replication::Survivor;
use replication::blobs::storage::SimulatedDisk;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::net::transport::{Class, Frame, Transport, TransportError};
use replication::node::recover::recover_storage;
use replication::testkit::conformance::parameters;
use replication::{
    Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt, ConfigError, Digest, ElectionTimeout,
    Epoch, Metadata, NodeId, Payload, Phase, Receipt, Settings, Silent, Site, Slot, Storage, StorageError,
    StoreConfig, StoreError,
};

const RETAINED: usize = 4;
const CHECKPOINT_BYTES: usize = 30_000;

pub(crate) fn bytes(round: u64) -> Bytes {
    parameters(round, CHECKPOINT_BYTES)
}

pub(crate) fn id(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

/// One node with its disk.
pub(crate) struct Member {
    pub(crate) store: Arc<Store>,
    disk: SimulatedDisk,
}

fn config(nodes: &BTreeSet<NodeId>, payload: Payload) -> StoreConfig {
    let settings = Settings::new(Raft)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig {
        min_put_timeout_ms: 3000,
        retained: RETAINED,
        seed: 1,
        ..StoreConfig::new(settings, nodes.clone())
    }
}

impl Member {
    async fn start(
        network: &ChannelNetwork,
        node: NodeId,
        config: StoreConfig,
        disk: SimulatedDisk,
    ) -> Result<Self, ConfigError> {
        let storage = Storage::eager_on(disk.clone())?;
        let site = Site { storage: Some(storage), ..Site::new(network.join(node), Arc::new(Silent)) };
        Ok(Self { store: Store::open(config, site).await?, disk })
    }

    /// Starts node 1 on `disk` as the only member of its cluster.
    pub(crate) async fn start_alone(payload: Payload, disk: SimulatedDisk) -> Result<Self, ConfigError> {
        let alone = BTreeSet::from([NodeId(1)]);
        let network = ChannelNetwork::new(1, LinkSpec::default(), alone.iter().copied());
        Self::start(&network, NodeId(1), config(&alone, payload), disk).await
    }
}

/// Writes `round` on the aggregator.
pub(crate) async fn put(member: &Member, epoch: Epoch, round: u64) -> Result<Receipt, StoreError> {
    member.store.put(Checkpoint::new(id(epoch, round), bytes(round), Metadata::new())).await
}

struct Cluster {
    network: ChannelNetwork,
    config: StoreConfig,
    members: BTreeMap<NodeId, Member>,
}

impl Cluster {
    async fn start(payload: Payload, seed: u64, disks: BTreeMap<NodeId, SimulatedDisk>) -> Self {
        let nodes: BTreeSet<NodeId> = disks.keys().copied().collect();
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(seed, link, nodes.iter().copied());
        let config = StoreConfig { seed, ..config(&nodes, payload) };
        let mut cluster = Self { network, config, members: BTreeMap::new() };
        for (node, disk) in disks {
            cluster.restart(node, disk).await;
        }
        cluster
    }

    async fn restart(&mut self, node: NodeId, disk: SimulatedDisk) {
        let member = Member::start(&self.network, node, self.config.clone(), disk).await.unwrap();
        self.members.insert(node, member);
    }

    /// Cuts the power of a node; returns the content of its disk.
    async fn cut_power(&mut self, node: NodeId, seed: u64) -> SimulatedDisk {
        let member = self.members.remove(&node).unwrap();
        member.disk.cut_power();
        self.network.crash(node);
        member.store.close().await;
        member.disk.after_power_loss(seed)
    }

    /// Waits until all running nodes agree on an epoch after `before`.
    async fn epoch(&self, before: Option<Epoch>) -> Epoch {
        let agreed = async {
            loop {
                let seen: BTreeSet<Option<Epoch>> =
                    self.members.values().map(|member| *member.store.aggregator().borrow()).collect();
                if let [Some(epoch)] = seen.into_iter().collect::<Vec<_>>()[..]
                    && Some(epoch) > before
                    && self.members.contains_key(&epoch.node)
                {
                    return epoch;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), agreed).await.expect("an aggregator")
    }

    async fn put(&self, epoch: Epoch, round: u64) {
        put(&self.members[&epoch.node], epoch, round).await.unwrap();
    }
}

fn disks(nodes: u64) -> BTreeMap<NodeId, SimulatedDisk> {
    (1..=nodes).map(|node| (NodeId(node), SimulatedDisk::default())).collect()
}

#[tokio::test(start_paused = true)]
async fn everything_acknowledged_survives_a_power_loss_of_all_nodes() {
    for payload in [Payload::Inline, Payload::Digest] {
        for seed in 0..8 {
            let mut disks = disks(3);
            let mut before = None;
            let mut written: Vec<CheckpointId> = Vec::new();
            for life in 1..=4 {
                let mut cluster = Cluster::start(payload, seed * 10 + life, disks).await;
                assert!(
                    cluster.members.values().all(|member| member.store.guarantees().survives_full_restart)
                );
                let epoch = cluster.epoch(before).await;
                let leader = &cluster.members[&epoch.node].store;
                let latest = leader.latest().await.unwrap();
                assert_eq!(latest.as_ref().map(Checkpoint::id), written.last().copied(), "{payload}, {seed}");
                for known in written.iter().rev().take(RETAINED) {
                    let read = leader.get(*known).await.unwrap().expect("acknowledged");
                    assert_eq!(*read.parameters(), bytes(known.round));
                }
                for round in life * 10..life * 10 + 3 + seed {
                    cluster.put(epoch, round).await;
                    written.push(id(epoch, round));
                }
                before = Some(epoch);
                disks = BTreeMap::new();
                for node in (1..=3).map(NodeId) {
                    disks.insert(node, cluster.cut_power(node, seed + node.0).await);
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_votes_and_catches_up() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = Cluster::start(payload, 2, disks(3)).await;
        let mut epoch = cluster.epoch(None).await;
        let mut round = 0;
        for _ in 0..6 {
            // Each iteration cuts the aggregator's power and later restarts it. The election in the next
            // iteration then needs the vote of the restarted node.
            round += 1;
            cluster.put(epoch, round).await;
            let old = epoch.node;
            let disk = cluster.cut_power(old, round).await;
            epoch = cluster.epoch(Some(epoch)).await;
            round += 1;
            cluster.put(epoch, round).await;
            cluster.restart(old, disk).await;
            assert_eq!(cluster.epoch(None).await, epoch, "the restart causes no election");
            let back = &cluster.members[&old].store;
            let caught_up = async {
                while back.held().map(|held| held.id.round) != Some(round) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), caught_up).await.expect("catches up");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_does_not_lead_in_its_old_epoch() {
    let mut cluster = Cluster::start(Payload::Digest, 3, disks(3)).await;
    let epoch = cluster.epoch(None).await;
    cluster.put(epoch, 1).await;
    let follower = cluster.members.keys().copied().find(|node| *node != epoch.node).unwrap();
    let disk = cluster.cut_power(follower, 1).await;
    cluster.network.isolate(follower);
    cluster.restart(follower, disk).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(*cluster.members[&follower].store.aggregator().borrow(), None);
    cluster.network.repair();
    assert_eq!(cluster.epoch(None).await, epoch);
}

#[tokio::test(start_paused = true)]
async fn disk_and_memory_stay_bounded_over_many_rounds_and_restarts() {
    const ROUNDS: u64 = 400;
    for payload in [Payload::Inline, Payload::Digest] {
        let mut disk = SimulatedDisk::default();
        let mut largest = 0;
        for life in 0..3 {
            let member = Member::start_alone(payload, disk.clone()).await.unwrap();
            let epoch = member.store.await_aggregator().await.unwrap();
            for round in 1..=ROUNDS {
                put(&member, epoch, life * ROUNDS + round).await.unwrap();
            }
            // With inline payloads, the Raft log also holds checkpoint bytes. It is compacted only when they
            // exceed 8 MiB, so raise the limit accordingly.
            let logged = if payload == Payload::Inline { 9 * 1024 * 1024 } else { 0 };
            let held = member.store.blobs().total_bytes();
            assert!(
                held <= (logged + 2 * RETAINED * CHECKPOINT_BYTES) as u64,
                "{payload}: {held} bytes in memory"
            );
            member.store.close().await;
            largest = largest.max(disk.database_file().len());
            let rows = Storage::inline_on(SimulatedDisk::with_database_file(disk.database_file()))
                .unwrap()
                .load("blobs")
                .unwrap();
            let kept: usize = rows.iter().map(|(_, bytes)| bytes.len()).sum();

            assert!(kept <= logged + (RETAINED + 1) * CHECKPOINT_BYTES, "{payload}: {kept} bytes of blobs");
            disk = disk.after_power_loss(0);
        }
        let written = 3 * ROUNDS as usize * CHECKPOINT_BYTES;
        assert!(largest < 32 * 1024 * 1024 && largest < written, "{payload}: a file of {largest} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_of_another_node_or_cluster_is_refused() {
    let disk = SimulatedDisk::default();
    Member::start_alone(Payload::Digest, disk.clone()).await.unwrap().store.close().await;
    let two: BTreeSet<NodeId> = [NodeId(1), NodeId(2)].into();
    for (node, nodes) in [(NodeId(1), two.clone()), (NodeId(2), two)] {
        let network = ChannelNetwork::new(1, LinkSpec::default(), nodes.iter().copied());
        let started = Member::start(&network, node, config(&nodes, Payload::Digest), disk.clone()).await;
        let error = started.err().expect("refused");
        assert!(
            matches!(&error, ConfigError::Storage(StorageError::OtherOwner { found: NodeId(1), .. })),
            "{error}"
        );
        assert!(error.to_string().contains("move this store away"), "{error}");
    }
}

/// Message tags of the wire format. They are repeated here because the test builds its own frames.
const VOTE: u8 = 2;
const BLOB_OFFER: u8 = 16;

/// Requests the vote of `node` for `from` in term 5; returns whether it was granted.
async fn asks_for_a_vote(from: &Arc<dyn Transport>, node: NodeId) -> bool {
    type Vote = (u64, Option<u64>, bool);
    let vote: Vote = (5, Some(from.local().0), false);
    let head = postcard::to_stdvec(&(vote, None::<u8>, false)).unwrap();
    // Retry, because requests fail until the connection to the node's previous process has closed.
    let answer = loop {
        match from.request(node, Class::Election, Frame::new(VOTE, head.clone())).await {
            Ok(answer) => break answer,
            Err(TransportError::Refused { reason, .. }) => panic!("{reason}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    let (_, granted, _): (Vote, bool, Option<u8>) = postcard::from_bytes(&answer.head).unwrap();
    granted
}

#[tokio::test(start_paused = true)]
async fn a_vote_and_pushed_bytes_are_on_disk_before_they_are_answered() {
    let nodes: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
    let voter = NodeId(3);
    // Unlike that of a `Member`, this storage commits nothing before it is flushed.
    let start = async |network: &ChannelNetwork, disk: &SimulatedDisk| {
        let site =
            Site { storage: Some(disk.open().unwrap()), ..Site::new(network.join(voter), Arc::new(Silent)) };
        Store::open(config(&nodes, Payload::Digest), site).await.unwrap()
    };

    for seed in 0..4 {
        let network = ChannelNetwork::new(seed, LinkSpec::default(), nodes.iter().copied());
        let candidates = [network.join(NodeId(1)), network.join(NodeId(2))];
        let disk = SimulatedDisk::default();
        let store = start(&network, &disk).await;
        assert!(asks_for_a_vote(&candidates[0], voter).await);
        disk.cut_power();
        store.close().await;
        let disk = disk.after_power_loss(seed);
        let store = start(&network, &disk).await;
        assert!(!asks_for_a_vote(&candidates[1], voter).await, "it voted already");

        let head = postcard::to_stdvec(&(Digest::of(&bytes(1)), None::<()>, None::<()>)).unwrap();
        let push = Frame::new(BLOB_OFFER, head).with_segment(bytes(1));
        candidates[1].request(voter, Class::Blob, push).await.unwrap();
        disk.cut_power();
        store.close().await;
        let found = Storage::inline_on(disk.after_power_loss(seed)).unwrap().load("blobs").unwrap();
        assert_eq!(found.iter().map(|(_, found)| found).collect::<Vec<_>>(), [&bytes(1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_group_resumes_from_one_survivor_when_the_majority_is_gone() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = Cluster::start(payload, 5, disks(3)).await;
        let epoch = cluster.epoch(None).await;
        // Write more rounds than the store retains as checkpoints, and more than the Raft log keeps as
        // entries.
        for round in 1..=12 {
            cluster.put(epoch, round).await;
        }
        let mut left = BTreeMap::new();
        for node in [1, 2, 3].map(NodeId) {
            left.insert(node, cluster.cut_power(node, 1).await);
        }
        let disk = left.remove(&epoch.node).unwrap();
        let storage = Storage::inline_on(disk.after_power_loss(1)).unwrap();
        let survivor = Survivor::read(&storage).await.unwrap().unwrap();
        assert_eq!(survivor.newest().unwrap().id, id(epoch, 12));
        let log = survivor.log().unwrap();
        assert_eq!((log.term, log.configurations[0].len()), (epoch.counter, 3));
        assert!(survivor.lacking().is_empty());

        let storage = Storage::inline_on(disk.clone()).unwrap();
        recover_storage(&storage, epoch.node).await.unwrap();
        storage.close().await;

        cluster.restart(epoch.node, disk).await;
        let later = cluster.epoch(Some(epoch)).await;
        let latest = cluster.members[&later.node].store.latest().await.unwrap().unwrap();
        assert_eq!((latest.id(), latest.parameters()), (id(epoch, 12), &bytes(12)));
        cluster.put(later, 13).await;
    }
}

#[tokio::test]
async fn an_empty_storage_has_nothing_to_recover() {
    let storage = Storage::inline_on(SimulatedDisk::default()).unwrap();
    assert!(Survivor::read(&storage).await.unwrap().is_none());
}

//! Tests of `raft-subset`: the choice of voters, storage and reads on the other nodes, and the replacement of
//! unreachable voters. They run on the seeded network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use protocols::RaftSubset;
use protocols::raft::{LogSize, RaftProtocol};
use replication::Store;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::net::transport::{Class, Frame, Transport, TransportError};
use replication::testkit::conformance::parameters;
use replication::{
    Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt as _, ConfigError, Digest, ElectionTimeout,
    Epoch, Metadata, NodeId, Observer, Payload, Phase, Settings, Site, Slot, StoreConfig, StoreEvent,
};
use tokio::sync::watch;

/// Size in bytes of the CIFAR-10 model of Dautov and Husom (2024).
const CHECKPOINT_BYTES: usize = 248_024;
const GRACE: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone)]
struct EventLog(watch::Sender<Vec<StoreEvent>>);

impl Observer for EventLog {
    fn observe(&self, event: StoreEvent) {
        self.0.send_modify(|events| events.push(event));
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

fn config(nodes: u64, voters: u32, payload: Payload, seed: u64) -> StoreConfig {
    let settings = Settings::new(RaftSubset { voters })
        .with_voter_grace(GRACE)
        .with_payload(payload)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

fn id(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

fn set<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
    nodes.map(NodeId).into()
}

impl Cluster {
    /// Starts a cluster with three voters. Nodes with higher IDs are ranked as more suitable, so in a cluster
    /// of seven the voters are 5, 6 and 7.
    async fn start(nodes: u64, payload: Payload, seed: u64) -> Self {
        let config = config(nodes, 3, payload, seed);
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(seed, link, config.nodes.iter().copied());
        let mut members = BTreeMap::new();
        for node in &config.nodes {
            let transport = network.join(*node);
            let events = EventLog(watch::Sender::new(Vec::new()));
            let mut site = Site::new(transport.clone(), Arc::new(events.clone()));
            site.resources.cpu_mb_per_s = 1000 * node.0;
            let store = Store::open(config.clone(), site).await.unwrap();
            members.insert(*node, Member { store, transport, events });
        }
        Self { network, members }
    }

    fn store(&self, node: u64) -> &Arc<Store> {
        &self.members[&NodeId(node)].store
    }

    /// Waits until all live nodes agree on an epoch after `before`.
    async fn epoch(&self, before: Option<Epoch>) -> Epoch {
        let mut seen = Vec::new();
        let agreement = async {
            loop {
                seen = self.members.values().map(|member| *member.store.aggregator().borrow()).collect();
                if let Some(Some(epoch)) = seen.first()
                    && Some(*epoch) > before
                    && seen.iter().all(|other| *other == Some(*epoch))
                {
                    return *epoch;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let agreed = tokio::time::timeout(TIMEOUT, agreement).await;
        agreed.unwrap_or_else(|_| panic!("no agreement after {before:?}: {seen:?}"))
    }

    async fn put(&self, epoch: Epoch, round: u64) -> Digest {
        let checkpoint =
            Checkpoint::new(id(epoch, round), parameters(round, CHECKPOINT_BYTES), Metadata::new());
        self.store(epoch.node.0).put(checkpoint).await.unwrap().digest
    }

    async fn crash(&mut self, node: NodeId) {
        self.network.crash(node);
        self.members.remove(&node).unwrap().store.close().await;
    }

    /// All reported replacements of voters: the removed one, the added one, and the resulting voters.
    fn changes(&self) -> Vec<(Option<NodeId>, Option<NodeId>, Vec<NodeId>)> {
        let mut changes = Vec::new();
        for member in self.members.values() {
            for event in member.events.0.borrow().iter() {
                if let StoreEvent::VotersChanged { lost: Some(lost), joined, voters } = event {
                    changes.push((Some(*lost), *joined, voters.clone()));
                }
            }
        }
        changes
    }

    async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let met = async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, met).await.unwrap_or_else(|_| panic!("{what}: {:?}", self.changes()));
    }

    /// Nodes whose newest checkpoint has this digest.
    fn replicas(&self, digest: Digest) -> BTreeSet<NodeId> {
        let holds = |store: &Store| store.held().is_some_and(|held| held.digest == digest);
        self.members.iter().filter(|(_, member)| holds(&member.store)).map(|(node, _)| *node).collect()
    }

    /// Returns the bytes that all nodes have sent on the replication plane, including message headers.
    fn sent_bytes(&self) -> u64 {
        let traffics = self.members.values().map(|member| member.transport.traffic());
        traffics.flat_map(|traffic| traffic.frames).map(|(_, count)| count.sent_bytes).sum()
    }

    fn suspicions(&self) -> usize {
        let suspected = |event: &&StoreEvent| matches!(event, StoreEvent::Suspected { .. });
        self.members.values().map(|member| member.events.0.borrow().iter().filter(suspected).count()).sum()
    }
}

/// Returns one of the voters 5, 6 and 7 that is not the leader of `epoch`.
fn follower(epoch: Epoch) -> NodeId {
    (5..=7).map(NodeId).find(|node| *node != epoch.node).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_most_suitable_nodes_vote_and_the_others_only_read() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = Cluster::start(7, payload, 1).await;
        let epoch = cluster.epoch(None).await;
        assert!((5..=7).contains(&epoch.node.0), "{epoch}");
        let mut newest = Digest::of(b"none");
        for round in 1..=3 {
            newest = cluster.put(epoch, round).await;
        }
        cluster.until("voters hold", |cluster| cluster.replicas(newest) == set([5, 6, 7])).await;
        for node in 1..=7 {
            let latest = cluster.store(node).latest().await.unwrap().unwrap();
            assert_eq!((latest.id(), latest.digest()), (id(epoch, 3), newest), "node {node}");
            let first = cluster.store(node).get(id(epoch, 1)).await.unwrap().unwrap();
            assert_eq!(*first.parameters(), parameters(1, CHECKPOINT_BYTES), "node {node}");
            assert_eq!(cluster.store(node).get(id(epoch, 9)).await, Ok(None), "node {node}");
        }
        for node in 1..=4 {
            assert_eq!(cluster.store(node).held(), None, "node {node}");
            assert_eq!(
                (
                    cluster.store(node).blobs().total_bytes(),
                    cluster.store(node).protocol::<RaftProtocol>().unwrap().log_size()
                ),
                (0, LogSize::default())
            );
        }
        let guarantees = cluster.store(1).guarantees();
        assert_eq!((guarantees.tolerated_losses, guarantees.fails_over), (1, true));
        let name = format!("raft-subset (3 of 7 voters, {payload})");
        assert_eq!(cluster.store(1).to_string(), name);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_voter_is_replaced_and_acknowledged_checkpoints_survive() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = Cluster::start(7, payload, 2).await;
        let epoch = cluster.epoch(None).await;
        for round in 1..=5 {
            cluster.put(epoch, round).await;
        }
        let lost = follower(epoch);
        cluster.crash(lost).await;
        cluster.until("replaced", |cluster| !cluster.changes().is_empty()).await;
        let voters: BTreeSet<NodeId> = set([4, 5, 6, 7]).into_iter().filter(|node| *node != lost).collect();
        let change = (Some(lost), Some(NodeId(4)), voters.iter().copied().collect());
        assert_eq!(cluster.changes(), [change]);
        assert_eq!(*cluster.store(1).aggregator().borrow(), Some(epoch), "the leader stays");

        let newest = cluster.put(epoch, 6).await;
        cluster.until("the new voter holds", |cluster| cluster.replicas(newest) == voters).await;
        cluster.crash(epoch.node).await;
        let next = cluster.epoch(Some(epoch)).await;
        assert!(voters.contains(&next.node), "{next}");
        for node in cluster.members.keys() {
            assert_eq!(cluster.store(node.0).latest().await.unwrap().unwrap().digest(), newest);
        }
        for round in 1..=6 {
            let found = cluster.store(4).get(id(epoch, round)).await.unwrap().unwrap();
            assert_eq!(*found.parameters(), parameters(round, CHECKPOINT_BYTES));
        }
        // Wait until another node has replaced the crashed leader as a voter. With three live voters again,
        // the group can then survive the crash of its new leader.
        cluster
            .until("the leader is replaced", |cluster| {
                cluster.changes().iter().any(|change| change.0 == Some(epoch.node))
            })
            .await;
        let third = cluster.put(next, 7).await;
        cluster.crash(next.node).await;
        let last = cluster.epoch(Some(next)).await;
        assert_eq!(cluster.store(last.node.0).latest().await.unwrap().unwrap().digest(), third);
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_returns_in_time_stays() {
    let cluster = Cluster::start(5, Payload::Inline, 3).await;
    let epoch = cluster.epoch(None).await;
    cluster.put(epoch, 1).await;
    let away = (3..=5).map(NodeId).find(|node| *node != epoch.node).unwrap();
    for round in 2..=4 {
        cluster.network.isolate(away);
        tokio::time::sleep(GRACE - Duration::from_millis(500)).await;
        cluster.network.repair();
        let newest = cluster.put(epoch, round).await;
        cluster.until("it holds the newest", |cluster| cluster.replicas(newest).contains(&away)).await;
    }
    tokio::time::sleep(2 * GRACE).await;
    assert_eq!(cluster.changes(), []);
    assert_eq!(cluster.epoch(None).await, epoch);
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_returns_too_late_causes_no_election_and_reads_like_the_others() {
    for (seed, payload) in [(4, Payload::Inline), (5, Payload::Digest)] {
        let cluster = Cluster::start(7, payload, seed).await;
        let epoch = cluster.epoch(None).await;
        cluster.put(epoch, 1).await;
        let lost = follower(epoch);
        cluster.network.isolate(lost);
        cluster.until("replaced", |cluster| !cluster.changes().is_empty()).await;
        let newest = cluster.put(epoch, 2).await;
        cluster.network.repair();
        let returned = cluster.store(lost.0);
        cluster.until("it learns that it no longer votes", |_| returned.held().is_none()).await;
        let suspicions = cluster.suspicions();
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(cluster.suspicions(), suspicions, "it starts no election");
        assert_eq!(cluster.epoch(None).await, epoch);
        let latest = returned.latest().await.unwrap().unwrap();
        assert_eq!((latest.id(), latest.digest()), (id(epoch, 2), newest));

        // The node that returned is the most suitable non-voter, so it becomes a voter again when another
        // voter is lost.
        let second = set([4, 5, 6, 7]).into_iter().find(|node| *node != lost && *node != epoch.node).unwrap();
        cluster.network.isolate(second);
        cluster.until("it votes again", |cluster| cluster.changes().len() == 2).await;
        let newest = cluster.put(epoch, 3).await;
        cluster.until("it holds again", |cluster| cluster.replicas(newest).contains(&lost)).await;
        let found = returned.get(id(epoch, 2)).await.unwrap().unwrap();
        assert_eq!(*found.parameters(), parameters(2, CHECKPOINT_BYTES));
    }
}

#[tokio::test(start_paused = true)]
async fn no_voter_is_replaced_without_a_spare_node() {
    let mut cluster = Cluster::start(3, Payload::Inline, 6).await;
    let epoch = cluster.epoch(None).await;
    let lost = cluster.members.keys().copied().find(|node| *node != epoch.node).unwrap();
    cluster.crash(lost).await;
    tokio::time::sleep(10 * GRACE).await;
    cluster.put(epoch, 1).await;
    assert_eq!(cluster.changes(), []);
}

#[tokio::test(start_paused = true)]
async fn a_put_moves_its_bytes_to_the_voters_only() {
    for payload in [Payload::Inline, Payload::Digest] {
        let cluster = Cluster::start(10, payload, 7).await;
        let epoch = cluster.epoch(None).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = cluster.sent_bytes();
        for round in 1..=10 {
            let newest = cluster.put(epoch, round).await;
            cluster.until("voters hold", |cluster| cluster.replicas(newest).len() == 3).await;
        }
        let per_put = (cluster.sent_bytes() - before) as f64 / 10.0;
        let least = 2.0 * CHECKPOINT_BYTES as f64;
        let most = 2.01 * CHECKPOINT_BYTES as f64;
        assert!((least..most).contains(&per_put), "{payload}: {per_put} bytes per put");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_sends_notices_and_only_the_lowest_node_bootstraps() {
    const BOOTSTRAP: u8 = 8;
    const NOTICE: u8 = 9;
    let cluster = Cluster::start(5, Payload::Inline, 8).await;
    let epoch = cluster.epoch(None).await;
    let byzantine = &cluster.members[&NodeId(2)].transport;
    let forged = Epoch { counter: epoch.counter + 1, node: epoch.node };
    let head = postcard::to_stdvec(&(forged, None::<(u64, u64)>, set([1, 2, 3]))).unwrap();
    let refusal = byzantine.request(NodeId(1), Class::Heartbeat, Frame::new(NOTICE, head)).await;
    assert!(
        matches!(&refusal, Err(TransportError::Refused { reason, .. }) if reason.contains("sent a message that claims to be from node")),
        "{refusal:?}"
    );
    for (from, at) in [(2, 1), (1, 2)] {
        let head = postcard::to_stdvec(&set([1, 2, 3])).unwrap();
        let bootstrap = Frame::new(BOOTSTRAP, head);
        let transport = &cluster.members[&NodeId(from)].transport;
        let refusal = transport.request(NodeId(at), Class::Election, bootstrap).await;
        assert!(matches!(refusal, Err(TransportError::Refused { .. })), "{refusal:?}");
    }
    assert_eq!(cluster.epoch(None).await, epoch);
}

#[tokio::test(start_paused = true)]
async fn the_group_starts_without_nodes_that_never_connect() {
    let config = config(5, 3, Payload::Inline, 9);
    let network = ChannelNetwork::new(9, LinkSpec::default(), config.nodes.iter().copied());
    let mut stores = Vec::new();
    for node in 1..=3 {
        let transport = network.join(NodeId(node));
        let site = Site::new(transport, Arc::new(replication::Silent));
        stores.push(Store::open(config.clone(), site).await.unwrap());
    }
    let mut aggregator = stores[0].aggregator();
    let epoch =
        tokio::time::timeout(TIMEOUT, aggregator.wait_for(Option::is_some)).await.unwrap().unwrap().unwrap();
    let checkpoint = Checkpoint::new(id(epoch, 1), parameters(1, 1000), Metadata::new());
    stores[epoch.node.0 as usize - 1].put(checkpoint).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_number_of_voters_is_validated() {
    let network = ChannelNetwork::new(1, LinkSpec::default(), (1..=5).map(NodeId));
    let open = |voters| {
        let site = Site::new(network.join(NodeId(1)), Arc::new(replication::Silent));
        Store::open(config(5, voters, Payload::Inline, 1), site)
    };
    for voters in [0, 6] {
        let refusal = open(voters).await;
        assert!(
            matches!(refusal, Err(ConfigError::Setting(ref invalid)) if invalid.option == "voters" && invalid.value == voters.to_string()),
            "{refusal:?}"
        );
    }
    assert!(open(5).await.is_ok());
}

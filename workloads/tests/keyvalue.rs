//! Tests the key-value store with real stores, servers and clients on the simulated network in virtual time.
//! The tests inject faults chosen by a seed, and then check the history of all operations for consistency.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod flood;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use protocols::gossip::Thousandths;
use protocols::{Gossip, Raft};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::config::{ElectionTimeout, Payload};
use replication::testkit::TestCluster;
use replication::testkit::conformance::simulate;
use replication::testkit::memory::MemoryCluster;
use replication::{AnyStore, NodeId, StoreConfig};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use transport::channel::{ChannelNetwork, LinkSpec};
use transport::intercept::{Intercepted, Interceptor};
use transport::{Class, Frame, Handler, Transport, TransportError};
use workloads::keyvalue::check::{Verdict, linearizable, staleness};
use workloads::keyvalue::client::Settings;
use workloads::keyvalue::history::{Ended, Kind, Log, Operation, Stage};
use workloads::keyvalue::load::{Clock, Load, Runner, runners};
use workloads::keyvalue::message::{Request, Response};
use workloads::keyvalue::{Client, ClientError, Delivery, Freshness, MAX_VALUE_BYTES, Server};

use self::flood::FloodServer;

const NODES: u64 = 5;
const CLIENTS: u64 = 4;
const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 400, to_ms: 800 };
const LINK: LinkSpec = LinkSpec {
    delay: Duration::from_millis(2),
    jitter: Duration::from_millis(1),
    loss: 0.0,
    duplication: 0.0,
    bandwidth_bytes_per_s: None,
};

fn nodes() -> Vec<NodeId> {
    (1..=NODES).map(NodeId).collect()
}

fn client_id(client: u64) -> NodeId {
    NodeId(1000 + client)
}

fn raft(seed: u64) -> StoreConfig {
    let settings = replication::Settings::new(Raft)
        .with_payload(Payload::Inline)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(100);
    StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, nodes()) }
}

fn gossip(seed: u64) -> StoreConfig {
    let settings = replication::Settings::new(Gossip { write_quorum: 3, suspicion: Thousandths(6000) })
        .with_heartbeat_ms(100);
    StoreConfig { min_put_timeout_ms: 3000, seed, ..StoreConfig::new(settings, nodes()) }
}

/// The key-value servers of a cluster. Clients reach them over the learning plane.
struct Service {
    cluster: TestCluster,
    servers: Vec<Server>,
    tasks: JoinSet<()>,
}

impl Service {
    async fn start(backend: StoreConfig) -> Self {
        let mut service = Self::new(TestCluster::new(backend).with_link(LINK).start().await);
        for node in nodes() {
            let node = service.cluster.node(node).clone();
            service.serve(node.store, &*node.planes.learning);
        }
        service
    }

    fn new(cluster: TestCluster) -> Self {
        Self { cluster, servers: Vec::new(), tasks: JoinSet::new() }
    }

    fn serve(&mut self, store: AnyStore, transport: &dyn Transport) {
        let server = Server::new(transport.local(), store, "the test".into());
        transport.serve(Arc::new(server.clone()));
        self.servers.push(server.clone());
        self.tasks.spawn(async move { server.run().await });
    }

    fn client(&self, number: u64, settings: Settings) -> Client {
        Client::new(self.cluster.learning.join(client_id(number)), nodes(), number as usize, settings)
    }

    /// Waits until every node has the same state.
    async fn converge(&self) {
        let same = async {
            loop {
                let copies: Vec<_> =
                    self.servers.iter().map(|server| server.copy().machine().clone()).collect();
                if copies.windows(2).all(|pair| pair[0] == pair[1]) {
                    return;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(60), same).await.expect("the replicas did not converge");
    }

    async fn close(mut self) {
        self.tasks.shutdown().await;
        self.cluster.crash_all().await;
    }
}

fn load(seed: u64, freshness: Freshness) -> Load {
    Load {
        clients: CLIENTS as u32,
        entries: 6,
        value_bytes: 32,
        read_ratio: 0.5,
        delete_ratio: 0.1,
        rate: Some(100.0),
        duration_ns: 20_000_000_000,
        operation_timeout_ns: 3_000_000_000,
        freshness,
        seed,
    }
}

/// Pauses or partitions a random node four times, and ends each fault before the next one.
async fn inject_faults(service: &Service, seed: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0xfa);
    for _ in 0..4 {
        sleep(Duration::from_millis(rng.random_range(500..2000))).await;
        let node = *nodes().choose(&mut rng).unwrap();
        if rng.random_bool(0.5) {
            service.cluster.network.pause(node);
            service.cluster.learning.pause(node);
        } else {
            service.cluster.network.isolate(node);
        }
        sleep(Duration::from_millis(rng.random_range(500..3000))).await;
        service.cluster.network.resume(node);
        service.cluster.learning.resume(node);
        service.cluster.network.repair();
    }
}

/// Writes every key, runs the load while faults are injected, and then reads every key back. Returns the
/// history of all operations.
async fn history(service: &Service, load: Load) -> Vec<Operation> {
    let begun = Instant::now();
    let clock: Clock = Arc::new(move || begun.elapsed().as_nanos() as u64);
    let clients = (0..CLIENTS).map(|number| service.client(number, load.settings())).collect();
    let log = Log::default();
    let clients = stage(runners(load, clients, &clock, &log), Stage::Fill).await;
    let (clients, ()) = tokio::join!(stage(clients, Stage::Load), inject_faults(service, load.seed));
    service.converge().await;
    stage(clients, Stage::Verify).await;
    log.take()
}

async fn stage(clients: Vec<Runner<Client>>, stage: Stage) -> Vec<Runner<Client>> {
    let mut tasks = Vec::new();
    for mut client in clients {
        tasks.push(tokio::spawn(async move {
            match stage {
                Stage::Fill => client.fill().await,
                Stage::Load => client.run(Instant::now()).await,
                Stage::Verify => client.verify().await,
            }
            client
        }));
    }
    let mut done = Vec::new();
    for task in tasks {
        done.push(task.await.unwrap());
    }
    done
}

fn acknowledged(history: &[Operation]) -> usize {
    history.iter().filter(|operation| operation.ended == Ended::Ok && operation.kind != Kind::Get).count()
}

#[test]
fn raft_is_linearizable_while_nodes_are_paused_and_partitioned() {
    for seed in 0..20 {
        let freshness = if seed % 2 == 0 { Freshness::Index } else { Freshness::Lease };
        let history = simulate(seed, async {
            let service = Service::start(raft(seed)).await;
            let history = history(&service, load(seed, freshness)).await;
            service.close().await;
            history
        });
        assert!(acknowledged(&history) > 100, "seed {seed}: {} writes", acknowledged(&history));
        assert_eq!(linearizable(&history), Verdict::Linearizable, "seed {seed}");
        let falsified = falsify(&history);
        assert_ne!(linearizable(&falsified), Verdict::Linearizable, "seed {seed}, falsified");
    }
}

/// Returns a copy of `history` with a stale read, which the checker must reject. The last read is changed to
/// return the value that its key was first set to.
fn falsify(history: &[Operation]) -> Vec<Operation> {
    let mut falsified = history.to_vec();
    let last = falsified
        .iter()
        .rposition(|operation| operation.stage == Stage::Verify && operation.ended == Ended::Ok)
        .unwrap();
    let key = falsified[last].key;
    let first = falsified.iter().find(|operation| operation.key == key && operation.stage == Stage::Fill);
    falsified[last].value = first.unwrap().value;
    falsified
}

#[test]
fn gossip_converges_with_bounded_staleness() {
    for seed in 0..5 {
        let history = simulate(seed, async {
            let service = Service::start(gossip(seed)).await;
            let begun = Instant::now();
            let clock: Clock = Arc::new(move || begun.elapsed().as_nanos() as u64);
            let load = load(seed, Freshness::Local);
            let clients = (0..CLIENTS).map(|number| service.client(number, load.settings())).collect();
            let log = Log::default();
            let clients = stage(runners(load, clients, &clock, &log), Stage::Fill).await;
            let clients = stage(clients, Stage::Load).await;
            service.converge().await;
            stage(clients, Stage::Verify).await;
            service.close().await;
            log.take()
        });
        let stale = staleness(&history);
        assert!(acknowledged(&history) > 100 && stale.made_up == 0, "seed {seed}: {stale:?}");
        assert!(stale.most_ns < 2_000_000_000, "seed {seed}: {stale:?}");
        let verified: Vec<Operation> = history
            .into_iter()
            .filter(|operation| operation.stage != Stage::Load || operation.kind != Kind::Get)
            .collect();
        assert_eq!(linearizable(&verified), Verdict::Linearizable, "seed {seed}: final reads");
    }
}

#[test]
fn replicas_of_gossip_converge_after_faults() {
    for seed in 0..5 {
        let history = simulate(seed, async {
            let service = Service::start(gossip(seed)).await;
            let load = Load { duration_ns: 8_000_000_000, ..load(seed, Freshness::Local) };
            let history = history(&service, load).await;
            service.close().await;
            history
        });
        assert!(acknowledged(&history) > 100, "seed {seed}: {} writes", acknowledged(&history));
        assert_eq!(staleness(&history).made_up, 0, "seed {seed}");
    }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    let run = |seed| {
        simulate(seed, async move {
            let service = Service::start(raft(seed)).await;
            let history = history(&service, load(seed, Freshness::Index)).await;
            service.close().await;
            history
        })
    };
    assert_eq!(run(3), run(3));
}

/// Loses a share of the responses, after the server has executed the request.
#[derive(Debug)]
struct LossyResponses {
    share: f64,
    rng: Mutex<ChaCha8Rng>,
}

#[async_trait]
impl Interceptor for LossyResponses {
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        let response = inner.request(to, class, request).await?;
        if self.rng.lock().unwrap().random_bool(self.share) {
            return Err(TransportError::Interrupted { peer: to, reason: "the response was lost".into() });
        }
        Ok(response)
    }
}

/// The value of a counter after each of four clients has incremented it 100 times, with a fifth of all
/// responses lost.
async fn counted(delivery: Delivery) -> i64 {
    let service = Service::start(raft(11)).await;
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        let lossy = LossyResponses { share: 0.2, rng: Mutex::new(ChaCha8Rng::seed_from_u64(number)) };
        let transport = Intercepted::new(service.cluster.learning.join(client_id(number)), lossy);
        let settings = Settings { delivery, timeout: Duration::from_secs(60), ..Settings::default() };
        let mut client = Client::new(transport, nodes(), 0, settings);
        tasks.spawn(async move {
            for _ in 0..100 {
                client.add("counter", 1).await.unwrap();
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let server = &service.servers[0];
    service.converge().await;
    let counter = server.copy().machine().get("counter").unwrap().clone();
    service.close().await;
    std::str::from_utf8(&counter).unwrap().parse().unwrap()
}

#[test]
fn only_exactly_once_delivery_keeps_counters_exact_when_responses_are_lost() {
    assert_eq!(simulate(1, counted(Delivery::ExactlyOnce)), 400);
    let counted_again = simulate(1, counted(Delivery::AtLeastOnce));
    assert!(counted_again > 430, "a fifth of the responses is lost: {counted_again}");
}

fn over_memory() -> Service {
    let memory = MemoryCluster::new(nodes());
    // No node starts; only the network is used.
    let mut service = Service::new(TestCluster::new(raft(1)).with_link(LINK));
    for node in nodes() {
        service.serve(memory.store(node), &*service.cluster.learning.join(node));
    }
    service
}

#[test]
fn entries_are_read_written_and_iterated_from_any_node() {
    simulate(1, async {
        let service = over_memory();
        let mut client = service.client(3, Settings::default());
        assert_eq!(client.get("none").await, Ok(None));
        for number in 0..400 {
            let existed =
                client.set(&format!("key-{number:03}"), Bytes::from(vec![b'x'; 1000])).await.unwrap();
            assert!(!existed);
        }
        assert!(client.delete("key-007").await.unwrap());
        assert_eq!(client.get("key-007").await, Ok(None));
        let entries = client.entries().await.unwrap();
        assert_eq!(entries.len(), 399, "more than one page");
        assert!(entries.windows(2).all(|pair| pair[0].0 < pair[1].0));
        assert_eq!(client.configuration().await.unwrap(), "the test");
        assert!(client.tally().redirects > 0, "the client asked node 4 first");
        let status = client.status(NodeId(1)).await.unwrap();
        assert!(status.leads && status.writes > 400 && status.appends > 0, "{status:?}");
        let log = client.log(NodeId(1), 2).await.unwrap();
        assert_eq!(log.last().unwrap().command, "delete key-007");
        let too_large = client.set("k", vec![0; MAX_VALUE_BYTES + 1].into()).await.unwrap_err();
        assert!(matches!(too_large, ClientError::TooLarge(_)) && !too_large.maybe());
        service.close().await;
    });
}

/// A fake server that answers every request with a redirect to the given node. With `None`, it claims to know
/// no leader.
struct Misleading(Option<NodeId>);

#[async_trait]
impl Handler for Misleading {
    async fn handle(&self, _from: NodeId, request: Frame) -> Result<Frame, transport::Refusal> {
        let _: Request = workloads::keyvalue::message::decode(request)?;
        Ok(workloads::keyvalue::message::encode(&Response::Redirect { leader: self.0 }))
    }
}

fn misled(leaders: [Option<NodeId>; 2]) -> ClientError {
    simulate(1, async move {
        let network = ChannelNetwork::new(1, LINK, [NodeId(1), NodeId(2), client_id(0)]);
        let ends = [NodeId(1), NodeId(2)].map(|node| network.join(node));
        for (end, leader) in ends.iter().zip(leaders) {
            end.serve(Arc::new(Misleading(leader)));
        }
        let settings = Settings { timeout: Duration::from_secs(2), ..Settings::default() };
        let mut client = Client::new(network.join(client_id(0)), vec![NodeId(1), NodeId(2)], 0, settings);
        client.set("k", Bytes::new()).await.unwrap_err()
    })
}

#[test]
fn a_redirect_loop_and_a_missing_leader_end_with_a_timeout() {
    let looped = misled([Some(NodeId(2)), Some(NodeId(1))]);
    assert!(
        looped.to_string().starts_with("nodes 1, 2 redirected the request to each other for 2"),
        "{looped}"
    );
    let no_leader = misled([None, None]);
    assert!(no_leader.to_string().starts_with("no leader found within 2"), "{no_leader}");
}

/// Runs a load against flooding servers, optionally crashing one. Returns the history, and the mean number of
/// frames that the servers exchanged per consensus instance.
async fn flooded(seed: u64, crash: bool) -> (Vec<Operation>, f64) {
    let all_nodes = nodes().into_iter().chain((0..CLIENTS).map(client_id));
    let outer = ChannelNetwork::new(seed ^ 1, LINK, all_nodes);
    // A short idle timeout, so that a crash is detected soon.
    let idle = Duration::from_millis(200);
    let inner = ChannelNetwork::with_limits(seed, LINK, nodes(), idle, 1 << 20);
    let mut servers = Vec::new();
    let mut transports = Vec::new();
    let mut tasks = JoinSet::new();
    for node in nodes() {
        let server = FloodServer::new(node, &nodes());
        let transport = inner.join(node);
        transport.serve(Arc::new(server.clone()));
        outer.join(node).serve(Arc::new(server.clone()));
        servers.push(server);
        transports.push(transport);
    }
    for (server, transport) in servers.iter().zip(&transports) {
        transport.connected().wait_for(|peers| peers.len() as u64 == NODES - 1).await.unwrap();
        let server = server.clone();
        let transport = transport.clone();
        tasks.spawn(async move { server.run(transport).await });
    }
    let begun = Instant::now();
    let clock: Clock = Arc::new(move || begun.elapsed().as_nanos() as u64);
    let load = Load { duration_ns: 5_000_000_000, ..load(seed, Freshness::Index) };
    let client = |number| {
        let transport = outer.join(client_id(number));
        Client::new(transport, nodes(), number as usize, load.settings())
    };
    let log = Log::default();
    let clients = stage(runners(load, (0..CLIENTS).map(client).collect(), &clock, &log), Stage::Fill).await;
    let crashes = async {
        sleep(Duration::from_millis(1000 + seed * 37)).await;
        if crash {
            inner.crash(NodeId(2));
            outer.crash(NodeId(2));
        }
    };
    let (clients, ()) = tokio::join!(stage(clients, Stage::Load), crashes);
    stage(clients, Stage::Verify).await;
    let alive = || (0..NODES as usize).filter(|index| !(crash && *index == 1));
    let sent: u64 =
        alive().flat_map(|index| transports[index].traffic().frames).map(|(_, of)| of.sent_frames).sum();
    // Before comparing the states, wait until every live node has decided the last consensus instance.
    let decided = || alive().map(|index| servers[index].decided());
    let most = decided().max().unwrap();
    let same = async {
        while decided().any(|of| of < most) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(5), same).await.expect("some nodes did not decide");
    let copies: Vec<_> = alive().map(|index| servers[index].copy()).collect();
    assert!(copies.windows(2).all(|pair| pair[0] == pair[1]), "seed {seed}");
    tasks.shutdown().await;
    (log.take(), sent as f64 / most as f64)
}

#[test]
fn flooding_agrees_at_the_expected_cost() {
    for seed in 0..6 {
        let crash = seed % 2 == 1;
        let (history, frames) = simulate(seed, flooded(seed, crash));
        assert!(acknowledged(&history) > 100, "seed {seed}: {} writes", acknowledged(&history));
        assert_eq!(linearizable(&history), Verdict::Linearizable, "seed {seed}");
        // Each consensus message takes two frames: the message and its acknowledgement.
        let most = 2.0 * flood::bound(NODES) as f64;
        assert!(frames <= most, "seed {seed}: {frames} frames an instance, at most {most}");
        assert!(crash || frames > 0.97 * most, "seed {seed}: {frames} frames an instance, {most} are needed");
    }
}

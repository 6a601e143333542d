//! Generates seed inputs for the fuzzer from real data: the messages that the nodes of every backend exchange
//! on a simulated network, and the data that they store on disk. Run it manually after a format change:
//!
//! ```sh
//! cargo test --test suite -- --ignored fuzz::seeds
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local, Raft, RaftSubset};
use replication::checkpoint::DEFAULT_RETAINED;
use replication::config::{ElectionTimeout, Exchange, Payload};
use replication::testkit::TestCluster;
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt as _, Epoch, Metadata, NodeId, Phase, Settings, Slot,
    StoreConfig,
};
use storage::Storage;
use transport::channel::LinkSpec;
use transport::intercept::{Intercepted, Interceptor};
use transport::{Class, Frame, Transport, TransportError, frame, head};
use workloads::federated::{
    self, Config, EngineKind, Participant, Partition, Policy, Profile, SizedLearner, Training,
};
use workloads::keyvalue::journal::{Batch, Snapshot};
use workloads::keyvalue::machine::Machine;
use workloads::keyvalue::message::{
    Change, Command, Effect, Freshness, Origin, Request, Response, SessionId, Status,
};

use super::decoders::block_on;
use super::{root, run};

const MAX_SEED_BYTES: usize = 4096;

fn write(target: &str, name: &str, bytes: &[u8]) {
    if super::corpus(target).values().any(|known| known == bytes) {
        return;
    }
    assert!(bytes.len() <= MAX_SEED_BYTES, "{target}/{name}: {} bytes", bytes.len());
    std::fs::write(root().join("tests/fuzz/corpus").join(target).join(name), bytes).unwrap();
}

/// The recorded messages, keyed by message tag and by whether they are responses. For each key, only the
/// shortest message and the longest one within the size limit are kept.
type Step = BTreeMap<(u8, bool), [Frame; 2]>;

/// A transport wrapper that records messages.
#[derive(Debug, Clone)]
struct Tap {
    heard: Arc<Mutex<Step>>,
}

impl Tap {
    fn note(&self, tag: u8, answers: bool, frame: &Frame) {
        let size = |frame: &Frame| frame.head.len() + frame.body_len();
        if size(frame) == 0 || size(frame) > MAX_SEED_BYTES / 2 {
            return;
        }
        let frame = Frame { tag, ..frame.clone() };
        let mut heard = self.heard.lock().unwrap();
        let [shortest, longest] =
            heard.entry((tag, answers)).or_insert_with(|| [frame.clone(), frame.clone()]);
        if size(&frame) < size(shortest) {
            *shortest = frame;
        } else if size(&frame) > size(longest) {
            *longest = frame;
        }
    }
}

#[async_trait]
impl Interceptor for Tap {
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        self.note(request.tag, false, &request);
        let tag = request.tag;
        let answer = inner.request(to, class, request).await;
        answer.inspect(|answer| self.note(tag, true, answer))
    }
}

fn nodes() -> BTreeSet<NodeId> {
    (1..=4).map(NodeId).collect()
}

const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 300, to_ms: 600 };

fn raft(options: impl Into<replication::backend::AnyOptions>, payload: Payload) -> StoreConfig {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, nodes()) }
}

/// Returns every backend, with a name for its seed files.
fn backends() -> [(&'static str, StoreConfig); 7] {
    let nodes = nodes();
    let heartbeat_ms = 60;
    let min_put_timeout_ms = 3000;
    let retained = DEFAULT_RETAINED;
    let seed = 1;
    let subset = RaftSubset { voters: 3 };
    let settings =
        Settings::new(Gossip { write_quorum: 3, suspicion: Thousandths(8000) }).with_heartbeat_ms(50);
    let gossip =
        StoreConfig { min_put_timeout_ms, retained, seed, ..StoreConfig::new(settings, nodes.clone()) };
    let settings =
        Settings::new(Ledger).with_election_timeout(ELECTION_TIMEOUT).with_heartbeat_ms(heartbeat_ms);
    let ledger = StoreConfig::new(settings, nodes.clone());
    [
        ("raft-inline", raft(Raft, Payload::Inline)),
        ("raft-digest", raft(Raft, Payload::Digest)),
        ("raft-subset", raft(subset, Payload::Inline)),
        ("gossip", gossip),
        ("chitchat", StoreConfig::new(Settings::new(Chitchat { write_quorum: 3 }), nodes.clone())),
        ("ledger", ledger),
        (
            "local",
            StoreConfig {
                min_put_timeout_ms,
                retained,
                ..StoreConfig::new(Settings::new(Local::default()).with_heartbeat_ms(heartbeat_ms), nodes)
            },
        ),
    ]
}

fn link() -> LinkSpec {
    LinkSpec { delay: Duration::from_millis(2), jitter: Duration::from_millis(1), ..LinkSpec::default() }
}

fn checkpoint(epoch: Epoch, round: u64, slot: Slot) -> Checkpoint {
    let metadata = Metadata::from([("loss".to_owned(), "0.5".to_owned())]);
    let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot };
    Checkpoint::new(id, Bytes::from(vec![round as u8; 24]), metadata)
}

/// Runs a cluster through an election, writes by the aggregator and by workers, reads, a leadership transfer,
/// the departure of a member, and a crash of the aggregator. Returns the recorded messages, and the encoded
/// contents of one node's storage before the crash: the largest that fits in a seed.
async fn live(backend: StoreConfig) -> (Step, Vec<u8>) {
    let heard: Arc<Mutex<Step>> = Arc::default();
    let cluster = || TestCluster::new(backend.clone()).with_link(link()).ranked();
    // Nodes with disks put a stamp before each message, which the decoders of the protocols never see.
    exercise(cluster().with_interceptor(Tap { heard: Arc::clone(&heard) })).await;
    let rows = exercise(cluster().with_disks()).await;
    let heard = heard.lock().unwrap().clone();
    (heard, rows)
}

async fn exercise(cluster: TestCluster) -> Vec<u8> {
    let mut cluster = cluster.start().await;
    let within = Duration::from_secs(20);
    let epoch = cluster.store(NodeId(2)).await_aggregator().await.unwrap();
    for round in 1..=3 {
        let _ = tokio::time::timeout(
            within,
            cluster.store(epoch.node).put(checkpoint(epoch, round, Slot::Global)),
        )
        .await;
        for node in nodes().into_iter().filter(|node| *node != epoch.node) {
            let slot = Slot::Worker { node, part: 1 };
            let _ =
                tokio::time::timeout(within, cluster.store(node).put(checkpoint(epoch, round, slot))).await;
        }
    }
    for store in cluster.stores() {
        let _ = tokio::time::timeout(within, store.latest()).await;
        let _ = tokio::time::timeout(within, store.get(checkpoint(epoch, 2, Slot::Global).id())).await;
    }
    let _ = tokio::time::timeout(within, cluster.store(epoch.node).step_down(None)).await;
    tokio::time::sleep(within).await;
    let leads =
        |node: &NodeId| cluster.store(*node).aggregator().borrow().is_some_and(|epoch| epoch.node == *node);
    let leaves = nodes().into_iter().find(|node| !leads(node)).unwrap();
    let _ = tokio::time::timeout(within, cluster.store(leaves).leave()).await;
    let mut longest = Vec::new();
    for (node, disk) in &cluster.disks {
        cluster.node(*node).check_disk().await.unwrap();
        let rows = rows(&disk.image().open().unwrap());
        if rows.len() > longest.len() && rows.len() <= MAX_SEED_BYTES {
            longest = rows;
        }
    }
    let aggregator = cluster.store(NodeId(2)).aggregator().borrow().map(|epoch| epoch.node);
    if let Some(lost) = aggregator {
        cluster.crash(lost).await;
    }
    tokio::time::sleep(within).await;
    longest
}

/// Encodes the rows of a storage in the input format of the `storage` target.
fn rows(storage: &Storage) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, table) in
        ["raft_state", "raft_log", "raft_ledger", "raft_applied", "ledger", "facts", "blobs"]
            .into_iter()
            .enumerate()
    {
        for (key, value) in storage.load(table).unwrap() {
            bytes.extend([number as u8, key.len() as u8]);
            bytes.extend((value.len() as u16).to_le_bytes());
            bytes.extend([&key[..], &value].concat());
        }
    }
    bytes
}

/// Encodes a message in the input format of the fuzz targets for the learning and replication planes.
fn message(frame: &Frame, answers: bool, with_length: bool) -> Vec<u8> {
    let length = (frame.head.len() as u16).to_le_bytes();
    let length = if with_length { &length[..] } else { &[] };
    [&[frame.tag | u8::from(answers) << 7], length, &frame.head, &frame.body.concat()].concat()
}

#[test]
#[ignore = "writes tests/fuzz/corpus"]
fn of_the_replication_plane_and_storage() {
    for (name, backend) in backends() {
        let (heard, rows) = block_on(live(backend));
        for ((tag, answers), frames) in &heard {
            for (which, frame) in ["short", "long"].into_iter().zip(frames) {
                let bytes = message(frame, *answers, true);
                if run("replication_plane", &bytes) {
                    let kind = if *answers { "answer" } else { "request" };
                    write("replication_plane", &format!("{name}-{tag}-{kind}-{which}"), &bytes);
                }
            }
        }
        let frame = &heard.values().next().unwrap()[1];
        let wire = frame::encode(frame::Status::Request, Class::Election, frame, u64::MAX).unwrap().concat();
        write("frame", name, &[&[0x10], &wire[..]].concat());
        write("storage", name, &rows);
    }
    let greeting =
        [&frame::MAGIC[..], &[frame::VERSION], &7_u64.to_be_bytes(), &1_u64.to_be_bytes()].concat();
    write("replication_plane", "greeting", &[&[0], &greeting[..]].concat());
    // Build two admission messages by hand: the request of a node that is waiting to be admitted to the
    // cluster, and the response of a node with an empty store.
    let waiting = Some(replication::event::AdmissionState::Empty { unreachable: vec![NodeId(3)] });
    let survey = Frame::new(24, head::encode(&(None::<()>, waiting)));
    write("replication_plane", "admission-24-request", &message(&survey, false, true));
    let report = Frame::new(24, head::encode(&(None::<()>, "raft", 0_u32, 7_u64, Some((1_u32, 9_u64)))));
    write("replication_plane", "admission-24-answer", &message(&report, true, true));
}

/// Returns the messages that nodes exchange in a federated job of two rounds.
async fn job() -> Step {
    let config = Config {
        rounds: 2,
        training: Training { local_epochs: 1, batch_size: 32, lr: 0.001, momentum: 0.9 },
        examples_per_node: 100,
        test_examples_per_node: 10,
        partition: Partition::Iid,
        data: None,
        seed: 5,
        profile: Profile::Prototype,
        min_fit_clients: 2,
        fraction_train: 1.0,
        round_deadline_ms: 20_000,
        aggregator_trains: false,
        reuse: true,
        wait_for_put: false,
        random_holders: false,
        target_accuracy: None,
        stateless: false,
        policy: Policy::First,
        engine: EngineKind::None,
        client: None,
        parameter_bytes: 64,
        fit_time: Default::default(),
    };
    let heard: Arc<Mutex<Step>> = Arc::default();
    let cluster = TestCluster::new(raft(Raft, Payload::Inline)).with_link(link()).start().await;
    let mut jobs = tokio::task::JoinSet::new();
    for node in nodes() {
        jobs.spawn(federated::run(Participant {
            config: config.clone(),
            store: cluster.store(node).clone(),
            exchange: Exchange::Star,
            learning: Intercepted::new(
                cluster.node(node).planes.learning.clone(),
                Tap { heard: Arc::clone(&heard) },
            ),
            learner: Arc::new(SizedLearner::new(&config, node)),
            score: 500,
            initial: SizedLearner::initial(&config).unwrap(),
            events: Arc::new(|_| {}),
            models: Arc::new(|_| {}),
        }));
    }
    let _ = tokio::time::timeout(Duration::from_secs(600), jobs.join_next()).await;
    heard.lock().unwrap().clone()
}

#[test]
#[ignore = "writes tests/fuzz/corpus"]
fn of_the_learning_plane() {
    for ((tag, answers), [frame, _]) in block_on(job()) {
        let bytes = message(&Frame { body: Vec::new(), ..frame }, answers, false);
        if run("learning_plane", &bytes) {
            write("learning_plane", &format!("{tag}-{}", if answers { "answer" } else { "request" }), &bytes);
        }
    }
    let epoch = Epoch { counter: 3, node: NodeId(1) };
    // Build this message by hand: the job's parameters are too small to be averaged in slices, so the job
    // never sends it.
    let updates = vec![(NodeId(2), replication::Digest::of(b"update"), 10_u64)];
    let order = Frame::new(70, head::encode(&(epoch, 0_u64..4, updates)));
    write("learning_plane", "70-request", &message(&order, false, false));
    let missing = Frame::new(70, head::encode(&vec![(NodeId(2), 0_u32, "reason".to_owned())]));
    write("learning_plane", "70-answer", &message(&missing, true, false));
    let parts: Vec<CheckpointId> = (0..3).map(|part| checkpoint(epoch, 2, Slot::Part(part)).id()).collect();
    let index = head::encode(&(replication::Digest::of(b"parameters"), parts));
    write("learning_plane", "index", &[&[0], &index[..]].concat());
    write("learning_plane", "parameters", &[&[1], &0.25_f32.to_le_bytes()[..]].concat());
}

#[test]
#[ignore = "writes tests/fuzz/corpus"]
fn of_the_key_value_store() {
    let key = || "a key".to_owned();
    let epoch = Epoch { counter: 3, node: NodeId(1) };
    let origin = Some(Origin { session: SessionId(1), serial: 2 });
    let commands = vec![
        Command::OpenSession,
        Command::Change { origin: None, change: Change::Set { key: key(), value: "a value".into() } },
        Command::Change { origin, change: Change::Add { key: "n".into(), by: -5 } },
        Command::Once { key: "once".into(), change: Change::Delete { key: key() } },
    ];
    let mut all: Vec<(u8, Bytes)> = Vec::new();
    all.extend(commands.iter().map(|command| (0, head::encode(&Request::Write(command.clone())))));
    all.extend([
        (0, head::encode(&Request::Read { key: key(), freshness: Freshness::Lease })),
        (0, head::encode(&Request::Page { after: Some(key()), freshness: Freshness::Local })),
        (0, head::encode(&Request::Log { lines: 20 })),
        (
            1,
            head::encode(&Response::Status(Box::new(Status {
                members: vec![NodeId(1)],
                ..Status::default()
            }))),
        ),
        (1, head::encode(&Response::Invalid { reason: "no key".into() })),
        (1, head::encode(&Response::Added { node: NodeId(4), address: "127.0.0.4:8080".into() })),
    ]);
    let previous = Some(checkpoint(epoch, 1, Slot::Part(1)).id());
    all.push((3, head::encode(&Batch { previous, commands: commands.clone() })));
    let mut machine = Machine::default();
    assert_eq!(machine.apply(&commands[0]), Effect::Opened(SessionId(1)));
    for command in &commands[1..] {
        machine.apply(command);
    }
    all.push((4, head::encode(&Snapshot { last: previous, machine })));
    for (number, (kind, bytes)) in all.into_iter().enumerate() {
        write("keyvalue", &format!("{kind}-{number}"), &[&[kind], &bytes[..]].concat());
    }
}

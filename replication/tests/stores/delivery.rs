//! Tests how fast each kind of delivery brings a checkpoint to a quorum and to all nodes, and with how many bytes,
//! also if nodes are slow or fail. The tests run on the simulated network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Raft, RaftSubset};
use replication::blobs::Courier;
use replication::checkpoint::DEFAULT_RETAINED;
use replication::config::{Delivery, ElectionTimeout, Exchange};
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, simulate, simulate_with_libraries, until};
use replication::{Blob, CheckpointStoreExt, Digest, Epoch, Node, NodeId, Settings, Slot, StoreConfig};
use tokio::time::Instant;
use transport::channel::LinkSpec;
use transport::{Class, Frame, FrameCount, Handler, Refusal};

const NODES: u64 = 10;
const SIZE: usize = 8_000_000;
/// Bandwidth of each link: 50 Mbit/s.
const BYTES_PER_S: u64 = 6_250_000;
const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 2000, to_ms: 4000 };
const HEARTBEAT_MS: u64 = 300;

fn backends() -> [(&'static str, StoreConfig); 2] {
    let nodes: BTreeSet<NodeId> = (1..=NODES).map(NodeId).collect();
    let min_put_timeout_ms = 30_000;
    let retained = DEFAULT_RETAINED;
    let seed = 1;
    let settings =
        Settings::new(Raft).with_election_timeout(ELECTION_TIMEOUT).with_heartbeat_ms(HEARTBEAT_MS);
    let raft =
        StoreConfig { min_put_timeout_ms, retained, seed, ..StoreConfig::new(settings, nodes.clone()) };
    let settings = Settings::new(Gossip { write_quorum: 6, suspicion: Thousandths(8000) })
        .with_heartbeat_ms(HEARTBEAT_MS);
    let gossip =
        StoreConfig { min_put_timeout_ms, retained, seed, ..StoreConfig::new(settings, nodes.clone()) };
    [("raft", raft), ("gossip", gossip)]
}

async fn start(backend: &StoreConfig, delivery: Delivery) -> TestCluster {
    let mut backend =
        StoreConfig { settings: backend.settings.clone().with_delivery(delivery), ..backend.clone() };
    // Link probes would count as checkpoint bytes.
    backend.settings.common.ignore_links = true;
    let link = LinkSpec { bandwidth_bytes_per_s: Some(BYTES_PER_S), ..LinkSpec::default() };
    let cluster = TestCluster::new(backend).with_link(link).start().await;
    for store in cluster.stores() {
        store.await_aggregator().await.unwrap();
    }
    // Let the members discover each other before the first write.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster
}

/// Returns the epoch of the first write, so that a change of leader fails the later ones.
fn first_epoch(cluster: &TestCluster) -> Epoch {
    cluster.acknowledged().first().map(|id| id.epoch).or(cluster.epoch()).unwrap()
}

fn writer(cluster: &TestCluster) -> NodeId {
    first_epoch(cluster).node
}

async fn put(cluster: &TestCluster, round: u64, bytes: Bytes) {
    cluster.put(first_epoch(cluster), round, bytes).await.unwrap();
}

/// Returns the checkpoint bytes that `node` has sent or received, in multiples of the checkpoint size.
fn copies_on(cluster: &TestCluster, node: NodeId, bytes: fn(&FrameCount) -> u64) -> f64 {
    let frames = cluster.transport(node).traffic().frames;
    let blobs = frames.iter().find(|(class, _)| *class == Class::Blob);
    blobs.map_or(0, |(_, count)| bytes(count)) as f64 / SIZE as f64
}

async fn others_hold(cluster: &TestCluster, digest: Digest, but: &[NodeId]) {
    let holds = |node: &NodeId| cluster.store(*node).held().is_some_and(|held| held.digest == digest);
    until("every node to hold it", || cluster.running().iter().filter(|node| !but.contains(node)).all(holds))
        .await;
}

/// Returns the time until a put is acknowledged and until all nodes have it. The unit is S/B (size over
/// bandwidth), the time to send one copy over one link.
fn copies_of(backend: &StoreConfig, delivery: Delivery) -> (f64, f64) {
    simulate(1, async {
        let cluster = start(backend, delivery).await;
        let bytes = parameters(7, SIZE);
        let begun = Instant::now();
        put(&cluster, 1, bytes.clone()).await;
        let put = begun.elapsed();
        others_hold(&cluster, Blob::new(bytes).digest(), &[]).await;
        let copy = SIZE as f64 / BYTES_PER_S as f64;
        (put.as_secs_f64() / copy, begun.elapsed().as_secs_f64() / copy)
    })
}

#[test]
fn relays_reach_a_quorum_in_the_time_of_one_copy_and_all_nodes_in_that_of_two() {
    for (name, backend) in backends() {
        let star = copies_of(&backend, Delivery::Direct);
        let tree = copies_of(&backend, Delivery::Relay);
        println!("{name}: put and everywhere in S/B: star {star:.2?}, tree {tree:.2?}");
        assert!(tree.0 <= 1.1 && tree.1 <= 2.2, "{name}: {tree:?}");
        assert!(star.1 > 3.0 * tree.1, "{name}: the star takes {star:?}");
    }
}

#[test]
fn a_crash_or_partition_during_a_transfer_does_not_block_other_nodes() {
    for (name, backend) in backends() {
        simulate(2, async {
            let cluster = start(&backend, Delivery::Relay).await;
            // The first and the third node of the chain.
            let others = [0, 4].map(|place| followers(&cluster)[place]);
            let received = || copies_on(&cluster, others[1], |blobs| blobs.received_bytes);
            let bytes = parameters(8, SIZE);
            let breaking = async {
                tokio::time::sleep(Duration::from_millis(600)).await;
                cluster.network.crash(others[0]);
                cluster.network.isolate(others[1]);
                let had = received();
                tokio::time::sleep(Duration::from_millis(700)).await;
                cluster.network.repair();
                had
            };
            let begun = Instant::now();
            let ((), had) = tokio::join!(put(&cluster, 1, bytes.clone()), breaking);
            // A copy takes 1.3 s, and the connections stay open for longer than this.
            assert!(begun.elapsed() < Duration::from_secs(3), "{name}: {:?}", begun.elapsed());
            others_hold(&cluster, Blob::new(bytes).digest(), &others[..1]).await;
            // The writer sends one copy for the tree, and at most one more for the isolated node.
            let sent = copies_on(&cluster, writer(&cluster), |blobs| blobs.sent_bytes);
            println!("{name}: all but the crashed node have it; the writer sent {sent:.2} copies");
            assert!(sent < 2.1, "{name}: {sent}");
            // If the transfer had started over, the node would have received a whole copy on top of `had`.
            let received = received();
            println!("{name}: the isolated node had {had:.2} copies, and received {received:.2} in all");
            assert!(had > 0.2 && received < 1.0 + had / 2.0, "{name}: {had}, {received}");
        });
    }
}

/// A checkpoint that is a single chunk, and the time to send one copy of it.
const SMALL: usize = 250_000;
const SMALL_COPY: Duration = Duration::from_millis(40);

fn of_31_nodes(settings: Settings) -> StoreConfig {
    let settings = settings.with_election_timeout(ELECTION_TIMEOUT);
    StoreConfig { min_put_timeout_ms: 30_000, ..StoreConfig::new(settings, (1..=31).map(NodeId)) }
}

#[test]
fn a_small_checkpoint_goes_down_a_tree_with_every_protocol_that_pushes() {
    for settings in [Settings::new(Raft), Settings::new(RaftSubset { voters: 29 }), Settings::new(Ledger)] {
        simulate(4, async {
            let cluster = start(&of_31_nodes(settings.clone()), Delivery::Relay).await;
            // The first write knows nothing about the links; the later ones have measured them.
            for round in 1..=3 {
                let begun = Instant::now();
                put(&cluster, round, parameters(round, SMALL)).await;
                assert!(begun.elapsed() < SMALL_COPY * 7, "{}: {:?}", settings.name(), begun.elapsed());
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            let sent = |node: &NodeId| {
                copies_on(&cluster, *node, |blobs| blobs.sent_bytes) * (SIZE / SMALL) as f64 / 3.0
            };
            let copies: Vec<f64> = cluster.running().iter().map(sent).collect();
            assert!(copies.iter().all(|copies| *copies < 5.1), "{}: {copies:?}", settings.name());
            assert!(copies.iter().sum::<f64>() < 30.1, "{}: {copies:?}", settings.name());
        });
    }
}

#[test]
fn a_tree_goes_around_nodes_that_crash_before_or_while_they_relay() {
    // The writer's first two receivers would get three quarters of the nodes as their subtrees.
    for crash_after in [Duration::ZERO, SMALL_COPY * 3 / 2, SMALL_COPY * 5 / 2] {
        simulate(5, async {
            let cluster = start(&of_31_nodes(Settings::new(Raft)), Delivery::Relay).await;
            let victims = followers(&cluster)[..2].to_vec();
            let bytes = parameters(1, SMALL);
            let begun = Instant::now();
            let breaking = async {
                tokio::time::sleep(crash_after).await;
                victims.iter().for_each(|victim| cluster.network.crash(*victim));
            };
            tokio::join!(put(&cluster, 1, bytes.clone()), breaking);
            others_hold(&cluster, Blob::new(bytes).digest(), &victims).await;
            let sent =
                copies_on(&cluster, writer(&cluster), |blobs| blobs.sent_bytes) * (SIZE / SMALL) as f64;
            println!("crashes after {crash_after:?}: {:?}, {sent:.1} copies", begun.elapsed());
            assert!(begun.elapsed() < Duration::from_secs(4) && sent < 12.0, "{:?}, {sent}", begun.elapsed());
        });
    }
}

/// A checkpoint of several chunks, and the time to send one copy of it.
const MEDIUM: usize = 2_000_000;
const MEDIUM_COPY: Duration = Duration::from_millis(320);

fn followers(cluster: &TestCluster) -> Vec<NodeId> {
    cluster.others(writer(cluster))
}

/// Returns how long a put of `size` bytes takes. Then waits until all nodes `but` some have it.
async fn timed_put(cluster: &TestCluster, round: u64, size: usize, but: &[NodeId]) -> Duration {
    let bytes = parameters(round, size);
    let begun = Instant::now();
    put(cluster, round, bytes.clone()).await;
    let took = begun.elapsed();
    others_hold(cluster, Blob::new(bytes).digest(), but).await;
    took
}

/// Returns how many copies of `size` bytes each node has sent.
fn copies_sent(cluster: &TestCluster, size: usize) -> Vec<f64> {
    let sent = |node: &NodeId| copies_on(cluster, *node, |blobs| blobs.sent_bytes) * (SIZE / size) as f64;
    cluster.running().iter().map(sent).collect()
}

#[test]
fn direct_delivery_serves_a_quorum_first_and_all_from_the_writer() {
    for (name, backend) in backends() {
        simulate(6, async {
            let cluster = start(&backend, Delivery::Direct).await;
            for round in 1..=2 {
                let took = timed_put(&cluster, round, MEDIUM, &[]).await;
                assert!(took < MEDIUM_COPY * 11 / 2, "{name}: five copies took {took:?}");
            }

            let sent = copies_sent(&cluster, MEDIUM);
            assert!(sent.iter().any(|copies| *copies >= 18.0), "{name}: {sent:?}");
            assert!(sent.iter().sum::<f64>() < 18.1, "{name}: {sent:?}");
        });
    }
}

#[test]
fn the_writer_sends_one_copy_also_if_writes_overlap() {
    let settings = Settings::new(Chitchat { write_quorum: 2 });
    let config = StoreConfig::new(settings, (1..=5).map(NodeId));
    simulate_with_libraries(6, async || {
        let cluster = start(&config, Delivery::Relay).await;
        let sent =
            || copies_on(&cluster, writer(&cluster), |blobs| blobs.sent_bytes) * (SIZE / MEDIUM) as f64;
        let took = timed_put(&cluster, 1, MEDIUM, &[]).await;
        assert!(took < MEDIUM_COPY * 6 / 5, "{took:?}");
        assert!(sent() < 1.2, "{}", sent());

        let before = sent();
        for round in 2..=9 {
            put(&cluster, round, parameters(round, MEDIUM)).await;
        }
        assert!(sent() - before < 10.0, "eight writes took {} copies", sent() - before);
    });
}

#[test]
fn among_three_nodes_the_first_replica_relays_the_second_copy() {
    let config = StoreConfig::new(Settings::new(Raft), (1..=3).map(NodeId));
    simulate(6, async {
        let cluster = start(&config, Delivery::Relay).await;
        let took = timed_put(&cluster, 1, MEDIUM, &[]).await;
        assert!(took < MEDIUM_COPY * 6 / 5, "{took:?}");

        let sent = copies_sent(&cluster, MEDIUM);
        assert!(sent.iter().all(|copies| *copies < 1.2), "{sent:?}");

        for round in 2..=8 {
            // The training between the writes.
            tokio::time::sleep(MEDIUM_COPY).await;
            timed_put(&cluster, round, MEDIUM, &[]).await;
        }
        let most = copies_sent(&cluster, MEDIUM).into_iter().fold(0.0, f64::max);
        assert!(most < 8.1, "{most}");
    });
}

#[test]
fn the_first_write_of_a_single_chunk_serves_a_quorum_first() {
    let [(_, raft), _] = backends();
    simulate(6, async {
        let cluster = start(&raft, Delivery::Direct).await;
        let took = timed_put(&cluster, 1, SMALL, &[]).await;
        assert!(took < SMALL_COPY * 6, "five copies took {took:?}");
    });
}

#[test]
fn a_first_write_on_very_slow_links_keeps_its_tree() {
    let [(_, raft), _] = backends();
    // Only the larger checkpoint starts with a race.
    for (size, most_copies) in [(MEDIUM, 1.2), (MEDIUM / 4, 2.1)] {
        simulate(6, async {
            let cluster = start(&raft, Delivery::Relay).await;
            cluster
                .running()
                .into_iter()
                .for_each(|node| cluster.network.set_bandwidth(node, BYTES_PER_S / 100));
            put(&cluster, 1, parameters(1, size)).await;
            let sent = copies_on(&cluster, writer(&cluster), |blobs| blobs.sent_bytes) * (SIZE / size) as f64;
            assert!(sent < most_copies, "{sent} copies of {size} B");
        });
    }
}

#[test]
fn a_quorum_of_equally_slow_receivers_is_replaced() {
    let [(_, raft), _] = backends();
    let raft = StoreConfig::new(raft.settings, (1..=5).map(NodeId));
    // The milder slowdown misses no deadline, so only the copies beyond the quorum reveal it.
    for slowdown in [8, 100] {
        simulate(6, async {
            let cluster = start(&raft, Delivery::Direct).await;
            for node in &followers(&cluster)[..2] {
                cluster.network.set_bandwidth(*node, BYTES_PER_S / slowdown);
            }

            let first = timed_put(&cluster, 1, SMALL, &[]).await;
            assert!((SMALL_COPY * 7..SMALL_COPY * 25).contains(&first), "{slowdown}: {first:?}");
            tokio::time::sleep(Duration::from_secs(1)).await;
            let second = timed_put(&cluster, 2, SMALL, &[]).await;
            assert!(second < SMALL_COPY * 3, "{slowdown}: {second:?}");
        });
    }
}

#[test]
fn a_write_moves_on_from_receivers_that_become_slow_or_silent() {
    let [(_, raft), _] = backends();
    for delivery in Delivery::ALL {
        for seed in 1..=2 {
            simulate(seed, async {
                let cluster = start(&StoreConfig { seed, ..raft.clone() }, delivery).await;
                timed_put(&cluster, 1, MEDIUM, &[]).await;

                let bad = &followers(&cluster)[..3];
                cluster.network.pause(bad[0]);
                bad[1..].iter().for_each(|node| cluster.network.set_bandwidth(*node, BYTES_PER_S / 100));
                // A slow node needs the time of 100 copies. The second write knows whom to avoid.
                for (round, copies) in [(2, 25), (3, 6)] {
                    let took = timed_put(&cluster, round, MEDIUM, bad).await;
                    println!("{delivery}, seed {seed}, round {round}: {took:?}");
                    assert!(took < MEDIUM_COPY * copies);
                }
            });
        }
    }
}

#[test]
fn an_epidemic_follows_its_fan_out_at_every_size_and_sends_no_byte_twice() {
    for (name, mut backend) in backends() {
        for size in [SMALL, MEDIUM] {
            let [one, two, five] = [1, 2, 5].map(|fan_out| {
                backend.settings.common.fan_out = Some(fan_out);
                simulate(7, async {
                    let cluster = start(&backend, Delivery::Epidemic).await;
                    let took = timed_put(&cluster, 1, size, &[]).await;

                    let sent = copies_sent(&cluster, size);
                    let by_writer = sent[writer(&cluster).0 as usize - 1];
                    assert!(
                        (by_writer - f64::from(fan_out)).abs() < 0.1,
                        "{name}, {size} B, {fan_out}: {sent:?}"
                    );
                    // A node of the quorum may serve one more after the commit.
                    assert!(
                        sent.iter().all(|copies| *copies < f64::from(fan_out) + 1.1),
                        "{name}, {size} B, {fan_out}: {sent:?}"
                    );
                    assert!(sent.iter().sum::<f64>() < 9.1, "{name}, {size} B, {fan_out}: {sent:?}");
                    took
                })
            });

            assert!(two < five, "{name}, {size} B: {two:?}, {five:?}");
            // Chunks are passed on at once, so a chain of five nodes takes little longer than one copy.
            assert!(size == SMALL || one < MEDIUM_COPY * 3 / 2, "{name}: {one:?}");
        }
    }
}

#[test]
fn a_late_epidemic_prefers_the_spare_that_was_fast_before() {
    let settings = Settings::new(Chitchat { write_quorum: 2 });
    let config = StoreConfig::new(settings, (1..=4).map(NodeId));
    // The random order of the two spares is the same both times, so it starts with the slow one once.
    for slow in 0..2 {
        simulate_with_libraries(12, async || {
            let cluster = start(&config, Delivery::Epidemic).await;
            timed_put(&cluster, 1, SMALL, &[]).await;
            put(&cluster, 2, parameters(2, SMALL)).await;
            let has_both = |node: &NodeId| cluster.store(*node).held().is_some_and(|held| held.id.round == 2);
            let (quorum, spares): (Vec<_>, Vec<_>) = followers(&cluster).into_iter().partition(has_both);

            others_hold(&cluster, Blob::new(parameters(2, SMALL)).digest(), &[]).await;
            cluster.network.set_bandwidth(spares[slow], BYTES_PER_S / 10);
            timed_put(&cluster, 3, SMALL, &[]).await;

            // The write is late after the time of two copies, and the fast spare takes that of one more.
            cluster.network.pause(quorum[0]);
            let took = timed_put(&cluster, 4, SMALL, &quorum).await;
            assert!((SMALL_COPY * 3..SMALL_COPY * 5).contains(&took), "spare {slow} is slow: {took:?}");
        });
    }
}

#[test]
fn a_late_epidemic_turns_to_other_neighbours() {
    let [(_, raft), _] = backends();
    let raft = StoreConfig::new(raft.settings, (1..=5).map(NodeId));
    for pair in [[0, 1], [0, 2], [0, 3], [1, 2], [1, 3], [2, 3]] {
        simulate(11, async {
            let cluster = start(&raft, Delivery::Epidemic).await;
            let usual = timed_put(&cluster, 1, MEDIUM, &[]).await;
            let silent = pair.map(|place| followers(&cluster)[place]);
            silent.iter().for_each(|node| cluster.network.pause(*node));

            // At worst the first spare is silent too. The second one starts after three times the usual time.
            let took = timed_put(&cluster, 2, MEDIUM, &silent).await;
            println!("{silent:?}: {took:?} instead of {usual:?}");
            assert!(took < usual * 4);
        });
    }
}

struct CourierHandler(Arc<Courier>);

#[async_trait::async_trait]
impl Handler for CourierHandler {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        self.0.handle(from, request).await
    }
}

type Couriers = BTreeMap<NodeId, Arc<Courier>>;

/// Gives each node a courier on the learning plane.
fn couriers(cluster: &TestCluster) -> Couriers {
    serve_couriers(cluster, |node| {
        Courier::new(node.planes.learning.clone(), node.store.blobs().clone(), Exchange::Star)
    })
}

fn serve_couriers(cluster: &TestCluster, create: impl Fn(&Node) -> Courier) -> Couriers {
    let mut couriers = BTreeMap::new();
    for node in cluster.running() {
        let transport = &cluster.node(node).planes.learning;
        let courier = Arc::new(create(cluster.node(node)));
        transport.serve(Arc::new(CourierHandler(courier.clone())));
        couriers.insert(node, courier);
    }
    couriers
}

fn courier_bytes(cluster: &TestCluster) -> u64 {
    let sent = |node| cluster.node(node).planes.learning.traffic().bulk.sent_bytes;
    cluster.running().into_iter().map(sent).sum()
}

#[test]
fn the_store_sends_nothing_to_the_nodes_that_a_courier_is_serving() {
    let [(_, raft), _] = backends();
    for delivery in Delivery::ALL {
        simulate(8, async {
            let cluster = start(&raft, delivery).await;
            let couriers = couriers(&cluster);
            let model = Blob::new(parameters(1, MEDIUM));
            let _transfer = couriers[&writer(&cluster)].send(&model, followers(&cluster)[6..].to_vec()).await;
            timed_put(&cluster, 1, MEDIUM, &[]).await;

            let sent = copies_sent(&cluster, MEDIUM);
            assert!(sent.iter().sum::<f64>() < 6.1, "{delivery}: {sent:?}");
        });
    }
}

#[test]
fn a_courier_does_not_repeat_what_the_store_is_delivering() {
    let [(_, raft), _] = backends();
    // The first follower is in the quorum, and the last one is not.
    for (size, place) in [(SMALL, 0), (SMALL, 8), (MEDIUM, 0), (MEDIUM, 8)] {
        simulate(9, async {
            let cluster = start(&raft, Delivery::Relay).await;
            let couriers = couriers(&cluster);
            let model = Blob::new(parameters(1, size));
            let worker = followers(&cluster)[place];
            let sending = async {
                tokio::time::sleep(SMALL_COPY / 2).await;
                let transfer = couriers[&writer(&cluster)].send(&model, vec![worker]).await;
                transfer.unwrap().reached(worker).await;
                couriers[&worker].received(model.digest()).expect("the worker has the model")
            };
            tokio::join!(timed_put(&cluster, 1, size, &[]), sending);

            let sent = courier_bytes(&cluster);
            let copies = sent as f64 / size as f64 + copies_sent(&cluster, size).iter().sum::<f64>();
            assert!(copies < 9.1, "{copies} copies of {size} bytes");
        });
    }
}

/// As in Flower, where the model is a part of the checkpoint, and is sent as soon as a quorum has that.
#[test]
fn a_courier_waits_for_a_checkpoint_whose_manifest_is_still_on_its_way() {
    let [(_, raft), _] = backends();
    for (nodes, delay_ms) in [(3, 20), (5, 20), (10, 1)] {
        simulate(11, async {
            let mut config = StoreConfig::new(raft.settings.clone(), (1..=nodes).map(NodeId));
            config.settings.common.exchange = Exchange::Swarm;
            let link = LinkSpec {
                delay: Duration::from_millis(delay_ms),
                bandwidth_bytes_per_s: Some(BYTES_PER_S),
                ..LinkSpec::default()
            };
            let cluster = TestCluster::new(config).with_link(link).start().await;
            let writer = cluster.agreed(None).await.node;
            let couriers = serve_couriers(&cluster, |node| node.courier(Slot::Global));

            // The first write is special: it sends the manifest to three nodes, to find the fastest.
            for round in 1..=3 {
                let model = parameters(round, SIZE);
                put(&cluster, round, [&model[..], b"the strategy's state"].concat().into()).await;
                // The ServerApp prepares its next message.
                tokio::time::sleep(Duration::from_millis(1)).await;
                let model = couriers[&writer].blobs().import(&Blob::new(model)).await.unwrap();
                let transfer = couriers[&writer].spread(&model, cluster.others(writer)).unwrap();
                for node in cluster.others(writer) {
                    transfer.reached(node).await;
                    assert!(couriers[&node].received(model.digest()).is_some());
                }
            }

            let copies = courier_bytes(&cluster) as f64 / SIZE as f64;
            assert!(copies < 0.1, "{nodes} nodes, {delay_ms} ms: the couriers sent {copies} copies");
        });
    }
}

#[test]
fn copies_of_an_older_write_do_not_start_between_a_courier_and_the_next_write() {
    let [(_, raft), _] = backends();
    simulate(10, async {
        let cluster = start(&raft, Delivery::Direct).await;
        let couriers = couriers(&cluster);
        put(&cluster, 1, parameters(1, MEDIUM)).await;

        let model = Blob::new(parameters(2, MEDIUM));
        let workers = followers(&cluster)[..3].to_vec();
        let transfer = couriers[&writer(&cluster)].send(&model, workers.clone()).await.unwrap();
        for worker in workers {
            transfer.reached(worker).await;
        }
        // The workers evaluate the model.
        tokio::time::sleep(Duration::from_millis(50)).await;

        let took = timed_put(&cluster, 2, MEDIUM, &[]).await;
        assert!(took < MEDIUM_COPY * 5 / 2, "two copies took {took:?}");
    });
}

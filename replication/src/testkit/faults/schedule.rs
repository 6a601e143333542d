//! Generates random fault schedules as a pure function of a seed.
//!
//! Node faults and link faults are generated as two independent sequences (*tracks*), so a node fault can
//! overlap a link fault. Within a track, each fault ends before the next one starts. This module is
//! independent of the backend and the network.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::NodeId;

/// A fault, or the end of one.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Fault {
    /// The node loses power, and with it its memory and its unflushed writes.
    Crash(NodeId),
    /// A crashed node restarts with what it has on disk.
    Restart(NodeId),
    /// A crashed node gets an empty disk.
    Wipe(NodeId),
    /// The node appears frozen: messages to and from it are held back until it resumes.
    Pause(NodeId),
    Resume(NodeId),
    /// The network is partitioned into these two groups.
    Partition(Vec<NodeId>, Vec<NodeId>),
    Cut(NodeId, NodeId),
    /// All cuts and omission faults end.
    Repair,
    /// Links lose, duplicate and reorder messages.
    Impair {
        /// Probability that a packet is lost.
        loss: f64,
        /// Probability that a request arrives twice.
        duplication: f64,
        /// Maximum of the random delay of a message.
        jitter: Duration,
    },
    EndImpairment,
    /// Messages from or to the node are silently lost (omission faults), until [`Fault::Repair`].
    Omit {
        node: NodeId,
        /// Whether messages that the node sends are lost.
        to_send: bool,
        /// Whether messages sent to the node are lost.
        to_receive: bool,
    },
    /// The liveness connections from these nodes to the aggregator close although the aggregator is alive, so
    /// the nodes wrongly conclude that it crashed.
    FalseAlarm(Vec<NodeId>),
}

/// The kinds of faults of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kinds {
    /// The standard mix: crashes, pauses, partitions, cuts and impaired links.
    Any,
    /// Only crashes of nodes.
    Crashes,
    /// All nodes lose power at once, several times. Some return late, so the others must do without their disks.
    Blackouts,
    /// The standard mix, while two nodes join and one leaves.
    Members,
    /// The standard mix, while one in a hundred frames has a flipped bit.
    Corruption,
    /// Crashes, pauses and omission faults.
    Omissions,
    /// The standard mix, with Byzantine nodes.
    Byzantine,
    /// The standard mix, in which the first leader becomes Byzantine.
    ByzantineLeader,
    /// The standard mix, in which a partition cuts off one more node every few seconds. To the rest, the fleet
    /// seems to shrink, while the nodes that were cut off may come to be a majority.
    Shrinking,
    /// The standard mix, while the first leader and some other nodes have slow links. The faults begin while
    /// the store moves leadership and votes away from these nodes.
    SlowLinks,
}

#[derive(Debug, Clone)]
pub(crate) struct Bounds {
    pub(crate) nodes: Vec<NodeId>,
    /// Maximum number of nodes that are down at once. Without restarts, this limits the total number of
    /// crashes.
    pub(crate) losses: u32,
    pub(crate) restarts: bool,
    /// Whether the first node that restarts has lost its disk.
    pub(crate) wipes: bool,
    pub(crate) kinds: Kinds,
    /// Whether nodes have liveness connections, which enables false alarms.
    pub(crate) liveness: bool,
    /// The time by which all faults have ended.
    pub(crate) until: Duration,
}

/// No fault is injected before this time, so that the cluster can start.
const FIRST_FAULT: Duration = Duration::from_secs(2);

fn between(rng: &mut ChaCha8Rng, from_ms: u64, to_ms: u64) -> Duration {
    Duration::from_millis(rng.random_range(from_ms..to_ms))
}

/// Returns the faults for `seed`, sorted by time. At the end of the schedule, all nodes that can restart are
/// up, and all links are repaired.
fn schedule(seed: u64, bounds: &Bounds) -> Vec<(Duration, Fault)> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    if bounds.kinds == Kinds::Blackouts {
        return blackout_track(&mut rng, bounds);
    }

    let mut schedule = node_track(&mut rng, bounds);
    match bounds.kinds {
        Kinds::Crashes => {}
        Kinds::Shrinking => schedule.extend(shrinking_track(&mut rng, bounds)),
        _ => schedule.extend(link_track(&mut rng, bounds)),
    }
    if bounds.liveness && bounds.kinds == Kinds::Any {
        schedule.extend(alarm_track(seed, bounds));
    }
    schedule.sort_by_key(|(at, _)| *at);
    schedule
}

/// A fault, or a change of members.
pub(crate) enum Event {
    Fault(Fault),
    Join(NodeId),
    Leave(NodeId),
}

/// Returns the faults and the changes of members for `seed`, sorted by time.
pub(crate) fn events(seed: u64, bounds: &Bounds) -> Vec<(Duration, Event)> {
    let faults = schedule(seed, bounds);
    let mut events: Vec<_> = faults.into_iter().map(|(at, fault)| (at, Event::Fault(fault))).collect();
    if bounds.kinds == Kinds::Members {
        events.extend(member_track(seed));
        events.sort_by_key(|(at, _)| *at);
    }
    events
}

/// Returns when nodes 6 and 7 join and an initial member leaves, independently of the faults.
fn member_track(seed: u64) -> [(Duration, Event); 3] {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x6d65_6d62_6572_7321);
    [
        (FIRST_FAULT + between(&mut rng, 0, 12_000), Event::Join(NodeId(6))),
        (FIRST_FAULT + between(&mut rng, 0, 12_000), Event::Join(NodeId(7))),
        (FIRST_FAULT + between(&mut rng, 0, 16_000), Event::Leave(NodeId(rng.random_range(1..=5)))),
    ]
}

fn node_track(rng: &mut ChaCha8Rng, bounds: &Bounds) -> Vec<(Duration, Fault)> {
    let mut track = Vec::new();
    let mut down = BTreeSet::new();
    let mut wipes = bounds.wipes;
    let mut at = FIRST_FAULT + between(rng, 0, 2000);
    loop {
        let ends = at + between(rng, 200, 8000);
        if ends >= bounds.until {
            break;
        }
        let Some(node) = bounds.nodes.iter().filter(|node| !down.contains(*node)).copied().choose(rng) else {
            break;
        };

        let may_crash = (down.len() as u32) < bounds.losses;
        let crashes = bounds.kinds == Kinds::Crashes || rng.random_bool(0.4);
        if crashes && may_crash {
            track.push((at, Fault::Crash(node)));
            if bounds.restarts {
                track.extend(std::mem::take(&mut wipes).then_some((at, Fault::Wipe(node))));
                track.push((ends, Fault::Restart(node)));
            } else {
                down.insert(node);
            }
        } else if bounds.kinds != Kinds::Crashes {
            track.push((at, Fault::Pause(node)));
            track.push((ends, Fault::Resume(node)));
        }
        at = ends + between(rng, 100, 3000);
    }
    track
}

fn blackout_track(rng: &mut ChaCha8Rng, bounds: &Bounds) -> Vec<(Duration, Fault)> {
    assert!(bounds.restarts, "only nodes with disks survive a blackout");
    let mut track = Vec::new();
    let mut nodes = bounds.nodes.clone();
    let mut at = FIRST_FAULT + between(rng, 0, 2000);
    loop {
        let first_return = at + between(rng, 100, 500);
        // Admission waits two seconds for the late nodes.
        let last_return = first_return + between(rng, 3000, 5000);
        if last_return >= bounds.until {
            return track;
        }

        nodes.shuffle(rng);
        let (late, early) = nodes.split_at(rng.random_range(0..=bounds.losses) as usize);
        track.extend(nodes.iter().map(|node| (at, Fault::Crash(*node))));
        track.extend(early.iter().map(|node| (first_return, Fault::Restart(*node))));
        track.extend(late.iter().map(|node| (last_return, Fault::Restart(*node))));
        at = last_return + between(rng, 100, 3000);
    }
}

fn link_track(rng: &mut ChaCha8Rng, bounds: &Bounds) -> Vec<(Duration, Fault)> {
    let mut track = Vec::new();
    let mut at = FIRST_FAULT + between(rng, 0, 2000);
    loop {
        let ends = at + between(rng, 200, 8000);
        if ends >= bounds.until {
            return track;
        }

        let mut nodes = bounds.nodes.clone();
        nodes.shuffle(rng);
        let omits = bounds.kinds == Kinds::Omissions;
        let (fault, end) = match rng.random_range(0..4) {
            way if omits => {
                let fault = Fault::Omit { node: nodes[0], to_send: way != 1, to_receive: way != 0 };
                (fault, Fault::Repair)
            }
            0 => (Fault::Cut(nodes[0], nodes[1]), Fault::Repair),
            1 => {
                let side = rng.random_range(1..nodes.len());
                let rest = nodes.split_off(side);
                (Fault::Partition(nodes, rest), Fault::Repair)
            }
            _ => {
                let loss = rng.random_range(0.0..0.3);
                let duplication = rng.random_range(0.0..0.5);
                (Fault::Impair { loss, duplication, jitter: between(rng, 1, 80) }, Fault::EndImpairment)
            }
        };

        track.push((at, fault));
        track.push((ends, end));
        at = ends + between(rng, 100, 3000);
    }
}

/// Returns partitions that move one node at a time to the other side, and heal now and then.
fn shrinking_track(rng: &mut ChaCha8Rng, bounds: &Bounds) -> Vec<(Duration, Fault)> {
    let mut track = Vec::new();
    let mut nodes = bounds.nodes.clone();
    let mut cut_off = 0;
    let mut at = FIRST_FAULT + between(rng, 0, 1000);
    while at < bounds.until {
        track.push((at, Fault::Repair));
        if cut_off == 0 {
            nodes.shuffle(rng);
        }
        cut_off = if rng.random_bool(0.1) { 0 } else { (cut_off + 1) % (nodes.len() - 1) };
        if cut_off > 0 {
            track.push((at, Fault::Partition(nodes[..cut_off].to_vec(), nodes[cut_off..].to_vec())));
        }
        at += between(rng, 500, 5000);
    }
    track.push((bounds.until, Fault::Repair));
    track
}

/// Returns the false alarms of a schedule, in which nodes wrongly conclude that the aggregator has crashed.
/// They use a separate random generator, so that enabling liveness connections does not change the other
/// faults of a seed.
fn alarm_track(seed: u64, bounds: &Bounds) -> Vec<(Duration, Fault)> {
    let mut rng = ChaCha8Rng::seed_from_u64(!seed);
    let mut track = Vec::new();
    let mut at = FIRST_FAULT + between(&mut rng, 0, 1000);
    while at < bounds.until {
        let mut nodes = bounds.nodes.clone();
        nodes.shuffle(&mut rng);
        nodes.truncate(rng.random_range(1..=nodes.len()));
        track.push((at, Fault::FalseAlarm(nodes)));
        at += between(&mut rng, 50, 2000);
    }
    track
}

#[test]
fn faults_end_and_respect_their_bounds() {
    let bounds = |restarts| Bounds {
        nodes: (1..=5).map(NodeId).collect(),
        losses: 2,
        restarts,
        wipes: restarts,
        kinds: Kinds::Any,
        liveness: restarts,
        until: Duration::from_secs(25),
    };

    let mut kinds = BTreeSet::new();
    for seed in 0..200 {
        for restarts in [false, true] {
            let schedule = schedule(seed, &bounds(restarts));
            assert_eq!(schedule, self::schedule(seed, &bounds(restarts)));
            let mut down = BTreeSet::new();
            let mut paused = BTreeSet::new();
            let mut cut = false;
            let mut impaired = false;
            let mut last = Duration::ZERO;
            for (at, fault) in schedule {
                assert!(at >= last && at >= FIRST_FAULT && at < bounds(restarts).until);
                last = at;
                let described = format!("{fault:?}");
                kinds.insert(
                    described
                        .split(|c: char| !c.is_alphabetic())
                        .next()
                        .expect("the simulation is set up correctly")
                        .to_owned(),
                );
                match fault {
                    Fault::Crash(node) => assert!(down.insert(node) && down.len() <= 2),
                    Fault::Restart(node) => assert!(restarts && down.remove(&node)),
                    Fault::Wipe(node) => assert!(down.contains(&node)),
                    Fault::Pause(node) => assert!(!down.contains(&node) && paused.insert(node)),
                    Fault::Resume(node) => assert!(paused.remove(&node)),
                    Fault::Partition(one, other) => {
                        assert!(!one.is_empty() && !other.is_empty() && one.len() + other.len() == 5);
                        cut = true;
                    }
                    Fault::Cut(one, other) => {
                        assert_ne!(one, other);
                        cut = true;
                    }
                    Fault::Omit { .. } => panic!("only with Kinds::Omissions"),
                    Fault::Repair => cut = false,
                    Fault::FalseAlarm(nodes) => assert!(restarts && !nodes.is_empty()),
                    Fault::Impair { .. } => impaired = true,
                    Fault::EndImpairment => impaired = false,
                }
            }
            assert!(paused.is_empty() && !cut && !impaired && (!restarts || down.is_empty()), "seed {seed}");
        }
    }
    assert_eq!(kinds.len(), 11, "every kind occurs: {kinds:?}");
}

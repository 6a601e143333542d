//! Tests when, and on which nodes, the timeline schedules faults and membership changes.

use replication::{CheckpointId, Digest, Guarantee};

use super::*;

fn epoch(counter: u64, node: u64) -> Epoch {
    Epoch { counter, node: NodeId(node) }
}

fn started(epoch: Epoch, round: u64) -> NodeEvent {
    NodeEvent::Federated(Event::RoundStarted { epoch, round, workers: 3 })
}

fn fit(epoch: Epoch, round: u64) -> NodeEvent {
    NodeEvent::Federated(Event::FitStarted { epoch, round })
}

fn finished(epoch: Epoch, round: u64, round_ns: u64) -> NodeEvent {
    NodeEvent::Federated(Event::RoundFinished {
        epoch,
        round,
        round_ns,
        fit_ns: 0,
        unsafe_ns: None,
        fit_workers: 3,
        fit_examples: 1,
        train_loss: None,
        evaluate_workers: 3,
        digest: Digest::of(b""),
    })
}

/// Creates a timeline for five nodes.
fn timeline(faults: &[&str]) -> Timeline {
    seeded(faults, 7)
}

fn seeded(faults: &[&str], seed: u64) -> Timeline {
    let faults: Vec<Fault> = faults.iter().map(|text| text.parse().unwrap()).collect();
    Timeline::new(&faults, &[], &[1, 2, 3, 4, 5].map(NodeId), &[], seed)
}

/// Returns the ids of the nodes that `actions` inject faults on, in order. A fault that found no target
/// appears as 0.
fn affected(actions: &[Action]) -> Vec<u64> {
    let nodes = |action: &Action| match action {
        Action::Inject { nodes, .. } => nodes.iter().map(|node| node.0).collect(),
        Action::Missed { .. } => vec![0],
        Action::Repair { .. } | Action::Join { .. } | Action::Leave { .. } => panic!("{action:?}"),
    };
    actions.iter().flat_map(nodes).collect()
}

/// Starts round 1 with node 1 as aggregator. Training begins at 100 ns.
fn begin(faults: &mut Timeline) -> Vec<Action> {
    faults.observe(90, NodeId(1), &started(epoch(1, 1), 1));
    faults.observe(100, NodeId(2), &fit(epoch(1, 1), 1))
}

fn put_started(round: u64) -> NodeEvent {
    NodeEvent::Federated(Event::CheckpointStarted { id: CheckpointId::of_round(round, epoch(1, 1)) })
}

/// Reports a put that took 100 ns.
fn acknowledged(round: u64) -> NodeEvent {
    NodeEvent::Federated(Event::CheckpointPut {
        id: CheckpointId::of_round(round, epoch(1, 1)),
        digest: Digest::of(b""),
        bytes: 0,
        put_ns: 100,
        guarantee: Guarantee::Majority { of: 5 },
        replicas: Vec::new(),
    })
}

#[test]
fn a_fault_strikes_halfway_through_a_put_or_at_its_earlier_end() {
    let mut faults = timeline(&["kill@aggregator,put:2"]);
    begin(&mut faults);
    for (at_ns, event) in [(200, put_started(1)), (300, acknowledged(1)), (400, put_started(2))] {
        assert!(faults.observe(at_ns, NodeId(1), &event).is_empty());
    }
    assert_eq!(faults.next_ns(), Some(450));
    assert_eq!(affected(&faults.clone().advance(450)), [1]);
    assert_eq!(affected(&faults.clone().observe(410, NodeId(1), &acknowledged(2))), [1]);

    faults.died(NodeId(1));
    assert_eq!(faults.next_ns(), None);
}

#[test]
fn a_fault_that_has_missed_an_acknowledgement_waits_for_the_next() {
    let mut faults = timeline(&["kill@node:5,time:1s", "kill@aggregator,ack:1"]);
    faults.begin_load(0);
    begin(&mut faults);
    assert!(faults.observe(300, NodeId(1), &acknowledged(1)).is_empty());
    assert_eq!(affected(&faults.advance(1_000_000_000)), [5]);

    assert!(faults.observe(2_000_000_000, NodeId(1), &put_started(2)).is_empty());
    assert!(faults.advance(3_000_000_000).is_empty());
    assert_eq!(affected(&faults.observe(3_000_000_000, NodeId(1), &acknowledged(2))), [1]);
}

#[test]
fn a_fault_is_injected_in_the_middle_of_its_round_in_either_order_of_events() {
    let e = epoch(1, 1);
    let mut faults = timeline(&["kill@aggregator,round:2"]);
    assert!(faults.observe(0, NodeId(1), &started(e, 1)).is_empty());
    assert!(faults.observe(0, NodeId(2), &fit(e, 1)).is_empty());
    assert!(faults.observe(0, NodeId(2), &fit(e, 2)).is_empty(), "the round was not seen to start");
    assert!(faults.observe(0, NodeId(1), &finished(e, 1, 10)).is_empty());
    assert_eq!(affected(&faults.observe(0, NodeId(1), &started(e, 2))), [1]);
    assert!(faults.remaining().is_empty());
    assert!(faults.observe(0, NodeId(3), &fit(e, 2)).is_empty());
}

#[test]
fn only_a_random_fault_strikes_during_the_put_of_the_previous_round() {
    let e = epoch(1, 1);
    let in_round_2 = |fault| {
        let mut faults = timeline(&[fault]);
        begin(&mut faults);
        assert!(faults.observe(1090, NodeId(1), &started(e, 2)).is_empty());
        assert!(faults.observe(1090, NodeId(2), &fit(e, 2)).is_empty());
        faults
    };

    let mut fixed = in_round_2("kill@aggregator,round:2");
    assert!(fixed.advance(2090).is_empty());
    assert_eq!(affected(&fixed.observe(3000, NodeId(1), &finished(e, 1, 1000))), [1]);

    assert_eq!(affected(&in_round_2("kill@aggregator,random:2").advance(2090)), [1]);
}

#[test]
fn the_second_aggregator_is_killed_in_its_own_round() {
    let mut faults = timeline(&["kill@aggregator,round:1", "kill@aggregator,round:1"]);
    faults.observe(0, NodeId(1), &started(epoch(1, 1), 1));
    assert_eq!(affected(&faults.observe(0, NodeId(2), &fit(epoch(1, 1), 1))), [1]);
    assert!(
        faults.observe(0, NodeId(3), &fit(epoch(1, 1), 1)).is_empty(),
        "late news of the dead aggregator"
    );
    faults.observe(0, NodeId(3), &started(epoch(2, 3), 2));
    assert_eq!(affected(&faults.observe(0, NodeId(2), &fit(epoch(2, 3), 2))), [3]);
}

#[test]
fn several_nodes_can_be_killed_in_one_round_and_a_dead_one_is_missed() {
    let e = epoch(1, 1);
    let mut faults = timeline(&["kill@worker,round:1", "kill@node:2,round:1", "kill@node:3,round:1"]);
    faults.observe(0, NodeId(1), &started(e, 1));
    assert_eq!(
        affected(&faults.observe(0, NodeId(2), &fit(e, 1))),
        [2],
        "only the fault that has its worker"
    );
    assert_eq!(affected(&faults.observe(0, NodeId(4), &fit(e, 1))), [0, 3]);
}

#[test]
fn a_fault_can_wait_for_a_voter_to_be_replaced_since_the_one_before() {
    let voters = |joined: Option<u64>| {
        let voters = vec![NodeId(2)];
        NodeEvent::Store(StoreEvent::VotersChanged { lost: None, joined: joined.map(NodeId), voters })
    };
    let mut faults = timeline(&["kill@aggregator,round:1", "kill@aggregator,voters-changed"]);
    assert!(faults.observe(0, NodeId(1), &voters(Some(5))).is_empty(), "before the first fault");
    faults.observe(0, NodeId(1), &started(epoch(1, 1), 1));
    assert_eq!(affected(&faults.observe(0, NodeId(2), &fit(epoch(1, 1), 1))), [1]);
    faults.observe(0, NodeId(3), &started(epoch(2, 3), 1));
    assert!(faults.observe(0, NodeId(2), &fit(epoch(2, 3), 1)).is_empty());
    assert!(faults.observe(0, NodeId(3), &voters(None)).is_empty(), "bootstrapping is not a replacement");
    assert_eq!(affected(&faults.observe(0, NodeId(3), &voters(Some(4)))), [3]);
}

#[test]
fn a_late_event_of_a_dead_worker_triggers_no_fault() {
    let e = epoch(1, 1);
    let mut faults = timeline(&["kill@node:4,round:1", "kill@worker,round:1"]);
    faults.died(NodeId(2));
    faults.observe(0, NodeId(1), &started(e, 1));
    assert!(faults.observe(0, NodeId(2), &fit(e, 1)).is_empty(), "a dead node's late event");
    assert_eq!(faults.remaining().len(), 2);
}

#[test]
fn non_fatal_faults_end_on_schedule_or_with_the_job() {
    let mut faults = timeline(&["stop@aggregator,round:1,for:50ms", "partition@worker,round:2"]);
    assert_eq!(affected(&begin(&mut faults)), [1]);
    let ends_ns = 100 + 50_000_000;
    assert_eq!(faults.next_ns(), Some(ends_ns));
    assert!(faults.advance(ends_ns - 1).is_empty());
    let repaired = faults.advance(ends_ns);
    assert!(
        matches!(&repaired[..], [Action::Repair { fault, nodes }]
            if fault.kind == Kind::Stop && *nodes == [NodeId(1)]),
        "{repaired:?}"
    );
    assert_eq!((faults.next_ns(), faults.advance(ends_ns)), (None, Vec::new()));
    // Stopping node 1 ended its round. Now that it has resumed, it can become the aggregator again.
    faults.observe(ends_ns, NodeId(1), &started(epoch(3, 1), 2));
    assert_eq!(affected(&faults.observe(ends_ns, NodeId(3), &fit(epoch(3, 1), 2))), [3]);
    assert_eq!(faults.next_ns(), None);
    assert!(matches!(&faults.repair()[..], [Action::Repair { nodes, .. }] if *nodes == [NodeId(3)]));
    assert!(faults.repair().is_empty());
}

#[test]
fn a_node_with_a_fault_gets_no_second_one() {
    let mut faults = timeline(&["stop@aggregator,round:1", "kill@aggregator,round:1", "kill@node:1,round:1"]);
    assert_eq!(affected(&begin(&mut faults)), [1]);
    assert!(faults.observe(101, NodeId(3), &fit(epoch(1, 1), 1)).is_empty(), "late news");
    faults.observe(102, NodeId(2), &started(epoch(2, 2), 1));
    assert_eq!(affected(&faults.observe(103, NodeId(3), &fit(epoch(2, 2), 1))), [2]);
    faults.observe(104, NodeId(3), &started(epoch(3, 3), 1));
    assert_eq!(affected(&faults.observe(105, NodeId(4), &fit(epoch(3, 3), 1))), [0], "node 1 is stopped");
}

#[test]
fn a_partition_cuts_both_ways_and_losses_add_up() {
    let shares = |faults: &Timeline, from: u64| -> Vec<(u64, u64)> {
        let percent = |loss: &LinkLoss| (loss.to.0, (loss.share * 100.0).round() as u64);
        faults.impairment(NodeId(from)).losses.iter().map(percent).collect()
    };
    let mut faults = timeline(&["loss:50@node:2,round:1", "loss:20@node:3,round:1"]);
    assert_eq!(shares(&faults, 2), []);
    begin(&mut faults);
    assert_eq!(shares(&faults, 1), [(2, 50), (3, 20)]);
    assert_eq!(shares(&faults, 2), [(1, 50), (3, 60), (4, 50), (5, 50)]);
    let mut faults = timeline(&["partition@aggregator,round:1,for:1ms"]);
    begin(&mut faults);
    assert_eq!(shares(&faults, 1), [(2, 100), (3, 100), (4, 100), (5, 100)]);
    assert_eq!(shares(&faults, 4), [(1, 100)]);
    faults.advance(2_000_000);
    assert_eq!((shares(&faults, 1), shares(&faults, 4)), (vec![], vec![]));
}

#[test]
fn omission_is_one_way_and_corruption_applies_to_the_sender() {
    let mut faults =
        timeline(&["omit-send@node:2,round:1", "omit-receive@node:3,round:1", "corrupt:25@node:4,round:1"]);
    begin(&mut faults);
    // Node 2 is no longer healthy, so the next fault waits for another worker.
    faults.observe(101, NodeId(5), &fit(epoch(1, 1), 1));
    let losses = |from: u64| -> Vec<(u64, f64)> {
        faults.impairment(NodeId(from)).losses.iter().map(|loss| (loss.to.0, loss.share)).collect()
    };
    assert_eq!(losses(1), [(3, 1.0)]);
    assert_eq!(losses(2), [(1, 1.0), (3, 1.0), (4, 1.0), (5, 1.0)]);
    assert_eq!(losses(3), []);
    let corrupt = |from| (faults.impairment(NodeId(from)).corrupt * 100.0).round() as u64;
    assert_eq!((corrupt(3), corrupt(4)), (0, 25));
    assert_eq!(faults.healthy_nodes(), [1, 4, 5].map(NodeId));
    let mut faults = timeline(&["byzantine:20@node:4,round:1"]);
    begin(&mut faults);
    assert_eq!([3, 4].map(|node| faults.impairment(NodeId(node)).byzantine > 0.19), [false, true]);
}

#[test]
fn a_slow_node_is_delayed_until_the_fault_ends() {
    let delays = |faults: &Timeline| [1, 2].map(|node| faults.impairment(NodeId(node)).delay_ns);
    let mut faults = timeline(&["delay:40ms@aggregator,round:1,for:1ms", "delay:2ms@node:1,round:1"]);
    assert_eq!(delays(&faults), [0, 0]);
    begin(&mut faults);
    assert_eq!(delays(&faults), [42_000_000, 0]);
    faults.advance(2_000_000);
    assert_eq!(delays(&faults), [2_000_000, 0]);
}

#[test]
fn majority_and_minority_have_the_right_size_and_include_the_aggregator() {
    for seed in 0..20 {
        for (who, size) in [("majority", 3), ("minority", 2)] {
            let mut faults = seeded(&[&format!("partition@{who},round:1"), "kill@aggregator,round:1"], seed);
            let actions = begin(&mut faults);
            let Action::Inject { nodes, .. } = &actions[0] else { panic!("{actions:?}") };
            assert_eq!((nodes.len(), nodes.contains(&NodeId(1))), (size, true), "{actions:?}");
            // If the aggregator is on the majority side of the partition, it keeps leading, so the next fault
            // can kill it. On the minority side it no longer counts as the aggregator.
            let continues = faults.round_in_progress(epoch(1, 1), 2).is_some() || actions.len() == 2;
            assert_eq!(continues, who == "majority", "{actions:?}");
        }
    }
}

#[test]
fn the_seed_picks_random_targets_among_healthy_nodes() {
    let pick = |seed| affected(&begin(&mut seeded(&["kill@node:3,round:1", "kill@random,round:1"], seed)));
    let picked: BTreeSet<u64> = (0..100).map(|seed| pick(seed)[1]).collect();
    assert_eq!(picked, BTreeSet::from([1, 2, 4, 5]));
    assert_eq!(pick(5), pick(5));
}

#[test]
fn members_join_and_leave_on_schedule_and_only_members_get_faults() {
    let changes = ["join@round:1", "join@round:2", "leave@aggregator,round:2"];
    let changes = changes.map(|text| text.parse().unwrap());
    let faults = ["kill@node:6,round:1", "kill@node:1,round:3"].map(|text| text.parse().unwrap());
    let nodes = [1, 2, 3].map(NodeId);
    let newcomers = [6, 7].map(NodeId);
    let mut timeline = Timeline::new(&faults, &changes, &nodes, &newcomers, 7);
    // The fault on node 6 finds no target, because that node has not joined yet.
    let first = begin(&mut timeline);
    assert!(matches!(&first[..], [Action::Missed { .. }, Action::Join { node: NodeId(6) }]), "{first:?}");
    timeline.observe(0, NodeId(1), &finished(epoch(1, 1), 1, 5));
    timeline.observe(0, NodeId(1), &started(epoch(1, 1), 2));
    let second = timeline.observe(0, NodeId(6), &fit(epoch(1, 1), 2));
    let expected = [Action::Join { node: NodeId(7) }, Action::Leave { node: NodeId(1) }];
    assert_eq!(second, expected);
    assert_eq!(timeline.healthy_nodes(), [2, 3, 6, 7].map(NodeId));
    // A node that has left is no longer the aggregator, and faults miss it.
    timeline.observe(0, NodeId(1), &finished(epoch(1, 1), 2, 5));
    timeline.observe(0, NodeId(1), &started(epoch(1, 1), 3));
    assert!(timeline.observe(0, NodeId(6), &fit(epoch(1, 1), 3)).is_empty());
    timeline.observe(0, NodeId(2), &started(epoch(2, 2), 3));
    assert_eq!(affected(&timeline.observe(0, NodeId(6), &fit(epoch(2, 2), 3))), [0]);
    timeline.died(NodeId(3));
    timeline.replaced(NodeId(3), NodeId(8));
    assert_eq!(timeline.healthy_nodes(), [2, 6, 7, 8].map(NodeId));
    assert_eq!(timeline.remaining(), []);
}

#[test]
fn a_random_time_is_a_fraction_of_the_previous_round() {
    let moment = |seed| {
        let mut faults = seeded(&["kill@aggregator,random:2"], seed);
        let e = epoch(1, 1);
        begin(&mut faults);
        faults.observe(1000, NodeId(1), &finished(e, 1, 900_000));
        assert_eq!(faults.next_ns(), None);
        assert!(faults.observe(1100, NodeId(1), &started(e, 2)).is_empty());
        let drawn_ns = faults.next_ns().unwrap();
        assert!(faults.advance(drawn_ns - 1).is_empty());
        assert_eq!(affected(&faults.advance(drawn_ns)), [1]);
        drawn_ns
    };
    let moments: Vec<u64> = (0..200).map(moment).collect();
    assert!(moments.iter().all(|moment| (1100..901_100).contains(moment)), "{moments:?}");
    for third in 0..3 {
        let span = 1100 + third * 300_000..1100 + (third + 1) * 300_000;
        let count = moments.iter().filter(|moment| span.contains(*moment)).count();
        assert!((40..100).contains(&count), "{third}: {count}");
    }
    assert_eq!(moment(3), moments[3]);
}

#[test]
fn a_fault_due_between_rounds_waits_for_the_next_round() {
    let mut faults = timeline(&["kill@aggregator,random:2"]);
    let e = epoch(1, 1);
    begin(&mut faults);
    faults.observe(1000, NodeId(1), &finished(e, 1, 1_000_000));
    faults.observe(1100, NodeId(1), &started(e, 2));
    let drawn_ns = faults.next_ns().unwrap();
    faults.observe(1200, NodeId(1), &finished(e, 2, 50));
    assert_eq!(faults.next_ns(), None, "no busy waiting");
    assert!(faults.advance(drawn_ns + 1).is_empty());
    assert_eq!(affected(&faults.observe(drawn_ns + 2, NodeId(1), &started(e, 3))), [1]);
}

#[test]
fn poisson_faults_overlap_and_keep_their_mean_interval() {
    const SECOND_NS: u64 = 1_000_000_000;
    let mut faults = timeline(&["delay:1ms@random,poisson:1s,for:3s"]);
    faults.begin_load(0);
    let mut injected = 0;
    let mut active = 0;
    let mut most_active = 0;
    while let Some(now_ns) = faults.next_ns().filter(|now_ns| *now_ns < 1000 * SECOND_NS) {
        for action in faults.advance(now_ns) {
            let is_injection = matches!(action, Action::Inject { .. });
            injected += i32::from(is_injection);
            active += if is_injection { 1 } else { -1 };
            most_active = most_active.max(active);
        }
    }
    assert!((900..1100).contains(&injected) && most_active > 5, "{injected}, {most_active}");
}

//! The rules that follow from the settings of each backend.

use protocols::gossip::Thousandths;
use protocols::{Gossip, Ledger, Local, Memory, Raft, RaftSubset};
use replication::backend::AnyOptions;
use replication::checkpoint::DEFAULT_RETAINED;
use replication::config::{CommonOptions, ElectionTimeout, Exchange, Payload};
use replication::protocol::{Membership, Replicas};
use replication::{NodeId, Settings};

fn plan(options: impl Into<replication::backend::AnyOptions>) -> Settings {
    Settings {
        options: options.into(),
        common: CommonOptions {
            adaptive: false,
            adaptive_heartbeat: false,
            payload: Payload::Inline,
            delivery: replication::config::Delivery::Relay,
            fan_out: None,
            replicas: None,
            exchange: Exchange::Star,
            compression: Default::default(),
            election_timeout: ElectionTimeout { from_ms: 1000, to_ms: 2000 },
            heartbeat_ns: 100_000_000,
            fast_failover: false,
            autopilot: None,
            ignore_links: false,
        },
    }
}

fn ids(nodes: impl IntoIterator<Item = u64>) -> Vec<NodeId> {
    nodes.into_iter().map(NodeId).collect()
}

fn membership(
    members: impl IntoIterator<Item = u64>,
    alive: impl IntoIterator<Item = u64>,
    voters: impl IntoIterator<Item = u64>,
) -> Membership {
    let members = ids(members);
    Membership { initial_members: members.len(), members, alive: ids(alive), voters: ids(voters) }
}

fn subset() -> AnyOptions {
    RaftSubset { voters: 3 }.into()
}
fn gossip() -> AnyOptions {
    Gossip { write_quorum: 6, suspicion: Thousandths(6000) }.into()
}

#[test]
fn a_shortfall_is_reported_once_the_backend_cannot_acknowledge() {
    let short = |options: AnyOptions, alive: u64, voters: &[u64]| {
        plan(options.clone()).shortfall(&membership(1..=10, 1..=alive, voters.iter().copied()))
    };
    assert_eq!(short(Raft.into(), 6, &[]), None);
    let words = short(Raft.into(), 5, &[]).unwrap().to_string();
    assert_eq!(words, "no majority is left: 5 of 10 nodes alive, 6 needed");
    assert_eq!(short(subset(), 2, &[]), None, "the voters are not known yet");
    assert_eq!(short(subset(), 2, &[1, 2, 9]), None);
    let words = short(subset(), 5, &[1, 8, 9]).unwrap().to_string();
    assert_eq!(words, "no majority is left: 1 of 3 voters alive, 2 needed");
    assert_eq!(short(gossip(), 6, &[]), None);
    let words = short(gossip(), 5, &[]).unwrap().to_string();
    assert!(words.starts_with("too few nodes are left to hold a checkpoint: 5 of 10"), "{words}");
}

#[test]
fn a_ledger_needs_four_nodes_and_more_than_two_thirds_alive() {
    let mut ledger = plan(Ledger);
    ledger.common.payload = Payload::Digest;
    let short = |nodes, alive: u64| ledger.shortfall(&membership(1..=nodes, 1..=alive, []));
    for (nodes, needed) in [(4, 3), (5, 4), (7, 5), (10, 7)] {
        assert_eq!(short(nodes, needed), None);
        assert_eq!(short(nodes, needed - 1).map(|short| short.needed as u64), Some(needed));
    }
    let words = short(4, 2).unwrap().to_string();
    assert_eq!(words, "fewer than two thirds are left: 2 of 4 nodes alive, 3 needed");
    let refused = ledger.check(3).unwrap_err().to_string();
    assert!(refused.starts_with("--nodes 3: ") && ledger.check(4).is_ok(), "{refused}");
    assert!(plan(Ledger).check(4).is_err(), "a ledger rejects inline payloads");
}

#[test]
fn quorums_follow_membership_changes() {
    // The cluster started with five nodes. Nodes 1 and 2 have left, and node 3 is dead.
    let after = membership([3, 4, 5], [4, 5], [3, 4, 5]);
    assert_eq!(plan(Raft).shortfall(&after), None);
    assert_eq!(plan(Raft).rules().replicas(&after), Replicas::Nodes(ids([4, 5])));
    // Gossip still requires a majority after the cluster has grown.
    let grown = Membership { initial_members: 10, ..membership(1..=13, 1..=6, []) };
    assert_eq!(plan(gossip()).shortfall(&grown).map(|short| (short.alive, short.needed)), Some((6, 7)));
    // A node that is still joining does not count towards the quorum.
    let joining = membership(1..=6, [1, 2, 6], 1..=5);
    assert_eq!(plan(Raft).shortfall(&joining).map(|short| (short.alive, short.of)), Some((2, 5)));
}

#[test]
fn without_replication_only_the_lowest_node_is_required() {
    for options in [AnyOptions::from(Memory::default()), Local::default().into()] {
        assert_eq!(plan(options.clone()).shortfall(&membership(1..=4, [1], [])), None);
        let words = plan(options.clone()).shortfall(&membership(1..=4, [2, 3, 4], [])).unwrap().to_string();
        assert_eq!(words, "the aggregator is down, and this backend has no failover");
        assert_eq!(
            plan(options.clone()).rules().replicas(&membership(1..=4, [1, 2], [])),
            Replicas::Nodes(ids([1]))
        );
        assert_eq!(plan(options.clone()).detection_ns(), (0, 0));
    }
}

#[test]
fn expected_replicas_depend_on_the_backend() {
    let expected = |options: AnyOptions, voters: &[u64]| {
        plan(options.clone()).rules().replicas(&membership(1..=4, [1, 2, 4], voters.iter().copied()))
    };
    assert_eq!(expected(Raft.into(), &[]), Replicas::Nodes(ids([1, 2, 4])));
    assert_eq!(expected(subset(), &[2, 3, 4]), Replicas::Nodes(ids([2, 4])));
    assert_eq!(expected(subset(), &[]), Replicas::AnyOf(2));
    assert_eq!(expected(gossip(), &[]), Replicas::AnyOf(3));
}

#[test]
fn gossip_reports_its_effective_timeout() {
    let mut gossip = plan(gossip());
    gossip.common.heartbeat_ns = 250_000_000;
    assert_eq!(gossip.detection_ns(), (1_500_000_000, 1_500_000_000));
    assert!(gossip.describe().contains("about 1500ms"), "{}", gossip.describe());
    assert_eq!(plan(subset()).detection_ns(), (1_000_000_000, 2_000_000_000));
}

#[test]
fn only_one_large_checkpoint_is_retained_in_memory() {
    let mut raft = plan(Raft);
    assert_eq!(raft.retained(16_000_000, false), 2, "the log also holds the bytes");
    raft.common.payload = Payload::Digest;
    for mut plan in [raft, plan(gossip()), plan(Ledger)] {
        plan.common.payload = Payload::Digest;
        let retained = [(16_000_000, false), (16_000_000, true), (248_024, false)]
            .map(|(bytes, on_disk)| plan.retained(bytes, on_disk));
        assert_eq!(retained, [1, 2, DEFAULT_RETAINED], "{}", plan.name());
    }
}

#[test]
fn an_even_number_of_voters_causes_a_warning() {
    assert!(plan(subset()).rules().warnings().is_empty());
    let even = plan(RaftSubset { voters: 4 });
    assert!(
        even.rules().warnings()[0].starts_with("--voters 4: an even number"),
        "{:?}",
        even.rules().warnings()
    );
}

#[test]
fn every_backend_round_trips_through_json() {
    for options in
        [Memory::default().into(), Local::default().into(), Raft.into(), subset(), gossip(), Ledger.into()]
    {
        let plan = plan(options);
        let text = serde_json::to_string(&plan).unwrap();
        assert_eq!(serde_json::from_str::<Settings>(&text).unwrap(), plan, "{text}");
        let word = plan.name().replace('-', "_");
        assert!(text.contains(&format!("\"backend\":\"{word}\"")), "{text}");
    }
}

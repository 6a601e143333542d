//! Tests the flushes, fences and quorums of one node, whose peers are played by the test.

use std::collections::{BTreeMap, BTreeSet};

use openraft::entry::RaftEntry as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::storage::RaftStateMachine as _;
use openraft::{ChangeMembers, EmptyNode, EntryPayload, Membership};
use replication::checkpoint::MAX_CHUNK_BYTES;
use replication::prelude::*;
use replication::store::refill::{Donor, Donors, Seed};
use replication::testkit::conformance::{parameters, until};
use replication::testkit::solo::{LOCAL, MOMENT, Solo, assert_waits_for_disk, epoch, frame};
use replication::{CheckpointId, CheckpointStore as _, CheckpointStoreExt as _, Metadata};
use storage::SimulatedDisk;
use tokio::time::timeout;

use crate::bootstrap::Report;
use crate::joining::Removed;
use crate::machine::Image;
use crate::network::{Append, decode_append, encode_append, encode_snapshot, encode_vote};
use crate::pledge::{PLEDGE, Pledge, Proposal};
use crate::types::{AppendResponse, Command, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig, Vote};
use crate::{Raft, RaftProtocol, RaftSubset, log, tag};

/// The term of node 2, which leads in most tests.
const TERM: u64 = 5;

fn protocol(node: &Solo) -> &RaftProtocol {
    node.protocol()
}

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(TERM, index)
}

/// Returns the configuration in which the nodes 4 and 5 replace the nodes 2 and 3.
fn joint() -> Membership<u64, EmptyNode> {
    Membership::new_with_defaults(vec![[1, 2, 3].into(), [1, 4, 5].into()], [])
}

fn write(index: u64, epoch: Epoch, bytes: usize) -> Entry {
    let id = CheckpointId::of_round(index, epoch);
    let (record, blob) = Checkpoint::new(id, parameters(index, bytes), Metadata::new()).into_parts();
    Entry::new(log_id(index), EntryPayload::Normal(Command { record, inline: true, parameters: Some(blob) }))
}

/// Returns the request that appends and commits `entry`.
fn append(entry: Entry) -> Frame {
    encode_append(&Append {
        vote: Vote::new_committed(TERM, 2),
        prev_log_id: entry.log_id.index.checked_sub(1).map(log_id),
        leader_commit: Some(entry.log_id),
        entries: vec![entry],
    })
}

fn snapshot() -> (SnapshotMeta, Image) {
    let last_membership = StoredMembership::new(Some(log_id(0)), joint());
    let meta = SnapshotMeta { last_log_id: Some(log_id(9)), last_membership };
    (meta, Image { acknowledged: Acknowledged::new(2), blobs: Vec::new() })
}

fn vote_request(tag: u8, candidate: u64) -> Frame {
    let vote = Vote::new(TERM, candidate);
    frame(
        tag,
        &VoteRequest::<TypeConfig> { vote, last_log_id: Some(log_id(9)), leadership_transfer_from: None },
    )
}

async fn votes_for(node: &Solo, candidate: u64) -> bool {
    let response = node.ask(candidate, vote_request(tag::VOTE, candidate)).await.unwrap();
    wire::decode::<VoteResponse<TypeConfig>>(&response.head).unwrap().vote_granted
}

/// Starts a node that follows node 2 in the [`joint`] configuration.
async fn follower() -> Solo {
    let node = Solo::start(Raft, 5).await;
    node.ask(2, append(Entry::new(log_id(0), EntryPayload::Membership(joint())))).await.unwrap();
    node
}

/// Returns the store that node 1 would rebuild from `donors`, which are in the [`joint`] configuration.
fn refill(donors: &[u64]) -> Seed {
    let entry = Entry::new(log_id(0), EntryPayload::Membership(joint()));
    let entries = BTreeMap::from([(vec![0; 8].into(), wire::encode(&entry))]);
    let state = BTreeMap::from([(log::VOTE.into(), wire::encode(&Vote::new(TERM, 2)))]);
    let tables = [(log::ENTRIES.into(), entries), (log::STATE.into(), state)].into();
    let donor = Donor { tables, leads: None };

    let donors: Donors = donors.iter().map(|node| (NodeId(*node), donor.clone())).collect();
    Raft.refill(Config::example(5)).unwrap().seed(LOCAL, &donors, &BTreeSet::new()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_vote_survives_a_power_cut() {
    let node = Solo::start(Raft, 3).await;
    assert!(assert_waits_for_disk(&node.disk, votes_for(&node, 2)).await);

    let node = Solo::start_on(node.disk.image(), Raft, 3).await;
    assert!(!votes_for(&node, 3).await);
}

const SUBSET: RaftSubset = RaftSubset { voters: 3 };

fn nodes(ids: [u64; 3]) -> Vec<NodeId> {
    ids.map(NodeId).into()
}

fn accepted(counter: u64, coordinator: u64, voters: [u64; 3]) -> Pledge {
    let ballot = (counter, NodeId(coordinator));
    Pledge { promised: Some(ballot), accepted: Some((ballot, nodes(voters))) }
}

async fn propose(node: &Solo, coordinator: u64, counter: u64, voters: Option<[u64; 3]>) -> Pledge {
    let request = frame(tag::FIRST_VOTERS, &Proposal { counter, voters: voters.map(nodes) });
    wire::decode(&node.ask(coordinator, request).await.unwrap().head).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_node_knows_the_voters_from_its_first_vote_on() {
    let node = Solo::start(SUBSET, 5).await;
    let first = Membership::new_with_defaults(vec![[1, 2, 4].into()], []);
    let last_log_id = Some(LogId::new_term_index(0, 0));
    let request = VoteRequest { vote: Vote::new(1, 2), last_log_id, leadership_transfer_from: None };
    let response = node.ask(2, encode_vote(&request, Some(&first))).await.unwrap();
    assert!(wire::decode::<VoteResponse<TypeConfig>>(&response.head).unwrap().vote_granted);
    assert_eq!(*node.store.aggregator().borrow(), None);

    let node = Solo::start_on(node.disk.image(), SUBSET, 5).await;
    assert_eq!(Vec::from_iter(protocol(&node).proposer.group.voters()), nodes([1, 2, 4]));
}

#[tokio::test(start_paused = true)]
async fn a_pledge_survives_a_power_cut_and_refuses_earlier_ballots() {
    let node = Solo::start(SUBSET, 5).await;
    assert_waits_for_disk(&node.disk, propose(&node, 3, 1, Some([3, 4, 5]))).await;

    let node = Solo::start_on(node.disk.image(), SUBSET, 5).await;
    assert_eq!(propose(&node, 2, 1, Some([1, 2, 3])).await, accepted(1, 3, [3, 4, 5]));
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_needs_a_majority_and_continues_with_an_earlier_choice() {
    let node = Solo::start(SUBSET, 5).await;
    let agree = || protocol(&node).proposer.agree_on_first_voters(nodes([1, 2, 3]));
    let answer = |peer, counter| {
        let pledge = Pledge { promised: Some((counter, LOCAL)), ..accepted(1, 4, [5, 4, 3]) };
        node.set_answer(peer, tag::FIRST_VOTERS, wire::response(&pledge));
    };
    propose(&node, 4, 1, None).await;

    answer(2, 2);
    assert_eq!(agree().await, None, "two of five nodes are too few");

    answer(2, 3);
    answer(3, 9);
    assert_eq!(agree().await, None, "node 3 has promised a later ballot");

    answer(2, 4);
    answer(3, 4);
    assert_eq!(agree().await, Some(nodes([5, 4, 3])));
}

#[tokio::test(start_paused = true)]
async fn a_refilled_node_keeps_the_latest_pledge_of_its_donors() {
    let donor = |pledge: Pledge| {
        let state = BTreeMap::from([(PLEDGE.into(), wire::encode(&pledge))]);
        Donor { tables: [(log::STATE.into(), state)].into(), leads: None }
    };
    let latest = accepted(2, 3, [3, 4, 5]);
    let donors = [(NodeId(2), donor(latest.clone())), (NodeId(3), donor(accepted(1, 4, [4, 5, 1])))].into();
    let seed = SUBSET.refill(Config::example(5)).unwrap().seed(LOCAL, &donors, &BTreeSet::new()).unwrap();
    let disk = SimulatedDisk::default();
    let storage = disk.open().unwrap();
    storage.write(seed.rows);
    storage.close().await;

    let node = Solo::start_on(disk, SUBSET, 5).await;
    assert_eq!(propose(&node, 2, 1, None).await, latest);
}

#[tokio::test(start_paused = true)]
async fn an_entry_is_on_disk_before_it_is_acknowledged() {
    let node = follower().await;
    assert_waits_for_disk(&node.disk, node.ask(2, append(Entry::new(log_id(1), EntryPayload::Blank))))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_on_disk_before_it_counts_as_installed() {
    let node = follower().await;
    let mut machine = protocol(&node).proposer.machine.clone();
    let (meta, image) = snapshot();
    assert_waits_for_disk(&node.disk, machine.install_snapshot(&meta, image)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_committed_write_of_another_epoch_has_no_effect() {
    let node = follower().await;
    for (index, counter) in [(1, TERM - 1), (2, TERM), (3, TERM + 1)] {
        node.ask(2, append(write(index, epoch(counter, 2), 100))).await.unwrap();
    }
    until("all entries to be applied", || protocol(&node).proposer.applied() == Some(3)).await;

    let epochs: Vec<Epoch> = node.store.known().iter().map(|record| record.id.epoch).collect();
    assert_eq!(epochs, [epoch(TERM, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_joint_configuration_needs_a_majority_of_the_old_and_of_the_new_voters() {
    let node = follower().await;
    let is_majority = |nodes: [u64; 3]| protocol(&node).proposer.group.is_majority(&nodes.map(NodeId).into());
    assert!(is_majority([1, 2, 4]));
    assert!(!is_majority([1, 2, 3]));
    assert!(!is_majority([1, 4, 5]));
}

#[tokio::test(start_paused = true)]
async fn a_write_is_not_proposed_if_its_replicas_are_no_majority_of_the_voters_by_then() {
    let node = Solo::start(Raft, 1).await;
    let epoch = node.store.await_aggregator().await.unwrap();
    let RaftProtocol { proposer, .. } = protocol(&node);
    node.store.commit(node.checkpoint(epoch, 1).await).await.unwrap();
    proposer.raft.add_learner(2, EmptyNode {}, false).await.unwrap();

    let writes_wait = proposer.voters_stay.write().await;
    let mut write = node.store.commit(node.checkpoint(epoch, 2).await);
    timeout(MOMENT, &mut write).await.unwrap_err();

    // Node 2 does not run, so the configuration stays joint.
    let change = proposer.raft.change_membership(ChangeMembers::AddVoterIds([2].into()), false);
    timeout(MOMENT, change).await.unwrap_err();

    drop(writes_wait);
    timeout(MOMENT, &mut write).await.unwrap_err();
    assert!(proposer.voters_stay.try_write().is_ok(), "the write holds the lock, so it is being proposed");
}

#[tokio::test(start_paused = true)]
async fn a_voter_stays_until_the_others_have_the_bytes_of_a_write_that_overlaps_its_removal() {
    let node = Solo::start(Raft, 3).await;
    let proposer = &protocol(&node).proposer;
    let vote = VoteResponse::<TypeConfig>::new(Vote::new(2, LOCAL.0), None, true);
    node.set_answer(2, tag::VOTE, wire::response(&vote));
    node.set_answer(2, tag::APPEND, wire::response(&AppendResponse::Success));
    proposer.raft.trigger().elect(false).await.unwrap();
    until("the election", || proposer.applied() == Some(1)).await;

    let report = async |complete| {
        let report = Report { complete, ..proposer.report().await };
        node.set_answer(2, tag::REPORT, wire::response(&report));
    };
    report(true).await;
    let write = proposer.voters_stay.read().await;
    let mut removal = Box::pin(proposer.change(ChangeMembers::RemoveVoters([3].into()), Removed::Dropped));
    timeout(MOMENT, &mut removal).await.unwrap_err();

    report(false).await;
    drop(write);
    timeout(MOMENT, &mut removal).await.unwrap_err();
    assert_eq!(proposer.group.voters().len(), 3);

    report(true).await;
    removal.await;
    until("the removal", || proposer.group.voters().len() == 2).await;
}

#[test]
fn a_refill_needs_donors_among_the_old_and_the_new_voters() {
    assert!(refill(&[2, 3, 4, 5]).complete);
    assert!(!refill(&[2, 3, 4]).complete);
    assert!(!refill(&[3, 4, 5]).complete);
}

#[tokio::test(start_paused = true)]
async fn a_refilled_node_has_used_its_vote_in_the_term_of_its_donors() {
    let disk = SimulatedDisk::default();
    let storage = disk.open().unwrap();
    storage.write(refill(&[2, 3, 4, 5]).rows);
    storage.close().await;

    let node = Solo::start_on(disk, Raft, 5).await;
    assert!(!votes_for(&node, 3).await);
}

#[test]
fn inline_bytes_that_do_not_match_their_digest_are_refused() {
    for bytes in [100, MAX_CHUNK_BYTES + 1] {
        let honest = append(write(1, epoch(TERM, 2), bytes));
        let other = append(write(2, epoch(TERM, 2), bytes));
        assert!(decode_append(honest.clone()).is_ok());

        let mut only_bytes_differ = honest.clone();
        *only_bytes_differ.body.last_mut().unwrap() = parameters(2, bytes);
        assert!(decode_append(only_bytes_differ).is_err());
        assert!(decode_append(Frame { body: other.body, ..honest }).is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_in_the_name_of_another_node_is_refused() {
    let node = follower().await;
    let leader = Vote::new_committed(TERM, 2);
    let (meta, image) = snapshot();
    for request in [
        vote_request(tag::VOTE, 2),
        vote_request(tag::PRE_VOTE, 2),
        append(Entry::new(log_id(1), EntryPayload::Blank)),
        encode_snapshot(&leader, &meta, &image),
        frame(tag::TRANSFER, &TransferLeaderRequest::<TypeConfig>::new(leader, 3, None)),
    ] {
        node.assert_refuses(3, request, "claims to be").await;
    }
}

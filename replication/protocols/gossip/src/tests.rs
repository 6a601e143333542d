//! Tests the flushes and fences of one node, whose peers are played by the test.

use replication::prelude::*;
use replication::protocol::members::Members;
use replication::testkit::conformance::until;
use replication::testkit::solo::{LOCAL, MOMENT, Solo, assert_waits_for_disk, epoch, frame};
use replication::{CheckpointId, CheckpointStore as _, Metadata};
use storage::DiskFault;
use tokio::time::{sleep, timeout};

use crate::announce::Announcement;
use crate::messages::{
    LeadershipTransfer, MembersResponse, MembersUpdate, PromiseRequest, PromiseResponse, Rumour,
    RumourResponse,
};
use crate::{Gossip, Thousandths, tag};

const OPTIONS: Gossip = Gossip { write_quorum: 2, suspicion: Thousandths(8000) };
const OLD: Epoch = epoch(5, 2);
const NEW: Epoch = epoch(6, 3);

fn members() -> Members {
    Members::initial((1..=3).map(NodeId).collect())
}

fn promise_request(epoch: Epoch, members: Members) -> Frame {
    frame(tag::PROMISE, &PromiseRequest { epoch, transfer: Some(OLD), members })
}

fn members_update(with_holdings: bool) -> Frame {
    frame(tag::MEMBERS, &MembersUpdate { epoch: OLD, members: members().renewed(OLD), with_holdings })
}

async fn promises(node: &Solo, epoch: Epoch, members: Members) -> bool {
    let response = node.ask(epoch.node.0, promise_request(epoch, members)).await.unwrap();
    matches!(wire::decode(&response.head).unwrap(), PromiseResponse::Granted { .. })
}

async fn announce(node: &Solo, checkpoint: &Checkpoint<PinnedBlob>) -> RumourResponse {
    let record = checkpoint.record();
    let rumour = Rumour { announced: Announcement::from(record), metadata: Some(record.metadata.clone()) };
    let response = node.ask(2, frame(tag::RUMOUR, &rumour)).await.unwrap();
    wire::decode(&response.head).unwrap()
}

/// Lets node 2, which `holds` these checkpoints, hand over to the node. Returns the node's epoch, if it wins.
async fn elect(node: &Solo, holds: Vec<Announcement>) -> Option<Epoch> {
    node.set_answer(2, tag::PROMISE, wire::response(&PromiseResponse::Granted { holds }));
    let transfer = LeadershipTransfer { epoch: OLD, members: members() };
    node.ask(2, frame(tag::TRANSFER_LEADERSHIP, &transfer)).await.unwrap();
    sleep(MOMENT).await;
    node.store.aggregator().borrow().filter(|epoch| epoch.node == LOCAL)
}

#[tokio::test(start_paused = true)]
async fn a_candidate_does_not_lead_without_the_newest_checkpoint_of_its_voters() {
    let node = Solo::start(OPTIONS, 3).await;
    let missed = Checkpoint::new(CheckpointId::of_round(1, OLD), "weights".into(), Metadata::new());
    assert_eq!(elect(&node, vec![missed.record().into()]).await, None);
    assert!(node.has_sent(2, tag::PROMISE));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_no_peer_acknowledges_gets_no_receipt() {
    let node = Solo::start(OPTIONS, 3).await;
    let epoch = elect(&node, Vec::new()).await.unwrap();
    timeout(MOMENT, node.store.commit(node.checkpoint(epoch, 1).await)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_promise_survives_a_power_cut_and_fences_rivals_and_earlier_epochs() {
    let node = Solo::start(OPTIONS, 3).await;
    assert!(assert_waits_for_disk(&node.disk, promises(&node, NEW, members())).await);

    let node = Solo::start_on(node.disk.image(), OPTIONS, 3).await;
    assert!(!promises(&node, epoch(NEW.counter, 2), members()).await);
    assert_eq!(announce(&node, &node.checkpoint(OLD, 1).await).await.fenced_by, Some(NEW));

    node.ask(2, members_update(false)).await.unwrap();
    assert!(promises(&node, epoch(7, 3), members()).await, "a fenced aggregator has changed the members");
}

#[tokio::test(start_paused = true)]
async fn a_record_is_on_disk_before_it_is_acknowledged() {
    let node = Solo::start(OPTIONS, 3).await;
    let checkpoint = node.checkpoint(OLD, 1).await;
    let acknowledgement = async {
        announce(&node, &checkpoint).await;
        until("the acknowledgement", || node.has_sent(2, tag::HAVE)).await;
    };
    assert_waits_for_disk(&node.disk, acknowledgement).await;
}

#[tokio::test(start_paused = true)]
async fn a_promise_during_the_flush_of_a_record_prevents_its_acknowledgement() {
    let node = Solo::start(OPTIONS, 3).await;
    let checkpoint = node.checkpoint(OLD, 1).await;
    node.disk.set_fault(Some(DiskFault::Hung));
    assert_eq!(announce(&node, &checkpoint).await.fenced_by, None);
    assert!(assert_waits_for_disk(&node.disk, promises(&node, NEW, members())).await);

    sleep(MOMENT).await;
    assert!(!node.has_sent(2, tag::HAVE));
}

#[tokio::test(start_paused = true)]
async fn new_members_survive_a_power_cut_and_outdate_a_candidate() {
    let node = Solo::start(OPTIONS, 3).await;
    assert_waits_for_disk(&node.disk, node.ask(2, members_update(false))).await.unwrap();

    let node = Solo::start_on(node.disk.image(), OPTIONS, 3).await;
    assert!(!promises(&node, NEW, members()).await);
    assert!(promises(&node, NEW, members().renewed(OLD)).await);
}

#[tokio::test(start_paused = true)]
async fn a_promise_during_the_flush_of_new_members_prevents_their_confirmation() {
    let node = Solo::start(OPTIONS, 3).await;
    let promise = async {
        sleep(MOMENT / 2).await;
        assert!(promises(&node, NEW, members().renewed(OLD)).await);
    };
    let (response, ()) =
        tokio::join!(assert_waits_for_disk(&node.disk, node.ask(2, members_update(false))), promise);
    assert!(matches!(wire::decode(&response.unwrap().head).unwrap(), MembersResponse::Refused { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_node_reports_no_holdings_that_wait_for_disk_space() {
    let node = Solo::start(OPTIONS, 3).await;
    node.fill_disk().await;
    node.ask(2, members_update(false)).await.unwrap();
    node.assert_refuses(2, members_update(true), "full").await;
}

#[tokio::test(start_paused = true)]
async fn a_message_in_the_name_of_another_node_is_refused() {
    let node = Solo::start(OPTIONS, 3).await;
    let transfer = frame(tag::TRANSFER_LEADERSHIP, &LeadershipTransfer { epoch: OLD, members: members() });
    for request in [promise_request(OLD, members()), members_update(false), frame(tag::CLAIM, &OLD), transfer]
    {
        node.assert_refuses(3, request, "claims to be").await;
    }
}

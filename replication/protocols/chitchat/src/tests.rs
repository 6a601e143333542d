//! Tests the flushes and fences of one node, whose peers are played by the test.

use replication::prelude::*;
use replication::testkit::solo::{Solo, assert_waits_for_disk, epoch, frame};

use crate::Chitchat;
use crate::node::{Message, TAG};

const OPTIONS: Chitchat = Chitchat { write_quorum: 2 };
const OLD: Epoch = epoch(5, 2);

#[tokio::test(start_paused = true)]
async fn a_promise_survives_a_power_cut_and_fences_earlier_epochs() {
    let node = Solo::start(OPTIONS, 3).await;
    assert_waits_for_disk(&node.disk, node.ask(3, frame(TAG, &Message::Prepare(epoch(6, 3))))).await.unwrap();

    let node = Solo::start_on(node.disk.image(), OPTIONS, 3).await;
    let checkpoint = node.checkpoint(OLD, 1).await;
    node.ask(2, frame(TAG, &Message::Store(OLD, checkpoint.record().clone()))).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_record_is_on_disk_before_it_is_acknowledged() {
    let node = Solo::start(OPTIONS, 3).await;
    let checkpoint = node.checkpoint(OLD, 1).await;
    let store = frame(TAG, &Message::Store(OLD, checkpoint.record().clone()));
    assert_waits_for_disk(&node.disk, node.ask(2, store)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_message_in_the_name_of_another_node_is_refused() {
    let node = Solo::start(OPTIONS, 3).await;
    let record = node.checkpoint(OLD, 1).await.record().clone();
    for message in [Message::Store(OLD, record), Message::Prepare(OLD), Message::TakeOver(OLD)] {
        node.assert_refuses(3, frame(TAG, &message), "claims to be").await;
    }
}

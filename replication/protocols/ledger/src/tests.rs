//! Tests what one member accepts from its peers, which are played by the test and may lie.

use std::time::Duration;

use arc_malachitebft_core_types::{NilOrVal, Round, VoteType};
use replication::prelude::*;
use replication::testkit::solo::{Solo, epoch, frame};
use tokio::time::sleep;

use crate::block::Content;
use crate::chain::Chain;
use crate::context::{Address, Height, Value, Vote};
use crate::core::{Action, Core};
use crate::heartbeat::Heartbeat;
use crate::message::{BLOCKS, Certificate, Certified, HEARTBEAT, Message, SNAPSHOT};
use crate::{Ledger, LedgerProtocol};

const FIRST: Epoch = epoch(1, 2);

fn empty_chain() -> Chain {
    Chain::bootstrap((1..=4).map(NodeId).collect(), None, Acknowledged::new(2))
}

/// Returns the block that starts the epoch [`FIRST`], and the chain that ends with it.
fn first_block(node: &Solo) -> (Value, Chain) {
    let mut chain = empty_chain();
    let block = Value::new(chain.continued(FIRST).signed_by(FIRST.node, &*node.peer(2).signer()));
    chain.append(&block);
    (block, chain)
}

fn precommit(voter: u64, block: &Value) -> Vote {
    let value = NilOrVal::Val(block.id());
    Vote {
        height: Height(1),
        round: Round::ZERO,
        kind: VoteType::Precommit,
        value,
        node: Address(NodeId(voter)),
    }
}

fn heartbeat() -> Frame {
    frame(HEARTBEAT, &Heartbeat { epoch: FIRST, height: 1, interval_ms: 100 })
}

/// Lets node 2 report the first block and serve `blocks`. Returns whether the member reaches that height.
async fn catches_up(node: &Solo, blocks: &[Certified]) -> bool {
    node.set_answer(2, BLOCKS, Frame::default().with_segment(wire::encode(&blocks)));
    node.ask(2, heartbeat()).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    node.protocol::<LedgerProtocol>().node.state().chain.height() == 1
}

#[tokio::test(start_paused = true)]
async fn a_fetched_block_needs_the_signatures_of_a_quorum() {
    let node = Solo::start(Ledger, 4).await;
    let (block, _) = first_block(&node);
    let accepts = async |voters: &[u64], signers: &[u64]| {
        let sign = |(voter, signer): (&u64, &u64)| {
            (NodeId(*voter), node.peer(*signer).signer().sign(&precommit(*voter, &block).signed_bytes()))
        };
        let signatures = voters.iter().zip(signers).map(sign).collect();
        let certificate = Certificate { round: Round::ZERO, signatures };
        catches_up(&node, &[Certified { height: 1, value: block.clone(), certificate }]).await
    };

    assert!(!accepts(&[2, 3], &[2, 3]).await, "too few votes");
    assert!(!accepts(&[2, 3, 3], &[2, 3, 3]).await, "a repeated vote");
    assert!(!accepts(&[2, 3, 4], &[2, 3, 3]).await, "a forged vote");
    assert!(accepts(&[2, 3, 4], &[2, 3, 4]).await);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_must_match_a_digest_that_more_than_a_third_report() {
    let node = Solo::start(Ledger, 4).await;
    let (_, chain) = first_block(&node);
    let state = wire::encode(&chain);
    let accepts = async |peers: &[u64], digest: Digest| {
        for peer in peers {
            node.set_answer(
                *peer,
                SNAPSHOT,
                wire::response(&Some((1_u64, digest))).with_segment(state.clone()),
            );
        }
        catches_up(&node, &[]).await
    };

    assert!(!accepts(&[2], Digest::of(&state)).await, "one report");
    assert!(!accepts(&[2, 3], Digest::of(b"another state")).await, "another digest");
    assert!(accepts(&[2, 3], Digest::of(&state)).await);
}

#[tokio::test(start_paused = true)]
async fn only_the_aggregator_continues_the_chain_and_only_with_writes_of_its_epoch() {
    let node = Solo::start(Ledger, 4).await;
    let (_, chain) = first_block(&node);
    let is_valid = |content: Content, author: u64, signer: u64| {
        let signer = node.peer(signer).signer();
        chain.check(&content.signed_by(NodeId(author), &*signer), &*signer).is_ok()
    };
    let write = async |epoch| {
        let puts = vec![node.checkpoint(epoch, 1).await.record().clone()];
        Content { puts, ..chain.continued(FIRST) }
    };

    assert!(is_valid(write(FIRST).await, 2, 2));
    assert!(!is_valid(write(FIRST).await, 2, 3), "a forged signature");
    assert!(!is_valid(write(FIRST).await, 3, 3), "another author");
    assert!(!is_valid(write(epoch(0, 3)).await, 2, 2), "a write of an old epoch");
    assert!(!is_valid(empty_chain().continued(FIRST), 2, 2), "another predecessor");

    assert!(is_valid(chain.continued(epoch(2, 3)), 3, 3));
    assert!(!is_valid(chain.continued(epoch(1, 3)), 3, 3), "a second aggregator for a counter");
    assert!(!is_valid(chain.continued(epoch(2, 4)), 3, 3), "a transfer by a follower");
}

#[tokio::test(start_paused = true)]
async fn a_message_in_the_name_of_another_node_is_refused() {
    let node = Solo::start(Ledger, 4).await;
    node.assert_refuses(3, heartbeat(), "claims to be").await;

    let (block, _) = first_block(&node);
    let mut core = Core::new(NodeId(4), empty_chain().turns(), node.peer(4).signer());
    core.begin(1, empty_chain().turns());
    for signer in [3, 2] {
        let vote = precommit(2, &block);
        let signature = node.peer(signer).signer().sign(&vote.signed_bytes());
        let actions = core.step(Message::Vote(vote, signature).into());
        assert_eq!(actions.iter().any(|action| matches!(action, Action::Log(_))), signer == 2);
    }
}

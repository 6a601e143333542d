//! Fault injection: makes a Byzantine member equivocate by sending validly signed, conflicting messages.

use arc_malachitebft_core_types::NilOrVal;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use replication::Digest;
use replication::net::wire;
use transport::Frame;
use transport::signer::Signer;

use super::context::{Proposal, Value, Vote};
use super::message::{CONSENSUS, Message};

/// Returns a copy of `frame` with a different vote or block, signed again. Returns `None` if the frame is not
/// a vote or proposal of `signer`.
pub(crate) fn contradict(frame: &Frame, signer: &dyn Signer, rng: &mut ChaCha8Rng) -> Option<Frame> {
    if frame.tag != CONSENSUS {
        return None;
    }
    let message = match wire::decode(&frame.body.concat()).ok()? {
        Message::Vote(vote, _) => {
            let value = match vote.value {
                NilOrVal::Val(_) if rng.random_bool(0.5) => NilOrVal::Nil,
                _ => NilOrVal::Val(Digest::of(&rng.random::<[u8; 8]>())),
            };
            let vote = Vote { value, ..vote };
            let signature = signer.sign(&vote.signed_bytes());
            signer.verifies(vote.node.0, &vote.signed_bytes(), &signature).then_some(())?;
            Message::Vote(vote, signature)
        }
        Message::Proposal(proposal, _) => {
            let block = proposal.value.block();
            let mut content = block.content.clone();
            let told: u64 = rng.random();
            for put in &mut content.puts {
                put.metadata.insert("told".into(), told.to_string());
            }
            let value = Value::new(content.signed_by(block.author, signer));
            let proposal = Proposal { value, ..proposal };
            let signature = signer.sign(&proposal.signed_bytes());
            signer.verifies(proposal.node.0, &proposal.signed_bytes(), &signature).then_some(())?;
            Message::Proposal(proposal, signature)
        }
        Message::Polka { .. } | Message::NextRound { .. } => return None,
    };
    Some(Frame::new(CONSENSUS, frame.head.clone()).with_segment(wire::encode(&message)))
}

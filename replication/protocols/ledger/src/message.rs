//! Consensus messages, write-ahead log entries, and the certificates that prove a decision.

use arc_malachitebft_core_consensus::{Input, LivenessMsg, ProposedValue, SignedConsensusMsg};
use arc_malachitebft_core_types::{
    NilOrVal, PolkaCertificate, PolkaSignature, Round, RoundCertificate, RoundCertificateType,
    RoundSignature, SignedMessage, Timeout, Validity, ValueOrigin, VoteType,
};
use replication::{Digest, NodeId};
use serde::{Deserialize, Serialize};
use transport::signer::{Signature, Signer};

use super::chain::quorum_of;
use super::context::{Address, Height, Ledger, Proposal, Turns, Value, Vote};

/// Frame tag of a consensus [`Message`]. The response is the height of the receiver's chain.
pub(crate) const CONSENSUS: u8 = 64;
/// Frame tag of the aggregator's heartbeat.
pub(crate) const HEARTBEAT: u8 = 65;
/// Frame tag of a request for the blocks after a given height.
pub(crate) const BLOCKS: u8 = 66;
/// Frame tag of a request for the last snapshot, or only for its height and digest.
pub(crate) const SNAPSHOT: u8 = 67;

/// Upper bound for rounds in received messages, so that incrementing one cannot overflow.
const MAX_ROUND: u32 = 1 << 30;

/// A message of the consensus core.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Message {
    Vote(Vote, Signature),
    Proposal(Proposal, Signature),
    /// Proof that a quorum has prevoted for one block (a "polka" in Tendermint's terms).
    Polka {
        height: Height,
        round: Round,
        block: Digest,
        signatures: Vec<(NodeId, Signature)>,
    },
    /// Votes that let a lagging member move to a later round: a quorum of precommits, or votes in that round
    /// from more than a third of the members.
    NextRound {
        height: Height,
        round: Round,
        precommits: bool,
        votes: Vec<RoundVote>,
    },
}

/// A vote inside a [`Message::NextRound`]. It omits the height and round, which the message states once for
/// all its votes.
pub(crate) type RoundVote = (VoteType, NilOrVal<Digest>, NodeId, Signature);

impl Message {
    pub(super) fn height(&self) -> u64 {
        match self {
            Self::Vote(Vote { height, .. }, _)
            | Self::Proposal(Proposal { height, .. }, _)
            | Self::Polka { height, .. }
            | Self::NextRound { height, .. } => height.0,
        }
    }

    pub(super) fn round(&self) -> Round {
        match self {
            Self::Vote(Vote { round, .. }, _)
            | Self::Proposal(Proposal { round, .. }, _)
            | Self::Polka { round, .. }
            | Self::NextRound { round, .. } => *round,
        }
    }

    /// Returns whether the message's rounds are valid and below [`MAX_ROUND`].
    pub(super) fn is_sound(&self) -> bool {
        let is_sound = |round: Round| round.as_u32().is_some_and(|round| round < MAX_ROUND);
        let polka = match self {
            Self::Proposal(Proposal { pol_round, .. }, _) => pol_round.is_nil() || is_sound(*pol_round),
            _ => true,
        };
        is_sound(self.round()) && polka
    }
}

impl From<SignedConsensusMsg<Ledger>> for Message {
    fn from(message: SignedConsensusMsg<Ledger>) -> Self {
        match message {
            SignedConsensusMsg::Vote(vote) => Self::Vote(vote.message, vote.signature),
            SignedConsensusMsg::Proposal(proposal) => Self::Proposal(proposal.message, proposal.signature),
        }
    }
}

impl From<PolkaCertificate<Ledger>> for Message {
    fn from(polka: PolkaCertificate<Ledger>) -> Self {
        let signatures =
            polka.polka_signatures.into_iter().map(|signed| (signed.address.0, signed.signature));
        let height = polka.height;
        let round = polka.round;
        let block = polka.value_id;
        Self::Polka { height, round, block, signatures: signatures.collect() }
    }
}

impl From<RoundCertificate<Ledger>> for Message {
    fn from(certificate: RoundCertificate<Ledger>) -> Self {
        let votes = certificate.round_signatures.into_iter();
        Self::NextRound {
            height: certificate.height,
            round: certificate.round,
            precommits: certificate.cert_type == RoundCertificateType::Precommit,
            votes: votes
                .map(|vote| (vote.vote_type, vote.value_id, vote.address.0, vote.signature))
                .collect(),
        }
    }
}

impl From<LivenessMsg<Ledger>> for Message {
    fn from(message: LivenessMsg<Ledger>) -> Self {
        match message {
            LivenessMsg::Vote(vote) => Self::Vote(vote.message, vote.signature),
            LivenessMsg::PolkaCertificate(polka) => polka.into(),
            LivenessMsg::SkipRoundCertificate(certificate) => certificate.into(),
        }
    }
}

impl From<Message> for Input<Ledger> {
    fn from(message: Message) -> Self {
        match message {
            Message::Vote(vote, signature) => Self::Vote(SignedMessage::new(vote, signature)),
            Message::Proposal(proposal, signature) => Self::Proposal(SignedMessage::new(proposal, signature)),
            Message::Polka { height, round, block, signatures } => Self::PolkaCertificate(PolkaCertificate {
                height,
                round,
                value_id: block,
                polka_signatures: signatures
                    .into_iter()
                    .map(|(node, signature)| PolkaSignature::new(Address(node), signature))
                    .collect(),
            }),
            Message::NextRound { height, round, precommits, votes } => {
                Self::RoundCertificate(RoundCertificate {
                    height,
                    round,
                    cert_type: if precommits {
                        RoundCertificateType::Precommit
                    } else {
                        RoundCertificateType::Skip
                    },
                    round_signatures: votes
                        .into_iter()
                        .map(|(kind, value, node, signature)| {
                            RoundSignature::new(kind, value, Address(node), signature)
                        })
                        .collect(),
                })
            }
        }
    }
}

/// An entry of the write-ahead log. It is persisted before any message that depends on it is sent, so that
/// the node votes the same way after a restart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Entry {
    Message(Message),
    /// The result of validating a proposed block.
    Checked {
        proposal: Proposal,
        valid: bool,
    },
    Timeout(Timeout),
}

impl Entry {
    /// Returns the entry for an input of the core, or `None` if that input is not logged.
    pub(super) fn of(input: Input<Ledger>) -> Option<Self> {
        Some(match input {
            Input::Vote(vote) => Self::Message(Message::Vote(vote.message, vote.signature)),
            Input::Proposal(proposal) => {
                Self::Message(Message::Proposal(proposal.message, proposal.signature))
            }
            Input::PolkaCertificate(polka) => Self::Message(polka.into()),
            Input::RoundCertificate(certificate) => Self::Message(certificate.into()),
            Input::TimeoutElapsed(timeout) => Self::Timeout(timeout),
            Input::ProposedValue(value, _) => {
                let ProposedValue { height, round, valid_round, proposer, value, validity } = value;
                let proposal = Proposal { height, round, value, pol_round: valid_round, node: proposer };
                Self::Checked { proposal, valid: validity.is_valid() }
            }
            Input::StartHeight(..) | Input::Propose(_) | Input::SyncValueResponse(_) => return None,
        })
    }
}

/// Builds the input that reports to the core whether a proposed block is valid.
pub(super) fn checked(proposal: Proposal, valid: bool) -> Input<Ledger> {
    let Proposal { height, round, value, pol_round, node } = proposal;
    let validity = Validity::from_bool(valid);
    let value = ProposedValue { height, round, valid_round: pol_round, proposer: node, value, validity };
    Input::ProposedValue(value, ValueOrigin::Consensus)
}

impl From<Entry> for Input<Ledger> {
    fn from(entry: Entry) -> Self {
        match entry {
            Entry::Message(message) => message.into(),
            Entry::Checked { proposal, valid } => checked(proposal, valid),
            Entry::Timeout(timeout) => Self::TimeoutElapsed(timeout),
        }
    }
}

/// Proof that a block was decided: the signatures of a quorum's precommits for that block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificate {
    pub(super) round: Round,
    pub(super) signatures: Vec<(NodeId, Signature)>,
}

/// A decided block with its certificate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Certified {
    pub(super) height: u64,
    pub(super) value: Value,
    pub(super) certificate: Certificate,
}

impl Certified {
    pub(super) fn height(&self) -> u64 {
        self.height
    }

    pub(super) fn value(&self) -> &Value {
        &self.value
    }

    /// Returns whether a quorum has signed the block. `turns` must list the members at the block's height.
    pub(super) fn is_proven(&self, turns: &Turns, signer: &dyn Signer) -> bool {
        let height = Height(self.height);
        let value = NilOrVal::Val(self.value.id());
        let kind = VoteType::Precommit;
        let round = self.certificate.round;
        let votes =
            self.certificate.signatures.iter().map(|(node, signature)| {
                (Vote { height, round, kind, value, node: Address(*node) }, *signature)
            });
        counted(votes, turns, signer).is_some_and(|votes| votes >= quorum_of(turns.nodes().count()))
    }
}

/// Counts `votes`. Returns `None` if a vote is a duplicate, comes from a non-member, or has an invalid
/// signature.
pub(super) fn counted(
    votes: impl Iterator<Item = (Vote, Signature)>,
    turns: &Turns,
    signer: &dyn Signer,
) -> Option<usize> {
    let mut left: Vec<NodeId> = turns.nodes().collect();
    let mut count = 0;
    for (vote, signature) in votes {
        let at = left.iter().position(|node| *node == vote.node.0)?;
        left.swap_remove(at);
        if !signer.verifies(vote.node.0, &vote.signed_bytes(), &signature) {
            return None;
        }
        count += 1;
    }
    Some(count)
}

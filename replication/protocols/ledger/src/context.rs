//! The ledger's types for the consensus core (Malachite): blocks, votes, proposals, members and proposer
//! order.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use arc_malachitebft_core_types as core;
use arc_malachitebft_core_types::{LinearTimeouts, NilOrVal, Round, SignedExtension, VoteType, VotingPower};
use replication::net::wire;
use replication::{Digest, Epoch, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use transport::signer::Signature;

use super::block::Block;

/// Binds the ledger's types to Malachite's `Context`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ledger;

/// The position of a block in the chain, starting at 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Height(pub(crate) u64);

impl fmt::Display for Height {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl core::Height for Height {
    const ZERO: Self = Self(0);
    const INITIAL: Self = Self(1);

    fn increment_by(&self, n: u64) -> Self {
        Self(self.0.saturating_add(n))
    }

    fn decrement_by(&self, n: u64) -> Option<Self> {
        self.0.checked_sub(n).map(Self)
    }

    fn as_u64(&self) -> u64 {
        self.0
    }
}

/// A member's id, as the consensus core sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Address(pub(crate) NodeId);

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl core::Address for Address {}

/// A block with its digest, which identifies it in votes.
#[derive(Debug, Clone)]
pub(crate) struct Value {
    id: Digest,
    block: Arc<Block>,
}

impl Value {
    pub(crate) fn new(block: Block) -> Self {
        Self { id: Digest::of(&wire::encode(&block)), block: Arc::new(block) }
    }

    pub(crate) fn id(&self) -> Digest {
        self.id
    }

    pub(crate) fn block(&self) -> &Block {
        &self.block
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for Value {}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        self.id.cmp(&other.id)
    }
}

impl core::Value for Value {
    type Id = Digest;

    fn id(&self) -> Digest {
        self.id
    }
}

/// Serializes only the block. The receiver computes the digest itself.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.block.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Block::deserialize(deserializer).map(Self::new)
    }
}

/// A member's prevote or precommit. It names a block, or is nil if the member supports no block in this
/// round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub(crate) height: Height,
    pub(crate) round: Round,
    pub(crate) kind: VoteType,
    pub(crate) value: NilOrVal<Digest>,
    pub(crate) node: Address,
}

impl Vote {
    pub(crate) fn signed_bytes(&self) -> Vec<u8> {
        [&b"ledger vote "[..], &wire::encode(self)].concat()
    }
}

impl core::Vote<Ledger> for Vote {
    fn height(&self) -> Height {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &NilOrVal<Digest> {
        &self.value
    }

    fn take_value(self) -> NilOrVal<Digest> {
        self.value
    }

    fn vote_type(&self) -> VoteType {
        self.kind
    }

    fn validator_address(&self) -> &Address {
        &self.node
    }

    // The ledger does not use Malachite's vote extensions (application data attached to votes).
    fn extension(&self) -> Option<&SignedExtension<Ledger>> {
        None
    }

    fn take_extension(&mut self) -> Option<SignedExtension<Ledger>> {
        None
    }

    fn extend(self, _: SignedExtension<Ledger>) -> Self {
        self
    }
}

/// A block that a member proposes in its turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) height: Height,
    pub(crate) round: Round,
    pub(crate) value: Value,
    /// The proof-of-lock round: if the block is proposed again, the earlier round in which a quorum prevoted
    /// for it. Nil for a new block.
    pub(crate) pol_round: Round,
    pub(crate) node: Address,
}

impl Proposal {
    pub(crate) fn signed_bytes(&self) -> Vec<u8> {
        let Self { height, round, value, pol_round, node } = self;
        [&b"ledger proposal "[..], &wire::encode(&(height, round, value.id, pol_round, node))].concat()
    }
}

impl core::Proposal<Ledger> for Proposal {
    fn height(&self) -> Height {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &Value {
        &self.value
    }

    fn take_value(self) -> Value {
        self.value
    }

    fn pol_round(&self) -> Round {
        self.pol_round
    }

    fn validator_address(&self) -> &Address {
        &self.node
    }
}

/// A member (a validator in Malachite). Every member has one vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member(Address);

impl core::Validator<Ledger> for Member {
    fn address(&self) -> &Address {
        &self.0
    }

    fn public_key(&self) -> &NodeId {
        &self.0.0
    }

    fn voting_power(&self) -> VotingPower {
        1
    }
}

/// The members in the order in which they propose: the aggregator first, then the other members in ascending
/// order of id, wrapping around after the highest id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Turns(Arc<[Member]>);

impl Turns {
    pub(crate) fn of(members: &BTreeSet<NodeId>, epoch: Option<Epoch>) -> Self {
        let first = epoch.map(|epoch| epoch.node).unwrap_or_default();
        Self(
            members.range(first..).chain(members.range(..first)).map(|node| Member(Address(*node))).collect(),
        )
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().map(|member| member.0.0)
    }
}

impl core::ValidatorSet<Ledger> for Turns {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn total_voting_power(&self) -> VotingPower {
        self.0.len() as u64
    }

    fn get_by_address(&self, address: &Address) -> Option<&Member> {
        self.0.iter().find(|member| member.0 == *address)
    }

    fn get_by_index(&self, index: usize) -> Option<&Member> {
        self.0.get(index)
    }
}

/// Describes this project's signatures to Malachite. Node ids take the place of public keys, because the
/// transport's signer looks up each node's key by its id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Signing;

impl core::SigningScheme for Signing {
    type DecodingError = String;
    type Signature = Signature;
    type PublicKey = NodeId;
    type PrivateKey = ();

    fn decode_signature(bytes: &[u8]) -> Result<Signature, String> {
        wire::decode(bytes).map_err(|refusal| refusal.0)
    }

    fn encode_signature(signature: &Signature) -> Vec<u8> {
        wire::encode(signature).to_vec()
    }

    fn decode_public_key(bytes: &[u8]) -> Result<NodeId, String> {
        wire::decode(bytes).map_err(|refusal| refusal.0)
    }

    fn encode_public_key(key: &NodeId) -> Vec<u8> {
        wire::encode(key).to_vec()
    }
}

/// A placeholder type that Malachite requires for streaming a block in parts. The ledger never uses it,
/// because each proposal carries its whole block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoPart;

impl core::ProposalPart<Ledger> for NoPart {
    fn is_first(&self) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        true
    }
}

impl core::Context for Ledger {
    type Address = Address;
    type Height = Height;
    type ProposalPart = NoPart;
    type Proposal = Proposal;
    type Validator = Member;
    type ValidatorSet = Turns;
    type Timeouts = LinearTimeouts;
    type Value = Value;
    type Vote = Vote;
    type Extension = ();
    type SigningScheme = Signing;

    fn select_proposer<'a>(&self, turns: &'a Turns, _: Height, round: Round) -> &'a Member {
        let turn = round.as_u32().unwrap_or(0) as usize % turns.0.len().max(1);
        &turns.0[turn]
    }

    fn new_proposal(
        &self,
        height: Height,
        round: Round,
        value: Value,
        pol_round: Round,
        node: Address,
    ) -> Proposal {
        Proposal { height, round, value, pol_round, node }
    }

    fn new_prevote(&self, height: Height, round: Round, value: NilOrVal<Digest>, node: Address) -> Vote {
        Vote { height, round, kind: VoteType::Prevote, value, node }
    }

    fn new_precommit(&self, height: Height, round: Round, value: NilOrVal<Digest>, node: Address) -> Vote {
        Vote { height, round, kind: VoteType::Precommit, value, node }
    }
}

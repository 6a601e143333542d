//! Wraps the consensus library Malachite as a state machine that turns each input into an ordered list of
//! actions. This module does no I/O: the task in `driver` performs the actions.

use std::sync::Arc;

use arc_malachitebft_core_consensus::{
    ConsensusMsg, Effect, Error, Input, LocallyProposedValue, Params, Resumable, Resume, State,
    ThresholdParams, ValuePayload, process,
};
use arc_malachitebft_core_types::{
    CertificateError, NilOrVal, Round, RoundCertificateType, SignedMessage, ThresholdParam, Timeout,
    VoteExtensionPolicy, VoteType,
};
use replication::NodeId;
use transport::signer::Signer;

use super::chain::quorum_of;
use super::context::{Address, Height, Ledger, Turns, Value, Vote};
use super::message::{Certificate, Certified, Entry, Message, counted};

/// Number of future block heights for which the core buffers messages that arrive early. It buffers at most
/// `EARLY_MESSAGES` messages per height.
const EARLY_HEIGHTS: usize = 8;
const EARLY_MESSAGES: usize = 1024;

/// An action that the core asks the driver to perform.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Action {
    /// Persist this entry before the next [`Action::Send`].
    Log(Entry),
    /// Send this message to all other members.
    Send(Message),
    Arm(Timeout),
    Disarm(Timeout),
    DisarmAll,
    /// A round has started.
    Round(Round),
    /// It is this node's turn to propose a block.
    Propose(Round),
    /// The members have decided this block. The core stays idle until [`Core::begin`] starts the next height.
    Decided(Certified),
    /// The given node has signed two conflicting messages.
    Accuse(NodeId),
}

pub(super) struct Core {
    state: State<Ledger>,
    signer: Arc<dyn Signer>,
}

impl Core {
    pub(super) fn new(local: NodeId, turns: Turns, signer: Arc<dyn Signer>) -> Self {
        let params = Params {
            address: Address(local),
            threshold_params: ThresholdParams::default(),
            // In this mode Malachite votes for a proposal only after a separate input reports the block as
            // valid. The driver sends that input once the checkpoint bytes have arrived.
            value_payload: ValuePayload::ProposalAndParts,
            enabled: true,
        };
        let state = State::new(Ledger, Height(0), turns, params, EARLY_HEIGHTS, EARLY_MESSAGES);
        Self { state, signer }
    }

    /// Returns the height that this node is voting on.
    pub(super) fn height(&self) -> u64 {
        self.state.height().0
    }

    /// Starts voting on the block at `height`.
    pub(super) fn begin(&mut self, height: u64, turns: Turns) -> Vec<Action> {
        self.state.params.enabled = true;
        self.start(height, turns, false)
    }

    fn start(&mut self, height: u64, turns: Turns, is_restart: bool) -> Vec<Action> {
        let policy = VoteExtensionPolicy::Disabled;
        self.step(Input::StartHeight(Height(height), turns, is_restart, None, policy))
    }

    /// Resumes at `height` after a restart by replaying its write-ahead `log`.
    pub(super) fn resume(&mut self, height: u64, turns: Turns, log: Vec<Entry>) -> Vec<Action> {
        let inputs: Vec<Input<Ledger>> = log.into_iter().map(Input::from).collect();
        self.state.index_wal_entries(&inputs);
        let mut actions = self.start(height, turns, true);
        for input in inputs {
            actions.extend(self.step(input));
        }
        self.state.reset_entries_index();
        // Drop the replayed log writes and sends, because they were done before the restart. If a send was
        // lost, Malachite's rebroadcast timer sends the last votes again.
        actions.retain(|action| !matches!(action, Action::Log(_) | Action::Send(_)));
        actions
    }

    /// Proposes `value` in this node's turn.
    pub(super) fn propose(&mut self, round: Round, value: Value) -> Vec<Action> {
        let height = self.state.height();
        self.step(Input::Propose(LocallyProposedValue { height, round, value }))
    }

    pub(super) fn step(&mut self, input: Input<Ledger>) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut decided = None;
        let state = &mut self.state;
        let signer = self.signer.as_ref();
        let outcome: Result<(), Error<Ledger>> = process!(
            input: input,
            state: state,
            metrics: &(),
            with: effect => Ok::<_, !>(answer(effect, signer, &mut actions, &mut decided))
        );
        if let Err(error) = outcome {
            // After an error, stop voting at this height rather than risk contradicting an earlier vote.
            tracing::error!(%error, height = %self.state.height(), "this node abstains from the next block");
            self.state.params.enabled = false;
        }
        if let Some((height, certificate)) = decided
            && let Some((_, value)) = self.state.decided_value()
        {
            actions.push(Action::Decided(Certified { height, value, certificate }));
        }
        actions
    }
}

/// Responds to an effect (a request) of Malachite. Signs and verifies immediately, and queues all other work
/// in `actions` for the driver.
fn answer(
    effect: Effect<Ledger>,
    signer: &dyn Signer,
    actions: &mut Vec<Action>,
    decided: &mut Option<(u64, Certificate)>,
) -> Resume<Ledger> {
    match effect {
        Effect::CancelAllTimeouts(then) => {
            actions.push(Action::DisarmAll);
            then.resume_with(())
        }
        Effect::CancelTimeout(timeout, then) => {
            actions.push(Action::Disarm(timeout));
            then.resume_with(())
        }
        Effect::ScheduleTimeout(timeout, then) => {
            actions.push(Action::Arm(timeout));
            then.resume_with(())
        }
        Effect::StartRound(_, round, _, _, then) => {
            actions.push(Action::Round(round));
            then.resume_with(())
        }
        Effect::PublishConsensusMsg(message, then) => {
            actions.push(Action::Send(message.into()));
            then.resume_with(())
        }
        Effect::PublishLivenessMsg(message, then) => {
            actions.push(Action::Send(message.into()));
            then.resume_with(())
        }
        Effect::RepublishVote(vote, then) => {
            actions.push(Action::Send(Message::Vote(vote.message, vote.signature)));
            then.resume_with(())
        }
        Effect::RepublishRoundCertificate(certificate, then) => {
            actions.push(Action::Send(certificate.into()));
            then.resume_with(())
        }
        Effect::GetValue(_, round, _, then) => {
            actions.push(Action::Propose(round));
            then.resume_with(())
        }
        // Malachite asks to send the block again. Ignore this, because the proposal that it sends next
        // carries the whole block.
        Effect::RestreamProposal(_, _, _, _, _, then) => then.resume_with(()),
        Effect::SignVote(vote, then) => {
            let signature = signer.sign(&vote.signed_bytes());
            then.resume_with(SignedMessage::new(vote, signature))
        }
        Effect::SignProposal(proposal, then) => {
            let signature = signer.sign(&proposal.signed_bytes());
            then.resume_with(SignedMessage::new(proposal, signature))
        }
        Effect::VerifySignature(signed, node, then) => {
            let bytes = match &signed.message {
                ConsensusMsg::Vote(vote) => vote.signed_bytes(),
                ConsensusMsg::Proposal(proposal) => proposal.signed_bytes(),
            };
            then.resume_with(signer.verifies(node, &bytes, &signed.signature))
        }
        // No check is needed, because this node built the certificate from votes that it verified on arrival.
        Effect::VerifyCommitCertificate(_, _, _, then) => then.resume_with(Ok(())),
        Effect::VerifyPolkaCertificate(polka, turns, _, then) => {
            let height = polka.height;
            let round = polka.round;
            let value = NilOrVal::Val(polka.value_id);
            let votes = polka.polka_signatures.iter().map(|signed| {
                (
                    Vote { height, round, kind: VoteType::Prevote, value, node: signed.address },
                    signed.signature,
                )
            });
            then.resume_with(enough(counted(votes, &turns, signer), &turns, ThresholdParam::TWO_F_PLUS_ONE))
        }
        Effect::VerifyRoundCertificate(certificate, turns, _, then) => {
            let height = certificate.height;
            let round = certificate.round;
            let votes = certificate.round_signatures.iter().map(|signed| {
                let kind = signed.vote_type;
                let value = signed.value_id;
                (Vote { height, round, kind, value, node: signed.address }, signed.signature)
            });
            let precommits = certificate.cert_type == RoundCertificateType::Precommit;
            let threshold =
                if precommits { ThresholdParam::TWO_F_PLUS_ONE } else { ThresholdParam::F_PLUS_ONE };
            let kinds = || certificate.round_signatures.iter().map(|signed| signed.vote_type);
            let count = counted(votes, &turns, signer)
                .filter(|_| !precommits || kinds().all(|kind| kind == VoteType::Precommit));
            then.resume_with(enough(count, &turns, threshold))
        }
        Effect::WalAppend(_, input, then) => {
            actions.extend(Entry::of(input).map(Action::Log));
            then.resume_with(())
        }
        // Malachite's block sync is not used: the driver verifies and applies fetched blocks itself.
        Effect::VerifyExtendedCommitCertificate(_, _, _, _, then) => {
            then.resume_with(Err(CertificateError::VerificationError(None)))
        }
        Effect::CertVerifiedSyncValue(_, _, then) => then.resume_with(()),
        Effect::CertRejectedSyncValue(_, _, _, then) => then.resume_with(()),
        // The ledger does not use vote extensions.
        Effect::ExtendVote(_, _, _, _, then) => then.resume_with(None),
        Effect::VerifyVoteExtension(_, _, _, _, _, _, then) => then.resume_with(Ok(())),
        Effect::Decide(_, _, then) => then.resume_with(()),
        Effect::Finalize(certificate, _, evidence, then) => {
            let byzantine_nodes = evidence.votes.iter().map(|(node, _)| node.0);
            actions.extend(
                byzantine_nodes.chain(evidence.proposals.iter().map(|(node, _)| node.0)).map(Action::Accuse),
            );
            let signatures = certificate.commit_signatures.into_iter();
            let signatures = signatures.map(|signed| (signed.address.0, signed.signature)).collect();
            *decided = Some((certificate.height.0, Certificate { round: certificate.round, signatures }));
            then.resume_with(())
        }
    }
}

fn enough(
    count: Option<usize>,
    turns: &Turns,
    threshold: ThresholdParam,
) -> Result<(), CertificateError<Ledger>> {
    let total = turns.nodes().count() as u64;
    debug_assert_eq!(ThresholdParam::TWO_F_PLUS_ONE.min_expected(total), quorum_of(total as usize) as u64);
    let signed = count.ok_or(CertificateError::VerificationError(None))? as u64;
    if threshold.is_met(signed, total) {
        return Ok(());
    }
    let expected = threshold.min_expected(total);
    Err(CertificateError::NotEnoughVotingPower { signed, total, expected })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use replication::Digest;
    use replication::protocol::Acknowledged;
    use transport::identity::KeySet;

    use super::*;
    use crate::chain::Chain;
    use crate::message::checked;

    /// Four members whose messages are delivered by the test.
    struct Members {
        chain: Chain,
        cores: Vec<Core>,
    }

    const MEMBERS: u64 = 4;

    impl Members {
        fn new() -> Self {
            let nodes: BTreeSet<NodeId> = (1..=MEMBERS).map(NodeId).collect();
            let keys = KeySet::generate(nodes.clone()).unwrap();
            let chain = Chain::bootstrap(nodes.clone(), None, Acknowledged::new(8));
            let core = |node: NodeId| {
                let identity = keys.identity(node).unwrap();
                Core::new(node, chain.turns(), Arc::new(identity.keyring()))
            };
            let cores = nodes.into_iter().map(core).collect();
            Self { chain, cores }
        }

        fn begin(&mut self) {
            for core in &mut self.cores {
                core.begin(1, self.chain.turns());
            }
        }

        /// Returns the block with which node 1 starts its epoch.
        fn claim(&self) -> Value {
            let content = self.chain.continued(self.chain.next_epoch(NodeId(1)));
            Value::new(content.signed_by(NodeId(1), self.cores[0].signer.as_ref()))
        }

        /// Performs the `actions` of `from` and delivers all resulting messages until none are left. The
        /// `silent` members neither send nor receive.
        fn deliver(&mut self, from: usize, actions: Vec<Action>, silent: &[usize]) -> Outcome {
            let mut outcome = Outcome::default();
            let mut pending = vec![(from, actions)];
            while let Some((from, actions)) = pending.pop() {
                for action in actions {
                    match action {
                        Action::Decided(block) => {
                            assert!(block.is_proven(&self.chain.turns(), self.cores[from].signer.as_ref()));
                            outcome.decided.insert(from);
                        }
                        Action::Accuse(node) => drop(outcome.accused.insert(node)),
                        Action::Log(Entry::Message(Message::Proposal(proposal, _))) if from != 0 => {
                            pending.push((from, self.cores[from].step(checked(proposal, true))));
                        }
                        Action::Send(message) if !silent.contains(&from) => {
                            for to in (0..self.cores.len()).filter(|to| *to != from && !silent.contains(to)) {
                                pending.push((to, self.cores[to].step(message.clone().into())));
                            }
                        }
                        _ => {}
                    }
                }
            }
            outcome
        }
    }

    #[derive(Default)]
    struct Outcome {
        decided: BTreeSet<usize>,
        accused: BTreeSet<NodeId>,
    }

    #[test]
    fn three_of_four_decide_and_two_do_not() {
        for (silent, expected) in [(&[][..], 0..4), (&[3][..], 0..3), (&[2, 3][..], 0..0)] {
            let mut members = Members::new();
            members.begin();
            let value = members.claim();
            let proposed = members.cores[0].propose(Round::ZERO, value);
            let outcome = members.deliver(0, proposed, silent);
            assert_eq!(outcome.decided, expected.collect(), "silent members: {silent:?}");
        }
    }

    #[test]
    fn a_restarted_member_does_not_send_a_conflicting_proposal() {
        let mut members = Members::new();
        members.begin();
        let value = members.claim();
        let proposed = members.cores[0].propose(Round::ZERO, value.clone());
        let logged = |actions: &[Action]| -> Vec<Entry> {
            let entry = |action: &Action| match action {
                Action::Log(entry) => Some(entry.clone()),
                _ => None,
            };
            actions.iter().filter_map(entry).collect()
        };
        let log = logged(&proposed);
        assert!(!log.is_empty());
        let turns = members.chain.turns();
        let mut again = Core::new(NodeId(1), turns.clone(), members.cores[0].signer.clone());
        again.resume(1, turns, log);
        // This proposal conflicts with the one made before the restart.
        let other = Value::new(
            members
                .chain
                .continued(members.chain.next_epoch(NodeId(2)))
                .signed_by(NodeId(1), members.cores[0].signer.as_ref()),
        );
        let output = again.propose(Round::ZERO, other);
        assert!(!output.iter().any(|action| matches!(action, Action::Send(_))), "{output:?}");
    }

    #[test]
    fn a_member_that_signs_conflicting_votes_is_accused() {
        let mut members = Members::new();
        members.begin();
        let value = members.claim();
        let signer = members.cores[3].signer.clone();
        for block in [b"one", b"two"] {
            let value = NilOrVal::Val(Digest::of(block));
            let height = Height(1);
            let round = Round::ZERO;
            let kind = VoteType::Prevote;
            let vote = Vote { height, round, kind, value, node: Address(NodeId(4)) };
            let signature = signer.sign(&vote.signed_bytes());
            members.cores[0].step(Message::Vote(vote, signature).into());
        }
        let proposed = members.cores[0].propose(Round::ZERO, value);
        assert_eq!(members.deliver(0, proposed, &[3]).accused, [NodeId(4)].into());
    }
}

//! How the nodes of `raft-subset` agree on the voters of a new group.
//!
//! Two coordinators, or one that restarts, can hear from different nodes and choose different voters, which
//! would form two groups. So a choice counts only once a majority of all nodes has accepted it, and every later
//! coordinator continues with that choice. This is single-decree Paxos (Lamport 2001, "Paxos Made Simple").

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use replication::NodeId;
use replication::net::wire;
use replication::protocol::majority_of;
use transport::{Class, Frame, Refusal};

use super::config::Electorate;
use super::pledge::{Pledge, Proposal};
use super::proposer::Proposer;
use super::tag;

/// How long a coordinator waits for an answer, which includes a flush.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

impl Proposer {
    /// Proposes `chosen` as the first voters. Returns the voters that a majority has accepted, which may be an
    /// earlier choice. Returns `None` if too few nodes answer, or another coordinator interferes.
    pub(super) async fn agree_on_first_voters(&self, chosen: Vec<NodeId>) -> Option<Vec<NodeId>> {
        let is_lowest = self.config.common.nodes.first() == Some(&self.context.local());
        let promised = self.acceptor.pledge().promised;
        let counter = promised.map_or(u64::from(!is_lowest), |(counter, _)| counter.saturating_add(1));

        let mut voters = chosen;
        // No ballot precedes the first one of the lowest node, so a start without faults saves this round trip.
        if counter > 0 {
            let known = self.ask_majority(Proposal { counter, voters: None }).await?;
            voters = known.accepted.map_or(voters, |(_, accepted)| accepted);
        }
        self.ask_majority(Proposal { counter, voters: Some(voters.clone()) }).await?;
        Some(voters)
    }

    /// Returns the merged pledges of a majority that has granted `proposal`.
    async fn ask_majority(&self, proposal: Proposal) -> Option<Pledge> {
        let local = self.context.local();
        let nodes = &self.config.common.nodes;
        let ballot = Some((proposal.counter, local));
        let frame = &Frame::new(tag::FIRST_VOTERS, wire::encode(&proposal));
        // This node records the ballot first, so that it cannot use it for other voters after a restart.
        let mut known = self.on_proposal(local, proposal).await.ok()?;

        let ask = |peer: NodeId| async move {
            let request = self.context.transport.request(peer, Class::Election, frame.clone());
            let answer = self.context.timers.reply(ANSWER_TIMEOUT, request).await.ok()?.ok()?;
            wire::decode::<Pledge>(&answer.head).ok()
        };
        let peers = nodes.iter().copied().filter(|node| *node != local);
        let mut answers: FuturesUnordered<_> = peers.map(ask).collect();
        let mut answered = 1;
        while known.promised == ballot && answered < majority_of(nodes.len()) {
            if let Some(pledge) = answers.next().await? {
                known = known.merged(pledge);
                answered += 1;
            }
        }
        (known.promised == ballot).then_some(known)
    }

    /// Answers the `proposal` of the coordinator `from`.
    pub(super) async fn on_proposal(&self, from: NodeId, proposal: Proposal) -> Result<Pledge, Refusal> {
        let voters = proposal.voters.as_ref().map(|voters| voters.iter().copied().collect());
        self.check_coordinator(from, voters.as_ref()).await?;
        self.acceptor.answer(from, proposal).await.map_err(|error| Refusal(error.to_string()))
    }

    /// Checks that `from` may form a new group, and that `voters` fit the configuration.
    pub(super) async fn check_coordinator(
        &self,
        from: NodeId,
        voters: Option<&BTreeSet<NodeId>>,
    ) -> Result<(), Refusal> {
        let nodes = &self.config.common.nodes;
        let Electorate::MostSuitable { voters: expected } = self.config.electorate else {
            return Err(Refusal("all nodes vote in this cluster".into()));
        };
        if !nodes.contains(&from) {
            return Err(Refusal(format!("node {from} may not bootstrap the group")));
        }
        if voters.is_some_and(|voters| voters.len() != expected as usize || !voters.is_subset(nodes)) {
            return Err(Refusal("the voters do not match the configuration".into()));
        }
        if self.report().await.in_group {
            return Err(Refusal("the group already exists".into()));
        }
        Ok(())
    }
}

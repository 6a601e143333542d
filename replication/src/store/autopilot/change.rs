//! The rule for automatic changes of the voters: none may make the cluster depend on a node that it did not need before.
//!
//! Demoting or replacing a dead voter cannot break this rule. Every other change must leave more responding voters
//! than a quorum, so that any one of them may fail. A fourth voter beside a dead third would not: it raises the quorum
//! to three, and takes it along if it fails again.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use support::NodeId;
use tokio::time::Instant;

use super::survey::{self, LinkRequest};
use crate::protocol::Context;

/// A change of the voters that no operator has asked for.
#[derive(Debug, Clone)]
pub struct VoterChange {
    /// The voters before the change.
    pub voters: BTreeSet<NodeId>,
    pub added: Option<NodeId>,
    pub removed: Option<NodeId>,
}

impl VoterChange {
    /// On the leader, returns whether the cluster would survive the failure of any one voter after this change.
    /// `last_contact` is as in [`Status`](crate::Status), and `quorum_of` as in [`Protocol`](crate::protocol::Protocol).
    ///
    /// Asks the voters, because one of them may have failed since its last heartbeat.
    pub async fn is_safe(
        &self,
        context: &Context,
        last_contact: &BTreeMap<NodeId, Instant>,
        quorum_of: impl Fn(usize) -> usize,
    ) -> bool {
        let mut peers = self.voters.clone();
        peers.retain(|voter| Some(*voter) != self.removed);
        peers.extend(self.added);
        let needed_peers = self.needed_voters(peers.len(), quorum_of(peers.len())) - 1;

        let timeout = context.unresponsive_after();
        let is_responsive = |peer: &NodeId| last_contact.get(peer).is_some_and(|at| at.elapsed() <= timeout);
        peers.remove(&context.local());
        peers.retain(|peer| Some(*peer) == self.added || is_responsive(peer));
        if peers.len() < needed_peers {
            return false;
        }

        let answers: FuturesUnordered<_> =
            peers.into_iter().map(|peer| survey::ask::<()>(context, peer, LinkRequest::Ping)).collect();
        answers.filter_map(std::future::ready).take(needed_peers).count().await == needed_peers
    }

    /// Returns how many of the `voters` after the change must respond.
    fn needed_voters(&self, voters: usize, quorum: usize) -> usize {
        // A single voter can become three only by way of two, which tolerate no failure.
        if self.removed.is_none() { voters.min(quorum + 1) } else { quorum + 1 }
    }
}

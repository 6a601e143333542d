//! Decides which roster a host adopts when it has missed changes. This module does no I/O.
//!
//! A host normally takes its roster from the leader. One that was offline may not know the leader's key, so it has
//! to ask the hosts that it knows, although some of them may have been removed in the meantime.

use std::collections::BTreeMap;

use replication::NodeId;

use super::Roster;

/// What a host has found out about the roster by polling its peers.
#[derive(Debug, Default)]
pub(super) struct Poll {
    /// The rosters that are newer than this host's, by the peer that has reported them.
    pub(super) newer: BTreeMap<NodeId, Roster>,
    /// The peers that have revoked this host's key, each with its number of recoveries.
    pub(super) revoked_by: BTreeMap<NodeId, u32>,
    /// Whether this host's leader has answered, and still leads.
    pub(super) has_leader: bool,
    /// Whether every peer that is running has had the time to answer.
    pub(super) is_complete: bool,
}

impl Poll {
    /// Returns the roster that replaces `own` on the host `node`, if any.
    pub(super) fn next_roster(&self, node: NodeId, own: &Roster) -> Option<Roster> {
        let mut claims = self.newer.clone();
        claims.retain(|_, next| own.may_become(next));
        claims.extend(
            self.revoked_by.iter().map(|(peer, recoveries)| (*peer, own.revoking(node, *recoveries))),
        );

        let backers = |next: &Roster| claims.values().filter(|claim| *claim == next).count();
        if let Some(agreed) = claims.values().find(|next| 2 * backers(next) > own.hosts.len()) {
            return Some(agreed.clone());
        }

        let is_disputed = |peer: NodeId| claims.values().any(|claim| claim.host(peer).is_none());
        let credible = claims.iter().filter(|(peer, _)| !is_disputed(**peer)).map(|(_, claim)| claim);
        let newest = credible.max_by_key(|claim| claim.position())?;

        // A leader overrules a single peer, unless it leads hosts from before a recovery. Those must stop at once.
        let is_fenced = newest.recoveries > own.recoveries;
        let is_adopted = if self.has_leader { is_fenced } else { self.is_complete };
        is_adopted.then(|| newest.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn poll(newer: &[(u64, &Roster)]) -> Poll {
        let newer = newer.iter().map(|(peer, roster)| (NodeId(*peer), (*roster).clone())).collect();
        Poll { newer, is_complete: true, ..Poll::default() }
    }

    #[test]
    fn a_returning_host_does_not_believe_a_peer_that_another_has_removed() {
        let own = Roster::example(1, &[1, 2, 3]);
        let current = Roster::example(3, &[1, 2, 4]);
        let invented = Roster::example(99, &[1, 2, 3]);

        let early = Poll { is_complete: false, ..poll(&[(3, &invented)]) };
        assert_eq!(early.next_roster(NODE, &own), None);
        assert_eq!(poll(&[(2, &current), (3, &invented)]).next_roster(NODE, &own), Some(current.clone()));

        let fencing = Poll { revoked_by: [(NodeId(3), 1)].into(), ..poll(&[(2, &current)]) };
        assert_eq!(fencing.next_roster(NODE, &own), Some(current));
        let early = Poll { newer: BTreeMap::new(), is_complete: false, ..fencing };
        assert_eq!(early.next_roster(NODE, &own), None);
    }

    #[test]
    fn one_peer_neither_overrules_the_leader_nor_undoes_a_removal() {
        let own = Roster::example(3, &[1, 2, 4]);

        let larger = Poll { has_leader: true, ..poll(&[(2, &Roster::example(99, &[1, 2, 4, 5]))]) };
        assert_eq!(larger.next_roster(NODE, &own), None);
        assert_eq!(poll(&[(2, &Roster::example(99, &[1, 2, 3, 4]))]).next_roster(NODE, &own), None);
    }
}

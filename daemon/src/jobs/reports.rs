//! The latest report of each host about its claims. This module does no I/O.

use std::collections::BTreeMap;

use replication::NodeId;
use tokio::time::Instant;

use super::lease::{Claim, Claims, Holder, LeaseState};

#[derive(Debug)]
struct Report {
    claims: Claims,
    arrived: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Reports(BTreeMap<NodeId, Report>);

impl Reports {
    /// Records the report of node `from`. Returns false if a later one has overtaken it.
    pub(super) fn record(&mut self, from: NodeId, claims: Claims, now: Instant) -> bool {
        let is_newer = |known: &Report| {
            known.claims.process == claims.process && known.claims.sequence > claims.sequence
        };
        if self.0.get(&from).is_some_and(is_newer) {
            return false;
        }
        self.0.insert(from, Report { claims, arrived: now });
        true
    }

    /// Records the leases that the `answers` to the report of `node` have granted.
    pub(super) fn record_answers(&mut self, node: NodeId, answers: &BTreeMap<u64, LeaseState>) {
        for claim in self.0.get_mut(&node).into_iter().flat_map(|report| &mut report.claims.claims) {
            if let Some(LeaseState::Held { token, .. }) = answers.get(&claim.id) {
                claim.token = Some(*token);
            }
        }
    }

    pub(super) fn arrival(&self, node: NodeId) -> Option<Instant> {
        self.0.get(&node).map(|report| report.arrived)
    }

    /// Returns the claim of `holder`, and when its host has reported it.
    pub(super) fn claim_of(&self, holder: Holder) -> Option<(Claim, Instant)> {
        let Report { claims, arrived } = self.0.get(&holder.node)?;
        let claim = claims.claims.iter().find(|claim| claim.id == holder.claim)?;
        Some((claim.clone(), *arrived))
    }

    /// Returns whether the host of `holder` has reported that the claim has ended.
    pub(super) fn has_withdrawn(&self, holder: Holder) -> bool {
        self.arrival(holder.node).is_some() && self.claim_of(holder).is_none()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Claims)> {
        self.0.iter().map(|(node, report)| (*node, &report.claims))
    }
}

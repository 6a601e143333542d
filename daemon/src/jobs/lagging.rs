//! Tells the other voters of this host's unreplicated saves.
//!
//! The leader learns of them with each report of claims. But the host that falls silent may be the leader itself, and
//! its successor must know that there are saves to wait for.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use replication::{CheckpointStoreExt as _, NodeId};
use tokio::time::sleep;

use super::lease::Claims;
use super::{CLAIM_INTERVAL, Jobs, REQUEST_TAG, Request};
use crate::rpc;

/// The least time between two messages to a voter, which share a link that is already full.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// What a voter must be told again if it changes: the newest round and the number of the saves under each claim.
fn summary(report: &Claims) -> Vec<(u64, u64, u64)> {
    report
        .claims
        .iter()
        .filter_map(|claim| claim.lag.map(|lag| (claim.id, lag.saved_round, lag.saves)))
        .collect()
}

impl Jobs {
    /// Runs forever. Sends nothing while the replicas keep up.
    pub(super) async fn announce_lags(&self) -> ! {
        let mut told = BTreeMap::new();
        loop {
            sleep(CLAIM_INTERVAL).await;
            let report = self.claims.report_lagging();
            let news = summary(&report);

            let candidates = self.store().candidates();
            let mut peers = self.connected().borrow().clone();
            // A peer that has restarted knows nothing, and one that was only away may know something outdated.
            told.iter_mut().filter(|(peer, _)| !peers.contains(peer)).for_each(|(_, known)| *known = None);
            let is_behind = |peer: &NodeId| match told.get(peer) {
                Some(known) => Option::as_ref(known) != Some(&news),
                None => !news.is_empty(),
            };
            peers.retain(|peer| candidates.contains(peer) && is_behind(peer));
            if peers.is_empty() {
                continue;
            }

            let request = rpc::encode(REQUEST_TAG, &Request::Lagging(report));
            let tell = async |peer| {
                let answer =
                    rpc::ask(&self.node.planes.learning, peer, request.clone(), rpc::REPLY_TIMEOUT).await;
                (peer, answer.ok().map(|_| news.clone()))
            };
            let (answers, ()) = tokio::join!(biased; join_all(peers.into_iter().map(tell)), sleep(MIN_INTERVAL - CLAIM_INTERVAL));
            told.extend(answers);
        }
    }
}

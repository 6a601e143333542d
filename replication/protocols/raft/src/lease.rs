//! The follower lease: a follower does not vote while it hears from its leader.
//!
//! openraft uses one fixed duration for two purposes. It is the length of this lease, which
//! must be short for a fast failover. It is also how recently a leader must have heard from its followers to
//! accept writes, which must exceed two round trips. So openraft is configured with a long duration, and this
//! module ends the lease early.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::machine::RaftCore;
use super::types::TypeConfig;

/// An id that no node has. It is the target of the fake leadership transfer that ends a lease.
pub(super) const NO_NODE: u64 = u64::MAX;

pub(crate) struct Lease {
    raft: RaftCore,
    /// Time of the last contact with the leader, or with a candidate that got the vote of this node.
    contact: watch::Sender<Instant>,
    /// Held while the lease is checked and released, so that a concurrent renewal is not lost in between.
    expiring: Mutex<()>,
}

impl Lease {
    pub(super) fn new(raft: RaftCore) -> Self {
        Self { raft, contact: watch::Sender::new(Instant::now()), expiring: Mutex::default() }
    }

    pub(super) fn contact(&self) -> watch::Receiver<Instant> {
        self.contact.subscribe()
    }

    /// Returns the time since the last contact.
    pub(super) fn silence(&self) -> Duration {
        self.contact.borrow().elapsed()
    }

    /// Renews the lease: records that the leader, or a candidate that got this node's vote, made contact at
    /// `at`.
    pub(super) async fn renew(&self, at: Instant) {
        let _expiring = self.expiring.lock().await;
        self.contact.send_if_modified(|last| {
            let later = at > *last;
            *last = at.max(*last);
            later
        });
    }

    /// Releases the lease if the last contact is at least `duration` ago, so that this node can vote and be a
    /// candidate. Terms, votes and the comparison of logs still apply.
    pub(super) async fn expire_after(&self, duration: Duration) -> Result<(), Fatal<TypeConfig>> {
        let _expiring = self.expiring.lock().await;
        if self.silence() < duration {
            return Ok(());
        }
        // End the lease by faking a leadership transfer to a nonexistent node, which makes openraft drop its
        // lease.
        let vote = self.raft.server_metrics().borrow_watched().vote;
        self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, NO_NODE, None)).await.map(drop)
    }

    /// Releases the lease now.
    pub(super) async fn release(&self) -> Result<(), Fatal<TypeConfig>> {
        self.expire_after(Duration::ZERO).await
    }
}

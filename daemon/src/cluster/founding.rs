//! Keeps a host with an empty store from forming a second cluster.
//!
//! Its cluster file may be so old that it lists only hosts with empty stores, while later members run the cluster. Those
//! keep dialling it. It cannot authenticate such *strangers*, so it takes nothing from them, but it forms no cluster
//! while they call. If they reach it only later, its [`Reminder`] stops the cluster that it has formed.

use std::net::IpAddr;
use std::time::Duration;

use replication::NodeId;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use transport::identity::Plane;
use transport::quic::{HANDSHAKE_TIMEOUT, MAX_OUTAGE_BACKOFF, QuicTransport};

use super::survey::CONNECT_TIME;
use super::{Cluster, Reminder};
use crate::BadInput;

/// Within this time, every running member dials a host that it is not connected to.
pub(super) const LISTEN_TIME: Duration =
    MAX_OUTAGE_BACKOFF.saturating_add(HANDSHAKE_TIMEOUT.saturating_mul(2));
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the address of a stranger that keeps dialling `replication`.
pub(super) fn stranger(replication: &QuicTransport) -> Option<IpAddr> {
    let stranger = replication.refusals().borrow().stranger.clone()?;
    (stranger.refused_at.elapsed() < LISTEN_TIME).then(|| stranger.address.ip())
}

impl Cluster {
    /// Waits until this host has the roster of a running cluster, or has listened for one in vain. The members of a
    /// young cluster dial more often, so it listens for at most the `age` of its file.
    pub(crate) async fn look_for_cluster(&self, age: Duration) {
        let listen_time = age.min(LISTEN_TIME);
        let mut logged = None;
        loop {
            let stranger = stranger(self.quic(Plane::Replication));
            let reason = match stranger {
                Some(ip) => format!(
                    "the store is empty, and {ip} takes this host for a member of its cluster, but the cluster file does \
                     not list its key. If that is your cluster, restart this host with its current cluster file. If it is \
                     not, restart with --bootstrap"
                ),
                None if self.started.elapsed() >= listen_time => return,
                None => format!(
                    "the store is empty; listening for {} s for an existing cluster before forming a new one",
                    listen_time.as_secs()
                ),
            };
            if self.started.elapsed() >= CONNECT_TIME
                && logged.replace(stranger.is_some()) != Some(stranger.is_some())
            {
                self.local.jobs.wait_for(reason.clone());
                (self.local.log)(reason);
            }

            let reports = self.poll(&self.roster().hosts).await;
            let position = self.roster().position();
            if reports.iter().flatten().any(|report| report.cluster.is_some() && report.position <= position)
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a stranger proves that this host leads a second cluster, and keeps it from starting like that again.
    pub(crate) async fn until_reminded(&self) -> BadInput {
        let mut refusals = self.quic(Plane::Replication).refusals();
        loop {
            // Waiting cannot fail, because `self` owns the sender.
            let _ = refusals.changed().await;
            let label = refusals.borrow().stranger.clone().and_then(|stranger| stranger.label);
            let Some(node) = Box::pin(self.forgotten_node(label)).await else { continue };

            // If this fails, the next reminder stops the host again.
            let files = self.local.files.clone();
            let _ = spawn_blocking(move || files.record_forgotten(node)).await;
            return self.local.files.second_cluster(node);
        }
    }

    /// Returns a node that this host once knew according to `label`, but that its cluster does not know.
    async fn forgotten_node(&self, label: Option<String>) -> Option<NodeId> {
        let reminder = Reminder::try_from(label?).ok()?;
        let is_unknown = || reminder.node > self.roster().last_node();
        // A recovery may forget members, and an operator has accepted that.
        let is_recovered = self.cluster_id()?.generation > 0;
        if is_recovered || !is_unknown() || !reminder.is_made_with(&self.local.key) {
            return None;
        }

        // Any other host may merely be catching up.
        let (leader, _) = self.as_leader().ok()?;
        self.load_roster(&leader).await.ok()?;
        is_unknown().then_some(reminder.node)
    }
}

//! Keeps a host with an empty store from forming a second cluster.
//!
//! Its cluster file may be so old that it lists only hosts with empty stores, while later members run the cluster. Those
//! keep dialling it. It cannot authenticate such *strangers*, so it takes nothing from them, but it forms no cluster
//! while they call.

use std::net::IpAddr;
use std::time::Duration;

use replication::net::transport::identity::Plane;
use replication::net::transport::quic::{HANDSHAKE_TIMEOUT, MAX_OUTAGE_BACKOFF, QuicTransport};
use tokio::time::sleep;

use super::Cluster;
use super::survey::CONNECT_TIME;

/// Within this time, every running member dials a host that it is not connected to.
pub(super) const LISTEN_TIME: Duration =
    MAX_OUTAGE_BACKOFF.saturating_add(HANDSHAKE_TIMEOUT.saturating_mul(2));
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the address of a stranger that keeps dialling `replication`.
pub(super) fn stranger(replication: &QuicTransport) -> Option<IpAddr> {
    let (address, at) = replication.refusals().borrow().stranger?;
    (at.elapsed() < LISTEN_TIME).then(|| address.ip())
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
                    "the store is empty, and {}. If it is not, restart with --bootstrap",
                    Self::describe_stranger(ip)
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

    /// Returns a stranger that dials this host while no host that it knows is connected. Anyone can cause that, so it must
    /// not stop a host that has a store.
    pub(super) fn rival(&self) -> Option<IpAddr> {
        stranger(self.quic(Plane::Replication)).filter(|_| self.links().is_empty())
    }

    /// Warns once of a [rival](Self::rival).
    pub(crate) async fn warn_of_stranger(&self) {
        let mut refusals = self.quic(Plane::Replication).refusals();
        while refusals.changed().await.is_ok() {
            sleep(CONNECT_TIME).await;
            if let Some(ip) = self.rival() {
                return (self.local.log)(format!("warning: {}", Self::describe_stranger(ip)));
            }
        }
    }

    pub(super) fn describe_stranger(ip: IpAddr) -> String {
        format!(
            "{ip} takes this host for a member of its cluster, but the cluster file does not list its key. If that is \
             your cluster, restart this host with its current cluster file"
        )
    }
}

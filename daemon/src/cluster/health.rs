//! The state of a cluster as one host sees it, and whether that state is healthy, degraded or unavailable.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::fmt;

use replication::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Address;

/// What a host does in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The host is the leader, which orders all writes.
    Leader,
    /// The host is a voter, and counts towards the quorum.
    Follower,
    /// The host was added to the cluster, but does not vote yet.
    Joining,
    /// The host is a spare, which stores nothing until it replaces a failed voter.
    Standby,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Joining => "joining",
            Self::Standby => "standby",
        })
    }
}

/// The status of one host. If the host is unreachable, the fields that it reports itself, such as its version
/// and free disk space, are empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostStatus {
    /// The host's node id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The address at which the other hosts reach this host.
    #[schema(value_type = String)]
    pub address: Address,
    /// The host's role in the cluster.
    pub role: Role,
    /// Whether the host answered the status request.
    pub reachable: bool,
    /// If the host is not working, the reason and how to fix it.
    pub problem: Option<String>,
    /// A misconfiguration that should be fixed, but does not stop the host from working.
    pub warning: Option<String>,
    /// The smoothed round-trip time between the queried host and this host, in microseconds.
    pub round_trip_us: Option<u64>,
    /// The version of the host's daemon.
    pub version: Option<String>,
    /// For each job, the newest round whose checkpoint data the host has.
    pub rounds: BTreeMap<String, u64>,
    /// The total size of the retained checkpoints that the host has yet to fetch.
    pub missing_bytes: Option<u64>,
    /// The free space on the disk that holds the host's checkpoints.
    pub free_disk_bytes: Option<u64>,
}

/// The overall health of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The cluster accepts writes, and every host works.
    Healthy,
    /// The cluster accepts writes, but at least one host does not work.
    Degraded,
    /// The cluster accepts no writes from the queried host.
    Unavailable,
}

/// The state of a cluster, as one host sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The node id of the queried host, whose view this status describes.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The name of the backend.
    pub backend: String,
    /// The overall health of the cluster.
    pub health: Health,
    /// How many more hosts can fail before writes stop or an acknowledged write is lost.
    pub tolerates: usize,
    /// A summary of `health` and `tolerates`, such as "healthy: tolerates 1 more failure".
    pub verdict: String,
    /// The status of every host, in order of node id.
    pub hosts: Vec<HostStatus>,
}

/// The quorum size and fault tolerance of the backend.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quorum {
    /// The number of hosts that must acknowledge a write.
    pub(super) needed: usize,
    pub(super) tolerated_losses: usize,
}

impl Status {
    /// Returns why the queried host cannot store checkpoints, or `None` if it can.
    #[must_use]
    pub fn obstacle(&self) -> Option<&str> {
        let own =
            self.hosts.iter().find(|host| host.node == self.node).and_then(|host| host.problem.as_deref());
        own.or((self.health == Health::Unavailable).then_some(&self.verdict))
    }

    /// Whether the cluster is healthy, and no host is still joining or catching up.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.health == Health::Healthy
            && self.hosts.iter().all(|host| host.role != Role::Joining && host.missing_bytes == Some(0))
    }

    /// Computes the cluster's health, as seen by `node`, from the status of each host. `quorum` is `None` if
    /// `node` has not opened its store yet.
    pub(super) fn new(node: NodeId, backend: &str, hosts: Vec<HostStatus>, quorum: Option<Quorum>) -> Self {
        let working = |role| hosts.iter().filter(|host| host.role == role && host.problem.is_none()).count();
        let voters = working(Role::Leader) + working(Role::Follower);
        let failed = hosts.iter().filter(|host| host.problem.is_some() && host.role != Role::Joining);
        let failed: Vec<String> = failed.map(|host| host.node.to_string()).collect();

        let unavailable = |why: String| (Health::Unavailable, 0, format!("unavailable: {why}"));
        let (health, tolerates, verdict) = match quorum {
            None => unavailable("this host has not joined its cluster yet".into()),
            Some(Quorum { needed, .. }) if voters < needed => {
                unavailable(format!("a write needs {needed} working hosts, and there are {voters}"))
            }
            Some(_) if working(Role::Leader) == 0 => unavailable("there is no working leader".into()),
            Some(Quorum { needed, tolerated_losses }) => {
                let tolerates = tolerated_losses.min(voters - needed);
                let margin = match tolerates {
                    0 => "tolerates no failure".into(),
                    1 => "tolerates 1 more failure".into(),
                    more => format!("tolerates {more} more failures"),
                };
                match &failed[..] {
                    [] => (Health::Healthy, tolerates, format!("healthy: {margin}")),
                    [one] => (
                        Health::Degraded,
                        tolerates,
                        format!("degraded: node {one} is not working; {margin}"),
                    ),
                    _ => (
                        Health::Degraded,
                        tolerates,
                        format!("degraded: nodes {} are not working; {margin}", failed.join(", ")),
                    ),
                }
            }
        };
        Self { node, backend: backend.into(), health, tolerates, verdict, hosts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict for a cluster with one letter per host in `hosts`: l (leader), f (follower), j
    /// (joining) or s (standby). Upper case means that the host works, lower case that it has failed.
    fn verdict(hosts: &str, needed: usize, tolerated_losses: usize) -> String {
        let host = |(node, letter): (u64, char)| HostStatus {
            node: NodeId(node),
            address: "pi".parse().unwrap(),
            role: [Role::Leader, Role::Follower, Role::Joining, Role::Standby]
                ["lfjs".find(letter.to_ascii_lowercase()).unwrap()],
            reachable: letter.is_uppercase(),
            problem: letter.is_lowercase().then(String::new),
            warning: None,
            round_trip_us: None,
            version: None,
            rounds: BTreeMap::new(),
            missing_bytes: None,
            free_disk_bytes: None,
        };
        let hosts = (1..).zip(hosts.chars()).map(host).collect();
        Status::new(NodeId(1), "raft", hosts, Some(Quorum { needed, tolerated_losses })).verdict
    }

    #[test]
    fn only_working_voters_count() {
        assert_eq!(verdict("LFFj", 2, 1), "healthy: tolerates 1 more failure");
        assert_eq!(verdict("LFFFF", 2, 1), "healthy: tolerates 1 more failure", "a backup has one copy");
        assert_eq!(verdict("LFfJS", 2, 1), "degraded: node 3 is not working; tolerates no failure");
        assert_eq!(verdict("LffJS", 2, 1), "unavailable: a write needs 2 working hosts, and there are 1");
        assert_eq!(verdict("FFl", 2, 1), "unavailable: there is no working leader");
    }
}

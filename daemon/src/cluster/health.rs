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
    /// It orders the writes.
    Leader,
    /// It counts towards the quorum.
    Follower,
    /// It was added, and does not vote yet.
    Joining,
    /// It stores nothing, until it replaces a failed voter.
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

/// The state of one host. What only that host knows is missing while it is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostStatus {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Its advertised address.
    #[schema(value_type = String)]
    pub address: Address,
    /// What it does.
    pub role: Role,
    /// Whether it answered.
    pub reachable: bool,
    /// Why it is no working replica, with the remedy.
    pub problem: Option<String>,
    /// What should be corrected although it works.
    pub warning: Option<String>,
    /// Smoothed round-trip time from the host that was asked, in microseconds.
    pub round_trip_us: Option<u64>,
    /// The version of its daemon.
    pub version: Option<String>,
    /// For each job, the newest round whose bytes it has.
    pub rounds: BTreeMap<String, u64>,
    /// Size of the retained checkpoints that it is still fetching.
    pub missing_bytes: Option<u64>,
    /// Free space on the disk of its store.
    pub free_disk_bytes: Option<u64>,
}

/// Whether a cluster works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// It accepts writes, and every host works.
    Healthy,
    /// It accepts writes, but some host does not work.
    Degraded,
    /// It accepts no writes from this host.
    Unavailable,
}

/// The state of a cluster, as one host sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The host that was asked.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The name of the backend.
    pub backend: String,
    /// Whether the cluster works.
    pub health: Health,
    /// How many more hosts may fail without stopping writes or losing one.
    pub tolerates: usize,
    /// Both in a sentence, such as "healthy: tolerates 1 more failure".
    pub verdict: String,
    /// All hosts, by id.
    pub hosts: Vec<HostStatus>,
}

/// The quorum size and fault tolerance of the backend.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quorum {
    /// Hosts that must acknowledge a write.
    pub(super) needed: usize,
    pub(super) tolerated_losses: usize,
}

impl Status {
    /// Returns the reason if the queried host cannot store checkpoints.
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

//! The state of a cluster as one host sees it, and whether that state is healthy, degraded or unavailable.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use replication::NodeId;
use replication::protocol::majority_of;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Address;
use crate::jobs::{Copies, JobName, JobStatus, Lag, is_slow_disk};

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
    /// The host lost its vote because it was unreachable. It gets it back when it has caught up.
    Demoted,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Joining => "joining",
            Self::Demoted => "demoted",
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
    /// The other hosts that it is connected to on both ports.
    #[schema(value_type = Vec<u64>)]
    pub connected: Vec<NodeId>,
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
    /// The jobs with a retained checkpoint that does not fit on the host's disk.
    pub no_room_for: Vec<String>,
    /// The free space on the disk that holds the host's checkpoints.
    pub free_disk_bytes: Option<u64>,
    /// The disk space that the host's store takes.
    pub store_bytes: Option<u64>,
    /// The median duration of the host's last five flushes, in microseconds.
    pub flush_us: Option<u64>,
    /// The URL of the host's status page, if the other hosts' users can reach it.
    pub page: Option<String>,
}

/// The overall health of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The cluster accepts writes, every host works, and every retained checkpoint has enough copies.
    Healthy,
    /// The cluster accepts writes, but a host does not work, has a very slow disk or does not reach another, a
    /// retained checkpoint has too few copies, or the replication of a save is overdue.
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
    /// The overall health of the cluster.
    pub health: Health,
    /// How many more hosts can fail before writes stop or a retained checkpoint is lost.
    pub tolerates: usize,
    /// A summary of `health` and `tolerates`, such as "healthy: tolerates 1 more failure".
    pub verdict: String,
    /// The status of every host, in order of node id.
    pub hosts: Vec<HostStatus>,
    /// The machines that only train a Flower app.
    pub trainers: Vec<TrainerStatus>,
    /// The jobs with saves that are not replicated yet. Empty if no leader answers.
    #[serde(default)]
    pub unreplicated: Vec<Unreplicated>,
}

/// The saves of a job that are only on its training program's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Unreplicated {
    /// The job.
    pub job: JobName,
    /// The host that has the saves.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The newest replicated round.
    pub stored_round: Option<u64>,
    /// The newest save, and the age of the oldest.
    pub lag: Lag,
}

impl Unreplicated {
    pub(crate) fn of(status: &JobStatus) -> Option<Self> {
        Some(Self {
            job: status.job.clone(),
            node: status.host?,
            stored_round: status.round,
            lag: status.lag?,
        })
    }
}

/// A machine that only trains a Flower app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrainerStatus {
    /// The trainer's number.
    pub number: u32,
    /// Whether it is connected to any host that has answered.
    pub online: bool,
}

/// How many voters a write needs, and how many work.
#[derive(Debug, Clone, Copy)]
struct Quorum {
    needed: usize,
    working: usize,
}

impl Quorum {
    /// Returns the quorum of that one of the `configurations` which tolerates the fewest failures.
    fn tightest(configurations: &[BTreeSet<NodeId>], works: impl Fn(NodeId) -> bool) -> Option<Self> {
        let quorums = configurations.iter().map(|voters| Self {
            needed: majority_of(voters.len()),
            working: voters.iter().filter(|voter| works(**voter)).count(),
        });
        quorums.min_by_key(|quorum| quorum.working.checked_sub(quorum.needed))
    }
}

/// A slow disk degrades the cluster only from this flush time on, so that a busy one raises no alert.
const DEGRADING_FLUSH: Duration = Duration::from_secs(1);

/// Returns the working hosts whose flushes take far longer than those of the fastest.
fn slow_disks(hosts: &[HostStatus]) -> impl Iterator<Item = NodeId> {
    let working = hosts.iter().filter(|host| host.problem.is_none());
    let times = working.filter_map(|host| Some((host.node, Duration::from_micros(host.flush_us?))));
    let fastest = times.clone().map(|(_, time)| time).min().unwrap_or_default();
    times
        .filter(move |(_, time)| *time >= DEGRADING_FLUSH && is_slow_disk(*time, fastest))
        .map(|(node, _)| node)
}

/// Returns the pairs of working members that are not connected, each in ascending order.
fn broken_links(hosts: &[HostStatus]) -> Vec<[NodeId; 2]> {
    let working = || hosts.iter().filter(|host| host.problem.is_none() && host.role != Role::Joining);
    let mut broken = Vec::new();
    for one in working() {
        for other in working().filter(|other| one.node < other.node) {
            if !one.connected.contains(&other.node) || !other.connected.contains(&one.node) {
                broken.push([one.node, other.node]);
            }
        }
    }
    broken
}

/// Returns how many failures leave each voter with a `broken` link connected to a quorum. Any voter may be the only one
/// whose log is new enough to win the next election.
fn tolerance_of_links(
    broken: &[[NodeId; 2]],
    configurations: &[BTreeSet<NodeId>],
    works: impl Fn(NodeId) -> bool,
) -> usize {
    let ends: BTreeSet<NodeId> = broken.iter().flatten().copied().collect();
    let voters = ends.into_iter().filter(|node| configurations.iter().any(|voters| voters.contains(node)));
    let quorums = voters.filter_map(|voter| {
        let is_cut = |other: NodeId| broken.binary_search(&[voter.min(other), voter.max(other)]).is_ok();
        Quorum::tightest(configurations, |other| works(other) && !is_cut(other))
    });
    quorums.map(|quorum| quorum.working.saturating_sub(quorum.needed)).min().unwrap_or(usize::MAX)
}

impl Status {
    /// Returns why the queried host cannot store checkpoints, or `None` if it can.
    #[must_use]
    pub fn obstacle(&self) -> Option<&str> {
        let own =
            self.hosts.iter().find(|host| host.node == self.node).and_then(|host| host.problem.as_deref());
        own.or((self.health == Health::Unavailable).then_some(&self.verdict))
    }

    /// Returns what to do if the cluster is unavailable because hosts do not answer.
    pub(crate) fn remedy(&self) -> Option<&'static str> {
        // A problem of this host comes with its own remedy.
        let works_here = self.hosts.iter().any(|host| host.node == self.node && host.problem.is_none());
        let lacks_hosts = self.health == Health::Unavailable && self.hosts.iter().any(|host| !host.reachable);
        (works_here && lacks_hosts).then_some(
            "Bring those hosts back. If most hosts are lost for good, run `checkpoint-store recover`",
        )
    }

    /// Whether the cluster is healthy, and every host votes and has caught up.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.health == Health::Healthy
            && self.hosts.iter().all(|host| {
                matches!(host.role, Role::Leader | Role::Follower) && host.missing_bytes == Some(0)
            })
    }

    /// Computes the cluster's health, as seen by `node`, from the status of each host and the `copies` of all
    /// retained checkpoints, if those are known. `configurations` are the voters in the newest log, and are empty if
    /// `node` has not joined its cluster yet. `replicas` is the number of copies of a checkpoint, if that is fixed.
    pub(super) fn new(
        node: NodeId,
        hosts: Vec<HostStatus>,
        configurations: &[BTreeSet<NodeId>],
        replicas: Option<usize>,
        copies: Option<&[Copies]>,
        unreplicated: Vec<Unreplicated>,
    ) -> Self {
        let working = |role| hosts.iter().filter(|host| host.role == role && host.problem.is_none()).count();
        let works = |node| hosts.iter().any(|host| host.node == node && host.problem.is_none());
        let working_hosts = hosts.iter().filter(|host| host.problem.is_none()).count();
        let failed = hosts.iter().filter(|host| host.problem.is_some() && host.role != Role::Joining);
        let failed: Vec<String> = failed.map(|host| host.node.to_string()).collect();

        let unavailable = |why: String| (Health::Unavailable, 0, format!("unavailable: {why}"));
        let (health, tolerates, verdict) = match Quorum::tightest(configurations, works) {
            None => unavailable("this host has not joined its cluster yet".into()),
            Some(Quorum { needed, working: voters }) if voters < needed => {
                let hosts = if working(Role::Demoted) > 0 { "hosts that vote" } else { "hosts" };
                unavailable(format!("a write needs {needed} working {hosts}, and there are {voters}"))
            }
            Some(_) if working(Role::Leader) == 0 => unavailable("there is no working leader".into()),
            Some(_) if let Some(replicas) = replicas.filter(|replicas| working_hosts < *replicas) => {
                unavailable(format!(
                    "{replicas} replicas need as many working hosts, and there are {working_hosts}"
                ))
            }
            Some(Quorum { needed, working: voters }) => {
                let broken = broken_links(&hosts);
                let mut tolerates = (voters - needed).min(tolerance_of_links(&broken, configurations, works));
                if let Some(replicas) = replicas {
                    tolerates = tolerates.min(replicas - 1).min(working_hosts - replicas);
                }
                let mut problems = match &failed[..] {
                    [] => Vec::new(),
                    [one] => vec![format!("node {one} is not working")],
                    _ => vec![format!("nodes {} are not working", failed.join(", "))],
                };

                for host in hosts.iter().filter(|host| host.problem.is_none()) {
                    let Some(job) = host.no_room_for.first() else { continue };
                    problems.push(format!("node {} has no room for job {job}", host.node));
                    // The job's writes need a quorum without this host.
                    tolerates =
                        tolerates.saturating_sub(matches!(host.role, Role::Leader | Role::Follower).into());
                }

                problems.extend(broken.first().map(|[one, other]| match broken.len() {
                    1 => format!("nodes {one} and {other} are not connected"),
                    pairs => format!("{pairs} pairs of nodes are not connected, such as {one} and {other}"),
                }));
                problems.extend(slow_disks(&hosts).map(|node| format!("node {node} has a slow disk")));

                if copies.is_none() {
                    tolerates = 0;
                    problems.push("the leader has not counted the checkpoints' copies in time".into());
                } else if let Some((Copies { job, round, .. }, count)) =
                    Copies::fewest(copies.unwrap_or_default(), works)
                        .filter(|(_, count)| *count <= tolerates || Some(*count) < replicas)
                {
                    tolerates = tolerates.min(count.saturating_sub(1));
                    problems.push(match count {
                        0 => format!("no working host has round {round} of job {job}"),
                        1 => format!("only 1 working host has round {round} of job {job}"),
                        _ => format!("only {count} working hosts have round {round} of job {job}"),
                    });
                }

                for Unreplicated { job, node, .. } in
                    unreplicated.iter().filter(|saves| saves.lag.is_overdue())
                {
                    tolerates = 0;
                    // The round is left out, because the log has a line for each new verdict.
                    problems.push(format!("only node {node} has the newest saves of job {job}"));
                }

                let margin = match tolerates {
                    0 => "tolerates no failure".into(),
                    1 => "tolerates 1 more failure".into(),
                    more => format!("tolerates {more} more failures"),
                };
                if problems.is_empty() {
                    (Health::Healthy, tolerates, format!("healthy: {margin}"))
                } else {
                    (Health::Degraded, tolerates, format!("degraded: {}; {margin}", problems.join("; ")))
                }
            }
        };

        Self { node, health, tolerates, verdict, hosts, trainers: Vec::new(), unreplicated }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict for a cluster with one letter per host in `hosts`: l (leader), f (follower) or j
    /// (joining). Upper case means that the host works, lower case that it has failed.
    fn verdict(hosts: &str) -> String {
        verdict_with(hosts, &[])
    }

    /// Like [`verdict`], for a job whose round `n` is on the nodes `copies[n - 1]`.
    fn verdict_with(hosts: &str, copies: &[&[u64]]) -> String {
        verdict_for(None, hosts, copies)
    }

    fn verdict_for(replicas: Option<usize>, hosts: &str, copies: &[&[u64]]) -> String {
        status(replicas, hosts, copies, &[]).verdict
    }

    /// In each pair of `cuts`, the first host says that it is not connected to the second.
    fn status(replicas: Option<usize>, hosts: &str, copies: &[&[u64]], cuts: &[(u64, u64)]) -> Status {
        let host = |(node, letter): (u64, char)| HostStatus {
            node: NodeId(node),
            address: "pi".parse().unwrap(),
            role: [Role::Leader, Role::Follower, Role::Joining]
                ["lfj".find(letter.to_ascii_lowercase()).unwrap()],
            reachable: letter.is_uppercase(),
            connected: (1..=9).filter(|other| !cuts.contains(&(node, *other))).map(NodeId).collect(),
            problem: letter.is_lowercase().then(String::new),
            warning: None,
            round_trip_us: None,
            version: None,
            rounds: BTreeMap::new(),
            missing_bytes: None,
            no_room_for: Vec::new(),
            free_disk_bytes: None,
            store_bytes: None,
            flush_us: None,
            page: None,
        };
        let hosts: Vec<_> = (1..).zip(hosts.chars()).map(host).collect();
        let voters = hosts.iter().filter(|host| host.role != Role::Joining).map(|host| host.node).collect();
        let copies_of = |(round, nodes): (u64, &&[u64])| Copies {
            job: "plates".parse().unwrap(),
            round,
            hosts: nodes.iter().copied().map(NodeId).collect(),
        };
        let copies: Vec<Copies> = (1..).zip(copies).map(copies_of).collect();
        Status::new(NodeId(1), hosts, &[voters], replicas, Some(&copies), Vec::new())
    }

    #[test]
    fn a_save_degrades_the_cluster_only_once_it_is_overdue_for_its_size() {
        let verdict = |bytes, age_s| {
            let hosts = status(None, "LFF", &[], &[]).hosts;
            let voters = hosts.iter().map(|host| host.node).collect();
            let lag = Lag { saved_round: 8, age_s, bytes, saves: 8, work_s: 8 };
            let saves =
                Unreplicated { job: "plates".parse().unwrap(), node: NodeId(2), stored_round: None, lag };
            Status::new(NodeId(1), hosts, &[voters], None, Some(&[]), vec![saves]).verdict
        };

        for (bytes, normal_s) in [(1, 10), (15_000_000, 25), (2_000_000_000, 2010)] {
            assert_eq!(verdict(bytes, normal_s), "healthy: tolerates 1 more failure");
            assert_eq!(
                verdict(bytes, normal_s + 1),
                "degraded: only node 2 has the newest saves of job plates; tolerates no failure"
            );
        }
    }

    #[test]
    fn the_links_between_the_other_hosts_count() {
        assert_eq!(
            status(None, "LFF", &[], &[(3, 2)]).verdict,
            "degraded: nodes 2 and 3 are not connected; tolerates no failure"
        );
        assert_eq!(status(None, "LFFFF", &[], &[(2, 3), (4, 5)]).tolerates, 1);
        assert_eq!(status(None, "LFFFF", &[], &[(2, 3), (2, 4)]).tolerates, 0);
        assert_eq!(status(None, "LFFJ", &[], &[(2, 4)]).health, Health::Healthy);
    }

    #[test]
    fn the_checkpoint_with_the_fewest_copies_limits_the_tolerance() {
        assert_eq!(verdict_with("LFF", &[&[1, 2, 3], &[1, 3]]), "healthy: tolerates 1 more failure");
        assert_eq!(
            verdict_with("LFF", &[&[1, 2, 3], &[1]]),
            "degraded: only 1 working host has round 2 of job plates; tolerates no failure"
        );
        assert_eq!(
            verdict_with("LFFFF", &[&[2, 4], &[1, 2, 3]]),
            "degraded: only 2 working hosts have round 1 of job plates; tolerates 1 more failure"
        );
        assert_eq!(
            verdict_with("LFf", &[&[3], &[1, 2]]),
            "degraded: node 3 is not working; no working host has round 1 of job plates; tolerates no failure"
        );
    }

    #[test]
    fn few_replicas_limit_the_tolerance_and_many_need_their_hosts() {
        assert_eq!(verdict_for(Some(2), "LFFFF", &[&[1, 4]]), "healthy: tolerates 1 more failure");
        assert_eq!(verdict_for(Some(5), "LFFFF", &[]), "healthy: tolerates no failure");
        assert_eq!(
            verdict_for(Some(4), "LFFFF", &[&[1, 2, 3]]),
            "degraded: only 3 working hosts have round 1 of job plates; tolerates 1 more failure"
        );
        assert_eq!(
            verdict_for(Some(4), "LFFff", &[]),
            "unavailable: 4 replicas need as many working hosts, and there are 3"
        );
    }

    #[test]
    fn only_working_voters_count() {
        assert_eq!(verdict("LFFj"), "healthy: tolerates 1 more failure");
        assert_eq!(verdict("LFFF"), "healthy: tolerates 1 more failure");
        assert_eq!(verdict("LFfJ"), "degraded: node 3 is not working; tolerates no failure");
        assert_eq!(verdict("LffJ"), "unavailable: a write needs 2 working hosts, and there are 1");
        assert_eq!(verdict("FFl"), "unavailable: there is no working leader");
    }
}

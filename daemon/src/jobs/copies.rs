//! Finds out which hosts have the data of checkpoints. A checkpoint's record can outlive its data, for
//! example if every copy is damaged, so neither a job's catalog nor the number of running hosts says that.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use replication::protocol::majority_of;
use replication::{Digest, Epoch, Node, NodeId};
use serde::{Deserialize, Serialize};

use super::leader::Leader;
use super::{Catalog, JobName, REQUEST_TAG, Request, Stored};
use crate::{Error, rpc};

/// The intact copies of one retained checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// The checkpoint's job.
    pub job: JobName,
    /// The checkpoint's round.
    pub round: u64,
    /// The hosts that have answered that they store its data, in ascending order.
    pub hosts: Vec<NodeId>,
}

impl Copies {
    /// Returns the checkpoint in `all` with the fewest copies on hosts that work, and the number of those
    /// copies. That many failures can lose the checkpoint.
    pub fn fewest(all: &[Self], works: impl Fn(NodeId) -> bool) -> Option<(&Self, usize)> {
        let count = |copies: &Self| copies.hosts.iter().filter(|host| works(**host)).count();
        all.iter().map(|copies| (copies, count(copies))).min_by_key(|(_, count)| *count)
    }
}

/// The answers of all hosts about the data of some checkpoints.
pub(super) struct Census {
    hosts: BTreeMap<Digest, Vec<NodeId>>,
    /// The hosts that did not answer.
    silent: Vec<NodeId>,
}

/// Returns, for each of `digests`, whether `node` has an intact copy.
pub(super) fn intact(node: &Node, digests: &[Digest]) -> Vec<bool> {
    digests.iter().map(|digest| node.store.blobs().is_intact(*digest)).collect()
}

pub(super) fn newest_epoch(node: &Node) -> Option<Epoch> {
    node.store.known().iter().map(|record| record.id.epoch).max()
}

/// Fails unless most hosts answer, and none has a record of a successor of `leader`.
async fn check_not_deposed(node: &Node, leader: &Leader) -> Result<(), Error> {
    let request = rpc::encode(REQUEST_TAG, &Request::NewestEpoch);
    let ask = |peer| rpc::ask(&node.planes.learning, peer, request.clone(), rpc::REPLY_TIMEOUT);
    let answers = join_all(node.planes.replication.peers().into_iter().map(ask)).await;

    let majority = majority_of(answers.len() + 1);
    let epochs: Vec<Option<Epoch>> = answers.into_iter().flat_map(rpc::typed).collect();
    if epochs.len() + 1 < majority {
        return Err(Error::Unavailable("too few hosts confirm the leader".into()));
    }

    let newest = epochs.into_iter().flatten().max();
    if newest > Some(leader.epoch) { Err(Error::NotLeader { current: newest }) } else { Ok(()) }
}

/// Answers [`Jobs::copies`](super::Jobs::copies) on the leader. `quorum` is the number of copies that a put
/// makes at least.
pub(super) async fn count(node: &Node, leader: &Leader, quorum: usize) -> Result<Vec<Copies>, Error> {
    // A store with a log confirms its leader with every list.
    if node.store.guarantees().may_diverge() {
        check_not_deposed(node, leader).await?;
    }

    let before = leader.list().await?;
    let census = Census::take(node, &before).await;
    let checkpoints =
        || before.iter().flat_map(|catalog| catalog.checkpoints.iter().map(|stored| (&catalog.job, stored)));

    // A checkpoint may have too few copies only because its job has dropped it in the meantime.
    let is_short = checkpoints().any(|(_, stored)| census.hosts_of(stored).len() < quorum);
    let after = if is_short { &leader.list().await? } else { &before };
    let is_retained = |(job, stored): &(&JobName, &Stored)| {
        let catalog = after.binary_search_by(|catalog| catalog.job.cmp(job)).ok().map(|at| &after[at]);
        catalog
            .and_then(|catalog| catalog.find(Some(stored.round)))
            .is_some_and(|now| now.content == stored.content)
    };

    let describe = |(job, stored): (&JobName, &Stored)| Copies {
        job: job.clone(),
        round: stored.round,
        hosts: census.hosts_of(stored),
    };
    let mut listed = BTreeSet::new();
    Ok(checkpoints()
        .filter(is_retained)
        .map(describe)
        .filter(|copies| listed.insert(copies.hosts.clone()))
        .collect())
}

impl Census {
    /// Asks every host for the checkpoints of `catalogs`.
    pub(super) async fn take(node: &Node, catalogs: &[Catalog]) -> Self {
        let checkpoints = catalogs.iter().flat_map(|catalog| &catalog.checkpoints);
        let digests: Vec<Digest> = checkpoints.map(|stored| stored.content.digest).collect();
        let transport = &node.planes.learning;
        let request = rpc::encode(REQUEST_TAG, &Request::Holds(digests.clone()));
        let ask = async |host: NodeId| {
            if host == node.id() || digests.is_empty() {
                return Some(intact(node, &digests));
            }
            rpc::typed(rpc::ask(transport, host, request.clone(), rpc::REPLY_TIMEOUT).await).ok()
        };
        let mut hosts = node.planes.replication.peers();
        hosts.push(node.id());
        hosts.sort_unstable();
        let answers = join_all(hosts.iter().map(|host| ask(*host))).await;

        let mut census = Self { hosts: BTreeMap::new(), silent: Vec::new() };
        for (host, answer) in hosts.into_iter().zip(answers) {
            census.silent.extend(answer.is_none().then_some(host));
            for (digest, _) in
                digests.iter().zip(answer.unwrap_or_default()).filter(|(_, is_intact)| *is_intact)
            {
                let hosts = census.hosts.entry(*digest).or_default();
                hosts.extend((hosts.last() != Some(&host)).then_some(host));
            }
        }
        census
    }

    pub(super) fn hosts_of(&self, stored: &Stored) -> Vec<NodeId> {
        self.hosts.get(&stored.content.digest).cloned().unwrap_or_default()
    }

    /// Explains why the checkpoint `wanted` of `catalog` cannot be read, and which rounds the job still has.
    /// Returns `None` if a host has the checkpoint.
    pub(super) fn explain(&self, catalog: &Catalog, wanted: &Stored) -> Option<Error> {
        if !self.hosts_of(wanted).is_empty() {
            return None;
        }

        let job = &catalog.job;
        let round = wanted.round;
        let intact = catalog.checkpoints.iter().filter(|stored| !self.hosts_of(stored).is_empty());
        let intact: Vec<u64> = intact.map(|stored| stored.round).collect();
        let rest = match intact.first() {
            None if self.silent.is_empty() => {
                format!("The job has no intact round; start it anew with `checkpoint-store rm --job {job}`")
            }
            None => "No other round of the job is available".into(),
            Some(newest) if Some(*newest) == catalog.newest().map(|newest| newest.round) => {
                format!("The job still has {}", named("round", &intact))
            }
            Some(newest) => format!(
                "The job still has {}; to continue from there, run `checkpoint-store rollback {newest} --job {job}`",
                named("round", &intact)
            ),
        };

        Some(match &self.silent[..] {
            [] => {
                Error::Lost(format!("round {round} of job {job} is lost: no host has an intact copy. {rest}"))
            }
            silent => Error::Unavailable(format!(
                "no reachable host has round {round} of job {job}, and there is no answer from {}. {rest}",
                named("node", silent)
            )),
        })
    }
}

/// Formats a list such as "round 1" or "rounds 2, 1".
fn named(noun: &str, items: &[impl ToString]) -> String {
    let plural = if items.len() == 1 { "" } else { "s" };
    format!("{noun}{plural} {}", items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

//! Rejects messages that no correct Raft node would send. These checks are needed because openraft trusts its
//! input.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::{EmptyNode, EntryPayload, Membership};
use transport::Refusal;

use super::types::{AppendResponse, LogId, SnapshotMeta, TypeConfig, Vote};

/// Upper bound for terms and log indexes, so that incrementing a value from a peer cannot overflow.
pub(super) const MAX_COUNTER: u64 = u64::MAX / 2;

fn require(holds: bool, otherwise: &str) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(Refusal(otherwise.into())) }
}

fn term(log_id: &LogId) -> u64 {
    log_id.committed_leader_id().term
}

pub(super) fn vote(vote: &Vote) -> Result<(), Refusal> {
    require(vote.leader_id.term <= MAX_COUNTER, "the term is out of range")
}

/// Checks that a log position is in range, and not from a later term than the sender's `vote`.
fn position(log_id: Option<&LogId>, vote: &Vote) -> Result<(), Refusal> {
    let possible = |log_id: &LogId| log_id.index <= MAX_COUNTER && term(log_id) <= vote.leader_id.term;
    require(log_id.is_none_or(possible), "a log position is out of range")
}

/// Checks that positions `a` and `b` could belong to the same log: terms must not decrease as the index
/// grows, and one index has only one term.
pub(super) fn same_log(a: Option<&LogId>, b: Option<&LogId>) -> Result<(), Refusal> {
    let consistent = a.zip(b).is_none_or(|(a, b)| a.cmp(b) == a.index.cmp(&b.index));
    require(consistent, "two log positions contradict each other")
}

pub(super) fn membership(membership: &Membership<u64, EmptyNode>) -> Result<(), Refusal> {
    let configurations = membership.get_joint_config();
    let has_voters = !configurations.is_empty() && configurations.iter().all(|voters| !voters.is_empty());
    require(has_voters, "the membership has no voters")
}

pub(super) fn candidacy(vote: &Vote, last_log_id: Option<&LogId>) -> Result<(), Refusal> {
    require(!vote.committed, "the sender is not a candidate")?;
    position(last_log_id, vote)
}

pub(super) fn append(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Refusal> {
    require(request.vote.committed, "the sender is not a leader")?;
    let mut previous = request.prev_log_id.as_ref();
    let committed = request.leader_commit.as_ref();
    position(previous, &request.vote)?;
    position(committed, &request.vote)?;
    same_log(previous, committed)?;
    for entry in &request.entries {
        let current = Some(&entry.log_id);
        position(current, &request.vote)?;
        same_log(previous, current)?;
        same_log(current, committed)?;
        if let EntryPayload::Membership(members) = &entry.payload {
            membership(members)?;
        }
        previous = current;
    }
    Ok(())
}

/// Checks that `response` is a possible answer to `request`, and adds the log positions that it implies.
pub(super) fn append_response(
    request: &AppendEntriesRequest<TypeConfig>,
    response: AppendResponse,
) -> Result<AppendResult<TypeConfig>, Refusal> {
    match response {
        AppendResponse::Success => Ok(Ok(request.last_log_id())),
        AppendResponse::Conflict => {
            let log_id =
                request.prev_log_id.ok_or_else(|| Refusal("the start of a log cannot conflict".into()))?;
            Ok(Err(AppendError::Conflict { log_id, hint: None }))
        }
        AppendResponse::HigherVote(higher) => {
            vote(&higher)?;
            require(higher.leader_id.term > request.vote.leader_id.term, "the vote is not of a later term")?;
            Ok(Err(AppendError::HigherVote(higher)))
        }
    }
}

pub(super) fn snapshot(vote: &Vote, meta: &SnapshotMeta) -> Result<(), Refusal> {
    require(vote.committed, "the sender is not a leader")?;
    position(meta.last_log_id.as_ref(), vote)?;
    require(*meta.last_membership.log_id() <= meta.last_log_id, "the membership is newer than the snapshot")?;
    membership(meta.last_membership.membership())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_cannot_have_entries_of_a_later_term() {
        let at = |term: u64| {
            replication::net::wire::decode::<LogId>(&replication::net::wire::encode(&(term, 7_u64))).unwrap()
        };
        assert!(candidacy(&Vote::new(3, 1), Some(&at(2))).is_ok());
        assert!(candidacy(&Vote::new(3, 1), Some(&at(4))).is_err());
    }
}

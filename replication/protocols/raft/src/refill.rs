//! Rebuilds a node's lost store by copying the most up-to-date log among its peers (the *donors*). The node
//! may have voted before it lost the store. So the rebuilt store records a vote in the donors' highest term,
//! which keeps the node from voting twice in one term.

use std::collections::BTreeSet;

use openraft::EntryPayload;
use replication::net::wire;
use replication::protocol::majority_of;
use replication::store::refill::{Donor, Donors, Refill, Seed, intersects_quorums};
use replication::{Digest, NodeId};
use transport::Refusal;

use super::config::{Electorate, RaftConfig};
use super::group::configurations;
use super::log::{ENTRIES, PURGED, STATE, VOTE};
use super::machine::{APPLIED, CHECKPOINTS};
use super::pledge::{PLEDGE, Pledge};
use super::types::{Entry, LogId, StoredMembership, Vote};

/// A donor's Raft state: its applied position and membership, and the log entries that it has not applied
/// yet.
struct Log<'a> {
    donor: &'a Donor,
    term: u64,
    applied: Option<LogId>,
    membership: StoredMembership,
    unapplied: Vec<Entry>,
}

impl<'a> Log<'a> {
    fn read(donor: &'a Donor) -> Result<Self, Refusal> {
        let term = donor.get::<Vote>(STATE, VOTE)?.map_or(0, |vote| vote.leader_id.term);
        let (applied, membership, _): (Option<LogId>, _, bool) =
            donor.get(APPLIED, APPLIED)?.unwrap_or_default();
        let mut unapplied: Vec<Entry> =
            donor.rows(ENTRIES).map(|(_, entry)| wire::decode(entry)).collect::<Result<_, _>>()?;
        unapplied.retain(|entry| applied.is_none_or(|applied| entry.log_id.index > applied.index));
        Ok(Self { donor, term, applied, membership, unapplied })
    }

    fn last(&self) -> Option<LogId> {
        self.unapplied.last().map(|entry| entry.log_id).or(self.applied)
    }
}

impl Refill for RaftConfig {
    fn protocol(&self) -> &'static str {
        match self.electorate {
            Electorate::AllNodes => "raft",
            Electorate::MostSuitable { .. } => "raft-subset",
        }
    }

    fn tables(&self) -> &'static [&'static str] {
        &[ENTRIES, STATE, APPLIED, CHECKPOINTS]
    }

    fn keeps_records_without_bytes(&self) -> bool {
        true
    }

    fn salvage(&self, donor: &mut Donor, lost: &BTreeSet<Digest>) -> Result<(), Refusal> {
        // Changing an entry is safe here, because the recovered cluster shuts out every other copy of the log.
        for row in donor.tables.get_mut(ENTRIES).into_iter().flat_map(|rows| rows.values_mut()) {
            let entry: Entry = wire::decode(row)?;
            if matches!(&entry.payload, EntryPayload::Normal(command) if lost.contains(&command.record.digest))
            {
                *row = wire::encode(&Entry { payload: EntryPayload::Blank, ..entry });
            }
        }
        donor.salvage(CHECKPOINTS, lost)
    }

    fn seed(&self, local: NodeId, donors: &Donors, lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let logs: Vec<Log> = donors.values().map(Log::read).collect::<Result<_, _>>()?;
        let term = logs.iter().map(|log| log.term).max().unwrap_or(0);
        let mut seed = Seed { epoch_counter: term, ..Seed::default() };
        let pledges = donors.values().filter_map(|donor| donor.get::<Pledge>(STATE, PLEDGE).transpose());
        let pledges: Vec<Pledge> = pledges.collect::<Result<_, _>>()?;
        if let Some(pledge) = pledges.into_iter().reduce(Pledge::merged) {
            seed.rows.put(STATE, PLEDGE, wire::encode(&pledge));
        }

        let best = logs.into_iter().max_by_key(|log| (log.last(), log.applied));
        let Some(best) = best.filter(|log| log.last().is_some()) else {
            // No donor has a log, so the voters are unknown. Assume that any configured node could be a voter
            // when checking that every majority includes a donor.
            seed.complete =
                intersects_quorums(donors, &self.common.nodes, majority_of(self.initial_voters() as usize));
            return Ok(seed);
        };

        seed.rows.put(STATE, VOTE, wire::encode(&Vote::new(term, local.0)));
        if let Some(applied) = best.applied {
            seed.rows.put(STATE, PURGED, wire::encode(&applied));
        }
        seed.copy(best.donor, APPLIED);
        seed.keep(CHECKPOINTS, best.donor.records(CHECKPOINTS)?, usize::MAX);

        seed.voters = configurations(best.membership.membership());
        let mut since_applied = seed.voters.clone();
        for mut entry in best.unapplied {
            match &mut entry.payload {
                EntryPayload::Normal(command) => {
                    command.inline &= !lacking.contains(&command.record.digest);
                    seed.unapplied.push(command.record.clone());
                }
                EntryPayload::Membership(next) => {
                    seed.voters = configurations(next);
                    since_applied.extend_from_slice(&seed.voters);
                }
                EntryPayload::Blank => {}
            }
            seed.rows.put(ENTRIES, entry.log_id.index.to_be_bytes().to_vec(), wire::encode(&entry));
        }

        seed.complete =
            since_applied.iter().all(|voters| intersects_quorums(donors, voters, majority_of(voters.len())));
        Ok(seed)
    }
}

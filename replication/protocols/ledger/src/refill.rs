//! Rebuilds a node's lost store from the stores of other nodes (the donors). It copies the newest state that
//! enough donors agree on: more donors than can be Byzantine.
//!
//! The node must not contradict the votes that it cast before it lost its store. Its new write-ahead log
//! therefore gets all signed messages about the next block that the donors have, including this node's own
//! votes. If the node still contradicts an earlier vote, it counts as one of the tolerated Byzantine nodes
//! for that block.

use std::collections::BTreeSet;

use arc_malachitebft_core_types::{NilOrVal, Timeout, VoteType};
use replication::config::Config;
use replication::net::wire;
use replication::protocol::{CHECKPOINTS, NODE_STATE};
use replication::store::refill::{Donor, Donors, Refill, Seed};
use replication::{Digest, NodeId, Record};
use transport::Refusal;

use super::chain::{LEAST_MEMBERS, Position, quorum_of};
use super::journal::{BLOCKS, LOG, POSITION, POSITION_KEY, key};
use super::message::{Entry, Message};

pub(super) struct LedgerRefill(pub(super) Config);

impl Refill for LedgerRefill {
    fn protocol(&self) -> &'static str {
        "ledger"
    }

    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE, POSITION, BLOCKS, LOG]
    }

    fn byzantine_nodes(&self) -> usize {
        // A ledger that may shrink can promise only the tolerance of its smallest size.
        let min_voters = self.0.autopilot.map_or(usize::MAX, |autopilot| autopilot.min_voters as usize);
        let members = self.0.nodes.len().min(min_voters.max(LEAST_MEMBERS));
        members - quorum_of(members)
    }

    fn salvage(&self, donor: &mut Donor, lost: &BTreeSet<Digest>) -> Result<(), Refusal> {
        // The log may hold enough votes to decide a block whose bytes are lost. Forgetting the votes is safe
        // here, because the recovered cluster shuts out the members that cast them.
        let log: Vec<Entry> = donor.rows(LOG).map(|(_, row)| wire::decode(row)).collect::<Result<_, _>>()?;
        if log.iter().flat_map(proposed).any(|record| lost.contains(&record.digest)) {
            donor.tables.remove(LOG);
        }
        donor.salvage(CHECKPOINTS, lost)
    }

    fn seed(&self, local: NodeId, donors: &Donors, _lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let mut states = Vec::new();
        for donor in donors.values() {
            states
                .push(((donor.get::<Position>(POSITION, POSITION_KEY)?, donor.records(CHECKPOINTS)?), donor));
        }
        let agreed =
            |state| states.iter().filter(|(other, _)| other == state).count() > self.byzantine_nodes();
        let best = states.iter().max_by_key(|(state, _)| (agreed(state), &state.0));
        let mut seed = Seed::default();
        let Some((state @ (position, records), donor)) = best else { return Ok(seed) };

        for table in [NODE_STATE, POSITION, BLOCKS] {
            seed.copy(donor, table);
        }
        seed.keep(CHECKPOINTS, records.iter().cloned(), usize::MAX);
        let height = position.as_ref().map_or(0, |(height, ..)| *height);
        for (number, entry) in (0..).zip(log(local, donors, height.saturating_add(1))?) {
            seed.unapplied.extend_from_slice(proposed(&entry));
            seed.rows.put(LOG, key(number), wire::encode(&entry));
        }
        let members = position.as_ref().map_or(&self.0.nodes, |(.., members)| members);
        let answered = members.iter().filter(|node| donors.contains_key(node)).count();
        seed.voters = vec![members.clone()];
        seed.complete = agreed(state) && answered >= quorum_of(members.len());
        Ok(seed)
    }
}

/// Returns the checkpoints of the block that `entry` proposes, if any.
fn proposed(entry: &Entry) -> &[Record] {
    match entry {
        Entry::Message(Message::Proposal(proposal, _)) => &proposal.value.block().content.puts,
        _ => &[],
    }
}

/// Builds the write-ahead log of node `local` for the block at `height`, from the messages that the donors
/// have logged. The consensus library Malachite does not read a node's own votes from the log. It casts them
/// again when it replays the inputs that caused them. So this function also adds the validation results and
/// timeouts that led to the prevotes of `local`.
fn log(local: NodeId, donors: &Donors, height: u64) -> Result<Vec<Entry>, Refusal> {
    let rows: BTreeSet<_> = donors.values().flat_map(|donor| donor.rows(LOG)).map(|(_, row)| row).collect();
    let mut messages = Vec::new();
    for row in rows {
        if let Entry::Message(message) = wire::decode(row)?
            && message.is_sound()
            && message.height() == height
        {
            messages.push(message);
        }
    }
    messages.sort_by_key(|message| (message.round(), !matches!(message, Message::Proposal(..))));

    let mut log = Vec::new();
    for round in messages.chunk_by(|a, b| a.round() == b.round()) {
        let prevoted = round.iter().find_map(|message| match message {
            Message::Vote(vote, _) if vote.node.0 == local && vote.kind == VoteType::Prevote => {
                Some(vote.value)
            }
            _ => None,
        });
        if prevoted == Some(NilOrVal::Nil) {
            log.push(Entry::Timeout(Timeout::propose(round[0].round())));
        }
        for message in round {
            log.push(Entry::Message(message.clone()));
            if let Message::Proposal(proposal, _) = message
                && prevoted == Some(NilOrVal::Val(proposal.value.id()))
            {
                log.push(Entry::Checked { proposal: proposal.clone(), valid: true });
            }
        }
    }
    Ok(log)
}

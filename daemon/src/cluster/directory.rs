//! What a trainer knows about the hosts, and which of them it believes. This module does no I/O.
//!
//! A trainer that was offline may still list a host that has been removed since. So it takes nothing on the word
//! of one host: it asks all of them for their directories, and follows the majority of the voters that it knows.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use replication::NodeId;
use serde::{Deserialize, Serialize};
use transport::identity::{PublicKey, PublicKeys};

use super::{AddressList, Host, Ports, Roster};

/// How a trainer reaches and recognises one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contact {
    /// The host's node id.
    pub node: NodeId,
    /// The addresses that the trainer dials.
    pub address: AddressList,
    /// The host's key.
    pub public_key: PublicKey,
}

/// The part of the roster that trainers get. It says nothing about other trainers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Directory {
    /// The [version](Roster::position) of the roster from which `hosts` was copied.
    pub position: (u32, u64),
    /// The hosts whose majority speaks for the cluster. They can change without a new position.
    pub voters: BTreeSet<NodeId>,
    /// The default ports, for hosts whose address does not specify a port.
    pub ports: Ports,
    /// The hosts.
    pub hosts: Vec<Contact>,
}

impl From<&Roster> for Directory {
    fn from(roster: &Roster) -> Self {
        let hosts = roster.hosts.iter().filter(|host| !roster.is_displaced(host));
        let contact =
            |host: &Host| Contact { node: host.node, address: host.addresses(), public_key: host.public_key };

        Self {
            position: roster.position(),
            voters: roster.hosts.iter().filter(|host| !host.joining).map(|host| host.node).collect(),
            ports: roster.ports,
            hosts: hosts.map(contact).collect(),
        }
    }
}

/// The directory of each host that has answered.
pub(crate) type Answers = BTreeMap<NodeId, Directory>;

impl Directory {
    pub(crate) fn lists(&self, node: NodeId) -> bool {
        self.hosts.iter().any(|host| host.node == node)
    }

    pub(crate) fn public_keys(&self) -> PublicKeys {
        self.hosts.iter().map(|host| (host.node, host.public_key)).collect()
    }

    /// Returns the directory that replaces this one, if a majority of the voters agrees on another.
    ///
    /// When one of two hosts is removed, only half of the voters are left to say so. That suffices if they are
    /// `trusted`: a majority has confirmed them, and they have been connected ever since.
    pub(crate) fn successor(&self, answers: &Answers, trusted: &BTreeSet<NodeId>) -> Option<Self> {
        let votes = answers.iter().filter(|(node, _)| self.voters.contains(node));
        let votes: Answers = votes.map(|(node, answer)| (*node, self.updated_by(answer))).collect();

        let is_agreed = |next: &&Self| {
            let backers = votes.iter().filter(|(_, vote)| vote == next).map(|(node, _)| *node);
            let reliable =
                backers.clone().filter(|node| trusted.contains(node) && !self.is_disputed(*node, answers));
            let is_majority = 2 * backers.count() > self.voters.len();
            let is_reliable_half = 2 * reliable.count() == self.voters.len();
            is_majority || (is_reliable_half && next.position > self.position)
        };
        votes.values().filter(|next| *next != self && !next.voters.is_empty()).find(is_agreed).cloned()
    }

    /// Returns the hosts that are members according to `answers`: none unless a majority of the voters has answered.
    pub(crate) fn confirmed(&self, answers: &Answers) -> BTreeSet<NodeId> {
        let members = answers.keys().copied().filter(|node| !self.is_disputed(*node, answers));
        let members: BTreeSet<NodeId> = members.collect();

        let has_majority = 2 * members.intersection(&self.voters).count() > self.voters.len();
        if has_majority { members } else { BTreeSet::new() }
    }

    /// Returns whether some host says that `node` has been removed.
    pub(crate) fn is_disputed(&self, node: NodeId, answers: &Answers) -> bool {
        let mut newer = answers.values().filter(|answer| answer.position > self.position);
        newer.any(|answer| !answer.lists(node))
    }

    /// Returns what this directory would become if `answer` were believed.
    fn updated_by(&self, answer: &Self) -> Self {
        match answer.position.cmp(&self.position) {
            Ordering::Greater => answer.clone(),
            // A removed host can only guess the position of the roster that lacks it.
            Ordering::Equal if answer.public_keys() != self.public_keys() => answer.clone(),
            Ordering::Equal => Self { voters: answer.voters.clone(), ..self.clone() },
            Ordering::Less => self.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(version: u64, hosts: &[u64]) -> Directory {
        Directory::from(&Roster::example(version, hosts))
    }

    fn answers(all: &[(u64, &Directory)]) -> Answers {
        all.iter().map(|(node, answer)| (NodeId(*node), (*answer).clone())).collect()
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_removed_host_convinces_no_trainer_that_missed_its_removal() {
        let old = directory(1, &[1, 2, 3]);
        let current = directory(3, &[1, 2, 4]);
        let invented = directory(99, &[3]);

        for claim in [&old, &invented] {
            let alone = answers(&[(3, claim)]);
            let contradicted = answers(&[(1, &current), (3, claim)]);
            let with_a_lagging_host = answers(&[(1, &current), (2, &old), (3, claim)]);
            for heard in [alone, contradicted, with_a_lagging_host] {
                assert_eq!(old.successor(&heard, &nodes(&[3])), None);
                assert!(!old.confirmed(&heard).contains(&NodeId(3)), "{heard:?}");
            }

            let outvoted = answers(&[(1, &current), (2, &current), (3, claim)]);
            assert_eq!(old.successor(&outvoted, &nodes(&[])), Some(current.clone()));
        }
    }

    #[test]
    fn one_of_two_hosts_is_believed_only_if_it_stayed_connected() {
        let old = directory(1, &[1, 2]);
        let current = directory(2, &[1]);
        let heard = answers(&[(1, &current)]);

        assert_eq!(old.successor(&heard, &nodes(&[])), None);
        assert_eq!(old.successor(&heard, &nodes(&[1])), Some(current));
    }

    #[test]
    fn the_majority_shrinks_with_the_voters() {
        let five = directory(1, &[1, 2, 3, 4, 5]);
        let three = Directory { voters: nodes(&[1, 2, 3]), ..five.clone() };
        let heard = answers(&[(1, &three), (2, &three), (3, &three)]);
        assert_eq!(five.successor(&heard, &nodes(&[])), Some(three.clone()));

        let heard = answers(&[(1, &three), (2, &three)]);
        assert_eq!(five.confirmed(&heard), nodes(&[]));
        assert_eq!(three.confirmed(&heard), nodes(&[1, 2]));
    }
}

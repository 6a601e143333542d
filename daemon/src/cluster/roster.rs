//! The roster (a cluster's machines and their public keys) and the rules for changing it. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use common::flower::{MAX_TRAINERS, TRAINER_BASE};
use replication::NodeId;
use serde::{Deserialize, Serialize};
use transport::identity::{Identity, PrivateKey, PublicKey, PublicKeys, Revoked};
use utoipa::ToSchema;

use super::{Address, AddressList, Ports, Reminder};
use crate::Error;

/// The maximum number of hosts in a cluster.
pub const MAX_HOSTS: usize = 100;
/// Number of recently removed hosts that are told of their removal. Earlier ones are refused as unknown.
const MAX_REMOVED: usize = 32;

/// The cluster's trainers: machines that only train a Flower app. They exchange training messages with the
/// hosts, but neither vote nor store checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Trainers {
    /// The public key of each current trainer, by its number.
    #[schema(value_type = BTreeMap<String, String>)]
    pub public_keys: BTreeMap<u32, PublicKey>,
    /// The highest trainer number that was ever assigned. Numbers are never reused.
    pub last: u32,
}

impl Trainers {
    /// The node id of trainer `number`.
    #[must_use]
    pub fn node(number: u32) -> NodeId {
        NodeId(TRAINER_BASE + u64::from(number))
    }

    /// Returns the trainer number that corresponds to the node id `node`, or `None` if `node` is a host.
    #[must_use]
    pub fn number(node: NodeId) -> Option<u32> {
        node.0.checked_sub(TRAINER_BASE)?.try_into().ok()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.public_keys.keys().copied().map(Self::node)
    }
}

/// One host of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// The host's node id, which is never reused for another host.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The addresses that the operator has given this host, separated by commas.
    #[schema(value_type = String)]
    pub address: AddressList,
    /// Where the other hosts have last seen this host, if that is none of its addresses.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub seen_at: Option<IpAddr>,
    /// The host's Ed25519 key, in Base64. It never changes.
    #[schema(value_type = String)]
    pub public_key: PublicKey,
    /// Whether the host was added to the cluster but does not vote yet.
    #[serde(default)]
    pub joining: bool,
    /// The old host that this host replaces. The old host is removed once this host is a voter.
    #[serde(default)]
    #[schema(value_type = Option<u64>)]
    pub replaces: Option<NodeId>,
    /// Proves to this host that the cluster has grown, in case it loses its store and starts from an old cluster file.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub reminder: Option<Reminder>,
}

impl Host {
    /// Returns all addresses at which to look for this host, the most likely one first.
    pub(crate) fn addresses(&self) -> AddressList {
        let mut all = self.address.clone();
        if let Some(ip) = self.seen_at {
            all.move_to(ip);
        }
        all
    }

    pub(crate) fn current_address(&self) -> Address {
        self.addresses().first().clone()
    }

    /// Returns what [`seen_at`](Self::seen_at) should be, now that the peers see this host at `sightings`.
    pub(super) fn located(&self, sightings: &[IpAddr]) -> Option<IpAddr> {
        // The name service keeps a name up to date.
        let first = self.address.first().ip()?;
        if self.address.all().filter_map(Address::ip).any(|ip| sightings.contains(&ip)) {
            return None;
        }

        let confirmed = self.seen_at.filter(|ip| sightings.contains(ip));
        let new = sightings.iter().copied().find(|ip| ip.is_loopback() == first.is_loopback());
        confirmed.or(new).or(self.seen_at)
    }
}

/// The versioned list of a cluster's hosts. When two copies differ, the one with the greater
/// [`position`](Self::position) is the newer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// How many times the cluster has been rebuilt from a single surviving host with `recover`.
    pub recoveries: u32,
    /// Increases with every change of the roster.
    pub version: u64,
    /// The default ports, for hosts whose address does not specify a port.
    pub ports: Ports,
    /// The current hosts, in ascending order of node id.
    pub hosts: Vec<Host>,
    /// The keys of recently removed hosts. The highest id is always kept, so that no id is reused.
    pub removed: PublicKeys,
    /// The machines that only train.
    #[serde(default)]
    pub trainers: Trainers,
}

impl Roster {
    /// The roster of a new cluster, with node ids from 1.
    #[must_use]
    pub fn new(hosts: impl IntoIterator<Item = (AddressList, PublicKey)>) -> Self {
        let host = |(node, (address, public_key))| Host {
            node: NodeId(node),
            address,
            seen_at: None,
            public_key,
            joining: false,
            replaces: None,
            reminder: None,
        };
        Self {
            recoveries: 0,
            version: 0,
            ports: Ports::default(),
            hosts: (1..).zip(hosts).map(host).collect(),
            removed: PublicKeys::new(),
            trainers: Trainers::default(),
        }
    }

    /// Returns the key that shows which of two rosters is newer. Recoveries are compared first, so the roster
    /// of a recovered cluster supersedes every roster of the old cluster.
    #[must_use]
    pub fn position(&self) -> (u32, u64) {
        (self.recoveries, self.version)
    }

    /// The host with id `node`, if it is a member.
    #[must_use]
    pub fn host(&self, node: NodeId) -> Option<&Host> {
        self.hosts.iter().find(|host| host.node == node)
    }

    /// Whether a joining host has taken over the address of `host`.
    pub(crate) fn is_displaced(&self, host: &Host) -> bool {
        self.hosts.iter().any(|new| new.replaces == Some(host.node) && self.share_a_port(new, host))
    }

    pub(super) fn share_a_port(&self, one: &Host, other: &Host) -> bool {
        one.current_address().shares_a_port_with(&other.current_address(), self.ports)
    }

    /// Checks that the new `host` has ports of its own. Hosts that move need not, because they may swap addresses.
    pub(super) fn check_ports(&self, host: &Host) -> Result<(), String> {
        let mut earlier =
            self.hosts.iter().filter(|other| other.node < host.node && Some(other.node) != host.replaces);
        let Some(other) = earlier.find(|other| self.share_a_port(host, other)) else { return Ok(()) };
        Err(format!(
            "{} uses a port of node {} ({}); hosts on one machine need ports that are at least 2 apart",
            host.current_address(),
            other.node,
            other.current_address()
        ))
    }

    /// Validates the roster and returns the first error.
    pub(crate) fn check(&self) -> Result<(), String> {
        let Ports { replication, learning } = self.ports;
        if !(1..=MAX_HOSTS).contains(&self.hosts.len()) {
            return Err(format!("{} hosts; a cluster has 1 to {MAX_HOSTS}", self.hosts.len()));
        } else if replication == learning || replication == 0 || learning == 0 {
            return Err("learning_port and replication_port must be two different ports".into());
        }

        let Trainers { public_keys, last } = &self.trainers;
        if public_keys.len() > MAX_TRAINERS {
            return Err(format!("a cluster has at most {MAX_TRAINERS} trainers"));
        } else if public_keys.keys().any(|number| !(1..=*last).contains(number)) {
            return Err("trainers must have numbers from 1 to last_trainer".into());
        }

        let mut seen = BTreeSet::new();
        let mut keys = self.public_keys().into_values().chain(self.removed.values().copied());
        if let Some(key) = keys.find(|key| !seen.insert(*key)) {
            return Err(format!("the key {key} is or was that of another machine; each needs a new one"));
        }

        let mut previous = NodeId(0);
        let is_no_host = |ip: &IpAddr| ip.is_unspecified() || ip.is_multicast() || *ip == Ipv4Addr::BROADCAST;
        for Host { node, address, seen_at, .. } in &self.hosts {
            if *node <= std::mem::replace(&mut previous, *node)
                || node.0 > u32::MAX.into()
                || self.removed.contains_key(node)
            {
                return Err(format!(
                    "node {node} is out of order or was removed; list hosts by ascending id, from 1"
                ));
            } else if let Some(ip) = address.all().filter_map(Address::ip).chain(*seen_at).find(is_no_host) {
                return Err(format!("{ip} is not the address of a host"));
            }
        }
        Ok(())
    }

    pub(super) fn last_node(&self) -> NodeId {
        let highest = self.hosts.iter().map(|host| host.node).chain(self.removed.keys().copied()).max();
        highest.unwrap_or_default()
    }

    pub(crate) fn next_node(&self) -> NodeId {
        NodeId(self.last_node().0.saturating_add(1))
    }

    /// Returns the keys of the hosts and the trainers.
    fn public_keys(&self) -> PublicKeys {
        let hosts = self.hosts.iter().map(|host| (host.node, host.public_key));
        let trainers = self.trainers.public_keys.iter().map(|(number, key)| (Trainers::node(*number), *key));
        hosts.chain(trainers).collect()
    }

    /// Returns the identity of the host `node`, which accepts exactly the machines of this roster.
    #[must_use]
    pub fn identity(&self, node: NodeId, key: PrivateKey) -> Identity {
        let mut identity = Identity::new(node, key, self.public_keys());
        identity.revoked =
            Revoked { keys: self.removed.values().copied().collect(), generation: self.recoveries };
        identity.labels =
            self.hosts.iter().filter_map(|host| Some((host.node, host.reminder?.into()))).collect();
        identity
    }

    /// Returns whether leaders could have turned this roster into `next`. No removed host ever returns.
    pub(super) fn may_become(&self, next: &Self) -> bool {
        let is_possible = |host: &Host| match self.host(host.node) {
            Some(known) => known.public_key == host.public_key,
            None => host.node >= self.next_node() && self.removed.values().all(|key| *key != host.public_key),
        };

        let is_later = next.recoveries == self.recoveries && next.version > self.version;
        is_later && next.check().is_ok() && next.hosts.iter().all(is_possible)
    }

    pub(super) fn member(&self, node: NodeId) -> Result<&Host, Error> {
        self.host(node).ok_or_else(|| {
            Error::Invalid(format!("node {node} is not a member; see `checkpoint-store member list`"))
        })
    }

    /// Returns a copy of the roster with a new joining host at `address`. The copy is unchanged if that host
    /// is already joining.
    pub(super) fn with(
        &self,
        address: AddressList,
        public_key: PublicKey,
        replaces: Option<NodeId>,
    ) -> Result<Self, Error> {
        if self.hosts.iter().any(|host| host.address == address && host.public_key == public_key) {
            return Ok(self.clone());
        }

        let is_repeated =
            |host: &&Host| host.joining && host.address == address && Some(host.node) != replaces;
        if let Some(Host { node, .. }) = self.hosts.iter().find(is_repeated) {
            return Err(Error::Refused(format!(
                "{address} is already joining as node {node}; if node-{node}.key is lost, remove node {node} first"
            )));
        }

        replaces.map(|old| self.member(old)).transpose()?;
        if let Some(first) = self.hosts.iter().find(|host| replaces.is_some() && host.replaces == replaces) {
            let node = first.node;
            return Err(Error::Refused(format!(
                "node {node} is replacing that host already; to cancel that, remove node {node}"
            )));
        }
        self.check_reachable(&address)?;
        if let Some(local) = self
            .hosts
            .iter()
            .find(|host| host.address.first().is_loopback() && !address.first().is_loopback())
        {
            return Err(Error::Refused(format!(
                "another machine cannot reach node {0} at {1}; first run `checkpoint-store member address {0} ADDRESS`",
                local.node, local.address
            )));
        }

        let host = Host {
            node: self.next_node(),
            address,
            seen_at: None,
            public_key,
            joining: true,
            replaces,
            reminder: None,
        };
        self.check_ports(&host).map_err(Error::Invalid)?;
        let mut next = self.clone();
        next.hosts.push(host);
        next.check().map_err(Error::Invalid)?;
        Ok(next)
    }

    fn check_reachable(&self, address: &AddressList) -> Result<(), Error> {
        if address.first().is_loopback() && !self.hosts.iter().all(|host| host.address.first().is_loopback())
        {
            return Err(Error::Invalid(format!(
                "the other hosts cannot reach {address}; use an address of their network"
            )));
        }
        Ok(())
    }

    /// Returns a copy of the roster in which `node` has other addresses.
    pub(crate) fn with_address(&self, node: NodeId, address: &AddressList) -> Result<Self, Error> {
        if self.hosts.len() > 1 {
            self.check_reachable(address)?;
        }
        self.changing(node, |host| {
            host.address = address.clone();
            host.seen_at = None;
        })
    }

    pub(super) fn changing(&self, node: NodeId, change: impl FnMut(&mut Host)) -> Result<Self, Error> {
        self.member(node)?;
        let mut next = self.clone();
        next.hosts.iter_mut().filter(|host| host.node == node).for_each(change);
        next.check().map_err(Error::Invalid)?;
        Ok(next)
    }

    /// Returns a copy of the roster without `node`. The copy is unchanged if `node` was already removed.
    pub(crate) fn without(&self, node: NodeId) -> Result<Self, Error> {
        if self.removed.contains_key(&node) {
            return Ok(self.clone());
        } else if !self.member(node)?.joining && self.hosts.iter().filter(|host| !host.joining).count() == 1 {
            return Err(Error::Refused(format!(
                "node {node} is the only host that votes; add another one first"
            )));
        }
        Ok(self.retaining(|host| host.node != node))
    }

    /// Returns a copy of the roster with trainer `number` added. `number` must be the next unused trainer
    /// number. The copy is unchanged if the trainer is already listed.
    pub(super) fn with_trainer(&self, number: u32, key: PublicKey) -> Result<Self, Error> {
        let mut next = self.clone();
        if Some(number) == self.trainers.last.checked_add(1) {
            next.trainers.public_keys.insert(number, key);
            next.trainers.last = number;
        } else if self.trainers.public_keys.get(&number) != Some(&key) {
            return Err(Error::Refused(format!(
                "trainer {number} cannot be added, because the last one is now {}; try again",
                self.trainers.last
            )));
        }
        next.check().map_err(Error::Refused).map(|()| next)
    }

    /// Returns a copy of the roster in which `key` replaces the key of trainer `number`.
    pub(super) fn with_trainer_key(&self, number: u32, key: PublicKey) -> Result<Self, Error> {
        let mut next = self.clone();
        next.trainers.public_keys.insert(number, key).ok_or_else(|| no_trainer(number))?;
        next.check().map_err(Error::Refused).map(|()| next)
    }

    /// Returns a copy of the roster without trainer `number`. The copy is unchanged if the trainer was
    /// already removed.
    pub(super) fn without_trainer(&self, number: u32) -> Result<Self, Error> {
        if !(1..=self.trainers.last).contains(&number) {
            return Err(no_trainer(number));
        }
        let mut next = self.clone();
        next.trainers.public_keys.remove(&number);
        Ok(next)
    }

    /// Returns the roster after a disaster recovery, in which `survivor` is the only host.
    pub(crate) fn recovered(&self, survivor: NodeId) -> Self {
        let mut next =
            Self { recoveries: self.recoveries + 1, ..self.retaining(|host| host.node == survivor) };
        next.hosts.iter_mut().for_each(|host| host.joining = false);
        next
    }

    /// Returns the roster in which `node` records its own removal, from a cluster with this number of `recoveries`.
    pub(super) fn revoking(&self, node: NodeId, recoveries: u32) -> Self {
        Self {
            recoveries,
            version: self.version.saturating_add(1),
            ..self.retaining(|host| host.node != node)
        }
    }

    fn retaining(&self, stays: impl Fn(&Host) -> bool) -> Self {
        let mut next = self.clone();
        next.removed
            .extend(next.hosts.extract_if(.., |host| !stays(host)).map(|host| (host.node, host.public_key)));
        for host in &mut next.hosts {
            host.replaces.take_if(|old| next.removed.contains_key(old));
        }
        while next.removed.len() > MAX_REMOVED {
            next.removed.pop_first();
        }
        next
    }
}

fn no_trainer(number: u32) -> Error {
    Error::Invalid(format!("there is no trainer {number}; see `checkpoint-store trainer list`"))
}

#[cfg(test)]
pub(super) fn example_key(seed: u64) -> PublicKey {
    PrivateKey::from_seed([seed as u8; 32]).public_key()
}

#[cfg(test)]
impl Roster {
    /// Returns a roster of `hosts`, from which all lower ids were removed.
    pub(super) fn example(version: u64, hosts: &[u64]) -> Self {
        let host = |node| (format!("pi-{node}").parse().unwrap(), example_key(node));
        let all = Self::new((1..=*hosts.last().unwrap()).map(host));
        Self { version, ..all.retaining(|host| hosts.contains(&host.node.0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roster(addresses: &[&str]) -> Roster {
        Roster::new(addresses.iter().map(|address| address.parse().unwrap()).zip((1..).map(example_key)))
    }

    #[test]
    fn a_host_has_moved_only_if_no_peer_sees_it_at_one_of_its_addresses() {
        let ip = |last| IpAddr::from([10, 0, 0, last]);
        let hosts = roster(&["10.0.0.1,10.0.0.2", "pi"]).hosts;
        let moved = Host { seen_at: Some(ip(9)), ..hosts[0].clone() };

        assert_eq!(moved.located(&[ip(8)]), Some(ip(8)));
        assert_eq!(moved.located(&[ip(8), ip(9)]), Some(ip(9)));
        assert_eq!(moved.located(&[Ipv4Addr::LOCALHOST.into()]), Some(ip(9)));
        assert_eq!(moved.located(&[ip(9), ip(2)]), None);
        assert_eq!(hosts[1].located(&[ip(8)]), None);
    }

    #[test]
    fn no_key_is_used_twice() {
        let roster = Roster::example(1, &[2]).with_trainer(1, example_key(3)).unwrap();

        for used in [1, 2, 3].map(example_key) {
            assert!(roster.with("new".parse().unwrap(), used, None).is_err());
            assert!(roster.with_trainer(2, used).is_err());
        }
        assert!(roster.with_trainer(1, example_key(9)).is_err(), "two concurrent additions");
    }

    #[test]
    fn ids_are_never_reused_and_only_a_replacement_reuses_an_address() {
        let add = |roster: &Roster, address: &str, replaces: Option<u64>| {
            roster.with(address.parse().unwrap(), example_key(9), replaces.map(NodeId))
        };
        let two = roster(&["a", "b:7000", "c"]).without(NodeId(3)).unwrap();
        let three = add(&two, "c", None).unwrap();
        assert_eq!((three.hosts[2].node, add(&three, "c", None)), (NodeId(4), Ok(three.clone())));
        for taken in ["a", "a:8079", "b:7001"] {
            assert!(matches!(add(&two, taken, None), Err(Error::Invalid(_))), "{taken}");
        }
        let replacing = add(&two, "a", Some(1)).unwrap();
        assert!(replacing.is_displaced(&replacing.hosts[0]));
        assert_eq!(replacing.without(NodeId(1)).unwrap().check(), Ok(()));
    }

    #[test]
    fn a_single_local_node_cannot_be_removed_or_get_a_remote_peer() {
        let single = roster(&["127.0.0.1"]);
        assert!(matches!(single.without(NodeId(1)), Err(Error::Refused(_))));
        assert!(
            single
                .with("10.0.0.2".parse().unwrap(), example_key(9), None)
                .unwrap_err()
                .to_string()
                .contains("member address 1")
        );
    }
}

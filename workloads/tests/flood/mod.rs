//! Flooding consensus for the key-value store, on the in-process network. Every node sends everything it
//! knows to every other node, so this protocol gives an upper bound on the cost of consensus.
//!
//! ```text
//!   instance k:  round 1 .. N   every node multicasts all commands it knows, then waits for a message
//!                               from every node that it does not know to have crashed
//!                after round N  every node decides all commands it knows, ordered by proposer
//! ```
//!
//! # Guarantees
//! The model is fail-stop: crashed nodes do not restart, channels are reliable, and the failure detector is
//! perfect (on the in-process network, a closed connection means a crash). With up to N - 1 crashes, all
//! nodes decide the same commands in the same order, including nodes that crash right after deciding. This
//! holds because at least one of the N rounds has no crash, and after that round all nodes know the same
//! commands.
//!
//! Nothing is guaranteed under partitions, pauses or message loss, and no state survives a crash of all
//! nodes, so use this for comparison only. There is no aggregator and hence no
//! [`CheckpointStore`](replication::CheckpointStore); [`FloodServer`] implements the client protocol
//! directly.
//!
//! # Traffic
//! With N nodes and no crash, one consensus instance takes N² (N - 1) messages ([`bound`]). In the first
//! round, only its proposer knows a command, and sends it N - 1 times. In each later round, every node sends
//! that command to every other node.
//!
//! The state machine in this file does no I/O: it consumes messages and crashes, and produces messages and
//! decisions.

mod server;

use std::collections::{BTreeMap, BTreeSet};

use replication::NodeId;
use serde::{Deserialize, Serialize};
pub(crate) use server::FloodServer;
use workloads::keyvalue::message::Command;

/// Commands by the node that proposed them.
pub(crate) type Known = BTreeMap<NodeId, Vec<Command>>;

/// A multicast message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// The instance of consensus, from 1.
    pub(crate) instance: u64,
    /// The round, from 1.
    pub(crate) round: u32,
    /// Every command of this instance that the sender knows.
    pub(crate) known: Known,
}

/// The next step of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Multicasts a message.
    Send(Message),
    /// The instance is decided. Holds the agreed commands in order, each with its proposer.
    Decide(Vec<(NodeId, Command)>),
}

/// Returns the maximum number of messages per instance: in each of `nodes` rounds, every node sends to all
/// others.
#[must_use]
pub(crate) const fn bound(nodes: u64) -> u64 {
    nodes * nodes * nodes.saturating_sub(1)
}

/// One node's state in successive instances of consensus.
#[derive(Debug)]
pub(crate) struct Flood {
    node: NodeId,
    /// Every node that has not crashed.
    alive: BTreeSet<NodeId>,
    rounds: u32,
    instance: u64,
    /// The current round of this consensus instance, or 0 if this node has not yet proposed in the instance.
    round: u32,
    known: Known,
    /// Received messages by instance, round and sender.
    received: BTreeMap<(u64, u32), BTreeMap<NodeId, Known>>,
}

impl Flood {
    /// Creates the state of `node`. `nodes` lists all nodes, including this one.
    #[must_use]
    pub(crate) fn new(node: NodeId, nodes: &[NodeId]) -> Self {
        Self {
            node,
            alive: nodes.iter().copied().collect(),
            rounds: nodes.len() as u32,
            instance: 1,
            round: 0,
            known: Known::new(),
            received: BTreeMap::new(),
        }
    }

    /// Returns whether this node has yet to propose in the next instance.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.round == 0
    }

    /// Returns whether other nodes have started the next instance. If so, this node must propose, even if it
    /// has no commands.
    #[must_use]
    pub(crate) fn must_propose(&self) -> bool {
        self.is_idle() && self.received.contains_key(&(self.instance, 1))
    }

    /// Returns the number of decided instances.
    #[must_use]
    pub(crate) fn decided(&self) -> u64 {
        self.instance - 1
    }

    /// Proposes `commands` in the next instance. The node must be idle.
    pub(crate) fn propose(&mut self, commands: Vec<Command>) -> Message {
        assert!(self.is_idle(), "one instance at a time");
        self.round = 1;
        self.known = Known::from([(self.node, commands)]);
        self.message()
    }

    pub(crate) fn receive(&mut self, from: NodeId, Message { instance, round, known }: Message) {
        // Accept only messages of the current and the next instance. No node can be further ahead, because an
        // instance cannot finish without every live node, including this one.
        let current = (self.instance..=self.instance + 1).contains(&instance);
        if current && (1..=self.rounds).contains(&round) {
            self.received.entry((instance, round)).or_default().insert(from, known);
        }
    }

    pub(crate) fn crashed(&mut self, node: NodeId) {
        self.alive.remove(&node);
    }

    /// Returns the next step that the received messages allow. Call it until it returns `None`.
    pub(crate) fn step(&mut self) -> Option<Step> {
        if self.is_idle() {
            return None;
        }
        let at = (self.instance, self.round);
        let received = self.received.get(&at);
        let is_received = |node: &NodeId| {
            *node == self.node || received.is_some_and(|received| received.contains_key(node))
        };
        if !self.alive.iter().all(is_received) {
            return None;
        }
        for known in self.received.remove(&at).unwrap_or_default().into_values() {
            self.known.extend(known);
        }
        if self.round < self.rounds {
            self.round += 1;
            return Some(Step::Send(self.message()));
        }
        self.instance += 1;
        self.round = 0;
        let instance = self.instance;
        self.received.retain(|(of, _), _| *of >= instance);
        let decided = std::mem::take(&mut self.known).into_iter();
        Some(Step::Decide(
            decided
                .flat_map(|(node, commands)| commands.into_iter().map(move |command| (node, command)))
                .collect(),
        ))
    }

    fn message(&self) -> Message {
        Message { instance: self.instance, round: self.round, known: self.known.clone() }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;
    use workloads::keyvalue::message::Change;

    use super::*;

    const NODES: u64 = 5;
    const INSTANCES: u64 = 6;

    fn command(node: NodeId, number: u64) -> Command {
        Command::Change { origin: None, change: Change::Delete { key: format!("{node}/{number}") } }
    }

    /// An event in flight to a node.
    #[derive(Clone)]
    enum Event {
        Message(NodeId, Message),
        Crash(NodeId),
    }

    /// A simulation in which messages arrive in any order and nodes crash in the middle of a multicast.
    struct World {
        rng: ChaCha8Rng,
        nodes: Vec<NodeId>,
        floods: BTreeMap<NodeId, Flood>,
        crashed: BTreeSet<NodeId>,
        in_flight: Vec<(NodeId, Event)>,
        decided: BTreeMap<NodeId, Vec<(NodeId, Command)>>,
        proposed: BTreeSet<String>,
        sent: u64,
    }

    impl World {
        fn new(seed: u64) -> Self {
            let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
            let floods = nodes.iter().map(|node| (*node, Flood::new(*node, &nodes))).collect();
            Self {
                rng: ChaCha8Rng::seed_from_u64(seed),
                nodes,
                floods,
                crashed: BTreeSet::new(),
                in_flight: Vec::new(),
                decided: BTreeMap::new(),
                proposed: BTreeSet::new(),
                sent: 0,
            }
        }

        fn multicast(&mut self, from: NodeId, message: &Message, crash: bool) {
            for to in self.nodes.clone().into_iter().filter(|to| *to != from) {
                if !crash || self.rng.random_bool(0.5) {
                    self.sent += 1;
                    self.in_flight.push((to, Event::Message(from, message.clone())));
                }
            }
            if crash {
                self.crashed.insert(from);
                for to in self.nodes.clone() {
                    self.in_flight.push((to, Event::Crash(from)));
                }
            }
        }

        /// Runs `node` until it waits. It crashes with probability `risk` at each multicast.
        fn run(&mut self, node: NodeId, risk: f64) {
            while !self.crashed.contains(&node) {
                let flood = self.floods.get_mut(&node).unwrap();
                let message = if flood.is_idle() && (flood.must_propose() || flood.decided() < INSTANCES) {
                    let command = command(node, flood.decided());
                    self.proposed.insert(command.to_string());
                    flood.propose(vec![command])
                } else {
                    match flood.step() {
                        Some(Step::Send(message)) => message,
                        Some(Step::Decide(commands)) => {
                            self.decided.entry(node).or_default().extend(commands);
                            continue;
                        }
                        None => return,
                    }
                };
                let crash = self.crashed.len() + 1 < self.nodes.len() && self.rng.random_bool(risk);
                self.multicast(node, &message, crash);
            }
        }

        fn play(mut self, risk: f64) -> Self {
            for node in self.nodes.clone() {
                self.run(node, risk);
            }
            while !self.in_flight.is_empty() {
                let index = self.rng.random_range(0..self.in_flight.len());
                let (to, event) = self.in_flight.swap_remove(index);
                match event {
                    _ if self.crashed.contains(&to) => continue,
                    Event::Message(from, message) => self.floods.get_mut(&to).unwrap().receive(from, message),
                    Event::Crash(node) => self.floods.get_mut(&to).unwrap().crashed(node),
                }
                self.run(to, risk);
            }
            self
        }
    }

    #[test]
    fn all_nodes_decide_the_same_commands_despite_crashes() {
        let mut most = 0;
        for seed in 0..500 {
            let world = World::new(seed).play(0.01 * (seed % 5) as f64);
            most = most.max(world.crashed.len());
            let whole = world.decided.values().max_by_key(|decided| decided.len()).unwrap();
            for (node, decided) in &world.decided {
                assert!(whole.starts_with(decided), "seed {seed}: node {node}, crashed or not");
            }
            for node in world.nodes.iter().filter(|node| !world.crashed.contains(node)) {
                assert_eq!(world.decided.get(node), Some(whole), "seed {seed}: node {node} is alive");
                let own = whole.iter().filter(|(proposer, _)| proposer == node).count() as u64;
                assert!(own >= INSTANCES, "seed {seed}: only {own} proposals of node {node} were decided");
            }
            assert!(whole.iter().all(|(_, command)| world.proposed.contains(&command.to_string())));
            let instances = world.floods.values().map(Flood::decided).max().unwrap();
            // Allow for one more instance than was decided, because nodes may have sent messages for it
            // before they crashed.
            assert!(world.sent <= (instances + 1) * bound(NODES), "seed {seed}: {} messages", world.sent);
            if world.crashed.is_empty() {
                assert_eq!(world.sent, instances * bound(NODES), "seed {seed}");
            }
        }
        assert_eq!(most as u64, NODES - 1, "all but one crashed in some run");
    }

    #[test]
    fn old_and_invalid_messages_are_ignored() {
        let nodes = [NodeId(1), NodeId(2)];
        let mut flood = Flood::new(NodeId(1), &nodes);
        for (instance, round) in [(0, 1), (3, 1), (1, 0), (1, 3)] {
            flood.receive(NodeId(2), Message { instance, round, known: Known::new() });
        }
        assert!(!flood.must_propose() && flood.step().is_none());
        let alone = [NodeId(1)];
        let mut flood = Flood::new(NodeId(1), &alone);
        flood.propose(vec![command(NodeId(1), 0)]);
        assert!(matches!(flood.step(), Some(Step::Decide(commands)) if commands.len() == 1));
    }
}

//! Anti-entropy (Demers et al., "Epidemic algorithms for replicated database maintenance", 1987): two nodes
//! compare their state, and each pulls what it lacks. This delivers whatever rumours have missed.
//!
//! The compared state is the current epoch, the checkpoints that a node holds, and the nodes' profiles. It is
//! the same on all nodes once they are up to date, and a write does not change anything that is kept per
//! node. So each ping can carry a fingerprint of the state, and a checkpoint costs an exchange only for the
//! few nodes that did not get its rumour.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::seq::SliceRandom;
use replication::NodeId;
use replication::net::wire;
use tokio::time::Instant;
use transport::{Class, Frame};

use super::announce::Announcement;
use super::catalogue::Learned;
use super::core::{Core, MESSAGE_TIMEOUT, State};
use super::detector::{Fingerprint, fingerprint};
use super::election::{Leadership, Profile};
use super::messages::{Rumour, Summary, Update};
use super::{MAX_ANNOUNCED, MAX_NODES, tag};

/// Maximum number of checkpoints in an [`Update`], so that it fits into a frame. Later exchanges bring the rest.
const MAX_UPDATED: usize = 512;

impl State {
    /// Returns a short hash of the state that anti-entropy compares.
    pub(super) fn fingerprint(&mut self) -> Fingerprint {
        let Leadership { epoch, resignations } = self.election.leadership();
        let epoch = epoch.unwrap_or_default();
        let parts = [self.catalogue.fingerprint(), self.profiles_fingerprint];
        let parts = parts.map(|part| u64::from(u32::from_le_bytes(part)));
        fingerprint([epoch.counter, epoch.node.0, resignations].into_iter().chain(parts))
    }

    /// Merges a peer's table of profiles, by taking the greater profile of each node.
    pub(super) fn merge_profiles(&mut self, profiles: &[(NodeId, Profile)]) {
        let mut changed = false;
        for &(node, profile) in profiles {
            let known = self.profiles.get(&node);
            if known >= Some(&profile) || (known.is_none() && self.profiles.len() >= MAX_NODES) {
                continue;
            }
            self.profiles.insert(node, profile);
            self.peers.entry(node).and_modify(|peer| peer.seen = true);
            changed = true;
        }
        if changed {
            let words = self.profiles.iter().flat_map(|(node, it)| [node.0, it.life, it.score.into()]);
            self.profiles_fingerprint = fingerprint(words);
            self.news_at = Some(Instant::now());
        }
    }

    fn summary(&self, reciprocate: bool) -> Summary {
        Summary {
            leadership: self.election.leadership(),
            profiles: self.profiles_fingerprint,
            holds: self.catalogue.to_announce(MAX_ANNOUNCED).iter().map(Announcement::key).collect(),
            reciprocate,
        }
    }
}

impl Core {
    /// Starts an exchange with `peer`, which has reported the fingerprint `theirs`, unless there is nothing
    /// to learn from it.
    pub(super) fn reconcile(self: &Arc<Self>, peer: NodeId, theirs: Fingerprint) {
        let compared = {
            let mut state = self.state();
            let compared = Some((state.fingerprint(), theirs));
            let is_settled = state.peers.get(&peer).is_some_and(|peer| peer.settled == compared);
            if state.fingerprint() == theirs || is_settled {
                return;
            }
            compared
        };
        self.exchange(peer, compared);
    }

    /// Pulls an update from `peer` in the background. `compared` has the two nodes' fingerprints if this node
    /// found the difference, and is `None` if the peer did.
    fn exchange(self: &Arc<Self>, peer: NodeId, compared: Option<(Fingerprint, Fingerprint)>) {
        if !self.may_probe() || !self.state().exchanging.insert(peer) {
            return;
        }

        let core = self.clone();
        self.spawn(async move {
            let summary = Frame::new(tag::SUMMARY, wire::encode(&core.state().summary(compared.is_some())));
            let request = core.context.transport.request(peer, Class::Digest, summary);
            let response = core.context.timers.reply(MESSAGE_TIMEOUT, request).await;
            core.state().exchanging.remove(&peer);

            let Ok(Ok(response)) = response else { return };
            let Ok(update) = wire::decode::<Update>(&response.head) else { return };
            let leadership = update.leadership;
            let missing = core.apply(peer, update);
            for rumour in &missing {
                core.fetch(rumour.announced);
            }

            // While this node lacks a checkpoint it keeps asking, because that is how it finds replicas.
            let mut state = core.state();
            let is_settled = missing.is_empty() && leadership <= state.election.leadership();
            state.peers.entry(peer).and_modify(|peer| peer.settled = compared.filter(|_| is_settled));
        });
    }

    /// Returns what the sender of `theirs` lacks. Pulls from it in turn if it may have something new.
    pub(super) fn on_summary(self: &Arc<Self>, from: NodeId, theirs: &Summary) -> Update {
        let mut state = self.state();
        let leadership = state.election.leadership();
        let mut profiles = Vec::new();
        if theirs.profiles != state.profiles_fingerprint {
            profiles.extend(state.profiles.iter().map(|(node, profile)| (*node, *profile)));
        }

        let mut only_theirs: BTreeSet<_> = theirs.holds.iter().collect();
        let mut only_here = state.catalogue.to_announce(MAX_ANNOUNCED);
        only_here.retain(|announced| !only_theirs.remove(&announced.key()));
        if only_here.len() > MAX_UPDATED {
            // A random choice, so that checkpoints that the peer refuses do not hold up the others.
            only_here.shuffle(&mut state.rng);
            only_here.truncate(MAX_UPDATED);
        }

        drop(state);

        let has_news = theirs.leadership > leadership || !profiles.is_empty() || !only_theirs.is_empty();
        if theirs.reciprocate && has_news {
            self.exchange(from, None);
        }

        let rumour = |announced: Announcement| self.rumour(announced);
        Update { leadership, profiles, holds: only_here.into_iter().map(rumour).collect() }
    }

    /// Applies an update from `peer`. Returns those of its checkpoints that this node wants but lacks.
    pub(super) fn apply(self: &Arc<Self>, peer: NodeId, update: Update) -> Vec<Rumour> {
        let Update { leadership, profiles, mut holds } = update;
        self.state().merge_profiles(&profiles);
        holds.retain(|rumour| {
            self.hear(rumour, Some(peer)) != Learned::Refused
                && self.state().catalogue.find(rumour.announced.id).is_some_and(|entry| !entry.held)
        });
        let before = self.state().election.leadership();
        if let Some(epoch) = leadership.epoch {
            self.on_peer_epoch(epoch);
        }
        {
            let mut state = self.state();
            state.election.merge_resignations(leadership);
            if state.election.leadership() != before {
                state.news_at = Some(Instant::now());
            }
        }
        self.changes.notify();
        holds
    }
}

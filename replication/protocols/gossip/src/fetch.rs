//! Decides which replica to download a checkpoint from, and which peers' downloads to serve. This module does
//! no I/O.
//!
//! A download stays with one replica until that replica fails or is busy. Two rules make the bytes spread
//! along a tree, instead of all coming from the checkpoint's writer. The writer is asked last, and each node
//! uploads only a few copies of a checkpoint (its *upload share*).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use replication::checkpoint::{Digest, NodeId};
use replication::support::limit::Limit;
use tokio::time::Instant;

/// Maximum number of concurrent uploads per node.
pub(super) const MAX_UPLOADS: usize = 2;

/// Limits how much of one checkpoint a node uploads, in tenths of the checkpoint's size. Beyond 2.9 copies,
/// the node refers peers to other replicas if there are any.
const MAX_SERVED_TENTHS: u64 = 29;

/// An upload counts as abandoned if the peer requests no further bytes for this long. It then no longer
/// counts towards [`MAX_UPLOADS`].
const UPLOAD_LEASE: Duration = Duration::from_secs(2);

/// A node counts its uploaded bytes per checkpoint to enforce [`MAX_SERVED_TENTHS`]. It keeps these counts
/// for this many recent checkpoints.
const DIGESTS_REMEMBERED: Limit<usize> = Limit::new("remembered uploads", 64, 1);

/// After this many "busy" responses, a download asks replicas to ignore their upload limit for the
/// checkpoint, so that it cannot be turned away forever.
const MAX_DEFERRALS: u32 = 40;

/// The next step of a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Pull from `peer`.
    Ask {
        peer: NodeId,
        /// Whether the peer should serve the request even if it has reached its upload limit for the
        /// checkpoint.
        insist: bool,
    },
    /// Wait until this time, or until more replicas are known.
    WaitUntil(Instant),
    /// No replica is left to ask.
    Stuck,
}

/// The transfer of one checkpoint to this node.
#[derive(Debug)]
pub(super) struct Fetch {
    writer: NodeId,
    /// Busy replicas, and when to ask them again.
    deferred: BTreeMap<NodeId, Instant>,
    /// Replicas that are not asked again.
    banned: BTreeSet<NodeId>,
    deferrals: u32,
}

impl Fetch {
    pub(super) fn new(writer: NodeId) -> Self {
        Self { writer, deferred: BTreeMap::new(), banned: BTreeSet::new(), deferrals: 0 }
    }

    /// Chooses the next step, given the reachable nodes that are reported to hold the bytes.
    pub(super) fn next(&self, replicas: &BTreeSet<NodeId>, now: Instant, rng: &mut ChaCha8Rng) -> Step {
        let candidates = || replicas.difference(&self.banned).copied();
        let ready = candidates().filter(|peer| self.deferred.get(peer).is_none_or(|until| *until <= now));
        let (writer, others): (Vec<NodeId>, Vec<NodeId>) = ready.partition(|peer| *peer == self.writer);
        if let Some(&peer) = others.choose(rng).or(writer.first()) {
            return Step::Ask { peer, insist: self.deferrals >= MAX_DEFERRALS };
        }
        let earliest = candidates().filter_map(|peer| self.deferred.get(&peer)).min();
        earliest.map_or(Step::Stuck, |until| Step::WaitUntil(*until))
    }

    /// Records that `peer` is busy. It is asked again after about `pause`.
    pub(super) fn defer(&mut self, peer: NodeId, now: Instant, pause: Duration, rng: &mut ChaCha8Rng) {
        self.deferrals += 1;
        self.deferred.insert(peer, now + pause.mul_f64(rng.random_range(0.5..1.0)));
    }

    /// Excludes `peer`, because it lacks the bytes, sent corrupt ones or is unreachable.
    pub(super) fn ban(&mut self, peer: NodeId) {
        self.banned.insert(peer);
    }

    pub(super) fn is_banned(&self, peer: NodeId) -> bool {
        self.banned.contains(&peer)
    }
}

#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// Uploads in progress, and when the last chunk of each was requested.
    running: BTreeMap<(NodeId, Digest), Instant>,
    /// Oldest digest first.
    served: Vec<Served>,
}

/// How much of one checkpoint this node has uploaded to all peers together.
#[derive(Debug)]
struct Served {
    digest: Digest,
    bytes: u64,
    requested_at: Instant,
}

impl Uploads {
    /// Decides whether to upload a checkpoint to a peer that still needs `left` of its `total` bytes. The
    /// limit on uploaded copies applies only if other nodes could serve the peer (`spare`). It is waived if
    /// the peer has been turned away too often (`insist`).
    pub(super) fn admit(
        &mut self,
        upload: (NodeId, Digest),
        (left, total): (u64, u64),
        (spare, insist): (bool, bool),
        now: Instant,
    ) -> bool {
        self.running.retain(|_, last| now < *last + UPLOAD_LEASE);
        let (_, digest) = upload;
        if !self.running.contains_key(&upload) {
            let at = self.served.iter().position(|served| served.digest == digest);
            let served = at.map_or(0, |at| self.served[at].bytes) + left;
            let over = served.saturating_mul(10) > total.saturating_mul(MAX_SERVED_TENTHS);
            // If this node recently uploaded the checkpoint to another peer, count that peer as an
            // alternative source, even though it has not announced the checkpoint yet.
            let spare = spare || at.is_some_and(|at| now < self.served[at].requested_at + UPLOAD_LEASE);
            if self.running.len() >= MAX_UPLOADS || (over && spare && !insist) {
                return false;
            }
            match at {
                Some(at) => self.served[at].bytes = served,
                None => self.served.push(Served { digest, bytes: served, requested_at: now }),
            }
            if self.served.len() > DIGESTS_REMEMBERED.get() {
                self.served.remove(0);
            }
        }

        self.running.insert(upload, now);
        if let Some(served) = self.served.iter_mut().find(|served| served.digest == digest) {
            served.requested_at = now;
        }
        true
    }

    /// Records that the last chunk of an upload has been sent, so that the upload no longer counts towards
    /// [`MAX_UPLOADS`].
    pub(super) fn finished(&mut self, upload: (NodeId, Digest)) {
        self.running.remove(&upload);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    const WRITER: NodeId = NodeId(1);

    fn replicas(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    fn rng() -> ChaCha8Rng {
        ChaCha8Rng::seed_from_u64(1)
    }

    fn asked(step: Step) -> NodeId {
        match step {
            Step::Ask { peer, .. } => peer,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_writer_is_asked_only_if_there_is_no_other_replica() {
        for seed in 0..50 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let fetch = Fetch::new(WRITER);
            assert_ne!(asked(fetch.next(&replicas(&[1, 2, 3]), Instant::now(), &mut rng)), WRITER);
        }
        let fetch = Fetch::new(WRITER);
        assert_eq!(asked(fetch.next(&replicas(&[1]), Instant::now(), &mut rng())), WRITER);
    }

    #[test]
    fn a_replica_that_failed_is_not_asked_again() {
        let mut rng = rng();
        let now = Instant::now();
        let mut fetch = Fetch::new(WRITER);
        fetch.ban(NodeId(2));
        assert_eq!(asked(fetch.next(&replicas(&[1, 2]), now, &mut rng)), WRITER);
        fetch.ban(WRITER);
        assert_eq!(fetch.next(&replicas(&[1, 2]), now, &mut rng), Step::Stuck);
    }

    #[test]
    fn a_busy_replica_is_asked_again_later() {
        let mut rng = rng();
        let now = Instant::now();
        let pause = Duration::from_millis(100);
        let mut fetch = Fetch::new(WRITER);
        let busy = asked(fetch.next(&replicas(&[2]), now, &mut rng));
        fetch.defer(busy, now, pause, &mut rng);
        let Step::WaitUntil(until) = fetch.next(&replicas(&[2]), now, &mut rng) else { panic!("waits") };
        assert!(until > now && until <= now + pause);
        assert_eq!(asked(fetch.next(&replicas(&[2]), until, &mut rng)), busy);
    }

    #[test]
    fn uploads_are_limited_in_parallel_and_per_digest() {
        let mut uploads = Uploads::default();
        let now = Instant::now();
        let digest = Digest::of(b"x");
        let peer = |node| (NodeId(node), digest);
        assert!(
            uploads.admit(peer(2), (100, 100), (true, false), now)
                && uploads.admit(peer(3), (100, 100), (true, false), now)
        );
        assert!(!uploads.admit(peer(4), (100, 100), (false, false), now), "two at a time");
        assert!(uploads.admit(peer(2), (50, 100), (true, false), now), "a running upload continues");
        uploads.finished(peer(2));
        assert!(!uploads.admit(peer(4), (100, 100), (true, false), now), "others hold it");
        assert!(!uploads.admit(peer(4), (100, 100), (false, false), now), "others will hold it soon");
        assert!(uploads.admit(peer(4), (100, 100), (true, true), now), "no other node serves it");
        let other = |node| (NodeId(node), Digest::of(b"y"));
        assert!(!uploads.admit(other(5), (100, 100), (true, false), now));
        assert!(
            uploads.admit(other(5), (100, 100), (true, false), now + UPLOAD_LEASE),
            "a silent peer has given up"
        );
        let later = now + 2 * UPLOAD_LEASE;
        assert!(uploads.admit(peer(6), (100, 100), (false, false), later), "no other node holds it");
    }
}

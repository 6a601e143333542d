//! The conformance suite: one check for each property that the `CheckpointStore` contract promises. The
//! checks run against any implementation of [`Cluster`].
//!
//! [`conformance_suite!`](crate::conformance_suite) generates one test per property. Properties that a
//! backend does not promise are skipped based on its [`Guarantees`](crate::Guarantees), never on its name.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
pub use randomness::on_seeded_thread;
pub use support::limit::with_random_limits;
use support::{Epoch, NodeId};
use tokio::runtime::Builder;
use tokio::sync::Notify;

use crate::checkpoint::{
    Checkpoint, CheckpointId, Digest, HeldCheckpoint, MAX_METADATA_BYTES, Metadata, Phase, Slot,
};
use crate::error::{Outcome, StoreError};
use crate::{AnyStore, CheckpointStoreExt, Query, Receipt};

/// How long the suite waits for a condition. After this time, the test fails and prints the last observed
/// state.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A small cluster of the stores under test, on any network.
#[async_trait]
pub trait Cluster: Send {
    /// Returns all nodes, live and crashed, in ascending order.
    fn nodes(&self) -> Vec<NodeId>;

    /// Returns the store of a live node.
    fn store(&self, node: NodeId) -> AnyStore;

    /// Crashes a node, without letting it flush or say goodbye.
    async fn crash(&mut self, node: NodeId);

    /// Partitions the network between `side` and the other nodes. Returns false if this cluster does not
    /// support partitions.
    fn isolate(&mut self, side: &BTreeSet<NodeId>) -> bool;

    /// Heals all partitions.
    fn repair(&mut self);

    /// Returns whether the cluster runs in virtual time. In virtual time no node is starved of CPU, so the
    /// suite does not tolerate spurious timeouts.
    fn in_virtual_time(&self) -> bool {
        false
    }
}

/// A cluster under test, with its live nodes.
#[derive(Debug)]
pub struct Suite<C> {
    cluster: C,
    live: BTreeSet<NodeId>,
}

thread_local! {
    /// While [`simulate`] runs on this thread, the panic hook notifies this value so that the simulation stops.
    static PANICKED: RefCell<Option<Arc<Notify>>> = const { RefCell::new(None) };
}

/// Runs `work` in virtual time on one thread, so that the same `seed` always gives the same run. That needs
/// `--cfg tokio_unstable`, without which `select!` chooses its branches at random.
///
/// # Panics
/// Panics if any task panics [unexpectedly](support::supervisor::is_expected). This uses a panic hook instead of tokio's `UnhandledPanic::ShutdownRuntime`,
/// because in tokio 1.x that option can abort the whole process with "RefCell already borrowed" before the
/// seed is reported.
pub fn simulate<T>(seed: u64, work: impl Future<Output = T>) -> T {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if info.location().is_some_and(support::supervisor::is_expected) {
                return;
            }
            previous(info);
            if let Ok(Some(panicked)) = PANICKED.try_with(RefCell::take) {
                panicked.notify_one();
            }
        }));
    });

    let panicked = Arc::new(Notify::new());
    PANICKED.set(Some(panicked.clone()));

    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.build().expect("a runtime").block_on(async {
        tokio::select! {
            biased;
            () = panicked.notified() => panic!("a task panicked with seed {seed}"),
            output = work => output,
        }
    })
}

/// Like [`simulate`], on a new thread on which hash maps and `rand::rng` follow the seed too. A library that cannot be
/// seeded then repeats its run.
pub fn simulate_with_libraries<T: Send>(seed: u64, work: impl AsyncFnOnce() -> T + Send) -> T {
    on_seeded_thread(seed, || simulate(seed, work()))
}

/// Waits until `met` returns true, or panics with `what` after the timeout.
pub async fn until(what: &str, met: impl Fn() -> bool) {
    let waiting = async {
        while !met() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("waited {TIMEOUT:?} for {what}"));
}

/// Returns `length` pseudorandom bytes derived from `seed`.
#[must_use]
pub fn parameters(seed: u64, length: usize) -> Bytes {
    let mut output = vec![0; length];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.finalize_xof().fill(&mut output);
    output.into()
}

fn at(epoch: Epoch, round: u64) -> CheckpointId {
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

pub(super) fn checkpoint(epoch: Epoch, round: u64) -> Checkpoint {
    let metadata = Metadata::from([("round".to_owned(), round.to_string())]);
    Checkpoint::new(at(epoch, round), parameters(round, 5000), metadata)
}

impl<C: Cluster> Suite<C> {
    /// Creates a suite for a freshly started cluster.
    pub fn new(cluster: C) -> Self {
        let live = cluster.nodes().into_iter().collect();
        Self { cluster, live }
    }

    async fn crash(&mut self, node: NodeId) {
        self.live.remove(&node);
        self.cluster.crash(node).await;
    }

    /// Waits until all nodes of `among` agree on an epoch that is later than `not`, and returns it.
    async fn agreed(&self, among: &BTreeSet<NodeId>, not: Option<Epoch>) -> Epoch {
        let mut watches: Vec<_> =
            among.iter().map(|node| (*node, self.cluster.store(*node).aggregator())).collect();
        let agreement = async {
            loop {
                let seen: Vec<Option<Epoch>> = watches.iter().map(|(_, watch)| *watch.borrow()).collect();
                if let Some(Some(epoch)) = seen.first()
                    && seen.iter().all(|other| *other == Some(*epoch))
                    && Some(*epoch) > not
                    && among.contains(&epoch.node)
                {
                    return *epoch;
                }
                let changes = watches.iter_mut().map(|(_, watch)| Box::pin(watch.changed()));
                let _ = futures_util::future::select_all(changes).await;
            }
        };

        let agreed = tokio::time::timeout(TIMEOUT, agreement).await;
        agreed.unwrap_or_else(|_| {
            let seen: BTreeMap<NodeId, Option<Epoch>> =
                among.iter().map(|node| (*node, *self.cluster.store(*node).aggregator().borrow())).collect();
            panic!("no agreement on an aggregator after {not:?} within {TIMEOUT:?}; seen: {seen:?}")
        })
    }

    async fn aggregator(&self, not: Option<Epoch>) -> Epoch {
        self.agreed(&self.live, not).await
    }

    async fn put(&self, checkpoint: Checkpoint) -> Receipt {
        let id = checkpoint.id();
        let store = self.cluster.store(id.epoch.node);
        match tokio::time::timeout(TIMEOUT, store.put(checkpoint)).await {
            Ok(Ok(receipt)) => receipt,
            Ok(Err(error)) => panic!("put of {id} failed: {error}"),
            Err(_) => panic!("put of {id} did not return within {TIMEOUT:?}"),
        }
    }

    /// Transfers leadership and returns the old and the new epoch. When the test runs in real time, a failed
    /// transfer is retried, because on a busy machine the successor may not get CPU time soon enough.
    async fn transfer_leadership(&self, mut epoch: Epoch) -> (Epoch, Epoch) {
        let transfer = async {
            loop {
                match self.cluster.store(epoch.node).step_down(None).await {
                    Ok(named) => return (epoch, named),
                    Err(StoreError::Unavailable { reason }) if !self.cluster.in_virtual_time() => {
                        println!("{epoch} did not transfer leadership: {reason}");
                        epoch = self.aggregator(None).await;
                    }
                    Err(error) => panic!("{epoch} did not transfer leadership: {error}"),
                }
            }
        };
        tokio::time::timeout(TIMEOUT, transfer).await.expect("a leadership transfer in time")
    }

    async fn latest(&self, node: NodeId) -> Option<Checkpoint> {
        let read = tokio::time::timeout(TIMEOUT, self.cluster.store(node).latest()).await;
        read.unwrap_or_else(|_| panic!("node {node} did not read within {TIMEOUT:?}"))
            .unwrap_or_else(|error| panic!("node {node} could not read: {error}"))
    }

    /// Waits until `node` knows checkpoint `id`. Waiting is necessary because a store without the `in_order`
    /// guarantee may learn of a later checkpoint first.
    async fn learns_of(&self, node: NodeId, id: CheckpointId) {
        let store = self.cluster.store(node);
        let known = async {
            while store.get(id).await == Ok(None) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let known = tokio::time::timeout(TIMEOUT, known).await;
        known.unwrap_or_else(|_| panic!("node {node} does not learn of {id} within {TIMEOUT:?}"));
    }

    /// Waits until reading the latest checkpoint on `node` returns one with this `digest`.
    async fn serves(&self, node: NodeId, digest: Digest) {
        let mut seen = None;
        let served = async {
            loop {
                seen = self.latest(node).await.map(|latest| (latest.id(), latest.digest()));
                if seen.is_some_and(|(_, latest)| latest == digest) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, served).await.is_err() {
            panic!("node {node} does not serve {digest}; it serves {seen:?}");
        }
    }

    /// Checks that a receipt lists the replicas, and that every node reads the checkpoint back with intact
    /// bytes and metadata.
    pub async fn acknowledged_checkpoints_are_read_back(self) {
        let epoch = self.aggregator(None).await;
        assert!(self.latest(epoch.node).await.is_none());
        let written = checkpoint(epoch, 1);
        let receipt = self.put(written.clone()).await;
        assert_eq!((receipt.id, receipt.digest), (written.id(), written.digest()));
        assert!(receipt.replicas.contains(&epoch.node), "{receipt:?}");
        for node in &self.live {
            self.serves(*node, written.digest()).await;
            assert_eq!(self.latest(*node).await, Some(written.clone()));
        }
        let held = Some(HeldCheckpoint { id: written.id(), digest: written.digest() });
        for node in &receipt.replicas {
            // The replica has the bytes, but may learn only later that they are acknowledged.
            let learns = async {
                while self.cluster.store(*node).held() != held {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            let learned = tokio::time::timeout(TIMEOUT, learns).await;
            assert!(learned.is_ok(), "node {node} is listed as a replica but lacks the checkpoint");
        }
    }

    /// Checks that folders streamed into named slots are listed with their history, and that every node can
    /// read a byte range of them.
    pub async fn streamed_folders_are_listed_by_name_and_read_back(self) {
        let epoch = self.aggregator(None).await;
        let writer = self.cluster.store(epoch.node);
        let weights = |round| parameters(round, 400_000);
        let id = |name, round| CheckpointId { slot: Slot::named(name), ..at(epoch, round) };
        for (name, round) in [("cups", 5), ("plates", 1), ("plates", 2)] {
            let mut upload = writer.blobs().upload_folder();
            for (path, bytes) in [("frozen", weights(0)), ("head/weights", weights(round))] {
                upload.next_file(path).await.expect("the upload succeeds");
                for piece in bytes.chunks(70_001) {
                    upload.write(piece).await.expect("the upload succeeds");
                }
            }
            let folder = Checkpoint::pinned(
                id(name, round),
                upload.finish().await.expect("the upload succeeds"),
                Metadata::new(),
            );
            writer.commit(folder).await.expect("the upload succeeds");
        }

        assert!(self.latest(epoch.node).await.is_none(), "the global slot must stay empty");
        for node in &self.live {
            let store = self.cluster.store(*node);
            let reads = async || {
                let history = store.history(Slot::named("plates")).await.ok()?;
                let is_listed = store.list().await.ok()?.iter().any(|record| record.id == id("cups", 5));
                (is_listed && history.iter().map(|record| record.id.round).eq([2, 1])).then_some(())?;
                let folder = store.open(Query::Newest(Slot::named("plates"))).await.ok()??.into_blob();
                let file = folder.range_of("head/weights")?;
                folder.read(file.start + 9..file.end).try_collect::<Vec<_>>().await.ok()
            };
            let read = tokio::time::timeout(TIMEOUT, async {
                loop {
                    match reads().await {
                        Some(pieces) => return pieces.concat(),
                        None => tokio::time::sleep(Duration::from_millis(10)).await,
                    }
                }
            });
            assert!(read.await.is_ok_and(|read| read == weights(2)[9..]), "node {node}");
        }
    }

    /// Checks that a write is idempotent, and that different bytes under the same id are refused.
    pub async fn a_write_can_be_repeated(self) {
        let epoch = self.aggregator(None).await;
        let first = self.put(checkpoint(epoch, 1)).await;
        let again = self.put(checkpoint(epoch, 1)).await;
        assert_eq!((again.id, again.digest), (first.id, first.digest));
        let other = Checkpoint::new(at(epoch, 1), parameters(77, 5000), Metadata::new());
        let refusal = self.cluster.store(epoch.node).put(other).await;
        assert_eq!(refusal, Err(StoreError::Superseded { id: at(epoch, 1), latest: at(epoch, 1) }));
        self.serves(epoch.node, first.digest).await;
    }

    /// Checks that a checkpoint of an earlier round is refused.
    pub async fn older_checkpoints_are_refused(self) {
        let epoch = self.aggregator(None).await;
        self.put(checkpoint(epoch, 5)).await;
        let refusal = self.cluster.store(epoch.node).put(checkpoint(epoch, 4)).await;
        let error = StoreError::Superseded { id: at(epoch, 4), latest: at(epoch, 5) };
        assert_eq!(error.outcome(), Outcome::DidNotHappen);
        assert_eq!(refusal, Err(error));
        assert_eq!(self.latest(epoch.node).await.map(|latest| latest.id().round), Some(5));
    }

    /// Checks that only the aggregator can write the job's state, and that a worker can write only its own
    /// slot.
    pub async fn workers_write_only_their_own_slot(self) {
        let epoch = self.aggregator(None).await;
        let worker = *self.live.iter().find(|node| **node != epoch.node).expect("more than one node");
        let store = self.cluster.store(worker);
        let refusal = store.put(checkpoint(epoch, 1)).await;
        assert_eq!(refusal, Err(StoreError::NotAggregator { current: Some(epoch) }));
        let slot = |node| CheckpointId { slot: Slot::Worker { node, part: 3 }, ..at(epoch, 1) };
        let foreign = Checkpoint::new(slot(epoch.node), parameters(1, 100), Metadata::new());
        assert_eq!(store.put(foreign).await, Err(StoreError::NotAggregator { current: Some(epoch) }));
        let own = Checkpoint::new(slot(worker), parameters(2, 100), Metadata::new());
        let receipt = tokio::time::timeout(TIMEOUT, store.put(own.clone())).await.expect("in time");
        assert_eq!(receipt.map(|receipt| receipt.digest), Ok(own.digest()));
        let aggregator = self.cluster.store(epoch.node);
        assert_eq!(aggregator.get(slot(worker)).await, Ok(Some(own.clone())));
        let newer = CheckpointId { round: 2, ..slot(worker) };
        let newer = Checkpoint::new(newer, parameters(3, 100), Metadata::new());
        let receipt = tokio::time::timeout(TIMEOUT, store.put(newer.clone())).await.expect("in time");
        assert_eq!(receipt.map(|receipt| receipt.digest), Ok(newer.digest()));
        assert_eq!(aggregator.newest(slot(worker).slot).await, Ok(Some(newer)));
        assert_eq!(aggregator.newest(slot(epoch.node).slot).await, Ok(None));
        assert_eq!(self.latest(epoch.node).await, None, "a worker's slot is not the job's state");
    }

    /// Checks that an oversized checkpoint is refused without any effect.
    pub async fn limits_are_enforced(self) {
        let epoch = self.aggregator(None).await;
        let metadata = Metadata::from([("note".to_owned(), "x".repeat(MAX_METADATA_BYTES as usize + 1))]);
        let refusal =
            self.cluster.store(epoch.node).put(Checkpoint::new(at(epoch, 1), Bytes::new(), metadata)).await;
        assert!(matches!(refusal, Err(StoreError::TooLarge { .. })), "{refusal:?}");
        assert_eq!(self.latest(epoch.node).await, None);
    }

    /// Crashes the current aggregator as many times as the store claims to tolerate, and checks after each
    /// crash that the acknowledged checkpoint has survived.
    pub async fn checkpoints_survive_the_tolerated_losses(mut self) {
        let mut epoch = self.aggregator(None).await;
        let losses = self.cluster.store(epoch.node).guarantees().tolerated_losses as usize;
        for round in 1..=losses.min(self.live.len() - 1) as u64 {
            let receipt = self.put(checkpoint(epoch, round)).await;
            self.crash(epoch.node).await;
            epoch = self.aggregator(Some(epoch)).await;
            let latest = self.latest(epoch.node).await.expect("the checkpoint survives");
            assert_eq!((latest.id(), latest.digest()), (receipt.id, receipt.digest), "after loss {round}");
        }
    }

    /// Checks that every change of aggregator increases the epoch, and that writes of the old epoch are
    /// refused. On a backend without failover, checks that a leadership transfer fails.
    pub async fn epochs_grow_and_fence(mut self) {
        let mut epoch = self.aggregator(None).await;
        let store = self.cluster.store(epoch.node);
        if !store.guarantees().fails_over {
            assert!(matches!(store.step_down(None).await, Err(StoreError::Unavailable { .. })));
            assert_eq!(*store.aggregator().borrow(), Some(epoch));
            assert_eq!(store.candidates(), []);
            return;
        }

        for round in 1..=2 {
            self.put(checkpoint(epoch, round)).await;
            let (old, named) = self.transfer_leadership(epoch).await;
            epoch = self.aggregator(Some(old)).await;
            assert!(epoch > old && named > old && epoch.node != old.node, "{old} -> {named} -> {epoch}");
            let refusal = self.cluster.store(epoch.node).put(checkpoint(old, round + 1)).await;
            let error = refusal.expect_err("the old epoch is fenced");
            assert_eq!(error.outcome(), Outcome::DidNotHappen, "{error}");
            assert_eq!(self.latest(epoch.node).await.map(|latest| latest.id().round), Some(round));
        }

        self.crash(epoch.node).await;
        let next = self.aggregator(Some(epoch)).await;
        assert!(next.counter > epoch.counter);
        self.put(checkpoint(next, 3)).await;
    }

    /// Checks that every node finds retained checkpoints by id.
    pub async fn checkpoints_are_retrievable_by_id(self) {
        let epoch = self.aggregator(None).await;
        for round in 1..=3 {
            self.put(checkpoint(epoch, round)).await;
        }
        for node in &self.live {
            self.serves(*node, checkpoint(epoch, 3).digest()).await;
            for round in 1..=3 {
                let in_order = self.cluster.store(*node).guarantees().in_order;
                if *node != epoch.node && !in_order {
                    self.learns_of(*node, at(epoch, round)).await;
                }
                let found = self.cluster.store(*node).get(at(epoch, round)).await;
                assert_eq!(found, Ok(Some(checkpoint(epoch, round))), "round {round} on node {node}");
            }
            assert_eq!(self.cluster.store(*node).get(at(epoch, 9)).await, Ok(None));
        }
    }

    /// Checks that `latest` never returns an older checkpoint than before, during writes and after a
    /// failover.
    pub async fn reads_are_monotonic(mut self) {
        let mut epoch = self.aggregator(None).await;
        let readers: Vec<_> = self
            .live
            .iter()
            .filter(|node| **node != epoch.node)
            .map(|node| {
                let store = self.cluster.store(*node);
                let node = *node;
                tokio::spawn(async move {
                    let mut last = 0;
                    while last < 12 {
                        if let Ok(latest) = store.latest().await {
                            let round = latest.map_or(0, |latest| latest.id().round);
                            assert!(round >= last, "node {node} went back from round {last} to {round}");
                            last = round;
                        }
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                })
            })
            .collect();

        for round in 1..=6 {
            self.put(checkpoint(epoch, round)).await;
        }
        if self.cluster.store(epoch.node).guarantees().fails_over {
            self.crash(epoch.node).await;
            epoch = self.aggregator(Some(epoch)).await;
        }
        for round in 7..=12 {
            self.put(checkpoint(epoch, round)).await;
        }

        for reader in readers {
            tokio::time::timeout(TIMEOUT, reader)
                .await
                .expect("readers reach round 12")
                .expect("no reader went back");
        }
    }

    /// Checks that the minority side of a partition acknowledges nothing, and that after the partition heals,
    /// all nodes serve the checkpoint that the majority acknowledged.
    pub async fn a_minority_acknowledges_nothing(mut self) {
        let epoch = self.aggregator(None).await;
        if !self.cluster.store(epoch.node).guarantees().minority_refuses {
            return;
        }

        self.put(checkpoint(epoch, 1)).await;
        let minority = BTreeSet::from([epoch.node]);
        if !self.cluster.isolate(&minority) {
            return;
        }

        let isolated = self.cluster.store(epoch.node);
        let attempt = tokio::spawn(async move { isolated.put(checkpoint(epoch, 2)).await });
        let majority: BTreeSet<NodeId> = self.live.difference(&minority).copied().collect();
        let next = self.agreed(&majority, Some(epoch)).await;
        let acknowledged = Checkpoint::new(at(next, 2), parameters(222, 5000), Metadata::new());
        self.put(acknowledged.clone()).await;

        self.cluster.repair();
        let isolated =
            tokio::time::timeout(TIMEOUT, attempt).await.expect("the minority gives up").expect("no panic");
        assert!(isolated.is_err(), "the minority acknowledged {isolated:?}");

        // The write can fail before the old aggregator has announced its successor. Until then, it must refuse to read.
        self.aggregator(Some(epoch)).await;
        for node in self.live.clone() {
            self.serves(node, acknowledged.digest()).await;
        }
    }

    /// Checks that all nodes serve the same newest checkpoint after a partition heals.
    pub async fn nodes_converge_after_a_partition(mut self) {
        let epoch = self.aggregator(None).await;
        self.put(checkpoint(epoch, 1)).await;
        let cut_off = self.live.iter().rev().find(|node| **node != epoch.node).copied().into_iter().collect();
        if !self.cluster.isolate(&cut_off) {
            return;
        }
        for round in 2..=20 {
            self.put(checkpoint(epoch, round)).await;
        }
        self.cluster.repair();
        for node in &self.live {
            self.serves(*node, checkpoint(epoch, 20).digest()).await;
        }
    }

    /// Checks that `close` is idempotent and that later writes fail.
    pub async fn a_closed_store_acknowledges_nothing(self) {
        let epoch = self.aggregator(None).await;
        let store = self.cluster.store(epoch.node);
        store.close().await;
        store.close().await;
        let refusal = tokio::time::timeout(TIMEOUT, store.put(checkpoint(epoch, 1))).await.expect("in time");
        assert!(refusal.is_err(), "{refusal:?}");
    }
}

/// Generates one test for each property of the store contract. `$cluster` is an expression that creates a
/// fresh [`Cluster`]. `$attribute` is put on every test, for example `#[tokio::test]`.
#[macro_export]
macro_rules! conformance_suite {
    ($(#[$attribute:meta])+ $cluster:expr) => {
        $crate::conformance_suite!(@each { $(#[$attribute])+ } { $cluster }
            acknowledged_checkpoints_are_read_back
            a_write_can_be_repeated
            older_checkpoints_are_refused
            workers_write_only_their_own_slot
            limits_are_enforced
            checkpoints_survive_the_tolerated_losses
            epochs_grow_and_fence
            checkpoints_are_retrievable_by_id
            reads_are_monotonic
            a_minority_acknowledges_nothing
            nodes_converge_after_a_partition
            a_closed_store_acknowledges_nothing
            streamed_folders_are_listed_by_name_and_read_back
        );
    };
    (@each $attributes:tt { $cluster:expr } $($property:ident)+) => {
        $( $crate::conformance_suite!(@one $attributes { $cluster } $property); )+
    };
    (@one { $(#[$attribute:meta])+ } { $cluster:expr } $property:ident) => {
        $(#[$attribute])+
        async fn $property() {
            $crate::testkit::conformance::Suite::new($cluster).$property().await;
        }
    };
}

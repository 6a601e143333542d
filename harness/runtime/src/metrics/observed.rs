//! Values that must be recorded as they happen: operation latencies and the arrival time of the newest
//! checkpoint.
//!
//! They are recorded only if metrics are enabled. Recording is cheap, because the lock of a histogram is only
//! held while a few numbers are copied. All other values are read at scrape time
//! ([`collect`](super::collect)).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use replication::{CheckpointId, Observer, Slot, StoreEvent};
use workloads::federated::Event;
use workloads::keyvalue::meter::{Meter, OperationKind};

/// Upper bounds of the latency histogram's buckets, in seconds. The range is wide because a key-value write
/// on loopback takes half a millisecond, while a training round takes minutes.
const BUCKETS_S: [f64; 19] = [
    0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0,
    16.0, 60.0, 240.0,
];

/// The Prometheus label that says which kind of operation a metric describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Of {
    operation: &'static str,
}

fn histogram() -> Histogram {
    Histogram::new(BUCKETS_S)
}

/// A node's recorded latencies and event counts.
#[derive(Debug)]
pub struct Observed {
    took: Family<Of, Histogram, fn() -> Histogram>,
    failed: Family<Of, Counter>,
    rounds: Counter,
    suspicions: Counter,
    changes: Counter,
    last: Mutex<Last>,
}

/// The most recent round, checkpoint and operation durations of a node.
#[derive(Debug, Clone, Default)]
pub struct Last {
    /// The newest round that this node has begun, or trained in.
    pub round: u64,
    /// When this node learned of the newest acknowledged checkpoint of the job's state.
    pub checkpoint: Option<(CheckpointId, Instant)>,
    /// How many replicas of the last checkpoint that this node wrote are known to exist.
    pub replicas: Option<usize>,
    /// Duration of the last successful operation of each kind.
    pub took: BTreeMap<&'static str, Duration>,
}

impl Default for Observed {
    fn default() -> Self {
        Self {
            took: Family::new_with_constructor(histogram),
            failed: Family::default(),
            rounds: Counter::default(),
            suspicions: Counter::default(),
            changes: Counter::default(),
            last: Mutex::default(),
        }
    }
}

impl Observed {
    /// Adds the metrics to `registry`. The series for each of `operations` is created at once with the value
    /// 0, because Prometheus would otherwise not see the first failure as an increase.
    pub fn register(&self, registry: &mut Registry, operations: &[&'static str]) {
        for operation in operations {
            let of = Of { operation };
            drop((self.took.get_or_create(&of), self.failed.get_or_create(&of)));
        }
        registry.register(
            "operation_seconds",
            "Duration of successful operations: put (a checkpoint or batch, on the aggregator), \
             fit (training), round, and client requests to this node: read, write, vote",
            self.took.clone(),
        );
        registry.register("operations_failed", "Failed operations", self.failed.clone());
        registry.register("rounds", "Rounds that this node finished as aggregator", self.rounds.clone());
        registry.register(
            "suspicions",
            "Times that this node suspected the aggregator",
            self.suspicions.clone(),
        );
        registry.register(
            "aggregator_changes",
            "Aggregator changes seen by this node, including changes to none",
            self.changes.clone(),
        );
    }

    pub fn last(&self) -> Last {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Last> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn done(&self, operation: &'static str, took: Duration) {
        self.took.get_or_create(&Of { operation }).observe(took.as_secs_f64());
        self.lock().took.insert(operation, took);
    }

    fn failed(&self, operation: &'static str) {
        self.failed.get_or_create(&Of { operation }).inc();
    }

    fn acknowledged(&self, id: CheckpointId) {
        let mut last = self.lock();
        let newer = last.checkpoint.is_none_or(|(known, _)| known < id);
        if newer && !matches!(id.slot, Slot::Worker { .. }) {
            last.checkpoint = Some((id, Instant::now()));
        }
    }

    fn round(&self, round: u64) {
        let mut last = self.lock();
        last.round = last.round.max(round);
    }

    pub fn federated(&self, event: &Event) {
        match event {
            Event::RoundStarted { round, .. } | Event::FitStarted { round, .. } => self.round(*round),
            Event::FitFinished { train_ns, .. } => self.done("fit", Duration::from_nanos(*train_ns)),
            Event::RoundFinished { round, round_ns, .. } => {
                self.round(*round);
                self.rounds.inc();
                self.done("round", Duration::from_nanos(*round_ns));
            }
            Event::CheckpointPut { id, put_ns, replicas, .. } => {
                self.done("put", Duration::from_nanos(*put_ns));
                self.acknowledged(*id);
                if !matches!(id.slot, Slot::Worker { .. }) {
                    self.lock().replicas = Some(replicas.len());
                }
            }
            Event::CheckpointFailed { .. } => self.failed("put"),
            _ => {}
        }
    }
}

impl Observer for Observed {
    fn observe(&self, event: StoreEvent) {
        match event {
            StoreEvent::Applied { id, .. } => self.acknowledged(id),
            StoreEvent::Suspected { .. } => drop(self.suspicions.inc()),
            StoreEvent::AggregatorChanged { .. } => drop(self.changes.inc()),
            _ => {}
        }
    }
}

impl Meter for Observed {
    fn measured(&self, operation: OperationKind, took: Duration, done: bool) {
        let name = match operation {
            OperationKind::Read => "read",
            OperationKind::Write => "write",
            OperationKind::Vote => "vote",
            OperationKind::Put { .. } => "put",
        };
        if !done {
            return self.failed(name);
        }
        self.done(name, took);
        if let OperationKind::Put { replicas } = operation {
            self.lock().replicas = Some(replicas);
        }
    }
}

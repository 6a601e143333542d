//! The backends without replication: the node with the lowest id is always the aggregator and stores
//! everything.
//!
//! With [`Memory`], checkpoints are lost when the aggregator fails. With [`Local`], a restarted aggregator resumes
//! from its own disk, in a new epoch. These are recovery levels 0 and 1 in `docs/RECOVERY.md`. The other nodes
//! learn the epoch from the aggregator and forward their reads and writes to it. There is no failover.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use replication::backend::{Options, Rules};
use replication::blobs::PinnedBlob;
use replication::config::{
    CommonOptions, Conditions, Config, ConfigError, Description, Payload, StorageMedium,
};
use replication::net::wire;
use replication::protocol::{
    Archive, Context, Membership, Opening, Protocol, Quorum, QuorumRule, Replicas, Retained,
};
use replication::store::refill::Refill;
use replication::{
    Checkpoint, Epoch, Guarantee, Guarantees, NodeId, Query, Receipt, Record, Status, StoreError,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use transport::{Class, Frame, Refusal};

/// The tag of the message with which the aggregator announces its epoch.
pub const EPOCH: u8 = 54;

/// Number of heartbeat intervals between the aggregator's announcements of its epoch to all peers. A newly
/// connected peer gets an announcement immediately.
const ANNOUNCE_HEARTBEATS: u32 = 4;

/// Database key under which the aggregator stores its last epoch counter.
const COUNTER: &str = "counter";

/// A backend without replication. It has no options.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreplicated<const ON_DISK: bool>;

/// The `none` backend: the aggregator keeps checkpoints only in memory.
pub type Memory = Unreplicated<false>;
/// The `local` backend: the aggregator keeps checkpoints on its own disk.
pub type Local = Unreplicated<true>;

replication::register!(Memory);
replication::register!(Local);

impl<const ON_DISK: bool> Options for Unreplicated<ON_DISK> {
    const DESCRIPTION: Description = Description {
        position: ON_DISK as u8,
        payload: Payload::Inline,
        elects: false,
        medium: if ON_DISK { StorageMedium::Disk } else { StorageMedium::Memory },
        ..if ON_DISK {
            Description::new(
                "local",
                "No replication: the aggregator resumes from disk (`--fault restart@aggregator,...`).",
            )
        } else {
            Description::new(
                "none",
                "No replication: checkpoints are only in the aggregator's memory, and lost with it.",
            )
        }
    };

    fn defaults(_common: &CommonOptions, _conditions: &Conditions) -> Self {
        Self
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(LocalProtocol::start(context))
    }

    fn refill(&self, _config: Config) -> Option<Box<dyn Refill>> {
        None
    }
}

impl<const ON_DISK: bool> Rules for Unreplicated<ON_DISK> {
    fn detection_ns(&self, _common: &CommonOptions) -> (u64, u64) {
        (0, 0)
    }

    fn describe(&self, _common: &CommonOptions) -> String {
        "the lowest node is the aggregator; no failover".into()
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        Quorum { of: membership.lowest(), what: "nodes", needed: 1, why: QuorumRule::Aggregator }
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        membership.living(membership.lowest())
    }
}

struct LocalProtocol {
    context: Context,
    lowest: NodeId,
    leader: watch::Sender<Option<Epoch>>,
    archive: Archive,
    retained: Mutex<Retained>,
}

impl fmt::Display for LocalProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let medium = if self.archive.is_durable() { "disk" } else { "memory" };
        write!(f, "local (node {}, {medium})", self.lowest)
    }
}

impl LocalProtocol {
    async fn start(context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let lowest = *context.config.nodes.first().expect("this node is a member");
        let cluster = format!("the aggregator {lowest} without replication");
        let (retained, archive) = Retained::open(&context, &cluster).await?;
        if let Some(record) = retained.all().records().find(|record| !context.blobs().holds(record.digest)) {
            return Err(archive.damaged(format!("the bytes of {} are missing", record.id)).into());
        }
        let leader = watch::Sender::new(None);
        let retained = Mutex::new(retained);
        let node = Self { context, lowest, leader, archive, retained };
        if node.leads() {
            // Flush the counter first, so that no epoch is reused after a restart.
            let counter = node.archive.load_state::<u64>(COUNTER)?.unwrap_or(0).saturating_add(1);
            node.archive.save_state(COUNTER, &counter);
            node.archive.flush_state().await?;
            let epoch = Epoch { counter, node: lowest };
            node.context.publish_leader(&node.leader, epoch);
            node.context.spawn(announce(node.context.clone(), epoch));
        }
        Ok(Arc::new(node))
    }

    fn retained(&self) -> MutexGuard<'_, Retained> {
        self.retained.lock()
    }

    fn leads(&self) -> bool {
        self.context.local() == self.lowest
    }
}

/// Announces the epoch to the peers until the transport closes.
async fn announce(context: Context, epoch: Epoch) {
    let mut connected = context.transport.connected();
    connected.mark_changed();
    let mut known = BTreeSet::new();
    let mut interval = tokio::time::interval(context.heartbeat() * ANNOUNCE_HEARTBEATS);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let recipients = tokio::select! {
            biased;
            changed = connected.changed() => {
                if changed.is_err() {
                    return;
                }
                let before = std::mem::replace(&mut known, connected.borrow_and_update().iter().copied().collect());
                &known - &before
            }
            _ = interval.tick() => known.clone(),
        };

        for peer in &recipients & &context.config.nodes {
            let transport = context.transport.clone();
            let timeout = context.put_timeout(0);
            context.spawn(async move {
                let request =
                    transport.request(peer, Class::Heartbeat, Frame::new(EPOCH, wire::encode(&epoch)));
                // Errors can be ignored, because announcements are repeated periodically.
                let _ = tokio::time::timeout(timeout, request).await;
            });
        }
    }
}

#[async_trait]
impl Protocol for LocalProtocol {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.leader.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        let digest = checkpoint.digest();
        self.retained().begin(checkpoint.record())?;
        self.archive.flush().await?;
        self.retained().acknowledge(id);
        Ok(Receipt { id, digest, guarantee: self.guarantees().acknowledged, replicas: vec![self.lowest] })
    }

    fn records(&self) -> Vec<Record> {
        self.retained().records()
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        if self.leads() {
            return self.retained().read(query);
        }
        self.context.read_from_leader(self.leader(), query).await
    }

    async fn transfer_leadership(&self, _epoch: Epoch, _to: Option<NodeId>) -> Result<Epoch, StoreError> {
        Err(StoreError::unavailable("there is no other node to transfer leadership to"))
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            EPOCH if from == self.lowest => {
                let epoch = wire::decode(&request.head)?;
                self.context.authenticate(from, epoch)?;
                self.context.publish_leader(&self.leader, epoch);
                Ok(Frame::default())
            }
            EPOCH => Err(self.context.refuse(from, format!("node {from} is not the aggregator"))),
            wire::READ if self.leads() => {
                Context::answer_read(self.retained().read(wire::decode(&request.head)?))
            }
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }

    fn guarantees(&self) -> Guarantees {
        let on_disk = self.archive.is_durable();
        Guarantees {
            acknowledged: if on_disk { Guarantee::LocalDisk } else { Guarantee::LocalMemory },
            quorum: 1,
            replicas: None,
            tolerated_losses: 0,
            linear: true,
            minority_refuses: false,
            fails_over: false,
            survives_full_restart: on_disk,
            reuses_chunks: false,
            in_order: true,
        }
    }

    fn status(&self) -> Status {
        Status { held: self.retained().held(), knows_all_records: self.leads(), ..Status::default() }
    }
}

//! The node side of the election benchmark. A node runs its store, reports its connections, and writes a few
//! bytes on request so that the log is not empty.

use std::sync::Arc;

use bytes::Bytes;
use replication::{AnyStore, Checkpoint, CheckpointId, CheckpointStoreExt as _, Metadata, Phase, Slot};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use transport::Transport;

use crate::control::node_end::{Command, Outbox};
use crate::control::{Lifecycle, NodeEvent, Start};
use crate::driver::Node;

/// Size of each checkpoint. It is so small that writing it does not affect the measured elections.
const CHECKPOINT_BYTES: usize = 64;
/// Capacity of the queue of write requests.
const WAITING_WRITES: usize = 16;

/// Runs until the controller tells the node to finish.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
pub(crate) async fn run(
    start: Start,
    outbox: Outbox,
    mut commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let Some(node) = Node::open(&start, &outbox, &mut commands).await? else { return Ok(()) };
    let (writes, rounds) = mpsc::channel(WAITING_WRITES);
    let put = |round| {
        if writes.try_send(round).is_err() {
            tracing::warn!(round, "dropped a write request");
        }
    };
    let keeping =
        keep(node.inner.store.clone(), node.inner.planes.replication.clone(), outbox.clone(), rounds);
    node.work(&start.plan, &outbox, commands, put, keeping).await
}

/// Writes a checkpoint for each of `rounds` and reports connection changes, until `rounds` closes. Failed
/// writes are reported in [`Lifecycle::Written`].
async fn keep(
    store: AnyStore,
    transport: Arc<dyn Transport>,
    outbox: Outbox,
    mut rounds: mpsc::Receiver<u64>,
) -> anyhow::Result<()> {
    let mut connected = transport.connected();
    connected.mark_changed();

    let mut writes = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Ok(()) = connected.changed() => {
                let peers = connected.borrow_and_update().len() as u64;
                outbox.event(NodeEvent::Node(Lifecycle::Connected { peers }));
            }
            Some(_) = writes.join_next() => {}
            round = rounds.recv() => {
                let Some(round) = round else { return Ok(()) };
                writes.spawn(write(store.clone(), round, outbox.clone()));
            }
        }
    }
}

async fn write(store: AnyStore, round: u64, outbox: Outbox) {
    let epoch = *store.aggregator().borrow();
    let failure = match epoch {
        None => Some("no aggregator is known".into()),
        Some(epoch) => {
            let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
            let bytes: Vec<u8> = round.to_le_bytes().into_iter().cycle().take(CHECKPOINT_BYTES).collect();
            let checkpoint = Checkpoint::new(id, Bytes::from(bytes), Metadata::new());
            store.put(checkpoint).await.err().map(|error| error.to_string())
        }
    };
    outbox.event(NodeEvent::Node(Lifecycle::Written { round, failure }));
}

//! Replicates the chunks of an upload while the rest of it is still arriving.
//!
//! ```text
//!   client --upload--> this node --chunks--> leader --chunks--> next replica --> ...
//! ```
//!
//! As many replicas as a quorum needs form a chain, so each link carries the upload once. They verify each chunk
//! and keep it for a short time. The write that follows the upload is an ordinary one, which finds that they miss
//! no chunk. The other replicas get their copies after it is acknowledged.
//!
//! This only saves time: no guarantee depends on it. Before the manifest exists, chunks cannot be sent as
//! differences, so they are sent ahead only over links that are too fast to gain from compression. If any
//! replica is slower than that, the chain stops and leaves the remaining chunks to the write.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, timeout, timeout_at};

use super::options::Compression;
use super::protocol::{MAX_PIECE_BYTES, refusal};
use super::rate::SLOW_BYTES_PER_S;
use super::{TRANSFER_GRACE, Transfers, locked};
use crate::blobs::Upload;
use crate::checkpoint::{Chunk, MAX_CHUNK_BYTES, NodeId};
use crate::net::transport::{Frame, Refusal};
use crate::net::wire;
use crate::support::limit::Limit;

/// Nothing is sent ahead until an upload has this many new bytes. For fewer, the extra round trips would cost
/// more than they save.
const MIN_BYTES: Limit<u64> = Limit::new("bytes before sending ahead", 512 * 1024, 1);

const CHUNKS_PER_BATCH: usize = MAX_PIECE_BYTES as usize / MAX_CHUNK_BYTES;
/// A batch is acknowledged only after it has passed the whole chain, so several are needed to fill a link.
const BATCHES_IN_FLIGHT: usize = 8;

/// How far the chain may fall behind the pace of a fast link before it is stopped.
const MAX_LAG: Duration = Duration::from_millis(200);

/// Limit on the lead that the chain can build up over that pace, and so on how long a replica that hangs can
/// delay an upload.
const MAX_LEAD: Duration = Duration::from_millis(500);

/// Limit on the number of uploads that are not sent ahead after the chain was stopped.
const MAX_SKIPPED_UPLOADS: u32 = 64;

/// The header of a batch of chunks that are sent ahead. The body holds their bytes. An empty batch marks the
/// end of an upload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Batch {
    chunks: Vec<Chunk>,
    /// The rest of the chain.
    relay_to: Vec<NodeId>,
}

/// Exponential backoff, counted in uploads, so that a slow link rarely carries uncompressed chunks.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    length: u32,
    left: u32,
}

impl Backoff {
    /// Returns whether the next upload is sent ahead.
    fn admits(&mut self) -> bool {
        let left = self.left;
        self.left = left.saturating_sub(1);
        left == 0
    }

    fn record(&mut self, has_succeeded: bool) {
        self.length = if has_succeeded { 0 } else { (4 * self.length).clamp(1, MAX_SKIPPED_UPLOADS) };
        self.left = self.length;
    }
}

impl Transfers {
    /// Sorts `nodes` so that the fastest receivers of this node's earlier writes come first.
    pub(crate) fn sort_by_speed(&self, nodes: &mut [NodeId]) {
        let history = locked(&self.history);
        nodes.sort_by_key(|node| history.rank(*node));
    }

    /// Sends the chunks of `upload` that are new to this node along `chain`, as they are cut.
    pub(crate) fn send_ahead(self: &Arc<Self>, upload: &mut Upload, chain: Vec<NodeId>) {
        // A node that keeps no checkpoints cannot tell which chunks the replicas already have.
        if chain.is_empty() || self.compression == Compression::On || !self.blobs.keeps_checkpoints_on_disk()
        {
            return;
        }
        let transfers = self.clone();
        upload.forward_new_chunks(|chunks| async move {
            let has_succeeded = transfers.forward(chunks, &chain).await;
            if has_succeeded { chain } else { Vec::new() }
        });
    }

    /// Returns whether all nodes of `chain` have received all `chunks`.
    async fn forward(self: &Arc<Self>, mut chunks: UnboundedReceiver<Chunk>, chain: &[NodeId]) -> bool {
        let mut first: Vec<Chunk> = Vec::new();
        while size_of_all(&first) < MIN_BYTES.get() {
            let Some(chunk) = chunks.recv().await else { return false };
            first.push(chunk);
        }
        if !locked(&self.ahead_backoff).admits() {
            return false;
        }

        // Start with a single chunk, so that little is wasted if the link is slow.
        let probe = vec![first.remove(0)];
        let rest = stream::iter(first).chain(stream::poll_fn(|context| chunks.poll_recv(context)));
        let mut batches = stream::iter([probe]).chain(rest.ready_chunks(CHUNKS_PER_BATCH));

        let mut in_flight = FuturesUnordered::new();
        let mut window = 1;
        let mut due = Instant::now();
        let has_succeeded = loop {
            tokio::select! {
                biased;
                Some(sent) = in_flight.next() => match sent {
                    Ok(Ok(())) => window = BATCHES_IN_FLIGHT,
                    _ => break false,
                },
                Some(batch) = batches.next(), if in_flight.len() < window => {
                    let now = Instant::now();
                    let start = if in_flight.is_empty() { now } else { due.min(now + MAX_LEAD) };
                    due = start + Duration::from_secs_f64(size_of_all(&batch) as f64 / SLOW_BYTES_PER_S);
                    in_flight.push(timeout_at(due + MAX_LAG, self.send_batch(batch, chain)));
                }
                else => break true,
            }
        };

        locked(&self.ahead_backoff).record(has_succeeded);
        if has_succeeded {
            // Let all replicas sync now, instead of one after the other as the write reaches them.
            let transfers = self.clone();
            let chain = chain.to_vec();
            self.relay.spawn(async move { _ = transfers.send_batch(Vec::new(), &chain).await });
        }
        has_succeeded
    }

    async fn send_batch(&self, chunks: Vec<Chunk>, chain: &[NodeId]) -> Result<(), Refusal> {
        let body = self.blobs.read_unverified(chunks.clone()).await;
        self.relay_batch(chunks, body.ok_or_else(|| refusal("a chunk cannot be read"))?, chain).await
    }

    /// Sends a batch to the first node of `chain`, and waits until all its nodes have it.
    async fn relay_batch(
        &self,
        chunks: Vec<Chunk>,
        body: Vec<bytes::Bytes>,
        chain: &[NodeId],
    ) -> Result<(), Refusal> {
        let Some((next, rest)) = chain.split_first() else { return Ok(()) };
        let head = wire::encode(&Batch { chunks, relay_to: rest.to_vec() });
        let sent =
            self.transport.request(*next, self.classes.bulk, Frame { tag: wire::BLOB_AHEAD, head, body });
        timeout(TRANSFER_GRACE, sent).await.map_err(refusal)?.map(drop).map_err(refusal)
    }

    pub(super) async fn on_ahead(&self, request: Frame) -> Result<Frame, Refusal> {
        let Batch { chunks, mut relay_to } = wire::decode(&request.head)?;
        let mut body = request.into_body();
        if chunks.len() > CHUNKS_PER_BATCH
            || chunks.iter().any(|chunk| !(1..=MAX_CHUNK_BYTES).contains(&(chunk.bytes as usize)))
            || size_of_all(&chunks) != body.len() as u64
        {
            return Err(refusal("the batch is too large, or does not match its list of chunks"));
        }
        if chunks.is_empty() {
            self.blobs.flush_soon();
        }
        relay_to.retain(|node| *node != self.transport.local());
        let relayed = self.relay_batch(chunks.clone(), vec![body.clone()], &relay_to);
        let parts = chunks.into_iter().map(|chunk| (chunk, body.split_to(chunk.bytes as usize))).collect();
        let (relayed, stored) = tokio::join!(relayed, self.blobs.store_ahead(parts));
        stored.map_err(refusal).and(relayed).map(|()| Frame::default())
    }
}

fn size_of_all(chunks: &[Chunk]) -> u64 {
    chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum()
}

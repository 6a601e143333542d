//! openraft's network over a [`Transport`], in both directions: [`Peer`] sends, [`Inbox`] answers.
//!
//! A message is sent as a frame: the encoded Raft message is its head, and checkpoint bytes are attached as
//! its body, so they need not be copied. Votes and heartbeats use the control connection. Messages with
//! checkpoint bytes use the bulk connection, so that they do not delay votes and heartbeats.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, EntryPayload, Membership, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use replication::blobs::frame_timeout;
use replication::checkpoint::{MAX_CHECKPOINT_BYTES, MAX_CHUNK_BYTES, Manifest};
use replication::net::{Timers, wire};
use replication::protocol::Acknowledged;
use replication::{Blob, Digest, Epoch, NodeId, Record};
use serde::Serialize;
use serde::de::DeserializeOwned;
use support::limit::Limit;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use transport::{Class, Frame, Refusal, Transport, TransportError};

use super::config::{ENTRIES_KEPT, Electorate};
use super::group::Notice;
use super::lease::Lease;
use super::log::{RaftLog, inline};
use super::machine::{Image, Machine, RaftSnapshot};
use super::proposer::Proposer;
use super::types::{AppendResponse, LogId, SnapshotMeta, TypeConfig, Vote};
use super::{tag, validate};

pub(super) type Append = AppendEntriesRequest<TypeConfig>;

/// Log size in bytes above which the leader compacts its log even if a slow follower is still receiving the
/// old entries. That follower then gets a snapshot instead.
const MAX_PINNED_LOG_BYTES: Limit<usize> = Limit::new("pinned log bytes", 32 * 1024 * 1024, 1024);

/// Creates the [`Peer`]s through which openraft sends messages. Creating one opens no connection: the
/// transport keeps its own connections open, and waiting here would block openraft's core.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) log: RaftLog,
    pub(crate) machine: Machine,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) timers: Timers,
    pub(crate) aggregator: watch::Receiver<Option<Epoch>>,
    /// As configured, without the [stretch](Timers::stretch).
    pub(crate) heartbeat_interval: Duration,
    /// Minimum time to wait for the reply to a heartbeat or an election message.
    pub(crate) reply_timeout: Duration,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        Peer { peers: self.clone(), target: NodeId(target) }
    }
}

/// Sends Raft's messages to one node.
pub(crate) struct Peer {
    peers: Peers,
    target: NodeId,
}

fn rpc_error(error: &TransportError) -> RPCError<TypeConfig> {
    match error {
        TransportError::Unreachable { .. } | TransportError::Closed => {
            RPCError::Unreachable(Unreachable::new(error))
        }
        _ => RPCError::Network(NetworkError::new(error)),
    }
}

impl Peer {
    /// Sends a request, and returns what `check` makes of the response. Every request has a deadline here,
    /// because openraft waits for as long as it takes.
    async fn call<Response: DeserializeOwned, Checked>(
        &self,
        class: Class,
        frame: Frame,
        check: impl FnOnce(Response) -> Result<Checked, Refusal>,
    ) -> Result<Checked, TransportError> {
        let Peers { transport, timers, reply_timeout, .. } = &self.peers;
        let peer = self.target;
        let idle = frame_timeout(frame.body_len() as u64);
        let response = match class {
            Class::Heartbeat => timers.reply(*reply_timeout, self.heartbeat(frame.head)).await,
            // Without a leader, only pre-votes show how crowded the network is.
            Class::Election if frame.tag == tag::PRE_VOTE => {
                timers.reply(*reply_timeout, timers.send_timed(peer, class, frame)).await
            }
            Class::Election => timers.reply(*reply_timeout, transport.request(peer, class, frame)).await,
            _ => timers.transfer(Some(peer), idle, transport.request(peer, class, frame)).await,
        };

        let response = response.map_err(|error| self.interrupted(error))??;
        wire::decode(&response.head).and_then(check).map_err(|Refusal(reason)| self.interrupted(reason))
    }

    fn interrupted(&self, reason: impl ToString) -> TransportError {
        TransportError::Interrupted { peer: self.target, reason: reason.to_string() }
    }

    /// Waits until a later term than `term` has a leader, or this node stops. openraft does not cancel the
    /// requests of a former leader, whose entries would compete with those of its successor for the link.
    async fn superseded(&self, term: u64) {
        let mut aggregator = self.peers.aggregator.clone();
        let _ = aggregator.wait_for(|epoch| epoch.is_some_and(|epoch| epoch.counter > term)).await;
    }

    /// Sends a heartbeat, and repeats it every heartbeat interval until the first reply. openraft itself
    /// sends no further heartbeat before that reply, so a lost packet, a long round trip or a busy disk could
    /// make the follower time out.
    async fn heartbeat(&self, append: Bytes) -> Result<Frame, TransportError> {
        let Peers { timers, heartbeat_interval, .. } = &self.peers;
        let mut sent = FuturesUnordered::new();
        loop {
            let interval = heartbeat_interval.mul_f64(timers.stretch());
            let frame = encode_heartbeat(append.clone(), interval);
            sent.push(timers.send_timed(self.target, Class::Heartbeat, frame));
            if let Ok(Some(reply)) = tokio::time::timeout(interval, sent.next()).await {
                return reply;
            }
        }
    }

    /// Waits until the log is too large and entry `index` is due to be purged. openraft does not purge
    /// entries while it is sending them, so a slow follower could block compaction. When this function
    /// returns, the caller therefore aborts its request, and openraft purges the entries and sends a snapshot
    /// instead.
    async fn blocks_compaction(&self, index: u64) {
        let Peers { log, machine, heartbeat_interval, .. } = &self.peers;
        while log.size().inline_bytes <= MAX_PINNED_LOG_BYTES.get()
            || machine.snapshot_index() <= Some(index + ENTRIES_KEPT.get())
        {
            tokio::time::sleep(*heartbeat_interval).await;
        }
    }

    async fn request_vote(&self, request: Frame) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let check = |response: VoteResponse<TypeConfig>| validate::vote(&response.vote).map(|()| response);
        self.call(Class::Election, request, check).await.map_err(|error| rpc_error(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        rpc: Append,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let frame = encode_append(&rpc);
        let class = match (rpc.entries.len(), frame.body_len()) {
            (0, _) => Class::Heartbeat,
            (_, 0) => Class::Digest,
            _ => Class::Log,
        };
        let first = rpc.entries.first().map_or(0, |entry| entry.log_id.index);
        let response = tokio::select! {
            biased;
            response = self.call(class, frame, |response| validate::append_response(&rpc, response)) => response,
            () = self.blocks_compaction(first), if class == Class::Log => Err(self.interrupted("it is too far behind")),
            () = self.superseded(rpc.vote.leader_id.term) => Err(self.interrupted("this node no longer leads")),
        };
        response.map_err(|error| rpc_error(&error))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(encode_vote(&rpc, self.peers.log.only_membership().as_ref())).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Frame::new(tag::PRE_VOTE, wire::encode(&rpc))).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let frame = Frame::new(tag::TRANSFER, wire::encode(&rpc));
        self.call(Class::Election, frame, Ok).await.map_err(|error| rpc_error(&error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let frame = encode_snapshot(&vote, &snapshot.meta, &snapshot.snapshot);
        let check =
            |response: SnapshotResponse<TypeConfig>| validate::vote(&response.vote).map(|()| response);
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = self.call(Class::Log, frame, check) => response.map_err(|error| match rpc_error(&error) {
                RPCError::Unreachable(unreachable) => StreamingError::Unreachable(unreachable),
                _ => StreamingError::Network(NetworkError::new(&error)),
            }),
        }
    }
}

/// The membership in a group's first entry. It is the body of a vote request from a candidate with no other entry.
type FirstMembership = Membership<u64, EmptyNode>;

pub(super) fn encode_vote(rpc: &VoteRequest<TypeConfig>, first: Option<&FirstMembership>) -> Frame {
    let body = first.iter().map(wire::encode).collect();
    Frame { body, ..Frame::new(tag::VOTE, wire::encode(rpc)) }
}

pub(super) fn decode_vote(
    frame: Frame,
) -> Result<(VoteRequest<TypeConfig>, Option<FirstMembership>), Refusal> {
    let rpc = wire::decode(&frame.head)?;
    let body = frame.into_body();
    let first = (!body.is_empty()).then(|| wire::decode(&body)).transpose()?;
    Ok((rpc, first))
}

/// Encodes a heartbeat from the head of an append without entries, and the `interval` until the next one.
pub(super) fn encode_heartbeat(append: Bytes, interval: Duration) -> Frame {
    Frame::new(tag::HEARTBEAT, append).with_segment(wire::encode(&(interval.as_millis() as u64)))
}

pub(super) fn decode_heartbeat(frame: Frame) -> Result<(Frame, Duration), Refusal> {
    let append = Frame::new(tag::APPEND, frame.head.clone());
    Ok((append, Duration::from_millis(wire::decode(&frame.into_body())?)))
}

pub(super) fn encode_append(rpc: &Append) -> Frame {
    let mut frame = Frame::new(tag::APPEND, wire::encode(rpc));
    rpc.entries.iter().filter_map(inline).for_each(|blob| append_blob(&mut frame, blob));
    frame
}

/// Appends `blob` to the body. A large blob is preceded by the length of its manifest (4 bytes, big-endian)
/// and the manifest.
fn append_blob(frame: &mut Frame, blob: &Blob) {
    if let Some(manifest) = blob.manifest().map(|manifest| manifest.encoded()) {
        frame.body.extend([Bytes::copy_from_slice(&(manifest.len() as u32).to_be_bytes()), manifest.clone()]);
    }
    frame.body.push(blob.bytes().clone());
}

/// Takes `bytes` from the front of `body`.
fn take(body: &mut Bytes, bytes: u64) -> Result<Bytes, Refusal> {
    let length = usize::try_from(bytes).ok().filter(|length| *length <= body.len());
    length
        .map(|length| body.split_to(length))
        .ok_or_else(|| Refusal(format!("the body ends before a segment of {bytes} bytes")))
}

/// Takes a blob of `bytes` from the front of `body` and checks it against `digest`.
fn take_verified(body: &mut Bytes, bytes: u64, digest: Digest) -> Result<Blob, Refusal> {
    let blob = if bytes > MAX_CHUNK_BYTES as u64 {
        let length = take(body, 4)?.get_u32();
        let manifest = take(body, length.into())?;
        let bytes = take(body, bytes)?;
        Manifest::verified(digest, manifest).and_then(|manifest| Blob::of_manifest(manifest, bytes))
    } else {
        Blob::verified(digest, take(body, bytes)?)
    };
    blob.ok_or_else(|| Refusal(format!("bytes do not match digest {digest}")))
}

fn nothing_left(body: &Bytes) -> Result<(), Refusal> {
    if body.is_empty() { Ok(()) } else { Err(Refusal(format!("{} trailing bytes in the body", body.len()))) }
}

pub(super) fn decode_append(frame: Frame) -> Result<Append, Refusal> {
    let mut rpc: Append = wire::decode(&frame.head)?;
    let mut next = rpc.prev_log_id.map_or(0, |prev| prev.index.saturating_add(1));
    let mut body = frame.into_body();

    for entry in &mut rpc.entries {
        if entry.log_id.index != next {
            return Err(Refusal(format!("got entry {}, expected {next}", entry.log_id.index)));
        }
        next = next.saturating_add(1);
        if let EntryPayload::Normal(command) = &mut entry.payload {
            let Record { bytes, digest, .. } = command.record;
            if bytes > MAX_CHECKPOINT_BYTES {
                return Err(Refusal(format!(
                    "a checkpoint of {bytes} bytes exceeds the limit of {MAX_CHECKPOINT_BYTES}"
                )));
            }
            if command.inline {
                command.parameters = Some(take_verified(&mut body, bytes, digest)?);
            }
        }
    }

    nothing_left(&body)?;
    Ok(rpc)
}

/// The head of a snapshot message: the leader's vote, the snapshot's metadata, and the length in bytes of the
/// list of checkpoints. The list itself is at the start of the body, because it may be too long for a head.
type SnapshotHead = (Vote, SnapshotMeta, u64);
type SnapshotIndex = (Acknowledged, Vec<(Digest, u64)>);

pub(super) fn encode_snapshot(vote: &Vote, meta: &SnapshotMeta, image: &Image) -> Frame {
    let lengths: Vec<(Digest, u64)> =
        image.blobs.iter().map(|blob| (blob.digest(), blob.bytes().len() as u64)).collect();
    let index = wire::encode(&(&image.acknowledged, lengths));
    let head = wire::encode(&(vote, meta, index.len() as u64));
    let mut frame = Frame::new(tag::SNAPSHOT, head).with_segment(index);
    image.blobs.iter().for_each(|blob| append_blob(&mut frame, blob));
    frame
}

pub(super) fn decode_snapshot(frame: Frame) -> Result<(Vote, RaftSnapshot), Refusal> {
    let (vote, meta, index_bytes): SnapshotHead = wire::decode(&frame.head)?;
    let mut body = frame.into_body();
    let (acknowledged, lengths): SnapshotIndex = wire::decode(&take(&mut body, index_bytes)?)?;
    let mut blobs = Vec::new();
    for (digest, bytes) in lengths {
        blobs.push(take_verified(&mut body, bytes, digest)?);
    }
    nothing_left(&body)?;
    Ok((vote, RaftSnapshot { meta, snapshot: Image { acknowledged, blobs } }))
}

/// Answers the requests that other nodes send to this node's Raft store.
pub(crate) struct Inbox {
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) lease: Arc<Lease>,
}

impl Inbox {
    /// Checks that the sender does not impersonate another node. The leader or candidate named in `vote` must
    /// be `from`, the authenticated sender. Also checks that the term is in range.
    fn authentic(&self, vote: &Vote, from: NodeId) -> Result<(), Refusal> {
        let claimed = NodeId(vote.leader_id.voted_for);
        let reason = if claimed != from {
            format!("node {from} sent a message that claims to be from node {claimed}")
        } else if vote.leader_id.term > validate::MAX_COUNTER {
            format!("term {} is out of range", vote.leader_id.term)
        } else {
            return Ok(());
        };
        Err(self.proposer.context.refuse(from, reason))
    }

    /// Checks that the log `positions` in a leader's message agree with the entries that this node has
    /// applied. Raft normally guarantees this. It can fail if a node was restored from a backup, thereby
    /// forgot entries or votes, and then helped to elect this leader.
    fn fits_log(&self, vote: &Vote, positions: impl IntoIterator<Item = LogId>) -> Result<(), Refusal> {
        let applied = self.proposer.raft.data_metrics().borrow_watched().last_applied;
        let own = self.proposer.raft.server_metrics().borrow_watched().vote;
        let term = vote.leader_id.term;
        let leader = NodeId(vote.leader_id.voted_for);
        if term < own.leader_id.term.max(applied.map_or(0, |applied| applied.committed_leader_id().term)) {
            // The message is from a deposed leader. Let it through, because openraft rejects it anyway.
            return Ok(());
        }

        let by_rival = |record: &Record| record.id.epoch.counter == term && record.id.epoch.node != leader;
        let has_rival = own != *vote
            && ((own.committed && own.leader_id.term == term)
                || self.proposer.machine.read(|acknowledged| acknowledged.records().any(by_rival)));
        let fits = |position| validate::same_log(Some(&position), applied.as_ref()).is_ok();
        if !has_rival && positions.into_iter().all(fits) {
            return Ok(());
        }

        let reason = format!("this store has diverged from that of the leader, node {leader}");
        // Logs can diverge only after a store on disk was restored from an old copy.
        if self.proposer.context.storage.is_some() {
            self.proposer.context.supervisor.fail(&format!("{reason}, probably because a store was restored from a backup. It may hold checkpoints that the \
                 others lack: save them (`checkpoint-store backup DIR --store FOLDER`), then move the store away and restart the node"));
        }
        Err(Refusal(reason))
    }

    async fn heartbeat(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let (append, interval) = decode_heartbeat(request)?;
        self.append(from, append, Some(interval)).await
    }

    /// Appends the entries of `request`. A heartbeat also announces the `interval` until the next one.
    async fn append(
        &self,
        from: NodeId,
        request: Frame,
        interval: Option<Duration>,
    ) -> Result<Frame, Refusal> {
        let received = Instant::now();
        let rpc = decode_append(request).map_err(|refusal| self.proposer.context.refuse(from, refusal.0))?;
        self.authentic(&rpc.vote, from)?;
        let entries = rpc.entries.iter().map(|entry| entry.log_id);
        validate::append(&rpc)
            .and_then(|()| self.fits_log(&rpc.vote, entries.chain(rpc.prev_log_id).chain(rpc.leader_commit)))
            .map_err(|refusal| self.proposer.context.refuse(from, refusal.0))?;

        // Renew the lease now: the reply waits for the disk, which may take longer than the election timeout.
        let own = self.proposer.raft.server_metrics().borrow_watched().vote;
        if rpc.vote.leader_id.term >= own.leader_id.term {
            if let Some(interval) = interval {
                self.proposer.context.timers.follow_pace(interval);
            }
            self.lease.renew(received).await;
        }

        if !rpc.entries.is_empty() {
            self.proposer.context.blobs().room().await;
        }
        // Store the chunks of large checkpoints before passing the entries on, so that openraft's main task
        // does not have to wait for these writes.
        let mut pinned = Vec::new();
        for blob in rpc.entries.iter().filter_map(inline).filter(|blob| blob.manifest().is_some()) {
            pinned.push(
                Box::pin(self.proposer.context.blobs().import(blob))
                    .await
                    .map_err(|error| Refusal(error.to_string()))?,
            );
        }

        let raft = self.proposer.raft.clone();
        let lease = self.lease.clone();
        uncancelled(async move {
            let answer = raft.append_entries(rpc).await.map(AppendResponse::from);
            drop(pinned);
            if let Ok(AppendResponse::Success | AppendResponse::Conflict) = answer {
                lease.renew(received).await;
            }
            respond(answer)
        })
        .await
    }

    async fn vote(&self, from: NodeId, request: Frame, pre: bool) -> Result<Frame, Refusal> {
        let received = Instant::now();
        let (mut rpc, first) = decode_vote(request)?;
        self.authentic(&rpc.vote, from)?;
        validate::candidacy(&rpc.vote, rpc.last_log_id.as_ref())
            .and_then(|()| first.iter().try_for_each(validate::membership))
            .map_err(|refusal| self.proposer.context.refuse(from, refusal.0))?;

        let lease = self.proposer.config.lease().mul_f64(self.proposer.election_scale());
        // Only the first voters to time out become candidates. The others must learn from a false suspicion too.
        if let Some(epoch) = self.proposer.aggregator.borrow().filter(|_| self.lease.silence() >= lease) {
            self.proposer.context.timers.suspect(epoch.node, self.lease.silence());
        }
        self.lease.expire_after(lease).await.map_err(|error| Refusal(error.to_string()))?;

        let proposer = self.proposer.clone();
        let lease = self.lease.clone();
        uncancelled(async move {
            if pre {
                return respond(proposer.raft.pre_vote(rpc).await);
            }
            if let Some(membership) = first {
                proposer.adopt_first_entry(membership, &mut rpc).await?;
            }
            let answer = proposer.raft.vote(rpc).await;
            if matches!(&answer, Ok(answer) if answer.vote_granted) {
                lease.renew(received).await;
            }
            respond(answer)
        })
        .await
    }

    async fn snapshot(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let (vote, snapshot) =
            decode_snapshot(request).map_err(|refusal| self.proposer.context.refuse(from, refusal.0))?;
        self.authentic(&vote, from)?;
        validate::snapshot(&vote, &snapshot.meta)
            .and_then(|()| self.fits_log(&vote, snapshot.meta.last_log_id))
            .map_err(|refusal| self.proposer.context.refuse(from, refusal.0))?;
        let raft = self.proposer.raft.clone();
        let lease = self.lease.clone();
        uncancelled(async move {
            let answer = raft.install_full_snapshot(vote, snapshot).await;
            if matches!(&answer, Ok(answer) if answer.vote == vote) {
                lease.renew(Instant::now()).await;
            }
            respond(answer)
        })
        .await
    }

    async fn transfer(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let rpc: TransferLeaderRequest<TypeConfig> = wire::decode(&request.head)?;
        self.authentic(rpc.from_leader(), from)?;
        respond(self.proposer.raft.handle_transfer_leader(rpc).await)
    }

    fn notice(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let notice: Notice = wire::decode(&request.head)?;
        let reason = if self.proposer.config.electorate == Electorate::AllNodes
            && !self.proposer.context.is_leaving()
        {
            "notices are sent only to nodes outside the group".into()
        } else if notice.epoch.node != from {
            format!("node {from} sent a message that claims to be from node {}", notice.epoch.node)
        } else if notice.epoch.counter > validate::MAX_COUNTER {
            format!("term {} is out of range", notice.epoch.counter)
        } else {
            self.proposer.group.update(notice);
            return Ok(Frame::default());
        };
        Err(self.proposer.context.refuse(from, reason))
    }

    async fn first_voters(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let pledge = self.proposer.on_proposal(from, wire::decode(&request.head)?).await?;
        Ok(wire::response(&pledge))
    }

    async fn bootstrap(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let voters: BTreeSet<NodeId> = wire::decode(&request.head)?;
        self.proposer.initialize_for(from, &voters).await.map(|()| Frame::default())
    }
}

/// Runs `answering` to completion even if the peer cancels the request. openraft processes the message in any
/// case, so the steps that follow, such as renewing the lease, must run too.
fn uncancelled(answering: impl Future<Output = Result<Frame, Refusal>> + Send + 'static) -> Uncancelled {
    Uncancelled(Some(Box::pin(answering)))
}

/// A future that continues in a task of its own if it is dropped while it is pending.
struct Uncancelled(Option<BoxFuture<'static, Result<Frame, Refusal>>>);

impl Future for Uncancelled {
    type Output = Result<Frame, Refusal>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // Taken out, so that it is not resumed after it has finished or panicked.
        let Some(mut answering) = self.0.take() else { return Poll::Pending };
        let answer = answering.as_mut().poll(context);
        self.0 = answer.is_pending().then_some(answering);
        answer
    }
}

impl Drop for Uncancelled {
    fn drop(&mut self) {
        if let Some(answering) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(answering);
        }
    }
}

fn respond<T: Serialize, E: std::fmt::Display>(answer: Result<T, E>) -> Result<Frame, Refusal> {
    answer.map(|answer| wire::response(&answer)).map_err(|error| Refusal(error.to_string()))
}

impl Inbox {
    pub(super) async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        // The rare messages are boxed, so that each heartbeat does not allocate and copy room for them.
        match request.tag {
            tag::HEARTBEAT => self.heartbeat(from, request).await,
            tag::APPEND => self.append(from, request, None).await,
            tag::VOTE => Box::pin(self.vote(from, request, false)).await,
            tag::PRE_VOTE => Box::pin(self.vote(from, request, true)).await,
            tag::SNAPSHOT => Box::pin(self.snapshot(from, request)).await,
            tag::TRANSFER => Box::pin(self.transfer(from, &request)).await,
            tag::REPORT => Ok(Frame::new(tag::REPORT, wire::encode(&Box::pin(self.proposer.report()).await))),
            tag::BOOTSTRAP => Box::pin(self.bootstrap(from, &request)).await,
            tag::FIRST_VOTERS => Box::pin(self.first_voters(from, &request)).await,
            tag::NOTICE => self.notice(from, &request),
            wire::READ => Box::pin(self.proposer.on_read(&request)).await,
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::alias::EntryOf;
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftLeaderId as _;
    use proptest::prelude::*;
    use replication::{Checkpoint, CheckpointId, Epoch, Metadata, Phase, Slot};

    use super::super::types::{Command, LogId};
    use super::*;

    fn entry(index: u64, parameters: Vec<u8>, inline: bool) -> EntryOf<TypeConfig> {
        let epoch = Epoch { counter: 2, node: NodeId(1) };
        let id = CheckpointId { epoch, round: index, phase: Phase::AggregateFit, slot: Slot::Global };
        let (record, parameters) = Checkpoint::new(id, parameters.into(), Metadata::new()).into_parts();
        let command = Command { record, inline, parameters: inline.then_some(parameters) };
        let leader = Vote::new(2, 1).leader_id;
        EntryOf::<TypeConfig>::new(LogId::new(leader.to_committed(), index), EntryPayload::Normal(command))
    }

    proptest! {
        #[test]
        fn entries_round_trip_and_a_wrong_body_length_is_refused(
            bytes in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..50), any::<bool>()), 0..5),
        ) {
            let entries = (0..).zip(&bytes).map(|(index, (bytes, inline))| entry(index, bytes.clone(), *inline));
            let entries = entries.collect();
            let rpc = Append { vote: Vote::new(2, 1), prev_log_id: None, entries, leader_commit: None };
            let frame = encode_append(&rpc);
            prop_assert_eq!(&decode_append(frame.clone()).unwrap().entries, &rpc.entries);
            prop_assert!(decode_append(frame.clone().with_segment("x".into())).is_err());
            let body = frame.clone().into_body();
            if let Some((_, cut)) = body.split_last() {
                let cut = Frame { body: vec![Bytes::copy_from_slice(cut)], ..frame };
                prop_assert!(decode_append(cut).is_err());
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            head in prop::collection::vec(any::<u8>(), 0..100), body in prop::collection::vec(any::<u8>(), 0..100),
        ) {
            let frame = Frame::new(0, head).with_segment(body.into());
            let _ = decode_append(frame.clone());
            let _ = decode_snapshot(frame);
        }
    }
}

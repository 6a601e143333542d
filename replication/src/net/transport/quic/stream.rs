//! Sends one request and its response over one bidirectional QUIC stream.
//!
//! The requester writes a frame, finishes its sending direction, and reads the response frame. If the
//! request's future is dropped, the requester aborts both directions of the stream, and the peer then drops
//! the future of its handler. The responder enforces the size limits and answers any invalid frame with a
//! refusal, which ends the stream but not the connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use bytes::Bytes;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::sync::Semaphore;

use super::Shared;
use super::closing::ended_unused;
use crate::checkpoint::NodeId;
use crate::net::transport::frame::{self, Decoder, FrameError, Header, Status};
use crate::net::transport::{Class, Frame, Lane, TransportError};

/// Maximum number of requests handled concurrently on the control lane, over all peers. Further ones wait
/// before their body is read.
pub const MAX_CONTROL_HANDLERS: usize = 1024;
/// Maximum number of requests handled concurrently on the bulk lane. It is lower than
/// [`MAX_CONTROL_HANDLERS`], because each bulk request may hold a large body in memory.
pub const MAX_BULK_HANDLERS: usize = 64;

/// Error code of a stream that the requester cancelled.
const CANCELLED: VarInt = VarInt::from_u32(1);
/// Error code with which a receiver stops a stream that carries an invalid request.
const REFUSED: VarInt = VarInt::from_u32(2);

/// Maximum size of one read from a stream.
const CHUNK_BYTES: usize = 64 * 1024;

/// Bulk messages up to this size, such as receipts and requests for chunks, overtake larger ones.
pub(crate) const SMALL_MESSAGE_BYTES: u64 = 4096;

/// Limits how many requests are handled at once. The control and bulk lanes have separate limits, so that
/// bulk requests never delay a vote.
#[derive(Debug)]
pub(super) struct HandlerSlots {
    control: Semaphore,
    bulk: Semaphore,
}

impl HandlerSlots {
    pub(super) fn new() -> Self {
        Self { control: Semaphore::new(MAX_CONTROL_HANDLERS), bulk: Semaphore::new(MAX_BULK_HANDLERS) }
    }

    fn of(&self, lane: Lane) -> &Semaphore {
        match lane {
            Lane::Control => &self.control,
            Lane::Bulk => &self.bulk,
        }
    }
}

/// Decides the order in which a connection sends its messages. Higher priorities go first.
#[derive(Debug, Default)]
pub(super) struct Priorities {
    large_messages: AtomicI32,
}

impl Priorities {
    /// Returns the stream priority of a new message of `bytes` bytes.
    ///
    /// Votes and heartbeats precede other control messages. Large bulk messages are sent one after another,
    /// so that the receiver can store or relay one while the next arrives. quinn's `send_fairness(false)`
    /// would not do: it resends a lost packet only after all other waiting streams.
    fn assign(&self, class: Class, bytes: u64) -> i32 {
        if class.lane() == Lane::Control || bytes <= SMALL_MESSAGE_BYTES {
            return i32::from(matches!(class, Class::Election | Class::Heartbeat));
        }

        // When the count wraps around, new messages overtake the waiting ones once.
        let earlier = self.large_messages.fetch_add(1, Ordering::Relaxed) & i32::MAX;
        -1 - earlier
    }
}

/// Both halves of a stream. Cancels the exchange when dropped before it is complete.
struct Halves {
    send: SendStream,
    recv: RecvStream,
    /// Whether the exchange is complete. If so, the stream is not reset on drop, so that data in flight still
    /// arrives.
    done: bool,
}

impl Drop for Halves {
    fn drop(&mut self) {
        if !self.done {
            // Ignore errors: each call fails only if its direction of the stream has already ended.
            let _ = self.send.reset(CANCELLED);
            let _ = self.recv.stop(CANCELLED);
        }
    }
}

enum ReceiveError {
    Frame(FrameError),
    Stream(ReadError),
}

async fn receive(recv: &mut RecvStream, max_body_bytes: u64) -> Result<(Header, Frame), ReceiveError> {
    let mut decoder = Decoder::new(max_body_bytes);
    while let Some(chunk) = recv.read_chunk(CHUNK_BYTES, true).await.map_err(ReceiveError::Stream)? {
        decoder.push(&chunk.bytes).map_err(ReceiveError::Frame)?;
    }
    decoder.finish().map_err(ReceiveError::Frame)
}

/// Sends `request` on the live connection to `peer` and waits for the answer.
pub(super) async fn request(
    shared: &Shared,
    peer: NodeId,
    class: Class,
    request: Frame,
) -> Result<Frame, TransportError> {
    let request = shared.config.corruption.falsified(&request, shared.signer.as_ref()).unwrap_or(request);
    let lane = class.lane();
    let _need = (lane == Lane::Bulk).then(|| shared.need_bulk(peer));
    let mut repeated = false;
    loop {
        let mut buffers = frame::encode(Status::Request, class, &request, shared.config.max_body_bytes)
            .map_err(FrameError::into_transport)?;
        shared.config.corruption.apply(&mut buffers);
        let connection = shared.connection(peer, lane).await;
        let connection = connection.ok_or_else(|| shared.gone(TransportError::Unreachable { peer }))?;
        let answer = ask(shared, (peer, &connection), class, (&request, buffers)).await;
        // Retry if the peer closed the connection as unused before it read the request. One retry is enough,
        // because the new connection cannot have been unused for long.
        if answer.is_ok() || repeated || !ended_unused(&connection) {
            return answer;
        }
        repeated = true;
    }
}

/// Sends the encoded `request` on a connection and waits for the answer.
async fn ask(
    shared: &Shared,
    (peer, connection): (NodeId, &Connection),
    class: Class,
    (request, mut buffers): (&Frame, Vec<Bytes>),
) -> Result<Frame, TransportError> {
    let interrupted = |reason: String| shared.gone(TransportError::Interrupted { peer, reason });
    let (send, recv) =
        connection.open_bi().await.map_err(|_| shared.gone(TransportError::Unreachable { peer }))?;
    let mut halves = Halves { send, recv, done: false };

    // Ignore the error: this fails only if the stream has ended, and the write below reports that.
    let _ = halves.send.set_priority(shared.priorities.assign(class, frame::encoded_len(request)));
    match halves.send.write_all_chunks(&mut buffers).await {
        Ok(()) => {
            let _ = halves.send.finish();
            shared.frames.sent(class, frame::encoded_len(request));
        }
        // The peer stopped reading the request. Read its response anyway, because it gives the reason.
        Err(WriteError::Stopped(_)) => {}
        // Describe the inner error, because the text of `WriteError` does not say why the connection was
        // lost.
        Err(WriteError::ConnectionLost(error)) => return Err(interrupted(lost(&error))),
        Err(error) => return Err(interrupted(error.to_string())),
    }

    let received = receive(&mut halves.recv, shared.config.max_body_bytes).await;
    let (header, response) = received.map_err(|error| match error {
        ReceiveError::Frame(error) => interrupted(format!("its response is invalid: {error}")),
        ReceiveError::Stream(error) => interrupted(describe(&error)),
    })?;
    halves.done = true;
    shared.frames.received(class, frame::encoded_len(&response));

    match header.status {
        Status::Response => Ok(response),
        Status::Refusal => Err(TransportError::Refused { peer, reason: frame::refusal_text(&response) }),
        Status::Request => Err(interrupted("its response is a request".into())),
    }
}

fn describe(error: &ReadError) -> String {
    match error {
        ReadError::Reset(_) => "the peer cancelled the request".into(),
        ReadError::ConnectionLost(error) => lost(error),
        error => error.to_string(),
    }
}

fn lost(error: &ConnectionError) -> String {
    match error {
        ConnectionError::LocallyClosed => "this node closed the connection".into(),
        error => error.to_string(),
    }
}

/// Handles the request on one stream. Returns early if the peer cancels it.
pub(super) async fn answer(
    shared: Arc<Shared>,
    peer: NodeId,
    lane: Lane,
    send: SendStream,
    recv: RecvStream,
) {
    // Acquiring cannot fail, because the semaphore is never closed.
    let Ok(_slot) = shared.handlers.of(lane).acquire().await else { return };
    let cancelled = send.stopped();
    let mut halves = Halves { send, recv, done: false };
    tokio::select! {
        biased;
        // Completes early only if the peer stops the stream or the connection is lost.
        _ = cancelled => {}
        () = exchange(&shared, peer, lane, &mut halves) => {}
    }
}

async fn exchange(shared: &Shared, peer: NodeId, lane: Lane, halves: &mut Halves) {
    let (header, request) = match receive(&mut halves.recv, shared.config.max_body_bytes).await {
        Ok(received) => received,
        Err(ReceiveError::Stream(error)) => {
            tracing::debug!(%peer, %error, "request not received");
            return;
        }
        Err(ReceiveError::Frame(error)) => {
            return refuse(shared, peer, &error.to_string(), halves).await;
        }
    };

    let class = header.class;
    if header.status != Status::Request || class.lane() != lane {
        return refuse(shared, peer, "not a request of this lane", halves).await;
    }
    shared.frames.received(class, frame::encoded_len(&request));

    let mut handler = shared.handler.subscribe();
    let handler = match handler.wait_for(Option::is_some).await {
        Ok(handler) => handler.clone(),
        Err(_) => return,
    };
    let Some(handler) = handler else { return };

    let (status, response) = match handler.handle(peer, request).await {
        Ok(response) => (Status::Response, response),
        Err(refusal) => (Status::Refusal, frame::refusal(&refusal.0)),
    };
    respond(shared, peer, class, status, &response, halves).await;
}

/// Refuses an invalid request. Neither the request nor the refusal appears in the frame counts, because an
/// invalid request has no reliable class.
async fn refuse(shared: &Shared, peer: NodeId, reason: &str, halves: &mut Halves) {
    shared.refused_frame(peer, reason);
    let _ = halves.recv.stop(REFUSED);
    // Any class will do here, because the requester ignores the class of a refusal. Encoding cannot fail: a
    // refusal has no body and a short head.
    let encoded = frame::encode(Status::Refusal, Class::Heartbeat, &frame::refusal(reason), 0);
    let Ok(mut buffers) = encoded else { return };
    if halves.send.write_all_chunks(&mut buffers).await.is_ok() {
        let _ = halves.send.finish();
        halves.done = true;
    }
}

async fn respond(
    shared: &Shared,
    peer: NodeId,
    class: Class,
    status: Status,
    response: &Frame,
    halves: &mut Halves,
) {
    let falsified = shared.config.corruption.falsified(response, shared.signer.as_ref());
    let response = falsified.as_ref().unwrap_or(response);
    let (mut buffers, bytes) = match frame::encode(status, class, response, shared.config.max_body_bytes) {
        Ok(buffers) => (buffers, frame::encoded_len(response)),
        Err(error) => {
            tracing::error!(%peer, ?class, %error, "a handler's response cannot be sent");
            let refusal = frame::refusal(&format!("the response cannot be sent: {error}"));
            let bytes = frame::encoded_len(&refusal);
            // Encoding cannot fail: a refusal has no body and a short head.
            let Ok(buffers) = frame::encode(Status::Refusal, class, &refusal, u64::MAX) else { return };
            (buffers, bytes)
        }
    };
    shared.config.corruption.apply(&mut buffers);

    // Ignore the error: this fails only if the stream has ended, and the write below reports that.
    let _ = halves.send.set_priority(shared.priorities.assign(class, bytes));
    match halves.send.write_all_chunks(&mut buffers).await {
        Ok(()) => {
            shared.frames.sent(class, bytes);
            let _ = halves.send.finish();
            halves.done = true;
        }
        Err(error) => tracing::debug!(%peer, %error, "response not sent"),
    }
}

//! Sends one request and its response over one bidirectional QUIC stream.
//!
//! The requester writes a frame, finishes its sending direction, and reads the response frame. If the
//! request's future is dropped, the requester aborts both directions of the stream, and the peer then drops
//! the future of its handler. The responder enforces the size limits and answers any invalid frame with a
//! refusal, which ends the stream but not the connection.
//!
//! The request of an untrusted peer needs the handler's permission, uses that peer's own slots, and has deadlines.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use support::NodeId;
use tokio::time::{sleep, timeout};

use super::Shared;
use super::closing::ended_unused;
use crate::frame::{self, Decoder, FrameError, HEADER_BYTES, Header, Status};
use crate::{Budget, Class, Frame, Handler, Lane, Refusal, TransportError};

/// Error code of a stream that the requester cancelled.
const CANCELLED: VarInt = VarInt::from_u32(1);
/// Error code with which a receiver stops a stream that carries an invalid request.
const REFUSED: VarInt = VarInt::from_u32(2);

/// A read from a stream locks its connection, so it takes the data of up to this many packets.
const PACKETS_PER_READ: usize = 32;

/// Bulk messages up to this size, such as receipts and requests for chunks, overtake larger ones.
pub(crate) const SMALL_MESSAGE_BYTES: u64 = 4096;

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

/// Reads only the header of a frame into `decoder`, which then has not allocated anything.
async fn receive_header(recv: &mut RecvStream, decoder: &mut Decoder) -> Result<Header, ReceiveError> {
    let mut missing = HEADER_BYTES;
    while let Some(chunk) = recv.read_chunk(missing, true).await.map_err(ReceiveError::Stream)? {
        decoder.push(&chunk.bytes).map_err(ReceiveError::Frame)?;
        if let Some(header) = decoder.header() {
            return Ok(*header);
        }
        missing -= chunk.bytes.len();
    }
    Err(ReceiveError::Frame(FrameError::Truncated { missing: missing as u64 }))
}

/// Reads what `decoder` still lacks of its frame.
async fn receive(recv: &mut RecvStream, mut decoder: Decoder) -> Result<(Header, Frame), ReceiveError> {
    let mut packets = vec![Bytes::new(); PACKETS_PER_READ];
    while let Some(count) = recv.read_chunks(&mut packets).await.map_err(ReceiveError::Stream)? {
        for packet in &mut packets[..count] {
            decoder.push(&std::mem::take(packet)).map_err(ReceiveError::Frame)?;
        }
    }
    decoder.finish().map_err(ReceiveError::Frame)
}

/// Sends `request` on the live connection to `peer` and waits for the answer.
pub(super) async fn request(
    shared: &Shared,
    peer: NodeId,
    class: Class,
    request: Frame,
    max_response_bytes: u64,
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
        let answer = ask(shared, (peer, &connection), class, (&request, buffers), max_response_bytes).await;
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
    max_response_bytes: u64,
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

    let failed = |error| match error {
        ReceiveError::Frame(error) => interrupted(format!("its response is invalid: {error}")),
        ReceiveError::Stream(error) => interrupted(describe(&error)),
    };
    let mut decoder = Decoder::new(shared.config.max_body_bytes);
    if max_response_bytes < u64::MAX {
        let bytes = receive_header(&mut halves.recv, &mut decoder).await.map_err(failed)?.payload_bytes();
        if bytes > max_response_bytes {
            return Err(TransportError::TooLarge { bytes, limit: max_response_bytes });
        }
    }
    let (header, response) = receive(&mut halves.recv, decoder).await.map_err(failed)?;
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
    let cancelled = send.stopped();
    let mut halves = Halves { send, recv, done: false };
    tokio::select! {
        biased;
        // Completes early only if the peer stops the stream or the connection is lost.
        _ = cancelled => {}
        () = exchange(&shared, peer, lane, &mut halves) => {}
    }
}

/// Why a request does not reach the handler.
enum Rejection {
    Refused(String),
    Lost(ReadError),
}

impl From<ReceiveError> for Rejection {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Frame(error) => Self::Refused(error.to_string()),
            ReceiveError::Stream(error) => Self::Lost(error),
        }
    }
}

async fn exchange(shared: &Shared, peer: NodeId, lane: Lane, halves: &mut Halves) {
    let mut handler = shared.handler.subscribe();
    let handler = handler.wait_for(Option::is_some).await.ok().and_then(|handler| handler.clone());
    let Some(handler) = handler else { return };

    let responder = Responder { shared, handler: &*handler, peer, lane };
    let served = match handler.budget(peer) {
        // Boxed, so that its timers do not enlarge the task of every request.
        Some(budget) => Box::pin(responder.serve_untrusted(budget, halves)).await,
        None => responder.serve_trusted(halves).await,
    };

    match served {
        Ok(()) => {}
        Err(Rejection::Refused(reason)) => refuse(shared, peer, &reason, halves).await,
        Err(Rejection::Lost(error)) => tracing::debug!(%peer, %error, "request not received"),
    }
}

/// Serves one request of `peer`.
struct Responder<'a> {
    shared: &'a Shared,
    handler: &'a dyn Handler,
    peer: NodeId,
    lane: Lane,
}

impl Responder<'_> {
    async fn serve_trusted(&self, halves: &mut Halves) -> Result<(), Rejection> {
        let _slot = self.shared.slots.trusted.of(self.lane).acquire().await;
        let decoder = Decoder::new(self.shared.config.max_body_bytes);
        let (header, request) = receive(&mut halves.recv, decoder).await?;

        let (status, response) = self.handle(header, request).await?;
        respond(self.shared, self.peer, header.class, status, &response, halves).await;
        Ok(())
    }

    async fn serve_untrusted(&self, budget: Budget, halves: &mut Halves) -> Result<(), Rejection> {
        let late = |_| Rejection::Refused(format!("a request did not arrive within {:?}", budget.timeout));
        let mut decoder = Decoder::new(self.shared.config.max_body_bytes);
        let header = receive_header(&mut halves.recv, &mut decoder);
        let header = timeout(budget.timeout, header).await.map_err(late)??;
        self.check_lane(header)?;
        self.handler.permit(self.peer, &header).map_err(|Refusal(reason)| Rejection::Refused(reason))?;

        let slots = self.shared.slots.of(self.peer, budget);
        let _slot = slots.requests.of(self.lane).acquire().await;
        let (_, request) =
            timeout(budget.timeout, receive(&mut halves.recv, decoder)).await.map_err(late)??;

        let (status, response) = self.handle(header, request).await?;
        tokio::select! {
            biased;
            () = respond(self.shared, self.peer, header.class, status, &response, halves) => {}
            () = self.stalled(budget.timeout) => self.shared.refused_frame(self.peer, "it does not read a response"),
        }
        Ok(())
    }

    fn check_lane(&self, header: Header) -> Result<(), Rejection> {
        let is_valid = header.status == Status::Request && header.class.lane() == self.lane;
        is_valid.then_some(()).ok_or_else(|| Rejection::Refused("not a request of this lane".into()))
    }

    async fn handle(&self, header: Header, request: Frame) -> Result<(Status, Frame), Rejection> {
        self.check_lane(header)?;
        self.shared.frames.received(header.class, frame::encoded_len(&request));

        Ok(match self.handler.handle(self.peer, request).await {
            Ok(response) => (Status::Response, response),
            Err(refusal) => (Status::Refusal, frame::refusal(&refusal.0)),
        })
    }

    /// Waits until the connection has sent no data for `period`. On a slow link, a response may wait much longer
    /// than that behind others.
    async fn stalled(&self, period: Duration) {
        let sent_frames = || Some(self.shared.pool.live(self.peer, self.lane)?.stats().frame_tx.stream);
        loop {
            let before = sent_frames();
            sleep(period).await;
            if sent_frames() == before {
                return;
            }
        }
    }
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

//! The boundary between a host and the trainers, which may belong to other organisations.
//!
//! | what a trainer sends | what limits it |
//! |---|---|
//! | requests | [`Gate`]: permission first, then the trainer's own slots and deadlines |
//! | downloads | [`Downloads`]: only its own messages, and at full speed only a few times |
//! | answers | [`ask`]: their size and their text. [`Pace`]: their rate |
//! | the replies of its ClientApp | [`ask_for_reply`] and [`fetch_arrays`]: their size |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use replication::blobs::{BlobRef, Courier, PinnedBlob};
use replication::{Digest, NodeId};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use transport::frame::Header;
use transport::{Budget, Class, Frame, Handler, Lane, Refusal, Transport, TransportError};

use super::protocol::{Letter, Presence, REQUEST_TAG, Request};
use crate::cluster::{Directory, Trainers};
use crate::view::{name_of, size};
use crate::{Error, rpc};

/// An honest trainer has two connections, and more only while it reconnects. It downloads eight pieces at a time.
const BUDGET: Budget = Budget { connections: 6, requests: 8, timeout: Duration::from_secs(30) };

/// Enough to ask for all files of a submitted app at once.
const MAX_PULL_BYTES: u64 = 64 * 1024;
/// The limit on an answer other than a ClientApp's reply. The largest has the fingerprints of the app's files.
pub(super) const MAX_ANSWER_BYTES: u64 = 512 * 1024;
/// The limit on the list of a reply's chunks: a fixed part, and one byte for this many bytes of arrays.
const MIN_MANIFEST_BYTES: u64 = 64 * 1024;
const ARRAY_BYTES_PER_MANIFEST_BYTE: u64 = 32;
const MAX_TEXT_BYTES: usize = 1000;
/// Python needs about this many bytes for each byte of JSON that it parses.
const JSON_EXPANSION: u64 = 16;

/// For each message, a trainer may download this many times its size at full speed, and the spare bytes. An
/// honest one repeats only the pieces that were in flight when its connection broke.
const FREE_DOWNLOADS: u64 = 2;
const SPARE_DOWNLOAD_BYTES: u64 = 16 << 20;
/// A request counts as at least this much, because a small response may have been costly to compress.
const MIN_CHARGE_BYTES: u64 = 128 * 1024;
/// The delay of each request beyond the budget.
const THROTTLE_PAUSE: Duration = Duration::from_secs(2);

/// A machine may change its state this often at once, and then once per interval.
const CHANGES_IN_BURST: u32 = 16;
const CHANGE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn is_trainer(node: NodeId) -> bool {
    Trainers::number(node).is_some()
}

/// Returns how large a trainer's request with `tag` may be, or `None` if a trainer must not send it.
fn max_request_bytes(tag: u8, lane: Lane) -> Option<u64> {
    match (tag, lane) {
        (Courier::PULL_TAG, Lane::Bulk) => Some(MAX_PULL_BYTES),
        (Directory::TAG, Lane::Control) => Some(0),
        _ => None,
    }
}

fn forbidden() -> Refusal {
    Refusal("a trainer may only read the messages that were sent to it".into())
}

/// Wraps the handler of a host's learning plane, and tells the transport what trainers may do.
pub struct Gate(Arc<dyn Handler>);

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gate").finish_non_exhaustive()
    }
}

impl Gate {
    /// Guards `handler`.
    #[must_use]
    pub fn new(handler: Arc<dyn Handler>) -> Arc<Self> {
        Arc::new(Self(handler))
    }
}

#[async_trait]
impl Handler for Gate {
    fn budget(&self, peer: NodeId) -> Option<Budget> {
        is_trainer(peer).then_some(BUDGET)
    }

    fn permit(&self, _from: NodeId, header: &Header) -> Result<(), Refusal> {
        let limit = max_request_bytes(header.tag, header.class.lane()).ok_or_else(forbidden)?;
        if header.payload_bytes() > limit {
            return Err(Refusal(format!("a trainer's request may have at most {limit} bytes")));
        }
        Ok(())
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        self.0.handle(from, request).await
    }
}

/// The bytes that each trainer has downloaded since its last message.
#[derive(Debug, Default)]
pub(super) struct Downloads(Mutex<BTreeMap<NodeId, u64>>);

impl Downloads {
    /// Gives `trainer` a new budget, because it has a new message.
    pub(super) fn renew(&self, trainer: NodeId) {
        self.0.lock().remove(&trainer);
    }

    /// Answers a request of `trainer` for a part of one of the `readable` blobs.
    pub(super) async fn serve(
        &self,
        courier: &Courier,
        trainer: NodeId,
        request: &Frame,
        readable: &[Digest],
    ) -> Result<Frame, Refusal> {
        let pull = Courier::restrict(request, |digest| readable.contains(&digest)).ok_or_else(forbidden)?;

        let sizes = readable.iter().filter_map(|digest| Some(courier.blobs().get(*digest)?.size()));
        sleep_for(self.begin(trainer, sizes.max().unwrap_or(0))).await;

        let response = courier.handle_shared(trainer, pull).await?;
        self.charge(trainer, (response.body_len() as u64).saturating_sub(MIN_CHARGE_BYTES));
        Ok(response)
    }

    /// Charges a request before it is served, because the trainer can cancel it. Returns how long it must wait.
    fn begin(&self, trainer: NodeId, message_bytes: u64) -> Duration {
        let budget_bytes = SPARE_DOWNLOAD_BYTES + FREE_DOWNLOADS * message_bytes;
        if self.charge(trainer, MIN_CHARGE_BYTES) > budget_bytes { THROTTLE_PAUSE } else { Duration::ZERO }
    }

    fn charge(&self, trainer: NodeId, bytes: u64) -> u64 {
        let mut downloads = self.0.lock();
        let total = downloads.entry(trainer).or_default();
        *total += bytes;
        *total
    }
}

/// Unlike `sleep`, this does not wait for the timer's next tick if `pause` is zero.
async fn sleep_for(pause: Duration) {
    if !pause.is_zero() {
        sleep(pause).await;
    }
}

/// Limits how often a machine reports a new state. Each one costs a request and a line in the log.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When the changes so far would have ended at the steady rate.
    due: Option<Instant>,
}

impl Pace {
    /// Counts a change, and waits until the next one is allowed.
    pub(super) async fn wait(&mut self) {
        let now = Instant::now();
        let due = self.due.map_or(now, |due| due.max(now)) + CHANGE_INTERVAL;
        self.due = Some(due);
        sleep_for((due - now).saturating_sub(CHANGE_INTERVAL * CHANGES_IN_BURST)).await;
    }
}

/// Why a trainer has not answered a request as it was asked to.
#[derive(Debug)]
pub(super) enum AskError {
    /// The answer has this size, and was not read.
    TooLarge {
        bytes: u64,
    },
    Failed(Error),
}

impl From<AskError> for Error {
    fn from(error: AskError) -> Self {
        match error {
            AskError::TooLarge { bytes } => Self::Refused(format!("a message of {bytes} bytes is too large")),
            AskError::Failed(error) => error,
        }
    }
}

/// Sends `request` to a trainer, and reads an answer of at most `max_bytes`. The text of an error is escaped.
pub(super) async fn ask<T: DeserializeOwned>(
    transport: &dyn Transport,
    trainer: NodeId,
    request: &Request,
    max_bytes: u64,
) -> Result<T, AskError> {
    let request = rpc::encode(REQUEST_TAG, request);
    let answer = match transport.request_within(trainer, Class::LearningControl, request, max_bytes).await {
        Ok(response) => {
            rpc::decode(response).unwrap_or_else(|Refusal(reason)| Err(Error::Unavailable(reason)))
        }
        Err(TransportError::TooLarge { bytes, limit }) if limit == max_bytes => {
            return Err(AskError::TooLarge { bytes });
        }
        // The transport knows a trainer only by its node id.
        Err(error) => {
            Err(Error::Unavailable(error.to_string().replace(&format!("node {trainer}"), &name_of(trainer))))
        }
    };

    answer.map_err(|error| {
        let reason = escape(&error.to_string());
        AskError::Failed(match error {
            Error::Refused(_) => Error::Refused(reason),
            Error::Invalid(_) => Error::Invalid(reason),
            _ => Error::Unavailable(reason),
        })
    })
}

/// Delivers a message to `trainer`, and returns the reply without fetching its arrays.
///
/// Fails with [`Error::Invalid`] if the reply would take more than `max_bytes` of memory.
pub(super) async fn ask_for_reply(
    transport: &dyn Transport,
    trainer: NodeId,
    request: &Request,
    max_bytes: u64,
) -> Result<Letter, Error> {
    let too_large = |bytes| {
        Error::Invalid(format!("it needs {} of memory, but --max-reply is {}", size(bytes), size(max_bytes)))
    };

    let reply: Letter = match ask(transport, trainer, request, max_bytes / JSON_EXPANSION).await {
        Err(AskError::TooLarge { bytes }) => return Err(too_large(bytes.saturating_mul(JSON_EXPANSION))),
        reply => reply?,
    };
    let array_bytes = reply.arrays.map_or(0, |arrays| arrays.bytes);
    let bytes = array_bytes.saturating_add(reply.header.len() as u64 * JSON_EXPANSION);
    if bytes > max_bytes { Err(too_large(bytes)) } else { Ok(reply) }
}

/// Fetches the `arrays` of a trainer's reply. They must be one file of the announced size.
pub(super) async fn fetch_arrays(
    courier: &Courier,
    trainer: NodeId,
    arrays: BlobRef,
    base: Option<&PinnedBlob>,
) -> Result<PinnedBlob, Error> {
    let max_manifest_bytes = MIN_MANIFEST_BYTES + arrays.bytes / ARRAY_BYTES_PER_MANIFEST_BYTE;
    let blob = Box::pin(courier.fetch_patiently(trainer, arrays, base, Some(max_manifest_bytes))).await?;

    // The digest may be that of a larger blob, which this host had already.
    let is_as_announced = blob.size() == arrays.bytes && blob.files().is_some_and(|files| files.len() == 1);
    is_as_announced.then_some(blob).ok_or_else(|| Error::Invalid("its arrays are malformed".into()))
}

/// Returns `presence` with its text escaped.
pub(super) fn escape_presence(presence: Presence) -> Presence {
    match presence {
        Presence::ReadyWithWarning(warning) => Presence::ReadyWithWarning(escape(&warning)),
        Presence::Differs(what) => Presence::Differs(escape(&what)),
        Presence::Broken(reason) => Presence::Broken(escape(&reason)),
        Presence::Ready | Presence::Loading | Presence::ServesOnly | Presence::Declines => presence,
    }
}

/// Makes another machine's text safe to print: one short line, with escapes for unprintable characters.
pub(super) fn escape(text: &str) -> String {
    let mut line = String::new();
    for character in text.chars() {
        if line.len() >= MAX_TEXT_BYTES {
            return line + "...";
        }
        match character {
            '\'' | '"' | '\\' => line.push(character),
            _ => line.extend(character.escape_debug()),
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trainers_text_becomes_one_short_printable_line() {
        assert_eq!(escape("'größe'\n\x1b[1m\u{202e}"), r"'größe'\n\u{1b}[1m\u{202e}");
        assert_eq!(escape(&"\n".repeat(100_000)).len(), MAX_TEXT_BYTES + 3);
    }

    #[test]
    fn repeated_downloads_slow_down_only_their_trainer_until_its_next_message() {
        let downloads = Downloads::default();
        let [greedy, honest] = [1, 2].map(Trainers::node);
        let model_bytes = 1 << 30;
        downloads.charge(greedy, 3 * model_bytes);
        downloads.charge(honest, model_bytes);
        assert_eq!(downloads.begin(greedy, model_bytes), THROTTLE_PAUSE);
        assert_eq!(downloads.begin(honest, model_bytes), Duration::ZERO);

        downloads.renew(greedy);
        assert_eq!(downloads.begin(greedy, model_bytes), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_changes_after_a_burst_are_delayed() {
        let start = Instant::now();
        let mut pace = Pace::default();
        for changes in 1..=2 * CHANGES_IN_BURST {
            pace.wait().await;
            assert_eq!(start.elapsed(), CHANGE_INTERVAL * changes.saturating_sub(CHANGES_IN_BURST));
        }
    }
}

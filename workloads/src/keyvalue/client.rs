//! The client library of the key-value store: get, set, delete, add and iterate.
//!
//! A client talks to one node at a time. It follows redirects to the leader, and retries on other nodes until
//! it gets a response or the operation times out. A retried write keeps its serial number, so it is applied
//! once ([`Delivery::ExactlyOnce`]). Nodes are addressed by ID; the transport resolves their addresses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use replication::NodeId;
use tokio::time::{Instant, sleep, timeout_at};
use transport::{Class, Transport, TransportError};

use super::message::{
    Change, Command, Effect, Freshness, LogLine, Origin, Refused, Request, Response, SessionId, Status,
    TooLarge, check_key, decode, encode,
};

/// Pause before a retry after a failure, or while no leader is known.
const PAUSE: Duration = Duration::from_millis(20);

/// Delivery guarantee of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// A write is applied only once, however often it is retried. The client numbers its writes within a
    /// session, so the server recognises a duplicate.
    ExactlyOnce,
    /// A retried write may be applied more than once.
    AtLeastOnce,
}

/// Timeouts and consistency options of a [`Client`]. The defaults are 2 s per attempt, 10 s per operation,
/// linearizable reads and exactly-once writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Timeout of one request, after which it is sent again.
    pub attempt_timeout: Duration,
    /// Timeout of an operation with all its retries.
    pub timeout: Duration,
    pub freshness: Freshness,
    pub delivery: Delivery,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            attempt_timeout: Duration::from_secs(2),
            timeout: Duration::from_secs(10),
            freshness: Freshness::Index,
            delivery: Delivery::ExactlyOnce,
        }
    }
}

/// An error from a [`Client`] operation. A failed write may still have taken effect; check
/// [`ClientError::maybe`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The key or the value exceeds its limit. Nothing was sent.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error("the write was refused: {0}")]
    Refused(Refused),
    #[error("no leader found within {}{}", round(*.waited), uncertainty(*.maybe))]
    NoLeader {
        waited: Duration,
        /// Whether the operation may have taken effect.
        maybe: bool,
    },
    #[error("nodes {} redirected the request to each other for {}{}", list(.nodes), round(*.waited), uncertainty(*.maybe))]
    RedirectLoop {
        nodes: Vec<NodeId>,
        waited: Duration,
        /// Whether the operation may have taken effect.
        maybe: bool,
    },
    /// No node acknowledged the operation before the timeout.
    #[error("no answer within {}: {reason}{}", round(*.waited), uncertainty(*.maybe))]
    NoAnswer {
        waited: Duration,
        /// The last failure.
        reason: String,
        /// Whether the operation may have taken effect.
        maybe: bool,
    },
    /// The response is invalid, or the server rejected the request as invalid.
    #[error("{reason}")]
    Protocol { reason: String },
}

fn uncertainty(maybe: bool) -> &'static str {
    if maybe { "; the operation may still have taken effect" } else { "" }
}

/// Formats a duration for an error message, rounded down to whole milliseconds.
pub(crate) fn round(waited: Duration) -> String {
    format!("{:?}", Duration::from_millis(waited.as_millis() as u64))
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

impl ClientError {
    /// Returns whether a write that failed with this error may have taken effect, or may still do so.
    #[must_use]
    pub fn maybe(&self) -> bool {
        match self {
            Self::TooLarge(_) => false,
            // These two refusals do not rule out that an earlier attempt of the same write was applied. The
            // server no longer knows, because the session has expired or has made a later write since.
            Self::Refused(refused) => matches!(refused, Refused::UnknownSession | Refused::Stale),
            Self::NoLeader { maybe, .. }
            | Self::RedirectLoop { maybe, .. }
            | Self::NoAnswer { maybe, .. } => *maybe,
            Self::Protocol { .. } => true,
        }
    }
}

/// One page of entries, as returned by [`Client::page`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The entries, sorted by key.
    pub entries: Vec<(String, Bytes)>,
    pub more: bool,
    /// Number of commands that the server had applied when it read the page.
    pub index: u64,
}

/// Request counters of a [`Client`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Requests sent, retries included.
    pub attempts: u64,
    pub redirects: u64,
}

/// A client of the key-value store. It runs one operation at a time.
#[derive(Debug)]
pub struct Client {
    transport: Arc<dyn Transport>,
    nodes: Vec<NodeId>,
    settings: Settings,
    /// The node that gets the next request: the last known leader or, after a failure, the next node in
    /// `nodes`.
    at: NodeId,
    session: Option<SessionId>,
    serial: u64,
    tally: Tally,
}

/// Why the last attempt failed.
enum Failure {
    None,
    NoLeader,
    Redirected,
    Other(String),
}

/// The next step after an attempt.
enum Next {
    Done(Response),
    /// Follow the redirect immediately.
    Follow,
    /// Retry after a pause.
    Retry,
}

/// State of the operation in progress.
struct Operation {
    begun: Instant,
    maybe: bool,
    failure: Failure,
    /// The nodes that have redirected the client since it last paused before a retry. Used to detect redirect
    /// loops.
    redirected: BTreeSet<NodeId>,
    /// The value that `redirected` had before the last pause.
    redirected_before: BTreeSet<NodeId>,
}

impl Client {
    /// Creates a client that reaches `nodes` through `transport`. The first request goes to the node at index
    /// `first`.
    ///
    /// # Panics
    /// Panics if `nodes` is empty.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, nodes: Vec<NodeId>, first: usize, settings: Settings) -> Self {
        let at = nodes[first % nodes.len()];
        Self { transport, nodes, settings, at, session: None, serial: 0, tally: Tally::default() }
    }

    #[must_use]
    pub fn tally(&self) -> Tally {
        self.tally
    }

    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.settings.timeout
    }

    /// Returns the node that gets the next request. After a successful operation, this is the node that
    /// responded.
    #[must_use]
    pub fn at(&self) -> NodeId {
        self.at
    }

    /// Returns the value of `key`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the key is too long or no node returns a valid response within the timeout.
    pub async fn get(&mut self, key: &str) -> Result<Option<Bytes>, ClientError> {
        check_key(key)?;
        let request = Request::Read { key: key.to_owned(), freshness: self.settings.freshness };
        match self.call(&request, Instant::now()).await? {
            Response::Value { value, .. } => Ok(value),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets `key` to `value` and returns whether the key existed.
    ///
    /// # Errors
    /// Fails if the key or value is too large, or the write is refused or not acknowledged within the
    /// timeout.
    pub async fn set(&mut self, key: &str, value: Bytes) -> Result<bool, ClientError> {
        existed(self.write(Change::Set { key: key.to_owned(), value }).await?)
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    /// Same as [`Client::set`].
    pub async fn delete(&mut self, key: &str) -> Result<bool, ClientError> {
        existed(self.write(Change::Delete { key: key.to_owned() }).await?)
    }

    /// Adds `by` to the number stored at `key` (0 if absent) and returns the sum.
    ///
    /// # Errors
    /// Same as [`Client::set`]. The write is refused if the value is not a number or the sum overflows.
    pub async fn add(&mut self, key: &str, by: i64) -> Result<i64, ClientError> {
        match self.write(Change::Add { key: key.to_owned(), by }).await? {
            Effect::Sum(sum) => Ok(sum),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns one page of the entries that follow the key `after`, or the first page if `after` is `None`.
    ///
    /// # Errors
    /// Fails if no node returns a valid response within the timeout.
    pub async fn page(&mut self, after: Option<String>) -> Result<Page, ClientError> {
        let request = Request::Page { after, freshness: self.settings.freshness };
        match self.call(&request, Instant::now()).await? {
            Response::Page { entries, more, index } => Ok(Page { entries, more, index }),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads all entries, page by page.
    ///
    /// # Errors
    /// Same as [`Client::page`].
    pub async fn entries(&mut self) -> Result<Vec<(String, Bytes)>, ClientError> {
        let mut all: Vec<(String, Bytes)> = Vec::new();
        loop {
            let page = self.page(all.last().map(|(key, _)| key.clone())).await?;
            all.extend(page.entries);
            if !page.more {
                return Ok(all);
            }
        }
    }

    /// Sends a request to one node, without following redirects.
    ///
    /// # Errors
    /// [`ClientError::NoAnswer`] or [`ClientError::Protocol`].
    pub async fn ask(&self, node: NodeId, request: &Request) -> Result<Response, ClientError> {
        let begun = Instant::now();
        let until = begun + self.settings.timeout;
        loop {
            let call = self.transport.request(node, Class::LearningControl, encode(request));
            let (reason, maybe) = match timeout_at(until, call).await {
                Ok(Ok(frame)) => {
                    return decode(frame).map_err(|refusal| ClientError::Protocol { reason: refusal.0 });
                }
                Ok(Err(error @ TransportError::Unreachable { .. })) if Instant::now() + PAUSE < until => {
                    tracing::debug!(%error, "waiting for the node");
                    sleep(PAUSE).await;
                    continue;
                }
                Ok(Err(error)) => (error.to_string(), !matches!(error, TransportError::Unreachable { .. })),
                Err(_) => (format!("node {node} did not respond"), true),
            };

            // `maybe` tells the caller that the request may have taken effect. Of the requests sent with
            // `ask`, only `Leave` and `AddNode` change anything.
            let maybe = maybe && matches!(request, Request::Leave | Request::AddNode);
            return Err(ClientError::NoAnswer { waited: begun.elapsed(), reason, maybe });
        }
    }

    /// Returns the status of `node`.
    ///
    /// # Errors
    /// Same as [`Client::ask`].
    pub async fn status(&self, node: NodeId) -> Result<Status, ClientError> {
        match self.ask(node, &Request::Status).await? {
            Response::Status(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns up to `lines` of the commands that `node` applied most recently.
    ///
    /// # Errors
    /// Same as [`Client::ask`].
    pub async fn log(&self, node: NodeId, lines: u32) -> Result<Vec<LogLine>, ClientError> {
        match self.ask(node, &Request::Log { lines }).await? {
            Response::Log(lines) => Ok(lines),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the benchmark configuration, read from any node.
    ///
    /// # Errors
    /// Fails if no node returns a valid response within the timeout.
    pub async fn configuration(&mut self) -> Result<String, ClientError> {
        match self.call(&Request::Configuration, Instant::now()).await? {
            Response::Configuration(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// Writes a change, with a serial number if delivery is exactly-once.
    async fn write(&mut self, change: Change) -> Result<Effect, ClientError> {
        change.within_limits()?;
        let begun = Instant::now();
        let origin = match self.settings.delivery {
            Delivery::AtLeastOnce => None,
            Delivery::ExactlyOnce => Some(self.origin(begun).await?),
        };
        match self.call(&Request::Write(Command::Change { origin, change }), begun).await? {
            Response::Written { effect: Effect::Refused(refused), .. } => {
                if refused == Refused::UnknownSession {
                    self.session = None;
                }
                Err(ClientError::Refused(refused))
            }
            Response::Written { effect, .. } => Ok(effect),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the session and serial number for the next write, opening a session if needed. If the response
    /// to `OpenSession` is lost, the retry opens another session and the first stays unused.
    async fn origin(&mut self, begun: Instant) -> Result<Origin, ClientError> {
        let session = match self.session {
            Some(session) => session,
            None => match self.call(&Request::Write(Command::OpenSession), begun).await {
                Ok(Response::Written { effect: Effect::Opened(session), .. }) => {
                    self.session = Some(session);
                    self.serial = 0;
                    session
                }
                Ok(other) => return Err(unexpected(&other)),
                // Opening the session failed, so the write was never sent and cannot have taken effect.
                Err(mut error) => {
                    if let ClientError::NoLeader { maybe, .. }
                    | ClientError::RedirectLoop { maybe, .. }
                    | ClientError::NoAnswer { maybe, .. } = &mut error
                    {
                        *maybe = false;
                    }
                    return Err(error);
                }
            },
        };

        self.serial += 1;
        Ok(Origin { session, serial: self.serial })
    }

    /// Sends a request until a node responds or the operation, which started at `begun`, times out.
    async fn call(&mut self, request: &Request, begun: Instant) -> Result<Response, ClientError> {
        let until = begun + self.settings.timeout;
        let mut operation = Operation {
            begun,
            maybe: false,
            failure: Failure::None,
            redirected: BTreeSet::new(),
            redirected_before: BTreeSet::new(),
        };

        loop {
            let attempt_until = until.min(Instant::now() + self.settings.attempt_timeout);
            self.tally.attempts += 1;
            let call = self.transport.request(self.at, Class::LearningControl, encode(request));
            let next = match timeout_at(attempt_until, call).await {
                Ok(answer) => self.handle_response(&mut operation, answer)?,
                Err(_) => {
                    operation.maybe = true;
                    // The operation's timeout cut this attempt short, so the node is not at fault. Report the
                    // earlier failure instead.
                    if attempt_until == until && !matches!(operation.failure, Failure::None) {
                        return Err(operation.failed());
                    }
                    operation.failure = Failure::Other(format!("node {} did not respond", self.at));
                    self.try_next_node();
                    Next::Retry
                }
            };

            match next {
                Next::Done(response) => return Ok(response),
                Next::Follow => {}
                Next::Retry => {
                    operation.redirected_before = std::mem::take(&mut operation.redirected);
                    sleep(PAUSE).await;
                }
            }
            if Instant::now() >= until {
                return Err(operation.failed());
            }
        }
    }

    fn handle_response(
        &mut self,
        operation: &mut Operation,
        answer: Result<transport::Frame, TransportError>,
    ) -> Result<Next, ClientError> {
        let protocol = |reason: String| Err(ClientError::Protocol { reason });

        let response = match answer {
            Ok(frame) => match decode(frame) {
                Ok(response) => response,
                Err(refusal) => return protocol(refusal.0),
            },
            Err(error @ (TransportError::Unreachable { .. } | TransportError::Interrupted { .. })) => {
                operation.maybe |= matches!(error, TransportError::Interrupted { .. });
                operation.failure = Failure::Other(error.to_string());
                self.try_next_node();
                return Ok(Next::Retry);
            }
            Err(error) => return protocol(error.to_string()),
        };

        match response {
            Response::Redirect { leader: Some(leader) } if self.nodes.contains(&leader) => {
                self.tally.redirects += 1;
                operation.failure = Failure::Redirected;
                let first_time = operation.redirected.insert(self.at);
                self.at = leader;
                Ok(if first_time { Next::Follow } else { Next::Retry })
            }
            Response::Redirect { .. } => {
                operation.failure = Failure::NoLeader;
                self.try_next_node();
                Ok(Next::Retry)
            }
            Response::Unavailable { maybe, reason } => {
                operation.maybe |= maybe;
                operation.failure = Failure::Other(reason);
                Ok(Next::Retry)
            }
            Response::Invalid { reason } => protocol(reason),
            response => Ok(Next::Done(response)),
        }
    }

    fn try_next_node(&mut self) {
        let place = self.nodes.iter().position(|node| *node == self.at).unwrap_or(0);
        self.at = self.nodes[(place + 1) % self.nodes.len()];
    }
}

impl Operation {
    fn failed(self) -> ClientError {
        let waited = self.begun.elapsed();
        let maybe = self.maybe;
        match self.failure {
            Failure::Redirected => ClientError::RedirectLoop {
                nodes: (&self.redirected | &self.redirected_before).into_iter().collect(),
                waited,
                maybe,
            },
            Failure::None | Failure::NoLeader => ClientError::NoLeader { waited, maybe },
            Failure::Other(reason) => ClientError::NoAnswer { waited, reason, maybe },
        }
    }
}

fn existed(effect: Effect) -> Result<bool, ClientError> {
    match effect {
        Effect::Done { existed } => Ok(existed),
        other => Err(unexpected(&other)),
    }
}

fn unexpected(answer: &dyn std::fmt::Debug) -> ClientError {
    tracing::debug!(?answer, "unexpected response");
    ClientError::Protocol { reason: "the response does not match the request".into() }
}

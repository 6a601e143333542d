//! The key-value server of one node. It handles client requests, and acts as the leader while its node is the
//! store's aggregator and as a follower otherwise.
//!
//! ```text
//!   handle   passes each request to the leader's queues, or answers it from this node's replica
//!   lead     writes: batch, put, apply, respond; reads: confirm, respond (see `leadership`)
//!   follow   reads batches from the store, for local reads and fast failover
//! ```
//!
//! When the leader steps down, its queued requests fail with an unknown outcome, and clients retry them at
//! the new leader with the same serial number. The server is independent of the transport and the backend.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use replication::{AnyStore, CheckpointStoreExt as _, Epoch, NodeId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use transport::{Frame, Handler, Refusal};

use super::machine::Machine;
use super::message::{Command, Freshness, Request, Response, Status, check_key, decode, encode};
use super::rates::{Bucket, Rates};
use super::replica::{Replica, ReplicaError};
pub use super::shared::Admission;
use super::shared::{PAUSE, Query, Read, Shared, Write, look_up, unavailable};

/// How often a follower polls its store for new batches.
pub const REFRESH: Duration = Duration::from_millis(20);

/// How long a new leader waits for an unavailable batch before it continues without it.
const MISSING_BATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The key-value server of one node. Clones share the same server.
///
/// Register it as the [`Handler`] of a transport to accept requests, and keep [`Server::run`] running.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("node", &self.0.node).finish_non_exhaustive()
    }
}

impl Server {
    /// Creates the server of `node` on top of `store`. `configuration` is the benchmark configuration, which
    /// clients can read.
    #[must_use]
    pub fn new(node: NodeId, store: AnyStore, configuration: String) -> Self {
        Self::with_admissions(node, store, configuration, None)
    }

    /// Like [`Server::new`], but sends [`Request::AddNode`] requests to `admissions`. If that is `None`, they are
    /// refused.
    #[must_use]
    pub fn with_admissions(
        node: NodeId,
        store: AnyStore,
        configuration: String,
        admissions: Option<mpsc::Sender<Admission>>,
    ) -> Self {
        Self(Arc::new(Shared {
            node,
            store,
            configuration,
            admissions,
            replica: Mutex::default(),
            leadership: Mutex::default(),
            rates: Mutex::new(Rates::new(Instant::now())),
            left: watch::Sender::new(false),
        }))
    }

    /// Serves until the store is closed or this node has left its cluster.
    pub async fn run(&self) {
        let shared = &self.0;
        let mut aggregator = shared.store.aggregator();
        let mut left = shared.left.subscribe();
        loop {
            let epoch = *aggregator.borrow_and_update();
            let ended = tokio::select! {
                biased;
                _ = left.wait_for(|left| *left) => true,
                changed = aggregator.wait_for(|now| *now != epoch) => changed.is_err(),
                () = shared.serve(epoch) => false,
            };
            *shared.leadership.lock() = None;
            if ended {
                return;
            }
        }
    }

    /// Returns whether this node has left the cluster after a [`Request::Leave`].
    #[must_use]
    pub fn has_left(&self) -> bool {
        *self.0.left.borrow()
    }

    /// Returns this node's role, progress and recent request counts.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Handles a request as if a client had sent it.
    pub async fn answer(&self, request: Request) -> Response {
        self.0.answer(request).await
    }

    /// Calls `read` with this node's state machine, which may be stale. Writes are blocked meanwhile.
    pub fn read_replica<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(self.0.replica.lock().machine())
    }

    /// Returns a copy of this node's replica.
    #[must_use]
    pub fn copy(&self) -> Replica {
        self.0.replica.lock().clone()
    }
}

#[async_trait]
impl Handler for Server {
    async fn handle(&self, _from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let response = self.0.answer(decode(request)?).await;
        Ok(encode(&response))
    }
}

impl Shared {
    async fn answer(&self, request: Request) -> Response {
        match request {
            Request::Write(command) => self.write(command).await,
            Request::Read { key, freshness } => match check_key(&key) {
                Ok(()) => self.read(Query::Key(key), freshness).await,
                Err(error) => Response::Invalid { reason: error.to_string() },
            },
            Request::Page { after, freshness } => self.read(Query::After(after), freshness).await,
            Request::Status => Response::Status(Box::new(self.status())),
            Request::Log { lines } => Response::Log(self.replica.lock().log(lines)),
            Request::Configuration => Response::Configuration(self.configuration.clone()),
            Request::Leave => match self.store.leave().await {
                Ok(()) => {
                    self.left.send_replace(true);
                    Response::Left
                }
                Err(error) => unavailable(&error),
            },
            Request::AddNode => self.admit().await,
        }
    }

    async fn admit(&self) -> Response {
        let refuse = |reason: &str| Response::Unavailable { maybe: false, reason: reason.into() };
        let Some(admissions) = &self.admissions else { return refuse("this node cannot add nodes") };
        let (reply, answer) = oneshot::channel();
        match admissions.try_send(reply) {
            Ok(()) => answer.await.unwrap_or(Response::Unavailable {
                maybe: true,
                reason: "this node is shutting down".into(),
            }),
            Err(_) => refuse("another node is being added"),
        }
    }

    async fn write(&self, command: Command) -> Response {
        if let Err(error) = command.within_limits() {
            return Response::Invalid { reason: error.to_string() };
        }
        let (reply, answer) = oneshot::channel();
        let queue = self.leadership.lock().as_ref().map(|leadership| leadership.writes.clone());
        let response = self.ask(queue, Write { command, reply }, answer).await;
        self.rates.lock().note(Instant::now(), |bucket| bucket.writes += 1);
        response
    }

    async fn read(&self, query: Query, freshness: Freshness) -> Response {
        let response = if freshness == Freshness::Local {
            look_up(self.replica.lock().machine(), &query)
        } else {
            let (reply, answer) = oneshot::channel();
            let queue = self.leadership.lock().as_ref().map(|leadership| leadership.reads.clone());
            self.ask(queue, Read { query, freshness, reply }, answer).await
        };
        self.rates.lock().note(Instant::now(), |bucket| bucket.reads += 1);
        response
    }

    /// Queues `item` for the leader and waits for the response.
    async fn ask<T>(
        &self,
        queue: Option<mpsc::Sender<T>>,
        item: T,
        answer: oneshot::Receiver<Response>,
    ) -> Response {
        let Some(queue) = queue else { return self.redirect() };
        if queue.send(item).await.is_err() {
            return self.redirect();
        }
        let lost = || Response::Unavailable { maybe: true, reason: "this node lost leadership".into() };
        answer.await.unwrap_or_else(|_| lost())
    }

    /// Returns a redirect to the leader. If this node is the leader but is still loading its state, the
    /// redirect names no leader, so that the client retries later.
    fn redirect(&self) -> Response {
        let leader = self.store.aggregator().borrow().map(|epoch| epoch.node);
        Response::Redirect { leader: leader.filter(|leader| *leader != self.node) }
    }

    fn status(&self) -> Status {
        let epoch = *self.store.aggregator().borrow();
        let mut members = self.store.candidates();
        members.push(self.node);
        members.sort_unstable();
        members.dedup();
        let Bucket { reads, writes, appends } = self.rates.lock().last_10_s(Instant::now());
        let replica = self.replica.lock();
        let machine = replica.machine();
        Status {
            node: self.node,
            leads: self.leadership.lock().is_some(),
            epoch,
            index: machine.index(),
            batches: replica.last().map_or(0, |last| last.round),
            entries: machine.len() as u64,
            bytes: machine.bytes(),
            members,
            reads,
            writes,
            appends,
        }
    }

    async fn serve(&self, epoch: Option<Epoch>) {
        let begun = Instant::now();
        let leads = epoch.filter(|epoch| epoch.node == self.node);
        // Only the leader waits for missing batches, because the state that it loads becomes the state of all
        // nodes.
        let must_wait = |replica: &Replica| {
            leads.is_some() && replica.is_incomplete() && begun.elapsed() < MISSING_BATCH_TIMEOUT
        };

        let replica = loop {
            match self.load(epoch).await {
                Ok(Some(replica)) if !must_wait(&replica) => break replica,
                Ok(_) => {}
                Err(error @ ReplicaError::Foreign { .. }) => tracing::error!(%error, "cannot serve"),
                Err(error) => tracing::debug!(%error, "the state cannot be loaded yet"),
            }
            sleep(PAUSE).await;
        };

        *self.replica.lock() = replica;
        match leads {
            Some(epoch) => self.lead(epoch).await,
            None => self.follow().await,
        }
    }

    /// Loads the key-value state from the store. On backends without a log, a new leader starts its epoch by
    /// writing a snapshot. A follower must wait for that snapshot, and gets `None` until it exists.
    async fn load(&self, epoch: Option<Epoch>) -> Result<Option<Replica>, ReplicaError> {
        let store = self.store.as_ref();
        if let Some(epoch) = epoch.filter(|epoch| epoch.node != self.node)
            && !Replica::has_begun(store, epoch).await?
        {
            return Ok(None);
        }
        Replica::load(store).await.map(Some)
    }

    /// Applies batches from the store until one cannot be read.
    async fn follow(&self) {
        loop {
            let position = self.replica.lock().position();
            match position.next_step(self.store.as_ref()).await {
                Ok(Some(step)) => {
                    self.replica.lock().take(step);
                    self.rates.lock().note(Instant::now(), |bucket| bucket.appends += 1);
                }
                Ok(None) => sleep(REFRESH).await,
                Err(error) => {
                    tracing::debug!(%error, "the next batch cannot be read");
                    return sleep(PAUSE).await;
                }
            }
        }
    }
}

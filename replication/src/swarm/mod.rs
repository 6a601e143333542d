//! Bytes from one node to many, at the speed of one link.
//!
//! ```text
//!   sender --piece 1--> node 2 --piece 1--> nodes 3, 4, 5
//!          --piece 2--> node 3 --piece 2--> nodes 2, 4, 5      and so on: a node that is done gets the next piece
//! ```
//!
//! The sender sends each piece once, and who receives it passes it on. So every node sends about as many bytes as
//! it receives, where otherwise one node sends all copies. A node gets its next piece when the last one has reached
//! another node, which paces it by its own link. What a node misses in the end, because another one failed or its own
//! link is slow, the sender sends to it.
//!
//! The module `store` puts this beside a store, for checkpoints. On the learning plane it carries the global parameters.

mod assembly;
pub(crate) mod store;
mod tree;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use blake3::hazmat::ChainingValue;
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::assembly::Assemblies;
use self::tree::{PIECE_BYTES, Tree, pieces, place, verify};
use self::turns::Turns;
use crate::blob::stall_timeout;
use crate::checkpoint::{Blob, Digest, MAX_PARAMETER_BYTES, NodeId};
use crate::timers::Timers;
use crate::transport::{Class, Frame, Refusal, Transport, TransportError};
use crate::wire;

/// Fewer bytes are sent to each node by whoever has them: they arrive sooner than a second message.
pub const LEAST_BYTES: usize = 8 * PIECE_BYTES;
/// With fewer receivers nobody has anything to pass on.
const LEAST_RECEIVERS: usize = 2;
/// Pieces that one node has for another. A node that is so far behind is passed over.
const MAX_WAITING: usize = 4;
/// Pieces that a node sends at once, each to another one. More would share its link, and lose packets where it is narrow.
const MAX_AT_ONCE: usize = 4;
/// After this the next piece is sent too, whatever keeps one that was sent.
const MAX_TURN: Duration = Duration::from_millis(250);
/// A transfer has come to rest if no piece arrived within this, and within twice the longest time between two of them before: on a slow
/// link, and on one that all nodes share, pieces are far apart.
const AT_REST_AFTER: Duration = Duration::from_millis(100);
/// Passing a piece on may take this many times as long as receiving it before the next one is taken anyway.
const MAX_RELAY_SLOWDOWN: u32 = 4;

/// A receiver is given up after this many passes over its missing pieces that changed nothing.
const MAX_FUTILE_PASSES: u32 = 8;

/// Pause before an unreachable node is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// One piece, which is the body of its frame.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Piece {
    digest: Digest,
    /// Length of all pieces together.
    bytes: u64,
    index: u32,
    proof: Vec<ChainingValue>,
    pass_on_to: Vec<NodeId>,
}

/// Asks which pieces a node misses.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Missing {
    digest: Digest,
    bytes: u64,
    /// Whether to answer only once no more of them arrive.
    at_rest: bool,
}

/// Keeps what a swarm brings.
pub trait Keeper: Send + Sync {
    fn holds(&self, digest: Digest) -> bool;

    /// Takes bytes that have arrived as a whole. Their digest is verified.
    fn keep(&self, blob: Blob);

    /// Hears that `from` has sent a piece that is none of `digest`.
    fn corrupt(&self, from: NodeId, digest: Digest) {
        tracing::warn!(%from, %digest, "a piece does not match its digest");
    }
}

/// The classes of its messages on one plane.
#[derive(Debug, Clone, Copy)]
pub struct Classes {
    /// Questions and answers.
    pub control: Class,
    /// Pieces.
    pub bulk: Class,
}

/// One node's part in all transfers of a plane.
pub struct Swarm {
    transport: Arc<dyn Transport>,
    timers: Timers,
    classes: Classes,
    keeper: OnceLock<Box<dyn Keeper>>,
    assemblies: Mutex<Assemblies>,
    /// Changes with each piece that arrives.
    arrivals: watch::Sender<()>,
    ways: Mutex<BTreeMap<NodeId, Way>>,
    /// When this node last answered each sender. The next piece shows how fast the link from there is.
    answered: Mutex<BTreeMap<NodeId, Instant>>,
    sending: Arc<Semaphore>,
    given_at_once: usize,
    /// None once it is closed.
    background: Mutex<Option<JoinSet<()>>>,
}

impl fmt::Debug for Swarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Swarm").field("transport", &self.transport).finish_non_exhaustive()
    }
}

/// What is passed on to one node.
#[derive(Clone)]
struct Way {
    waiting: Arc<Semaphore>,
    /// Held by the piece that is sent.
    sending: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Way {
    fn default() -> Self {
        Self { waiting: Arc::new(Semaphore::new(MAX_WAITING)), sending: Arc::default() }
    }
}

/// Bytes on their way to several nodes. Dropping it ends that; what has arrived stays and need not be sent again.
#[derive(Debug)]
pub struct Transfer {
    digest: Digest,
    /// Who has all bytes.
    reached: watch::Receiver<BTreeSet<NodeId>>,
    /// None if the swarm was closed.
    task: Option<AbortHandle>,
}

impl Transfer {
    /// Waits until `receiver` has the bytes, or will not get them.
    pub async fn reached(&self, receiver: NodeId) {
        // Fails when the transfer has ended.
        let _ = self.reached.clone().wait_for(|reached| reached.contains(&receiver)).await;
    }

    fn is_under_way(&self) -> bool {
        self.task.as_ref().is_some_and(|task| !task.is_finished())
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

/// Bytes with the hashes that prove their pieces.
struct Parcel {
    blob: Blob,
    /// Made when the first piece is sent.
    tree: OnceLock<Tree>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Swarm {
    /// A swarm among the peers of `transport`. It takes part once it has a [keeper](Self::keep_with) and its
    /// [messages](Self::takes) are passed to [`Self::handle`]. What this node sends goes to so many others at once, which pass it on.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, classes: Classes, given_at_once: usize) -> Arc<Self> {
        Arc::new(Self {
            timers: Timers::new(transport.clone()),
            transport,
            classes,
            keeper: OnceLock::new(),
            assemblies: Mutex::default(),
            arrivals: watch::Sender::default(),
            ways: Mutex::default(),
            answered: Mutex::default(),
            sending: Arc::new(Semaphore::new(MAX_AT_ONCE)),
            given_at_once,
            background: Mutex::new(Some(JoinSet::new())),
        })
    }

    /// Whether so many bytes reach so many receivers sooner through a swarm.
    #[must_use]
    pub fn pays_for(bytes: u64, receivers: usize) -> bool {
        (LEAST_BYTES as u64..=MAX_PARAMETER_BYTES).contains(&bytes) && receivers >= LEAST_RECEIVERS
    }

    /// Says who keeps what arrives; only the first call has an effect.
    pub fn keep_with(&self, keeper: impl Keeper + 'static) {
        let _ = self.keeper.set(Box::new(keeper));
    }

    /// Whether a message is one of a swarm.
    #[must_use]
    pub fn takes(request: &Frame) -> bool {
        matches!(request.tag, wire::SWARM_PIECE | wire::SWARM_MISSING)
    }

    /// Answers a message of another node.
    ///
    /// # Errors
    /// A message that is invalid, or arrives before there is a keeper.
    pub async fn handle(self: &Arc<Self>, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let answer = match request.tag {
            wire::SWARM_PIECE => self.on_piece(from, request).await,
            wire::SWARM_MISSING => self.on_missing(&request).await,
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        };
        locked(&self.answered).insert(from, Instant::now());
        answer
    }

    /// Sends `blob` to all `receivers` that lack it. There must be [enough of both](Self::pays_for).
    #[must_use]
    pub fn send(self: &Arc<Self>, blob: Blob, receivers: Vec<NodeId>) -> Transfer {
        let (digest, (reached, watching)) = (blob.digest(), watch::channel(BTreeSet::new()));
        let timeout = stall_timeout(blob.bytes().len() as u64) * receivers.len() as u32;
        let swarm = self.clone();
        let task = self.spawn(async move {
            let _ = swarm.timers.transfer(None, timeout, swarm.spread(blob, &receivers, reached)).await;
        });
        Transfer { digest, reached: watching, task }
    }

    /// Ends all transfers that began here.
    pub fn close(&self) {
        // Dropping the tasks ends them.
        drop(locked(&self.background).take());
    }

    /// Runs `task`, unless this is closed.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<AbortHandle> {
        let mut background = locked(&self.background);
        let running = background.as_mut()?;
        while running.try_join_next().is_some() {}
        Some(running.spawn(task))
    }

    async fn spread(&self, blob: Blob, receivers: &[NodeId], reached: watch::Sender<BTreeSet<NodeId>>) {
        let parcel = Parcel { blob, tree: OnceLock::new() };
        let turns = Mutex::new(Turns::new(receivers));
        let given = Semaphore::new(self.given_at_once.min(Semaphore::MAX_PERMITS));
        join_all(receivers.iter().map(async |receiver| {
            // Who does not answer is asked again in the end.
            if let Ok(missing) = self.missing(*receiver, &parcel, false).await {
                locked(&turns).misses(*receiver, &missing);
                let _place = given.acquire().await;
                self.give(*receiver, &parcel, 1, &turns).await;
            }
            self.complete(*receiver, &parcel).await;
            reached.send_modify(|reached| {
                reached.insert(*receiver);
            });
        }))
        .await;
    }

    /// Sends what `receiver` misses once no more arrives there.
    async fn complete(&self, receiver: NodeId, parcel: &Parcel) {
        let (mut fewest, mut futile) = (usize::MAX, 0);
        while futile < MAX_FUTILE_PASSES {
            match self.missing(receiver, parcel, true).await {
                Ok(missing) if missing.is_empty() => return,
                Ok(missing) => {
                    futile = if missing.len() < fewest { 0 } else { futile + 1 };
                    fewest = fewest.min(missing.len());
                    let turns = Mutex::new(Turns::new(&[receiver]));
                    locked(&turns).misses(receiver, &missing);
                    self.give(receiver, parcel, MAX_AT_ONCE, &turns).await;
                }
                Err(TransportError::Unreachable { .. } | TransportError::Interrupted { .. }) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(_) => return,
            }
        }
    }

    /// Sends pieces to `receiver`, some `at_once`, while it is its turn.
    async fn give(&self, receiver: NodeId, parcel: &Parcel, at_once: usize, turns: &Mutex<Turns>) {
        let one_after_another = async || {
            loop {
                let Some((index, pass_on_to)) = locked(turns).next(receiver) else { return };
                if self.send_piece(receiver, parcel, index, pass_on_to).await.is_err() {
                    locked(turns).failed(receiver, index);
                }
            }
        };
        join_all((0..at_once).map(|_| one_after_another())).await;
    }

    async fn send_piece(
        &self,
        receiver: NodeId,
        Parcel { blob, tree }: &Parcel,
        index: u32,
        pass_on_to: Vec<NodeId>,
    ) -> Result<(), TransportError> {
        let (digest, bytes) = (blob.digest(), blob.bytes().len() as u64);
        let proof = tree.get_or_init(|| Tree::of(blob.bytes())).proof(index);
        let piece = Piece { digest, bytes, index, proof, pass_on_to };
        let frame = Frame::new(wire::SWARM_PIECE, wire::encode(&piece));
        let frame = frame.with_segment(blob.bytes().slice(place(index, bytes)));
        self.transport.request(receiver, self.classes.bulk, frame).await.map(|_| ())
    }

    async fn missing(
        &self,
        receiver: NodeId,
        Parcel { blob, .. }: &Parcel,
        at_rest: bool,
    ) -> Result<Vec<u32>, TransportError> {
        let question = Missing { digest: blob.digest(), bytes: blob.bytes().len() as u64, at_rest };
        let frame = Frame::new(wire::SWARM_MISSING, wire::encode(&question));
        let answer = self.transport.request(receiver, self.classes.control, frame).await?;
        let refused = |reason: String| TransportError::Refused { peer: receiver, reason };
        let missing: Vec<u32> = wire::decode(&answer.head).map_err(|refusal| refused(refusal.0))?;
        let count = pieces(question.bytes);
        if missing.len() > count as usize || missing.iter().any(|index| *index >= count) {
            return Err(refused(format!("it misses pieces that {} does not have", question.digest)));
        }
        Ok(missing)
    }

    /// Takes a piece, and passes it on. Answers once one of those it goes to has it: slow ones are not waited for.
    async fn on_piece(self: &Arc<Self>, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let took = locked(&self.answered).get(&from).map(Instant::elapsed).unwrap_or_default();
        let piece: Piece = wire::decode(&request.head)?;
        let body = request.into_body();
        let Piece { digest, bytes, index, .. } = piece;
        let keeper = self.keeper()?;
        // Memory is reserved only for bytes of which a part was proven.
        if bytes > MAX_PARAMETER_BYTES || !verify(digest, bytes, index, &body, &piece.proof) {
            keeper.corrupt(from, digest);
            return Err(Refusal(format!("piece {index} is not of the {bytes} bytes of {digest}")));
        }
        let passed_on = self.pass_on(&piece, &body);
        {
            // Until the keeper has the bytes, nobody is told that they are missing.
            let mut assemblies = locked(&self.assemblies);
            let whole = if keeper.holds(digest) {
                None
            } else {
                assemblies.keep((digest, bytes), index, &body, Instant::now())
            };
            if let Some(whole) = whole {
                keeper.keep(Blob::already_verified(digest, whole));
            }
        }
        self.arrivals.send_replace(());
        // If all others are far slower than this node, they must not set its pace.
        let _ = tokio::time::timeout(MAX_TURN.max(took * MAX_RELAY_SLOWDOWN), passed_on).await;
        Ok(Frame::default())
    }

    fn keeper(&self) -> Result<&dyn Keeper, Refusal> {
        self.keeper.get().map(|keeper| &**keeper).ok_or_else(|| Refusal("this node has just begun".into()))
    }

    /// Sends a piece to others. The future ends when the first of them has it, or none will.
    fn pass_on(self: &Arc<Self>, piece: &Piece, body: &Bytes) -> impl Future<Output = ()> + Send + use<> {
        let head = wire::encode(&Piece { pass_on_to: Vec::new(), ..piece.clone() });
        let frame = Frame::new(wire::SWARM_PIECE, head).with_segment(body.clone());
        let (passed, mut first) = mpsc::channel(1);
        let peers = self.transport.peers();
        for receiver in piece.pass_on_to.iter().copied().filter(|receiver| peers.contains(receiver)) {
            let Way { waiting, sending } = locked(&self.ways).entry(receiver).or_default().clone();
            let Ok(place) = waiting.try_acquire_owned() else { continue };
            let all_sending = self.sending.clone();
            let (transport, class) = (self.transport.clone(), self.classes.bulk);
            let (frame, passed) = (frame.clone(), passed.clone());
            self.spawn(async move {
                let _one_after_another = sending.lock().await;
                let turn = all_sending.acquire().await;
                let mut sent = transport.request(receiver, class, frame);
                let in_time = tokio::time::timeout(MAX_TURN, &mut sent).await;
                drop(turn);
                let sent = match in_time {
                    Ok(sent) => sent,
                    Err(_) => sent.await,
                };
                // Whoever does not get it is asked by the sender in the end.
                if sent.is_ok() {
                    let _ = passed.try_send(());
                }
                drop(place);
            });
        }
        async move {
            drop(passed);
            first.recv().await;
        }
    }

    async fn on_missing(&self, request: &Frame) -> Result<Frame, Refusal> {
        let Missing { digest, bytes, at_rest } = wire::decode(&request.head)?;
        if bytes > MAX_PARAMETER_BYTES {
            return Err(Refusal(format!("{bytes} bytes are more than a checkpoint has")));
        }
        let keeper = self.keeper()?;
        let missing = || {
            let assemblies = locked(&self.assemblies);
            if keeper.holds(digest) { Vec::new() } else { assemblies.missing(digest, bytes) }
        };

        let mut arrivals = self.arrivals.subscribe();
        let mut now = missing();
        while at_rest && !now.is_empty() {
            let next_piece =
                async { while arrivals.changed().await.is_ok() && missing().len() >= now.len() {} };
            let longest_gap = locked(&self.assemblies).longest_gap(digest, bytes);
            let rest = AT_REST_AFTER.max(2 * longest_gap);
            // The progress may be that of a slow third node, so it counts only within the pace seen so far.
            let limit = if longest_gap.is_zero() { stall_timeout(0) } else { rest * 2 };
            let arrived = tokio::time::timeout(limit, self.timers.transfer(None, rest, next_piece)).await;
            if !matches!(arrived, Ok(Ok(()))) {
                break;
            }
            now = missing();
        }
        Ok(Frame::new(0, wire::encode(&now)))
    }
}

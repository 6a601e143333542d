//! A key-value server that orders requests by flooding consensus. Every node accepts requests, proposes them,
//! and responds once they are decided. A linearizable read waits for a consensus instance that started after
//! the read arrived. A local read is answered at once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use replication::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use transport::{Class, Frame, Handler, Refusal, Transport, head};
use workloads::keyvalue::machine::Machine;
use workloads::keyvalue::message::{self, Command, Freshness, Request, Response, decode, encode};

use super::{Flood, Message, Step};

/// Tag of the messages between nodes.
const TAG: u8 = message::TAG + 1;
/// Capacity of the queue of outgoing multicasts.
const OUTGOING: usize = 64;
/// Maximum number of requests waiting for an instance. Further requests are refused.
const WAITING: usize = 4096;

/// One node's key-value server on flooding consensus. Clones share the same server.
#[derive(Clone)]
pub(crate) struct FloodServer(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    outgoing: mpsc::Sender<Message>,
    /// The other end of `outgoing`, until [`FloodServer::run`] takes it.
    to_send: Mutex<Option<mpsc::Receiver<Message>>>,
}

struct State {
    flood: Flood,
    machine: Machine,
    /// Requests not proposed yet.
    waiting: VecDeque<Ask>,
    /// Requests of the current instance.
    proposed: Vec<Ask>,
}

enum Ask {
    Write(Command, oneshot::Sender<Response>),
    Read(String, oneshot::Sender<Response>),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

fn look_up(machine: &Machine, key: &str) -> Response {
    Response::Value { value: machine.get(key).cloned(), index: machine.index() }
}

impl FloodServer {
    /// The server of `node` among `nodes`.
    #[must_use]
    pub(crate) fn new(node: NodeId, nodes: &[NodeId]) -> Self {
        let (outgoing, to_send) = mpsc::channel(OUTGOING);
        let state = State {
            flood: Flood::new(node, nodes),
            machine: Machine::default(),
            waiting: VecDeque::new(),
            proposed: Vec::new(),
        };
        Self(Arc::new(Shared { state: Mutex::new(state), outgoing, to_send: Mutex::new(Some(to_send)) }))
    }

    /// Sends this node's multicasts over `transport` until the future is dropped. The transport must be
    /// connected to all peers; a lost connection counts as a crash. A second call returns immediately.
    pub(crate) async fn run(&self, transport: Arc<dyn Transport>) {
        let Some(mut to_send) = lock(&self.0.to_send).take() else { return };
        let peers = transport.peers();
        let mut connected = transport.connected();
        let mut alive = connected.borrow_and_update().clone();
        let mut sending = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                Some(message) = to_send.recv() => {
                    let frame = Frame::new(TAG, Bytes::new()).with_segment(head::encode(&message));
                    for peer in peers.iter().copied() {
                        let transport = transport.clone();
                        let frame = frame.clone();
                        // A request to a crashed node fails, which is harmless.
                        sending.spawn(async move { transport.request(peer, Class::Log, frame).await.is_ok() });
                    }
                }
                Some(_) = sending.join_next() => {}
                changed = connected.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = connected.borrow_and_update().clone();
                    let crashed: Vec<NodeId> = alive.iter().copied().filter(|peer| !now.contains(peer)).collect();
                    alive = now;
                    let messages = {
                        let mut state = lock(&self.0.state);
                        crashed.into_iter().for_each(|peer| state.flood.crashed(peer));
                        state.advance()
                    };
                    self.0.multicast(messages).await;
                }
            }
        }
    }

    /// Returns a copy of this node's state machine.
    #[must_use]
    pub(crate) fn copy(&self) -> Machine {
        lock(&self.0.state).machine.clone()
    }

    /// Returns the number of instances this node has decided.
    #[must_use]
    pub(crate) fn decided(&self) -> u64 {
        lock(&self.0.state).flood.decided()
    }
}

#[async_trait]
impl Handler for FloodServer {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if request.tag != TAG {
            return Ok(encode(&self.0.answer(decode(request)?).await));
        }
        let message = head::decode(&request.into_body())?;
        let messages = {
            let mut state = lock(&self.0.state);
            state.flood.receive(from, message);
            state.advance()
        };
        self.0.multicast(messages).await;
        Ok(Frame::new(TAG, Bytes::new()))
    }
}

impl Shared {
    async fn multicast(&self, messages: Vec<Message>) {
        for message in messages {
            // Fails only after `run` has ended.
            let _ = self.outgoing.send(message).await;
        }
    }

    async fn answer(&self, request: Request) -> Response {
        match request {
            Request::Write(command) => {
                if let Err(error) = command.within_limits() {
                    return Response::Invalid { reason: error.to_string() };
                }
                self.ask(|reply| Ask::Write(command, reply)).await
            }
            Request::Read { key, freshness } => self.read(key, freshness).await,
            _ => Response::Invalid { reason: "flooding serves only reads and writes".into() },
        }
    }

    async fn read(&self, key: String, freshness: Freshness) -> Response {
        if freshness == Freshness::Local {
            return look_up(&lock(&self.state).machine, &key);
        }
        self.ask(|reply| Ask::Read(key, reply)).await
    }

    async fn ask(&self, ask: impl FnOnce(oneshot::Sender<Response>) -> Ask) -> Response {
        let (reply, answer) = oneshot::channel();
        let messages = {
            let mut state = lock(&self.state);
            if state.waiting.len() >= WAITING {
                let reason = format!("{WAITING} requests are already queued");
                return Response::Unavailable { maybe: false, reason };
            }
            state.waiting.push_back(ask(reply));
            state.advance()
        };
        self.multicast(messages).await;
        let lost = || Response::Unavailable { maybe: true, reason: "this node has stopped".into() };
        answer.await.unwrap_or_else(|_| lost())
    }
}

impl State {
    /// Advances as far as possible; returns the messages to multicast.
    fn advance(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            if self.flood.is_idle() && (self.flood.must_propose() || !self.waiting.is_empty()) {
                messages.push(self.propose());
            }
            match self.flood.step() {
                Some(Step::Send(message)) => messages.push(message),
                Some(Step::Decide(commands)) => self.apply(commands),
                None => return messages,
            }
        }
    }

    fn propose(&mut self) -> Message {
        self.proposed = self.waiting.drain(..).collect();
        let writes = self.proposed.iter().filter_map(|ask| match ask {
            Ask::Write(command, _) => Some(command.clone()),
            Ask::Read(..) => None,
        });
        self.flood.propose(writes.collect())
    }

    fn apply(&mut self, commands: Vec<(NodeId, Command)>) {
        let mut own = VecDeque::new();
        for (node, command) in commands {
            let effect = self.machine.apply(&command);
            if node == self.flood.node {
                own.push_back(Response::Written { effect, index: self.machine.index() });
            }
        }
        for ask in self.proposed.drain(..) {
            // The client may have stopped waiting.
            let _ = match ask {
                Ask::Write(_, reply) => own.pop_front().map(|answer| reply.send(answer)),
                Ask::Read(key, reply) => Some(reply.send(look_up(&self.machine, &key))),
            };
        }
    }
}

//! Chain replication (van Renesse and Schneider 2004), with the elections of Paxos instead of a master.
//!
//! The leader is the head of a chain through a majority of the nodes. It has the store deliver a checkpoint's
//! bytes to these nodes, and then passes its whole list of records down the chain. A new leader collects promises
//! from a majority and continues from the newest list among them, so it knows every acknowledged write.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use replication::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

/// The backend `chain`. It has no options.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Chain;

replication::register!(Chain);

impl Options for Chain {
    const DESCRIPTION: Description = Description::new("chain", "Chain replication through a majority.");

    fn defaults(_: &CommonOptions, _: &Conditions) -> Self {
        Self
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(Node::start(context))
    }

    fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(NewestOfMajority { protocol: "chain", config }))
    }
}

/// The default rules are those of a majority quorum.
impl Rules for Chain {}

#[derive(Clone, Serialize, Deserialize)]
enum Message {
    Heartbeat(Epoch),
    /// Asks for a promise to ignore earlier epochs. Unless `forced`, a node that has a leader refuses.
    Prepare {
        epoch: Epoch,
        forced: bool,
    },
    /// The leader's records, to be stored and passed on to the rest of the chain.
    Update(Update, Vec<NodeId>),
    /// The leader of this epoch asks the receiver to take over.
    Elect(Epoch),
}

#[derive(Clone, Serialize, Deserialize)]
struct Update {
    version: Version,
    records: Acknowledged,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Done,
    Promise(Update),
    /// Contains the epoch that the node has promised.
    Refused(Epoch),
}

struct State {
    promised: Epoch,
    version: Version,
    retained: Retained,
    /// When this node last heard from a leader or voted.
    contact: Instant,
    /// On the leader, the peers that answered the last heartbeat first.
    live: Vec<NodeId>,
    /// The last heartbeat came from an epoch before the promised one. Only an election ends that.
    is_ahead: bool,
    /// Counts broken chains, to try the nodes in another order next time.
    failures: usize,
}

impl State {
    /// Returns the next chain to try, of `length` peers.
    fn chain(&self, length: usize) -> Vec<NodeId> {
        self.live.iter().cycle().skip(self.failures).take(length).copied().collect()
    }

    fn update(&self) -> Update {
        Update { version: self.version, records: self.retained.all().clone() }
    }
}

struct Node {
    context: Context,
    archive: Archive,
    leader: watch::Sender<Option<Epoch>>,
    elect: Notify,
    /// Serializes writes on the leader, and updates on the other nodes.
    writing: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chain ({} nodes)", self.context.config.nodes.len())
    }
}

async fn call(context: &Context, peer: NodeId, message: &Message) -> Result<Reply, StoreError> {
    // The reports split the traffic by class.
    let class = match message {
        Message::Heartbeat(_) => Class::Heartbeat,
        Message::Update(..) => Class::Digest,
        Message::Prepare { .. } | Message::Elect(_) => Class::Election,
    };
    let request = Frame::new(0, Vec::new()).with_segment(wire::encode(message));
    let reply = context.transport.request(peer, class, request).await.map_err(StoreError::unavailable)?;
    wire::decode(&reply.into_body()).map_err(StoreError::unavailable)
}

impl Node {
    async fn start(context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let (retained, archive) = Retained::open(&context, "chain").await?;
        let promised = archive.load_state(PROMISED)?.unwrap_or_default();
        let version = archive.load_state(VERSION)?.unwrap_or_default();
        let state = State {
            promised,
            version,
            retained,
            contact: Instant::now(),
            live: Vec::new(),
            is_ahead: false,
            failures: 0,
        };

        let node = Arc::new(Self {
            context,
            archive,
            leader: watch::Sender::new(None),
            elect: Notify::new(),
            writing: tokio::sync::Mutex::new(()),
            state: Mutex::new(state),
        });
        node.context.spawn(node.clone().run());
        Ok(node)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic under the lock")
    }

    fn own_epoch(&self) -> Option<Epoch> {
        self.leader.borrow().filter(|epoch| epoch.node == self.context.local())
    }

    /// The number of peers that form a majority with this node.
    fn needed(&self) -> usize {
        self.context.config.nodes.len() / 2
    }

    fn min_timeout(&self) -> Duration {
        self.context.timers.reply_timeout(Duration::from_millis(self.context.config.election_timeout.from_ms))
    }

    /// Locks the state if `epoch` has not ended. A later epoch is promised from now on, and deposes this node.
    fn enter(&self, epoch: Epoch) -> Result<MutexGuard<'_, State>, StoreError> {
        let mut state = self.state();
        if epoch.counter > state.promised.counter {
            state.promised = epoch;
            self.archive.save_state(PROMISED, &epoch);
            self.context.clear_leader(&self.leader);
        }
        let current = Some(state.promised);
        if state.promised == epoch { Ok(state) } else { Err(StoreError::Fenced { epoch, current }) }
    }

    /// Sends `message` to all peers. Returns the first replies that make a majority, unless too few agree in time.
    async fn ask_majority(&self, message: Message) -> Option<Vec<(NodeId, Reply)>> {
        let (sender, mut replies) = mpsc::channel(self.needed() * 2 + 1);
        let limit = self.min_timeout();
        for peer in self.context.peers() {
            // In tasks of their own, so that slow peers get the message too.
            let context = self.context.clone();
            let message = message.clone();
            let sender = sender.clone();
            self.context.spawn(async move {
                _ = sender.try_send((peer, timeout(limit, call(&context, peer, &message)).await));
            });
        }
        drop(sender);

        let mut agreed = Vec::new();
        while agreed.len() < self.needed() {
            match replies.recv().await? {
                (_, Ok(Ok(Reply::Refused(promised)))) => drop(self.enter(promised)),
                (peer, Ok(Ok(reply))) => agreed.push((peer, reply)),
                _ => {}
            }
        }
        Some(agreed)
    }

    /// Sends heartbeats while this node leads. Otherwise starts an election when the leader falls silent.
    async fn run(self: Arc<Self>) {
        let mut rng = self.context.rng();
        let range = self.context.config.election_timeout;
        loop {
            while let Some(epoch) = self.own_epoch() {
                self.state().contact = Instant::now();
                if self.confirm(epoch, Confirmation::Index).await.is_err() {
                    self.context.clear_leader(&self.leader);
                }
                sleep(self.context.heartbeat()).await;
            }

            let contact = self.state().contact;
            let silence =
                self.min_timeout() + Duration::from_millis(rng.random_range(0..range.to_ms - range.from_ms));
            let forced = tokio::time::timeout_at(contact + silence, self.elect.notified()).await.is_ok();
            if forced || self.state().contact == contact {
                self.context.report_suspicion(*self.leader.borrow(), contact.elapsed());
                let idle = self.context.put_timeout(0);
                _ = self.context.timers.transfer(None, idle, self.campaign(forced)).await;
                self.state().contact = Instant::now();
            }
        }
    }

    async fn campaign(&self, forced: bool) -> Option<()> {
        // This node promises last, so that it cannot run ahead of the others while it is cut off.
        let epoch = Epoch { counter: self.state().promised.counter + 1, node: self.context.local() };
        let forced = std::mem::take(&mut self.state().is_ahead) || forced;
        let promises = self.ask_majority(Message::Prepare { epoch, forced }).await?;

        let _writing = self.writing.lock().await;
        let mut newest = self.enter(epoch).ok()?.update();
        let voters: Vec<NodeId> = promises.iter().map(|(peer, _)| *peer).collect();
        for (_, reply) in promises {
            match reply {
                Reply::Promise(update) if update.version > newest.version => newest = update,
                _ => {}
            }
        }

        // The inherited records may never have been acknowledged, so replicate them before anybody reads them.
        self.store(Update { version: Version { epoch, sequence: 0 }, ..newest }, &voters).await.ok()?;
        self.state().live = voters;
        self.replicate(epoch, None).await.ok()?;

        let _state = self.enter(epoch).ok()?;
        self.context.publish_leader(&self.leader, epoch);
        Some(())
    }

    /// Fetches any missing bytes from `sources`, and makes the records durable unless newer ones are.
    async fn store(&self, update: Update, sources: &[NodeId]) -> Result<(), StoreError> {
        let Update { version, records } = update;
        let mut pinned = Vec::new();
        for record in records.records() {
            pinned.push(self.context.fetch(record, sources.iter().copied().collect(), None).await?);
        }

        if self.enter(version.epoch)?.version < version {
            self.enter(version.epoch)?.retained.replace(records);
            // The records first: after a crash, a version must not promise more than the disk has.
            self.archive.flush().await?;
            self.enter(version.epoch)?.version = version;
            self.archive.save_state(VERSION, &version);
        }
        Ok(self.archive.flush_state().await?)
    }

    async fn pass_on(&self, update: Update, chain: &[NodeId]) -> Result<(), StoreError> {
        let Some((next, rest)) = chain.split_first() else { return Ok(()) };
        match call(&self.context, *next, &Message::Update(update, rest.to_vec())).await? {
            Reply::Done => Ok(()),
            _ => Err(StoreError::unavailable("the chain is broken")),
        }
    }

    /// Sends this node's records down a chain, until one has stored them. Returns the nodes of that chain.
    async fn replicate(
        &self,
        epoch: Epoch,
        new: Option<&Checkpoint<PinnedBlob>>,
    ) -> Result<Vec<NodeId>, StoreError> {
        loop {
            let (update, mut chain) = {
                let state = self.enter(epoch)?;
                (state.update(), state.chain(self.needed()))
            };

            let bytes = update.records.records().map(|record| record.bytes).max().unwrap_or(0);
            let allowed = self.min_timeout() + processing_time(bytes) * chain.len() as u32;
            let passing = async {
                if let Some(checkpoint) = new {
                    self.context
                        .deliver(checkpoint, chain.iter().copied().collect(), chain.len() + 1)
                        .await?;
                }
                self.pass_on(update, &chain).await
            };
            if let Ok(Ok(())) = self.context.timers.transfer(None, allowed, passing).await {
                chain.push(self.context.local());
                chain.sort();
                return Ok(chain);
            }

            self.state().failures += 1;
            sleep(self.context.heartbeat()).await;
        }
    }

    async fn answer(&self, from: NodeId, message: Message) -> Result<Reply, StoreError> {
        match message {
            Message::Heartbeat(epoch) => {
                let mut state = self.enter(epoch).inspect_err(|_| self.state().is_ahead = true)?;
                state.contact = Instant::now();
                state.is_ahead = false;
                self.context.publish_leader(&self.leader, epoch);
            }
            Message::Prepare { epoch, forced } => {
                if !forced
                    && self.leader.borrow().is_some()
                    && self.state().contact.elapsed() < self.min_timeout()
                {
                    return Err(StoreError::unavailable("this node has a leader"));
                }

                let promise = self.enter(epoch).map(|mut state| {
                    state.contact = Instant::now();
                    Reply::Promise(state.update())
                })?;
                self.archive.flush_state().await?;
                return Ok(promise);
            }
            Message::Update(update, rest) => {
                self.enter(update.version.epoch)?.contact = Instant::now();
                let writing = self.writing.lock().await;
                self.store(update.clone(), &[from]).await?;
                drop(writing);
                self.pass_on(update, &rest).await?;
            }
            Message::Elect(epoch) => self.enter(epoch).map(|_| self.elect.notify_one())?,
        }
        Ok(Reply::Done)
    }
}

#[async_trait]
impl Protocol for Node {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.leader.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        let _writing = self.writing.lock().await;
        let version = self.enter(id.epoch).and_then(|mut state| {
            state.retained.begin(checkpoint.record())?;
            state.version.sequence += 1;
            Ok(state.version)
        })?;
        self.archive.flush().await?;
        self.archive.save_state(VERSION, &version);
        self.archive.flush_state().await?;

        let replicas = self.replicate(id.epoch, Some(checkpoint)).await?;
        self.state().retained.acknowledge(id);
        Ok(Receipt { id, digest: checkpoint.digest(), guarantee: self.guarantees().acknowledged, replicas })
    }

    fn records(&self) -> Vec<Record> {
        self.state().retained.records()
    }

    /// Only the leader knows which records are acknowledged, so the other nodes ask it.
    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        match self.own_epoch() {
            Some(epoch) => self.enter(epoch)?.retained.read(query),
            None => self.context.read_from_leader(self.leader(), query).await,
        }
    }

    async fn confirm(&self, epoch: Epoch, _by: Confirmation) -> Result<(), StoreError> {
        if self.own_epoch() != Some(epoch) {
            return Err(StoreError::NotAggregator { current: *self.leader.borrow() });
        }
        let agreed = self.ask_majority(Message::Heartbeat(epoch)).await;
        let agreed = agreed.ok_or_else(|| StoreError::unavailable("no majority answers"))?;
        self.state().live = agreed.into_iter().map(|(peer, _)| peer).collect();
        Ok(())
    }

    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let to = to
            .or(self.state().live.first().copied())
            .ok_or_else(|| StoreError::unavailable("no successor"))?;
        call(&self.context, to, &Message::Elect(epoch)).await?;
        self.context.await_successor(self.leader(), epoch).await
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if request.tag == wire::READ && self.own_epoch().is_some() {
            return Context::answer_read(self.read(wire::decode(&request.head)?).await);
        }

        let message = wire::decode(&request.into_body())?;
        if let Message::Heartbeat(epoch) | Message::Prepare { epoch, .. } | Message::Elect(epoch) = message {
            self.context.authenticate(from, epoch)?;
        }

        let reply =
            self.answer(from, message).await.unwrap_or_else(|_| Reply::Refused(self.state().promised));
        Ok(Frame::default().with_segment(wire::encode(&reply)))
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees::of_majority(self.context.config.nodes.len() as u32, self.archive.is_durable())
    }

    fn status(&self) -> Status {
        let state = self.state();
        Status {
            held: state.retained.held(),
            knows_all_records: self.own_epoch().is_some(),
            receivers: state.live.clone(),
            candidates: self.context.peers(),
            ..Status::default()
        }
    }
}

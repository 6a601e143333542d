//! Starts a node, and answers the store and the peers.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use rand::RngExt;
use replication::prelude::*;
use replication::protocol::handover::{Backend, Handover};
use replication::protocol::members::{Answer, Request};
use storage::Storage;
use support::changes::Changes;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::node::{self, Message, Node, State};
use crate::{Chitchat, socket, view};

/// The name under which a node saves the number of its starts.
const GENERATION: &str = "generation";

pub(crate) async fn start(options: Chitchat, context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
    let cluster = format!("chitchat with {} replicas", options.write_quorum);
    let (retained, archive) = Retained::open(&context, &cluster).await?;
    // A refilled store has lost its count, so the upper half counts the refills.
    let refills = context.storage.as_ref().map_or(Ok(0), Storage::incarnation)?;
    let generation = archive.load_state(GENERATION)?.unwrap_or(u64::from(refills) << 32) + 1;
    archive.save_state(GENERATION, &generation);
    archive.flush_state().await?;

    // Simulated nodes would otherwise gossip in lockstep, which real ones do not.
    sleep(context.heartbeat().mul_f64(context.rng().random())).await;
    let timeout = node::failure_timeout(context.config.election_timeout);
    let (inbox, transport) = socket::open(context.clone(), timeout);
    let library =
        chitchat::spawn_chitchat(view::config(&context, timeout, generation), Vec::new(), &transport)
            .await
            .map_err(|error| ConfigError::Library { library: "chitchat", reason: error.to_string() })?;

    let state = State {
        promised: archive.load_state(PROMISED)?.unwrap_or_default(),
        listening_since: Instant::now(),
        vacant_since: None,
        succeeds: None,
        claim: None,
        retained,
        wanted: BTreeSet::new(),
        known: context.config.nodes.clone(),
        left: BTreeSet::new(),
        departing: None,
        live: BTreeSet::new(),
    };
    let node = Arc::new(Node {
        context: context.clone(),
        write_quorum: options.write_quorum as usize,
        timeout,
        archive,
        inbox,
        handover: Handover::default(),
        leader: watch::Sender::new(None),
        state: Mutex::new(state),
        refresh: Notify::new(),
        changes: Changes::default(),
    });
    context.spawn(context.supervisor.clone().supervise("chitchat", view::run(node.clone(), library)));
    context.spawn(context.supervisor.clone().supervise("chitchat", node.clone().run_elections()));
    context.spawn(node.clone().hand_over());
    Ok(node)
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chitchat ({} of {} replicas)", self.write_quorum, self.state().members())
    }
}

impl Node {
    async fn hand_over(self: Arc<Self>) {
        self.handover.run(self.leader(), &*self.context.transport, &self.context.transfers, &*self).await;
    }

    async fn answer(&self, from: NodeId, message: Message) -> Result<Frame, StoreError> {
        match message {
            Message::Store(epoch, record) => {
                self.enter(epoch).map(|_state| self.context.publish_leader(&self.leader, epoch))?;
                let blob = self.context.fetch(&record, [from].into(), None).await?;
                self.enter(epoch)?.store(&Checkpoint::of_record(record, blob));
                self.archive.flush().await?;
            }
            Message::PreVote(ended) => {
                // A sender that is ahead refuses the current leader, and only a new epoch brings it back.
                let agrees = || self.state().promised < ended || self.is_turn_of(from);
                // Nodes notice a failure at different times, so wait a little for this one.
                let agreement = self.changes.until(|| agrees().then_some(()));
                timeout(self.timeout / 2, agreement).await.map_err(StoreError::unavailable)?;
            }
            Message::Prepare(epoch) => {
                let records = wire::encode(&Vec::from_iter(self.enter(epoch)?.retained.all().records()));
                self.archive.flush_state().await?;
                return Ok(Frame::default().with_segment(records));
            }
            Message::TakeOver(epoch) => {
                if self.context.is_leaving() || !self.is_quorum(self.reachable().len()) {
                    return Err(StoreError::unavailable("this node cannot lead"));
                }
                self.enter(epoch)?.succeeds = Some(epoch);
                self.changes.notify();
            }
        }
        Ok(Frame::default())
    }
}

/// Keeps new writes off a member that is about to leave. Dropping it calls the departure off.
struct Departure<'a> {
    leader: &'a Node,
    member: NodeId,
}

impl<'a> Departure<'a> {
    fn begin(leader: &'a Node, member: NodeId) -> Self {
        leader.state().departing = Some(member);
        Self { leader, member }
    }

    fn complete(self) {
        let mut state = self.leader.state();
        state.left.insert(self.member);
        state.live.remove(&self.member);
        self.leader.refresh.notify_one();
    }
}

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        self.leader.state().departing = None;
    }
}

#[async_trait]
impl Protocol for Node {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.leader.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.write(checkpoint.clone()).await
    }

    fn records(&self) -> Vec<Record> {
        self.state().retained.records()
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        self.state().retained.read(query)
    }

    async fn transfer_leadership(&self, epoch: Epoch, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        for successor in self.reachable().into_iter().filter(|peer| to.is_none_or(|to| to == *peer)) {
            let accepted = self.ask(&[successor].into(), &Message::TakeOver(epoch), 1).await;
            if !accepted.is_empty() || self.own_epoch() != Some(epoch) {
                return self.context.await_successor(self.leader(), epoch).await;
            }
        }
        Err(StoreError::unavailable("no member can take over"))
    }

    /// A node joins by gossiping, so the leader only handles departures.
    async fn change_members(&self, epoch: Epoch, node: NodeId, request: Request) -> Answer {
        if !matches!(request, Request::Leave | Request::MayLeave) {
            return Answer::Rejected("chitchat has no voters".into());
        }
        if self.state().left.contains(&node) {
            return Answer::Done;
        }

        let mut peers = self.reachable();
        peers.remove(&node);
        let left = peers.len() + usize::from(node != self.context.local());
        if left < self.write_quorum {
            return Answer::TooFew { left: left as u32, needed: self.write_quorum as u32 };
        }
        if request == Request::MayLeave {
            return Answer::Done;
        }

        // Later writes no longer count on the node, and earlier ones get their replicas without it.
        let departure = Departure::begin(self, node);
        for record in self.records() {
            if let Ok(Some(checkpoint)) = self.read(Query::Named(record.id)).await
                && self.replicate(epoch, &checkpoint, peers.clone()).await.is_err()
            {
                return Answer::UnderWay;
            }
        }

        // Only now, because gossip cannot take this back, and a peer that seemed alive may have been dead.
        departure.complete();
        Answer::Done
    }

    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            socket::TAG => self.inbox.handle(from, &request).await,
            node::TAG => {
                let message = wire::decode(&request.head)?;
                if let Message::Store(epoch, _) | Message::Prepare(epoch) | Message::TakeOver(epoch) = message
                {
                    self.context.authenticate(from, epoch)?;
                }
                self.answer(from, message).await.map_err(|error| Refusal(error.to_string()))
            }
            wire::READ => Context::answer_read(self.read(wire::decode(&request.head)?).await),
            wire::HANDOVER => {
                Box::pin(self.handover.answer(from, request, &self.context.transfers, self)).await
            }
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }

    fn guarantees(&self) -> Guarantees {
        let replicas = self.write_quorum as u32;
        let members = self.state().members();
        Guarantees {
            acknowledged: Guarantee::Replicas { replicas },
            quorum: replicas,
            replicas: None,
            tolerated_losses: Chitchat { write_quorum: replicas }.tolerated_losses(members as u64) as u32,
            linear: false,
            minority_refuses: false,
            fails_over: members > self.write_quorum,
            survives_full_restart: self.archive.is_durable(),
            reuses_chunks: true,
            in_order: false,
        }
    }

    fn status(&self) -> Status {
        let peers = Vec::from_iter(self.reachable());
        Status {
            held: self.state().retained.held(),
            knows_all_records: true,
            receivers: peers.clone(),
            candidates: peers,
            ..Status::default()
        }
    }
}

//! Delivers the ServerApp's messages, in order for each node, and passes the replies back.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use replication::NodeId;
use replication::blobs::{BlobRef, PinnedBlob, Transfer};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::{AbortHandle, JoinSet};

use super::Session;
use crate::Error;
use crate::cluster::Trainers;
use crate::flower::host::KEPT_MESSAGES;
use crate::flower::machines::Presences;
use crate::flower::protocol::{Letter, NoReplyCause, Outgoing, Presence, Request, ToPython};
use crate::flower::sharing::{Plan, Prefetched};
use crate::flower::worker::fetch;
use crate::flower::{Event, gate};

/// The ServerApp's messages that have not been answered yet. Dropping the outbox cancels their delivery.
#[derive(Default)]
pub(super) struct Outbox {
    deliveries: JoinSet<u64>,
    sharings: JoinSet<()>,
    pending: BTreeMap<u64, AbortHandle>,
    /// For each node, a channel that closes when the latest message to that node is answered. The next
    /// message waits for this, so that each node receives its messages in order.
    last: BTreeMap<NodeId, oneshot::Receiver<!>>,
    /// The most recently sent arrays, oldest first. They are kept because a node requests new arrays as a
    /// difference from those that it received before.
    arrays: VecDeque<PinnedBlob>,
}

impl Outbox {
    pub(super) fn last_arrays(&self) -> Option<PinnedBlob> {
        self.arrays.back().cloned()
    }

    pub(super) fn cancel(&mut self, ids: &[u64]) {
        ids.iter().filter_map(|id| self.pending.remove(id)).for_each(|delivery| delivery.abort());
    }

    pub(super) fn send(
        &mut self,
        session: &Arc<Session>,
        messages: Vec<Outgoing>,
        arrays: Option<PinnedBlob>,
    ) {
        while let Some(ended) = self.deliveries.try_join_next() {
            ended.ok().and_then(|id| self.pending.remove(&id));
        }

        self.arrays.extend(arrays.clone().filter(|arrays| self.arrays.back() != Some(arrays)));
        self.arrays.drain(..self.arrays.len().saturating_sub(KEPT_MESSAGES));

        // Only hosts relay the arrays to each other. Trainers have no connections to other trainers, and
        // hosts do not accept relayed chunks from trainers.
        let own = session.host.jobs.node().id();
        let ready = session.nodes().ready;
        let is_relay = |node: &NodeId| *node != own && Trainers::number(*node).is_none();
        let mut relays: Vec<NodeId> = ready
            .into_iter()
            .filter(|node| is_relay(node) && messages.iter().any(|message| message.node == *node))
            .collect();

        let planned =
            arrays.as_ref().and_then(|arrays| self.plan_sharing(session, &messages, arrays, is_relay));
        let (plan, prefetched) = planned.unzip();
        let mut prefetched = prefetched.unwrap_or_default();
        relays.extend(plan.iter().flat_map(|plan| plan.helpers.keys()));
        relays.sort_unstable();
        relays.dedup();

        let relaying: Option<Arc<Transfer>> = arrays
            .as_ref()
            .and_then(|arrays| session.host.courier.spread(arrays, relays.clone()))
            .map(Arc::new);

        while self.sharings.try_join_next().is_some() {}
        if let Some(plan) = plan {
            let session = session.clone();
            let relaying = relaying.clone();
            self.sharings.spawn(async move { session.sharing.run(plan, relaying.as_deref()).await });
        }

        for message in messages {
            let id = message.id;
            let node = message.node;
            let (answered, waiting) = oneshot::channel();
            (session.host.observer)(Event::Sent { to: node, trains: message.trains });
            let session = session.clone();
            let arrays = arrays.clone();
            let previous = self.last.insert(node, waiting);
            let relaying = relaying.clone().filter(|_| relays.contains(&node));
            let previous = prefetched.remove(&node).or(previous);

            let delivery = self.deliveries.spawn(async move {
                let _answered = answered;
                let _training = message.trains.then(|| session.training.begin(node));
                if let Some(relaying) = relaying {
                    until_reached(&session, &relaying, node).await;
                }

                if let Some(previous) = previous {
                    let _ = previous.await;
                }
                Box::pin(session.deliver(message, arrays)).await;
                id
            });
            self.pending.insert(id, delivery);
        }
    }

    /// Plans which hosts help to send `arrays` to those receivers of `messages` that are idle trainers.
    fn plan_sharing(
        &mut self,
        session: &Session,
        messages: &[Outgoing],
        arrays: &PinnedBlob,
        is_relay: impl Fn(&NodeId) -> bool,
    ) -> Option<(Plan, BTreeMap<NodeId, Prefetched>)> {
        self.last.retain(|_, last| last.try_recv() == Err(TryRecvError::Empty));
        let is_idle = |node: &NodeId| !self.last.contains_key(node);
        let nodes = messages.iter().map(|message| message.node);
        let trainers = nodes.filter(|node| Trainers::number(*node).is_some() && is_idle(node)).collect();

        let presences = session.presences.borrow();
        let hosts = presences.iter().filter(|(node, presence)| {
            is_relay(node) && matches!(presence, Ok(Presence::Ready | Presence::ServesOnly))
        });
        session.sharing.plan(arrays.into(), trainers, hosts.map(|(node, _)| *node).collect())
    }
}

/// Waits until the arrays have reached `node`, but gives up if the node is no longer ready. The transfer itself
/// would wait for a disconnected node to return, which would block the training round.
async fn until_reached(session: &Session, relaying: &Transfer, node: NodeId) {
    let mut presences = session.presences.subscribe();
    let is_gone = |all: &Presences| all.get(&node) != Some(&Ok(Presence::Ready));
    tokio::select! {
        () = relaying.reached(node) => {}
        () = async { drop(presences.wait_for(is_gone).await) } => {}
    }
}

impl Session {
    /// Delivers `message` to its node, and passes the reply to Python.
    async fn deliver(&self, message: Outgoing, arrays: Option<PinnedBlob>) {
        let Outgoing { id, node, trains, header } = message;
        if let Some(arrays) = &arrays {
            self.host.record_sent(node, arrays.digest());
        }
        let letter = Letter { header, arrays: arrays.as_ref().map(BlobRef::from) };
        let request =
            Request::Deliver { token: self.token, code: self.host.app.project.code.clone(), trains, letter };
        let attempt = || async {
            let is_trainer = gate::is_trainer(node);
            let reply: Letter = if is_trainer {
                let transport = &*self.host.jobs.node().planes.learning;
                let max_bytes = self.host.app.options.settings.max_reply_bytes;
                gate::ask_for_reply(transport, node, &request, max_bytes).await?
            } else {
                self.host.ask(node, request.clone()).await?
            };

            let courier = &self.host.courier;
            let fetched = match reply.arrays {
                Some(announced) if is_trainer => {
                    Some(gate::fetch_arrays(courier, node, announced, arrays.as_ref()).await?)
                }
                announced => fetch(courier, node, announced, arrays.as_ref()).await?,
            };
            Ok((reply.header, fetched))
        };

        match self.contacts.persist(node, attempt).await {
            Ok((header, arrays)) => self.send(ToPython::Reply { id, header }, arrays).await,
            Err(error) => {
                let cause = match error {
                    Error::Refused(_) => NoReplyCause::Crash,
                    Error::Invalid(_) | Error::TooLarge { .. } => NoReplyCause::Unusable,
                    _ => NoReplyCause::Unreachable,
                };
                let reason = error.to_string();
                self.send(ToPython::NoReply { id, reason, cause }, None).await;
            }
        }
    }
}

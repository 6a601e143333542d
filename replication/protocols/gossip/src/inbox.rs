//! Dispatches and answers the requests of peers. Refuses a message in which a peer claims to be another node.

use std::collections::BTreeSet;
use std::sync::Arc;

use replication::net::wire;
use replication::{Epoch, NodeId};
use transport::{Frame, Refusal};

use super::catalogue::Learned;
use super::core::Core;
use super::messages::{
    Have, LeadershipTransfer, MembersUpdate, PromiseRequest, PromiseResponse, Rumour, RumourResponse,
};
use super::tag;

pub(super) struct Inbox {
    pub(super) core: Arc<Core>,
}

impl Inbox {
    pub(super) async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            tag::PING => Ok(Frame::new(0, wire::encode(&self.core.on_ping(&wire::decode(&request.head)?)))),
            tag::PING_FOR => {
                let answered = self.core.on_ping_for(wire::decode(&request.head)?).await;
                Ok(wire::response(&answered))
            }
            tag::SUMMARY => Ok(wire::response(&self.core.on_summary(from, &wire::decode(&request.head)?))),
            tag::RUMOUR => self.on_rumour(from, wire::decode(&request.head)?),
            tag::HAVE => self.on_have(from, wire::decode(&request.head)?),
            tag::DESCRIBE => self.core.on_describe(&request),
            tag::PROMISE => self.on_promise_request(from, wire::decode(&request.head)?).await,
            tag::CLAIM => self.on_claim(from, wire::decode(&request.head)?),
            tag::TRANSFER_LEADERSHIP => self.on_leadership_transfer(from, wire::decode(&request.head)?),
            tag::MEMBERS => {
                let update: MembersUpdate = wire::decode(&request.head)?;
                self.core.context.authenticate(from, update.epoch)?;
                self.core.on_members_update(update).await
            }
            tag => Err(Refusal(format!("unknown message {tag}"))),
        }
    }

    fn on_rumour(&self, from: NodeId, rumour: Rumour) -> Result<Frame, Refusal> {
        let announced = rumour.announced;
        let fenced_by = self.core.state().election.fences(announced.id.epoch);
        let respond = |fenced_by| Ok(Frame::new(0, wire::encode(&RumourResponse { fenced_by })));
        if fenced_by.is_some() {
            return respond(fenced_by);
        }

        match self.core.hear(&rumour, None) {
            Learned::New => {
                let informed = BTreeSet::from([from, announced.writer(), self.core.local]);
                self.core.spread(&rumour, &informed);
                self.core.fetch(announced);
            }
            // If the writer repeats a checkpoint that this node holds, the acknowledgement may have been
            // lost: send it again.
            Learned::Known => {
                if self.core.state().catalogue.find(announced.id).is_some_and(|entry| entry.held) {
                    if from == announced.writer() {
                        self.core.acknowledge(&announced);
                    }
                } else {
                    self.core.fetch(announced);
                }
            }
            Learned::Refused => {}
        }
        respond(None)
    }

    fn on_have(&self, from: NodeId, have: Have) -> Result<Frame, Refusal> {
        {
            let mut state = self.core.state();
            // The aggregator counts every acknowledgement. A worker counts one only if the replica has the
            // same membership configuration. The worker's own configuration may be outdated, and a quorum of
            // outdated members would not make the write safe.
            if have.id.epoch.node == self.core.local || have.members == state.members.place() {
                state.catalogue.acknowledged_by(have.id, have.digest, from);
            } else {
                state.catalogue.held_by(have.id, from);
            }
        }
        self.core.changes.notify();
        Ok(Frame::default())
    }

    async fn on_promise_request(
        &self,
        from: NodeId,
        PromiseRequest { epoch, transfer, members }: PromiseRequest,
    ) -> Result<Frame, Refusal> {
        self.core.context.authenticate(from, epoch)?;
        self.core.install(&members);
        let answer = {
            let mut state = self.core.state();
            let up_to_date = members.place() >= state.members.place() && members.contains(from);
            let live = state.undoubted(self.core.local);
            // If this node is the aggregator, it accepts a claimed leadership transfer only if it really
            // started one.
            let leads = state.election.is_aggregator();
            let transfer =
                transfer.filter(|transfer| !leads || state.transferring_leadership == Some(*transfer));
            if up_to_date && state.election.promise(epoch, transfer, &live, tokio::time::Instant::now()) {
                self.core.keep_promises(&state);
                PromiseResponse::Granted { holds: state.catalogue.to_announce(super::MAX_ANNOUNCED) }
            } else {
                let promised = state.election.promised();
                let current = state.election.current();
                PromiseResponse::Refused { promised, current, members: state.members.clone() }
            }
        };
        self.core.changes.notify();
        if matches!(answer, PromiseResponse::Granted { .. }) {
            self.core.archive.flush_state().await.map_err(|error| Refusal(error.to_string()))?;
        }
        Ok(wire::response(&answer))
    }

    fn on_claim(&self, from: NodeId, epoch: Epoch) -> Result<Frame, Refusal> {
        self.core.context.authenticate(from, epoch)?;
        self.core.follow(epoch);
        // If the sender claims an outdated epoch and this node is the aggregator, tell it the current epoch.
        let is_outdated = self.core.state().election.current() > Some(epoch);
        self.core.announce_leadership(is_outdated.then_some(from));
        Ok(Frame::default())
    }

    fn on_leadership_transfer(
        &self,
        from: NodeId,
        LeadershipTransfer { epoch, members }: LeadershipTransfer,
    ) -> Result<Frame, Refusal> {
        self.core.context.authenticate(from, epoch)?;
        // Follow the sender's epoch first, in case the message that announces the epoch has not arrived yet.
        self.core.follow(epoch);
        self.core.install(&members);
        if self.core.context.is_leaving() {
            return Err(Refusal("this node is leaving the cluster".into()));
        }
        let accepted = self.core.state().election.accept_transfer(epoch, tokio::time::Instant::now());
        self.core.changes.notify();
        if accepted {
            Ok(Frame::default())
        } else {
            Err(Refusal(format!("{epoch} is not the current epoch")))
        }
    }
}

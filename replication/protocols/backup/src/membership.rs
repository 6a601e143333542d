//! Membership changes: the aggregator adds or removes one node at a time.
//!
//! A configuration (the member list) is replicated like a checkpoint. It takes effect once the aggregator and
//! `backups` other members of the previous configuration have stored it. Before a failover, a successor
//! queries as many nodes as its own configuration requires. If a newer configuration exists, at least one of
//! those nodes reports it, and the successor repeats the query with the newer members. A new node becomes a
//! backup only after the configuration that adds it has taken effect.
//!
//! Before a node is removed, every acknowledged checkpoint is copied to `backups` other nodes, because the
//! leaving node may be one of its replicas. Meanwhile that node does not count as a replica. A cluster never
//! shrinks below the aggregator and its backups.
//!
//! Like writes, membership changes use no consensus. During a partition, two aggregators may therefore each
//! change the members. When the partition heals, the configuration of the higher epoch wins. A node that
//! joined the losing side rejoins automatically.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use replication::checkpoint::{Checkpoint, CheckpointId, Epoch, NodeId, Record};
use replication::error::StoreError;
use replication::net::transport::{Class, Frame};
use replication::net::wire;
use replication::store::members::{self, Answer, Members, Place, Request, Step, step};

use super::failover::send_heartbeat;
use super::network::{MembersUpdate, Source};
use super::node::Node;
use super::tag;

/// While this guard exists, the node that is leaving does not count as a replica.
struct Leaving<'a>(&'a Node);

impl<'a> Leaving<'a> {
    fn new(node: &'a Node, gone: Option<NodeId>) -> Self {
        node.state().leaving = gone;
        Self(node)
    }
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.state().leaving = None;
    }
}

impl Node {
    /// Adopts `members` if they are newer than the known configuration.
    pub(super) fn install(&self, members: &Members) -> bool {
        let mut state = self.state();
        if members.place() <= state.members.place() {
            return false;
        }
        state.election.set_nodes(members.nodes().clone());
        state.members = members.clone();
        self.archive.save_state(members::STATE_KEY, members);
        drop(state);
        self.changed.notify_one();
        true
    }

    /// Adopts the members that the current aggregator sent, if they are newer, and flushes them. Returns the
    /// [`Place`] (epoch and version) of the configuration that is now durable on this node.
    pub(super) async fn on_members_update(&self, members: &Members) -> Result<Place, StoreError> {
        self.install(members);
        let place = self.state().members.place();
        self.archive.flush_state().await?;
        Ok(place)
    }

    /// Sends the member list to `peer`. Returns whether the peer has adopted it.
    pub(super) async fn send_members(&self, peer: NodeId, epoch: Epoch, members: Members) -> bool {
        let place = members.place();
        let frame = Frame::new(tag::MEMBERS, wire::encode(&MembersUpdate { epoch, members }));
        let request = self.transport.request(peer, Class::Election, frame);
        let timeout = self.response_timeout() + Duration::from_millis(self.config.min_put_timeout_ms);
        let Ok(Ok(answer)) = tokio::time::timeout(timeout, request).await else { return false };
        matches!(wire::decode(&answer.head), Ok(Ok::<Place, StoreError>(known)) if known == place)
    }

    /// Returns the minimum number of members: the aggregator and its backups.
    fn needed(&self) -> u32 {
        self.config.backups + 1
    }

    /// Returns the members that answer a heartbeat, including this node. Being connected is not enough, since
    /// a crashed node stays connected for a while.
    async fn answering(self: &Arc<Self>, epoch: Epoch) -> BTreeSet<NodeId> {
        let responses = self
            .connected()
            .into_iter()
            .map(|peer| async move { send_heartbeat(self, peer, epoch).await.map(|_| peer) });
        let responses: FuturesUnordered<_> = responses.collect();
        let alive: BTreeSet<NodeId> = responses.filter_map(std::future::ready).collect().await;
        alive.into_iter().chain([self.local()]).collect()
    }

    /// Performs the next step of the request of node `from` to join or leave.
    pub(super) async fn change_members(
        self: &Arc<Self>,
        epoch: Epoch,
        from: NodeId,
        request: Request,
    ) -> Answer {
        if self.state().transferring_leadership {
            return Answer::UnderWay;
        }
        let before = self.state().members.clone();
        let alive = match request {
            Request::Demote | Request::Promote(_) => {
                return Answer::Rejected("this backend has no voters".into());
            }
            Request::Join { .. } => {
                self.transport.connected().borrow().iter().copied().chain([self.local()]).collect()
            }
            Request::Leave | Request::MayLeave => self.answering(epoch).await,
        };
        // A joining node always counts as caught up, because it needs no checkpoints until it is chosen as a
        // backup.
        match step(&before, (from, request), (&alive, true), |_| self.needed()) {
            Step::Done => Answer::Done,
            Step::Wait => Answer::UnderWay,
            Step::TooFew { left, needed } => Answer::TooFew { left, needed },
            Step::Change(nodes) => {
                let gone = before.nodes().difference(&nodes).next().copied();
                let last = !matches!(request, Request::Join { .. } if gone.is_some());
                let _leaving = Leaving::new(self, gone);
                let moved = match gone {
                    Some(gone) => self.replicate_without(epoch, gone).await,
                    None => Ok(()),
                };
                let changed = match moved {
                    Ok(()) => self.commit_change(epoch, &before, nodes).await,
                    Err(error) => {
                        tracing::info!(%error, "the checkpoints of a leaving node are not replicated yet");
                        false
                    }
                };
                if changed && last { Answer::Done } else { Answer::UnderWay }
            }
        }
    }

    /// Copies every acknowledged checkpoint to enough backups that none of them depends on the leaving node
    /// `gone`.
    async fn replicate_without(&self, epoch: Epoch, gone: NodeId) -> Result<(), StoreError> {
        let records: Vec<Record> = self.state().retained.all().records().cloned().collect();
        let mut sources = self.connected();
        // Prefer the leaving node as a source: it has the checkpoints that need a new replica.
        sources.sort_by_key(|node| *node != gone);
        for record in records {
            let Record { id, bytes, .. } = record;
            let parameters = match self.transfers.fetch(&record, &sources).await {
                Ok(parameters) => parameters,
                // Skip an old checkpoint that no node serves. Either it was never acknowledged, or more nodes
                // were lost than the backend tolerates.
                Err(error) if !self.is_newest(id) => {
                    tracing::info!(%error, %id, "skipping an old checkpoint that no node serves");
                    continue;
                }
                Err(error) => return Err(error),
            };
            let checkpoint = Checkpoint::of_record(record, parameters);
            let timeout = self.put_timeout(bytes);
            let spread = self.spread(epoch, &checkpoint, Source::There, true);
            let late = |_| StoreError::Unavailable { reason: format!("too few backups for {id}") };
            self.timers.transfer(None, timeout, spread).await.map_err(late)??;
        }
        Ok(())
    }

    fn is_newest(&self, id: CheckpointId) -> bool {
        self.state().retained.all().newest(id.slot).is_some_and(|newest| newest.id == id)
    }

    /// Replaces the configuration `before` with one whose members are `nodes`. Returns whether the new
    /// configuration has taken effect.
    async fn commit_change(&self, epoch: Epoch, before: &Members, nodes: BTreeSet<NodeId>) -> bool {
        let next = {
            let mut state = self.state();
            let next = before.with_nodes(nodes, state.proposed);
            state.proposed = next.place().1;
            next
        };
        let sent: FuturesUnordered<_> = self
            .connected()
            .into_iter()
            .filter(|peer| next.contains(*peer))
            .map(|peer| self.send_members(peer, epoch, next.clone()))
            .collect();
        // Wait for only `backups` confirmations. The other nodes, including a new one, learn of the change
        // through later heartbeats.
        let confirmed = sent.filter(|confirms| std::future::ready(*confirms));
        let enough = confirmed.take(self.config.backups as usize).count().await;
        let same = {
            let state = self.state();
            let unchanged = state.members.place() == before.place() && !self.is_closed();
            unchanged && state.election.epoch() == Some(epoch)
        };
        if enough < self.config.backups as usize || !same || !self.install(&next) {
            return false;
        }
        let names: Vec<String> = next.nodes().iter().map(NodeId::to_string).collect();
        tracing::info!(%epoch, members = names.join(", "), "members changed");
        self.archive.flush_state().await.is_ok()
    }
}

//! The requests to a holder: how a node answers them, and how it sends them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use support::limit::Limit;
use support::{Epoch, NodeId};
use tokio::time::sleep;
use transport::{Class, Frame, Refusal};

use super::members::Members;
use super::plan::{Census, CensusFence, CensusId, Inventory, Listed};
use crate::blobs::Hold;
use crate::checkpoint::{CheckpointId, Digest, Metadata, Record, Slot};
use crate::error::StoreError;
use crate::net::wire;
use crate::protocol::{Context, Protocol};

/// Number of holds in one message, which shares its connection with the heartbeats.
const HOLDS_PER_MESSAGE: Limit<usize> = Limit::new("holds per message", 128, 1);

/// A node that takes longer to answer counts as failed, and its copies are made again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Keep a blob, after fetching it from `sources` if necessary. Answered once it is on disk.
    Hold {
        hold: Hold,
        sources: Vec<NodeId>,
    },
    /// Asks for the next part of the node's [`Inventory`], for one slot or for all.
    List {
        census: Option<CensusId>,
        slot: Option<Slot>,
        after: Option<(Slot, Digest)>,
    },
    Release {
        census: CensusId,
        holds: Vec<Hold>,
    },
    /// Tells a node without a vote that the writes of a slot are decided up to this one.
    Decided(CheckpointId),
    /// A write of this epoch has failed before it was proposed, so its bytes can go.
    Abandoned(Epoch),
    /// This node has left the cluster, so nobody needs to wait for its copies.
    Departed(NodeId),
    /// Asks whether the node is alive, and its disk works.
    Ping,
}

/// One node as a holder, and as the client of other holders.
pub(super) struct Holder {
    pub(super) context: Context,
    pub(super) protocol: Arc<dyn Protocol>,
    pub(super) has_log: bool,
    fence: Mutex<CensusFence>,
    members: Mutex<Members>,
}

impl Holder {
    pub(super) fn new(context: Context, protocol: Arc<dyn Protocol>, has_log: bool) -> Self {
        let members = Mutex::new(Members { started: context.config.nodes.clone(), ..Members::default() });
        Self { context, protocol, has_log, fence: Mutex::default(), members }
    }

    pub(super) fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock()
    }

    /// Returns how many nodes hold a checkpoint, if that is fixed. In a cluster with fewer members, all do.
    pub(super) fn replicas(&self) -> Option<usize> {
        let replicas = self.context.config.replicas? as usize;
        let peers = self.context.transport.peers();
        if self.members().count_started(&peers) + 1 < replicas {
            let voters = self.protocol.status().voters;
            self.members().started.extend(voters);
        }
        Some(replicas.min(self.members().count_started(&peers) + 1))
    }

    fn fence(&self) -> MutexGuard<'_, CensusFence> {
        self.fence.lock()
    }

    fn current_epoch(&self) -> Option<Epoch> {
        *self.protocol.leader().borrow()
    }

    pub(super) fn is_leader(&self, node: NodeId) -> bool {
        self.current_epoch().is_some_and(|epoch| epoch.node == node)
    }

    pub(super) fn connected(&self) -> Vec<NodeId> {
        self.context.transport.connected().borrow().clone()
    }

    pub(super) async fn answer(&self, from: NodeId, request: Request) -> Result<Frame, Refusal> {
        let blobs = self.context.blobs();
        match request {
            Request::Hold { hold, sources } => self.hold(hold, &sources).await?,
            Request::List { census, slot, after } => {
                if let Some(census) = census {
                    self.enter(from, census)?;
                }
                let inventory = self.inventory(slot, after);
                // Other copies may be released because of these, so they must be on disk.
                if census.is_some() && !inventory.holds.is_empty() && !blobs.is_full() {
                    blobs.flush().await.map_err(|error| Refusal(error.to_string()))?;
                }
                return Ok(wire::response(&inventory));
            }
            Request::Release { census, holds } => {
                self.context.authenticate(from, census.epoch)?;
                let is_current = self.current_epoch() == Some(census.epoch);
                let fence = self.fence();
                if !is_current || !fence.may_release(census) {
                    return Err(Refusal("the census is outdated".into()));
                }
                holds.into_iter().for_each(|hold| blobs.release(hold));
            }
            Request::Decided(id) => {
                if self.is_leader(from) && !self.protocol.status().knows_all_records {
                    blobs.forget_writes_up_to(id);
                }
            }
            Request::Abandoned(epoch) => self.context.transfers.withdraw_abandoned(epoch).await,
            Request::Departed(node) if node == from || self.is_leader(from) => {
                _ = self.members().departed.insert(node)
            }
            Request::Departed(_) => return Err(Refusal("only the leader removes a node".into())),
            Request::Ping => self.check_disk()?,
        }
        Ok(wire::response(&()))
    }

    fn enter(&self, from: NodeId, census: CensusId) -> Result<(), Refusal> {
        self.context.authenticate(from, census.epoch)?;
        if self.fence().enter(census) { Ok(()) } else { Err(Refusal("the census is outdated".into())) }
    }

    fn check_staying(&self) -> Result<(), Refusal> {
        if self.context.is_leaving() {
            Err(Refusal("this node is leaving the cluster".into()))
        } else {
            Ok(())
        }
    }

    fn check_disk(&self) -> Result<(), Refusal> {
        self.context.supervisor.disk().trouble.clone().map_or(Ok(()), |trouble| Err(Refusal(trouble)))
    }

    async fn hold(&self, hold: Hold, sources: &[NodeId]) -> Result<(), Refusal> {
        self.check_staying()?;
        // A full disk can still renew a hold, as it must for a write that frees space.
        if !self.context.blobs().is_held(hold.write.slot, hold.digest) {
            self.check_disk()?;
        }
        self.store(hold, sources).await.map_err(|error| Refusal(error.to_string()))?;
        // The node may have begun to leave meanwhile, and the census for that would have missed this copy.
        self.check_staying()
    }

    async fn store(&self, Hold { write, digest, bytes }: Hold, sources: &[NodeId]) -> Result<(), StoreError> {
        let blobs = self.context.blobs();
        if !blobs.holds(digest) {
            blobs.require_space(bytes)?;
        }
        let record = Record { id: write, digest, bytes, metadata: Metadata::new() };
        let blob = self.context.transfers.fetch(&record, sources).await?;
        blob.repair().await?;

        blobs.hold(write, &blob);
        Ok(blobs.flush().await?)
    }

    fn inventory(&self, slot: Option<Slot>, after: Option<(Slot, Digest)>) -> Inventory {
        let records = if self.has_log { Vec::new() } else { self.protocol.records() };
        let retained: BTreeSet<_> =
            records.iter().map(|record| (record.id.slot, record.content_digest())).collect();

        let blobs = self.context.blobs();
        let describe = |hold: Hold| Listed {
            hold,
            is_intact: blobs.is_intact(hold.digest),
            has_record: retained.contains(&hold.key()),
        };
        let holds = blobs.list_holds(slot, after).into_iter().take(HOLDS_PER_MESSAGE.get());
        Inventory { holds: holds.map(describe).collect(), is_departing: self.context.is_leaving() }
    }

    /// Sends `request` to `node`, which may be this one. There is no timeout.
    async fn send<T: DeserializeOwned>(&self, node: NodeId, request: Request) -> Option<T> {
        let response = if node == self.context.local() {
            Box::pin(self.answer(node, request)).await.ok()?
        } else {
            let frame = Frame::new(wire::HOLDER, wire::encode(&request));
            self.context.transport.request(node, Class::Digest, frame).await.ok()?
        };
        wire::decode(&response.head).ok()
    }

    pub(super) async fn ask<T: DeserializeOwned>(&self, node: NodeId, request: Request) -> Option<T> {
        let timeout = ANSWER_TIMEOUT.max(self.context.unresponsive_after());
        self.context.timers.reply(timeout, self.send(node, request)).await.ok()?
    }

    /// Sends `notice` to all connected peers.
    pub(super) async fn tell_all(self: Arc<Self>, notice: Request) {
        join_all(self.connected().into_iter().map(|peer| self.ask::<()>(peer, notice.clone()))).await;
    }

    /// Has `count` of the `candidates` hold a blob, and replaces those that fail. Returns those that succeed.
    pub(super) async fn recruit(
        &self,
        hold: Hold,
        sources: &[NodeId],
        candidates: &[NodeId],
        count: usize,
    ) -> BTreeSet<NodeId> {
        let mut candidates = candidates.iter().copied();
        let mut asked = FuturesUnordered::new();
        let mut holders = BTreeSet::new();
        loop {
            for node in candidates.by_ref().take(count - holders.len() - asked.len()) {
                asked.push(self.ask_to_hold(node, hold, sources));
            }
            let Some(holder) = asked.next().await else { return holders };
            holders.extend(holder);
        }
    }

    async fn ask_to_hold(&self, node: NodeId, hold: Hold, sources: &[NodeId]) -> Option<NodeId> {
        // This node cannot see the progress of a transfer between two others.
        let failure = async {
            loop {
                sleep(self.context.unresponsive_after()).await;
                if self.ask::<()>(node, Request::Ping).await.is_none() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            held = self.send::<()>(node, Request::Hold { hold, sources: sources.to_vec() }) => {
                held.map(|()| node).filter(|node| !self.members().is_departing(*node))
            }
            () = failure => None,
        }
    }

    /// Asks all connected nodes what they hold. Only a census with an `id` can [release](Self::release) copies.
    pub(super) async fn census(&self, id: Option<CensusId>, slot: Option<Slot>) -> Census {
        let peers = self.connected().into_iter().map(|node| self.list(node, id, slot));
        let mut census: Census = join_all(peers).await.into_iter().flatten().collect();
        // A new leader may have fetched a checkpoint while it waited for its peers.
        census.extend(self.list(self.context.local(), id, slot).await);
        census
    }

    async fn list(
        &self,
        node: NodeId,
        census: Option<CensusId>,
        slot: Option<Slot>,
    ) -> Option<(NodeId, Inventory)> {
        let mut holds: Vec<Listed> = Vec::new();
        loop {
            let after = holds.last().map(|listed| listed.hold.key());
            let part: Inventory = self.ask(node, Request::List { census, slot, after }).await?;
            let is_last = part.holds.len() < HOLDS_PER_MESSAGE.get();
            holds.extend(part.holds);
            if is_last {
                let is_departing = part.is_departing || self.members().is_departing(node);
                return Some((node, Inventory { holds, is_departing }));
            }
        }
    }

    /// Returns the peers from which to fetch `record`, starting with the first that says that it is a holder. Dead
    /// nodes stay connected for seconds, and a fetch would wait for each in turn.
    pub(super) async fn sources(&self, record: &Record, named: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let mut peers = self.connected();
        let mut answers: FuturesUnordered<_> =
            peers.iter().map(|peer| self.list(*peer, None, Some(record.id.slot))).collect();
        let is_copy = |listed: &Listed| listed.is_intact && listed.hold.digest == record.digest;

        let mut answered = Vec::new();
        while let Some(answer) = answers.next().await {
            let Some((first, inventory)) = answer else { continue };
            if inventory.holds.iter().any(is_copy) {
                peers.sort_by_key(|peer| (*peer != first, !named.contains(peer)));
                return peers;
            }
            answered.push(first);
        }
        // A node may have the bytes without being a holder, or a part of them.
        answered
    }

    /// Returns whether `node` has released all of `holds`.
    pub(super) async fn release(&self, node: NodeId, census: CensusId, holds: Vec<Hold>) -> bool {
        for holds in holds.chunks(HOLDS_PER_MESSAGE.get()) {
            if self.ask::<()>(node, Request::Release { census, holds: holds.to_vec() }).await.is_none() {
                return false;
            }
        }
        true
    }
}

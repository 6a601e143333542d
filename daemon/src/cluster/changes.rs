//! Adds and removes hosts and trainers. The leader performs these operations, one at a time.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use replication::checkpoint::Holders;
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt as _, Epoch, Metadata, Node, NodeId, Slot, StoreError,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use transport::identity::PublicKey;

use super::{AddressList, Cluster, Host, REQUEST_TAG, Request, Roster};
use crate::Error;
use crate::rpc::{self, reply};

/// The name of the store slot that holds the roster (the list of hosts). It is not a valid job name, so it
/// cannot collide with a job's slot.
const ROSTER_SLOT: &str = "/roster";
/// How often the leader checks whether a joining host has become a voter.
const JOIN_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Operation {
    Add {
        address: AddressList,
        public_key: PublicKey,
        replaces: Option<NodeId>,
    },
    Remove(NodeId),
    SetAddress(NodeId, AddressList),
    /// Sets [`Host::seen_at`] of the sender.
    SeenAt(Option<IpAddr>),
    AddTrainer(u32, PublicKey),
    RenewTrainer(u32, PublicKey),
    RemoveTrainer(u32),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { address, replaces: None, .. } => write!(f, "add {address}"),
            Self::Add { address, replaces: Some(old), .. } => write!(f, "replace node {old} by {address}"),
            Self::Remove(node) => write!(f, "remove node {node}"),
            Self::SetAddress(node, address) => write!(f, "list node {node} at {address}"),
            Self::SeenAt(Some(ip)) => write!(f, "be dialled at {ip}"),
            Self::SeenAt(None) => f.write_str("be dialled at its listed address"),
            Self::AddTrainer(number, _) => write!(f, "add trainer {number}"),
            Self::RenewTrainer(number, _) => write!(f, "replace the key of trainer {number}"),
            Self::RemoveTrainer(number) => write!(f, "remove trainer {number}"),
        }
    }
}

impl Cluster {
    /// Asks the leader to perform `operation`. Returns the new roster after this host has saved it.
    pub(crate) async fn operate(&self, operation: Operation) -> Result<Roster, Error> {
        let request = rpc::encode(REQUEST_TAG, &Request::Operate(operation.clone()));
        let node = self.node()?;
        let local = || Box::pin(async { reply(self.operate_as_leader(node.id(), operation.clone()).await?) });
        let removes_itself = matches!(operation, Operation::Remove(old) if old == node.id());

        tokio::select! {
            // The leader disconnects a removed host before it could answer.
            roster = self.removed(), if removes_itself => Ok(roster),
            reply = rpc::call_leader(&node, request, local) => {
                let roster: Roster = rpc::typed(reply)?;
                self.adopt(roster.clone()).await.map(|()| roster)
            }
        }
    }

    /// Gives `node` the `address` that an operator has named, unless another host runs there.
    pub(crate) async fn set_address(&self, node: NodeId, address: AddressList) -> Result<Roster, Error> {
        let next = self.roster().with_address(node, &address)?;
        let moved = next.member(node)?;
        for other in next.hosts.iter().filter(|other| other.node != node && next.share_a_port(moved, other)) {
            self.check_stopped(other).await?;
        }
        self.operate(Operation::SetAddress(node, address)).await
    }

    async fn check_stopped(&self, host: &Host) -> Result<(), Error> {
        if self.ask(host.node).await.is_none() {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "node {} still runs at {}; stop it first, or use another address",
            host.node,
            host.current_address()
        )))
    }

    pub(super) async fn operate_as_leader(
        &self,
        from: NodeId,
        operation: Operation,
    ) -> Result<Roster, Error> {
        let _operating = self.operating.lock().await;
        let (node, epoch) = self.as_leader()?;
        let version = self.load_roster(&node).await?;
        let roster = self.roster();
        // The sender may have been removed while its request was waiting.
        roster.member(from)?;
        (self.local.log)(format!("node {from} asks to {operation}"));

        let next = match operation {
            Operation::Add { address, public_key, replaces } => {
                let next = roster.with(address, public_key, replaces)?;
                if let Some(old) =
                    replaces.and_then(|old| next.host(old)).filter(|old| next.is_displaced(old))
                {
                    self.check_stopped(old).await?;
                }
                next
            }
            Operation::Remove(old) => {
                let next = roster.without(old)?;
                node.store.remove(old).await.map_err(|error| match (&error, node.store.guarantees().replicas) {
                    (StoreError::TooFewWouldBeLeft { left, .. }, Some(replicas)) if *left < replicas => Error::Refused(format!(
                        "only {left} running hosts would be left for {replicas} replicas; start or add a host, or \
                         lower `replicas`"
                    )),
                    _ => error.into(),
                })?;
                next
            }
            Operation::SetAddress(node, address) => roster.with_address(node, &address)?,
            Operation::SeenAt(ip) => roster.changing(from, |host| host.seen_at = ip)?,
            Operation::AddTrainer(number, key) => roster.with_trainer(number, key)?,
            Operation::RenewTrainer(number, key) => roster.with_trainer_key(number, key)?,
            Operation::RemoveTrainer(number) => roster.without_trainer(number)?,
        };

        self.commit_roster(&node, epoch, version, next).await?;
        Ok(self.roster())
    }

    pub(super) fn as_leader(&self) -> Result<(Node, Epoch), Error> {
        let jobs = self.jobs()?;
        let epoch = jobs.own_epoch().map_err(|_| Error::NotLeader { current: jobs.leader() })?;
        Ok((jobs.node().clone(), epoch))
    }

    /// Reads the roster from the replicated store, and adopts it if it is newer than this host's copy. This
    /// is needed because an earlier leader may have committed a roster without notifying the hosts. Returns
    /// the highest roster version in use.
    pub(super) async fn load_roster(&self, node: &Node) -> Result<u64, Error> {
        let Some(stored) = node.store.newest(Slot::named(ROSTER_SLOT)).await? else {
            return Ok(self.roster().version);
        };
        let roster = serde_json::from_slice(stored.blob().bytes());
        self.adopt(
            roster.map_err(|error| Error::Refused(format!("cannot parse the stored roster: {error}")))?,
        )
        .await?;
        Ok(stored.id().round.max(self.roster().version))
    }

    /// Adopts the roster in this host's own replica, in case its files have missed it. That needs no leader.
    pub(crate) async fn load_replicated_roster(&self, node: &Node) -> Option<()> {
        let records = node.store.known();
        let record = records.iter().rfind(|record| record.id.slot == Slot::named(ROSTER_SLOT))?;
        let blob = node.store.blobs().get(record.digest)?.load().await.ok()?;
        self.adopt(serde_json::from_slice(blob.bytes()).ok()?).await.ok()
    }

    async fn commit_roster(
        &self,
        node: &Node,
        epoch: Epoch,
        version: u64,
        next: Roster,
    ) -> Result<(), Error> {
        let old = self.roster();
        if next == old {
            return Ok(());
        }
        let next = Roster { version: version + 1, ..next };
        let id =
            CheckpointId { slot: Slot::named(ROSTER_SLOT), ..CheckpointId::of_round(next.version, epoch) };
        let checkpoint = Checkpoint::new(id, Bytes::from(reply(&next)?.to_string()), Metadata::new());
        node.store.put(checkpoint.with_holders(Holders::Voters)).await?;
        self.adopt(next.clone()).await?;
        // Send the new roster to all hosts. A host that does not answer receives it with the next status
        // poll.
        join_all(old.hosts.iter().map(|host| self.ask(host.node))).await;
        for Host { node: removed, .. } in old.hosts.iter().filter(|host| next.host(host.node).is_none()) {
            // Remove the host from the store's membership a second time, because it may have asked to join
            // again before it was disconnected.
            node.store.remove(*removed).await?;
        }
        Ok(())
    }

    /// Runs forever. While this host is the leader, marks each joining host that has become a voter as a full
    /// member, and removes the old host that the new member replaces, if any.
    pub(crate) async fn complete_joins(&self, node: &Node) -> ! {
        let mut epochs = node.store.aggregator();
        let mut file = self.file.subscribe();
        loop {
            epochs.mark_unchanged();
            file.mark_unchanged();
            let is_pending = self.as_leader().is_ok() && Box::pin(self.complete_join()).await != Ok(false);
            tokio::select! {
                Ok(()) = epochs.changed() => {}
                Ok(()) = file.changed() => {}
                () = sleep(JOIN_INTERVAL), if is_pending => {}
            }
        }
    }

    /// Marks one joining host as a full member if it has become a voter. Returns whether any host was
    /// joining.
    async fn complete_join(&self) -> Result<bool, Error> {
        let _operating = self.operating.lock().await;
        let (node, epoch) = self.as_leader()?;
        let version = self.load_roster(&node).await?;
        let mut next = self.roster();
        let votes = |host: &Host| host.node == node.id() || node.store.candidates().contains(&host.node);
        let Some(host) = next.hosts.iter_mut().find(|host| host.joining && votes(host)) else {
            return Ok(next.hosts.iter().any(|host| host.joining));
        };
        host.joining = false;
        if let Some(old) = host.replaces {
            next = next.without(old)?;
            node.store.remove(old).await?;
        }

        let reports = join_all(next.hosts.iter().map(|host| self.ask(host.node))).await;
        for (host, report) in next.hosts.iter_mut().zip(reports) {
            host.reminder = report.map(|report| report.reminder).or(host.reminder);
        }
        self.commit_roster(&node, epoch, version, next).await.map(|()| true)
    }
}

//! Adds and removes hosts, and rotates the cluster's secret. The leader performs these operations, one at a
//! time.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use replication::net::transport::identity;
use replication::{Checkpoint, CheckpointId, CheckpointStoreExt as _, Epoch, Metadata, Node, NodeId, Slot};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{Address, Cluster, Host, REQUEST_TAG, Request, Roster, Secret, Secrets};
use crate::Error;
use crate::rpc::{self, reply};

/// The name of the store slot that holds the roster (the list of hosts). It is not a valid job name, so it
/// cannot collide with a job's slot.
const ROSTER_SLOT: &str = "/roster";
/// How often the leader checks whether a joining host has become a voter.
const JOIN_INTERVAL: Duration = Duration::from_millis(200);
/// How long a host may take to store a new secret.
const ROTATION_STEP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Operation {
    Add { address: Address, replaces: Option<NodeId> },
    Remove(NodeId),
    AddTrainer(u32),
    RemoveTrainer(u32),
    RotateSecret,
}

impl Cluster {
    /// Asks the leader to perform `operation`. Returns the new roster after saving it to this host's cluster
    /// file.
    pub(crate) async fn operate(&self, operation: Operation) -> Result<Roster, Error> {
        let request = rpc::encode(REQUEST_TAG, &Request::Operate(operation.clone()));
        let local = || Box::pin(async { reply(self.operate_as_leader(operation.clone()).await?) });
        let roster: Roster = rpc::typed(rpc::call_leader(&self.node()?, request, local).await)?;
        self.adopt(roster.clone()).await.map(|()| roster)
    }

    pub(super) async fn operate_as_leader(&self, operation: Operation) -> Result<Roster, Error> {
        let _operating = self.operating.lock().await;
        let (node, epoch) = self.as_leader()?;
        let version = self.load_roster(&node).await?;
        let roster = self.roster();

        let next = match operation {
            Operation::Add { address, replaces } => {
                let next = roster.with(address, replaces)?;
                if let Some(old) =
                    replaces.and_then(|old| next.host(old)).filter(|old| next.is_displaced(old))
                    && self.ask(old.node).await.is_some()
                {
                    return Err(Error::Refused(format!(
                        "node {} still runs at {}; stop it first, or use another address",
                        old.node, old.address
                    )));
                }
                next
            }
            Operation::Remove(old) => {
                let next = roster.without(old)?;
                node.store.remove(old).await?;
                next
            }
            Operation::AddTrainer(number) => roster.with_trainer(number)?,
            Operation::RemoveTrainer(number) => roster.without_trainer(number)?,
            Operation::RotateSecret => return self.rotate_secret().await.map(|()| roster),
        };

        self.commit_roster(&node, epoch, version, next).await?;
        Ok(self.roster())
    }

    fn as_leader(&self) -> Result<(Node, Epoch), Error> {
        let jobs = self.jobs()?;
        let epoch = jobs.own_epoch().map_err(|_| Error::NotLeader { current: jobs.leader() })?;
        Ok((jobs.node().clone(), epoch))
    }

    /// Reads the roster from the replicated store, and adopts it if it is newer than this host's copy. This
    /// is needed because an earlier leader may have committed a roster without notifying the hosts. Returns
    /// the highest roster version in use.
    async fn load_roster(&self, node: &Node) -> Result<u64, Error> {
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
        node.store.put(Checkpoint::new(id, Bytes::from(reply(&next)?.to_string()), Metadata::new())).await?;
        self.adopt(next.clone()).await?;
        // Send the new roster to all hosts. A host that does not answer receives it with the next status
        // poll.
        join_all(old.hosts.iter().map(|host| self.ask(host.node))).await;
        for Host { node: removed, .. } in
            old.hosts.iter().filter(|host| host.joining && next.host(host.node).is_none())
        {
            // This host was removed while it was still joining. Remove it from the store's membership a
            // second time, because it may have sent another join request before it was disconnected.
            node.store.remove(*removed).await?;
        }
        Ok(())
    }

    /// Runs forever. While this host is the leader, marks each joining host that has become a voter as a full
    /// member, and removes the old host that the new member replaces, if any.
    pub(crate) async fn complete_joins(&self, node: &Node) -> Infallible {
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
        self.commit_roster(&node, epoch, version, next).await.map(|()| true)
    }

    /// Replaces the cluster's secret in steps: the hosts first accept the new secret, then use it, and then
    /// stop accepting the old one.
    ///
    /// Each step reaches all hosts before the next step starts, and hosts that are one step apart can still
    /// authenticate each other. A rotation may therefore be interrupted at any point. In case an earlier
    /// rotation was interrupted, two preliminary steps first bring all hosts back to a single secret.
    async fn rotate_secret(&self) -> Result<(), Error> {
        let current = self.file.borrow().secrets;
        let old = current.own;
        let new = Secret(identity::secret().map_err(|error| Error::Refused(error.to_string()))?);
        let secrets = |own, accepted| Secrets { own, accepted };
        for step in [
            current,
            secrets(old, None),
            secrets(old, Some(new)),
            secrets(new, Some(old)),
            secrets(new, None),
        ] {
            let hosts = self.roster().hosts;
            join_all(hosts.iter().map(|host| self.send_secrets(host.node, step)))
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;
        }
        (self.local.log)("the secret was rotated".into());
        Ok(())
    }

    async fn send_secrets(&self, host: NodeId, secrets: Secrets) -> Result<(), Error> {
        if host == self.local.node {
            return self.save(|file| file.secrets = secrets).await;
        }
        let sent =
            rpc::send(&*self.planes.learning, host, rpc::encode(REQUEST_TAG, &Request::Secrets(secrets)));
        match timeout(ROTATION_STEP_TIMEOUT, sent).await {
            Ok(Ok(reply)) => reply.map(drop),
            _ => Err(Error::Refused(format!(
                "node {host} is unreachable, and would be locked out; start or remove it, and try again"
            ))),
        }
    }
}

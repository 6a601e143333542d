//! Who leads, this host's state while it does, and transfers of leadership.

use std::sync::Arc;
use std::time::Duration;

use replication::{CheckpointStoreExt as _, Epoch, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::expiry::{Expiry, Predecessor};
use super::leader::Leader;
use super::{Jobs, Request};
use crate::Error;

/// How long [`Jobs::lead`] tries to make this node the leader before it gives up.
pub const LEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before this node asks the leader again to transfer leadership to it.
const LEAD_RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Jobs {
    /// Returns whether this node is the leader of `epoch`.
    #[must_use]
    pub fn leads_in(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some_and(|epoch| epoch.node == self.node.id())
    }

    /// Returns the current epoch. Returns `None` if this node is the leader but cannot reach a quorum, so
    /// that the others may already follow a new leader, or if they are known to do so.
    #[must_use]
    pub fn leader(&self) -> Option<Epoch> {
        let current = *self.store().aggregator().borrow();
        current.filter(|epoch| {
            epoch.node != self.node.id() || (self.reaches_quorum() && !self.fitness.lock().is_replaced())
        })
    }

    /// How many nodes it takes to acknowledge a write.
    pub(crate) fn quorum(&self) -> usize {
        self.store().guarantees().quorum as usize
    }

    pub(super) fn reaches_quorum(&self) -> bool {
        let candidates = self.store().candidates();
        self.connected().borrow().iter().filter(|node| candidates.contains(node)).count() + 1 >= self.quorum()
    }

    /// Returns the current epoch if this node believes that it is the leader.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if another node is the leader, and [`Error::Unavailable`] if there is no leader.
    pub fn own_epoch(&self) -> Result<Epoch, Error> {
        match *self.store().aggregator().borrow() {
            Some(epoch) if epoch.node == self.node.id() => Ok(epoch),
            None => Err(Error::Unavailable("there is no leader".into())),
            current => Err(Error::NotLeader { current }),
        }
    }

    pub(super) fn as_leader(&self) -> Result<Arc<Leader>, Error> {
        let mut leader = self.leader.lock();
        let epoch = self.own_epoch().inspect_err(|_| *leader = None)?;
        leader.take_if(|leader| leader.epoch != epoch);
        let new = || {
            let predecessor = self.followed.lock().map(|followed| Predecessor {
                node: followed.node,
                suspected_since: self.node.suspected_since(followed),
            });
            Arc::new(Leader::new(
                self.node.clone(),
                epoch,
                Expiry { lease_timeout: self.lease_timeout, elected: Instant::now(), predecessor },
                self.outage.clone(),
                self.lagging.clone(),
                self.clock.clone(),
                self.observer.clone(),
            ))
        };
        Ok(leader.get_or_insert_with(new).clone())
    }

    pub(super) fn as_leader_of(&self, epoch: Epoch) -> Result<Arc<Leader>, Error> {
        let leader = self.as_leader()?;
        if leader.epoch == epoch { Ok(leader) } else { Err(Error::NotLeader { current: Some(leader.epoch) }) }
    }

    /// Asks the leader to transfer leadership to this node, and waits until it has. Returns this node's
    /// epoch.
    ///
    /// # Errors
    /// [`Error::Unavailable`] after [`LEAD_TIMEOUT`].
    pub async fn lead(&self) -> Result<Epoch, Error> {
        let leading = async {
            let mut epochs = self.store().aggregator();
            loop {
                epochs.mark_unchanged();
                match self.leader() {
                    Some(epoch) if epoch.node == self.node.id() => return epoch,
                    _ => drop(self.try_call::<Epoch>(Request::Lead).await),
                }
                tokio::select! {
                    biased;
                    Ok(()) = epochs.changed() => {}
                    () = sleep(LEAD_RETRY_INTERVAL) => {}
                }
            }
        };
        let late =
            |_| Error::Unavailable(format!("this node did not become the leader within {LEAD_TIMEOUT:?}"));
        timeout(LEAD_TIMEOUT, leading).await.map_err(late)
    }

    /// Transfers leadership to node `to`, or to a node that the backend chooses if `to` is `None`. Returns
    /// the new epoch.
    ///
    /// # Errors
    /// [`Error::NotLeader`] or [`Error::Unavailable`].
    pub async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, Error> {
        Ok(self.store().step_down(to).await?)
    }
}

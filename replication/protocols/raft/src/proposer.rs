//! Writes a checkpoint on the leader: proposes a log entry and waits until it is committed. If the entry does
//! not carry the checkpoint's bytes (payload mode `digest`), they are first sent to a majority of the voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use parking_lot::{Mutex, MutexGuard};
use replication::blobs::{Attempt, PinnedBlob};
use replication::checkpoint::MAX_PARAMETER_BYTES;
use replication::config::Payload;
use replication::protocol::Context;
use replication::{Checkpoint, Epoch, Guarantee, NodeId, Receipt, Record, StoreError};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::RaftConfig;
use super::group::GroupView;
use super::machine::{Machine, RaftCore, fits_inline};
use super::pledge::Acceptor;
use super::types::{Answer, Command, LogId};

/// Why a voter is to be replaced by a spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retirement {
    Leaves,
    /// The autopilot demoted it at this time. It stays if it responds later, unless it is slow.
    Demoted(Instant),
}

/// Writes checkpoints on the leader, for itself and for followers. Also holds the state that the other parts
/// of this backend share.
pub(crate) struct Proposer {
    pub(super) context: Context,
    pub(super) raft: RaftCore,
    pub(super) machine: Machine,
    pub(super) aggregator: watch::Receiver<Option<Epoch>>,
    pub(super) config: RaftConfig,
    pub(super) group: GroupView,
    pub(super) acceptor: Acceptor,
    /// Serializes changes of the membership on this leader.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// Voters that are waiting for a spare to replace them.
    pub(super) retiring: Mutex<BTreeMap<NodeId, Retirement>>,
    /// Keeps voters from being removed during a write. Without it, a write could be acknowledged although
    /// some of the nodes that hold its bytes are no longer voters. A write holds the read lock from the
    /// moment a majority has its bytes until it is committed. Removing a voter takes the write lock.
    pub(super) voters_stay: tokio::sync::RwLock<()>,
}

impl Proposer {
    /// Returns whether this node leads but is not connected to a majority of the voters. It must then send no
    /// heartbeats (check-quorum), or the followers that it still reaches would never elect a successor.
    pub(super) fn has_lost_quorum(&self) -> bool {
        let local = self.context.local();
        if self.aggregator.borrow().is_none_or(|epoch| epoch.node != local) {
            return false;
        }
        let reached = self.context.transport.connected().borrow().iter().copied().chain([local]).collect();
        !self.group.is_majority(&reached)
    }

    /// Number of voters, as far as this node knows.
    pub(super) fn voters(&self) -> u32 {
        match self.group.size() {
            0 => self.config.initial_voters(),
            voters => voters,
        }
    }

    pub(super) fn retiring(&self) -> MutexGuard<'_, BTreeMap<NodeId, Retirement>> {
        self.retiring.lock()
    }

    /// On the leader, returns when each member last answered a heartbeat.
    pub(super) fn last_contact(&self) -> BTreeMap<NodeId, Instant> {
        let metrics = self.raft.data_metrics();
        let now = Instant::now();
        let metrics = metrics.borrow_watched();
        let answers = metrics.heartbeat.iter().flatten();
        answers
            .filter_map(|(node, at)| Some((NodeId(*node), now.checked_sub(at.as_ref()?.elapsed())?)))
            .collect()
    }

    /// The factor by which measured round trips lengthen the election timeout.
    pub(super) fn election_scale(&self) -> f64 {
        let leader = self.aggregator.borrow().map(|epoch| epoch.node);
        self.context
            .timers
            .election_scale(Duration::from_millis(self.config.common.election_timeout.from_ms), leader)
    }

    /// Returns the upper bound of the election timeout, scaled for the currently measured round-trip times.
    pub(super) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.config.common.election_timeout.to_ms).mul_f64(self.election_scale())
    }

    pub(super) async fn put(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.machine
            .read(|acknowledged| acknowledged.admit(checkpoint.record()))
            .into_result(checkpoint.id())?;
        self.context.blobs().room().await;

        let parameters = match self.config.common.payload {
            Payload::Inline => {
                checkpoint.record().within(MAX_PARAMETER_BYTES)?;
                Some(checkpoint.blob().load().await?).filter(fits_inline)
            }
            Payload::Digest => None,
        };

        let record = checkpoint.record().clone();
        let command = Command { record, inline: parameters.is_some(), parameters };
        let replicas = if command.inline {
            let log_id = self.commit(command, None).await?;
            self.majority_of(log_id).await?
        } else {
            self.deliver_and_commit(checkpoint, command).await?
        };

        let guarantee = Guarantee::Majority { of: self.voters() };
        Ok(Receipt { id: checkpoint.id(), digest: checkpoint.digest(), guarantee, replicas })
    }

    /// Commits a `command` without bytes, once a majority of the voters has them. Returns those voters.
    async fn deliver_and_commit(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        command: Command,
    ) -> Result<Vec<NodeId>, StoreError> {
        let attempt = checkpoint.blob().attempt(checkpoint.id());
        let flushed = self.context.blobs().flush();
        let mut replicas = self.deliver(checkpoint).await?;
        flushed.await?;

        let _voters_stay = loop {
            let guard = self.voters_stay.read().await;
            if self.group.is_majority(&replicas.iter().copied().collect()) {
                break guard;
            }
            drop(guard);
            replicas = self.deliver(checkpoint).await?;
        };

        self.commit(command, Some(attempt)).await?;
        Ok(replicas)
    }

    /// Proposes `command`, and returns its position in the log if the state machine accepts it.
    async fn commit(&self, command: Command, attempt: Option<Attempt>) -> Result<LogId, StoreError> {
        let id = command.record.id;
        let (answer, log_id) = self.propose(command, attempt).await?;
        match answer {
            Answer::Admitted(admission) => admission.into_result(id).map(|()| log_id),
            Answer::Fenced => Err(StoreError::Fenced { epoch: id.epoch, current: *self.aggregator.borrow() }),
            Answer::Nothing => Err(StoreError::Closed {
                reason: "the state machine did not process the entry as a write".into(),
            }),
        }
    }

    /// Sends the checkpoint's bytes to the voters until a majority has them. Returns the nodes that have
    /// them.
    async fn deliver(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Vec<NodeId>, StoreError> {
        loop {
            let voters = self.group.voters();
            let mut metrics = self.raft.server_metrics();
            // Start over if the voters change, because a majority of the old voters may not be a majority of
            // the new ones.
            let voters_changed = async {
                while metrics.changed().await.is_ok() {
                    if self.group.voters() != voters {
                        return;
                    }
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                replicas = self.deliver_to_majority(checkpoint, &voters) => return replicas,
                () = voters_changed => {}
            }
        }
    }

    async fn deliver_to_majority(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        voters: &BTreeSet<NodeId>,
    ) -> Result<Vec<NodeId>, StoreError> {
        let mut copies = self.voters() as usize / 2 + 1;
        loop {
            let replicas = self.context.deliver(checkpoint, voters.clone(), copies).await?;
            if self.group.is_majority(&replicas.iter().copied().collect()) {
                return Ok(replicas);
            }
            // A joint configuration needs a majority of both the old and the new voters.
            copies = replicas.len() + 1;
        }
    }

    /// Proposes `command` and waits until it is applied. openraft temporarily rejects proposals while the
    /// leader's lease has expired or a leadership transfer is in progress. Such proposals never reach the
    /// log, so they are retried. There is no limit on retries, so the caller must apply a timeout.
    async fn propose(
        &self,
        command: Command,
        mut attempt: Option<Attempt>,
    ) -> Result<(Answer, LogId), StoreError> {
        loop {
            attempt.iter_mut().for_each(|attempt| attempt.is_proposed = true);
            match self.raft.client_write(command.clone()).await {
                Ok(response) => return Ok((response.data, response.log_id)),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refused)))
                    if refused.reason != ForwardReason::NotLeader =>
                {
                    attempt.iter_mut().for_each(|attempt| attempt.is_proposed = false);
                    tokio::time::sleep(self.context.retry_pause() / 4).await;
                }
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                    return Err(StoreError::NotAggregator { current: *self.aggregator.borrow() });
                }
                Err(RaftError::APIError(error)) => {
                    return Err(StoreError::Unavailable { reason: format!("raft: {error}") });
                }
                Err(error) => return Err(StoreError::Closed { reason: error.to_string() }),
            }
        }
    }

    /// Waits until a majority of the voters, including this node, has flushed the committed entry `log_id`,
    /// and returns those voters. The followers can commit an entry before the leader has flushed it. The
    /// caller must stop waiting when this node loses leadership.
    async fn majority_of(&self, log_id: LogId) -> Result<Vec<NodeId>, StoreError> {
        let mut metrics = self.raft.data_metrics();
        let local = self.context.local();
        loop {
            let voters = self.group.voters();
            let replicas: Vec<NodeId> = (metrics.borrow_watched().replication.iter().flatten())
                .filter(|(_, matched)| matched.is_some_and(|matched| matched.index >= log_id.index))
                .map(|(node, _)| NodeId(*node))
                .filter(|node| voters.contains(node))
                .collect();
            if replicas.len() > voters.len() / 2 && (replicas.contains(&local) || !voters.contains(&local)) {
                return Ok(replicas);
            }
            metrics.changed().await.map_err(|error| StoreError::Closed { reason: error.to_string() })?;
        }
    }

    pub(super) async fn bytes(&self, record: &Record) -> Result<PinnedBlob, StoreError> {
        let leader = self.aggregator.borrow().map(|epoch| epoch.node);
        self.context.fetch(record, self.group.voters(), leader).await
    }

    /// Index of the last applied log entry.
    pub(super) fn applied(&self) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        metrics.borrow_watched().last_applied.map(|applied| applied.index)
    }

    /// Returns the other voters, best successor first: those that answer heartbeats, then by the length of their logs.
    pub(super) fn successors(&self) -> Vec<NodeId> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let local = self.context.local();
        let voters = self.group.voters();
        let successor = |node: NodeId| node != local && voters.contains(&node);
        let peers = metrics.replication.iter().flatten().filter(|(node, _)| successor(NodeId(**node)));
        let acknowledged = |node: &u64| *metrics.heartbeat.as_ref()?.get(node)?;
        let silence = self.context.timers.reply_timeout(self.config.lease());
        let is_alive = |node| acknowledged(node).is_some_and(|at| at.elapsed() < silence);

        let mut peers = Vec::from_iter(peers);
        peers.sort_by_cached_key(|(node, matched)| {
            (is_alive(node), matched.map(|matched| matched.index), acknowledged(node))
        });
        peers.into_iter().rev().map(|(node, _)| NodeId(*node)).collect()
    }
}

//! Answers a [`Request`], or forwards it to the leader.

use async_trait::async_trait;
use futures_util::future::join_all;
use replication::NodeId;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use transport::{Frame, Handler, Refusal};

use super::leader::Leader;
use super::{JobStatus, Jobs, REQUEST_TAG, Request, copies};
use crate::Error;
use crate::rpc::{self, Reply, reply};

impl Jobs {
    async fn answer(&self, from: NodeId, request: Request) -> Reply {
        let leader = || self.as_leader().map_err(|_| Error::NotLeader { current: self.leader() });
        match request {
            Request::Condition => reply(self.condition()),
            Request::DrainState => reply(self.claims.drain_state()),
            Request::FreeBytes => reply(self.node.free_disk_bytes()),
            Request::Lead => {
                leader()?;
                reply(self.step_down(Some(from)).await?)
            }
            Request::NewestEpoch => reply(copies::newest_epoch(&self.node)),
            Request::Holds(digests) => reply(copies::intact(&self.node, &digests)),
            Request::Copies => {
                let guarantees = self.store().guarantees();
                let least = guarantees.replicas.unwrap_or(guarantees.quorum);
                reply(copies::count(&self.node, &*leader()?, least as usize).await?)
            }
            Request::List => reply(leader()?.list().await?),
            Request::Catalog { job, token } => reply(leader()?.catalog(from, &job, token).await?),
            Request::Change { job, token, change } => {
                match leader()?.change(from, &job, token, change).await {
                    Err(Error::DiskFull(_)) if Box::pin(self.yield_to_larger_disk()).await => {
                        Err(Error::NotLeader { current: self.leader() })
                    }
                    changed => reply(changed?),
                }
            }
            Request::Identity { job } => reply(leader()?.identity(&job).await?),
            Request::RestoreIdentity { job, identity } => {
                reply(Box::pin(leader()?.restore_identity(&job, identity)).await?)
            }
            Request::Claims(claims) => reply(leader()?.claims(from, claims).await),
            Request::Lagging(claims) => reply(self.lagging.lock().record(from, claims, Instant::now())),
            Request::Release { job, token, release } => {
                leader()?.release(from, &job, token, release).await?;
                self.released.notify_one();
                reply(())
            }
            Request::Control { job, control } => reply(leader()?.control(&job, control).await?),
            Request::Statuses => {
                let leader = leader()?;
                reply(self.with_machines(&leader, leader.statuses().await?).await)
            }
            Request::Status { job } => {
                let leader = leader()?;
                let status = Box::pin(leader.status(&job)).await?;
                reply(self.with_machines(&leader, Vec::from_iter(status)).await.pop())
            }
            Request::Catalogs { only } => reply(Box::pin(leader()?.catalogs(only.as_ref())).await?),
            Request::Append { job, token, batch } => {
                reply(Box::pin(leader()?.append(from, &job, token, batch)).await?)
            }
            Request::AppendOutput { job, token, output } => {
                reply(Box::pin(leader()?.append_output(from, &job, token, &output)).await?)
            }
            Request::Submit { job, id, app, replaces } => {
                reply(Box::pin(leader()?.submit(from, &job, id, app, replaces)).await?)
            }
            Request::Abandon { job, attempt, error } => {
                reply(leader()?.abandon(&job, attempt, &error).await?)
            }
            Request::Attempt { job } => reply(leader()?.attempt(&job).await?),
            Request::Inputs { job } => reply(leader()?.inputs(&job).await?),
            Request::SetInputs { job, token, inputs } => {
                reply(Box::pin(leader()?.set_inputs(from, &job, token, inputs)).await?)
            }
            Request::Standing => reply(&*self.standing.lock()),
            Request::History { job } => reply(leader()?.history(&job).await?),
            Request::Machines { job } => reply(self.own_machines(&job)),
        }
    }

    async fn with_machines(&self, leader: &Leader, statuses: Vec<JobStatus>) -> Vec<JobStatus> {
        let complete = async |mut status: JobStatus| {
            if let Some(host) = status.host.filter(|host| leader.standing_by(&status.job).contains(host)) {
                status.machines = self.machines(&status.job, host).await.unwrap_or_default();
            }
            status
        };
        join_all(statuses.into_iter().map(complete)).await
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        rpc::typed(self.forward(request).await)
    }

    /// Has the leader answer `request`. Unlike its caller, this is compiled only once.
    async fn forward(&self, request: Request) -> Reply {
        let local = || Box::pin(self.answer(self.node.id(), request.clone()));
        rpc::call_leader(&self.node, rpc::encode(REQUEST_TAG, &request), local).await
    }

    /// Sends `request` to the leader without retrying. Returns `None` if there is no leader, or if a remote
    /// leader fails to answer or returns an error.
    pub(super) async fn try_call<T: DeserializeOwned>(&self, request: Request) -> Option<Result<T, Error>> {
        self.try_forward(request).await.map(rpc::typed)
    }

    async fn try_forward(&self, request: Request) -> Option<Reply> {
        let mut epochs = self.store().aggregator();
        let epoch = self.leader()?;
        if epoch.node == self.node.id() {
            return Some(Box::pin(self.answer(epoch.node, request)).await);
        }
        let sent = rpc::send(&*self.node.planes.learning, epoch.node, rpc::encode(REQUEST_TAG, &request));
        tokio::select! {
            biased;
            reply = sent => reply.ok().filter(Result::is_ok),
            _ = epochs.wait_for(|now| *now != Some(epoch)) => None,
        }
    }
}

#[async_trait]
impl Handler for Jobs {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        Ok(rpc::encode(REQUEST_TAG, &self.answer(from, rpc::decode(request)?).await))
    }
}

//! A host's requests about submitted apps and about what a job was started with. [`queue`](super::queue) has
//! the rules.

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use replication::NodeId;
use replication::blobs::{BlobRef, PinnedBlob};

use super::queue::{self, Kind, Run, RunFailure, Standing};
use super::{Content, JobName, Jobs, REQUEST_TAG, Request, fetch};
use crate::{Error, rpc};

/// The maximum size of a submitted app. Every machine stores a copy and unpacks it.
pub const MAX_APP_BYTES: u64 = 1_000_000_000;

impl Jobs {
    /// Queues the folder `app` as `job`. A repeated request with the same `id` has no further effect. If
    /// `replaces` is true, the job may exist, and then continues from its newest checkpoint.
    ///
    /// # Errors
    /// [`Error::Refused`] if the job exists, [`Error::Leased`] if it runs, and the errors of a put.
    pub async fn submit(
        &self,
        job: &JobName,
        id: u64,
        app: &PinnedBlob,
        replaces: bool,
    ) -> Result<(), Error> {
        self.call(Request::Submit { job: job.clone(), id, app: app.into(), replaces }).await
    }

    /// Returns the submitted runs that have not ended, as far as this host knows. It is the turn of the first.
    pub(crate) async fn queued_runs(&self) -> Result<Vec<Run>, Error> {
        Ok(queue::queue(queue::submissions(&self.store().list().await?)))
    }

    pub(crate) async fn open_app(&self, run: &Run) -> Result<PinnedBlob, Error> {
        let BlobRef { digest, bytes } = run.app;
        let content = Content { digest, bytes, is_folder: true };
        Ok(fetch(&self.node, Kind::App.slot(&run.job), content, &[]).await?)
    }

    /// Marks the job of `run` as failed until an operator resumes it, so that the next run can start.
    pub(crate) async fn abandon(&self, run: &Run, error: String) -> Result<(), Error> {
        self.call(Request::Abandon { job: run.job.clone(), attempt: run.attempt, error }).await
    }

    /// Returns a number that changes when an operator resumes `job`, rolls it back or deletes it.
    pub(crate) async fn attempt(&self, job: &JobName) -> Result<u64, Error> {
        self.call(Request::Attempt { job: job.clone() }).await
    }

    /// Records that this host runs submitted apps, and which run it has given up.
    pub(crate) fn accept_runs(&self, failure: Option<RunFailure>) {
        *self.standing.lock() = Standing { node: self.node.id(), accepts_runs: true, failure };
    }

    /// Asks the hosts whether they run submitted apps. Those that do not answer are left out.
    pub async fn standings(&self) -> Vec<Standing> {
        let transport = &self.node.planes.learning;
        let ask = async |host: NodeId| {
            let request = rpc::encode(REQUEST_TAG, &Request::Standing);
            rpc::typed(rpc::ask(transport, host, request, rpc::REPLY_TIMEOUT).await).ok()
        };
        let peers = self.connected().borrow().clone();
        let mut all: Vec<Standing> =
            join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect();
        all.push(self.standing.lock().clone());
        all.sort_by_key(|standing| standing.node);
        all
    }

    /// Returns what the job's trainers have [recorded](Self::record_inputs), if anything.
    pub(crate) async fn inputs(&self, job: &JobName) -> Result<Option<Vec<u8>>, Error> {
        let Some(content) = self.call(Request::Inputs { job: job.clone() }).await? else { return Ok(None) };
        let blob = fetch(&self.node, Kind::Inputs.slot(job), content, &[]).await?;
        Ok(Some(blob.read(0..blob.size()).map_ok(Vec::from).try_concat().await?))
    }

    /// Records what the job was started with, under the lease `token`, or while nobody holds the lease.
    pub(crate) async fn record_inputs(
        &self,
        job: &JobName,
        token: Option<u64>,
        inputs: &[u8],
    ) -> Result<(), Error> {
        let mut upload = self.store().blobs().upload_file();
        upload.write(inputs).await?;
        let blob = upload.finish().await?;
        self.call(Request::SetInputs { job: job.clone(), token, inputs: (&blob).into() }).await
    }
}

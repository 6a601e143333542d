//! The routes for checkpoints, leases and leadership.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt, stream};
use http_server::MAX_CONNECTIONS;
use replication::blobs::PinnedBlob;
use replication::checkpoint::{FileEntry, FileKind};
use replication::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::extract::{Code, Empty, Json, LeaderInfo, Path, Problem, Query, Ready, has_content_type};
use super::{Readiness, TAR, archive};
use crate::Error;
use crate::jobs::{
    Activity, Catalog, Change, Control, Fence, Identity, JobName, JobStatus, Jobs, LeaseClaim, LeaseState,
    LogPart, Metrics, PutOptions, Release, Retention, RetentionChange, Saved, Stored, Terms,
};

/// How often a streaming response repeats its last line, so that the client can distinguish an idle daemon
/// from a hung daemon.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of streaming responses. The other connections remain for checkpoints and status requests.
const MAX_STREAMS: usize = MAX_CONNECTIONS / 2;

type Answer<T> = Result<Json<T>, Problem>;

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(leader))
        .routes(routes!(claim_leadership))
        .routes(routes!(step_down))
        .routes(routes!(transfer_progress))
        .routes(routes!(list))
        .routes(routes!(delete))
        .routes(routes!(lease))
        .routes(routes!(progress))
        .routes(routes!(flush))
        .routes(routes!(finish))
        .routes(routes!(release))
        .routes(routes!(statuses))
        .routes(routes!(log, log_failed_output))
        .routes(routes!(job_metrics))
        .routes(routes!(stop))
        .routes(routes!(resume))
        .routes(routes!(retention, set_retention))
        .routes(routes!(job_identity, restore_identity))
        .routes(routes!(rollback))
        .routes(routes!(history))
        .routes(routes!(download, upload))
        .routes(routes!(pin, unpin))
        .routes(routes!(files))
        .routes(routes!(download_file))
        .layer(Extension(Streams(Arc::new(Semaphore::new(MAX_STREAMS)))))
}

/// Limits the responses that stay open indefinitely, so that they cannot take all of the server's
/// connections.
#[derive(Clone)]
struct Streams(Arc<Semaphore>);

impl Streams {
    fn reserve(self) -> Result<OwnedSemaphorePermit, Error> {
        self.0.try_acquire_owned().map_err(|_| {
            Error::Refused(format!(
                "this host already serves its limit of {MAX_STREAMS} clients that hold a lease, wait for one or \
                 follow the leader; stop some of them, or run this job on another host"
            ))
        })
    }
}

/// A retained checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub(crate) struct CheckpointInfo {
    pub(crate) job: JobName,
    pub(crate) round: u64,
    /// The epoch (the leader's term) in which the checkpoint was written.
    pub(crate) epoch: String,
    /// Identifies the checkpoint's content. For a file of up to 256 KiB, this is the file's BLAKE3 hash. For
    /// a larger file or a folder, it is the hash of the list of chunks.
    pub(crate) digest: String,
    /// Size of the file, or of all files of the folder.
    pub(crate) bytes: u64,
    pub(crate) folder: bool,
    pub(crate) metric: Option<f64>,
    pub(crate) pinned: bool,
    /// The nodes that are known to store the checkpoint. Filled in only in the response to an upload, and
    /// in a job's list of checkpoints with `replicas=true`.
    pub(crate) replicas: Vec<u64>,
    /// What the whole job takes in this host's store, with its older checkpoints, the rounds that a Flower job
    /// keeps for a replay, its app and its log. Filled in only in the list of jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) held_bytes: Option<u64>,
}

impl CheckpointInfo {
    fn new(job: &JobName, stored: &Stored) -> Self {
        let Stored { round, epoch, content, metric, pinned, ref replicas } = *stored;
        Self {
            job: job.clone(),
            round,
            epoch: epoch.to_string(),
            digest: content.digest.to_hex(),
            bytes: content.bytes,
            folder: content.is_folder,
            metric,
            pinned,
            replicas: replicas.iter().map(|node| node.0).collect(),
            held_bytes: None,
        }
    }

    pub(crate) fn all(catalog: &Catalog) -> Vec<Self> {
        catalog.checkpoints.iter().map(|stored| Self::new(&catalog.job, stored)).collect()
    }
}

/// Streams `lines`, and holds `place` until the response ends.
fn json_lines<T: Serialize>(
    place: OwnedSemaphorePermit,
    lines: impl Stream<Item = T> + Send + 'static,
) -> Response {
    let line = move |value: T| {
        let _held = &place;
        Ok::<_, Infallible>(serde_json::to_string(&value).unwrap_or_default() + "\n")
    };
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines.map(line))).into_response()
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Follow {
    /// Keep the response open, and send a line whenever the leader changes and at least every 5 s.
    #[serde(default)]
    follow: bool,
}

/// Get the cluster's current leader.
#[utoipa::path(get, path = "/v1/leader", params(Follow), responses((status = 200, body = LeaderInfo)))]
async fn leader(
    Ready(jobs): Ready,
    Extension(streams): Extension<Streams>,
    Query(Follow { follow }): Query<Follow>,
) -> Result<Response, Problem> {
    if !follow {
        return Ok(Json(LeaderInfo::new(&jobs, jobs.leader())).into_response());
    }
    let mut epochs = jobs.store().aggregator();
    let connected = jobs.connected();
    epochs.mark_changed();
    Ok(json_lines(
        streams.reserve()?,
        stream::unfold((jobs, epochs, connected), |(jobs, mut epochs, mut connected)| async {
            let changed = async {
                tokio::select! {
                    changed = epochs.changed() => changed,
                    Ok(()) = connected.changed() => Ok(()),
                }
            };
            // The stream ends when the store is closed.
            timeout(HEARTBEAT_INTERVAL, changed).await.unwrap_or(Ok(())).ok()?;
            Some((LeaderInfo::new(&jobs, jobs.leader()), (jobs, epochs, connected)))
        }),
    ))
}

/// Make this node the leader.
#[utoipa::path(post, path = "/v1/leader/claim", request_body = Empty, responses((status = 200, body = LeaderInfo)))]
async fn claim_leadership(Ready(jobs): Ready, _: Json<Empty>) -> Answer<LeaderInfo> {
    Ok(Json(LeaderInfo::new(&jobs, Some(jobs.lead().await?))))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct StepDown {
    /// The node that should become the leader. By default the store chooses one.
    to: Option<u64>,
}

/// Transfer leadership to another node. Send this request to the current leader.
#[utoipa::path(post, path = "/v1/leader/step-down", request_body = StepDown, responses((status = 200, body = LeaderInfo)))]
async fn step_down(Ready(jobs): Ready, Json(StepDown { to }): Json<StepDown>) -> Answer<LeaderInfo> {
    let epoch = jobs.step_down(to.map(NodeId)).await.map_err(|error| Problem::of(&jobs, error))?;
    Ok(Json(LeaderInfo::new(&jobs, Some(epoch))))
}

#[derive(Serialize, ToSchema)]
struct TransferProgress {
    progress: u64,
}

/// Get a counter that changes while this node sends or receives checkpoint data, or its slow disk writes it.
///
/// A client can poll it to tell a slow upload from a stuck one.
#[utoipa::path(get, path = "/v1/progress", responses((status = 200, body = TransferProgress)))]
async fn transfer_progress(Ready(jobs): Ready) -> Json<TransferProgress> {
    Json(TransferProgress { progress: jobs.node().progress() })
}

/// List the newest checkpoint of every job.
#[utoipa::path(get, path = "/v1/jobs", responses((status = 200, body = [CheckpointInfo])))]
async fn list(Ready(jobs): Ready) -> Answer<Vec<CheckpointInfo>> {
    let newest = |catalog: &Catalog| Some(CheckpointInfo::new(&catalog.job, catalog.newest()?));
    let mut listed: Vec<CheckpointInfo> = jobs.list().await?.iter().filter_map(newest).collect();

    let held = jobs.held_bytes(listed.iter().map(|info| &info.job));
    for (info, bytes) in listed.iter_mut().zip(held) {
        info.held_bytes = Some(bytes);
    }
    Ok(Json(listed))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct OfJob {
    pub(super) job: JobName,
}

/// Delete a job's checkpoints and end its lease. The name may be used again.
#[utoipa::path(delete, path = "/v1/jobs/{job}", params(OfJob), responses((status = 204)))]
async fn delete(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Result<StatusCode, Problem> {
    jobs.change(&job, Change::Delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LeaseRequest {
    /// End the lease if its holder neither stores a checkpoint, reads one nor reports progress for this many
    /// seconds. A slow request counts as progress while it moves bytes; one that hangs or keeps failing does not.
    progress_timeout_s: Option<f64>,
    /// Give the lease to a standby only after this host has been silent for this many seconds. The minimum is
    /// the upper election timeout. That is also the default, unless the host has saves that are not replicated yet.
    lease_timeout_s: Option<f64>,
    /// Refuse checkpoints under this lease that are not folders, or that have no data.
    #[serde(default)]
    folders_only: bool,
}

fn duration(field: &str, seconds: Option<f64>) -> Result<Option<Duration>, Problem> {
    let positive = |seconds| Duration::try_from_secs_f64(seconds).ok().filter(|limit| !limit.is_zero());
    let invalid = || Problem::bad(format_args!("{field} must be above 0 and below 1e19"));
    seconds.map(|seconds| positive(seconds).ok_or_else(invalid)).transpose()
}

/// Wait for a job's lease, and hold it while the connection stays open.
///
/// The response is a stream of JSON lines with the lease's state: one for every change, and at least one
/// every 5 s. The stream ends after the state `lost` or `finished`.
///
/// A host serves at most 256 such streams, and answers further requests with the error `refused`.
#[utoipa::path(post, path = "/v1/jobs/{job}/lease", params(OfJob), request_body = LeaseRequest,
    responses((status = 200, body = LeaseState, content_type = "application/x-ndjson")))]
async fn lease(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Extension(streams): Extension<Streams>,
    Json(request): Json<LeaseRequest>,
) -> Result<Response, Problem> {
    let terms = Terms {
        progress_timeout: duration("progress_timeout_s", request.progress_timeout_s)?,
        lease_timeout: duration("lease_timeout_s", request.lease_timeout_s)?,
        folders_only: request.folders_only,
    };
    let place = streams.reserve()?;
    let mut claim = jobs.claim(job, terms);
    claim.state.mark_changed();
    Ok(json_lines(
        place,
        stream::unfold(Some(claim), |claim: Option<LeaseClaim>| async {
            let mut claim = claim?;
            let _ = timeout(HEARTBEAT_INTERVAL, claim.state.changed()).await;
            let state = claim.state.borrow_and_update().clone();
            let next = (!state.is_final()).then_some(claim);
            Some((state, next))
        }),
    ))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LeaseQuery {
    /// The fencing token that was returned when the lease was granted.
    lease: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ProgressReport {
    /// Replaces the lease's progress timeout.
    progress_timeout_s: Option<f64>,
    /// Why a save has failed. Such a report is not progress, and the job cannot be finished until a later save
    /// succeeds.
    error: Option<String>,
}

/// Report that the lease holder is making progress, which restarts the lease's progress timeout, or that it
/// could not save.
#[utoipa::path(post, path = "/v1/jobs/{job}/progress", params(OfJob, LeaseQuery), request_body = ProgressReport, responses((status = 204)))]
async fn progress(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    Json(report): Json<ProgressReport>,
) -> Result<StatusCode, Problem> {
    let limit = duration("progress_timeout_s", report.progress_timeout_s)?;
    match report.error {
        Some(error) => jobs.report_error(&job, lease, &error)?,
        None => jobs.begin(&job, Fence::Lease(lease))?.succeeded(),
    }
    if let Some(limit) = limit {
        jobs.set_progress_timeout(&job, lease, limit)?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Wait until the lease holder's last deferred checkpoint is replicated.
#[utoipa::path(post, path = "/v1/jobs/{job}/flush", params(OfJob, LeaseQuery), request_body = Empty,
    responses((status = 200, description = "The newest checkpoint that the holder has stored.", body = Option<CheckpointInfo>)))]
async fn flush(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    _: Json<Empty>,
) -> Answer<Option<CheckpointInfo>> {
    let stored = jobs.flush(&job, lease).await?;
    Ok(Json(stored.map(|stored| CheckpointInfo::new(&job, &stored))))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Finisher {
    /// The fencing token of the job's lease. Only a stopped job can be finished without one.
    lease: Option<u64>,
}

/// Mark a job as finished. It gets no new lease until it is resumed, rolled back or deleted.
///
/// The error is `refused` if the last save has failed.
#[utoipa::path(post, path = "/v1/jobs/{job}/finish", params(OfJob, Finisher), request_body = Empty, responses((status = 204)))]
async fn finish(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(Finisher { lease }): Query<Finisher>,
    _: Json<Empty>,
) -> Result<StatusCode, Problem> {
    match lease {
        Some(token) => jobs.release(&job, token, Release::Finished).await?,
        None => jobs.control(&job, Control::Finish).await?,
    }
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ReleaseRequest {
    /// Why the training program has failed. Without it, the program was stopped on purpose.
    error: Option<String>,
}

/// End a lease without finishing the job, so that a standby can continue.
///
/// A training program that only closes its connection counts as failed.
#[utoipa::path(post, path = "/v1/jobs/{job}/release", params(OfJob, LeaseQuery), request_body = ReleaseRequest, responses((status = 204)))]
async fn release(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    Json(ReleaseRequest { error }): Json<ReleaseRequest>,
) -> Result<StatusCode, Problem> {
    jobs.release(&job, lease, error.map_or(Release::Stopped, Release::Failed)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List the state of every job.
#[utoipa::path(get, path = "/v1/status/jobs", responses((status = 200, body = [JobStatus])))]
async fn statuses(Ready(jobs): Ready) -> Answer<Vec<JobStatus>> {
    Ok(Json(jobs.statuses().await?))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LogQuery {
    /// The field `next` of an earlier response. By default, the log is read from its start.
    #[serde(default)]
    from: u64,
}

/// Read a job's log: its events, the last output of failed commands, and the output of a Flower ServerApp.
#[utoipa::path(get, path = "/v1/jobs/{job}/log", params(OfJob, LogQuery), responses((status = 200, body = LogPart)))]
async fn log(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LogQuery { from }): Query<LogQuery>,
) -> Answer<LogPart> {
    Ok(Json(jobs.log(&job, from).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct FailedOutput {
    /// What the command has printed last. The log keeps 50 lines.
    output: String,
}

/// Add the last output of a failed training program to its job's log. Its lease may have ended already.
#[utoipa::path(post, path = "/v1/jobs/{job}/log", params(OfJob, LeaseQuery), request_body = FailedOutput, responses((status = 204)))]
async fn log_failed_output(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    Json(FailedOutput { output }): Json<FailedOutput>,
) -> Result<StatusCode, Problem> {
    jobs.log_failed_output(&job, lease, output).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Read the metrics of a job's Flower app, as the status page plots them. Long series are thinned.
#[utoipa::path(get, path = "/v1/jobs/{job}/metrics", params(OfJob), responses((status = 200, body = Object)))]
async fn job_metrics(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Answer<Metrics> {
    Ok(Json(jobs.metrics(&job).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct StopRequest {
    /// End the lease at once, so that its holder cannot save.
    #[serde(default)]
    force: bool,
}

/// Stop a job: ask its training program to save and release the lease, and grant no new lease until the job is resumed.
#[utoipa::path(post, path = "/v1/jobs/{job}/stop", params(OfJob), request_body = StopRequest, responses((status = 204)))]
async fn stop(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(StopRequest { force }): Json<StopRequest>,
) -> Result<StatusCode, Problem> {
    jobs.control(&job, Control::Stop { force }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Let a stopped, failed or finished job run again, from its newest checkpoint.
#[utoipa::path(post, path = "/v1/jobs/{job}/resume", params(OfJob), request_body = Empty, responses((status = 204)))]
async fn resume(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    _: Json<Empty>,
) -> Result<StatusCode, Problem> {
    jobs.control(&job, Control::Resume).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get what tells a job from others of the same name, for a backup.
#[utoipa::path(get, path = "/v1/jobs/{job}/identity", params(OfJob), responses((status = 200, body = Identity)))]
async fn job_identity(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Answer<Identity> {
    Ok(Json(jobs.identity(&job).await?))
}

/// Give a job the identity that a backup has recorded, before its checkpoints are restored.
#[utoipa::path(put, path = "/v1/jobs/{job}/identity", params(OfJob), request_body = Identity, responses((status = 204)))]
async fn restore_identity(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(identity): Json<Identity>,
) -> Result<StatusCode, Problem> {
    jobs.restore_identity(&job, identity).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get a job's retention policy, which selects the checkpoints to keep.
#[utoipa::path(get, path = "/v1/jobs/{job}/retention", params(OfJob), responses((status = 200, body = Retention)))]
async fn retention(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Answer<Retention> {
    Ok(Json(jobs.catalog(&job, None).await?.retention))
}

/// Change the given settings of a job's retention policy. Checkpoints that the new policy does not keep are deleted at
/// once.
#[utoipa::path(put, path = "/v1/jobs/{job}/retention", params(OfJob), request_body = RetentionChange, responses((status = 200, body = Retention)))]
async fn set_retention(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(change): Json<RetentionChange>,
) -> Answer<Retention> {
    let retention = change.applied_to(jobs.catalog(&job, None).await?.retention);
    Ok(Json(jobs.change(&job, Change::Retain(retention)).await?.retention))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Rollback {
    /// The round to roll back to. The job must still have its checkpoint.
    round: u64,
}

/// Drop the checkpoints after a round, and end the lease, so that the job resumes from that round.
#[utoipa::path(post, path = "/v1/jobs/{job}/rollback", params(OfJob), request_body = Rollback,
    responses((status = 200, description = "The remaining checkpoints.", body = [CheckpointInfo])))]
async fn rollback(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(Rollback { round }): Json<Rollback>,
) -> Answer<Vec<CheckpointInfo>> {
    Ok(Json(CheckpointInfo::all(&jobs.change(&job, Change::Rollback { round }).await?)))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Reader {
    /// The fencing token of the job's lease, which its holder must pass to resume.
    lease: Option<u64>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Lister {
    /// The fencing token of the job's lease, which its holder must pass to resume.
    lease: Option<u64>,
    /// Ask all hosts which checkpoints they have intact, and list those hosts in `replicas`.
    #[serde(default)]
    replicas: bool,
}

/// List the retained checkpoints of a job, newest first.
#[utoipa::path(get, path = "/v1/jobs/{job}/checkpoints", params(OfJob, Lister), responses((status = 200, body = [CheckpointInfo])))]
async fn history(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(Lister { lease, replicas }): Query<Lister>,
) -> Answer<Vec<CheckpointInfo>> {
    let catalog = if replicas {
        jobs.catalog_with_replicas(&job, lease).await
    } else {
        jobs.catalog(&job, lease).await
    };
    Ok(Json(CheckpointInfo::all(&catalog?)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct OfRound {
    job: JobName,
    /// A round number. A read may instead use `latest` for the newest round, and a write may use `next` for
    /// the round after the newest.
    round: String,
}

impl OfRound {
    /// Parses the round. Returns `None` if it is the keyword `word`.
    fn round(&self, word: &str) -> Result<Option<u64>, Problem> {
        let number = (self.round != word).then(|| self.round.parse()).transpose();
        number.map_err(|_| Problem::bad(format_args!("round {}: use a number, or {word}", self.round)))
    }

    async fn open(&self, jobs: &Jobs, lease: Option<u64>) -> Result<Opened, Problem> {
        let mut activity = jobs.begin(&self.job, lease.map_or(Fence::Unleased, Fence::Lease))?;
        let opened = jobs.open(&self.job, self.round("latest")?, lease).await;
        if matches!(opened, Ok(_) | Err(Error::NoCheckpoint(_))) {
            activity.succeeded();
        }
        let (stored, blob) = opened?;
        Ok(Opened { stored, blob, activity })
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct OfNumber {
    job: JobName,
    round: u64,
}

/// Pin a checkpoint, so that the job's retention policy does not delete it.
#[utoipa::path(put, path = "/v1/jobs/{job}/checkpoints/{round}/pin", params(OfNumber), responses((status = 204)))]
async fn pin(
    Ready(jobs): Ready,
    Path(OfNumber { job, round }): Path<OfNumber>,
) -> Result<StatusCode, Problem> {
    jobs.change(&job, Change::Pin { round, pinned: true }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Unpin a checkpoint. It is deleted at once unless the job's retention policy keeps it.
#[utoipa::path(delete, path = "/v1/jobs/{job}/checkpoints/{round}/pin", params(OfNumber), responses((status = 204)))]
async fn unpin(
    Ready(jobs): Ready,
    Path(OfNumber { job, round }): Path<OfNumber>,
) -> Result<StatusCode, Problem> {
    jobs.change(&job, Change::Pin { round, pinned: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// One file in a checkpoint that is a folder.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct FileInfo {
    pub(crate) path: String,
    pub(crate) bytes: u64,
    /// Nanoseconds since 1970. Absent if the time is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) modified_ns: Option<u64>,
}

/// List the regular files of a checkpoint that is a folder.
#[utoipa::path(get, path = "/v1/jobs/{job}/checkpoints/{round}/files", params(OfRound, Reader), responses((status = 200, body = [FileInfo])))]
async fn files(
    Ready(jobs): Ready,
    Path(selected): Path<OfRound>,
    Query(Reader { lease }): Query<Reader>,
) -> Answer<Vec<FileInfo>> {
    let Opened { blob, .. } = selected.open(&jobs, lease).await?;
    let files =
        blob.files().ok_or_else(|| Problem::new(Code::NotFound, "the checkpoint is a file, not a folder"))?;
    let sizes: BTreeMap<&String, u64> = files.iter().map(|file| (&file.path, file.bytes)).collect();
    let info = |file: &FileEntry| {
        let bytes = match &file.kind {
            FileKind::HardLink(target) => *sizes.get(target)?,
            kind => kind.has_content().then_some(file.bytes)?,
        };
        Some(FileInfo {
            path: file.path.clone(),
            bytes,
            modified_ns: Some(file.modified_ns).filter(|time| *time > 0),
        })
    };
    Ok(Json(files.iter().filter_map(info).collect()))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Downloader {
    /// The fencing token of the job's lease, which its holder must pass to resume.
    lease: Option<u64>,
    /// Leave out the folder `.replay`, in which a Flower job keeps the models of earlier rounds.
    #[serde(default)]
    without_replay: bool,
}

/// Download a checkpoint. A folder is sent as a tar archive. For a file, the `Range` header is supported.
#[utoipa::path(get, path = "/v1/jobs/{job}/checkpoints/{round}", params(OfRound, Downloader), responses(
    (status = 200, content(("application/octet-stream"), ("application/x-tar")),
        headers(("checkpoint-round" = u64), ("checkpoint-epoch" = String), ("checkpoint-digest" = String))),
    (status = 206, content(("application/octet-stream")))))]
async fn download(
    Ready(jobs): Ready,
    Path(selected): Path<OfRound>,
    Query(Downloader { lease, without_replay }): Query<Downloader>,
    request: HeaderMap,
) -> Result<Response, Problem> {
    let opened = selected.open(&jobs, lease).await?;
    let content = if opened.blob.files().is_some() {
        let (length, tar) = archive::write(&opened.blob, !without_replay);
        ([("content-type", TAR.to_owned()), ("content-length", length.to_string())], Body::from_stream(tar))
            .into_response()
    } else {
        file_content(&opened.blob, 0..opened.blob.size(), &request)
    };
    Ok(opened.respond(content))
}

/// Download one file from a checkpoint that is a folder. The `Range` header is supported.
#[utoipa::path(get, path = "/v1/jobs/{job}/checkpoints/{round}/files/{*path}", params(OfRound, ("path" = String, Path), Reader), responses(
    (status = 200, content(("application/octet-stream"))), (status = 206, content(("application/octet-stream")))))]
async fn download_file(
    Ready(jobs): Ready,
    Path((job, round, path)): Path<(JobName, String, String)>,
    Query(Reader { lease }): Query<Reader>,
    request: HeaderMap,
) -> Result<Response, Problem> {
    let opened = OfRound { job, round }.open(&jobs, lease).await?;
    let file = opened
        .blob
        .range_of(&path)
        .ok_or_else(|| Problem::new(Code::NotFound, format_args!("the checkpoint has no file {path:?}")))?;
    let content = file_content(&opened.blob, file, &request);
    Ok(opened.respond(content))
}

struct Opened {
    stored: Stored,
    blob: PinnedBlob,
    activity: Activity,
}

impl Opened {
    fn respond(self, content: Response) -> Response {
        let Self { stored, mut activity, .. } = self;
        let headers = [
            ("checkpoint-round", stored.round.to_string()),
            ("checkpoint-epoch", stored.epoch.to_string()),
            ("checkpoint-digest", stored.content.digest.to_hex()),
        ];
        // A download is progress under the lease for as long as the client keeps reading.
        let advance = move |_: &_| activity.succeeded();
        (headers, content.map(|body| Body::from_stream(body.into_data_stream().inspect(advance))))
            .into_response()
    }
}

/// Streams the byte range `file` of `blob`. If `request` has a `Range` header, streams only that part of the
/// file.
fn file_content(blob: &PinnedBlob, file: Range<u64>, request: &HeaderMap) -> Response {
    let size = file.end - file.start;
    // Ignore `Range` if the request has `If-Range`: the daemon sends no `ETag` or `Last-Modified`, so the
    // condition can never match.
    let asked = request.get(header::RANGE).filter(|_| !request.contains_key(header::IF_RANGE));
    let asked = asked.and_then(|range| parse_range(range.to_str().ok()?, size));

    let content = |part: &Range<u64>| {
        let headers = [
            ("content-type", "application/octet-stream".to_owned()),
            ("content-length", (part.end - part.start).to_string()),
            ("accept-ranges", "bytes".to_owned()),
        ];
        (headers, Body::from_stream(blob.read(file.start + part.start..file.start + part.end)))
    };

    match asked {
        None => content(&(0..size)).into_response(),
        Some(part) if part.is_empty() => {
            let problem = Problem::bad(format_args!("the file has {size} bytes"))
                .with_status(StatusCode::RANGE_NOT_SATISFIABLE);
            ([(header::CONTENT_RANGE, format!("bytes */{size}"))], problem).into_response()
        }
        Some(part) => {
            let range = [(header::CONTENT_RANGE, format!("bytes {}-{}/{size}", part.start, part.end - 1))];
            (StatusCode::PARTIAL_CONTENT, range, content(&part)).into_response()
        }
    }
}

/// Parses a `Range` header for a file of `size` bytes. Returns `None` unless the header is exactly one valid
/// range (RFC 9110, 14.2).
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", last) => Some(size.saturating_sub(last.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Writer {
    /// The fencing token of the job's lease. A write without a token is refused while any process holds the
    /// lease.
    lease: Option<u64>,
    /// An alternative to `lease`: the write is accepted only if this node is the leader of this epoch.
    epoch: Option<String>,
    /// A score, such as the loss, by which the job's retention policy selects the best checkpoints. If it is not
    /// finite, the checkpoint is stored without one, and the job's status names the last round with a finite one.
    metric: Option<f64>,
    /// Pin the checkpoint.
    #[serde(default)]
    pin: bool,
    /// Remove the pin of this earlier round in the same write.
    unpin: Option<u64>,
    /// With the round `next`: replace the data of the newest checkpoint, which must have this digest, instead of adding
    /// a round. It keeps its round, metric and pin.
    #[param(value_type = Option<String>)]
    amend: Option<replication::Digest>,
    /// With `lease`: answer 202 once the checkpoint is on this host's disk, and replicate it in the background. It is
    /// dropped if a newer one replaces it, or if this host loses the lease.
    #[serde(default)]
    defer: bool,
}

impl Writer {
    fn fence(&self) -> Result<Fence, Problem> {
        let parse = |epoch: &str| {
            let (counter, node) = epoch.split_once('@')?;
            Some(Epoch { counter: counter.parse().ok()?, node: NodeId(node.parse().ok()?) })
        };
        match (self.lease, self.epoch.as_deref().map(parse)) {
            (None, None) => Ok(Fence::Unleased),
            (Some(token), None) => Ok(Fence::Lease(token)),
            (None, Some(Some(epoch))) => Ok(Fence::Epoch(epoch)),
            (None, Some(None)) => {
                Err(Problem::bad("the epoch is invalid; use the one that /v1/leader reports"))
            }
            (Some(_), Some(_)) => Err(Problem::bad("give a lease or an epoch, not both")),
        }
    }
}

/// Upload a checkpoint: a file, or a folder as an uncompressed tar archive.
///
/// The response is sent once the checkpoint is replicated, unless it is deferred.
///
/// The round must be higher than the job's newest round. As an exception, the newest checkpoint may be
/// uploaded again, which changes nothing, so a retry is safe.
#[utoipa::path(put, path = "/v1/jobs/{job}/checkpoints/{round}", params(OfRound, Writer),
    request_body(content(("application/octet-stream"), ("application/x-tar"))),
    responses((status = 200, body = CheckpointInfo), (status = 202, description = "Deferred: not replicated yet.", body = Saved)))]
async fn upload(
    ready: Result<Ready, Problem>,
    selected: Result<Path<OfRound>, Problem>,
    writer: Result<Query<Writer>, Problem>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let mut body = body.into_data_stream();
    let answer = async {
        let Ready(jobs) = ready?;
        let Path(selected) = selected?;
        let Query(writer) = writer?;
        let job = &selected.job;
        let round = selected.round("next")?;
        let fence = writer.fence()?;
        let Writer { metric, pin, unpin, amend, .. } = writer;
        let options = PutOptions { round, pin, unpin, amend, ..PutOptions::with_metric(metric) };
        if writer.amend.is_some()
            && (writer.defer || options != PutOptions { amend: writer.amend, ..PutOptions::default() })
        {
            return Err(Problem::bad(
                "with `amend`, use the round `next`, and leave out metric, pin, unpin and defer",
            ));
        }

        let response = async {
            let mut activity = jobs.begin(job, fence)?;
            if let Fence::Lease(token) = fence {
                if options.amend.is_some() {
                    jobs.require_saved(job, token)?;
                }
                jobs.begin_upload(job, token).await?;
            }

            let blob = receive(&jobs, job, &headers, &mut activity.receiving(&mut body)).await?;
            if let (Fence::Lease(token), true) = (fence, writer.defer) {
                let saved = jobs.save(job, token, blob, options).await?;
                // Saves that never reach a replica are no progress.
                if saved.failure.is_none() {
                    activity.stored(saved.round);
                }
                return Ok((StatusCode::ACCEPTED, Json(saved)).into_response());
            }

            let stored = jobs.commit_with(job, fence, blob, options).await?;
            activity.stored(stored.round);
            Ok(Json(CheckpointInfo::new(job, &stored)).into_response())
        };
        response.await.map_err(|error| Problem::of(&jobs, error))
    };

    let answer: Result<Response, Problem> = answer.await;
    if answer.as_ref().is_err_and(|problem| problem.error != Code::TooLarge) {
        // Read the rest of the body before responding: many clients read the response only after they have
        // sent the whole request.
        while let Some(Ok(_)) = body.next().await {}
    }
    answer
}

/// Streams a request's body into the chunk store.
async fn receive(
    jobs: &Jobs,
    job: &JobName,
    headers: &HeaderMap,
    body: &mut (impl Stream<Item = Result<Bytes, axum::Error>> + Unpin),
) -> Result<PinnedBlob, Error> {
    if has_content_type(headers, TAR) {
        return archive::read(body, jobs.store().blobs().upload_folder().of_slot(job.slot())).await;
    }
    let mut upload = jobs.store().blobs().upload_file().of_slot(job.slot());
    while let Some(bytes) = body.next().await {
        upload.write(&bytes.map_err(archive::incomplete)?).await?;
    }
    Ok(upload.finish().await?)
}

//! The routes that upload and download the data of checkpoints.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use replication::blobs::PinnedBlob;
use replication::checkpoint::{FileEntry, FileKind};
use replication::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{Answer, CheckpointInfo};
use crate::Error;
use crate::error::check_size;
use crate::http::extract::{Code, Json, Path, Problem, Query, Ready, has_content_type};
use crate::http::{TAR, archive};
use crate::jobs::{Activity, Fence, JobName, Jobs, PutOptions, Readiness, Saved, Stored};

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(transfer_progress))
        .routes(routes!(download, upload))
        .routes(routes!(files))
        .routes(routes!(download_file))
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

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Reader {
    /// The fencing token of the job's lease, which its holder must pass to resume.
    lease: Option<u64>,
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
    let length = headers.get("content-length").and_then(|length| length.to_str().ok()?.parse().ok());
    let announced_bytes: u64 = length.unwrap_or(0);
    if has_content_type(headers, TAR) {
        check_size(announced_bytes.saturating_sub(archive::MAX_OVERHEAD_BYTES))?;
        return archive::read(body, jobs.store().blobs().upload_folder().of_slot(job.slot())).await;
    }

    check_size(announced_bytes)?;
    let mut upload = jobs.store().blobs().upload_file().of_slot(job.slot());
    while let Some(bytes) = body.next().await {
        upload.write(&bytes.map_err(archive::incomplete)?).await?;
    }
    Ok(upload.finish().await?)
}

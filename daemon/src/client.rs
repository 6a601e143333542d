//! The HTTP client with which the subcommands talk to the local daemon.

use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::body::Body;
use axum::http::{Method, Request, Response, header};
use bytes::{Buf as _, Bytes};
use common::user::{ROOT_UID, User, is_own_or_root, own_uid};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use http_server::Socket;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use indicatif::ProgressBar;
use replication::blobs::PinnedBlob;
use replication::checkpoint::FileEntry;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::BadInput;
use crate::error::check_size;
use crate::folder::{self, Checksums, PIECE_BYTES, Source};
use crate::http::{CheckpointInfo, Code, Endpoint, JSON, Problem, TAR, archive};
use crate::jobs::{Identity, JobName, JobStatus, LeaseState, PutOptions, Saved, Terms};

/// Pause before a request is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits for a cluster that is starting or electing a leader.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a daemon may take from its start until it listens.
const DAEMON_START: Duration = Duration::from_secs(5);
/// The environment variable that names another user whose daemon may be used.
pub(crate) const OWNER_VARIABLE: &str = "CHECKPOINT_STORE_OWNER";

/// The daemon did not answer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoAnswer(String);

/// Returns the API error code, if `error` is an error response from the daemon.
pub(crate) fn code_of(error: &anyhow::Error) -> Option<Code> {
    error.downcast_ref::<Problem>().map(|problem| problem.error)
}

/// Returns whether this process may use a daemon or a folder of user `uid`.
pub(crate) fn is_trusted(uid: u32) -> bool {
    let is_named_by = |variable| {
        std::env::var(variable).is_ok_and(|name| name.parse().is_ok_and(|user: User| user.uid == uid))
    };
    is_own_or_root(uid) || is_named_by(OWNER_VARIABLE) || (own_uid() == ROOT_UID && is_named_by("SUDO_UID"))
}

#[derive(Debug, Clone)]
pub(crate) struct Client {
    pub(crate) endpoint: Endpoint,
    retry_timeout: Duration,
}

impl Client {
    /// Creates a client that sends each request once.
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, retry_timeout: Duration::ZERO }
    }

    /// Returns a client that repeats a request while the cluster is unavailable, until `retry_timeout` has
    /// passed since the first failure. It also waits briefly for a daemon that is just starting.
    pub(crate) fn retrying(&self, retry_timeout: Duration) -> Self {
        Self { endpoint: self.endpoint.clone(), retry_timeout }
    }

    async fn retry<T>(&self, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut failed_at = None;
        loop {
            let error = match attempt().await {
                Err(error) => error,
                done => return done,
            };
            let limit = match code_of(&error) {
                Some(Code::Unavailable | Code::NotReady) => self.retry_timeout,
                _ if error.is::<NoAnswer>() => self.retry_timeout.min(DAEMON_START),
                _ => Duration::ZERO,
            };
            if failed_at.get_or_insert_with(Instant::now).elapsed() >= limit {
                return Err(error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub(crate) fn broke_off(&self, error: impl std::fmt::Display) -> NoAnswer {
        NoAnswer(format!("the daemon at {} stopped answering ({error}); see its log", self.endpoint))
    }

    /// Connects to the daemon, unless it is another user's, who could read the checkpoints and supply false ones.
    async fn connect(&self) -> anyhow::Result<Box<dyn Socket>> {
        let endpoint = &self.endpoint;
        let socket = match endpoint.connect().await {
            Ok(socket) => socket,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => bail!(BadInput(format!(
                "no permission to use {endpoint}; run this as the daemon's user, or set --url to your own daemon"
            ))),
            Err(error) => bail!(NoAnswer(format!(
                "no daemon answers at {endpoint} ({error}); start `checkpoint-store serve` on this host, or set --url"
            ))),
        };

        // The daemon may have exited a moment ago.
        let unowned = || {
            NoAnswer(format!(
                "no process of this host owns {endpoint}; start `checkpoint-store serve`, or use a Unix socket"
            ))
        };
        let uid = socket.server_uid().ok_or_else(unowned)?;
        if !is_trusted(uid) {
            let owner = User::from_uid(uid);
            bail!(BadInput(format!(
                "the daemon at {endpoint} belongs to user {owner}; start your own with `checkpoint-store serve` and set \
                 CHECKPOINT_STORE_URL, or to trust this one, set {OWNER_VARIABLE}={owner}"
            )));
        }
        Ok(socket)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Body,
    ) -> anyhow::Result<Response<Incoming>> {
        let socket = self.connect().await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        // The connection task exits when the response is dropped.
        tokio::spawn(connection);
        let request = Request::builder().method(method).uri(path).header(header::HOST, "localhost");
        let response =
            sender.send_request(request.header(header::CONTENT_TYPE, content_type).body(body)?).await;
        let response = response.map_err(|error| self.broke_off(error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.parse::<Problem>(&self.body(response).await?)?.into())
    }

    async fn body(&self, response: Response<Incoming>) -> anyhow::Result<Bytes> {
        Ok(response.into_body().collect().await.map_err(|error| self.broke_off(error))?.to_bytes())
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> anyhow::Result<T> {
        serde_json::from_slice(if body.is_empty() { b"null" } else { body }).with_context(|| {
            format!("{} does not answer like a checkpoint-store of this version; check --url", self.endpoint)
        })
    }

    async fn exchange(&self, method: Method, path: &str, json: Bytes) -> anyhow::Result<Bytes> {
        self.retry(async || {
            self.body(self.send(method.clone(), path, JSON, json.clone().into()).await?).await
        })
        .await
    }

    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        self.parse(&self.exchange(method, path, serde_json::to_vec(body)?.into()).await?)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.parse(&self.exchange(Method::GET, path, Bytes::new()).await?)
    }

    /// Returns the status of every job. Waits for a leader with a quorum, so the result is not stale.
    pub(crate) async fn jobs(&self) -> anyhow::Result<Vec<JobStatus>> {
        self.retrying(RETRY_TIMEOUT).get("/v1/status/jobs").await
    }

    /// Returns the status of `job`, if there is such a job.
    pub(crate) async fn find_job(&self, job: &JobName) -> anyhow::Result<Option<JobStatus>> {
        let listed: Vec<JobStatus> = self.get(&format!("/v1/status/jobs?job={job}")).await?;
        Ok(listed.into_iter().find(|status| status.job == *job))
    }

    /// Like [`jobs`](Self::jobs), for one `job`. Fails with [`BadInput`] if there is no such job.
    pub(crate) async fn job(&self, job: &JobName) -> anyhow::Result<JobStatus> {
        let found = self.retrying(RETRY_TIMEOUT).find_job(job).await?;
        Ok(found
            .ok_or_else(|| BadInput(format!("there is no job {job}; `checkpoint-store jobs` lists them")))?)
    }

    pub(crate) async fn identity(&self, job: &JobName) -> anyhow::Result<Identity> {
        self.get(&format!("/v1/jobs/{job}/identity")).await
    }

    /// Requests the lease of `job`. Dropping the returned claim withdraws the request or releases the lease.
    pub(crate) async fn claim(&self, job: &JobName, terms: Terms) -> anyhow::Result<Claim> {
        let request = serde_json::json!({
            "progress_timeout_s": terms.progress_timeout.map(|limit| limit.as_secs_f64()),
            "lease_timeout_s": terms.lease_timeout.map(|limit| limit.as_secs_f64()),
            "folders_only": terms.folders_only,
        });
        let response = self
            .send(Method::POST, &format!("/v1/jobs/{job}/lease"), JSON, request.to_string().into())
            .await?;
        Ok(Claim { body: response.into_body(), buffer: Vec::new() })
    }

    /// Stores `source` without a lease, and returns once it is replicated.
    pub(crate) async fn put(
        &self,
        job: &JobName,
        source: Arc<Source>,
        options: PutOptions,
        bar: &ProgressBar,
    ) -> anyhow::Result<CheckpointInfo> {
        self.send_source(Method::PUT, &put_path(job, options), source, bar).await
    }

    /// Like [`put`](Self::put), as the holder of the `lease` if there is one.
    pub(crate) async fn put_as(
        &self,
        job: &JobName,
        lease: Option<u64>,
        source: Arc<Source>,
        options: PutOptions,
    ) -> anyhow::Result<CheckpointInfo> {
        let lease = lease.map(|token| format!("&lease={token}")).unwrap_or_default();
        self.send_source(Method::PUT, &(put_path(job, options) + &lease), source, &ProgressBar::hidden())
            .await
    }

    /// Saves `source` under the lease `token`, and returns once the daemon has it on disk.
    pub(crate) async fn save(
        &self,
        job: &JobName,
        token: u64,
        source: Arc<Source>,
        options: PutOptions,
        bar: &ProgressBar,
    ) -> anyhow::Result<Saved> {
        let path = format!("{}&lease={token}&defer=true", put_path(job, options));
        self.send_source(Method::PUT, &path, source, bar).await
    }

    /// Returns once the daemon has moved no checkpoint bytes for `limit`.
    pub(crate) async fn stalled(&self, limit: Duration) {
        let mut deadline = Instant::now() + limit;
        let mut previous = None;
        while Instant::now() < deadline {
            let asked = timeout_at(deadline, self.get::<serde_json::Value>("/v1/progress"));
            if let Ok(Ok(progress)) = asked.await
                && previous.replace(progress.clone()) != Some(progress)
            {
                deadline = Instant::now() + limit;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends a request whose body is the file of `source`, or a tar archive of its folder.
    pub(crate) async fn send_source<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        source: Arc<Source>,
        bar: &ProgressBar,
    ) -> anyhow::Result<T> {
        check_size(source.bytes()).map_err(Problem::from)?;
        self.parse(
            &self.retry(async || self.stream_source(method.clone(), path, source.clone(), bar).await).await?,
        )
    }

    async fn stream_source(
        &self,
        method: Method,
        path: &str,
        source: Arc<Source>,
        bar: &ProgressBar,
    ) -> anyhow::Result<Bytes> {
        bar.reset();
        bar.set_length(source.bytes());

        let content_type = if source.is_folder { TAR } else { "application/octet-stream" };
        let (pieces, queue) = mpsc::channel(4);
        let bar = bar.clone();
        let reading = tokio::task::spawn_blocking(move || {
            source.write(BufWriter::with_capacity(PIECE_BYTES, Pipe(pieces)), &bar)
        });

        // If the files cannot be read, abort the request body with an error, so that the daemon never
        // mistakes a partial upload for a complete one.
        let (failed, mut failure) = mpsc::channel(1);
        let end = stream::once(reading).filter_map(move |outcome| {
            let error = outcome.unwrap_or_else(|error| Err(error.into())).err();
            std::future::ready(
                error.map(|error| failed.try_send(error)).map(|_| Err(io::Error::other("reading failed"))),
            )
        });
        let pieces =
            stream::unfold(queue, async |mut queue| queue.recv().await.map(|piece| (Ok(piece), queue)));

        let response = self.send(method, path, content_type, Body::from_stream(pieces.chain(end))).await;
        match failure.try_recv() {
            Ok(error) => Err(error),
            Err(_) => self.body(response?).await,
        }
    }

    /// Starts downloading the checkpoint of `round`, or the newest one. `with_replay` includes the models of
    /// earlier rounds that a Flower job keeps.
    pub(crate) async fn open(
        &self,
        job: &JobName,
        round: Option<u64>,
        lease: Option<u64>,
        with_replay: bool,
    ) -> anyhow::Result<Download> {
        let round = round.map_or("latest".into(), |round| round.to_string());
        let lease = lease.map(|token| format!("&lease={token}")).unwrap_or_default();
        let path = format!("/v1/jobs/{job}/checkpoints/{round}?without_replay={}{lease}", !with_replay);
        let response = self.retry(async || self.send(Method::GET, &path, JSON, Body::empty()).await).await?;
        let text =
            |name| response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Ok(Download {
            round: text("checkpoint-round").parse().context("invalid checkpoint-round header")?,
            bytes: text("content-length").parse().context("invalid content-length header")?,
            is_folder: text("content-type") == TAR,
            digest: text("checkpoint-digest").into(),
            body: (response.into_body().into_data_stream())
                .map_err(|_| io::Error::other("the download was interrupted; see the daemon's log"))
                .boxed(),
        })
    }
}

fn put_path(job: &JobName, options: PutOptions) -> String {
    let PutOptions { round, metric, has_diverged, pin, unpin, amend, .. } = options;
    let metric = metric.or(has_diverged.then_some(f64::NAN));
    let round = round.map_or("next".into(), |round| round.to_string());
    let metric = metric.map(|metric| format!("&metric={metric:e}")).unwrap_or_default();
    let unpin = unpin.map(|round| format!("&unpin={round}")).unwrap_or_default();
    let amend = amend.map(|digest| format!("&amend={}", digest.to_hex())).unwrap_or_default();
    format!("/v1/jobs/{job}/checkpoints/{round}?pin={pin}{metric}{unpin}{amend}")
}

/// An open HTTP request for a job's lease, on which the daemon streams the state of the lease.
#[derive(Debug)]
pub(crate) struct Claim {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Claim {
    /// Returns the next state that the daemon reports. If the daemon exits, the lease counts as lost. Silence
    /// does not count, because either process may only be suspended. Cancel-safe.
    pub(crate) async fn next(&mut self) -> LeaseState {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let state = serde_json::from_slice(&self.buffer.drain(..=end).collect::<Vec<u8>>());
                return state.unwrap_or_else(|error| LeaseState::Lost { reason: error.to_string() });
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.buffer.extend(frame.into_data().unwrap_or_default()),
                _ => return LeaseState::Lost { reason: "this host's daemon has stopped".into() },
            }
        }
    }
}

/// A blocking writer that forwards its data to an async task.
struct Pipe(mpsc::Sender<Bytes>);

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Bytes::copy_from_slice(bytes)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adapts an async stream of bytes to the blocking `Read` trait.
struct Blocking {
    runtime: Handle,
    pieces: BoxStream<'static, io::Result<Bytes>>,
    current: Bytes,
}

impl Read for Blocking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(piece) = self.runtime.block_on(self.pieces.next()) else { return Ok(0) };
            self.current = piece?;
        }
        let length = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// A download in progress: the response headers have arrived, but the checkpoint's bytes have not been read
/// yet.
pub(crate) struct Download {
    pub(crate) round: u64,
    pub(crate) is_folder: bool,
    pub(crate) digest: String,
    /// The size of the file, or of the tar archive of the folder.
    pub(crate) bytes: u64,
    body: BoxStream<'static, io::Result<Bytes>>,
}

impl Download {
    /// Reads a checkpoint from a local store instead of a daemon.
    pub(crate) fn of_blob(round: u64, blob: &PinnedBlob) -> Self {
        let is_folder = blob.files().is_some();
        let (bytes, body) = if is_folder {
            let (bytes, tar) = archive::write(blob, true);
            (bytes, tar.boxed())
        } else {
            (blob.size(), blob.read(0..blob.size()).boxed())
        };
        Self {
            round,
            is_folder,
            digest: blob.digest().to_hex(),
            bytes,
            body: body.map_err(io::Error::other).boxed(),
        }
    }

    /// Downloads the checkpoint into a new temporary folder in `parent`, under the name `checkpoint`.
    pub(crate) async fn stage_in(self, parent: &Path, bar: &ProgressBar) -> anyhow::Result<Staged> {
        let context = || format!("cannot write the checkpoint to {}", parent.display());
        let staging = folder::staging_in(parent).with_context(context)?;
        let path = staging.path().join("checkpoint");
        let Self { is_folder, bytes, .. } = self;
        let write = move |body: &mut dyn Read| {
            if is_folder {
                folder::unpack(body, &path)?;
            } else {
                folder::write_file(&path, &FileEntry { bytes, ..FileEntry::default() }, body)?;
            }
            Ok(Staged { _folder: staging, path })
        };
        self.read_with(bar, write).await.with_context(context)
    }

    /// Reads a checkpoint that is a folder, without writing it anywhere.
    pub(crate) async fn checksums(self) -> io::Result<Checksums> {
        self.read_with(&ProgressBar::hidden(), |archive| Checksums::of_archive(archive)).await
    }

    /// Passes the file, or the tar archive of the folder, to `read`, which may block.
    pub(crate) async fn read_with<T: Send + 'static>(
        self,
        bar: &ProgressBar,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        bar.reset();
        bar.set_length(self.bytes);
        let body = Blocking { runtime: Handle::current(), pieces: self.body, current: Bytes::new() };
        let mut body = bar.wrap_read(body);
        tokio::task::spawn_blocking(move || read(&mut body)).await?
    }
}

/// A downloaded checkpoint that is complete and synced to disk, for the caller to move into place.
#[derive(Debug)]
pub(crate) struct Staged {
    /// The temporary folder, which is deleted on drop.
    _folder: tempfile::TempDir,
    pub(crate) path: PathBuf,
}

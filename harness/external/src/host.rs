//! Runs one node's adapter and servers, and sends requests to the adapter.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use common::child::tie_to_parent;
use parking_lot::Mutex;
use replication::config::{CommonOptions, Compression, Conditions, Description};
use replication::{Epoch, NodeId};
use rustix::process::Signal;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use crate::system::{PROTOCOL, System};

const MAX_RESPONSE_BYTES: u64 = 1 << 20;
const MAX_QUEUED_REQUESTS: usize = 16;
/// The timeout of `configure`, in which an adapter may have to replace a member that has lost its data.
const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout of `connect`, and the least timeout of `put` and `latest`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// An adapter hangs if it has not responded this long after a request's timeout.
const GRACE: Duration = Duration::from_secs(10);
/// How long `connect` is repeated. It is less than the time that the controller gives a node to start.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Transfers get enough time for this rate, in bytes per millisecond: three copies over a link of 1 Mbit/s.
const SLOWEST_BYTES_PER_MS: u64 = 40;

/// A request has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// The adapter responded with an error. The request may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The adapter or a server has exited, hangs or has broken the protocol. All later requests fail too.
    #[error("{0}")]
    Broken(String),
}

/// A node of the cluster.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Peer {
    pub node: NodeId,
    pub address: Ipv4Addr,
}

/// The settings of a run that an adapter passes on to its system, so that all stores have the same.
#[derive(Debug, Clone, Copy)]
pub struct Tuning {
    election_timeout: [Duration; 2],
    heartbeat: Duration,
    compression: Compression,
}

impl Tuning {
    /// Takes the settings from `common`.
    #[must_use]
    pub fn of(common: &CommonOptions) -> Self {
        Self {
            election_timeout: [common.election_timeout.lo_ns(), common.election_timeout.hi_ns()]
                .map(Duration::from_nanos),
            heartbeat: Duration::from_nanos(common.heartbeat_ns),
            compression: common.compression,
        }
    }

    /// Returns how long a lease lasts without renewal: the upper bound of the election timeout.
    #[must_use]
    pub fn lease(&self) -> Duration {
        let [_, longest] = self.election_timeout;
        longest
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self::of(&CommonOptions::of(&Description::new("any", ""), &Conditions::default()))
    }
}

/// What an adapter needs to know about its node and the cluster.
#[derive(Clone)]
pub struct Setup {
    pub node: NodeId,
    /// All nodes, including this one.
    pub nodes: Vec<Peer>,
    /// The absolute path of a folder for this node alone.
    pub dir: PathBuf,
    /// The absolute path of a folder that all nodes see.
    pub shared_dir: PathBuf,
    /// 64 hex digits, the same on all nodes.
    pub secret: String,
    pub tuning: Tuning,
    /// The size of the largest checkpoint, which determines the timeouts of transfers.
    pub checkpoint_bytes: u64,
    /// The file to which the processes write. With `None`, they use this process's standard error.
    pub log: Option<PathBuf>,
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup").field("node", &self.node).field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The response to `acquire`.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct Lease {
    holder: Option<NodeId>,
    token: Option<u64>,
    /// Whether this request took the lease.
    pub acquired: bool,
}

impl Lease {
    /// Returns the holder and the token as an epoch.
    #[must_use]
    pub fn epoch(self) -> Option<Epoch> {
        Some(Epoch { counter: self.token?, node: self.holder? })
    }
}

/// The state that a host shares with its tasks.
#[derive(Debug, Default)]
struct Shared {
    pending: Mutex<BTreeMap<u64, oneshot::Sender<Value>>>,
    /// The first reason for which the host has stopped working. Setting it kills all processes.
    failure: watch::Sender<Option<String>>,
}

impl Shared {
    fn fail(&self, reason: String) -> HostError {
        self.failure.send_modify(|failure| _ = failure.get_or_insert(reason));
        HostError::Broken(self.failure.borrow().clone().unwrap_or_default())
    }

    async fn failure(&self) -> String {
        let mut failure = self.failure.subscribe();
        failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }
}

/// The adapter and the servers of one node. Dropping it kills them.
#[derive(Debug)]
pub struct Host {
    system: System,
    setup: Setup,
    requests: mpsc::Sender<String>,
    next_id: AtomicU64,
    shared: Arc<Shared>,
    tasks: Mutex<JoinSet<()>>,
}

impl Host {
    /// Starts the adapter, and the servers that it asks for.
    ///
    /// The processes join this process's group, so that they are paused with it. The kernel kills them when the
    /// calling thread exits, so poll this future on the main thread.
    ///
    /// # Errors
    /// [`HostError::Broken`].
    pub async fn start(system: &System, setup: Setup) -> Result<Self, HostError> {
        #[derive(Deserialize)]
        struct Configured {
            servers: Vec<Vec<String>>,
        }

        let (requests, queued) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let host = Self {
            system: system.clone(),
            setup,
            requests,
            next_id: AtomicU64::new(0),
            shared: Arc::default(),
            tasks: Mutex::default(),
        };

        let Setup { node, nodes, dir, shared_dir, secret, tuning, .. } = &host.setup;
        let data = dir.join("data");
        let manifest = &host.system.manifest;
        // Files of a put that a crash interrupted may be left.
        let _ = fs::remove_dir_all(host.exchange_dir());
        let made = [&data, shared_dir, &host.exchange_dir()].into_iter().try_for_each(fs::create_dir_all);
        let adapter_dir = made.and_then(|()| host.system.adapter_dir(&dir.join("adapter")));
        let adapter_dir =
            adapter_dir.map_err(|error| host.fail(format!("cannot write to {}: {error}", dir.display())))?;

        let mut adapter = host.spawn(&manifest.command, &adapter_dir, true)?;
        let (stdin, stdout) = adapter.stdin.take().zip(adapter.stdout.take()).expect("both are piped");
        let name = host.describe("the adapter".into());
        host.tasks.lock().spawn(converse(name.clone(), stdin, stdout, queued, host.shared.clone()));
        host.tasks.lock().spawn(supervise(name, adapter, host.shared.clone()));

        let request = json!({
            "protocol": PROTOCOL, "node": node, "nodes": nodes, "ports": manifest.ports, "dir": data,
            "shared_dir": shared_dir, "secret": secret, "lease_ms": tuning.lease().as_millis(),
            "election_timeout_ms": tuning.election_timeout.map(|bound| bound.as_millis()),
            "heartbeat_ms": tuning.heartbeat.as_millis(), "compression": tuning.compression,
        });
        let configured = host.call("configure", request, CONFIGURE_TIMEOUT).await;
        let Configured { servers } = configured.map_err(|error| host.shared.fail(error.to_string()))?;
        for command in servers {
            let server = host.spawn(&command, &data, false)?;
            let name = host.describe(format!("the server {}", command[0]));
            host.tasks.lock().spawn(supervise(name, server, host.shared.clone()));
        }
        Ok(host)
    }

    fn describe(&self, what: String) -> String {
        format!("{}: {what}", self.system.name())
    }

    fn fail(&self, problem: String) -> HostError {
        self.shared.fail(self.describe(problem))
    }

    fn exchange_dir(&self) -> PathBuf {
        self.setup.dir.join("exchange")
    }

    fn spawn(&self, words: &[String], dir: &Path, is_piped: bool) -> Result<Child, HostError> {
        let Some((program, arguments)) = words.split_first() else {
            return Err(self.fail("the adapter asked for a server with an empty command".into()));
        };
        let log = || -> io::Result<Stdio> {
            Ok(match &self.setup.log {
                Some(file) => File::options().create(true).append(true).open(file)?.into(),
                None => io::stderr().as_fd().try_clone_to_owned()?.into(),
            })
        };
        let spawn = || {
            let mut command =
                Command::new(if program.contains('/') { dir.join(program) } else { program.into() });
            command.args(arguments).current_dir(dir).env("PATH", self.system.search_path());
            command.stdin(if is_piped { Stdio::piped() } else { Stdio::null() });
            command.stdout(if is_piped { Stdio::piped() } else { log()? }).stderr(log()?).kill_on_drop(true);
            tie_to_parent(command.as_std_mut(), Signal::KILL);
            command.spawn()
        };
        spawn().map_err(|error| self.fail(format!("cannot start {program}: {error}")))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        op: &str,
        mut request: Value,
        timeout: Duration,
    ) -> Result<T, HostError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (respond, response) = oneshot::channel();
        request["id"] = id.into();
        request["op"] = op.into();
        request["timeout_ms"] = (timeout.as_millis() as u64).into();
        self.shared.pending.lock().insert(id, respond);

        let exchange = async {
            self.requests.send(format!("{request}\n")).await.ok()?;
            response.await.ok()
        };
        // Count in steps, so that the time for which a fault pauses the whole node is left out.
        let overdue = async {
            for _ in 0..(timeout + GRACE).as_secs() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let response = tokio::select! {
            biased;
            Some(response) = exchange => response,
            reason = self.shared.failure() => return Err(HostError::Broken(reason)),
            () = overdue => {
                let late = format!("the adapter hangs: no response to `{op}`, {GRACE:?} after its timeout");
                return Err(self.fail(late));
            }
        };

        if let Some(error) = response.get("error").filter(|error| !error.is_null()) {
            let error = error.as_str().map_or_else(|| error.to_string(), str::to_owned);
            return Err(HostError::Unavailable(self.describe(format!("`{op}` failed: {error}"))));
        }
        T::deserialize(response)
            .map_err(|error| self.fail(format!("the adapter's response to `{op}` is invalid: {error}")))
    }

    /// Waits until the system accepts requests.
    ///
    /// # Errors
    /// [`HostError::Broken`], also if that takes too long.
    pub async fn connect(&self) -> Result<(), HostError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            match self.call::<IgnoredAny>("connect", json!({}), REQUEST_TIMEOUT).await {
                Err(HostError::Unavailable(_)) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                Err(HostError::Unavailable(reason)) => {
                    return Err(self.shared.fail(format!("{reason} (repeated for {CONNECT_TIMEOUT:?})")));
                }
                connected => return connected.map(drop),
            }
        }
    }

    pub(crate) fn lease(&self) -> Duration {
        self.setup.tuning.lease()
    }

    /// Takes the lease if it is free, and returns the current one.
    ///
    /// # Errors
    /// [`HostError`].
    pub async fn acquire(&self) -> Result<Lease, HostError> {
        let lease: Lease = self.call("acquire", json!({}), self.lease()).await?;
        if lease.acquired && lease.epoch().is_none_or(|epoch| epoch.node != self.setup.node) {
            return Err(
                self.fail("the adapter acquired the lease, but did not name this node and a token".into())
            );
        }
        Ok(lease)
    }

    /// Returns whether the lease with `token` was still valid. A renewal can be tried twice within one lease.
    ///
    /// # Errors
    /// [`HostError`].
    pub async fn renew(&self, token: u64) -> Result<bool, HostError> {
        #[derive(Deserialize)]
        struct Renewed {
            held: bool,
        }

        Ok(self.call::<Renewed>("renew", json!({ "token": token }), self.lease() / 2).await?.held)
    }

    fn transfer_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + Duration::from_millis(self.setup.checkpoint_bytes / SLOWEST_BYTES_PER_MS)
    }

    fn exchange_file(&self) -> ExchangeFile {
        ExchangeFile(self.exchange_dir().join(self.next_id.fetch_add(1, Ordering::Relaxed).to_string()))
    }

    /// Stores `bytes` and `record`. Returns false if the system refuses `token`.
    ///
    /// # Errors
    /// [`HostError`].
    pub async fn put(
        &self,
        token: u64,
        record: &str,
        bytes: impl AsRef<[u8]> + Send + 'static,
    ) -> Result<bool, HostError> {
        #[derive(Deserialize)]
        struct Put {
            stored: bool,
        }

        let file = self.exchange_file();
        let path = file.0.clone();
        let written = blocking(move || fs::write(path, bytes)).await;
        written.map_err(|error| self.fail(format!("cannot write {}: {error}", file.0.display())))?;
        let request = json!({ "token": token, "file": file.0, "record": record });
        Ok(self.call::<Put>("put", request, self.transfer_timeout()).await?.stored)
    }

    /// Returns the record and the bytes of the last put.
    ///
    /// # Errors
    /// [`HostError`].
    pub async fn latest(&self) -> Result<Option<(String, Vec<u8>)>, HostError> {
        #[derive(Deserialize)]
        struct Latest {
            // Without this attribute, a response that lacks the field would mean that the store is empty.
            #[serde(deserialize_with = "Option::deserialize")]
            record: Option<String>,
        }

        let file = self.exchange_file();
        let Latest { record } =
            self.call("latest", json!({ "file": file.0 }), self.transfer_timeout()).await?;
        let Some(record) = record else { return Ok(None) };

        let path = file.0.clone();
        let limit = self.setup.checkpoint_bytes;
        let read = blocking(move || match fs::metadata(&path)?.len() {
            bytes if bytes > limit => {
                Err(io::Error::other(format!("it has {bytes} bytes, more than any put")))
            }
            _ => fs::read(path),
        });
        let bytes =
            read.await.map_err(|error| self.fail(format!("cannot read the file of `latest`: {error}")))?;
        Ok(Some((record, bytes)))
    }

    /// Stops the host because the system has returned something that was never stored.
    pub(crate) fn reject(&self, problem: &str) -> HostError {
        self.fail(format!("`latest` returned {problem}"))
    }

    /// Waits until the host is [broken](HostError::Broken), and returns the reason.
    pub(crate) async fn failure(&self) -> String {
        self.shared.failure().await
    }

    /// Kills the adapter and the servers, and waits until they are gone.
    pub async fn kill(&self) {
        self.fail("stopped".into());
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.join_all().await;
    }
}

/// A file through which checkpoint bytes pass. Dropping it deletes the file.
struct ExchangeFile(PathBuf);

impl Drop for ExchangeFile {
    fn drop(&mut self) {
        // In the background, because freeing a large file would add to the time of a put.
        let path = std::mem::take(&mut self.0);
        spawn_blocking(|| fs::remove_file(path));
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Fails the host if `child` exits, and kills `child` if the host fails.
async fn supervise(name: String, mut child: Child, shared: Arc<Shared>) {
    tokio::select! {
        status = child.wait() => {
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            shared.fail(format!("{name} has exited ({status})"));
        }
        _ = shared.failure() => drop(child.kill().await),
    }
}

/// Writes the `requests` to the adapter and delivers its responses, until the host fails.
async fn converse(
    name: String,
    mut stdin: ChildStdin,
    stdout: ChildStdout,
    mut requests: mpsc::Receiver<String>,
    shared: Arc<Shared>,
) {
    // Neither loop reports a closed pipe. The adapter's exit status, or else its silence, says more.
    let writing = async {
        while let Some(request) = requests.recv().await
            && stdin.write_all(request.as_bytes()).await.is_ok()
        {}
    };
    let reading = async {
        let mut stdout = BufReader::new(stdout);
        let mut line = Vec::new();
        while let Ok(1..) = (&mut stdout).take(MAX_RESPONSE_BYTES).read_until(b'\n', &mut line).await {
            let response: Value = serde_json::from_slice(&line).unwrap_or_default();
            let Some(respond) = response["id"].as_u64().and_then(|id| shared.pending.lock().remove(&id))
            else {
                let start = line.trim_ascii()[..line.trim_ascii().len().min(40)].escape_ascii();
                shared
                    .fail(format!("{name} wrote `{start}`, which is not a JSON response to an open request"));
                return;
            };
            // The caller may have been cancelled.
            let _ = respond.send(response);
            line.clear();
        }
    };
    tokio::select! {
        _ = shared.failure() => {}
        _ = async { tokio::join!(writing, reading) } => {}
    }
}

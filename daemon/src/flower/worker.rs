//! Receives the ServerApp's messages, and passes them to this machine's ClientApp one at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use futures_util::future::{FutureExt as _, OptionFuture, Shared};
use parking_lot::Mutex;
use replication::NodeId;
use replication::blobs::{BlobRef, Courier, PinnedBlob};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;
use transport::{Frame, Handler, Refusal};

use super::config::summarize;
use super::files::is_source;
use super::process::{Process, Role, is_closed};
use super::protocol::{Code, FromPython, Letter, MAX_ARRAY_BYTES, Presence, REQUEST_TAG, Request, ToPython};
use super::{App, Event, Observer, RunConfig, name_of};
use crate::cluster::Log;
use crate::rpc::{self, Reply, reply};
use crate::{BadInput, Error};

/// Capacity of the ClientApp's message queue. It can be small, because a ServerApp sends a node only one
/// message at a time. Several messages are queued only after a failover, when some are left from an earlier
/// ServerApp.
const QUEUED_MESSAGES: usize = 8;
/// Pause before a ClientApp that cannot be imported is tried again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Number of recent replies whose arrays are kept in the chunk store, so that the server can fetch them.
const KEPT_REPLIES: usize = 2;

/// A message for the ClientApp.
struct Task {
    token: u64,
    header: String,
    arrays: Option<PinnedBlob>,
    trains: bool,
}

type Queued = (Task, oneshot::Sender<Result<Letter, Error>>);

/// The reply to a message, which every request that carries this message can await.
type Replied = Shared<oneshot::Receiver<Result<Letter, Error>>>;

/// What the worker has received last.
#[derive(Default)]
struct Received {
    /// The next message often has the same arrays; otherwise these serve as the base for delta compression.
    arrays: Option<PinnedBlob>,
    /// The server repeats this message if its connection breaks before it has the whole reply.
    message: Option<(Letter, Replied)>,
    /// The arrays that this host passes on to trainers, and before them their base for delta compression.
    shared: [Option<PinnedBlob>; 2],
}

pub(super) struct Worker {
    app: App,
    /// Whether this machine is a host. Any host may become the server, so its run config must equal the server's.
    /// A trainer uses the server's run config.
    is_host: bool,
    courier: Arc<Courier>,
    log: Log,
    observer: Observer,
    presence: watch::Sender<Presence>,
    /// The fencing tokens of the servers that currently have a `Watch` request pending at this worker.
    pub(super) watchers: watch::Sender<Vec<u64>>,
    /// The last node that has run the ServerApp.
    pub(super) last_server: Mutex<Option<NodeId>>,
    /// The last log line about which host runs the ServerApp, kept so that the line is not repeated.
    announced: Mutex<String>,
    /// Locked during a download, so that a repeated request does not download or queue its message twice.
    received: tokio::sync::Mutex<Received>,
    /// The last exception of the ClientApp, kept so that its traceback is logged only once.
    last_traceback: Mutex<String>,
    /// Notified when the job needs no more replies.
    ended: Notify,
    tasks: mpsc::Sender<Queued>,
}

/// A guard that removes a server's token from `Worker::watchers` when it is dropped.
struct Watcher<'a>(&'a watch::Sender<Vec<u64>>, u64);

impl Drop for Watcher<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|tokens| {
            if let Some(at) = tokens.iter().position(|token| *token == self.1) {
                tokens.swap_remove(at);
            }
        });
    }
}

impl Worker {
    /// Creates a worker, and the future that runs its ClientApp in `process`. If `process` is `None`, the
    /// future starts one, unless this machine does not train.
    pub(super) fn new(
        app: App,
        is_host: bool,
        process: Option<Process>,
        courier: Arc<Courier>,
        log: Log,
        observer: Observer,
    ) -> (Arc<Self>, impl Future<Output = !> + Send) {
        let (tasks, queue) = mpsc::channel(QUEUED_MESSAGES);
        let presence = watch::Sender::new(match &process {
            Some(process) => presence_of(process),
            None if app.environment.trains => Presence::Loading,
            None => Presence::ServesOnly,
        });
        let worker = Arc::new(Self {
            app,
            is_host,
            courier,
            log,
            observer,
            presence,
            watchers: watch::Sender::default(),
            last_server: Mutex::default(),
            announced: Mutex::default(),
            received: tokio::sync::Mutex::default(),
            last_traceback: Mutex::default(),
            ended: Notify::default(),
            tasks,
        });

        (worker.clone(), async move {
            if worker.app.environment.trains {
                worker.work(process, queue).await;
            }
            std::future::pending().await
        })
    }

    /// Like [`new`](Self::new), on a machine that only trains.
    pub(super) fn of_trainer(
        app: App,
        process: Option<Process>,
        courier: Arc<Courier>,
        log: Log,
    ) -> (Arc<Self>, impl Future<Output = !> + Send) {
        Self::new(app, false, process, courier, log, Arc::new(drop))
    }

    /// Answers a request from the ServerApp's host, `from`.
    pub(super) async fn answer(&self, from: NodeId, request: Request) -> Reply {
        match request {
            Request::Watch { token, code, run_config, known, .. } => {
                self.watchers.send_modify(|tokens| tokens.push(token));
                *self.last_server.lock() = Some(from);
                let _watcher = Watcher(&self.watchers, token);

                let difference = self.difference(&code, &run_config);
                self.announce(from, difference.as_deref());
                let differs = difference.map(Presence::Differs);

                let mut presence = self.presence.subscribe();
                let is_news = |own: &Presence| Some(differs.as_ref().unwrap_or(own)) != known.as_ref();
                let _ = presence.wait_for(is_news).await;
                reply(differs.unwrap_or_else(|| presence.borrow().clone()))
            }
            Request::UntilUnable => reply(()),
            Request::Files => reply(self.app.rescan(|path| self.is_host || is_source(path)).await),
            Request::End { job } => reply((job == *self.app.job()).then(|| self.ended.notify_waiters())),
            Request::Deliver { token, code, trains, letter } => {
                let is_ready =
                    matches!(*self.presence.borrow(), Presence::Ready | Presence::ReadyWithWarning(_));
                if code != self.app.project.code || !is_ready {
                    return Err(Error::Unavailable("it is not accepting messages".into()));
                }
                tokio::select! {
                    biased;
                    () = self.superseded(token) => Err(Error::LeaseLost),
                    replied = self.deliver(from, token, letter, trains) => reply(replied?),
                }
            }
            Request::Fetch { token, source, arrays, readers } => tokio::select! {
                biased;
                () = self.superseded(token) => Err(Error::LeaseLost),
                fetched = self.prefetch(source, arrays, !readers.is_empty()) => reply(fetched?),
            },
        }
    }

    /// Returns once a server with a newer lease than `token` is watching. The old server's requests must end
    /// then, because a stalled download from it would hold up those of the new server.
    async fn superseded(&self, token: u64) {
        let _ = self.watchers.subscribe().wait_for(|tokens| tokens.iter().any(|other| *other > token)).await;
    }

    fn difference(&self, code: &Code, run_config: &RunConfig) -> Option<String> {
        let own = &self.app.project;
        if code.digest != own.code.digest {
            Some("app code".into())
        } else if code.job != own.code.job {
            Some("--job".into())
        } else {
            let changes = summarize(own.run_config.changes_from(run_config)).filter(|_| self.is_host)?;
            Some(format!("--run-config ({changes})"))
        }
    }

    fn announce(&self, server: NodeId, difference: Option<&str>) {
        let server = name_of(server);
        let job = self.app.job();
        let line = match difference {
            Some(what) => format!(
                "this machine was rejected: its {what} differs from that of {server}, which runs the ServerApp; update it to match and restart"
            ),
            None => format!("{server} runs the ServerApp of job {job}"),
        };
        if std::mem::replace(&mut *self.announced.lock(), line.clone()) != line {
            (self.log)(line);
        }
    }

    async fn prefetch(&self, source: NodeId, arrays: BlobRef, is_shared: bool) -> Result<(), Error> {
        let Received { arrays: latest, shared, .. } = &mut *self.received.lock().await;
        *latest = fetch(&self.courier, source, Some(arrays), latest.as_ref()).await?;
        if is_shared && shared[1] != *latest {
            *shared = [shared[1].take(), latest.clone()];
        }
        Ok(())
    }

    async fn deliver(&self, from: NodeId, token: u64, letter: Letter, trains: bool) -> Result<Letter, Error> {
        let mut received = self.received.lock().await;
        let replied = match &received.message {
            Some((latest, replied)) if *latest == letter => replied.clone(),
            _ => {
                let base = received.arrays.as_ref();
                let fetching = checked(letter.arrays)?
                    .map(|arrays| Box::pin(self.courier.fetch_patiently(from, arrays, base, None)));
                let arrays = OptionFuture::from(fetching).await.transpose()?;

                received.arrays = arrays.clone().or(received.arrays.take());
                let (reply, replied) = oneshot::channel();
                let task = Task { token, header: letter.header.clone(), arrays, trains };
                let _ = self.tasks.send((task, reply)).await;
                let replied = replied.shared();
                received.message = Some((letter, replied.clone()));
                replied
            }
        };
        drop(received);
        replied.await.unwrap_or_else(|_| Err(Error::Unavailable("its ClientApp is not running".into())))
    }

    async fn work(&self, mut process: Option<Process>, mut queue: mpsc::Receiver<Queued>) {
        let mut replies = VecDeque::new();
        let mut next = None;
        loop {
            if process.is_none() {
                process = self.reload().await;
            }

            let queued = match (next.take(), &process) {
                (Some(queued), _) => Some(queued),
                (None, Some(_)) => queue.recv().await,
                (None, None) => timeout(RELOAD_INTERVAL, queue.recv()).await.ok().flatten(),
            };
            // The server may have cancelled the message while it was queued, and sent another one.
            let Some((task, mut reply)) = queued.filter(|(_, reply)| !reply.is_closed()) else { continue };
            if task.trains {
                (self.observer)(Event::Training);
            }

            // Let the ClientApp finish its task even if the request is cancelled, because after a failover
            // the new server may ask for the same result. Abort the task only if the same server sends two
            // different messages in a row, which shows that it has stopped waiting for the first reply.
            let overdue = async {
                reply.closed().await;
                let mut token = task.token;
                while let Some(queued) = queue.recv().await {
                    let (newer, _) = next.insert(queued);
                    let sender = newer.token;
                    if std::mem::replace(&mut token, sender) == sender {
                        break;
                    }
                }
            };

            let outcome = tokio::select! {
                biased;
                outcome = self.execute_with_retry(&mut process, &task) => outcome,
                () = overdue => {
                    (self.log)("restarting the ClientApp: it is still processing a message that timed out".into());
                    continue;
                }
                () = self.ended.notified() => {
                    (self.log)("interrupted the ClientApp, because its job has ended or was stopped".into());
                    continue;
                }
            };

            let _ = reply.send(outcome.map(|(header, blob)| {
                let arrays = blob.as_ref().map(BlobRef::from);
                replies.extend(blob);
                replies.drain(..replies.len().saturating_sub(KEPT_REPLIES));
                Letter { header, arrays }
            }));
        }
    }

    /// Executes `task`, and retries once after a crash. The ClientApp's state is on disk, so a single crash
    /// does not affect the round.
    async fn execute_with_retry(
        &self,
        process: &mut Option<Process>,
        task: &Task,
    ) -> Result<(String, Option<PinnedBlob>), Error> {
        match self.execute(process, task).await {
            Err(Error::Refused(crash)) => {
                (self.log)(format!("{crash}; restarting it and retrying the message"));
                *process = self.reload().await;
                self.execute(process, task).await
            }
            outcome => outcome,
        }
    }

    async fn reload(&self) -> Option<Process> {
        let process = Process::restart(&self.app, Role::Client).await;
        let presence = match &process {
            Ok(process) => presence_of(process),
            Err(BadInput(reason)) => Presence::Broken(reason.lines().next().unwrap_or_default().into()),
        };
        if self.presence.send_replace(presence.clone()) != presence
            && let Err(reason) = &process
        {
            (self.log)(format!("the ClientApp cannot be started: {reason}"));
        }
        process.ok()
    }

    /// Executes `task`. Drops the process if that fails or is cancelled, or if the ClientApp raises an exception.
    /// [`Error::Refused`] means that the process crashed.
    async fn execute(
        &self,
        process: &mut Option<Process>,
        task: &Task,
    ) -> Result<(String, Option<PinnedBlob>), Error> {
        let mut running =
            process.take().ok_or_else(|| Error::Unavailable("its ClientApp is not running".into()))?;

        let blobs = self.courier.blobs();
        let exchange = async {
            let message = ToPython::Execute { header: task.header.clone() };
            running.writer.write(&message, task.arrays.as_ref(), blobs).await?;
            let (FromPython::Reply { header, traceback }, arrays) = running.reader.read(blobs).await? else {
                bail!("the ClientApp's process sent no reply");
            };

            if arrays.as_ref().is_some_and(|arrays| arrays.size() >= Role::Client.min_lent_bytes()) {
                running.writer.write(&ToPython::Kept, arrays.as_ref(), blobs).await?;
            }
            Ok(((header, arrays), traceback))
        };

        match exchange.await {
            Ok((reply, None)) => {
                *process = Some(running);
                Ok(reply)
            }
            // The exception may have left the process unusable, as a CUDA error does.
            Ok((reply, Some(traceback))) => {
                let is_new =
                    std::mem::replace(&mut *self.last_traceback.lock(), traceback.clone()) != traceback;
                (self.log)(match is_new {
                    true => format!("the ClientApp failed, and gets a new process:\n{traceback}"),
                    false => "the ClientApp failed again with the same error, and gets a new process".into(),
                });
                Ok(reply)
            }
            Err(error) if is_closed(&error) => {
                let status =
                    running.group.exit().await.map(|status| format!(" ({status})")).unwrap_or_default();
                Err(Error::Refused(format!("the ClientApp's process died{status}")))
            }
            Err(error) => Err(Error::Unavailable(format!("{error:#}"))),
        }
    }
}

#[async_trait]
impl Handler for Worker {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        Ok(rpc::encode(REQUEST_TAG, &self.answer(from, rpc::decode(request)?).await))
    }
}

fn presence_of(process: &Process) -> Presence {
    process.warning.clone().map_or(Presence::Ready, Presence::ReadyWithWarning)
}

/// Fetches the arrays of a message that `from` has sent.
pub(super) async fn fetch(
    courier: &Courier,
    from: NodeId,
    arrays: Option<BlobRef>,
    base: Option<&PinnedBlob>,
) -> Result<Option<PinnedBlob>, Error> {
    let Some(arrays) = checked(arrays)? else { return Ok(None) };
    Ok(Some(Box::pin(courier.fetch(from, arrays, base)).await?))
}

fn checked(arrays: Option<BlobRef>) -> Result<Option<BlobRef>, Error> {
    if arrays.is_some_and(|arrays| arrays.bytes > MAX_ARRAY_BYTES) {
        return Err(Error::Invalid(format!("the arrays of a message exceed {MAX_ARRAY_BYTES} bytes")));
    }
    Ok(arrays)
}

//! A session is one run of the ServerApp under one lease. It stores the app's checkpoints, tracks which nodes
//! are available and delivers the app's messages.

mod ending;
mod nodes;
mod outbox;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use replication::NodeId;
use replication::blobs::{Blobs, PinnedBlob};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

pub(super) use self::ending::{Ending, FailureCount, Failures};
use self::nodes::Nodes;
use self::outbox::Outbox;
use super::archive::Archive;
use super::delivery::Contacts;
use super::host::Host;
use super::losses::Losses;
use super::machines::{Presences, Training};
use super::output::Output;
use super::process::{Process, Reader, Writer, is_closed};
use super::protocol::{FromPython, ToPython};
use super::sharing::Sharing;
use super::{Event, inputs};
use crate::Error;
use crate::jobs::{Fence, Release};

/// How often the hosts are asked for the free space on their disks.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before a request to the store is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of ClientApp replies that are queued for the ServerApp. Their arrays stay in the chunk
/// store, not in the queue.
const QUEUED_REPLIES: usize = 64;

struct Session {
    host: Arc<Host>,
    token: u64,
    attempt: Option<u64>,
    predecessor: Option<NodeId>,
    /// The free space on the fullest disk of the hosts.
    free_bytes: Mutex<Option<u64>>,
    presences: watch::Sender<Presences>,
    contacts: Contacts,
    training: Training,
    output: Output,
    sharing: Sharing,
    to_python: mpsc::Sender<(ToPython, Option<PinnedBlob>)>,
}

/// Runs the ServerApp in `process` until the session ends or `stopped` completes. If `start_up` is given, first waits for absent
/// machines to connect, with `start_up` as the deadline.
pub(super) async fn run(
    host: Arc<Host>,
    process: Process,
    token: u64,
    attempt: Option<u64>,
    start_up: Option<Instant>,
    failures: &mut Failures,
    stopped: impl Future<Output = ()>,
) -> Ending {
    let Process { mut group, reader, writer, output, .. } = process;
    let (to_python, queue) = mpsc::channel(QUEUED_REPLIES);
    let predecessor = *host.worker.last_server.lock();
    let reconnect_timeout = Duration::from_secs(host.app.options.settings.reconnect_timeout_s.into());
    let contacts = Contacts::new(host.jobs.node().planes.learning.clone(), reconnect_timeout);
    let session = Arc::new(Session {
        contacts,
        free_bytes: Mutex::new(host.jobs.node().free_disk_bytes()),
        sharing: Sharing::new(host.clone(), token),
        host,
        token,
        attempt,
        predecessor,
        presences: watch::Sender::default(),
        training: Training::default(),
        output,
        to_python,
    });

    let jobs = &session.host.jobs;
    let job = session.host.app.job();
    let shown = Arc::downgrade(&session);
    // If the lease is already lost, the caller ends the session.
    let _ = jobs.show_machines(job, token, move || {
        shown
            .upgrade()
            .map(|it| it.training.describe(&it.presences.borrow(), &it.contacts))
            .unwrap_or_default()
    });

    let ended = tokio::select! {
        () = stopped => Ok(Ending::Stopped),
        reason = session.until_blocking_queue() => Ok(Ending::Hopeless(reason)),
        never = session.watch_nodes() => match never {},
        never = jobs.store_history(job, token, &session.output.journal) => match never {},
        ended = session.serve(reader, start_up, failures) => ended,
        Err(error) = write_all(writer, queue, session.host.courier.blobs()) => Err(error),
    };

    let ending = match ended {
        Ok(ending) => ending,
        Err(error) if is_closed(&error) => {
            let status = group.exit().await.map(|status| format!(" ({status})")).unwrap_or_default();
            Ending::Failed {
                reason: format!("its process died{status}"),
                details: String::new(),
                is_final: false,
            }
        }
        Err(error) => {
            error.downcast::<Error>().map_or_else(|error| Ending::Unfit(format!("{error:#}")), Ending::from)
        }
    };

    log_ending(&session, &ending).await;
    ending
}

/// Closes the job's log with the cause of `ending`. A finished app has closed it, and without the lease nobody can.
async fn log_ending(session: &Session, ending: &Ending) {
    match ending {
        Ending::Finished | Ending::LeaseLost(_) => {}
        Ending::Stopped => session.close_log("the ServerApp was stopped").await,
        Ending::Interrupted(reason) | Ending::Hopeless(reason) | Ending::Unfaithful { reason, .. } => {
            session.close_log(reason).await
        }
        Ending::Unfit(reason) => {
            session.close_log(&format!("this host cannot run the ServerApp: {reason}")).await
        }
        Ending::Failed { reason, details, .. } => {
            session.close_log(&format!("the ServerApp failed: {reason}\n{details}")).await;
        }
    }
}

async fn write_all(
    mut writer: Writer,
    mut queue: mpsc::Receiver<(ToPython, Option<PinnedBlob>)>,
    blobs: &Blobs,
) -> anyhow::Result<()> {
    while let Some((message, files)) = queue.recv().await {
        writer.write(&message, files.as_ref(), blobs).await?;
    }
    Ok(())
}

impl Session {
    fn log(&self, line: String) {
        self.output.journal.note(&line);
        (self.host.log)(line);
    }

    async fn close_log(&self, reason: &str) {
        self.output.close(&self.host.jobs, self.host.app.job(), self.token, reason).await;
    }

    async fn send(&self, message: ToPython, files: Option<PinnedBlob>) {
        // Ignore the error: sending fails only when the session is shutting down.
        let _ = self.to_python.send((message, files)).await;
    }

    /// Retries a request to the store while the store is unavailable or a disk is full. There is no time
    /// limit, because the whole session is cancelled if the lease is lost.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut is_logged = false;
        loop {
            match Box::pin(request()).await {
                Err(Error::DiskFull(reason) | Error::Unavailable(reason) | Error::NotReady(reason)) => {
                    if !std::mem::replace(&mut is_logged, true) {
                        self.log(format!("the ServerApp is waiting for the store: {reason}"));
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn serve(
        self: &Arc<Self>,
        reader: Reader,
        start_up: Option<Instant>,
        failures: &mut Failures,
    ) -> anyhow::Result<Ending> {
        let jobs = &self.host.jobs;
        let job = self.host.app.job();
        if let Err(ending) = self.gather(start_up).await {
            return Ok(ending);
        }

        let checkpoint = match self.retry(|| jobs.open(job, None, Some(self.token))).await {
            Err(Error::NoCheckpoint(_)) => None,
            opened => Some(opened?),
        };
        if checkpoint.as_ref().is_some_and(|(stored, _)| !stored.content.is_folder) {
            let reason =
                format!("job {job} has checkpoints that this runtime did not write; use another --job");
            return Err(Error::Refused(reason).into());
        }

        failures.reached(checkpoint.as_ref().map(|(stored, _)| stored.round));
        self.output.journal.resume(checkpoint.as_ref().map_or(0, |(stored, _)| stored.round));

        let resumes = checkpoint.is_some();
        let archive = match checkpoint {
            Some((stored, newest)) => self.open_archive(stored.round, &newest).await?,
            None => Archive::default(),
        };
        let stored = archive.sizes();
        let small: Vec<String> = stored.keys().filter(|path| path.contains(".json")).cloned().collect();
        let small = archive.select(self.host.courier.blobs(), &small).await?;

        let inputs = match self.retry(|| inputs::admit(&self.host, self.token, resumes)).await? {
            Ok(inputs) => inputs,
            Err(refusal) => return Ok(Ending::Hopeless(refusal)),
        };
        self.output.journal.locate(self.host.app.output_folders());

        let accepted = inputs.accepted_causes();
        let warn = |line| self.log(line);
        let compare =
            inputs::compare_machines(&self.host, self.token, inputs, self.presences.subscribe(), &warn);

        let presences = self.presences.subscribe();
        let nodes = self.nodes();
        let Nodes { trainers, ready } = nodes.clone();
        self.send(
            ToPython::Start {
                stored,
                token: self.token,
                settings: self.host.app.options.settings,
                attempt: self.attempt,
                accepted,
                trainers,
                ready,
            },
            Some(small),
        )
        .await;

        let ending = tokio::select! {
            ended = self.obey(reader, archive, failures) => ended?,
            never = self.watch_disks() => match never {},
            never = self.announce_nodes(presences, nodes) => match never {},
            never = Box::pin(compare) => match never {},
        };
        if let Ending::Unfaithful { causes, .. } = &ending {
            self.retry(|| inputs::await_consent(&self.host, self.token, causes)).await?;
        }
        Ok(ending)
    }

    /// Returns the files of the checkpoint `newest`, which is that of `round`, and of its base.
    async fn open_archive(&self, round: u64, newest: &PinnedBlob) -> Result<Archive, Error> {
        let jobs = &self.host.jobs;
        let job = self.host.app.job();
        let token = Some(self.token);
        let Some(base) = self.retry(|| jobs.catalog(job, token)).await?.base_of(round) else {
            return Ok(Archive::new(newest, None));
        };
        match self.retry(|| jobs.open(job, Some(base), token)).await {
            // The job can resume without the base. Python reports the rounds that the replay lacks.
            Err(Error::Lost(_)) => Ok(Archive::new(newest, None)),
            Err(error) => Err(error),
            Ok((_, base)) => Ok(Archive::new(newest, Some(&base))),
        }
    }

    async fn watch_disks(&self) -> ! {
        loop {
            let free_bytes = self.host.jobs.least_free_bytes().await;
            *self.free_bytes.lock() = free_bytes;
            sleep(FREE_SPACE_INTERVAL).await;
        }
    }

    /// Reads and executes the requests of the ServerApp's Python process, such as sending messages and saving
    /// checkpoints, until the session ends.
    async fn obey(
        self: &Arc<Self>,
        mut reader: Reader,
        mut archive: Archive,
        failures: &mut Failures,
    ) -> anyhow::Result<Ending> {
        let jobs = &self.host.jobs;
        let job = self.host.app.job();
        let blobs = self.host.courier.blobs();
        let mut outbox = Outbox::default();
        let mut losses = Losses::default();

        loop {
            match reader.read(self.host.courier.blobs()).await? {
                (FromPython::Send { messages, same_arrays }, arrays) => {
                    let arrays = if same_arrays { outbox.last_arrays() } else { arrays };
                    outbox.send(self, messages, arrays);
                }
                (FromPython::Cancel { ids }, _) => outbox.cancel(&ids),
                (FromPython::Load { paths }, _) => {
                    self.send(ToPython::Loaded, Some(archive.select(blobs, &paths).await?)).await;
                }
                (FromPython::Save { round, keep, forget }, Some(new)) => {
                    let folder;
                    (folder, archive) = archive.extend(blobs, &new, &keep, &forget).await?;
                    let options = losses.put_options(round);
                    self.retry(|| jobs.commit_with(job, Fence::Lease(self.token), folder.clone(), options))
                        .await?;
                    failures.reached(Some(round));
                    let room_bytes = archive.room_bytes(*self.free_bytes.lock());
                    self.send(ToPython::Saved { room_bytes }, None).await;
                }
                (FromPython::ListRounds, _) => {
                    let catalog = self.retry(|| jobs.catalog(job, Some(self.token))).await?;
                    let rounds = catalog.checkpoints.iter().map(|stored| stored.round).collect();
                    self.send(ToPython::Rounds { rounds }, None).await;
                }
                (FromPython::Metrics { round, source, values }, _) => {
                    losses.record(round, &values);
                    self.output.journal.measure(round, source, &values);
                    (self.host.observer)(Event::Metrics { round, source, values });
                }
                (FromPython::Attendance(attendance), _) => self.output.journal.attend(attendance),
                (FromPython::Warning { text }, _) => self.output.journal.warn(&text),
                (FromPython::Unfaithful { reason, causes }, _) => {
                    return Ok(Ending::Unfaithful { reason, causes });
                }
                (FromPython::Finished, _) => {
                    self.close_log("the ServerApp has finished").await;
                    self.retry(|| jobs.release(job, self.token, Release::Finished)).await?;
                    return Ok(Ending::Finished);
                }
                (FromPython::Failed { reason, details, is_final }, _) => {
                    return Ok(Ending::Failed { reason, details, is_final });
                }
                (FromPython::Interrupted { reason }, _) => return Ok(Ending::Interrupted(reason)),
                _ => anyhow::bail!("the ServerApp's process sent an unexpected message"),
            }
        }
    }
}

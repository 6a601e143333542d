//! A session is one run of the ServerApp under one lease. It stores the app's checkpoints, tracks which nodes
//! are available and delivers the app's messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use replication::NodeId;
use replication::blobs::{BlobRef, Blobs, PinnedBlob, Transfer};
use replication::net::Timers;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};

use super::archive::Archive;
use super::delivery::{Absence, Contacts};
use super::gate::{self, Pace};
use super::host::{Host, KEPT_MESSAGES};
use super::losses::Losses;
use super::machines::{Presences, Training};
use super::output::Output;
use super::process::{Process, Reader, Writer, is_closed};
use super::protocol::{DECLINES, FromPython, Letter, NoReplyCause, Outgoing, Presence, Request, ToPython};
use super::sharing::{Plan, Prefetched, Sharing};
use super::worker::fetch;
use super::{Event, Participants, inputs, name_of};
use crate::Error;
use crate::cluster::Trainers;
use crate::jobs::{Fence, Release};

/// Before a session starts the ServerApp, it asks each node whether its ClientApp is ready, and waits this
/// long for the answers. The timeout is extended on links with long round-trip times.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Once the other nodes have answered, how long a session still waits for the host that ran the previous
/// ServerApp. The wait is short because that host has probably failed.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_millis(50);
/// How long the first session of a submitted app waits for machines that are still downloading or importing it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// After this part of the wait, the log names those machines.
const QUIET_LOAD_TIME: Duration = Duration::from_secs(10);
/// Pause before a node that did not answer is polled again. The pause ends early if a connection opens or
/// closes.
const ABSENT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the hosts are asked for the free space on their disks.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before a request to the store is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of ClientApp replies that are queued for the ServerApp. Their arrays stay in the chunk
/// store, not in the queue.
const QUEUED_REPLIES: usize = 64;
/// How long a run whose ClientApps are all broken may hold up the queue. Each machine tries again in this time.
const BROKEN_TIMEOUT: Duration = Duration::from_secs(35);

/// Why a session has ended.
pub(super) enum Ending {
    Finished,
    /// An operator has stopped the job, or this daemon is about to exit.
    Stopped,
    /// A restart on this host cannot help: the app has changed since the job started, or no machine can train.
    Hopeless(String),
    /// The result may be wrong, so no host goes on until a person has accepted `causes`.
    Unfaithful {
        reason: String,
        causes: BTreeSet<String>,
    },
    LeaseLost(String),
    /// The session was interrupted by a cause outside the app and this host.
    Interrupted(String),
    /// This host cannot run the app now, but another one may.
    Unfit(String),
    /// The app has raised an exception or died. If that `is_final`, no host restarts it.
    Failed {
        reason: String,
        details: String,
        is_final: bool,
    },
}

impl From<Error> for Ending {
    fn from(error: Error) -> Self {
        match error {
            Error::LeaseLost => Self::LeaseLost("another host has it, or the job was rolled back".into()),
            Error::DiskFull(reason) | Error::Unavailable(reason) => Self::Unfit(reason),
            error => Self::Failed { reason: error.to_string(), details: String::new(), is_final: false },
        }
    }
}

/// Records the failures of the ServerApp since the last checkpoint.
#[derive(Debug, Default)]
pub(super) struct Failures {
    round: Option<u64>,
    reasons: Vec<String>,
}

pub(super) struct FailureCount {
    /// The failures with the same reason as the last one.
    pub(super) identical: usize,
    pub(super) all: usize,
}

impl Failures {
    /// Records that the newest checkpoint is of `round`. Clears the failures if the round has changed.
    fn reached(&mut self, round: Option<u64>) {
        if std::mem::replace(&mut self.round, round) != round {
            self.reasons.clear();
        }
    }

    /// Records a failure.
    pub(super) fn record(&mut self, reason: &str) -> FailureCount {
        self.reasons.push(reason.into());
        FailureCount {
            identical: self.reasons.iter().filter(|other| *other == reason).count(),
            all: self.reasons.len(),
        }
    }
}

/// If a ClientApp is broken and no other is ready or loading, returns its error.
fn why_none_trains(presences: &Presences) -> Option<String> {
    let mut answers = presences.values().flatten();
    if answers.clone().any(|presence| matches!(presence, Presence::Ready | Presence::Loading)) {
        return None;
    }
    answers.find_map(
        |presence| if let Presence::Broken(reason) = presence { Some(reason.clone()) } else { None },
    )
}

#[derive(Clone, PartialEq, Eq)]
struct Nodes {
    /// The nodes that train or are expected to train.
    trainers: Vec<NodeId>,
    /// Those of them that accept messages now.
    ready: Vec<NodeId>,
}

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

    async fn watch_nodes(&self) -> Infallible {
        let mut participants = self.host.participants.clone();
        loop {
            let Participants { nodes } = participants.borrow_and_update().clone();
            self.presences.send_modify(|presences| presences.retain(|node, _| nodes.contains(node)));
            self.contacts.retain(&nodes);
            tokio::select! {
                Ok(()) = participants.changed() => {}
                _ = join_all(nodes.iter().map(|node| self.watch_node(*node))) => {}
            }
        }
    }

    /// Waits until this run holds up other submitted runs although no machine can train, and returns why.
    async fn until_blocking_queue(&self) -> String {
        if self.host.app.run.is_none() {
            return std::future::pending().await;
        }
        let mut presences = self.presences.subscribe();
        loop {
            let _ = presences.wait_for(|all| why_none_trains(all).is_some()).await;
            let recovery = async { drop(presences.wait_for(|all| why_none_trains(all).is_none()).await) };
            if timeout_at(Instant::now() + BROKEN_TIMEOUT, recovery).await.is_err()
                && self.host.jobs.queued_runs().await.is_ok_and(|runs| runs.len() > 1)
                && let Some(reason) = why_none_trains(&presences.borrow())
            {
                return format!("no machine can train, and other runs are waiting: {reason}");
            }
        }
    }

    async fn watch_node(&self, node: NodeId) -> Infallible {
        let transport = &self.host.jobs.node().planes.learning;
        let mut connected = transport.connected();
        let mut known = None;
        let mut pace = Pace::default();
        loop {
            connected.mark_unchanged();
            let request = Request::Watch {
                token: self.token,
                code: self.host.app.project.code.clone(),
                run_config: self.host.app.project.run_config.clone(),
                run: self.host.app.run.clone().map(|run| (run, self.host.jobs.leader().unwrap_or_default())),
                known,
            };

            let answer = self.host.ask(node, request).await.map_err(|error| error.to_string());
            known = answer.clone().ok();
            let answer = answer.map(|presence| self.take_warning(node, gate::escape_presence(presence)));

            let name = name_of(node);
            let now = Instant::now();
            let Err(reason) = &answer else {
                if let Some(away) = self.contacts.answered(node, answer == Ok(Presence::Ready), now) {
                    self.log(format!("{name} has reconnected after {} s", away.as_secs()));
                }
                self.record(node, answer);
                if gate::is_trainer(node) {
                    pace.wait().await;
                }
                continue;
            };

            // A node that is awaited stays ready, so that the strategy still samples it.
            match self.contacts.unanswered(node, now) {
                // A removed node loses its connection at once, but stays a participant until the roster is on disk.
                Absence::Begun(_) if !transport.peers().contains(&node) => {}
                Absence::Begun(limit) => self.log(format!(
                    "{name} is unreachable; waiting up to {} s for it to reconnect (--reconnect-timeout)",
                    limit.as_secs()
                )),
                Absence::Awaited => {}
                Absence::Overdue(limit) => {
                    self.record(node, Err(format!("it did not reconnect within {} s", limit.as_secs())));
                }
                Absence::Gone => self.record(node, Err(reason.clone())),
            }
            let _ = timeout_at(now + ABSENT_INTERVAL, connected.changed()).await;
        }
    }

    /// Shows the warning in `presence` to the operator, and returns the presence without it.
    fn take_warning(&self, node: NodeId, presence: Presence) -> Presence {
        let Presence::ReadyWithWarning(warning) = presence else {
            self.training.set_warning(node, None);
            return presence;
        };
        if self.training.set_warning(node, Some(&warning)) {
            self.log(format!("warning: on {}, {warning}", name_of(node)));
        }
        Presence::Ready
    }

    fn record(&self, node: NodeId, now: Result<Presence, String>) {
        let before = self.presences.borrow().get(&node).cloned();
        let name = name_of(node);
        match (&before, &now) {
            (Some(before), now) if before.as_ref().ok() == now.as_ref().ok() => {}
            (_, Ok(Presence::Differs(what))) => {
                self.log(format!(
                    "{name} was rejected: its {what} differs from this host's; update it to match and restart it"
                ));
            }
            (_, Ok(Presence::Broken(reason))) => self.log(format!("{name} cannot train: {reason}")),
            (_, Ok(Presence::Declines)) => self.log(format!("{name} takes no part: {DECLINES}")),
            (Some(_), Ok(Presence::Ready)) => self.log(format!("{name} is ready to train")),
            (Some(Ok(Presence::Ready)), Err(reason)) => {
                self.log(format!("{name} is unreachable and was excluded from training: {reason}"))
            }
            _ => {}
        }
        self.presences.send_modify(|presences| drop(presences.insert(node, now)));
    }

    fn nodes(&self) -> Nodes {
        let presences = self.presences.borrow();
        let mut trainers = self.host.participants.borrow().nodes.clone();
        trainers.retain(|node| match presences.get(node) {
            Some(Ok(Presence::ServesOnly | Presence::Declines)) => false,
            Some(Ok(Presence::Ready | Presence::Loading | Presence::Broken(_))) => true,
            // For a host whose state is unknown, assume that it has the same `--no-train` setting as this
            // host.
            _ => self.host.app.environment.trains || Trainers::number(*node).is_some(),
        });
        let ready = trainers
            .iter()
            .copied()
            .filter(|node| presences.get(node) == Some(&Ok(Presence::Ready)))
            .collect();
        Nodes { trainers, ready }
    }

    /// Waits for the nodes to answer before the ServerApp starts. Otherwise the first round would have too
    /// few clients, because a Flower strategy samples from the nodes that are present when the round starts.
    async fn gather(&self, start_up: Option<Instant>) -> Result<(), Ending> {
        let mut presences = self.presences.subscribe();
        let nodes = self.host.participants.borrow().nodes.clone();
        let timers = Timers::new(self.host.jobs.node().planes.learning.clone());
        for (limit, skipped) in [(ANSWER_TIMEOUT, self.predecessor), (PREDECESSOR_TIMEOUT, None)] {
            let have_answered =
                |all: &Presences| nodes.iter().all(|node| all.contains_key(node) || Some(*node) == skipped);
            let _ = timers.reply(limit, async { drop(presences.wait_for(have_answered).await) }).await;
        }

        let absent = |all: &Presences| -> Vec<String> {
            nodes
                .iter()
                .filter(|node| !matches!(all.get(node), Some(Ok(_))))
                .map(|node| name_of(*node))
                .collect()
        };
        let awaited = absent(&presences.borrow());
        if let Some(deadline) = start_up.filter(|deadline| !awaited.is_empty() && Instant::now() < *deadline)
        {
            let seconds = (deadline - Instant::now()).as_secs() + 1;
            self.log(format!("waiting up to {seconds} s for {}", awaited.join(", ")));
            let _ = timeout_at(deadline, presences.wait_for(|all| absent(all).is_empty())).await.map(drop);
        }

        if start_up.is_some() {
            let loading = |all: &Presences| -> Vec<String> {
                let loading = all.iter().filter(|(_, presence)| **presence == Ok(Presence::Loading));
                loading.map(|(node, _)| name_of(*node)).collect()
            };
            let began = Instant::now();
            let have_loaded = |all: &Presences| loading(all).is_empty();
            if timeout_at(began + QUIET_LOAD_TIME, presences.wait_for(have_loaded)).await.map(drop).is_err() {
                let seconds = (LOAD_TIMEOUT - QUIET_LOAD_TIME).as_secs();
                let awaited = loading(&presences.borrow()).join(", ");
                self.log(format!("waiting up to {seconds} s for {awaited} to load the app"));
                let _ = timeout_at(began + LOAD_TIMEOUT, presences.wait_for(have_loaded)).await.map(drop);
            }
        }

        let all = presences.borrow();
        for (node, reason) in all.iter().filter_map(|(node, presence)| Some((node, presence.as_ref().err()?)))
        {
            self.log(format!("starting without {}: {reason}", name_of(*node)));
        }

        let hosts = all
            .iter()
            .filter(|(node, _)| Trainers::number(**node).is_none())
            .flat_map(|(_, presence)| presence)
            .filter(|presence| **presence != Presence::Declines);
        let (differ, agree): (Vec<_>, Vec<_>) =
            hosts.partition(|presence| matches!(presence, Presence::Differs(_)));
        match differ.first() {
            Some(Presence::Differs(what)) if differ.len() > agree.len() => Err(Ending::Unfit(format!(
                "its {what} differs from that of most hosts; update it to match and restart it"
            ))),
            _ => Ok(()),
        }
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

    /// Tells Python whenever the available nodes change. `nodes` are those that it knows already.
    async fn announce_nodes(
        &self,
        mut presences: watch::Receiver<Presences>,
        mut nodes: Nodes,
    ) -> Infallible {
        while presences.changed().await.is_ok() {
            let current = self.nodes();
            if current != nodes {
                nodes = current.clone();
                let Nodes { trainers, ready } = current;
                self.send(ToPython::Nodes { trainers, ready }, None).await;
            }
        }
        std::future::pending().await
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

    async fn watch_disks(&self) -> Infallible {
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
                    let arrays = if same_arrays { outbox.arrays.back().cloned() } else { arrays };
                    outbox.send(self, messages, arrays);
                }
                (FromPython::Cancel { ids }, _) => {
                    ids.iter()
                        .filter_map(|id| outbox.pending.remove(id))
                        .for_each(|delivery| delivery.abort());
                }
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

    /// Delivers `message` to its node, and passes the reply to Python.
    async fn deliver(&self, message: Outgoing, arrays: Option<PinnedBlob>) {
        let Outgoing { id, node, trains, header } = message;
        if let Some(arrays) = &arrays {
            self.host.record_sent(node, arrays.digest());
        }
        let letter = Letter { header, arrays: arrays.as_ref().map(BlobRef::from) };
        let request =
            Request::Deliver { token: self.token, code: self.host.app.project.code.clone(), trains, letter };
        let attempt = || async {
            let is_trainer = gate::is_trainer(node);
            let reply: Letter = if is_trainer {
                let transport = &*self.host.jobs.node().planes.learning;
                let max_bytes = self.host.app.options.settings.max_reply_bytes;
                gate::ask_for_reply(transport, node, &request, max_bytes).await?
            } else {
                self.host.ask(node, request.clone()).await?
            };

            let courier = &self.host.courier;
            let fetched = match reply.arrays {
                Some(announced) if is_trainer => {
                    Some(gate::fetch_arrays(courier, node, announced, arrays.as_ref()).await?)
                }
                announced => fetch(courier, node, announced, arrays.as_ref()).await?,
            };
            Ok((reply.header, fetched))
        };

        match self.contacts.persist(node, attempt).await {
            Ok((header, arrays)) => self.send(ToPython::Reply { id, header }, arrays).await,
            Err(error) => {
                let cause = match error {
                    Error::Refused(_) => NoReplyCause::Crash,
                    Error::Invalid(_) | Error::TooLarge { .. } => NoReplyCause::Unusable,
                    _ => NoReplyCause::Unreachable,
                };
                let reason = error.to_string();
                self.send(ToPython::NoReply { id, reason, cause }, None).await;
            }
        }
    }
}

/// The ServerApp's messages that have not been answered yet. Dropping the outbox cancels their delivery.
#[derive(Default)]
struct Outbox {
    deliveries: JoinSet<u64>,
    sharings: JoinSet<()>,
    pending: BTreeMap<u64, AbortHandle>,
    /// For each node, a channel that closes when the latest message to that node is answered. The next
    /// message waits for this, so that each node receives its messages in order.
    last: BTreeMap<NodeId, oneshot::Receiver<Infallible>>,
    /// The most recently sent arrays, oldest first. They are kept because a node requests new arrays as a
    /// difference from those that it received before.
    arrays: VecDeque<PinnedBlob>,
}

impl Outbox {
    fn send(&mut self, session: &Arc<Session>, messages: Vec<Outgoing>, arrays: Option<PinnedBlob>) {
        while let Some(ended) = self.deliveries.try_join_next() {
            ended.ok().and_then(|id| self.pending.remove(&id));
        }

        self.arrays.extend(arrays.clone().filter(|arrays| self.arrays.back() != Some(arrays)));
        self.arrays.drain(..self.arrays.len().saturating_sub(KEPT_MESSAGES));

        // Only hosts relay the arrays to each other. Trainers have no connections to other trainers, and
        // hosts do not accept relayed chunks from trainers.
        let own = session.host.jobs.node().id();
        let ready = session.nodes().ready;
        let is_relay = |node: &NodeId| *node != own && Trainers::number(*node).is_none();
        let mut relays: Vec<NodeId> = ready
            .into_iter()
            .filter(|node| is_relay(node) && messages.iter().any(|message| message.node == *node))
            .collect();

        let planned =
            arrays.as_ref().and_then(|arrays| self.plan_sharing(session, &messages, arrays, is_relay));
        let (plan, prefetched) = planned.unzip();
        let mut prefetched = prefetched.unwrap_or_default();
        relays.extend(plan.iter().flat_map(|plan| plan.helpers.keys()));
        relays.sort_unstable();
        relays.dedup();

        let relaying: Option<Arc<Transfer>> = arrays
            .as_ref()
            .and_then(|arrays| session.host.courier.spread(arrays, relays.clone()))
            .map(Arc::new);

        while self.sharings.try_join_next().is_some() {}
        if let Some(plan) = plan {
            let session = session.clone();
            let relaying = relaying.clone();
            self.sharings.spawn(async move { session.sharing.run(plan, relaying.as_deref()).await });
        }

        for message in messages {
            let id = message.id;
            let node = message.node;
            let (answered, waiting) = oneshot::channel();
            (session.host.observer)(Event::Sent { to: node, trains: message.trains });
            let session = session.clone();
            let arrays = arrays.clone();
            let previous = self.last.insert(node, waiting);
            let relaying = relaying.clone().filter(|_| relays.contains(&node));
            let previous = prefetched.remove(&node).or(previous);

            let delivery = self.deliveries.spawn(async move {
                let _answered = answered;
                let _training = message.trains.then(|| session.training.begin(node));
                if let Some(relaying) = relaying {
                    until_reached(&session, &relaying, node).await;
                }

                if let Some(previous) = previous {
                    let _ = previous.await;
                }
                Box::pin(session.deliver(message, arrays)).await;
                id
            });
            self.pending.insert(id, delivery);
        }
    }

    /// Plans which hosts help to send `arrays` to those receivers of `messages` that are idle trainers.
    fn plan_sharing(
        &mut self,
        session: &Session,
        messages: &[Outgoing],
        arrays: &PinnedBlob,
        is_relay: impl Fn(&NodeId) -> bool,
    ) -> Option<(Plan, BTreeMap<NodeId, Prefetched>)> {
        self.last.retain(|_, last| last.try_recv() == Err(TryRecvError::Empty));
        let is_idle = |node: &NodeId| !self.last.contains_key(node);
        let nodes = messages.iter().map(|message| message.node);
        let trainers = nodes.filter(|node| Trainers::number(*node).is_some() && is_idle(node)).collect();

        let presences = session.presences.borrow();
        let hosts = presences.iter().filter(|(node, presence)| {
            is_relay(node) && matches!(presence, Ok(Presence::Ready | Presence::ServesOnly))
        });
        session.sharing.plan(arrays.into(), trainers, hosts.map(|(node, _)| *node).collect())
    }
}

/// Waits until the arrays have reached `node`, but gives up if the node is no longer ready. The transfer itself
/// would wait for a disconnected node to return, which would block the training round.
async fn until_reached(session: &Session, relaying: &Transfer, node: NodeId) {
    let mut presences = session.presences.subscribe();
    let is_gone = |all: &Presences| all.get(&node) != Some(&Ok(Presence::Ready));
    tokio::select! {
        () = relaying.reached(node) => {}
        () = async { drop(presences.wait_for(is_gone).await) } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_by_reason_until_the_next_checkpoint() {
        let mut failures = Failures::default();
        let counts = [(None, "a"), (None, "b"), (None, "a"), (Some(1), "a")].map(|(round, reason)| {
            failures.reached(round);
            let FailureCount { identical, all } = failures.record(reason);
            (identical, all)
        });
        assert_eq!(counts, [(1, 1), (1, 2), (2, 3), (1, 1)]);
    }
}

//! Runs the ServerApp while this host holds the job's lease. At other times, keeps a Python process ready
//! with the app imported, so that a failover is fast.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use replication::{Courier, Digest, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::process::{Process, Role};
use super::session::{self, Ending, Failures, Host};
use super::worker::Worker;
use super::{App, Event, Observer, Participants};
use crate::cluster::Log;
use crate::jobs::{JobName, Jobs, LeaseClaim, LeaseState, Terms};
use crate::{BadInput, lock};

/// How long a newly started host waits for the other machines to connect before it runs the ServerApp without
/// them. The wait is long because they are probably still starting too.
const START_UP: Duration = Duration::from_secs(30);
/// How long a follower waits for a sign of a running ServerApp before it requests the job's lease itself.
///
/// The leader requests the lease at once, so the ServerApp normally runs on the leader, and its checkpoints
/// need no forwarding. The delay also saves traffic, because a host that has requested the lease must repeat
/// its request four times a second.
const FOLLOWER_CLAIM_DELAY: Duration = Duration::from_secs(5);
/// Pause after this host could not run the ServerApp, so that another host can get the lease.
const UNFIT_PAUSE: Duration = Duration::from_secs(15);
/// How often a finished job is checked for a rollback or a deletion.
const FINISHED_INTERVAL: Duration = Duration::from_secs(2);
/// How many times the ServerApp may fail with the same error, without a new checkpoint, before this host
/// stops restarting it.
const MAX_IDENTICAL_FAILURES: usize = 3;
/// How many times the ServerApp may fail with any error, without a new checkpoint, before this host stops
/// restarting it. This second limit catches a recurring error whose message varies, for example with the
/// time.
const MAX_FAILURES: usize = 10;

pub(super) struct Server {
    app: App,
    host: Arc<Host>,
    started: Instant,
    /// Set to the reason once this host has given up restarting the ServerApp.
    pub(super) failure: OnceLock<String>,
}

impl Server {
    pub(super) fn new(
        app: App,
        jobs: Arc<Jobs>,
        courier: Arc<Courier>,
        worker: Arc<Worker>,
        participants: watch::Receiver<Participants>,
        log: Log,
        observer: Observer,
    ) -> Arc<Self> {
        let sent = Mutex::default();
        let host = Arc::new(Host {
            jobs,
            courier,
            worker,
            participants,
            log,
            observer,
            trains: app.trains,
            settings: app.settings,
            sent,
        });
        Arc::new(Self { app, host, started: Instant::now(), failure: OnceLock::new() })
    }

    /// Returns whether this host recently sent `node` a message whose arrays have the hash `digest`.
    pub(super) fn has_sent(&self, node: NodeId, digest: Digest) -> bool {
        lock(&self.host.sent).get(&node).is_some_and(|digests| digests.contains(&digest))
    }

    pub(super) async fn run(&self, process: Process) -> Infallible {
        let job = process.code.job.clone();
        let reason = self.keep_running(process).await;
        (self.host.log)(format!(
            "giving up on the ServerApp of job {job}: {reason}. The store keeps running and has every finished round; correct the cause and restart"
        ));
        self.failure.get_or_init(|| reason);
        (self.host.observer)(Event::GaveUp);
        std::future::pending().await
    }

    /// Runs and restarts the ServerApp. Returns the reason when it gives up.
    async fn keep_running(&self, mut process: Process) -> String {
        let (code, log) = (process.code.clone(), &self.host.log);
        let _standby = self.host.jobs.stand_by(code.job.clone());
        let mut failures = Failures::default();
        // Whether this host has seen the ServerApp run anywhere. Until then, it waits longer for absent
        // machines, because they are probably still starting.
        let mut has_run = false;
        loop {
            let (mut claim, token) = self.acquire(&code.job, &mut has_run).await;
            let start_up = Some(self.started + START_UP).filter(|_| !std::mem::replace(&mut has_run, true));

            let ending = tokio::select! {
                biased;
                state = claim.state.wait_for(|state| matches!(state, LeaseState::Lost { .. } | LeaseState::Held { stop: true, .. })) => match state.as_deref() {
                    Ok(LeaseState::Lost { reason }) => Ending::LeaseLost(reason.clone()),
                    Ok(_) => Ending::LeaseLost("the job was stopped".into()),
                    Err(_) => Ending::LeaseLost("the claim has ended".into()),
                },
                ending = Box::pin(session::run(self.host.clone(), process, token, start_up, &mut failures)) => ending,
            };
            // Release the lease, so that another host can run the ServerApp while this host imports the app
            // again.
            drop(claim);
            let mut pause = Duration::ZERO;
            match ending {
                Ending::Finished => {}
                Ending::LeaseLost(reason) => {
                    log(format!("stopping the ServerApp because its lease was lost: {reason}"))
                }
                Ending::Interrupted(reason) => {
                    log(format!("{reason}; resuming the ServerApp from the last checkpoint"))
                }
                Ending::Unfit(reason) => {
                    log(format!("this host cannot run the ServerApp: {reason}"));
                    pause = UNFIT_PAUSE;
                }
                Ending::Failed { reason, details } => match failures.record(&reason) {
                    (identical, all) if identical >= MAX_IDENTICAL_FAILURES || all >= MAX_FAILURES => {
                        return format!("it failed {all} times in a row: {reason}");
                    }
                    (1, _) => log(format!("the ServerApp failed and will be restarted: {reason}\n{details}")
                        .trim_end()
                        .into()),
                    _ => log("the ServerApp failed again with the same error and will be restarted".into()),
                },
            }
            process = match tokio::join!(Process::start(&self.app, Role::Server), sleep(pause)).0 {
                Ok(process) if process.code == code => process,
                Ok(_) => return "the app's code has changed since this host started".into(),
                Err(BadInput(reason)) => return reason,
            };
        }
    }

    /// Waits until this host gets the job's lease. If the job is finished, keeps waiting in case it is rolled
    /// back or deleted.
    async fn acquire(&self, job: &JobName, has_run: &mut bool) -> (LeaseClaim, u64) {
        let mut is_finished = false;
        loop {
            self.until_needed(has_run).await;
            let mut claim = self.host.jobs.claim(job.clone(), Terms::default());
            let state = tokio::select! {
                biased;
                state = claim.state.wait_for(|state| *state != LeaseState::Waiting) => state.ok().as_deref().cloned(),
                () = self.until_spare() => None,
            };
            match state {
                Some(LeaseState::Held { token, .. }) => return (claim, token),
                Some(LeaseState::Finished) => {
                    if !std::mem::replace(&mut is_finished, true) {
                        (self.host.log)(format!(
                            "job {job} is finished; `checkpoint-store get --job {job} DIR` downloads its model, and `resume` or `rm` allows it to run again"
                        ));
                    }
                    sleep(FINISHED_INTERVAL).await;
                }
                _ => {}
            }
        }
    }

    /// Waits until this host is the leader, or has not heard from a running ServerApp for a while.
    async fn until_needed(&self, has_run: &mut bool) {
        let (mut epochs, mut watchers) =
            (self.host.jobs.store().aggregator(), self.host.worker.watchers.subscribe());
        let serverless = async {
            loop {
                *has_run |= !watchers.borrow().is_empty();
                let _ = watchers.wait_for(Vec::is_empty).await;
                let patience = if *has_run { FOLLOWER_CLAIM_DELAY } else { START_UP };
                if timeout(patience, watchers.wait_for(|tokens| !tokens.is_empty())).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = serverless => {}
            true = async { epochs.wait_for(|epoch| self.host.jobs.leads_in(*epoch)).await.is_ok() } => {}
        }
    }

    /// Waits until another host runs the ServerApp and this host is not the leader.
    async fn until_spare(&self) {
        let (mut epochs, mut watchers) =
            (self.host.jobs.store().aggregator(), self.host.worker.watchers.subscribe());
        while self.host.jobs.leads_in(*epochs.borrow_and_update()) || watchers.borrow_and_update().is_empty()
        {
            tokio::select! {
                Ok(()) = epochs.changed() => {}
                _ = watchers.changed() => {}
            }
        }
    }
}

//! Runs the ServerApp while this host holds the job's lease. At other times, keeps a Python process ready
//! with the app imported, so that a failover is fast.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use replication::Epoch;
use serde::de::IgnoredAny;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::host::Host;
use super::process::{Process, Role};
use super::protocol::Request;
use super::session::{self, Ending, FailureCount, Failures};
use super::{Event, inputs};
use crate::BadInput;
use crate::jobs::{JobName, JobState, LeaseClaim, LeaseState, Release, Terms};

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
/// How often a job that has finished or failed is checked for a resume, a rollback or a deletion.
const ENDED_INTERVAL: Duration = Duration::from_secs(2);
/// How long each step after a session may take: telling the machines, and releasing the lease.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(2);
/// How many times the ServerApp may fail with the same error, without a new checkpoint, before this host
/// stops restarting it.
const MAX_IDENTICAL_FAILURES: usize = 3;
/// How many times the ServerApp may fail with any error, without a new checkpoint, before this host stops
/// restarting it. This second limit catches a recurring error whose message varies, for example with the
/// time.
const MAX_FAILURES: usize = 10;

pub(super) struct Server {
    pub(super) host: Arc<Host>,
    started: Instant,
    /// The reason, while this host has given up the ServerApp.
    pub(super) failure: watch::Sender<Option<String>>,
    /// Whether this host holds the job's lease.
    is_serving: watch::Sender<bool>,
}

impl Server {
    /// `started` is the time at which this host started.
    pub(super) fn new(host: Host, started: Instant) -> Arc<Self> {
        Arc::new(Self {
            host: Arc::new(host),
            started,
            failure: watch::Sender::default(),
            is_serving: watch::Sender::default(),
        })
    }

    /// Waits until this host gives up the ServerApp, and returns the reason.
    pub(super) async fn until_failed(&self) -> String {
        let mut failure = self.failure.subscribe();
        failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }

    /// Waits until this host does not hold the job's lease.
    pub(super) async fn until_idle(&self) {
        let _ = self.is_serving.subscribe().wait_for(|is_serving| !is_serving).await;
    }

    /// Runs the ServerApp whenever the job needs it, first in `process`.
    pub(super) async fn run(&self, mut process: Option<Process>) -> ! {
        let jobs = &self.host.jobs;
        let job = self.host.app.job();
        loop {
            let mut attempt = None;
            let reason = self.keep_running(process.take(), &mut attempt).await;
            (self.host.log)(format!("giving up on the ServerApp of job {job}: {reason}"));
            self.failure.send_replace(Some(reason));
            (self.host.observer)(Event::GaveUp);
            while !jobs.attempt(job).await.is_ok_and(|now| *attempt.get_or_insert(now) != now) {
                sleep(ENDED_INTERVAL).await;
            }
            self.failure.send_replace(None);
        }
    }

    /// Runs and restarts the ServerApp. Returns the reason when it gives up. `attempt` is set to the job's
    /// attempt at the start of each session.
    async fn keep_running(&self, mut process: Option<Process>, attempt: &mut Option<u64>) -> String {
        let Host { app, jobs, log, .. } = &*self.host;
        let job = app.job();
        let _standby = jobs.stand_by(app.job().clone());
        let mut failures = Failures::default();
        let mut pause = Duration::ZERO;
        // Whether this host has seen the ServerApp run anywhere. Until then, it waits longer for absent
        // machines, because they are probably still starting.
        let mut has_run = false;

        loop {
            let process = match process.take() {
                Some(process) => process,
                None => match tokio::join!(Process::restart(app, Role::Server), sleep(pause)) {
                    (Ok(process), ()) => process,
                    (Err(BadInput(reason)), ()) => return reason,
                },
            };

            let (mut claim, token) = self.acquire(job, &mut has_run).await;
            self.is_serving.send_replace(true);
            let start_up = (!has_run).then_some(self.started + START_UP);
            has_run = true;

            let mut lease = claim.state.clone();
            let stopped = async move {
                drop(lease.wait_for(|state| matches!(state, LeaseState::Held { stop: true, .. })).await)
            };
            let session = async {
                *attempt = jobs.attempt(job).await.ok();
                Box::pin(session::run(
                    self.host.clone(),
                    process,
                    token,
                    *attempt,
                    start_up,
                    &mut failures,
                    stopped,
                ))
                .await
            };

            let ending = tokio::select! {
                biased;
                state = claim.state.wait_for(|state| matches!(state, LeaseState::Lost { .. })) => match state.as_deref() {
                    Ok(LeaseState::Lost { reason }) => Ending::LeaseLost(reason.clone()),
                    _ => Ending::LeaseLost("the claim has ended".into()),
                },
                ending = session => ending,
            };

            pause = if matches!(ending, Ending::Unfit(_)) { UNFIT_PAUSE } else { Duration::ZERO };
            if matches!(ending, Ending::Finished | Ending::Stopped | Ending::LeaseLost(_)) {
                self.dismiss_machines().await;
            }
            let (release, is_final) = conclude(ending, job, &mut failures, &**log);

            // Release the lease, so that another host can run the ServerApp while this host imports the app
            // again. If that takes long, dropping the claim does it.
            match release.clone() {
                // Dropping the claim would let another host restart the app, so this waits for the leader.
                Some(release @ Release::Abandoned(_)) => {
                    let _ = jobs.release(job, token, release).await;
                    self.dismiss_machines().await;
                }
                Some(release) => drop(timeout(CLOSING_TIMEOUT, jobs.release(job, token, release)).await),
                None => {}
            }
            drop(claim);
            self.is_serving.send_replace(false);
            if is_final && let Some(Release::Failed(reason) | Release::Abandoned(reason)) = release {
                return reason;
            }
        }
    }

    /// If the job needs no more replies, tells the machines to stop training. They continue if another host
    /// takes over, because that host will ask for the same replies.
    async fn dismiss_machines(&self) {
        let host = &self.host;
        let job = self.host.app.job();
        let dismiss = async {
            let status = host.jobs.status(job).await.ok()?;
            if status.is_none_or(|status| status.lasting_state() != JobState::Waiting) {
                let nodes = host.participants.borrow().nodes.clone();
                join_all(
                    nodes
                        .into_iter()
                        .map(|node| host.ask::<IgnoredAny>(node, Request::End { job: job.clone() })),
                )
                .await;
            }
            Some(())
        };
        let _ = timeout(CLOSING_TIMEOUT, dismiss).await;
    }

    /// Waits until this host gets the job's lease. If the job is finished, keeps waiting in case it is rolled
    /// back or deleted.
    async fn acquire(&self, job: &JobName, has_run: &mut bool) -> (LeaseClaim, u64) {
        let mut is_finished = false;
        let mut logged = None;
        loop {
            let deputy_in = self.until_needed(has_run).await;
            if let Some(Epoch { node, .. }) =
                deputy_in.filter(|_| std::mem::replace(&mut logged, deputy_in) != deputy_in)
            {
                (self.host.log)(format!(
                    "standing by for the job's lease, because node {node} leads but cannot run the ServerApp"
                ));
            }

            let mut claim = self.host.jobs.claim(job.clone(), Terms::default());
            let state = tokio::select! {
                biased;
                state = claim.state.wait_for(|state| *state != LeaseState::Waiting) => state.ok().as_deref().cloned(),
                () = self.until_spare(deputy_in) => None,
            };

            match state {
                Some(LeaseState::Held { token, .. }) => return (claim, token),
                Some(LeaseState::Finished) => {
                    if !std::mem::replace(&mut is_finished, true) {
                        (self.host.log)(match inputs::read(&self.host).await.ok().flatten() {
                            Some(inputs) if let Some(refusal) = inputs::refusal(&self.host, &inputs) => {
                                format!("job {job} is finished. {refusal}")
                            }
                            _ => format!(
                                "job {job} is finished; `checkpoint-store get --job {job} DIR` downloads its model, and `resume` or `rm` allows it to run again"
                            ),
                        });
                    }
                    sleep(ENDED_INTERVAL).await;
                }
                _ => {}
            }
        }
    }

    /// Waits until this host is the leader, has not heard from a running ServerApp for a while, or learns that
    /// the leader cannot run it. In the last case, returns that leader's epoch.
    async fn until_needed(&self, has_run: &mut bool) -> Option<Epoch> {
        let mut epochs = self.host.jobs.store().aggregator();
        let mut watchers = self.host.worker.watchers.subscribe();
        let serverless = async {
            loop {
                *has_run |= !watchers.borrow().is_empty();
                let _ = watchers.wait_for(Vec::is_empty).await;
                let start_up = (self.started + START_UP).saturating_duration_since(Instant::now());
                let claim_delay = FOLLOWER_CLAIM_DELAY.max(if *has_run { Duration::ZERO } else { start_up });
                if timeout(claim_delay, watchers.wait_for(|tokens| !tokens.is_empty())).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = serverless => None,
            true = async { epochs.wait_for(|epoch| self.host.jobs.leads_in(*epoch)).await.is_ok() } => None,
            epoch = self.until_leader_is_unable() => Some(epoch),
        }
    }

    /// Waits until the leader says that it cannot run the ServerApp, and returns its epoch. No election follows
    /// the death of the ServerApp's host then, so the followers have to be waiting for the lease already.
    async fn until_leader_is_unable(&self) -> Epoch {
        let mut epochs = self.host.jobs.store().aggregator();
        loop {
            let epoch = epochs.borrow_and_update().filter(|epoch| epoch.node != self.host.jobs.node().id());
            let ask = async {
                let Some(epoch) = epoch else { return std::future::pending().await };
                while self.host.ask::<()>(epoch.node, Request::UntilUnable).await.is_err() {
                    sleep(ENDED_INTERVAL).await;
                }
                epoch
            };
            tokio::select! {
                biased;
                Ok(()) = epochs.changed() => {}
                epoch = ask => return epoch,
            }
        }
    }

    /// Waits until another host runs the ServerApp, this host is not the leader, and the epoch `deputy_in` of a
    /// leader that cannot run it is over.
    async fn until_spare(&self, deputy_in: Option<Epoch>) {
        let mut epochs = self.host.jobs.store().aggregator();
        let mut watchers = self.host.worker.watchers.subscribe();
        let is_needed = |epoch| self.host.jobs.leads_in(epoch) || (epoch.is_some() && epoch == deputy_in);
        while is_needed(*epochs.borrow_and_update()) || watchers.borrow_and_update().is_empty() {
            tokio::select! {
                Ok(()) = epochs.changed() => {}
                _ = watchers.changed() => {}
            }
        }
    }
}

/// Logs why a session has ended. Returns how to release the lease, if it is still held, and whether this host
/// gives up.
fn conclude(
    ending: Ending,
    job: &JobName,
    failures: &mut Failures,
    log: &dyn Fn(String),
) -> (Option<Release>, bool) {
    let remedy = format!("Correct the cause, then run `checkpoint-store resume --job {job}`");
    let (reason, line) = match ending {
        Ending::Finished => {
            log(format!("the ServerApp of job {job} has finished"));
            return (None, false);
        }
        Ending::Stopped => {
            log(format!("stopped the ServerApp of job {job}"));
            return (Some(Release::Stopped), false);
        }
        Ending::LeaseLost(reason) => {
            log(format!("stopping the ServerApp because its lease was lost: {reason}"));
            return (None, false);
        }
        Ending::Hopeless(refusal) => return (Some(Release::Failed(refusal)), true),
        Ending::Unfaithful { reason, .. } => {
            let remedy =
                format!("To go on anyway, run `checkpoint-store resume --job {job} --accept-changes`");
            return (Some(Release::Abandoned(format!("{reason}. {remedy}"))), true);
        }
        Ending::Interrupted(reason) => {
            (reason.clone(), format!("{reason}; resuming the ServerApp from the last checkpoint"))
        }
        Ending::Unfit(reason) => (reason.clone(), format!("this host cannot run the ServerApp: {reason}")),
        Ending::Failed { reason, details, is_final: true } => {
            log(format!("the ServerApp failed: {reason}\n{details}").trim_end().into());
            return (Some(Release::Abandoned(format!("{reason}. {remedy}"))), true);
        }
        Ending::Failed { reason, details, .. } => match failures.record(&reason) {
            FailureCount { identical, all } if identical >= MAX_IDENTICAL_FAILURES || all >= MAX_FAILURES => {
                return (
                    Some(Release::Failed(format!("it failed {all} times in a row: {reason}. {remedy}"))),
                    true,
                );
            }
            FailureCount { identical: 1, .. } => {
                (reason.clone(), format!("the ServerApp failed and will be restarted: {reason}\n{details}"))
            }
            _ => (reason, "the ServerApp failed again with the same error and will be restarted".into()),
        },
    };

    log(line.trim_end().into());
    (Some(Release::Failed(reason)), false)
}

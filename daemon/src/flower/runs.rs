//! Runs submitted apps, one at a time, on a machine that stays up.
//!
//! A host takes the current run from its replica of the [queue](crate::jobs::Jobs::queued_runs). A trainer has no
//! replica, so it runs what the ServerApp's host offers, and downloads the app from there.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use replication::blobs::{Courier, PinnedBlob};
use replication::{Epoch, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use transport::{Frame, Handler, Refusal};

use super::app::{App, Environment};
use super::package::install;
use super::protocol::{DECLINES, Presence, REQUEST_TAG, Request};
use super::worker::{Worker, fetch};
use super::{Loaded, Participants};
use crate::cluster::{Log, Trainers};
use crate::jobs::{Jobs, Run, RunFailure, hopeless};
use crate::{Error, rpc};

/// How often a host looks at the queue. That causes no traffic on a replica.
const QUEUE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a host that has given up asks whether the others have too.
const STANDING_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a download is tried again.
const DOWNLOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Pause before an installation is tried again. Each try may fill the disk.
const INSTALL_INTERVAL: Duration = Duration::from_secs(10);
/// How long the ServerApp of a run that has left the queue may take to store its last lines and release its lease.
const WIND_DOWN: Duration = Duration::from_secs(10);

/// What answers for a run on this machine, or why nothing does.
type Deployment = Result<Arc<dyn Handler>, String>;

/// A run that the ServerApp's host has asked this machine to take part in.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Offer {
    from: NodeId,
    /// The epoch of that host's leader. A host that is cut off may still offer a run that has ended.
    epoch: Epoch,
    run: Run,
}

/// Passes requests to the run that this machine has deployed, and answers for it until it is.
#[derive(Default)]
pub(crate) struct Dispatcher {
    deployed: watch::Sender<Option<(Run, Deployment)>>,
    offered: watch::Sender<Option<Offer>>,
}

impl Dispatcher {
    /// Returns whether `run` is the one that this machine has accepted last.
    pub(super) fn was_offered(&self, run: &Run) -> bool {
        self.offered.borrow().as_ref().is_some_and(|offer| offer.run == *run)
    }

    /// Answers a `Watch` request for `run`. `known` is the previous answer.
    async fn watch(
        &self,
        from: NodeId,
        request: Frame,
        run: &Run,
        known: Option<Presence>,
    ) -> Result<Frame, Refusal> {
        let mut deployed = self.deployed.subscribe();
        loop {
            let current = deployed.borrow_and_update().clone().filter(|(own, _)| own == run);
            let answer = async {
                match current {
                    Some((_, Ok(handler))) => handler.handle(from, request.clone()).await,
                    Some((_, Err(reason))) => answer_watch(Presence::Broken(reason), known.as_ref()).await,
                    None => answer_watch(Presence::Loading, known.as_ref()).await,
                }
            };
            tokio::select! {
                biased;
                Ok(()) = deployed.changed() => {}
                answer = answer => return answer,
            }
        }
    }

    /// Runs the ClientApp of each offered run, for ever.
    pub(super) async fn follow_offers(
        &self,
        environment: &Environment,
        courier: &Arc<Courier>,
        log: &Log,
    ) -> ! {
        let mut offered = self.offered.subscribe();
        loop {
            let current = offered.borrow_and_update().clone().map(|offer| offer.run);
            let work = async {
                let Some(run) = &current else { return std::future::pending().await };
                let app = loop {
                    let Some(Offer { from, .. }) = self.offered.borrow().clone() else {
                        return std::future::pending().await;
                    };
                    // If the download fails, the next server offers the run again.
                    let Ok(Some(package)) = fetch(courier, from, Some(run.app), None).await else {
                        sleep(DOWNLOAD_INTERVAL).await;
                        continue;
                    };
                    match install(environment, run, &package).await {
                        Ok(app) => break app,
                        Err(error) => self.deploy(run, Err(format!("{error:#}"))),
                    }
                    sleep(INSTALL_INTERVAL).await;
                };

                log(format!("job {}: running the app in {}", run.job, app.dir.display()));
                let (worker, working) = Worker::of_trainer(app, None, courier.clone(), log.clone());
                self.deploy(run, Ok(worker));
                working.await
            };

            tokio::select! {
                biased;
                () = async { drop(offered.wait_for(|offer| offer.as_ref().map(|offer| &offer.run) != current.as_ref()).await) } => {}
                never = Box::pin(work) => match never {},
            }
            self.deployed.send_replace(None);
        }
    }

    /// Runs the cluster's queue on this host, for ever.
    pub(crate) async fn follow_queue(
        &self,
        environment: &Environment,
        jobs: &Arc<Jobs>,
        participants: &watch::Receiver<Participants>,
        log: &Log,
    ) -> ! {
        let started = Instant::now();
        log("this host runs the Flower apps that `checkpoint-store submit` sends".into());

        loop {
            jobs.accept_runs(None);
            self.deployed.send_replace(None);
            let Some(run) = next_run(jobs, None).await else { continue };

            let server = OnceLock::new();
            let work = async {
                // The package stays pinned, so that trainers can download it.
                let (app, _package) = self.install_on_host(environment, jobs, &run, log).await;
                log(format!("job {}: running the app in {}", run.job, app.dir.display()));
                let loaded = Loaded { app, server: None, client: None, started };
                let (runtime, running) =
                    loaded.start(jobs.clone(), participants.clone(), log.clone(), Arc::new(drop));
                self.deploy(&run, Ok(runtime.clone()));
                let server = server.get_or_init(|| runtime.server.clone());
                let giving_up = async { give_up(jobs, &run, server.until_failed().await).await };
                let (never, _) = tokio::join!(running, giving_up);
                never
            };

            let replaced = async {
                next_run(jobs, Some(&run)).await;
                if let Some(server) = server.get() {
                    let _ = timeout(WIND_DOWN, server.until_idle()).await;
                }
            };

            tokio::select! {
                () = replaced => {}
                never = Box::pin(work) => match never {},
            }
        }
    }

    /// Installs the app of `run`, and tries again until that succeeds. Returns the app and its package.
    async fn install_on_host(
        &self,
        environment: &Environment,
        jobs: &Jobs,
        run: &Run,
        log: &Log,
    ) -> (App, PinnedBlob) {
        let mut logged = None;
        loop {
            let reason = match jobs.open_app(run).await {
                Ok(package) => match install(environment, run, &package).await {
                    Ok(app) => {
                        jobs.accept_runs(None);
                        return (app, package);
                    }
                    Err(error) => format!("{error:#}"),
                },
                Err(Error::Unavailable(_)) => {
                    sleep(DOWNLOAD_INTERVAL).await;
                    continue;
                }
                Err(error) => error.to_string(),
            };

            if logged.replace(reason.clone()).as_ref() != Some(&reason) {
                log(format!("job {}: {reason}", run.job));
                self.deploy(run, Err(reason.clone()));
            }
            let _ = timeout(INSTALL_INTERVAL, give_up(jobs, run, reason)).await;
        }
    }

    fn deploy(&self, run: &Run, deployment: Deployment) {
        self.deployed.send_replace(Some((run.clone(), deployment)));
    }
}

/// Waits until the current run of the queue is not `known`, and returns it.
async fn next_run(jobs: &Jobs, known: Option<&Run>) -> Option<Run> {
    loop {
        match jobs.queued_runs().await.map(|runs| runs.into_iter().next()) {
            Ok(current) if current.as_ref() != known => return current,
            _ => sleep(QUEUE_INTERVAL).await,
        }
    }
}

/// Tells the other hosts why this one cannot run `run`, and ends the run once none of them can.
async fn give_up(jobs: &Jobs, run: &Run, reason: String) -> ! {
    jobs.accept_runs(Some(RunFailure {
        run: run.clone(),
        reason: reason.lines().next().unwrap_or_default().into(),
    }));
    loop {
        if let Some(reasons) = hopeless(&jobs.standings().await, run) {
            // If this fails, the next pass repeats it.
            let _ = jobs.abandon(run, reasons).await;
        }
        sleep(STANDING_INTERVAL).await;
    }
}

/// Answers a `Watch` request with `presence`, unless the server knows it already.
async fn answer_watch(presence: Presence, known: Option<&Presence>) -> Result<Frame, Refusal> {
    if known == Some(&presence) {
        std::future::pending::<()>().await;
    }
    Ok(rpc::encode(REQUEST_TAG, &rpc::reply(presence)))
}

/// Returns the answer to [`Request::UntilUnable`].
fn unable() -> Frame {
    rpc::encode(REQUEST_TAG, &rpc::reply(()))
}

/// Answers for a host that runs no Flower apps.
pub(crate) struct Bystander;

#[async_trait]
impl Handler for Bystander {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let is_of_host = request.tag == REQUEST_TAG && Trainers::number(from).is_none();
        match is_of_host.then(|| rpc::decode(request)).transpose()? {
            Some(Request::Watch { known, .. }) => answer_watch(Presence::Declines, known.as_ref()).await,
            Some(Request::UntilUnable) => Ok(unable()),
            _ => Err(Refusal(DECLINES.into())),
        }
    }
}

#[async_trait]
impl Handler for Dispatcher {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let is_of_host = request.tag == REQUEST_TAG && Trainers::number(from).is_none();
        match is_of_host.then(|| rpc::decode(request.clone())).transpose()? {
            Some(Request::Watch { run: Some((run, epoch)), known, .. }) => {
                if self.offered.borrow().as_ref().is_some_and(|offer| offer.run != run && offer.epoch > epoch)
                {
                    return Err(Refusal("it takes part in a later run".into()));
                }
                self.offered.send_replace(Some(Offer { from, epoch, run: run.clone() }));
                return self.watch(from, request, &run, known).await;
            }
            Some(Request::Watch { known, .. }) => {
                let reason = "it runs only submitted apps; start it with --flower, or submit this app";
                return answer_watch(Presence::Broken(reason.into()), known.as_ref()).await;
            }
            Some(Request::UntilUnable) => {
                let mut deployed = self.deployed.subscribe();
                if deployed.wait_for(Option::is_some).await.is_ok_and(|it| matches!(*it, Some((_, Err(_))))) {
                    return Ok(unable());
                }
            }
            Some(Request::End { job }) => {
                self.offered.send_if_modified(|offer| offer.take_if(|offer| offer.run.job == job).is_some());
            }
            _ => {}
        }

        let mut deployed = self.deployed.subscribe();
        let current = deployed.borrow_and_update().clone();
        let Some((_, Ok(handler))) = current else {
            return Err(Refusal("it runs no app at the moment".into()));
        };
        tokio::select! {
            answer = handler.handle(from, request) => answer,
            _ = deployed.changed() => Err(Refusal("its run has ended".into())),
        }
    }
}

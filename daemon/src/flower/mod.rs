//! Runs an unchanged Flower app on the hosts of a cluster, so that it survives the loss of its server.
//!
//! ```text
//!   host that holds the job's lease                               every host that trains
//!   ServerApp <-socket-> server --- learning plane: messages ---> worker <-socket-> ClientApp
//!                          | checkpoints                            ^ arrays
//!                          '-----------> chunk store ---------------'
//! ```
//!
//! ```text
//!   server    stands by, holds the lease, restarts the ServerApp      session   one run of the ServerApp
//!   worker    gives the ClientApp one message at a time               trainer   a machine that only trains
//!   process   a Python process and its socket                         protocol  the messages between them
//!   delivery  repeats a message to a machine that was cut off         sharing   other hosts send the model too
//!   output    copies what the ServerApp prints                        machines  their states, for operators
//!   app       an app in a folder, with its config and files           inputs    what a job was started with
//!   runs      runs submitted apps in turn                             package   packs and installs them
//!   host      what the sessions on one host share                     gate      what a trainer may do to a host
//!   trust     which hosts a trainer obeys                             git       which files git ignores
//!   omit      what is no part of an app                               lender    lets Python read from the store
//!   losses    the metric of each checkpoint
//! ```
//!
//! This module only transports messages and checkpoints. The Python package `checkpoint_store.flower`
//! interprets them.

mod app;
mod archive;
mod config;
mod delivery;
mod files;
mod gate;
mod git;
mod host;
mod inputs;
mod lender;
mod losses;
mod machines;
mod omit;
mod output;
pub(crate) mod package;
mod process;
pub mod protocol;
mod runs;
mod server;
mod session;
mod settings;
mod sharing;
pub(crate) mod trainer;
mod trust;
mod worker;

use std::sync::Arc;

use async_trait::async_trait;
use replication::NodeId;
use replication::blobs::Courier;
use tokio::sync::watch;
use tokio::time::Instant;
use transport::{Frame, Handler, Refusal};

pub use self::app::{App, Environment, Options};
pub use self::config::RunConfig;
pub use self::gate::Gate;
use self::host::Host;
pub(crate) use self::inputs::Inputs;
pub(crate) use self::omit::{Reason, WORK_DIR};
pub use self::package::check_bundle;
use self::process::{Process, Role};
pub(crate) use self::runs::{Bystander, Dispatcher};
use self::server::Server;
pub use self::settings::{Replay, Settings};
use self::worker::Worker;
use crate::cluster::Log;
use crate::jobs::Jobs;
use crate::view::name_of;
use crate::{BadInput, rpc};

/// The apps that a machine runs.
#[derive(Debug)]
pub(crate) enum Apps<T> {
    /// The one that it was started with.
    Own(T),
    /// Those that are submitted to the cluster.
    Submitted(Environment),
}

impl Apps<App> {
    pub(crate) fn environment(&self) -> &Environment {
        match self {
            Self::Own(App { environment, .. }) | Self::Submitted(environment) => environment,
        }
    }

    /// Prepares a host; see [`App::load`].
    pub(crate) async fn load(self) -> Result<Apps<Loaded>, BadInput> {
        match self {
            Self::Own(app) => app.load().await.map(Apps::Own),
            Self::Submitted(environment) => environment.checked().await.map(Apps::Submitted),
        }
    }
}

/// The hosts and trainers that take part in a Flower app.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Participants {
    /// The node ids of the hosts, followed by those of the training-only machines. Each group is in ascending
    /// order.
    pub nodes: Vec<NodeId>,
}

/// An event of the Flower app on this host, reported for benchmark measurements.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The ServerApp sends a message.
    Sent {
        /// The node to which the message is sent.
        to: NodeId,
        /// Whether the Flower message type is `train`.
        trains: bool,
    },
    /// The ClientApp is given a message of the type `train`.
    Training,
    /// The ServerApp reports metrics.
    Metrics {
        /// The round that they belong to.
        round: u64,
        /// The step of that round.
        source: crate::jobs::Source,
        /// Each name with its value, unless that is not finite.
        values: Vec<(String, Option<f64>)>,
    },
    /// The ServerApp has failed permanently and is not restarted on this host.
    GaveUp,
}

/// Receives events. It must not block.
pub type Observer = Arc<dyn Fn(Event) + Send + Sync>;

/// A Flower app that is ready to run.
#[derive(Debug)]
pub struct Loaded {
    app: App,
    /// The Python processes that have imported the app. The runtime starts those that are missing.
    server: Option<Process>,
    client: Option<Process>,
    /// When this host started.
    started: Instant,
}

impl App {
    /// Starts the Python processes for the ServerApp and the ClientApp, and waits until they have imported
    /// the app. Writes nothing to disk.
    ///
    /// # Errors
    /// The app cannot run on this host. The message says why, and how to fix it.
    pub async fn load(self) -> Result<Loaded, BadInput> {
        let client = async {
            if self.environment.trains {
                Process::start(&self, Role::Client).await.map(Some)
            } else {
                Ok(None)
            }
        };
        // Wait for both processes instead of using `try_join`, so that if both fail, the reported error does
        // not depend on which failed first.
        let (server, client) = tokio::join!(Process::start(&self, Role::Server), client);
        Ok(Loaded { server: Some(server?), client: client?, app: self, started: Instant::now() })
    }
}

/// A Flower app running on one host of a cluster. The daemon passes it all learning-plane requests that the
/// daemon does not answer itself.
pub struct Runtime {
    courier: Arc<Courier>,
    worker: Arc<Worker>,
    server: Arc<Server>,
}

impl std::fmt::Debug for Runtime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runtime").field("courier", &self.courier).finish_non_exhaustive()
    }
}

impl Loaded {
    /// Creates the app's runtime on the node that `jobs` serves. Returns the runtime and a future that drives
    /// it. Dropping the future kills the Python processes.
    pub fn start(
        self,
        jobs: Arc<Jobs>,
        participants: watch::Receiver<Participants>,
        log: Log,
        observer: Observer,
    ) -> (Arc<Runtime>, impl Future<Output = !> + Send) {
        let Self { app, server: process, client, started } = self;
        let courier = Arc::new(jobs.node().courier(app.job().slot()));
        let (worker, working) =
            Worker::new(app.clone(), true, client, courier.clone(), log.clone(), observer.clone());

        let host = Host {
            app,
            jobs,
            courier: courier.clone(),
            worker: worker.clone(),
            participants,
            log,
            observer,
            sent: Default::default(),
            downloads: Default::default(),
        };
        let server = Server::new(host, started);
        let runtime = Arc::new(Runtime { courier: courier.clone(), worker, server: server.clone() });

        let running = async move {
            tokio::select! {
                never = courier.maintain() => never,
                never = Box::pin(working) => never,
                never = Box::pin(server.run(process)) => never,
            }
        };
        (runtime, running)
    }
}

impl Runtime {
    /// If this host has given up restarting the ServerApp, returns the reason.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.server.failure.borrow().clone()
    }
}

#[async_trait]
impl Handler for Runtime {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let host = &self.server.host;
        if gate::is_trainer(from) {
            return host.downloads.serve(&self.courier, from, &request, &host.readable_by(from)).await;
        } else if Courier::takes(&request) {
            return self.courier.handle(from, request).await;
        }

        let request = rpc::decode(request)?;
        if matches!(request, protocol::Request::UntilUnable) {
            self.server.until_failed().await;
        }

        let readers = match &request {
            protocol::Request::Fetch { readers, .. } => readers.clone(),
            _ => Vec::new(),
        };
        let reply = self.worker.answer(from, request).await;
        // The worker refuses a server whose lease is outdated.
        if reply.is_ok() {
            readers.iter().for_each(|(trainer, _)| host.downloads.renew(*trainer));
            host.sent.lock().extend(readers);
        }
        Ok(rpc::encode(protocol::REQUEST_TAG, &reply))
    }
}

//! Runs a trainer: a machine that runs only the ClientApp and stores no checkpoints. The trainer opens the
//! connections to the hosts, so it needs no open port.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use futures_util::FutureExt as _;
use replication::net::transport::identity::Plane;
use replication::net::transport::quic::{ConnectFailure, QuicConfig, QuicTransport};
use replication::net::transport::{Frame, Handler, Refusal, Transport as _};
use replication::{Courier, NodeId};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::process::{Process, Role};
use super::protocol::Request;
use super::trust::{Trust, UNCONFIRMED};
use super::worker::Worker;
use super::{App, Apps, Dispatcher, name_of};
use crate::cluster::network::{any_interface, resolve};
use crate::cluster::{Contact, Directory, Log, TrainerFile};
use crate::{BadInput, rpc};

/// How often the names of disconnected hosts are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum size of a message, not counting its arrays. The hosts have the same limit.
const MAX_BODY_BYTES: u64 = 32 * 1024 * 1024;

/// A trainer that is ready to connect. If it has its own app, the ClientApp is imported and idle.
pub(crate) struct Trainer {
    apps: Apps<(App, Process)>,
    state_dir: PathBuf,
    file: TrainerFile,
    path: PathBuf,
    /// The hosts to start with: those of `file`, or newer ones from the operator.
    directory: Directory,
}

/// Answers the requests that the cluster's hosts send to this trainer. A trainer has no other peers.
struct Endpoint {
    courier: Arc<Courier>,
    worker: Arc<dyn Handler>,
    dispatcher: Arc<Dispatcher>,
    trust: Arc<Trust>,
}

#[async_trait]
impl Handler for Endpoint {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if request.tag == Directory::TAG {
            self.trust.refresh();
            return Ok(Directory::message());
        }

        self.trust.check(from).await?;
        if Courier::takes(&request) {
            return self.courier.handle(from, request).await;
        }

        // An earlier confirmation is not enough to run new code: this trainer may have missed a removal since.
        if let Request::Watch { run: Some((run, _)), .. } = rpc::decode(request.clone())?
            && !self.dispatcher.was_offered(&run)
        {
            self.trust.check_again(from).await?;
        }
        self.worker.handle(from, request).await
    }
}

impl Trainer {
    /// Reads the trainer's file at `path`, and imports the app. Nothing is written.
    pub(crate) async fn load(
        apps: Apps<App>,
        path: PathBuf,
        cluster_file: Option<&Path>,
    ) -> Result<Self, BadInput> {
        let file = TrainerFile::read(&path)?;
        let directory = match cluster_file {
            Some(cluster_file) => file.newer_directory(cluster_file)?,
            None => file.directory.clone(),
        };

        let state_dir = apps.environment().state_dir.clone();
        let apps = match apps {
            Apps::Own(app) => {
                Process::start(&app, Role::Client).await.map(|process| Apps::Own((app, process)))?
            }
            Apps::Submitted(environment) => Apps::Submitted(environment.checked().await?),
        };
        Ok(Self { apps, state_dir, file, path, directory })
    }

    /// Trains until `stop` completes.
    pub(crate) async fn run(self, stop: impl Future<Output = ()>, log: Log) -> anyhow::Result<()> {
        let Self { apps, state_dir, file, path, directory } = self;
        let identity = file.identity();
        let node = identity.node();
        let bind = SocketAddr::new(any_interface(), 0);
        let transport = QuicTransport::bind(QuicConfig {
            max_body_bytes: MAX_BODY_BYTES,
            keeps_bulk: true,
            ..QuicConfig::new(identity, Plane::Learning, bind)
        })?;

        let courier = Courier::standalone(transport.clone(), state_dir.join("messages.redb")).await;
        let courier = Arc::new(courier.with_context(|| format!("cannot use {}", state_dir.display()))?);

        let dispatcher = Arc::<Dispatcher>::default();
        let (worker, working): (Arc<dyn Handler>, _) = match apps {
            Apps::Own((app, process)) => {
                log(format!("{} of job {}: connecting to the hosts", name_of(node), app.job()));
                let (worker, working) = Worker::of_trainer(app, Some(process), courier.clone(), log.clone());
                (worker, working.boxed())
            }
            Apps::Submitted(environment) => {
                log(format!("{} accepts submitted apps: connecting to the hosts", name_of(node)));
                let follower = dispatcher.clone();
                let courier = courier.clone();
                let log = log.clone();
                (
                    dispatcher.clone(),
                    async move { follower.follow_offers(&environment, &courier, &log).await }.boxed(),
                )
            }
        };

        let trust = Arc::new(Trust::new(transport.clone(), directory));
        let dialling = dial(&transport, file, path, &trust, log);
        transport.serve(Arc::new(Endpoint {
            courier: courier.clone(),
            worker,
            dispatcher,
            trust: trust.clone(),
        }));

        let ended = tokio::select! {
            () = stop => Ok(()),
            Err(error) = dialling => Err(error),
            never = courier.maintain() => match never {},
            never = trust.maintain() => match never {},
            never = working => match never {},
        };
        transport.close().await;
        ended
    }
}

/// Keeps the hosts' addresses and keys up to date, both in the transport and in the trainer's file. Logs the reason if
/// no host is reachable.
async fn dial(
    transport: &QuicTransport,
    mut file: TrainerFile,
    path: PathBuf,
    trust: &Trust,
    log: Log,
) -> anyhow::Result<Infallible> {
    let is_dual_stack = transport.local_addr().ip() == Ipv6Addr::UNSPECIFIED;
    let mut peers = BTreeMap::<NodeId, SocketAddr>::new();
    let mut directory = trust.directory();
    let mut logged = None;

    loop {
        let current = directory.borrow_and_update().clone();
        if std::mem::replace(&mut file.directory, current.clone()) != current {
            peers.retain(|node, _| current.lists(*node));
            transport.reconfigure(file.identity(), peers.clone())?;

            let file = file.clone();
            let written = path.clone();
            if let Err(error) = spawn_blocking(move || file.write(&written, true)).await? {
                log(format!(
                    "cannot record the new hosts in {} ({error}); make its folder writable",
                    path.display()
                ));
            }
        }

        let connected = transport.connected().borrow().clone();
        let before = peers.clone();
        for Contact { node, address, .. } in
            current.hosts.into_iter().filter(|host| !connected.contains(&host.node))
        {
            let port = address.ports(current.ports).learning;
            let mut found = spawn_blocking(move || resolve(address.host())).await?;
            found.retain(|ip| is_dual_stack || ip.is_ipv4());
            // If a name resolves to several addresses, try the next one on each attempt.
            let tried = peers.get(&node).map(SocketAddr::ip);
            let next = found.iter().find(|ip| Some(**ip) > tried).or(found.first());
            peers.extend(next.map(|ip| (node, SocketAddr::new(*ip, port))));
        }
        if peers != before {
            transport.set_peers(peers.clone())?;
        }

        if timeout(RESOLVE_INTERVAL, directory.changed()).await.is_ok() {
            continue;
        }
        let problem = (!trust.trusts_any_host()).then(|| connection_problem(transport, &peers));
        if let Some(problem) = problem.as_ref().filter(|_| problem != logged) {
            log(format!("cannot connect to the hosts: {problem}"));
        }
        logged = problem;
    }
}

/// Returns why this trainer works for none of `peers`, and the remedy.
fn connection_problem(transport: &QuicTransport, peers: &BTreeMap<NodeId, SocketAddr>) -> String {
    if !transport.connected().borrow().is_empty() {
        return UNCONFIRMED.into();
    }

    let mut failures = peers.keys().filter_map(|node| transport.failure(*node));
    let problem = match failures.find(|failure| *failure != ConnectFailure::NoAnswer) {
        Some(ConnectFailure::WrongKey) => {
            "they have other keys than this trainer knows; restart it with --cluster and a copy of the current cluster.toml"
        }
        Some(ConnectFailure::AlreadyRunning(_)) => {
            "another machine uses this credential file; get one for each with `checkpoint-store trainer add`"
        }
        Some(ConnectFailure::Protocol) => "another service answers on their port; check their addresses",
        Some(ConnectFailure::Version { ours, theirs }) => {
            return format!(
                "they have wire format {theirs}, and this trainer {ours}; install their version here"
            );
        }
        Some(_) => {
            "the hosts do not know this trainer's key, so it was removed or renewed; ask for a new file"
        }
        None => "no host answers; check that they are running, and that their UDP ports are open",
    };
    problem.into()
}

//! Runs a trainer: a machine that runs only the ClientApp and stores no checkpoints. The trainer opens the
//! connections to the hosts, so it needs no open port.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use futures_util::FutureExt as _;
use replication::net::transport::identity::Plane;
use replication::net::transport::quic::{ConnectFailure, QuicConfig, QuicTransport};
use replication::net::transport::{Frame, Handler, Refusal, Transport as _};
use replication::{Courier, NodeId};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::process::{Process, Role};
use super::protocol::Request;
use super::worker::Worker;
use super::{App, Apps, Dispatcher, name_of};
use crate::cluster::network::{any_interface, resolve};
use crate::cluster::{Directory, Log, TrainerFile};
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
}

/// Answers the requests that the cluster's hosts send to this trainer. A trainer has no other peers.
struct Endpoint {
    courier: Arc<Courier>,
    worker: Arc<dyn Handler>,
    directory: watch::Sender<Directory>,
}

#[async_trait]
impl Handler for Endpoint {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if Courier::takes(&request) {
            return self.courier.handle(from, request).await;
        }
        if let Request::Watch { directory, .. } = rpc::decode(request.clone())?
            && directory.position > self.directory.borrow().position
        {
            self.directory.send_replace(directory);
        }
        self.worker.handle(from, request).await
    }
}

impl Trainer {
    /// Reads the trainer's file at `path`, and imports the app. Nothing is written.
    pub(crate) async fn load(apps: Apps<App>, path: PathBuf) -> Result<Self, BadInput> {
        let file = TrainerFile::read(&path)?;
        let state_dir = apps.environment().state_dir.clone();
        let apps = match apps {
            Apps::Own(app) => {
                Process::start(&app, Role::Client).await.map(|process| Apps::Own((app, process)))?
            }
            Apps::Submitted(environment) => Apps::Submitted(environment.checked().await?),
        };
        Ok(Self { apps, state_dir, file, path })
    }

    /// Trains until `stop` completes.
    pub(crate) async fn run(self, stop: impl Future<Output = ()>, log: Log) -> anyhow::Result<()> {
        let Self { apps, state_dir, file, path } = self;
        let node = file.identity.node();
        let bind = SocketAddr::new(any_interface(), 0);
        let transport = QuicTransport::bind(QuicConfig {
            max_body_bytes: MAX_BODY_BYTES,
            keeps_bulk: true,
            ..QuicConfig::new(file.identity.clone(), Plane::Learning, bind)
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
                    dispatcher,
                    async move { follower.follow_offers(&environment, &courier, &log).await }.boxed(),
                )
            }
        };

        let directory = watch::Sender::new(file.directory.clone());
        let dialling = dial(&transport, file, path, directory.subscribe(), log);
        transport.serve(Arc::new(Endpoint { courier: courier.clone(), worker, directory }));

        let ended = tokio::select! {
            () = stop => Ok(()),
            Err(error) = dialling => Err(error),
            never = courier.maintain() => match never {},
            never = working => match never {},
        };
        transport.close().await;
        ended
    }
}

/// Keeps the hosts' addresses up to date, both in the transport and in the trainer's file. Logs the reason if
/// no host is reachable.
async fn dial(
    transport: &QuicTransport,
    mut file: TrainerFile,
    path: PathBuf,
    mut directory: watch::Receiver<Directory>,
    log: Log,
) -> anyhow::Result<Infallible> {
    let is_dual_stack = transport.local_addr().ip() == Ipv6Addr::UNSPECIFIED;
    let mut peers = BTreeMap::<NodeId, SocketAddr>::new();
    let mut logged = None;

    loop {
        let current = directory.borrow_and_update().clone();
        if std::mem::replace(&mut file.directory, current.clone()) != current {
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
        peers.retain(|node, _| current.hosts.iter().any(|(host, _)| host == node));
        for (node, address) in current.hosts.into_iter().filter(|(node, _)| !connected.contains(node)) {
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

        let _ = timeout(RESOLVE_INTERVAL, directory.changed()).await;
        let problem = connection_problem(transport, &peers);
        if let Some(problem) = problem.filter(|_| problem != logged) {
            log(format!("cannot connect to the hosts: {problem}"));
        }
        logged = problem;
    }
}

/// Returns why this trainer cannot connect to `peers`, and the remedy, or `None` if it can.
fn connection_problem(
    transport: &QuicTransport,
    peers: &BTreeMap<NodeId, SocketAddr>,
) -> Option<&'static str> {
    let failures: Vec<_> = peers.keys().filter_map(|node| transport.failure(*node)).collect();
    match failures.iter().find(|failure| **failure != ConnectFailure::NoAnswer) {
        Some(ConnectFailure::Certificate) => {
            Some("the cluster has another secret now; get a new file with `checkpoint-store trainer renew`")
        }
        // If some host is connected, the trainer works, so do not report other failures. A certificate
        // error (above) is the exception: after a secret rotation, existing connections stay open but no
        // new one can be made.
        _ if !transport.connected().borrow().is_empty() => None,
        Some(ConnectFailure::AlreadyRunning(_)) => Some(
            "another machine uses this credential file; get one for each with `checkpoint-store trainer add`",
        ),
        Some(ConnectFailure::Protocol) => {
            Some("the hosts run an incompatible version; install the same one here")
        }
        Some(_) => Some("the hosts do not know this trainer; see `checkpoint-store trainer list`"),
        None => Some("no host answers; check that they are running, and that their UDP ports are open"),
    }
}

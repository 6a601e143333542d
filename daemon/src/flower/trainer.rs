//! Runs a trainer: a machine that runs only the ClientApp and stores no checkpoints. The trainer opens the
//! connections to the hosts, so it needs no open port.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use futures_util::FutureExt as _;
use replication::NodeId;
use replication::blobs::Courier;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use transport::identity::Plane;
use transport::quic::{Peers, QuicConfig, QuicTransport};
use transport::{Frame, Handler, Refusal, Transport as _};

use super::process::{Process, Role};
use super::protocol::Request;
use super::trust::{Trust, UNCONFIRMED};
use super::worker::Worker;
use super::{App, Apps, Dispatcher, name_of};
use crate::cluster::dialling::{Dialler, distinct, tcp_targets, udp_targets};
use crate::cluster::network::any_interface;
use crate::cluster::{Contact, Directory, Log, ProxySettings, TrainerFile};
use crate::{BadInput, rpc};

/// How often the trainer looks for problems to log.
const LOG_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum size of a message, not counting its arrays. The hosts have the same limit.
const MAX_BODY_BYTES: u64 = 32 * 1024 * 1024;

/// A trainer that is ready to connect. If it has its own app, the ClientApp is imported and idle.
pub(crate) struct Trainer {
    apps: Apps<(App, Process)>,
    state_dir: PathBuf,
    file: TrainerFile,
    /// The hosts to start with: those of `file`, or newer ones from an earlier run or the operator.
    directory: Directory,
    proxies: ProxySettings,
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
        path: &Path,
        cluster_file: Option<&Path>,
    ) -> Result<Self, BadInput> {
        let file = TrainerFile::read(path)?;
        let state_dir = apps.environment().state_dir.clone();
        let mut known = file.clone();
        known.recall(&state_dir);
        let directory = match cluster_file {
            Some(cluster_file) => known.newer_directory(cluster_file)?,
            None => known.directory,
        };

        let proxies = ProxySettings::read(std::env::var_os);
        for host in &directory.hosts {
            tcp_targets(&host.address, directory.ports, &proxies).try_for_each(|target| target.map(drop))?;
        }

        let apps = match apps {
            Apps::Own(app) => {
                Process::start(&app, Role::Client).await.map(|process| Apps::Own((app, process)))?
            }
            Apps::Submitted(environment) => Apps::Submitted(environment.checked().await?),
        };
        Ok(Self { apps, state_dir, file, directory, proxies })
    }

    /// Trains until `stop` completes.
    pub(crate) async fn run(self, stop: impl Future<Output = ()>, log: Log) -> anyhow::Result<()> {
        let Self { apps, state_dir, file, directory, proxies } = self;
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
        let dialling = dial(&transport, file, &state_dir, &proxies, &trust, &log);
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
            never = log_problems(&transport, &trust, &log) => match never {},
            never = working => match never {},
        };
        transport.close().await;
        ended
    }
}

/// Keeps the hosts' addresses and keys up to date, both in the transport and in `state_dir`. The addresses in the trainer's
/// `file` are always dialled too, because its owner may know better.
async fn dial(
    transport: &QuicTransport,
    file: TrainerFile,
    state_dir: &Path,
    proxies: &ProxySettings,
    trust: &Trust,
    log: &Log,
) -> anyhow::Result<!> {
    let mut directory = trust.directory();
    let mut rumour = trust.rumour();
    let mut remembered = None;

    loop {
        let known = TrainerFile { directory: directory.borrow_and_update().clone(), ..file.clone() };
        let heard = rumour.borrow_and_update().clone();
        let sources = Vec::from_iter([&file.directory, &known.directory].into_iter().chain(&heard));
        transport.reconfigure(known.identity(), peers_of(&known.directory, &sources, proxies))?;

        if remembered.replace(known.directory.clone()).as_ref() != Some(&known.directory) {
            let dir = state_dir.to_owned();
            if let Err(error) = spawn_blocking(move || known.remember(&dir)).await? {
                log(format!("cannot record the hosts in {} ({error}); check its disk", state_dir.display()));
            }
        }

        tokio::select! {
            changed = directory.changed() => changed?,
            changed = rumour.changed() => changed?,
        }
    }
}

/// Returns the hosts of `directory`, each with the addresses that any of the `sources` has for its key.
fn peers_of(directory: &Directory, sources: &[&Directory], proxies: &ProxySettings) -> Peers {
    let targets = |host: &Contact| {
        let mut targets = Vec::new();
        for Directory { hosts, ports, .. } in sources {
            let Some(listed) = hosts.iter().find(|listed| listed.public_key == host.public_key) else {
                continue;
            };
            targets.extend(udp_targets(&listed.address, *ports, Plane::Learning));
            // A new address that needs an invalid proxy is not dialled past it.
            targets.extend(tcp_targets(&listed.address, *ports, proxies).flatten());
        }
        distinct(targets)
    };
    directory.hosts.iter().map(|host| (host.node, targets(host))).collect()
}

/// Logs why a host is not reached, and why the trainer obeys none. Any host may run the next round.
async fn log_problems(transport: &QuicTransport, trust: &Trust, log: &Log) -> ! {
    let mut logged = BTreeSet::new();
    let mut was_connected = Vec::new();
    loop {
        sleep(LOG_INTERVAL).await;
        let connected = transport.connected().borrow().clone();
        let has_changed = std::mem::replace(&mut was_connected, connected.clone()) != connected;

        let mut lines = BTreeSet::new();
        for node in transport.peers() {
            if let Some(problem) = Dialler::Trainer.explain(&transport.failures(node)) {
                lines.insert(format!("cannot connect to node {node}: {problem}"));
            } else if connected.contains(&node) && transport.udp_address_of(node).is_none() {
                lines.insert(format!("connected to node {node} over TCP, because UDP gets no answer"));
            }
        }
        if !has_changed && !connected.is_empty() && !trust.trusts_any_host() {
            lines.insert(format!("cannot work for the hosts: {UNCONFIRMED}"));
        }

        // Causes may alternate during an outage, and each is logged once.
        lines.difference(&logged).cloned().for_each(&**log);
        if has_changed {
            logged.clear();
        }
        logged.extend(lines);
    }
}

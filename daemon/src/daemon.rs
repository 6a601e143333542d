//! Starts, runs and stops the daemon on one host of a cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use common::user::User;
use futures_util::future::{BoxFuture, LocalBoxFuture, OptionFuture};
use http_server::{Access, Listener};
use replication::config::Delivery;
use replication::event::{AdmissionState, Observer, StoreEvent};
use replication::node::recover::{StoreFile, recover};
use replication::node::{Addresses, Bootstrap, Disk, LearningPlane, Network, QuicNetwork, Starting};
use replication::{CheckpointStoreExt as _, Node, NodeConfig, NodeError, NodeId, Settings, StoreConfig};
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use transport::identity::{self, PrivateKey};
use transport::quic::BindError;

use crate::cluster::network::bind_addresses;
use crate::cluster::{
    Address, AddressList, Cluster, ClusterFile, Local, Log, Recovery, Roster, RosterFiles, Status, wifi,
};
use crate::flower::Gate;
use crate::http::{self, Endpoint};
use crate::jobs::{self, Jobs, Readiness};
use crate::view::StatusLog;

/// The daemon's settings for the learning plane. The request size limit is chosen for Flower messages, which
/// are the largest requests. Their model arrays are transferred separately and do not count.
pub const LEARNING_PLANE: LearningPlane =
    LearningPlane { peers: true, clients: false, max_body_bytes: 32 * 1024 * 1024, detects_failures: false };

/// How long an idle connection for bulk data stays open, in clusters that open such connections on demand.
/// Training rounds can be this far apart without needing a new handshake.
const BULK_UNUSED_AFTER: Duration = Duration::from_secs(3600);
/// How long a leader tries to transfer leadership when it shuts down.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a host keeps answering after a request has ended it, so that the request gets its response.
const LINGER: Duration = Duration::from_millis(500);
/// How long a removed host stays for trainers, which may need its word to follow the remaining hosts.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of log lines that are queued while standard output is blocked. Further lines are dropped.
const QUEUED_LINES: usize = 1024;

/// The configuration of one host.
#[derive(Debug, Clone)]
pub(crate) struct Daemon {
    /// The content of the cluster file, with the newest roster that this host has.
    pub(crate) file: ClusterFile,
    /// The roster of the cluster file.
    pub(crate) seed: Roster,
    pub(crate) files: RosterFiles,
    /// For how long the cluster could have existed when this process started.
    pub(crate) age: Duration,
    /// The addresses that the roster is to list for this host.
    pub(crate) advertised: Option<AddressList>,
    /// This host's node id.
    pub(crate) node: NodeId,
    /// This host's key.
    pub(crate) key: PrivateKey,
    /// The folder of the store. It must exist.
    pub(crate) store_dir: PathBuf,
    /// The condition under which this host may form a new cluster, for example only when all hosts are
    /// running.
    pub(crate) bootstrap: Bootstrap,
    /// The IP address and ports to bind, if they differ from this host's address in the cluster file.
    pub(crate) bind: Option<Address>,
    /// The address of the HTTP interface that local programs use. `None` during `recover`.
    pub(crate) listen: Option<Endpoint>,
    /// The socket of `listen`. It stays open between two runs, so that clients can tell a restart from an exit.
    pub(crate) listener: OnceCell<Listener>,
    /// The other users of this machine who may use `listen`.
    pub(crate) guests: Vec<User>,
    /// The read-only status routes, which need no authentication.
    pub(crate) monitor: http::Monitor,
    /// The socket address of the status page, to which the pages of other hosts link.
    pub(crate) page: Option<SocketAddr>,
    /// How long a daemon that is stopped waits for the trainers that need it.
    pub(crate) grace: Duration,
}

/// Why a daemon has closed its node, other than for an error.
#[derive(Debug)]
pub(crate) enum Exit {
    Stopped,
    /// The node was started with other members or ports than this roster has.
    Outdated(Roster),
    Recovering(Roster, Recovery),
}

/// Handles to a running daemon, for an application that runs alongside it.
pub(crate) struct Running {
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) log: Log,
}

/// An application that runs alongside the daemon. It is boxed, so that the daemon is compiled only once.
pub(crate) type Application<'a> = Box<dyn FnOnce(Running) -> LocalBoxFuture<'a, anyhow::Result<()>> + 'a>;

/// Returns the path of the database file of `node` in `store_dir`.
pub(crate) fn store_file(store_dir: &Path, node: NodeId) -> PathBuf {
    store_dir.join(format!("node-{node}.redb"))
}

/// Creates the [`Jobs`] of `node`, with a lease timeout derived from `settings`.
///
/// # Errors
/// The system provides no random numbers.
pub fn jobs_on(node: &Node, settings: &Settings, observer: jobs::Observer) -> anyhow::Result<Arc<Jobs>> {
    let random = identity::secret()?;
    let lease_timeout = Duration::from_nanos(settings.common.election_timeout.hi_ns());
    let nonce = u64::from_le_bytes(std::array::from_fn(|index| random[index]));
    let clock = Arc::new(|| std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64));
    Ok(Arc::new(Jobs::new(node.clone(), lease_timeout, nonce, clock, observer)))
}

impl Daemon {
    /// Prepares the next [`run`](Self::run) after `exit`. Returns whether there is one.
    pub(crate) async fn follow(&mut self, exit: Exit) -> anyhow::Result<bool> {
        let (roster, recovery) = match exit {
            Exit::Stopped => return Ok(false),
            Exit::Outdated(roster) => (roster, None),
            Exit::Recovering(roster, recovery) => (roster, Some(recovery)),
        };
        // An address that was set while the store was open is the advertised one, or a later one.
        let listed = |roster: &Roster| roster.host(self.node).map(|own| own.address.clone());
        if self.store_file().path.exists() && listed(&roster) != listed(&self.file.roster) {
            self.advertised = None;
        }
        self.file.roster = roster;
        self.bootstrap =
            if recovery == Some(Recovery::Refill) { Bootstrap::Recover } else { Bootstrap::Unanimous };

        if recovery == Some(Recovery::Alone) {
            let context = || format!("cannot write {}", self.files.adopted.display());
            // Check that the roster can be written before changing the store.
            self.file.write(&self.files.adopted, true).with_context(context)?;
            recover(&self.store_file()).await?;
            self.file.roster = self.file.roster.recovered(self.node);
            self.files.save(&self.file).with_context(context)?;
        }
        Ok(true)
    }

    pub(crate) fn store_file(&self) -> StoreFile {
        StoreFile {
            path: store_file(&self.store_dir, self.node),
            node: self.node,
            cluster: self.file.id.clone(),
        }
    }

    /// Returns the addresses that this host binds.
    pub(crate) fn own_addresses(&self) -> anyhow::Result<Addresses> {
        let roster = match &self.advertised {
            Some(address) => &self.file.roster.with_address(self.node, address)?,
            None => &self.file.roster,
        };
        let own = roster.host(self.node).ok_or(NodeError::NoAddress(self.node))?;
        Ok(bind_addresses(roster, own, self.bind.as_ref()))
    }

    /// Runs the daemon until `stop` completes, this host is removed, or its node has to start again.
    ///
    /// `application` is started once the store is open, and the daemon stops if it returns. `print` receives
    /// the log lines for the operator.
    ///
    /// # Errors
    /// The node cannot start, its store fails, the cluster was recovered without this host, or the
    /// application fails.
    pub(crate) async fn run(
        &self,
        stop: BoxFuture<'_, ()>,
        print: fn(String),
        application: Application<'_>,
    ) -> anyhow::Result<Exit> {
        // Pass log lines through a queue, so that a blocked standard output does not block the store's tasks.
        let (lines, mut queued) = mpsc::channel(QUEUED_LINES);
        let log: Log = Arc::new(move |line| drop(lines.try_send(line)));
        let mut serving = Box::pin(async {
            let mut tasks = JoinSet::new();
            let exit = self.serve(stop, log, application, &mut tasks).await;
            self.monitor.show(None);
            // The next run binds the same ports.
            tasks.shutdown().await;
            exit
        });
        loop {
            tokio::select! {
                biased;
                Some(line) = queued.recv() => print(line),
                ended = &mut serving => {
                    std::iter::from_fn(|| queued.try_recv().ok()).for_each(print);
                    return ended;
                }
            }
        }
    }

    async fn serve(
        &self,
        stop: BoxFuture<'_, ()>,
        log: Log,
        application: Application<'_>,
        tasks: &mut JoinSet<()>,
    ) -> anyhow::Result<Exit> {
        let access = Access::private(&self.guests);
        let listener =
            self.listen.as_ref().map(|listen| self.listener.get_or_try_init(|| listen.bind(access)));
        let listener = OptionFuture::from(listener).await.transpose()?.cloned();
        let (starting, cluster, readiness) = self.bind(log.clone()).await?;

        self.monitor.show(Some(cluster.clone()));
        if let Some(listener) = listener {
            tasks.spawn(listener.serve(http::daemon(readiness.clone(), cluster.clone(), log.clone())));
        }

        let background = cluster.clone();
        let surveyor = cluster.clone();
        let mut monitor = JoinSet::new();
        tasks.spawn(async move {
            let (never, ..) = tokio::join!(background.accept_tunnels(), background.announce_changes());
            match never {}
        });
        let mut status_log = StatusLog::default();
        let print = log.clone();
        let observe =
            move |status: &Status| status_log.update(status, Instant::now()).into_iter().for_each(&*print);
        monitor.spawn(async move { surveyor.monitor(observe).await });

        self.log_start(&log);

        let mut ending = Box::pin(self.until_ending(stop, &cluster, &mut monitor, &log));
        let exit = tokio::select! {
            ended = &mut ending => Some(ended),
            outdated = self.look_for_cluster(&cluster) => outdated.map(Ok),
        };
        if let Some(exit) = exit {
            starting.planes.close().await;
            return exit;
        }

        let mut ended_early = Ok(Exit::Stopped);
        let Some(node) = starting.open_unless(Box::pin(async { ended_early = (&mut ending).await })).await?
        else {
            return ended_early;
        };
        cluster.load_replicated_roster(&node).await;
        cluster.save_roster().await;
        let jobs = jobs_on(&node, &self.file.store.settings(), Arc::new(drop))?;
        readiness.open(jobs.clone());

        let running = Running { jobs: jobs.clone(), cluster: cluster.clone(), log: log.clone() };
        let leases = jobs.clone();
        let own = node.clone();
        let joins = cluster.clone();
        tasks.spawn(async move {
            let (never, ..) = tokio::join!(
                leases.maintain_leases(),
                leases.free_finished_jobs(),
                joins.complete_joins(&own)
            );
            match never {}
        });
        tasks.spawn(log_problems(jobs.problems(), log.clone(), readiness.clone()));

        let mut ended = tokio::select! {
            biased;
            ended = ending => ended,
            reason = cluster.until_reminded() => Err(reason.into()),
            reason = node.failure() => Err(anyhow!(reason)),
            ended = application(running) => ended.map(|()| Exit::Stopped),
            exit = self.until_restart(&cluster, &log) => exit,
        };

        if matches!(ended, Ok(Exit::Recovering(..))) {
            // Waiting for the trainers would give other hosts the time to return, and to store what is then lost.
            jobs.persist_all_deferred().await;
            node.close().await;
            return ended;
        }

        // A machine that is preempted or shut down signals the daemon together with the trainer.
        if ended.is_ok() && cluster.roster().host(self.node).is_some() {
            self.wait_for_trainers(&jobs, &log).await;
        }

        if ended.is_ok() && jobs.own_epoch().is_ok() && !node.store.candidates().is_empty() {
            // If the leadership transfer fails, the other hosts elect a leader after their election timeout.
            let _ = timeout(TRANSFER_TIMEOUT, jobs.step_down(None)).await;
        } else if ended.is_err()
            && let Err(cause) = node.check_disk().await
        {
            ended = Err(cause.into());
        }
        node.close().await;
        ended
    }

    /// Holds back a host without a store, until it knows whether its cluster exists and who its members are.
    async fn look_for_cluster(&self, cluster: &Cluster) -> Option<Exit> {
        if self.bootstrap != Bootstrap::Unanimous || self.store_file().path.exists() {
            return None;
        }
        cluster.look_for_cluster(self.age).await;

        let roster = cluster.roster();
        let is_outdated = roster.host(self.node).is_some() && roster.hosts != self.file.roster.hosts;
        is_outdated.then_some(Exit::Outdated(roster))
    }

    /// Waits until an operator asks for a recovery, or gives this host an address that it has not bound. Publishes this
    /// host's address until then, but no longer, because its peers still see it at the old one.
    async fn until_restart(&self, cluster: &Cluster, log: &Log) -> anyhow::Result<Exit> {
        let own = self.file.roster.host(self.node).ok_or(NodeError::NoAddress(self.node))?;
        let recovery = tokio::select! {
            biased;
            recovery = cluster.accepted_recovery() => recovery,
            () = cluster.until_other_sockets(own.address.clone(), self.bind.as_ref()) => None,
            never = cluster.publish_address(self.advertised.clone()) => match never {},
        };
        log(recovery
            .map_or("restarting to bind the new address", |_| "restarting to recover the cluster")
            .into());
        tokio::time::sleep(LINGER).await;
        Ok(match recovery {
            Some(recovery) => Exit::Recovering(cluster.roster(), recovery),
            None => Exit::Outdated(cluster.roster()),
        })
    }

    fn log_start(&self, log: &Log) {
        log(format!(
            "node {} in a cluster of {}: {}",
            self.node,
            self.file.roster.hosts.len(),
            self.file.store
        ));
        if let Some(listen) = &self.listen {
            log(format!("jobs of this host use {listen}"));
        }
    }

    /// Waits until this host has to end. That is an error if it was fenced, or if `monitor` has found a reason.
    async fn until_ending(
        &self,
        stop: BoxFuture<'_, ()>,
        cluster: &Cluster,
        monitor: &mut JoinSet<String>,
        log: &Log,
    ) -> anyhow::Result<Exit> {
        let is_fenced = tokio::select! {
            () = stop => return Ok(Exit::Stopped),
            // Compare with the roster from the start: a peer may have sent a newer one by now.
            roster = cluster.removed() => roster.recoveries > self.file.roster.recoveries,
            Some(reason) = monitor.join_next() => return Err(anyhow!(reason?)),
        };
        if is_fenced {
            return Err(anyhow!(
                "this host is fenced: the cluster was recovered without it. `checkpoint-store backup DIR --store {}` saves its checkpoints. {REJOIN}",
                self.store_dir.display()
            ));
        }

        log("this host was removed from the cluster; its store is no longer needed".into());
        tokio::time::sleep(LINGER).await;
        let _ = timeout(HANDOVER_TIMEOUT, cluster.until_trainers_left()).await;
        Ok(Exit::Stopped)
    }

    /// Gives the trainers that need this host the grace period to save and stop.
    async fn wait_for_trainers(&self, jobs: &Jobs, log: &Log) {
        let on_wait = |dependent| log(format!("waiting up to {:?} for {dependent}", self.grace));
        tokio::select! {
            () = jobs.drain_within(self.grace, &on_wait) => {}
            _ = tokio::signal::ctrl_c() => {}
        }

        for job in jobs.persist_all_deferred().await {
            log(format!("only this host has the last checkpoint of job {job}; start it before the others"));
        }
    }

    /// Binds this host's ports, and starts to answer requests from other daemons.
    async fn bind(&self, log: Log) -> anyhow::Result<(Starting, Arc<Cluster>, Readiness)> {
        let node = self.node;
        let roster = &self.file.roster;
        let own = roster.host(node).ok_or(NodeError::NoAddress(node))?;
        let bind = self.own_addresses()?;
        let mut network = QuicNetwork::new(roster.identity(node, self.key.clone()), [].into(), 0, 0);
        // `Cluster::connect` sets the peers later.
        network.hosts = roster.hosts.iter().map(|host| (host.node, Addresses::UNKNOWN)).collect();
        network.hosts.insert(node, bind);
        network.learning = LEARNING_PLANE;
        network.bulk_unused_after = Some(BULK_UNUSED_AFTER);

        let readiness = Readiness::default();
        let events = Events { node, log: log.clone(), readiness: readiness.clone() };
        let members =
            roster.hosts.iter().filter(|host| !host.joining || host.node == node).map(|host| host.node);

        let mut settings = self.file.store.settings();
        // On a shared channel, relayed copies compete with those of the quorum.
        if !self.file.store.sets_delivery() && wifi::is_shared_with_peers(roster, node).await {
            settings.common.delivery = Delivery::Direct;
            log("most hosts are in this host's Wi-Fi network, so it uses direct delivery".into());
        }
        // Keep two records per slot. In practice this applies only to the roster (the list of hosts), because
        // each job sets its own retention.
        let store = StoreConfig::new(settings, members).retaining(2);

        let starting = Node::bind(NodeConfig {
            disk: Some(Disk::File(store_file(&self.store_dir, node))),
            cluster: self.file.id.clone(),
            bootstrap: self.bootstrap,
            joins: own.joining,
            observer: Arc::new(events),
            ..NodeConfig::new(store, Network::Quic(Box::new(network)))
        })
        .await
        .map_err(explain_bind_error)?;

        let local = Local {
            node,
            key: self.key.clone(),
            files: self.files.clone(),
            seed: self.seed.clone(),
            bind,
            page: self.page,
            jobs: readiness.clone(),
            log,
        };
        let cluster = Cluster::new(local, self.file.clone(), starting.planes.clone());
        cluster.connect()?;
        starting.planes.learning.serve(Gate::new(cluster.clone()));
        Ok((starting, cluster, readiness))
    }
}

/// Adds the remedy for a port that is taken, as it is if another user of this machine runs a daemon.
fn explain_bind_error(error: NodeError) -> anyhow::Error {
    match error {
        NodeError::Bind(BindError::AddressInUse { .. }) => {
            anyhow!("{error}; stop it, or choose another port with --advertise HOST:PORT")
        }
        _ => error.into(),
    }
}

/// Logs when this host becomes unable to store checkpoints, and when it recovers.
async fn log_problems(mut problems: watch::Receiver<Option<String>>, log: Log, readiness: Readiness) {
    while problems.changed().await.is_ok() {
        log(match &*problems.borrow_and_update() {
            Some(problem) => format!("this host cannot store checkpoints: {problem}"),
            None => "this host can store checkpoints again".into(),
        });
        readiness.notify();
    }
}

/// Instructions for the operator on how to add a removed host to the cluster again.
pub(crate) const REJOIN: &str = "To use it again, move its store away, run `checkpoint-store member add ADDRESS` on a \
                                 member, and bring the new key and that member's cluster file here";

/// Describes `state` to an operator, with what to do about it.
fn with_remedy(state: &AdmissionState) -> String {
    let remedy = match state {
        AdmissionState::Empty { .. } => {
            "A new cluster starts once all hosts run; to start it with a majority, restart one host \
             with --bootstrap"
                .into()
        }
        AdmissionState::NoQuorum { intact, unreachable } => {
            let host =
                intact.first().map_or("the host with the newest store".into(), |node| format!("node {node}"));
            let first = if unreachable.is_empty() {
                "To"
            } else {
                "Start the unreachable hosts. If they are lost, to"
            };
            format!(
                "Nothing was deleted. {first} continue from the remaining stores, which may lack the newest checkpoints, \
                 keep the empty hosts running, and run `checkpoint-store recover` on {host}"
            )
        }
        AdmissionState::Damaged => {
            "Nothing was deleted. If no host has an intact store, move the folders node-N.damaged out of the store \
             folders, restart all hosts and restore a backup"
                .into()
        }
        AdmissionState::OtherCluster { recovered: true, .. } => {
            "To rejoin, stop this host, move its store away and start it again".into()
        }
        AdmissionState::OtherCluster { .. } => {
            "Stop the hosts whose checkpoints you do not want, move their stores away and restart them".into()
        }
        _ => return state.to_string(),
    };
    format!("{state}. {remedy}")
}

/// Turns the store's events into log lines and status.
struct Events {
    node: NodeId,
    log: Log,
    readiness: Readiness,
}

impl Observer for Events {
    fn observe(&self, event: StoreEvent) {
        (self.log)(match event {
            StoreEvent::AggregatorChanged { epoch: Some(epoch) } if epoch.node == self.node => {
                format!("this node is the leader (epoch {epoch})")
            }
            StoreEvent::AggregatorChanged { epoch: Some(epoch) } => {
                format!("node {} is the leader (epoch {epoch})", epoch.node)
            }
            StoreEvent::AggregatorChanged { epoch: None } => "there is no leader".into(),
            StoreEvent::VotersChanged { lost: Some(lost), joined: Some(joined), .. } => {
                format!("node {joined} now votes in place of node {lost}")
            }
            StoreEvent::VotersChanged { lost: Some(node), voters, .. } => {
                format!("node {node} no longer votes; {} voters are left", voters.len())
            }
            StoreEvent::VotersChanged { joined: Some(node), voters, .. } => {
                format!("node {node} now votes; there are {} voters", voters.len())
            }
            StoreEvent::SlowLinks { nodes } if !nodes.is_empty() => {
                let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
                format!("nodes with slow links: {}", nodes.join(", "))
            }
            StoreEvent::TransferringLeadership { to, .. } => {
                format!("transferring leadership to node {to}, which has a faster link")
            }
            StoreEvent::LeadershipTransferFailed { to, reason, .. } => {
                format!("could not transfer leadership to node {to}: {reason}")
            }
            StoreEvent::Admission { state } => {
                self.readiness.wait_for(with_remedy(&state));
                with_remedy(&state)
            }
            _ => return,
        });
    }
}

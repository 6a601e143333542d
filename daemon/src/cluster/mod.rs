//! A daemon's view of its cluster: the machines, their keys and the cluster's health.
//!
//! ```text
//!   file      the cluster file              roster, address, options   the parts of that file
//!   key       the file with a host's private key
//!   changes   adds and removes machines, on the leader
//!   catch_up  decides which roster a host adopts after it has missed changes
//!   survey    polls all hosts               health   derives the cluster's health from a poll
//!   founding  keeps an empty store from forming a second cluster      reminder  proves that it has formed one
//!   recovery  decides whether a host may recover the cluster
//!   discovery asks the running hosts for that decision, or for their roster
//!   network   configures the transports, and follows hosts that move
//!   dialling  the targets of hosts and trainers, and why they were not reached
//!   proxy     the HTTP proxy of a trainer's site
//!   trainer   the credential file of a machine that only trains
//!   directory what trainers know about the hosts        announce  tells them of changes
//!   wifi      detects that the hosts share a radio channel
//! ```
//!
//! The roster is the list of the cluster's hosts. The leader commits each roster change to the replicated
//! store. A host needs the roster before it can open its store, so it also keeps a copy in a file next to it.
//! The leader sends it to every host that has an older one.

mod address;
mod announce;
mod catch_up;
mod changes;
pub(crate) mod dialling;
mod directory;
mod discovery;
mod file;
mod founding;
mod health;
pub(crate) mod key;
pub(crate) mod network;
mod options;
mod proxy;
mod recovery;
mod reminder;
mod roster;
mod survey;
mod trainer;
pub(crate) mod wifi;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use parking_lot::Mutex;
use replication::node::{Addresses, Planes};
use replication::{Node, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use transport::identity::PrivateKey;
use transport::{Frame, Handler, Refusal};

pub use self::address::{Address, AddressList, Ports};
pub(crate) use self::changes::Operation;
pub(crate) use self::directory::Answers;
pub use self::directory::{Contact, Directory};
pub(crate) use self::discovery::{Discovery, ask_for_roster};
pub use self::file::ClusterFile;
pub(crate) use self::file::RosterFiles;
pub use self::health::{Health, HostStatus, Role, Status, TrainerStatus, Unreplicated};
pub use self::key::KeyFile;
pub use self::options::StoreOptions;
pub(crate) use self::proxy::ProxySettings;
pub use self::recovery::{PeerState, Recovery, RecoveryRefused};
pub(crate) use self::recovery::{RecoveryPlan, Salvage};
pub use self::reminder::Reminder;
pub use self::roster::{Host, MAX_HOSTS, Roster, Trainers};
pub use self::trainer::TrainerFile;
use crate::Error;
use crate::jobs::{self, Jobs, Readiness};
use crate::rpc::{self, Reply, reply};

/// The byte that marks a request between daemons as a cluster request, such as a status poll or a membership
/// change. The receiver uses the tag to pick the handler.
const REQUEST_TAG: u8 = 0x73;

/// A callback that receives log lines for the operator. It must not block.
pub type Log = Arc<dyn Fn(String) + Send + Sync>;

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Asks for the receiver's status, and for its roster if that is newer than this position.
    Survey((u32, u64)),
    /// Sent by `recover`: asks for the receiver's [`PeerState`].
    State,
    /// Sent by `recover --accept-loss`: asks for the receiver's vote, and is answered with the host that has it.
    VoteForRecovery,
    /// Sent by the leader to a host whose roster is older.
    Adopt(Roster),
    /// Asks the leader to change the roster.
    Operate(Operation),
}

/// The part of a daemon's configuration and state that concerns only its own host.
pub(crate) struct Local {
    pub(crate) node: NodeId,
    pub(crate) key: PrivateKey,
    pub(crate) files: RosterFiles,
    /// The roster that the cluster file had at the start.
    pub(crate) seed: Roster,
    /// The local socket addresses that the daemon binds.
    pub(crate) bind: Addresses,
    /// The socket address of the status page.
    pub(crate) page: Option<SocketAddr>,
    pub(crate) jobs: Readiness,
    pub(crate) log: Log,
}

/// One daemon's view of its cluster. It handles all requests on the learning plane.
pub(crate) struct Cluster {
    this: Weak<Self>,
    local: Local,
    planes: Planes,
    started: Instant,
    file: watch::Sender<ClusterFile>,
    /// Locked while the roster is being saved.
    saving: tokio::sync::Mutex<()>,
    /// Locked by the leader during a membership change, so that only one runs at a time.
    operating: tokio::sync::Mutex<()>,
    /// The roster that the transports use. It is ahead of `file` while that is being written.
    applied: Mutex<Roster>,
    /// Where the peers see this host, and the hosts that it is not connected to.
    sightings: watch::Sender<BTreeMap<NodeId, Vec<Addresses>>>,
    /// Where each host has last said that it serves its status page. Users may reach a host that this one cannot.
    pages: Mutex<BTreeMap<NodeId, Option<SocketAddr>>>,
    /// The one host that may recover the cluster, as far as this host is concerned.
    recoverer: Arc<OnceLock<NodeId>>,
    /// The recovery that an operator has accepted.
    recovery: watch::Sender<Option<Recovery>>,
    /// The request handler of the application, such as a Flower app, that runs alongside the daemon.
    pub(crate) application: OnceLock<Arc<dyn Handler>>,
}

impl Cluster {
    pub(crate) fn new(local: Local, file: ClusterFile, planes: Planes) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            local,
            planes,
            started: Instant::now(),
            applied: Mutex::new(file.roster.clone()),
            file: watch::Sender::new(file),
            saving: tokio::sync::Mutex::default(),
            operating: tokio::sync::Mutex::default(),
            sightings: watch::Sender::default(),
            pages: Mutex::default(),
            recoverer: Arc::default(),
            recovery: watch::Sender::default(),
            application: OnceLock::default(),
        })
    }

    pub(crate) fn id(&self) -> String {
        self.file.borrow().id.clone()
    }

    pub(crate) fn roster(&self) -> Roster {
        self.file.borrow().roster.clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<ClusterFile> {
        self.file.subscribe()
    }

    pub(crate) fn jobs(&self) -> Result<Arc<Jobs>, Error> {
        self.local.jobs.get()
    }

    fn node(&self) -> Result<Node, Error> {
        Ok(self.jobs()?.node().clone())
    }

    /// Waits until this host is removed from the cluster. Returns the roster that lacks it.
    pub(crate) async fn removed(&self) -> Roster {
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.file.subscribe().wait_for(|file| file.roster.host(self.local.node).is_none()).await;
        self.roster()
    }

    /// Replaces this host's roster by `roster` if that is newer: reconfigures the transports, and saves it.
    async fn adopt(&self, roster: Roster) -> Result<(), Error> {
        roster.check().map_err(Error::Invalid)?;
        // A key is revoked even if the disk hangs.
        self.apply(&roster)?;

        let _saving = self.saving.lock().await;
        let old = self.file.borrow().clone();
        if roster.position() <= old.roster.position() {
            return Ok(());
        }

        let new = ClusterFile { roster, ..old.clone() };
        self.save(new.clone()).await;
        self.log_changes(&old.roster, &new.roster);
        self.file.send_replace(new);
        Ok(())
    }

    /// Saves the roster with which the store was opened, so that an older cluster file does no harm.
    pub(crate) async fn save_roster(&self) {
        let _saving = self.saving.lock().await;
        let file = self.file.borrow().clone();
        self.save(file).await;
    }

    async fn save(&self, file: ClusterFile) {
        let files = self.local.files.clone();
        let saved = tokio::task::spawn_blocking(move || files.save(&file)).await;
        // A host that restarts with an old roster gets the current one from its store or its peers.
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            (self.local.log)(format!(
                "cannot write {} ({error}); check its disk",
                self.local.files.adopted.display()
            ));
        }
    }

    fn log_changes(&self, old: &Roster, new: &Roster) {
        for host @ Host { node, address, joining, .. } in &new.hosts {
            if old.host(*node).is_none_or(|before| before.joining != host.joining) {
                let state = if *joining { "is joining" } else { "has joined" };
                (self.local.log)(format!("node {node} ({address}) {state}"));
            } else if old.host(*node).is_some_and(|before| before.current_address() != host.current_address())
            {
                (self.local.log)(format!("node {node} has moved to {}", host.current_address()));
            }
        }
        for Host { node, address, .. } in old.hosts.iter().filter(|host| new.host(host.node).is_none()) {
            (self.local.log)(format!("node {node} ({address}) was removed"));
        }
    }

    /// Like [`adopt`](Self::adopt), for status polls, which must not queue behind a write of the roster
    /// to a frozen disk. A later poll brings the roster again.
    async fn adopt_from_poll(&self, roster: Roster) -> Result<(), Error> {
        let is_stuck =
            self.saving.try_lock().is_err() && self.jobs().is_ok_and(|jobs| jobs.problem().is_some());
        if is_stuck { self.apply(&roster) } else { self.adopt(roster).await }
    }

    fn leader(&self) -> Option<NodeId> {
        Some(self.jobs().ok()?.leader()?.node)
    }

    /// Adopts `roster` if `sender` is the leader.
    async fn adopt_from_leader(&self, sender: NodeId, roster: Roster) -> Result<(), Error> {
        let is_valid = self.leader() == Some(sender) && self.file.borrow().roster.may_become(&roster);
        if is_valid { self.adopt_from_poll(roster).await } else { Ok(()) }
    }

    async fn answer(&self, from: NodeId, request: Request) -> Reply {
        match request {
            Request::Survey(known) => reply(self.report(known)),
            Request::State => reply(Box::pin(self.state()).await),
            Request::VoteForRecovery => reply(self.recoverer.get_or_init(|| from)),
            Request::Adopt(roster) => reply(self.adopt_from_leader(from, roster).await?),
            Request::Operate(operation) => {
                // A handler ends with its connection, which closes halfway if the sender removes itself.
                let cluster =
                    self.this.upgrade().ok_or_else(|| Error::Unavailable("it is stopping".into()))?;
                let outcome =
                    tokio::spawn(async move { cluster.operate_as_leader(from, operation).await }).await;
                reply(outcome.map_err(|error| Error::Unavailable(error.to_string()))??)
            }
        }
    }
}

#[async_trait]
impl Handler for Cluster {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let is_member = self.applied.lock().host(from).is_some();
        match (request.tag, self.jobs(), self.application.get()) {
            (Directory::TAG, ..) => Ok(self.directory().response()),
            // Pass other requests from training-only machines to the application. This arm comes first, so that
            // such a machine can neither change the roster nor use the store.
            (.., application) if Trainers::number(from).is_some() => match application {
                Some(application) => application.handle(from, request).await,
                None => Err(Refusal("this host runs no Flower app".into())),
            },
            _ if !is_member => Err(Refusal(format!("node {from} is not a member"))),
            (REQUEST_TAG, ..) => {
                Ok(rpc::encode(REQUEST_TAG, &self.answer(from, rpc::decode(request)?).await))
            }
            (jobs::REQUEST_TAG, Ok(jobs), _) => jobs.handle(from, request).await,
            (_, Err(error), _) => Err(Refusal(error.to_string())),
            (_, _, Some(application)) => application.handle(from, request).await,
            _ => Err(Refusal("it is starting".into())),
        }
    }
}

//! A daemon's view of its cluster: the hosts, the shared secret and the cluster's health.
//!
//! ```text
//!   file      the cluster file              roster, address, options   the parts of that file
//!   changes   adds and removes hosts, and rotates the secret, on the leader
//!   survey    polls all hosts               health   derives the cluster's health from a poll
//!   recovery  decides whether a stopped host may recover the cluster
//!   discovery finds the running hosts for that decision
//!   network   resolves names, and configures the peers of the transports
//!   trainer   the credential file of a machine that only trains
//!   wifi      detects that the hosts share a radio channel
//! ```
//!
//! The roster is the list of the cluster's hosts. The leader commits each roster change to the replicated
//! store. A host needs the roster before it can open its store, so it also keeps a copy in its cluster file.
//! When one host polls another, both adopt the newer of their two rosters.

mod address;
mod changes;
mod discovery;
mod file;
mod health;
pub(crate) mod network;
mod options;
mod recovery;
mod roster;
mod survey;
mod trainer;
pub(crate) mod wifi;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use async_trait::async_trait;
use replication::net::transport::{Frame, Handler, Refusal};
use replication::node::{Addresses, Planes};
use replication::{Node, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::address::{Address, Ports};
pub(crate) use self::changes::Operation;
pub(crate) use self::discovery::Discovery;
pub use self::file::{ClusterFile, Secret, Secrets};
pub use self::health::{Health, HostStatus, Role, Status, TrainerStatus};
pub use self::options::StoreOptions;
pub use self::recovery::{PeerState, Recovery, RecoveryRefused};
pub use self::roster::{Host, MAX_HOSTS, Roster, Trainers};
pub use self::trainer::{Directory, TrainerFile};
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
    /// Sends the sender's roster, and asks for the receiver's roster and status.
    Survey(Roster),
    /// Sent by `recover`: asks for the receiver's [`PeerState`].
    State,
    /// Sent by the leader during a secret rotation: the secrets that the receiver must use from now on.
    Secrets(Secrets),
    /// Asks the leader to change the membership or to rotate the secret.
    Operate(Operation),
}

/// The part of a daemon's configuration and state that concerns only its own host.
pub(crate) struct Local {
    pub(crate) node: NodeId,
    pub(crate) file_path: PathBuf,
    /// The local socket addresses that the daemon binds.
    pub(crate) bind: Addresses,
    pub(crate) jobs: Readiness,
    pub(crate) log: Log,
}

/// One daemon's view of its cluster. It handles all requests on the learning plane.
pub(crate) struct Cluster {
    local: Local,
    planes: Planes,
    file: watch::Sender<ClusterFile>,
    /// Locked while the cluster file is being rewritten.
    saving: tokio::sync::Mutex<()>,
    /// Locked by the leader during a membership change or secret rotation, so that only one runs at a time.
    operating: tokio::sync::Mutex<()>,
    /// The last result of resolving each host name.
    resolved: Mutex<BTreeMap<String, Option<std::net::IpAddr>>>,
    /// The request handler of the application, such as a Flower app, that runs alongside the daemon.
    pub(crate) application: OnceLock<Arc<dyn Handler>>,
}

impl Cluster {
    pub(crate) fn new(local: Local, file: ClusterFile, planes: Planes) -> Self {
        Self {
            local,
            planes,
            file: watch::Sender::new(file),
            saving: tokio::sync::Mutex::default(),
            operating: tokio::sync::Mutex::default(),
            resolved: Mutex::default(),
            application: OnceLock::default(),
        }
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

    /// Applies `change` to the cluster file, writes the file, and then reconfigures the transports.
    async fn save(&self, change: impl FnOnce(&mut ClusterFile)) -> Result<(), Error> {
        let _saving = self.saving.lock().await;
        let old = self.file.borrow().clone();
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(());
        }

        let path = self.local.file_path.clone();
        let written = new.clone();
        let saved = tokio::task::spawn_blocking(move || written.write(&path, true)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            let node = self.local.node;
            let path = self.local.file_path.display();
            let problem = format!("node {node} cannot update {path} ({error}); make its folder writable");
            // A failed write is an error only if the secrets changed. A host that restarts with an old roster
            // gets the current roster from its peers, but a host with an old secret cannot connect to them.
            if new.secrets != old.secrets {
                return Err(Error::Refused(problem));
            }
            (self.local.log)(problem);
        }

        self.log_changes(&old.roster, &new.roster);
        self.file.send_replace(new);
        self.connect()
    }

    fn log_changes(&self, old: &Roster, new: &Roster) {
        for host @ Host { node, address, joining, .. } in &new.hosts {
            if old.host(*node).is_none_or(|before| before.joining != host.joining) {
                let state = if *joining { "is joining" } else { "has joined" };
                (self.local.log)(format!("node {node} ({address}) {state}"));
            }
        }
        for Host { node, address, .. } in old.hosts.iter().filter(|host| new.host(host.node).is_none()) {
            (self.local.log)(format!("node {node} ({address}) was removed"));
        }
    }

    /// Replaces this host's roster by `roster` if `roster` is newer.
    async fn adopt(&self, roster: Roster) -> Result<(), Error> {
        roster.check().map_err(Error::Invalid)?;
        self.save(|file| {
            if roster.position() > file.roster.position() {
                file.roster = roster;
            }
        })
        .await
    }

    /// Like [`adopt`](Self::adopt), for status polls, which must not queue behind a write of the cluster file
    /// to a frozen disk. A later poll brings the roster again.
    async fn adopt_from_poll(&self, roster: Roster) -> Result<(), Error> {
        let is_newer = roster.position() > self.file.borrow().roster.position();
        let is_stuck =
            || self.saving.try_lock().is_err() && self.jobs().is_ok_and(|jobs| jobs.problem().is_some());
        if is_newer && !is_stuck() {
            self.adopt(roster).await
        } else {
            roster.check().map_err(Error::Invalid)
        }
    }

    async fn answer(&self, from: NodeId, request: Request) -> Reply {
        let is_member = self.file.borrow().roster.host(from).is_some();
        match request {
            Request::Survey(roster) => {
                if !self.file.borrow().roster.removed.contains(&from) {
                    self.adopt_from_poll(roster).await?;
                }
                reply(self.report())
            }
            Request::State => reply(Box::pin(self.state()).await),
            _ if !is_member => Err(Error::Refused(format!("node {from} is not a member"))),
            Request::Secrets(secrets) => reply(self.save(|file| file.secrets = secrets).await?),
            Request::Operate(operation) => reply(Box::pin(self.operate_as_leader(operation)).await?),
        }
    }
}

#[async_trait]
impl Handler for Cluster {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let is_member = self.file.borrow().roster.host(from).is_some();
        match (request.tag, self.jobs(), self.application.get()) {
            // Pass all requests from training-only machines to the application. This arm comes first, so that
            // such a machine can neither change the roster nor use the store.
            (.., application) if Trainers::number(from).is_some() => match application {
                Some(application) => application.handle(from, request).await,
                None => Err(Refusal("this host runs no Flower app".into())),
            },
            (REQUEST_TAG, ..) => {
                Ok(rpc::encode(REQUEST_TAG, &self.answer(from, rpc::decode(request)?).await))
            }
            _ if !is_member => Err(Refusal(format!("node {from} is not a member"))),
            (jobs::REQUEST_TAG, Ok(jobs), _) => jobs.handle(from, request).await,
            (_, Err(error), _) => Err(Refusal(error.to_string())),
            (_, _, Some(application)) => application.handle(from, request).await,
            _ => Err(Refusal("it is starting".into())),
        }
    }
}

//! What a host runs for a Flower app: its programs, and the relay between its SuperNodes and the leader's SuperLink.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use checkpoint_store::daemon::{Daemon, Running};
use checkpoint_store::http::Endpoint;
use replication::transport::{Frame, Handler, Refusal};
use replication::{Node, NodeId};
use schema::plan::Member;
use schema::plan::workload::flower::FlowerApp;

use super::course::Course;
use super::processes::Programs;
use super::relay::{RELAYED, Relay};

/// Connections of SuperNodes that are served at once; others wait.
const MAX_CONNECTIONS: usize = 256;
/// How long a request of a SuperNode may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// One host of a Flower app.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) node: NodeId,
    /// All nodes, including this one.
    pub(super) members: Vec<Member>,
    /// The number of data partitions that SuperNodes are told.
    pub(super) partitions: u64,
    /// The HTTP interface for jobs.
    pub(super) jobs: Endpoint,
    /// Runs Flower without failover: one SuperLink on this TCP port of the lowest node, and no relays. Callers pass the port of
    /// the learning plane, so that captures count the traffic there.
    pub(super) plain_port: Option<u16>,
}

/// The loopback address at which `node` serves `port`. Nodes that share a machine each use their own.
pub(super) fn loopback(members: &[Member], node: NodeId, port: u16) -> SocketAddr {
    let ip = members.iter().find(|member| member.node == node).map(|member| member.ip);
    SocketAddr::from((ip.filter(Ipv4Addr::is_loopback).unwrap_or(Ipv4Addr::LOCALHOST), port))
}

impl Host {
    pub(super) fn address(&self, port: u16) -> SocketAddr {
        loopback(&self.members, self.node, port)
    }
}

/// A Flower app on one host.
pub struct Service {
    host: Host,
    app: FlowerApp,
    programs: Programs,
    relay: OnceLock<Arc<Relay>>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").field("host", &self.host).finish_non_exhaustive()
    }
}

impl Service {
    pub(super) fn new(host: Host, app: FlowerApp) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self { programs: Programs::new(&host, &app)?, host, app, relay: OnceLock::new() }))
    }

    /// `app` beside `daemon`.
    ///
    /// # Errors
    /// There is no temporary folder for Flower's files.
    pub fn beside(daemon: &Daemon, app: FlowerApp) -> anyhow::Result<Arc<Self>> {
        // Only this host's own address matters, and only if it is one of loopback.
        let member = |host: &checkpoint_store::cluster::Host| Member {
            node: host.node,
            ip: host.address.host().parse().unwrap_or(Ipv4Addr::UNSPECIFIED),
        };
        let members: Vec<Member> = daemon.file.roster.hosts.iter().map(member).collect();
        let host = Host {
            node: daemon.node,
            partitions: members.len() as u64,
            members,
            jobs: daemon.listen.clone(),
            plain_port: None,
        };
        Self::new(host, app)
    }

    /// What the SuperNodes of this host are given as their SuperLink.
    #[must_use]
    pub fn fleet_address(&self) -> SocketAddr {
        self.host.address(self.app.fleet_port)
    }

    /// Runs the app beside a daemon.
    ///
    /// # Errors
    /// Its programs cannot run, or its port is in use.
    pub async fn run_beside(self: &Arc<Self>, daemon: Running) -> anyhow::Result<()> {
        daemon.handle_requests(self.clone());
        self.run(&daemon.node, None).await
    }

    /// Keeps the programs running, and returns only if they cannot run. They die with the thread that polls this. `course`
    /// reports the progress of the job to a controller.
    pub(super) async fn run(&self, node: &Node, course: Option<Arc<Course>>) -> anyhow::Result<()> {
        if self.host.plain_port.is_some() {
            return self.programs.run().await;
        }
        let (superlink, nodes) =
            (self.host.address(self.app.superlink_port), u32::try_from(self.host.members.len())?);
        let relay =
            Relay::new(node.id(), nodes, node.store.clone(), node.planes.learning.clone(), superlink, course);
        let routes = self.relay.get_or_init(|| Arc::new(relay)).clone().router();
        let listener = Endpoint::Tcp(self.fleet_address()).bind().await.context("--fleet-port")?;
        let mut serving = tokio::task::JoinSet::new();
        serving.spawn(listener.serve_limited(routes, MAX_CONNECTIONS, REQUEST_TIMEOUT));
        self.programs.run().await
    }

    /// What became of the app, once the node has ended.
    ///
    /// # Errors
    /// It was refused, while the store went on.
    pub fn outcome(&self) -> anyhow::Result<()> {
        self.programs.outcome()
    }
}

#[async_trait]
impl Handler for Service {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match (request.tag, self.relay.get()) {
            (RELAYED, Some(relay)) => relay.answer(from, request).await,
            (RELAYED, None) => Err(Refusal("this node's Flower app is starting".into())),
            (tag, _) => Err(Refusal(format!("unknown request {tag:#x}"))),
        }
    }
}

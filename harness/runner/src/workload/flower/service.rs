//! What a host offers to jobs of other frameworks: its store over HTTP, and optionally the programs of a Flower app.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use axum::Router;
use axum::extract::Request;
use replication::transport::{Frame, Handler, Refusal};
use replication::{AdmissionState, Node, NodeId, Observer, StoreEvent};
use schema::plan::Member;
use schema::plan::workload::flower::FlowerApp;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tower::ServiceExt as _;
use workloads::jobs::{Jobs, LET_ME_LEAD, rest};

use super::course::Course;
use super::processes::Programs;
use super::relay::{RELAYED, Relay};
use super::with_remedy;
use crate::http::service::accept;

/// Connections that are served at once; others wait.
const MAX_CONNECTIONS: usize = 256;
/// How long a request of a SuperNode may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Answers other nodes.
struct Peer {
    jobs: Arc<Jobs>,
    relay: Option<Arc<Relay>>,
}

#[async_trait]
impl Handler for Peer {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match (request.tag, &self.relay) {
            (LET_ME_LEAD, _) => self.jobs.let_lead(from).await,
            (RELAYED, Some(relay)) => relay.answer(from, request).await,
            (RELAYED, None) => Err(Refusal("this node runs no Flower app".into())),
            (tag, _) => Err(Refusal(format!("unknown request {tag:#x}"))),
        }
    }
}

/// The configuration of a [`Service`].
pub(crate) struct Host {
    pub(crate) node: NodeId,
    /// All nodes, including this one.
    pub(crate) members: Vec<Member>,
    /// The number of data partitions that SuperNodes are told.
    pub(crate) partitions: u64,
    /// TCP port of the HTTP interface for jobs.
    pub(crate) http_port: u16,
    pub(crate) app: Option<FlowerApp>,
    /// Runs Flower without failover: one SuperLink on this TCP port of the lowest node, and no relays. Callers pass the port of
    /// the learning plane, so that captures count the traffic there.
    pub(crate) plain_port: Option<u16>,
}

impl Host {
    /// The loopback address at which this host serves `port`. Nodes that share a machine each use their own.
    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        let member = self.members.iter().find(|member| member.node == self.node);
        let ip = member.map(|member| member.ip).filter(Ipv4Addr::is_loopback);
        SocketAddr::from((ip.unwrap_or(Ipv4Addr::LOCALHOST), port))
    }
}

/// The HTTP servers and Flower programs of a host. Dropping it stops them.
pub(crate) struct Service {
    host: Host,
    serving: JoinSet<()>,
    routes: watch::Sender<Router>,
    admission: watch::Sender<Option<AdmissionState>>,
    programs: Option<Programs>,
}

impl Service {
    /// Binds the HTTP interface, which answers 503 until a node is [attached](Self::attach).
    pub(crate) async fn listen(host: Host) -> anyhow::Result<Self> {
        let (admission, waiting) = watch::channel(None);
        let reason =
            move || waiting.borrow().as_ref().map_or_else(|| "the node is starting".into(), with_remedy);
        let (routes, current) = watch::channel(rest::unavailable(reason));
        let route = move |request: Request| current.borrow().clone().oneshot(request);
        let mut serving = JoinSet::new();
        // The store gives up a write that makes no progress, however long it has taken so far.
        serve(&mut serving, host.address(host.http_port), Router::new().fallback(route), Duration::MAX)
            .await?;
        Ok(Self { host, serving, routes, admission, programs: None })
    }

    /// Wraps the observer of a starting node, so that the 503 responses say what the node waits for.
    pub(crate) fn observing(&self, next: Arc<dyn Observer>) -> Arc<dyn Observer> {
        Arc::new(Admission { state: self.admission.clone(), next })
    }

    /// Serves the store of `node`. `course` reports the progress of the job to a controller.
    pub(crate) async fn attach(&mut self, node: &Node, course: Option<Arc<Course>>) -> anyhow::Result<()> {
        let (host, store, learning) = (&self.host, &node.store, &node.planes.learning);
        let observer = course.clone();
        let jobs = Arc::new(Jobs::new(
            host.node,
            store.clone(),
            learning.clone(),
            node.planes.replication.connected(),
            Arc::new(move |used| {
                if let Some(course) = &observer {
                    course.used(used);
                }
            }),
        ));
        drop(self.routes.send_replace(rest::router(jobs.clone())));
        self.programs = host.app.as_ref().map(|app| Programs::new(host, app)).transpose()?;
        let mut relay = None;
        if let Some(app) = host.app.as_ref().filter(|_| host.plain_port.is_none()) {
            let (superlink, nodes) = (host.address(app.superlink_port), u32::try_from(host.members.len())?);
            let own =
                Arc::new(Relay::new(host.node, nodes, store.clone(), learning.clone(), superlink, course));
            serve(&mut self.serving, host.address(app.fleet_port), own.clone().router(), REQUEST_TIMEOUT)
                .await?;
            relay = Some(own);
        }
        learning.serve(Arc::new(Peer { jobs, relay }));
        Ok(())
    }

    /// Keeps the Flower programs running, and returns only if they cannot run. They die with the thread that polls this.
    pub(crate) async fn run(&self) -> anyhow::Result<()> {
        match &self.programs {
            Some(programs) => programs.run().await,
            None => std::future::pending().await,
        }
    }

    /// Fails if the Flower app was refused while the store went on.
    pub(crate) fn outcome(&self) -> anyhow::Result<()> {
        self.programs.as_ref().map_or(Ok(()), Programs::outcome)
    }
}

struct Admission {
    state: watch::Sender<Option<AdmissionState>>,
    next: Arc<dyn Observer>,
}

impl Observer for Admission {
    fn observe(&self, event: StoreEvent) {
        if let StoreEvent::Admission { state } = &event {
            self.state.send_replace(Some(state.clone()));
        }
        self.next.observe(event);
    }
}

async fn serve(
    serving: &mut JoinSet<()>,
    at: SocketAddr,
    service: Router,
    within: Duration,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(at).await.with_context(|| format!("cannot serve HTTP at {at}"))?;
    serving.spawn(accept(listener, service, MAX_CONNECTIONS, within));
    Ok(())
}

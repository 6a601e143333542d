//! What a node does for jobs of other frameworks: it serves them its store, and keeps Flower's programs running.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use axum::Router;
use axum::extract::Request;
use replication::NodeId;
use replication::transport::{Frame, Handler, Refusal};
use schema::plan::WorkloadPlan;
use schema::plan::workload::flower::Flower;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tower::ServiceExt as _;
use workloads::federated::Event;
use workloads::jobs::{Jobs, LET_ME_LEAD, rest};

use super::course::Course;
use super::processes::Programs;
use super::relay::{RELAYED, Relay};
use super::with_remedy;
use crate::control::Start;
use crate::control::node_end::{Command, Outbox};
use crate::http::service::accept;
use crate::node::Node;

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

/// Serves until the node is told to finish.
///
/// # Errors
/// What keeps it from running, in words for the controller's user; nothing secret.
pub(crate) async fn run(
    start: Start,
    outbox: Outbox,
    mut commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let WorkloadPlan::Flower(flower) = &start.plan.workload else { bail!("the plan is of another workload") };
    let at = |port| Flower::address(&start.plan, start.node, port);
    // Ends with this function.
    let mut serving = JoinSet::new();
    let (admission, waiting) = watch::channel(None);
    let reason = move || waiting.borrow().as_ref().map_or_else(|| "the node is starting".into(), with_remedy);
    let (routes, current) = watch::channel(rest::unavailable(reason));
    let route = move |request: Request| current.borrow().clone().oneshot(request);
    // The store gives up a write that makes no progress, however long it has taken so far.
    serve(&mut serving, at(flower.http_port), Router::new().fallback(route), Duration::MAX).await?;
    let Some(node) = Node::open_observed(&start, &outbox, &mut commands, admission).await? else {
        return Ok(());
    };
    let _metrics = node.show_metrics(&start, &Handle::current(), || 0)?;

    let course =
        Arc::new(Course::new(node.clone(), outbox.clone(), flower.job.rounds, start.plan.members.len()));
    let observer = course.clone();
    let jobs = Arc::new(Jobs::new(
        start.node,
        node.store.clone(),
        node.learning.clone(),
        node.replication.connected(),
        Arc::new(move |used| observer.used(used)),
    ));
    drop(routes.send_replace(rest::router(jobs.clone())));
    let (mut relay, mut programs) = (None, None);
    if let Some(app) = &flower.app {
        programs = Some(Programs::new(&start.plan, start.node, flower, app)?);
    }
    if let Some(app) = flower.app.as_ref().filter(|_| !Flower::is_plain(&start.plan)) {
        let superlink = at(app.superlink_port);
        let (store, learning) = (node.store.clone(), node.learning.clone());
        let nodes = u32::try_from(start.plan.members.len())?;
        let own = Arc::new(Relay::new(start.node, nodes, store, learning, superlink, course));
        serve(&mut serving, at(app.fleet_port), own.clone().router(), REQUEST_TIMEOUT).await?;
        relay = Some(own);
    }
    node.learning.serve(Arc::new(Peer { jobs, relay }));
    outbox.federated(Event::Ready {
        train_examples: 0,
        test_examples: 0,
        synthetic: false,
        engine: "flower".into(),
    });
    let job = async {
        match &programs {
            // On this thread, with which they die.
            Some(programs) => programs.run().await,
            None => std::future::pending().await,
        }
    };
    node.work(&start.plan, &outbox, commands, |_| {}, job).await?;
    programs.as_ref().map_or(Ok(()), Programs::outcome)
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
